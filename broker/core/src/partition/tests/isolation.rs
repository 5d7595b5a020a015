//! Tests what readers and compaction make of open, committed and aborted transactions, in both layouts.

use std::{ops::Range, time::Duration};

use busbar_env::{Clock as _, SystemClock};
use busbar_machine::{
    catalog::TopicConfig,
    partition::{ABORTS_MAX, BatchKind, BatchStatus, BatchSummary, Verified},
    transaction::{
        Marker,
        Outcome::{self, Abort, Commit},
        TransactionRef, TransactionSerial,
    },
};
use busbar_proto::{
    Offset, PartitionId, ProducerEpoch, ProducerId, Reason, Sequence,
    batch::{self, BatchHeader, ProducerState},
};
use busbar_storage::sim::entries::entries;
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::{
    World,
    compaction::{OPTIONS, builder_of, offsets_of, seal, settle, start, start_with_small_cache, store},
    read_paths,
};
use crate::partition::{
    PublishBatch, PublishResult, Visibility, expiry,
    log::MarkerScan,
    readable_end,
    reader::{
        Isolation::{self, Committed, CommittedWithMarkers, Uncommitted},
        Reader,
    },
    retention_hold,
};

test_both_layouts!(
    each_isolation_sees_its_own_batches,
    aborted_batches_are_pinned_only_for_an_uncommitted_reader,
    direct_reads_hide_the_same_batches,
    a_reader_waits_for_the_oldest_open_transaction,
    old_outcomes_come_from_markers_also_after_compaction,
    an_unreadable_marker_is_an_error_and_no_commit,
    only_committed_records_supersede_others,
    a_marker_is_searched_once_for_all_readers,
    retention_waits_for_the_outcome_and_then_for_readers,
    the_readable_end_follows_the_last_committed_record,
    a_deletion_may_cut_into_an_open_transaction,
    markers_have_no_record_time,
);

pub(super) fn transaction(number: u64) -> TransactionRef {
    TransactionRef { shard: PartitionId::new(0), serial: TransactionSerial::new(number) }
}

/// Each transaction has a producer of its own.
pub(super) fn producer(number: u64) -> ProducerState {
    let id = ProducerId::new((1 << 61) + number.cast_signed());
    ProducerState { id, epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) }
}

fn summary(number: u64, offset: u64, kind: BatchKind) -> BatchSummary {
    let header = BatchHeader::parse(&builder_of("A").build_transactional(producer(number))).unwrap();
    BatchSummary { kind, ..BatchSummary::of(&header, Offset::new(offset)) }
}

#[tokio::test]
async fn a_topic_with_a_key_index_refuses_transactions() {
    let world = World::start(TopicConfig { key_index: true, ..TopicConfig::default() }).await;
    let refusal = world.driven(publish_in(&world, 1, "A").await).await.unwrap().unwrap_err();
    assert_eq!(refusal.reason, Reason::InvalidArgument);
    assert!(refusal.message.contains("takes no transactions"), "{refusal}");
    world.stop().await;
}

