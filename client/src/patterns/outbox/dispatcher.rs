//! Dispatches outbox rows to one producer per topic, and tracks the last row stored in each partition.
//!
//! Invariants: a partition is asked for its last stored row before the relay sends it the first row. A stored row is
//! never sent again, and a row that is not stored is never skipped. The last stored record must match a row of this
//! outbox, so another outbox with the same relay name cannot cause rows to be skipped.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{Reason, backoff::Backoff};
use futures::future::{join_all, try_join_all};

use super::{OUTBOX_SEQUENCE_HEADER, error::RelayError, store::OutboxRow};
use crate::{
    cluster::Cluster,
    consumer::ConsumedRecord,
    error::ClientError,
    patterns::resumable::{BatchSet, ResumableProducer, ResumePoint, Undelivered},
    record::Record,
};

/// The limit on topics that one relay writes to.
const TOPICS_MAX: usize = 256;
/// How many partitions are asked for their last stored row concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// How long a row's delivery is retried. It is long, so that the relay outlasts broker outages.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The producers of one relay.
#[derive(Debug)]
pub(super) struct Dispatcher {
    cluster: Arc<Cluster>,
    relay: String,
    topics: BTreeMap<Arc<str>, TopicState>,
}

/// The producer and progress for one topic.
#[derive(Debug)]
struct TopicState {
    producer: ResumableProducer,
    /// The sequence of the last stored row, for each partition that was asked.
    stored: BTreeMap<u32, u64>,
    /// The record that each sequence in `stored` came from, until it has been compared with its row.
    last_records: BTreeMap<u32, ConsumedRecord>,
}

/// The rows of one delivery: all pending rows up to the sequence `up_to`.
#[derive(Debug)]
pub(super) struct RowBatch {
    pending: Vec<PendingRow>,
    up_to: u64,
}

/// A check that is due before rows are skipped as already stored: the outbox must hold the row that matches the
/// partition's last record.
#[derive(Debug)]
pub(super) struct ResumeCheck {
    pub(super) sequence: u64,
    /// The first row that would be skipped.
    pub(super) first: u64,
    topic: Arc<str>,
    partition: u32,
    last_record: ConsumedRecord,
}

impl ResumeCheck {
    /// Whether `row` is the row that was stored.
    pub(super) fn matches(&self, row: Option<&OutboxRow>) -> bool {
        row.is_some_and(|row| {
            row.sequence == self.sequence
                && *row.topic == *self.topic
                && row.record.key.as_ref() == self.last_record.key()
                && row.record.value == *self.last_record.value()
        })
    }

    pub(super) fn error(self, relay: &str) -> RelayError {
        let Self { sequence, first: _, topic, partition, last_record } = self;
        let (relay, topic, offset) = (relay.to_owned(), topic.to_string(), last_record.offset());
        RelayError::AnotherOutbox { relay, topic, partition, offset, sequence }
    }
}

/// A row prepared for delivery.
#[derive(Debug)]
struct PendingRow {
    sequence: u64,
    topic: Arc<str>,
    partition: u32,
    record: Record,
}

/// The outcome of one delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Relayed {
    /// All rows up to this sequence are stored.
    pub(super) up_to: u64,
    /// Rows sent.
    pub(super) sent: u64,
    /// Rows that an earlier relay had stored.
    pub(super) stored_before: u64,
}

impl Dispatcher {
    pub(super) fn new(cluster: Arc<Cluster>, relay: String) -> Self {
        Self { cluster, relay, topics: BTreeMap::new() }
    }

    /// Takes as many rows from the front of `rows` as one delivery holds, and finds out which of them are already
    /// stored.
    pub(super) async fn next_batch(&mut self, rows: &mut &[OutboxRow]) -> Result<RowBatch, RelayError> {
        let batch = self.fill(rows).await?;
        self.look_up_stored(&batch.pending).await?;
        Ok(batch)
    }

    /// Returns the checks that must pass before rows of this batch are skipped.
    pub(super) fn resume_checks(&mut self, batch: &RowBatch) -> Vec<ResumeCheck> {
        let mut resume_checks = Vec::new();
        for row in &batch.pending {
            if self.is_new(row) {
                continue;
            }
            let Some(state) = self.topics.get_mut(&row.topic) else { continue };
            let (topic, partition) = (row.topic.clone(), row.partition);
            let sequence = state.stored.get(&partition).copied().unwrap_or(0);
            let last_record = state.last_records.remove(&partition);
            let first = row.sequence;
            resume_checks.extend(last_record.map(|last_record| ResumeCheck {
                sequence,
                first,
                topic,
                partition,
                last_record,
            }));
        }
        resume_checks
    }

