//! Tests requested erasures on one replica, in both layouts: what readers get, and what leaves the files.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use busbar_machine::{
    catalog::{Erasure, ErasureStage, RemainderKind},
    partition::erasure::{KeyTag, PartitionRule, Salt},
    transaction::Outcome,
};
use busbar_proto::{
    Offset,
    batch::{self, BatchBuilder, BatchHeader, BatchOptions, Compression, NO_HEADERS, ProducerState},
    compaction::KeyHash,
};
use busbar_storage::{Eraser, Removal};
use bytes::Bytes;

use super::{World, isolation, key_index::put_to};
use crate::partition::{
    Replica,
    erasure_pass::{self, ErasurePass},
    reader::Reader,
};

test_both_layouts!(
    readers_get_all_but_the_erased_records_at_their_offsets,
    a_range_does_not_hide_a_marker,
    erased_records_at_the_end_are_no_lag,
    a_read_that_would_pin_erased_records_copies_them,
    a_removal_leaves_no_copy_and_counts_for_each_erasure,
    a_removal_by_offset_reads_only_its_segment,
    a_batch_that_cannot_be_decoded_remains_until_its_range_is_erased,
    a_deleted_record_that_is_still_stored_is_removed_too,
);

const SALT: Salt = Salt([3; 16]);

fn erasure_of(world: &World, keys: &[&[u8]], rule: PartitionRule) -> Erasure {
    let topic = world.replica.topic();
    Erasure {
        id: 1,
        topic,
        salt: SALT,
        is_quiet: false,
        requested_ms: 0,
        closed_ms: None,
        keys: Arc::new(keys.iter().map(|key| KeyTag::of(SALT, KeyHash::of(key))).collect()),
        targets: BTreeMap::from([(topic, BTreeMap::from([(world.replica.partition(), rule)]))]),
        searched: BTreeMap::new(),
        tombstones: 0,
        round: 1,
        stage: ErasureStage::Removing,
        removed: BTreeMap::new(),
        verified: BTreeMap::new(),
        buckets: BTreeMap::new(),
        records: 0,
    }
}

/// An erasure of the records that these keys have now.
pub(super) fn by_keys(world: &World, keys: &[&[u8]]) -> Erasure {
    erasure_of(world, keys, PartitionRule { keys_below: world.replica.bounds().1, ..PartitionRule::default() })
}

pub(super) fn by_offsets(world: &World, offsets: Range<u64>) -> Erasure {
    let offsets = vec![(Offset::new(offsets.start), Offset::new(offsets.end))];
    erasure_of(world, &[], PartitionRule { offsets, ..PartitionRule::default() })
}

/// Makes the replica hide the records of exactly these erasures.
pub(super) fn hide(world: &World, erasures: &[&Erasure]) {
    let replica = &world.replica;
    let rules = erasures.iter().filter_map(|erasure| erasure.rule(replica.topic(), replica.partition())).collect();
    let rules = (!erasures.is_empty()).then_some((replica.partition(), rules));
    replica.set().set_erasures(rules.into_iter().collect());
}

/// Removes the records in the order of the controller's steps.
pub(super) async fn remove(world: &World, erasures: &[&Erasure]) -> Vec<ErasurePass> {
    let set = world.replica.set();
    let mut passes: Vec<_> = erasures.iter().map(|erasure| ErasurePass::begin(set, erasure, false).unwrap()).collect();
    let mut eraser = Eraser::new(&world.engine);
    let removals = BTreeMap::from([(set.group().log().id(), Removal::Rewrites)]);
    world.driven(eraser.erase_journal()).await.unwrap();
    world.driven(eraser.close_segments(&removals)).await.unwrap();
    finish(world, &mut passes).await;
    world.driven(eraser.erase_segments(&removals)).await.unwrap();
    passes
}

/// An index that is being built fails an attempt.
async fn finish(world: &World, passes: &mut [ErasurePass]) {
    let has_due_index = world.replica.due_index().is_started();
    for _ in 0..20 {
        let mut unfinished: Vec<_> = passes.iter_mut().filter(|pass| pass.has_work()).collect();
        if unfinished.is_empty() {
            return;
        }
        world.driven(erasure_pass::remove(world.replica.set(), &mut unfinished, has_due_index)).await;
    }
    panic!("{:?}", passes[0].failure);
}

/// The records that a second scan finds.
async fn matches(world: &World, erasure: &Erasure) -> u64 {
    let verifying = Erasure { stage: ErasureStage::Verifying, ..erasure.clone() };
    let mut pass = ErasurePass::begin(world.replica.set(), &verifying, false).unwrap();
    world.driven(erasure_pass::verify(world.replica.set(), &mut [&mut pass])).await;
    assert_eq!(pass.failure, None);
    assert!(!pass.has_work());
    assert!(pass.bytes > 0);
    pass.records
}

