//! A workload for scenarios: publishers that record the outcome of each record, and a reader of whole topics.
//! [`crate::verify`] compares their results.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use busbar_client::{Client, Compression, Delivery, DeliveryError, OnLoss, Producer, Record, StartAt};
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    verify::{Outcome, Position, Published, ReadRecord, RecordId},
    wait::{eventually, within},
};

/// The producer number of the records that mark the end of what was published.
const MARKER: u32 = u32::MAX;
/// How often each publisher sends.
const TICK: Duration = Duration::from_millis(5);
/// The most records in flight per publisher.
const IN_FLIGHT_MAX: usize = 4096;
/// Timeout for reading a whole topic.
const READ_LIMIT: Duration = Duration::from_secs(90);
/// The publishers' delivery timeout. A record must outlast a restart of all nodes on a busy machine.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for the last responses after a load stops: the delivery timeout plus a margin.
const STOP_LIMIT: Duration = Duration::from_secs(120);

/// The parameters of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// The number of publishers, each with its own producer.
    pub producers: u32,
    /// Records that each sends every 5 ms.
    pub burst: usize,
    /// Bytes of a value, filler included.
    pub value_bytes: usize,
    /// The compression of every second publisher.
    pub compression: Compression,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self { producers: 2, burst: 5, value_bytes: 100, compression: Compression::Lz4 }
    }
}

/// A value that identifies its record, padded to `bytes`.
pub fn value_of(id: RecordId, bytes: usize) -> String {
    let name = id.to_string();
    if name.len() >= bytes { name } else { format!("{name} {}", ".".repeat(bytes - name.len() - 1)) }
}

/// Classifies the result of a delivery.
pub fn outcome_of(delivered: Result<busbar_client::Delivered, DeliveryError>) -> Outcome {
    match delivered {
        Ok(stored) => Outcome::Acknowledged(Position { partition: stored.partition, offset: stored.offset }),
        Err(error) if error.has_no_side_effects() => Outcome::Rejected(error.to_string()),
        Err(error) => Outcome::Unknown(error.to_string()),
    }
}

/// Publishers that run until they are stopped.
#[derive(Debug)]
pub struct Load {
    /// Any change stops the publishers.
    stop: watch::Sender<()>,
    acknowledged: Vec<watch::Receiver<u64>>,
    publishers: Vec<JoinHandle<anyhow::Result<Vec<Published>>>>,
}

impl Load {
    /// Starts publishing to all partitions of a topic, half of the records with keys.
    ///
    /// # Errors
    /// There is no such topic.
    pub async fn start(client: &Client, topic: &str, options: LoadOptions) -> anyhow::Result<Self> {
        let (stop, stopped) = watch::channel(());
        let mut acknowledged = Vec::new();
        let mut publishers = Vec::new();
        for number in 0..options.producers {
            let compression = if number % 2 == 1 { options.compression } else { Compression::None };
            let producer =
                client.producer(topic).compression(compression).delivery_timeout(DELIVERY_TIMEOUT).build().await?;
            let (count, counted) = watch::channel(0);
            let publisher =
                Publisher { number, producer, options, count, in_flight: VecDeque::new(), done: Vec::new() };
            acknowledged.push(counted);
            publishers.push(tokio::spawn(publisher.run(stopped.clone())));
        }
        Ok(Self { stop, acknowledged, publishers })
    }

    /// Waits until every publisher has received `more` further acknowledgements. Returns how long that took.
    ///
    /// # Errors
    /// The wait times out, or a publisher has failed.
    pub async fn acknowledged(&mut self, more: u64, limit: Duration) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let waiting = self.acknowledged.iter_mut().map(|count| async move {
            let wanted = *count.borrow() + more;
            count.wait_for(|now| *now >= wanted).await.context("a publisher has failed").map(drop)
        });
        let all = async { futures::future::try_join_all(waiting).await.map(drop) };
        within(limit, &format!("{more} more acknowledgements for each publisher"), all).await?;
        Ok(started.elapsed())
    }

    /// Stops the publishers and waits for the last responses.
    ///
    /// # Errors
    /// A publisher failed because its client did not accept a record.
    pub async fn stop(self) -> anyhow::Result<Vec<Published>> {
        self.stop.send_replace(());
        let mut published = Vec::new();
        for publisher in self.publishers {
            let ended = async { publisher.await? };
            published.extend(within(STOP_LIMIT, "the last responses to a publisher", ended).await?);
        }
        Ok(published)
    }
}

struct Publisher {
    number: u32,
    producer: Producer,
    options: LoadOptions,
    count: watch::Sender<u64>,
    in_flight: VecDeque<(RecordId, Delivery)>,
    done: Vec<Published>,
}

impl Publisher {
    async fn run(mut self, mut stopped: watch::Receiver<()>) -> anyhow::Result<Vec<Published>> {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut number = 0;
        loop {
            tokio::select! {
                biased;
                _ = stopped.changed() => break,
                // Process responses as they arrive, so that the count stays current while sending is blocked.
                completed = next_outcome(&mut self.in_flight) => self.record_outcome(completed),
                _ = ticks.tick(), if self.in_flight.len() < IN_FLIGHT_MAX => {
                    for _ in 0..self.options.burst {
                        self.send(number).await?;
                        number += 1;
                    }
                }
            }
        }
        while !self.in_flight.is_empty() {
            let completed = next_outcome(&mut self.in_flight).await;
            self.record_outcome(completed);
        }
        Ok(self.done)
    }

