//! The replicas of each partition set, and their moves. `rebalance` has the moves that even out the cluster.
//!
//! A *partition set* is the partitions of a topic that share a Raft group.
//!
//! Invariants: a group id is never reused. Each replica is on a registered node, and no set has two on one node.
//!
//! The catalog records the start and the completion of a move. A move in progress can be redirected, because its target
//! node may be lost. A cancellation is a redirection to the old replicas: the group's voters may have changed already,
//! and only a move changes them back safely.

mod counts;
mod healing;
mod reassignment;
mod rebalance;
mod set;

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal};

use self::counts::{Counts, NodeCounts};
pub use self::{
    healing::{HEALING_MOVES_PER_COMMAND_MAX, Healed, HealingCommand, HealingMove, MoveCause},
    reassignment::Reassignment,
    rebalance::{MOVES_PER_COMMAND_MAX, PlannedMove, Rebalance, RebalanceState},
    set::{PlacedSet, Sharing},
};
use super::{
    Applied, Changed, FeatureLevel, Growth, Load, Outcome, PARTITIONS_MAX, Topic, Topics, Unchanged, count, ensure,
    list, refusal,
};
use crate::{capacity::with_reserve, codec::DecodeError};

/// The new target of each set that has to move.
pub(super) type Targets = Vec<(GroupId, Vec<NodeId>)>;

/// The partition sets of all topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    next_group_id: GroupId,
    sets: BTreeMap<GroupId, PlacedSet>,
    counts: Counts,
    rebalance: Option<Rebalance>,
}

impl Placement {
    /// Every partition set, by Raft group.
    pub fn sets(&self) -> impl ExactSizeIterator<Item = &PlacedSet> {
        self.sets.values()
    }

    /// The partition set that a Raft group replicates.
    pub fn set(&self, group: GroupId) -> Option<&PlacedSet> {
        self.sets.get(&group)
    }

    /// The partition sets that have a replica on `node`, or are getting one.
    pub fn sets_on(&self, node: NodeId) -> impl Iterator<Item = &PlacedSet> {
        self.sets.values().filter(move |set| set.involves(node))
    }

    /// The sets that were created after `group`, in that order.
    pub fn sets_after(&self, group: GroupId) -> impl Iterator<Item = &PlacedSet> {
        self.sets.range(group..).map(|(_, set)| set).filter(move |set| set.group != group)
    }

    /// The sets of a topic, each once, ordered by their first partitions.
    pub fn sets_of<'a>(&'a self, topic: &'a Topic) -> impl Iterator<Item = &'a PlacedSet> {
        topic.groups().filter_map(|group| self.set(group))
    }

