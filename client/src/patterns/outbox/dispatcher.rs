//! Groups outbox rows into deliveries, and sends the rows that are not stored yet through one producer per topic.
//!
//! The outbox's rows are numbered by a *sequence*. The relay publishes the rows and then marks them *done* in the
//! table. After a crash, a row can be stored in its topic but not done. A *delivery* is a run of rows that fills at
//! most one batch per partition.
//!
//! With one batch per partition in flight, a crash leaves no gap before a partition's last stored row. The next relay
//! computes a row's partition from the topic's partition count, so the rows of a delivery share one count per topic.
//!
//! Invariants: a stored row is never sent again, and a row that is not stored is never skipped. The caller marks each
//! delivery done before it asks for the next.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{Reason, backoff::Backoff};
use futures::future::{BoxFuture, join_all};

use super::{
    error::RelayError,
    progress::{ResumeCheck, RowState, StoredRow, TopicProgress},
    store::OutboxRow,
};
use crate::{
    cluster::Cluster,
    error::ClientError,
    patterns::resumable::{BatchSet, ResumableProducer, Undelivered},
    producer::Role,
    record::Record,
};

/// The limit on topics that one relay writes to.
const TOPICS_MAX: usize = 256;
/// How long a row's delivery is retried. It is long, so that the relay outlasts broker outages.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The producers of one relay.
#[derive(Debug)]
pub(super) struct Dispatcher {
    cluster: Arc<Cluster>,
    relay: String,
    topics: BTreeMap<Arc<str>, TopicProgress>,
    /// The sequence of the last delivered row, and a stored row with that sequence or a later one.
    delivered: Option<(u64, StoredRow)>,
    /// See [`Self::take_opened_grown_topic`].
    opened_grown_topic: bool,
}

/// A row prepared for delivery.
#[derive(Debug)]
pub(super) struct PendingRow {
    sequence: u64,
    topic: Arc<str>,
    /// The partitions that may hold the row; never empty.
    partitions: Vec<u32>,
    record: Record,
}

