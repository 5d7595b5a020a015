//! The operations on a Raft group that do not depend on its state machine: propose, watch leadership, checkpoint, stop.
//! Replica moves, reports and reconciliation use them for partitions and other groups alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_env::StateStore;
use busbar_macros::boxed;
use busbar_peer as wire;
use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Reason, Refusal, Term};
use busbar_storage::GroupLog;
use openraft::{
    Instant as _, LinearizerOption, ReadPolicy,
    errors::{InitializeError, LinearizableReadError, RaftError},
    impls::{EmptyNode, OneshotResponder},
    metrics::WaitError,
};

use super::{
    adapter::{
        applied_machine::Applier, checkpoint, checkpoint_set::Checkpoints, convert, flush_gate::FlushGate,
        read_retry::ReadRetry,
    },
    control::RaftControl,
    core_handle::RaftHandle,
    follower_reads::ReaderGuard,
    leadership::{Leadership, LeadershipWatch},
    machine::Applied,
    network::{Links, followers::FollowerStatuses},
    proposal::{ProposeError, Proposed},
    recovery::{
        fatal::{self, FailureReason},
        replay::Replay,
        rollback::Phase,
    },
    registry::Registry,
    types::{GroupError, LogId, Proposal},
};

/// How long to wait for the apply task to finish its current work.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replay for a peer may take. The peer waits about three times as long, which leaves time to send a stored
/// checkpoint instead.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);

/// When a client should try a partition with two histories again.
const CONFLICT_RETRY_AFTER: Duration = Duration::from_millis(500);

/// How far a replica is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The replica.
    pub node: NodeId,
    /// The last entry that the replica is known to have. `None` if this leader knows of none.
    pub matched: Option<LogIndex>,
    /// The number of entries that the replica is not known to have.
    pub entries: u64,
    /// The time since the replica's last response in this group, or zero while the group sleeps. `None` if the replica
    /// has never responded to this leader, is catching up after a restore, or is in conflict.
    pub since_response: Option<Duration>,
}

/// The progress of a group on this node. Invariant: each position is at least the one listed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The last entry that was purged from the log.
    pub purged: Option<LogPosition>,
    /// The newest checkpoint.
    pub checkpoint: Option<LogPosition>,
    /// The last entry that the state machine has applied.
    pub applied: Option<LogPosition>,
    /// The last entry that is known to be committed.
    pub committed: Option<LogPosition>,
    /// The log's last entry.
    pub last: Option<LogPosition>,
}

/// A running Raft group on this node, independent of the type of its state machine.
pub struct GroupHandle {
    pub(super) id: GroupId,
    pub(super) node: NodeId,
    pub(super) raft: RaftHandle,
    /// Kept here so that the leadership check of each publish does not clone a watch.
    pub(super) leadership: LeadershipWatch,
    pub(super) control: Arc<RaftControl>,
    pub(super) followers: Arc<FollowerStatuses>,
    pub(super) flush_gate: Arc<FlushGate>,
    pub(super) applier: Arc<dyn Applier>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) log: GroupLog,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) read_retry: ReadRetry,
    pub(super) failure: FailureReason,
}

impl GroupHandle {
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

    /// Whether the group is stopped or stopping.
    pub fn is_stopped(&self) -> bool {
        self.control.core.stopping().is_cancelled()
    }

    /// Whether this node had a log of the group before, which was removed. The group then exists on other nodes and
    /// must not be initialized.
    pub fn has_replica_tombstone(&self) -> bool {
        self.control.vote_restriction.has_tombstone()
    }

