//! Tests the key index in both layouts: what it finds, when it resumes or is built again, and what it deletes.

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_machine::catalog::{Cleanup, TopicConfig};
use busbar_proto::{
    Offset, Reason,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState, RecordView},
    compaction::KeyHash,
    partition_of_key,
};
use busbar_storage::{
    LogEngine, LogOptions, OpenError, RecoveryReport,
    sim::{SimVfs, entries::entries},
    vfs::Vfs,
};
use bytes::Bytes;

use super::{SMALL_CACHE_BYTES, World, compaction, erasure, read_paths};
use crate::{
    env::{
        Disk, StateError, StateStore, Tasks,
        state::{MemoryState, Pair},
    },
    partition::{KeyIndexStore, Replica, key_index::KeyIndex},
};

test_both_layouts!(
    versions_and_histories_come_from_the_tail_and_the_store,
    a_stored_index_resumes_and_a_lost_or_damaged_one_is_rebuilt,
    an_index_that_is_ahead_of_the_log_is_rebuilt,
    an_index_older_than_removed_tombstones_is_rebuilt,
    a_damaged_entry_stops_a_rebuild_until_its_records_are_deleted,
    rows_below_the_log_start_are_ignored_and_swept,
    rows_of_erased_records_are_ignored_and_swept,
    a_record_is_read_at_its_place_unless_it_is_compressed_or_has_moved,
);

#[derive(Default)]
struct IndexDisk {
    rows: Arc<MemoryState>,
    /// The store does not open until it is removed.
    is_unreadable: AtomicBool,
}

impl Disk for IndexDisk {
    fn files(&self) -> Arc<dyn Vfs> {
        Arc::new(SimVfs::new())
    }

    fn open_log(&self, dir: &Path, options: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        LogEngine::open(self.files(), dir, options)
    }

    fn open_state(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        Ok(Arc::new(MemoryState::default()))
    }

    fn open_index(&self, _: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        if self.is_unreadable.load(Relaxed) { Err(StateError("unreadable".to_owned())) } else { Ok(self.rows.clone()) }
    }

    fn remove_index(&self, _: &Path) -> io::Result<()> {
        self.rows.clear();
        self.is_unreadable.store(false, Relaxed);
        Ok(())
    }
}

/// A node's store of key indexes, and the disk below it.
pub(super) struct Stores {
    disk: Arc<IndexDisk>,
    pub(super) store: Arc<KeyIndexStore>,
}

impl Stores {
    pub(super) fn new(tasks: &Tasks) -> Self {
        Self::on(IndexDisk::default(), tasks)
    }

    fn on(disk: IndexDisk, tasks: &Tasks) -> Self {
        let disk = Arc::new(disk);
        Self { store: KeyIndexStore::new(disk.clone(), "/keys".into(), tasks.child()), disk }
    }

    pub(super) fn pairs(&self) -> Vec<Pair> {
        self.disk.rows.scan(vec![0]..=vec![u8::MAX]).unwrap()
    }

    fn record_rows(&self) -> Vec<Pair> {
        self.pairs().into_iter().filter(|(key, _)| key[0] == b'r').collect()
    }
}

pub(super) async fn start(cleanup: Cleanup, partitions: u32) -> World {
    let config = TopicConfig { key_index: true, cleanup, ..TopicConfig::default() };
    World::with_cache(config, 64 << 10, partitions, SMALL_CACHE_BYTES).await
}

/// Restarts the replica with a store that has only these pairs.
pub(super) async fn restart_with(world: &mut World, pairs: &[Pair]) {
    world.keys = Stores::new(&world.tasks);
    world.keys.disk.rows.write(pairs, &[]).unwrap();
    world.restart().await;
}

fn index(world: &World) -> &KeyIndex {
    world.replica.set().key_index().unwrap()
}

/// A key for the letter that belongs in the replica's partition.
pub(super) fn key(replica: &Replica, letter: u8) -> [u8; 2] {
    let mut keys = (0..=u8::MAX).map(|number| [letter.to_ascii_lowercase(), number]);
    keys.find(|key| partition_of_key(key, replica.set().topic_partitions()) == replica.partition()).unwrap()
}

/// A batch with a record for each letter. A capital is a tombstone.
fn batch_of(replica: &Replica, letters: &str) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for letter in letters.bytes() {
        let value = letter.is_ascii_lowercase().then_some(&b"value"[..]);
        builder.push(1, Some(&key(replica, letter)), value, NO_HEADERS).unwrap();
    }
    builder.build(ProducerState::NONE)
}

