//! Draining a node, and ending a drain.
//!
//! At feature level 1 a drain must give the result that the first release computes, because such nodes apply the same
//! command. From level 2 it also redirects the moves that would hold it up.

use busbar_proto::{GroupId, NodeId, Reason, Refusal};

use super::{Catalog, Command, FeatureLevel, Outcome, Partition, count, placement::Load, refusal};

/// The new target of each partition that has to move.
type Targets = Vec<(GroupId, Vec<NodeId>)>;

impl Catalog {
    pub(super) fn drain_node(&mut self, node: NodeId, unreachable: &[NodeId]) -> Result<Outcome, Refusal> {
        let was_draining = self.nodes.get(&node).ok_or_else(|| self.unknown_node(node))?.draining;
        let targets = self.plan_drain(node, unreachable, self.feature_level >= FeatureLevel::V2)?;
        let moves = count(targets.len());
        if !was_draining || moves > 0 {
            self.set_draining(node, true, targets);
        }
        Ok(Outcome::DrainStarted { moves })
    }

    /// Puts a node back in service. It keeps the replicas that have not left it yet.
    pub(super) fn undrain_node(&mut self, node: NodeId) -> Result<Outcome, Refusal> {
        if !self.nodes.get(&node).ok_or_else(|| self.unknown_node(node))?.draining {
            return Ok(Outcome::DrainEnded { cancelled: 0 });
        }
        let is_leaving = |known: &&Partition| known.replicas.contains(&node) && !known.target().contains(&node);
        let leaving = self.partitions.values().filter(is_leaving);
        let targets: Targets = leaving.map(|known| (known.group, self.target_with(known, node))).collect();
        let cancelled = count(targets.len());
        self.set_draining(node, false, targets);
        Ok(Outcome::DrainEnded { cancelled })
    }

    /// The commands that redirect the moves which hold up a drain of `node`. Empty from feature level 2, where the
    /// drain does that itself. A dead node keeps the level from rising, so it must be possible to drain one below it.
    pub fn redirects_before_drain(&self, node: NodeId, unreachable: &[NodeId]) -> Vec<Command> {
        if self.feature_level >= FeatureLevel::V2 {
            return Vec::new();
        }
        let redirect = |(group, to): (GroupId, Vec<NodeId>)| {
            let known = self.partition(group).filter(|known| known.moving_to.is_some())?;
            let topic = self.topic_by_id(known.topic)?.name.to_string();
            Some(Command::MovePartition { topic, partition: known.partition, to })
        };
        self.plan_drain(node, unreachable, true).unwrap_or_default().into_iter().filter_map(redirect).collect()
    }

    fn set_draining(&mut self, node: NodeId, draining: bool, targets: Targets) {
        for (group, to) in targets {
            self.start_move(group, to);
        }
        if let Some(known) = self.nodes.get_mut(&node) {
            known.draining = draining;
        }
        self.count_shard_replicas();
        self.version += 1;
    }

    fn plan_drain(&self, node: NodeId, unreachable: &[NodeId], redirects: bool) -> Result<Targets, Refusal> {
        let is_in_the_way = |known: &&Partition| known.moving_to.as_ref().is_some_and(|to| to.contains(&node));
        if let Some(moving) = self.partitions.values().find(is_in_the_way).filter(|_| !redirects) {
            let what = self.partition_name(moving);
            let message = format!(
                "{what} is moving to node {node} now: wait for the move to finish, or move it elsewhere, then drain"
            );
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        let mut eligible = self.eligible_nodes(unreachable);
        eligible.remove(&node);
        let mut load = Load::new(self, eligible.clone());
        let mut targets = Vec::new();
        for known in self.partitions_of_node(node).filter(|known| redirects || known.moving_to.is_none()) {
            let mut to = known.target().to_vec();
            if to.contains(&node) {
                to = substitute(&mut load, known, &to, node).or_else(|| self.shrink_shard(known, node)).ok_or_else(
                    || {
                        let message = format!(
                            "node {node} can't be drained: its partitions need 1 more node(s); the number of other \
                         eligible nodes is {}: add nodes first",
                            self.describe_eligible(&eligible, unreachable)
                        );
                        refusal(Reason::FailedPrecondition, message)
                    },
                )?;
            }
            // A move waits for each of its new replicas, and keeps `node` involved until then.
            for lost in unreachable.iter().filter(|lost| !known.replicas.contains(lost)) {
                if to.contains(lost) {
                    to = substitute(&mut load, known, &to, *lost).unwrap_or(to);
                }
            }
            if to != known.target() {
                targets.push((known.group, to));
            }
        }
        Ok(targets)
    }

    /// The target of a partition that `node` no longer leaves. It still leaves other draining nodes.
    fn target_with(&self, partition: &Partition, node: NodeId) -> Vec<NodeId> {
        let (replicas, target) = (&partition.replicas, partition.target());
        let is_draining = |other: &NodeId| self.nodes.get(other).is_some_and(|other| other.draining);
        let staying = replicas.iter().filter(|other| **other == node || target.contains(other) || !is_draining(other));
        staying.copied().chain(partition.joining()).take(replicas.len()).collect()
    }
}

/// `target` without `leaving`. A node that the partition is moving away from is the best replacement, because it has
/// the log. A move that adds replicas may add one fewer.
fn substitute(load: &mut Load, partition: &Partition, target: &[NodeId], leaving: NodeId) -> Option<Vec<NodeId>> {
    let replicas = &partition.replicas;
    if let Some(&returning) = replicas.iter().find(|node| !target.contains(node) && load.is_eligible(**node)) {
        let to: Vec<NodeId> = target.iter().map(|&node| if node == leaving { returning } else { node }).collect();
        let is_undone = to.len() == replicas.len() && to.iter().all(|node| replicas.contains(node));
        return Some(if is_undone { replicas.clone() } else { to });
    }
    let fewer = || target.iter().copied().filter(|node| *node != leaving).collect();
    load.replace(target, leaving).or_else(|| (target.len() > replicas.len()).then(fewer))
}
