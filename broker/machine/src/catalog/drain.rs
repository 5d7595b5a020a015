//! The moves that drain a node, and those that end a drain.
//!
//! A set's *target* is its replicas after the move in progress, and to *redirect* a move is to change that target.
//!
//! At feature level 1 a drain must give the result that the first release computes, because such nodes apply the same
//! command. From level 2 it also redirects the moves that would hold it up.

use busbar_proto::{NodeId, Reason, Refusal};

use super::{Catalog, FeatureLevel, Load, PlacedSet, Targets, refusal};

/// The moves that take every replica off `node`. With `redirects` they may replace moves in progress.
pub(super) fn plan(
    catalog: &Catalog,
    node: NodeId,
    unreachable: &[NodeId],
    redirects: bool,
) -> Result<Targets, Refusal> {
    let nodes = catalog.nodes();
    let placement = catalog.placement();
    let is_in_the_way = |set: &&PlacedSet| set.moving_to.as_ref().is_some_and(|to| to.contains(&node));
    if !redirects && let Some(moving) = placement.sets().find(is_in_the_way) {
        let what = moving.name(catalog.topics());
        let message = format!(
            "{what} is moving to node {node} now: wait for the move to finish, or move it elsewhere, then drain"
        );
        return Err(refusal(Reason::FailedPrecondition, message));
    }

    let mut eligible = nodes.eligible(unreachable);
    eligible.remove(&node);
    let mut load = Load::new(catalog, eligible.clone());
    let mut targets = Vec::new();
    for set in placement.sets_on(node).filter(|set| redirects || set.moving_to.is_none()) {
        let mut to = set.target().to_vec();
        if to.contains(&node) {
            let found = substitute(&mut load, set, &to, node).or_else(|| shrink_shard(catalog, set, node));
            // The trash never holds up a drain: the nodes purge what can't leave.
            if found.is_none() && catalog.is_in_trash(set.group) {
                continue;
            }
            to = found.ok_or_else(|| {
                let message = format!(
                    "node {node} can't be drained: its partitions need 1 more node(s); the number of other \
                     eligible nodes is {}: add nodes first",
                    nodes.describe_eligible(&eligible, unreachable)
                );
                refusal(Reason::FailedPrecondition, message)
            })?;
        }

        to = avoid_unreachable(&mut load, set, to, unreachable);
        if to != set.target() {
            targets.push((set.group, to));
        }
    }
    Ok(targets)
}

/// Replaces the new replicas in `target` that are unreachable, where possible. A move waits for each new replica, and
/// the draining node could not leave until then.
fn avoid_unreachable(load: &mut Load, set: &PlacedSet, mut target: Vec<NodeId>, unreachable: &[NodeId]) -> Vec<NodeId> {
    for lost in unreachable {
        let is_new_replica = !set.replicas.contains(lost) && target.contains(lost);
        if is_new_replica && let Some(replaced) = substitute(load, set, &target, *lost) {
            target = replaced;
        }
    }
    target
}

/// The moves that cancel those which take a replica off `node`.
pub(super) fn undo(catalog: &Catalog, node: NodeId) -> Targets {
    let is_leaving = |set: &&PlacedSet| set.replicas.contains(&node) && !set.target().contains(&node);
    catalog.placement().sets().filter(is_leaving).map(|set| (set.group, target_with(catalog, set, node))).collect()
}

/// The target of a partition that `node` no longer leaves. It still leaves other draining nodes.
fn target_with(catalog: &Catalog, partition: &PlacedSet, node: NodeId) -> Vec<NodeId> {
    let replicas = &partition.replicas;
    let target = partition.target();
    let is_draining = |other: &NodeId| catalog.nodes().is_draining(*other);
    let staying = replicas.iter().filter(|other| **other == node || target.contains(other) || !is_draining(other));
    staying.copied().chain(partition.joining()).take(replicas.len()).collect()
}

/// `target` with another node in place of `leaving`; `None` if the set would lose a replica.
fn substitute(load: &mut Load, partition: &PlacedSet, target: &[NodeId], leaving: NodeId) -> Option<Vec<NodeId>> {
    let replicas = &partition.replicas;
    // A node that the set is moving away from is the best replacement, because it still has the log.
    if let Some(&returning) = replicas.iter().find(|node| !target.contains(node) && load.is_eligible(**node)) {
        let to: Vec<NodeId> = target.iter().map(|&node| if node == leaving { returning } else { node }).collect();
        // If that gives the set its present nodes, keep their order too, which cancels the move.
        let is_undone = to.len() == replicas.len() && to.iter().all(|node| replicas.contains(node));
        return Some(if is_undone { replicas.clone() } else { to });
    }

    // Next best is the least loaded node.
    if let Some(to) = load.replace(target, leaving) {
        return Some(to);
    }

    // No node is left. A move that adds replicas can still add one fewer.
    let adds_replicas = target.len() > replicas.len();
    adds_replicas.then(|| target.iter().copied().filter(|node| *node != leaving).collect())
}

/// The target of a shard without `leaving`, if every other node that is not draining has a replica of it.
fn shrink_shard(catalog: &Catalog, partition: &PlacedSet, leaving: NodeId) -> Option<Vec<NodeId>> {
    let is_shard = catalog.topics().groups_topic().is_some_and(|topic| topic.id == partition.topic);
    let is_everywhere = catalog.nodes().eligible(&[]).iter().all(|node| partition.target().contains(node));
    let rest: Vec<NodeId> = partition.target().iter().copied().filter(|node| *node != leaving).collect();
    (catalog.feature_level() >= FeatureLevel::V2 && is_shard && is_everywhere && !rest.is_empty()).then_some(rest)
}
