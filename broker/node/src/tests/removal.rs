//! Tests of removing a node from the cluster.

use busbar_machine::catalog::Command;

use super::{CONTEXT, TIMEOUT, TOPIC, TestCluster, until};

/// The restarted node has missed the drain, and the voters can't change before it is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lags_waits_for_a_drained_node_to_leave_the_voters() {
    let mut cluster = TestCluster::start().await;
    let nodes: Vec<_> = cluster.brokers().map(|broker| broker.node().id()).collect();
    let first = cluster.brokers().next().expect("it runs").clone();
    let group = first.catalog().group();
    until("all nodes vote", || group.members().0.len() == 3 && !group.is_joint_consensus()).await;
    let _ = first.catalog().submit(Command::DeleteTopic { name: TOPIC.to_string(), id: None }).await.unwrap();
    cluster.stop(1).await;
    let _ = first.catalog().submit(Command::DrainNode { node: nodes[2], unreachable: vec![] }).await.unwrap();
    cluster.restart(1).await;

    let lagging = cluster.brokers().nth(1).expect("it runs").clone();
    lagging.cluster_admin.remove_node(&CONTEXT, nodes[2]).await.unwrap();
    assert!(first.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().is_removed(nodes[2])).await);
    drop((first, lagging));
    cluster.shutdown().await;
}
