//! What nodes ask each other about queues, and the replies. A new variant needs a feature level.
//!
//! A queue's shard stores its progress, and each partition's leader keeps the unfinished records in a window.

use std::collections::BTreeSet;

use busbar_proto::{GroupName, Offset, PartitionId, TopicId, TopicName};
use bytes::Bytes;

use super::{Change, Claimed, CommitResult, Queue, QueueUpdate, Totals, Worker};
use crate::{codec::DecodeError, field, group::PartitionKey};

/// A request to the leader of a queue's shard or, from [`Self::Status`] on, of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Makes a change that needs nothing else.
    Change(Change),
    /// Keeps a worker's session alive.
    Heartbeat {
        /// The queue.
        group: GroupName,
        /// The worker's id.
        id: String,
        /// If set, the worker joins unless the queue has it like this.
        worker: Option<Worker>,
    },
    /// Makes a [`Change::Claim`], unless the partition has a leader with a later term.
    Claim {
        /// The queue.
        group: GroupName,
        /// The partition.
        key: PartitionKey,
        /// The offset to commit if there is none.
        start: Offset,
        /// The caller's term in the partition.
        term: u64,
    },
    /// Like [`Self::Claim`], for a [`Change::Resume`].
    Resume {
        /// The queue.
        group: GroupName,
        /// The partition.
        key: PartitionKey,
        /// The caller's term in the partition.
        term: u64,
    },
    /// Makes a [`Change::Update`] in one shard.
    Update {
        /// The commits.
        updates: Vec<QueueUpdate>,
        /// The deliveries to canaries that have ended since the last call, and the failed ones among them.
        outcomes: Vec<(GroupName, (u64, u64))>,
    },
    /// Asks for an isolated delivery, in which a worker gets a record alone. No other node may make such a delivery to
    /// the worker meanwhile. This is unrelated to the isolation level of transactions.
    Isolate {
        /// The queue.
        group: GroupName,
        /// The worker.
        worker: u64,
        /// The caller.
        node: u64,
        /// Tells this delivery from the caller's others.
        token: u64,
        /// How long the delivery is isolated; 0 ends the isolation.
        duration_ms: u64,
    },
    /// Reports on the workers of a queue that has a canary.
    ReportCanary {
        /// The queue.
        group: GroupName,
        /// What the caller sees.
        report: CanaryReport,
    },
    /// Asks whether a partition under key order may send the leases that it has committed.
    TakeTurn {
        /// The queue.
        group: GroupName,
        /// The caller's partition.
        key: PartitionKey,
        /// The partition with the same keys, in the queue's replay topic or in that topic's origin.
        twin: PartitionKey,
        /// Whether the caller's partition is the one in the replay topic.
        is_replay: bool,
    },
    /// Asks for the entry that a replica of the shard with this number must apply to have all that was committed before
    /// the call. Needs feature level 15.
    ReadIndex(PartitionId),
    /// Describes a queue.
    Describe(GroupName),
    /// Reports on partitions.
    Status {
        /// The queue.
        group: GroupName,
        /// The partitions, each with its committed offset.
        partitions: Vec<(PartitionKey, Offset)>,
    },
    /// Reports on a record.
    Inspect {
        /// The queue.
        group: GroupName,
        /// The partition.
        key: PartitionKey,
        /// The record.
        offset: Offset,
    },
    /// Asks which kinds of workers have lately used the callee's partitions of a topic.
    WorkerKinds {
        /// The queue.
        group: GroupName,
        /// The topic.
        topic: TopicId,
    },
    /// Stores a dead letter.
    Publish {
        /// The partition of the dead-letter topic.
        key: PartitionKey,
        /// A batch without a producer.
        batch: Bytes,
    },
}

impl Call {
    /// Encodes the call.
    pub fn encode(&self) -> Bytes {
        field::encode(self)
    }

    /// Decodes a call.
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        field::decode("a call about queues", bytes)
    }
}

/// The result of a [`Call`] or of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// There is nothing more to say.
    Done,
    /// The worker is in the queue.
    Joined {
        /// The epoch of its last join.
        epoch: i32,
        /// The topics that it reads.
        topics: BTreeSet<TopicName>,
    },
    /// The caller has the claim.
    Claimed(Claimed),
    /// The result of each commit, in order.
    Committed(Vec<CommitResult>),
    /// Whether the caller may make the isolated delivery.
    Isolated(bool),
    /// The queue.
    Described(Description),
    /// For each partition, in order; `None` if the node does not lead it.
    Status(Vec<Option<LeaderStatus>>),
    /// An encoded `RecordInspection`; `None` if the partition has no open window.
    Inspected(Option<Bytes>),
    /// The topics that stable workers read, at any node.
    StableTopics(BTreeSet<TopicId>),
    /// Whether it is the caller's turn.
    Turn(bool),
    /// The kinds of workers that have lately used a topic.
    WorkerKinds {
        /// Kafka's share consumers.
        has_kafka: bool,
        /// Any others.
        has_native: bool,
    },
    /// The index of an entry in the shard's log.
    ReadIndex(u64),
}

impl Reply {
    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        field::encode(self)
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        field::decode("a reply about queues", bytes)
    }
}

/// What one node sees of a queue's canary and stable workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CanaryReport {
    /// The version that the node takes for the canary.
    pub version: String,
    /// The numbers of the canary's workers that have an id.
    pub workers: BTreeSet<u64>,
    /// The topics that the canary reads.
    pub canary_topics: BTreeSet<TopicId>,
    /// The topics that other versions read.
    pub stable_topics: BTreeSet<TopicId>,
    /// Whether the canary has held a record for longer than its policy allows.
    pub is_stalled: bool,
}

