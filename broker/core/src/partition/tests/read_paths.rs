//! Tests that a reader gets the same batches whether they are copied from the page cache, pinned, or read directly.

use busbar_proto::{Offset, Reason, Refusal};
use busbar_storage::vfs::{Open, Vfs as _};

use super::{
    World, batch_of,
    compaction::{OPTIONS, seal, settle, start, start_with_small_cache, store},
};
use crate::partition::reader::{PinPlan, Reader};

test_both_layouts!(
    sealed_batches_are_pinned_and_rejected_ones_are_not,
    what_compaction_has_left_is_pinned,
    a_reader_pins_nothing_that_was_erased_since_its_last_read,
    no_damaged_byte_is_pinned,
    a_direct_read_is_verified,
    what_compaction_and_erasure_have_left_is_read_directly,
);

/// An entry's header is read through the page cache, so only an entry of several blocks is read directly.
const LONG_BYTES: usize = 20 << 10;
/// The keys of a batch of that length.
pub(super) const LONG_KEYS: &str = "abcdefghijklmnopqrst";

/// The batches up to the reader's end, and how many of their bytes were pinned.
async fn replay(mut reader: Reader, may_pin: bool) -> Result<(Vec<u8>, usize), Refusal> {
    const PINNED_BYTES_MAX: usize = 20 << 10;
    let mut batches = Vec::new();
    let mut pinned_bytes = 0;
    while reader.next_offset() < reader.end() {
        let plan = if may_pin { reader.plan_pinning(PINNED_BYTES_MAX).await } else { None };
        if let Some(run) = plan.and_then(PinPlan::pin) {
            assert!(run.batches.len() <= PINNED_BYTES_MAX);
            reader.advance_past(&run);
            pinned_bytes += run.batches.len();
            batches.extend_from_slice(&run.batches.into_bytes().unwrap());
        } else {
            reader.next(1).await?.iter().for_each(|run| batches.extend_from_slice(&run.batches));
        }
    }
    Ok((batches, pinned_bytes))
}

/// Returns the bytes that were pinned.
pub(super) async fn assert_pinned_as_copied(reader: impl Fn() -> Reader) -> usize {
    let (copied, _) = replay(reader(), false).await.unwrap();
    let (pinned, pinned_bytes) = replay(reader(), true).await.unwrap();
    assert!(pinned == copied);
    pinned_bytes
}

/// The batches up to the reader's end. No read finds anything in the page cache.
async fn replay_from_disk(world: &World, mut reader: Reader) -> Result<Vec<u8>, Refusal> {
    let mut batches = Vec::new();
    while reader.next_offset() < reader.end() {
        drop_page_cache(world);
        world.driven(reader.next(1)).await?.iter().for_each(|run| batches.extend_from_slice(&run.batches));
    }
    Ok(batches)
}

/// The reader must pass a long batch that is not its first.
pub(super) async fn assert_direct_as_cached(world: &World, reader: impl Fn() -> Reader) {
    fill_page_cache(world);
    let (cached, _) = world.driven(replay(reader(), false)).await.unwrap();
    let before = world.engine.stats().direct_read_bytes;

    assert!(replay_from_disk(world, reader()).await.unwrap() == cached);
    assert!(world.engine.stats().direct_read_bytes - before >= LONG_BYTES as u64);
}

fn fill_page_cache(world: &World) {
    for path in world.files.paths() {
        let file = world.files.open(&path, Open::Existing).unwrap();
        file.prefetch(0, file.len().unwrap());
    }
}

/// Makes the next reads direct.
pub(super) fn drop_page_cache(world: &World) {
    for path in world.files.paths() {
        world.files.open(&path, Open::Existing).unwrap().drop_page_cache(0..u64::MAX);
    }
}

async fn sealed_batches_are_pinned_and_rejected_ones_are_not(partitions: u32) {
    let world = World::among(partitions).await;
    world.store(1_000, b"first").await;
    world.propose_rejected_at(Offset::new(2), batch_of(b"rejected")).await;
    world.fill_segments(1_000, 3).await;

    let pinned_bytes = world.driven(assert_pinned_as_copied(|| world.replica.reader(Offset::ZERO).unwrap())).await;
    assert!(pinned_bytes > 64 << 10, "{pinned_bytes}");
    world.stop().await;
}

async fn what_compaction_has_left_is_pinned(partitions: u32) {
    let world = start(partitions).await;
    for key in ["a", "b", "c", "b", "d"] {
        store(&world, &[key]).await;
    }
    settle(&world, &OPTIONS).await;

    // `settle` has emptied the page cache, and only cached pages are pinned.
    fill_page_cache(&world);

    let pinned_bytes = world.driven(assert_pinned_as_copied(|| world.replica.reader(Offset::ZERO).unwrap())).await;
    assert!(pinned_bytes > 0);
    world.stop().await;
}

