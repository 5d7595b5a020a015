//! What a node says about itself and its cluster: the `ready` line, `/readyz`, `busbar health --ready`, and the leaders
//! in `cluster status`, descriptions and metadata.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, TopicOptions};
use busbar_tests::{
    cli::run,
    http::{HTTP_PORT, Scrape, get},
    node::{ServerNode, free_address, free_addresses},
    process::{FAST_FAILOVER, ProcessCluster, SLOW_FAILOVER, SMALL_LOG},
    wait::eventually,
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

/// Waits until `path` has this status, and returns the body.
async fn wait_for_status(node: &ServerNode, path: &str, wanted: u16) -> anyhow::Result<String> {
    eventually(LIMIT, &format!("{path} of node {} has status {wanted}", node.id), || async {
        let (status, body) = get(node.http_address()?, path).await?;
        ensure!(status == wanted, "{status}: {body}");
        Ok(body)
    })
    .await
}

async fn cluster_status(node: &ServerNode) -> anyhow::Result<Value> {
    run(&["cluster", "status", "--server", &node.address, "-o", "json"]).await?.success()?.json()
}

/// The partition is asleep, so its leader gets no failed request that would tell it of the loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_is_not_shown_and_its_node_is_not_ready() -> anyhow::Result<()> {
    let mut cluster =
        ProcessCluster::start_with(3, &[FAST_FAILOVER, &[HTTP_PORT, ("raft.hibernate_after_ms", "300ms")]].concat())
            .await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions::default()).await?;
    let leader = eventually(LIMIT, "the partition sleeps", || async {
        let state = client.admin().describe_topic("t").await?.partitions.remove(0);
        ensure!(state.asleep, "not asleep: {state:?}");
        ensure!(state.leader == state.replicas[0], "wrong leader: {state:?}");
        Ok(state.leader)
    })
    .await?;
    let verbose = wait_for_status(cluster.node(leader)?, "/readyz?verbose", 200).await?;
    ensure!(verbose.contains("[+]quorum ok\n"), "{verbose}");
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.kill_together(&others).await?;

    let node = cluster.node(leader)?;
    // Not eventually: the first description after the loss is already right.
    let status = cluster_status(node).await?;
    assert_eq!((&status["leaderless"], &status["catalog_leader"]), (&json!(["t/0"]), &Value::Null), "{status}");
    for entry in status["nodes"].as_array().context("no nodes")? {
        assert_eq!((&entry["alive"], &entry["leaders"]), (&json!(entry["id"] == leader), &json!(0)), "{status}");
    }
    let body = wait_for_status(node, "/readyz", 503).await?;
    ensure!(body.starts_with("[-]quorum failed: "), "no failed quorum at the start: {body}");
    ensure!(!body.contains("[+]"), "unexpected \"[+]\" in: {body}");
    for path in ["/livez", "/healthz", "/readyz?exclude=quorum"] {
        assert_eq!(get(node.http_address()?, path).await?, (200, "ok\n".to_owned()), "{path}");
    }
    let ready = run(&["health", "--ready", "--server", &cluster.servers(), "-o", "json"]).await?;
    ensure!(ready.code == Some(1), "exit code is not 1: {ready:?}");
    ensure!(ready.stderr.contains("quorum: "), "no \"quorum: \" in: {ready:?}");
    ensure!(ready.json()?["ready"] == false, "ready is not false: {ready:?}");
    run(&["health", "--server", &node.address]).await?.success()?;
    run(&["health", "--ready", "--exclude", "quorum", "--server", &node.address]).await?.success()?;
    eventually(LIMIT, "metadata and metrics name no leader", || async {
        let topics = Client::connect(node.address.clone()).await?.admin().list_topics().await?;
        ensure!(topics[0].partitions[0].leader == 0, "{topics:?}");
        let scrape = Scrape::of(&[node.http_address()?.to_owned()]).await?;
        let names = ["busbar_leaderless_partitions", "busbar_peer_up", "busbar_led_partitions", "busbar_ready"];
        ensure!(names.map(|name| scrape.sum(name)) == [1.0, 1.0, 0.0, 0.0], "{}", scrape.0);
        Ok(())
    })
    .await?;

    cluster.restart(others[0]).await?;
    wait_for_status(cluster.node(leader)?, "/readyz", 200).await?;
    eventually(LIMIT, "metadata names a leader again", || async {
        ensure!(client.admin().list_topics().await?[0].partitions[0].leader != 0, "no leader");
        Ok(())
    })
    .await?;
    let dead = run(&["health", "--ready", "--server", &cluster.node(others[1])?.address]).await?;
    ensure!(dead.code == Some(1), "no other node responds in its place: {dead:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_start_one_after_another_and_the_last_ready_line_means_that_a_topic_can_be_created() -> anyhow::Result<()>
{
    let dir = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(ServerNode::new(id, dir.path().join(format!("node-{id}")), free_addresses()?)?);
    }
    let initial: Vec<_> =
        nodes.iter().map(|node| format!("{}={}/{}", node.id, node.address, node.peer_address)).collect();
    let common: String = [SMALL_LOG, SLOW_FAILOVER, &[HTTP_PORT]]
        .concat()
        .iter()
        .map(|(key, value)| format!("{key} = {value:?}\n"))
        .collect();
    for node in &mut nodes {
        let id = node.id;
        let data = node.data();
        let initial = initial.join(",");
        let ServerNode { address, peer_address, .. } = &*node;
        node.configure(&format!(
            "{common}node.id = {id}\nnode.data_dir = {data:?}\ncluster.initial_nodes = {initial:?}\n\
             listen.address = {address:?}\nlisten.peer_address = {peer_address:?}\n"
        ))?;
        node.spawn()?;
        node.ready().await?;
        // After a stall, the second node stops waiting for its only link, and says so.
        if id == 2 && node.log().contains("listening, but not ready for requests yet") {
            wait_for_status(node, "/readyz", 200).await?;
        }
        let (status, body) = get(node.http_address()?, "/readyz").await?;
        assert_eq!(status, if id == 1 { 503 } else { 200 }, "node {id}: {body}\n{}", node.log_tail());
    }
    run(&["topic", "create", "t", "--replicas", "3", "--server", &nodes[2].address]).await?.success()?;
    let status = eventually(LIMIT, "the feature level rises", || async {
        let status = cluster_status(&nodes[0]).await?;
        ensure!(status["feature_level"].as_u64() > Some(1), "{status}");
        Ok(status)
    })
    .await?;
    assert_eq!(status["cluster_id"].as_str().map(str::len), Some(32), "{status}");
    for node in status["nodes"].as_array().context("no nodes")? {
        assert_eq!((&node["version"], &node["supported_level"]), (&status["version"], &status["feature_level"]));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_node_is_not_ready_and_http_is_off_by_default() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    assert!(cluster.node(1)?.http_address().is_err());
    let id = cluster.add_node().await?;
    let address = cluster.node(id)?.address.clone();
    run(&["health", "--ready", "--server", &address]).await?.success()?;
    cluster.client().await?.admin().drain_node(id).await?;
    eventually(LIMIT, "the node reports the drain", || async {
        let ready = run(&["health", "--ready", "--server", &address]).await?;
        ensure!(ready.code == Some(1), "exit code is not 1: {ready:?}");
        ensure!(ready.stderr.contains("draining: "), "no \"draining: \" in: {ready:?}");
        Ok(())
    })
    .await?;
    run(&["health", "--ready", "--server", &cluster.servers()]).await?.success()?;
    cluster.finish().await
}

/// The node joins through an address that never responds, which keeps it in its start.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_live_before_it_has_started() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let http = free_address()?;
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let mut node = ServerNode::new(0, dir.path().to_owned(), free_addresses()?)?;
    let small: String = SMALL_LOG.iter().map(|(key, value)| format!("{key} = {value:?}\n")).collect();
    let data = node.data();
    let join = silent.local_addr()?;
    let ServerNode { address, peer_address, .. } = &node;
    node.configure(&format!(
        "{small}node.data_dir = {data:?}\ncluster.join = '{join}'\nlisten.http_address = {http:?}\n\
         listen.address = {address:?}\nlisten.peer_address = {peer_address:?}\n"
    ))?;
    node.spawn()?;
    assert_eq!(eventually(LIMIT, "the port responds", || get(&http, "/livez")).await?, (200, "ok\n".to_owned()));
    let (status, body) = get(&http, "/readyz").await?;
    ensure!(status == 503, "status is not 503: {status}: {body}");
    ensure!(body.starts_with("[-]started failed: "), "no failed start at the beginning: {status}: {body}");
    Ok(())
}
