//! The handle to one group's log, with all of its methods. The algorithms behind the methods are in `read`, `parts`,
//! `search`, `merge` and `repair`.
//!
//! Every change takes effect in memory immediately, in call order, and is queued for the journal in the same order.
//! Callbacks, [`GroupLog::durable_index`] and [`GroupLog::wait_durable`] report durability.
//!
//! Writes never block on the disk. A call waits only when the journal's queue is at its hard cap.
//!
//! Entries are written to the **journal**, which all groups share, and later move to the group's own **segments**. An
//! entry's **mark** is a number from the caller that never decreases, and its **head** is the start of its payload.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use busbar_macros::boxed;
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::cold::{ColdReader, ReaderState};
use crate::error::{AppendError, ReadError, RepairError, RewriteError};
use crate::group::Group;
use crate::group::state::GroupState;
use crate::jobs::{Merge, RewriteRequest};
use crate::journal::queue::{Op, Pending};
use crate::merge::{self, MergePause};
use crate::options::{PAYLOAD_BYTES_MAX, Threading};
use crate::parts::PartReader;
use crate::pinned::Pinner;
use crate::read::{self, read_with_repair, read_without_repair};
use crate::repair::scrub::{ScrubCursor, ScrubReport, scrub};
use crate::repair::{self, Damaged, RepairReport};
use crate::search::{Recent, find_mark_in_memory, find_time_in_memory, segment_mark, segment_time};
use crate::segment::directory;
use crate::segment::reader::{OnDamage, ReadRange, term_of};
use crate::segment::set::SegmentsVersion;
use crate::segment::view::{corrupt, gone, segment_of};
use crate::shared::Core;
use crate::types::{
    Entry, FlushCallback, GroupId, LogState, Part, Position, ReadMode, RepairData, RepairRequest, RewriteFn,
    RewriteReport, SegmentInfo, Vote,
};
use crate::vfs::Residency;
use crate::{overtaking, parts, pinned};

/// The log of one group. Clones are the same log.
#[derive(Clone)]
pub struct GroupLog {
    pub(crate) core: Arc<Core>,
    pub(crate) group: Arc<Group>,
}

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupLog({})", self.group.id)
    }
}

/// State and settings.
impl GroupLog {
    pub(crate) fn new(core: Arc<Core>, group: Arc<Group>) -> GroupLog {
        GroupLog { core, group }
    }

    /// The id of the log's group.
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// First and last entry, purge position, last mark.
    pub fn state(&self) -> LogState {
        self.group.inner.lock().state()
    }

    /// Bytes of the log on disk, journal and segments together. A purged segment does not count, even while its file
    /// exists. Otherwise retention would delete that many live bytes as well.
    pub fn size_bytes(&self) -> u64 {
        let (journal, first, newest) = {
            let inner = self.group.inner.lock();
            (inner.slots.bytes(), inner.hard.first, inner.hard.segment)
        };
        journal + directory::size_bytes(&self.core, &self.group, first, newest).unwrap_or(0)
    }

    /// Like [`GroupLog::size_bytes`], but on the blocking pool. The first call reads the size of every segment.
    pub async fn read_size_bytes(&self) -> u64 {
        let log = self.clone();
        self.run_blocking(move || Ok(log.size_bytes())).await.unwrap_or(0)
    }

    /// The number of logs in the engine, including this one.
    pub fn logs_in_engine(&self) -> usize {
        self.core.groups.read().len()
    }

    /// Size at which a segment of this log is closed.
    pub fn segment_bytes(&self) -> u64 {
        self.core.options.segment_bytes
    }

    /// Whether light groups keep overtaking a backlog in the journal, so that even a small append waits for long writes.
    pub fn is_beside_backlog(&self) -> bool {
        self.core.is_overtaking.load(Relaxed)
    }

    /// How long an urgent scan should pause after a step that `took` this long, so that appends keep their rate.
    pub fn delay_in_haste(&self, took: std::time::Duration) -> std::time::Duration {
        self.core.delay_in_haste(took)
    }

