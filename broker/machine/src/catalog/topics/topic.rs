//! One topic, and the parameters of its creation and growth.

use std::collections::BTreeSet;

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal, TopicId, TopicName, limits::PARTITIONS_PER_SET_MAX};
use serde::{Deserialize, Serialize};

use super::{Changes, Properties, Stated, TopicConfig};
use crate::catalog::{FeatureLevel, count, list, refusal};

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topic {
    /// The topic's id.
    pub id: TopicId,
    /// The topic's name, unique among existing topics.
    pub name: TopicName,
    /// The names that the topic had before, newest first. From feature level 15.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_names: Vec<TopicName>,
    /// Whether a rename or an undelete has changed the name. The former names don't tell: an undelete leaves none, and
    /// another topic's rename takes one over. From feature level 15.
    #[serde(default, skip_serializing_if = "super::times::is_default")]
    pub was_renamed: bool,
    /// Each partition's log start at the last rename; empty if all were 0. A group whose pattern matches only the new
    /// name has lost nothing below them. From feature level 15.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_starts_at_rename: Vec<u64>,
    /// What the partitions hold.
    #[serde(default, skip_serializing_if = "TopicKind::is_records")]
    pub kind: TopicKind,
    /// The topic's settings.
    pub config: TopicConfig,
    /// The configs that Kafka clients have set.
    #[serde(default, skip_serializing_if = "Properties::is_empty")]
    pub properties: Properties,
    /// The change history of the settings.
    #[serde(default, skip_serializing_if = "Changes::is_none")]
    pub changes: Changes,
    /// The Raft group of each partition, from partition 0; never empty. Partitions of one set repeat their group.
    #[serde(skip)] // restored from the sets
    pub partitions: Vec<GroupId>,
    /// The partition counts that the topic had before it grew, ascending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_counts: Vec<u32>,
    /// The name ends like that of a derived topic, but the topic before the suffix has not made it one. Only at
    /// feature level 14. An older topic counts as derived, because its origin may have been deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_origin: bool,
    /// The deleted topic whose dead letters, journal or replays these are; the topic's own id if that is unknown. From
    /// feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_over_from: Option<TopicId>,
    /// That deleted topic had opted out of the backup, which still holds for what it has left over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub origin_opted_out: bool,
    /// Identifies the recoveries that a topic with a key index has been through; 0 without any.
    #[serde(default, skip_serializing_if = "super::times::is_default")]
    pub recoveries: u64,
    /// The settings in which the topic follows no owner.
    #[serde(default, skip_serializing_if = "super::times::is_default")]
    pub stated: Stated,
}

impl Topic {
    /// Every partition count that the topic has had, ascending. The last is the current one.
    pub fn partition_counts(&self) -> impl Iterator<Item = u32> {
        self.earlier_counts.iter().copied().chain([self.partition_count()])
    }

    /// The number of partitions.
    pub fn partition_count(&self) -> u32 {
        count(self.partitions.len())
    }

