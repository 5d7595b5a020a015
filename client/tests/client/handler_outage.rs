//! A short outage of a worker's handlers makes no dead letters, and bad records are not taken for an outage.

use std::time::Duration;

use busbar_client::{GroupBuilder, GroupStats, HandlerError, Job, Record, TopicOptions, testing::TestBroker};
use tokio::time::{Instant, sleep};

use crate::within;

const SECOND: Duration = Duration::from_secs(1);

/// A group on a topic with one partition and this many records.
async fn group_with(records: u64) -> GroupBuilder {
    let client = TestBroker::start().client().await;
    client.ensure_topic("t", TopicOptions { partitions: 1, ..TopicOptions::default() }).await.expect("a topic");

    let producer = client.producer("t").build().await.expect("a producer");
    for _ in 0..records {
        drop(producer.send(Record::new("order")).await.expect("room"));
    }
    producer.close().await.expect("stored");

    client.group("g").topics(["t"])
}

/// Handles one record at a time until all are done, which must take less than the default grace period.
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

    within(200 * SECOND, "the backlog", worker.run(handler, drained)).await.expect("an orderly stop");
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
async fn a_lone_bad_record_gets_no_extra_delivery() {
    let stats = work(group_with(10).await, SECOND / 100, |offset| offset == 4).await;
    assert_eq!(stats.dead_lettered, 1);
    assert_eq!(stats.nacked, 5);
}

#[tokio::test(start_paused = true)]
async fn bad_records_that_fill_the_window_do_not_stop_the_good_ones() {
    let group = group_with(200).await.window_records(5);

    let stats = work(group, SECOND / 10, |offset| offset < 5).await;
    assert_eq!(stats.acked, 195);
    assert_eq!(stats.dead_lettered, 5);
}
