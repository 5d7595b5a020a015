//! The catalog's commands, and their encoding.
//!
//! They are versioned JSON: they are rare and small, and JSON is readable in a log. Invariant: a command with an
//! unknown version or field is an error and is never partly applied.

use busbar_proto::{GroupId, NodeId, PartitionId, ProducerEpoch, TopicId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    AclCommand, ConfigChange, FeatureLevel, PlannedMove, Properties, Reassignment, Reconfiguration, TopicConfig,
    snapshot,
};
use crate::codec::DecodeError;

/// A change of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Names the cluster. The first command wins; later ones return its incarnation.
    InitCluster {
        /// The cluster's name, from the configuration.
        cluster: String,
        /// A random text from the proposer.
        incarnation: String,
    },
    /// Registers a node or changes its addresses.
    RegisterNode {
        /// The node's id; `None` = assign one.
        node: Option<NodeId>,
        /// `host:port` for clients.
        address: String,
        /// `host:port` for other brokers.
        peer_address: String,
    },
    /// Adds a node with an empty data directory, under an id that was never used.
    JoinNode {
        /// The requested id; `None` = assign one.
        node: Option<NodeId>,
        /// `host:port` for clients.
        address: String,
        /// `host:port` for other brokers.
        peer_address: String,
        /// A random number that makes retries idempotent: the same ticket from the same addresses is the same node.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ticket: Option<u64>,
        /// Ids of nodes that may not have registered yet: the catalog's members and the cluster's initial nodes.
        taken: Vec<NodeId>,
        /// The node's highest feature level, but not above the cluster's.
        #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
        supports: FeatureLevel,
    },
    /// Raises the cluster's feature level. A lower level changes nothing.
    RaiseFeatureLevel {
        /// The new level.
        level: FeatureLevel,
        /// The nodes that have reported support for it. They must include every registered node.
        nodes: Vec<NodeId>,
    },
    /// Creates a topic and places its partitions.
    CreateTopic {
        /// The topic's name; checked when it is applied.
        name: String,
        /// A random id from the proposer. A command with the same name and id is a retry.
        id: TopicId,
        /// How many partitions.
        partitions: u32,
        /// The topic's settings. 0 replicas = 3, or the number of nodes if that is lower.
        config: TopicConfig,
        /// Nodes that the proposer recently could not reach. They get no replica.
        unreachable: Vec<NodeId>,
        /// Maximum replicas per node, averaged over the eligible nodes; `None` = no limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        node_replicas_max: Option<u32>,
        /// The topic's properties.
        #[serde(default, skip_serializing_if = "Properties::is_empty")]
        properties: Properties,
        /// The replicas of each partition, preferred leader first. Empty = the catalog places them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        assignments: Vec<Vec<NodeId>>,
        /// The number of Raft groups that the partitions share; `None` = one for each partition.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        raft_groups: Option<u32>,
    },
    /// Creates the shards of consumer groups unless they exist.
    CreateGroupShards {
        /// A random id from the proposer.
        id: TopicId,
        /// The number of shards.
        shards: u32,
        /// Nodes that the proposer recently could not reach. They get no replica if three other nodes are eligible.
        unreachable: Vec<NodeId>,
    },
    /// Deletes a topic and its records.
    DeleteTopic {
        /// The topic's name.
        name: String,
        /// The expected topic id; a topic with this name and another id is not deleted. `None` = any id.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        id: Option<TopicId>,
    },
    /// Deletes a topic, and records who may undelete it. Needs feature level 14.
    DeleteTopicBy {
        /// The topic's name.
        name: String,
        /// The topic's id.
        id: TopicId,
        /// Who deletes it.
        principal: String,
    },
    /// Moves a topic into the trash, or out of it. Needs feature level 15.
    Trash(super::TrashCommand),
    /// Changes settings of a topic.
    AlterTopic {
        /// The topic's name.
        name: String,
        /// The expected topic id, as in [`Self::DeleteTopic`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        id: Option<TopicId>,
        /// A random number from the proposer. A command with the same number is a retry.
        number: u64,
        /// The settings to change.
        change: ConfigChange,
    },
    /// Replaces a topic's settings and properties.
    ReconfigureTopic(Reconfiguration),
    /// Renames a topic, and the topics that move with it. Needs feature level 15.
    RenameTopic(super::Rename),
    /// Adds partitions to a topic. A topic that already has this many is left unchanged.
    GrowTopic {
        /// The topic's name.
        name: String,
        /// The expected topic id, as in [`Self::DeleteTopic`].
        id: Option<TopicId>,
        /// The new total.
        partitions: u32,
        /// Nodes that the proposer recently could not reach. They get no replica.
        unreachable: Vec<NodeId>,
        /// Maximum replicas per node, averaged over the eligible nodes.
        node_replicas_max: u32,
        /// The replicas of each new partition, as in [`Self::CreateTopic`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        assignments: Vec<Vec<NodeId>>,
        /// The number of Raft groups that the new partitions share; `None` = one for each partition.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        raft_groups: Option<u32>,
    },
    /// Starts to move a partition, and the others of its set.
    MovePartition {
        /// The topic's name.
        topic: String,
        /// The partition to move.
        partition: PartitionId,
        /// The partition's new replicas, preferred leader first.
        to: Vec<NodeId>,
    },
    /// Records that a move is complete.
    FinishMove {
        /// The partition's raft group.
        group: GroupId,
        /// The move's number.
        move_id: u64,
        /// The partition's replicas after the move.
        replicas: Vec<NodeId>,
    },
    /// Starts to move every replica off a node.
    DrainNode {
        /// The node.
        node: NodeId,
        /// Nodes that the proposer recently could not reach. No replica is moved to them.
        unreachable: Vec<NodeId>,
    },
    /// Puts a draining node back in service, and cancels the moves off it that are in progress.
    UndrainNode {
        /// The node.
        node: NodeId,
    },
    /// Moves a partition set, unless that would undo the move of a partition that is not named.
    Reassign(Reassignment),
    /// Redirects a move to the replicas that the partition had before it.
    CancelMove {
        /// The partition's raft group.
        group: GroupId,
        /// The move's number.
        move_id: u64,
    },
    /// Records a node's rack.
    SetRack {
        /// The node.
        node: NodeId,
        /// The node's rack; `None` = it has none.
        rack: Option<String>,
    },
    /// Removes every node but one, and places all replicas on it. Never proposed: `busbar cluster recover` appends it to
    /// the log of the stopped survivor.
    Recover {
        /// The node that stays.
        survivor: NodeId,
        /// Random, so that two recoveries from copies of one disk give topics different incarnations. 0 below feature
        /// level 14.
        #[serde(default, skip_serializing_if = "is_zero")]
        seed: u64,
    },
    /// Starts moves that add the replicas which consumer group shards and recovered partitions lack.
    AddReplicas {
        /// Nodes that the proposer recently could not reach. They get no replica.
        unreachable: Vec<NodeId>,
    },
    /// Starts a rebalance unless one is running.
    StartRebalance {
        /// The rebalance's number, which must follow the number of the latest rebalance.
        number: u64,
        /// The number of moves in the proposer's plan.
        planned: u32,
    },
    /// Starts more moves of a rebalance.
    ContinueRebalance {
        /// The rebalance.
        number: u64,
        /// The moves. Obsolete ones are skipped.
        moves: Vec<PlannedMove>,
        /// The number of planned moves that are left after these.
        waiting: u32,
    },
    /// Records that a rebalance has nothing left to move.
    FinishRebalance {
        /// The rebalance.
        number: u64,
    },
    /// Stops a rebalance, and cancels its moves that are in progress.
    CancelRebalance {
        /// The rebalance.
        number: u64,
    },
    /// Starts moves of healing, or unpins partition sets.
    Healing(super::HealingCommand),
    /// Changes policies.
    Policies(super::PolicyCommand),
    /// Changes the access control rules, or claims a producer name for a principal.
    Acl(AclCommand),
    /// Removes a drained node.
    RemoveNode {
        /// The node.
        node: NodeId,
    },
    /// Creates or deletes a user, or replaces its token or a password.
    ChangeUser(super::UserCommand),
    /// Changes a client quota, or configs of a group or a broker.
    ConfigureEntity(super::EntityChange),
    /// Changes a topic's number of replicas.
    ChangeReplicas(super::ReplicaChange),
    /// Frees room in a table.
    Sweep(super::SweepCommand),
    /// Starts or advances the restore of a topic.
    Restore(super::RestoreCommand),
    /// Records that a deleted topic has nothing left in the bucket.
    ForgetTopic(TopicId),
    /// Records what a topic depends on.
    Relation(super::RelationCommand),
    /// Changes the cluster's standing in its bucket.
    Bucket(super::BucketCommand),
    /// Starts or advances an erasure. Needs feature level 15.
    Erasure(super::ErasureCommand),
    /// Allocates a block of producer ids.
    AllocateProducerIds {
        /// The size of the block.
        count: u32,
    },
    /// Gives a producer name to one instance and fences the previous holder.
    ClaimProducer {
        /// The name; checked when it is applied.
        name: String,
        /// The instance's random id. A command with the same id is a retry; 0 always means a new instance.
        instance: u64,
        /// Set if the instance holds the name and needs an epoch after this one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        renews: Option<ProducerEpoch>,
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Command {
    /// The feature level that the cluster must have reached before this command is proposed. The match has no wildcard,
    /// so that each new command states its level.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Trash(_) | Self::Erasure(_) => FeatureLevel::V15,
            Self::DeleteTopicBy { .. } => FeatureLevel::V14,
            Self::RenameTopic(_) => FeatureLevel::V15,
            // These replace a dead node below the floor, so every release must be able to read them.
            Self::InitCluster { .. }
            | Self::RegisterNode { .. }
            | Self::DeleteTopic { .. }
            | Self::MovePartition { .. }
            | Self::FinishMove { .. }
            | Self::DrainNode { .. }
            | Self::RemoveNode { .. } => FeatureLevel::V1,
            Self::JoinNode { supports, .. } => *supports,
            Self::Relation(super::RelationCommand::Link(_)) => FeatureLevel::V15,
            Self::ChangeReplicas(change) if !change.kept.is_empty() => FeatureLevel::V15,
            Self::Relation(super::RelationCommand::KeepLeftover { .. }) => FeatureLevel::V14,
            // Its gate is the list of nodes: see `Nodes::require_support`.
            Self::RaiseFeatureLevel { .. } => FeatureLevel::V1,
            Self::CreateTopic { config, .. } | Self::ReconfigureTopic(super::Reconfiguration { config, .. })
                if config.follows_groups() || config.seal_key.is_some() =>
            {
                FeatureLevel::V15
            }
            Self::Restore(super::RestoreCommand::Start(topic)) if topic.config.seal_key.is_some() => FeatureLevel::V15,
            Self::CreateTopic { config, .. } | Self::ReconfigureTopic(super::Reconfiguration { config, .. })
                if config.key_index || config.remote.backup != super::Backup::Unstated =>
            {
                FeatureLevel::V14
            }
            Self::Restore(super::RestoreCommand::Start(topic)) if topic.config.key_index => FeatureLevel::V14,
            Self::CreateTopic { .. }
            | Self::CreateGroupShards { .. }
            | Self::AlterTopic { .. }
            | Self::ReconfigureTopic(_)
            | Self::GrowTopic { .. }
            | Self::UndrainNode { .. }
            | Self::Reassign(_)
            | Self::CancelMove { .. }
            | Self::SetRack { .. }
            | Self::Recover { .. }
            | Self::AddReplicas { .. }
            | Self::StartRebalance { .. }
            | Self::ContinueRebalance { .. }
            | Self::FinishRebalance { .. }
            | Self::CancelRebalance { .. }
            | Self::Healing(_)
            | Self::Policies(_)
            | Self::Acl(_)
            | Self::ChangeUser(_)
            | Self::ConfigureEntity(_)
            | Self::ChangeReplicas(_)
            | Self::Sweep(_)
            | Self::Restore(_)
            | Self::ForgetTopic(_)
            | Self::Relation(_)
            | Self::Bucket(_)
            | Self::AllocateProducerIds { .. }
            | Self::ClaimProducer { .. } => FeatureLevel::FLOOR,
        }
    }

    /// Encodes the value as versioned JSON.
    pub fn encode(&self) -> Bytes {
        snapshot::to_json(self)
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// The bytes are invalid or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        snapshot::from_json("a catalog command", bytes)
    }
}
