//! Tests of a node whose peers suggest that it was restored from an older copy.

use std::{sync::Arc, time::Duration};

use busbar_broker::{config::Millis, partition::reader::Isolation};
use busbar_env::state::MemoryState;
use busbar_machine::catalog::{Cleanup, TopicConfig};
use busbar_peer::Counters;
use busbar_proto::NodeId;

use super::{ANY_PORTS, TIMEOUT, TestCluster, TestDisk, remote::read, start, until};

/// The pauses cover the time in which the controller finishes its work on the previous doubt.
#[tokio::test]
async fn a_doubt_that_closely_follows_another_ends_too() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    assert!(node.broker().catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == 1).await);
    let rollback = node.broker().node().links.rollback().clone();
    for round in 1..=20 {
        rollback.receive(NodeId::new(2), Some(Counters { own: 1, seen: round << 40 }));
        assert_eq!(rollback.epoch(), round);
        until("the doubt ends", || !rollback.is_active()).await;
        tokio::time::sleep(Duration::from_millis(10 * round)).await;
    }
    node.shutdown().await;
}

/// The values of a node's replica; `None` while it can't be read.
async fn values_on(cluster: &TestCluster, node: usize) -> Option<Vec<String>> {
    let records = read(&cluster.replica(node)?, 0, Isolation::Committed).await.ok()?;
    Some(records.into_iter().map(|(_, value)| value).collect())
}

#[tokio::test]
async fn a_restored_replica_does_not_bring_back_a_key_whose_tombstone_is_gone() {
    let topic = TopicConfig { cleanup: Cleanup::Compact, delete_retention_ms: Some(0), ..TopicConfig::default() };
    let mut cluster = TestCluster::start_with(topic, |config| {
        config.retention.erase_within_ms = Millis::new(1_000);
        config.compaction.check_interval_ms = Millis::new(100);
    })
    .await;
    let restored = (cluster.preferred() + 1) % 3;
    cluster.stop(restored).await;
    let backup = cluster.disks[restored].files.fork();
    cluster.restart(restored).await;
    cluster.publish_keyed(Some(b"first"), None).await;
    cluster.publish_keyed(Some(b"second"), Some(b"stays")).await;
    let want = Some(vec!["stays".to_owned()]);
    let removed = async {
        for node in 0..3 {
            while values_on(&cluster, node).await != want {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, removed).await.expect("the tombstone is removed");

    cluster.stop(restored).await;
    cluster.disks[restored].files = backup;
    cluster.disks[restored].state = Arc::new(MemoryState::default());
    cluster.restart(restored).await;
    let rollback = cluster.broker(restored).node().links.rollback().clone();
    until("it has caught up", || rollback.epoch() > 0 && !rollback.is_active()).await;
    cluster.catch_up().await;
    assert_eq!(values_on(&cluster, restored).await, want);
    cluster.shutdown().await;
}
