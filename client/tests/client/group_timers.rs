//! Tests of a group's scheduled records with the index of due times, and of its timers.

use std::time::Duration;

use busbar_client::{Cleanup, Client, Dedup, GroupConsumer, Reason, Record, TopicOptions};
use busbar_delivery::progress::Progress;
use busbar_proto::Offset;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    fake::Cluster,
    group_times::publish,
    groups::{GROUP, committed, joined, member, next},
    soon,
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// A window of this size spills all but two delayed records.
const WINDOW: usize = 4;

async fn with_timers() -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let options = TopicOptions { key_index: true, cleanup: Cleanup::Compact, ..TopicOptions::default() };
    client.admin().create_topic("t", options).await.expect("a new topic");
    (cluster, client)
}

fn delayed(name: impl ToString, delay: Duration) -> Record {
    Record::new(name.to_string()).key(name.to_string()).deliver_after(delay)
}

/// Acknowledges the records that come within `time`, and returns their values without the tombstones.
async fn work_for(consumer: &mut GroupConsumer, time: Duration) -> Vec<String> {
    let end = Instant::now() + time;
    let mut values = Vec::new();
    while let Ok(record) = tokio::time::timeout_at(end, consumer.next()).await {
        let record = record.expect("no error").expect("not closed");
        values.extend((!record.is_null()).then(|| String::from_utf8_lossy(record.value()).into_owned()));
        record.ack().expect("the delivery is current");
    }
    values
}

fn names(numbers: impl IntoIterator<Item = u32>) -> Vec<String> {
    numbers.into_iter().map(|number| number.to_string()).collect()
}

/// The queries of the index, and the bytes that subscriptions got.
fn cost(cluster: &Cluster) -> (usize, usize) {
    let queries = cluster.edit_all(|state| state.access.calls.get("DueRecords").copied().unwrap_or_default());
    (queries, cluster.edit(0, |partition| partition.sent_bytes))
}

#[tokio::test(start_paused = true)]
async fn waiting_costs_nothing_and_due_records_come_from_the_index() {
    let (cluster, client) = Cluster::with_topic(1).await;
    publish(&client, (0..20).map(|number| delayed(number, SECOND * (120 - number)))).await;
    let mut consumer = joined(member(&client).window_records(WINDOW)).await;
    assert_eq!(work_for(&mut consumer, 10 * SECOND).await, names([]));

    let (queries, sent_bytes) = cost(&cluster);
    assert_eq!(work_for(&mut consumer, 80 * SECOND).await, names([]));
    assert_eq!(cost(&cluster), (queries, sent_bytes));

    assert_eq!(work_for(&mut consumer, 40 * SECOND).await, names((0..20).rev()));
    assert_eq!((cost(&cluster).1, committed(&cluster, 0)), (sent_bytes, Some(20)));
}

#[tokio::test(start_paused = true)]
async fn the_ranges_of_later_records_merge_while_none_is_due() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let mut consumer = joined(member(&client).window_records(WINDOW)).await;
    for numbers in [0..10, 10..1_000] {
        publish(&client, numbers.map(|number| delayed(number, HOUR))).await;
        assert_eq!(work_for(&mut consumer, 20 * SECOND).await, names([]));
    }

    let progress = cluster.edit_all(|state| {
        let committed = &state.group(GROUP).committed[&("t".to_owned(), 0)];
        Progress::of(Offset::new(committed.offset), &committed.state)
    });
    assert_eq!(progress.read_end(), Offset::new(1_000));
    assert!(progress.delayed().len() <= 2, "{progress:?}");
}

#[tokio::test(start_paused = true)]
async fn a_member_rescans_until_the_cluster_has_the_index() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit_all(|state| state.access.too_new = Some("DueRecords"));
    publish(&client, (0..30).map(|number| delayed(number, SECOND * (5 + number / 10 * 30)))).await;
    let mut consumer = joined(member(&client).window_records(WINDOW)).await;
    assert_eq!(work_for(&mut consumer, 20 * SECOND).await, names(0..10));

    // The nodes are upgraded, and the level has not risen yet.
    cluster.edit(0, |partition| partition.due.faults.extend([Reason::FailedPrecondition; 100]));
    cluster.edit_all(|state| state.access.too_new = None);
    assert_eq!(work_for(&mut consumer, 20 * SECOND).await, names(10..20));

    cluster.edit(0, |partition| partition.due.faults.clear());
    let (_, sent_bytes) = cost(&cluster);
    assert_eq!(work_for(&mut consumer, 40 * SECOND).await, names(20..30));
    assert_eq!((cost(&cluster).1, committed(&cluster, 0)), (sent_bytes, Some(30)));
}

#[tokio::test(start_paused = true)]
async fn an_index_that_fails_or_lags_loses_no_record_and_holds_up_no_new_one() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit(0, |partition| partition.due.faults.extend([Reason::KeyIndexUnavailable; 1000]));
    publish(&client, (0..10).map(|number| delayed(number, SECOND))).await;
    let mut consumer = joined(member(&client).window_records(WINDOW)).await;
    assert_eq!(work_for(&mut consumer, 5 * SECOND).await, names([]));
    publish(&client, [Record::new("10")]).await;
    assert_eq!(work_for(&mut consumer, SECOND).await, names([10]));
    assert!(consumer.stats().deferred_rescans > 0);

    cluster.edit(0, |partition| partition.due.covered_end = Some(4));
    cluster.edit(0, |partition| partition.due.faults.clear());
    assert_eq!(work_for(&mut consumer, 6 * SECOND).await, names(0..4));
    soon("close", consumer.close()).await.unwrap();
    assert_eq!(committed(&cluster, 0), Some(4));

    cluster.edit(0, |partition| partition.due.covered_end = None);
    let mut consumer = joined(member(&client)).await;
    assert_eq!(work_for(&mut consumer, 5 * SECOND).await, names(4..10));
}

