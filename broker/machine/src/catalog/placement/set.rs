//! Partition sets: which partitions share a Raft group.
//!
//! The partitions that one command adds are dealt to its sets in turn, so neighbouring partitions have different
//! leaders. A set's partitions never change.
//!
//! Invariant: the group ids of a topic's sets ascend with their first partitions.

use std::collections::BTreeSet;

use busbar_proto::{
    GroupId, NodeId, PartitionId, Reason, Refusal, TopicId,
    limits::{PARTITIONS_PER_SET_MAX, PARTITIONS_PER_TOPIC_MAX, REPLICAS_MAX},
};
use serde::{Deserialize, Serialize};

use super::{Healed, counts::Counts};
use crate::{
    catalog::{FeatureLevel, Nodes, TopicKind, Topics, count, ensure, list, refusal},
    codec::DecodeError,
};

/// A partition set and its placement. A set is the partitions of a topic that share one Raft group. They have the same
/// replicas and move together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedSet {
    /// The Raft group. The id is never reused.
    pub group: GroupId,
    /// The set's topic.
    pub topic: TopicId,
    /// The number of the set's first partition in the topic.
    pub partition: PartitionId,
    /// The set's further partitions; `None` = it has only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<Sharing>,
    /// The nodes that have a replica. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The target replicas of the move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<Vec<NodeId>>,
    /// Number of the set's last move, counted from 1; 0 = it never moved.
    pub move_id: u64,
    /// Targets of redirected moves. These nodes may have replicas until the current move is complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<NodeId>,
    /// The first move was redirected and no move has completed, so `replicas` is still the initial placement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first_move_turned: bool,
    /// The number of replicas that the set had before a recovery, until it has as many again or an operator moves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_wanted: Option<u32>,
    /// An operator has chosen its nodes, so healing does not balance it. From feature level 11.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The partitions of a shared, pinned set for which an operator has requested its target. From feature level 11.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub requested_for: BTreeSet<PartitionId>,
    /// The set's last move, if healing has started that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healed: Option<Healed>,
}

impl PlacedSet {
    /// The partitions of the set, ascending.
    pub fn members(&self) -> impl ExactSizeIterator<Item = PartitionId> + Clone + use<> {
        let first = self.partition.get();
        let Sharing { partitions, step } = self.shared.unwrap_or(Sharing::NONE);
        (0..partitions).map(move |rank| PartitionId::new(first + rank * step))
    }

    /// Whether the set has several partitions.
    pub fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// The numbers of the set's partitions for messages: `7`, `0,3,6` or `0,3,...,297`.
    pub fn members_text(&self) -> String {
        let members: Vec<String> = self.members().map(|member| member.to_string()).collect();
        match &members[..] {
            [first, second, _, _, .., last] => format!("{first},{second},...,{last}"),
            all => all.join(","),
        }
    }

    /// Whether `node` has a replica, is getting one, or may have one left by a redirected move.
    pub fn involves(&self, node: NodeId) -> bool {
        self.replicas.iter().chain(self.moving_to.iter().flatten()).chain(&self.abandoned).any(|known| *known == node)
    }

    /// Whether `replicas` is certainly the initial placement, whose nodes initialize the Raft group. They must do so
    /// even if the first move is already recorded or was redirected, because a move needs a running group.
    pub fn has_initial_replicas(&self) -> bool {
        let has_never_moved = self.move_id == 0 && self.moving_to.is_none();
        let is_in_first_move = self.move_id == 1 && self.moving_to.is_some();
        has_never_moved || is_in_first_move || self.first_move_turned
    }

    /// The replicas after the move in progress, or the current replicas if there is none.
    pub fn target(&self) -> &[NodeId] {
        self.moving_to.as_deref().unwrap_or(&self.replicas)
    }

    /// The number of replicas that the set has once its move is complete, and a recovered cluster has grown again.
    pub fn planned_replicas(&self) -> u32 {
        count(self.target().len()).max(self.replicas_wanted.unwrap_or(0))
    }

    /// The nodes that get a new replica in the move in progress.
    pub fn joining(&self) -> impl Iterator<Item = NodeId> {
        self.target().iter().copied().filter(|node| !self.replicas.contains(node))
    }

    /// `topic/partition`, or `topic/0,3,6` for a shared group, for messages.
    pub fn name(&self, topics: &Topics) -> String {
        match topics.by_id(self.topic) {
            Some(topic) => format!("{}/{}", topic.name, self.members_text()),
            None => format!("{}/{}", self.topic, self.members_text()),
        }
    }

