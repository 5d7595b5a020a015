//! Timeouts, retries and circuit breakers.

use std::time::Duration;

use busbar_client::{BreakerState, DeliveryError, MemoryOutbox, Reason, Record};
use serde_json::json;

use super::{apply, build, edit, effects, lead, publish, until, values};
use crate::{
    fake::{Cluster, PublishFault, record},
    outbox, soon,
};

#[tokio::test(start_paused = true)]
async fn a_timeout_ends_waiting_records_and_the_codes_value_returns() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = build(client.producer("t").delivery_timeout(Duration::MAX)).await;
    publish(&producer, record(0)).await.expect("stored");
    cluster.edit_all(|state| state.refuse_with = Some(Reason::Overloaded));
    let waiting = producer.send(record(1)).await.expect("accepted");

    apply(&cluster, json!({"timeouts": {"delivery": "50ms"}})).await;
    let error = soon("the timeout", waiting).await.expect_err("timed out");
    assert!(error.to_string().ends_with("(policy p version 1: timeout)"), "{error}");
    assert_eq!(effects(error.report().policy_effects()), ["p/1 timeout 1"]);

    cluster.set_policies([]).await;
    let patient = producer.send(record(2)).await.expect("accepted");
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.edit_all(|state| state.refuse_with = None);
    assert!(soon("stored", patient).await.expect("stored").report.policy_effects().is_empty());
    assert_eq!(values(&cluster, "t").last().map(String::as_str), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn a_batch_in_flight_when_its_timeout_is_shortened_is_never_stored_after_a_later_one() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = build(client.producer("t").delivery_timeout(Duration::MAX)).await;
    publish(&producer, record(0)).await.expect("stored");
    edit(&cluster, "t", |partition| partition.publish_faults.push_back(PublishFault::Late(Duration::from_secs(2))));
    let late = producer.send(record(1)).await.expect("accepted");
    until("it has arrived", || cluster.edit_all(|state| state.publishes == 2)).await;
    apply(&cluster, json!({"timeouts": {"delivery": "1ms"}})).await;
    assert!(matches!(soon("the timeout", late).await, Err(DeliveryError::Unknown { .. })));

    cluster.set_policies([]).await;
    publish(&producer, record(2)).await.expect("stored");
    until("the late copy was handled", || cluster.edit(0, |partition| partition.deadlines.len() >= 3)).await;
    let stored = values(&cluster, "t");
    assert!(stored == ["0", "2"] || stored == ["0", "1", "2"], "{stored:?}");
}

#[tokio::test(start_paused = true)]
async fn a_long_backoff_ends_with_its_policy() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = build(client.producer("t").delivery_timeout(Duration::MAX)).await;
    apply(&cluster, json!({"retries": {"backoff": "7d", "budget_percent": 50}})).await;
    edit(&cluster, "t", |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::Overloaded)));
    let delivery = producer.send(record(0)).await.expect("accepted");
    until("it is refused", || producer.stats().parked_bytes > 0 && producer.stats().batches == 1).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(producer.stats().retries, 0);

    apply(&cluster, json!({"retries": {"backoff": "1ms"}})).await;
    let report = soon("the retry", delivery).await.expect("stored").report;
    assert_eq!(effects(report.policy_effects()), ["p/2 retry 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_breaker_belongs_to_its_topic_and_goes_with_its_policy() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("other", 1);
    let producer = build(client.producer("t")).await;
    let other = build(client.producer("other")).await;
    apply(&cluster, json!({"breaker": {"failures": 1, "open_for": "1h"}})).await;
    edit(&cluster, "t", |partition| partition.publish_faults.push_back(PublishFault::Refuse(Reason::DiskFull)));
    let parked = producer.send(record(0)).await.expect("accepted");
    until("it is parked", || producer.stats().parked > 0).await;
    assert_eq!(producer.brokers()[0].breaker, BreakerState::Open);

    assert!(publish(&other, record(0)).await.expect("stored").report.parked().is_zero());
    assert_eq!(other.brokers()[0].breaker, BreakerState::Closed);

    cluster.set_policies([]).await;
    let report = soon("released", parked).await.expect("stored").report;
    assert_eq!(effects(report.policy_effects()), ["p/1 breaker 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_relay_outlasts_a_policys_timeout() {
    let (cluster, client) = Cluster::with_topic(1).await;
    apply(&cluster, json!({"timeouts": {"delivery": "1ms"}})).await;
    edit(&cluster, "t", |partition| partition.publish_faults.push_back(PublishFault::Slow(Duration::from_millis(50))));
    lead(&cluster, "t", 2);
    let store = MemoryOutbox::new();
    store.push("t", record(0)).expect("space");
    assert_eq!(outbox::finish(&client, store.clone(), &store).await.sent, 1);
}

#[tokio::test(start_paused = true)]
async fn a_relay_sends_its_rows_in_one_batch_under_a_rate_limit() {
    let (cluster, client) = Cluster::with_topic(1).await;
    apply(&cluster, json!({"rate_limit": {"publish_bytes_per_second": 1}})).await;
    let store = MemoryOutbox::new();
    for _ in 0..3 {
        store.push("t", Record::new(vec![b'x'; 10_000])).expect("space");
    }
    assert_eq!(outbox::finish(&client, store.clone(), &store).await.sent, 3);
    assert_eq!(cluster.edit_all(|state| state.publishes), 1);
}

#[tokio::test(start_paused = true)]
async fn a_producer_with_slow_acknowledgements_reaches_its_rate_limit() {
    let (cluster, client) = Cluster::with_topic(1).await;
    apply(&cluster, json!({"rate_limit": {"publish_records_per_second": 100}})).await;
    let late = || PublishFault::Late(Duration::from_millis(900));
    edit(&cluster, "t", |partition| partition.publish_faults.extend(std::iter::repeat_with(late).take(6_000)));
    let producer = build(client.producer("t")).await;
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    while tokio::time::Instant::now() < end {
        drop(soon("space", producer.send(record(0))).await.expect("accepted"));
    }
    let stored = values(&cluster, "t").len();
    assert!((4_800..=6_100).contains(&stored), "{stored} records in a minute");
}
