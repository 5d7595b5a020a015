//! The stored checkpoints of one group: which ones exist, which one the log starts with, and which ones can be deleted.
//!
//! Invariant: the current snapshot is the oldest stored checkpoint at or above the start of the log as openraft knows
//! it. The purge may follow much later. That checkpoint stays, and older ones are deleted only after the purge. So a
//! sender always finds the checkpoint that it needs, and the receiver gets all retained entries after it.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use busbar_env::{StateStore, Tasks};
use busbar_planted::{Bug, planted};
use busbar_proto::GroupId;
use busbar_storage::GroupLog;
use parking_lot::Mutex;

use super::checkpoint::{self, Checkpoint, durable_end};
use crate::types::LogId;

/// The limit of checkpoints per group, so that a log that is never trimmed does not collect them without bound. Above
/// the limit, the older half is thinned out. A later purge then only lags a little more.
const CHECKPOINTS_MAX: usize = 64;
/// A group with large checkpoints keeps only as many as fit into this many bytes, but at least [`CHECKPOINTS_MIN`].
const KEPT_BYTES_MAX: usize = 256 << 20;
const CHECKPOINTS_MIN: usize = 8;

/// The checkpoints of one group. Shared by the state machine, the network client and retention.
pub(crate) struct Checkpoints {
    group: GroupId,
    store: Arc<dyn StateStore>,
    log: GroupLog,
    tasks: Tasks,
    /// The positions of the stored checkpoints, oldest first. Each checkpoint is one *row* of the state store.
    rows: Mutex<Vec<LogId>>,
    /// The highest index that may be purged. The replicated log start raises it.
    purge_limit: AtomicU64,
    /// The index of the last row that openraft was given as the start of the log. openraft purges up to it once no
    /// replication stream reads there.
    start_index: AtomicU64,
    /// The index of the row that openraft took for its snapshot when the group was opened.
    opened_with: u64,
    /// Set when a follower needed the row at the start of the log and that row was lost.
    missed: AtomicBool,
}

