//! Consumer groups under load while brokers are killed and members join and leave. Every record is processed,
//! acknowledged records are not redelivered, and rebalances move as few partitions as possible. Delivery gaps are
//! printed but not asserted.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use busbar_client::{Client, DeadLetterPolicy, GroupBuilder, GroupConsumer, GroupStats, Record, TopicOptions};
use busbar_tests::{
    http::{HTTP_PORT, Scrape},
    process::{FAST_FAILOVER, ProcessCluster},
    topic,
    wait::{eventually, within},
    workload::{Load, LoadOptions},
};
use tokio::{sync::watch, task::JoinHandle};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 6;
/// Timeout for writes to resume, which normally takes a second or two.
const RESUME_LIMIT: Duration = Duration::from_secs(60);
const DRAIN_LIMIT: Duration = Duration::from_secs(60);
const STEADY: u64 = 200;

/// The deliveries of all members of the group.
#[derive(Default)]
struct DeliveryLog {
    /// By partition and offset: the number of deliveries, and whether the record was acknowledged.
    records: BTreeMap<(u32, u64), (u32, bool)>,
    /// By partition: when a record was last delivered.
    last: BTreeMap<u32, Instant>,
    pauses: Vec<Duration>,
    anomalies: Vec<String>,
}

impl DeliveryLog {
    fn delivered(&mut self, partition: u32, offset: u64) {
        let now = Instant::now();
        if let Some(before) = self.last.insert(partition, now) {
            self.pauses.push(now - before);
        }
        let first = !self.records.contains_key(&(partition, offset));
        let behind =
            self.records.range((partition, offset)..(partition, u64::MAX)).next().map(|(position, _)| *position);
        if let Some((_, later)) = behind.filter(|_| first) {
            self.anomalies.push(format!("{partition}/{offset} came after {later}"));
        }
        let record = self.records.entry((partition, offset)).or_default();
        record.0 += 1;
        if record.1 {
            self.anomalies.push(format!("{partition}/{offset} was acknowledged, and is delivered again"));
        }
    }

    fn report(&mut self, what: &str) {
        self.pauses.sort();
        let at = |share: f64| self.pauses.get((self.pauses.len() as f64 * share) as usize).copied().unwrap_or_default();
        let again = self.records.values().map(|(deliveries, _)| deliveries - 1).sum::<u32>();
        let p50 = at(0.5);
        let p99 = at(0.99);
        let max = self.pauses.last().copied().unwrap_or_default();
        eprintln!(
            "{what}: {} records, {again} redeliveries; between two records of a partition: p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}",
            self.records.len()
        );
    }
}

type Shared = Arc<Mutex<DeliveryLog>>;

/// A member that consumes in a task.
struct Worker {
    stop: watch::Sender<bool>,
    task: JoinHandle<anyhow::Result<GroupStats>>,
}

impl Worker {
    async fn start(client: &Client, log: &Shared) -> anyhow::Result<Self> {
        let consumer = member(client).build().await?;
        let (stop, stopped) = watch::channel(false);
        Ok(Self { stop, task: tokio::spawn(work(consumer, log.clone(), stopped)) })
    }

    async fn end(self) -> anyhow::Result<GroupStats> {
        self.stop.send_replace(true);
        self.task.await?
    }
}

fn member(client: &Client) -> GroupBuilder {
    client.group(GROUP).topics([TOPIC]).dead_letter(DeadLetterPolicy::Off).max_deliveries(0)
}

async fn work(
    mut consumer: GroupConsumer,
    log: Shared,
    mut stopped: watch::Receiver<bool>,
) -> anyhow::Result<GroupStats> {
    loop {
        let record = tokio::select! {
            record = consumer.next() => record?.context("closed")?,
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        let position = (record.partition(), record.offset());
        log.lock().expect("no panic").delivered(position.0, position.1);
        if record.ack().is_ok() {
            log.lock().expect("no panic").records.entry(position).or_default().1 = true;
        }
    }
    consumer.close().await?;
    Ok(consumer.stats())
}

async fn three_nodes(settings: &[(&str, &str)]) -> anyhow::Result<(ProcessCluster, Client)> {
    let cluster = ProcessCluster::start_with(3, settings).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { partitions: PARTITIONS, ..TopicOptions::default() }).await?;
    Ok((cluster, client))
}

