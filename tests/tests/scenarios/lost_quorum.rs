//! After two of three nodes are lost for good: `busbar log export` and `busbar cluster recover`.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_tests::{
    cli::{self, CommandOutput},
    process::{FAST_FAILOVER, ProcessCluster, partition_state},
    wait::eventually,
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs a command against the cluster. It must succeed.
async fn busbar(cluster: &ProcessCluster, line: &str) -> anyhow::Result<CommandOutput> {
    let servers = cluster.servers();
    cli::run(&line.split(' ').chain(["--server", &servers]).collect::<Vec<_>>()).await?.success()
}

/// Runs a command on the data directory of node 1.
async fn offline(cluster: &ProcessCluster, line: &str) -> anyhow::Result<CommandOutput> {
    let dir = cluster.node(1)?.data();
    cli::run(&line.split(' ').chain(dir.to_str()).collect::<Vec<_>>()).await
}

async fn wait_for_replicas(cluster: &ProcessCluster, topic: &str, replicas: &[u64]) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    eventually(LIMIT, "the replicas are in place", || async {
        let mut state = partition_state(&client, topic, 0).await?;
        state.in_sync.sort_unstable();
        ensure!(state.in_sync == replicas, "wrong in_sync: {state:?}");
        ensure!(state.moving_to.is_empty(), "it is still moving: {state:?}");
        Ok(())
    })
    .await
}

fn partition<'a>(report: &'a Value, topic: &str) -> anyhow::Result<&'a Value> {
    let mut partitions = report["partitions"].as_array().into_iter().flatten();
    partitions.find(|partition| partition["topic"] == topic).context("the report lacks a topic")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_export_of_a_killed_node_is_what_sub_prints() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    busbar(&cluster, "topic create t --partitions 2 --replicas 1").await?;
    busbar(&cluster, "pub t --partition 0 -k key -H h=v a b").await?;
    busbar(&cluster, "pub t --partition 1 c").await?;
    let mut read = busbar(&cluster, "sub t -n 3 -o json").await?.json_lines()?;
    read.sort_by_key(|record| record["partition"].as_u64());
    let running = offline(&cluster, "log export --topic t").await?;
    ensure!(running.code == Some(1), "exit code is not 1: {running:?}");
    ensure!(running.stdout.is_empty(), "stdout is not empty: {running:?}");

    cluster.kill(1).await?;
    assert_eq!(offline(&cluster, "log export --topic t").await?.success()?.json_lines()?, read);
    assert_eq!(offline(&cluster, "log export --topic t --partition 1").await?.success()?.json_lines()?, read[2..]);
    let unknown = offline(&cluster, "log export --topic tt").await?;
    ensure!(unknown.code == Some(1), "exit code is not 1: {unknown:?}");
    ensure!(unknown.stderr.contains("'t'"), "no \"'t'\" in: {unknown:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_survivor_becomes_a_cluster_and_grows_back() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, &[FAST_FAILOVER, &[("groups.shards", "1")]].concat()).await?;
    for line in ["topic create t", "topic create elsewhere --replicas 1", "pub t a b", "pub elsewhere x"] {
        busbar(&cluster, line).await?;
    }
    for line in ["cluster move elsewhere/0 --to 2 --wait", "sub t --group g -n 1", "sub elsewhere --group h -n 1"] {
        busbar(&cluster, line).await?;
    }
    for topic in ["__groups", "t"] {
        cluster.caught_up(&cluster.client().await?, topic).await?;
    }
    cluster.kill_all().await?;

    let shown = offline(&cluster, "cluster recover").await?;
    ensure!(shown.code == Some(1), "exit code is not 1: {shown:?}");
    ensure!(shown.stdout.contains("from offset 2 on may be lost"), "no \"from offset 2 on may be lost\" in: {shown:?}");
    let report = offline(&cluster, "cluster recover --accept-data-loss -o json").await?.success()?.json()?;
    assert_eq!((&report["removed_nodes"], &partition(&report, "t")?["next_offset"]), (&json!([2, 3]), &json!(2)));
    let lost = partition(&report, "elsewhere")?;
    // Node 1 may have had the first replica, and not yet have deleted it.
    let kept = lost["next_offset"] == 1;
    assert_eq!((&lost["has_replica"], &lost["may_lose_records"]), (&json!(kept), &json!(true)));
    ensure!(kept || report["rewound_groups"].as_array().is_some_and(|all| all.contains(&json!("h"))), "{report}");
    offline(&cluster, "cluster recover --accept-data-loss").await?.success().context("it can be repeated")?;

    cluster.restart(1).await?;
    for line in ["pub t c", "pub elsewhere y", "topic create later --replicas 1"] {
        busbar(&cluster, line).await?;
    }
    assert_eq!(busbar(&cluster, "sub t --group g -n 2").await?.stdout, "b\nc\n");
    assert_eq!(busbar(&cluster, "sub elsewhere --group h -n 1").await?.stdout, "y\n", "the group skips nothing");

    let (status, log) = cluster.restart_expecting_exit(2).await?;
    ensure!(!status.success(), "it succeeded: {status}: {log}");
    ensure!(log.contains("removed"), "no \"removed\": {status}: {log}");

    let new = [cluster.add_node().await?, cluster.add_node().await?];
    wait_for_replicas(&cluster, "t", &[1, new[0], new[1]]).await?;
    cluster.caught_up(&cluster.client().await?, "t").await?;
    cluster.catalog_voters_became(&[1, new[0], new[1]]).await?;
    cluster.kill(1).await?;
    assert_eq!(busbar(&cluster, "sub t -n 3").await?.stdout, "a\nb\nc\n");
    cluster.finish().await
}
