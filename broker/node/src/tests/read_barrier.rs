//! Tests of the catalog's read barrier.

use busbar_broker::{
    cluster::read_barrier::{Freshness, ReadWait},
    service::Broker,
};
use busbar_proto::{Reason, TopicId};
use futures::FutureExt as _;

use super::{CONTEXT, TestCluster, create, eventually};

const MISSED: TopicId = TopicId::from_bytes([2; 16]);

async fn lists(broker: &Broker, topic: TopicId) -> bool {
    broker.topics.list(&CONTEXT).await.unwrap().topics.iter().any(|listed| listed.name == topic.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_a_change_is_stale_alone_and_current_with_a_quorum() {
    let mut cluster = TestCluster::start_with_fast_failover().await;
    cluster.stop(2).await;
    create(cluster.brokers().next().expect("it runs"), MISSED).await;
    cluster.stop(1).await;
    let left = cluster.brokers().next().expect("it runs").clone();
    assert_eq!(left.before_read(ReadWait::ThroughElection).await, Freshness::PossiblyStale);
    drop(left);
    cluster.stop(0).await;

    cluster.restart(2).await;
    let lagging = cluster.brokers().next().expect("it runs").clone();
    for wait in [ReadWait::ThroughElection, ReadWait::WhileLed] {
        assert_eq!(lagging.before_read(wait).await, Freshness::PossiblyStale, "{wait:?}");
    }
    assert!(!lists(&lagging, MISSED).await);

    cluster.restart(0).await;
    cluster.restart(1).await;
    // The barrier gives up early while the node still counts as isolated.
    eventually("the barrier is passed", async || lagging.catalog().catch_up().await.then_some(())).await;
    assert!(lists(&lagging, MISSED).await);

    // A read waits for only two seconds, which a stall can use up.
    let is_current = async || lagging.before_read(ReadWait::ThroughElection).await == Freshness::Current;
    eventually("a read is current", async || is_current().await.then_some(())).await;
    drop(lagging);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_waits_for_the_barrier_only_for_an_unknown_topic() {
    let cluster = TestCluster::start_with_three_voters().await;
    let broker = cluster.brokers().next().expect("it runs").clone();
    create(&broker, MISSED).await;
    eventually("the node knows the topic", async || lists(&broker, MISSED).await.then_some(())).await;

    // A barrier takes a round in another task, so it never passes at the first poll.
    let known = [MISSED.to_string()];
    assert!(broker.metadata.get(&CONTEXT, &known).now_or_never().is_some_and(|found| found.is_ok()));
    let unknown = ["unknown".to_owned()];
    let waits = async || broker.metadata.get(&CONTEXT, &unknown).now_or_never().is_none().then_some(());
    eventually("a request for an unknown topic waits", waits).await;
    assert_eq!(broker.metadata.get(&CONTEXT, &unknown).await.unwrap_err().reason, Reason::UnknownTopic);

    drop(broker);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_has_a_change_after_the_barrier_which_writes_no_entry() {
    const ROUNDS: u8 = 30;
    let cluster = TestCluster::start_with_three_voters().await;
    let brokers: Vec<_> = cluster.brokers().collect();
    for (number, writer) in (2..8).zip(brokers.iter().cycle()) {
        let topic = TopicId::from_bytes([number; 16]);
        create(writer, topic).await;
        for reader in brokers.iter().rev() {
            assert!(reader.catalog().catch_up().await, "topic {number}");
            assert!(lists(reader, topic).await, "topic {number}");
        }
    }

    let last_index = || brokers[0].catalog().group().progress().last.expect("it has entries").index.get();
    let before = last_index();
    for broker in brokers.iter().cycle().take(ROUNDS.into()) {
        assert!(broker.catalog().catch_up().await);
    }
    // The controllers of a new cluster may still write a few.
    assert!(last_index() - before < u64::from(ROUNDS / 3));
    cluster.shutdown().await;
}
