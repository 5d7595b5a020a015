//! Which followers serve reads. The leader and the follower both go by the leader's last report, so they soon agree.
//!
//! A follower applies only committed entries, so its records are right whatever is decided here. These rules only keep
//! clients away from one whose records are late.

use busbar_machine::catalog::{Catalog, Node};
use busbar_proto::{GroupId, NodeId, Reason, Refusal};

use crate::{
    cluster::LocalNode,
    partition::{Replica, sequencer::not_leader},
};

/// The followers in `rack` to which this leader may send a client.
pub(super) fn in_rack(node: &LocalNode, replica: &Replica, rack: &str) -> Vec<NodeId> {
    let group = replica.group_id();
    let mut found: Vec<NodeId> = node.catalog.read(|catalog| {
        staying(catalog, group).filter(|it| it.rack.as_deref() == Some(rack)).map(|it| it.id).collect()
    });
    found.retain(|&it| it != node.id() && responds(node, it) && node.leaders.is_in_sync(group, it) == Some(true));
    found
}

/// Checks that this replica follows a leader that responds and reports it as in sync, and that it is not about to leave.
///
/// # Errors
/// `NOT_LEADER` or `NO_LEADER`.
pub(super) fn require_following(node: &LocalNode, replica: &Replica) -> Result<(), Refusal> {
    let group = replica.group_id();
    let leadership = replica.group().leadership();
    let is_reported = |leader: NodeId| node.leaders.leader(group) == Some((leader, leadership.term));
    let is_following = leadership.leader.is_some_and(|it| it != node.id() && is_reported(it) && responds(node, it))
        && node.leaders.is_in_sync(group, node.id()) == Some(true)
        && node.catalog.read(|catalog| staying(catalog, group).any(|it| it.id == node.id()));
    if is_following { Ok(()) } else { Err(not_leader(leadership)) }
}

/// Fails if the leader reports this replica as not in sync. Without a leader, no other replica is known to have more.
///
/// # Errors
/// `NOT_LEADER`.
pub(super) fn require_not_lagging(node: &LocalNode, replica: &Replica) -> Result<(), Refusal> {
    let group = replica.group_id();
    if node.leaders.is_in_sync(group, node.id()) != Some(false) || replica.group().leadership().is_self {
        return Ok(());
    }

    let leader = node.leaders.leader(group).map(|(leader, _)| leader);
    Err(Refusal::new(Reason::NotLeader, "this replica lags behind its leader").led_by(leader))
}

/// The nodes of a group's replicas, except those that are being drained.
fn staying(catalog: &Catalog, group: GroupId) -> impl Iterator<Item = &Node> {
    let replicas = catalog.placement().set(group).into_iter().flat_map(|set| set.replicas.iter());
    replicas.filter_map(|id| catalog.nodes().get(*id)).filter(|node| !node.draining)
}

/// Whether `peer` is in contact and not suspected. The failure detector is asked too, because it notices a silent node
/// seconds before the node's reports are missed.
fn responds(node: &LocalNode, peer: NodeId) -> bool {
    node.is_in_contact(peer) && !node.liveness.is_suspect(peer, node.clock.now())
}