    /// Sets whether entries stay in the page cache when they move to segments, within
    /// [`crate::LogOptions::page_cache_bytes`]. Default false.
    pub fn expect_readers(&self, expects: bool) {
        self.group.expects_readers.store(expects, Relaxed);
    }

    /// Makes the segments that are written from now on record the position of every entry, at 4 bytes of disk each.
    /// Without that, [`GroupLog::read_parts`] reads whole entries from segments.
    pub fn index_every_entry(&self) {
        self.group.segments.has_positions.store(true, Relaxed);
    }
}

/// Appending and dropping entries.
impl GroupLog {
    /// Appends entries at the log's end; the very first append may start at any index. The entries are readable when
    /// this returns. The journal thread calls `done` once they are durable.
    ///
    /// While more than `queue_bytes` are queued, this blocks the calling thread for at most `append_wait`. Limit
    /// proposals upstream so that this does not happen.
    ///
    /// # Errors
    /// Nothing was appended and `done` will not be called.
    pub fn append(&self, entries: Vec<Entry>, done: FlushCallback) -> Result<(), AppendError> {
        if entries.is_empty() {
            done(Ok(()));
            return Ok(());
        }
        self.admit()?;
        self.enqueue_entries(entries, Some(done))
    }

    /// Like [`GroupLog::append`], but calls `done` immediately on this thread. The entries are in memory and become
    /// durable within about `flush_interval`. For logs that are acknowledged once a quorum holds the entries in memory.
    pub fn append_lazy(&self, entries: Vec<Entry>, done: FlushCallback) -> Result<(), AppendError> {
        if !entries.is_empty() {
            self.admit()?;
            self.enqueue_entries(entries, None)?;
        }
        done(Ok(()));
        Ok(())
    }

    /// Waits asynchronously until fewer than `queue_bytes` are queued, or the engine closes. For a small append the
    /// limit is a sixteenth higher, so that the append can overtake a full queue. Cancel safe.
    pub async fn wait_for_capacity(&self, entries: &[Entry]) {
        let options = &self.core.options;
        let is_small = overtaking::is_small(entries.iter().map(Entry::cost).sum(), options.turn_bytes());
        let has_headroom = || self.core.queue.bytes().saturating_sub(options.queue_bytes) < options.queue_bytes / 16;
        if !is_small || !has_headroom() {
            self.core.queue.wait_for_capacity().await;
        }
    }

    /// Like [`GroupLog::append`] (or [`GroupLog::append_lazy`] if `lazy`), but never waits. Call it right after
    /// [`GroupLog::wait_for_capacity`] returns. Waiters are admitted one at a time, so the cap is exceeded by about one
    /// append.
    ///
    /// # Errors
    /// As [`GroupLog::append`], but never [`AppendError::Overloaded`].
    pub fn append_admitted(&self, entries: Vec<Entry>, lazy: bool, done: FlushCallback) -> Result<(), AppendError> {
        if entries.is_empty() || lazy {
            let queued = if entries.is_empty() { Ok(()) } else { self.enqueue_entries(entries, None) };
            self.core.queue.wake_next();
            queued?;
            done(Ok(()));
            return Ok(());
        }

        let queued = self.enqueue_entries(entries, Some(done));
        self.core.queue.wake_next();
        queued
    }

    /// Drops the entries above `last`, or all entries for `None`. Readers see the truncation immediately; it reaches
    /// the disk in order with appends. Committed entries cannot be dropped.
    pub fn truncate_after(&self, last: Option<u64>) -> Result<(), AppendError> {
        let mut inner = self.group.inner.lock();
        self.check_alive(inner.removed)?;
        let next = last.map_or(0, |last| last.saturating_add(1));
        if next >= inner.hard.next {
            return Ok(());
        }

        if let Some(committed) = inner.hard.committed.filter(|at| at.index >= next && at.index >= inner.hard.first) {
            let group = self.group.id;
            let committed = committed.index;
            return Err(AppendError::BelowCommitted { group, after: last, committed });
        }

        let (freed, tail) = inner.truncate(next);
        self.core.cache.dropped(freed);
        inner.drops += 1;

        let pending = Pending::new(&self.group, Op::Truncate(last, tail), inner.epoch);
        let queued = self.enqueue(Pending { sync: true, ..pending });
        drop(inner);
        self.group.changed.notify_waiters();
        queued
    }

