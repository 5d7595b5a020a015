//! The commands of restores. They need feature level 8 or higher, and their serde names are stored data.

use std::collections::BTreeMap;

use busbar_proto::{NodeId, Offset, PartitionId, ProducerId, TopicId, TopicName};
use serde::{Deserialize, Serialize};

use crate::{
    catalog::{Properties, Topic, TopicConfig, count},
    remote::{ObjectId, OffsetRange},
};

/// A step of a restore. One for a topic that is not being restored changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RestoreCommand {
    /// Creates the topic.
    Start(Box<RestoredTopic>),
    /// Decides what Raft groups are restored to. A group keeps its first pin.
    Pin {
        /// The new topic.
        topic: TopicId,
        /// By the first partition of each group.
        pins: BTreeMap<PartitionId, Pin>,
    },
    /// A Raft group has its records.
    FinishSet {
        /// The new topic.
        topic: TopicId,
        /// The group's first partition.
        first: PartitionId,
    },
    /// A shard of consumer groups has its offsets in these topics.
    FinishShard {
        /// The shard.
        shard: PartitionId,
        /// The new topics.
        topics: Vec<TopicId>,
    },
    /// The users, rules, configs and policies of a source are all added.
    FinishSettings {
        /// The source's cluster id.
        cluster: String,
    },
    /// A step has failed, and is retried.
    Fail {
        /// The new topic.
        topic: TopicId,
        /// The cause, for the operator.
        cause: String,
    },
}

/// A topic of another cluster, as this one is to have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredTopic {
    /// The topic's name; checked when the command is applied.
    pub name: String,
    /// A random id from the proposer.
    pub id: TopicId,
    /// What the topic is a copy of. A command with the same name and origin is a retry.
    pub origin: Origin,
    /// The topic's settings. Without `is_restoring` it has no records, and is complete at once.
    pub config: TopicConfig,
    /// The topic's properties.
    pub properties: Properties,
    /// Each partition count that the topic has had, with the number of Raft groups that were added then.
    pub layout: Vec<(u32, u32)>,
    /// The number of the source's shards with a readable backup; 0 if no consumer group has offsets in it.
    pub offset_backups: u32,
    /// The backups with its offsets. Below feature level 9 there are none, and the newest ones are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offset_pins: Vec<OffsetPin>,
    /// What is missing or damaged in the source, and makes its restore incomplete. From feature level 11.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<String>,
    /// New producer ids are at least this, so that none is in a restored batch.
    pub producer_floor: ProducerId,
    /// Nodes that the proposer recently could not reach. They get no replica.
    pub unreachable: Vec<NodeId>,
    /// Maximum replicas per node, averaged over the eligible nodes.
    pub node_replicas_max: u32,
}

/// What a restore needs to know of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicDescription {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's settings.
    pub config: TopicConfig,
    /// The topic's properties.
    pub properties: Properties,
    /// See [`RestoredTopic::layout`].
    pub layout: Vec<(u32, u32)>,
    /// The partitions of each Raft group, ascending.
    pub sets: Vec<Vec<PartitionId>>,
}

impl TopicDescription {
    /// Describes a topic.
    pub fn of(topic: &Topic) -> Self {
        let mut by_group = BTreeMap::<_, Vec<PartitionId>>::new();
        for (partition, group) in (0..).zip(&topic.partitions) {
            by_group.entry(group).or_default().push(PartitionId::new(partition));
        }

        let sets: Vec<_> = by_group.into_values().collect();
        let mut layout = Vec::new();
        let mut before = 0;
        for total in topic.partition_counts() {
            let added = sets.iter().filter(|members| (before..total).contains(&members[0].get()));
            layout.push((total, count(added.count())));
            before = total;
        }
        Self { name: topic.name.clone(), config: topic.config, properties: topic.lasting_properties(), layout, sets }
    }
}

/// The backups of one of the source's shards that its groups are restored from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetPin {
    /// The shard's directory.
    pub shard: String,
    /// The backup that says which groups there are.
    pub newest: String,
    /// The backup with their offsets: the newest one whose records are all in the bucket. Without one, the groups begin
    /// at the start.
    pub covered: Option<String>,
}

/// How thoroughly a restore looks at the objects of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectCheck {
    /// Each is listed, with its size.
    Sizes,
    /// Each is read, and has its checksums.
    Contents,
}

/// The topic that a restored one is a copy of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The bucket.
    pub url: String,
    /// The cluster's directory in it.
    pub path: String,
    /// The cluster's id.
    pub cluster: String,
    /// The topic's id there.
    pub topic: TopicId,
}

impl Origin {
    /// Whether both name one topic, maybe in different copies of its bucket.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.cluster, self.topic) == (&other.cluster, other.topic)
    }
}

/// The state that one Raft group is restored to. The source may go on to write newer manifests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pin {
    /// The epoch and number of the manifest; `None` if the group has none, and stays empty.
    manifest: Option<(u64, u64)>,
    /// The start and end of each of its partitions, ascending.
    offsets: Vec<(Offset, Offset)>,
    /// Set if the operator has accepted that objects are lost. What this check finds becomes gaps in the offsets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gaps: Option<ObjectCheck>,
    /// Every record that the source acknowledged before this time is below the pinned ends. From feature level 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_until_ms: Option<i64>,
}

impl Pin {
    /// A pin with the offsets of each of the group's partitions, ascending.
    pub fn new(manifest: Option<ObjectId>, offsets: impl Iterator<Item = OffsetRange>) -> Self {
        let offsets = offsets.map(|range| (range.start, range.end)).collect();
        Self { manifest: manifest.map(|id| (id.epoch, id.number)), offsets, gaps: None, complete_until_ms: None }
    }

    /// The manifest.
    pub fn manifest(&self) -> Option<ObjectId> {
        self.manifest.map(|(epoch, number)| ObjectId { epoch, number })
    }

    /// The offsets of each of the group's partitions, ascending.
    pub fn offsets(&self) -> impl ExactSizeIterator<Item = OffsetRange> {
        self.offsets.iter().map(|&(start, end)| OffsetRange { start, end })
    }
}