    /// Each partition of a topic with its set, ascending.
    pub fn partitions_of<'a>(&'a self, topic: &'a Topic) -> impl Iterator<Item = (PartitionId, &'a PlacedSet)> {
        let set = |(number, group): (u32, &GroupId)| Some((PartitionId::new(number), self.set(*group)?));
        (0..).zip(&topic.partitions).filter_map(set)
    }

    pub(super) fn counts_of(&self, node: NodeId) -> NodeCounts {
        self.counts.of(node)
    }

    pub(super) fn new() -> Self {
        Self { next_group_id: GroupId::new(1), sets: BTreeMap::new(), counts: Counts::default(), rebalance: None }
    }

    /// The placement of a snapshot.
    pub(super) fn restore(
        next_group_id: GroupId,
        sets: Vec<PlacedSet>,
        rebalance: Option<Rebalance>,
    ) -> Result<Self, DecodeError> {
        let mut restored = Self { next_group_id, rebalance, ..Self::new() };
        let mut total = 0;
        for set in sets {
            let group = set.group;
            ensure(group > GroupId::CATALOG && group < next_group_id, "group id", group)?;
            total += set.members().len();
            ensure(total <= with_reserve(PARTITIONS_MAX), "number of partitions", total)?;
            restored.counts.add(set.target());
            ensure(restored.sets.insert(group, set).is_none(), "group id", group)?;
        }
        Ok(restored)
    }

    /// The arguments of [`Self::restore`].
    pub(super) fn stored(&self) -> (GroupId, Vec<PlacedSet>, Option<Rebalance>) {
        (self.next_group_id, self.sets().cloned().collect(), self.rebalance.clone())
    }

    /// Places the partitions that `topic` lacks, and adds their groups to it.
    pub(super) fn add_sets(&mut self, topic: &mut Topic, growth: Growth, mut load: Load, level: FeatureLevel) {
        let pinned = level >= FeatureLevel::V11 && !growth.assignments.is_empty();
        let mut assignments = growth.assignments.into_iter();
        let before = topic.partition_count();
        let added = growth.partitions - before;
        let sets = growth.raft_groups.unwrap_or(added);
        let mut groups = Vec::new();

        for rank in 0..sets {
            let group = self.next_group_id;
            self.next_group_id = GroupId::new(group.get() + 1);
            let replicas = assignments.next().unwrap_or_else(|| load.place(topic.config.replicas as usize));
            let placed = PlacedSet {
                group,
                topic: topic.id,
                partition: PartitionId::new(before + rank),
                shared: Sharing::dealt(added, sets, rank),
                replicas,
                moving_to: None,
                move_id: 0,
                abandoned: Vec::new(),
                first_move_turned: false,
                replicas_wanted: None,
                pinned,
                requested_for: BTreeSet::new(),
                healed: None,
            };
            self.counts.add(placed.target());
            let replaced = self.sets.insert(group, placed);
            assert!(replaced.is_none(), "group {group} was already allocated");
            groups.push(group);
        }

        // The new partitions are dealt to the groups in turn, as `Sharing::dealt` has recorded in each set.
        topic.partitions.extend(groups.iter().cycle().take(added as usize));
    }

    pub(super) fn remove_sets(&mut self, topic: &Topic) {
        for group in topic.groups() {
            if let Some(set) = self.sets.remove(&group) {
                self.counts.remove(set.target());
            }
        }
    }

    pub(super) fn cancel_move(&mut self, group: GroupId, move_id: u64, topics: &Topics) -> Result<Applied, Refusal> {
        let set = self.sets.get_mut(&group).ok_or_else(|| unknown_group(group))?;
        let replicas = set.replicas.clone();
        if set.moving_to.as_ref() == Some(&replicas) {
            return Ok(Unchanged(Outcome::MoveStarted { group, move_id: set.move_id }));
        }
        if set.moving_to.is_none() || set.move_id != move_id {
            let what = set.name(topics);
            let nodes = list(set.target().iter().copied());
            let message = match set.moving_to {
                None => format!("{what} has no move in progress to cancel: its replicas are on nodes {nodes}"),
                Some(_) => format!("{what} has just been redirected to nodes {nodes}: cancel again to stop that move"),
            };
            return Err(refusal(Reason::FailedPrecondition, message));
        }

        // Cancelling a move by which healing balances the cluster pins the set, or healing would start it again.
        if set.healed.as_ref().is_some_and(|healed| !healed.cause.is_repair()) {
            set.pinned = true;
        }
        let move_id = set.start_move(replicas, &mut self.counts);
        Ok(Changed(Outcome::MoveStarted { group, move_id }))
    }

    /// Idempotent: finishing a completed or superseded move changes nothing.
    ///
    /// Once the move is complete, the nodes of earlier, redirected targets (`abandoned`) no longer belong to the set.
    /// `first_move_turned` ends too: that flag says that `replicas` are still the nodes that initialize the Raft group.
    pub(super) fn finish_move(
        &mut self,
        group: GroupId,
        move_id: u64,
        replicas: &[NodeId],
    ) -> Result<Applied, Refusal> {
        let set = self.sets.get_mut(&group).ok_or_else(|| unknown_group(group))?;
        let is_superseded = move_id < set.move_id;
        let is_completed = move_id == set.move_id && set.moving_to.is_none();
        if is_superseded || is_completed {
            return Ok(Unchanged(Outcome::MoveFinished { group }));
        }

        let is_in_progress = move_id == set.move_id && set.moving_to.as_deref() == Some(replicas);
        if !is_in_progress {
            let message = format!(
                "raft group {group} has no move {move_id} to nodes {}: its last is move {}",
                list(replicas.iter().copied()),
                set.move_id
            );
            return Err(refusal(Reason::FailedPrecondition, message));
        }

        set.replicas = replicas.to_vec();
        set.moving_to = None;
        set.abandoned.clear();
        set.first_move_turned = false;

        // A set that a recovery has shrunk stops growing once it has its earlier size.
        if set.replicas_wanted.is_some_and(|wanted| wanted as usize <= replicas.len()) {
            set.replicas_wanted = None;
        }
        Ok(Changed(Outcome::MoveFinished { group }))
    }

    /// Keeps a topic's recovered sets from growing back to their earlier size.
    pub(super) fn forget_wanted_replicas(&mut self, topic: &Topic) {
        for group in topic.groups() {
            self.sets.entry(group).and_modify(|set| set.replicas_wanted = None);
        }
    }

    /// Records validated moves.
    pub(super) fn start_moves(&mut self, targets: Targets) {
        for (group, to) in targets {
            let Some(set) = self.sets.get_mut(&group) else { unreachable!("the caller checked that the group exists") };
            set.start_move(to, &mut self.counts);
        }
    }

    /// Refuses to remove a node that has a replica, or is getting one.
    pub(super) fn check_node_removal(&self, node: NodeId, topics: &Topics) -> Result<(), Refusal> {
        let Some(example) = self.sets_on(node).next() else { return Ok(()) };
        let count = self.sets_on(node).count();
        let example = example.name(topics);
        let message =
            format!("node {node} still holds replicas ({count}, such as of {example}): wait until it is drained");
        Err(refusal(Reason::FailedPrecondition, message))
    }

    /// Places every set on `survivor` alone, and ends all moves.
    pub(super) fn keep_only(&mut self, survivor: NodeId) {
        self.rebalance = None;
        self.counts = Counts::default();
        for set in self.sets.values_mut() {
            // Remember the set's size, so that it can grow back. A larger size from an earlier recovery stays.
            let size_before = count(set.target().len());
            if size_before > 1 {
                set.replicas_wanted = Some(size_before.max(set.replicas_wanted.unwrap_or(0)));
            }

            set.replicas = vec![survivor];
            set.moving_to = None;
            set.abandoned.clear();
            set.first_move_turned = false;
            set.pinned = false;
            set.requested_for.clear();
            set.healed = None;
            set.move_id += 1;
            self.counts.add(set.target());
        }
    }
}

fn unknown_group(group: GroupId) -> Refusal {
    refusal(Reason::UnknownPartition, format!("there is no partition of raft group {group}: its topic was deleted"))
}