    /// Drops the entries up to and including `upto`, which then count as committed. If `upto` is beyond the log's end,
    /// the log becomes empty and continues at `upto.index + 1`.
    ///
    /// The purge is durable within about `flush_interval`; segments entirely below it are deleted after that. An
    /// earlier position is ignored, and so is an index of 2^63 or more.
    pub fn purge(&self, upto: Position) {
        let mut inner = self.group.inner.lock();
        if self.check_alive(inner.removed).is_err() {
            return;
        }

        let was_durable = upto.index < inner.durable_next;
        let Some(freed) = inner.purge(upto) else { return };
        self.core.cache.dropped(freed);
        inner.drops += 1;
        // A closed engine ignores the purge.
        let _ = self.enqueue(Pending::new(&self.group, Op::Purge { upto, was_durable }, inner.epoch));
    }

    fn admit(&self) -> Result<(), AppendError> {
        let core = &self.core;
        core.queue.admit(core.options.append_wait).map_err(|queued| AppendError::Overloaded { queued })
    }

    /// Appends entries in memory and queues their write. The write is lazy unless `done` waits for it.
    fn enqueue_entries(&self, entries: Vec<Entry>, done: Option<FlushCallback>) -> Result<(), AppendError> {
        let core = &self.core;
        let mut inner = self.group.inner.lock();
        self.check_alive(inner.removed)?;
        inner.check_append(self.group.id, &entries, PAYLOAD_BYTES_MAX)?;

        let cost = inner.push(&entries);
        core.cache.added(cost);

        let sync = done.is_some();
        let pending = Pending::new(&self.group, Op::Entries(entries), inner.epoch);
        self.enqueue(Pending { done, sync, ..pending })
    }

    fn enqueue(&self, pending: Pending) -> Result<(), AppendError> {
        self.core.queue.push(pending).map_err(|_| self.stopped())
    }

    fn stopped(&self) -> AppendError {
        AppendError::Stopped(self.core.stopped().unwrap_or("it is closing").to_owned())
    }

    fn check_alive(&self, removed: bool) -> Result<(), AppendError> {
        if removed {
            return Err(AppendError::Removed(self.group.id));
        }
        if self.core.stopped().is_some() {
            return Err(self.stopped());
        }
        Ok(())
    }
}

/// The vote and the committed position.
impl GroupLog {
    /// Stores a vote, in order with appends. `done` is called once the vote is durable.
    pub fn save_vote(&self, vote: Vote, done: FlushCallback) -> Result<(), AppendError> {
        let mut inner = self.group.inner.lock();
        self.check_alive(inner.removed)?;
        inner.hard.vote = Some(vote);
        self.enqueue(Pending::new(&self.group, Op::Vote(vote), inner.epoch).durable(Some(done)))
    }

    /// The vote saved last.
    pub fn read_vote(&self) -> Option<Vote> {
        self.group.inner.lock().hard.vote
    }

    /// The last position of this group's earlier log on this node, if the replica was removed and has returned. `None`
    /// once this log reaches that position. This log starts with the earlier log's vote.
    pub fn replica_tombstone(&self) -> Option<Position> {
        self.group.inner.lock().replica_tombstone
    }

    /// Records the committed position: in memory now, and on disk with the next write of any group. A lower position is
    /// ignored.
    pub fn save_committed(&self, at: Option<Position>) {
        let mut inner = self.group.inner.lock();
        let Some(at) = at.filter(|at| inner.hard.committed.is_none_or(|old| old.index < at.index)) else { return };
        if inner.removed {
            return;
        }

        inner.hard.committed = Some(at);
        if !inner.committed_dirty {
            inner.committed_dirty = true;
            self.core.queue.push_dirty(Arc::clone(&self.group));
        }
    }

