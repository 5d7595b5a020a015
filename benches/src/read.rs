//! `busbar-bench read`: reads a backlog from its start, and measures the rate and the lag behind the producers.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Consumer};
use clap::Args;
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::load::{
    credentials::Credentials,
    options::{Output, SERVERS_DEFAULT, positive_duration},
};

/// The command line of `read`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic to read; it must not be compacted
    #[arg(long, default_value = "bench")]
    topic: String,
    /// Only this partition [default: all]
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Maximum time; the command ends earlier once it has read as many records as were stored at its start
    #[arg(long, default_value = "60", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Output format; json prints one object
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    records: u64,
    /// Bytes of values.
    bytes: u64,
    seconds: f64,
    /// Records that were stored and not read, at the start.
    lag_before: u64,
    /// The same at the end.
    lag_after: u64,
}

impl Report {
    fn text(&self) -> String {
        let Self { records, bytes, seconds, lag_before, lag_after } = self;
        let rate = *records as f64 / seconds;
        let megabytes = *bytes as f64 / seconds / 1e6;
        format!(
            "read {records} records in {seconds:.1} s: {rate:.0} records/s, {megabytes:.1} MB/s; \
             lag {lag_before} records before, {lag_after} after\n"
        )
    }
}

/// Reads the backlog and prints the results.
///
/// # Errors
/// No broker responds, the topic or partition does not exist, or the subscription fails.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let report = crate::runtime()?.block_on(measure(options))?;
    crate::show(&match options.output {
        Output::Text => report.text(),
        Output::Json => serde_json::to_string(&report).context("write the results as JSON")? + "\n",
    })
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let client = options.credentials.apply(Client::builder().servers(&options.server)).build().await?;
    let mut report = Report { lag_before: stored(&client, options).await?, ..Report::default() };
    let mut builder = client.consumer(&options.topic);
    if let Some(partition) = options.partition {
        builder = builder.partitions([partition]);
    }
    let began = Instant::now();
    let mut consumer = builder.build().await?;
    timeout(options.duration, read(&mut consumer, &mut report)).await.unwrap_or(Ok(()))?;
    report.seconds = began.elapsed().as_secs_f64();
    report.lag_after = stored(&client, options).await?.saturating_sub(report.records);
    Ok(report)
}

async fn read(consumer: &mut Consumer, report: &mut Report) -> anyhow::Result<()> {
    while report.records < report.lag_before {
        let record = consumer.next().await?.context("the subscription ended; was the topic deleted?")?;
        report.records += 1;
        report.bytes += record.value().len() as u64;
    }
    Ok(())
}

/// The number of records in the partitions to read.
async fn stored(client: &Client, options: &Options) -> anyhow::Result<u64> {
    let topic = &options.topic;
    let described = client.admin().describe_topic(topic).await.with_context(|| format!("describe topic {topic}"))?;
    let mut partitions = described.partitions;
    if let Some(wanted) = options.partition {
        partitions.retain(|state| state.partition == wanted);
        ensure!(!partitions.is_empty(), "topic {topic} has no partition {wanted}");
    }
    Ok(partitions.iter().map(|state| state.high_watermark.saturating_sub(state.log_start)).sum())
}
