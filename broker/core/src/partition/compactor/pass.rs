//! One pass of compaction over a group's log. Each partition has its own keys, and all share one memory limit. Does no
//! I/O, but blocks while it decompresses batches.
//!
//! A pass collects keys, the *candidates*, until the memory is used up. From then on it only notes newer records of
//! those keys.

use std::collections::BTreeMap;

use busbar_machine::partition::{
    BatchSummary, EntryHead, Slot, TombstoneHorizon,
    compaction::{self, CompactionFilter, Findings, KeyedEntry, NewestKeys},
};
use busbar_proto::Offset;

use super::{CompactionError, CompactionOptions, transactions::Aborted};
use crate::{
    admission::unpacker::limit_for,
    partition::log::{ScannedEntry, entry::OpenSection},
};

/// What a run has learned about one partition.
#[derive(Debug, Default)]
pub(super) struct Scanned {
    /// The offset after the partition's last stable record in the range. The Raft log's own count can be too high, and
    /// would make later records count as scanned.
    pub(super) end: Offset,
    pub(super) findings: Findings,
}

/// The most that [`Candidates::add`] decompresses at a time for these entries.
pub(super) fn unpacked_bytes_max(entries: &[ScannedEntry]) -> usize {
    let sections = entries.iter().filter_map(|(_, sections)| sections.as_ref()).flatten();
    let limits = sections.map(|section| match &section.head {
        EntryHead::Batches { batches, .. } => limit_of_section(batches, &section.body),
        _ => 0,
    });
    limits.max().unwrap_or(0)
}

fn limit_of_section(batches: &[BatchSummary], body: &[u8]) -> usize {
    let Some(entry) = KeyedEntry::new(batches, body) else { return 0 };
    entry.batches_without_digest().into_iter().map(limit_for).max().unwrap_or(0)
}

/// The keys that one pass decides on.
pub(super) struct Candidates {
    partitions: BTreeMap<Slot, NewestKeys>,
    last_stable: BTreeMap<Slot, Offset>,
    spare_bytes: usize,
    /// The first entry of the next pass's candidates, if there is one.
    pub(super) next: Option<u64>,
}

impl Candidates {
    pub(super) fn new(memory_bytes: usize, last_stable: BTreeMap<Slot, Offset>) -> Self {
        Self { partitions: BTreeMap::new(), last_stable, spare_bytes: memory_bytes.max(1), next: None }
    }

    /// Adds the next entry of the range.
    pub(super) fn add(&mut self, (index, sections): ScannedEntry, aborted: &Aborted) -> Result<(), CompactionError> {
        if self.next.is_none() && self.spare_bytes == 0 {
            self.next = Some(index.get());
        }

        for OpenSection { slot, head, body } in sections.ok_or(CompactionError::Entry(index))? {
            let EntryHead::Batches { batches, .. } = &head else { continue };
            let entry = KeyedEntry::new(batches, &body).ok_or(CompactionError::Entry(index))?;
            let entry = entry.with_aborted(aborted.get(&slot).map(Vec::as_slice).unwrap_or_default());
            let last_stable = self.last_stable.get(&slot).copied().unwrap_or_default();
            let keys = self.partitions.entry(slot).or_insert_with(|| NewestKeys::below(last_stable));
            let bytes_before = keys.memory_bytes();
            match self.next {
                None => keys.insert(&entry),
                Some(_) => keys.update(&entry),
            }
            self.spare_bytes = self.spare_bytes.saturating_sub(keys.memory_bytes() - bytes_before);
        }
        Ok(())
    }

    /// The filters for these candidates. The filters take the findings of earlier passes out of `scanned`, until
    /// [`Filters::finish`].
    ///
    /// A filter decides which of a partition's records stay. A tombstone may go only below the *horizon*, up to which
    /// all replicas have compacted. The *findings* about tombstones become this replica's report for the next horizon.
    pub(super) fn into_filters(
        self,
        scanned: &mut BTreeMap<Slot, Scanned>,
        horizons: &BTreeMap<Slot, TombstoneHorizon>,
        options: &CompactionOptions,
        now_ms: i64,
    ) -> Filters {
        let mut filters = BTreeMap::new();
        for (slot, keys) in self.partitions {
            let known = scanned.entry(slot).or_default();
            let horizon = horizons.get(&slot).cloned().unwrap_or_default();
            known.end = known.end.max(keys.end());
            let retention_passed = horizon.retention_passed(now_ms, options.delete_retention_ms);
            let filter = CompactionFilter::new(keys, horizon, retention_passed, std::mem::take(&mut known.findings));
            let kept_end = options.keeps_last_record.then_some(known.end);
            filters.insert(slot, filter.keeping_record_before(kept_end));
        }
        Filters(filters)
    }
}

/// The filter of each partition that has records in the pass.
pub(super) struct Filters(BTreeMap<Slot, CompactionFilter>);

impl Filters {
    /// Compacts the sections of an entry whose body has `body_bytes`. Returns whether one has changed.
    pub(super) fn compact(&mut self, sections: Option<Vec<&mut OpenSection>>, body_bytes: usize) -> bool {
        let Some(sections) = sections else {
            // A malformed entry may hold any key, so these partitions must make no report that frees tombstones.
            self.0.values_mut().for_each(CompactionFilter::mark_unknown);
            return false;
        };

        // Fewer records can compress to more bytes. The sections share the room that is left below the entry's size
        // limit.
        let mut spare = compaction::growth_max(body_bytes);
        let mut is_changed = false;
        for section in sections {
            let Some(filter) = self.0.get_mut(&section.slot) else { continue };
            if let Some((head, body)) = filter.compact_within(&section.head, &section.body, &mut spare) {
                section.head = head;
                section.body = body;
                is_changed = true;
            }
        }
        is_changed
    }

    /// Moves the findings back to `scanned`, and frees the keys.
    pub(super) fn finish(&mut self, scanned: &mut BTreeMap<Slot, Scanned>) {
        for (slot, filter) in std::mem::take(&mut self.0) {
            scanned.entry(slot).or_default().findings = filter.into_findings();
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::{
        batch::{BatchBuilder, BatchHeader, BatchOptions, Compression, NO_HEADERS, ProducerState},
        limits::RECORDS_BYTES_MAX,
    };

    use super::*;

    #[test]
    fn a_scan_reserves_memory_only_if_it_decompresses_a_batch() {
        let limit = |compressions: [Compression; 2]| {
            let mut summaries = Vec::new();
            let mut body: Vec<u8> = Vec::new();
            for compression in compressions {
                let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 1 << 20 });
                builder.push(1, None, Some(&vec![0; 100_000]), NO_HEADERS).unwrap();
                let batch = builder.build(ProducerState::NONE);
                summaries.push(BatchSummary::of(&BatchHeader::parse(&batch).unwrap(), Offset::default()));
                body.extend_from_slice(&batch);
            }
            limit_of_section(&summaries, &body)
        };
        assert_eq!(limit([Compression::None, Compression::None]), 0);
        assert_eq!(limit([Compression::None, Compression::Zstd]), RECORDS_BYTES_MAX);
    }
}
