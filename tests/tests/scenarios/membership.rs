//! Membership changes under load: a fourth node joins and takes over a partition, and another is drained and removed.
//! No record is lost and no node id is reused.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::{Client, Reason, TopicOptions};
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster, partition_state},
    verify::verify,
    wait::eventually,
    workload::{Load, LoadOptions, read_everything},
};

const TOPIC: &str = "orders";
const LIMIT: Duration = Duration::from_secs(60);
const STEADY: u64 = 200;

async fn placed(client: &Client, partition: u32, want: &[u64]) -> anyhow::Result<()> {
    eventually(LIMIT, &format!("{TOPIC}/{partition} is on {want:?}"), || async {
        let state = partition_state(client, TOPIC, partition).await?;
        let mut replicas = state.replicas.clone();
        replicas.sort_unstable();
        ensure!(replicas == want, "wrong replicas: {state:?}");
        ensure!(state.moving_to.is_empty(), "it is still moving: {state:?}");
        ensure!(want.contains(&state.leader), "wrong leader: {state:?}");
        Ok(())
    })
    .await
}

async fn drained(client: &Client, node: u64) -> anyhow::Result<()> {
    eventually(LIMIT, &format!("node {node} holds nothing"), || async {
        for state in client.admin().describe_topic(TOPIC).await?.partitions {
            let settled = state.moving_to.is_empty() && state.leader != 0;
            ensure!(settled, "not settled: {state:?}");
            ensure!(!state.replicas.contains(&node), "the node is still a replica: {state:?}");
        }
        Ok(())
    })
    .await
}

fn reason(outcome: Result<(), busbar_client::ClientError>) -> Option<Reason> {
    outcome.err().and_then(|error| error.reason())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn nodes_join_take_over_and_leave_under_load() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    admin.create_topic(TOPIC, TopicOptions { partitions: 3, ..TopicOptions::default() }).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    load.acknowledged(STEADY, LIMIT).await?;

    let fourth = cluster.add_node().await?;
    ensure!(fourth == 4, "the first node that joins is number 4, not {fourth}");
    let leader = cluster.leader_of(&client, TOPIC, 0).await?;
    // Move the partition away from its leader, which is the hard case.
    let mut target: Vec<u64> = (1..=4).filter(|node| *node != leader).collect();
    admin.move_partition(TOPIC, 0, target.clone()).await?;
    placed(&client, 0, &target).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    // Move it back, with the old leader listed first.
    target = vec![leader, 4, (1..4).find(|node| *node != leader).unwrap_or(1)];
    admin.move_partition(TOPIC, 0, target.clone()).await?;
    target.sort_unstable();
    placed(&client, 0, &target).await?;
    load.acknowledged(STEADY, LIMIT).await?;

    assert_eq!(reason(admin.remove_node(2).await), Some(Reason::FailedPrecondition), "it is not drained");
    admin.drain_node(2).await?;
    drained(&client, 2).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    admin.remove_node(2).await?;
    // The process is notified and exits.
    let (status, log) = cluster.wait_for_exit(2).await?;
    ensure!(!status.success(), "it succeeded: {status}: {log}");
    ensure!(
        log.contains("node 2 was removed from the cluster"),
        "no \"node 2 was removed from the cluster\": {status}: {log}"
    );
    load.acknowledged(STEADY, LIMIT).await?;

    // It cannot rejoin with its old directory: the cluster no longer accounts for its log and votes.
    let (status, log) = cluster.restart_expecting_exit(2).await?;
    ensure!(!status.success(), "it succeeded: {status}: {log}");
    ensure!(
        log.contains("node 2 was removed from the cluster"),
        "no \"node 2 was removed from the cluster\": {status}: {log}"
    );

    let fifth = cluster.add_node().await?;
    ensure!(fifth == 5, "node id 2 must not be reused: expected 5, not {fifth}");
    assert_eq!(reason(admin.drain_node(2).await.map(drop)), Some(Reason::UnknownNode));

    let mut published = load.stop().await?;
    let read = read_everything(&client, TOPIC, &mut published).await?;
    let totals = verify(&published, &read)?;
    eprintln!("{totals:?}");
    ensure!(totals.failed == 0, "{totals:?}");
    cluster.finish().await
}

/// It has forgotten its votes and acknowledgements. As the same voter it could help elect a leader that lacks entries
/// it had acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_node_that_has_lost_its_data_is_refused_under_its_old_id() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions::default()).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    for node in [2, 1] {
        cluster.kill(node).await?;
        let data = cluster.node(node)?.data();
        let aside = data.with_extension("aside");
        std::fs::rename(&data, &aside)?;
        let (status, log) = cluster.restart_expecting_exit(node).await?;
        ensure!(!status.success(), "it succeeded: {status}: {log}");
        ensure!(log.contains("its data directory is new"), "no \"its data directory is new\": {status}: {log}");
        load.acknowledged(STEADY, LIMIT).await?;
        // It can rejoin with its original directory.
        std::fs::remove_dir_all(&data)?;
        std::fs::rename(&aside, &data)?;
        cluster.restart(node).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    let mut published = load.stop().await?;
    let read = read_everything(&client, TOPIC, &mut published).await?;
    verify(&published, &read)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_single_node_cluster_grows_and_the_initial_node_leaves() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    admin.create_topic(TOPIC, TopicOptions { replicas: 1, partitions: 2, ..TopicOptions::default() }).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    for want in 2..=4 {
        ensure!(cluster.add_node().await? == want, "nodes are numbered as they come");
    }
    for partition in 0..2 {
        admin.move_partition(TOPIC, partition, vec![2, 3, 4]).await?;
    }
    for partition in 0..2 {
        placed(&client, partition, &[2, 3, 4]).await.context("growing from one replica to three others")?;
    }
    load.acknowledged(STEADY, LIMIT).await?;
    admin.drain_node(1).await?;
    drained(&client, 1).await?;
    admin.remove_node(1).await?;
    // Node 1 was the catalog's only voter at first. The cluster must work without it.
    eventually(LIMIT, "another node leads the catalog", || async {
        let leader = Client::connect(cluster.node(2)?.address.clone()).await?.admin().describe_cluster().await?;
        ensure!(leader.catalog_leader > 1, "it is led by {}", leader.catalog_leader);
        Ok(())
    })
    .await?;
    cluster.kill(1).await?;
    load.acknowledged(STEADY, LIMIT).await?;
    admin
        .create_topic("afterwards", TopicOptions::default())
        .await
        .context("the catalog works without the initial node")?;
    // No remaining node is in another's configuration, so they must find each other from their stored state.
    cluster.kill_all().await?;
    cluster.restart_together(&[2, 3, 4]).await?;
    load.acknowledged(STEADY, LIMIT).await.context("after all were killed and started again")?;
    // The initial node also knows them only from its stored state. It must learn of its removal and exit.
    let (status, log) = cluster.restart_expecting_exit(1).await?;
    ensure!(!status.success(), "it succeeded: {status}: {log}");
    ensure!(
        log.contains("node 1 was removed from the cluster"),
        "no \"node 1 was removed from the cluster\": {status}: {log}"
    );
    let mut published = load.stop().await?;
    let read = read_everything(&client, TOPIC, &mut published).await?;
    let totals = verify(&published, &read)?;
    ensure!(totals.failed == 0, "{totals:?}");
    cluster.finish().await
}
