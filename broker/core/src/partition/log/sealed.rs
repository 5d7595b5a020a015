//! The part of a group's log that compaction scans and rewrites, in either layout.
//!
//! Invariant: rejected sections are neither returned nor changed, so their keys supersede nothing. Only an erasure
//! sees them, through [`SealedRange::rewrite_all`].

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use busbar_machine::partition::{EntryHead, SetMachine, Slot, sections_of};
use busbar_proto::LogIndex;
use busbar_storage::{Entry, NewPayload, ReadError, RewriteError, RewriteReport, SegmentInfo};

use super::entry::{self, OpenSection};
use crate::raft::{Group, adapter::convert};

/// The valid sections of an entry; `None` if it is malformed.
pub(in crate::partition) type ScannedEntry = (LogIndex, Option<Vec<OpenSection>>);

/// The sealed segments whose entries are all applied.
pub(in crate::partition) struct SealedRange<'a> {
    group: &'a Group<SetMachine>,
    pub(in crate::partition) rejected: Arc<BTreeSet<(Slot, LogIndex)>>,
    pub(in crate::partition) segments: Vec<SegmentInfo>,
    /// The entries. The first and the last segment may have others too.
    pub(in crate::partition) indexes: Range<u64>,
}

impl<'a> SealedRange<'a> {
    /// `None` if there is no such segment.
    pub(in crate::partition) async fn of(group: &'a Group<SetMachine>) -> Option<Self> {
        let applied = group.machine().applied().at.index.get();
        let is_ready = |segment: &SegmentInfo| segment.sealed && segment.last_index <= applied;
        let segments: Vec<_> = group.log().segments().await.into_iter().take_while(is_ready).collect();
        let first = segments.first()?.first_index.max(group.log().state().first?);
        let machine = group.machine().read();
        // A peer's checkpoint does not know which earlier entries were rejected.
        let first = first.max(machine.installed_at().map_or(0, |at| at.next().get()));
        let rejected = machine.partitions().flat_map(|(slot, it)| it.rejected_entries().map(move |at| (slot, at)));
        let rejected = Arc::new(rejected.collect());
        let indexes = first..segments.last()?.last_index + 1;
        Some(Self { group, rejected, segments, indexes })
    }

    /// Ends the range before the first record that was appended after `time_ms`.
    pub(in crate::partition) async fn end_at_time(&mut self, time_ms: i64) {
        let Range { start: mut low, end: mut high } = self.indexes;
        while low < high {
            let middle = low.midpoint(high);
            match first_append_ms(self.group, middle..high).await {
                Some(appended_ms) if appended_ms <= time_ms => low = middle + 1,
                Some(_) => {
                    high = middle;
                    self.indexes.end = middle;
                }
                // These entries have no records. They leave the search, but may stay in the range.
                None => high = middle,
            }
        }
    }

    /// Estimates the size of the entries from `from` on, as if all entries of a segment had one size. The result is 0
    /// only if there is no such entry.
    pub(in crate::partition) fn bytes_from(&self, from: u64) -> u64 {
        let bytes = |segment: &SegmentInfo| {
            let first = segment.first_index;
            let end = segment.last_index + 1;
            let count = end.min(self.indexes.end).saturating_sub(first.max(from).max(self.indexes.start));
            segment.bytes.saturating_mul(count).div_ceil(end.saturating_sub(first).max(1))
        };
        self.segments.iter().map(bytes).sum()
    }