    /// Checks the target of a new move. `what` names the set in the refusal.
    ///
    /// # Errors
    /// The list is empty or too long, or has a node that is repeated, unknown or draining.
    pub fn check_target(&self, to: &[NodeId], nodes: &Nodes, what: &str) -> Result<(), Refusal> {
        let count = to.len();
        if count == 0 || count > REPLICAS_MAX as usize {
            let message = format!("can't move {what} to {count} nodes: list 1 to {REPLICAS_MAX}");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        if to.iter().collect::<BTreeSet<_>>().len() < count {
            let message = format!("can't move {what} to nodes {}: list each node once", list(to.iter().copied()));
            return Err(refusal(Reason::InvalidArgument, message));
        }

        for &node in to {
            if nodes.require(node)?.draining && !self.target().contains(&node) {
                let message = format!("can't move {what} to node {node}, which is draining: choose another node");
                return Err(refusal(Reason::FailedPrecondition, message));
            }
        }
        Ok(())
    }

    /// Records a validated move and returns its number. A move in progress is *redirected*: `to` replaces its target.
    pub(super) fn start_move(&mut self, to: Vec<NodeId>, counts: &mut Counts) -> u64 {
        assert!(!to.is_empty(), "group {} can't move to no node", self.group);
        counts.remove(self.target());
        counts.add(&to);
        self.healed = None;
        self.requested_for.clear();
        self.first_move_turned = self.moving_to.is_some() && self.has_initial_replicas();

        let Self { replicas, moving_to, move_id, abandoned, .. } = self;
        // The nodes of the old target may have replicas already, so the set must remember those nodes.
        if let Some(old_target) = moving_to.take() {
            abandoned.extend(old_target);
        }
        abandoned.retain(|node| !replicas.contains(node) && !to.contains(node));
        abandoned.sort_unstable();
        abandoned.dedup();
        *moving_to = Some(to);
        *move_id += 1;
        *move_id
    }

    /// Checks a set from a snapshot.
    pub(in crate::catalog) fn check_restored(
        &self,
        nodes: &Nodes,
        topics: &Topics,
        level: FeatureLevel,
    ) -> Result<(), DecodeError> {
        let group = self.group;
        for replicas in [Some(&self.replicas), self.moving_to.as_ref()].into_iter().flatten() {
            let distinct: BTreeSet<_> = replicas.iter().collect();
            let are_known = replicas.iter().all(|node| nodes.get(*node).is_some());
            ensure(!replicas.is_empty() && distinct.len() == replicas.len() && are_known, "replicas of group", group)?;
        }

        let are_known = self.abandoned.iter().all(|node| nodes.get(*node).is_some());
        let outlast_their_move = !self.abandoned.is_empty() && self.moving_to.is_none();
        ensure(are_known && !outlast_their_move, "abandoned replicas of group", group)?;

        if self.first_move_turned {
            // The redirect counts as a second move, and must still be in progress.
            ensure(self.moving_to.is_some() && self.move_id > 1, "first move of group", group)?;
        }

        let Some(topic) = topics.stored_by_id(self.topic) else { return ensure(false, "topic of group", group) };

        let may_share =
            topic.kind == TopicKind::Records && (level >= FeatureLevel::V5 || !topic.config.cleanup.compacts());
        let is_valid = self.shared.is_none_or(|sharing| may_share && sharing.is_valid(self.partition));
        ensure(is_valid, "shared partitions of group", group)
    }
}

/// The partitions of a set that has several: from its first partition on, every `step`th one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sharing {
    /// The number of partitions in the set.
    pub partitions: u32,
    /// The number of sets that were created together.
    pub step: u32,
}

impl Sharing {
    const NONE: Self = Self { partitions: 1, step: 1 };

    /// The sharing of set `rank` when `partitions` are dealt to `sets`.
    pub(super) fn dealt(partitions: u32, sets: u32, rank: u32) -> Option<Self> {
        Some(Self { partitions: (partitions - rank).div_ceil(sets), step: sets }).filter(|it| it.partitions > 1)
    }

    /// Whether a set that starts at `first` is within the limits.
    fn is_valid(self, first: PartitionId) -> bool {
        let last = u64::from(first.get()) + u64::from(self.partitions.saturating_sub(1)) * u64::from(self.step);
        (2..=PARTITIONS_PER_SET_MAX).contains(&self.partitions) && last < u64::from(PARTITIONS_PER_TOPIC_MAX)
    }
}
