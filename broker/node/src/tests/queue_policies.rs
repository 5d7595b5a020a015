//! Tests of a queue whose policies and settings change, and of the rollback of its canary.

use std::{sync::Arc, time::Duration};

use busbar_broker::service::{
    Broker,
    queues::{Exchange, Heartbeat, Leased, Worker, settings},
};
use busbar_env::state::MemoryState;
use busbar_proto::{GroupName, Offset, ops::CanaryStatus};

use super::{ANY_PORTS, CONTEXT, Node, TIMEOUT, TOPIC, TestDisk, create, eventually, publish, queues::request, start};

fn group() -> GroupName {
    "q".parse().unwrap()
}

/// A node with an open, empty queue, whose leases outlast a test.
async fn start_queue() -> Node {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker = node.broker();
    create(broker, TOPIC).await;
    set(broker, settings::LEASE, "600000").await;

    let (worker, exchange) = request(TOPIC, None);
    eventually("the queue opens", async || {
        broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await.ok().filter(|it| it.leased.is_empty())
    })
    .await;
    node
}

async fn set(broker: &Broker, name: &str, value: &str) {
    let changes = [(name.to_owned(), Some(value.to_owned()))];
    broker.queue_admin.set_settings(&CONTEXT, &group(), changes.into(), false).await.unwrap();
}

async fn apply(broker: &Broker, sections: &str) {
    broker.policies.apply(&CONTEXT, format!("name: p\n{sections}").as_bytes(), Default::default()).await.unwrap();
}

/// One request of the worker whose id is its version.
async fn pull(broker: &Broker, version: &str, wait: Duration) -> Option<Leased> {
    let (worker, exchange) = request(TOPIC, None);
    let worker = Worker { id: version.into(), version: version.into(), ..worker };
    broker.queues.exchange(&CONTEXT, &worker, Exchange { wait, ..exchange }).await.ok()?.leased.pop()?.1.ok()
}

async fn canary(broker: &Broker) -> Option<CanaryStatus> {
    broker.canaries.describe(&CONTEXT, &group()).await.ok()?.canary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_request_gets_the_job_of_a_deleted_fault_under_the_new_settings() {
    let node = start_queue().await;
    let broker = node.broker();
    apply(broker, "groups: [q]\nfault: {delay: 10m, expires_after: 1h}").await;
    publish(&[broker], TOPIC, b"job").await;

    let change = async {
        eventually("the job is delayed", async || {
            let partition = broker.queue_admin.describe(&CONTEXT, &group()).await.ok()?.partitions.pop()?;
            partition.leader.filter(|leader| leader.delayed == 1)
        })
        .await;
        set(broker, settings::DELIVERIES, "7").await;
        broker.policies.delete(&CONTEXT, "p", Default::default()).await.unwrap();
    };
    let (leased, ()) = tokio::join!(pull(broker, "", TIMEOUT), change);
    assert_eq!(leased.expect("the job").deliveries_max, Some(7));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_canary_is_rolled_back_until_that_is_lifted() {
    let node = start_queue().await;
    let broker = node.broker();
    apply(broker, "canary: {group: q, version: v2, percent: 100, rollback_after_stall: 1s}").await;
    publish(&[broker], TOPIC, b"hangs").await;
    pull(broker, "v2", TIMEOUT).await.expect("the canary gets the job");

    let leased = pull(broker, "v1", TIMEOUT).await.expect("the stable worker gets the job");
    assert_eq!(leased.records[0].offset, Offset::ZERO);
    let status = canary(broker).await.unwrap();
    assert!(status.summary.contains("stalled"), "{status:?}");

    // No worker has joined the queue, as with HTTP.
    broker.policies.delete(&CONTEXT, "p", Default::default()).await.unwrap();
    publish(&[broker], TOPIC, b"next").await;
    assert!(pull(broker, "v2", Duration::from_secs(3)).await.is_none());
    let status = canary(broker).await.unwrap();
    assert!(status.summary.contains("lift-rollback"), "{status:?}");

    assert!(broker.canaries.lift_rollback(&CONTEXT, &group()).await.unwrap());
    assert_eq!(canary(broker).await, None);
    pull(broker, "v2", TIMEOUT).await.expect("the former canary gets a job");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stable_worker_that_asks_for_no_records_limits_the_canary() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker = node.broker();
    create(broker, TOPIC).await;
    apply(broker, "canary: {group: q, version: v2, percent: 1}").await;
    for _ in 0..3 {
        publish(&[broker], TOPIC, b"job").await;
    }

    let (stable, exchange) = request(TOPIC, None);
    let mut leases = 0;
    for _ in 0..3 {
        broker.queues.exchange(&CONTEXT, &stable, Exchange { records_max: 0, ..exchange.clone() }).await.unwrap();
        leases += pull(broker, "v2", Duration::from_millis(100)).await.map_or(0, |leased| leased.records.len());
    }
    assert!(leases <= 1, "the canary got {leases} of 3 jobs");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canary_worker_is_counted_and_its_expired_session_is_a_crash() {
    let node = start_queue().await;
    let broker = node.broker();
    set(broker, settings::SESSION_TIMEOUT, "1000").await;
    apply(broker, "canary: {group: q, version: v2, percent: 10, rollback_after_stall: 1h}").await;
    eventually("the worker is counted", async || {
        pull(broker, "v2", Duration::ZERO).await;
        canary(broker).await.filter(|status| status.members == 1)
    })
    .await;

    let topics = Some([TOPIC.to_string().parse().unwrap()].into());
    let heartbeat = Heartbeat { id: "v2".into(), topics, ..Heartbeat::default() };
    broker.queue_admin.heartbeat(&CONTEXT, &group(), heartbeat).await.unwrap();
    let status = eventually("a rollback", async || {
        pull(broker, "v1", Duration::ZERO).await;
        canary(broker).await.filter(|status| status.rollback.is_some())
    })
    .await;
    assert!(status.summary.contains("crashed"), "{status:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_queue_leases_nothing_even_after_a_pruning_apply() {
    let node = start_queue().await;
    let broker = node.broker();
    let pause = b"{name: pause.q, groups: [q], paused: true}";
    broker.policies.apply(&CONTEXT, pause, Default::default()).await.unwrap();
    publish(&[broker], TOPIC, b"job").await;

    let file = "policies: [{name: p, groups: [q], redelivery: {max_deliveries: 7}}]";
    super::settings::apply(&node, file, "prune").await.unwrap();
    assert!(pull(broker, "", Duration::from_millis(300)).await.is_none());

    let exported = busbar_broker::service::settings::export(broker, &CONTEXT).await.unwrap();
    assert!(!exported.file.contains("pause"), "{}", exported.file);

    let resume = async { broker.policies.delete(&CONTEXT, "pause.q", Default::default()).await };
    let (leased, resumed) = tokio::join!(pull(broker, "", TIMEOUT), resume);
    resumed.unwrap();
    assert_eq!(leased.expect("the job").deliveries_max, Some(7));
    node.shutdown().await;
}