    /// Delivers the rows that are not stored yet.
    pub(super) async fn deliver(&mut self, batch: RowBatch) -> Result<Relayed, RelayError> {
        let RowBatch { pending, up_to } = batch;
        let count = pending.len() as u64;
        let fresh: Vec<PendingRow> = pending.into_iter().filter(|row| self.is_new(row)).collect();
        let sent = fresh.len() as u64;
        self.send(fresh).await?;
        Ok(Relayed { up_to, sent, stored_before: count - sent })
    }

    fn is_new(&self, row: &PendingRow) -> bool {
        let stored = self.topics.get(&row.topic).and_then(|state| state.stored.get(&row.partition));
        stored.is_none_or(|&stored| stored < row.sequence)
    }

    /// Collects the rows of one delivery.
    async fn fill(&mut self, rows: &mut &[OutboxRow]) -> Result<RowBatch, RelayError> {
        let (mut batch_set, mut pending, mut up_to) = (BatchSet::default(), Vec::new(), 0);
        let now_ms = self.cluster.time_ms_unless_wrong();
        while let Some((row, rest)) = rows.split_first() {
            let (topic, producer) = match self.producer(row).await {
                Ok(found) => found,
                Err(error) if pending.is_empty() => return Err(error),
                // Deliver the earlier rows first. The error recurs in the next batch.
                Err(_) => break,
            };
            let mut record = row.record.clone();
            record.send_before_ms = None;
            record.write_schedule_headers(|| now_ms);
            let partition =
                record.partition.unwrap_or_else(|| producer.partition_of(record.key.as_ref(), row.sequence));
            record.partition = Some(partition);
            record.headers.push((OUTBOX_SEQUENCE_HEADER.to_owned(), row.sequence.to_string().into()));
            if !batch_set.try_add(&topic, partition, &record, producer.batch_bytes()) {
                break;
            }
            pending.push(PendingRow { sequence: row.sequence, topic, partition, record });
            (up_to, *rows) = (row.sequence, rest);
        }
        Ok(RowBatch { pending, up_to })
    }

    /// Returns the producer for a row's topic. The first call opens it, which fences earlier relays.
    async fn producer(&mut self, row: &OutboxRow) -> Result<(Arc<str>, &ResumableProducer), RelayError> {
        let topic: Arc<str> = row.topic.as_str().into();
        if !self.topics.contains_key(&topic) {
            let (sequence, limit) = (row.sequence, TOPICS_MAX);
            if self.topics.len() >= limit {
                return Err(RelayError::TooManyTopics { sequence, topic: row.topic.clone(), limit });
            }
            let opened = self.open(&topic).await;
            let producer = opened.map_err(|source| RelayError::Topic { sequence, topic: row.topic.clone(), source })?;
            self.topics
                .insert(topic.clone(), TopicState { producer, stored: BTreeMap::new(), last_records: BTreeMap::new() });
        }
        let state = &self.topics[&topic];
        Ok((topic, &state.producer))
    }

    /// Looks up the last stored row of each target partition that has not been asked yet.
    async fn look_up_stored(&mut self, pending: &[PendingRow]) -> Result<(), RelayError> {
        let mut unknown = BTreeMap::new();
        for row in pending {
            let state = &self.topics[&row.topic];
            // A partition that does not exist is reported when its record is refused.
            if row.partition < state.producer.partitions() && !state.stored.contains_key(&row.partition) {
                unknown.entry((row.topic.clone(), row.partition)).or_insert(row.sequence);
            }
        }
        let unknown: Vec<_> = unknown.into_iter().map(|((topic, partition), row)| (topic, partition, row)).collect();
        for chunk in unknown.chunks(CONCURRENT_LOOKUPS_MAX) {
            let lookups: Vec<_> =
                chunk.iter().map(|(topic, partition, row)| self.look_up_partition(topic, *partition, *row)).collect();
            for (topic, partition, stored, last_record) in try_join_all(lookups).await? {
                if let Some(state) = self.topics.get_mut(&topic) {
                    state.stored.insert(partition, stored);
                    state.last_records.extend(last_record.map(|last_record| (partition, last_record)));
                }
            }
        }
        Ok(())
    }

    async fn open(&self, topic: &str) -> Result<ResumableProducer, ClientError> {
        let mut retry = BrokerRetry::new(&self.cluster);
        loop {
            match ResumableProducer::open(&self.cluster, topic, format!("{}.{topic}", self.relay), DELIVERY_TIMEOUT)
                .await
            {
                // Compaction may remove the last stored row. Stored again, that row would overwrite newer rows with its
                // key.
                Ok(producer) if producer.is_compacted() => {
                    let rule = "a topic without compaction";
                    return Err(ClientError::InvalidOption { option: "topic", found: topic.to_owned(), rule });
                }
                Ok(producer) => return Ok(producer),
                Err(error) => retry.back_off(error).await?,
            }
        }
    }

