//! A group's members. They use one protocol at a time, which may change while the group has none.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{MemberId, TopicName};
use bytes::Bytes;

use super::kafka::KafkaGroup;

const MEMBER_BYTES: usize = 64;

/// The members of a group, in the protocol that it has used last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Membership {
    /// Busbar's own protocol. Each partition's [`Position`](super::Position) names its holder and its target.
    Native(BTreeMap<MemberId, Member>),
    /// Kafka's classic or consumer protocol.
    Kafka(KafkaGroup),
}

impl Membership {
    /// Upper bound on the encoded size.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Native(members) => members.values().map(Member::bytes).sum(),
            Self::Kafka(kafka) => kafka.bytes(),
        }
    }

    /// Whether the shard assigns this topic's partitions to a member. In the classic protocol a member assigns.
    pub(super) fn subscribes(&self, topic: &TopicName) -> bool {
        match self {
            Self::Native(members) => members.values().any(|member| member.topics.contains(topic)),
            Self::Kafka(KafkaGroup::Consumer(group)) => group.members.values().any(|member| member.subscribes(topic)),
            Self::Kafka(KafkaGroup::Classic(_)) => false,
        }
    }
}

/// A native member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Empty, or a name that is stable across restarts.
    pub name: String,
    /// The random id of the client instance.
    pub instance: Bytes,
    /// The subscribed topics.
    pub topics: BTreeSet<TopicName>,
    /// The session timeout in milliseconds.
    pub session_timeout_ms: u64,
    /// The number of times that the member has joined.
    pub joins: u64,
    /// The version that the member names, or empty.
    pub version: String,
}

impl Member {
    pub(super) fn bytes(&self) -> usize {
        let topics: usize = self.topics.iter().map(|topic| topic.as_str().len() + 2).sum();
        MEMBER_BYTES + self.name.len() + self.instance.len() + self.version.len() + topics
    }
}
