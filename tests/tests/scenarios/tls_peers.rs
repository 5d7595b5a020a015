//! Mutual TLS between nodes: who counts as a node, and the two rolling restarts that secure an open cluster.

use std::fs;

use anyhow::ensure;
use busbar_client::{Client, TopicOptions};
use busbar_tests::{
    process::ProcessCluster,
    verify::verify,
    wait::eventually,
    workload::{Load, LoadOptions, read_everything},
};
use tokio::io::AsyncReadExt as _;

use crate::tls_support::{Ca, FUTURE, HOST, LIMIT, PAST, Pki, connect, wait_for_log};

/// Restarts each node in `mode`, and waits until it has caught up with the load.
async fn roll(
    cluster: &mut ProcessCluster,
    pki: &Pki,
    mode: &str,
    client: &Client,
    load: &mut Load,
) -> anyhow::Result<()> {
    for id in cluster.ids() {
        cluster.stop(id).await?;
        let node = cluster.node(id)?;
        let config = fs::read_to_string(node.config_file())?;
        let open = config.split("[security]").next().unwrap_or_default();
        node.configure(&format!("{open}{}", pki.sections(mode)))?;
        cluster.restart(id).await?;
        cluster.in_sync(client, mode).await?;
        load.acknowledged(100, LIMIT).await?;
    }
    Ok(())
}

/// Restarts node 3 with a certificate that clients do not trust, and corrects it once one has refused it.
async fn ride_out_a_wrong_certificate(cluster: &mut ProcessCluster, pki: &Pki, client: &Client) -> anyhow::Result<()> {
    pki.write_pair("own_", &Ca::new("stranger")?.issue(HOST, FUTURE)?)?;
    cluster.stop(3).await?;
    let config = fs::read_to_string(cluster.node(3)?.config_file())?;
    cluster
        .node(3)?
        .configure(&config.replace("/cert_file", "/own_cert_file").replace("/key_file", "/own_key_file"))?;
    cluster.restart(3).await?;
    eventually(LIMIT, "a client has refused node 3", || async {
        client.admin().describe_cluster().await?;
        // A new client tries the nodes in random order.
        pki.admin(&cluster.servers()).await?;
        ensure!(cluster.node(3)?.log().contains("rejected this node's certificate"));
        Ok(())
    })
    .await?;
    pki.write_pair("own_", &pki.clients.issue(HOST, FUTURE)?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn two_rolling_restarts_secure_an_open_cluster_under_load() -> anyhow::Result<()> {
    let pki = Pki::new()?;
    let mut cluster = ProcessCluster::start(3).await?;
    let mut client = cluster.client().await?;
    for mode in ["permissive", "enforced"] {
        client.admin().create_topic(mode, TopicOptions { partitions: 3, ..TopicOptions::default() }).await?;
        let options = LoadOptions { burst: 1, value_bytes: 3_000, ..LoadOptions::default() };
        let mut load = Load::start(&client, mode, options).await?;
        roll(&mut cluster, &pki, mode, &client, &mut load).await?;
        if mode == "enforced" {
            ride_out_a_wrong_certificate(&mut cluster, &pki, &client).await?;
            load.acknowledged(100, LIMIT).await?;
        }
        let mut published = load.stop().await?;
        // Between the two restarts, the clients change to TLS.
        client = pki.admin(&cluster.servers()).await?;
        let read = read_everything(&client, mode, &mut published).await?;
        let totals = verify(&published, &read)?;
        ensure!(totals.failed + totals.unknown == 0, "{mode}: {totals:?}");
    }
    ensure!(cluster.node(1)?.log().contains("using plaintext with a peer"), "node 1 was next to open nodes");

    let join = format!("[cluster]\nname = \"test\"\njoin = [{:?}]\n", cluster.node(1)?.peer_address);
    let joined = pki.start_node("joiner", &format!("{join}{}", pki.sections("enforced"))).await?;
    assert_eq!(joined.id, 4);
    drop(joined);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn only_a_certificate_of_the_peer_ca_makes_a_node() -> anyhow::Result<()> {
    let pki = Pki::new()?;
    // These clients have a valid chain to the peer CA.
    let clients = pki.peers.intermediate("clients under the peer CA")?;
    pki.write("client_ca_file", pki.clients.pem() + &clients.pem())?;
    let node = pki.start_node("node", &pki.sections("enforced")).await?;
    for (what, identity, is_node) in [
        ("a node", Some(pki.peers.issue("other", FUTURE)?), true),
        ("a node under an intermediate CA", Some(pki.peers.intermediate("nodes")?.issue("other", FUTURE)?), true),
        ("an expired node", Some(pki.peers.issue("other", PAST)?), false),
        ("a client", Some(pki.clients.issue("admin", FUTURE)?), false),
        ("a client under the peer CA", Some(clients.issue("admin", FUTURE)?), false),
        ("a stranger", Some(Ca::new("peers")?.issue("other", FUTURE)?), false),
        ("no certificate", None, false),
    ] {
        let mut stream = connect(&node.peer_address, (&pki.peers, "node"), identity.as_ref(), "busbar-peer").await?;
        let accepted = stream.read_u8().await;
        assert_eq!(accepted.is_ok(), is_node, "{what}: {accepted:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn an_enforced_node_and_an_open_one_never_connect() -> anyhow::Result<()> {
    let pki = Pki::new()?;
    let enforced = pki.sections("enforced");
    let (secure, open) = tokio::try_join!(pki.start_node("secure", &enforced), pki.start_node("open", ""))?;
    let join = |address: &str| format!("[cluster]\njoin = [{address:?}]\n");
    let to_secure = join(&secure.peer_address);
    let to_open = join(&open.peer_address) + &enforced;
    let (plain, encrypted) = tokio::join!(pki.start_node("plain", &to_secure), pki.start_node("encrypted", &to_open));
    for (outcome, words) in [(plain, "requires mutual TLS"), (encrypted, "the port does not use TLS")] {
        let error = format!("{:?}", outcome.map(drop));
        assert!(error.contains("can't join"), "{error}");
        assert!(error.contains(words), "{error}");
    }
    wait_for_log(&secure, "this port requires TLS").await
}
