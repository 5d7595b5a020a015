//! `busbar-bench scheduled`: what waiting records cost while none is due, and how late due records are among them.
//!
//! The tool measures an idle member of a group, and then an idle worker of a queue, on an empty topic. It loads the
//! waiting records once, and measures both again. A second process loads them, so that the producer's buffers are no
//! part of the client's memory. Lateness is by this machine's clock.

pub(crate) mod expiry;
mod tally;
mod usage;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use busbar_client::{Client, GroupConsumer, GroupHandle, Record, Retention, TopicOptions, ops};
use clap::Args;
use parking_lot::Mutex;
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use self::{
    tally::{Tally, now, number_in, time_in},
    usage::Usage,
};
use crate::{
    keys::scatter,
    load::{
        credentials::Credentials,
        options::{Output, SERVERS_DEFAULT, duration, positive_duration},
    },
};

/// The waiting records are due at random in a span that begins this far ahead.
const WAITING_AHEAD: Duration = Duration::from_secs(6 * 3_600);
const WAITING_SPAN_MS: u64 = 6 * 3_600_000;
/// The time for publishing the records that fall due, before the first of them does.
const PUBLISH_TIME: Duration = Duration::from_secs(5);
/// A record that is not delivered this long after the last due time is missing.
const DRAIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The command line of `scheduled`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Bootstrap brokers, comma-separated
    #[arg(long, env = "BUSBAR_SERVER", default_value = SERVERS_DEFAULT, value_name = "HOST:PORT,...")]
    server: String,
    /// Topic to create; it must not exist, and is left behind
    #[arg(long, default_value = "bench-scheduled")]
    topic: String,
    /// Replicas of the topic
    #[arg(long, default_value_t = 3, value_name = "N")]
    replicas: u32,
    /// Records that are due 6 to 12 hours ahead
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    waiting: u64,
    /// Use the topic of an earlier run with the same --waiting; the figures then add to those of an unused client
    #[arg(long)]
    loaded: bool,
    /// Measure only a consumer group [default: a group, and then a queue]
    #[arg(long, conflicts_with = "queue")]
    group: bool,
    /// Measure only a queue
    #[arg(long)]
    queue: bool,
    /// The nodes' processes on this machine, whose CPU time and memory are measured too
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    pid: Vec<u32>,
    /// Maximum time until all records are counted as delayed and indexed
    #[arg(long, default_value = "600", value_name = "TIME", value_parser = positive_duration)]
    catch_up: Duration,
    /// Time before each idle period
    #[arg(long, default_value = "5", value_name = "TIME", value_parser = duration)]
    warmup: Duration,
    /// Each idle period
    #[arg(long, default_value = "20", value_name = "TIME", value_parser = positive_duration)]
    idle: Duration,
    /// Records that fall due each second
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// The time during which records fall due
    #[arg(long, default_value = "20", value_name = "TIME", value_parser = positive_duration)]
    duration: Duration,
    /// Be the process that loads the waiting records
    #[arg(long, hide = true)]
    child: bool,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Group,
    Queue,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::Queue => "queue",
        }
    }
}

/// Runs the phases, and prints the results of each.
///
/// # Errors
/// The topic can't be loaded, the index does not catch up, or a record is early, missing or repeated.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let runtime = crate::runtime()?;
    let client = runtime
        .block_on(async { options.credentials.apply(Client::builder().servers(&options.server)).build().await })?;
    if options.child {
        let from = time_in(WAITING_AHEAD);
        let due = |number: u64| (number, from + Duration::from_millis(scatter(number) % WAITING_SPAN_MS));
        return runtime.block_on(publish(&client, &options.topic, (0..options.waiting).map(due)));
    }
    runtime.block_on(measure(&client, options))
}

fn say(line: &str) {
    crate::print(Output::Text, line);
}