    /// The committed position, clamped to the log's durable end.
    pub fn read_committed(&self) -> Option<Position> {
        self.group.inner.lock().committed()
    }

    /// Allows the entries up to `upto` to move into segments. They can be truncated until they move, and count as
    /// committed afterwards. For logs that are acknowledged from memory, where a quorum can lose committed entries.
    pub fn allow_retire_to(&self, upto: u64) {
        let mut inner = self.group.inner.lock();
        inner.movable = inner.movable.max(upto.saturating_add(1));
    }

    /// Revokes [`GroupLog::allow_retire_to`] for the entries that have not moved yet.
    pub fn revoke_retire(&self) {
        self.group.inner.lock().movable = 0;
    }
}

/// Durability.
impl GroupLog {
    /// The last durable entry, or `None` when no entry of the log is durable.
    pub fn durable_index(&self) -> Option<u64> {
        let inner = self.group.inner.lock();
        inner.durable_next.checked_sub(1).filter(|index| *index >= inner.hard.first)
    }

    /// Waits until entry `index` is durable. Cancel safe.
    ///
    /// # Errors
    /// The entry is not in the log, for example after a truncation, or the engine stopped.
    pub async fn wait_durable(&self, index: u64) -> io::Result<()> {
        loop {
            let changed = self.group.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let inner = self.group.inner.lock();
                if index < inner.durable_next {
                    return Ok(());
                }
                if index >= inner.hard.next || inner.removed {
                    return Err(io::Error::new(io::ErrorKind::NotFound, format!("entry {index} is not in the log")));
                }
            }

            if let Some(error) = self.core.stopped_error() {
                return Err(error);
            }
            changed.await;
        }
    }

    /// The index at which the log would start after a crash. A purge moves this index only once the purge is durable.
    pub fn durable_start(&self) -> u64 {
        self.group.inner.lock().first_durable
    }

    /// Waits until the purges so far are durable. Cancel safe.
    ///
    /// # Errors
    /// The group was removed, or the engine stopped.
    pub async fn wait_purge_durable(&self) -> io::Result<()> {
        let first = self.state().purged.map_or(0, |purged| purged.index + 1);
        loop {
            let changed = self.group.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.durable_start() >= first {
                return Ok(());
            }

            let removed = self.group.inner.lock().removed;
            self.check_alive(removed).map_err(io::Error::other)?;
            changed.await;
        }
    }
}

/// Reads.
impl GroupLog {
    /// Reads contiguous entries from `from`, below `to_exclusive`. Returns as many as fit into `max_bytes` of payload
    /// (of heads, for [`ReadMode::HeadOnly`]), but at least one. Uncommitted and unsynced entries are included. Cached
    /// entries are returned without awaiting. Cancel safe.
    ///
    /// # Errors
    /// [`ReadError::Purged`] and [`ReadError::BeyondEnd`]. [`ReadError::Corrupt`] if the entry at `from` is damaged and
    /// no intact copy was found ([`crate::LogEngine::set_repair_source`]). Damage after `from` only ends the result; a
    /// read that starts there gets the error.
    pub async fn read(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
        mode: ReadMode,
    ) -> Result<Vec<Entry>, ReadError> {
        read_with_repair(self, || read_without_repair(self, from, to_exclusive, max_bytes, mode)).await
    }

    /// Like [`GroupLog::read`] of whole entries, for a reader that goes on in order. Long entries that are not cached
    /// bypass the page cache, and the next ones are read ahead. The caller keeps `state` from one read to the next.
    /// Cancel safe.
    pub async fn read_in_order(
        &self,
        indexes: Range<u64>,
        max_bytes: usize,
        state: &mut ReaderState,
    ) -> Result<Vec<Entry>, ReadError> {
        match read::read_in_order(self, indexes.clone(), max_bytes, state).await {
            Err(ReadError::Corrupt { .. }) => self.read(indexes.start, indexes.end, max_bytes, ReadMode::Full).await,
            read => read,
        }
    }