/// A queue, as its shard and its partitions' leaders see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The queue's workers.
    pub queue: Queue,
    /// The partitions in which it has an offset.
    pub partitions: Vec<PartitionStatus>,
}

/// One partition of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStatus {
    /// The partition.
    pub key: PartitionKey,
    /// The partition's topic.
    pub topic: TopicName,
    /// Every record below this offset is done.
    pub offset: Offset,
    /// The counters.
    pub totals: Totals,
    /// The records that are not done; 0 without `leader`.
    pub unfinished: u64,
    /// `None` if its leader did not respond.
    pub leader: Option<LeaderStatus>,
}

impl PartitionStatus {
    /// The records that wait for a worker or for their key.
    pub fn waiting(&self) -> u64 {
        self.unfinished.saturating_sub(self.leader.as_ref().map_or(0, |it| it.leased + it.delayed + it.given_up))
    }
}

/// What a partition's leader knows about a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderStatus {
    /// The log start.
    pub log_start: Offset,
    /// The high watermark.
    pub end: Offset,
    /// The timestamp or later delivery time of the oldest record that is due and not done.
    pub oldest_ms: Option<i64>,
    /// Whether the leader has a window open.
    pub is_open: bool,
    /// Records that workers hold.
    pub leased: u64,
    /// Records that were read, and are not due or wait for a redelivery.
    pub delayed: u64,
    /// Records that wait for their dead letter.
    pub given_up: u64,
    /// Whether the breaker pauses deliveries.
    pub is_paused: bool,
    /// Why dead letters can't be stored.
    pub dead_letter_error: Option<String>,
}

variants!(Call {
    1 => Change(change),
    2 => Heartbeat { group, id, worker },
    3 => Claim { group, key, start, term },
    // 4 is retired.
    5 => Isolate { group, worker, node, token, duration_ms },
    6 => Describe(group),
    7 => Status { group, partitions },
    8 => Inspect { group, key, offset },
    9 => Publish { key, batch },
    10 => Resume { group, key, term },
    11 => Update { updates, outcomes },
    12 => ReportCanary { group, report },
    13 => TakeTurn { group, key, twin, is_replay },
    14 => WorkerKinds { group, topic },
    15 => ReadIndex(shard),
});
variants!(Reply {
    1 => Done,
    2 => Joined { epoch, topics },
    3 => Claimed(claimed),
    4 => Committed(results),
    5 => Isolated(is_allowed),
    6 => Described(description),
    7 => Status(partitions),
    8 => Inspected(inspection),
    9 => StableTopics(topics),
    10 => Turn(has_turn),
    11 => WorkerKinds { has_kafka, has_native },
    12 => ReadIndex(index),
});
fields!(CanaryReport { version, workers, canary_topics, stable_topics, is_stalled });
fields!(Description { queue, partitions });
fields!(PartitionStatus { key, topic, offset, totals, unfinished, leader });
fields!(LeaderStatus { log_start, end, oldest_ms, is_open, leased, delayed, given_up, is_paused, dead_letter_error });

#[cfg(test)]
mod tests {
    use busbar_proto::PartitionId;

    use super::*;

    #[test]
    fn a_request_for_the_turn_and_its_reply_keep_their_bytes() {
        let key = PartitionKey { topic: TopicId::from_bytes(*b"0123456789abcdef"), partition: PartitionId::new(3) };
        let twin = PartitionKey { topic: TopicId::from_bytes(*b"fedcba9876543210"), ..key };
        let call = Call::TakeTurn { group: "q".parse().unwrap(), key, twin, is_replay: true };

        assert_eq!(call.encode(), &b"\x0d\x01q0123456789abcdef\x03fedcba9876543210\x03\x01"[..]);
        assert_eq!(Call::decode(&call.encode()), Ok(call));
        assert_eq!(Reply::Turn(true).encode(), &b"\x0a\x01"[..]);
    }

    #[test]
    fn a_request_for_the_kinds_of_workers_and_its_reply_keep_their_bytes() {
        let call = Call::WorkerKinds { group: "q".parse().unwrap(), topic: TopicId::from_bytes(*b"0123456789abcdef") };

        assert_eq!(call.encode(), &b"\x0e\x01q0123456789abcdef"[..]);
        assert_eq!(Call::decode(&call.encode()), Ok(call));
        assert_eq!(Reply::WorkerKinds { has_kafka: true, has_native: false }.encode(), &b"\x0b\x01\x00"[..]);
    }

    #[test]
    fn a_canary_report_and_its_reply_keep_their_bytes() {
        let topics = BTreeSet::from([TopicId::from_bytes(*b"0123456789abcdef")]);
        let report = CanaryReport {
            version: "v2".into(),
            workers: [7].into(),
            canary_topics: topics.clone(),
            stable_topics: BTreeSet::new(),
            is_stalled: true,
        };
        let call = Call::ReportCanary { group: "q".parse().unwrap(), report };

        assert_eq!(call.encode(), &b"\x0c\x01q\x02v2\x01\x07\x010123456789abcdef\x00\x01"[..]);
        assert_eq!(Call::decode(&call.encode()), Ok(call));
        assert_eq!(Reply::StableTopics(topics).encode(), &b"\x09\x010123456789abcdef"[..]);
    }
}