    async fn look_up_partition(
        &self,
        topic: &Arc<str>,
        partition: u32,
        sequence: u64,
    ) -> Result<(Arc<str>, u32, u64, Option<ConsumedRecord>), RelayError> {
        let producer = &self.topics[topic].producer;
        let mut retry = BrokerRetry::new(&self.cluster);
        let resume_point = loop {
            match producer.resume_point(partition).await {
                Ok(resume_point) => break resume_point,
                Err(error) => retry.back_off(error).await.map_err(|error| self.refused(topic, sequence, error))?,
            }
        };
        let stored = stored_up_to(&resume_point, topic, partition);
        let last_record = match resume_point {
            ResumePoint::Record(record) if stored > 0 => Some(record.detached()),
            _ => None,
        };
        Ok((topic.clone(), partition, stored, last_record))
    }

    async fn send(&mut self, pending: Vec<PendingRow>) -> Result<(), RelayError> {
        let names: BTreeSet<&Arc<str>> = pending.iter().map(|row| &row.topic).collect();
        let deliveries: Vec<_> = names.into_iter().map(|topic| self.deliver_to(topic, &pending)).collect();
        // Wait for all topics, so that nothing is still in flight when an error is returned.
        let outcomes = join_all(deliveries).await;
        outcomes.into_iter().collect::<Result<Vec<()>, _>>()?;
        for row in pending {
            if let Some(state) = self.topics.get_mut(&row.topic) {
                state.stored.insert(row.partition, row.sequence);
            }
        }
        Ok(())
    }

    /// Delivers the rows of one topic.
    async fn deliver_to(&self, topic: &Arc<str>, pending: &[PendingRow]) -> Result<(), RelayError> {
        let of_topic = pending.iter().filter(|row| row.topic == *topic);
        let (rows, records): (Vec<_>, Vec<_>) = of_topic.map(|row| (row.sequence, row.record.clone())).unzip();
        let delivered = self.topics[topic].producer.deliver(&records).await;
        delivered.map_err(|(index, error)| undelivered(&self.relay, topic, rows[index], error))
    }

    fn refused(&self, topic: &str, sequence: u64, source: ClientError) -> RelayError {
        let topic = topic.to_owned();
        match source.reason() {
            Some(Reason::ProducerFenced) => RelayError::Fenced { relay: self.relay.clone(), topic },
            _ => RelayError::Topic { sequence, topic, source },
        }
    }
}

/// Retries calls to unavailable brokers with backoff and without a deadline.
struct BrokerRetry<'a> {
    cluster: &'a Cluster,
    backoff: Backoff,
}

impl<'a> BrokerRetry<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(5)) }
    }

    /// Backs off after a retryable error, and returns any other error.
    async fn back_off(&mut self, error: ClientError) -> Result<(), ClientError> {
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::warn!(%error, "a broker call failed; the relay will retry");
        tokio::time::sleep(self.backoff.next_jittered(self.cluster.env.random(), None)).await;
        Ok(())
    }
}

/// Returns the sequence of the last row stored in a partition; 0 if there is none.
fn stored_up_to(resume_point: &ResumePoint, topic: &str, partition: u32) -> u64 {
    match resume_point {
        ResumePoint::Start => 0,
        ResumePoint::Record(record) => {
            let sequence =
                record.header(OUTBOX_SEQUENCE_HEADER).and_then(|value| std::str::from_utf8(value).ok()?.parse().ok());
            sequence.unwrap_or_else(|| {
                tracing::warn!(
                    topic,
                    partition,
                    offset = record.offset(),
                    "the relay's last record has no valid sequence header"
                );
                0
            })
        }
        ResumePoint::Removed { offset } => {
            tracing::warn!(
                topic,
                partition,
                offset,
                "retention has removed the relay's last record: rows that were stored and not marked done will be stored again"
            );
            0
        }
    }
}

fn undelivered(relay: &str, topic: &str, sequence: u64, error: Undelivered) -> RelayError {
    let topic = topic.to_owned();
    if error.is_fenced() {
        return RelayError::Fenced { relay: relay.to_owned(), topic };
    }
    let source: Arc<dyn Error + Send + Sync> = match error {
        Undelivered::Refused(error) => Arc::new(error),
        Undelivered::Failed(error) => Arc::new(*error),
    };
    RelayError::Row { sequence, topic, source }
}
