//! The wait before a stop: until no Raft group would lose its quorum, and no other node is stopping.
//!
//! Invariant: a node announces that it is leaving before it asks the others for the last time. So of two nodes that ask
//! at once, at least one sees the other. A node that does not respond counts as down. The rule needs no shared state,
//! and holds in a network partition too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_macros::boxed;
use busbar_proto::{GroupId, NodeId};
use futures::future::join_all;

use crate::{
    cluster::{
        LocalNode, LocalReplica, floor,
        quorum::is_quorum,
        usability::{Fault, Usability},
    },
    raft::GroupHandle,
    telemetry::LogRateLimiter,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a peer must be out of contact before a group counts as having lost its quorum already. A link that is down
/// for a moment must not end the wait.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// What a stopping node knows of another that is not lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peer {
    Serving,
    /// The peer has not responded, or is still catching up after its start.
    Uncertain,
    Leaving,
}

/// Waits for at most `node.stop_wait_ms`. From its return on, the other nodes no longer count on this one.
#[boxed]
pub async fn wait(local: &LocalNode) {
    let limit = local.config.node.stop_wait_ms.duration();
    // Below the floor the replicas are closed, so they would never look safe, and no client depends on this node.
    if !limit.is_zero() && floor::is_reached(local) {
        wait_until_safe(local, limit).await;
    }

    local.serving.set_leaving(true);
    warn_of_lost_quorums(local);
}