    /// The topic's Raft groups, each once, ascending.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        // Group ids ascend with their first partitions, and the catalog's own id is below all. So an id that is no
        // higher than the highest so far is a repeat.
        let mut newest = GroupId::CATALOG;
        self.partitions.iter().copied().filter(move |group| {
            let is_new = *group > newest;
            newest = newest.max(*group);
            is_new
        })
    }

    /// The error for a partition that the topic does not have.
    pub fn unknown_partition(&self, partition: PartitionId) -> Refusal {
        let last = self.partitions.len().saturating_sub(1);
        let message = format!("topic '{}' has no partition {partition}: its partitions are 0 to {last}", self.name);
        refusal(Reason::UnknownPartition, message)
    }

    pub(in crate::catalog) fn without_partitions(
        id: TopicId,
        name: TopicName,
        kind: TopicKind,
        config: TopicConfig,
    ) -> Self {
        let properties = Properties::new();
        let changes = Changes::default();
        Self {
            id,
            name,
            former_names: Vec::new(),
            was_renamed: false,
            log_starts_at_rename: Vec::new(),
            kind,
            config,
            properties,
            changes,
            partitions: Vec::new(),
            earlier_counts: Vec::new(),
            lacks_origin: false,
            left_over_from: None,
            origin_opted_out: false,
            recoveries: 0,
            stated: Stated::default(),
        }
    }

    pub(in crate::catalog) fn group_of(&self, partition: PartitionId) -> Result<GroupId, Refusal> {
        self.partitions.get(partition.get() as usize).copied().ok_or_else(|| self.unknown_partition(partition))
    }

    /// Checks the replicas that the proposer has chosen for the new partitions, if it has chosen any.
    pub(in crate::catalog) fn check_assignments(
        &self,
        growth: &Growth,
        eligible: &BTreeSet<NodeId>,
    ) -> Result<(), Refusal> {
        let assignments = &growth.assignments;
        let replicas = self.config.replicas as usize;
        let partitions = growth.partitions - self.partition_count();
        let is_valid = |nodes: &Vec<NodeId>| {
            let distinct: BTreeSet<NodeId> = nodes.iter().copied().collect();
            nodes.len() == replicas && distinct.len() == replicas && distinct.is_subset(eligible)
        };
        if assignments.is_empty() || (assignments.len() == partitions as usize && assignments.iter().all(is_valid)) {
            return Ok(());
        }

        let message = format!(
            "assign each of the {partitions} new partitions to {replicas} different nodes that are running, have \
             disk space and are not draining: {}",
            list(eligible.iter().copied())
        );
        Err(refusal(Reason::InvalidArgument, message))
    }

    /// Checks the number of Raft groups that `growth` asks for, and returns it.
    pub(in crate::catalog) fn check_raft_groups(&self, growth: &Growth, level: FeatureLevel) -> Result<u32, Refusal> {
        let name = &self.name;
        let added = growth.partitions - self.partition_count();
        let Some(groups) = growth.raft_groups.filter(|groups| *groups != added) else { return Ok(added) };

        let fewest = added.div_ceil(PARTITIONS_PER_SET_MAX);
        let advice = if self.config.cleanup.compacts() && level < FeatureLevel::V5 {
            "below feature level 5, each partition of a compacted topic needs its own group".to_owned()
        } else if !growth.assignments.is_empty() {
            "each partition with assigned replicas needs its own group".to_owned()
        } else if !(fewest..=added).contains(&groups) {
            format!("a group has 1 to {PARTITIONS_PER_SET_MAX} partitions, so ask for {fewest} to {added}")
        } else {
            return Ok(groups);
        };

        let message =
            format!("topic '{name}' can't have {groups} Raft group(s) for {added} new partition(s): {advice}");
        Err(refusal(Reason::InvalidArgument, message))
    }

    pub(in crate::catalog) fn require_restored(&self) -> Result<(), Refusal> {
        if !self.config.remote.is_restoring {
            return Ok(());
        }
        Err(refusal(
            Reason::FailedPrecondition,
            format!("topic '{}' is being restored: change it afterwards", self.name),
        ))
    }

    pub(super) fn has_valid_counts(&self) -> bool {
        [0].into_iter().chain(self.partition_counts()).is_sorted_by(|before, after| before < after)
    }

    pub(super) fn check_may_grow(&self, partitions: u32, level: FeatureLevel) -> Result<(), Refusal> {
        let name = &self.name;
        let before = self.partition_count();
        if partitions < before {
            let message = format!(
                "topic '{name}' has {before} partitions and can't shrink to {partitions}, because that would remove \
                 records: create another topic and publish there"
            );
            return Err(refusal(Reason::InvalidArgument, message));
        }
        if self.config.cleanup.compacts() && level < FeatureLevel::V5 {
            let message =
                format!("topic '{name}' is compacted and can grow only from feature level 5: upgrade all nodes");
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        Ok(())
    }
}

/// What a topic's partitions hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicKind {
    /// Records that clients publish.
    #[default]
    Records,
    /// Consumer group state. The topic is internal and hidden from clients.
    Groups,
}

impl TopicKind {
    fn is_records(&self) -> bool {
        *self == Self::Records
    }
}

/// The parameters of a new topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewTopic {
    /// How many partitions.
    pub partitions: u32,
    /// The topic's settings.
    pub config: TopicConfig,
    /// The topic's properties.
    pub properties: Properties,
    /// The replicas of each partition, preferred leader first. Empty = the catalog places them.
    pub assignments: Vec<Vec<NodeId>>,
    /// The number of Raft groups that the partitions share; `None` = one for each partition.
    pub raft_groups: Option<u32>,
}

impl NewTopic {
    /// The growth from no partitions to those of the new topic.
    pub fn growth(&self) -> Growth {
        Growth { partitions: self.partitions, assignments: self.assignments.clone(), raft_groups: self.raft_groups }
    }
}

/// The parameters of a topic's growth.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The new total.
    pub partitions: u32,
    /// The replicas of each new partition, as in [`NewTopic`].
    pub assignments: Vec<Vec<NodeId>>,
    /// The number of Raft groups that the new partitions share, as in [`NewTopic`].
    pub raft_groups: Option<u32>,
}
