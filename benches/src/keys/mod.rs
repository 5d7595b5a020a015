//! `busbar-bench keys`: gets, histories and conditional puts from tasks that each make one call at a time.
//!
//! The tool first stores `--keys` keys, and spreads the records of a few histories evenly between them. For the puts,
//! each task has keys of its own, and names the version that it wrote last.

mod busbar;
pub(crate) mod hot_key;
#[cfg(feature = "nats")]
mod nats;

use std::{fmt::Write as _, future::Future, sync::Arc, time::Duration};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::{task::JoinSet, time::Instant};

use crate::load::{
    credentials::Credentials,
    options::{Output, SERVERS_DEFAULT, TargetKind, duration, positive_duration},
};

/// The keys that have a history, and the records of each.
const HISTORIES: u64 = 500;
const HISTORY_RECORDS: u64 = 20;
const PUT_KEYS_PER_TASK: usize = 16;
const REPLICAS: u32 = 3;

/// The command line of `keys`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// The broker: busbar, or nats for JetStream's key-value store
    #[arg(long, default_value = "busbar", value_name = "BROKER", hide_possible_values = true)]
    target: TargetKind,
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic or bucket to create, with three replicas; it must not exist, and is left behind
    #[arg(long, default_value = "bench-keys")]
    topic: String,
    /// Partitions of the topic; a bucket of NATS has one stream
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// The calls to measure, one kind after another
    #[arg(long, default_value = "get,history,put", value_name = "CALL,...", value_delimiter = ',')]
    calls: Vec<Call>,
    /// Tasks that share one client; each kind of call is measured with each number
    #[arg(long, default_value = "64", value_name = "N,...", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=65_536))]
    tasks: Vec<u64>,
    /// Only store the keys, in a topic without a key index, for comparison
    #[arg(long, conflicts_with_all = ["target", "calls", "tasks"])]
    no_index: bool,
    /// Keys to store first, from which the gets choose at random
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    keys: u64,
    /// Bytes in a value
    #[arg(long, default_value_t = 200, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=1 << 19))]
    size: u32,
    /// Time before the measurement of each kind of call
    #[arg(long, default_value = "1", value_name = "TIME", value_parser = duration)]
    warmup: Duration,
    /// Measured time for each kind of call
    #[arg(long, default_value = "4", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Output format; json prints one object
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Call {
    /// Read a key's last value
    Get,
    /// Read a history of 20 records
    History,
    /// Store a value if the key has not changed
    Put,
}

/// A broker's client for keys.
trait Store: Send + Sync + 'static {
    type Version: Copy + Send;

    /// Stores a value for each key, without conditions and as fast as the client can.
    fn preload(
        &self,
        keys: impl Iterator<Item = String> + Send,
        value: &Bytes,
    ) -> impl Future<Output = anyhow::Result<()>>;

    /// Fails unless the key is at `version`, where `None` is absent.
    fn put_if(
        &self,
        key: String,
        value: Bytes,
        version: Option<Self::Version>,
    ) -> impl Future<Output = anyhow::Result<Self::Version>> + Send;

    /// Returns whether the key has a value.
    fn get(&self, key: String) -> impl Future<Output = anyhow::Result<bool>> + Send;

    /// Returns the number of the key's records.
    fn history(&self, key: String) -> impl Future<Output = anyhow::Result<u64>> + Send;
}

#[derive(Debug, Serialize)]
struct Report {
    preloaded_per_second: f64,
    calls: Vec<Figures>,
}

#[derive(Debug, Serialize)]
struct Figures {
    call: Call,
    tasks: u64,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
}

impl Report {
    fn text(&self) -> String {
        let mut text = format!("preload: {:.0} records/s\n", self.preloaded_per_second);
        for Figures { call, tasks, per_second, p50_ms, p99_ms } in &self.calls {
            let name = format!("{call:?}").to_lowercase();
            let latency = format!("p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms");
            let _ = writeln!(text, "{name}, {tasks} at a time: {per_second:.0} calls/s, {latency}");
        }
        text
    }
}

/// Runs the load and prints the results.
///
/// # Errors
/// The topic can't be created, a call fails, or a measured read lacks a record.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let report = crate::runtime()?.block_on(async {
        match options.target {
            TargetKind::Busbar => measure(busbar::Busbar::create(options).await?, options).await,
            #[cfg(feature = "nats")]
            TargetKind::Nats => measure(nats::create(options).await?, options).await,
            #[cfg(not(feature = "nats"))]
            TargetKind::Nats => bail!("--target nats is not compiled in: build with --features nats"),
            TargetKind::Kafka => bail!("Kafka has no reads by key: choose --target busbar or nats"),
        }
    })?;
    crate::show(&match options.output {
        Output::Text => report.text(),
        Output::Json => serde_json::to_string(&report).context("write the results as JSON")? + "\n",
    })
}

