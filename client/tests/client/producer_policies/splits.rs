//! Splits.

use std::time::Duration;

use busbar_client::{
    DeadLetterPolicy, ErrorCode, MemoryOutbox, Reason, Record, SendError, StartAt, TrySendError, policy::Split,
};
use serde_json::{Value, json};

use super::{apply, build, edit, effects, lead, publish, publish_all, until, values};
use crate::{
    fake::{Cluster, PublishFault, numbers, record},
    outbox, soon,
};

fn split(percent: u32) -> Value {
    json!({"split": [{"topic": "v2", "percent": percent}]})
}

fn keyed(number: usize) -> Record {
    record(number).key(format!("key-{number}"))
}

#[tokio::test(start_paused = true)]
async fn a_fifth_of_the_keys_goes_to_the_target_by_the_stated_hash() {
    let (cluster, client) = Cluster::with_topic(3).await;
    cluster.create("v2", 2);
    let producer = build(client.producer("t")).await;
    apply(&cluster, split(20)).await;
    let delivered = publish_all(&producer, (0..10_000).map(keyed)).await;
    for (number, delivered) in delivered.iter().enumerate() {
        let is_split = Split::bucket_of_key(format!("key-{number}").as_bytes()) < 200_000;
        assert_eq!(delivered.topic(), if is_split { "v2" } else { "t" });
        assert_eq!(delivered.report.policy_effects().len(), usize::from(is_split));
    }
    let moved = values(&cluster, "v2").len();
    let stats = producer.stats();
    assert!((1800..=2200).contains(&moved), "{moved}");
    assert!(values(&cluster, "t").len() == 10_000 - moved, "{moved}");
    assert_eq!((stats.acknowledged, stats.split, stats.buffered_bytes), (10_000, moved as u64, 0));
    assert_eq!(effects(&producer.policy_effects()), [format!("p/1 split {moved}")]);

    cluster.set_policies([]).await;
    assert!(publish_all(&producer, (0..100).map(keyed)).await.iter().all(|delivered| delivered.topic() == "t"));
}

#[tokio::test(start_paused = true)]
async fn what_stays_in_the_producers_topic() {
    let (cluster, client) = Cluster::with_topic(1).await;
    ["v2", "compacted"].into_iter().for_each(|topic| cluster.create(topic, 1));
    cluster.edit_all(|state| state.topics.get_mut("compacted").expect("the topic").compacted = true);
    let entries = json!([
        {"topic": "compacted", "when": "exists(state)"},
        {"topic": "v2", "percent": 100},
    ]);
    apply(&cluster, json!({"topics": ["*"], "split": entries})).await;
    let producer = build(client.producer("t")).await;
    for (record, topic) in [
        (record(0), "v2"),
        (record(1).partition(0), "t"),
        (keyed(2).header("state", ""), "compacted"),
        (record(3).header("state", ""), "t"),
    ] {
        assert_eq!(producer.try_send(record).expect("accepted").await.expect("stored").topic(), topic);
    }
    assert_eq!(producer.stats().unsplit, 2);
    let named = build(client.producer("t").name("ledger")).await;
    let delivered = publish(&named, record(5)).await.expect("stored");
    assert_eq!(delivered.topic(), "t");
    assert_eq!(effects(delivered.report.policy_effects()), ["p/1 unsplit 1"]);
    let of_a_target = build(client.producer("compacted")).await;
    assert_eq!(publish(&of_a_target, keyed(6)).await.expect("stored").topic(), "compacted");
}

