//! Tests of how far a replica's log can be purged.

use super::{TestCluster, until};

/// Erasure purges exactly up to the deleted records, which may lie before the checkpoint of a clean stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_replica_purges_before_its_oldest_checkpoint() {
    let mut cluster = TestCluster::start().await;
    let node = (cluster.preferred() + 1) % 3;
    cluster.catch_up().await;
    let deleted = cluster.replica(node).expect("it is open").group().progress().applied.expect("it has entries").index;
    cluster.publish(b"kept").await;
    cluster.catch_up().await;
    cluster.stop(node).await;
    cluster.restart(node).await;
    cluster.publish(b"after the restart").await;
    cluster.catch_up().await;

    let replica = cluster.replica(node).expect("it is open");
    let group = replica.group();
    group.checkpoint_at(deleted).await.unwrap();
    until("the checkpoint is stored", || group.purge_end(deleted) == Some(deleted)).await;
    group.allow_purge_to(deleted).await.unwrap();
    until("the entries are purged", || group.log().state().purged.is_some()).await;
    assert_eq!(group.log().state().purged.map(|purged| purged.index), Some(deleted.get()));
    drop(replica);
    cluster.shutdown().await;
}
