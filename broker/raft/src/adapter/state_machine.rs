//! Runs a pure machine under openraft: applies entries, responds to proposers, and creates and installs checkpoints.
//!
//! Invariants:
//! * `checkpoint <= durable end of the log` for checkpoints made here (see [`super::checkpoint`]).
//! * Only openraft's apply task changes the machine. All other tasks read it through [`crate::AppliedMachine`].

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use busbar_env::{StateStore, Tasks};
use busbar_planted::{Bug, planted};
use busbar_proto::GroupId;
use busbar_storage::GroupLog;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio_util::sync::CancellationToken;

use super::{
    applied_machine::{AppliedState, Applier},
    checkpoint::{self, Checkpoint, durable_end},
    checkpoint_set::Checkpoints,
    convert, wake_delay,
};
use crate::{
    machine::Applied,
    types::{LogId, RaftEntry, Snapshot, SnapshotMeta, StoredMembership, TypeConfig},
};

/// Entries between two checkpoints: bounds what a restart replays.
const CHECKPOINT_ENTRIES: u64 = 20_000;
/// The groups of a node share this number of entries between checkpoints, so with many groups each takes checkpoints
/// more often. No share is below [`CHECKPOINT_ENTRIES_MIN`].
const NODE_CHECKPOINT_ENTRIES: u64 = 2_000_000;
const CHECKPOINT_ENTRIES_MIN: u64 = 400;
/// Limits the cost of a small share of [`NODE_CHECKPOINT_ENTRIES`]: the share is raised until checkpoints write at most
/// this many bytes for each entry.
const STATE_BYTES_PER_ENTRY: u64 = 16;
/// The most that the log grows between two checkpoints, in bytes. Half a segment is used if that is less. A segment can
/// be deleted only once a later checkpoint is stored, so this bounds how far retention lags behind its limit.
const CHECKPOINT_LOG_BYTES: u64 = 64 << 20;
/// A state above this size is large. A large state is encoded on a blocking thread, and has fewer checkpoints.
const LARGE_STATE_BYTES: u64 = 1 << 20;
/// After a large checkpoint of a machine with records, the log must grow by this multiple of the checkpoint's size.
const LOG_BYTES_PER_STATE_BYTE: u64 = 16;
/// After a large checkpoint of a machine without records, the log must grow by the checkpoint's size divided by this.
const STATE_BYTES_PER_COMMAND_BYTE: u64 = 4;

/// The log's size is checked at least once in this many entries. A check visits all segments, so with a long history it
/// takes longer than storing an entry.
const SIZE_CHECK_ENTRIES_MAX: u64 = 64;
/// The smallest entry size that is assumed when the next check is scheduled.
const ENTRY_BYTES_ESTIMATE_MIN: u64 = 256 << 10;

/// Drops the entries that an installed checkpoint has replaced.
///
/// The checkpoint is stored at once, but the matching truncation and purge are only queued for the journal, so a crash
/// in between restores the old log. If the old log ends before the checkpoint, or has a different entry at the
/// checkpoint's index, openraft would treat that log as corrupt or as valid. If the old log matches, readers could
/// return its rejected entries, which the checkpoint does not list.
async fn drop_replaced_log(log: &GroupLog, row: &Checkpoint) -> io::Result<()> {
    let at = convert::position(&row.at);
    let state = log.state();
    let is_purged = state.purged.is_some_and(|purged| purged.index >= at.index);
    if !row.installed || is_purged {
        return Ok(());
    }
    let Some(last) = state.last else { return Ok(()) };

    // An unreadable entry is in a segment, so it was committed and is the checkpoint's entry.
    if last.index >= at.index && log.term_of(at.index).await.is_ok_and(|term| term != at.term) {
        log.truncate_after(at.index.checked_sub(1)).map_err(io::Error::other)?;
    }

    tracing::warn!(at = %row.at, "dropping the entries that an installed checkpoint had replaced");
    log.purge(at);
    Ok(())
}

/// The positions of a group's usable checkpoints, oldest first, and the newest checkpoint.
fn read_checkpoints(
    store: &dyn StateStore,
    group: GroupId,
    log: &GroupLog,
) -> io::Result<(Vec<LogId>, Option<Checkpoint>)> {
    let mut rows = Vec::new();
    let mut newest = None;
    let collect = |row: Checkpoint| {
        rows.push(row.at);
        newest = Some(row);
        true
    };
    checkpoint::for_each(store, group, 0, durable_end(log), collect).map_err(io::Error::other)?;
    Ok((rows, newest))
}