impl Checkpoints {
    /// `rows` are the positions of the stored checkpoints, oldest first.
    pub(super) fn new(
        group: GroupId,
        store: Arc<dyn StateStore>,
        log: GroupLog,
        tasks: Tasks,
        rows: Vec<LogId>,
    ) -> Self {
        let (purge_limit, start_index, missed) = Default::default();
        let purged = log.state().purged.map_or(0, |at| at.index);
        let opened_with = rows.iter().map(LogId::index).find(|index| *index >= purged).unwrap_or(0);
        Self { group, store, log, tasks, rows: Mutex::new(rows), purge_limit, start_index, opened_with, missed }
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub(crate) fn log(&self) -> &GroupLog {
        &self.log
    }

    pub(super) fn raise_purge_limit(&self, index: u64) {
        self.purge_limit.fetch_max(index, Ordering::AcqRel);
    }

    /// Records that openraft has the checkpoint at `index` as the start of the log.
    pub(super) fn raise_start(&self, index: u64) {
        self.start_index.fetch_max(index, Ordering::AcqRel);
    }

    /// Allows entries up to `index` to be purged. Returns whether a stored row makes a purge possible.
    pub(crate) fn allow_purge_to(&self, index: u64) -> bool {
        self.raise_purge_limit(index);
        self.candidate(&self.rows.lock()).is_some()
    }

    /// The newest row that could become the start of the log: within `purge_limit`, and not purged yet.
    fn candidate(&self, rows: &[LogId]) -> Option<LogId> {
        let limit = self.purge_limit.load(Ordering::Acquire);
        let purged = self.log.state().purged.map_or(0, |at| at.index);
        self.purge_end_among(rows, limit).filter(|row| row.index() > purged)
    }

    /// The row up to which the log would be purged if `limit` allowed it.
    pub(crate) fn purge_end(&self, limit: u64) -> Option<LogId> {
        self.purge_end_among(&self.rows.lock(), limit)
    }

    /// Skips a row just before a lost entry, because openraft reads the log's first entry when it starts. A lost range
    /// that goes on past `limit` is exempt: only after the purge can peers that have purged its start repair the rest.
    fn purge_end_among(&self, rows: &[LogId], limit: u64) -> Option<LogId> {
        let mut deleted = self.log.missing();
        deleted.retain(|lost| lost.end <= limit.saturating_add(1));

        let precedes_lost = |row: &LogId| deleted.iter().any(|lost| lost.contains(&(row.index() + 1)));
        rows.iter().rev().find(|row| row.index() <= limit && !precedes_lost(row)).copied()
    }

    /// Selects the row that the log starts with from now on.
    pub(super) fn advance_start(&self) -> Option<LogId> {
        let rows = self.rows.lock();
        let at = self.candidate(&rows)?;
        // The lock is still held, so the row can't be thinned out.
        self.raise_start(at.index());
        Some(at)
    }

    /// Like [`Self::advance_start`], for a row that openraft would ignore because its snapshot is at least as new. The
    /// caller must ask for the purge.
    pub(crate) fn advance_start_within_snapshot(&self) -> Option<LogId> {
        let rows = self.rows.lock();
        let at = self.candidate(&rows).filter(|at| at.index() <= self.opened_with)?;
        self.raise_start(at.index());
        Some(at)
    }

    /// The index at which the log starts, or will start after the pending purge.
    fn start(&self) -> u64 {
        let purged = self.log.state().purged.map_or(0, |at| at.index);
        purged.max(self.start_index.load(Ordering::Acquire))
    }

    fn first_from(&self, index: u64) -> io::Result<Option<Checkpoint>> {
        let end = durable_end(&self.log);
        checkpoint::first_from(&*self.store, self.group, index, end).map_err(io::Error::other)
    }

    pub(super) fn read(&self, at: &LogId) -> io::Result<Option<Checkpoint>> {
        Ok(self.first_from(at.index())?.filter(|row| row.at == *at))
    }

    /// The row at the start of the log. One store operation finds and reads the row, because a row that was selected
    /// earlier could be deleted by now, and openraft stops a leader that has no snapshot to send.
    pub(super) fn current(&self) -> io::Result<Option<Checkpoint>> {
        self.first_from(self.start())
    }

    /// Whether a new replica can start from the row at `index`. A refusal is recorded in `missed`.
    ///
    /// When the row at the start of the log is lost or damaged, the current row may be a later one. A replica that
    /// started from there would lack the earlier records that are still retained here.
    pub(crate) fn can_seed_replica(&self, index: u64) -> bool {
        // An entry's mark is the number of records that the group has stored up to there.
        let has_records = self.log.state().last_mark.is_some_and(|mark| mark > 0);
        if !has_records {
            return true;
        }

        let unretained_up_to = self.start().max(self.purge_limit.load(Ordering::Acquire));
        let is_too_new = index > unretained_up_to;
        self.missed.fetch_or(is_too_new, Ordering::AcqRel);
        !is_too_new
    }

    /// Whether [`Checkpoints::can_seed_replica`] has returned false since the last call.
    pub(crate) fn take_checkpoint_miss(&self) -> bool {
        self.missed.swap(false, Ordering::AcqRel)
    }

    /// The oldest stored row that covers `from`, for a peer that has lost its own.
    pub(crate) fn oldest_from(&self, from: u64) -> io::Result<Option<Checkpoint>> {
        let found = self.rows.lock().iter().find(|row| row.index() >= from).copied();
        found.map_or(Ok(None), |at| self.read(&at))
    }

    /// The position of the newest stored row at or before `index`.
    fn position_to(&self, index: u64) -> Option<LogId> {
        self.rows.lock().iter().rev().find(|row| row.index() <= index).copied()
    }

    /// The newest stored row at or before `index`.
    pub(crate) fn newest_to(&self, index: u64) -> io::Result<Option<Checkpoint>> {
        self.position_to(index).map_or(Ok(None), |at| self.read(&at))
    }

    /// Stores `row` once the log is durable up to it. This runs in the background, off the apply path.
    pub(crate) fn save_when_durable(self: &Arc<Self>, row: Checkpoint) {
        let this = self.clone();
        self.tasks.spawn("save checkpoint", async move {
            // `planted` is a deliberate bug for the simulator's self-test.
            if !planted(Bug::BelieveCheckpoint) && this.log.wait_durable(row.at.index()).await.is_err() {
                return; // the engine is poisoned, and the process is exiting
            }

            let saver = this.clone();
            let saved = this.tasks.spawn_blocking(move || saver.save(&row)).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!(group = %this.group, %error, "a checkpoint could not be stored; a restart will replay more");
            }
        });
    }

