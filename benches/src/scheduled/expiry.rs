//! `busbar-bench expiry`: puts keys that all expire at one time, and measures how late their tombstones are read.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use busbar_client::{Client, Consumer, Record, TopicOptions};
use clap::Args;
use tokio::time::{Instant, timeout};

use super::{
    say,
    tally::{Tally, now, number_in, time_in},
};
use crate::load::{
    credentials::Credentials,
    options::{SERVERS_DEFAULT, positive_duration},
};

/// The command line of `expiry`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic to create; it must not exist, and is left behind
    #[arg(long, default_value = "bench-expiry")]
    topic: String,
    /// Replicas of the topic
    #[arg(long, default_value_t = 3, value_name = "N")]
    replicas: u32,
    /// Keys to put
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Time from the first put to the expiry; it should be longer than the puts take
    #[arg(long, default_value = "30", value_name = "TIME", value_parser = positive_duration)]
    after: Duration,
    /// Maximum time from the expiry to the last tombstone
    #[arg(long, default_value = "300", value_name = "TIME", value_parser = positive_duration)]
    drain: Duration,
    #[command(flatten)]
    credentials: Credentials,
}

/// Runs the load and prints the results.
///
/// # Errors
/// The topic can't be created, a put fails, or a key is left, deleted early or deleted twice.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    crate::runtime()?.block_on(measure(options))
}

async fn measure(options: &Options) -> anyhow::Result<()> {
    let client = options.credentials.apply(Client::builder().servers(&options.server)).build().await?;
    let topic = options.topic.as_str();
    let settings = TopicOptions { replicas: options.replicas, ..TopicOptions::store() };
    client.admin().create_topic(topic, settings).await.with_context(|| format!("create topic {topic}"))?;

    let producer = client.producer(topic).build().await?;
    let began = Instant::now();
    let due = time_in(options.after);
    for number in 0..options.keys {
        let record = Record::new("value").key(number.to_string()).key_expires_at(UNIX_EPOCH + due);
        drop(producer.send(record).await?);
    }
    producer.close().await?;
    say(&format!("put {} keys in {:.1?}", options.keys, began.elapsed()));
    if now() > due {
        say("the puts ended after the expiry, so the lateness includes them: raise --after");
    }

    let mut tally = Tally::default();
    tally.expect_events(options.keys, due);
    let mut consumer = client.consumer(topic).build().await?;
    let limit = due.saturating_sub(now()) + options.drain;
    let read = timeout(limit, read_tombstones(&mut consumer, due, &mut tally)).await;
    say(&format!("tombstones: {}", tally.text()));
    read.unwrap_or(Ok(()))?;
    tally.check().context("the tombstones are wrong")
}

async fn read_tombstones(consumer: &mut Consumer, due: Duration, tally: &mut Tally) -> anyhow::Result<()> {
    while tally.missing() > 0 {
        let record = consumer.next().await?.context("the subscription ended; was the topic deleted?")?;
        if record.is_null() {
            let key = record.key().context("a tombstone has no key")?;
            tally.note(number_in(key)?, due, now());
        }
    }
    Ok(())
}