async fn measure(client: &Client, options: &Options) -> anyhow::Result<()> {
    let mut kinds = Vec::new();
    if !options.queue {
        kinds.push(Kind::Group);
    }
    if !options.group {
        kinds.push(Kind::Queue);
    }

    let baselines =
        if options.loaded { vec![idle(options).await?; kinds.len()] } else { prepare(client, options, &kinds).await? };

    // The load takes long, so a failure of the group does not cost the queue its measurement.
    let mut outcome: anyhow::Result<()> = Ok(());
    for (kind, before) in kinds.into_iter().zip(baselines) {
        let round = Round::new(client, options, kind);
        if let Err(error) = round.run(&before).await {
            say(&format!("{}: failed: {error:#}", kind.name()));
            outcome = Err(error);
        }
    }
    outcome
}

/// Creates and loads the topic. Returns what each kind of reader has used while it was empty.
async fn prepare(client: &Client, options: &Options, kinds: &[Kind]) -> anyhow::Result<Vec<Vec<Usage>>> {
    let topic = options.topic.as_str();
    let replicas = options.replicas;
    let settings = TopicOptions { replicas, retention_ms: Retention::Forever, ..TopicOptions::default() };
    client.admin().create_topic(topic, settings).await.with_context(|| format!("create topic {topic}"))?;

    let mut baselines = Vec::new();
    for &kind in kinds {
        let began = Instant::now();
        let round = Round::new(client, options, kind);
        let mut consumer = round.join().await?;
        let before = tokio::select! {
            before = idle(options) => before?,
            ended = round.receive(&mut consumer) => return ended.map(|()| Vec::new()),
        };
        baselines.push(before);
        round.leave(&mut consumer).await;
        say(&format!("{}: measured on the empty topic in {:.1?}", kind.name(), began.elapsed()));
    }

    let began = Instant::now();
    let mut command = Command::new(std::env::current_exe().context("find the path of this program")?);
    command.args(std::env::args_os().skip(1)).arg("--child").kill_on_drop(true);
    let status = command.status().await.context("start a process")?;
    ensure!(status.success(), "the load has ended with {status}");
    say(&format!("loaded {} records in {:.1?}", options.waiting, began.elapsed()));
    Ok(baselines)
}

async fn idle(options: &Options) -> anyhow::Result<Vec<Usage>> {
    sleep(options.warmup).await;
    Usage::during(options.idle, &options.pid).await
}

/// Publishes a record for each number and due time.
async fn publish(client: &Client, topic: &str, records: impl Iterator<Item = (u64, Duration)>) -> anyhow::Result<()> {
    let producer = client.producer(topic).build().await?;
    for (number, due) in records {
        let record = Record::new(number.to_string()).deliver_at(UNIX_EPOCH + due);
        drop(producer.send(record).await?);
    }
    Ok(producer.close().await?)
}

/// A new group or queue with one reader.
struct Round<'a> {
    client: &'a Client,
    options: &'a Options,
    kind: Kind,
    group: String,
    tally: Mutex<Tally>,
}

impl<'a> Round<'a> {
    fn new(client: &'a Client, options: &'a Options, kind: Kind) -> Self {
        let group = format!("bench-{}-{}", kind.name(), now().as_millis());
        Self { client, options, kind, group, tally: Mutex::new(Tally::default()) }
    }

    async fn run(&self, before: &[Usage]) -> anyhow::Result<()> {
        let mut consumer = self.join().await?;
        let handle = consumer.handle();
        let outcome = tokio::select! {
            outcome = self.phases(&handle, before) => outcome,
            ended = self.receive(&mut consumer) => ended,
        };
        self.leave(&mut consumer).await;
        outcome
    }

    async fn join(&self) -> anyhow::Result<GroupConsumer> {
        let builder = self.client.group(self.group.as_str()).topics([self.options.topic.as_str()]);
        match self.kind {
            Kind::Group => builder.build().await.context("join the group"),
            Kind::Queue => builder.queue().build().await.context("join the queue"),
        }
    }

    /// Deletes the group, because the nodes would go on counting its records during the next measurement.
    async fn leave(&self, consumer: &mut GroupConsumer) {
        if let Err(error) = consumer.close().await {
            say(&format!("{}: not closed: {error}", self.group));
        }
        if let Err(error) = self.client.admin().delete_group(self.group.as_str()).await {
            say(&format!("{}: not deleted: {error}", self.group));
        }
    }