/// A record for each letter, which is its key. Its time is its position, and its value names the letter.
fn batch_of(letters: &str, compression: Compression) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 1 << 20 });
    for (time_ms, letter) in (0..).zip(letters.bytes()) {
        let value = format!("secret of {}", letter as char);
        builder.push(time_ms, Some(&[letter]), Some(value.as_bytes()), NO_HEADERS).unwrap();
    }
    builder.build(ProducerState::NONE)
}

async fn put(world: &World, letters: &str, compression: Compression) {
    put_to(world, &world.replica, batch_of(letters, compression)).await;
}

fn is_on_disk(world: &World, letter: char) -> bool {
    let text = format!("secret of {letter}");
    let mut files = world.files.paths().into_iter().filter_map(|path| world.files.content(&path));
    files.any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
}

/// The batches up to the reader's end.
async fn batches(world: &World, mut reader: Reader) -> Vec<(BatchHeader, Bytes)> {
    let mut found = Vec::new();
    while reader.next_offset() < reader.end() {
        world.driven(reader.readable()).await.unwrap();
        let runs = world.driven(reader.next(1 << 20)).await.unwrap();
        found.extend(runs.into_iter().flat_map(|run| batch::split(run.batches)).map(Result::unwrap));
    }
    found
}

/// The records with a key, each as its key and its offset.
async fn keyed(world: &World, reader: Reader) -> String {
    let records = batches(world, reader).await.into_iter().flat_map(|(_, batch)| batch::records(batch).unwrap());
    let names = records.map(Result::unwrap).filter_map(|it| Some(format!("{}{}", it.key?[0] as char, it.offset)));
    names.collect::<Vec<_>>().join(" ")
}

fn reader(replica: &Arc<Replica>) -> Reader {
    replica.reader(replica.bounds().0).unwrap()
}

async fn readers_get_all_but_the_erased_records_at_their_offsets(partitions: u32) {
    let world = World::among(partitions).await;
    put(&world, "abc", Compression::None).await;
    put(&world, "aa", Compression::Zstd).await;
    put(&world, "bad", Compression::Lz4).await;
    let set = world.replica.set();
    let of_key = by_keys(&world, &[b"a"]);
    put(&world, "a", Compression::None).await;

    let mut changes = set.erasure_changes();
    hide(&world, &[&of_key, &by_offsets(&world, 2..3)]);
    assert_eq!(*changes.borrow_and_update(), 1);
    for reads_thinned in [true, false] {
        assert_eq!(keyed(&world, reader(&world.replica).reading_thinned(reads_thinned)).await, "b1 b5 d7 a8");
    }
    let first = world.driven(world.replica.first_record_at(0)).await.unwrap();
    assert_eq!(first.map(|record| record.offset), Some(Offset::new(1)));
    for other in &set.replicas()[1..] {
        put_to(&world, other, batch_of("abc", Compression::None)).await;
        assert_eq!(keyed(&world, reader(other)).await, "a0 b1 c2");
    }

    hide(&world, &[&of_key, &by_offsets(&world, 2..3)]);
    assert!(!changes.has_changed().unwrap(), "a queue drops its caches at each change");
    hide(&world, &[]);
    assert!(!set.has_erasures());
    world.stop().await;
}

async fn erased_records_at_the_end_are_no_lag(partitions: u32) {
    let world = World::among(partitions).await;
    put(&world, "abc", Compression::Zstd).await;
    put(&world, "d", Compression::None).await;
    // A whole batch, and then also the end of the one before it.
    for (count, start) in [(1, 3), (2, 1)] {
        hide(&world, &[&by_offsets(&world, start..4)]);
        world.replica.set().set_erasure_count(count);
        assert_eq!(isolation::readable_end_of(&world).await, start);
    }

    put(&world, "e", Compression::None).await;
    assert_eq!(isolation::readable_end_of(&world).await, 5);
    world.stop().await;
}

async fn a_range_does_not_hide_a_marker(partitions: u32) {
    let world = World::among(partitions).await;
    isolation::begin(&world, 1..2, "A").await;
    isolation::end(&world, 1..2, Outcome::Commit).await;
    let erasure = by_offsets(&world, 0..2);
    let only_marker = async || {
        let found = batches(&world, reader(&world.replica)).await;
        assert_eq!(Vec::from_iter(found.iter().map(|(header, _)| header.attributes.is_control())), [true]);
    };

    hide(&world, &[&erasure]);
    only_marker().await;
    assert_eq!(remove(&world, &[&erasure]).await[0].records, 1);
    hide(&world, &[]);
    only_marker().await;
    world.stop().await;
}