#[tokio::test(start_paused = true)]
async fn the_filter_and_a_trim_apply_to_records_from_the_index() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let kind = |number: u32| if number == 7 { "other" } else { "job" };
    publish(&client, (0..10).map(|number| delayed(number, 5 * SECOND).header("kind", kind(number)))).await;
    let mut consumer = joined(member(&client).window_records(WINDOW).filter("kind = 'job'")).await;
    assert_eq!(work_for(&mut consumer, 4 * SECOND).await, names([]));

    cluster.edit(0, |partition| partition.log.start = 5);
    assert_eq!(work_for(&mut consumer, 5 * SECOND).await, names([5, 6, 8, 9]));
    assert_eq!((consumer.stats().skipped, committed(&cluster, 0)), (5, Some(10)));
}

#[tokio::test(start_paused = true)]
async fn records_that_the_filter_drops_hold_no_offset_back_until_their_time() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let record = |number: u32| match number {
        3 | 4 => delayed(number, HOUR).header("kind", "other"),
        6 => delayed(number, 30 * SECOND).header("kind", "job"),
        _ => delayed(number, 5 * SECOND).header("kind", "job"),
    };
    publish(&client, (0..8).map(record)).await;
    let mut consumer = joined(member(&client).window_records(WINDOW).filter("kind = 'job'")).await;
    assert_eq!(work_for(&mut consumer, 20 * SECOND).await, names([0, 1, 2, 5, 7]));
    assert_eq!(work_for(&mut consumer, 20 * SECOND).await, names([6]));
    assert_eq!(committed(&cluster, 0), Some(8));
}

#[tokio::test(start_paused = true)]
async fn a_trim_into_a_range_counts_only_the_records_that_it_removes() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let delay = 60 * SECOND;
    let record = |number: u32| if (3..40).contains(&number) { Record::new("now") } else { delayed(number, delay) };
    publish(&client, (0..60).map(record)).await;
    let mut consumer = joined(member(&client).window_records(WINDOW)).await;
    assert_eq!(work_for(&mut consumer, 10 * SECOND).await.len(), 37);

    cluster.edit(0, |partition| partition.log.start = 30);
    assert_eq!(work_for(&mut consumer, delay).await, names(40..60));
    assert_eq!(consumer.stats().skipped, 3);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_timer_holds_no_offset_back_and_is_not_counted() {
    for window in [WINDOW, 100] {
        let (cluster, client) = with_timers().await;
        publish(&client, (0..10).map(|number| delayed(number, HOUR))).await;
        let mut consumer = joined(member(&client).window_records(window)).await;
        assert_eq!(work_for(&mut consumer, 10 * SECOND).await, names([]));

        publish(&client, (0..10).filter(|number| *number != 6).map(|number| Record::tombstone(number.to_string())))
            .await;
        assert_eq!(work_for(&mut consumer, 10 * SECOND).await, names([]));
        assert_eq!(committed(&cluster, 0), Some(6), "{window}");
        assert_eq!(client.admin().describe_group(GROUP).await.unwrap().partitions[0].delayed, 1);

        publish(&client, [Record::tombstone("6")]).await;
        assert_eq!(work_for(&mut consumer, 10 * SECOND).await, names([]));
        assert_eq!(committed(&cluster, 0), Some(20), "{window}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_moved_earlier_is_no_duplicate_of_the_one_that_it_replaces() {
    let (_cluster, client) = with_timers().await;
    let timer = |value: &'static str, delay| Record::new(value).key("k").header("id", "1").deliver_after(delay);
    let mut consumer = joined(member(&client).dedup(Dedup::by_header("id"))).await;
    publish(&client, [timer("late", HOUR)]).await;
    assert_eq!(work_for(&mut consumer, SECOND).await, names([]));

    publish(&client, [timer("failing", SECOND)]).await;
    let failing = next(&mut consumer).await;
    assert_eq!(failing.value(), "failing");
    publish(&client, [timer("last", SECOND)]).await;
    assert_eq!(work_for(&mut consumer, 2 * SECOND).await, names([]));
    failing.nack(HOUR).unwrap();
    assert_eq!(work_for(&mut consumer, 5 * SECOND).await, ["last"]);
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_cancelled_while_its_batch_is_collected_is_left_out() {
    let (_cluster, client) = with_timers().await;
    publish(&client, ["kept", "cancelled"].map(|name| delayed(name, Duration::ZERO))).await;
    let mut consumer = joined(member(&client).revoke_timeout(60 * SECOND)).await;
    let cancel = async {
        sleep(SECOND).await;
        publish(&client, [Record::tombstone("cancelled")]).await;
    };
    let (batch, ()) = tokio::join!(consumer.next_batch(10, 5 * SECOND), cancel);

    let mut timers = Vec::new();
    for record in batch.unwrap() {
        timers.extend((!record.is_null()).then(|| record.value().clone()));
        record.ack().unwrap();
    }
    assert_eq!(timers, ["kept"]);
    assert!(timeout(5 * SECOND, consumer.next()).await.is_err());
}