    /// Initializes the group with these voters. Does nothing if it is already initialized, or is stopped during the
    /// call.
    pub async fn initialize(&self, voters: impl IntoIterator<Item = NodeId>) -> Result<(), GroupError> {
        let members: BTreeMap<u64, EmptyNode> = voters.into_iter().map(|node| (node.get(), EmptyNode {})).collect();
        let Ok(initialized) = self.control.core.raft().call(self.raft.initialize(members)).await else { return Ok(()) };
        match initialized {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::Fatal(_)) if self.is_stopped() => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Whether the group has any entry, vote or membership here.
    pub async fn is_initialized(&self) -> bool {
        let asked =
            self.control.core.raft().with_raft_state(|state| {
                state.log_ids.last().is_some() || convert::vote_to_log(state.vote_ref()).term > 0
            });
        asked.await.unwrap_or(false)
    }

    pub(super) fn failed(&self, error: &impl std::fmt::Display) -> GroupError {
        GroupError { group: self.id, message: error.to_string() }
    }

    /// Returns a watch of the group's leadership.
    pub fn watch_leadership(&self) -> LeadershipWatch {
        LeadershipWatch::new(self.node, &self.control.core)
    }

    pub fn leadership(&self) -> Leadership {
        self.leadership.current()
    }

    /// Queues a proposal that is refused unless this node still leads in `term`. Proposals are appended in the order
    /// of these calls. Not cancel safe: a cancelled call may have queued it.
    pub async fn propose_in(&self, proposal: Proposal, term: Term) -> Result<Proposed, ProposeError> {
        self.control.sleep.wake_for_write().await;
        self.flush_gate.set_needs_followers(self.leadership.has_several_voters());
        self.control.core.executor().wake_delay().record_proposal();

        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder).with_leader(term.get());
        let queued = self.control.core.raft().call(request.into_future()).await;
        queued.flatten().map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Ok(Proposed(result))
    }

