//! A short outage of a worker's handlers makes no dead letters, and bad records still become dead letters.

use std::time::Duration;

use busbar_client::{Client, GroupBuilder, GroupStats, HandlerError, Job, Record, TopicOptions, testing::TestBroker};
use tokio::time::{Instant, sleep};

use crate::{logged::Logged, within};

const SECOND: Duration = Duration::from_secs(1);

/// A group on a topic with one partition and this many records.
async fn group_with(records: u64) -> GroupBuilder {
    client_with(&[records]).await.group("g").topics(["t"])
}

/// A client of a broker whose topic has this many records in each partition.
async fn client_with(records: &[u64]) -> Client {
    let client = TestBroker::start().client().await;
    let partitions = records.len() as u32;
    client.ensure_topic("t", TopicOptions { partitions, ..TopicOptions::default() }).await.expect("a topic");

    let producer = client.producer("t").build().await.expect("a producer");
    for (partition, &count) in (0..).zip(records) {
        for _ in 0..count {
            drop(producer.send(Record::new("order").partition(partition)).await.expect("room"));
        }
    }
    producer.close().await.expect("stored");

    client
}

/// Handles one record at a time until all are done.
async fn work(
    group: GroupBuilder,
    handling: Duration,
    fails: impl Fn(u64) -> bool + Copy + Send + Sync + 'static,
) -> GroupStats {
    let worker = group.worker().concurrency(1).build().await.expect("a worker");
    let handle = worker.handle();
    let handler = move |job: Job| async move {
        sleep(handling).await;
        if fails(job.offset()) { Err(HandlerError::retry("no database")) } else { Ok(()) }
    };
    let drained = async {
        sleep(SECOND).await;
        while handle.lag().await.expect("a lag") != Some(0) {
            sleep(SECOND).await;
        }
    };

    within(600 * SECOND, "the backlog", worker.run(handler, drained)).await.expect("an orderly stop");
    handle.stats()
}

async fn work_through_outage(group: GroupBuilder, handling: Duration) -> GroupStats {
    let back_at = Instant::now() + 40 * SECOND;
    work(group, handling, move |_| Instant::now() < back_at).await
}

#[tokio::test(start_paused = true)]
async fn an_outage_makes_no_dead_letters_whether_handlers_fail_quickly_or_slowly() {
    for handling in [SECOND / 100, 3 * SECOND] {
        let stats = work_through_outage(group_with(10).await, handling).await;
        assert_eq!(stats.acked, 10, "{stats:?}");
        assert!(stats.spared > 0, "{stats:?}");
    }
}

/// Nacks `count` deliveries. Each retry is due at the next poll, as for a worker that pulls over HTTP.
async fn nack_and_commit(group: GroupBuilder, count: usize) -> GroupStats {
    let mut consumer = group.build().await.expect("a consumer");
    // Let the member open and fetch all partitions.
    sleep(SECOND).await;

    for _ in 0..count {
        let record = within(60 * SECOND, "a record", consumer.next()).await.expect("a member").expect("a record");
        record.finish(Err(HandlerError::retry_after(Duration::ZERO, "no database")));
        consumer.commit().await.expect("a commit");
    }

    consumer.close().await.expect("a commit");
    consumer.stats()
}

