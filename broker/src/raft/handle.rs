//! A raft group on this node, whatever its machine: propose, follow its leader, stop. What moves,
//! reports and reconciliation need, they find here for partitions and other groups alike.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Term, peer as wire};
use busbar_storage::GroupLog;
use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{InitializeError, RaftError},
    impls::{EmptyNode, OneshotResponder},
    metrics::WaitError,
};
use tokio_util::sync::CancellationToken;

pub use super::leadership::Leadership;
use super::{
    adapter::{checkpoint, checkpoint_set::Checkpoints, convert, read_retry::ReadRetry, shared::Applier},
    control::RaftControl,
    core_handle::RaftHandle,
    follower_reads::ReaderGuard,
    leadership::LeadershipWatch,
    machine::Applied,
    network::Links,
    proposal::{ProposeError, Proposed},
    recovery::{
        fatal::{self, FailureReason},
        replay::Replay,
    },
    registry::Registry,
    types::{GroupError, LogId, Proposal},
    workarounds,
};
use crate::env::{StateStore, Tasks};

/// How long what is being applied may take to end after the core.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replay for a peer may take. The peer waits three times as long, and a stored checkpoint may do for it.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);

/// How far a replica is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The replica.
    pub node: NodeId,
    /// The last entry that it is known to have; `None` = none, as far as this leader has heard.
    pub has: Option<LogIndex>,
    /// Entries that it is not known to have.
    pub entries: u64,
    /// Since it last answered in this group, zero while the group sleeps; `None` = it never has in this leader's time.
    pub silent: Option<Duration>,
}

/// How far a group has come on this node. Invariant: each is at least what is above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Removed from the log up to here.
    pub purged: Option<LogPosition>,
    /// The newest checkpoint.
    pub checkpoint: Option<LogPosition>,
    /// Applied by the state machine.
    pub applied: Option<LogPosition>,
    /// Known to be committed.
    pub committed: Option<LogPosition>,
    /// The log's last entry.
    pub last: Option<LogPosition>,
}

/// See the module.
pub struct GroupHandle {
    pub(super) id: GroupId,
    pub(super) node: NodeId,
    pub(super) raft: RaftHandle,
    /// For a look without a copy: each publish takes one.
    pub(super) leadership: LeadershipWatch,
    pub(super) control: Arc<RaftControl>,
    pub(super) applier: Arc<dyn Applier>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) log: GroupLog,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) read_retry: ReadRetry,
    pub(super) failure: FailureReason,
    pub(super) tasks: Tasks,
    /// There from the first [`GroupHandle::stop`] on; cancelled once the core has stopped.
    pub(super) stopped: OnceLock<CancellationToken>,
}

impl GroupHandle {
    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The group's log, for its bounds and size.
    pub fn log(&self) -> &GroupLog {
        &self.log
    }

    /// Whether it was stopped, or is about to be.
    pub fn is_stopped(&self) -> bool {
        self.control.core.stopping().is_cancelled()
    }

    /// Whether it had a log of the group before, which was removed: then others have one, and it is not to be founded.
    pub fn has_replica_tombstone(&self) -> bool {
        self.control.vote_restriction.has_tombstone()
    }

    /// Founds the group with these voters; does nothing when it exists already, or is stopped meanwhile.
    pub async fn initialize(&self, voters: impl IntoIterator<Item = NodeId>) -> Result<(), GroupError> {
        let members: BTreeMap<u64, EmptyNode> = voters.into_iter().map(|node| (node.get(), EmptyNode {})).collect();
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::Fatal(_)) if self.is_stopped() => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Whether the group has any entry, vote or membership here.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    pub(super) fn failed(&self, error: &impl std::fmt::Display) -> GroupError {
        GroupError { group: self.id, message: error.to_string() }
    }

    /// Follows who leads.
    pub fn watch_leadership(&self) -> LeadershipWatch {
        LeadershipWatch::new(self.node, &self.control.core)
    }

    /// Who leads now.
    pub fn leadership(&self) -> Leadership {
        self.leadership.current()
    }

