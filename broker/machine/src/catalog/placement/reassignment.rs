//! Moves that an operator asks for. A request names partitions, and their whole set moves.
//!
//! A requested move pins the set, so that automatic balancing leaves the set alone.
//!
//! Invariant: a reassignment never undoes the move of a partition that it does not name.

use std::collections::BTreeSet;

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::{PlacedSet, Placement, unknown_group};
use crate::catalog::{Applied, FeatureLevel, Nodes, Outcome, Topics, refusal};

/// Asks for new replicas for some partitions of one set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reassignment {
    /// The set's Raft group.
    pub group: GroupId,
    /// The partitions that the request names.
    pub partitions: BTreeSet<PartitionId>,
    /// The new replicas. The first is the preferred leader.
    pub to: Vec<NodeId>,
}

impl PlacedSet {
    /// Checks that a request for `partitions` may change the set's target.
    ///
    /// # Errors
    /// The target was requested for another partition.
    pub fn check_undoes_no_move(&self, partitions: &BTreeSet<PartitionId>) -> Result<(), Refusal> {
        let Some(other) = self.requested_for.difference(partitions).next() else { return Ok(()) };
        let message = format!(
            "this would undo the move of partition {other}, because partitions {} share a Raft group and move \
             together: name them all in one request",
            self.members_text()
        );
        Err(refusal(Reason::FailedPrecondition, message))
    }
}

impl Placement {
    /// Like [`Self::move_set`], for clients that don't know of sets.
    pub(in crate::catalog) fn reassign(
        &mut self,
        wanted: Reassignment,
        nodes: &Nodes,
        topics: &Topics,
        level: FeatureLevel,
    ) -> Result<Applied, Refusal> {
        let set = self.sets.get(&wanted.group).ok_or_else(|| unknown_group(wanted.group))?;
        if set.target() != wanted.to {
            set.check_undoes_no_move(&wanted.partitions)?;
        }
        self.move_set(wanted, nodes, topics, level)
    }

    /// Starts or redirects a set's move, and pins the set. `requested_for` collects the partitions for which the
    /// current target was requested, so that a request for other partitions can't silently undo that move.
    /// `replicas_wanted` is the size to which a set grows back after a recovery, and the operator's choice ends that
    /// growth.
    pub(in crate::catalog) fn move_set(
        &mut self,
        Reassignment { group, partitions, to }: Reassignment,
        nodes: &Nodes,
        topics: &Topics,
        level: FeatureLevel,
    ) -> Result<Applied, Refusal> {
        let set = self.sets.get_mut(&group).ok_or_else(|| unknown_group(group))?;
        let before = set.clone();
        if set.target() != to {
            set.check_target(&to, nodes, &set.name(topics))?;
            set.replicas_wanted = None;
            set.start_move(to, &mut self.counts);
        }

        set.pinned = level >= FeatureLevel::V11;
        if level >= FeatureLevel::V11 && set.is_shared() {
            let named = set.members().filter(|member| partitions.contains(member));
            set.requested_for.extend(named);
        }
        Ok(Applied::changed_if(*set != before, Outcome::MoveStarted { group, move_id: set.move_id }))
    }
}
