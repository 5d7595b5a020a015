//! Tests of the limit on Raft groups that a node initializes at once.

use std::sync::Arc;

use busbar_broker::controller::replicas::group_init::PERMITS;
use busbar_env::state::MemoryState;
use busbar_proto::TopicId;
use futures::future::join_all;

use super::{ANY_PORTS, CONTEXT, TIMEOUT, TOPIC, TestDisk, create, publish, start, until};

const DELETED: TopicId = TopicId::from_bytes([2; 16]);
const NEXT: TopicId = TopicId::from_bytes([3; 16]);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_replicas_stay_unopened_until_they_get_a_permit() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker = node.broker();
    let permits = &node.controllers().init_permits;
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().next().is_some()).await);
    let mut held = join_all((0..PERMITS).map(|_| permits.acquire())).await;
    let logs = || broker.node().engine.groups().len();
    let before = logs();
    for topic in [TOPIC, DELETED, NEXT] {
        create(broker, topic).await;
    }
    until("all three wait", || broker.node().replicas.reservations().len() == 3).await;
    broker.topics.purge(&CONTEXT, DELETED.to_string()).await.unwrap();
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().by_id(DELETED).is_none()).await);
    assert_eq!(logs(), before);

    held.pop();
    for topic in [TOPIC, NEXT] {
        tokio::time::timeout(TIMEOUT, publish(&[broker], topic, b"x")).await.expect("one permit is enough for all");
    }
    until("no replica waits", || broker.node().replicas.reservations().is_empty()).await;
    assert_eq!(logs(), before + 2, "the deleted topic is never opened");
    node.shutdown().await;
}
