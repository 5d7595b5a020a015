//! The offsets of the records in unreadable log entries, for messages to the operator.

use std::{collections::BTreeMap, fmt, ops::Range};

use busbar_machine::partition::EntryHead;
use busbar_proto::PartitionId;
use busbar_storage::Entry;

/// How many entries on each side of the damage are searched for the partitions of a shared group.
pub(crate) const NEIGHBOURS_MAX: usize = 1024;

/// A range of offsets: inclusive start, exclusive end. `None` is an unknown bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offsets(pub Option<u64>, pub Option<u64>);

impl Offsets {
    /// The offsets between two entries of a group that is not shared. `before` is `None` at the start of the log, or if
    /// it is unreadable too.
    ///
    /// An entry's `mark` is the offset after the last record up to and including that entry. So the mark of `after`
    /// ends the range only if `after` has no records of its own.
    pub(crate) fn between(before: Option<&Entry>, after: Option<&Entry>) -> Self {
        let first = |entry: &Entry| match EntryHead::decode(entry.payload.get(..entry.head_len as usize)?) {
            Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset.get()),
            _ => Some(entry.mark),
        };
        Self(before.map(|entry| entry.mark), after.and_then(first))
    }
}

impl fmt::Display for Offsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |offset: Option<u64>| offset.map_or_else(|| "?".to_owned(), |offset| offset.to_string());
        write!(f, "offsets {} to {} (exclusive)", text(self.0), text(self.1))
    }
}

/// The unreadable offsets of each partition in a Raft group that several partitions share. An entry's mark counts the
/// records of all partitions there, so each bound comes from the nearest entry with records of that partition.
#[derive(Debug)]
pub(crate) struct SharedOffsets(BTreeMap<PartitionId, Offsets>);

impl SharedOffsets {
    pub(crate) fn new(partitions: impl Iterator<Item = PartitionId>) -> Self {
        Self(partitions.map(|partition| (partition, Offsets::default())).collect())
    }

    /// Takes the sections of each entry before the damage, nearest first. Returns whether a start is still unknown.
    pub(crate) fn note_before(&mut self, sections: Vec<(PartitionId, Range<u64>)>) -> bool {
        for (partition, offsets) in sections {
            self.0.entry(partition).or_default().0.get_or_insert(offsets.end);
        }
        self.0.values().any(|offsets| offsets.0.is_none())
    }

    /// Takes the sections of each entry after the damage, nearest first. Returns whether an end is still unknown.
    pub(crate) fn note_after(&mut self, sections: Vec<(PartitionId, Range<u64>)>) -> bool {
        for (partition, offsets) in sections {
            self.0.entry(partition).or_default().1.get_or_insert(offsets.start);
        }
        self.0.values().any(|offsets| offsets.1.is_none())
    }

    /// The partitions that may have records in the unreadable entries.
    pub(crate) fn affected(&self) -> impl Iterator<Item = (PartitionId, Offsets)> {
        let is_empty = |Offsets(start, end): &Offsets| end.is_some_and(|end| end == start.unwrap_or(0));
        self.0.iter().filter(move |(_, offsets)| !is_empty(offsets)).map(|(partition, offsets)| (*partition, *offsets))
    }
}

impl fmt::Display for SharedOffsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> = self.affected().map(|(partition, it)| format!("{it} of partition {partition}")).collect();
        f.write_str(&if parts.is_empty() { "entries without records".to_owned() } else { parts.join(", ") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(sections: &[(u32, Range<u64>)]) -> Vec<(PartitionId, Range<u64>)> {
        sections.iter().map(|(partition, offsets)| (PartitionId::new(*partition), offsets.clone())).collect()
    }

    #[test]
    fn each_partition_has_the_bounds_of_its_nearest_sections() {
        let mut found = SharedOffsets::new((0..5).map(PartitionId::new));
        assert!(found.note_before(entry(&[(0, 4..7), (1, 8..9)])));
        assert!(found.note_before(entry(&[(0, 1..4), (2, 0..2)])));
        assert!(found.note_after(entry(&[(0, 9..10), (1, 9..12), (3, 0..1)])));
        assert!(found.note_after(entry(&[(0, 10..11), (4, 3..4)])));
        let want = "offsets 7 to 9 (exclusive) of partition 0, offsets 2 to ? (exclusive) of partition 2, \
                    offsets ? to 3 (exclusive) of partition 4";
        assert_eq!(found.to_string(), want);
        assert!(!found.note_after(entry(&[(2, 2..3)])));
    }
}
