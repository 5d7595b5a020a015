//! The limits and rules that depend on the feature level. Apply checks them, so they rise by a command in the shard's
//! own log, and the entries before it keep their results.

use busbar_proto::limits;

use crate::capacity::with_reserve;

/// The limits in force in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLimits {
    /// Groups, without the reserve.
    pub groups: usize,
    /// Whether groups and transactional ids follow the rules of [`crate::capacity`].
    pub has_reserves: bool,
    /// Whether the shard follows the rules of feature level 14: Kafka's groups start added partitions at offset 0.
    pub has_level_14: bool,
    /// Whether the shard follows the rules of feature level 15: it hides the offsets in a deleted topic.
    pub has_level_15: bool,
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
        groups: limits::GROUPS_PER_SHARD_MAX,
        has_reserves: false,
        has_level_14: false,
        has_level_15: false,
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
        ..Self::INITIAL
    };

    /// After [`Command::AddReserves`](super::Command::AddReserves).
    pub const WITH_RESERVES: Self =
        Self { groups: 50_000, has_reserves: true, bytes: with_reserve(Self::RAISED.bytes), ..Self::RAISED };

    /// After [`Command::RaiseToLevel14`](super::Command::RaiseToLevel14).
    pub const LEVEL_14: Self = Self { has_level_14: true, ..Self::WITH_RESERVES };

    /// After [`Command::RaiseToLevel15`](super::Command::RaiseToLevel15).
    pub const LEVEL_15: Self = Self { has_level_15: true, ..Self::LEVEL_14 };

    pub(super) fn groups_with_reserve(self) -> usize {
        if self.has_reserves { with_reserve(self.groups) } else { self.groups }
    }
}

// One entry may name all members, and one message describes them.
const _: () = assert!(ShardLimits::RAISED.membership_bytes <= limits::ENTRY_BYTES_MAX);