/// Queues the only batch of a transaction.
async fn publish_in(world: &World, number: u64, keys: &str) -> oneshot::Receiver<PublishResult> {
    let request = PublishBatch {
        scan: None,
        batch: builder_of(keys).build_transactional(producer(number)).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    let verified = Verified { transaction: transaction(number), asked_at: world.replica.bounds().1 };
    let (respond, response) = oneshot::channel();
    world.replica.publish_in(verified, request, Box::new(move |result| drop(respond.send(result)))).await;
    response
}

/// Stores the only batch of each of these transactions. They are published at once, so they may share an entry.
pub(super) async fn begin(world: &World, numbers: Range<u64>, keys: &str) {
    let mut responses = Vec::new();
    for number in numbers {
        responses.push(publish_in(world, number, keys).await);
    }
    for response in responses {
        world.driven(response).await.unwrap().unwrap();
    }
}

pub(super) async fn end(world: &World, numbers: Range<u64>, outcome: Outcome) {
    let markers = numbers.map(|number| {
        let ProducerState { id, epoch, .. } = producer(number);
        (world.replica.partition(), Marker { transaction: transaction(number), producer: id, epoch, outcome })
    });
    world.driven(world.replica.set().write_markers(markers.collect())).await.unwrap();
}

/// Aborts so many transactions that the state machine forgets all earlier ones.
async fn forget_aborts(world: &World) {
    let numbers = 100..101 + ABORTS_MAX as u64;
    begin(world, numbers.clone(), "Z").await;
    end(world, numbers, Abort).await;
    let first = summary(1, 0, BatchKind::Transactional(transaction(1)));
    assert_eq!(world.replica.read_state(|state| state.batch_status(&first)), BatchStatus::Forgotten);
}

fn reader(world: &World, from: u64, isolation: Isolation) -> Reader {
    world.replica.reader(Offset::new(from)).unwrap().isolated(isolation)
}

/// The base offsets of the batches up to the reader's end. They must not depend on the size of the reads.
async fn read(world: &World, from: u64, isolation: Isolation) -> Vec<u64> {
    read_paths::drop_page_cache(world);
    let mut results = Vec::new();
    for max_bytes in [1, 1 << 20] {
        let mut reader = reader(world, from, isolation);
        let mut offsets = Vec::new();
        while reader.next_offset() < reader.end() {
            for run in world.driven(reader.next(max_bytes)).await.unwrap() {
                let mut next = run.first_offset;
                for found in batch::split(run.batches) {
                    let header = found.unwrap().0;
                    assert_eq!(
                        std::mem::replace(&mut next, header.next_offset()),
                        header.base_offset,
                        "a gap in a run"
                    );
                    offsets.push(header.base_offset.get());
                }
                assert_eq!(next, run.next_offset);
            }
        }
        assert_eq!(reader.next_offset(), reader.end().max(Offset::new(from)));
        results.push(offsets);
    }
    assert_eq!(results[0], results[1]);
    world.driven(read_paths::assert_pinned_as_copied(|| reader(world, from, isolation))).await;
    results.remove(0)
}

async fn visibility(world: &World, offset: u64) -> Option<Visibility> {
    world.driven(world.replica.visibility(Offset::new(offset))).await.unwrap()
}

async fn each_isolation_sees_its_own_batches(partitions: u32) {
    let world = start(partitions).await;
    begin(&world, 1..4, "a").await;
    store(&world, &["b", "x"]).await;
    for (number, outcome) in [(2, Abort), (3, Commit), (1, Commit)] {
        end(&world, number..number + 1, outcome).await;
    }
    begin(&world, 4..5, "c").await;
    store(&world, &["d", "x"]).await;
    assert_eq!(read(&world, 0, Committed).await, [0, 2, 3]);
    assert_eq!(read(&world, 0, CommittedWithMarkers).await, [0, 2, 3, 4, 5, 6]);
    assert_eq!(read(&world, 0, Uncommitted).await, Vec::from_iter(0..9));
    let wanted =
        [Visibility::Visible, Visibility::Aborted, Visibility::Visible, Visibility::Marker, Visibility::Unstable];
    for (offset, wanted) in [0, 1, 3, 4, 8].into_iter().zip(wanted) {
        assert_eq!(visibility(&world, offset).await, Some(wanted), "offset {offset}");
    }
    assert_eq!(visibility(&world, 9).await, None);
    // Release 0.1.0 accepts only what it could have published.
    for is_old in [true, false] {
        let runs = world.driven(reader(&world, 0, Committed).reading_thinned(!is_old).next(1)).await.unwrap();
        assert_eq!(batch::verify(&runs[0].batches, usize::MAX).is_ok(), is_old);
    }
    world.stop().await;
}

async fn aborted_batches_are_pinned_only_for_an_uncommitted_reader(partitions: u32) {
    let world = start(partitions).await;
    store(&world, &["a"]).await;
    begin(&world, 1..2, "b").await;
    end(&world, 1..2, Abort).await;
    store(&world, &["c"]).await;
    seal(&world).await;

    for (isolation, pins) in [(Uncommitted, true), (Committed, false), (CommittedWithMarkers, false)] {
        let pinned_bytes = world.driven(read_paths::assert_pinned_as_copied(|| reader(&world, 0, isolation))).await;
        assert_eq!(pinned_bytes > 0, pins, "{isolation:?}");
    }
    assert_eq!(read(&world, 0, Committed).await, [0, 3]);
    world.stop().await;
}

async fn direct_reads_hide_the_same_batches(partitions: u32) {
    let world = start_with_small_cache(partitions).await;
    for number in 1..4 {
        begin(&world, number..number + 1, read_paths::LONG_KEYS).await;
    }
    end(&world, 1..3, Abort).await;
    end(&world, 3..4, Commit).await;
    seal(&world).await;

    for isolation in [Uncommitted, Committed, CommittedWithMarkers] {
        read_paths::assert_direct_as_cached(&world, || reader(&world, 0, isolation)).await;
    }
    assert_eq!(read(&world, 0, Committed).await, [40]);
    world.stop().await;
}

async fn a_reader_waits_for_the_oldest_open_transaction(partitions: u32) {
    let world = start(partitions).await;
    begin(&world, 1..4, "a").await;
    let mut reader = reader(&world, 0, Committed);
    end(&world, 3..4, Commit).await;
    for (number, offsets) in [(1, (0, 1)), (2, (1, 3))] {
        assert!(world.driven(reader.next(1 << 20)).await.unwrap().is_empty());
        {
            let mut readable = std::pin::pin!(reader.readable());
            assert!(readable.as_mut().now_or_never().is_none(), "a subscription would spin");
            end(&world, number..number + 1, Commit).await;
            world.driven(readable).await.unwrap();
        }
        let runs = world.driven(reader.next(1 << 20)).await.unwrap();
        assert_eq!((runs[0].first_offset.get(), runs[runs.len() - 1].next_offset.get()), offsets);
    }
    world.stop().await;
}

async fn old_outcomes_come_from_markers_also_after_compaction(partitions: u32) {
    let mut world = start(partitions).await;
    begin(&world, 1..2, "a").await;
    begin(&world, 2..3, "b").await;
    begin(&world, 3..4, "a").await;
    // These markers are several reads away.
    begin(&world, 10..60, "B").await;
    end(&world, 10..60, Abort).await;
    end(&world, 1..3, Commit).await;
    end(&world, 3..4, Abort).await;
    forget_aborts(&world).await;
    for _ in 0..2 {
        assert_eq!(read(&world, 0, Committed).await, [0, 1]);
        assert_eq!(read(&world, 1, Committed).await, [1]);
        assert_eq!(visibility(&world, 2).await, Some(Visibility::Aborted));
        settle(&world, &OPTIONS).await;
        world.restart().await;
    }
    assert_eq!(read(&world, 0, Uncommitted).await, [0, 1, world.replica.bounds().1.get() - 1]);
    world.stop().await;
}

async fn damage_entry(world: &World, index: u64) {
    seal(world).await;
    world.fill_segments(1, 2).await;
    while world.replica.group().log().is_cached(index) {
        world.store(1, b"filler").await;
    }

    for path in world.files.paths() {
        if path.starts_with("/log/groups") && path.extension().is_some_and(|kind| kind == "log") {
            for entry in entries(&path, &world.files.content(&path).unwrap()).iter().filter(|it| it.index == index) {
                world.files.damage(&path, entry.payload.end - 40, vec![0x55; 40]);
            }
        }
    }
}

async fn a_marker_is_searched_once_for_all_readers(partitions: u32) {
    for (outcome, runs) in [(Commit, 1), (Abort, 0)] {
        let world = World::with_small_cache(partitions).await;
        begin(&world, 1..2, "a").await;
        begin(&world, 10..60, "B").await;
        end(&world, 10..60, Commit).await;
        end(&world, 1..2, outcome).await;
        let marker = world.replica.group().machine().applied().at.index.get();
        forget_aborts(&world).await;
        assert_eq!(world.driven(reader(&world, 0, Committed).next(1)).await.unwrap().len(), runs);
        // A second search would fail.
        damage_entry(&world, marker).await;
        assert_eq!(world.driven(reader(&world, 0, Committed).next(1)).await.unwrap().len(), runs);
        world.stop().await;
    }
}

async fn an_unreadable_marker_is_an_error_and_no_commit(partitions: u32) {
    let world = World::with_small_cache(partitions).await;
    begin(&world, 1..2, "a").await;
    end(&world, 1..2, Abort).await;
    let marker = world.replica.group().machine().applied().at.index.get();
    forget_aborts(&world).await;
    damage_entry(&world, marker).await;
    let refusal = world.driven(reader(&world, 0, Committed).next(1)).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::StorageCorrupt, "{refusal}");
    assert_eq!(world.driven(reader(&world, 0, Uncommitted).next(1)).await.unwrap().len(), 1);
    world.stop().await;
}

