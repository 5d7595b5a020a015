//! Tests of what a cluster says about a node that lags.

use busbar_proto::PartitionId;

use super::{CONTEXT, TOPIC, TestCluster, until};

fn isr(cluster: &TestCluster, asked: usize) -> usize {
    cluster.broker(asked).metadata.in_sync(TOPIC, PartitionId::new(0)).len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_in_sync_and_ready_only_with_the_records_that_it_missed() {
    let mut cluster = TestCluster::start_with_three_voters().await;
    until("all replicas are in sync", || isr(&cluster, 1) == 3).await;
    cluster.stop(2).await;
    for _ in 0..40 {
        cluster.publish(&[7; 50_000]).await;
    }
    let end = [0, 1].map(|node| cluster.replica(node).unwrap().group().progress().committed).into_iter().max();
    until("the node has left the ISR", || isr(&cluster, 1) == 2).await;

    cluster.network.limit_bandwidth();
    cluster.restart(2).await;
    let watched = async {
        loop {
            let states = cluster.broker(0).describe.replicas(&CONTEXT, Some(TOPIC)).await.unwrap();
            let is_ready = cluster.broker(2).monitoring.readiness().is_ready();
            let claims = [states[0].in_sync.len() == 3, isr(&cluster, 1) == 3, is_ready];
            let last = cluster.replica(2).and_then(|replica| replica.group().log().state().last);
            let has_all = last.map(|at| at.index) >= end.flatten().map(|at| at.index.get());
            assert!(has_all || claims == [false; 3], "{claims:?} at {last:?} of {end:?}");
            if claims == [true; 3] {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(super::TIMEOUT, watched).await.expect("the node catches up");
    cluster.shutdown().await;
}
