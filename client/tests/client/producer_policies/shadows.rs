//! Shadows.

use busbar_client::{MemoryOutbox, Record};
use serde_json::{Value, json};

use super::{apply, build, edit, effects, lead, publish, publish_all, read, values};
use crate::{
    fake::{Cluster, PublishFault, numbers, record},
    outbox, soon,
};

fn shadow() -> Value {
    json!({"topics": ["*"], "shadow": {"topic": "copies"}})
}

#[tokio::test(start_paused = true)]
async fn copies_are_marked_lose_their_reply_headers_and_are_stored_by_close() {
    let (cluster, client) = Cluster::with_topic(2).await;
    cluster.create("copies", 1);
    apply(&cluster, shadow()).await;
    let producer = build(client.producer("t")).await;
    let request = |number| {
        let record = record(number).partition(1).key("k").header("own", "1").header("busbar-reply-to", "replies");
        record.header("busbar-reply-partition", "0").header("busbar-correlation-id", "7")
    };
    (0..100).for_each(|number| drop(producer.try_send(request(number)).expect("accepted")));
    soon("the close", producer.close()).await.expect("stored");
    assert_eq!((values(&cluster, "t"), values(&cluster, "copies")), (numbers(100), numbers(100)));
    let stats = producer.stats();
    assert_eq!((stats.acknowledged, stats.shadowed, stats.shadows_dropped), (100, 100, 0));
    assert_eq!(effects(&producer.policy_effects()), ["p/1 shadow 100"]);

    let copy = read(&client, "copies", 1).await.remove(0);
    let headers: Vec<_> = copy.headers().map(|(name, value)| (name, &value[..])).collect();
    assert_eq!(headers, [("own", &b"1"[..]), ("busbar-shadow", b"t"), ("busbar-shadow-policy", b"p/1")]);
    assert_eq!(read(&client, "t", 1).await[0].headers().count(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_shadow_that_is_missing_stalled_or_forbidden_only_drops() {
    for trouble in ["missing", "leaderless", "silent", "forbidden"] {
        let (cluster, client) = Cluster::with_topic(1).await;
        let fail = |fault| edit(&cluster, "copies", |partition| partition.publish_faults.extend([fault; 1000]));
        if trouble != "missing" {
            cluster.create("copies", 1);
        }
        match trouble {
            "leaderless" => lead(&cluster, "copies", 0),
            "silent" => fail(PublishFault::Hang { stored: false }),
            "forbidden" => fail(PublishFault::Deny),
            _ => {}
        }
        apply(&cluster, shadow()).await;
        let producer = build(client.producer("t").buffer_bytes(64 << 10)).await;
        let delivered = publish_all(&producer, (0..500).map(|_| Record::new(vec![b'x'; 1000]))).await;
        assert!(delivered.iter().all(|delivered| delivered.report.attempt_count() == 1), "{trouble}");
        assert!(producer.stats().shadows_dropped >= 350, "{trouble}: the copies' buffers are bounded");
        soon("the close", producer.close()).await.expect("stored");
        let stats = producer.stats();
        assert_eq!((stats.failed, stats.shadowed, stats.shadows_dropped), (0, 0, 500), "{trouble}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_share_is_copied_once_from_both_sides_of_a_split() {
    let (cluster, client) = Cluster::with_topic(1).await;
    ["copies", "v2"].into_iter().for_each(|topic| cluster.create(topic, 1));
    let shadow = json!({"topic": "copies", "percent": 50});
    let split = json!([{"topic": "v2", "percent": 50}]);
    apply(&cluster, json!({"topics": ["*"], "shadow": shadow, "split": split})).await;
    let producer = build(client.producer("t")).await;
    publish_all(&producer, (0..2000).map(record)).await;
    soon("the close", producer.close()).await.expect("stored");
    for topic in ["t", "v2", "copies"] {
        let stored: Vec<usize> = values(&cluster, topic).iter().map(|value| value.parse().expect("a number")).collect();
        assert!((800..1200).contains(&stored.len()), "{topic}: {stored:?}");
        assert!(stored.is_sorted_by(|a, b| a < b), "{topic}: {stored:?}");
    }
    let of_a_target = build(client.producer("v2")).await;
    publish_all(&of_a_target, (0..50).map(record)).await;
    soon("the close", of_a_target.close()).await.expect("stored");
    assert_eq!(of_a_target.policy_effects(), []);
}

#[tokio::test(start_paused = true)]
async fn a_running_producer_and_a_relay_start_to_copy() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("copies", 1);
    let producer = build(client.producer("t").name("ledger")).await;
    publish(&producer, record(0)).await.expect("stored");
    apply(&cluster, shadow()).await;
    publish(&producer, record(1)).await.expect("stored");
    soon("the close", producer.close()).await.expect("stored");

    let store = MemoryOutbox::new();
    store.push("t", record(2)).expect("space");
    outbox::finish(&client, store.clone(), &store).await;
    assert_eq!(values(&cluster, "copies"), ["1", "2"]);
}
