//! What one run of compaction knows of its partitions' transactions. An open transaction holds back only its own
//! partition.

use std::collections::BTreeMap;

use busbar_machine::{
    partition::{BatchKind, EntryHead, Slot},
    transaction::Outcome,
};
use busbar_proto::{LogIndex, Offset, Refusal};

use crate::partition::log::{Outcomes, PartitionLog, ScannedEntry};

/// The base offsets of each partition's aborted batches, ascending.
pub(super) type Aborted = BTreeMap<Slot, Vec<Offset>>;

/// For each partition that was not scanned to the end of the range: its last stable offset, and the entry there.
pub(super) type HeldBack = BTreeMap<Slot, (Offset, LogIndex)>;

pub(super) struct Transactions<'a> {
    /// Each partition with its last stable offset at the start of the run, so that all passes end at the same offset.
    partitions: BTreeMap<Slot, (&'a PartitionLog, Offset, Outcomes)>,
    pub(super) held_back: HeldBack,
}

impl<'a> Transactions<'a> {
    pub(super) fn new(logs: &'a [PartitionLog]) -> Self {
        let partitions = logs.iter().map(|log| (log.slot(), (log, log.stable_bounds().1, Outcomes::default())));
        Self { partitions: partitions.collect(), held_back: HeldBack::new() }
    }

    pub(super) fn last_stable_offsets(&self) -> BTreeMap<Slot, Offset> {
        self.partitions.iter().map(|(slot, (_, last_stable, _))| (*slot, *last_stable)).collect()
    }

    /// The aborted batches of consecutive entries. A transactional batch below the log start counts as aborted.
    ///
    /// Compaction needs these so that an aborted record supersedes no committed one. A batch beyond the last stable
    /// offset is noted in `held_back` instead, so that its entry counts as unscanned once the transaction has ended.
    pub(super) async fn aborted_in(&mut self, entries: &[ScannedEntry]) -> Result<Aborted, Refusal> {
        let mut aborted = Aborted::new();
        for (index, sections) in entries {
            for section in sections.as_deref().unwrap_or_default() {
                let EntryHead::Batches { batches, .. } = &section.head else { continue };
                let Some((log, last_stable, outcomes)) = self.partitions.get_mut(&section.slot) else { continue };
                for batch in batches {
                    if batch.next_offset() > *last_stable {
                        self.held_back.entry(section.slot).or_insert((*last_stable, *index));
                    } else if matches!(batch.kind, BatchKind::Transactional(_))
                        && !batch.is_compacted()
                        && outcomes.of(log, batch).await? != Some(Outcome::Commit)
                    {
                        aborted.entry(section.slot).or_default().push(batch.base_offset);
                    }
                }
            }
        }
        Ok(aborted)
    }
}