fn plain_key(number: u64) -> String {
    format!("key.{number}")
}

fn history_key(number: u64) -> String {
    format!("history.{number}")
}

/// The keys of the records to store first. Each round adds one record to each history, so no history is in one batch.
fn preloaded_keys(keys: u64, histories: u64) -> impl Iterator<Item = String> + Send {
    (0..HISTORY_RECORDS).flat_map(move |round| {
        let share = keys * round / HISTORY_RECORDS..keys * (round + 1) / HISTORY_RECORDS;
        share.map(plain_key).chain((0..histories).map(history_key))
    })
}

async fn measure<S: Store>(store: S, options: &Options) -> anyhow::Result<Report> {
    let value = Bytes::from(vec![b'v'; options.size as usize]);
    let histories = if options.calls.contains(&Call::History) { HISTORIES } else { 0 };
    let began = Instant::now();
    store.preload(preloaded_keys(options.keys, histories), &value).await.context("store the keys")?;
    let preloaded = options.keys + histories * HISTORY_RECORDS;
    let mut report =
        Report { preloaded_per_second: preloaded as f64 / began.elapsed().as_secs_f64(), calls: Vec::new() };

    if options.no_index {
        return Ok(report);
    }

    let store = Arc::new(store);
    let phases = options.calls.iter().flat_map(|&call| options.tasks.iter().map(move |&count| (call, count)));
    for (phase, (call, count)) in phases.enumerate() {
        let from = Instant::now() + options.warmup;
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let task = Task { store: store.clone(), phase, number, keys: options.keys, value: value.clone() };
            tasks.spawn(task.repeat(call, from, from + options.duration));
        }
        let mut micros = Histogram::<u64>::new(3)?;
        while let Some(latencies) = tasks.join_next().await {
            for latency in latencies?? {
                micros.record(latency.into())?;
            }
        }
        ensure!(!micros.is_empty(), "no call has ended in the measured time: raise --duration");
        let ms = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
        let per_second = micros.len() as f64 / options.duration.as_secs_f64();
        report.calls.push(Figures { call, tasks: count, per_second, p50_ms: ms(0.5), p99_ms: ms(0.99) });
    }
    Ok(report)
}

struct Task<S> {
    store: Arc<S>,
    /// The number of the measurement, each of which puts other keys.
    phase: usize,
    number: u64,
    keys: u64,
    value: Bytes,
}

impl<S: Store> Task<S> {
    /// Returns the microseconds of the calls that have ended between the two times.
    async fn repeat(self, call: Call, from: Instant, until: Instant) -> anyhow::Result<Vec<u32>> {
        let mut versions = [None; PUT_KEYS_PER_TASK];
        let mut latencies = Vec::new();
        for turn in 0_usize.. {
            let random = scatter(self.number << 40 | turn as u64);
            let began = Instant::now();
            let is_complete = match call {
                Call::Get => self.store.get(plain_key(random % self.keys)).await?,
                Call::History => self.store.history(history_key(random % HISTORIES)).await? == HISTORY_RECORDS,
                Call::Put => {
                    let slot = turn % PUT_KEYS_PER_TASK;
                    let key = format!("put.{}.{}.{slot}", self.phase, self.number);
                    versions[slot] = Some(self.store.put_if(key, self.value.clone(), versions[slot]).await?);
                    true
                }
            };
            let ended = Instant::now();
            if ended >= until {
                break;
            }
            // The replicas of NATS answer reads, and may still lack the preloaded records during the warm-up.
            if began >= from {
                ensure!(is_complete, "a read lacks a record that was acknowledged");
            }
            if ended >= from {
                latencies.push(u32::try_from((ended - began).as_micros()).unwrap_or(u32::MAX));
            }
        }
        Ok(latencies)
    }
}

/// Maps consecutive numbers to ones that look random.
pub(crate) fn scatter(number: u64) -> u64 {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_preloaded_once_and_each_history_in_full() {
        for keys in [1, 19, 101] {
            let all: Vec<String> = preloaded_keys(keys, 2).collect();
            let plain: Vec<String> = all.iter().filter(|key| key.starts_with("key.")).cloned().collect();
            assert_eq!(plain, (0..keys).map(plain_key).collect::<Vec<_>>());
            assert_eq!(all.iter().filter(|key| **key == history_key(1)).count() as u64, HISTORY_RECORDS);
        }
    }
}