    /// As [`GroupLog::read`], but only from memory; `None` when the entry at `from` is not there.
    pub fn try_read_cached(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
        mode: ReadMode,
    ) -> Option<Vec<Entry>> {
        let inner = self.group.inner.lock();
        let held = from >= inner.cache_base() && from < inner.hard.next && from < to_exclusive;
        held.then(|| read::cached(&inner, ReadRange::new(from..to_exclusive, max_bytes, mode)))
    }

    /// Whether the entry at `index`, if it exists, would be read from memory.
    pub fn is_cached(&self, index: u64) -> bool {
        index >= self.group.inner.lock().cache_base()
    }

    /// The head of an entry, if it is readable without a repair.
    pub async fn peek(&self, index: u64) -> Option<Entry> {
        read_without_repair(self, index, index + 1, 1, ReadMode::HeadOnly).await.ok()?.pop()
    }

    /// The term of an entry, even if its payload is damaged. Cancel safe.
    pub async fn term_of(&self, index: u64) -> Result<u64, ReadError> {
        let known = {
            let inner = self.group.inner.lock();
            if index < inner.hard.first {
                return Err(ReadError::Purged { first: inner.hard.first });
            }
            if inner.unknown_term.contains(&index) {
                let location = "an unknown location (no journal file holds it)".to_owned();
                return Err(ReadError::Corrupt { group: self.id(), index, location });
            }
            inner.term_at(index)
        };

        if let Some(term) = known {
            return Ok(term);
        }

        let read = || {
            let core = Arc::clone(&self.core);
            let group = Arc::clone(&self.group);
            self.run_blocking(move || match segment_of(&core, &group, index)? {
                Some((segment, _)) => term_of(&core, &segment, index).map_err(|f| corrupt(&group, index, f)),
                None => Err(gone(&group, index)),
            })
        };
        read_with_repair(self, read).await
    }

    /// Reads byte ranges of entries' payloads, and returns one result for each part. Parts should ascend by index, so
    /// that neighbours share a read. If all entries are cached, the call returns without awaiting. Cancel safe.
    ///
    /// **The bytes are not verified.** They may be wrong or short if the entry is damaged, was rewritten, or has just
    /// moved. The caller checks them, and uses [`GroupLog::read`] if that fails.
    ///
    /// # Errors
    /// [`ReadError::Purged`], [`ReadError::BeyondEnd`], [`ReadError::Gone`] and [`ReadError::Io`].
    pub async fn read_parts(&self, parts: Vec<Part>) -> Result<Vec<Bytes>, ReadError> {
        self.open_parts(parts, Vec::new(), &mut ReaderState::new(Residency::Unknown), |found| found).await
    }

