//! Whether a leader may be shown as one. A Raft leader that has lost its quorum does not step down, but it can commit
//! nothing, so to clients and operators the group has no leader.

use std::collections::BTreeSet;

use busbar_proto::NodeId;

use crate::raft::GroupHandle;

/// Whether more than half of `voters` are up.
pub(crate) fn is_quorum(voters: &BTreeSet<NodeId>, is_up: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|voter| is_up(**voter)).count() * 2 > voters.len()
}

/// The leader of a local replica's group, if it and a quorum of the voters are up.
///
/// On the leader, `receives_records` checks that a quorum is up. On a follower, that call checks only the leader's
/// node, so the voters are counted here.
pub(crate) fn confirmed_leader(group: &GroupHandle, is_up: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let watch = group.watch_leadership();
    let now = watch.current();
    // Only the leader's check tells the two sets of voters of a membership change apart.
    let has_quorum = now.is_self || is_quorum(&group.members().0, &is_up);
    now.leader.filter(|_| has_quorum && watch.receives_records(&is_up))
}
