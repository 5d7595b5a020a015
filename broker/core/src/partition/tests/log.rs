//! Tests that a partition's log gives the same results in both layouts, also with rejected entries in it.

use busbar_machine::{catalog::TopicConfig, partition::SetMachine};
use busbar_proto::{LogIndex, Offset, Reason, Term, batch};
use busbar_storage::ReadMode;
use bytes::Bytes;
use futures::FutureExt as _;

use super::{World, batch_at, batch_of};
use crate::{
    env::{Clock as _, SystemClock},
    partition::{log::entry::valid_batches, reader::Reader},
    raft::adapter::{applied_machine::Applier as _, convert},
};

test_both_layouts!(
    a_reader_gets_each_stored_record_and_no_rejected_one,
    a_reader_stays_between_the_log_start_and_the_high_watermark,
    a_term_ends_at_the_first_stored_record_of_a_later_one,
    retention_needs_the_entry_at_the_log_start_and_no_rejected_offset_misleads_it,
    an_export_gets_the_batches_that_a_reader_gets,
    only_a_shared_log_has_sections_to_erase,
    retention_uses_append_time_and_ignores_record_timestamps,
    records_expire_although_their_file_holds_newer_ones,
    a_batch_without_a_maximum_timestamp_is_never_skipped,
    searching_for_a_time_after_all_records_reads_none_of_them,
    the_first_record_of_a_time_is_found_whatever_the_order,
);

/// Stores `count` records whose values are their offsets. Before each comes a rejected entry that claims the offset
/// after it, and in a shared group a record of another partition. Returns the index of each record's entry.
async fn store_between_rejected(world: &World, count: u64) -> Vec<LogIndex> {
    let mut indexes = Vec::new();
    for _ in 0..count {
        let offset = world.replica.bounds().1;
        world.propose_rejected_at(offset.advance(1), batch_of(b"rejected")).await;
        for neighbour in &world.replica.set().replicas()[1..] {
            let published = async { World::publish_to(neighbour, batch_of(b"neighbour")).await.await };
            world.driven(published).await.unwrap().unwrap();
        }
        assert_eq!(world.store(1_000, offset.to_string().as_bytes()).await.base_offset, offset);
        indexes.push(world.replica.group().machine().applied().at.index);
    }
    indexes
}

/// The value of a batch's only record.
fn value_of(batch: Bytes) -> Bytes {
    batch::records(batch).unwrap().next().unwrap().unwrap().value.unwrap()
}

/// The first `count` values that the reader returns.
async fn read_values(world: &World, reader: &mut Reader, max_bytes: usize, count: usize) -> Vec<Bytes> {
    let mut values = Vec::new();
    while values.len() < count {
        let runs = world.driven(reader.next(max_bytes)).await.unwrap();
        assert!(!runs.is_empty(), "nothing was read at {}", reader.next_offset());
        let batches = runs.into_iter().flat_map(|run| batch::split(run.batches));
        values.extend(batches.map(|batch| value_of(batch.unwrap().1)));
    }
    values.truncate(count);
    values
}

async fn a_reader_gets_each_stored_record_and_no_rejected_one(partitions: u32) {
    let mut world = World::among(partitions).await;
    store_between_rejected(&world, 4).await;
    for location in ["journal", "segments", "segments after a restart"] {
        for (from, max_bytes) in (0..4).flat_map(|from| [(from, 1), (from, 1 << 20)]) {
            let want: Vec<String> = (from..4).map(|offset| offset.to_string()).collect();
            let mut reader = world.replica.reader(Offset::new(from)).unwrap();
            for _ in 0..2 {
                let values = read_values(&world, &mut reader, max_bytes, want.len()).await;
                assert_eq!(values, want, "{max_bytes} bytes at a time, in the {location}");
                reader.rewind(Offset::new(from));
            }
        }
        match location {
            "journal" => world.fill_segments(1_000, 2).await,
            _ => world.restart().await,
        }
    }
    world.stop().await;
}

