//! Nodes that have lost their data do not become a second cluster of the same name, clients stay with the cluster that
//! has the data, and a stray node of an old cluster stops no healthy one.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::{Client, Reason, TopicOptions};
use busbar_proto::v1;
use busbar_tests::{
    cli,
    node::free_addresses,
    process::{FAST_FAILOVER, ProcessCluster},
    relocate::{relocate, wipe},
    wait::eventually,
    wire,
};

const TOPIC: &str = "orders";
const LIMIT: Duration = Duration::from_secs(60);

/// Creates the topic, and waits until every node has it.
async fn with_topic(cluster: ProcessCluster) -> anyhow::Result<(ProcessCluster, Client)> {
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions::default()).await?;
    cluster.caught_up(&client, TOPIC).await?;
    Ok((cluster, client))
}

/// A cluster whose first node has no peer in its configuration.
async fn grown_cluster() -> anyhow::Result<(ProcessCluster, Client)> {
    let mut cluster = ProcessCluster::start_with(1, FAST_FAILOVER).await?;
    cluster.add_node().await?;
    cluster.add_node().await?;
    let (cluster, client) = with_topic(cluster).await?;
    cluster.catalog_voters_became(&[1, 2, 3]).await?;
    Ok((cluster, client))
}

async fn has_topic(client: &Client) -> anyhow::Result<bool> {
    Ok(client.admin().list_topics().await?.iter().any(|topic| topic.name == TOPIC))
}

/// Waits until a node serves a cluster, and returns a client of that node alone.
async fn client_of(cluster: &ProcessCluster, node: u64) -> anyhow::Result<Client> {
    eventually(LIMIT, &format!("node {node} has a cluster id"), || async {
        let client = Client::connect(cluster.node(node)?.address.clone()).await?;
        ensure!(client.cluster_id().is_some(), "it has none");
        Ok(client)
    })
    .await
}

