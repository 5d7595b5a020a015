//! Tests of the feature level: at the founding, under a hold, and below the floor. The scenarios have the released data.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    cluster::serving::Target,
    config::{Config, HostPort, InitialNode},
};
use busbar_env::{Env, state::MemoryState};
use busbar_machine::catalog::{Catalog, Command, FeatureLevel};
use busbar_proto::Reason;

use super::{ANY_PORTS, CONTEXT, ReservedPorts, TIMEOUT, TOPIC, TestDisk, create, eventually, publish, start, until};
use crate::Node;

/// Many rounds of the controller that raises the level.
const OBSERVATION_TIME: Duration = Duration::from_millis(1_500);

type Configure = fn(&mut Config);

fn keep_level(config: &mut Config) {
    config.cluster.keep_feature_level = true;
}

fn hold_at<const LEVEL: u32>(config: &mut Config) {
    config.cluster.feature_level_max = Some(LEVEL);
}

fn disk_with(configure: Configure) -> TestDisk {
    TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) }
}

fn level_of(node: &Node) -> FeatureLevel {
    node.broker().catalog().read(Catalog::feature_level)
}

async fn wait_for_nodes(node: &Node, count: usize) {
    assert!(node.broker().catalog().wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == count).await);
}

async fn assert_level_stays(node: &Node, level: FeatureLevel) {
    let catalog = node.broker().catalog();
    assert!(catalog.wait_until(TIMEOUT, |catalog| catalog.feature_level() >= level).await);
    catalog.wait_until(OBSERVATION_TIME, |catalog| catalog.feature_level() > level).await;
    assert_eq!(level_of(node), level);
}

/// Waits until the node refuses clients with a message that contains `advice`.
async fn wait_for_refusal(node: &Node, advice: &str) {
    let refusal = || node.broker().metadata.admit(&Target::default(), None).err();
    until(advice, || refusal().is_some_and(|refusal| refusal.message.contains(advice))).await;
    assert!(!node.broker().monitoring.readiness().is_ready());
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
async fn a_new_cluster_has_the_latest_level_before_its_last_founder_starts() {
    let disks = [(); 2].map(|()| disk_with(keep_level));
    let ports = [(); 3].map(|()| ReservedPorts::new());
    let (first, second) = tokio::join!(start_initial(&disks[0], &ports, 0), start_initial(&disks[1], &ports, 1));

    assert!(first.broker().catalog().wait_until(TIMEOUT, |catalog| catalog.incarnation().is_some()).await);
    assert_eq!(level_of(&first), FeatureLevel::LATEST);
    wait_for_nodes(&second, 2).await;
    until("it is ready", || second.broker().monitoring.readiness().is_ready()).await;
    tokio::join!(first.shutdown(), second.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_at_the_floor_serves_and_rises_with_its_last_node() {
    let mut disks = [disk_with(hold_at::<14>), disk_with(keep_level)];
    let ports = [(); 2].map(|()| ReservedPorts::new());
    let first = start(&disks[0], ports[0].get(), None).await;
    create(first.broker(), TOPIC).await;
    publish(&[first.broker()], TOPIC, b"stored").await;
    first.shutdown().await;

    disks[0].configure = keep_level;
    let first = start(&disks[0], ports[0].get(), None).await;
    let second = start(&disks[1], ports[1].get(), Some(&first)).await;
    assert_level_stays(&first, FeatureLevel::FLOOR).await;
    let versions = first.broker().monitoring.versions(&CONTEXT).await.unwrap();
    assert_eq!(versions.waiting_rules, FeatureLevel::RULES_OF_LATEST);
    assert!(versions.level_obstacle.contains("cluster.keep_feature_level"), "{versions:?}");
    first.shutdown().await;

    disks[0].configure = |_| {};
    let first = start(&disks[0], ports[0].get(), None).await;
    eventually("the status names the other node", async || {
        let versions = first.broker().monitoring.versions(&CONTEXT).await.ok()?;
        versions.level_obstacle.contains("Node 2 agrees only to level 14").then_some(())
    })
    .await;
    assert_level_stays(&first, FeatureLevel::FLOOR).await;
    second.shutdown().await;

    disks[1].configure = |_| {};
    let second = start(&disks[1], ports[1].get(), Some(&first)).await;
    until("the level rises", || level_of(&second) == FeatureLevel::LATEST).await;
    let versions = second.broker().monitoring.versions(&CONTEXT).await.unwrap();
    assert!(versions.waiting_rules.is_empty(), "{versions:?}");
    tokio::join!(first.shutdown(), second.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_below_the_floor_writes_nothing_and_names_the_key_that_holds_it() {
    let mut disk = disk_with(hold_at::<8>);
    let ports = ReservedPorts::new();
    let node = start(&disk, ports.get(), None).await;
    wait_for_nodes(&node, 1).await;
    wait_for_refusal(&node, "remove cluster.feature_level_max").await;
    let stored = node.broker().catalog().read(Catalog::encode);

    let refusal = node.broker().catalog().submit(Command::AllocateProducerIds { count: 1 }).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::FailedPrecondition, "{refusal}");
    node.shutdown().await;

    // A limit between the level and the floor must not raise the level either.
    let holds: [(Configure, &str); 2] =
        [(hold_at::<13>, "remove cluster.feature_level_max"), (keep_level, "turn off cluster.keep_feature_level")];
    for (configure, advice) in holds {
        disk.configure = configure;
        let node = start(&disk, ports.get(), None).await;
        wait_for_refusal(&node, advice).await;
        assert_level_stays(&node, FeatureLevel::V8).await;
        assert_eq!(node.broker().catalog().read(Catalog::encode), stored);
        node.shutdown().await;
    }

    disk.configure = |_| {};
    let node = start(&disk, ports.get(), None).await;
    until("it is ready", || node.broker().monitoring.readiness().is_ready()).await;
    assert_eq!(level_of(&node), FeatureLevel::LATEST);
    create(node.broker(), TOPIC).await;
    publish(&[node.broker()], TOPIC, b"stored").await;

    let joined = start(&disk_with(|_| {}), ANY_PORTS, Some(&node)).await;
    until("the new node is ready", || joined.broker().monitoring.readiness().is_ready()).await;
    tokio::join!(joined.shutdown(), node.shutdown());
}