    /// Proposes in the current term and waits until the entry is applied.
    pub async fn propose(&self, proposal: Proposal) -> Result<Applied, ProposeError> {
        self.control.sleep.wake_for_write().await;
        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder);
        let queued = self.control.core.raft().call(request.into_future()).await;
        queued.flatten().map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Proposed(result).outcome().await.map(|(_, applied)| applied)
    }

    /// Returns a position at or after every entry that was committed before this call. Succeeds only on the leader,
    /// once a quorum has responded to new heartbeats within `limit`. The lease is not relied on, because failover
    /// revokes leases early. Cancel safe.
    pub async fn read_index(&self, limit: Duration) -> Result<LogPosition, ProposeError> {
        // openraft would send the heartbeats regardless, and they would keep the followers from electing a successor.
        if self.control.heartbeats.is_suppressing() {
            return Err(ProposeError::NoQuorum);
        }

        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit);
        let confirmed = self.control.core.raft().call(self.raft.get_read_linearizer(option)).await;
        match confirmed.map_err(RaftError::Fatal).flatten() {
            Ok(linearizer) => Ok(convert::log_position(linearizer.read_log_id().log_id())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_id.map(NodeId::new) })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ProposeError::NoQuorum),
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(fatal.to_string())),
        }
    }

    /// The group's progress on this node.
    pub fn progress(&self) -> Progress {
        let metrics = self.control.core.data_metrics();
        let at = |id: &Option<LogId>| id.as_ref().map(convert::log_position);
        Progress {
            purged: at(&metrics.purged),
            checkpoint: at(&metrics.snapshot),
            applied: at(&metrics.last_applied),
            committed: at(&metrics.local_committed),
            last: at(&metrics.last_log),
        }
    }

    /// Whether the group is asleep: it is idle, has no timers or heartbeats, and no member has restarted since.
    pub fn is_asleep(&self) -> bool {
        self.control.sleep.sleeps_with(|_| true)
    }

    /// How far each other replica is behind; empty unless this node leads.
    pub fn lags(&self) -> Vec<Lag> {
        let mut lags = self.lags_in_core();
        for lag in &mut lags {
            let is_recovering = self.followers.find(|follower, _| follower == lag.node).is_some();
            if is_recovering {
                lag.since_response = None;
            } else if lag.since_response.is_some() && self.control.sleep.sleeps_with(|peer| peer == lag.node) {
                // The replica was caught up when the group fell asleep, and its node is still watched.
                lag.since_response = Some(Duration::ZERO);
            }
        }
        lags
    }

    fn lags_in_core(&self) -> Vec<Lag> {
        let metrics = self.control.core.metrics();
        let leader_end = metrics.last_log_index.map_or(0, |index| index + 1);
        let others = metrics.replication.iter().flatten().filter(|(node, _)| **node != self.node.get());
        others
            .map(|(node, matched)| {
                let matched = matched.map(|id| id.index());
                let follower_end = matched.map_or(0, |index| index + 1);
                let acked = metrics.heartbeat.as_ref().and_then(|acked| *acked.get(node)?);
                Lag {
                    node: NodeId::new(*node),
                    matched: matched.map(LogIndex::new),
                    entries: leader_end.saturating_sub(follower_end),
                    since_response: acked.map(|at| at.into_inner().elapsed()),
                }
            })
            .collect()
    }

    /// Starts a leader transfer to `to` and does not wait for it. Call it only on the leader.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), GroupError> {
        self.control.sleep.wake_and_heartbeat().await;
        self.control.transfer.start(to).await.map_err(|fatal| self.failed(&fatal))
    }

    /// Until when writes should wait for the next leader, after this replica has started a transfer. `None` if there is
    /// no transfer, the next leader is known, or the time has passed.
    pub fn successor_deadline(&self) -> Option<tokio::time::Instant> {
        self.control.transfer.successor_deadline()
    }

    /// Allows the log to be purged up to `index`. The newest stored checkpoint at or below `index` becomes the start of
    /// the log. Purging is local: every replica calls this once it has applied the replicated log start.
    pub async fn allow_purge_to(&self, index: LogIndex) -> Result<(), GroupError> {
        let can_purge = self.checkpoints.allow_purge_to(index.get());
        if can_purge {
            // openraft purges after it has taken a checkpoint as its new snapshot. It ignores a checkpoint that is no
            // newer than its snapshot, so that purge must be requested directly.
            let triggered = match self.checkpoints.advance_start_within_snapshot() {
                Some(start) => self.raft.trigger().purge_log(start.index()).await,
                None => self.raft.trigger().snapshot().await,
            };
            triggered.map_err(|fatal| self.failed(&fatal))?;
        }

        // Until a purge is durable, a crash brings the purged entries back. So the machine must remember which of them
        // were rejected, and forgets only the entries below the durable start.
        let start = self.log.durable_start();
        if start > 0 {
            self.applier.forget_below(LogIndex::new(start));
        }
        self.checkpoints.delete_purged().map_err(|error| self.failed(&error))
    }

    /// The last entry that [`GroupHandle::allow_purge_to`] would purge for `index`.
    pub fn purge_end(&self, index: LogIndex) -> Option<LogIndex> {
        self.checkpoints.purge_end(index.get()).map(|at| LogIndex::new(at.index()))
    }

    /// Stores the applied state so that a restart replays little. For a clean shutdown, before [`GroupHandle::stop`].
    pub async fn checkpoint(&self) {
        // `with_state_machine` would log an error after the timeout.
        let (sender, stored) = tokio::sync::oneshot::channel();
        let request = self.raft.external_state_machine_request(move |machine| {
            machine.checkpoint_applied();
            let _ = sender.send(());
            Box::pin(async {})
        });

        let done = async { request.await.is_ok() && stored.await.is_ok() };
        // A group that waits for the repair of damaged entries must not delay the others.
        if !matches!(tokio::time::timeout(APPLY_TIMEOUT, done).await, Ok(true)) {
            tracing::debug!(group = %self.id, "no checkpoint at shutdown");
        }
    }

    /// Computes the state at the applied entry `at` and stores it in the background, so that the log can be purged up
    /// to exactly there. Cancel safe.
    pub async fn checkpoint_at(&self, at: LogIndex) -> std::io::Result<()> {
        if self.checkpoints.newest_to(at.get())?.is_none_or(|row| row.at.index() < at.get()) {
            let applied = self.progress().applied.map(|applied| applied.index.get());
            let replay = Replay { log: &self.log, checkpoints: &self.checkpoints, applier: &*self.applier, applied };
            if let Some(row) = replay.state_at(at.get()).await? {
                self.checkpoints.save_when_durable(row);
            }
        }
        Ok(())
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
        let stored_at = stored.as_ref().and_then(|row| row.last);
        if stored_at.is_some_and(|position| position.index == at.get()) {
            return Ok(stored);
        }

        let applied = self.progress().applied.map(|applied| applied.index.get());
        let replay = Replay { log: &self.log, checkpoints: &self.checkpoints, applier: &*self.applier, applied };
        let replayed = tokio::time::timeout(REPLAY_TIMEOUT, replay.state_at(at.get())).await;
        match replayed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Some(row)) => Ok(Some(row.to_wire())),
            Ok(None) => Ok(stored),
            Err(error) => {
                tracing::debug!(group = %self.id, %at, %error, "could not replay the log for a peer's checkpoint");
                Ok(stored)
            }
        }
    }

    /// Whether, since the last call, a follower needed a checkpoint that this replica has lost. A replica that has the
    /// checkpoint must then become the leader.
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

    /// Whether the replica must be rebuilt. A restart does not help, because its divergent entries or deleted keys are
    /// in immutable segments.
    pub fn needs_rebuild(&self) -> bool {
        self.control.divergence.needs_rebuild() || self.control.missed_tombstones.is_detected()
    }

    /// Whether this follower has recently told its leader that it is catching up after a restore.
    pub fn is_follower_catching_up(&self, node: NodeId) -> bool {
        self.followers
            .find(|follower, status| follower == node && status == wire::append_reply::Status::CatchingUp)
            .is_some()
    }

    /// Fails while a follower reports another history than this leader's. The group is not served then.
    ///
    /// # Errors
    /// [`Reason::NoLeader`], so that clients retry until an operator has resolved the conflict.
    pub fn require_one_history(&self) -> Result<(), Refusal> {
        let Some(node) = self.followers.find(|_, status| status == wire::append_reply::Status::Conflict) else {
            return Ok(());
        };

        let message = format!(
            "the partition has two histories, and is not served until an operator resolves that: see the log of node \
             {node}"
        );
        Err(Refusal::new(Reason::NoLeader, message).retry_after(CONFLICT_RETRY_AFTER))
    }

    /// Whether this replica may lack entries that it has acknowledged, because the node was restored from an older copy.
    pub fn is_catching_up(&self) -> bool {
        self.control.catch_up.phase() != Phase::Current
    }

    /// Takes the next step of the recovery from a rollback, if it can. `others` are the other nodes that may vote in
    /// the group. Returns the new phase if there is one. Cancel safe.
    pub async fn catch_up(&self, others: &BTreeSet<NodeId>, links: &Links) -> Option<Phase> {
        let phase = self.control.core.stopping().run_until_cancelled(self.control.catch_up.advance(others, links));
        phase.await.flatten()
    }

    /// After the Raft core of a leader has failed, makes the other voters elect a new leader at once. Has no effect if
    /// another node is the leader.
    pub fn trigger_election(&self, links: &Links) {
        fatal::resign(&self.control.core, self.id, self.node, links);
    }

    /// The last applied index, if this node is a leader that has unapplied entries although a quorum responds.
    pub fn stalled_at(&self) -> Option<LogIndex> {
        let is_leader = self.leadership().is_self;
        let metrics = self.control.core.metrics();
        let applied = metrics.last_applied.map(|at| at.index());
        let lease = self.control.core.lease();
        let has_quorum = metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() < lease);
        let waits = is_leader && has_quorum && metrics.last_log_index > applied;
        waits.then(|| LogIndex::new(applied.unwrap_or_default()))
    }

    /// Reads the current checkpoint as openraft does for a follower, and returns whether that worked. A failed read
    /// stops the core, which tests use.
    pub async fn reads_checkpoint(&self) -> bool {
        self.raft.get_snapshot().await.is_ok()
    }

    /// Stops the group's tasks and keeps its log. Cancel safe: another call waits for the same shutdown.
    pub async fn stop(&self) {
        self.registry.remove(self.id);
        self.read_retry.disable();
        self.control.core.begin_stop();

        // An error only repeats why the core had failed before.
        let _ = self.raft.try_shutdown().await;
        // The apply task exits a little later. It must not overlap with a restart of the group.
        let _ = tokio::time::timeout(APPLY_TIMEOUT, self.control.core.exited().cancelled()).await;

        // Stop moving entries from the journal into immutable segments.
        // The next core may have a lower commit index, and must be able to truncate the entries above it.
        self.log.revoke_retire();

        // A replica has diverged if it has applied entries that the group has lost since. Those will be discarded.
        // Checkpoints of discarded entries would look valid once other entries have the same indexes.
        let committed = self.log.read_committed().map_or(0, |at| at.index);
        if self.control.divergence.is_detected()
            && let Err(error) = checkpoint::delete_above(&*self.store, self.id, committed)
        {
            tracing::warn!(group = %self.id, %error, "could not delete the checkpoints of discarded entries");
        }
    }

    /// Deletes the group's checkpoints. Call it after [`GroupHandle::stop`], when the log is removed too.
    pub fn delete_checkpoints(&self) -> Result<(), GroupError> {
        checkpoint::delete_all(&*self.store, self.id).map_err(|error| self.failed(&error))
    }

    /// Waits up to `limit` until this node has applied everything that was committed when it started. Returns false on
    /// a timeout, and an error if the group has stopped.
    #[boxed]
    pub async fn wait_recovered(&self, limit: Duration) -> Result<bool, GroupError> {
        match self.raft.wait_for_recovery(Some(limit)).await {
            Ok(_) => Ok(true),
            Err(WaitError::Timeout(..)) => Ok(false),
            Err(stopped) => Err(self.failed(&stopped)),
        }
    }
}