async fn exits_for_lost_data(cluster: &mut ProcessCluster, node: u64) -> anyhow::Result<()> {
    let (status, log) = cluster.wait_for_exit(node).await?;
    let says_what_to_do = log.contains("its data directory is new") && log.contains(&format!("drain {node} --wait"));
    ensure!(status.code() == Some(1), "exit code is not 1: {status}: {log}");
    ensure!(says_what_to_do, "no advice: {status}: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_wiped_first_node_stops_and_stays_stopped() -> anyhow::Result<()> {
    let (mut cluster, client) = grown_cluster().await?;
    cluster.kill(1).await?;
    wipe(&cluster, 1)?;
    cluster.node_mut(1)?.spawn()?;
    let servers = cluster.servers();
    let clients = async {
        loop {
            let fresh = Client::connect(&servers).await?;
            ensure!(has_topic(&fresh).await?, "the fresh client is in the empty cluster");
            ensure!(has_topic(&client).await?, "the first client is in the empty cluster");
        }
    };
    tokio::select! {
        exited = exits_for_lost_data(&mut cluster, 1) => exited?,
        failed = clients => return failed,
    }
    // Also while no peer can tell it again.
    cluster.kill_all().await?;
    cluster.node_mut(1)?.spawn()?;
    exits_for_lost_data(&mut cluster, 1).await?;
    cluster.restart_together(&[2, 3]).await?;
    ensure!(has_topic(&client).await?);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_first_node_that_bootstrapped_while_its_peers_were_down_stops_when_they_return() -> anyhow::Result<()> {
    let (mut cluster, client) = grown_cluster().await?;
    // A client tries its servers until its timeout.
    let builder = Client::builder().servers(cluster.servers()).request_timeout(Duration::from_secs(5));
    let impatient = builder.build().await?;

    cluster.kill_all().await?;
    wipe(&cluster, 1)?;
    cluster.restart(1).await?;
    ensure!(client_of(&cluster, 1).await?.cluster_id() != client.cluster_id());
    let listed = impatient.admin().list_topics().await;
    ensure!(listed.as_ref().is_err_and(|error| error.is_retryable()), "a running client got {listed:?}");
    for node in [2, 3] {
        cluster.restart(node).await?;
    }
    exits_for_lost_data(&mut cluster, 1).await?;
    ensure!(has_topic(&client).await?);
    for node in [2, 3] {
        let log = cluster.node(node)?.log();
        ensure!(!log.contains("empty data"), "unexpected \"empty data\" in: {log}");
        ensure!(!log.contains(&format!("drain {node}")), "unexpected \"drain {node}\" in: {log}");
    }
    cluster.finish().await
}

/// At another address, its peers can't tell it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn clients_avoid_a_second_cluster_among_their_servers() -> anyhow::Result<()> {
    let (mut cluster, client) = grown_cluster().await?;
    let id = client.cluster_id().context("no cluster id")?;
    cluster.kill(1).await?;
    wipe(&cluster, 1)?;
    relocate(&mut cluster, &[(1, free_addresses()?)])?;
    cluster.restart(1).await?;
    let second = client_of(&cluster, 1).await?;
    for is_used in [false, true] {
        if is_used {
            second.admin().create_topic("other", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
        }
        for _ in 0..10 {
            let fresh = cluster.client().await?;
            ensure!(fresh.cluster_id() == Some(id), "wrong cluster_id: used: {is_used}");
            ensure!(has_topic(&fresh).await?, "the topic is missing: used: {is_used}");
        }
    }
    let first = &cluster.node(1)?.address;
    let servers = cluster.servers();
    let expecting = |servers: &str| Client::builder().servers(servers).cluster_id(id).build();
    ensure!(has_topic(&expecting(&servers).await?).await?);
    assert_eq!(expecting(first).await.err().and_then(|error| error.reason()), Some(Reason::WrongCluster));
    let status = cli::run(&["cluster", "status", "-o", "json", "--server", &servers]).await?.success()?.json()?;
    assert_eq!(status["cluster_id"], id);

    let mut request = tonic::Request::new(v1::MetadataRequest::default());
    request.metadata_mut().insert(busbar_proto::headers::CLUSTER_ID, id.parse()?);
    let refused = wire::connect(first).await?.metadata(request).await.err().context("the request was handled")?;
    assert_eq!(busbar_proto::Refusal::from_status(&refused).map(|refusal| refusal.reason), Some(Reason::WrongCluster));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn two_wiped_nodes_of_three_do_not_replace_the_cluster() -> anyhow::Result<()> {
    let (mut cluster, _) = with_topic(ProcessCluster::start_with(3, FAST_FAILOVER).await?).await?;
    cluster.kill_together(&[1, 2]).await?;
    for is_survivor_down in [false, true] {
        if is_survivor_down {
            cluster.stop(3).await?;
        }
        for node in [1, 2] {
            wipe(&cluster, node)?;
            cluster.node_mut(node)?.spawn()?;
        }
        if is_survivor_down {
            client_of(&cluster, 1).await?;
            client_of(&cluster, 2).await?;
            cluster.restart(3).await?;
        }
        exits_for_lost_data(&mut cluster, 1).await?;
        exits_for_lost_data(&mut cluster, 2).await?;
        ensure!(has_topic(&cluster.client().await?).await?, "the survivor has the topic");
    }
    cluster.finish().await
}

/// The cluster was created anew on purpose, and a forgotten node of the old one comes back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_stray_node_does_not_stop_a_cluster_with_records() -> anyhow::Result<()> {
    let (mut cluster, _) = grown_cluster().await?;
    cluster.kill_all().await?;
    wipe(&cluster, 1)?;
    cluster.restart(1).await?;
    let client = client_of(&cluster, 1).await?;
    client.admin().create_topic("new", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    cluster.restart(2).await?;
    eventually(LIMIT, "both nodes report the conflict", || async {
        for node in [1, 2] {
            ensure!(cluster.node(node)?.log().contains("Keep all data directories"), "node {node} does not");
        }
        Ok(())
    })
    .await?;
    let server = &cluster.node(1)?.address;
    cli::run(&["pub", "new", "a", "--server", server]).await?.success()?;
    cluster.finish().await
}