    /// Reads about `max_bytes` of entries from `from` on, and moves `from` past them. Also returns their length. Cancel
    /// safe.
    pub(in crate::partition) async fn read(
        &self,
        from: &mut u64,
        max_bytes: usize,
    ) -> Result<(Vec<ScannedEntry>, usize), ReadError> {
        let start = LogIndex::new(*from);
        let end = LogIndex::new(self.indexes.end);
        let (entries, next) = match self.group.read_records_to(start, end, max_bytes).await {
            Err(ReadError::Purged { first }) if first > *from => (Vec::new(), LogIndex::new(first)),
            read => read?,
        };

        *from = next.get().max(*from + 1);
        let bytes = entries.iter().map(|entry| entry.head.len() + entry.body.len()).sum();
        let scanned = entries.into_iter().map(|stored| {
            let is_valid = |section: &OpenSection| !self.rejected.contains(&(section.slot, stored.index));
            let opened = entry::open(&stored.head, &stored.body);
            (stored.index, opened.map(|(_, sections)| sections.into_iter().filter(is_valid).collect()))
        });
        Ok((scanned.collect(), bytes))
    }

    /// Rewrites a segment. `change` gets the valid sections of each entry in `indexes`, or `None` if it is malformed,
    /// and the length of its body. `change` returns whether it has changed a section.
    pub(in crate::partition) async fn rewrite(
        &self,
        segment: &SegmentInfo,
        indexes: Range<u64>,
        change: impl Fn(Option<Vec<&mut OpenSection>>, usize) -> bool + Send + 'static,
    ) -> Result<RewriteReport, RewriteError> {
        let rejected = self.rejected.clone();
        let change_valid = move |index: LogIndex, sections: Option<&mut [OpenSection]>, body_bytes: usize| {
            let is_valid = |section: &&mut OpenSection| !rejected.contains(&(section.slot, index));
            change(sections.map(|sections| sections.iter_mut().filter(is_valid).collect()), body_bytes)
        };
        self.rewrite_all(segment, indexes, change_valid).await
    }

    /// Like [`Self::rewrite`], but `change` gets the entry's index, and its rejected sections too.
    pub(in crate::partition) async fn rewrite_all(
        &self,
        segment: &SegmentInfo,
        indexes: Range<u64>,
        change: impl Fn(LogIndex, Option<&mut [OpenSection]>, usize) -> bool + Send + 'static,
    ) -> Result<RewriteReport, RewriteError> {
        // The log engine calls this for each entry. `None` keeps the entry as it is.
        let decide = move |stored: &Entry| {
            if !indexes.contains(&stored.index) || !convert::is_normal(stored.kind) {
                return None;
            }

            let index = LogIndex::new(stored.index);
            let body_bytes = stored.payload.len().saturating_sub(stored.head_len as usize);
            let Some((set_size, mut sections)) = entry::open_stored(stored) else {
                change(index, None, body_bytes);
                return None;
            };

            let is_changed = change(index, Some(&mut sections[..]), body_bytes);
            if !is_changed {
                return None;
            }

            // The new entry has all sections, including the rejected ones.
            let (heads, bodies): (Vec<_>, Vec<_>) =
                sections.into_iter().map(|it| ((it.slot, it.head), it.body)).unzip();
            let new = entry::assemble(set_size, heads, |at, out| out.extend_from_slice(&bodies[at]));
            Some(NewPayload { head_len: new.head_len, payload: new.bytes })
        };
        self.group.log().rewrite_segment(segment.first_index, Box::new(decide)).await
    }
}

/// When the first records of these entries were appended; `None` if they have none. An entry that can't be read counts
/// as new.
pub(in crate::partition) async fn first_append_ms(group: &Group<SetMachine>, indexes: Range<u64>) -> Option<i64> {
    for index in indexes.start.max(group.log().state().first?)..indexes.end {
        let Some(stored) = group.log().peek(index).await else { return Some(i64::MAX) };
        let sections = sections_of(&stored.payload).ok().filter(|_| convert::is_normal(stored.kind));
        let times = sections.into_iter().flatten().filter_map(|(_, head)| match head {
            EntryHead::Batches { stamped_ms, .. } => Some(stamped_ms),
            _ => None,
        });

        if let Some(appended_ms) = times.min() {
            return Some(appended_ms);
        }
    }
    None
}