    /// Like [`GroupLog::read_parts`], and passes the bytes to `open` on the thread that has read them. If that needed a
    /// blocking read, the `next` parts are prefetched, so that the disk works while the caller sends `parts`. The
    /// caller keeps `state` from one read to the next. Cancel safe.
    pub async fn open_parts<T: Send + 'static>(
        &self,
        parts: Vec<Part>,
        next: Vec<Part>,
        state: &mut ReaderState,
        open: impl FnOnce(Vec<Bytes>) -> T + Send + 'static,
    ) -> Result<T, ReadError> {
        let mut wanted = parts::plan(&self.core, &self.group, parts)?;
        let file_bytes = parts::missing_bytes(&wanted);
        if parts::read_inline(&self.core, &self.group, &mut wanted, state.residency) {
            let opened = open(parts::found_bytes(wanted));
            if file_bytes >= parts::YIELD_BYTES {
                tokio::task::yield_now().await;
            }
            return Ok(opened);
        }

        let mut reader = PartReader::new(ColdReader::new(self, state));
        let (reply, result) = oneshot::channel();
        let read = move || {
            let opened = reader.read(&mut wanted).map(|()| open(parts::found_bytes(wanted)));
            // The thread goes on after its reply, which saves the read-ahead a change of threads.
            if reply.send((opened, reader.prefetch(next))).is_ok() {
                reader.read_ahead();
            }
        };
        self.start_blocking(read);

        let gone = |_| ReadError::Gone { group: self.id(), why: "the reading thread has ended".to_owned() };
        let (opened, found_residency) = result.await.map_err(gone)?;
        state.residency = found_residency;
        opened
    }

    /// A [`Pinner`] for the entries from `index` on, unless it would certainly pin nothing. Does no I/O.
    pub fn pinner(&self, index: u64) -> Option<Pinner> {
        if self.core.pipes.available_permits() == 0 || index >= self.group.inner.lock().slots.base {
            return None;
        }

        let segments = self.group.segments.if_listed()?;
        let at = segments.partition_point(|segment| segment.first <= index).checked_sub(1)?;
        pinned::is_immutable(&self.core, &self.group, &segments[at]).then(|| Pinner::new(self.clone()))
    }

    fn blocking_pool(&self) -> Option<tokio::runtime::Handle> {
        tokio::runtime::Handle::try_current().ok().filter(|_| self.core.options.threading != Threading::Manual)
    }

    /// Like [`Self::run_blocking`], but does not wait for the result.
    pub(crate) fn start_blocking(&self, read: impl FnOnce() + Send + 'static) {
        match self.blocking_pool() {
            Some(pool) => drop(pool.spawn_blocking(read)),
            None => read(),
        }
    }

    /// Runs a disk read on the blocking pool, or inline with manual threading or without a runtime.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let Some(pool) = self.blocking_pool() else { return read() };
        let gone = |error: tokio::task::JoinError| ReadError::Gone { group: self.id(), why: error.to_string() };
        pool.spawn_blocking(read).await.map_err(gone)?
    }
}

/// Searches.
impl GroupLog {
    /// Index of the first entry whose mark is above `mark`; `None` when there is none. Cancel safe.
    pub async fn find_mark(&self, mark: u64) -> Result<Option<u64>, ReadError> {
        let find = || {
            let in_segments = move |core: &Core, group: &Arc<Group>| segment_mark(core, group, mark, OnDamage::Fail);
            self.find(move |inner| find_mark_in_memory(inner, mark), in_segments)
        };
        read_with_repair(self, find).await
    }

    /// Like [`GroupLog::find_mark`], but skips unreadable entries and repairs nothing. A skipped entry may also have a
    /// mark above `mark`, which the caller must allow for. Cancel safe.
    pub async fn find_mark_past_damage(&self, mark: u64) -> Result<Option<u64>, ReadError> {
        let in_segments = move |core: &Core, group: &Arc<Group>| segment_mark(core, group, mark, OnDamage::Skip);
        self.find(move |inner| find_mark_in_memory(inner, mark), in_segments).await
    }

    /// Index of the first entry whose time is at least `time_ms`; `None` when there is none. Cancel safe.
    pub async fn find_time(&self, time_ms: i64) -> Result<Option<u64>, ReadError> {
        self.find_time_from(0, time_ms).await
    }

    /// Like [`GroupLog::find_time`], for the entries from `from` on. Cancel safe.
    pub async fn find_time_from(&self, from: u64, time_ms: i64) -> Result<Option<u64>, ReadError> {
        let recent = move |inner: &GroupState| Recent {
            found: find_time_in_memory(inner, from, time_ms),
            in_segments: inner.hard.first.max(from) < inner.slots.base,
        };
        read_with_repair(self, || self.find(recent, move |core, group| segment_time(core, group, from, time_ms))).await
    }

    async fn find(
        &self,
        recent: impl Fn(&GroupState) -> Recent,
        in_segments: impl FnOnce(&Core, &Arc<Group>) -> Result<Option<u64>, ReadError> + Send + 'static,
    ) -> Result<Option<u64>, ReadError> {
        let recently = recent(&self.group.inner.lock());
        if !recently.in_segments {
            return Ok(recently.found);
        }

        let core = Arc::clone(&self.core);
        let group = Arc::clone(&self.group);
        let found_in_segments = self.run_blocking(move || in_segments(&core, &group)).await?;
        Ok(found_in_segments.or(recently.found))
    }
}