/// The rows of a delivery that must be sent to one topic. The two lists are parallel.
#[derive(Default)]
struct UnsentRows {
    sequences: Vec<u64>,
    records: Vec<Record>,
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
        Self { cluster, relay, topics: BTreeMap::new(), delivered: None, opened_grown_topic: false }
    }

    /// How many of the rows so far a policy's split has selected.
    pub(super) fn unsplit(&self) -> u64 {
        self.topics.values().map(|progress| progress.producer.unsplit()).sum()
    }

    /// Whether a topic that has gained partitions was opened since the last call. The caller must then fetch the rows
    /// again: before being fenced, the previous relay may have finished those rows and switched to another count.
    pub(super) fn take_opened_grown_topic(&mut self) -> bool {
        std::mem::take(&mut self.opened_grown_topic)
    }

    /// Checks the outbox's first row. If its sequence has been delivered, the database has gone back.
    pub(super) fn check_not_relayed(&self, first: &OutboxRow) -> Result<(), RelayError> {
        match &self.delivered {
            Some((up_to, stored)) if first.sequence <= *up_to => Err(stored.another_outbox(&self.relay)),
            _ => Ok(()),
        }
    }

    /// Takes as many leading rows as one delivery holds, at least one, and asks their partitions for the last stored
    /// row.
    pub(super) fn next_batch<'a>(
        &'a mut self,
        rows: &'a [OutboxRow],
    ) -> BoxFuture<'a, Result<Vec<PendingRow>, RelayError>> {
        Box::pin(async move {
            let batch = self.fill(rows).await?;

            // For each topic: the sequence of its first row, which an error names, and the partitions to ask.
            let mut by_topic: BTreeMap<&Arc<str>, (u64, BTreeSet<u32>)> = BTreeMap::new();
            for row in &batch {
                let (_, partitions) = by_topic.entry(&row.topic).or_insert((row.sequence, BTreeSet::new()));
                partitions.extend(&row.partitions);
            }

            for (topic, (sequence, partitions)) in by_topic {
                let mut retry = BrokerRetry::new(&self.cluster);
                while let Err(error) = opened(&mut self.topics, topic).look_up(partitions.clone()).await {
                    retry.back_off(error).await.map_err(|error| refused(&self.relay, topic, sequence, error))?;
                }
            }
            Ok(batch)
        })
    }

    /// Returns the checks that must pass before rows of this batch are skipped.
    pub(super) fn resume_checks(&mut self, batch: &[PendingRow]) -> Vec<ResumeCheck> {
        let mut checks = Vec::new();
        for row in batch {
            let progress = opened(&mut self.topics, &row.topic);
            checks.extend(row.partitions.iter().filter_map(|&at| progress.resume_check(row.sequence, at)));
        }
        checks
    }

    /// Delivers the rows that are not stored yet.
    pub(super) fn deliver(&mut self, batch: Vec<PendingRow>) -> BoxFuture<'_, Result<Relayed, RelayError>> {
        Box::pin(async move {
            let mut relayed = Relayed { up_to: batch.last().map_or(0, |row| row.sequence), ..Relayed::default() };
            let mut unsent: BTreeMap<Arc<str>, UnsentRows> = BTreeMap::new();
            for row in batch {
                match self.state_of(&row).await? {
                    RowState::Stored(last) => {
                        relayed.stored_before += 1;
                        self.note_delivered(row.sequence, &last);
                    }
                    RowState::Unsent(partition) => {
                        relayed.sent += 1;
                        let UnsentRows { sequences, records } = unsent.entry(row.topic).or_default();
                        sequences.push(row.sequence);
                        records.push(row.record.partition(partition));
                    }
                    // The partition has reached this sequence with other rows, so skipping this row would lose it.
                    RowState::Foreign(last) => return Err(last.another_outbox(&self.relay)),
                }
            }

            self.send(unsent).await?;
            Ok(relayed)
        })
    }

    /// Waits a limited time for the shadow copies of all topics.
    pub(super) fn flush_shadows(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join_all(self.topics.values().map(|progress| progress.producer.flush_shadows())).await;
        })
    }

    /// Collects the leading rows that form one delivery. The delivery ends before a row that does not fit, that needs
    /// another partition count, or whose topic can't be opened.
    async fn fill(&mut self, rows: &[OutboxRow]) -> Result<Vec<PendingRow>, RelayError> {
        let mut batch_set = BatchSet::default();
        let mut batch = Vec::<PendingRow>::new();
        let mut prepared_topics: BTreeSet<Arc<str>> = BTreeSet::new();
        let now_ms = self.cluster.time_ms_unless_wrong();

        for row in rows {
            let topic: Arc<str> = row.topic.as_str().into();
            let sequence = row.sequence;
            // Prepare a topic once per delivery, so that all rows for the topic use the same partition count.
            if prepared_topics.insert(topic.clone()) {
                match self.prepare_topic(&topic, sequence).await {
                    Ok(()) => {}
                    Err(error) if batch.is_empty() => return Err(error),
                    // Deliver the earlier rows first. The error recurs in the next batch.
                    Err(_) => break,
                }
            }

            let progress = &self.topics[&topic];
            let mut record = row.record.clone();
            // A committed row is delivered however late it is.
            record.send_before_ms = None;
            record.write_schedule_headers(|| now_ms);
            let partitions = progress.prepare(sequence, &mut record);

            let has_same_count = batch.first().is_none_or(|first| progress.may_join(first.sequence, sequence));
            if !has_same_count {
                break;
            }
            // A row has several possible partitions only if an earlier relay's partition count is unknown.
            let was_added = batch_set.try_add(&topic, partitions[0], &record, progress.producer.batch_bytes());
            if !was_added {
                break;
            }
            batch.push(PendingRow { sequence, topic, partitions, record });
        }
        Ok(batch)
    }

    /// Adopts a topic's partition count. The first call opens its producer, which fences earlier relays.
    async fn prepare_topic(&mut self, topic: &Arc<str>, sequence: u64) -> Result<(), RelayError> {
        let is_first = !self.topics.contains_key(topic);
        if is_first {
            if self.topics.len() >= TOPICS_MAX {
                return Err(RelayError::TooManyTopics { sequence, topic: topic.to_string(), limit: TOPICS_MAX });
            }
            let producer = self.open(topic).await;
            let producer =
                producer.map_err(|source| RelayError::Topic { sequence, topic: topic.to_string(), source })?;
            self.topics.insert(topic.clone(), TopicProgress::new(producer));
        }

        let mut retry = BrokerRetry::new(&self.cluster);
        while let Err(error) = opened(&mut self.topics, topic).adopt_count().await {
            retry.back_off(error).await.map_err(|error| refused(&self.relay, topic, sequence, error))?;
        }
        self.opened_grown_topic |= is_first && self.topics[topic].has_grown();
        Ok(())
    }

    async fn open(&self, topic: &str) -> Result<ResumableProducer, ClientError> {
        let mut retry = BrokerRetry::new(&self.cluster);
        loop {
            let name = format!("{}.{topic}", self.relay);
            match ResumableProducer::open_as(
                Role::Relay,
                crate::Compression::None,
                &self.cluster,
                topic,
                name,
                DELIVERY_TIMEOUT,
            )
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

    async fn state_of(&mut self, row: &PendingRow) -> Result<RowState, RelayError> {
        let PendingRow { sequence, topic, partitions, record } = row;
        let mut retry = BrokerRetry::new(&self.cluster);
        loop {
            match opened(&mut self.topics, topic).state_of(*sequence, record, partitions).await {
                Ok(state) => return Ok(state),
                Err(error) => {
                    retry.back_off(error).await.map_err(|error| refused(&self.relay, topic, *sequence, error))?
                }
            }
        }
    }

    /// Sends the rows of all topics concurrently, and notes where each row is stored.
    async fn send(&mut self, unsent: BTreeMap<Arc<str>, UnsentRows>) -> Result<(), RelayError> {
        let mut deliveries = Vec::new();
        for (topic, rows) in &unsent {
            deliveries.push(self.topics[topic].producer.deliver(&rows.records));
        }

        // Wait for all topics, so that nothing is still in flight when an error is returned.
        let outcomes = join_all(deliveries).await;
        for ((topic, rows), outcome) in unsent.into_iter().zip(outcomes) {
            let UnsentRows { sequences, records } = rows;
            let offsets =
                outcome.map_err(|(index, error)| undelivered(&self.relay, &topic, sequences[index], error))?;
            for ((sequence, record), offset) in sequences.into_iter().zip(records).zip(offsets) {
                let partition = record.partition.unwrap_or_default();
                let row = StoredRow { sequence, topic: topic.clone(), partition, offset };
                self.note_delivered(sequence, &row);
                opened(&mut self.topics, &topic).sent(row);
            }
        }
        Ok(())
    }

    fn note_delivered(&mut self, sequence: u64, stored: &StoredRow) {
        if self.delivered.as_ref().is_none_or(|(up_to, _)| *up_to < sequence) {
            self.delivered = Some((sequence, stored.clone()));
        }
    }
}

/// The progress of a pending row's topic.
fn opened<'a>(topics: &'a mut BTreeMap<Arc<str>, TopicProgress>, topic: &str) -> &'a mut TopicProgress {
    topics.get_mut(topic).unwrap_or_else(|| unreachable!("topic {topic:?} is opened before its rows are taken"))
}