pub(super) async fn put_to(world: &World, replica: &Replica, batch: Bytes) {
    world.driven(async { World::publish_to(replica, batch).await.await }).await.unwrap().unwrap();
}

async fn put(world: &World, letters: &str) {
    put_to(world, &world.replica, batch_of(&world.replica, letters)).await;
}

/// Repeats a call while the index is being built.
pub(super) async fn when_available<T>(world: &World, call: impl AsyncFn() -> Result<T, busbar_proto::Refusal>) -> T {
    let attempts = async {
        loop {
            match call().await {
                Ok(result) => return result,
                Err(refusal) => assert_eq!(refusal.reason, Reason::KeyIndexUnavailable, "{refusal}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), world.driven(attempts)).await.expect("the index becomes available")
}

async fn store_tail(world: &World) {
    let set = world.replica.set();
    when_available(world, async || set.key_index().unwrap().store_applied().await).await;
}

async fn versions_in(world: &World, replica: &Replica, letters: &str) -> Vec<Option<u64>> {
    let hashes: Vec<_> = letters.bytes().map(|letter| KeyHash::of(&key(replica, letter))).collect();
    let found = when_available(world, async || replica.key_index().unwrap().lookup(&hashes).await).await;
    assert_eq!(found.as_of, replica.bounds().1);
    found.versions.into_iter().map(|version| version.map(Offset::get)).collect()
}

async fn versions(world: &World, letters: &str) -> Vec<Option<u64>> {
    versions_in(world, &world.replica, letters).await
}

async fn history(world: &World, letter: u8, offsets: Range<u64>, limit: usize, newest_first: bool) -> Vec<u64> {
    let hash = KeyHash::of(&key(&world.replica, letter));
    let offsets = Offset::new(offsets.start)..Offset::new(offsets.end);
    let keys = world.replica.key_index().unwrap();
    let found = when_available(world, async || keys.history(hash, offsets.clone(), limit, newest_first).await).await;
    found.into_iter().map(|record| record.offset.get()).collect()
}

async fn rows_of_erased_records_are_ignored_and_swept(partitions: u32) {
    let world = start(Cleanup::Delete, partitions).await;
    put(&world, "abbab").await;
    store_tail(&world).await;
    put(&world, "bba").await;
    let of_key = erasure::by_keys(&world, &[&key(&world.replica, b'a')]);
    let erasures = [&of_key, &erasure::by_offsets(&world, 1..3), &erasure::by_offsets(&world, 5..6)];
    let check = async || {
        assert_eq!(versions(&world, "ab").await, [None, Some(6)]);
        assert!(history(&world, b'a', 0..9, 9, false).await.is_empty());
        // Hidden rows take no room in a page, or the page would look like the last.
        assert_eq!(history(&world, b'b', 0..9, 2, false).await, [4, 6]);
    };

    erasure::hide(&world, &erasures);
    check().await;
    erasure::remove(&world, &erasures).await;
    erasure::hide(&world, &[]);
    check().await;
    assert_eq!(world.keys.record_rows().len(), 2);
    world.stop().await;
}

async fn versions_and_histories_come_from_the_tail_and_the_store(partitions: u32) {
    let world = start(Cleanup::Delete, partitions).await;
    put(&world, "abac").await;
    store_tail(&world).await;
    world.propose_rejected_at(Offset::new(1), batch_of(&world.replica, "dc")).await;
    put(&world, "aBa").await;

    for _ in 0..2 {
        assert_eq!(versions(&world, "abcd").await, [Some(6), None, Some(3), None]);
        assert_eq!(history(&world, b'a', 0..u64::MAX, 9, false).await, [0, 2, 4, 6]);
        assert_eq!(history(&world, b'a', 1..u64::MAX, 2, false).await, [2, 4]);
        assert_eq!(history(&world, b'a', 0..6, 2, true).await, [4, 2]);
        assert_eq!(history(&world, b'a', 3..3, 2, true).await, [0; 0]);
        assert_eq!(history(&world, b'b', 0..9, 9, true).await, [5, 1], "a tombstone is part of the history");
        store_tail(&world).await;
    }

    if let Some(other) = world.replica.set().replicas().get(1) {
        put_to(&world, other, batch_of(other, "da")).await;
        assert_eq!(versions_in(&world, other, "abd").await, [Some(1), None, Some(0)]);
        assert_eq!(versions(&world, "ad").await, [Some(6), None]);
    }
    world.stop().await;
}

async fn a_stored_index_resumes_and_a_lost_or_damaged_one_is_rebuilt(partitions: u32) {
    let mut world = start(Cleanup::Delete, partitions).await;
    put(&world, "ab").await;
    store_tail(&world).await;
    put(&world, "c").await;
    let wanted = [Some(0), Some(1), Some(2)];

    // Only a builder that reads the first entry again would bring this row back.
    let mut pairs = world.keys.pairs();
    pairs.retain(|pair| *pair != world.keys.record_rows()[0]);
    restart_with(&mut world, &pairs).await;
    assert_eq!(versions(&world, "abc").await.into_iter().flatten().count(), 2);
    assert_eq!(world.keys.store.rebuilds(), 0);

    restart_with(&mut world, &[]).await;
    assert_eq!(versions(&world, "abc").await, wanted, "lost");

    world.keys = Stores::on(IndexDisk { is_unreadable: true.into(), ..IndexDisk::default() }, &world.tasks);
    world.restart().await;
    assert_eq!(versions(&world, "abc").await, wanted, "can't be opened");

    store_tail(&world).await;
    let rebuilds = world.keys.store.rebuilds();
    let malformed: Vec<Pair> = world.keys.record_rows().into_iter().map(|(key, _)| (key, vec![9])).collect();
    world.keys.disk.rows.write(&malformed, &[]).unwrap();
    assert_eq!(versions(&world, "abc").await, wanted, "damaged");
    assert_eq!(world.keys.store.rebuilds(), rebuilds + 1);
    world.stop().await;
}

async fn an_index_that_is_ahead_of_the_log_is_rebuilt(partitions: u32) {
    let longer = start(Cleanup::Delete, partitions).await;
    for letters in ["a", "b", "b", "b", "b"] {
        put(&longer, letters).await;
    }
    store_tail(&longer).await;

    let mut world = start(Cleanup::Delete, partitions).await;
    put(&world, "a").await;
    restart_with(&mut world, &longer.keys.pairs()).await;
    put(&world, "cccccc").await;
    assert_eq!(versions(&world, "abc").await, [Some(0), None, Some(6)]);
    longer.stop().await;
    world.stop().await;
}

async fn an_index_older_than_removed_tombstones_is_rebuilt(partitions: u32) {
    let mut world = start(Cleanup::Compact, partitions).await;
    put(&world, "ab").await;
    store_tail(&world).await;
    let old = world.keys.pairs();
    put(&world, "A").await;
    put(&world, "c").await;
    compaction::settle(&world, &compaction::OPTIONS).await;
    assert_eq!(compaction::offsets_of(&world.replica).await, [1, 3]);

    // Compaction has stored the tail, so the index resumes.
    let current = world.keys.pairs();
    restart_with(&mut world, &current).await;
    assert_eq!(versions(&world, "abc").await, [None, Some(1), Some(3)]);
    assert_eq!(world.keys.store.rebuilds(), 0);

    restart_with(&mut world, &old).await;
    assert_eq!(versions(&world, "abc").await, [None, Some(1), Some(3)]);
    world.stop().await;
}

async fn a_damaged_entry_stops_a_rebuild_until_its_records_are_deleted(partitions: u32) {
    let mut world = start(Cleanup::Delete, partitions).await;
    put(&world, "a").await;
    put(&world, "b").await;
    let damaged = world.replica.group().machine().applied().at.index.get();
    for _ in 0..200 {
        put(&world, "cccccccccc").await;
    }
    compaction::seal(&world).await;
    world.driven(world.replica.group().checkpoint()).await;
    store_tail(&world).await;

    let is_segment = |path: &std::path::PathBuf| path.extension().is_some_and(|kind| kind == "log");
    let mut segments = world.files.paths().into_iter().filter(is_segment);
    let segment = segments.find(|path| path.starts_with("/log/groups")).unwrap();
    let stored = entries(&segment, &world.files.content(&segment).unwrap());
    let entry = stored.iter().find(|entry| entry.index == damaged).unwrap();
    world.files.damage(&segment, entry.payload.end - 8, vec![0xFF; 8]);
    read_paths::drop_page_cache(&world);

    restart_with(&mut world, &[]).await;
    let keys = world.replica.key_index().unwrap();
    let refusal = world.driven(keys.lookup(&[KeyHash::of(&key(&world.replica, b'b'))])).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::KeyIndexUnavailable, "{refusal}");
    put(&world, "d").await;

    world.driven(world.replica.trim(Offset::new(12))).await.unwrap();
    assert_eq!(versions(&world, "abcd").await, [None, None, Some(2_001), Some(2_002)]);
    world.stop().await;
}

async fn rows_below_the_log_start_are_ignored_and_swept(partitions: u32) {
    let world = start(Cleanup::Delete, partitions).await;
    put(&world, "abab").await;
    store_tail(&world).await;
    world.driven(world.replica.trim(Offset::new(3))).await.unwrap();

    for rows in [4, 1] {
        assert_eq!(world.keys.record_rows().len(), rows);
        assert_eq!(versions(&world, "ab").await, [None, Some(3)]);
        assert_eq!(history(&world, b'b', 0..9, 9, false).await, [3]);
        when_available(&world, async || index(&world).sweep().await).await;
    }
    world.stop().await;
}

/// The last records of these keys that can be read at their places.
async fn at_places(world: &World, letters: &str) -> Vec<RecordView> {
    let hashes: Vec<_> = letters.bytes().map(|letter| KeyHash::of(&key(&world.replica, letter))).collect();
    let keys = world.replica.key_index().unwrap();
    let (_, last) = when_available(world, async || keys.locate(&hashes).await).await;
    let places = last.into_iter().flatten().filter_map(|record| Some((record.offset, record.place?))).collect();
    let read = world.driven(keys.read(places)).await;
    read.into_iter().flat_map(|(_, record)| batch::records(record.batch).unwrap().map(Result::unwrap)).collect()
}

async fn a_record_is_read_at_its_place_unless_it_is_compressed_or_has_moved(partitions: u32) {
    let world = start(Cleanup::Compact, partitions).await;
    let build = |compression, letters: &str| {
        let mut builder = BatchBuilder::new(BatchOptions { compression, ..BatchOptions::default() });
        for letter in letters.bytes() {
            let key = key(&world.replica, letter);
            builder.push(1_000 - i64::from(letter), Some(&key), Some(&[letter; 500]), &[("name", [letter])]).unwrap();
        }
        builder.build(ProducerState::NONE)
    };
    let plain = build(Compression::None, "abc");
    let published: Vec<RecordView> = batch::records(plain.clone()).unwrap().map(Result::unwrap).collect();
    put_to(&world, &world.replica, plain).await;
    put_to(&world, &world.replica, build(Compression::Zstd, "d")).await;
    assert_eq!(at_places(&world, "abcd").await, published);

    store_tail(&world).await;
    compaction::seal(&world).await;
    read_paths::drop_page_cache(&world);
    assert_eq!(at_places(&world, "abcd").await, published);

    // Without `a`, the record of `c` is where that of `b` was.
    put(&world, "a").await;
    compaction::settle(&world, &compaction::OPTIONS).await;
    read_paths::drop_page_cache(&world);
    assert!(at_places(&world, "bc").await.iter().all(|record| published[1..].contains(record)));
    world.stop().await;
}

#[tokio::test]
async fn a_replaced_row_is_erased_once() {
    let world = start(Cleanup::Compact, 1).await;
    put(&world, "a").await;
    store_tail(&world).await;
    put(&world, "a").await;
    for wanted in [true, false] {
        when_available(&world, async || index(&world).sweep().await).await;
        assert_eq!(world.keys.pairs().iter().any(|(key, _)| key[0] == b'd'), wanted);
        world.keys.store.erase_deleted().await.unwrap();
    }
    world.stop().await;
}

#[tokio::test]
async fn a_compacted_topic_has_a_row_for_each_live_key() {
    let world = start(Cleanup::Delete, 1).await;
    put(&world, "aab").await;
    store_tail(&world).await;
    assert_eq!(world.keys.record_rows().len(), 3);

    let set = world.replica.set();
    set.reconfigure(TopicConfig { cleanup: Cleanup::Compact, ..set.config() });
    while world.keys.store.rebuilds() == 0 {
        tokio::task::yield_now().await;
    }
    store_tail(&world).await;
    put(&world, "aB").await;
    when_available(&world, async || index(&world).sweep().await).await;
    assert_eq!(world.keys.record_rows().len(), 1);
    assert_eq!(versions(&world, "ab").await, [Some(3), None]);
    assert_eq!(history(&world, b'a', 0..9, 9, false).await, [3]);
    world.stop().await;
}

#[tokio::test]
async fn an_index_without_a_log_is_deleted() {
    let world = start(Cleanup::Delete, 1).await;
    put(&world, "ab").await;
    store_tail(&world).await;
    world.driven(world.replica.set().stop(false)).await;

    let store = &world.keys.store;
    store.maintain(|_| true).await.unwrap();
    assert_eq!(world.keys.record_rows().len(), 2);
    store.maintain(|_| false).await.unwrap();
    store.erase_deleted().await.unwrap();
    assert_eq!(world.keys.pairs(), []);
    world.stop().await;
}

/// The batch has more rows than a chunk of the tail, so the manifest is stored in the middle of its entry.
#[tokio::test]
async fn an_index_resumes_within_a_long_entry() {
    const RECORDS: u32 = 34_000;
    let config = TopicConfig { key_index: true, ..TopicConfig::default() };
    let mut world = World::with_journal(config, 4 << 20).await;
    let mut builder = BatchBuilder::new(BatchOptions { max_bytes: 1 << 20, ..BatchOptions::default() });
    for number in 0..RECORDS {
        builder.push(1, Some(&number.to_be_bytes()), Some(b""), NO_HEADERS).unwrap();
    }
    put_to(&world, &world.replica, builder.build(ProducerState::NONE)).await;
    while world.keys.disk.rows.scan(vec![b'm']..=vec![b'n']).unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let pairs = world.keys.pairs();
    restart_with(&mut world, &pairs).await;
    for number in [0, RECORDS - 1] {
        let hash = KeyHash::of(&number.to_be_bytes());
        let keys = world.replica.key_index().unwrap();
        let all = Offset::ZERO..Offset::new(u64::MAX);
        let found = when_available(&world, async || keys.history(hash, all.clone(), 9, false).await).await;
        assert_eq!(found.iter().map(|record| record.offset.get()).collect::<Vec<_>>(), [u64::from(number)]);
    }
    assert_eq!(world.keys.store.rebuilds(), 0);
    world.stop().await;
}

/// Keeps the store from being written until the returned sender is dropped. The store must have a manifest.
async fn stall_writes(world: &World) -> std::sync::mpsc::Sender<()> {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (stalled, mut is_stalled) = tokio::sync::watch::channel(false);
    let store = world.keys.store.clone();
    let has_log = move |_: busbar_proto::GroupId| {
        stalled.send_replace(true);
        released.recv().is_err()
    };
    world.tasks.spawn("stall", async move { store.maintain(has_log).await.unwrap() });
    drop(is_stalled.wait_for(|is_stalled| *is_stalled).await.unwrap());
    release
}

#[tokio::test]
async fn compaction_stops_at_the_stored_manifest() {
    let world = start(Cleanup::Compact, 1).await;
    put(&world, "a").await;
    put(&world, "a").await;
    store_tail(&world).await;
    let release = stall_writes(&world).await;
    put(&world, "a").await;
    compaction::seal(&world).await;

    let set = world.replica.set();
    assert!(world.driven(set.compact(&compaction::OPTIONS, 0)).await.is_err());
    read_paths::drop_page_cache(&world);
    assert_eq!(compaction::offsets_of(&world.replica).await, [1, 2]);

    drop(release);
    store_tail(&world).await;
    compaction::settle(&world, &compaction::OPTIONS).await;
    assert_eq!(compaction::offsets_of(&world.replica).await, [2]);
    world.stop().await;
}

#[tokio::test]
async fn publishers_wait_while_the_builder_lags() {
    let config = TopicConfig { key_index: true, ..TopicConfig::default() };
    let world = World::with_journal(config, 4 << 20).await;
    put(&world, "a").await;
    store_tail(&world).await;
    let release = stall_writes(&world).await;

    // The tail takes two chunks, and the rest is the lag.
    let batch = batch_of(&world.replica, &"A".repeat(27_000));
    for _ in 0..5 {
        put_to(&world, &world.replica, batch.clone()).await;
    }
    assert!(index(&world).is_lagging());
    assert!(futures::FutureExt::now_or_never(world.replica.set().wait_for_key_index()).is_none());

    drop(release);
    assert_eq!(versions(&world, "a").await, [None]);
    assert!(!index(&world).is_lagging());
    world.stop().await;
}
