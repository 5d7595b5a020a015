//! Replaces damaged entries with intact copies from other replicas.
//!
//! The method resembles protocol-aware recovery (PAR): the storage layer tells corruption from a torn write and
//! identifies the damaged entries by term and index. It then fetches them from the replication group instead of
//! truncating the log.
//!
//! ```text
//!   a read or a scrub ──▶ damage ──▶ RepairSource: which replica has entry (term, index)?
//!                                      │ in the journal (`journal`): append the copy to the journal
//!                                      │ in a segment (`segment`): restore the original bytes in place
//!                                      └ in a missing file (`gap`): build a new segment
//! ```
//! Why a copy is the same entry:
//! - A leader writes each index once in its term, and a restarted node never resumes leadership in an old term. So term
//!   and index identify one entry on every replica, committed or not.
//! - If the term is lost with the frame, a copy is accepted when its replica knows it to be committed, since an index
//!   has only one committed entry. A copy is also accepted from a log that shares a later entry with this one (Raft's
//!   log matching property).
//!
//! Why acknowledged entries stay safe until the repair: damage never shortens a log. Its last position and its vote are
//! unchanged, so this replica still refuses to vote for a candidate that lacks entries it acknowledged.
//!
//! Repair never truncates, skips or invents an entry. An entry without an intact copy stays damaged and is reported.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use self::gap::{gap_at, repair_gap};
use self::journal::{repair_journal_entry, repair_lost_entries};
use self::scrub::{ScrubCursor, ScrubReport, scrub};
use self::segment::repair_segment;
use crate::error::{ReadError, RepairError};
use crate::group::state::GroupState;
use crate::journal::file::file_name;
use crate::log::GroupLog;
use crate::options::Threading;
use crate::types::{Entry, Position, ReadMode, RepairData, RepairRequest};
use crate::vfs::{read_vec, uncached};

mod gap;
mod journal;
pub(crate) mod scrub;
mod segment;

/// An entry that is known to be damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// Its term and index.
    pub at: Position,
    /// From the previous entry's mark to its own.
    pub marks: Range<u64>,
    /// The entry's term is unknown, and the term in `at` is an upper bound. The replica must not take part in Raft
    /// until the term is known.
    pub is_term_unknown: bool,
}

/// The result of a repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// Number of entries repaired.
    pub entries: u64,
    /// Entries that remain damaged, because no responding replica has an intact copy.
    pub missing: Vec<Range<u64>>,
    /// The first index, at or before the first missing entry, at which another replica has committed a different entry.
    /// The local entries from there on were never committed, so the caller may truncate them, as the leader would.
    pub replaced: Option<u64>,
}

impl RepairReport {
    fn add_missing(&mut self, indexes: Range<u64>) {
        match self.missing.last_mut() {
            Some(last) if last.end == indexes.start => last.end = indexes.end,
            _ => self.missing.push(indexes),
        }
    }
}

impl GroupLog {
    /// Repairs entry `index` if it is damaged, and any other damage in its segment. Entries that remain damaged also
    /// appear in [`GroupLog::missing`]. A group runs one repair at a time. Cancel safe: repaired entries stay repaired.
    ///
    /// # Errors
    /// [`RepairError::BackingOff`] shortly after a failed attempt. Other errors if the disk or the engine fails.
    pub async fn repair(&self, index: u64) -> Result<RepairReport, RepairError> {
        let mut backoff = self.group.repair_backoff.lock().await;
        if backoff.is_too_soon(index) && self.core.options.threading != Threading::Manual {
            return Err(RepairError::BackingOff(self.id()));
        }
        let (seen, mut repaired) = match self.repair_now(index).await {
            Ok(done) => done,
            Err(error) => {
                backoff.record(index..index + 1, false);
                return Err(error);
            }
        };
        if let Some(missing) = repaired.missing.first() {
            repaired.replaced = self.first_replaced(missing.start).await;
        }
        if repaired.entries > 0 {
            let (group, entries) = (self.id(), repaired.entries);
            self.core.stats.repaired.fetch_add(entries, Relaxed);
            tracing::info!(%group, entries, index, "repaired damaged entries");
        }
        self.group.inner.lock().note_missing(&seen, &repaired.missing);
        backoff.record(seen, repaired.missing.is_empty());
        Ok(repaired)
    }

    /// The known damaged entries that are not in segments yet.
    pub fn damaged(&self) -> Vec<Damaged> {
        let inner = self.group.inner.lock();
        let known = |index: &u64| {
            let slot = inner.slots.get(*index)?;
            let before =
                index.checked_sub(1).and_then(|before| inner.term_and_mark(before)).map_or(0, |(_, mark)| mark);
            let (at, marks) = (Position { term: slot.term, index: *index }, before.min(slot.mark)..slot.mark);
            Some(Damaged { at, marks, is_term_unknown: inner.unknown_term.contains(index) })
        };
        inner.damaged.iter().filter_map(known).collect()
    }

    /// The entries that the last repair attempt left damaged.
    pub fn missing(&self) -> Vec<Range<u64>> {
        self.group.inner.lock().missing.clone()
    }

