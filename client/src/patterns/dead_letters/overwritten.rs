//! Puts back the records of a compacted topic that a replay has overwritten.
//!
//! A replay needs a named producer to resume, and that producer's publishes have no conditions. So a record can arrive
//! between the replay's last check and its publish. The replay then stores a copy of that record behind its own.
//!
//! ```text
//!   last check │ new value │ replayed value │ copy of the new value
//! ```
//! A copy can overwrite a still newer record, so the search is repeated until it finds nothing.
//!
//! Invariants: the search needs only the journal entry and the topic, so the next replay repeats it after a crash. An
//! entry is closed only after a search that has found nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_delivery::key_expiry::EXPIRED_HEADER;

use super::{
    DeadLetterError, DeadLetterRecord,
    candidate::{Position, key_hash},
    later_records::settled_spans,
    outdated::Checked,
    reader::Scan,
    record::{ENTRY_HEADER, REPLAYED_HEADER, parse_location},
};
use crate::{
    cluster::Cluster,
    consumer::ConsumedRecord,
    patterns::{resumable::number_in, scan::Span},
    producer::{ProducerBuilder, Role},
    record::Record,
};

/// The header of a copy. It holds the offset of the overwritten record.
const COPY_HEADER: &str = "busbar-dlq-copy-of";
/// How often copies are published for one journal entry.
const ROUNDS_MAX: usize = 8;

/// The search behind one journal entry.
pub(super) struct Overwrites<'a> {
    pub(super) cluster: &'a Arc<Cluster>,
    pub(super) topic: &'a str,
    /// The entry's offset in the journal.
    pub(super) entry: u64,
    pub(super) letters: &'a [DeadLetterRecord],
    /// Up to where the topic had no later record of the dead letters' keys.
    pub(super) checked: &'a Checked,
}

/// The newest record of a key that the entry has neither replayed nor copied.
struct Newest {
    record: ConsumedRecord,
    is_overwritten: bool,
}

impl Overwrites<'_> {
    /// Makes each overwritten record the value of its key again. Returns their locations.
    ///
    /// # Errors
    /// [`DeadLetterError::Overwritten`] if a record stays overwritten, or the topic can't be read.
    pub(super) async fn repair(&self) -> Result<BTreeSet<String>, DeadLetterError> {
        let mut repaired = BTreeSet::new();
        let mut rounds = 0;
        loop {
            let found = self.find().await?;
            if found.is_empty() {
                return Ok(repaired);
            }

            let records =
                Vec::from_iter(found.iter().map(|it| format!("{}/{}/{}", self.topic, it.partition(), it.offset())));
            if rounds == ROUNDS_MAX {
                return Err(DeadLetterError::Overwritten { records, cause: "their keys keep changing".to_owned() });
            }
            if let Err(cause) = self.copy(&found).await {
                return Err(DeadLetterError::Overwritten { records, cause });
            }
            repaired.extend(records);
            rounds += 1;
        }
    }

    async fn find(&self) -> Result<Vec<ConsumedRecord>, DeadLetterError> {
        let mut found = Vec::new();
        let partitions = BTreeSet::from_iter(self.checked.ends.iter().map(|(partition, _)| *partition));
        if partitions.is_empty() {
            return Ok(found);
        }

        let keys = BTreeSet::from_iter(
            self.letters.iter().filter_map(DeadLetterRecord::original_key).map(|key| key_hash(key)),
        );
        let positions: BTreeSet<Position> = self.letters.iter().map(DeadLetterRecord::position).collect();
        for stored in settled_spans(self.cluster, self.topic, partitions).await? {
            let Some(end) = self.checked.end_of(stored.partition) else { continue };
            let unchecked = Span { from: end.max(stored.from), ..stored };
            let mut scan = Scan::new(self.cluster, self.topic, (unchecked.from < unchecked.to).then_some(unchecked));
            let mut by_key: BTreeMap<u128, Newest> = BTreeMap::new();
            while let Some(record) = scan.next().await? {
                let Some(key) = record.key().map(|key| key_hash(key)).filter(|key| keys.contains(key)) else {
                    continue;
                };
                let copied = number_in::<u64>(&record, COPY_HEADER);
                if copied.is_none() && !self.has_replayed(&record, &positions) {
                    by_key.insert(key, Newest { record: record.detached(), is_overwritten: false });
                } else if let Some(newest) = by_key.get_mut(&key) {
                    newest.is_overwritten = copied != Some(newest.record.offset());
                }
            }
            found.extend(by_key.into_values().filter(|it| it.is_overwritten).map(|it| it.record));
        }
        Ok(found)
    }

    /// Whether the record is this entry's replay of one of the dead letters at `positions`.
    fn has_replayed(&self, record: &ConsumedRecord, positions: &BTreeSet<Position>) -> bool {
        let letter = record.header(REPLAYED_HEADER).and_then(|header| parse_location(header));
        number_in::<u64>(record, ENTRY_HEADER) == Some(self.entry) && letter.is_some_and(|it| positions.contains(&it))
    }

    /// The producer has no name, because the last record of the replay's own producer tells where the entry stopped.
    async fn copy(&self, records: &[ConsumedRecord]) -> Result<(), String> {
        let builder = ProducerBuilder::new(self.cluster.clone(), self.topic.to_owned()).role(Role::Replay);
        let producer = builder.build().await.map_err(|error| error.to_string())?;
        for record in records {
            let delivery = producer.send_untraced(&copy_of(record)).await.map_err(|error| error.to_string())?;
            delivery.await.map_err(|error| error.to_string())?;
        }
        producer.close().await.map_err(|error| error.to_string())
    }
}

fn copy_of(original: &ConsumedRecord) -> Record {
    let mut copy = Record::new(original.value().clone()).partition(original.partition());
    copy.key = original.key().cloned();
    copy.tombstone = original.is_null();
    copy.timestamp_ms = Some(original.timestamp_ms());
    // A key expires once, so the copy of the leader's tombstone must not announce that again.
    for (name, value) in original.nullable_headers().filter(|(name, _)| *name != EXPIRED_HEADER) {
        copy = match value {
            Some(value) => copy.header(name, value.clone()),
            None => copy.null_header(name),
        };
    }
    copy.header(COPY_HEADER, original.offset().to_string())
}