    /// Counts and acknowledges the deliveries. It returns only with an error.
    async fn receive(&self, consumer: &mut GroupConsumer) -> anyhow::Result<()> {
        while let Some(received) = consumer.next().await? {
            let at = now();
            let due_ms = received.deliver_at_ms().context("a record is not scheduled")?;
            let number = number_in(received.value())?;
            self.tally.lock().note(number, Duration::from_millis(due_ms.unsigned_abs()), at);
            received.ack()?;
        }
        bail!("the deliveries have ended")
    }

    async fn phases(&self, handle: &GroupHandle, before: &[Usage]) -> anyhow::Result<()> {
        let name = self.kind.name();
        let began = Instant::now();
        while let Err(error) = self.check_caught_up(handle).await {
            if began.elapsed() > self.options.catch_up {
                return Err(error.context("the time of --catch-up has passed"));
            }
            if began.elapsed().as_secs() % 10 == 9 {
                say(&format!("{name}: after {:.0?}: {error}", began.elapsed()));
            }
            sleep(POLL_INTERVAL).await;
        }
        say(&format!("{name}: counted and indexed {} records in {:.1?}", self.options.waiting, began.elapsed()));

        let usages = idle(self.options).await?;
        for (usage, before) in usages.iter().zip(before) {
            say(&format!("{name}: idle for {:?}, {}", self.options.idle, usage.text(before)));
        }
        self.fall_due().await
    }

    /// Fails unless only the waiting records are unfinished, and the index of due times has them all.
    async fn check_caught_up(&self, handle: &GroupHandle) -> anyhow::Result<()> {
        let (delayed, due) = self.counts(handle).await?.context("the leader does not respond")?;
        let is_counted = delayed == self.options.waiting && due == 0;
        ensure!(is_counted, "{delayed} records are delayed, and {due} are due");

        // The list is refused while the index is being built.
        let mut request = ops::ListScheduledRequest::default();
        request.group.clone_from(&self.group);
        request.limit = 1;
        self.client.admin().list_scheduled(request).await?;
        Ok(())
    }

    /// The numbers of unfinished records that are delayed and that are due.
    async fn counts(&self, handle: &GroupHandle) -> anyhow::Result<Option<(u64, u64)>> {
        if self.kind == Kind::Group {
            let delayed = handle.delayed().await?;
            return Ok(delayed.zip(handle.lag().await?));
        }
        let described = self.client.queue(self.group.as_str()).describe().await?;
        let backlog = described.partitions.first().and_then(|partition| partition.backlog.as_ref());
        Ok(backlog.map(|backlog| (backlog.delayed, backlog.waiting + backlog.leased)))
    }

    /// Publishes records in random order that fall due at an even rate, and waits for their deliveries.
    async fn fall_due(&self) -> anyhow::Result<()> {
        let name = self.kind.name();
        let rate = self.options.rate;
        let count = (rate as f64 * self.options.duration.as_secs_f64()).ceil() as u64;
        let mut numbers: Vec<u64> = (0..count).collect();
        numbers.sort_unstable_by_key(|&number| scatter(number));

        let began = Instant::now();
        let from = time_in(PUBLISH_TIME);
        self.tally.lock().expect_events(count, from);
        let due = |number: u64| (number, from + Duration::from_millis(number * 1_000 / rate));
        publish(self.client, &self.options.topic, numbers.into_iter().map(due)).await?;
        say(&format!("{name}: published {count} records in {:.1?}, due in {PUBLISH_TIME:?}", began.elapsed()));

        let deadline = from + self.options.duration + DRAIN;
        while now() < deadline && self.tally.lock().missing() > 0 {
            sleep(POLL_INTERVAL).await;
        }
        // The last records may yet be repeated.
        sleep(POLL_INTERVAL).await;
        let mut tally = self.tally.lock();
        say(&format!("{name}: {}", tally.text()));
        tally.check().context("the deliveries are wrong")
    }
}
