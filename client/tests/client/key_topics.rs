//! Tests of topics with a key index: their creation, their timers, and copies into them.

use std::time::Duration;

use busbar_client::{
    Cleanup, Client, DeadLetterPolicy, Durability, Expired, GroupBuilder, GroupConsumer, Reason, Record, SendError,
    TopicOptions,
    internal::{self, CopyScope},
    partition_of_key,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    fake::{Cluster, PublishFault},
    group_times::publish,
    groups::{committed, joined, member, next, until},
    soon,
};

const SECOND: Duration = Duration::from_secs(1);

fn indexed(cleanup: Cleanup) -> TopicOptions {
    TopicOptions { key_index: true, cleanup, ..TopicOptions::default() }
}

async fn start(options: TopicOptions) -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.admin().create_topic("t", options).await.expect("a new topic");
    (cluster, client)
}

fn timer(key: &str, value: &str) -> Record {
    Record::new(value.to_owned()).key(key.to_owned()).deliver_after(5 * SECOND)
}

fn both_ways(client: &Client) -> [GroupBuilder; 2] {
    [member(client), client.group("q").topics(["t"]).queue().into()]
}

/// Acknowledges records until none comes, and returns their values without the tombstones.
async fn drain(consumer: &mut GroupConsumer) -> Vec<String> {
    let mut values = Vec::new();
    while let Ok(record) = timeout(10 * SECOND, consumer.next()).await {
        let record = record.expect("no error").expect("not closed");
        values.extend((!record.is_null()).then(|| String::from_utf8_lossy(record.value()).into_owned()));
        record.ack().expect("the delivery is current");
    }
    values
}

#[tokio::test(start_paused = true)]
async fn a_stated_key_index_is_created_or_missed() {
    let (cluster, client) = start(indexed(Cleanup::Unstated)).await;
    assert!(client.admin().describe_topic("t").await.unwrap().key_index);
    client.ensure_topic("t", indexed(Cleanup::Unstated)).await.unwrap();
    client.ensure_topic("t", TopicOptions::default()).await.unwrap();

    cluster.create("plain", 1);
    let error = client.ensure_topic("plain", indexed(Cleanup::Unstated)).await.unwrap_err();
    assert!(error.to_string().contains("topic copy plain NEW --key-index"), "{error}");

    let replicated = TopicOptions { durability: Durability::Replicated, ..indexed(Cleanup::Unstated) };
    let error = client.ensure_topic("lazy", replicated).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::InvalidArgument));
}

