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

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::error::{ReadError, RepairError};
use crate::group::Inner;
use crate::journal::found::file_name;
use crate::log::GroupLog;
use crate::options::Threading;
use crate::types::{Entry, GroupId, Position, ReadMode};
use crate::vfs::{read_vec, uncached};

mod gap;
mod journal;
mod segment;

pub(crate) use gap::{Adoption, gap_before};
pub(crate) use segment::Fill;

/// Between two attempts for the same entries, when the last one was in vain: at first, and at most.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Entries whose stored bytes are damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRequest {
    /// The group.
    pub group: GroupId,
    /// Their indexes.
    pub indexes: Range<u64>,
    /// Their term; `None` when it is lost, too. Then only committed entries will do.
    pub term: Option<u64>,
}

/// What another replica has of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairData {
    /// Entries from the first wanted one on, without a gap; perhaps not all.
    pub entries: Vec<Entry>,
    /// Index up to which that replica knows its log as committed.
    pub committed: u64,
}

/// The other replicas.
pub trait RepairSource: Send + Sync + 'static {
    /// Asks them all; answers within a few seconds with what those that answered have.
    fn ask(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>>;
}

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
    fn miss(&mut self, indexes: Range<u64>) {
        match self.missing.last_mut() {
            Some(last) if last.end == indexes.start => last.end = indexes.end,
            _ => self.missing.push(indexes),
        }
    }
}

/// Entries that were looked after in vain.
#[derive(Debug)]
struct Vain {
    indexes: Range<u64>,
    at: Instant,
    pause: Duration,
}

/// How a group's mending went. What can't be mended now must not keep anything else from it.
#[derive(Debug, Default)]
pub(crate) struct Mending(Vec<Vain>);

impl Mending {
    fn is_too_soon(&self, index: u64) -> bool {
        self.0.iter().any(|vain| vain.indexes.contains(&index) && vain.at.elapsed() < vain.pause)
    }

    fn note(&mut self, seen: Range<u64>, done: bool) {
        let meets = |vain: &Vain| vain.indexes.start < seen.end && seen.start < vain.indexes.end;
        let before = self.0.iter().filter(|vain| meets(vain)).map(|vain| vain.pause).max().unwrap_or_default();
        self.0.retain(|vain| !meets(vain));
        if !done {
            let pause = (before * 2).clamp(PAUSE, PAUSE_MAX);
            self.0.push(Vain { indexes: seen, at: Instant::now(), pause });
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
        let mut last = self.group.mending.lock().await;
        if last.is_too_soon(index) && self.core.options.drive != Threading::Manual {
            return Err(RepairError::NotNow(self.id()));
        }
        let (seen, mut repaired) = match self.mend_now(index).await {
            Ok(done) => done,
            Err(error) => {
                last.note(index..index + 1, false);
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
        last.note(seen, repaired.missing.is_empty());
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
            Some(Damaged { at, marks, is_unsure: inner.unsure.contains(index) })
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
        self.read_as_is(index, index + 1, 1, ReadMode::HeadOnly).await.ok()?.pop()
    }

    /// What this log has of entries that another replica lost. Reads only.
    pub async fn offer(&self, wanted: &RepairRequest, max_bytes: usize) -> RepairData {
        let Range { start, end } = wanted.indexes;
        let committed = self.read_committed().map_or(0, |at| at.index);
        let read = self.read_as_is(start, end, max_bytes, ReadMode::Full).await;
        RepairData { entries: read.unwrap_or_default(), committed }
    }

    /// Which entries were looked after, and what came of it.
    async fn mend_now(&self, index: u64) -> Result<(Range<u64>, RepairReport), RepairError> {
        let (slot, lost) = {
            let inner = self.group.inner.lock();
            if inner.removed || !(inner.now.first..inner.now.next).contains(&index) {
                return Ok((index..index + 1, RepairReport::default()));
            }
            ((index >= inner.slots.base).then(|| inner.slots.get(index).copied()), inner.lost_from(index))
        };
        match slot {
            Some(_) if !lost.is_empty() => self.mend_lost(lost).await,
            Some(Some(slot)) => Ok((index..index + 1, self.mend_journal(index, slot).await?)),
            Some(None) => Ok((index..index + 1, RepairReport::default())), // in memory only
            None => {
                self.check_disk().await?;
                match self.gap_at(index).await? {
                    Some(gap) => self.mend_gap(gap, false).await,
                    None => self.mend_segment(index).await,
                }
            }
        }
    }

    /// An error while nothing can be read from the disk. A segment of one block looks the same then as when that block is lost, and
    /// writing over what is only out of reach for a moment could cost the last copy. The journal's files are larger.
    async fn check_disk(&self) -> Result<(), RepairError> {
        let (core, group) = (Arc::clone(&self.core), self.id());
        let look = move || {
            let Some(journal) = core.ring.oldest().and_then(|generation| core.ring.find(generation as u32)) else {
                return Ok(());
            };
            let path = core.journal_dir().join(file_name(journal.slot));
            let read = uncached::open(&*core.vfs, &path).and_then(|file| read_vec(&*file, 0, 1));
            read.map(drop).map_err(|source| ReadError::Io { group, source })
        };
        Ok(self.off_thread(look).await?)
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
        let offers = self.ask(first..last + 1, None).await;
        let found = replaced_in(&self.group.inner.lock(), &offers);
        // An answer does not hold everything. But behind the first other entry all are others: the last one tells as well.
        let untold = |offer: &RepairData| {
            let next = offer.entries.last().map_or(first, |entry| entry.index + 1);
            Some(offer.committed.min(last)).filter(|end| next <= *end)
        };
        let Some(end) = offers.iter().filter_map(untold).max().filter(|_| found.is_none()) else { return found };
        let offers = self.ask(end..end + 1, None).await;
        replaced_in(&self.group.inner.lock(), &offers)
    }

    async fn ask(&self, indexes: Range<u64>, term: Option<u64>) -> Vec<RepairData> {
        let Some(copies) = self.core.copies.get() else { return Vec::new() };
        copies.ask(RepairRequest { group: self.id(), indexes, term }).await
    }
}

/// The first of the entries that others offer that is committed there, and another one here.
fn replaced_in(inner: &Inner, offers: &[RepairData]) -> Option<u64> {
    let is_other =
        |e: &Entry| !inner.unsure.contains(&e.index) && inner.term_at(e.index).is_some_and(|term| term != e.term);
    let first =
        |offer: &RepairData| offer.entries.iter().find(|e| e.index <= offer.committed && is_other(e)).map(|e| e.index);
    offers.iter().filter_map(first).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_has_keeps_nothing_else_from_being_mended() {
        let mut mending = Mending::default();
        mending.note(5..6, false);
        mending.note(20..40, false);
        assert_eq!(
            [4, 5, 6, 20, 39, 40].map(|index| mending.is_too_soon(index)),
            [false, true, false, true, true, false]
        );
        mending.note(20..40, false);
        mending.note(30..31, true);
        assert!(!mending.is_too_soon(20) && mending.is_too_soon(5));
        mending.note(5..6, false);
        assert_eq!(mending.0.iter().map(|vain| vain.pause).collect::<Vec<_>>(), [2 * PAUSE]);
    }
}
