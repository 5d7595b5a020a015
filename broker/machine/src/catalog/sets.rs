//! Partition sets: which partitions share a Raft group.
//!
//! The partitions that one command adds are dealt to its sets in turn, so neighbouring partitions have different
//! leaders. A set never changes, and its record has the same size for any number of partitions.
//!
//! Invariant: the group ids of a topic's sets ascend with their first partitions.

use busbar_proto::{
    GroupId, NodeId, PartitionId, Reason, Refusal, TopicName,
    limits::{PARTITIONS_PER_SET_MAX, PARTITIONS_PER_TOPIC_MAX},
};
use serde::{Deserialize, Serialize};

use super::{Catalog, Growth, Partition, Topic, TopicConfig, count, refusal};

/// The default counts at least this many nodes, so that a topic of a smaller cluster can be spread when that grows.
const NODES_ASSUMED_MIN: u32 = 3;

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
    pub(super) const NONE: Self = Self { partitions: 1, step: 1 };

    /// The sharing of set `rank` when `partitions` are dealt to `sets`.
    pub(super) fn dealt(partitions: u32, sets: u32, rank: u32) -> Option<Self> {
        Some(Self { partitions: (partitions - rank).div_ceil(sets), step: sets }).filter(|it| it.partitions > 1)
    }

    /// Whether a set that starts at `first` is within the limits.
    pub(super) fn is_valid(self, first: PartitionId) -> bool {
        let last = u64::from(first.get()) + u64::from(self.partitions.saturating_sub(1)) * u64::from(self.step);
        (2..=PARTITIONS_PER_SET_MAX).contains(&self.partitions) && last < u64::from(PARTITIONS_PER_TOPIC_MAX)
    }
}

impl Catalog {
    /// The number of partitions of all topics.
    pub fn partition_count(&self) -> usize {
        self.topics.values().map(|topic| topic.partitions.len()).sum()
    }

    /// The sets of a topic, each once, ordered by their first partitions.
    pub fn sets_of<'a>(&'a self, topic: &'a Topic) -> impl Iterator<Item = &'a Partition> {
        topic.groups().filter_map(|group| self.partition(group))
    }

    /// Each partition of a topic with its set, ascending.
    pub fn partitions_of<'a>(&'a self, topic: &'a Topic) -> impl Iterator<Item = (PartitionId, &'a Partition)> {
        let set = |(number, group): (u32, &GroupId)| Some((PartitionId::new(number), self.partition(*group)?));
        (0..).zip(&topic.partitions).filter_map(set)
    }

    /// The fewest Raft groups for `partitions` new partitions with which every node leads equally many.
    pub fn default_raft_groups(&self, partitions: u32, unreachable: &[NodeId]) -> u32 {
        let nodes = count(self.eligible_nodes(unreachable).len()).max(NODES_ASSUMED_MIN);
        partitions.min(nodes * partitions.div_ceil(PARTITIONS_PER_SET_MAX * nodes))
    }
}

/// Checks the number of Raft groups that `growth` asks for its `added` partitions, and returns it.
pub(super) fn check_raft_groups(
    name: &TopicName,
    config: &TopicConfig,
    growth: &Growth,
    added: u32,
) -> Result<u32, Refusal> {
    let Some(groups) = growth.raft_groups.filter(|groups| *groups != added) else { return Ok(added) };
    let fewest = added.div_ceil(PARTITIONS_PER_SET_MAX);
    let advice = if config.cleanup.compacts() {
        "each partition of a compacted topic needs its own group".to_owned()
    } else if !growth.assignments.is_empty() {
        "each partition with assigned replicas needs its own group".to_owned()
    } else if !(fewest..=added).contains(&groups) {
        format!("a group has 1 to {PARTITIONS_PER_SET_MAX} partitions, so ask for {fewest} to {added}")
    } else {
        return Ok(groups);
    };
    let message = format!("topic '{name}' can't have {groups} Raft group(s) for {added} new partition(s): {advice}");
    Err(refusal(Reason::InvalidArgument, message))
}