#[tokio::test(start_paused = true)]
async fn only_a_compacted_topic_with_an_index_replaces_and_cancels_timers() {
    let all = ["old", "cancelled", "kept", "new"];
    for (options, want) in [
        (indexed(Cleanup::Compact), &all[2..]),
        (indexed(Cleanup::Delete), &all[..]),
        (TopicOptions { key_index: false, ..indexed(Cleanup::Compact) }, &all[..]),
    ] {
        for way in 0..2 {
            let (_cluster, client) = start(options.clone()).await;
            publish(&client, [timer("a", "old"), timer("b", "cancelled"), timer("c", "kept")]).await;
            let mut consumer = joined(both_ways(&client).into_iter().nth(way).unwrap()).await;
            // The consumer has read the timers by the time that they are replaced.
            assert!(timeout(SECOND, consumer.next()).await.is_err());
            publish(&client, [timer("a", "new"), Record::tombstone("b")]).await;

            assert_eq!(drain(&mut consumer).await, want, "{options:?}, way {way}");
            let replaced = if way == 0 { all.len() - want.len() } else { 0 };
            assert_eq!(consumer.stats().replaced, replaced as u64);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_cancelled_during_a_delivery_is_not_retried() {
    for way in 0..2 {
        let (_cluster, client) = start(indexed(Cleanup::Compact)).await;
        publish(&client, [timer("a", "fires")]).await;
        let mut consumer = joined(both_ways(&client).into_iter().nth(way).unwrap()).await;
        let first = next(&mut consumer).await;
        publish(&client, [Record::tombstone("a")]).await;
        first.nack(SECOND).unwrap();
        assert_eq!(drain(&mut consumer).await, [""; 0], "way {way}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_due_timer_can_be_cancelled_while_it_waits_for_a_slow_handler() {
    let (_cluster, client) = start(indexed(Cleanup::Compact)).await;
    publish(&client, [timer("a", "slow"), timer("b", "cancelled"), timer("c", "kept")]).await;
    sleep(10 * SECOND).await;
    let mut consumer = joined(member(&client)).await;
    let slow = next(&mut consumer).await;
    publish(&client, [Record::tombstone("b")]).await;
    sleep(2 * SECOND).await;
    slow.ack().unwrap();
    assert_eq!(drain(&mut consumer).await, ["kept"]);
    assert_eq!(consumer.stats().replaced, 1);
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_is_removed_just_before_its_check_is_reported_as_removed() {
    let (cluster, client) = start(indexed(Cleanup::Compact)).await;
    publish(&client, [timer("a", "removed"), timer("b", "kept")]).await;
    let mut consumer = joined(member(&client)).await;
    assert!(timeout(SECOND, consumer.next()).await.is_err());
    sleep(5 * SECOND).await;
    cluster.edit(0, |partition| partition.log.start = 1);
    assert_eq!(drain(&mut consumer).await, ["kept"]);
    assert_eq!((consumer.stats().skipped, consumer.stats().replaced), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn timers_beyond_the_window_wait_for_the_index_and_are_checked_in_batches() {
    let (cluster, client) = start(indexed(Cleanup::Compact)).await;
    let timers = |value: &'static str| (0..1_000).map(move |key| timer(&key.to_string(), value));
    publish(&client, timers("old").chain(timers("new"))).await;
    cluster.edit(0, |partition| partition.key_read_faults.extend([Reason::KeyIndexUnavailable; 10_000]));

    let mut consumer = joined(member(&client)).await;
    assert!(timeout(100 * SECOND, consumer.next()).await.is_err(), "a timer is delivered unchecked");
    cluster.edit(0, |partition| partition.key_read_faults.clear());
    cluster.edit_all(|state| state.access.calls.clear());

    assert_eq!(drain(&mut consumer).await, ["new"; 1_000]);
    assert_eq!(consumer.stats().replaced, 0, "the index of due times leaves the replaced timers out");
    until("all is committed", &cluster, |cluster| committed(cluster, 0) == Some(2_000)).await;
    let calls = cluster.edit_all(|state| state.access.calls.clone());
    let reads: usize = calls.iter().filter(|(rpc, _)| rpc.ends_with("GetKeys")).map(|(_, count)| count).sum();
    assert!((1..50).contains(&reads), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_timer_that_has_expired_is_no_dead_letter() {
    let (cluster, client) = start(indexed(Cleanup::Compact)).await;
    let expiring = ["a", "b"].map(|key| timer(key, key).ttl(6 * SECOND));
    publish(&client, expiring.into_iter().chain([Record::tombstone("a")])).await;
    sleep(10 * SECOND).await;

    let builder = member(&client).expired(Expired::DeadLetter).dead_letter(DeadLetterPolicy::Default);
    let mut consumer = joined(builder).await;
    assert_eq!(drain(&mut consumer).await, [""; 0]);
    assert_eq!(cluster.values_by_partition("t.dlq"), [["b"]]);
    assert!(!client.admin().describe_topic("t.dlq").await.unwrap().key_index);
}

#[tokio::test(start_paused = true)]
async fn a_copy_by_key_continues_after_only_one_partition_has_stored_its_copies() {
    let (cluster, client) = start(TopicOptions { partitions: 2, ..indexed(Cleanup::Delete) }).await;
    cluster.create("source", 2);
    // Each key moves from partition 1 to partition 0.
    let producer = client.producer("source").build().await.unwrap();
    let mut want = vec![Vec::new(); 2];
    for number in 0..20 {
        let key = (number % 10).to_string();
        want[partition_of_key(key.as_bytes(), 2) as usize].push(number.to_string());
        let record = Record::new(number.to_string()).key(key).timestamp_ms(number).partition(u32::from(number < 10));
        producer.send_and_wait(record).await.unwrap();
    }

    let copy = async || {
        let scope = CopyScope { offsets: vec![0..10, 0..10], by_key: true, ..CopyScope::default() };
        let follower = internal::copy_from(&client, &client, "source", "t", scope).build().await?;
        follower.run(std::future::pending()).await
    };
    // The second failure shows that a start does not forget the copies behind the checkpoint.
    for _ in 0..2 {
        cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::InvalidArgument)));
        soon("the copy fails", copy()).await.unwrap_err();
        assert_eq!(cluster.values_by_partition("t"), [Vec::new(), want[1].clone()]);
    }

    assert_eq!(soon("the copy", copy()).await.unwrap().copied, want[0].len() as u64);
    assert_eq!(cluster.values_by_partition("t"), want);
}

#[tokio::test(start_paused = true)]
async fn a_record_outside_its_keys_partition_fails_no_other_record() {
    let (cluster, client) = start(TopicOptions { partitions: 2, ..indexed(Cleanup::Delete) }).await;
    let producer = client.producer("t").linger(SECOND).build().await.unwrap();
    let own = partition_of_key(b"k", 2);
    let neighbour = (0..100).map(|key| key.to_string()).find(|key| partition_of_key(key.as_bytes(), 2) != own).unwrap();

    let delivery = producer.send(Record::new("kept").key(neighbour).partition(1 - own)).await.unwrap();
    let refused = producer.send(Record::new("misplaced").key("k").partition(1 - own)).await.err();
    assert!(matches!(refused, Some(SendError::WrongPartition { key_partition, .. }) if key_partition == own));
    delivery.await.unwrap();
    assert_eq!(cluster.values_by_partition("t").concat(), ["kept"]);
}

/// Publishes to the one partition of the topic `source`. Returns the values by the partition of their keys among two.
async fn fill_source(client: &Client, numbers: std::ops::Range<u32>) -> Vec<Vec<String>> {
    let producer = client.producer("source").build().await.expect("a producer");
    let mut by_key = vec![Vec::new(); 2];
    for number in numbers {
        let key = number.to_string();
        by_key[partition_of_key(key.as_bytes(), 2) as usize].push(key.clone());
        producer.send_and_wait(Record::new(key.clone()).key(key).partition(0)).await.expect("stored");
    }
    soon("the close", producer.close()).await.expect("stored");
    by_key
}

#[tokio::test(start_paused = true)]
async fn a_policys_copies_go_to_the_partitions_of_their_keys() {
    let (cluster, client) = start(TopicOptions { partitions: 2, ..indexed(Cleanup::Delete) }).await;
    cluster.create("source", 1);
    cluster.set_policies([json!({"name": "p", "topics": ["source"], "shadow": {"topic": "t"}})]).await;
    let want = fill_source(&client, 0..10).await;
    assert_eq!(cluster.values_by_partition("t"), want);
}

#[tokio::test(start_paused = true)]
async fn a_followers_copies_go_to_the_partitions_of_their_keys_once() {
    let (cluster, client) = start(TopicOptions { partitions: 2, ..indexed(Cleanup::Delete) }).await;
    cluster.create("source", 1);
    let want = fill_source(&client, 0..10).await;
    let follow = async || {
        let follower = client.shadow("source", "t").stop_at_end(true).build().await?;
        follower.run(std::future::pending()).await
    };

    cluster.edit(0, |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::InvalidArgument)));
    soon("the follower fails", follow()).await.unwrap_err();
    soon("the follower", follow()).await.unwrap();
    assert_eq!(cluster.values_by_partition("t"), want);
}

#[tokio::test(start_paused = true)]
async fn why_says_that_a_timer_is_cancelled() {
    let (_cluster, client) = start(indexed(Cleanup::Compact)).await;
    publish(&client, [timer("a", "cancelled"), timer("b", "kept"), Record::tombstone("a")]).await;
    let mut consumer = joined(member(&client)).await;
    assert_eq!(drain(&mut consumer).await, ["kept"]);

    for (offset, is_cancelled) in [(0, true), (1, false)] {
        let report = client.admin().why("t", 0, offset).group("g").run().await.unwrap();
        assert_eq!(report.groups[0].detail.contains("cancels this timer"), is_cancelled, "{report:?}");
    }
}
