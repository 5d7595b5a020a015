//! The limits that depend on the feature level. Apply checks them, so they rise by a command in the shard's own log,
//! and the entries before it keep their results.

use busbar_proto::limits;

/// The limits in force in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLimits {
    /// Members of a group.
    pub members: usize,
    /// Bytes of a group's members, with their assignments if they are Kafka clients.
    pub membership_bytes: usize,
    /// Bytes of the shard's whole state.
    pub bytes: usize,
    /// Up to this many members, each join and departure computes new targets. A larger group leaves that to
    /// [`Command::Assign`](super::Command::Assign), which serves many changes at once.
    pub members_assigned_at_once: usize,
}

impl ShardLimits {
    /// Below feature level 5. Only the shard's size bounds the bytes of native members then.
    pub const INITIAL: Self = Self {
        members: limits::GROUP_MEMBERS_MAX,
        membership_bytes: 6 << 20,
        bytes: limits::SHARD_BYTES_MAX,
        members_assigned_at_once: usize::MAX,
    };

    /// After [`Command::RaiseLimits`](super::Command::RaiseLimits).
    pub const RAISED: Self = Self {
        members: limits::LARGE_GROUP_MEMBERS_MAX,
        membership_bytes: 12 << 20,
        bytes: limits::LARGE_SHARD_BYTES_MAX,
        members_assigned_at_once: 32,
    };
}

// One entry may name all members, and one message describes them.
const _: () = assert!(ShardLimits::RAISED.membership_bytes <= limits::ENTRY_BYTES_MAX);
