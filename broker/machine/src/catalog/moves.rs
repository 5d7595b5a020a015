//! Partition moves. The catalog records the start and the completion of a move. A move in progress can be redirected,
//! because its target node may be lost. A cancellation is a redirection to the old replicas: the group's voters may
//! have changed already, and only a move changes them back safely.

use std::collections::BTreeSet;

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal, limits};

use super::{Catalog, Outcome, Partition, list, refusal};

impl Catalog {
    pub(super) fn move_partition(
        &mut self,
        topic: &str,
        partition: PartitionId,
        to: Vec<NodeId>,
    ) -> Result<Outcome, Refusal> {
        let found = self.require_topic(topic)?;
        let known = self.partition_of_topic(found.id, partition);
        let known = known.ok_or_else(|| Self::unknown_partition(found, partition))?;
        let (group, move_id) = (known.group, known.move_id);
        if known.target() == to {
            return Ok(Outcome::MoveStarted { group, move_id });
        }
        self.check_target(known, &to)?;
        self.version += 1;
        let move_id = self.start_move(group, to);
        self.partitions.entry(group).and_modify(|partition| partition.replicas_wanted = None);
        Ok(Outcome::MoveStarted { group, move_id })
    }

    pub(super) fn cancel_move(&mut self, group: GroupId, move_id: u64) -> Result<Outcome, Refusal> {
        let known = self.partition(group).ok_or_else(|| unknown_group(group))?;
        let replicas = known.replicas.clone();
        if known.moving_to.as_ref() == Some(&replicas) {
            return Ok(Outcome::MoveStarted { group, move_id: known.move_id });
        }
        if known.moving_to.is_none() || known.move_id != move_id {
            let (what, nodes) = (self.partition_name(known), list(known.target().iter().copied()));
            let message = match known.moving_to {
                None => format!("{what} has no move in progress to cancel: its replicas are on nodes {nodes}"),
                Some(_) => format!("{what} has just been redirected to nodes {nodes}: cancel again to stop that move"),
            };
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        self.version += 1;
        Ok(Outcome::MoveStarted { group, move_id: self.start_move(group, replicas) })
    }

    /// Idempotent: finishing a completed or superseded move changes nothing.
    pub(super) fn finish_move(
        &mut self,
        group: GroupId,
        move_id: u64,
        replicas: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        let partition = self.partitions.get_mut(&group).ok_or_else(|| unknown_group(group))?;
        if move_id < partition.move_id || (move_id == partition.move_id && partition.moving_to.is_none()) {
            return Ok(Outcome::MoveFinished { group });
        }
        match partition.moving_to.take_if(|target| move_id == partition.move_id && target == replicas) {
            Some(target) => {
                partition.replicas_wanted.take_if(|wanted| *wanted as usize <= target.len());
                partition.replicas = target;
                partition.abandoned.clear();
                partition.first_move_turned = false;
                self.version += 1;
                Ok(Outcome::MoveFinished { group })
            }
            None => {
                let message = format!(
                    "raft group {group} has no move {move_id} to nodes {}: its last is move {}",
                    list(replicas.iter().copied()),
                    partition.move_id
                );
                Err(refusal(Reason::FailedPrecondition, message))
            }
        }
    }

    /// Records a validated move and returns its number.
    pub(super) fn start_move(&mut self, group: GroupId, to: Vec<NodeId>) -> u64 {
        let Some(partition) = self.partitions.get_mut(&group) else {
            unreachable!("the caller checked that the group exists")
        };
        assert!(!to.is_empty(), "group {group} can't move to no node");
        partition.first_move_turned = partition.moving_to.is_some() && partition.has_initial_replicas();
        let Partition { replicas, moving_to, move_id, abandoned, .. } = partition;
        abandoned.extend(moving_to.take().into_iter().flatten());
        abandoned.retain(|node| !replicas.contains(node) && !to.contains(node));
        abandoned.sort_unstable();
        abandoned.dedup();
        *moving_to = Some(to);
        *move_id += 1;
        *move_id
    }

    pub(super) fn check_target(&self, partition: &Partition, to: &[NodeId]) -> Result<(), Refusal> {
        let what = self.partition_name(partition);
        let count = to.len();
        if count == 0 || count > limits::REPLICAS_MAX as usize {
            let message = format!("can't move {what} to {count} nodes: list 1 to {}", limits::REPLICAS_MAX);
            return Err(refusal(Reason::InvalidArgument, message));
        }
        if to.iter().collect::<BTreeSet<_>>().len() < count {
            let message = format!("can't move {what} to nodes {}: list each node once", list(to.iter().copied()));
            return Err(refusal(Reason::InvalidArgument, message));
        }
        for &node in to {
            let Some(known) = self.nodes.get(&node) else { return Err(self.unknown_node(node)) };
            if known.draining && !partition.target().contains(&node) {
                let message = format!("can't move {what} to node {node}, which is draining: choose another node");
                return Err(refusal(Reason::FailedPrecondition, message));
            }
        }
        Ok(())
    }
}

fn unknown_group(group: GroupId) -> Refusal {
    refusal(Reason::UnknownPartition, format!("there is no partition of raft group {group}: its topic was deleted"))
}
