//! Creations, drains, moves and stops in a cluster with a full or a slow node.

use std::time::Duration;

use busbar_broker::config::Millis;
use busbar_machine::catalog::{Command, PlacedSet, TopicConfig};
use busbar_proto::{NodeId, PartitionId};

use super::{CONTEXT, Consent, TIMEOUT, TOPIC, TestCluster, eventually, until};

const PARTITION: PartitionId = PartitionId::new(0);
/// Below the reserve, but so much that the replicas on the disk stay in sync.
const NEARLY_FULL_BYTES: u64 = 128 << 20;

/// Fills the disk of the node with this id, and waits until node 1 says so.
async fn fill(cluster: &TestCluster, id: u64) {
    cluster.disks[id as usize - 1].files.set_capacity(Some(NEARLY_FULL_BYTES));

    let is_reported = async || {
        let placement = cluster.broker(0).placement.describe(&CONTEXT).await.unwrap();
        placement.full_nodes.contains(&id).then_some(())
    };
    eventually("the full disk is reported", is_reported).await;
}

fn placed(cluster: &TestCluster) -> PlacedSet {
    cluster.broker(0).catalog().read(|catalog| catalog.set_of(TOPIC, PARTITION).cloned()).unwrap()
}

async fn move_to(cluster: &TestCluster, ids: &[u64]) {
    let to: Vec<NodeId> = ids.iter().copied().map(NodeId::new).collect();
    cluster
        .broker(0)
        .cluster_admin
        .move_partition(&CONTEXT, TOPIC.to_string(), PARTITION, to.clone(), Consent::Given)
        .await
        .unwrap();
    until("the move ends", || placed(cluster).replicas == to).await;
}

/// Creates a topic with three partitions, and returns the number of replicas that each node got.
async fn create(cluster: &TestCluster, name: &str, replicas: u32) -> [usize; 3] {
    let broker = cluster.broker(0);
    let config = TopicConfig { replicas, ..TopicConfig::default() };
    broker.topics.create(&CONTEXT, name.parse().unwrap(), 3, config).await.unwrap();

    broker.catalog().read(|catalog| {
        let topic = catalog.topics().by_name(name).unwrap();
        [1, 2, 3].map(|id| catalog.placement().sets_of(topic).filter(|set| set.involves(NodeId::new(id))).count())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_topic_uses_a_full_disk_only_to_make_up_its_replicas() {
    let cluster = TestCluster::start().await;
    fill(&cluster, 2).await;

    assert_eq!(create(&cluster, "two", 2).await, [3, 0, 3]);
    assert_eq!(create(&cluster, "default", 0).await, [3, 3, 3]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_get_no_majority_of_a_new_partition() {
    let cluster = TestCluster::start().await;
    fill(&cluster, 2).await;
    fill(&cluster, 3).await;

    let topics = &cluster.broker(0).topics;
    let refusal = topics.create(&CONTEXT, "refused".parse().unwrap(), 1, TopicConfig::default()).await.unwrap_err();
    assert!(refusal.message.contains("node 2 has a nearly full disk"), "{refusal}");
    assert_eq!(create(&cluster, "one", 1).await, [3, 0, 0]);

    // The creation begins before node 2 has reported its free space.
    cluster.disks[1].files.set_capacity(None);
    assert_eq!(create(&cluster, "default", 0).await, [3, 3, 3]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_that_needs_a_full_disk_is_refused_with_the_reason() {
    let cluster = TestCluster::start().await;
    move_to(&cluster, &[1, 3]).await;
    fill(&cluster, 2).await;

    let refusal = cluster.broker(0).cluster_admin.drain_node(&CONTEXT, NodeId::new(3)).await.unwrap_err();
    assert!(refusal.message.contains("node 2 has a nearly full disk"), "{refusal}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_replaces_a_target_that_has_filled_up() {
    let cluster = TestCluster::start_with_three_voters().await;
    move_to(&cluster, &[1]).await;
    fill(&cluster, 2).await;

    // This drain was planned while node 2 had space, and node 3 was down.
    let drain = Command::DrainNode { node: NodeId::new(1), unreachable: vec![NodeId::new(3)] };
    let _ = cluster.broker(0).catalog().submit(drain).await.unwrap();

    until("the drain ends", || placed(&cluster).replicas != [NodeId::new(1)]).await;
    assert_eq!(placed(&cluster).replicas, [NodeId::new(3)]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_leader_hands_over_during_a_move() {
    let cluster = TestCluster::start_with_three_voters().await;
    let leader = cluster.preferred();
    let full = cluster.broker(leader).node().id();
    fill(&cluster, full.get()).await;

    // A move to the full node alone would halt publishing, so the move stays in progress.
    cluster
        .broker(0)
        .cluster_admin
        .move_partition(&CONTEXT, TOPIC.to_string(), PARTITION, vec![full], Consent::Given)
        .await
        .unwrap();

    let leads = |node| cluster.replica(node).is_some_and(|replica| replica.require_leading().is_ok());
    until("a node with space leads", || (0..3).any(|node| node != leader && leads(node))).await;
    assert_eq!(placed(&cluster).moving_to, Some(vec![full]));

    cluster.disks[leader].files.set_capacity(None);
    until("the move ends", || placed(&cluster).replicas == [full]).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_waits_until_a_full_peer_has_space() {
    let cluster =
        TestCluster::start_with(TopicConfig::default(), |config| config.node.stop_wait_ms = Millis::new(600_000)).await;
    let cluster = cluster.with_three_voters().await;
    until("all nodes are ready", || cluster.brokers().all(|broker| broker.monitoring.readiness().is_ready())).await;
    fill(&cluster, 3).await;

    let mut wait = cluster.nodes[0].as_ref().unwrap().wait_safe_to_stop();
    tokio::time::timeout(Duration::from_secs(2), &mut wait).await.expect_err("the stop would halt publishing");

    cluster.disks[2].files.set_capacity(None);
    tokio::time::timeout(TIMEOUT, wait).await.expect("the stop is safe");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_a_slow_node_ends_under_steady_load() {
    let cluster = TestCluster::start_with_three_voters().await;
    move_to(&cluster, &[1, 2]).await;
    cluster.network.delay_from(2, Duration::from_millis(500));

    let load = async {
        loop {
            cluster.publish(b"steady").await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = move_to(&cluster, &[1, 2, 3]) => {}
        () = load => {}
    }

    cluster.network.delay_from(2, Duration::ZERO);
    cluster.catch_up().await;
    cluster.shutdown().await;
}
