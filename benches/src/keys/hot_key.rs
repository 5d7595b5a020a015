//! `busbar-bench hot-key`: several processes increment one counter with `Keys::update`.
//!
//! The tool creates the topic, and starts itself once for each process, with the same arguments. At the end the counter
//! must equal the number of calls that have succeeded.

use std::{fmt::Write as _, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Cleanup, Client, ConsumedRecord, Job, Keys, Record, TopicOptions};
use clap::Args;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::{process::Command, task::JoinSet, time::Instant};

use crate::load::{
    credentials::Credentials,
    options::{Output, SERVERS_DEFAULT, duration, positive_duration},
};

const KEY: &str = "counter";

/// The command line of `hot-key`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic to create; it must not exist, and is left behind
    #[arg(long, default_value = "bench-hot-key")]
    topic: String,
    /// Replicas of the topic
    #[arg(long, default_value_t = super::REPLICAS, value_name = "N")]
    replicas: u32,
    /// Compact the topic; otherwise the key's history grows
    #[arg(long)]
    compact: bool,
    /// Processes that compete for the key
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    processes: u32,
    /// Tasks in each process, which each make one call at a time
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    tasks: u32,
    /// Time before the measurement
    #[arg(long, default_value = "1", value_name = "TIME", value_parser = duration)]
    warmup: Duration,
    /// Measured time
    #[arg(long, default_value = "10", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Output format; json prints one object
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
    /// Be one of the processes
    #[arg(long, hide = true)]
    child: bool,
    #[command(flatten)]
    credentials: Credentials,
}

/// What one process has measured.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Figures {
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    /// Unlike the rate, the counts include the warm-up.
    succeeded: u64,
    failed: u64,
    first_error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Report {
    per_second: f64,
    counter: u64,
    processes: Vec<Figures>,
}

impl Report {
    fn text(&self) -> String {
        let mut text = format!("{:.0} updates/s; the counter is {}\n", self.per_second, self.counter);
        for (number, Figures { per_second, p50_ms, p99_ms, max_ms, failed, .. }) in (1..).zip(&self.processes) {
            let latency = format!("p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms, max {max_ms:.2} ms");
            let _ = writeln!(text, "process {number}: {per_second:.0} updates/s, {latency}, {failed} failed");
        }
        text
    }
}

/// Runs the load and prints the results.
///
/// # Errors
/// The topic can't be created, a call fails, or the counter is wrong.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let runtime = crate::runtime()?;
    if options.child {
        return crate::show(&serde_json::to_string(&runtime.block_on(compete(options))?)?);
    }

    let report = runtime.block_on(measure(options))?;
    crate::show(&match options.output {
        Output::Text => report.text(),
        Output::Json => serde_json::to_string(&report).context("write the results as JSON")? + "\n",
    })?;
    if let Some(error) = report.processes.iter().find_map(|figures| figures.first_error.as_ref()) {
        anyhow::bail!("an update has failed: {error}");
    }
    let succeeded: u64 = report.processes.iter().map(|figures| figures.succeeded).sum();
    ensure!(report.counter == succeeded, "the counter is {} after {succeeded} increments", report.counter);
    Ok(())
}

async fn connect(options: &Options) -> anyhow::Result<Client> {
    Ok(options.credentials.apply(Client::builder().servers(&options.server)).build().await?)
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let client = connect(options).await?;
    let topic = options.topic.as_str();
    let cleanup = if options.compact { Cleanup::Compact } else { Cleanup::Delete };
    let settings = TopicOptions { replicas: options.replicas, cleanup, ..TopicOptions::store() };
    client.admin().create_topic(topic, settings).await.with_context(|| format!("create topic {topic}"))?;
    let keys = client.keys(topic);
    keys.put(KEY, "0").await?;

    let processes = try_join_all((0..options.processes).map(|_| run_child())).await?;
    let last = keys.get(KEY).await?.context("the counter is absent")?;
    let per_second = processes.iter().map(|figures| figures.per_second).sum();
    Ok(Report { per_second, counter: count_in(&last)?, processes })
}

async fn run_child() -> anyhow::Result<Figures> {
    let mut command = Command::new(std::env::current_exe().context("find the path of this program")?);
    command.args(std::env::args_os().skip(1)).arg("--child").stdout(Stdio::piped()).kill_on_drop(true);
    let output = command.spawn().context("start a process")?.wait_with_output().await?;
    ensure!(output.status.success(), "a process has ended with {}", output.status);
    serde_json::from_slice(&output.stdout).context("read a process's results")
}

/// Runs the tasks of one process.
async fn compete(options: &Options) -> anyhow::Result<Figures> {
    let client = connect(options).await?;
    let from = Instant::now() + options.warmup;
    let mut tasks = JoinSet::new();
    for _ in 0..options.tasks {
        tasks.spawn(repeat(client.keys(&options.topic), from, from + options.duration));
    }

    let mut all = Figures::default();
    let mut micros = Histogram::<u64>::new(3)?;
    for (counts, latencies) in tasks.join_all().await {
        all.succeeded += counts.succeeded;
        all.failed += counts.failed;
        all.first_error = all.first_error.or(counts.first_error);
        latencies.into_iter().try_for_each(|latency| micros.record(latency))?;
    }
    let ms = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
    let per_second = micros.len() as f64 / options.duration.as_secs_f64();
    Ok(Figures { per_second, p50_ms: ms(0.5), p99_ms: ms(0.99), max_ms: ms(1.0), ..all })
}

/// Returns the counts of all calls, and the microseconds of those that have succeeded between the two times.
async fn repeat(keys: Keys, from: Instant, until: Instant) -> (Figures, Vec<u64>) {
    let mut counts = Figures::default();
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let began = Instant::now();
        if let Err(error) = keys.update(KEY).run(increment).await {
            counts.failed += 1;
            counts.first_error.get_or_insert_with(|| error.to_string());
            continue;
        }
        counts.succeeded += 1;
        if (from..until).contains(&Instant::now()) {
            latencies.push(began.elapsed().as_micros() as u64);
        }
    }
    (counts, latencies)
}

fn increment(history: &[Job]) -> anyhow::Result<[Record; 1]> {
    let last = history.last().context("the counter is absent")?;
    Ok([Record::new((count_in(last)? + 1).to_string())])
}

fn count_in(record: &ConsumedRecord) -> anyhow::Result<u64> {
    Ok(std::str::from_utf8(record.value())?.parse()?)
}
