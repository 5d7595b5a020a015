//! A relay's progress in one topic: the partition counts that rows are sent with, and the rows that are stored.
//!
//! A relay publishes the rows in the order of their sequence, and then marks them done. After a crash, the next relay
//! must skip the rows that are stored but not done. A row's partition depends on the topic's partition count, which may
//! have grown since the row was sent.
//!
//! Invariants:
//! - A partition is asked for its last stored row before the relay sends it a row, and gets only later rows.
//! - A row counts as stored only if its record is found in the log.
//! - All rows that are stored and not done were sent with one partition count, which each record carries. A relay
//!   switches to a higher count only when they are done. Stored records of 0.1.0 carry none, so every count that
//!   the topic has had is tried.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::try_join_all;

use super::{OUTBOX_SEQUENCE_HEADER, PARTITIONS_HEADER, content::Content, error::RelayError, store::OutboxRow};
use crate::{
    consumer::ConsumedRecord,
    error::ClientError,
    patterns::{
        resumable::{ResumableProducer, ResumePoint, number_in, partition_among},
        stored_records::{Search, StoredRecords},
    },
    record::Record,
};

/// How many partitions are asked for their last stored row concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// The producer and progress for one topic. A call that fails may be repeated.
#[derive(Debug)]
pub(super) struct TopicProgress {
    pub(super) producer: ResumableProducer,
    topic: Arc<str>,
    /// The partition counts that the topic has had, ascending. New rows are sent with the last.
    counts: Vec<u32>,
    /// Set once the topic is known to have grown.
    earlier: Option<EarlierRows>,
    /// The partitions that have been asked for their last stored row; `None` for a partition without a row.
    partitions: BTreeMap<u32, Option<PartitionProgress>>,
}

/// The rows that may have been sent before the relay adopted the current partition count.
#[derive(Debug)]
struct EarlierRows {
    /// The sequence of the last such row.
    up_to: u64,
    /// The partition counts that these rows may have been sent with.
    counts: Vec<u32>,
}

#[derive(Debug)]
struct PartitionProgress {
    last: StoredRow,
    /// The partition count that the last row was sent with.
    sent_with: Option<u32>,
    /// The fingerprint of an earlier relay's last record, until it has been compared with its row.
    unchecked: Option<u64>,
    /// The fingerprints of earlier relays' records, by sequence.
    records: StoredRecords<u64>,
}

/// A row, and where it is stored.
#[derive(Clone, Debug)]
pub(super) struct StoredRow {
    pub(super) sequence: u64,
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

impl StoredRow {
    /// The error for an outbox that this row does not belong to.
    pub(super) fn another_outbox(&self, relay: &str) -> RelayError {
        let relay = relay.to_owned();
        let topic = self.topic.to_string();
        let Self { sequence, partition, offset, .. } = *self;
        RelayError::AnotherOutbox { relay, topic, partition, offset, sequence }
    }
}

/// A check that is due before rows are skipped as already stored: the outbox must hold the row that matches the
/// partition's last record.
#[derive(Debug)]
pub(super) struct ResumeCheck {
    pub(super) last: StoredRow,
    /// The first row that would be skipped.
    pub(super) first: u64,
    fingerprint: u64,
}

impl ResumeCheck {
    /// Whether `row` is the row that was stored.
    pub(super) fn matches(&self, row: Option<&OutboxRow>) -> bool {
        row.is_some_and(|row| {
            *row.topic == *self.last.topic && Content::of_row(&row.record).fingerprint() == self.fingerprint
        })
    }
}

/// What is known of a pending row.
#[derive(Debug)]
pub(super) enum RowState {
    /// An earlier relay stored the row. Holds the last stored row of the same partition.
    Stored(StoredRow),
    /// The row is not stored, and goes to this partition.
    Unsent(u32),
    /// The row is not stored, although the partition has reached the row's sequence. So the partition's last row, which
    /// this variant holds, comes from another outbox.
    Foreign(StoredRow),
}

impl TopicProgress {
    pub(super) fn new(producer: ResumableProducer) -> Self {
        Self {
            topic: producer.topic().into(),
            producer,
            counts: Vec::new(),
            earlier: None,
            partitions: BTreeMap::new(),
        }
    }