async fn only_committed_records_supersede_others(partitions: u32) {
    for memory_bytes in [1, OPTIONS.memory_bytes] {
        let world = start(partitions).await;
        let mut options = OPTIONS;
        options.memory_bytes = memory_bytes;
        for keys in ["a", "b", "c", "d"] {
            store(&world, &[keys, "x"]).await;
        }
        begin(&world, 1..2, "aB").await;
        end(&world, 1..2, Abort).await;
        begin(&world, 2..3, "c").await;
        store(&world, &["d", "x"]).await;
        settle(&world, &options).await;
        assert_eq!(read(&world, 0, Uncommitted).await, [0, 1, 2, 3, 6, 7, 8]);
        for neighbour in &world.replica.set().replicas()[1..] {
            assert_eq!(offsets_of(neighbour).await, [4], "another partition's transaction holds nothing back");
        }
        end(&world, 2..3, Commit).await;
        assert!(world.replica.compactor().needs_compaction(&options, 0).await, "although no segment is new");
        settle(&world, &options).await;
        assert_eq!(read(&world, 0, Uncommitted).await, [0, 1, 7, 8, 9]);
        world.stop().await;
    }
}

async fn retention_waits_for_the_outcome_and_then_for_readers(partitions: u32) {
    let mut world = start(partitions).await;
    let zero = SystemClock.now();
    let start_max = |world: &World, seconds| {
        let now = zero + Duration::from_secs(seconds);
        retention_hold::note(&world.replica, now, Duration::from_secs(60));
        retention_hold::log_start_max(&world.replica, now, Duration::from_secs(60)).get()
    };
    store(&world, &["a"]).await;
    begin(&world, 1..2, "b").await;
    store(&world, &["c"]).await;
    assert_eq!([0, 500].map(|at| start_max(&world, at)), [1, 1]);
    world.driven(world.replica.trim(Offset::new(1))).await.unwrap();
    end(&world, 1..2, Commit).await;
    assert_eq!([510, 569, 570].map(|at| start_max(&world, at)), [1, 1, 4]);
    store(&world, &["d"]).await;
    assert_eq!(start_max(&world, 580), 5, "this record was never held back");
    begin(&world, 2..3, "e").await;
    end(&world, 2..3, Commit).await;
    assert_eq!([640, 700].map(|at| start_max(&world, at)), [5, 7], "no check has seen it open");
    world.restart().await;
    assert_eq!([710, 770].map(|at| start_max(&world, at)), [1, 7]);
    world.stop().await;
}

