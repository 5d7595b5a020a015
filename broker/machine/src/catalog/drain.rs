//! The moves that drain a node, and those that end a drain.
//!
//! A set's *target* is its replicas after the move in progress, and to *redirect* a move is to change that target.
//!
//! At feature level 1 a drain must give the result that the first release computes, because such nodes apply the same
//! command. From level 2 it also redirects the moves that would hold it up.

use busbar_proto::{NodeId, Reason, Refusal, derived::SET_ASIDE_PREFIX};

use super::{Catalog, FeatureLevel, Load, PlacedSet, Targets, Topic, count, refusal};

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
            let found = found.or_else(|| shrink_set_aside(catalog, set, &to, node));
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

/// `target` without `leaving`, if the set's topic was set aside and every node that is not draining has a replica.
/// Nobody has asked to keep such a topic, so its number of replicas must not keep a cluster from shrinking.
fn shrink_set_aside(catalog: &Catalog, set: &PlacedSet, target: &[NodeId], leaving: NodeId) -> Option<Vec<NodeId>> {
    let may_shrink = catalog.topics().by_id(set.topic).is_some_and(is_set_aside);
    let is_everywhere = catalog.nodes().eligible(&[]).iter().all(|node| target.contains(node));
    let rest: Vec<NodeId> = target.iter().copied().filter(|node| *node != leaving).collect();
    (catalog.feature_level() >= FeatureLevel::V15 && may_shrink && is_everywhere && !rest.is_empty()).then_some(rest)
}

fn is_set_aside(topic: &Topic) -> bool {
    topic.name.as_str().starts_with(SET_ASIDE_PREFIX)
}

impl Catalog {
    /// Moves the topics that were set aside off the draining nodes. A drain has passed them over if they were in the
    /// trash then, and had no other node.
    pub(super) fn drain_set_aside(&mut self) {
        if !self.nodes.iter().any(|node| node.draining) {
            return;
        }

        let mut load = Load::new(self, self.nodes.eligible(&[]));
        let mut targets = Targets::new();
        let topics = self.topics.iter().filter(|topic| is_set_aside(topic));
        for set in topics.flat_map(|topic| self.placement.sets_of(topic)) {
            let mut to = set.target().to_vec();
            for &node in set.target().iter().filter(|node| self.nodes.is_draining(**node)) {
                let found = substitute(&mut load, set, &to, node).or_else(|| shrink_set_aside(self, set, &to, node));
                to = found.unwrap_or(to);
            }
            if to != set.target() {
                targets.push((set.group, to));
            }
        }
        self.placement.start_moves(targets);
        self.lower_replicas_of_set_aside();
    }

    /// Lowers the setting of the set-aside topics that a drain has left with fewer replicas. Otherwise the status would
    /// report the missing ones for good.
    pub(super) fn lower_replicas_of_set_aside(&mut self) {
        if self.feature_level < FeatureLevel::V15 {
            return;
        }

        let lowered = self.topics.iter().filter(|topic| is_set_aside(topic)).filter_map(|topic| {
            let most = self.placement.sets_of(topic).map(|set| count(set.target().len())).max()?;
            (most < topic.config.replicas).then_some((topic.id, most))
        });
        for (id, replicas) in Vec::from_iter(lowered) {
            self.topics.set_replicas(id, replicas);
        }
    }
}
