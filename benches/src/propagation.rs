//! `busbar-bench propagation`: measures how long running clients take to have a changed policy.
//!
//! Each client has its own connections and a producer. A sample is the time from just before the change is sent until
//! one client's task sees it, so it includes the validation and the catalog's commit.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, ClientError, Producer, RunningPolicies, TopicOptions};
use futures::future::try_join_all;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde::Serialize;
use tokio::time::timeout;

use crate::{load::options::Output, overload::cluster::LocalCluster};

const TOPIC: &str = "propagation";
/// The p99 that Busbar promises.
const TARGET: Duration = Duration::from_secs(1);
/// A client that takes this long fails the run.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);

/// Starts its own local cluster with the `busbar` binary next to this program.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of clients
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=2_000))]
    clients: u16,
    /// Number of changes, one after the other
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    changes: u16,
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
    clients: u16,
    changes: u16,
    nodes: u16,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

/// Measures, and prints the result.
///
/// # Errors
/// The cluster does not start, a client misses a change, or the p99 is above the target.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("raise the limit of open files")?;
    let mut samples = crate::runtime()?.block_on(async {
        let cluster = LocalCluster::start(options.nodes, options.base_port).await?;
        let samples = measure(&cluster, options).await;
        cluster.stop().await?;
        samples
    })?;
    samples.sort();
    let percentile = |percent: usize| samples[(samples.len() * percent).div_ceil(100) - 1];
    let [p50_ms, p99_ms, max_ms] = [50, 99, 100].map(|percent| percentile(percent).as_secs_f64() * 1000.0);
    let &Options { clients, changes, nodes, .. } = options;
    crate::show(&match options.output {
        Output::Json => serde_json::to_string(&Report { clients, changes, nodes, p50_ms, p99_ms, max_ms })? + "\n",
        Output::Text => format!(
            "{clients} clients, {changes} changes, {nodes} nodes\n\
             from apply until a client has the change: p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms, max {max_ms:.1} ms\n"
        ),
    })?;
    ensure!(percentile(99) <= TARGET, "the p99 is above {TARGET:?}");
    Ok(())
}

/// One sample for each client and change.
async fn measure(cluster: &LocalCluster, options: &Options) -> anyhow::Result<Vec<Duration>> {
    let admin = connect(&cluster.servers()).await?.admin();
    admin
        .create_topic(TOPIC, TopicOptions { replicas: options.nodes.min(3).into(), ..TopicOptions::default() })
        .await?;
    let addresses: Vec<&str> = cluster.addresses().collect();
    let mut clients: Vec<(Producer, RunningPolicies)> = Vec::new();
    for address in addresses.iter().cycle().take(options.clients.into()) {
        let client = connect(address).await?;
        clients.push((client.producer(TOPIC).build().await?, client.policies().await?));
    }
    let mut samples = Vec::new();
    for version in 1..=u64::from(options.changes) {
        let arrivals = clients.iter().map(|(_, running)| tokio::spawn(arrival(running.clone(), version)));
        let arrivals = try_join_all(arrivals.collect::<Vec<_>>());
        let document = format!("{{name: bench, topics: [{TOPIC}], timeouts: {{delivery: {}s}}}}", 30 + version);
        let sent = Instant::now();
        admin.policies().apply(document).await?;
        let arrivals = timeout(CHANGE_LIMIT, arrivals).await.context("a client has missed a change")??;
        samples.extend(arrivals.into_iter().map(|arrived| arrived - sent));
    }
    Ok(samples)
}

/// The cluster is open, whatever credentials the user has for another.
async fn connect(servers: &str) -> Result<Client, ClientError> {
    Client::builder().servers(servers).without_environment().build().await
}

/// When the client has this version.
async fn arrival(mut running: RunningPolicies, version: u64) -> Instant {
    while !running.current().policies().iter().any(|active| active.id.version >= version) {
        running.changed().await;
    }
    Instant::now()
}