#[tokio::test(start_paused = true)]
async fn relays_and_dead_letters_are_neither_split_nor_duplicated() {
    let (cluster, client) = Cluster::with_topic(1).await;
    ["v2", "dead"].into_iter().for_each(|topic| cluster.create(topic, 1));
    let fault = json!({"duplicate_percent": 100, "expires_after": "1h"});
    apply(&cluster, json!({"topics": ["*"], "split": split(100)["split"], "fault": fault})).await;
    let store = MemoryOutbox::new();
    store.push("t", record(0)).expect("space");
    assert_eq!(outbox::finish(&client, store.clone(), &store).await.unsplit, 1);

    let group = client.group("g").topics(["t"]).from(StartAt::Earliest);
    let mut member = group.dead_letter(DeadLetterPolicy::Topic("dead".into())).build().await.expect("a member");
    soon("the row", member.next()).await.expect("readable").expect("a record").reject("no").expect("settled");
    until("the dead letter", || member.stats().dead_lettered == 1).await;
    assert_eq!(["t", "dead", "v2"].map(|topic| values(&cluster, topic).len()), [1, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn flush_close_and_the_buffer_cover_the_target() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("v2", 1);
    apply(&cluster, split(50)).await;
    let producer = build(client.producer("t").buffer_bytes(64 << 10).linger(Duration::from_secs(3600))).await;
    let large = |number: usize| Record::new(vec![b'x'; 1000]).key(number.to_string());
    let accepted = (0..).take_while(|number| producer.try_send(large(*number)).is_ok()).count();
    assert!((60..=64).contains(&accepted), "{accepted}");
    for number in 0..20 {
        assert!(matches!(producer.try_send(large(number)), Err(TrySendError::Full(_))));
        assert!(futures::poll!(std::pin::pin!(producer.send(large(number)))).is_pending(), "then it is cancelled");
    }
    let stored = || ["t", "v2"].map(|topic| values(&cluster, topic).len());
    soon("the flush", producer.flush()).await.expect("stored");
    assert!(stored().iter().sum::<usize>() == accepted, "{:?}", stored());
    assert!(!stored().contains(&0), "{:?}", stored());

    (0..20).for_each(|number| drop(producer.try_send(large(number)).expect("accepted")));
    soon("the close", producer.close()).await.expect("stored");
    assert_eq!(stored().iter().sum::<usize>(), accepted + 20);
    for number in 0..20 {
        assert_eq!(producer.send(large(number)).await.err(), Some(SendError::Closed));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_target_leaves_buffer_and_keeps_its_order_when_the_split_returns() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("v2", 1);
    lead(&cluster, "v2", 0);
    let when = json!({"split": [{"topic": "v2", "when": "side = 'v2'"}]});
    apply(&cluster, when.clone()).await;
    let producer = build(client.producer("t").buffer_bytes(64 << 10)).await;
    let moved = |number| record(number).key("k").header("side", "v2");
    let accepted = (0..).take_while(|number| producer.try_send(moved(*number)).is_ok()).count();
    assert_eq!(publish(&producer, Record::new(vec![b'x'; 20 << 10])).await.expect("stored").topic(), "t");

    cluster.set_policies([]).await;
    apply(&cluster, when).await;
    let (last, ()) = tokio::join!(publish(&producer, moved(accepted)), async { lead(&cluster, "v2", 1) });
    last.expect("stored");
    assert_eq!(values(&cluster, "v2"), numbers(accepted + 1));
}

#[tokio::test(start_paused = true)]
async fn a_target_that_is_missing_or_forbidden_fails_only_its_records() {
    let (cluster, client) = Cluster::with_topic(1).await;
    apply(&cluster, split(100)).await;
    let producer = build(client.producer("t")).await;
    let error = soon("the refusal", producer.send(record(0))).await.expect_err("no such topic");
    assert!(matches!(&error, SendError::SplitTarget { refusal, .. } if refusal.reason == Reason::UnknownTopic));
    assert!(error.to_string().starts_with("policy p version 1 splits the record to topic \"v2\""), "{error}");
    publish(&producer, record(1).partition(0)).await.expect("stored");

    cluster.create("v2", 1);
    until("the target is opened again", || producer.try_send(record(2)).is_ok()).await;
    soon("the flush", producer.flush()).await.expect("stored");
    edit(&cluster, "v2", |partition| partition.publish_faults.push_back(PublishFault::Deny));
    let error = publish(&producer, record(3)).await.expect_err("denied");
    assert_eq!((error.error_code(), error.report().attempt_count()), (Some(ErrorCode::PermissionDenied), 1));
    assert!(error.has_no_side_effects(), "{error}");
    assert!(error.to_string().ends_with("(policy p version 1: split)"), "{error}");
    assert_eq!((values(&cluster, "t"), values(&cluster, "v2")), (vec!["1".to_owned()], vec!["2".to_owned()]));
}
