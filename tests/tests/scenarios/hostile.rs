//! Misbehaving clients: the node's memory and log stay small, and other clients are still served.

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Record, TopicOptions};
use busbar_peer::{self as peer, peer_client::PeerClient};
use busbar_proto::v1::{subscribe_request, subscribe_request::open::From};
use busbar_tests::{
    hostile::{IdleHandshake, StalledSubscriber, connect_idle, never_finish},
    process::ProcessCluster,
    wire,
};
use futures::{StreamExt as _, future::try_join_all, stream};

const TOPIC: &str = "orders";
const MIB: u64 = 1 << 20;

async fn single_node(settings: &[(&str, &str)]) -> anyhow::Result<(ProcessCluster, Client, String)> {
    let cluster = ProcessCluster::start_with(1, settings).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let address = cluster.node(1)?.address.clone();
    Ok((cluster, client, address))
}

/// Publishes records of 100,000 bytes.
async fn fill(client: &Client, records: u64) -> anyhow::Result<()> {
    let producer = client.producer(TOPIC).build().await?;
    let mut deliveries = Vec::new();
    for _ in 0..records {
        deliveries.push(producer.send(Record::new(vec![b'x'; 100_000])).await?);
    }
    try_join_all(deliveries).await?;
    Ok(())
}

fn lines(log: &str, word: &str) -> usize {
    log.lines().filter(|line| line.contains(word)).count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn stalled_subscribers_stay_within_the_memory_limit() -> anyhow::Result<()> {
    const SUBSCRIBERS: usize = 200;
    let (cluster, client, address) = single_node(&[("limits.untaken_bytes", "32MiB")]).await?;
    fill(&client, 1_000).await?;
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    let open = |offset| subscribe_request::Open {
        topic_id: topic_id.clone(),
        from: Some(From::Offset(offset)),
        credit: 1 << 40,
        ..Default::default()
    };
    let before = cluster.node(1)?.resident_bytes()?;
    // Each starts at a different offset, so that they cannot share read buffers.
    let subscribe = |number| StalledSubscriber::subscribe(&address, open(number as u64 * 4));
    let subscribers: Vec<_> = stream::iter(0..SUBSCRIBERS).map(subscribe).buffer_unordered(20).collect().await;
    let subscribers: Vec<StalledSubscriber> = subscribers.into_iter().collect::<anyhow::Result<_>>()?;
    let mut consumer = client.consumer(TOPIC).build().await?;
    for offset in 0..1_000 {
        assert_eq!(consumer.next().await?.context("the consumer was closed")?.offset(), offset);
    }
    let grown = cluster.node(1)?.resident_bytes()?.saturating_sub(before);
    eprintln!("{SUBSCRIBERS} stalled subscribers: the node grew by {} MiB", grown / MIB);
    // Without the limit, each could hold several MiB.
    ensure!(grown < 224 * MIB, "the node grew by {} MiB", grown / MIB);
    drop(subscribers);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn unfinished_requests_stay_within_the_memory_limit() -> anyhow::Result<()> {
    let (cluster, client, address) = single_node(&[("limits.unfinished_bytes", "16MiB")]).await?;
    let producer = client.producer(TOPIC).build().await?;
    assert_eq!(producer.send(Record::new("before")).await?.await?.offset, 0);
    let before = cluster.node(1)?.resident_bytes()?;
    for round in 0..3 {
        let took = never_finish(&address, "/busbar.v1.Broker/Publish", 40, 8 << 20).await?;
        let grown = cluster.node(1)?.resident_bytes()?.saturating_sub(before);
        eprintln!("round {round}: it took {} MiB and grew by {} MiB", took as u64 / MIB, grown / MIB);
        ensure!(grown < 160 * MIB, "the node grew by {} MiB", grown / MIB);
        assert_eq!(producer.send(Record::new("meanwhile")).await?.await?.offset, round + 1);
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_partial_preface_times_out() -> anyhow::Result<()> {
    let (cluster, _client, address) = single_node(&[]).await?;
    let peer_address = cluster.node(1)?.peer_address.clone();
    let half = |address, preface: &'static [u8]| wire::send_raw(address, preface);
    tokio::try_join!(
        half(&address, b"PRI * HTTP/2.0\r\n\r\n"),
        half(&address, b"P"),
        half(&peer_address, b"PRI * HTTP/2.0\r\n\r\n"),
        half(&peer_address, b"BUSBAR"),
        half(&peer_address, b"BUSBAR/2\x00\x00"),
    )?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_connection_flood_neither_blocks_clients_nor_floods_the_log() -> anyhow::Result<()> {
    let (cluster, client, address) = single_node(&[("limits.connections_max", "64")]).await?;
    let producer = client.producer(TOPIC).build().await?;
    assert_eq!(producer.send(Record::new("before")).await?.await?.offset, 0);
    let started = std::time::Instant::now();
    let mut flood = Vec::new();
    for how in IdleHandshake::ALL.iter().cycle().take(1_000) {
        // The node may already have closed the connection.
        flood.extend(connect_idle(&address, *how).await);
    }
    let late = cluster.client().await?;
    let late = late.producer(TOPIC).build().await?;
    assert_eq!(late.send(Record::new("late")).await?.await?.offset, 1);
    assert_eq!(producer.send(Record::new("after")).await?.await?.offset, 2);
    drop(flood);
    let log = cluster.node(1)?.log();
    let logged = lines(&log, "closing");
    // The log is rate-limited, so a slow run may have more lines. It has none if evictions always made room in time.
    let lines_max = 10 + started.elapsed().as_secs() as usize;
    ensure!(logged < lines_max, "{logged} lines about closed connections");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn peer_rpcs_reject_nodes_of_other_clusters() -> anyhow::Result<()> {
    let (cluster, client, _) = single_node(&[]).await?;
    let address = format!("http://{}", cluster.node(1)?.peer_address);
    let mut stranger = PeerClient::connect(address).await?;
    let hello = |cluster: &str, incarnation: &str| {
        let cluster = cluster.to_owned();
        let incarnation = incarnation.to_owned();
        Some(peer::Hello { cluster, incarnation, node: 9, protocol: 2, boot: 1, ..Default::default() })
    };
    for hello in [None, hello("another", ""), hello("test", "another of the same name")] {
        let checkpoint = peer::FetchCheckpointRequest { hello: hello.clone(), ..Default::default() };
        let entries = peer::FetchEntriesRequest { hello: hello.clone(), to_index: 9, ..Default::default() };
        let command = peer::ForwardCommandRequest { hello: hello.clone(), command: vec![0; 3].into() };
        let codes = [
            stranger.fetch_checkpoint_chunks(checkpoint.clone()).await.map(drop).map_err(|status| status.code()),
            stranger.fetch_checkpoint(checkpoint).await.map(drop).map_err(|status| status.code()),
            stranger.fetch_entries(entries).await.map(drop).map_err(|status| status.code()),
            stranger.forward_command(command).await.map(drop).map_err(|status| status.code()),
        ];
        let want = if hello.is_none() { tonic::Code::InvalidArgument } else { tonic::Code::PermissionDenied };
        assert_eq!(codes, [Err(want); 4], "{hello:?}");
    }
    client.admin().list_topics().await?;
    cluster.finish().await
}