/// Returns when a check after this node's announcement finds no reason to stay, or after `limit`.
async fn wait_until_safe(local: &LocalNode, limit: Duration) {
    let until = local.clock.now() + limit;
    let log = LogRateLimiter::default();
    let mut last_contacts = BTreeMap::new();
    let mut has_announced = false;

    loop {
        let peers = ask_peers(local, &mut last_contacts).await;
        let leaving_peer = peers.iter().find(|(_, peer)| **peer == Peer::Leaving).map(|(node, _)| *node);
        let usability = Usability::of(local);
        let needed_by = needed_by(local, &peers, &usability);
        let reason = if let Some(node) = leaving_peer {
            format!("node {node} is stopping")
        } else if let Some(group) = needed_by {
            format!("{} would lose its quorum", local.display_name(group))
        } else if has_announced {
            break;
        } else {
            // The stop looks safe: announce it, and check once more.
            has_announced = true;
            local.serving.set_leaving(true);
            continue;
        };

        let faults = usability.describe_faults();
        if local.clock.now() >= until {
            tracing::warn!(reason, faults, "stopping although it is not safe, because node.stop_wait_ms has passed");
            break;
        }

        // Withdraw the announcement while waiting, or the others might never see their turn. But of two nodes that
        // have announced at once, the one with the lower id keeps its announcement and goes first.
        let goes_first = leaving_peer.is_some_and(|peer| local.id() < peer);
        if !goes_first {
            has_announced = false;
        }
        local.serving.set_leaving(has_announced);

        if log.note(local.clock.now()).is_some() {
            tracing::info!(reason, faults, "still serving");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Covers what no wait protects: groups of one or two replicas, and any group if the wait is off or has passed.
fn warn_of_lost_quorums(local: &LocalNode) {
    let stays = |node: NodeId| node != local.id() && local.is_in_contact(node);
    let nodes: Vec<NodeId> = local.catalog.read(|catalog| catalog.nodes().ids().collect());
    if !nodes.into_iter().any(stays) {
        return; // the last node leaves nobody waiting
    }

    let replicas = live_replicas(local);
    let catalog: &GroupHandle = local.catalog.group();
    let groups = [catalog].into_iter().chain(replicas.iter().map(|replica| replica.group()));
    let usability = Usability::of(local);

    let loses_quorum = |group: &GroupHandle, counts: &dyn Fn(NodeId) -> bool| {
        group.is_quorum(|node| counts(node) && local.is_in_contact(node))
            && !group.is_quorum(|node| counts(node) && stays(node))
    };
    // A node with a full disk still votes but takes no records, so a group can lose either kind of quorum.
    let takes_records = |node| usability.is_working(node);
    let votes = |node| !usability.is_down(node);
    let mut lost = groups.filter(|group| loses_quorum(group, &takes_records) || loses_quorum(group, &votes));

    if let Some(first) = lost.next() {
        let first = local.display_name(first.id());
        let groups = 1 + lost.count();
        tracing::warn!(groups, first, "this stop leaves Raft groups without a quorum");
    }
}

/// The state of each other node, except those that are lost: out of contact for [`LOST_AFTER`].
async fn ask_peers(local: &LocalNode, last_contacts: &mut BTreeMap<NodeId, Instant>) -> BTreeMap<NodeId, Peer> {
    let nodes = local.catalog.read(|catalog| catalog.nodes().ids().collect::<Vec<_>>());
    let now = local.clock.now();
    let mut others = Vec::new();
    for node in nodes {
        let last_contact = last_contacts.entry(node).or_insert(now);
        if local.is_in_contact(node) {
            *last_contact = now;
        }
        if node != local.id() && now.saturating_duration_since(*last_contact) < LOST_AFTER {
            others.push(node);
        }
    }

    let ask = async |node| {
        if !local.is_in_contact(node) {
            return Some((node, Peer::Uncertain));
        }
        let peer = match local.rpc.stop_state(&local.callee(node)?).await {
            Ok(state) if state.is_leaving => Peer::Leaving,
            Ok(state) if !state.has_caught_up => Peer::Uncertain,
            Ok(_) => Peer::Serving,
            Err(_) => Peer::Uncertain,
        };
        Some((node, peer))
    };
    join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// This node's replicas, without those in the trash, for which no client waits.
fn live_replicas(local: &LocalNode) -> Vec<LocalReplica> {
    let mut replicas = local.replicas.all();
    local.catalog.read(|catalog| replicas.retain(|replica| !catalog.is_in_trash(replica.group_id())));
    replicas
}

/// A group that needs this node for its quorum.
fn needed_by(local: &LocalNode, peers: &BTreeMap<NodeId, Peer>, usability: &Usability) -> Option<GroupId> {
    let is_needed = |group: &GroupHandle| {
        // Leaders don't report who is in sync with the catalog. A peer that has caught up since its start has the
        // catalog too.
        let is_in_sync =
            |node| group.id() == GroupId::CATALOG || local.leaders.is_in_sync(group.id(), node) == Some(true);
        let (voters, _) = group.members();
        // A change of voters has two quorums for a moment.
        let is_ready = |node| is_in_sync(node) && !group.is_joint_consensus();
        is_needed(local.id(), &voters, peers, is_ready, |node| usability.fault(node))
    };

    let replicas = live_replicas(local);
    let catalog: &GroupHandle = local.catalog.group();
    replicas.iter().map(|replica| replica.group()).chain([catalog]).find(|group| is_needed(group)).map(GroupHandle::id)
}

/// Whether a Raft group needs `node` to wait. That is so if the group has a quorum now, has enough voters for a quorum
/// without `node`, but too few of the other voters are serving and in sync. In any other case waiting can't help.
fn is_needed(
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    peers: &BTreeMap<NodeId, Peer>,
    is_in_sync: impl Fn(NodeId) -> bool,
    fault_of: impl Fn(NodeId) -> Option<Fault>,
) -> bool {
    let is_present = |voter| voter == node || peers.contains_key(&voter);
    let can_publish = is_quorum(voters, |voter| is_present(voter) && fault_of(voter) != Some(Fault::DiskFull));
    let is_usable = |voter| match fault_of(voter) {
        None => true,
        // If full disks halt publishing already, only reads and deletions are left, and a full node serves both.
        Some(Fault::DiskFull) => !can_publish,
        Some(Fault::Stalled | Fault::Silent) => false,
    };

    let has_quorum_now = is_quorum(voters, is_present);
    let has_enough_other_voters = is_quorum(voters, |voter| voter != node);
    if !voters.contains(&node) || !has_quorum_now || !has_enough_other_voters {
        return false;
    }

    let is_ready_peer = |voter| peers.get(&voter) == Some(&Peer::Serving) && is_in_sync(voter) && is_usable(voter);
    !is_quorum(voters, is_ready_peer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_needed_while_the_others_are_no_quorum_in_sync() {
        // One letter for each other voter: serving, behind, full, hanging, uncertain, leaving or lost.
        for (others, wanted) in [
            ("ss", false),
            ("sx", true),
            ("sb", true),
            ("su", true),
            ("uu", true),
            ("sl", true),
            ("sf", true),
            ("sh", true),
            ("sssf", false),
            ("fx", true),
            // Publishing has halted already, and reads go on.
            ("ff", false),
            ("sssx", false),
            ("ssbx", true),
            // There is no quorum to lose.
            ("xx", false),
            // No wait could keep the quorum.
            ("s", false),
            ("", false),
        ] {
            let others: BTreeMap<NodeId, char> = (2..).map(NodeId::new).zip(others.chars()).collect();
            let peer = |(node, letter): (&NodeId, &char)| match letter {
                's' | 'b' | 'f' | 'h' => Some((*node, Peer::Serving)),
                'u' => Some((*node, Peer::Uncertain)),
                'l' => Some((*node, Peer::Leaving)),
                _ => None,
            };
            let node = NodeId::new(1);
            let peers = others.iter().filter_map(peer).collect();
            let voters = others.keys().copied().chain([node]).collect();
            let fault_of = |voter: NodeId| match others.get(&voter) {
                Some('f') => Some(Fault::DiskFull),
                Some('h') => Some(Fault::Stalled),
                _ => None,
            };
            assert_eq!(is_needed(node, &voters, &peers, |voter| others[&voter] != 'b', fault_of), wanted, "{others:?}");
            assert!(!is_needed(NodeId::new(9), &voters, &peers, |_| false, fault_of), "it has no vote");
        }
    }
}
