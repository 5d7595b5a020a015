//! The part of a log that compaction scans and rewrites. Only a partition with a Raft group of its own is compacted.
//!
//! Invariant: rejected entries are neither returned nor changed, so their keys supersede nothing.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use busbar_machine::partition::{EntryHead, SetMachine};
use busbar_proto::LogIndex;
use busbar_storage::{Entry, NewPayload, ReadError, RewriteError, RewriteReport, SegmentInfo};
use bytes::Bytes;

use crate::{
    partition::log::entry,
    raft::{Group, adapter::convert, group::StoredEntry},
};

/// The sealed segments whose entries are all applied.
pub(in crate::partition) struct SealedRange<'a> {
    group: &'a Group<SetMachine>,
    rejected_entries: Arc<BTreeSet<LogIndex>>,
    pub(in crate::partition) segments: Vec<SegmentInfo>,
    /// The indexes of the first and the last entry.
    pub(in crate::partition) first: u64,
    pub(in crate::partition) last: u64,
}

impl<'a> SealedRange<'a> {
    /// `None` if there is no such segment.
    pub(in crate::partition) async fn of(group: &'a Group<SetMachine>) -> Option<Self> {
        let applied = group.machine().applied().at.index.get();
        let is_ready = |segment: &SegmentInfo| segment.sealed && segment.last_index <= applied;
        let segments: Vec<_> = group.log().segments().await.into_iter().take_while(is_ready).collect();
        let (first, last) = (segments.first()?.first_index, segments.last()?.last_index);
        let first = first.max(group.log().state().first?);
        let rejected_entries = Arc::new(group.machine().read().partition(None).rejected_entries().collect());
        Some(Self { group, rejected_entries, segments, first, last })
    }

    /// Reads about `max_bytes` of entries from `from` on, and moves `from` past them. Returns the valid ones, and the
    /// length of all. Cancel safe.
    pub(in crate::partition) async fn read(
        &self,
        from: &mut u64,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, usize), ReadError> {
        let (mut entries, next) = match self.group.read_records(LogIndex::new(*from), max_bytes).await {
            Err(ReadError::Purged { first }) if first > *from => (Vec::new(), LogIndex::new(first)),
            read => read?,
        };
        *from = next.get().max(*from + 1);
        entries.retain(|entry| entry.index.get() <= self.last);
        let bytes = entries.iter().map(|entry| entry.head.len() + entry.body.len()).sum();
        entries.retain(|entry| !self.rejected_entries.contains(&entry.index));
        Ok((entries, bytes))
    }

    /// Rewrites a segment. `replace` gets the head and the body of each valid entry in `indexes`, and may return others.
    pub(in crate::partition) async fn rewrite(
        &self,
        segment: &SegmentInfo,
        indexes: Range<u64>,
        replace: impl Fn(&[u8], &[u8]) -> Option<(EntryHead, Bytes)> + Send + 'static,
    ) -> Result<RewriteReport, RewriteError> {
        let rejected_entries = self.rejected_entries.clone();
        let decide = move |entry: &Entry| {
            let counts = indexes.contains(&entry.index) && convert::is_normal(entry.kind);
            if !counts || rejected_entries.contains(&LogIndex::new(entry.index)) {
                return None;
            }
            let (head, body) = entry.payload.split_at_checked(entry.head_len as usize)?;
            let (head, body) = replace(head, body)?;
            let new = entry::assemble_own(&head, |out| out.extend_from_slice(&body));
            Some(NewPayload { head_len: new.head_len, payload: new.bytes })
        };
        self.group.log().rewrite_segment(segment.first_index, Box::new(decide)).await
    }
}
