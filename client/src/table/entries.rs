//! The current record of each key. Pure.
//!
//! Partitions are read in any order. So a key that is in several partitions keeps its last record of each, and
//! [one rule](super::current) picks its value. A tombstone stays until no older value can arrive.

use std::{borrow::Borrow, cmp::Ordering, collections::BTreeSet};

use busbar_proto::batch::FlatRecord;

use super::current::take_value;

/// What a record takes in a set, beside its bytes. The nodes of the set may be half empty.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// One or more records of a key. Compared by that key, so that the key is not stored once more.
#[derive(Debug)]
struct ByKey<T>(T);

impl<T: AsRef<[FlatRecord]>> ByKey<T> {
    fn key(&self) -> &[u8] {
        self.0.as_ref().first().map(FlatRecord::key).unwrap_or_default()
    }
}

impl<T: AsRef<[FlatRecord]>> Borrow<[u8]> for ByKey<T> {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl<T: AsRef<[FlatRecord]>> Ord for ByKey<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(other.key())
    }
}

impl<T: AsRef<[FlatRecord]>> PartialOrd for ByKey<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: AsRef<[FlatRecord]>> PartialEq for ByKey<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<T: AsRef<[FlatRecord]>> Eq for ByKey<T> {}

/// For each key, its last records of those partitions that do not have its value.
type Others = BTreeSet<ByKey<Vec<FlatRecord>>>;

/// Invariant: a key is in at most one of the three [`Others`].
#[derive(Debug, Default)]
pub(super) struct Entries {
    values: BTreeSet<ByKey<[FlatRecord; 1]>>,
    /// The other records of keys that have an outdated value. They stay, as they do in the topic.
    outdated: Others,
    /// The other records of keys that have only tombstones there, since [`Self::age_tombstones`].
    new_tombstones: Others,
    old_tombstones: Others,
    bytes: usize,
}

impl Entries {
    /// Applies a record that has a key, in a topic with this many partitions. Returns whether the key's value has
    /// changed. The new value may be one that the record has uncovered in another partition.
    pub(super) fn apply(&mut self, record: FlatRecord, partitions: u32) -> bool {
        let key = record.key();
        let sets = [&mut self.outdated, &mut self.new_tombstones, &mut self.old_tombstones];
        let mut records = sets.into_iter().find_map(|set| set.take::<[u8]>(key)).map(|it| it.0).unwrap_or_default();
        let previous = self.values.take::<[u8]>(key).map(|ByKey([value])| value);
        let previous_place = previous.as_ref().map(place_of);
        records.extend(previous);
        self.bytes -= bytes_of(&records);

        records.retain(|known| known.partition() != record.partition());
        records.push(record);
        let value = take_value(&mut records, partitions);
        let place = value.as_ref().map(place_of);
        if let Some(value) = value {
            let entry = ByKey([value]);
            self.bytes += bytes_of(&entry.0);
            self.values.insert(entry);
        }
        self.keep_others(records, partitions);
        place != previous_place
    }

    fn keep_others(&mut self, mut records: Vec<FlatRecord>, partitions: u32) {
        let has_value = records.iter().any(|record| !record.is_null());
        // The records of a partition that is added later are newer than the tombstones of a single partition.
        if records.is_empty() || (!has_value && partitions == 1) {
            return;
        }

        records.shrink_to_fit();
        self.bytes += bytes_of(&records);
        let set = if has_value { &mut self.outdated } else { &mut self.new_tombstones };
        set.insert(ByKey(records));
    }

    /// Forgets the tombstones that were there at the previous call. The table must have caught up between the calls.
    /// Returns whether tombstones are left to forget.
    pub(super) fn age_tombstones(&mut self) -> bool {
        self.bytes -= self.old_tombstones.iter().map(|entry| bytes_of(&entry.0)).sum::<usize>();
        self.old_tombstones = std::mem::take(&mut self.new_tombstones);
        !self.old_tombstones.is_empty()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&FlatRecord> {
        self.values.get::<[u8]>(key).map(|ByKey([value])| value)
    }

    /// The records of the keys that have a value, ordered by key.
    pub(super) fn records(&self) -> impl ExactSizeIterator<Item = &FlatRecord> {
        self.values.iter().map(|ByKey([value])| value)
    }

    /// The number of deleted keys that still have a value in another partition than that of their tombstone.
    pub(super) fn half_deleted(&self) -> usize {
        self.outdated.iter().filter(|entry| self.get(entry.key()).is_none()).count()
    }

    /// The number of keys that have another record in `other`, or a value in only one of the two.
    pub(super) fn differences(&self, other: &Self) -> usize {
        let changed = self.records().filter(|record| other.get(record.key()).map(place_of) != Some(place_of(record)));
        changed.count() + other.values.difference(&self.values).count()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn place_of(record: &FlatRecord) -> (u32, u64) {
    (record.partition().get(), record.offset().get())
}

fn bytes_of(records: &[FlatRecord]) -> usize {
    records.iter().map(|record| record.heap_bytes() + ENTRY_OVERHEAD_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use busbar_proto::{Offset, PartitionId, batch::RecordView};

    use super::*;

    const PARTITIONS: u32 = 3;

    /// A record of one key, in the partition that is `distance` behind the key's own.
    fn record(distance: u32, timestamp_ms: i64, has_value: bool) -> FlatRecord {
        let partition = (crate::partition_of_key(b"k", PARTITIONS) + distance) % PARTITIONS;
        let offset = Offset::new(timestamp_ms.unsigned_abs());
        let view = RecordView::new(offset, timestamp_ms, Some("k".into()), has_value.then(|| "v".into()));
        FlatRecord::new(PartitionId::new(partition), &view)
    }

    #[test]
    fn a_key_that_is_moved_within_a_millisecond_has_its_value_in_any_order_of_the_partitions() {
        for old in [1, 2] {
            for position in 0..=2 {
                let mut records = vec![record(old, 1, true), record(old, 5, false)];
                records.insert(position, record(0, 5, true));
                let mut entries = Entries::default();
                for record in records {
                    entries.apply(record, PARTITIONS);
                }

                while entries.age_tombstones() {}
                assert_eq!(entries.get(b"k").map(place_of), Some(place_of(&record(0, 5, true))));
                assert_eq!(entries.bytes(), bytes_of(&[record(0, 5, true)]));
            }
        }
    }

    #[test]
    fn a_value_in_another_partition_stays_hidden_and_counted_until_its_own_tombstone() {
        let mut entries = Entries::default();
        assert!(entries.apply(record(1, 1, true), PARTITIONS));
        assert!(entries.apply(record(0, 2, false), PARTITIONS));
        while entries.age_tombstones() {}
        assert_eq!(entries.half_deleted(), 1);

        assert!(!entries.apply(record(1, 3, false), PARTITIONS));
        while entries.age_tombstones() {}
        assert_eq!((entries.half_deleted(), entries.bytes()), (0, 0));
    }
}
