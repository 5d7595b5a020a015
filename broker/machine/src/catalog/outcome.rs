//! The outcomes of the catalog's commands. They travel between nodes as versioned JSON.

use busbar_proto::{GroupId, NodeId, ProducerEpoch, ProducerId, Reason, Refusal, TopicId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{FeatureLevel, snapshot};
use crate::codec::DecodeError;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[must_use]
pub enum Outcome {
    /// The cluster has its name.
    ClusterReady {
        /// The incarnation from the first command that named the cluster.
        incarnation: String,
    },
    /// The node is registered with its addresses.
    NodeRegistered {
        /// The node's id.
        node: NodeId,
    },
    /// The cluster has at least the requested feature level.
    FeatureLevelRaised {
        /// The cluster's level.
        level: FeatureLevel,
    },
    /// The topic exists.
    TopicCreated {
        /// The topic's id.
        id: TopicId,
    },
    /// The topic is deleted.
    TopicDeleted {
        /// The topic's id.
        id: TopicId,
    },
    /// Nothing changed, because an earlier command has purged the topic. From feature level 15.
    AlreadyPurged,
    /// The topic's settings are changed.
    TopicAltered {
        /// The topic's id.
        id: TopicId,
        /// The number of changes to the settings so far.
        changes: u64,
    },
    /// Nothing changed, because the topic's settings are no longer those that the proposer had read.
    TopicChangedMeanwhile {
        /// The number of changes to the settings so far.
        changes: u64,
    },
    /// The topic has the requested number of partitions.
    TopicGrown {
        /// The topic's id.
        id: TopicId,
    },
    /// The move is in progress, or there is nothing to move.
    MoveStarted {
        /// The partition's raft group.
        group: GroupId,
        /// The move's number.
        move_id: u64,
    },
    /// The move is complete.
    MoveFinished {
        /// The partition's raft group.
        group: GroupId,
    },
    /// The node is draining.
    DrainStarted {
        /// The number of moves that this command started.
        moves: u32,
    },
    /// The node is not draining.
    DrainEnded {
        /// The number of moves that this command cancelled.
        cancelled: u32,
    },
    /// The survivor is the only node.
    Recovered,
    /// Replicas are being added.
    ReplicasAdded {
        /// The number of moves that this command started.
        moves: u32,
    },
    /// The rebalance is recorded.
    RebalanceRecorded {
        /// The rebalance's number.
        number: u64,
    },
    /// The rebalance is not running.
    RebalanceEnded {
        /// The number of moves that this command cancelled.
        cancelled: u32,
    },
    /// Partition sets are moving, or are unpinned.
    SetsChanged {
        /// How many this command has changed.
        sets: u32,
    },
    /// The policies are as requested.
    Policies(super::PolicyOutcome),
    /// The access control rules are as requested.
    AclsApplied {
        /// The catalog's version.
        version: u64,
    },
    /// The node is removed.
    NodeRemoved {
        /// The node's id.
        node: NodeId,
    },
    /// The user is as requested.
    UserChanged {
        /// The number of ACL rules that were removed with it.
        rules_removed: u32,
    },
    /// The entity's configs are as requested.
    EntityConfigured,
    /// The step of a restore, a deletion, an erasure or a take-over is recorded, or is obsolete.
    Recorded,
    /// A block of producer ids is allocated to the proposer.
    ProducerIds {
        /// The first id of the block.
        start: ProducerId,
        /// The size of the block.
        count: u32,
    },
    /// The instance holds the name.
    ProducerClaimed {
        /// The producer's id.
        id: ProducerId,
        /// The newest epoch that the instance may use.
        epoch: ProducerEpoch,
    },
    /// The command was rejected and changed nothing.
    Refused {
        /// The stable reason.
        #[serde(with = "reason_text")]
        reason: Reason,
        /// Says what failed, where, and what to do.
        message: String,
    },
}

impl Outcome {
    /// Encodes the value as versioned JSON.
    pub fn encode(&self) -> Bytes {
        snapshot::to_json(self)
    }

    /// Decodes an outcome.
    ///
    /// # Errors
    /// The bytes are invalid or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        snapshot::from_json("a catalog command's outcome", bytes)
    }

    /// The outcome, unless it is a refusal.
    ///
    /// # Errors
    /// The refusal.
    pub fn into_result(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused { reason, message } => Err(Refusal::new(reason, message)),
            done => Ok(done),
        }
    }
}

impl From<Refusal> for Outcome {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { reason: refusal.reason, message: refusal.message }
    }
}

/// Serializes a reason as its stable text. An unknown text is read as [`Reason::Internal`].
mod reason_text {
    use busbar_proto::Reason;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(reason: &Reason, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(reason.as_str())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok(Reason::from_text(&text).unwrap_or(Reason::Internal))
    }
}
