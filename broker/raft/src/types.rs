//! openraft's type configuration, and the types that the files of this module share.

use std::{fmt, sync::Arc};

use busbar_proto::GroupId;
use bytes::Bytes;
use openraft::{Config, SnapshotPolicy, alias, impls::EmptyNode};

use super::machine::Applied;

/// A group could not be started or changed.
#[derive(Debug, thiserror::Error)]
#[error("raft group {group}: {message}")]
pub struct GroupError {
    pub group: GroupId,
    /// The cause.
    pub message: String,
}

/// The payload of a normal Raft entry, as it is proposed.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The offset after the entry's last record, which is the log's search key. It never decreases within a group,
    /// except in entries that will be rejected. The log store takes the maximum.
    pub mark: u64,
    /// Largest record time stamp, milliseconds since the Unix epoch; [`Self::NO_TIME`] without records.
    pub time_ms: i64,
    /// The length of the summary at the start of `payload`. The state machine sees only the summary.
    pub head_len: u32,
    /// Summary, then body.
    pub payload: Bytes,
}

impl Proposal {
    /// The time of an entry without records. With any other value, a search by time could stop at this entry, and
    /// retention would keep the neighboring records beyond their own age.
    pub const NO_TIME: i64 = 0;
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal(mark {}, {} + {} bytes)", self.mark, self.head_len, self.payload.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    /// openraft's types as Busbar uses them. Leader ids are the standard kind, with at most one leader per term. So the
    /// term alone identifies the leader, and is written into batches as the leader epoch.
    pub TypeConfig:
        D = Proposal,
        R = Applied,
        Node = EmptyNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        Membership = super::adapter::members::Members,
        Responder<T> = openraft::impls::OneshotResponder<Self, T>,
        AsyncRuntime = super::adapter::runtime::Runtime,
);

pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type RaftVote = alias::VoteOf<TypeConfig>;
pub(crate) type RaftEntry = alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Bytes>;

/// The heartbeat and election timers of a group, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The interval between the heartbeats of an idle leader.
    pub heartbeat_ms: u64,
    /// The shortest time without a leader before a follower campaigns.
    pub election_min_ms: u64,
    /// The longest such time. It is also the length of the leader's lease.
    pub election_max_ms: u64,
}

/// A group's own timers are this many times slower than the node's failure detector, which normally detects a failed
/// leader first. See [`super::failover::election`].
const GROUP_TIMER_FACTOR: u64 = 8;

impl RaftTiming {
    /// The timing of the groups on a node whose failure detector has this timing.
    #[must_use]
    pub fn of_groups(self) -> Self {
        Self {
            heartbeat_ms: self.heartbeat_ms * GROUP_TIMER_FACTOR,
            election_min_ms: self.election_min_ms * GROUP_TIMER_FACTOR,
            election_max_ms: self.election_max_ms * GROUP_TIMER_FACTOR,
        }
    }

    /// openraft's configuration for a group whose Raft log is the message log. The application decides when to
    /// checkpoint, and everything up to the checkpoint may be purged.
    ///
    /// `may_campaign` says whether the replica may campaign from the start.
    pub(crate) fn to_config(self, name: String, may_campaign: bool) -> Result<Arc<Config>, openraft::ConfigError> {
        let config = Config {
            cluster_name: name,
            heartbeat_interval: self.heartbeat_ms,
            // A follower that recently responded to an append needs no heartbeat. This is less than the interval, so
            // that one heartbeat does not suppress the next.
            heartbeat_min_interval: Some(self.heartbeat_ms * 3 / 4),
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 0,
            purge_batch_size: 1,
            max_payload_entries: 256,
            install_snapshot_timeout: 10_000,
            enable_pre_vote: Some(true),
            enable_elect: may_campaign,
            // A follower loses acknowledged entries in a rollback, or in a power loss if it acknowledges from memory.
            allow_log_reversion: Some(true),
            // A restarted leader must not resume its term before its applied state is rebuilt.
            enable_leader_restore: Some(false),
            // This option would suppress the first heartbeats of a leader that wakes. See `HeartbeatSuppression`
            // instead.
            quorum_loss_probe_interval: None,
            ..Config::default()
        };
        config.validate().map(Arc::new)
    }
}
