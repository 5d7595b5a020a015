//! `busbar-bench queue`: workers on one queue, each with its own client and one record at a time.

mod history;

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, GroupConsumer};
use clap::Args;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::load::{
    credentials::Credentials,
    options::{Output, SERVERS_DEFAULT, duration, positive_duration},
};

/// The command line of `queue`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic with the backlog
    #[arg(long, default_value = "bench")]
    topic: String,
    /// The queue's name
    #[arg(long, default_value = "bench")]
    group: String,
    /// Number of workers
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    workers: u16,
    /// The time that a worker takes for a record
    #[arg(long, default_value = "50ms", value_name = "TIME", value_parser = positive_duration)]
    work: Duration,
    /// Time at work before measuring
    #[arg(long, default_value = "2", value_name = "TIME", value_parser = duration)]
    warmup: Duration,
    /// The measured period
    #[arg(long, default_value = "10", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Do what each record says and print each delivery, until killed (for `make queue-chaos`)
    #[arg(long)]
    history: bool,
    /// Output format; json prints one object
    #[arg(short, long, default_value = "text", value_name = "FORMAT")]
    output: Output,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Debug, Serialize)]
struct Report {
    /// Records per second.
    rate: f64,
    /// The rate of workers that never wait.
    ideal_rate: f64,
}

/// Runs the workers and prints the results.
///
/// # Errors
/// No broker responds, a worker fails, or no record was processed.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let runtime = crate::runtime()?;
    let connect = |_| options.credentials.apply(Client::builder().servers(&options.server)).build();
    let clients = runtime.block_on(async { try_join_all((0..options.workers).map(connect)).await })?;
    if options.history {
        return runtime.block_on(history::run(&clients, options));
    }
    let report @ Report { rate, ideal_rate } = runtime.block_on(measure(&clients, options))?;
    crate::show(&match options.output {
        Output::Text => format!("{rate:.0} records/s: {:.1} % of {ideal_rate:.0}\n", 100.0 * rate / ideal_rate),
        Output::Json => serde_json::to_string(&report).context("write the results as JSON")? + "\n",
    })
}

async fn join(client: &Client, options: &Options) -> anyhow::Result<GroupConsumer> {
    client.group(options.group.as_str()).topics([&options.topic]).queue().build().await.context("join the queue")
}

async fn measure(clients: &[Client], options: &Options) -> anyhow::Result<Report> {
    let mut consumers = try_join_all(clients.iter().map(|client| join(client, options))).await?;
    let done = AtomicU64::new(0);
    let watch = async {
        sleep(options.warmup).await;
        let began = Instant::now();
        let before = done.load(Relaxed);
        sleep(options.duration).await;
        (done.load(Relaxed) - before) as f64 / began.elapsed().as_secs_f64()
    };
    let workers = try_join_all(consumers.iter_mut().map(|consumer| work(consumer, options.work, &done)));
    let rate = tokio::select! {
        rate = watch => rate,
        ended = workers => ended.map(|_| 0.0)?,
    };
    try_join_all(consumers.iter_mut().map(GroupConsumer::close)).await.context("confirm the acknowledgements")?;
    ensure!(rate > 0.0, "no record was processed: {} needs a backlog", options.topic);
    Ok(Report { rate, ideal_rate: f64::from(options.workers) / options.work.as_secs_f64() })
}

/// Counts only first deliveries, so that a repeated record adds nothing.
async fn work(consumer: &mut GroupConsumer, time: Duration, done: &AtomicU64) -> anyhow::Result<()> {
    while let Some(received) = consumer.next().await? {
        sleep(time).await;
        let is_first = received.attempt() == 1;
        received.ack()?;
        done.fetch_add(u64::from(is_first), Relaxed);
    }
    Ok(())
}
