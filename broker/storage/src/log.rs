//! The handle to one group's log, and its write API.
//!
//! Every change takes effect in memory immediately, in call order, and is queued for the journal in the same order.
//! Callbacks, [`GroupLog::durable_index`] and [`GroupLog::wait_durable`] report durability.
//!
//! Writes never block on the disk. A call waits only when the journal's queue is at its hard cap.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::oneshot;

use crate::error::{AppendError, RewriteError};
use crate::group::Group;
use crate::jobs::RewriteRequest;
use crate::journal::queue::{Op, Pending};
use crate::options::PAYLOAD_BYTES_MAX;
use crate::overtaking;
use crate::segment::directory;
use crate::shared::Core;
use crate::types::{Entry, FlushCallback, GroupId, LogState, Position, RewriteFn, RewriteReport, SegmentInfo, Vote};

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

impl GroupLog {
    pub(crate) fn new(core: Arc<Core>, group: Arc<Group>) -> GroupLog {
        GroupLog { core, group }
    }

    /// Its group.
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// Whether the entry at `index`, if it exists, would be read from memory.
    pub fn is_cached(&self, index: u64) -> bool {
        index >= self.group.inner.lock().cache_base()
    }

    /// Whether light groups keep overtaking a backlog in the journal, so that even a small append waits for long writes.
    pub fn is_beside_backlog(&self) -> bool {
        self.core.is_overtaking.load(Relaxed)
    }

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
        self.enqueue_entries(entries, Some(done), true)
    }

    /// Waits asynchronously until fewer than `queue_bytes` are queued, or the engine closes. Small appends have a
    /// sixteenth more, so that they can overtake a full queue. Cancel safe.
    pub async fn wait_for_capacity(&self, entries: &[Entry]) {
        let options = &self.core.options;
        let is_small = overtaking::is_small(entries.iter().map(Entry::cost).sum(), options.turn_bytes());
        if !is_small || self.core.queue.bytes().saturating_sub(options.queue_bytes) >= options.queue_bytes / 16 {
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
            let queued = if entries.is_empty() { Ok(()) } else { self.enqueue_entries(entries, None, false) };
            self.core.queue.wake_next();
            return queued.map(|()| done(Ok(())));
        }
        let queued = self.enqueue_entries(entries, Some(done), true);
        self.core.queue.wake_next();
        queued
    }

    fn admit(&self) -> Result<(), AppendError> {
        let core = &self.core;
        core.queue.admit(core.options.append_wait).map_err(|queued| AppendError::Overloaded { queued })
    }

    /// Like [`GroupLog::append`], but calls `done` immediately on this thread. The entries are in memory and become
    /// durable within about `flush_interval`. For logs that are acknowledged once a quorum holds the entries in memory.
    pub fn append_lazy(&self, entries: Vec<Entry>, done: FlushCallback) -> Result<(), AppendError> {
        if !entries.is_empty() {
            self.admit()?;
            self.enqueue_entries(entries, None, false)?;
        }
        done(Ok(()));
        Ok(())
    }

    fn enqueue_entries(&self, entries: Vec<Entry>, done: Option<FlushCallback>, sync: bool) -> Result<(), AppendError> {
        let core = &self.core;
        let mut inner = self.group.inner.lock();
        self.check_alive(inner.removed)?;
        inner.check_append(self.group.id, &entries, PAYLOAD_BYTES_MAX)?;
        core.cache.added(inner.push(&entries));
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
            let (group, committed) = (self.group.id, committed.index);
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
        if !std::mem::replace(&mut inner.committed_dirty, true) {
            self.core.queue.push_dirty(Arc::clone(&self.group));
        }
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

    /// The committed position, clamped to the log's durable end.
    pub fn read_committed(&self) -> Option<Position> {
        self.group.inner.lock().committed()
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
        let _ = self.enqueue(Pending::new(&self.group, Op::Purge(upto, was_durable), inner.epoch));
    }

    /// First and last entry, purge position, last mark.
    pub fn state(&self) -> LogState {
        self.group.inner.lock().state()
    }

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

    /// The index at which the log would start after a crash. It lags a purge until that is durable.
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

    /// Bytes of the log on disk, journal and segments together. A purged segment does not count, even while its file
    /// exists: retention would delete as many live bytes in its place.
    pub fn size_bytes(&self) -> u64 {
        let (journal, first, newest) = {
            let inner = self.group.inner.lock();
            (inner.slots.bytes(), inner.hard.first, inner.hard.segment)
        };
        journal + directory::size_bytes(&self.core, &self.group, first, newest).unwrap_or(0)
    }

    /// The number of logs in the engine, including this one.
    pub fn logs_in_engine(&self) -> usize {
        self.core.groups.read().len()
    }

    /// Size at which a segment of this log is closed.
    pub fn segment_bytes(&self) -> u64 {
        self.core.options.segment_bytes
    }

    /// The segments, oldest first. Entries still in the journal are not included. The first call reads from disk. The
    /// list stops at the first unreadable segment.
    pub fn oldest_segments(&self) -> Vec<SegmentInfo> {
        directory::infos(&self.core, &self.group)
    }

    /// Like [`GroupLog::oldest_segments`], but reads on the blocking pool. Cancel safe.
    pub async fn segments(&self) -> Vec<SegmentInfo> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        self.run_blocking(move || Ok(directory::infos(&core, &group))).await.unwrap_or_default()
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

    /// Queues a rewrite and waits for its result.
    pub(crate) async fn run_rewrite(&self, request: RewriteRequest) -> Result<RewriteReport, RewriteError> {
        let (reply, result) = oneshot::channel();
        self.core.rewrites.push(RewriteRequest { reply: Some(reply), ..request });
        self.core.ring.wake();
        result.await.unwrap_or(Err(RewriteError::Gone(self.group.id)))
    }
}
