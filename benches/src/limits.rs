//! `busbar-bench limits`: measures how closely a rate limit is kept, and what it costs everyone else.
//!
//! In each phase the principal `shop` publishes all that it can under a limit, while the principal `bank` publishes 200
//! records a second to the same topic. The first phase has only `bank`, whose p99 is the baseline.

use std::{
    convert::Infallible,
    fmt::Write as _,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use busbar_client::{Client, Producer, TopicOptions};
use busbar_tests::{flood, topic, wire};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::{load::options::Output, overload::cluster::LocalCluster};

const NODES: u16 = 3;
const WARM_UP: Duration = Duration::from_secs(1);
/// The pause between two records of the other principal.
const OTHER_INTERVAL: Duration = Duration::from_millis(5);
const DEVIATION_PERCENT_MAX: f64 = 5.0;
const SLOWDOWN_MAX: f64 = 2.0;

/// Measures a rate limit. Starts its own local cluster with the `busbar` binary next to this program.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Measured time of each phase, such as 10s
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// The limit, in records per second
    #[arg(long, default_value_t = 1_000, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Number of clients in the phases with many
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=500))]
    clients: u32,
    /// First port of the cluster
    #[arg(long, default_value_t = 7_700, value_name = "PORT")]
    base_port: u16,
    /// Output format; json prints one object on stdout and progress on stderr
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: Output,
}

#[derive(Serialize)]
pub(crate) struct Report {
    limit: u32,
    other_p99_alone_ms: f64,
    phases: Vec<Phase>,
}

#[derive(Serialize)]
struct Phase {
    clients: u32,
    ignore_policy: bool,
    records_per_second: f64,
    deviation_percent: f64,
    other_p99_ms: f64,
}

impl Report {
    pub(crate) fn text(&self) -> String {
        let Self { limit, other_p99_alone_ms: alone, phases } = self;
        let mut text = format!("limit {limit} records/s; the other principal's p99 alone: {alone:.2} ms\n");
        for Phase { clients, ignore_policy, records_per_second: rate, deviation_percent, other_p99_ms } in phases {
            let kind = if *ignore_policy { "ignoring it" } else { "following it" };
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "{clients:>3} {kind:<12} {rate:>9.1} records/s ({deviation_percent:+.1} %, target ±{DEVIATION_PERCENT_MAX}); \
                 other p99 {other_p99_ms:.2} ms ({:.2} times, target {SLOWDOWN_MAX})",
                other_p99_ms / alone
            );
        }
        text
    }
}

/// Runs all phases on a new local cluster. `print` receives a line before each.
///
/// # Errors
/// The cluster does not start, or a record fails.
pub(crate) async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Report> {
    let cluster = LocalCluster::start(NODES, options.base_port).await?;
    let report = run_phases(&cluster, options, print).await;
    cluster.stop().await?;
    report
}

async fn run_phases(
    cluster: &LocalCluster,
    options: &Options,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<Report> {
    let limit = options.limit;
    let admin = Client::connect(cluster.servers()).await?;
    let shop = admin.admin().users().create("shop").await?.token;
    let bank = admin.admin().users().create("bank").await?.token;
    admin.admin().create_topic("orders", TopicOptions { partitions: NODES.into(), ..TopicOptions::default() }).await?;
    let policy = format!("name: shop\nprincipals: [shop]\nrate_limit: {{publish_records_per_second: {limit}}}");
    admin.admin().policies().apply(policy).await?;
    let other = producer(cluster, &bank).await?;
    print("the other principal alone");
    let (_, other_p99_alone_ms) = measure(&admin, &other, options.duration).await?;
    let mut phases = Vec::new();
    for (clients, ignore_policy) in [(1, false), (options.clients, false), (1, true), (options.clients, true)] {
        print(&format!("{clients} that {} the limit", if ignore_policy { "ignore" } else { "follow" }));
        let mut floods = start_floods(cluster, &admin, &shop, clients, ignore_policy).await?;
        let (records_per_second, other_p99_ms) = measure(&admin, &other, options.duration).await?;
        if let Some(ended) = floods.try_join_next() {
            let Err(error) = ended?;
            return Err(error.context("a limited publisher failed"));
        }
        let deviation_percent = (records_per_second / f64::from(limit) - 1.0) * 100.0;
        phases.push(Phase { clients, ignore_policy, records_per_second, deviation_percent, other_p99_ms });
    }
    Ok(Report { limit, other_p99_alone_ms, phases })
}

async fn producer(cluster: &LocalCluster, token: &str) -> anyhow::Result<Producer> {
    let client = Client::builder().servers(cluster.servers()).token(token).build().await?;
    Ok(client.producer("orders").build().await?)
}

async fn start_floods(
    cluster: &LocalCluster,
    admin: &Client,
    token: &str,
    clients: u32,
    ignore_policy: bool,
) -> anyhow::Result<JoinSet<anyhow::Result<Infallible>>> {
    let mut floods = JoinSet::new();
    let id = wire::topic_id(admin, "orders").await?;
    let partitions = admin.admin().describe_topic("orders").await?.partitions;
    for state in partitions.iter().cycle().take(clients as usize) {
        if ignore_policy {
            // `dev up` numbers its nodes from 1.
            let leader = (1..).zip(cluster.addresses()).find(|(node, _)| *node == state.leader);
            let (_, address) = leader.context("a partition has no leader")?;
            floods.spawn(flood::ignoring_policies(address.to_owned(), id.clone(), state.partition, Some(token.into())));
        } else {
            floods.spawn(flood::with_producer(producer(cluster, token).await?));
        }
    }
    Ok(floods)
}

/// Returns the records per second that the limited principal has stored, and the other's p99 in milliseconds.
async fn measure(admin: &Client, other: &Producer, duration: Duration) -> anyhow::Result<(f64, f64)> {
    latencies(other, WARM_UP).await?;
    let stored = || topic::stored(admin, "orders");
    let before = stored().await?;
    let start = Instant::now();
    let mut latencies = latencies(other, duration).await?;
    let limited = (stored().await? - before).saturating_sub(latencies.len() as u64);
    let rate = limited as f64 / start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let Some(p99) = latencies.get(latencies.len() * 99 / 100) else { bail!("--duration is too short") };
    Ok((rate, p99.as_secs_f64() * 1e3))
}

/// Publishes at a constant rate, and returns the time that each record took.
async fn latencies(producer: &Producer, duration: Duration) -> anyhow::Result<Vec<Duration>> {
    let mut ticks = tokio::time::interval(OTHER_INTERVAL);
    let mut records = JoinSet::new();
    for _ in 0..duration.as_millis() / OTHER_INTERVAL.as_millis() {
        ticks.tick().await;
        let start = Instant::now();
        let delivery = producer.send(flood::VALUE).await?;
        records.spawn(async move { delivery.await.map(|_| start.elapsed()) });
    }
    Ok(records.join_all().await.into_iter().collect::<Result<_, _>>()?)
}
