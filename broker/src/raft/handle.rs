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
    errors::{ClientWriteError, ForwardReason, InitializeError, RaftError},
    impls::{EmptyNode, OneshotResponder},
    metrics::WaitError,
    raft::ClientWriteResult,
    vote::RaftLeaderId as _,
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::{
    adapter::{checkpoint, convert, shared::Applier, state_machine::Checkpoints},
    group::{GroupError, RaftHandle},
    machine::Applied,
    pulse::Pulse,
    recovery::repair::Patience,
    registry::Registry,
    types::{Proposal, TypeConfig},
};
use crate::env::{StateStore, Tasks};

/// How long what is being applied may take to end after the core.
pub(super) const APPLYING_MAX: Duration = Duration::from_secs(2);

/// Why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Certainly not stored: this node does not lead (in that term).
    #[error("this node does not lead")]
    NotLeader {
        /// Who does, if known.
        leader: Option<NodeId>,
    },
    /// Certainly not stored: it leads, but no majority has confirmed that lately.
    #[error("the leader has not heard from a majority lately")]
    NoQuorum,
    /// Leadership was lost on the way: it may or may not be stored.
    #[error("leadership was lost before the outcome was known")]
    Unknown,
    /// The group has stopped.
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

/// Who leads a group, as this node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The term.
    pub term: Term,
    /// Whether that is this node.
    pub is_self: bool,
}

/// A queued proposal.
pub struct Proposed(oneshot::Receiver<ClientWriteResult<TypeConfig>>);

impl Proposed {
    /// Waits until it is applied here, or has failed. Cancel safe.
    pub async fn outcome(&mut self) -> Result<(LogPosition, Applied), ProposeError> {
        match (&mut self.0).await {
            Ok(Ok(done)) => Ok((position(&done.log_id), done.data)),
            Ok(Err(error)) => Err(refused(&error)),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

pub(super) fn position(id: &super::types::LogId) -> LogPosition {
    let at = convert::position(id);
    LogPosition::new(at.term, at.index)
}

fn refused(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) if forward.reason == ForwardReason::LeaseExpired => {
            ProposeError::NoQuorum
        }
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeError::NotLeader { leader: forward.leader_id.map(NodeId::new) }
        }
        ClientWriteError::PreconditionFailed(_) => ProposeError::NotLeader { leader: None },
        ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::ChangeMembershipError(_) => ProposeError::Unknown,
    }
}

/// Follows a group's leadership.
pub struct LeadershipWatch {
    node: u64,
    metrics: openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
    ended: CancellationToken,
}

impl LeadershipWatch {
    pub(super) fn new(node: NodeId, raft: &RaftHandle, ended: &CancellationToken) -> Self {
        Self { node: node.get(), metrics: raft.server_metrics(), ended: ended.clone() }
    }

    /// The state now.
    pub fn current(&self) -> Leadership {
        // Held for these few lines only: it blocks openraft's core.
        let metrics = self.metrics.borrow_watched();
        // What has ended leads nothing, whatever it has said last.
        let leads = |leader: &u64| *leader == self.node;
        let leader = metrics.current_leader.filter(|leader| !leads(leader) || !self.ended.is_cancelled());
        Leadership {
            leader: leader.map(NodeId::new),
            term: Term::new(metrics.vote.leader_id().term()),
            is_self: metrics.state.is_leader() && leader.as_ref().is_some_and(leads),
        }
    }

    /// Whether this replica hears of new records, by which nodes live: its leader's, or, where it leads itself, those of a
    /// majority.
    pub fn receives_records(&self, is_alive: impl Fn(NodeId) -> bool) -> bool {
        let now = self.current();
        if !now.is_self {
            return now.leader.is_some_and(is_alive);
        }
        let membership = self.metrics.borrow_watched().membership_config.clone();
        membership.membership().get_joint_config().iter().all(|voters| {
            let is_there = |voter: &&u64| **voter == self.node || is_alive(NodeId::new(**voter));
            voters.iter().filter(is_there).count() * 2 > voters.len()
        })
    }

