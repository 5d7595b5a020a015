//! Who the members of a group are, and their change. Who they should be is for the service to say.
//!
//! Invariant: a leader changes members only after an entry of its own term is committed. Until then a former leader may come
//! back with a change that nobody else has seen. From the joint voters `[old, new]` that one may have gone on to `new`, while this
//! one turns back to `old`: two majorities without a node in common. openraft does not see to this (docs/decisions/0024).

use std::collections::BTreeSet;

use busbar_proto::{LogIndex, LogPosition, NodeId};
use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver as _, impls::EmptyNode};

use super::{adapter::convert, handle::GroupHandle, types::GroupError, workarounds};

impl GroupHandle {
    /// Voters and learners as last agreed here.
    pub fn members(&self) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        self.control.core.members()
    }

    /// The log index at which the members were last agreed on here.
    pub fn members_at(&self) -> LogIndex {
        let metrics = self.raft.server_metrics();
        let at = metrics.borrow_watched().membership_config.log_id().as_ref().map_or(0, |id| id.index());
        LogIndex::new(at)
    }

    /// The entry with which they were; `None` in a group that is not founded.
    pub fn members_entry(&self) -> Option<LogPosition> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.log_id().as_ref().map(convert::log_position)
    }

    /// Whether this node leads, and the members that it knows are final: their last change is committed, and so is an entry of
    /// this term.
    pub fn may_change_members(&self) -> bool {
        if workarounds::committed_in_own_term(&self.raft, self.leadership()).is_none() {
            return false;
        }
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.committed_membership_config.log_id() == metrics.membership_config.log_id()
    }

    /// Whether a change of voters has stopped half-way, with its leader: until [`GroupHandle::set_voters`] ends it, both
    /// a majority of the old ones and one of the new ones are needed.
    pub fn is_joint_consensus(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().len() > 1
    }

    /// Adds a learner, and does not wait until it has caught up. Fails unless [`GroupHandle::may_change_members`].
    pub async fn add_learner(&self, node: NodeId) -> Result<(), GroupError> {
        self.change(ChangeMembers::AddNodes([(node.get(), EmptyNode {})].into())).await
    }

    /// Makes exactly these the voters (each a member already); others leave. Fails unless [`GroupHandle::may_change_members`].
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), GroupError> {
        self.change(ChangeMembers::ReplaceAllVoters(voters.into_iter().map(NodeId::get).collect())).await
    }

    /// Removes learners. Fails unless [`GroupHandle::may_change_members`].
    pub async fn remove_learners(&self, nodes: BTreeSet<NodeId>) -> Result<(), GroupError> {
        self.change(ChangeMembers::RemoveNodes(nodes.into_iter().map(NodeId::get).collect())).await
    }

    async fn change(&self, change: ChangeMembers<u64, EmptyNode>) -> Result<(), GroupError> {
        self.control.ticks.wake_for_write().await;
        // Any change completes an interrupted one. Adding a learner must not remove a member as a side effect.
        let retain_removed = matches!(change, ChangeMembers::AddNodes(_));
        let changed = workarounds::change_membership(&self.raft, self.leadership(), change, retain_removed).await;
        changed.map_err(|message| self.failed(&message))
    }
}
