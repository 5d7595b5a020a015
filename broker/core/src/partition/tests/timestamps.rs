//! Tests of a topic's settings about time: append times, bounds on timestamps, and retention by record time.

use busbar_machine::catalog::{TimeConfig, TopicConfig};
use busbar_proto::{
    ErrorCode, Offset, ProducerEpoch, ProducerId, Sequence,
    batch::{self, ProducerState},
};

use super::{
    World,
    records::{at, keyed, send, timed, with_header},
};
use crate::{
    env::{Clock as _, SystemClock},
    partition::expiry::start_by_record_time,
};

const HOUR_MS: u64 = 3_600_000;

test_both_layouts!(
    every_reader_and_search_sees_the_append_time,
    bounds_go_by_the_records_and_let_the_retry_of_a_stored_batch_pass,
    retention_by_record_time_keeps_a_record_that_its_header_hides,
    a_record_without_a_timestamp_expires_by_its_append_time,
);

fn configure(world: &World, times: TimeConfig) {
    world.replica.set().reconfigure(TopicConfig { times, ..TopicConfig::default() });
}

fn producer(sequence: i32) -> ProducerState {
    ProducerState { id: ProducerId::new(5), epoch: ProducerEpoch::new(0), sequence: Sequence::new(sequence) }
}

async fn every_reader_and_search_sees_the_append_time(partitions: u32) {
    let mut world = World::among(partitions).await;
    assert_eq!(send(&world, timed(&[7])).await.unwrap().append_time_ms, None);
    configure(
        &world,
        TimeConfig { stamps_append_time: true, timestamp_after_max_ms: Some(0), ..TimeConfig::default() },
    );
    let began_ms = SystemClock.unix_ms();
    let batch = keyed(&[(5, "a"), (i64::MAX, "b"), (1, "c")], &[0; 1_000], producer(0));
    let time_ms = send(&world, batch.clone()).await.unwrap().append_time_ms.unwrap();
    assert!((began_ms..=SystemClock.unix_ms()).contains(&time_ms));

    world.restart().await;
    let retry = send(&world, batch).await.unwrap();
    assert!(retry.duplicate);
    assert_eq!(world.replica.append_time_at(retry.base_offset).await, Some(time_ms));
    assert_eq!(world.replica.append_time_at(Offset::ZERO).await, None);
    assert_eq!(at(world.replica.first_record_at(8).await.unwrap()), Some((1, time_ms)));
    assert_eq!(at(world.replica.record_with_max_timestamp().await.unwrap()), Some((1, time_ms)));
    for is_new in [true, false] {
        let mut reader = world.replica.reader(Offset::new(1)).unwrap().reading_thinned(is_new);
        let read = reader.next(1).await.unwrap().remove(0).batches;
        assert_eq!(batch::verify_stored(&read).unwrap().attributes.is_log_append_time(), is_new);
        assert_eq!(batch::verify(&read, usize::MAX).is_err(), is_new, "the check of release 0.1.0");
        assert_eq!(batch::records(read).unwrap().timestamps().flatten().collect::<Vec<_>>(), [time_ms; 3]);
    }
    world.stop().await;
}

async fn bounds_go_by_the_records_and_let_the_retry_of_a_stored_batch_pass(partitions: u32) {
    let world = World::among(partitions).await;
    let old = |sequence| keyed(&[(1, "a")], b"x", producer(sequence));
    send(&world, old(0)).await.unwrap();
    let hour = Some(HOUR_MS);
    let now_ms = SystemClock.unix_ms();
    configure(
        &world,
        TimeConfig { timestamp_before_max_ms: hour, timestamp_after_max_ms: hour, ..TimeConfig::default() },
    );
    let hidden =
        with_header(&timed(&[now_ms, now_ms * 1_000]), |header| header.max_timestamp_ms = header.base_timestamp_ms);
    for batch in [old(1), timed(&[now_ms, 1]), hidden] {
        assert_eq!(send(&world, batch).await.unwrap_err().error_code(), Some(ErrorCode::InvalidTimestamp));
    }
    assert!(send(&world, old(0)).await.unwrap().duplicate);
    assert_eq!(send(&world, timed(&[now_ms, -1])).await.unwrap().base_offset, Offset::new(1));
    world.stop().await;
}

async fn expired_below(world: &World, before_ms: i64, by_append_time: Option<u64>) -> Option<u64> {
    let start = start_by_record_time(&world.replica, before_ms, by_append_time.map(Offset::new), || true);
    start.await.unwrap().map(Offset::get)
}

async fn retention_by_record_time_keeps_a_record_that_its_header_hides(partitions: u32) {
    let world = World::among(partitions).await;
    let hidden = with_header(&timed(&[10, 50]), |header| header.max_timestamp_ms = 10);
    for batch in [timed(&[20, 10]), hidden, timed(&[10]), timed(&[90]), timed(&[10])] {
        world.propose_rejected(timed(&[1_000])).await;
        send(&world, batch).await.unwrap();
    }
    for (before_ms, want) in [(20, None), (21, Some(2)), (50, Some(2)), (51, Some(5)), (91, Some(7))] {
        assert_eq!(expired_below(&world, before_ms, None).await, want, "before {before_ms}");
    }
    assert_eq!(expired_below(&world, 51, Some(7)).await, Some(5), "a record outlasts its append time");
    assert_eq!(start_by_record_time(&world.replica, 91, None, || false).await, Ok(None), "nothing was read");
    world.stop().await;
}

async fn a_record_without_a_timestamp_expires_by_its_append_time(partitions: u32) {
    let world = World::among(partitions).await;
    for time_ms in [-1, 10, -1, 10] {
        send(&world, timed(&[time_ms])).await.unwrap();
    }
    for (by_append_time, want) in [(None, None), (Some(1), Some(2)), (Some(3), Some(4))] {
        assert_eq!(expired_below(&world, 11, by_append_time).await, want);
    }
    world.stop().await;
}