async fn a_read_that_would_pin_erased_records_copies_them(partitions: u32) {
    let world = World::with_small_cache(partitions).await;
    world.fill_segments(1_000, 3).await;
    let mut reader = reader(&world.replica);
    world.driven(reader.readable()).await.unwrap();
    world.driven(reader.next(1)).await.unwrap();
    assert!(world.driven(reader.plan_pinning(1 << 20)).await.is_some());

    hide(&world, &[&by_offsets(&world, 2..3)]);
    assert!(world.driven(reader.plan_pinning(1 << 20)).await.is_none());
    world.stop().await;
}

async fn a_removal_leaves_no_copy_and_counts_for_each_erasure(partitions: u32) {
    let world = World::among(partitions).await;
    // The rejected attempt claims offsets that no rule has.
    world.propose_rejected(batch_of("abc", Compression::None)).await;
    put(&world, "abc", Compression::None).await;
    world.fill_segments(1_000, 2).await;
    let end = world.replica.bounds().1.get();
    put(&world, "dada", Compression::None).await;
    put(&world, "ad", Compression::Zstd).await;

    let of_key = by_keys(&world, &[b"a", b"never published"]);
    let of_offset = by_offsets(&world, 2..3);
    assert_eq!(matches(&world, &of_key).await, 4);
    assert!(is_on_disk(&world, 'a'));

    let passes = remove(&world, &[&of_key, &of_offset]).await;
    assert_eq!(Vec::from_iter(passes.iter().map(|pass| pass.records)), [4, 1]);
    assert_eq!(['a', 'b', 'c', 'd'].map(|letter| is_on_disk(&world, letter)), [false, true, false, true]);
    assert_eq!(matches(&world, &of_key).await, 0);
    assert_eq!(keyed(&world, reader(&world.replica)).await, format!("b1 d{end} d{} d{}", end + 2, end + 5));
    world.stop().await;
}

async fn a_removal_by_offset_reads_only_its_segment(partitions: u32) {
    let world = World::among(partitions).await;
    world.fill_segments(1_000, 2).await;
    let offset = world.replica.bounds().1.get();
    put(&world, "ab", Compression::None).await;
    world.fill_segments(1_000, 6).await;

    let pass = remove(&world, &[&by_offsets(&world, offset..offset + 1)]).await.remove(0);
    assert_eq!(pass.records, 1);
    let largest = world.replica.group().log().oldest_segments().iter().map(|segment| segment.bytes).max().unwrap();
    assert!(pass.bytes < largest + (1 << 10), "{} of {largest}", pass.bytes);
    assert!(!is_on_disk(&world, 'a'));
    world.stop().await;
}

async fn a_batch_that_cannot_be_decoded_remains_until_its_range_is_erased(partitions: u32) {
    let world = World::among(partitions).await;
    put(&world, "ab", Compression::None).await;
    // The header declares a third record, which the batch lacks.
    let mut malformed = batch_of("ac", Compression::Zstd).to_vec();
    let header = BatchHeader { record_count: 3, last_offset_delta: 2, ..BatchHeader::parse(&malformed).unwrap() };
    malformed[..batch::HEADER_BYTES].copy_from_slice(&header.encode());
    // A change of the attributes computes the checksum again.
    batch::set_transactional(&mut malformed, true);
    batch::set_transactional(&mut malformed, false);
    put_to(&world, &world.replica, malformed.into()).await;

    let of_key = by_keys(&world, &[b"a"]);
    hide(&world, &[&of_key]);
    assert_eq!(keyed(&world, reader(&world.replica)).await, "b1 c3");

    let mut passes = remove(&world, &[&of_key]).await;
    world.driven(passes[0].check_stuck()).await;
    assert!(!passes[0].has_work());
    let remains = Vec::from_iter(passes[0].remainders().map(|it| (it.kind, it.partition, it.offsets)));
    let offsets = Some((Offset::new(2), Offset::new(5)));
    assert_eq!(remains, [(RemainderKind::Batch, Some(world.replica.partition()), offsets)]);

    remove(&world, &[&by_offsets(&world, 2..5)]).await;
    world.driven(passes[0].check_stuck()).await;
    finish(&world, &mut passes).await;
    assert_eq!(passes[0].remainders().count(), 0);
    assert_eq!(passes[0].records, 1);
    world.stop().await;
}

async fn a_deleted_record_that_is_still_stored_is_removed_too(partitions: u32) {
    let world = World::among(partitions).await;
    put(&world, "ab", Compression::None).await;
    world.fill_segments(1_000, 3).await;
    world.driven(world.replica.trim(world.replica.bounds().1)).await.unwrap();
    assert!(is_on_disk(&world, 'a'));

    remove(&world, &[&by_keys(&world, &[b"a"])]).await;
    assert!(!is_on_disk(&world, 'a'));
    world.stop().await;
}