    /// Waits for a change; false when the group has stopped. Cancel safe.
    pub async fn changed(&mut self) -> bool {
        self.metrics.changed().await.is_ok()
    }
}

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
    pub(super) leading: LeadershipWatch,
    pub(super) pulse: Arc<Pulse>,
    pub(super) applier: Arc<dyn Applier>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) log: GroupLog,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) patience: Patience,
    /// Cancelled once the core has ended, for whatever reason.
    pub(super) ended: CancellationToken,
    /// Why, once somebody has asked.
    pub(super) failure: OnceLock<String>,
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
        self.pulse.stopping().is_cancelled()
    }

    /// Whether it had a log of the group before, which was removed: then others have one, and it is not to be founded.
    pub fn has_replica_tombstone(&self) -> bool {
        self.pulse.has_replica_tombstone()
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
        LeadershipWatch::new(self.node, &self.raft, &self.ended)
    }

    /// Who leads now.
    pub fn leadership(&self) -> Leadership {
        self.leading.current()
    }

    /// Queues a proposal that is refused unless this node still leads in `term`. Proposals are appended in the order
    /// of these calls. Not cancel safe: a cancelled call may have queued it.
    pub async fn propose_in(&self, proposal: Proposal, term: Term) -> Result<Proposed, ProposeError> {
        self.pulse.wake_to_write().await;
        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder).with_leader(term.get());
        request.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Ok(Proposed(result))
    }

    /// Proposes in whatever term this node leads and waits until it is applied.
    pub async fn propose(&self, proposal: Proposal) -> Result<Applied, ProposeError> {
        self.pulse.wake_to_write().await;
        let (responder, result) = OneshotResponder::new_pair();
        let request = self.raft.write(proposal).responder(responder);
        request.await.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Proposed(result).outcome().await.map(|(_, applied)| applied)
    }

    /// How far the group has come here.
    pub fn progress(&self) -> Progress {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let at = |id: &Option<super::types::LogId>| id.as_ref().map(position);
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
        self.pulse.is_asleep()
    }

    /// How far each other replica is behind; empty unless this node leads.
    pub fn lags(&self) -> Vec<Lag> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let heard = metrics.heartbeat.unwrap_or_default();
        let asleep = self.pulse.is_asleep();
        let silent = |node: &u64| match heard.get(node).copied().flatten() {
            // It had everything, and would have been heard of since.
            Some(_) if asleep => Some(Duration::ZERO),
            heard => heard.map(|at| at.into_inner().elapsed()),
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
        self.pulse.wake_and_tell().await;
        self.pulse.note_given_away();
        self.raft.trigger().transfer_leader(to.get()).await.map_err(|fatal| self.failed(&fatal))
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
        self.checkpoints.forget_purged().map_err(|error| self.failed(&error))
    }

    /// Stores the applied state so that a restart replays little. For a clean shutdown, before [`GroupHandle::stop`].
    pub async fn checkpoint(&self) {
        let done = self.raft.with_state_machine(|machine| {
            machine.checkpoint_applied();
            Box::pin(async {})
        });
        // One that waits for damaged entries must not hold up the others.
        if !matches!(tokio::time::timeout(APPLYING_MAX, done).await, Ok(Ok(()))) {
            tracing::debug!(group = %self.id, "no checkpoint at shutdown");
        }
    }

    /// The oldest stored checkpoint that covers `from`, for a peer that has lost its own.
    pub fn checkpoint_from(&self, from: LogIndex) -> Result<Option<wire::Checkpoint>, GroupError> {
        let found = self.checkpoints.oldest_from(from.get()).map_err(|error| self.failed(&error))?;
        Ok(found.map(|row| row.to_wire()))
    }

    /// Whether a replica needed a checkpoint since this was called last that this one has lost: whoever has it has to lead.
    pub fn take_checkpoint_miss(&self) -> bool {
        self.checkpoints.take_checkpoint_miss()
    }

    /// Leaves the group's tasks; the log stays. Cancel safe: whoever calls it again waits for the same end.
    pub async fn stop(&self) {
        self.registry.remove(self.id);
        self.patience.end();
        self.pulse.stopping().cancel();
        self.stopped.get_or_init(|| self.shut_down()).cancelled().await;
        // What is being applied ends a little later, and must not meet those who start the group again.
        let _ = tokio::time::timeout(APPLYING_MAX, self.ended.cancelled()).await;
        // The next core may know less as committed, and has to be able to drop the rest.
        self.log.revoke_retire();
        // Those of entries that are given up would be believed once there are others in their place.
        let committed = self.log.read_committed().map_or(0, |at| at.index);
        if self.pulse.is_overruled()
            && let Err(error) = checkpoint::forget_above(&*self.store, self.id, committed)
        {
            tracing::warn!(group = %self.id, %error, "checkpoints of what is given up stay");
        }
    }

    /// In a task of its own. Once anybody has given up waiting for that, openraft tells the next one that the core has ended while it
    /// still writes, and panics at any later call.
    fn shut_down(&self) -> CancellationToken {
        let (group, raft, stopped) = (self.id, self.raft.clone(), CancellationToken::new());
        let done = stopped.clone();
        self.tasks.spawn_until_done(async move {
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(%group, %error, "the group's core did not end cleanly");
            }
            done.cancel();
        });
        stopped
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use openraft::{ServerState, errors::ForwardToLeader, metrics::RaftServerMetrics, type_config::TypeConfigExt as _};

    use super::*;
    use crate::raft::types::{RaftMembership, RaftVote, StoredMembership};

    #[test]
    fn a_leader_hears_of_new_records_as_long_as_a_majority_lives() {
        let nodes: BTreeMap<u64, EmptyNode> = [1, 2, 3].map(|id| (id, EmptyNode {})).into();
        let membership = RaftMembership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let membership = Arc::new(StoredMembership::new(None, membership));
        let (_told, metrics) = TypeConfig::watch_channel(RaftServerMetrics::<TypeConfig> {
            id: 1,
            vote: RaftVote::new_committed(1, 1),
            state: ServerState::Leader,
            current_leader: Some(1),
            membership_config: membership.clone(),
            committed_membership_config: membership,
        });
        let watch = LeadershipWatch { node: 1, metrics, ended: CancellationToken::new() };
        let cases: [(&[u64], bool); 3] = [(&[2, 3], true), (&[3], true), (&[], false)];
        for (alive, want) in cases {
            let is_alive = |node: NodeId| alive.contains(&node.get());
            assert_eq!(watch.receives_records(is_alive), want, "{alive:?}");
        }
        watch.ended.cancel();
        assert!(!watch.receives_records(|_| true), "it leads no more");
    }

    /// OPENRAFT.md, chapter 5: a leader that has just been elected or woken refuses writes until a majority has answered.
    /// That is no other leader's fault: the client stays and tries again.
    #[test]
    fn a_leader_without_its_lease_is_still_the_leader() {
        let forward = |reason| {
            ClientWriteError::ForwardToLeader(ForwardToLeader { leader_id: Some(2), leader_node: None, reason })
        };
        assert_eq!(refused(&forward(ForwardReason::LeaseExpired)), ProposeError::NoQuorum);
        assert_eq!(
            refused(&forward(ForwardReason::NotLeader)),
            ProposeError::NotLeader { leader: Some(NodeId::new(2)) }
        );
    }
}