/// Retries calls to unavailable brokers with backoff and without a deadline.
pub(super) struct BrokerRetry<'a> {
    cluster: &'a Cluster,
    backoff: Backoff,
}

impl<'a> BrokerRetry<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(5)) }
    }

    /// Backs off after a retryable error, and returns any other error.
    pub(super) async fn back_off(&mut self, error: ClientError) -> Result<(), ClientError> {
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::warn!(%error, "a broker call failed; the relay will retry");
        crate::time::sleep(self.backoff.next_jittered(self.cluster.env.random(), None)).await;
        Ok(())
    }
}

fn refused(relay: &str, topic: &str, sequence: u64, source: ClientError) -> RelayError {
    let topic = topic.to_owned();
    match source.reason() {
        Some(Reason::ProducerFenced) => RelayError::Fenced { relay: relay.to_owned(), topic },
        _ => RelayError::Topic { sequence, topic, source },
    }
}

fn undelivered(relay: &str, topic: &str, sequence: u64, error: Undelivered) -> RelayError {
    let topic = topic.to_owned();
    if error.is_fenced() {
        return RelayError::Fenced { relay: relay.to_owned(), topic };
    }

    let source: Arc<dyn Error + Send + Sync> = match error {
        Undelivered::Refused(error) => Arc::new(error),
        Undelivered::Failed(error) => match *error {
            // Nothing is wrong with the row, so the error must not advise deleting it.
            crate::DeliveryError::Rejected { refusal, .. } | crate::DeliveryError::Unknown { last: refusal, .. }
                if refusal.denies_access() =>
            {
                return RelayError::Topic { sequence, topic, source: refusal.into() };
            }
            error => Arc::new(error),
        },
    };
    RelayError::Row { sequence, topic, source }
}