/// Stores this many records, spread over all partitions.
async fn publish(client: &Client, records: u32) -> anyhow::Result<()> {
    let producer = client.producer(TOPIC).build().await?;
    for number in 0..records {
        drop(producer.send(Record::new("x").key(number.to_string())).await?);
    }
    Ok(producer.flush().await?)
}

/// Waits until all stored records are acknowledged.
async fn drained(client: &Client, log: &Shared) -> anyhow::Result<u64> {
    let stored = topic::stored(client, TOPIC).await?;
    eventually(DRAIN_LIMIT, "everything is processed", || async {
        let log = log.lock().expect("no panic");
        let acked = log.records.values().filter(|(_, acked)| *acked).count() as u64;
        ensure!(acked == stored, "{acked} of {stored} are acknowledged");
        Ok(())
    })
    .await?;
    Ok(stored)
}

fn check(log: &Shared, what: &str) -> anyhow::Result<()> {
    let mut log = log.lock().expect("no panic");
    log.report(what);
    if log.anomalies.is_empty() {
        Ok(())
    } else {
        bail!("{} faults: {:?}", log.anomalies.len(), &log.anomalies[..log.anomalies.len().min(10)])
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn killed_nodes_cause_no_lost_or_repeated_records() -> anyhow::Result<()> {
    let (mut cluster, client) = three_nodes(FAST_FAILOVER).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    let log = Shared::default();
    let mut workers = Vec::new();
    for _ in 0..3 {
        workers.push(Worker::start(&cluster.client().await?, &log).await?);
    }
    for node in cluster.ids() {
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        cluster.kill(node).await?;
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        cluster.restart(node).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    load.stop().await?;
    drained(&client, &log).await?;
    for worker in workers {
        let stats = within(RESUME_LIMIT, "a member stops", worker.end()).await?;
        eprintln!("{stats:?}");
        ensure!(stats.lost == 0, "a member lost a partition");
    }
    check(&log, "killed nodes")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn joins_and_leaves_revoke_as_few_partitions_as_possible() -> anyhow::Result<()> {
    const ROUNDS: u64 = 3;
    let (cluster, client) = three_nodes(&[]).await?;
    let mut load = Load::start(&client, TOPIC, LoadOptions::default()).await?;
    let log = Shared::default();
    let stay = [Worker::start(&client, &log).await?, Worker::start(&client, &log).await?];
    for _ in 0..ROUNDS {
        let temporary = member(&client).build().await?;
        eventually(RESUME_LIMIT, "the new member has its share", || async {
            let share = temporary.assignment().len();
            ensure!(share == PARTITIONS as usize / 3, "{share} partitions");
            Ok(())
        })
        .await?;
        let (stop, stopped) = watch::channel(false);
        let temporary = Worker { stop, task: tokio::spawn(work(temporary, log.clone(), stopped)) };
        load.acknowledged(STEADY, RESUME_LIMIT).await?;
        within(RESUME_LIMIT, "the new member leaves", temporary.end()).await?;
    }
    load.stop().await?;
    drained(&client, &log).await?;
    let mut revoked = 0;
    let mut paused_max = Duration::ZERO;
    for worker in stay {
        let stats = within(RESUME_LIMIT, "a member stops", worker.end()).await?;
        ensure!(stats.lost == 0, "{stats:?}");
        revoked += stats.revoked;
        paused_max = paused_max.max(stats.paused_max);
    }
    eprintln!("{ROUNDS} joins: {revoked} partitions revoked from permanent members; longest pause {paused_max:.1?}");
    // Each temporary member needs two of the six partitions. The second permanent member takes three from the first at
    // the start, gets the first's three at the end, and then releases all six.
    let needed = 2 * ROUNDS + 3 + 3 + u64::from(PARTITIONS);
    ensure!(revoked <= needed, "{revoked} partitions were revoked, expected at most {needed}");
    check(&log, "joins and leaves")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn only_uncommitted_records_are_redelivered_after_a_member_crashes() -> anyhow::Result<()> {
    let (cluster, client) = three_nodes(&[]).await?;
    publish(&client, 600).await?;
    let log = Shared::default();
    let builder = || member(&client).session_timeout(Duration::from_secs(5));
    let mut crashing = builder().build().await?;
    for _ in 0..500 {
        crashing.next().await?.context("closed")?.ack()?;
    }
    crashing.commit().await?;
    let mut unacked = BTreeMap::new();
    for _ in 0..10 {
        let record = crashing.next().await?.context("closed")?;
        unacked.insert((record.partition(), record.offset()), record);
    }
    drop(crashing);
    ensure!(
        unacked.into_values().all(|record| record.ack().is_err()),
        "an ack succeeded after the consumer was dropped"
    );
    let survivor = Worker::start(&client, &log).await?;
    publish(&client, 100).await?;
    let stored = topic::stored(&client, TOPIC).await?;
    eventually(DRAIN_LIMIT, "everything is processed", || async {
        let acked = log.lock().expect("no panic").records.len() as u64;
        ensure!(acked + 500 == stored, "{acked} of {stored} - 500");
        Ok(())
    })
    .await?;
    let stats = survivor.end().await?;
    eprintln!("{stats:?}");
    ensure!(stats.tried == 0, "records were isolated after a single crash: {stats:?}");
    check(&log, "after a crash")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_metric_and_why_show_that_records_are_tried_alone_after_two_crashes() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let client = cluster.client().await?;
    let options = TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::default() };
    client.admin().create_topic(TOPIC, options).await?;
    publish(&client, 2).await?;

    // With a name, a successor need not wait for the session timeout.
    let builder = || member(&client).member_name("only").lease(DRAIN_LIMIT * 5);
    for _ in 0..2 {
        let mut crashing = builder().build().await?;
        let _held = crashing.next().await?.context("closed")?;
        ensure!(crashing.stats().tried == 0, "a record was isolated before the second crash");
        drop(crashing);
    }

    let mut consumer = builder().build().await?;
    let isolated = consumer.next().await?.context("closed")?;
    let gauge = "busbar_group_isolating_partitions";
    for (offset, wanted) in [(0, "trying it alone"), (1, "one at a time; see offset 0")] {
        eventually(DRAIN_LIMIT, "the isolation shows", || async {
            let delivery = client.admin().why(TOPIC, 0, offset).run().await?.groups.pop().context("no group")?;
            ensure!(delivery.detail.contains(wanted), "{delivery:?}");
            ensure!(Scrape::of(&cluster.http_addresses()).await?.values(gauge) == [1.0]);
            Ok(())
        })
        .await?;
    }

    drop(consumer);
    drop(isolated);
    eventually(DRAIN_LIMIT, "the commit names the isolated record", || async {
        let delivery = client.admin().why(TOPIC, 0, 1).run().await?.groups.pop().context("no group")?;
        ensure!(delivery.detail.contains("offset 0 was being tried alone"), "{delivery:?}");
        Ok(())
    })
    .await?;

    let mut consumer = builder().build().await?;
    consumer.next().await?.context("closed")?.ack()?;
    consumer.next().await?.context("closed")?.ack()?;
    consumer.commit().await?;
    ensure!(Scrape::of(&cluster.http_addresses()).await?.values(gauge) == [0.0]);
    consumer.close().await?;
    cluster.finish().await
}