pub(super) async fn readable_end_of(world: &World) -> u64 {
    world.driven(readable_end::refresh(&world.replica)).await;
    let (bounds, is_exact) = readable_end::bounds(&world.replica);
    assert!(is_exact);
    bounds.readable_end.get()
}

async fn the_readable_end_follows_the_last_committed_record(partitions: u32) {
    let mut world = start(partitions).await;
    begin(&world, 1..3, "ab").await;
    assert_eq!(readable_end_of(&world).await, 0);
    end(&world, 1..2, Commit).await;
    assert_eq!(readable_end_of(&world).await, 2);
    end(&world, 2..3, Abort).await;
    forget_aborts(&world).await;
    assert_eq!(readable_end_of(&world).await, 2);
    world.restart().await;
    begin(&world, 3..4, "c").await;
    store(&world, &["d"]).await;
    assert_eq!(readable_end_of(&world).await, 2);
    let after_plain = world.replica.bounds().1.get();
    end(&world, 3..4, Abort).await;
    assert_eq!(readable_end_of(&world).await, after_plain);
    world.stop().await;
}

async fn a_deletion_may_cut_into_an_open_transaction(partitions: u32) {
    for (outcome, wanted) in [(Commit, &[0, 2][..]), (Abort, &[2])] {
        let world = start(partitions).await;
        begin(&world, 1..2, "ab").await;
        store(&world, &["c"]).await;
        world.driven(world.replica.trim(Offset::new(1))).await.unwrap();
        settle(&world, &OPTIONS).await;
        assert!(read(&world, 1, Committed).await.is_empty());
        end(&world, 1..2, outcome).await;
        assert_eq!(read(&world, 1, Committed).await, wanted);
        forget_aborts(&world).await;
        assert_eq!(read(&world, 1, Committed).await, wanted);
        world.stop().await;
    }
}

