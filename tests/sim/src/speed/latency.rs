//! Counts the round trips and syncs that the Rust client waits for, with its default settings.
//!
//! A load runs once without delays, and once for each delay alone. The difference, divided by the delay, is the count.
//! So the simulation's own steps cancel out.
//!
//! A lone record may take one round trip of the client, one between nodes, and one sync.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Producer, Record, StartAt};
use tokio::time::sleep;

use super::{
    Budget::{AtLeast, AtMost},
    Check, Figure, Figures,
    cluster::Cluster,
    meter::{Meter, Waits},
    simulate,
};
use crate::{
    net::RoundTrips,
    os,
    workload::{TOPIC, Workload},
};

/// The length of the round trip or sync that is counted.
const DELAY: Duration = Duration::from_millis(100);
/// Enough topics that each node leads some, with and without the shard of the topic's group.
const TOPICS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The time after which nothing of a lone operation is still in flight.
const GAP: Duration = Duration::from_millis(700);
/// The time in which clients connect, and new Raft groups get their preferred leaders.
const WARM_UP: Duration = Duration::from_secs(3);
const BACKLOG_RECORDS: usize = 120_000;

pub(super) fn checks() -> Vec<Check> {
    use Delay::{Client, Peer, Sync};

    let one_each = &[(Client, 1.0), (Peer, 1.0), (Sync, 1.0)];
    vec![
        counting("lone-record", "until acknowledged and consumed", lone_record, one_each),
        counting("steady-producer", "until acknowledged", steady_producer, &[(Client, 1.2)]),
        counting("many-partitions", "until acknowledged", many_partitions, &[(Peer, 1.3)]),
        counting("transaction", "from begin to commit", transactions, &[(Sync, 7.0)]),
        counting("lone-job", "from publish to worker", lone_job, &[(Peer, 3.1), (Sync, 2.0)]),
        Check::new("member-backlog", |seed| simulate(|| member_backlog(seed))),
        Check::new("returning-node", |seed| simulate(|| returning_node(seed))),
    ]
}

/// What takes [`DELAY`].
#[derive(Clone, Copy)]
enum Delay {
    Client,
    Peer,
    Sync,
}

impl Delay {
    fn symbol(self) -> &'static str {
        match self {
            Self::Client => "C",
            Self::Peer => "P",
            Self::Sync => "S",
        }
    }

    fn apply(self, cluster: &Cluster) {
        let world = &cluster.world;
        match self {
            Self::Client => world.network.set_round_trips(RoundTrips { client: DELAY, peer: Duration::ZERO }),
            Self::Peer => world.network.set_round_trips(RoundTrips { client: Duration::ZERO, peer: DELAY }),
            Self::Sync => world.machines.iter().for_each(|machine| machine.disk.set_sync_time(DELAY)),
        }
    }
}

type TimedLoad = fn(&mut Cluster) -> anyhow::Result<Waits>;

/// A check of how often nine of a load's ten operations wait for each delay.
fn counting(name: &str, what: &'static str, load: TimedLoad, budgets: &'static [(Delay, f64)]) -> Check {
    Check::new(name, move |seed| {
        let undelayed = simulate(|| p90(seed, load, None))?;
        let mut figures = Vec::new();
        for &(delay, budget) in budgets {
            let delayed = simulate(|| p90(seed, load, Some(delay)))?;
            let count = delayed.saturating_sub(undelayed).div_duration_f64(DELAY);
            ensure!(count > 0.9, "the load has not waited for one {}", delay.symbol());
            figures.push(Figure::new(format!("p90 {what}"), count, delay.symbol(), AtMost(budget)));
        }
        Ok(figures)
    })
}

fn p90(seed: u64, load: TimedLoad, delay: Option<Delay>) -> anyhow::Result<Duration> {
    let cluster = Cluster::new(seed, 3);
    cluster.start()?;
    if let Some(delay) = delay {
        delay.apply(cluster);
    }
    load(cluster)?.percentile(90)
}

fn lone_record(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    cluster.create_topic(TOPIC, 1)?;
    let workload = cluster.workload.clone();
    cluster.finish(async move {
        let producer = workload.client().await.producer(TOPIC).build().await?;
        producer.send(Record::new("first")).await?.await?;
        let mut consumer = workload.client().await.consumer(TOPIC).from(StartAt::Earliest).build().await?;
        consumer.next().await?;
        sleep(WARM_UP).await;

        let waits = Waits::default();
        for _ in 0..12 {
            let began = os::elapsed();
            producer.send(Record::new("record")).await?.await?;
            consumer.next().await?.context("the consumer has ended")?;
            waits.note_since(began);
            sleep(GAP).await;
        }
        Ok(waits)
    })
}

/// One producer has three records in flight.
fn steady_producer(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    cluster.create_topic(TOPIC, 1)?;
    trickle(cluster, 1, Duration::from_millis(35))
}

/// The partitions share Raft groups. No producer has more than one record in flight.
fn many_partitions(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    cluster.create_topic(TOPIC, 16)?;
    trickle(cluster, 20, Duration::from_millis(17))
}

/// Several clients take turns to send a keyed record in each `interval`.
fn trickle(cluster: &mut Cluster, clients: usize, interval: Duration) -> anyhow::Result<Waits> {
    let workload = cluster.workload.clone();
    cluster.finish(async move {
        let mut producers = Vec::new();
        for _ in 0..clients {
            producers.push(workload.client().await.producer(TOPIC).build().await?);
        }

        let waits = Waits::default();
        let warm_at = os::elapsed() + WARM_UP;
        let mut measured = Vec::new();
        for (number, producer) in producers.iter().cycle().enumerate() {
            let record = Record::new("record").key(number.to_string());
            if os::elapsed() < warm_at {
                drop(producer.send(record).await?);
            } else if measured.len() < 150 {
                measured.push(tokio::spawn(timed_send(producer.clone(), record, waits.clone())));
            } else {
                break;
            }
            sleep(interval).await;
        }

        for send in measured {
            send.await??;
        }
        Ok(waits)
    })
}