/// The last check of the log's size.
#[derive(Clone, Copy, Debug, Default)]
struct SizeCheck {
    at: u64,
    bytes: u64,
    /// The index at which the next check is due.
    next_at: u64,
}

impl SizeCheck {
    /// Records a check that found `bytes` at index `at`. A checkpoint is due after `left` more bytes. Future entries
    /// are assumed to be up to four times as large as those since the last check.
    fn next(self, at: u64, bytes: u64, left: u64) -> Self {
        let per_entry = bytes.saturating_sub(self.bytes) / at.saturating_sub(self.at).max(1);
        let entries = left / per_entry.saturating_mul(4).max(ENTRY_BYTES_ESTIMATE_MIN);
        Self { at, bytes, next_at: at + entries.clamp(1, SIZE_CHECK_ENTRIES_MAX) }
    }
}

/// The growth of the log that must follow a checkpoint. A machine without records waits for much less: its entries are
/// small and slow to replay, and its log is purged only up to a checkpoint.
fn growth_min(state: &[u8], mark: u64) -> u64 {
    let bytes = state.len() as u64;
    if bytes <= LARGE_STATE_BYTES {
        return 0;
    }
    let has_records = mark > 0;
    if has_records { bytes * LOG_BYTES_PER_STATE_BYTE } else { bytes / STATE_BYTES_PER_COMMAND_BYTE }
}

/// The entries that make a checkpoint due, on a node with this many logs.
fn checkpoint_entries(logs: usize, state_bytes: usize) -> u64 {
    let share = NODE_CHECKPOINT_ENTRIES / logs.max(1) as u64;
    share.max(state_bytes as u64 / STATE_BYTES_PER_ENTRY).clamp(CHECKPOINT_ENTRIES_MIN, CHECKPOINT_ENTRIES)
}

/// openraft's state machine over a [`crate::machine::Machine`].
pub struct StateMachine {
    applier: Arc<dyn Applier>,
    checkpoints: Arc<Checkpoints>,
    mark_floor: Arc<AtomicU64>,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The index of the last checkpoint.
    checkpointed: u64,
    /// The size of the state in the last checkpoint.
    state_bytes: usize,
    /// See [`checkpoint_entries`]. Each check of the log's size updates it.
    checkpoint_entries: u64,
    /// Growth of the log since the last checkpoint.
    grown: u64,
    /// See [`growth_min`].
    growth_min: u64,
    /// Growth of the log that makes a checkpoint due.
    checkpoint_bytes: u64,
    size_check: SizeCheck,
    /// Cancelled on drop, which signals that the group's core has exited. See `recovery::fatal`.
    exited: CancellationToken,
}

impl Drop for StateMachine {
    fn drop(&mut self) {
        self.exited.cancel();
    }
}

/// The parts that [`StateMachine::open`] needs.
pub(crate) struct StateMachineParts {
    pub(crate) group: GroupId,
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) log: GroupLog,
    pub(crate) tasks: Tasks,
    pub(crate) applier: Arc<dyn Applier>,
}

impl StateMachine {
    /// Restores the machine from the newest usable checkpoint; openraft replays the log from there.
    pub(crate) async fn open(parts: StateMachineParts, mark_floor: Arc<AtomicU64>) -> io::Result<Self> {
        let StateMachineParts { group, store, log, tasks, applier } = parts;

        // Read first, because this read may be the one that finds the store damaged.
        let (mut rows, mut newest) = read_checkpoints(&*store, group, &log)?;
        if store.has_damaged_copy() {
            checkpoint::delete_foreign(&*store, group, &log).await.map_err(io::Error::other)?;
            (rows, newest) = read_checkpoints(&*store, group, &log)?;
        }

        // With an older checkpoint, the entries between it and the start of the log would be skipped silently.
        if let Some(purged) = log.state().purged
            && newest.as_ref().is_none_or(|row| row.at.index() < purged.index)
        {
            return Err(io::Error::other(format!(
                "the log starts after entry {}, and the checkpoint for that entry is missing or damaged: the state \
                 directory was damaged, deleted or does not belong to this log, and no peer has sent a matching \
                 checkpoint. Start the other nodes. If none has a replica, export the records with `busbar log export`, \
                 or restore this node from a backup. Keep this directory: it may hold the only copy",
                purged.index
            )));
        }

        if let Some(row) = &newest {
            drop_replaced_log(&log, row).await?;
            applier.restore(&row.state, row.installed).map_err(io::Error::other)?;
        }

        let applied = newest.as_ref().map(|row| row.at);
        let growth_min = newest.as_ref().map_or(0, |row| growth_min(&row.state, applier.mark()));
        let state_bytes = newest.as_ref().map_or(0, |row| row.state.len());
        let membership = newest.map(|row| row.membership).unwrap_or_default();

        mark_floor.fetch_max(applier.mark(), Ordering::AcqRel);
        applier.publish(AppliedState {
            at: applied.as_ref().map(convert::log_position).unwrap_or_default(),
            mark: applier.mark(),
        });

        let log_bytes = log.read_size_bytes().await;
        let checkpoints = Arc::new(Checkpoints::new(group, store, log, tasks, rows));
        Ok(Self {
            applier,
            checkpointed: applied.map_or(0, |at| at.index()),
            state_bytes,
            checkpoint_entries: CHECKPOINT_ENTRIES,
            grown: 0,
            growth_min,
            checkpoint_bytes: CHECKPOINT_LOG_BYTES.min(checkpoints.log().segment_bytes() / 2),
            size_check: SizeCheck { bytes: log_bytes, ..SizeCheck::default() },
            checkpoints,
            mark_floor,
            applied,
            membership,
            exited: CancellationToken::new(),
        })
    }

