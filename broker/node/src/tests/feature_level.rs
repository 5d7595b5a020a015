//! Tests of `cluster.keep_feature_level`.

use std::{sync::Arc, time::Duration};

use busbar_broker::config::{Config, HostPort, InitialNode};
use busbar_env::{Env, state::MemoryState};
use busbar_machine::catalog::{Catalog, FeatureLevel, TopicConfig};

use super::{
    ANY_PORTS, CONTEXT, ReservedPorts, TIMEOUT, TOPIC, TestDisk, create, publish, start, until, wait_until_formed,
};
use crate::Node;

/// Many rounds of the controller that raises the level.
const OBSERVATION_TIME: Duration = Duration::from_millis(1_500);

fn keep_level(config: &mut Config) {
    config.cluster.keep_feature_level = true;
}

fn disk_with(configure: fn(&mut Config)) -> TestDisk {
    TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) }
}

/// Restarts a cluster at `level` with the key and adds an empty node.
async fn assert_level_is_kept(mut disk: TestDisk, level: FeatureLevel) {
    disk.configure = keep_level;
    let node = start(&disk, ANY_PORTS, None).await;
    let joined = start(&disk_with(keep_level), ANY_PORTS, Some(&node)).await;

    let catalog = node.broker().catalog();
    catalog.wait_until(OBSERVATION_TIME, |catalog| catalog.feature_level() > level).await;
    assert_eq!(catalog.read(Catalog::feature_level), level);

    tokio::join!(joined.shutdown(), node.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_gets_the_latest_level() {
    let node = start(&disk_with(keep_level), ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;

    assert_eq!(node.broker().catalog().read(Catalog::feature_level), FeatureLevel::LATEST);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_cluster_keeps_its_level_even_without_topics() {
    let disk = disk_with(|config| config.cluster.feature_level_max = Some(8));
    let node = start(&disk, ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    node.shutdown().await;

    assert_level_is_kept(disk, FeatureLevel::V8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_records_keeps_the_first_level() {
    let disk = disk_with(|config| config.cluster.feature_level_max = Some(1));
    let node = start(&disk, ANY_PORTS, None).await;
    create(node.broker(), TOPIC).await;
    publish(&[node.broker()], TOPIC, b"stored").await;
    node.shutdown().await;

    assert_level_is_kept(disk, FeatureLevel::V1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_was_founded_at_the_first_level_keeps_that_level() {
    let disk = disk_with(|config| {
        keep_level(config);
        config.cluster.feature_level_max = Some(1);
    });
    let node = start(&disk, ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    node.shutdown().await;

    assert_level_is_kept(disk, FeatureLevel::V1).await;
}

/// Starts one of the initial nodes that listen at `ports`.
async fn start_initial(disk: &TestDisk, ports: &[ReservedPorts], index: usize) -> Node {
    let initial = (1..).zip(ports).map(|(id, ports)| InitialNode {
        id,
        address: HostPort::new("127.0.0.1", ports.get().0),
        peer_address: HostPort::new("127.0.0.1", ports.get().1),
    });
    let mut config = Config::default();
    config.cluster.initial_nodes = initial.collect();
    (disk.configure)(&mut config);

    let own = config.cluster.initial_nodes[index].clone();
    config.node.id = Some(own.id);
    config.node.data_dir = "/data".into();
    config.listen.address = own.address;
    config.listen.peer_address = own.peer_address;
    Node::start(config, Env::system(disk.clone())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_rises_although_nodes_have_restarted_with_replicas() {
    let disks = [(); 4].map(|()| disk_with(keep_level));
    let ports = [(); 4].map(|()| ReservedPorts::new());
    let start_founder = |index: usize| start_initial(&disks[index], &ports[..3], index);

    // The late third founder holds the cluster at level 1.
    let (first, second) = tokio::join!(start_founder(0), start_founder(1));
    let broker = first.broker();
    assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == 2).await);
    let joined = start(&disks[3], ports[3].get(), Some(&first)).await;
    until("the nodes are in contact", || [&second, &joined].iter().all(|node| broker.node().is_in_contact(node.id())))
        .await;

    let config = TopicConfig { replicas: 3, ..TopicConfig::default() };
    broker.topics.create(&CONTEXT, "early".parse().unwrap(), 1, config).await.unwrap();
    let topic = broker.catalog().read(|catalog| catalog.topics().by_name("early").unwrap().id);
    publish(&[broker, second.broker(), joined.broker()], topic, b"stored").await;
    let has_record = |node: &Node| node.broker().partitions().iter().any(|replica| replica.bounds().1.get() > 0);
    until("both nodes have the record", || has_record(&second) && has_record(&joined)).await;

    tokio::join!(second.shutdown(), joined.shutdown());
    let (second, joined) = tokio::join!(start_founder(1), start(&disks[3], ports[3].get(), Some(&first)));
    assert_eq!(broker.catalog().read(Catalog::feature_level), FeatureLevel::V1);

    let late = start_founder(2).await;
    until("the level rises", || broker.catalog().read(Catalog::feature_level) == FeatureLevel::LATEST).await;
    futures::future::join_all([first, second, late, joined].map(Node::shutdown)).await;
}
