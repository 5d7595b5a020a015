//! Tests of timers that are cancelled after a queue's worker has leased them.

use std::time::Duration;

use busbar_client::{Cleanup, Client, GroupBuilder, GroupConsumer, Reason, Received, Record, TopicOptions};
use tokio::time::{sleep, timeout};

use crate::{
    fake::Cluster,
    group_times::publish,
    groups::{joined, next},
};

const SECOND: Duration = Duration::from_secs(1);

/// A worker of a topic in which these timers are due.
async fn start(cleanup: Cleanup, keys: &[&str]) -> (Cluster, Client, GroupConsumer) {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let options = TopicOptions { key_index: true, cleanup, ..TopicOptions::default() };
    client.admin().create_topic("t", options).await.expect("a new topic");
    let timer = |key: &&str| Record::new((*key).to_owned()).key((*key).to_owned()).deliver_after(SECOND);
    publish(&client, keys.iter().map(timer).collect::<Vec<_>>()).await;
    sleep(2 * SECOND).await;

    let builder: GroupBuilder = client.group("q").topics(["t"]).queue().into();
    let worker = joined(builder).await;
    (cluster, client, worker)
}

fn values(records: &[Received]) -> Vec<String> {
    let with_value = records.iter().filter(|record| !record.is_null());
    with_value.map(|record| String::from_utf8_lossy(record.value()).into_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_cancelled_while_its_batch_fills_is_left_out() {
    for (cleanup, want) in [(Cleanup::Compact, &["b"][..]), (Cleanup::Delete, &["a", "b"][..])] {
        let (_cluster, client, mut worker) = start(cleanup, &["a", "b"]).await;
        let cancel = async {
            sleep(SECOND).await;
            publish(&client, [Record::tombstone("a")]).await;
        };
        let (batch, ()) = tokio::join!(worker.next_batch(10, 4 * SECOND), cancel);
        assert_eq!(values(&batch.unwrap()), want);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_leased_for_an_application_that_has_stopped_waiting_can_be_cancelled() {
    let (_cluster, client, mut worker) = start(Cleanup::Compact, &["first"]).await;
    next(&mut worker).await.ack().unwrap();
    assert!(timeout(SECOND, worker.next()).await.is_err());
    publish(&client, [Record::new("late").key("a").deliver_after(SECOND)]).await;
    sleep(3 * SECOND).await;
    publish(&client, [Record::tombstone("a")]).await;
    sleep(SECOND).await;

    assert!(next(&mut worker).await.is_null());
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_cannot_be_checked_goes_back_and_runs_later() {
    let (cluster, _client, mut worker) = start(Cleanup::Compact, &["a"]).await;
    cluster.edit(0, |partition| partition.key_read_faults.extend([Reason::KeyIndexUnavailable; 10_000]));
    assert!(timeout(10 * SECOND, worker.next_batch(10, 4 * SECOND)).await.is_err(), "a timer starts unchecked");

    cluster.edit(0, |partition| partition.key_read_faults.clear());
    let batch = worker.next_batch(10, 4 * SECOND).await.unwrap();
    assert_eq!(values(&batch), ["a"]);
    assert_eq!(batch[0].attempt(), 1);
}
