//! Rate limits, and the budget for responses.

use std::time::{Duration, Instant};

use anyhow::ensure;
use busbar_client::TopicOptions;
use busbar_tests::{http::HTTP_PORT, process::ProcessCluster, wait::within};
use serde_json::Value;
use tokio::{io::AsyncReadExt as _, net::TcpStream};

use super::{JSON_LINES, LIMIT, RECORDS, numbered, prepare, send};

/// Reads a response's head, and the first byte of its body.
async fn first_byte(response: &mut TcpStream) -> anyhow::Result<u8> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(response.read_u8().await?);
    }
    Ok(response.read_u8().await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn stalled_readers_of_large_records_delay_only_other_large_records() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    // Each has 6 MB as JSON, and a stalled reader holds three.
    let large = "\u{1}".repeat(1_000_000);
    for _ in 0..5 {
        nodes[0].post(RECORDS, &[], &large).await?.json()?;
    }
    let mut stalled = Vec::new();
    let mut waiting = loop {
        let mut response = send(&nodes[0], &format!("GET {RECORDS}"), "").await?;
        // An idle stream sends spaces.
        if within(LIMIT, "a body", first_byte(&mut response)).await? == b' ' {
            break response;
        }
        stalled.push(response);
        ensure!(stalled.len() < 30, "the node holds more than 500 MB for stalled readers");
    };
    client.admin().create_topic("small", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    nodes[0].post("/v1/topics/small/records", &[JSON_LINES], numbered(0..1000)).await?.json()?;
    assert_eq!(nodes[0].get("/v1/topics/small/records", &[]).await?.lines()?.len(), 1000);

    drop(stalled);
    let mut body = String::new();
    within(LIMIT, "the waiting read ends", async { Ok(waiting.read_to_string(&mut body).await?) }).await?;
    let records = body.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    assert_eq!(records.iter().map(|record| &record["offset"]).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
    ensure!(records.iter().all(|record| record["value"] == large));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn rate_limits_delay_posts_with_and_without_a_key_and_reads() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    let limits = "{publish_records_per_second: 100, consume_records_per_second: 200}";
    client.admin().policies().apply(format!("{{name: cap, topics: [t], rate_limit: {limits}}}")).await?;
    // Each request is worth at least 1.5 s of its limit. A slow machine only adds to that.
    let is_delayed = |started: Instant| started.elapsed() >= Duration::from_secs(1);
    for headers in [&[JSON_LINES][..], &[JSON_LINES, "Idempotency-Key: k"]] {
        let started = Instant::now();
        nodes[0].post(RECORDS, headers, numbered(0..150)).await?.json()?;
        ensure!(is_delayed(started), "{headers:?}");
    }
    let started = Instant::now();
    ensure!(nodes[0].get(RECORDS, &[]).await?.lines()?.len() == 300);
    ensure!(is_delayed(started));
    cluster.finish().await
}
