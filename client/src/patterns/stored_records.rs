//! Finds out whether a [`ResumableProducer`]'s name has stored a certain record in a partition, by reading the
//! partition backwards from the last one.
//!
//! An outbox relay and a replay of dead letters search after a crash, so that they resend only the missing records.
//!
//! The last record alone says how far the producer got, but not which records went to this partition: the topic may
//! have had another partition count, or the records may have come from another source.
//!
//! The caller numbers its records in ascending order. The search ends at the producer's first record with the wanted
//! number or a lower one, which after a crash is in its last batch.

use std::collections::BTreeMap;

use super::resumable::ResumableProducer;
use crate::{
    consumer::{ConsumedRecord, OnLoss},
    error::{ClientError, ConsumeError},
};

/// How many offsets the first read covers. Each further read covers four times as many, up to the maximum.
const SPAN_MIN: u64 = 64;
const SPAN_MAX: u64 = 1 << 16;

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Search<T> {
    Found(T),
    Absent,
    /// The part of the log that could hold the record was removed by retention.
    Unknown,
}

/// The producer's records in one partition, as far as they have been read.
#[derive(Debug)]
pub(crate) struct StoredRecords<T> {
    partition: u32,
    /// The offsets from here to the producer's last record have been read.
    read_from: u64,
    /// How many offsets the next read covers.
    span: u64,
    /// The lowest number that has been read.
    lowest: u64,
    /// Nothing below `read_from` can be read.
    is_cut_off: bool,
    by_number: BTreeMap<u64, T>,
}

impl<T: Clone> StoredRecords<T> {
    /// `last_offset` is the offset of the producer's last record in the partition.
    pub(crate) fn new(partition: u32, last_offset: u64) -> Self {
        let read_from = last_offset + 1;
        let by_number = BTreeMap::new();
        Self { partition, read_from, span: SPAN_MIN, lowest: u64::MAX, is_cut_off: false, by_number }
    }

    /// Searches for a number, which must not be below that of an earlier search. `describe` gives a record's number and
    /// what to remember of it, or `None` for a record that precedes all numbered ones.
    ///
    /// # Errors
    /// The partition can't be read now. The search may be repeated.
    pub(crate) async fn search(
        &mut self,
        producer: &ResumableProducer,
        number: u64,
        describe: &(impl Fn(&ConsumedRecord) -> Option<(u64, T)> + Sync),
    ) -> Result<Search<T>, ClientError> {
        // Read backwards until the number is reached, or no earlier offset can be read.
        while self.lowest > number && self.read_from > 0 && !self.is_cut_off {
            let from = self.read_from.saturating_sub(self.span);
            let (records, is_complete) = self.read(producer, from, describe).await?;

            // Newest first: if a number was stored twice, the later record counts.
            for described in records.into_iter().rev() {
                let Some((found, value)) = described else {
                    // No numbered record precedes this record, so nothing earlier needs to be read.
                    self.lowest = 0;
                    continue;
                };
                self.lowest = self.lowest.min(found);
                // Later searches ask for no lower number.
                if found >= number {
                    self.by_number.entry(found).or_insert(value);
                }
            }

            self.read_from = from;
            self.span = (self.span * 4).min(SPAN_MAX);
            self.is_cut_off = !is_complete;
        }

        if let Some(value) = self.by_number.get(&number) {
            return Ok(Search::Found(value.clone()));
        }
        let may_be_removed = self.is_cut_off && self.lowest > number;
        Ok(if may_be_removed { Search::Unknown } else { Search::Absent })
    }

    /// Describes the producer's records from `from` up to `read_from`, and returns whether retention has left them all.
    async fn read(
        &self,
        producer: &ResumableProducer,
        from: u64,
        describe: &(impl Fn(&ConsumedRecord) -> Option<(u64, T)> + Sync),
    ) -> Result<(Vec<Option<(u64, T)>>, bool), ClientError> {
        // Under ACLs or behind an open transaction, the broker selects the producer's records. Otherwise a consumer
        // reads all records, and counts those that retention has removed as `skipped`.
        if let Some(reader) = producer.own_records(self.partition).await? {
            return reader.read(from..self.read_from, |record| describe(&record)).await;
        }

        let partition = self.partition;
        let waited = producer.request_timeout();
        let id = producer.id();
        let mut consumer = producer.read(partition, from, OnLoss::Earliest).await?;
        let mut records = Vec::new();
        let mut next = from;
        let mut is_complete = true;

        while next < self.read_from {
            let record = match crate::time::timeout(waited, consumer.next()).await {
                Ok(Ok(record)) => record.ok_or(ClientError::Closed)?,
                Ok(Err(ConsumeError::Refused { refusal, .. })) => return Err(ClientError::Refused(refusal)),
                // Skip the batch: it belongs to another producer, because this producer's batches can be decoded.
                Ok(Err(ConsumeError::Undecodable { next_offset, .. })) => {
                    is_complete &= consumer.skipped() == 0;
                    next = next_offset;
                    consumer = producer.read(partition, next, OnLoss::Earliest).await?;
                    continue;
                }
                Ok(Err(error)) => return Err(ClientError::Protocol(error.to_string())),
                Err(_timed_out) => {
                    // A consumer that has passed the range without a record shows that retention has removed the rest.
                    if consumer.positions().get(&partition).is_some_and(|&position| position >= self.read_from) {
                        break;
                    }
                    let what = format!("read partition {partition} of {:?} from {next}", producer.topic());
                    return Err(ClientError::Timeout { what, waited, last: "its leader sent nothing".to_owned() });
                }
            };

            next = record.offset() + 1;
            if record.offset() < self.read_from && consumer.last_producer() == id {
                records.push(describe(&record));
            }
        }

        Ok((records, is_complete && consumer.skipped() == 0))
    }
}
