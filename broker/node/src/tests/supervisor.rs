//! Tests of a running node whose disk fails or stalls once.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_env::state::faulty::FaultyState;
use busbar_proto::{Offset, TopicId};

use super::{self as shared, ANY_PORTS, TIMEOUT, TOPIC, TestDisk, create};
use crate::Node;

const SLOW: TopicId = TopicId::from_bytes([2; 16]);
const OTHER: TopicId = TopicId::from_bytes([3; 16]);

/// Starts a single-node cluster with a topic of one partition.
async fn start(state: Arc<FaultyState>) -> Node {
    let node = shared::start(&TestDisk::new(state), ANY_PORTS, None).await;
    create(node.broker(), TOPIC).await;
    node
}

async fn publish(broker: &Broker, topic: TopicId) -> Offset {
    shared::publish(&[broker], topic, b"x").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_replica_restarts_with_all_its_records() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    let broker = node.broker();
    let scenario = async {
        assert_eq!(publish(broker, TOPIC).await, Offset::new(0));
        let before = broker.partitions().remove(0);
        let mut leadership = before.group().watch_leadership();
        state.fail_once();
        assert!(!before.group().reads_checkpoint().await);
        while leadership.changed().await {} // wait as a subscriber does
        assert_eq!(publish(broker, TOPIC).await, Offset::new(1), "the first one is still there");
        let now = broker.partitions().remove(0);
        assert!(!Arc::ptr_eq(before.set(), now.set()));
        assert_eq!(now.bounds(), (Offset::new(0), Offset::new(2)));
    };
    tokio::time::timeout(TIMEOUT, scenario).await.expect("the replica restarts");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_open_does_not_delay_other_replicas() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    let broker = node.broker();
    let scenario = async {
        publish(broker, TOPIC).await;
        let slow = state.stall_once();
        create(broker, SLOW).await;
        while !state.is_scan_started() {
            tokio::task::yield_now().await;
        }
        create(broker, OTHER).await;
        assert_eq!(publish(broker, OTHER).await, Offset::new(0));
        drop(slow);
        assert_eq!(publish(broker, SLOW).await, Offset::new(0));
    };
    tokio::time::timeout(TIMEOUT, scenario).await.expect("the other one is opened meanwhile");
    node.shutdown().await;
}

/// Otherwise the node would keep serving a catalog that never changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_outlive_its_catalog() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    publish(node.broker(), TOPIC).await; // after this, no other task reads a checkpoint
    state.fail_once();
    assert!(!node.broker().catalog().group().reads_checkpoint().await);
    let reason = tokio::time::timeout(TIMEOUT, node.wait_fatal()).await.expect("the node reports a fatal error");
    assert!(reason.contains("the catalog on this node has failed"), "{reason}");
    node.shutdown().await;
}