    pub(crate) fn checkpoints(&self) -> Arc<Checkpoints> {
        self.checkpoints.clone()
    }

    /// A token that is cancelled once openraft has dropped the state machine.
    pub(crate) fn exited(&self) -> CancellationToken {
        self.exited.clone()
    }

    fn checkpoint_now(&self, at: LogId) -> Checkpoint {
        let state = self.applier.encode();
        Checkpoint { at, membership: self.membership.clone(), state, installed: false }
    }

    /// Runs `work` on a state of about `bytes`. Work on a large state moves to a blocking thread, because the calling
    /// thread also runs the Raft core.
    async fn offload<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if bytes as u64 <= LARGE_STATE_BYTES {
            return work();
        }
        self.checkpoints.tasks().spawn_blocking(work).await.map_err(io::Error::other)?
    }

    /// Whether the entries up to `at` make a checkpoint due. After a large checkpoint, the log must also have grown.
    fn is_due_by_entries(&self, at: LogId) -> bool {
        at.index() - self.checkpointed >= self.checkpoint_entries && self.grown >= self.growth_min
    }

    /// How much more the log must grow until its size alone makes a checkpoint due.
    fn bytes_until_due(&self) -> u64 {
        self.checkpoint_bytes.max(self.growth_min).saturating_sub(self.grown)
    }

    /// Stores `state` as the checkpoint at `at` in the background, and starts counting towards the next one.
    fn save_checkpoint(&mut self, at: LogId, state: Bytes) {
        let row = Checkpoint { at, membership: self.membership.clone(), state, installed: false };
        self.checkpointed = at.index();
        self.grown = 0;
        self.state_bytes = row.state.len();
        self.growth_min = growth_min(&row.state, self.applier.mark());
        self.checkpoints.save_when_durable(row);
    }

    /// Takes a checkpoint at `at` if the log has gained enough entries or bytes, or if that entry has trimmed all
    /// records. A checkpoint shortens the replay after a restart, and the log can be purged only up to one.
    async fn checkpoint_if_due(&mut self, at: LogId, all_trimmed: bool) -> io::Result<()> {
        // Measuring the log is slow, so most entries skip it.
        let must_measure = self.is_due_by_entries(at) || all_trimmed || at.index() >= self.size_check.next_at;
        if !must_measure {
            return Ok(());
        }

        let bytes = self.checkpoints.log().size_bytes();
        // Purges and rewrites shrink the log, so only the increases count.
        self.grown += bytes.saturating_sub(self.size_check.bytes);

        if all_trimmed || self.is_due_by_entries(at) || self.bytes_until_due() == 0 {
            let applier = self.applier.clone();
            let state = self.offload(self.state_bytes, move || Ok(applier.encode())).await?;
            self.save_checkpoint(at, state);
        }

        self.checkpoint_entries = checkpoint_entries(self.checkpoints.log().logs_in_engine(), self.state_bytes);
        self.size_check = self.size_check.next(at.index(), bytes, self.bytes_until_due());
        Ok(())
    }

    /// Takes a checkpoint of the applied state, for a clean shutdown.
    pub(crate) fn checkpoint_applied(&self) {
        if let Some(at) = self.applied {
            self.checkpoints.save_when_durable(self.checkpoint_now(at));
        }
    }
}

