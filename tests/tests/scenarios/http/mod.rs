//! The HTTP API's records, groups and identities, with curl and with Python's tools.

mod access;
mod batches;
mod bundle;
mod generated;
mod groups;
mod limits;
mod nginx;
mod outage;
mod python;
mod queues;
mod records;
mod refusals;
mod renewal;
mod revocation;

use std::time::Duration;

use busbar_client::{Client, TopicOptions};
use busbar_tests::{curl::Curl, process::ProcessCluster, secure::Credentials, wait::eventually};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

const LIMIT: Duration = Duration::from_secs(60);
const RECORDS: &str = "/v1/topics/t/records";
const JSON_LINES: &str = "Content-Type: application/x-ndjson";

/// Creates the topic `t`, and waits until every node's API serves the administrator.
async fn prepare(cluster: &ProcessCluster, partitions: u32) -> anyhow::Result<(Client, Vec<Curl>)> {
    let client = cluster.client().await?;
    let nodes = curls(cluster, &cluster.admin())?;
    let options = TopicOptions { partitions, replicas: nodes.len() as u32, ..TopicOptions::default() };
    client.admin().create_topic("t", options).await?;
    for node in &nodes {
        eventually(LIMIT, "the API is served", || async { node.get(RECORDS, &[]).await?.lines() }).await?;
    }
    Ok((client, nodes))
}

fn curls(cluster: &ProcessCluster, credentials: &Credentials) -> anyhow::Result<Vec<Curl>> {
    cluster.ids().into_iter().map(|id| Curl::new(cluster.node(id)?, credentials)).collect()
}

/// Sends a request to an open cluster, and leaves the response unread. With HTTP/1.0, its body is not chunked.
async fn send(node: &Curl, line: &str, body: &str) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(node.origin.trim_start_matches("http://")).await?;
    stream.write_all(format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    Ok(stream)
}

/// JSON lines whose values and keys are these numbers.
fn numbered(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| format!("{}\n", json!({"key": number.to_string(), "value": number.to_string()}))).collect()
}

/// The values of records from [`numbered`], sorted.
fn numbers<'a>(records: impl IntoIterator<Item = &'a Value>) -> Vec<u32> {
    let number = |record: &Value| record["value"].as_str().and_then(|value| value.parse().ok()).unwrap_or(u32::MAX);
    let mut numbers: Vec<_> = records.into_iter().map(number).collect();
    numbers.sort_unstable();
    numbers
}