    /// Adopts the topic's partition count. Call it only while every row that this relay has sent is done.
    ///
    /// If the topic has grown, the new count would look for an earlier relay's rows in the wrong partitions, and store
    /// the rows twice. So all rows up to the newest stored row keep the count which that row was sent with.
    pub(super) async fn adopt_count(&mut self) -> Result<(), ClientError> {
        if self.counts.last().is_some_and(|&count| count >= self.producer.partitions()) {
            return Ok(());
        }

        let counts = self.producer.partition_counts().await?;
        // More than one count means that the topic has grown.
        if let [_, .., current] = counts[..] {
            // Rows can be in any partition. Asking also fences the previous relay everywhere, or fails if this one was
            // replaced: a new partition's leader knows of each claim of the name from before the growth.
            self.look_up((0..current).collect()).await?;

            let newest = self.partitions.values().flatten().max_by_key(|partition| partition.last.sequence);
            self.earlier = newest.map(|newest| newest.earlier_rows(&counts));
        }

        self.counts = counts;
        Ok(())
    }

    /// Whether the topic has had more than one partition count.
    pub(super) fn has_grown(&self) -> bool {
        self.counts.len() > 1
    }

    /// The partition counts that a row may have been sent with, and is sent with.
    fn counts_of(&self, sequence: u64) -> &[u32] {
        match &self.earlier {
            Some(earlier) if sequence <= earlier.up_to => &earlier.counts,
            _ => &self.counts[self.counts.len() - 1..],
        }
    }

    /// Whether a delivery that starts at the row `first` may include a later row.
    pub(super) fn may_join(&self, first: u64, sequence: u64) -> bool {
        self.counts_of(first) == self.counts_of(sequence)
    }

    /// Adds the relay's headers to a row's record, and returns the partitions that may hold it; usually one.
    pub(super) fn prepare(&self, sequence: u64, record: &mut Record) -> Vec<u32> {
        let counts = self.counts_of(sequence);
        record.headers.push((OUTBOX_SEQUENCE_HEADER.to_owned(), sequence.to_string().into()));
        if let [count] = counts {
            record.headers.push((PARTITIONS_HEADER.to_owned(), count.to_string().into()));
        }

        match record.partition {
            Some(partition) => vec![partition],
            None => counts.iter().map(|&count| partition_among(count, record.key.as_ref(), sequence)).collect(),
        }
    }

    /// Asks for the last stored row of those partitions that have not been asked yet.
    pub(super) async fn look_up(&mut self, partitions: BTreeSet<u32>) -> Result<(), ClientError> {
        let mut unknown: Vec<u32> = partitions.into_iter().filter(|at| !self.partitions.contains_key(at)).collect();
        if let Some(&highest) = unknown.last()
            && !self.producer.has_partition(highest).await
        {
            // A partition that does not exist is reported when its record is refused.
            unknown.retain(|&partition| partition < self.producer.partitions());
        }

        for chunk in unknown.chunks(CONCURRENT_LOOKUPS_MAX) {
            let lookups: Vec<_> = chunk.iter().map(|&partition| self.producer.resume_point(partition)).collect();
            let resume_points = try_join_all(lookups).await?;
            for (&partition, resume_point) in chunk.iter().zip(resume_points) {
                self.partitions.insert(partition, PartitionProgress::resume(&self.topic, partition, resume_point));
            }
        }
        Ok(())
    }

    /// The check that is due before a row counts as stored in this partition, unless it has been returned before.
    pub(super) fn resume_check(&mut self, sequence: u64, partition: u32) -> Option<ResumeCheck> {
        let progress = self.partitions.get_mut(&partition)?.as_mut()?;
        if sequence > progress.last.sequence {
            return None;
        }
        let fingerprint = progress.unchecked.take()?;
        Some(ResumeCheck { fingerprint, last: progress.last.clone(), first: sequence })
    }