async fn a_reader_pins_nothing_that_was_erased_since_its_last_read(partitions: u32) {
    let world = World::among(partitions).await;
    for value in ["read", "erased", "kept", "last"] {
        world.store(1_000, value.as_bytes()).await;
    }
    seal(&world).await;

    let mut reader = world.replica.reader(Offset::ZERO).unwrap();
    world.driven(reader.next(1)).await.unwrap();
    assert!(reader.plan_pinning(1 << 20).await.is_some());

    let log_start = Offset::new(2);
    world.driven(world.replica.trim(log_start)).await.unwrap();
    world.replica.set().reclaimer().observe().await;
    let (_, erased) = world.driven(world.replica.set().reclaimer().erase()).await;
    erased.unwrap();
    assert!(reader.plan_pinning(1 << 20).await.is_none());

    let pinned_bytes = world.driven(assert_pinned_as_copied(|| world.replica.reader(log_start).unwrap())).await;
    assert!(pinned_bytes > 0);
    world.stop().await;
}

/// A plan that pins nothing costs a change of threads, and the cursor copies its next reads.
#[tokio::test]
async fn no_plan_is_made_for_a_section_that_does_not_fit() {
    let world = World::among(2).await;
    world.store(1_000, &[7; 2_000]).await;
    seal(&world).await;

    let mut reader = world.replica.reader(Offset::ZERO).unwrap();
    assert!(world.driven(reader.plan_pinning(1_000)).await.is_none());
    assert!(world.driven(reader.plan_pinning(3_000)).await.is_some());
    world.stop().await;
}

/// Pinning decodes a head before the head is verified.
async fn no_damaged_byte_is_pinned(partitions: u32) {
    let world = World::among(partitions).await;
    world.store(1_000, b"first").await;
    world.store(1_000, b"the damaged one").await;
    seal(&world).await;
    let (path, end) = end_of(&world, b"the damaged one");

    let mut reader = world.replica.reader(Offset::ZERO).unwrap();
    world.driven(reader.next(1)).await.unwrap();
    let mut pin = async || Some(reader.plan_pinning(1 << 20).await?.pin()?.batches.into_bytes().unwrap());
    let intact = pin().await.unwrap();
    for (byte, bit) in (end - 200..end).flat_map(|byte| (0..8).map(move |bit| (byte, bit))) {
        world.files.flip_bit(&path, byte, bit);
        assert!(pin().await.is_none_or(|pinned| pinned == intact), "bit {bit} of byte {byte}");
        world.files.flip_bit(&path, byte, bit);
    }
    world.stop().await;
}

async fn a_direct_read_is_verified(partitions: u32) {
    let world = World::with_small_cache(partitions).await;
    world.store(1_000, &[7; LONG_BYTES]).await;
    world.store(1_000, &[&[7; LONG_BYTES][..], b"the damaged one"].concat()).await;
    world.fill_segments(1_000, 2).await;
    let reader = || world.replica.reader(Offset::ZERO).unwrap();
    let (cached, _) = world.driven(replay(reader(), false)).await.unwrap();

    let (path, end) = end_of(&world, b"the damaged one");
    world.files.damage(&path, end - 11, b"DAMAGED".to_vec());
    assert_eq!(replay_from_disk(&world, reader()).await.map(drop).unwrap_err().reason, Reason::StorageCorrupt);
    assert!(world.engine.stats().direct_read_bytes >= LONG_BYTES as u64);

    world.files.damage(&path, end - 11, b"damaged".to_vec());
    assert!(replay_from_disk(&world, reader()).await.unwrap() == cached);
    world.stop().await;
}

async fn what_compaction_and_erasure_have_left_is_read_directly(partitions: u32) {
    let world = start_with_small_cache(partitions).await;
    for keys in [LONG_KEYS, "uuuuuuuuuuuuuuuuuuuu", "vwxyz", LONG_KEYS, "z"] {
        store(&world, &[keys]).await;
    }
    settle(&world, &OPTIONS).await;
    assert_direct_as_cached(&world, || world.replica.reader(Offset::ZERO).unwrap()).await;

    let log_start = Offset::new(40);
    world.driven(world.replica.trim(log_start)).await.unwrap();
    world.replica.set().reclaimer().observe().await;
    let (_, erased) = world.driven(world.replica.set().reclaimer().erase()).await;
    erased.unwrap();
    assert_direct_as_cached(&world, || world.replica.reader(log_start).unwrap()).await;
    world.stop().await;
}

/// The segment that has `value`, and where the value ends.
fn end_of(world: &World, value: &[u8]) -> (std::path::PathBuf, u64) {
    let mut segments = world.files.paths().into_iter().filter(|path| path.starts_with("/log/groups"));
    let found = segments.find_map(|path| {
        let at = world.files.content(&path)?.windows(value.len()).position(|bytes| bytes == value)?;
        Some((path, (at + value.len()) as u64))
    });
    found.expect("a segment has the value")
}
