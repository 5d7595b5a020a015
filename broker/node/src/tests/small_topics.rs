//! Tests of the Raft groups that small topics get by default.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_env::state::MemoryState;
use busbar_machine::catalog::{Growth, NewTopic, TopicConfig};
use futures::future::join_all;

use super::{ANY_PORTS, CONTEXT, Consent, TestDisk, start, wait_until_formed};

/// The number of partitions in each of a topic's groups.
fn sets(broker: &Broker, name: &str) -> Vec<usize> {
    broker.catalog().read(|catalog| {
        let topic = catalog.topics().by_name(name).unwrap();
        catalog.placement().sets_of(topic).map(|set| set.members().len()).collect()
    })
}

async fn create(broker: &Broker, name: String, wanted: NewTopic) -> Vec<usize> {
    broker.topics.create_with(&CONTEXT, name.parse().unwrap(), wanted).await.unwrap();
    sets(broker, &name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_topic_gets_one_group_while_the_nodes_have_many() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    wait_until_formed(broker).await;
    // With stated replicas no creation waits for the catalog, so concurrent creations choose their groups in order.
    let config = TopicConfig { replicas: 1, ..TopicConfig::default() };
    let of = |partitions| NewTopic { partitions, config, ..NewTopic::default() };
    assert_eq!(create(broker, "first".into(), of(8)).await, [1; 8]);
    let together = join_all(["a", "b", "c"].map(|name| create(broker, name.into(), of(8)))).await;
    assert_eq!(together, [vec![1; 8], vec![8], vec![8]]);

    for (name, wanted, want) in [
        ("wide", of(9), vec![3; 3]),
        ("chosen", NewTopic { raft_groups: Some(2), ..of(2) }, vec![1; 2]),
        ("assigned", NewTopic { assignments: vec![vec![node.id()]; 2], ..of(2) }, vec![1; 2]),
    ] {
        assert_eq!(create(broker, name.into(), wanted).await, want, "{name}");
    }
    for (partitions, raft_groups) in [(11, None), (11, None), (13, Some(2))] {
        let growth = Growth { partitions, raft_groups, ..Growth::default() };
        broker.topics.grow(&CONTEXT, "b".into(), growth, Consent::Given).await.unwrap();
    }
    assert_eq!(sets(broker, "b"), [8, 3, 1, 1]);

    for name in ["first", "a"] {
        broker.topics.delete(&CONTEXT, name.into()).await.unwrap();
    }
    assert_eq!(create(broker, "last".into(), of(2)).await, [1; 2]);
    node.shutdown().await;
}
