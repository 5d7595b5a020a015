//! Healing rebuilds the replicas of dead nodes on other nodes. This file tells any node whether healing is on, which
//! nodes count as dead, and which replicas are not being rebuilt. `controller::placement::healing` starts the moves.

use std::time::Duration;

use busbar_machine::catalog::PlacedSet;
use busbar_proto::NodeId;

use super::{LocalNode, floor, usability::Usability};

/// A Raft group with a replica on a dead node, which no move replaces.
pub(crate) struct Unhealed {
    pub(crate) name: String,
    pub(crate) node: NodeId,
    pub(crate) obstacle: &'static str,
}

/// How long a node must be down to count as dead. `None` while healing is off, as it is below the floor.
pub(crate) fn dead_after(local: &LocalNode) -> Option<Duration> {
    let after = local.config.cluster.heal_after_ms.duration();
    (!after.is_zero() && floor::is_reached(local)).then_some(after)
}

/// The nodes that have not reported, or whose syncs have hung, for at least `time`. Every node measures this, so an
/// election does not restart the count.
pub(crate) fn down_for(local: &LocalNode, time: Duration) -> Vec<NodeId> {
    let now = local.clock.now();
    let mut down = local.unreachable_nodes();
    down.retain(|node| local.leaders.silence(*node, now) >= time);
    down.extend(local.leaders.stalled_for(time, now));
    local.catalog.read(|catalog| catalog.nodes().ids().filter(|node| down.contains(node)).collect())
}

/// The nodes that have been down for [`dead_after`]. Empty while healing is off.
pub(crate) fn dead_nodes(local: &LocalNode) -> Vec<NodeId> {
    dead_after(local).map(|after| down_for(local, after)).unwrap_or_default()
}

/// A message for each disk that stays too full. The catalog's leader measures the disks and tells the other nodes.
pub(crate) fn unrelieved_disks(local: &LocalNode) -> Vec<String> {
    local.catalog.group().leadership().leader.map(|leader| local.leaders.unrelieved_disks(leader)).unwrap_or_default()
}

/// The Raft groups that are still assigned to a dead node, each with the reason.
///
/// The reasons are for operators, in the status and the log. A set's `target` is its replicas after any move in
/// progress, so a group that is already moving off the dead node is left out. A leader reports its group only while it
/// has a quorum, so an unknown leader stands for a lost quorum.
pub(crate) fn unhealed(local: &LocalNode) -> Vec<Unhealed> {
    let dead = dead_nodes(local);
    if dead.is_empty() {
        return Vec::new();
    }

    let usability = Usability::of(local);
    local.catalog.read(|catalog| {
        let describe = |set: &PlacedSet| {
            let node = *set.target().iter().find(|node| dead.contains(node))?;
            let others = || catalog.nodes().iter().filter(|other| !set.target().contains(&other.id));
            let obstacle = if local.leaders.leader(set.group).is_none() {
                "it has no quorum without that node"
            } else if others().all(|other| other.draining || usability.is_down(other.id)) {
                "every running node has a replica of it: add a node"
            } else if !others().any(|other| usability.is_usable(other.id)) {
                "every node that could take the replica has a nearly full disk: free some space, or add a node"
            } else {
                "it waits for other copies, or for a disk with room"
            };
            Some(Unhealed { name: set.name(catalog.topics()), node, obstacle })
        };
        catalog.placement().sets().filter_map(describe).collect()
    })
}