/// Applies an entry to `machine`. A membership entry also replaces `membership`.
pub(crate) fn apply_entry(
    machine: &dyn Applier,
    membership: &mut StoredMembership,
    entry: RaftEntry,
) -> io::Result<Applied> {
    let at = entry.log_id;
    match entry.payload {
        EntryPayload::Normal(proposal) => {
            let head = proposal.payload.get(..proposal.head_len as usize);
            let head = head.ok_or_else(|| io::Error::other(format!("entry {at} is shorter than its summary")))?;
            return machine.apply(convert::log_position(&at), head).map_err(io::Error::other);
        }
        EntryPayload::Membership(agreed) => *membership = StoredMembership::new(Some(at), agreed),
        EntryPayload::Blank => {}
    }
    machine.advance(convert::log_position(&at));
    Ok(Applied::NoChange)
}

fn snapshot_of(row: &Checkpoint) -> Snapshot {
    let meta = SnapshotMeta { last_log_id: Some(row.at), last_membership: row.membership.clone() };
    Snapshot { meta, snapshot: row.state.clone() }
}

/// Builds openraft's snapshot from a checkpoint that is stored already, or stores a forced one first.
pub struct CheckpointBuilder {
    checkpoints: Arc<Checkpoints>,
    row: Checkpoint,
    stored: bool,
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if !self.stored {
            self.checkpoints.save(&self.row)?;
            self.checkpoints.raise_purge_limit(self.row.at.index());
            self.stored = true;
        }
        Ok(snapshot_of(&self.row))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut mark = self.applier.mark();
        let mut has_only_records = true;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let at = entry.log_id;
            let applied = apply_entry(&*self.applier, &mut self.membership, entry)?;
            self.applied = Some(at);

            let before = std::mem::replace(&mut mark, self.applier.mark());
            has_only_records &= mark > before;
            let all_trimmed = applied.trims_everything();

            self.applier.publish(AppliedState { at: convert::log_position(&at), mark });
            if let Some(responder) = responder {
                responder.send(applied);
            }

            self.checkpoint_if_due(at, all_trimmed).await?;
            tokio::task::coop::consume_budget().await;
        }

        // Proposers and readers have their results already, so the core may learn late that records were applied.
        wake_delay::allow(has_only_records);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<CheckpointBuilder> {
        let checkpoints = self.checkpoints.clone();
        if force {
            // Only openraft's start-up repair and its storage test suite set `force`. The row may then lie beyond the
            // durable log, which only an installed row may do.
            let at = self.applied?;
            let is_beyond_log = checkpoints.log().durable_index().is_none_or(|durable| durable < at.index());
            let row = Checkpoint { installed: is_beyond_log, ..self.checkpoint_now(at) };
            return Some(CheckpointBuilder { checkpoints, row, stored: false });
        }

        let at = checkpoints.advance_start()?;
        let row = if planted(Bug::TrimBeforeCheckpoint) {
            // A deliberate bug for the simulator's self-test.
            self.checkpoint_now(at)
        } else {
            let read = checkpoints.read(&at);
            read.inspect_err(|error| tracing::warn!(%at, %error, "can't read a checkpoint, so the log is not purged"))
                .ok()??
        };
        Some(CheckpointBuilder { checkpoints, row, stored: true })
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        let row = self.checkpoint_now(self.applied.unwrap_or_else(|| convert::log_id(0, 0)));
        CheckpointBuilder { checkpoints: self.checkpoints.clone(), row, stored: false }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: Bytes) -> Result<(), io::Error> {
        let at = meta.last_log_id.ok_or_else(|| io::Error::other("a checkpoint without a position"))?;
        let row = Checkpoint { at, membership: meta.last_membership.clone(), state, installed: true };

        let applier = self.applier.clone();
        let checkpoints = self.checkpoints.clone();
        let mark_floor = self.mark_floor.clone();
        let installed = self.offload(row.state.len(), move || {
            applier.install(&row.state, &|| checkpoints.save(&row))?;
            mark_floor.fetch_max(applier.mark(), Ordering::AcqRel);
            Ok(row)
        });
        let row = installed.await?;

        self.checkpoints.raise_start(at.index());
        self.applied = Some(at);
        self.membership = row.membership;
        self.checkpointed = at.index();
        self.state_bytes = row.state.len();
        let mark = self.applier.mark();
        self.growth_min = growth_min(&row.state, mark);
        self.applier.publish(AppliedState { at: convert::log_position(&at), mark });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let checkpoints = self.checkpoints.clone();
        Ok(self.offload(self.state_bytes, move || checkpoints.current()).await?.as_ref().map(snapshot_of))
    }
}

#[cfg(test)]
mod tests;