/// Listing, rewriting and merging segments.
impl GroupLog {
    /// The segments, oldest first. Entries still in the journal are not included. The first call reads from disk. The
    /// list stops at the first unreadable segment.
    pub fn oldest_segments(&self) -> Vec<SegmentInfo> {
        directory::infos(&self.core, &self.group, |_| false)
    }

    /// Lets a caller keep what it has derived from the segments. Take the version before the listing. Does no I/O.
    pub fn segments_version(&self) -> SegmentsVersion {
        let changes = self.group.segments.changes.load(Relaxed);
        let inner = self.group.inner.lock();
        SegmentsVersion { changes, first: inner.hard.first, newest: inner.hard.segment }
    }

    /// How often callers have listed the segments.
    pub fn segment_listings(&self) -> u64 {
        self.group.segments.listings.load(Relaxed)
    }

    /// Like [`GroupLog::oldest_segments`], but reads on the blocking pool. Cancel safe.
    pub async fn segments(&self) -> Vec<SegmentInfo> {
        self.segments_until(|_| false).await
    }

    /// Like [`GroupLog::segments`], but ends with the first segment for which `is_enough` returns true. Cancel safe.
    pub async fn segments_until(
        &self,
        is_enough: impl FnMut(&SegmentInfo) -> bool + Send + 'static,
    ) -> Vec<SegmentInfo> {
        let core = Arc::clone(&self.core);
        let group = Arc::clone(&self.group);
        self.run_blocking(move || Ok(directory::infos(&core, &group, is_enough))).await.unwrap_or_default()
    }

    /// Rewrites the sealed segment that starts at `first_index`. Each entry keeps its index, term, kind, mark and time,
    /// and also its payload unless `decide` returns a new one. The rewrite is paced and does not block reads. Nothing
    /// is written if no payload changes. Dropping the future cancels the rewrite. See [`GroupLog::pause_merges`].
    ///
    /// # Errors
    /// [`RewriteError`]; the segment is unchanged.
    pub async fn rewrite_segment(&self, first_index: u64, decide: RewriteFn) -> Result<RewriteReport, RewriteError> {
        self.rewrite_with(first_index, decide, BTreeMap::new()).await
    }

    /// Like [`GroupLog::rewrite_segment`], with `copies` for unreadable entries. With copies, the file is always
    /// written.
    pub(crate) async fn rewrite_with(
        &self,
        first: u64,
        decide: RewriteFn,
        copies: BTreeMap<u64, Entry>,
    ) -> Result<RewriteReport, RewriteError> {
        let group = Arc::clone(&self.group);
        let request = RewriteRequest { group, first, decide, copies, is_copy_out: false, merge: None, reply: None };
        self.run_rewrite(request).await
    }

    /// Waits for a running merge, and prevents further merges until the result is dropped. Call this before listing
    /// segments in order to rewrite them: otherwise a segment that was merged meanwhile would look deleted. Cancel
    /// safe.
    pub async fn pause_merges(&self) -> MergePause {
        MergePause { _boundaries: Arc::clone(&self.group.segments.boundaries).read_owned().await }
    }

    /// Merges small segments, unless merges are paused, and returns how many fewer segments the log has now. Another
    /// call may merge the results further. Does no I/O if nothing has changed since a call that found no work. Cancel
    /// safe.
    ///
    /// # Errors
    /// The first failure, such as a full disk or a damaged segment. The other segments are merged nevertheless.
    pub async fn merge_segments(&self) -> io::Result<usize> {
        let newest = self.group.inner.lock().hard.segment.map_or(0, |end| end.first);
        // `merge::plan` leaves `newest` in `merged_below` when it finds no work.
        if self.group.segments.merged_below.load(Relaxed) == newest {
            return Ok(0);
        }

        let core = Arc::clone(&self.core);
        let group = Arc::clone(&self.group);
        let planned = self.run_blocking(move || Ok(merge::plan(&core, &group, newest))).await??;

        let mut removed = 0;
        let mut result = Ok(());
        for inputs in planned {
            // Each pause holds this lock for reading.
            let Ok(boundaries) = Arc::clone(&self.group.segments.boundaries).try_write_owned() else { break };
            let count = inputs.len();
            let request = RewriteRequest::merge(Arc::clone(&self.group), Merge { inputs, _boundaries: boundaries });
            match self.run_rewrite(request).await {
                Ok(_) => removed += count - 1,
                Err(RewriteError::Missing { .. } | RewriteError::Gone(_)) => {} // the plan is out of date
                Err(error) => result = result.and(Err(io::Error::other(error))),
            }
        }
        result.map(|()| removed)
    }

