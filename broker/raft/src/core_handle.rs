//! A handle to the openraft core of one replica, with the metrics queries that the rest of the module shares.

use std::{collections::BTreeSet, time::Duration};

use busbar_proto::NodeId;
use openraft::{Instant as _, Raft, async_runtime::watch::WatchReceiver as _, vote::RaftLeaderId as _};
use tokio_util::sync::CancellationToken;

use super::{
    adapter::{executor::Executor, state_machine::StateMachine},
    guarded_raft::GuardedRaft,
    leadership::LeadershipChanges,
    timers::Timers,
    types::{LogId, RaftVote, TypeConfig},
};

pub(crate) type RaftHandle = Raft<TypeConfig, StateMachine>;

/// One replica's openraft core, and whether it is stopping or has exited.
pub(crate) struct CoreHandle {
    /// Copies, because scans over thousands of replicas would miss the CPU cache for each.
    id: u64,
    lease: Duration,
    raft: GuardedRaft,
    executor: Executor,
    timers: Timers,
    leadership_changes: LeadershipChanges,
    exited: CancellationToken,
    stopping: CancellationToken,
}

impl CoreHandle {
    pub(crate) fn new(raft: RaftHandle, executor: Executor, exited: CancellationToken) -> Self {
        let id = raft.server_metrics().borrow_watched().id;
        let lease = Duration::from_millis(raft.config().election_timeout_max);
        Self {
            id,
            lease,
            timers: Timers::new(raft.clone()),
            leadership_changes: LeadershipChanges::follow(&raft, &executor),
            raft: GuardedRaft::new(raft),
            executor,
            exited,
            stopping: CancellationToken::new(),
        }
    }

    pub(crate) fn raft(&self) -> &GuardedRaft {
        &self.raft
    }

    pub(crate) fn executor(&self) -> &Executor {
        &self.executor
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    pub(crate) fn leadership_changes(&self) -> LeadershipChanges {
        self.leadership_changes.clone()
    }

    /// Cancelled once the core has exited, for any reason. Its last metrics are stale from then on.
    pub(crate) fn exited(&self) -> &CancellationToken {
        &self.exited
    }

    /// Cancelled right before the core is stopped.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Ends all calls. The core must be stopped next.
    pub(crate) fn begin_stop(&self) {
        self.stopping.cancel();
        self.raft.close();
    }

    /// This node's id.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Whether `node` is this node.
    pub(crate) fn is_node(&self, node: NodeId) -> bool {
        self.id() == node.get()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state.is_leader() && !self.exited.is_cancelled()
    }

    /// Whether the group has one voter, which is then a quorum by itself.
    pub(crate) fn has_single_voter(&self) -> bool {
        self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1
    }

    /// This replica's latest vote.
    pub(crate) fn vote(&self) -> RaftVote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// The leader that this replica's vote names. That node may have lost leadership since.
    pub(crate) fn last_known_leader(&self) -> Option<NodeId> {
        let vote = self.vote();
        vote.is_committed().then(|| NodeId::new(*vote.leader_id().node_id()))
    }

    /// Whether this replica knows of a current leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().current_leader.is_some()
    }

    /// The time since the last request from the leader of this replica's vote. `None` if this core has had none.
    pub(crate) fn since_leader_request(&self) -> Option<Duration> {
        let contact = self.raft.server_metrics().borrow_watched().last_leader_contact;
        contact.map(|at| at.into_inner().elapsed())
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.raft.data_metrics().borrow_watched().last_log
    }

    /// The length of the leader lease: a voter refuses other candidates for this long after its leader's last request.
    pub(crate) fn lease(&self) -> Duration {
        self.lease
    }

    /// The voters and the learners in the latest membership entry.
    pub(crate) fn members(&self) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let voters = membership.voter_ids().map(NodeId::new).collect();
        let learners = membership.membership().non_write_voter_ids().map(NodeId::new).collect();
        (voters, learners)
    }

    /// This node's position among the voters other than `failed`, and their number. `None` if it is not one of them.
    pub(crate) fn position_among_candidates(&self, failed: Option<NodeId>) -> Option<(usize, usize)> {
        let metrics = self.raft.server_metrics();
        let (id, membership) = {
            let metrics = metrics.borrow_watched();
            (metrics.id, metrics.membership_config.clone())
        };
        let candidates: Vec<u64> = membership.voter_ids().filter(|voter| failed != Some(NodeId::new(*voter))).collect();
        candidates.iter().position(|candidate| *candidate == id).map(|position| (position, candidates.len()))
    }
}
