//! Named listeners: their clients get their addresses and their certificate, also while they are added node by node.

use std::fs;

use anyhow::ensure;
use busbar_client::{Client, TopicOptions};
use busbar_kafka::messages::{DescribeClusterRequest, MetadataRequest};
use busbar_tests::{
    cli,
    kafka::KafkaClient,
    node::{free_address, free_addresses},
    process::ProcessCluster,
    secure::Credentials,
    verify::verify,
    wait::eventually,
    workload::{Load, LoadOptions, read_everything},
};

use crate::tls_support::{Ca, FUTURE, HOST, LIMIT, Pki, https_get, path_text, wait_for_log};

const TOPIC: &str = "orders";

async fn addresses(client: &Client) -> anyhow::Result<Vec<String>> {
    let nodes = client.admin().describe_cluster().await?.nodes;
    Ok(nodes.into_iter().filter_map(|state| Some(state.node?.address)).collect())
}

async fn add_listener(cluster: &mut ProcessCluster, id: u64, address: &str) -> anyhow::Result<()> {
    cluster.stop(id).await?;
    let node = cluster.node(id)?;
    let text = fs::read_to_string(node.config_file())?;
    node.configure(&format!("{text}\n[[listen.named]]\nname = 'outside'\naddress = {address:?}\n"))?;
    cluster.restart(id).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_client_waits_for_the_nodes_that_lack_its_listener() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(3).await?;
    let inside = cluster.client().await?;
    inside.admin().create_topic(TOPIC, TopicOptions { partitions: 3, ..TopicOptions::default() }).await?;
    let outside = [free_address()?, free_address()?, free_address()?];
    add_listener(&mut cluster, 1, &outside[0]).await?;
    let client = Credentials::default().connect(&outside[0]).await?;
    assert_eq!(addresses(&client).await?, [outside[0].as_str(), "", ""]);

    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    add_listener(&mut cluster, 2, &outside[1]).await?;
    add_listener(&mut cluster, 3, &outside[2]).await?;
    load.acknowledged(50, LIMIT).await?;
    eventually(LIMIT, "all nodes have reported the listener", || async {
        let found = addresses(&client).await?;
        ensure!(found == outside, "{found:?}");
        Ok(())
    })
    .await?;
    assert_eq!(addresses(&inside).await?.join(","), cluster.servers());
    let mut published = load.stop().await?;
    let read = read_everything(&client, TOPIC, &mut published).await?;
    verify(&published, &read)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_listener_has_its_own_certificate_which_is_checked_and_reloaded() -> anyhow::Result<()> {
    let pki = Pki::new()?;
    let public = Ca::new("public")?;
    let [grpc, kafka] = free_addresses()?;
    pki.write("public", public.pem())?;
    pki.write_pair("outside_", &public.issue("elsewhere.invalid", FUTURE)?)?;
    let cert = pki.path("outside_cert_file");
    let key = pki.path("outside_key_file");
    let listener = format!(
        "[[listen.named]]\nname = 'outside'\naddress = {grpc:?}\nkafka_address = {kafka:?}\n\
         cert_file = {cert:?}\nkey_file = {key:?}\n"
    );
    let mut node = pki.configure_node("node", &(listener + &pki.sections("open")))?;
    let checked = cli::run(&["check-config", "--config", path_text(&node.config_file())?]).await?;
    ensure!(checked.code != Some(0), "exit code is 0: {}", checked.stderr);
    ensure!(
        checked.stderr.contains("listen.named.outside.advertise"),
        "no \"listen.named.outside.advertise\" in: {}",
        checked.stderr
    );

    pki.write_pair("outside_", &public.issue(HOST, FUTURE)?)?;
    node.spawn()?;
    node.ready().await?;
    let trusting = Credentials { ca_file: Some(pki.path("public")), ..Credentials::default() };
    assert_eq!(addresses(&trusting.connect(&grpc).await?).await?, [grpc.as_str()]);
    assert!(trusting.connect(&node.address).await.is_err());
    assert!(pki.anonymous(&grpc).build().await.is_err());
    assert!(Credentials::default().connect(&grpc).await.is_err());
    let mut client = KafkaClient::connect_with(&kafka, &trusting).await?;
    let listed = client.call(12, MetadataRequest::default()).await?.brokers;
    assert_eq!(listed.iter().map(|it| format!("{}:{}", it.host, it.port)).collect::<Vec<_>>(), [kafka.as_str()]);
    let listed = client.call(0, DescribeClusterRequest::default()).await?.brokers;
    assert_eq!(listed.iter().map(|it| format!("{}:{}", it.host, it.port)).collect::<Vec<_>>(), [kafka.as_str()]);

    let next = Ca::new("next")?;
    pki.write_pair("outside_", &next.issue(HOST, FUTURE + 1)?)?;
    wait_for_log(&node, "reloaded the certificate files").await?;
    pki.anonymous(&grpc).tls_ca_pem(next.pem()).build().await?;
    let metrics = https_get(&node, &pki.clients, &pki.clients.issue("admin", FUTURE)?, "/metrics").await?;
    ensure!(metrics.contains("{file=\"listen.named.outside.cert_file\"} 4165516800\n"), "{metrics}");
    Ok(())
}