    /// Finds out whether a row is stored in one of `partitions`, which is not empty. Rows must come in order.
    ///
    /// A restored database reuses sequences, so skipping a row by sequence alone could lose an event. The stored record
    /// must therefore have the row's content too. If retention has removed the evidence, the row is sent again, because
    /// a duplicate is better than a loss.
    pub(super) async fn state_of(
        &mut self,
        sequence: u64,
        record: &Record,
        partitions: &[u32],
    ) -> Result<RowState, ClientError> {
        // The first partition that can still take the row in order.
        let mut send_to = None;
        // The last row of a partition that has gone past this sequence without storing the row.
        let mut overtaken_by = None;

        for &partition in partitions {
            let progress = match self.partitions.get_mut(&partition) {
                Some(Some(progress)) if sequence <= progress.last.sequence => progress,
                // The partition has no row, or only earlier rows.
                _ => {
                    send_to.get_or_insert(partition);
                    continue;
                }
            };

            match progress.records.search(&self.producer, sequence, &describe).await? {
                Search::Found(fingerprint) if fingerprint == Content::of_row(record).fingerprint() => {
                    return Ok(RowState::Stored(progress.last.clone()));
                }
                Search::Found(_) => return Ok(RowState::Foreign(progress.last.clone())),
                Search::Absent => overtaken_by = Some(progress.last.clone()),
                Search::Unknown => {
                    warn_of_removal(&self.topic, partition);
                    self.partitions.insert(partition, None);
                    send_to.get_or_insert(partition);
                }
            }
        }

        if let Some(partition) = send_to {
            return Ok(RowState::Unsent(partition));
        }
        // Every possible partition has gone past the row, which a relay of this outbox would not have done.
        let Some(last) = overtaken_by else { unreachable!("a row has a partition") };
        Ok(RowState::Foreign(last))
    }

    /// Records that this relay has stored a row.
    pub(super) fn sent(&mut self, row: StoredRow) {
        let sent_with = match self.counts_of(row.sequence) {
            [count] => Some(*count),
            _ => None,
        };
        let partition = row.partition;
        let records = StoredRecords::new(row.partition, row.offset);
        self.partitions.insert(partition, Some(PartitionProgress { last: row, sent_with, unchecked: None, records }));
    }
}

impl PartitionProgress {
    /// The rows up to this partition's last row. They keep the count that the last row was sent with. If that count is
    /// not recorded or not among `topic_counts`, every count is possible.
    fn earlier_rows(&self, topic_counts: &[u32]) -> EarlierRows {
        let counts = match self.sent_with {
            Some(count) if topic_counts.contains(&count) => vec![count],
            _ => topic_counts.to_vec(),
        };
        EarlierRows { up_to: self.last.sequence, counts }
    }

    /// The progress that earlier relays have left; `None` if no row is known to be stored.
    fn resume(topic: &Arc<str>, partition: u32, resume_point: ResumePoint) -> Option<Self> {
        let record = match resume_point {
            ResumePoint::Start => return None,
            ResumePoint::Record(record) => record,
            ResumePoint::Removed { .. } => {
                warn_of_removal(topic, partition);
                return None;
            }
        };

        let offset = record.offset();
        let Some((sequence, fingerprint)) = describe(&record) else {
            tracing::warn!(%topic, partition, offset, "the relay's last record has no valid sequence header");
            return None;
        };

        Some(Self {
            last: StoredRow { sequence, topic: topic.clone(), partition, offset },
            sent_with: number_in(&record, PARTITIONS_HEADER),
            unchecked: Some(fingerprint),
            records: StoredRecords::new(partition, offset),
        })
    }
}

/// The sequence and fingerprint of a relay's record.
fn describe(record: &ConsumedRecord) -> Option<(u64, u64)> {
    Some((number_in(record, OUTBOX_SEQUENCE_HEADER)?, Content::of_stored(record).fingerprint()))
}

fn warn_of_removal(topic: &str, partition: u32) {
    tracing::warn!(
        topic,
        partition,
        "the relay's last records can no longer be read: rows that were stored and not marked done will be stored again"
    );
}
