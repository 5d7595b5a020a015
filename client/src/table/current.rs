//! The one rule for the value of a key that is in several partitions. Tables, `sub --current` and the check of a copy
//! all use it. Pure.
//!
//! A key is in several partitions after its topic has grown, or if its producers hash differently. Compaction keeps the
//! key's last record in each partition, so the rule looks at nothing else, and gives the same answer before and after:
//!
//! 1. The latest timestamp wins. In a tie, the key's *home* wins, which is the partition that Busbar's hash gives it
//!    now; then a value; then the higher partition.
//! 2. A tombstone in another partition never hides a value in the home. It only clears the place that the key has left.
//!
//! A tombstone that hides another partition's value is the exception: compaction removes it in time, and keeps the value.

use busbar_proto::batch::FlatRecord;

/// A key's last record in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastRecord {
    /// The record's partition.
    pub partition: u32,
    /// The record's timestamp.
    pub timestamp_ms: i64,
    /// Whether the record is a tombstone.
    pub is_null: bool,
}

impl LastRecord {
    /// What the rule needs of a record.
    pub fn of(record: &FlatRecord) -> Self {
        Self { partition: record.partition().get(), timestamp_ms: record.timestamp_ms(), is_null: record.is_null() }
    }

    /// The record that is the key's value, among its last records of different partitions. `None` if the key is deleted.
    pub fn value_among(mut records: impl Iterator<Item = Self> + Clone, home: u32) -> Option<Self> {
        let rank = |record: &Self| (record.timestamp_ms, record.partition == home, !record.is_null, record.partition);
        let latest = records.clone().max_by_key(rank)?;
        if !latest.is_null {
            return Some(latest);
        }
        records.find(|record| record.partition == home && !record.is_null)
    }
}

/// Takes the key's value out of its last records, in a topic with this many partitions. `None` if the key is deleted.
pub fn take_value(records: &mut Vec<FlatRecord>, partitions: u32) -> Option<FlatRecord> {
    let home = crate::partition_of_key(records.first()?.key(), partitions);
    let value = LastRecord::value_among(records.iter().map(LastRecord::of), home)?;
    let index = records.iter().position(|record| record.partition().get() == value.partition)?;
    Some(records.swap_remove(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: u32 = 1;

    #[test]
    fn the_latest_record_wins_but_only_the_home_deletes_the_value_of_the_home() {
        let value = |partition, timestamp_ms| LastRecord { partition, timestamp_ms, is_null: false };
        let tombstone = |partition, timestamp_ms| LastRecord { partition, timestamp_ms, is_null: true };
        for (records, want) in [
            ([value(0, 6), value(HOME, 5)], Some(0)),
            ([value(2, 5), value(HOME, 5)], Some(HOME)),
            ([value(0, 5), value(2, 5)], Some(2)),
            ([tombstone(2, 5), value(HOME, 5)], Some(HOME)),
            ([tombstone(2, 6), value(HOME, 5)], Some(HOME)),
            ([tombstone(2, 5), value(0, 5)], Some(0)),
            ([tombstone(2, 6), value(0, 5)], None),
            ([tombstone(HOME, 5), value(2, 5)], None),
            ([tombstone(HOME, 5), value(2, 6)], Some(2)),
            ([tombstone(HOME, 5), tombstone(2, 6)], None),
        ] {
            for order in [records, [records[1], records[0]]] {
                let found = LastRecord::value_among(order.into_iter(), HOME);
                assert_eq!(found.map(|record| record.partition), want, "{order:?}");
            }
        }
    }
}