#[tokio::test(start_paused = true)]
async fn an_outage_makes_no_dead_letters_however_the_records_are_spread() {
    for records in [[1, 0, 0], [1, 1, 1], [2, 0, 1]] {
        for limit in [2, 3, 5] {
            let group = client_with(&records).await.group("g").topics(["t"]);

            let stats = nack_and_commit(group.max_deliveries(limit).outage_grace(300 * SECOND), 10).await;
            assert_eq!(stats.dead_lettered, 0, "{records:?}, limit {limit}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_restarts_during_an_outage_detects_the_outage_again() {
    let client = client_with(&[1, 1, 1]).await;
    for run in 0..2 {
        let stats = nack_and_commit(client.group("g").topics(["t"]), 20).await;
        assert_eq!(stats.dead_lettered, 0, "run {run}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_delivery_limit_turns_the_grace_period_off_and_the_setting_overrides_both() {
    for (limit, grace, dead_letters) in
        [(Some(5), None, 4), (Some(5), Some(60 * SECOND), 0), (None, Some(Duration::ZERO), 4), (None, Some(SECOND), 4)]
    {
        let group = limit.into_iter().fold(group_with(4).await, GroupBuilder::max_deliveries);
        let group = grace.into_iter().fold(group, GroupBuilder::outage_grace);

        let stats = work_through_outage(group, SECOND / 100).await;
        assert_eq!(stats.dead_lettered, dead_letters, "{limit:?}, {grace:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_bad_record_takes_the_grace_period_and_the_log_says_so() {
    let (logged, _guard) = Logged::capture();
    let start = Instant::now();

    let stats = work(group_with(1).await, SECOND / 100, |_| true).await;
    assert_eq!(stats.dead_lettered, 1);
    assert!(start.elapsed() >= 300 * SECOND);
    assert_eq!(logged.count("a lone bad record takes five minutes"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_consumer_retries_a_bad_record_beside_the_backlog_of_other_partitions() {
    let client = client_with(&[1, 100, 100]).await;
    let mut consumer = client.group("g").topics(["t"]).build().await.expect("a consumer");

    for _ in 0..30 {
        let record = within(60 * SECOND, "a record", consumer.next()).await.expect("a member").expect("a record");
        sleep(SECOND).await;

        let result = if record.partition() == 0 { Err(HandlerError::retry("bad")) } else { Ok(()) };
        record.finish(result);
    }

    assert_eq!(consumer.stats().dead_lettered, 1);
}

#[tokio::test(start_paused = true)]
async fn bad_records_that_fill_the_window_do_not_stop_the_good_ones() {
    let group = group_with(200).await.window_records(5);
    let start = Instant::now();

    // A good record that comes too late fails. A bad one may outlast them all, and then takes the grace period.
    let stats = work(group, SECOND / 10, move |offset| offset < 5 || start.elapsed() >= 200 * SECOND).await;
    assert_eq!(stats.acked, 195);
    assert_eq!(stats.dead_lettered, 5);
}

#[tokio::test(start_paused = true)]
async fn an_outage_makes_no_dead_letter_of_the_first_record_of_the_only_key() {
    let client = client_with(&[0]).await;
    let producer = client.producer("t").build().await.expect("a producer");
    for _ in 0..10 {
        drop(producer.send(Record::new("order").key("k")).await.expect("room"));
    }
    producer.close().await.expect("stored");

    let stats = work_through_outage(client.group("g").topics(["t"]), SECOND / 100).await;
    assert_eq!(stats.acked, 10);
}

#[tokio::test(start_paused = true)]
async fn a_bad_record_in_partition_order_lets_the_others_pass_after_the_grace_period() {
    let stats = work(group_with(10).await.partition_order(), SECOND, |offset| offset == 0).await;
    assert_eq!(stats.dead_lettered, 1);
    assert_eq!(stats.acked, 9);
}

#[tokio::test(start_paused = true)]
async fn two_slow_bad_records_let_the_backlog_pass() {
    let stats = work(group_with(10).await, 5 * SECOND, |offset| offset < 2).await;
    assert_eq!(stats.dead_lettered, 2);
    assert_eq!(stats.acked, 8);
}

#[tokio::test(start_paused = true)]
async fn a_pause_uses_up_no_grace_period() {
    let group = group_with(10).await.outage_grace(30 * SECOND);
    let worker = group.worker().build().await.expect("a worker");
    let handle = worker.handle();
    let steps = async {
        sleep(2 * SECOND).await;
        handle.pause();
        sleep(60 * SECOND).await;
        handle.resume();
        sleep(25 * SECOND).await;
        assert_eq!(handle.stats().dead_lettered, 0);
        sleep(120 * SECOND).await;
    };

    worker.run(async |_: Job| Err(HandlerError::retry("no database")), steps).await.expect("an orderly stop");
    assert_eq!(handle.stats().dead_lettered, 10);
}