async fn a_reader_stays_between_the_log_start_and_the_high_watermark(partitions: u32) {
    let world = World::among(partitions).await;
    store_between_rejected(&world, 2).await;
    let mut behind = world.replica.reader(Offset::ZERO).unwrap();
    let mut reader = world.replica.reader(Offset::new(1)).unwrap();
    world.driven(world.replica.trim(Offset::new(1))).await.unwrap();
    assert_eq!(behind.next(1).await.unwrap_err().reason, Reason::OffsetOutOfRange);
    assert_eq!(read_values(&world, &mut reader, 1, 1).await, ["1"]);

    world.propose_rejected(batch_of(b"rejected")).await;
    assert!(reader.next(1).await.unwrap().is_empty());
    assert!(reader.readable().now_or_never().is_none(), "a rejected entry wakes no reader");
    store_between_rejected(&world, 1).await;
    world.driven(reader.readable()).await.unwrap();
    assert_eq!(read_values(&world, &mut reader, 1, 1).await, ["2"]);
    assert_eq!(reader.next_offset(), Offset::new(3));
    world.stop().await;
}

/// Each term begins with a rejected entry, whose offset is not the end of the term before it.
async fn a_term_ends_at_the_first_stored_record_of_a_later_one(partitions: u32) {
    let mut world = World::among(partitions).await;
    let mut ends = Vec::new();
    for count in [2, 0, 3, 1] {
        world.restart().await;
        store_between_rejected(&world, count).await;
        ends.push((world.replica.group().leadership().term, world.replica.bounds().1));
    }
    assert!(ends.is_sorted_by(|a, b| a.0 < b.0), "{ends:?}");
    let log = world.replica.log();
    let (last_term, last_end) = ends[3];
    for log_start in [0, 3].map(Offset::new) {
        world.driven(world.replica.trim(log_start)).await.unwrap();
        for &(term, end) in &ends {
            assert_eq!(world.driven(log.end_of_term(term)).await, Ok((term, end.max(log_start))));
        }
    }
    assert_eq!(log.end_of_term(Term::new(last_term.get() + 1)).await, Ok((last_term, last_end)));
    world.stop().await;
}

async fn retention_needs_the_entry_at_the_log_start_and_no_rejected_offset_misleads_it(partitions: u32) {
    let world = World::among(partitions).await;
    let indexes = store_between_rejected(&world, 4).await;
    for (offset, &index) in (0..).map(Offset::new).zip(&indexes) {
        world.driven(world.replica.trim(offset)).await.unwrap();
        let first = world.first_needed().await.unwrap();
        assert!(first <= index, "entry {index} has offset {offset}, and entry {first} is the first that is kept");
        assert_eq!(world.replica.log().first_offset_from(index.prev().unwrap()).await.unwrap(), offset);
    }
    world.fill_segments(1_000, 3).await;
    let log = world.replica.log();
    let end = world.replica.bounds().1;
    assert_eq!(log.start_by_size(world.replica.size_bytes().await).await, None);
    let start = log.start_by_size(64 << 10).await.unwrap();
    assert!(start > Offset::new(4), "{start} of {end}");
    assert!(start < end, "{start} of {end}");
    world.stop().await;
}

async fn an_export_gets_the_batches_that_a_reader_gets(partitions: u32) {
    let world = World::among(partitions).await;
    let last = store_between_rejected(&world, 3).await[2];
    let group = world.replica.group();
    let entries = group.log().read(0, last.next().get(), usize::MAX, ReadMode::Full).await.unwrap();
    let machine = group.machine().read().clone();
    let values = |machine: Option<&SetMachine>| -> Vec<Bytes> {
        let entries = entries.iter().filter(|entry| convert::is_normal(entry.kind));
        let batches = entries.flat_map(|entry| valid_batches(entry, machine).unwrap());
        batches.filter(|(slot, ..)| *slot == world.replica.slot()).map(|(.., batch)| value_of(batch)).collect()
    };
    assert_eq!(values(Some(&machine)), ["0", "1", "2"]);
    assert_eq!(values(None), ["rejected", "0", "rejected", "1", "rejected", "2"], "only the state knows of these");
    world.stop().await;
}

/// The controllers ask every group, and a log with one partition has nothing for them.
async fn only_a_shared_log_has_sections_to_erase(partitions: u32) {
    let world = World::among(partitions).await;
    let reclaimer = world.replica.set().reclaimer();
    world.fill_segments(1_000, 4).await;
    assert!(!reclaimer.observe().await);
    assert_eq!(reclaimer.erase().await.0, None);
    world.driven(world.replica.trim(Offset::new(2))).await.unwrap();
    assert_eq!(reclaimer.observe().await, partitions > 1);
    let (last, result) = world.driven(reclaimer.erase()).await;
    result.unwrap();
    assert_eq!(last.is_some(), partitions > 1);
    world.stop().await;
}