    /// Queues a rewrite and waits for its result.
    pub(crate) async fn run_rewrite(&self, request: RewriteRequest) -> Result<RewriteReport, RewriteError> {
        let (reply, result) = oneshot::channel();
        self.core.rewrites.push(RewriteRequest { reply: Some(reply), ..request });
        self.core.ring.wake();
        result.await.unwrap_or(Err(RewriteError::Gone(self.group.id)))
    }
}

/// Finding and repairing damage.
impl GroupLog {
    /// Verifies about `bytes` of the log's segments, from `at` or from the first segment. Cancel safe.
    ///
    /// # Errors
    /// A file cannot be read at all.
    pub async fn scrub(&self, at: Option<ScrubCursor>, bytes: u64) -> Result<ScrubReport, ReadError> {
        let core = Arc::clone(&self.core);
        let group = Arc::clone(&self.group);
        self.run_blocking(move || scrub(&core, &group, at, bytes)).await
    }

    /// The known damaged entries that are not in segments yet.
    pub fn damaged(&self) -> Vec<Damaged> {
        let inner = self.group.inner.lock();
        let known = |index: &u64| {
            let slot = inner.slots.get(*index)?;
            let before =
                index.checked_sub(1).and_then(|before| inner.term_and_mark(before)).map_or(0, |(_, mark)| mark);
            let at = Position { term: slot.term, index: *index };
            let marks = before.min(slot.mark)..slot.mark;
            Some(Damaged { at, marks, is_term_unknown: inner.unknown_term.contains(index) })
        };
        inner.damaged.iter().filter_map(known).collect()
    }

    /// Repairs entry `index` if it is damaged, and any other damage in its segment. Entries that remain damaged also
    /// appear in [`GroupLog::missing`]. A group runs one repair at a time. Cancel safe: repaired entries stay repaired.
    ///
    /// # Errors
    /// [`RepairError::BackingOff`] shortly after a failed attempt. Other errors if the disk or the engine fails.
    #[boxed]
    pub async fn repair(&self, index: u64) -> Result<RepairReport, RepairError> {
        let mut backoff = self.group.repair_backoff.lock().await;
        if backoff.is_too_soon(index) && self.core.options.threading != Threading::Manual {
            return Err(RepairError::BackingOff(self.id()));
        }

        let (examined, mut report) = match repair::attempt(self, index).await {
            Ok(done) => done,
            Err(error) => {
                let succeeded = false;
                backoff.record(index..index + 1, succeeded);
                return Err(error);
            }
        };

        // No replica may have a copy because a later leader has replaced the entries. The caller can then truncate
        // them.
        if let Some(missing) = report.missing.first() {
            report.replaced = repair::first_replaced(self, missing.start).await;
        }

        repair::note_repaired(self, index, report.entries);
        self.group.inner.lock().note_missing(&examined, &report.missing);
        backoff.record(examined, report.missing.is_empty());
        Ok(report)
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

    /// Serves another replica's repair request from this log. Changes nothing.
    pub async fn serve_repair(&self, request: &RepairRequest, max_bytes: usize) -> RepairData {
        let Range { start, end } = request.indexes;
        let committed = self.read_committed().map_or(0, |at| at.index);
        let read = read_without_repair(self, start, end, max_bytes, ReadMode::Full).await;
        RepairData { entries: read.unwrap_or_default(), committed }
    }
}
