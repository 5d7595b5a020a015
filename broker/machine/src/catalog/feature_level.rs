//! The cluster's feature level, which gates everything that an older node could not decode.
//!
//! A committed entry that a node can't decode stops that node at every start. So a new command, entry kind, checkpoint
//! field or peer frame is used only once the level that introduced it is reached. The level rises when every node
//! supports it, and never falls.

use std::fmt;

use busbar_proto::{Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::refusal;

/// A version of the replicated state and the peer protocol that this build can decode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub enum FeatureLevel {
    /// The first release, whose nodes report no level.
    #[default]
    V1 = 1,
    /// Racks, rebalancing, cancelled moves and drains, and growing topics.
    V2 = 2,
    /// Users, ACLs, policies and canary consumers.
    V3 = 3,
    /// Partitions that share a Raft group.
    V4 = 4,
    /// Compaction in shared Raft groups, large batches, rules for timestamps, and Kafka's ACLs, quotas, passwords,
    /// group configs and canaries.
    V5 = 5,
    /// Transactions.
    V6 = 6,
    /// Queues.
    V7 = 7,
    /// Remote storage, and restores from it.
    V8 = 8,
    /// Histories in the bucket, offsets that name the records they need, and restores of deleted topics.
    V9 = 9,
    /// Large states of queues, commits that append to them, and queues that run without a worker.
    V10 = 10,
    /// Healing, defaults for new topics, tables that free their room, and long transactional ids.
    V11 = 11,
    /// All formats that release 0.5.0 adds.
    V12 = 12,
    /// All formats that release 0.6.0 adds.
    V13 = 13,
    /// All formats that release 0.7.0 adds.
    V14 = 14,
    /// All formats that release 0.8.0 adds.
    V15 = 15,
}

impl FeatureLevel {
    /// The highest level of this build.
    pub const LATEST: Self = Self::V15;
    /// The lowest level at which a node serves clients. Apply still knows the levels below it, because a catalog
    /// replays its log from level 1.
    pub const FLOOR: Self = Self::V14;
    /// The rules that need the latest level, as `busbar cluster status` lists them while a cluster is below it. Each
    /// has a branch that keeps the previous release's behaviour until then, and that goes when the floor rises.
    pub const RULES_OF_LATEST: &[&str] = &[
        "with a bucket, each topic that has not opted out is backed up",
        "a publish with an idempotency key follows a policy's split",
        "owned topics follow their owners' settings, and patterns skip shadows and Kafka's skip dead letters",
        "a deleted topic goes into the trash",
        "keys can expire",
    ];

    /// The highest level that this build shares with a node that supports the levels up to `number`.
    pub fn shared_with(number: u32) -> Self {
        Self::try_from(number.max(1)).unwrap_or(Self::LATEST)
    }

    /// Checks that a cluster at this level has reached `level`.
    ///
    /// # Errors
    /// [`Reason::FailedPrecondition`], with what the operator can do.
    pub fn require(self, level: Self) -> Result<(), Refusal> {
        if self >= level {
            return Ok(());
        }
        let message = format!(
            "this needs feature level {level}, and the cluster is at level {self}. The level rises when every node \
             is running and supports it: upgrade, start or remove the nodes that do not (`busbar cluster status`), \
             and raise cluster.feature_level_max where it is set, or turn off cluster.keep_feature_level"
        );
        Err(refusal(Reason::FailedPrecondition, message))
    }

    /// Refuses a new node that could not decode the catalog of a cluster at this level.
    pub(super) fn admit(self, supported: Self) -> Result<(), Refusal> {
        if supported >= self {
            return Ok(());
        }
        let message = format!(
            "the cluster is at feature level {self}, and the joining node supports only level {supported}: upgrade \
             it, or raise its cluster.feature_level_max"
        );
        Err(refusal(Reason::FailedPrecondition, message))
    }

    pub(super) fn is_first(&self) -> bool {
        *self == Self::V1
    }
}

impl From<FeatureLevel> for u32 {
    fn from(level: FeatureLevel) -> Self {
        level as Self
    }
}

impl TryFrom<u32> for FeatureLevel {
    type Error = String;

    fn try_from(number: u32) -> Result<Self, String> {
        match number {
            1 => Ok(Self::V1),
            2 => Ok(Self::V2),
            3 => Ok(Self::V3),
            4 => Ok(Self::V4),
            5 => Ok(Self::V5),
            6 => Ok(Self::V6),
            7 => Ok(Self::V7),
            8 => Ok(Self::V8),
            9 => Ok(Self::V9),
            10 => Ok(Self::V10),
            11 => Ok(Self::V11),
            12 => Ok(Self::V12),
            13 => Ok(Self::V13),
            14 => Ok(Self::V14),
            15 => Ok(Self::V15),
            _ => Err(format!(
                "the cluster is at feature level {number}, and this version supports 1 to {}: upgrade this node",
                Self::LATEST
            )),
        }
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        u32::from(*self).fmt(f)
    }
}