/// With record timestamps, imported history would expire at once, and a record from the future would keep all later
/// records forever.
async fn retention_uses_append_time_and_ignores_record_timestamps(partitions: u32) {
    for time_ms in [1_000, i64::MAX / 2] {
        let began_ms = SystemClock.unix_ms();
        let world = World::among(partitions).await;
        world.fill_segments(time_ms, 3).await;
        let log = world.replica.log();
        let end = world.replica.bounds().1;
        assert_eq!(log.start_by_age(began_ms).await, None);
        assert_eq!(log.start_by_age(SystemClock.unix_ms() + 1).await, Some(end));
        world.stop().await;
    }
}

async fn records_expire_although_their_file_holds_newer_ones(partitions: u32) {
    let world = World::among(partitions).await;
    let log = world.replica.log();
    world.store(1_000, b"old").await;
    world.propose_rejected(batch_of(b"x")).await;
    world.store(1_000, b"old").await;
    let before_ms = SystemClock.unix_ms() + 1;
    while SystemClock.unix_ms() < before_ms {
        tokio::task::yield_now().await;
    }
    world.store(1_000, b"new").await;
    for location in ["journal", "segments"] {
        assert_eq!(log.start_by_age(before_ms).await, Some(Offset::new(2)), "in the {location}");
        world.fill_segments(1_000, 2).await;
    }
    world.driven(world.replica.trim(Offset::new(2))).await.unwrap();
    fail_reads_of_segments(&world).await;
    assert!(log.oldest_time_ms().await >= Some(before_ms), "an idle partition's check reads no file");
    world.files.fail_reads(None);
    world.stop().await;
}

async fn a_batch_without_a_maximum_timestamp_is_never_skipped(partitions: u32) {
    let world = World::among(partitions).await;
    for time_ms in [1_000, -1, 9_000] {
        world.store(time_ms, b"x").await;
    }
    for location in ["journal", "segments"] {
        for (time_ms, want) in [(1_000, 0), (5_000, 1), (10_000, 1)] {
            assert_eq!(world.replica.offset_at(time_ms).await.unwrap(), Offset::new(want), "in the {location}");
        }
        world.fill_segments(1_000, 2).await;
    }
    world.stop().await;
}

/// A shared group's section index reads the log in the background. A search for the oldest record waits for it.
async fn fail_reads_of_segments(world: &World) {
    world.replica.offset_at(0).await.unwrap();
    world.files.fail_reads(Some("groups"));
}

/// A trim entry must not enter the time index with its own time. A search for a later time than the records have would
/// then read everything from that entry to the end of the log.
async fn searching_for_a_time_after_all_records_reads_none_of_them(partitions: u32) {
    let world = World::among(partitions).await;
    world.store(1_000, b"x").await;
    world.store(1_000, b"x").await;
    world.driven(world.replica.trim(Offset::new(1))).await.unwrap();
    world.fill_segments(1_000, 3).await;
    fail_reads_of_segments(&world).await;
    assert_eq!(world.replica.offset_at(5_000).await.unwrap(), world.replica.bounds().1);
    world.files.fail_reads(None);
    world.stop().await;
}

async fn the_first_record_of_a_time_is_found_whatever_the_order(partitions: u32) {
    let world = World::among(partitions).await;
    for time_ms in [5_000, 2_000] {
        world.store(time_ms, b"x").await;
    }
    world.propose_rejected(batch_at(9_000, b"x")).await;
    for time_ms in [7_000, 9_000, 8_000] {
        world.store(time_ms, b"x").await;
    }
    for location in ["journal", "segments"] {
        let end = world.replica.bounds().1;
        for (time_ms, want) in [(0, 0), (5_000, 0), (5_001, 2), (7_001, 3), (9_000, 3), (9_001, end.get())] {
            let found = world.replica.offset_at(time_ms).await.unwrap();
            assert_eq!(found, Offset::new(want), "{time_ms} ms, in the {location}");
        }
        world.fill_segments(1_000, 2).await;
    }
    world.stop().await;
}

/// Apply changes the machine first, and then the applied index. Retention by size removes all before this offset.
#[tokio::test]
async fn a_record_that_is_being_applied_is_not_skipped() {
    let world = World::start(TopicConfig::default()).await;
    world.store(1_000, b"applied").await;
    let machine = world.replica.group().machine();
    let before = machine.applied();
    let newest = world.store(1_000, b"being applied").await.base_offset;
    machine.publish(before);
    let first = world.driven(world.replica.log().first_offset_from(before.at.index.next())).await;
    assert_eq!(first.unwrap(), newest);
    world.stop().await;
}