/// Markers have the leader's time, which would keep copied history from expiring.
async fn markers_have_no_record_time(partitions: u32) {
    let world = World::among(partitions).await;
    begin(&world, 1..2, "a").await;
    end(&world, 1..2, Commit).await;
    world.store(5, b"x").await;
    assert_eq!(world.replica.offset_at(2).await, Ok(Offset::new(2)));
    assert_eq!(world.replica.record_with_max_timestamp().await.unwrap().unwrap().timestamp_ms, 5);
    let expired = world.driven(expiry::start_by_record_time(&world.replica, 6, None, || true)).await;
    assert_eq!(expired, Ok(Some(Offset::new(3))));
    world.stop().await;
}

/// Every log of five batches from two transactions, also with repeated markers and with batches after them.
#[test]
fn a_scan_finds_the_first_later_marker_or_nothing() {
    let kinds = |it| [BatchKind::Transactional(it), BatchKind::Marker(it, Commit), BatchKind::Marker(it, Abort)];
    let batches = [1, 2].map(|number| kinds(transaction(number)).map(|kind| summary(number, 0, kind))).concat();
    for (code, aborts_max) in (0..6_usize.pow(5)).flat_map(|code| [(code, 1), (code, usize::MAX)]) {
        let batch_at =
            |at: u32| BatchSummary { base_offset: Offset::new(at.into()), ..batches[code / 6_usize.pow(at) % 6] };
        let log = Vec::from_iter((0..5).map(batch_at));
        let mut scan = MarkerScan::new(Offset::ZERO, aborts_max);
        log.iter().for_each(|batch| scan.add(batch));
        for (at, batch) in log.iter().enumerate() {
            let wanted = log[at..].iter().find_map(|later| match later.kind {
                BatchKind::Marker(ended, outcome) if batch.kind == BatchKind::Transactional(ended) => Some(outcome),
                _ => None,
            });
            let may_be_full =
                aborts_max == 1 && log[..at].iter().any(|it| matches!(it.kind, BatchKind::Marker(_, Abort)));
            let found = scan.outcome(batch);
            assert!(found == wanted || (found.is_none() && may_be_full), "batch {at} of {log:?}");
        }
    }
}
