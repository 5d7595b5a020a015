//! Tests compaction in both layouts: what it keeps, when it runs, and what it does to a shared group's index.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Cleanup, TopicConfig};
use busbar_proto::{
    Offset,
    batch::{self, BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use busbar_storage::{Eraser, Removal};
use bytes::Bytes;

use super::{World, read_paths};
use crate::{
    env::{Clock as _, StateStore as _, SystemClock},
    partition::{Replica, compactor::CompactionOptions},
};

pub(super) const OPTIONS: CompactionOptions = CompactionOptions {
    dirty_percent: 0,
    memory_bytes: 1 << 20,
    bytes_per_second: u64::MAX,
    delete_retention_ms: 0,
    keeps_last_record: false,
    protected_after_ms: None,
    overdue_before_ms: None,
};
const VALUE_BYTES: usize = 1 << 10;

pub(super) async fn start(partitions: u32) -> World {
    let config = TopicConfig { cleanup: Cleanup::Compact, ..TopicConfig::default() };
    World::with_partitions(config, 64 << 10, partitions).await
}

/// Like [`start`], but entries soon leave the tail cache in either layout.
pub(super) async fn start_with_small_cache(partitions: u32) -> World {
    let config = TopicConfig { cleanup: Cleanup::Compact, ..TopicConfig::default() };
    World::with_cache(config, 64 << 10, partitions, super::SMALL_CACHE_BYTES).await
}

/// A batch with a record for each letter. A capital is a tombstone.
pub(super) fn builder_of(keys: &str) -> BatchBuilder {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for key in keys.bytes() {
        let value = key.is_ascii_lowercase().then_some(&[7; VALUE_BYTES][..]);
        builder.push(1, Some(&[key.to_ascii_lowercase()]), value, NO_HEADERS).unwrap();
    }
    builder
}

fn batch_of(keys: &str) -> Bytes {
    builder_of(keys).build(ProducerState::NONE)
}

/// Publishes a batch to each of the first partitions at once, so that they share an entry.
pub(super) async fn store(world: &World, batches: &[&str]) {
    let mut responses = Vec::new();
    for (replica, keys) in world.replica.set().replicas().iter().zip(batches) {
        responses.push(World::publish_to(replica, batch_of(keys)).await);
    }
    for response in responses {
        world.driven(response).await.unwrap().unwrap();
    }
}

pub(super) async fn seal(world: &World) {
    let mut eraser = Eraser::new(&world.engine);
    let group = world.replica.group().log().id();
    world.driven(eraser.erase_journal()).await.unwrap();
    world.driven(eraser.erase_segments(&[(group, Removal::Rewrites)].into())).await.unwrap();
}

/// Does what the controllers do, until nothing is due. The next read comes from the disk.
pub(super) async fn settle(world: &World, options: &CompactionOptions) {
    seal(world).await;
    let set = world.replica.set();
    for _ in 0..4 {
        if !set.compactor().needs_compaction(options, 0).await {
            return read_paths::drop_page_cache(world);
        }
        world.driven(set.compact(options, 0)).await.unwrap();
        world.driven(set.set_horizons(set.compactor().next_horizons(options, 0, 0))).await.unwrap();
    }
    panic!("compaction is always due");
}

pub(super) async fn offsets_of(replica: &Arc<Replica>) -> Vec<u64> {
    read_paths::assert_pinned_as_copied(|| replica.reader(replica.bounds().0).unwrap()).await;

    let mut reader = replica.reader(replica.bounds().0).unwrap();
    let mut offsets = Vec::new();
    while reader.next_offset() < reader.high_watermark() {
        let runs = reader.next(1).await.unwrap();
        for (_, batch) in runs.into_iter().flat_map(|run| batch::split(run.batches)).flatten() {
            offsets.extend(batch::records(batch).unwrap().map(|record| record.unwrap().offset.get()));
        }
    }
    offsets
}

/// A time after all stored records, and before all later ones.
async fn time_between() -> i64 {
    tokio::time::sleep(Duration::from_millis(2)).await;
    let now_ms = SystemClock.unix_ms();
    tokio::time::sleep(Duration::from_millis(2)).await;
    now_ms
}

#[tokio::test]
async fn the_partitions_of_a_group_have_their_own_keys_and_tombstones() {
    for memory_bytes in [1, OPTIONS.memory_bytes] {
        let mut world = start(3).await;
        for batches in [["ab", "a", "a"], ["c", "bb", "b"], ["a", "A", "c"], ["C", "c", "d"]] {
            store(&world, &batches).await;
        }
        world.propose_rejected(batch_of("b")).await;
        settle(&world, &CompactionOptions { memory_bytes, ..OPTIONS }).await;
        for _ in 0..2 {
            let wanted: [&[u64]; 3] = [&[1, 3], &[2, 4], &[0, 1, 2, 3]];
            for (replica, wanted) in world.replica.set().replicas().iter().zip(wanted) {
                assert_eq!(offsets_of(replica).await, wanted, "{} with {memory_bytes} bytes", replica.partition());
            }
            world.restart().await;
        }
        world.stop().await;
    }
}

/// Otherwise retention by size would delete current records for the bytes of removed ones.
#[tokio::test]
async fn a_shared_partition_counts_only_the_bytes_that_compaction_has_left() {
    let mut world = start(2).await;
    store(&world, &["a"]).await;
    let record_bytes = world.replica.size_bytes().await;
    // Each round stores another part of the index.
    for round in 1..=3 {
        for _ in 0..10 {
            store(&world, &["b", "c"]).await;
        }
        settle(&world, &OPTIONS).await;
        if round == 2 {
            world.restart().await;
        }
        assert_eq!(offsets_of(&world.replica).await, [0, 10 * round]);
        assert_eq!(world.replica.size_bytes().await, 2 * record_bytes, "round {round}");
        assert_eq!(world.replica.log().start_by_size(2 * record_bytes).await, None);
        assert_eq!(world.replica.log().start_by_size(record_bytes).await, Some(Offset::new(10 * round)));
    }
    world.stop().await;
}

/// Each manifest that stays has cost the refresh a synced write.
#[tokio::test]
async fn a_refresh_merges_the_manifests_of_a_slow_log() {
    let mut world = start(2).await;
    let key = |kind: &[u8]| [b"ix".as_slice(), &7_u64.to_be_bytes(), kind].concat();
    let manifests = |world: &World| world.state.scan(key(b"m")..=key(b"n")).unwrap().len();
    for keys in ["a", "b", "c", "d", "e", "f"] {
        store(&world, &[keys]).await;
        settle(&world, &OPTIONS).await;
    }
    assert_eq!(manifests(&world), 6);
    let record_bytes = world.replica.size_bytes().await / 6;
    store(&world, &["e", "x"]).await;
    settle(&world, &OPTIONS).await;
    assert_eq!(manifests(&world), 2, "the oldest and the newest");
    for _ in 0..2 {
        assert_eq!(offsets_of(&world.replica).await, [0, 1, 2, 3, 5, 6]);
        assert_eq!(world.replica.size_bytes().await, 6 * record_bytes);
        assert_eq!(world.replica.log().start_by_size(4 * record_bytes).await, Some(Offset::new(2)));
        world.restart().await;
    }
    world.stop().await;
}

test_both_layouts!(
    a_last_tombstone_stays_until_a_record_follows_or_the_rule_changes,
    records_within_the_minimum_lag_stay_and_supersede_nothing,
    a_record_beyond_the_maximum_lag_is_sealed_and_compacted,
);

async fn a_last_tombstone_stays_until_a_record_follows_or_the_rule_changes(partitions: u32) {
    let world = start(partitions).await;
    let options = CompactionOptions { keeps_last_record: true, ..OPTIONS };
    for (batch, wanted) in [("abcAB", &[2, 4][..]), ("C", &[5]), ("dD", &[7])] {
        store(&world, &[batch, "x"]).await;
        settle(&world, &options).await;
        assert_eq!(offsets_of(&world.replica).await, wanted);
    }
    settle(&world, &OPTIONS).await;
    assert!(offsets_of(&world.replica).await.is_empty());
    world.stop().await;
}

async fn records_within_the_minimum_lag_stay_and_supersede_nothing(partitions: u32) {
    let mut world = start(partitions).await;
    let mut times_ms = vec![time_between().await];
    for _ in 0..4 {
        store(&world, &["a", "a"]).await;
        times_ms.push(time_between().await);
        world.restart().await; // adds an entry without a time
    }
    for (time_ms, first) in times_ms.into_iter().zip([0, 0, 1, 2, 3]) {
        settle(&world, &CompactionOptions { protected_after_ms: Some(time_ms), ..OPTIONS }).await;
        assert_eq!(offsets_of(&world.replica).await, Vec::from_iter(first..4));
    }
    world.stop().await;
}

async fn a_record_beyond_the_maximum_lag_is_sealed_and_compacted(partitions: u32) {
    let world = start(partitions).await;
    let options = |time_ms| CompactionOptions { dirty_percent: 100, overdue_before_ms: Some(time_ms), ..OPTIONS };
    store(&world, &["ab"]).await;
    settle(&world, &OPTIONS).await;
    let early = options(time_between().await);
    store(&world, &["a"]).await;
    let late = options(time_between().await);
    let compactor = world.replica.compactor();
    assert!(!compactor.needs_sealing(&early).await);
    assert!(compactor.needs_sealing(&late).await);
    settle(&world, &early).await;
    assert_eq!((offsets_of(&world.replica).await, compactor.needs_sealing(&late).await), (vec![0, 1, 2], false));
    settle(&world, &late).await;
    assert_eq!(offsets_of(&world.replica).await, [1, 2]);
    world.stop().await;
}
