//! `busbar-bench http`: compares publishing over HTTP with the Rust client.
//!
//! Both are used the same way: each of a number of workers publishes one record, waits for its acknowledgement, and
//! publishes the next. The HTTP workers have a connection each, spread over the nodes. The client's workers share one
//! producer, as the tasks of an application do. The two take turns, so that a change of the machine's speed hits both.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Producer, Record, TopicOptions};
use bytes::Bytes;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use crate::{load::options::Output, overload::cluster::LocalCluster};

const TOPIC: &str = "http";
/// The share of the client's rate that Busbar promises.
const TARGET: f64 = 0.5;
const WARM_UP: Duration = Duration::from_secs(1);

/// Starts its own local cluster with the `busbar` binary next to this program.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of workers
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=900))]
    connections: u16,
    /// Size of a record
    #[arg(long, default_value_t = 1024, value_name = "BYTES")]
    record_bytes: usize,
    /// Number of partitions
    #[arg(long, default_value_t = 1, value_name = "N")]
    partitions: u32,
    /// Number of turns for each side
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Length of a turn
    #[arg(long, default_value = "5s", value_name = "DURATION", value_parser = humantime::parse_duration)]
    turn: Duration,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// First port of the cluster
    #[arg(long, default_value_t = 7_700, value_name = "PORT")]
    base_port: u16,
    /// Output format
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    connections: u16,
    record_bytes: usize,
    client_per_second: f64,
    http_per_second: f64,
    ratio: f64,
}

enum Worker {
    Client(Producer, Bytes),
    /// A connection and its whole request.
    Http(BufReader<TcpStream>, Vec<u8>),
}

/// Measures, and prints the result.
///
/// # Errors
/// The cluster does not start, a publish fails, or the ratio is below the target.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let [client_per_second, http_per_second] = crate::runtime()?.block_on(async {
        let cluster = LocalCluster::start(options.nodes, options.base_port).await?;
        let rates = measure(&cluster, options).await;
        cluster.stop().await?;
        rates
    })?;
    let &Options { connections, record_bytes, .. } = options;
    let ratio = http_per_second / client_per_second;
    let report = Report { connections, record_bytes, client_per_second, http_per_second, ratio };
    crate::show(&match options.output {
        Output::Json => serde_json::to_string(&report)? + "\n",
        Output::Text => format!(
            "{connections} workers, single records of {record_bytes} bytes\n\
             Rust client {client_per_second:.0}/s, HTTP {http_per_second:.0}/s, ratio {ratio:.2}\n"
        ),
    })?;
    ensure!(ratio >= TARGET, "the ratio is below {TARGET}");
    Ok(())
}

/// The records per second of the client, and over HTTP.
async fn measure(cluster: &LocalCluster, options: &Options) -> anyhow::Result<[f64; 2]> {
    let client = Client::builder().servers(cluster.servers()).without_environment().build().await?;
    let partitions = options.partitions;
    let replicas = options.nodes.min(3).into();
    client.admin().create_topic(TOPIC, TopicOptions { partitions, replicas, ..TopicOptions::default() }).await?;
    let producer = client.producer(TOPIC).build().await?;
    let value = Bytes::from(vec![b'x'; options.record_bytes]);
    let mut measured = [(0, Duration::ZERO); 2];
    let mut published = 0;
    for round in 0..=options.rounds {
        for (is_http, (count, took)) in [false, true].into_iter().zip(&mut measured) {
            let mut workers = Vec::new();
            for address in cluster.http_addresses().cycle().take(options.connections.into()) {
                workers.push(if is_http {
                    Worker::connect(address, &value).await?
                } else {
                    Worker::Client(producer.clone(), value.clone())
                });
            }
            let started = Instant::now();
            let end = started + if round == 0 { WARM_UP } else { options.turn };
            let counts = try_join_all(workers.into_iter().map(|worker| tokio::spawn(worker.run(end)))).await?;
            let sum = counts.into_iter().sum::<anyhow::Result<u64>>()?;
            published += sum;
            if round > 0 {
                *count += sum;
                *took += started.elapsed();
            }
        }
    }
    let stored: u64 = client.admin().describe_topic(TOPIC).await?.partitions.iter().map(|it| it.high_watermark).sum();
    ensure!(stored == published, "{published} records were acknowledged, and {stored} are stored");
    Ok(measured.map(|(count, took)| count as f64 / took.as_secs_f64()))
}

impl Worker {
    async fn connect(address: &str, value: &[u8]) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let length = value.len();
        let head =
            format!("POST /v1/topics/{TOPIC}/records HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n");
        Ok(Self::Http(BufReader::new(stream), [head.as_bytes(), value].concat()))
    }

    /// Returns the number of acknowledged records.
    async fn run(mut self, end: Instant) -> anyhow::Result<u64> {
        let mut count = 0;
        let mut response = String::new();
        while Instant::now() < end {
            match &mut self {
                Self::Client(producer, value) => drop(producer.send(Record::new(value.clone())).await?.await?),
                Self::Http(stream, request) => {
                    stream.write_all(request).await?;
                    read_response(stream, &mut response).await?;
                }
            }
            count += 1;
        }
        Ok(count)
    }
}

async fn read_response(stream: &mut BufReader<TcpStream>, text: &mut String) -> anyhow::Result<()> {
    text.clear();
    while !text.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(text).await? > 0, "the node closed the connection");
    }
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no content-length")?;
    let length = length.parse()?;
    stream.take(length).read_to_string(text).await?;
    ensure!(text.starts_with("HTTP/1.1 200 "), "{text}");
    Ok(())
}