    /// How often entries of a closed segment were replaced by another replica's copies. Such copies may contain records
    /// that were already compacted here.
    pub fn copied(&self) -> u64 {
        self.group.copied.load(Relaxed)
    }

    /// The head of an entry, if it is readable without a repair.
    pub async fn peek(&self, index: u64) -> Option<Entry> {
        self.read_without_repair(index, index + 1, 1, ReadMode::HeadOnly).await.ok()?.pop()
    }

    /// Serves another replica's repair request from this log. Changes nothing.
    pub async fn serve_repair(&self, request: &RepairRequest, max_bytes: usize) -> RepairData {
        let Range { start, end } = request.indexes;
        let committed = self.read_committed().map_or(0, |at| at.index);
        let read = self.read_without_repair(start, end, max_bytes, ReadMode::Full).await;
        RepairData { entries: read.unwrap_or_default(), committed }
    }

    /// Runs one repair attempt. Returns the range of entries examined and the result.
    async fn repair_now(&self, index: u64) -> Result<(Range<u64>, RepairReport), RepairError> {
        let (slot, lost) = {
            let inner = self.group.inner.lock();
            if inner.removed || !(inner.hard.first..inner.hard.next).contains(&index) {
                return Ok((index..index + 1, RepairReport::default()));
            }
            ((index >= inner.slots.base).then(|| inner.slots.get(index).copied()), inner.lost_from(index))
        };
        match slot {
            Some(_) if !lost.is_empty() => repair_lost_entries(self, lost).await,
            Some(Some(slot)) => Ok((index..index + 1, repair_journal_entry(self, index, slot).await?)),
            Some(None) => Ok((index..index + 1, RepairReport::default())), // in memory only
            None => {
                self.check_disk().await?;
                match gap_at(self, index).await? {
                    Some(gap) => repair_gap(self, gap, false).await,
                    None => repair_segment(self, index).await,
                }
            }
        }
    }

    /// Fails if the whole disk is unreadable, by probing a journal file. For a small segment such an outage looks
    /// like lost blocks, and overwriting data that is only briefly unreachable could destroy the last copy. Journal
    /// files are large enough to tell the two cases apart.
    async fn check_disk(&self) -> Result<(), RepairError> {
        let (core, group) = (Arc::clone(&self.core), self.id());
        let probe = move || {
            let Some(journal) = core.ring.oldest().and_then(|generation| core.ring.find(generation as u32)) else {
                return Ok(());
            };
            let path = core.journal_dir().join(file_name(journal.slot));
            let read = uncached::open(&*core.vfs, &path).and_then(|file| read_vec(&*file, 0, 1));
            read.map(drop).map_err(|source| ReadError::Io { group, source })
        };
        Ok(self.run_blocking(probe).await?)
    }

    /// The first index up to `last` at which another replica reports a different committed entry. Never an index that
    /// is committed here. The other logs may be shorter than this one, since a new leader's term may start before its
    /// end.
    async fn first_replaced(&self, last: u64) -> Option<u64> {
        let first = {
            let inner = self.group.inner.lock();
            inner.committed().map_or(0, |at| at.index + 1).max(inner.slots.base)
        };
        if first > last {
            return None;
        }
        let responses = self.fetch(first..last + 1, None).await;
        let found = replaced_in(&self.group.inner.lock(), &responses);
        // A response may be incomplete. But logs that diverge once differ at every later index, so checking the last
        // index is enough.
        let unanswered = |response: &RepairData| {
            let next = response.entries.last().map_or(first, |entry| entry.index + 1);
            Some(response.committed.min(last)).filter(|end| next <= *end)
        };
        let Some(end) = responses.iter().filter_map(unanswered).max().filter(|_| found.is_none()) else { return found };
        let responses = self.fetch(end..end + 1, None).await;
        replaced_in(&self.group.inner.lock(), &responses)
    }

    async fn fetch(&self, indexes: Range<u64>, term: Option<u64>) -> Vec<RepairData> {
        let Some(source) = self.core.repair_source.get() else { return Vec::new() };
        source.fetch(RepairRequest { group: self.id(), indexes, term }).await
    }

    /// Verifies about `bytes` of the log's segments, from `at` or from the first segment. Cancel safe.
    ///
    /// # Errors
    /// A file cannot be read at all.
    pub async fn scrub(&self, at: Option<ScrubCursor>, bytes: u64) -> Result<ScrubReport, ReadError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        self.run_blocking(move || scrub(&core, &group, at, bytes)).await
    }
}

/// The first index at which a response has a committed entry that differs from the local one.
fn replaced_in(inner: &GroupState, responses: &[RepairData]) -> Option<u64> {
    let is_other =
        |e: &Entry| !inner.unknown_term.contains(&e.index) && inner.term_at(e.index).is_some_and(|term| term != e.term);
    let first = |response: &RepairData| {
        response.entries.iter().find(|e| e.index <= response.committed && is_other(e)).map(|e| e.index)
    };
    responses.iter().filter_map(first).min()
}