    /// Queues a proposal that is refused unless this node still leads in `term`. Proposals are appended in the order
    /// of these calls. Not cancel safe: a cancelled call may have queued it.
    pub async fn propose_in(&self, proposal: Proposal, term: Term) -> Result<Proposed, ProposeError> {
        self.control.ticks.wake_for_write().await;
        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder).with_leader(term.get());
        request.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Ok(Proposed(result))
    }

    /// Proposes in whatever term this node leads and waits until it is applied.
    pub async fn propose(&self, proposal: Proposal) -> Result<Applied, ProposeError> {
        self.control.ticks.wake_for_write().await;
        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder);
        request.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Proposed(result).outcome().await.map(|(_, applied)| applied)
    }

    /// How far the group has come here.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let at = |id: &Option<LogId>| id.as_ref().map(convert::log_position);
        Progress {
            purged: at(&metrics.purged),
            checkpoint: at(&metrics.snapshot),
            applied: at(&metrics.last_applied),
            committed: at(&metrics.local_committed),
            last: at(&metrics.last_log),
        }
    }

    /// Whether nothing has happened here for so long that it costs nothing.
    pub fn is_asleep(&self) -> bool {
        self.control.ticks.is_asleep()
    }

    /// How far each other replica is behind; empty unless this node leads.
    pub fn lags(&self) -> Vec<Lag> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let acked = metrics.heartbeat.unwrap_or_default();
        let asleep = self.control.ticks.is_asleep();
        let silent = |node: &u64| match acked.get(node).copied().flatten() {
            // It had everything, and would have been heard of since.
            Some(_) if asleep => Some(Duration::ZERO),
            acked => acked.map(|at| at.into_inner().elapsed()),
        };
        let others = metrics.replication.unwrap_or_default().into_iter().filter(|(node, _)| *node != self.node.get());
        others
            .map(|(node, matched)| {
                let has = matched.map(|id| id.index());
                let entries = last.saturating_sub(has.map_or(0, |index| index + 1));
                Lag { node: NodeId::new(node), has: has.map(LogIndex::new), entries, silent: silent(&node) }
            })
            .collect()
    }

    /// Asks `to` to take over. Only on the leader; returns before it has happened.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), GroupError> {
        self.control.ticks.wake_and_heartbeat().await;
        self.control.transfer.start(to).await.map_err(|fatal| self.failed(&fatal))
    }

    /// Lets the log go up to `index`: takes the newest stored checkpoint at or below it as the log's new start.
    /// Purging is local; every replica calls this once the replicated log start has been applied.
    pub async fn allow_purge_to(&self, index: LogIndex) -> Result<(), GroupError> {
        if self.checkpoints.allow_purge_to(index.get()) {
            self.raft.trigger().snapshot().await.map_err(|fatal| self.failed(&fatal))?;
        }
        if let Some(purged) = self.log.state().purged {
            self.applier.forget_below(LogIndex::new(purged.index).next());
        }
        self.checkpoints.delete_purged().map_err(|error| self.failed(&error))
    }

    /// Stores the applied state so that a restart replays little. For a clean shutdown, before [`GroupHandle::stop`].
    pub async fn checkpoint(&self) {
        let done = self.raft.with_state_machine(|machine| {
            machine.checkpoint_applied();
            Box::pin(async {})
        });
        // One that waits for damaged entries must not hold up the others.
        if !matches!(tokio::time::timeout(APPLY_TIMEOUT, done).await, Ok(Ok(()))) {
            tracing::debug!(group = %self.id, "no checkpoint at shutdown");
        }
    }

    /// The oldest stored checkpoint that covers `from`, for a peer that has lost its own.
    pub fn checkpoint_from(&self, from: LogIndex) -> Result<Option<wire::Checkpoint>, GroupError> {
        let found = self.checkpoints.oldest_from(from.get()).map_err(|error| self.failed(&error))?;
        Ok(found.map(|row| row.to_wire()))
    }

    /// The state at `at`, for a peer that has lost its checkpoint there. If that state can't be computed, or not in
    /// time, returns the oldest stored checkpoint of a later entry. Cancel safe.
    ///
    /// # Errors
    /// The state store can't be read.
    pub async fn checkpoint_for(&self, at: LogIndex) -> Result<Option<wire::Checkpoint>, GroupError> {
        let stored = self.checkpoint_from(at)?;
        if stored.as_ref().and_then(|row| row.last).is_some_and(|last| last.index == at.get()) {
            return Ok(stored);
        }
        let applied = self.progress().applied.map(|applied| applied.index.get());
        let replay = Replay { log: &self.log, checkpoints: &self.checkpoints, applier: &*self.applier, applied };
        let replayed = tokio::time::timeout(REPLAY_TIMEOUT, replay.state_at(at.get())).await;
        match replayed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(replayed) => Ok(replayed.map(|row| row.to_wire()).or(stored)),
            Err(error) => {
                tracing::debug!(group = %self.id, %at, %error, "could not replay the log for a peer's checkpoint");
                Ok(stored)
            }
        }
    }

    /// Whether a replica needed a checkpoint since this was called last that this one has lost: whoever has it has to lead.
    pub fn take_checkpoint_miss(&self) -> bool {
        self.checkpoints.take_checkpoint_miss()
    }

    /// Counts the caller as a reader of this replica until the guard is dropped.
    pub fn register_reader(&self) -> ReaderGuard {
        self.control.readers.register()
    }

    /// Why the Raft core has failed or accepts nothing more. `None` while it runs, and after a regular stop.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get(&self.control)
    }

    /// Waits until the Raft core has failed and returns the reason. Never returns after a regular stop. Cancel safe.
    pub async fn wait_failed(&self) -> &str {
        self.failure.wait(&self.control).await
    }

    /// Whether the replica must be rebuilt. A restart does not help, because its divergent entries are in immutable
    /// segments.
    pub fn needs_rebuild(&self) -> bool {
        self.control.divergence.needs_rebuild()
    }

    /// After the Raft core of a leader has failed, makes the other voters elect a new leader at once. Has no effect if
    /// another node is the leader.
    pub fn trigger_election(&self, links: &Links) {
        fatal::resign(&self.control.core, self.id, self.node, links);
    }

    /// The last applied index, if this node is a leader that has later entries although a quorum responds to it.
    pub fn stalled_at(&self) -> Option<LogIndex> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let applied = metrics.last_applied.map(|at| at.index());
        let lease = self.control.core.lease();
        let has_quorum = metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() < lease);
        let waits = self.leadership().is_self && has_quorum && metrics.last_log_index > applied;
        waits.then(|| LogIndex::new(applied.unwrap_or_default()))
    }

    /// Reads the current checkpoint as openraft does for a follower, and returns whether that worked. A failed read
    /// stops the core.
    #[cfg(test)]
    pub(crate) async fn reads_checkpoint(&self) -> bool {
        self.raft.get_snapshot().await.is_ok()
    }

    /// Leaves the group's tasks; the log stays. Cancel safe: whoever calls it again waits for the same end.
    pub async fn stop(&self) {
        self.registry.remove(self.id);
        self.read_retry.disable();
        self.control.core.stopping().cancel();
        let shutdown = || workarounds::spawn_shutdown(self.raft.clone(), self.id, &self.tasks);
        self.stopped.get_or_init(shutdown).cancelled().await;
        // What is being applied ends a little later, and must not meet those who start the group again.
        let _ = tokio::time::timeout(APPLY_TIMEOUT, self.control.core.exited().cancelled()).await;
        // The next core may know less as committed, and has to be able to drop the rest.
        self.log.revoke_retire();
        // Those of entries that are given up would be believed once there are others in their place.
        let committed = self.log.read_committed().map_or(0, |at| at.index);
        if self.control.divergence.is_detected()
            && let Err(error) = checkpoint::delete_above(&*self.store, self.id, committed)
        {
            tracing::warn!(group = %self.id, %error, "checkpoints of what is given up stay");
        }
    }

    /// Deletes the group's checkpoints. After [`GroupHandle::stop`], when its log is removed too.
    pub fn forget_checkpoints(&self) -> Result<(), GroupError> {
        checkpoint::forget_all(&*self.store, self.id).map_err(|error| self.failed(&error))
    }

    /// Waits until this node has applied everything that was committed when it started, at most `limit`; an error when
    /// the group has stopped.
    pub async fn recovered(&self, limit: Duration) -> Result<bool, GroupError> {
        match self.raft.wait_for_recovery(Some(limit)).await {
            Ok(_) => Ok(true),
            Err(WaitError::Timeout(..)) => Ok(false),
            Err(stopped) => Err(self.failed(&stopped)),
        }
    }
}
