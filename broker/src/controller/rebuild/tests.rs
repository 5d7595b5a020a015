//! Tests of a node that has lost its `state` directory.

use std::sync::Arc;

use busbar_proto::Offset;

use crate::{
    env::state::MemoryState,
    node::tests::{TestCluster, until},
};

/// The replica's log starts after the others' logs, and ends before their first checkpoint from there on. It must still
/// open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_restores_its_state_when_no_checkpoint_is_within_its_log() {
    let mut cluster = TestCluster::start().await;
    let lost = (cluster.preferred() + 1) % 3;
    cluster.trim(lost).await;
    cluster.stop(lost).await;
    cluster.publish(b"while it is away").await;
    for other in (0..3).filter(|node| *node != lost) {
        cluster.checkpoint(other).await;
    }
    cluster.disks[lost].state = Arc::new(MemoryState::default());
    cluster.restart(lost).await;

    let has_all = || cluster.replica(lost).is_some_and(|replica| replica.bounds() == (Offset::new(0), Offset::new(2)));
    until("it has all records", has_all).await;
    let purged = cluster.replica(lost).expect("it is open").group().log().state().purged;
    assert!(purged.is_some(), "it kept its log");
    cluster.publish(b"and it goes on").await;
    cluster.catch_up().await;
    cluster.shutdown().await;
}