    pub(super) fn save(&self, row: &Checkpoint) -> io::Result<()> {
        // `planted` is a deliberate bug for the simulator's self-test.
        if !planted(Bug::TrimBeforeCheckpoint) {
            checkpoint::save(&*self.store, self.group, row).map_err(io::Error::other)?;
        }

        let mut rows = self.rows.lock();
        rows.push(row.at);
        rows.sort_unstable_by_key(LogId::index);
        rows.dedup();
        let dropped = thin_out(&mut rows, self.start(), kept_max(row.state.len()));
        drop(rows);

        for at in dropped {
            checkpoint::delete(&*self.store, self.group, at.index()).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Drops the rows that a purge has made useless.
    pub(crate) fn delete_purged(&self) -> io::Result<()> {
        let purged = self.log.state().purged.map_or(0, |at| at.index);
        let keep_from = {
            let mut rows = self.rows.lock();
            let Some(current) = rows.iter().find(|row| row.index() >= purged).map(LogId::index) else { return Ok(()) };
            let before = rows.len();
            rows.retain(|row| row.index() >= current);
            if rows.len() == before {
                return Ok(());
            }
            current
        };

        checkpoint::delete_below(&*self.store, self.group, keep_from).map_err(io::Error::other)
    }
}

/// How many checkpoints of this size a group keeps.
fn kept_max(state_bytes: usize) -> usize {
    (KEPT_BYTES_MAX / state_bytes.max(1)).clamp(CHECKPOINTS_MIN, CHECKPOINTS_MAX)
}

/// Removes rows from the older half until at most `max` are left, and returns the removed rows.
///
/// A log is purged only up to a row, so each step removes the row that leaves the shortest gap. The first row at or
/// after `start` always stays: a new replica starts there, and would otherwise lack the entries up to the next row.
fn thin_out(rows: &mut Vec<LogId>, start: u64, max: usize) -> Vec<LogId> {
    let mut dropped = Vec::new();
    while rows.len() > max {
        let start_row = rows.partition_point(|at| at.index() < start);
        // The oldest row stays too, so each candidate has a neighbour on both sides.
        let older_half = (1..rows.len().div_ceil(2)).filter(|row| *row != start_row);
        let gap_without = |row: &usize| rows[row + 1].index() - rows[row - 1].index();
        let Some(least_useful) = older_half.min_by_key(gap_without) else { break };

        let removed = rows.remove(least_useful);
        dropped.push(removed);
    }
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::convert;

    #[test]
    fn checkpoints_of_a_log_that_is_never_trimmed_are_bounded_and_stay_spread() {
        let mut rows = Vec::new();
        for index in 1..=10_000 {
            rows.push(convert::log_id(1, index));
            let dropped = thin_out(&mut rows, 0, CHECKPOINTS_MAX);
            assert!(dropped.iter().all(|at| !rows.contains(at)));
            assert!(rows.len() <= CHECKPOINTS_MAX);
            assert_eq!(rows[0].index(), 1);
            assert_eq!(rows.last().unwrap().index(), index);
        }
        let newer: Vec<u64> = rows[rows.len() / 2..].iter().map(LogId::index).collect();
        assert!(newer.windows(2).all(|pair| pair[1] == pair[0] + 1), "the newer half is complete: {newer:?}");
    }

    /// Retention keeps the last 1,000 entries, and a checkpoint follows each entry.
    #[test]
    fn the_purge_keeps_up_with_a_retention_of_many_checkpoints() {
        for (state_bytes, kept, lag_max) in [(1 << 10, 64, 100), (10 << 20, 25, 250), (128 << 20, 8, 1_000)] {
            let mut rows = Vec::new();
            let mut start = 0;
            for index in 0..10_000_u64 {
                rows.push(convert::log_id(1, index));
                thin_out(&mut rows, start, kept_max(state_bytes));
                let purgeable = index.saturating_sub(1_000);
                start = rows.iter().map(LogId::index).rfind(|at| *at <= purgeable).unwrap();
                rows.retain(|at| at.index() >= start);
                assert!(rows.len() <= kept, "{kept} rows: {start} at {index}");
                assert!(purgeable - start <= lag_max, "{kept} rows: {start} at {index}");
            }
        }
    }

    /// Rows below a purge stay in the list until the next retention pass, so the start of the log can be anywhere in
    /// it.
    #[test]
    fn the_checkpoint_at_the_log_start_is_never_thinned_out() {
        let indexes = 0..=CHECKPOINTS_MAX as u64;
        for start in indexes.clone() {
            let mut rows: Vec<LogId> = indexes.clone().map(|index| convert::log_id(1, index)).collect();
            let dropped = thin_out(&mut rows, start, CHECKPOINTS_MAX);
            assert!(!dropped.is_empty(), "{start}");
            assert!(rows.iter().any(|at| at.index() == start), "{start}");
        }
    }
}
