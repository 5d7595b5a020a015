//! Erases deleted records from the log entries in which a group's partitions start.
//!
//! A purge removes whole entries, and reclaiming removes whole sections. But a log start can lie between two batches of
//! an entry, or inside a batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use busbar_machine::partition::{
    EntryHead, Slot,
    compaction::growth_max,
    erasure::{ErasureError, Unwanted, erase_in_entry, may_have_deleted},
    sections_of,
};
use busbar_proto::{LogIndex, Offset, limits::RECORDS_BYTES_MAX};
use busbar_storage::{ReadError, RewriteError};

use super::{
    PartitionSet,
    log::{
        PartitionLog, SealedRange,
        entry::{self, OpenSection},
    },
};

/// The entries of one replica that are still needed and hold deleted records.
#[derive(Default)]
pub(crate) struct PartlyDeleted {
    log_starts: BTreeMap<Slot, Offset>,
    entries: BTreeSet<LogIndex>,
    /// The first failure, which does not keep the other entries from being erased.
    error: Option<io::Error>,
}

impl PartlyDeleted {
    /// Searches at the log starts that the set's reclaimer has observed. Cancel safe.
    ///
    /// The reclaimer, which frees whole sections, knows the log starts that this replica can no longer lose. An erasure
    /// can't be undone, so a newer start is not used: a crash could take that start back.
    pub(crate) async fn find(set: &PartitionSet) -> Self {
        let mut found = Self { log_starts: set.reclaimer().safe_log_starts().await, ..Self::default() };

        for position in 0..set.partitions().len() {
            match found.search(set, set.log(position)).await {
                // Retention has passed the entry meanwhile, and the next erasure sees the new log start.
                Ok(()) | Err(ReadError::Purged { .. }) => {}
                Err(error) => found.fail(error),
            }
        }
        found
    }

    /// The last entry to rewrite. The log must be sealed up to there before [`Self::erase`].
    pub(crate) fn last_entry(&self) -> Option<LogIndex> {
        self.entries.last().copied()
    }

    fn fail(&mut self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) {
        self.error.get_or_insert_with(|| io::Error::other(error));
    }

    /// Notes the entries of one partition that are still needed, and have records below its log start.
    async fn search(&mut self, set: &PartitionSet, log: &PartitionLog) -> Result<(), ReadError> {
        let slot = log.slot();
        let Some(&log_start) = self.log_starts.get(&slot) else { return Ok(()) };
        let group = set.group();
        let applied = group.machine().applied().at.index;
        let Some(first) = log.first_needed(applied).await? else { return Ok(()) };

        // Usually `first` has the log start. After a rejected entry the lookup can land too early, so walk on.
        for index in (first.get()..=applied.get()).map(LogIndex::new) {
            let is_rejected = group.machine().read().partition(slot).is_rejected(index);
            let Some(head) = group.head_at(index).await?.filter(|_| !is_rejected) else { continue };
            let section = sections_of(&head).into_iter().flatten().find(|(owner, _)| *owner == slot);
            let Some((_, EntryHead::Batches { batches, .. })) = section else { continue };

            if batches.iter().any(|batch| may_have_deleted(batch, &Unwanted::below(log_start))) {
                self.add_unless_erased(set, index, slot, log_start).await?;
            }

            if batches.last().is_some_and(|last| last.next_offset() >= log_start) {
                break;
            }
        }
        Ok(())
    }

    /// Tries the erasure in memory. Otherwise every run would rewrite the segment of a batch that is thinned already.
    async fn add_unless_erased(
        &mut self,
        set: &PartitionSet,
        index: LogIndex,
        slot: Slot,
        log_start: Offset,
    ) -> Result<(), ReadError> {
        let (mut entries, _) = set.group().read_records_to(index, index.next(), 0).await?;
        let Some(stored) = entries.pop() else { return Ok(()) };

        let trial = set.opener().unpacker().run(RECORDS_BYTES_MAX, move || {
            let (_, sections) = entry::open(&stored.head, &stored.body)?;
            let section = sections.iter().find(|section| section.slot == slot)?;
            Some(erase_in_entry(
                &section.head,
                &section.body,
                &Unwanted::below(log_start),
                &mut growth_max(stored.body.len()),
            ))
        });

        match trial.await {
            Ok(Some(erased)) => {
                if erased.replacement.is_some() {
                    self.entries.insert(index);
                }
                if let Some(error) = erased.error {
                    self.fail(error);
                }
            }
            Ok(None) => self.fail(ErasureError::MalformedEntry),
            Err(error) => self.fail(error),
        }
        Ok(())
    }

    /// Rewrites the segments with the entries. Cancel safe.
    ///
    /// # Errors
    /// Some deleted records remain.
    pub(crate) async fn erase(mut self, set: &PartitionSet) -> io::Result<()> {
        if !self.entries.is_empty() {
            self.rewrite_segments(set).await;
        }

        let first_stored = set.group().log().state().first.unwrap_or(u64::MAX);
        if let Some(index) = self.last_entry().filter(|index| index.get() >= first_stored) {
            self.fail(format!("entry {index} is not in a sealed segment yet"));
        }

        match self.error {
            Some(error) => Err(io::Error::other(format!("group {}: {error}", set.group_id()))),
            None => Ok(()),
        }
    }

    /// Takes the entries that are in sealed segments out of `entries`.
    async fn rewrite_segments(&mut self, set: &PartitionSet) {
        let _pause = set.group().log().pause_merges().await;
        let Some(sealed) = SealedRange::of(set.group()).await else { return };

        for segment in &sealed.segments {
            let later = self.entries.split_off(&LogIndex::new(segment.last_index).next());
            let in_segment = std::mem::replace(&mut self.entries, later);
            let Some((first, last)) = in_segment.first().zip(in_segment.last()) else { continue };

            let log_starts = self.log_starts.clone();
            let rewrite = sealed.rewrite(segment, first.get()..last.next().get(), move |sections, body_bytes| {
                erase_in_sections(sections.unwrap_or_default(), body_bytes, &log_starts)
            });

            match rewrite.await {
                // A missing segment was deleted by retention.
                Ok(_) | Err(RewriteError::Missing { .. }) => {}
                Err(error) => self.fail(error),
            }
        }
    }
}

/// Returns whether a section has changed. The search has already reported the batches that have to stay whole.
fn erase_in_sections(sections: Vec<&mut OpenSection>, body_bytes: usize, log_starts: &BTreeMap<Slot, Offset>) -> bool {
    let mut spare_bytes = growth_max(body_bytes);
    let mut is_changed = false;

    for section in sections {
        let Some(&log_start) = log_starts.get(&section.slot) else { continue };
        let erased = erase_in_entry(&section.head, &section.body, &Unwanted::below(log_start), &mut spare_bytes);
        if let Some((head, body)) = erased.replacement {
            section.head = head;
            section.body = body;
            is_changed = true;
        }
    }
    is_changed
}
