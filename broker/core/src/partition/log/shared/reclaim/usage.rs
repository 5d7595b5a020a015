//! What one segment of a shared group holds of each partition. That tells how much of the segment is deleted at any
//! later log starts, without another scan. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::partition::{EntryHead, Section, SetHead};
use busbar_proto::{LogIndex, Offset, PartitionId};

/// The log start of each partition that has deleted a record.
pub(super) type LogStarts = BTreeMap<PartitionId, Offset>;

/// Whether all records of the section lie below its partition's log start.
pub(super) fn is_deleted(section: &Section, starts: &LogStarts) -> bool {
    let start = starts.get(&section.partition);
    offsets(section).zip(start).is_some_and(|((_, end), start)| end <= *start)
}

/// The offsets at which a section's records start and end.
fn offsets(section: &Section) -> Option<(Offset, Offset)> {
    let EntryHead::Batches { batches, .. } = &section.head else { return None };
    Some((batches.first()?.base_offset, batches.last()?.next_offset()))
}

/// One partition's sections that still have their bytes.
#[derive(Clone, Copy, Debug)]
struct Stored {
    start: Offset,
    /// The lowest end of a section. Nothing is deleted until the log start reaches it.
    first_end: Offset,
    end: Offset,
    bytes: u64,
}

impl Stored {
    /// Estimates the bytes below `log_start`, as if all records had one size. The result is 0 only if no section is
    /// deleted.
    fn deleted_bytes(&self, log_start: Offset) -> u64 {
        if log_start < self.first_end {
            return 0;
        }
        let deleted = log_start.min(self.end).distance_from(self.start);
        let all = self.end.distance_from(self.start);
        (u128::from(self.bytes) * u128::from(deleted)).div_ceil(all.max(1).into()) as u64
    }
}

/// The contents of one segment.
#[derive(Debug, Default)]
pub(super) struct SegmentUsage {
    last_index: u64,
    rejected: BTreeSet<(PartitionId, LogIndex)>,
    stored: BTreeMap<PartitionId, Stored>,
    next_offsets: BTreeMap<PartitionId, Offset>,
}

impl SegmentUsage {
    /// For a segment that ends with entry `last_index` and has these `rejected` sections.
    pub(super) fn new(last_index: u64, rejected: BTreeSet<(PartitionId, LogIndex)>) -> Self {
        Self { last_index, rejected, ..Self::default() }
    }

    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Adds the next entry, without the bytes of the sections that `is_removed` selects.
    pub(super) fn add(&mut self, index: LogIndex, head: &SetHead, is_removed: impl Fn(&Section) -> bool) {
        for section in &head.sections {
            let Some((start, end)) = offsets(section) else { continue };
            if !self.rejected.contains(&(section.partition, index)) {
                self.next_offsets.insert(section.partition, end);
            }

            let bytes = section.head.body_bytes();
            if bytes > 0 && !is_removed(section) {
                let known =
                    self.stored.entry(section.partition).or_insert(Stored { start, first_end: end, end, bytes: 0 });
                // A rejected section may have any offsets.
                known.start = known.start.min(start);
                known.first_end = known.first_end.min(end);
                known.end = known.end.max(end);
                known.bytes += bytes;
            }
        }
    }

    /// The offset after the partition's last record in the segment, removed or not; 0 if it has none.
    pub(super) fn next_offset(&self, partition: PartitionId) -> Offset {
        self.next_offsets.get(&partition).copied().unwrap_or_default()
    }

    /// An estimate of the bytes that a rewrite would free. It is 0 only if that would change nothing.
    pub(super) fn deleted_bytes(&self, starts: &LogStarts) -> u64 {
        self.stored.iter().filter_map(|(partition, stored)| Some(stored.deleted_bytes(*starts.get(partition)?))).sum()
    }
}

#[cfg(test)]
mod tests {
    use busbar_machine::partition::BatchSummary;
    use busbar_proto::{ProducerEpoch, ProducerId, Sequence, Term};

    use super::*;

    const BUSY: PartitionId = PartitionId::new(1);

    /// An entry with ten records of 100 bytes from `offset`.
    fn head(offset: u64) -> SetHead {
        let batch = BatchSummary {
            base_offset: Offset::new(offset),
            record_count: 10,
            producer_id: ProducerId::new(7),
            producer_epoch: ProducerEpoch::new(0),
            base_sequence: Sequence::new(0),
            max_timestamp_ms: 0,
            bytes: 1_000,
            digest_bytes: 0,
            key_bytes: 0,
            resumes: false,
            kind: Default::default(),
        };
        SetHead::new(2, [(BUSY, EntryHead::Batches { epoch: Term::new(1), stamped_ms: 0, batches: vec![batch] })])
    }

    fn starts(offset: u64) -> LogStarts {
        LogStarts::from([(BUSY, Offset::new(offset))])
    }

    #[test]
    fn only_whole_sections_that_are_still_stored_make_a_rewrite_worthwhile() {
        for (removed_below, start, deleted) in
            [(0, 109, 0), (0, 110, 1_000), (0, 120, 2_000), (0, 999, 4_000), (125, 125, 0), (125, 130, 1_000)]
        {
            let mut usage = SegmentUsage::default();
            for n in 0..4 {
                usage.add(LogIndex::new(n), &head(100 + 10 * n), |it| is_deleted(it, &starts(removed_below)));
            }
            assert_eq!(usage.deleted_bytes(&starts(start)), deleted, "from {removed_below} to {start}");
            assert_eq!((usage.deleted_bytes(&LogStarts::new()), usage.next_offset(BUSY)), (0, Offset::new(140)));
        }
    }

    /// Otherwise an erasure would stop at this segment, and miss the records from offset 10.
    #[test]
    fn a_rejected_section_does_not_advance_its_partition() {
        let mut usage = SegmentUsage::new(1, BTreeSet::from([(BUSY, LogIndex::new(1))]));
        usage.add(LogIndex::new(0), &head(0), |_| false);
        usage.add(LogIndex::new(1), &head(500), |_| false);
        assert_eq!(usage.next_offset(BUSY), Offset::new(10));
    }
}
