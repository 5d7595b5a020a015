//! The leader of a group as this node sees it, and a watch for changes.

use busbar_proto::{NodeId, Term};
use openraft::{async_runtime::watch::WatchReceiver as _, vote::RaftLeaderId as _};
use tokio_util::sync::CancellationToken;

use super::{core_handle::CoreHandle, types::TypeConfig};

/// The leadership of a group, as this node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The term.
    pub term: Term,
    /// Whether this node is the leader.
    pub is_self: bool,
}

/// Watches a group's leadership.
pub struct LeadershipWatch {
    node: u64,
    metrics: openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
    exited: CancellationToken,
}

impl LeadershipWatch {
    pub(super) fn new(node: NodeId, core: &CoreHandle) -> Self {
        Self { node: node.get(), metrics: core.raft().server_metrics(), exited: core.exited().clone() }
    }

    /// The current leadership.
    pub fn current(&self) -> Leadership {
        // Hold this guard only briefly: it blocks openraft's core.
        let metrics = self.metrics.borrow_watched();
        // A core that has exited is not the leader, whatever its last metrics say.
        let leads = |leader: &u64| *leader == self.node;
        let leader = metrics.current_leader.filter(|leader| !leads(leader) || !self.exited.is_cancelled());
        Leadership {
            leader: leader.map(NodeId::new),
            term: Term::new(metrics.vote.leader_id().term()),
            is_self: metrics.state.is_leader() && leader.as_ref().is_some_and(leads),
        }
    }

    /// Whether this replica can receive new records, judged by node liveness. A follower needs its leader's node, and a
    /// leader needs the nodes of a quorum.
    pub fn receives_records(&self, is_alive: impl Fn(NodeId) -> bool) -> bool {
        let now = self.current();
        if !now.is_self {
            return now.leader.is_some_and(is_alive);
        }
        let membership = self.metrics.borrow_watched().membership_config.clone();
        membership.membership().get_joint_config().iter().all(|voters| {
            let is_up = |voter: &&u64| **voter == self.node || is_alive(NodeId::new(**voter));
            voters.iter().filter(is_up).count() * 2 > voters.len()
        })
    }

    /// Whether no node is a quorum by itself.
    pub(super) fn has_several_voters(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().iter().all(|voters| voters.len() > 1)
    }

    /// Waits for a change. Returns false if the group has stopped. Cancel safe.
    pub async fn changed(&mut self) -> bool {
        self.metrics.changed().await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::{BTreeMap, BTreeSet},
        sync::Arc,
    };

    use openraft::{ServerState, impls::EmptyNode, metrics::RaftServerMetrics, type_config::TypeConfigExt as _};

    use super::*;
    use crate::types::{RaftMembership, RaftVote, StoredMembership};

    #[test]
    fn a_leader_receives_records_while_a_quorum_is_alive() {
        let nodes: BTreeMap<u64, EmptyNode> = [1, 2, 3].map(|id| (id, EmptyNode {})).into();
        let membership = RaftMembership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let membership = Arc::new(StoredMembership::new(None, membership));
        let (_sender, metrics) = TypeConfig::watch_channel(RaftServerMetrics::<TypeConfig> {
            id: 1,
            vote: RaftVote::new_committed(1, 1),
            state: ServerState::Leader,
            current_leader: Some(1),
            membership_config: membership.clone(),
            committed_membership_config: membership,
        });
        let watch = LeadershipWatch { node: 1, metrics, exited: CancellationToken::new() };
        let cases: [(&[u64], bool); 3] = [(&[2, 3], true), (&[3], true), (&[], false)];
        for (alive, want) in cases {
            let is_alive = |node: NodeId| alive.contains(&node.get());
            assert_eq!(watch.receives_records(is_alive), want, "{alive:?}");
        }
        watch.exited.cancel();
        assert!(!watch.receives_records(|_| true), "an exited core is not the leader");
    }
}
