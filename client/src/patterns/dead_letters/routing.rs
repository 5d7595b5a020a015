//! The partition that a dead letter is replayed to, and which dead letters an interrupted replay has stored.
//!
//! A replay first lists its dead letters in an entry of the replay journal. After a crash, the next replay must publish
//! only the missing records of the last entry, or the target would get duplicates.
//!
//! The partition depends on the target topic's partition count, which may have grown since the interruption. So each
//! journal entry records the count that it is published with.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    record::{DeadLetterRecord, ENTRY_HEADER, REPLAYED_HEADER, parse_location},
    target::origin_of,
};
use crate::{
    consumer::ConsumedRecord,
    error::ClientError,
    patterns::{
        resumable::{ResumableProducer, ResumePoint, number_in, partition_among},
        stored_records::{Search, StoredRecords},
    },
};

/// Chooses one of `partitions` in the producer's topic: the original one, also in a replay topic, or by key in another
/// topic. A topic with a key index takes a record only by key, and may have replaced the original under the same name.
pub(super) fn partition_of(letter: &DeadLetterRecord, producer: &ResumableProducer, partitions: u32) -> u32 {
    let metadata = letter.metadata();
    let to = producer.topic();
    let is_origin = metadata.topic == to || metadata.topic == origin_of(to);
    if is_origin && !producer.has_key_index() && metadata.partition < partitions {
        metadata.partition
    } else {
        partition_among(partitions, letter.original_key(), metadata.partition.into())
    }
}

/// The last journal entry of an interrupted replay.
pub(super) struct Interrupted<'a> {
    /// The entry's offset in the journal.
    pub(super) entry: u64,
    /// The partition counts that the entry may have been published with. There are several only if the first release,
    /// which recorded no count, wrote the entry.
    pub(super) counts: &'a [u32],
}

/// What an interrupted entry has stored in one partition of the target.
struct StoredPart {
    /// The number of the last stored record. A record's *number* is its dead letter's offset plus 1.
    last_number: u64,
    records: StoredRecords<()>,
}

impl Interrupted<'_> {
    /// Fences the interrupted replay, and returns the entry's dead letters that are not stored in the target.
    ///
    /// A partition stores a replay's records in order and without gaps, so the last stored record tells which records
    /// are there. But with several possible counts, a dead letter may have gone to any of several partitions, and each
    /// of those partitions must be searched.
    pub(super) async fn missing(
        &self,
        producer: &ResumableProducer,
        letters: Vec<DeadLetterRecord>,
    ) -> Result<Vec<DeadLetterRecord>, ClientError> {
        let partitions_of = |letter: &DeadLetterRecord| -> Vec<u32> {
            self.counts.iter().map(|&count| partition_of(letter, producer, count)).collect()
        };
        let partitions: BTreeSet<u32> = letters.iter().flat_map(partitions_of).collect();

        let mut stored = BTreeMap::new();
        for partition in partitions {
            let ResumePoint::Record(record) = producer.resume_point(partition).await? else { continue };
            if let Some(last_number) = self.number_of(&record) {
                let records = StoredRecords::new(partition, record.offset());
                stored.insert(partition, StoredPart { last_number, records });
            }
        }

        let mut missing = Vec::new();
        'letters: for letter in letters {
            let number = letter.offset() + 1;
            for partition in partitions_of(&letter) {
                let Some(part) = stored.get_mut(&partition) else { continue };
                if self.is_stored_in(part, producer, number).await? {
                    continue 'letters;
                }
            }
            missing.push(letter);
        }
        Ok(missing)
    }

    /// Whether the record with this number is in a partition that the record may have been sent to.
    async fn is_stored_in(
        &self,
        part: &mut StoredPart,
        producer: &ResumableProducer,
        number: u64,
    ) -> Result<bool, ClientError> {
        if number > part.last_number {
            return Ok(false);
        }
        // With one possible count the record was certainly sent here, and the stored records have no gaps.
        if self.counts.len() == 1 {
            return Ok(true);
        }

        let number_only = |record: &ConsumedRecord| Some((self.number_of(record)?, ()));
        let search = part.records.search(producer, number, &number_only).await?;
        Ok(search == Search::Found(()))
    }

    /// Numbers the entry's records from 1, by the offsets of their dead letters. Other records have no number.
    fn number_of(&self, record: &ConsumedRecord) -> Option<u64> {
        let location = record.header(REPLAYED_HEADER)?;
        if number_in::<u64>(record, ENTRY_HEADER) != Some(self.entry) {
            return None;
        }
        let (_, offset) = parse_location(location)?;
        Some(offset.saturating_add(1))
    }
}
