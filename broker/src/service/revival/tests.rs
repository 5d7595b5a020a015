//! A node whose disk fails or stands still once, in the middle of its work.

use std::sync::Arc;

use busbar_proto::{Offset, TopicId};

use super::*;
use crate::{
    env::{Clock as _, SystemClock, state::brittle::FaultyState},
    node::Node,
    service::tests::{self as shared, ANY, TOPIC, TestDisk, WITHIN, create},
};

const SLOW: TopicId = TopicId::from_bytes([2; 16]);
const OTHER: TopicId = TopicId::from_bytes([3; 16]);

/// A cluster of one, with a topic of one partition.
async fn start(state: Arc<FaultyState>) -> Node {
    let node = shared::start(&TestDisk::new(state), ANY, None).await;
    assert!(node.broker().cluster().applied(WITHIN, |catalog| catalog.nodes().next().is_some()).await);
    create(node.broker(), TOPIC).await;
    node
}

async fn publish(broker: &Broker, topic: TopicId) -> Offset {
    shared::publish(&[broker], topic, b"x").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_ended_is_opened_again_with_all_that_it_had() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    let broker = node.broker();
    let scenario = async {
        assert_eq!(publish(broker, TOPIC).await, Offset::new(0));
        let before = broker.partitions().remove(0);
        let mut leadership = before.group().watch_leadership();
        state.fail_once();
        assert!(!before.group().reads_checkpoint().await);
        while leadership.changed().await {} // as whoever reads there
        assert_eq!(publish(broker, TOPIC).await, Offset::new(1), "the first one is still there");
        let now = broker.partitions().remove(0);
        assert!(!Arc::ptr_eq(&before, &now) && now.bounds() == (Offset::new(0), Offset::new(2)));
    };
    tokio::time::timeout(WITHIN, scenario).await.expect("it comes back");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_takes_long_to_open_holds_up_no_other() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    let broker = node.broker();
    let scenario = async {
        publish(broker, TOPIC).await;
        let slow = state.stall_once();
        create(broker, SLOW).await;
        while !state.is_waited_for() {
            tokio::task::yield_now().await;
        }
        create(broker, OTHER).await;
        assert_eq!(publish(broker, OTHER).await, Offset::new(0));
        drop(slow);
        assert_eq!(publish(broker, SLOW).await, Offset::new(0));
    };
    tokio::time::timeout(WITHIN, scenario).await.expect("the other one is opened meanwhile");
    node.shutdown().await;
}

/// It would go on with a catalog that never changes any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_outlive_its_catalog() {
    let state = Arc::new(FaultyState::default());
    let node = start(state.clone()).await;
    publish(node.broker(), TOPIC).await; // nobody else looks for checkpoints from here on
    state.fail_once();
    assert!(!node.broker().cluster().group().reads_checkpoint().await);
    let reason = tokio::time::timeout(WITHIN, node.wait_fatal()).await.expect("it ends");
    assert!(reason.contains("the catalog here has ended"), "{reason}");
    node.shutdown().await;
}

#[test]
fn one_that_ends_again_and_again_is_opened_ever_less_often() {
    let (mut pauses, group, began) = (Pauses::default(), GroupId::new(7), SystemClock.now());
    let mut opened = Vec::new();
    for second in 0..400 {
        if pauses.take_turn(group, began + Duration::from_secs(second)) {
            opened.push(second);
        }
    }
    assert_eq!(opened, [0, 1, 3, 7, 15, 31, 63, 123, 183, 243, 303, 363]);
    let much_later = began + Duration::from_secs(400) + PAUSE_MAX + STEADY_AFTER;
    assert!(pauses.take_turn(group, much_later));
    assert!(pauses.take_turn(group, much_later + PAUSE), "it had run well for long");
    assert!(pauses.take_turn(GroupId::new(8), began), "others don't wait for it");
}
