//! The result of a [`RecordQuery`](super::RecordQuery).

use std::{fmt, time::Duration};

use busbar_proto::{ops, policy::PolicyRef};

/// What has become of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordReport {
    /// Whether the partition has the record.
    pub presence: RecordPresence,
    /// The offsets that the partition holds; `None` if its leader did not respond.
    pub offsets: Option<std::ops::Range<u64>>,
    /// For a record that is held back, the partition's oldest open transaction.
    pub held_by: Option<ops::OpenTransaction>,
    /// The record's state in each group that reads the topic and that the caller may see, sorted by name. Empty unless
    /// the offset [is for groups](RecordPresence::is_for_groups).
    pub groups: Vec<GroupDelivery>,
    /// What could not be found out, as sentences.
    pub unknown: Vec<String>,
}

/// Whether a partition has a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordPresence {
    /// The offset is within the log.
    Stored,
    /// The offset is beyond the end of the log.
    NoSuchOffset,
    /// The offset is before the start of the log.
    RemovedByRetention,
    /// The offset is within the log, and compaction or an erasure has removed its record.
    RemovedByCompaction,
    /// The partition's leader did not respond.
    Unknown,
    /// The record's transaction was aborted.
    Aborted,
    /// The offset holds a transaction's outcome, not a record.
    Marker,
    /// The offset is in or behind an open transaction.
    HeldBack,
}

impl RecordPresence {
    /// Whether the offset may have, or have had, a record for consumer groups.
    pub fn is_for_groups(self) -> bool {
        !matches!(self, Self::NoSuchOffset | Self::Aborted | Self::Marker)
    }

    /// The name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::NoSuchOffset => "no_such_offset",
            Self::RemovedByRetention => "removed_by_retention",
            Self::RemovedByCompaction => "removed_by_compaction",
            Self::Aborted => "aborted",
            Self::Marker => "marker",
            Self::HeldBack => "held_back",
            Self::Unknown => "unknown",
        }
    }
}

/// A record's state in one consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDelivery {
    /// The group.
    pub group: String,
    /// Whether the group is a queue. A queue's partitions have no owners, so the partition's leader answers.
    pub is_queue: bool,
    /// The state.
    pub state: DeliveryState,
    /// The cause of the state, as a sentence.
    pub detail: String,
    /// Whether the partition's owner answered. Otherwise this is the state of the last commit, which has no reasons and
    /// does not show what is in flight.
    pub is_live: bool,
    /// The member that owns the partition.
    pub owner: Option<RecordOwner>,
    /// The offset of the group's last commit in the partition: the next one to read. Only for a Kafka group.
    pub committed_offset: Option<u64>,
    /// When a commit last changed that offset, in milliseconds since the Unix epoch.
    pub committed_at_ms: Option<i64>,
    /// The deliveries that count towards the limit, including one in flight. A group forgets them once the record is
    /// acknowledged.
    pub attempts: Option<u32>,
    /// Failed deliveries that did not count, such as those under an open breaker.
    pub uncounted_attempts: u32,
    /// The owner's limit on deliveries, if it answered and has one.
    pub max_deliveries: Option<u32>,
    /// Why the last delivery failed.
    pub last_reason: Option<String>,
    /// The time until the lease, the backoff or the delay ends.
    pub wait: Option<Duration>,
    /// The policy that holds the record back, or that set the limit on its deliveries.
    pub policy: Option<PolicyRef>,
    /// The record's newest dead letter from this group. If that was replayed to the group, the other fields describe
    /// the replay.
    pub dead_letter: Option<DeadLetterLocation>,
    /// The offset of that replay in the group's replay topic, whose partition has the record's number.
    pub replay_offset: Option<u64>,
    /// What could not be found out, as sentences.
    pub unknown: Vec<String>,
}

/// The states of a record in a consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliveryState {
    /// The record waits for a delivery or a redelivery, or for its dead letter to be stored.
    Waiting,
    /// The record's delivery time has not come, or an injected fault holds it back.
    Delayed,
    /// The application holds the record.
    InFlight,
    /// The group has finished the record, and no dead letter was found.
    Done,
    /// The group gave the record up, and stored a dead letter.
    DeadLetter,
    /// The record was removed from the log before the group finished it.
    Removed,
    /// The available information does not tell.
    #[default]
    Unknown,
}

impl DeliveryState {
    /// The name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Delayed => "delayed",
            Self::InFlight => "in_flight",
            Self::Done => "done",
            Self::DeadLetter => "dead_letter",
            Self::Removed => "removed",
            Self::Unknown => "unknown",
        }
    }
}

/// The member of a group that owns a record's partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordOwner {
    /// The member's id, as `busbar group describe` shows it.
    pub member_id: u64,
    /// The member's static name.
    pub member_name: Option<String>,
    /// A Kafka member's `client.id` and host, as in `billing at 10.0.0.7`.
    pub client: Option<String>,
}

impl fmt::Display for RecordOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {}", self.member_id)?;
        self.member_name.iter().try_for_each(|name| write!(f, " ({name})"))?;
        self.client.iter().try_for_each(|client| write!(f, ", Kafka client {client}"))
    }
}

/// Where a dead letter is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterLocation {
    /// The dead-letter topic.
    pub topic: String,
    /// The partition of the dead-letter topic.
    pub partition: u32,
    /// The dead letter's offset in that partition.
    pub offset: u64,
    /// Whether the dead letter was replayed.
    pub replayed: bool,
    /// Whether the dead letter was discarded.
    pub discarded: bool,
}

impl fmt::Display for DeadLetterLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.topic, self.partition, self.offset)
    }
}
