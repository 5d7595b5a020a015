//! Putting intact copies in the place of damaged entries.
//!
//! ```text
//!   a read, a check ──▶ damage ──▶ Copies: who else has entry (term, index)?
//!                                     │ in the journal (`journal`): written again at its head
//!                                     │ in a segment (`segment`): the very bytes that stood there, in their place
//!                                     └ in a file that is gone (`gap`): a new segment in its place
//! ```
//! Why a copy can be trusted to be the same entry:
//! - A leader writes each index once in its term, and a node that is started anew never goes on leading in an old term.
//!   So term and index name one entry, whoever holds it, committed or not.
//! - Where the term is lost with the frame, there is one committed entry for an index: a copy counts if its holder knows it
//!   as committed. So does one from a log that has the same entry as this one further on: then all before it is the same.
//!
//! Why damage endangers no acknowledged entry meanwhile: a log never becomes shorter by it. Its last position and its vote
//! are what they were, so this replica goes on refusing its vote to whoever lacks what it had acknowledged.
//!
//! Never cuts, skips or invents an entry: what nobody has a copy of stays damaged, and is told.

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

/// An entry that is known as damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// Where it stands.
    pub at: Position,
    /// The mark before it, and its own.
    pub marks: Range<u64>,
    /// Nothing tells its term: the one in `at` is the largest that it can be. A log can't take part in anything before that
    /// is known.
    pub is_unsure: bool,
}

/// What came of mending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// Entries that are whole again.
    pub entries: u64,
    /// Entries that stay damaged: nobody who answered has an intact copy.
    pub missing: Vec<Range<u64>>,
    /// The first entry, as far as others tell, that they have committed another one in the place of: the first missing one, or
    /// one before it. So it never was committed, nor what follows on it: the log's owner may cut both, as the leader would.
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
    /// Makes entry `index` whole, if it is damaged, and whatever else is damaged in its segment. What stays damaged is in
    /// [`GroupLog::missing`], too. One at a time a group.
    /// Cancel safe: what is mended stays so.
    ///
    /// # Errors
    /// [`RepairError::NotNow`] shortly after an attempt in vain, and when the disk or the engine fails.
    pub async fn repair(&self, index: u64) -> Result<RepairReport, RepairError> {
        let mut backoff = self.group.repair_backoff.lock().await;
        if backoff.is_too_soon(index) && self.core.options.drive != Threading::Manual {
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
            tracing::info!(%group, entries, index, "mended");
        }
        self.group.inner.lock().note_missing(&seen, &repaired.missing);
        backoff.record(seen, repaired.missing.is_empty());
        Ok(repaired)
    }

    /// Damaged entries that are known of in the part of the log that is not in segments yet.
    pub fn damaged(&self) -> Vec<Damaged> {
        let inner = self.group.inner.lock();
        let known = |index: &u64| {
            let slot = inner.slots.get(*index)?;
            let before =
                index.checked_sub(1).and_then(|before| inner.term_and_mark(before)).map_or(0, |(_, mark)| mark);
            let (at, marks) = (Position { term: slot.term, index: *index }, before.min(slot.mark)..slot.mark);
            Some(Damaged { at, marks, is_unsure: inner.unknown_term.contains(index) })
        };
        inner.damaged.iter().filter_map(known).collect()
    }

    /// Entries that stayed damaged when they were last looked after.
    pub fn missing(&self) -> Vec<Range<u64>> {
        self.group.inner.lock().missing.clone()
    }

    /// How often entries of a closed segment were replaced by another replica's copies, which may hold what was compacted
    /// here.
    pub fn copied(&self) -> u64 {
        self.group.copied.load(Relaxed)
    }

    /// The head of an entry, if it can be read here as it is.
    pub async fn peek(&self, index: u64) -> Option<Entry> {
        self.read_without_repair(index, index + 1, 1, ReadMode::HeadOnly).await.ok()?.pop()
    }

    /// What this log has of entries that another replica lost. Reads only.
    pub async fn offer(&self, request: &RepairRequest, max_bytes: usize) -> RepairData {
        let Range { start, end } = request.indexes;
        let committed = self.read_committed().map_or(0, |at| at.index);
        let read = self.read_without_repair(start, end, max_bytes, ReadMode::Full).await;
        RepairData { entries: read.unwrap_or_default(), committed }
    }

    /// Which entries were looked after, and what came of it.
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

    /// An error while nothing can be read from the disk. A segment of one block looks the same then as when that block is lost, and
    /// writing over what is only out of reach for a moment could cost the last copy. The journal's files are larger.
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

    /// The first entry up to `last` that others have committed another one in the place of, as far as they tell. Never one that
    /// is committed here. They need not have come as far as this log: a new leader may have begun before its end.
    async fn first_replaced(&self, last: u64) -> Option<u64> {
        let first = {
            let inner = self.group.inner.lock();
            inner.committed().map_or(0, |at| at.index + 1).max(inner.slots.base)
        };
        if first > last {
            return None;
        }
        let responses = self.ask(first..last + 1, None).await;
        let found = replaced_in(&self.group.inner.lock(), &responses);
        // An answer does not hold everything. But behind the first other entry all are others: the last one tells as well.
        let unanswered = |response: &RepairData| {
            let next = response.entries.last().map_or(first, |entry| entry.index + 1);
            Some(response.committed.min(last)).filter(|end| next <= *end)
        };
        let Some(end) = responses.iter().filter_map(unanswered).max().filter(|_| found.is_none()) else { return found };
        let responses = self.ask(end..end + 1, None).await;
        replaced_in(&self.group.inner.lock(), &responses)
    }

    async fn ask(&self, indexes: Range<u64>, term: Option<u64>) -> Vec<RepairData> {
        let Some(source) = self.core.repair_source.get() else { return Vec::new() };
        source.ask(RepairRequest { group: self.id(), indexes, term }).await
    }

    /// Goes over about `bytes` of the log's segments, from `at` on or from the first one. Cancel safe.
    ///
    /// # Errors
    /// A file can't be read at all.
    pub async fn scrub(&self, at: Option<ScrubCursor>, bytes: u64) -> Result<ScrubReport, ReadError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        self.run_blocking(move || scrub(&core, &group, at, bytes)).await
    }
}

/// The first of the entries that others offer that is committed there, and another one here.
fn replaced_in(inner: &GroupState, responses: &[RepairData]) -> Option<u64> {
    let is_other =
        |e: &Entry| !inner.unknown_term.contains(&e.index) && inner.term_at(e.index).is_some_and(|term| term != e.term);
    let first = |response: &RepairData| {
        response.entries.iter().find(|e| e.index <= response.committed && is_other(e)).map(|e| e.index)
    };
    responses.iter().filter_map(first).min()
}