async fn timed_send(producer: Producer, record: Record, waits: Waits) -> anyhow::Result<()> {
    let began = os::elapsed();
    producer.send(record).await?.await?;
    waits.note_since(began);
    Ok(())
}

/// Transactions of ten records over three partitions, one after another.
fn transactions(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    cluster.create_topic(TOPIC, 3)?;
    let workload = cluster.workload.clone();
    cluster.finish(async move {
        let mut producer = workload.client().await.transactional_producer().id("timed").build().await?;
        sleep(WARM_UP).await;

        let waits = Waits::default();
        for round in 0..24 {
            let began = os::elapsed();
            let mut transaction = producer.begin().await?;
            for number in 0..10 {
                drop(transaction.send(TOPIC, Record::new("record").partition(number % 3)).await?);
            }
            transaction.try_commit().await?;
            // The first transactions open the streams.
            if round >= 3 {
                waits.note_since(began);
            }
        }
        Ok(waits)
    })
}

/// Single jobs arrive at queues whose workers wait.
fn lone_job(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    TOPICS.into_iter().try_for_each(|topic| cluster.create_topic(topic, 1))?;
    let workload = cluster.workload.clone();
    cluster.finish(async move {
        let waits = Waits::default();
        for topic in TOPICS {
            let producer = workload.client().await.producer(topic).build().await?;
            let group = workload.client().await.group(format!("queue-{topic}"));
            let mut worker = group.topics([topic]).queue().build().await?;

            for round in 0..4 {
                let began = os::elapsed() + GAP;
                let publishing = async {
                    sleep(GAP).await;
                    producer.send(Record::new("job")).await
                };
                let (sent, job) = tokio::join!(publishing, worker.next());
                // The first job opens the streams.
                if round > 0 {
                    waits.note_since(began);
                }
                job?.context("the worker has ended")?.finish(Ok(()));
                sent?.await?;
            }
        }
        Ok(waits)
    })
}

/// A group's member reads small records from one partition.
fn member_backlog(seed: u64) -> Figures {
    let cluster = Cluster::for_bulk(seed)?;
    cluster.create_topic(TOPIC, 1)?;
    let workload = cluster.workload.clone();
    cluster.finish(async move {
        let producer = workload.client().await.producer(TOPIC).build().await?;
        for _ in 0..BACKLOG_RECORDS {
            drop(producer.send(Record::new("record")).await?);
        }
        Ok(producer.flush().await?)
    })?;

    Delay::Client.apply(cluster);
    let workload = cluster.workload.clone();
    let rate = cluster.finish(async move {
        let mut member = workload.client().await.group("readers").topics([TOPIC]).build().await?;
        let meter = Meter::default();
        let mut best = 0.0;
        for _ in 0..BACKLOG_RECORDS {
            member.next().await?.context("the member has ended")?.finish(Ok(()));
            meter.count();
            best = meter.rate(4 * DELAY).max(best);
        }
        Ok(best)
    })?;

    let records = rate * DELAY.as_secs_f64();
    Ok(vec![Figure::new("a round trip, in the best four", records, "records", AtLeast(10_000.0))])
}

/// The nodes restart in turn, while each partition has a publisher.
fn returning_node(seed: u64) -> Figures {
    let cluster = Cluster::new(seed, 3);
    cluster.start()?;
    TOPICS.into_iter().try_for_each(|topic| cluster.create_topic(topic, 1))?;
    Delay::Peer.apply(cluster);

    let waits = Waits::default();
    let meters = TOPICS.map(|topic| {
        let meter = Meter::default();
        cluster.world.clients.spawn(publish_steadily(cluster.workload.clone(), topic, waits.clone(), meter.clone()));
        meter
    });
    cluster.run_for(WARM_UP);
    let usual = waits.percentile(50)?;

    let mut longest = Duration::ZERO;
    for index in 0..cluster.world.machines.len() {
        let led = cluster.world.machines[index].led().len();
        ensure!(led > 0, "node {} leads nothing", index + 1);
        cluster.world.machines[index].stop();
        cluster.until("a node stops", |world| world.machines[index].ended().is_some())?;
        cluster.run_for(GAP);

        waits.clear();
        cluster.restart_exited();
        cluster.until("a node gets its partitions back", |world| world.machines[index].led().len() >= led)?;
        cluster.run_for(WARM_UP);
        // A record that still waited would be missing from the figure.
        let totals = meters.each_ref().map(Meter::total);
        cluster.until("all publishers go on", |_| meters.iter().zip(totals).all(|(meter, old)| meter.total() > old))?;
        longest = longest.max(waits.percentile(100)?);
    }

    let pause = longest.saturating_sub(usual).div_duration_f64(DELAY);
    Ok(vec![Figure::new("the longest wait beyond the usual one", pause, "P", AtMost(4.0))])
}

async fn publish_steadily(workload: Workload, topic: &'static str, waits: Waits, meter: Meter) -> anyhow::Result<()> {
    let producer = workload.client().await.producer(topic).build().await?;
    loop {
        timed_send(producer.clone(), Record::new("record"), waits.clone()).await?;
        meter.count();
        sleep(DELAY / 2).await;
    }
}
