//! Injected faults.

use std::time::Duration;

use busbar_client::{BreakerState, ErrorCode};
use serde_json::json;

use super::{apply, build, effects, publish, publish_all, read, until, values};
use crate::{
    fake::{Cluster, numbers, record},
    soon,
};

#[tokio::test(start_paused = true)]
async fn records_under_all_faults_are_stored_in_order_at_their_acknowledged_offsets() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let fault = json!({"delay": "2ms", "delay_percent": 50, "abort_percent": 30, "duplicate_percent": 10, "expires_after": "1h"});
    let retries = json!({"backoff_max": "2ms", "budget_percent": 100});
    apply(&cluster, json!({"fault": fault, "retries": retries, "breaker": {"open_for": "2ms"}})).await;
    let producer = build(client.producer("t").batch_bytes(1024)).await;
    let delivered = publish_all(&producer, (0..5000).map(record)).await;

    let mut stored = values(&cluster, "t");
    for (number, delivered) in delivered.iter().enumerate() {
        assert_eq!(stored[delivered.offset as usize], number.to_string());
    }
    let count = |action: &str| {
        producer.policy_effects().iter().find(|effect| effect.action.as_str() == action).map(|effect| effect.records)
    };
    assert_eq!(count("duplicate"), Some(stored.len() as u64 - 5000));
    assert!(count("delay").is_some());
    assert!(count("abort").is_some());
    stored.dedup();
    assert_eq!(stored, numbers(5000));
    let stats = producer.stats();
    assert_eq!((stats.records, stats.acknowledged, stats.buffered_bytes), (5000, 5000, 0));
    assert_eq!(cluster.edit_all(|state| state.publishes as u64), stats.batches, "no gap made a batch be sent twice");
}

#[tokio::test(start_paused = true)]
async fn aborts_open_only_their_topics_breaker_and_send_nothing() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.create("other", 1);
    let producer = build(client.producer("t")).await;
    let other = build(client.producer("other")).await;
    let fault = json!({"abort_percent": 100, "expires_after": "1h"});
    apply(&cluster, json!({"fault": fault})).await;
    let aborted = producer.send(record(0)).await.expect("accepted");
    until("the breaker opens", || producer.stats().breakers_opened > 0 && producer.stats().parked > 0).await;
    assert_ne!(producer.brokers()[0].breaker, BreakerState::Closed);
    assert_eq!(cluster.edit_all(|state| state.publishes), 0);
    assert!(publish(&other, record(0)).await.expect("stored").report.parked().is_zero());
    assert_eq!((other.brokers()[0].breaker, other.brokers()[0].retries_left), (BreakerState::Closed, Some(100)));

    apply(&cluster, json!({"fault": fault, "timeouts": {"delivery": "1ms"}})).await;
    let error = soon("the timeout", aborted).await.expect_err("aborted");
    assert!(error.has_no_side_effects(), "{error}");
    assert!(error.error_code() == Some(ErrorCode::FaultInjected), "{error}");
    let report = error.report();
    assert!(report.attempts().iter().all(|attempt| attempt.outcome.error_code() == Some(ErrorCode::FaultInjected)));
    assert!(report.to_string().contains("node 1, FAULT_INJECTED within"), "{report}");

    cluster.set_policies([]).await;
    assert_eq!(publish(&producer, record(1)).await.expect("stored").offset, 0);
}

#[tokio::test(start_paused = true)]
async fn a_delay_holds_a_batch_until_it_or_its_policy_ends() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let producer = build(client.producer("t")).await;
    apply(&cluster, json!({"fault": {"delay": "50ms", "expires_after": "1h"}})).await;
    let report = publish(&producer, record(0)).await.expect("stored").report;
    assert!(report.attempts()[0].at >= Duration::from_millis(50), "{report}");
    assert_eq!(effects(report.policy_effects()), ["p/1 delay 1"]);

    apply(&cluster, json!({"fault": {"delay": "1h", "expires_after": "1h"}})).await;
    let held = producer.send(record(1)).await.expect("accepted");
    cluster.set_policies([]).await;
    assert_eq!(effects(soon("released", held).await.expect("stored").report.policy_effects()), ["p/2 delay 1"]);
}

#[tokio::test(start_paused = true)]
async fn faults_expire_by_the_brokers_clock_while_the_cluster_is_away() {
    for clock_ahead_ms in [3_600_000, -3_600_000] {
        let cluster = Cluster::start(1);
        cluster.create("t", 1);
        cluster.edit_all(|state| state.clock_ahead_ms = clock_ahead_ms);
        let producer = build(cluster.client().await.producer("t")).await;
        publish(&producer, record(0)).await.expect("stored");
        apply(&cluster, json!({"fault": {"delay": "1h", "expires_after": "2s"}})).await;
        let held = producer.send(record(1)).await.expect("accepted");
        cluster.kill(1);
        until("an attempt is made", || producer.stats().batches == 2).await;
        cluster.restart(1);
        assert_eq!(effects(soon("stored", held).await.expect("stored").report.policy_effects()), ["p/1 delay 1"]);
        assert_eq!(publish(&producer, record(2)).await.expect("stored").report.policy_effects(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_is_marked_and_follows_its_record_even_at_the_end_of_a_batch() {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.edit_all(|state| state.topics.get_mut("t").expect("the topic").max_batch_bytes = 1024);
    apply(&cluster, json!({"fault": {"duplicate_percent": 100, "expires_after": "1h"}})).await;
    let producer = build(client.producer("t")).await;
    publish_all(&producer, (0..200).map(record)).await;
    for (offset, record) in read(&client, "t", 400).await.iter().enumerate() {
        assert_eq!(&record.value()[..], (offset / 2).to_string().as_bytes());
        assert_eq!(
            record.header("busbar-fault-duplicate").map(|mark| &mark[..]),
            (offset % 2 == 1).then_some(&b"p/1"[..])
        );
    }
}