    async fn send(&mut self, number: u64) -> anyhow::Result<()> {
        let id = RecordId { producer: self.number, number };
        let mut record = Record::new(value_of(id, self.options.value_bytes));
        if number.is_multiple_of(2) {
            record = record.key(format!("key-{}", number % 16));
        }
        let delivery = self.producer.send(record).await?;
        self.in_flight.push_back((id, delivery));
        Ok(())
    }

    fn record_outcome(&mut self, (id, outcome): (RecordId, Outcome)) {
        if matches!(outcome, Outcome::Acknowledged(_)) {
            self.count.send_modify(|count| *count += 1);
        }
        self.done.push(Published { id, outcome });
    }
}

/// The outcome of the oldest record in flight. Never completes if there is none. Cancel safe.
async fn next_outcome(in_flight: &mut VecDeque<(RecordId, Delivery)>) -> (RecordId, Outcome) {
    let Some((id, delivery)) = in_flight.front_mut() else { return std::future::pending().await };
    let completed = (*id, outcome_of(delivery.await));
    in_flight.pop_front();
    completed
}

/// Publishes records one at a time and waits for each.
///
/// # Errors
/// The client does not accept a record. Accepted records that fail are reported in the result.
pub async fn publish_each(
    producer: &Producer,
    number: u32,
    records: impl IntoIterator<Item = Record>,
) -> anyhow::Result<Vec<Published>> {
    let mut done = Vec::new();
    for (index, record) in records.into_iter().enumerate() {
        let id = RecordId { producer: number, number: index as u64 };
        let delivery = producer.send(Record { value: id.to_string().into(), ..record }).await?;
        done.push(Published { id, outcome: outcome_of(delivery.await) });
    }
    Ok(done)
}

/// Reads a whole topic with a new consumer. It first appends a marker to each partition (and to `published`), so that
/// the end is known even if a leader reported a stale one.
///
/// # Errors
/// A marker can't be published, or the read does not reach the end.
pub async fn read_everything(
    client: &Client,
    topic: &str,
    published: &mut Vec<Published>,
) -> anyhow::Result<Vec<ReadRecord>> {
    let ends = mark_ends(client, topic, published).await?;
    read_until(client, topic, StartAt::Earliest, &ends).await
}

/// Appends a marker to each partition (and to `published`), and returns the end offset of each partition.
///
/// # Errors
/// A marker can't be published.
pub async fn mark_ends(
    client: &Client,
    topic: &str,
    published: &mut Vec<Published>,
) -> anyhow::Result<BTreeMap<u32, u64>> {
    let producer = client.producer(topic).build().await?;
    let mut ends = BTreeMap::new();
    for partition in 0..producer.partitions() {
        let number = published.iter().filter(|published| published.id.producer == MARKER).count() as u64;
        let id = RecordId { producer: MARKER, number };
        let delivered = producer.send(Record::new(id.to_string()).partition(partition)).await?.await?;
        let position = Position { partition: delivered.partition, offset: delivered.offset };
        published.push(Published { id, outcome: Outcome::Acknowledged(position) });
        ends.insert(partition, delivered.offset + 1);
    }
    producer.close().await?;
    // A record after the markers was stored late or twice, so it must be read too.
    let described = eventually(READ_LIMIT, "every partition reports its end offset", || async {
        let described = client.admin().describe_topic(topic).await?;
        let behind = described.partitions.iter().find(|state| state.high_watermark < ends[&state.partition]);
        ensure!(behind.is_none(), "{behind:?}");
        Ok(described)
    })
    .await?;
    Ok(described.partitions.into_iter().map(|state| (state.partition, state.high_watermark)).collect())
}

/// Reads from `from` up to each partition's end. It never skips: records that retention removes meanwhile are an error.
///
/// # Errors
/// A partition can't be read, or the read does not reach its end.
pub async fn read_until(
    client: &Client,
    topic: &str,
    from: StartAt,
    ends: &BTreeMap<u32, u64>,
) -> anyhow::Result<Vec<ReadRecord>> {
    let partitions: Vec<u32> = ends.keys().copied().collect();
    let mut open: BTreeMap<u32, u64> = ends.iter().filter(|(_, end)| **end > 0).map(|(&p, &end)| (p, end)).collect();
    let mut read = Vec::new();
    let reading = async {
        let builder = client.consumer(topic).partitions(partitions).from(from).on_loss(OnLoss::Fail);
        let mut consumer = builder.build().await?;
        while !open.is_empty() {
            let record = consumer.next().await?.context("the consumer was closed")?;
            let position = Position { partition: record.partition(), offset: record.offset() };
            read.push(ReadRecord { position, id: RecordId::parse(record.value()) });
            if open.get(&position.partition).is_some_and(|end| position.offset + 1 >= *end) {
                open.remove(&position.partition);
            }
        }
        Ok(())
    };
    let outcome = within(READ_LIMIT, &format!("reading {topic}"), reading).await;
    outcome.with_context(|| format!("{} records were read; still open: {open:?}", read.len()))?;
    Ok(read)
}
