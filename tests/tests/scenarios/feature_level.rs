//! Released data below the floor of feature levels: a hold, a dead node, a crash during the rise, and a join after it.

use std::{fs, time::Duration};

use anyhow::ensure;
use busbar_tests::{
    cli::Busbar,
    node::{ServerNode, free_addresses},
    wait::eventually,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::released::{LIMIT, SERVERS, ThreeNodes, fixture, format_2_contents, publish_as_relay, spawn_node};

/// Release 0.2.0 wrote this, at level 4.
const ARCHIVE: &str = "format-2-cluster.tar.xz";
const KEEP_LEVEL: &str = "cluster.keep_feature_level = true";

async fn run(servers: &str, arguments: &[&str]) -> anyhow::Result<String> {
    Busbar::new(servers.to_owned()).text(arguments).await
}

/// The error of a command that must fail.
async fn error_of(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Busbar::new(SERVERS.to_owned()).run(arguments).await?;
    let error = output.stderr.clone();
    ensure!(output.success().is_err(), "{arguments:?} has succeeded");
    Ok(error)
}

async fn status() -> anyhow::Result<Value> {
    let output = run(SERVERS, &["cluster", "status", "-o", "json"]).await?;
    Ok(serde_json::from_str(&output)?)
}

async fn wait_for_obstacle(advice: &str) -> anyhow::Result<()> {
    eventually(LIMIT, advice, || async {
        let status = status().await?;
        ensure!(status["level_obstacle"].as_str().is_some_and(|text| text.contains(advice)), "{status}");
        ensure!(status["feature_level"] == 4, "the level has changed: {status}");
        Ok(())
    })
    .await
}

async fn wait_until_ready(nodes: &[ServerNode]) -> anyhow::Result<()> {
    for node in nodes {
        eventually(LIMIT, "the node is ready", || async { run(&node.address, &["health", "--ready"]).await }).await?;
    }
    Ok(())
}

/// Starts an empty node that joins the fixture's cluster.
async fn join(nodes: &ThreeNodes, id: u64, settings: &str) -> anyhow::Result<ServerNode> {
    let [address, peer_address] = free_addresses()?;
    let configuration = format!(
        r#"
        node = {{ id = {id}, data_dir = {data:?} }}
        listen = {{ address = {address:?}, peer_address = {peer_address:?}, kafka_address = "127.0.0.1:2780{id}" }}
        log = {{ journal_file_bytes = "16MiB", journal_files_max = 4, reserve_disk_bytes = "64MiB" }}
        groups = {{ offsets_retention_ms = 0 }}
        cluster.name = "released"
        cluster.join = ["127.0.0.1:27701"]
        {settings}
        "#,
        data = nodes.dir.path().join(format!("node-{id}")),
    );
    let mut node = ServerNode::new(id, nodes.dir.path().join(id.to_string()), [address, peer_address])?;
    node.configure(&configuration)?;
    node.spawn()?;
    node.ready().await?;
    Ok(node)
}

async fn kill(node: &mut ServerNode) -> anyhow::Result<()> {
    node.signal(Signal::KILL)?;
    node.wait().await.map(drop)
}

async fn check_contents() -> anyhow::Result<()> {
    let found = eventually(LIMIT, "the cluster serves its data", format_2_contents).await?;
    assert_eq!(found, fs::read_to_string(fixture("format-2-cluster.txt"))?);
    publish_as_relay("wide").await
}

#[tokio::test]
#[ignore = "needs xz"]
async fn a_held_cluster_serves_nobody_but_replaces_a_dead_node() -> anyhow::Result<()> {
    let mut cluster = ThreeNodes::start_some(ARCHIVE, 2, KEEP_LEVEL).await?;
    wait_for_obstacle("turn off cluster.keep_feature_level").await?;
    let refused = error_of(&["pub", "wide", "lost", "--timeout", "2s"]).await?;
    ensure!(refused.contains("cluster.keep_feature_level"), "{refused}");
    let config = cluster.nodes[0].config_file();
    let refused = error_of(&["check-config", "--config", &config.to_string_lossy()]).await?;
    ensure!(refused.contains("the running cluster is at feature level 4"), "{refused}");
    // The Helm chart's Job has neither the node's files nor its data.
    let refused =
        error_of(&["check-config", "--skip-files", "--node.data_dir", "none", "--cluster.keep_feature_level", "true"])
            .await?;
    ensure!(refused.contains("the running cluster is at feature level 4"), "from elsewhere: {refused}");

    // A topic without a quorum would hold up the drain, so a deletion must reach the catalog.
    let refused = error_of(&["topic", "delete", "absent"]).await?;
    ensure!(refused.contains("absent"), "{refused}");
    ensure!(!refused.contains("feature level"), "{refused}");

    let spare = join(&cluster, 4, KEEP_LEVEL).await?;
    cluster.nodes.push(spare);
    // A move is refused until the others have heard from the spare.
    let to_survivors = ["cluster", "move", "jobs/0", "--to", "1,2,4", "--yes", "--wait"];
    eventually(LIMIT, "a partition is moved", || async { run(SERVERS, &to_survivors).await }).await?;
    eventually(LIMIT, "the dead node is drained", || async {
        run(SERVERS, &["cluster", "drain", "3", "--wait"]).await
    })
    .await?;
    run(SERVERS, &["cluster", "remove", "3"]).await?;
    wait_for_obstacle("turn off cluster.keep_feature_level").await?;

    for node in &mut cluster.nodes {
        kill(node).await?;
        node.configure(&fs::read_to_string(node.config_file())?.replace(KEEP_LEVEL, ""))?;
        node.spawn()?;
    }
    wait_until_ready(&cluster.nodes).await?;
    check_contents().await?;
    cluster.kill().await
}

#[tokio::test]
#[ignore = "needs xz"]
async fn the_rise_waits_for_every_node_and_survives_a_crash_and_a_node_joins_afterwards() -> anyhow::Result<()> {
    let mut cluster = ThreeNodes::start_some(ARCHIVE, 2, "").await?;
    wait_for_obstacle("node 3, which is down").await?;

    // The leader logs the rise when it has applied it, which the others may not have, nor any shard its own.
    cluster.nodes.push(spawn_node(cluster.dir.path(), 3, "")?);
    let has_risen = |node: &ServerNode| node.log().contains("every node supports a higher feature level");
    let risen = async {
        while !cluster.nodes.iter().any(has_risen) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(LIMIT, risen).await?;
    cluster.nodes.iter().try_for_each(|node| node.signal(Signal::KILL))?;
    for node in &mut cluster.nodes {
        node.wait().await?;
        node.spawn()?;
    }
    wait_until_ready(&cluster.nodes).await?;

    // The new node replays the catalog from level 1, and must come to the same state.
    let joined = join(&cluster, 4, "").await?;
    let address = joined.address.clone();
    cluster.nodes.push(joined);
    wait_until_ready(&cluster.nodes).await?;
    assert_eq!(run(&address, &["export"]).await?, run(&cluster.nodes[0].address, &["export"]).await?);
    check_contents().await?;
    cluster.kill().await
}
