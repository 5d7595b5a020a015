//! The tombstone of a removed replica whose group still exists on other nodes: its last log position and its vote.
//!
//! The position and the vote were promises to the other replicas. The group may return to this node, and another
//! replica may have missed everything committed meanwhile. If this node had forgotten its promises, its vote could make
//! that stale replica a second leader.
//!
//! ```text
//!   log ── Remove frame, subtype 1 ──▶ tombstone ── group returns ──▶ log + vote + tombstone ── caught up ──▶ log
//! ```
//! A tombstone takes 48 bytes in the snapshot that starts each journal file ([`crate::hard_state::Snapshot`]). It is
//! created by the frame that removes the log, so it is as durable as a vote and survives the same failures.
//!
//! Invariant: from a group's first frame on this node until its permanent removal, the node holds a vote at least as
//! new as any that was saved. It also holds a last position (of the log or the tombstone) at least as high as any that
//! was durable and not truncated.

use std::collections::BTreeMap;

use crate::frame::u64_at;
use crate::hard_state::HardState;
use crate::types::{GroupId, Position, Vote};

/// Bytes of one tombstone in a snapshot.
pub(crate) const TOMBSTONE_BYTES: usize = 48;

/// The last log position and the vote of a replica that was removed from this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaTombstone {
    /// The last entry; `None` when there was none.
    pub last: Option<Position>,
    /// The vote, with `committed` cleared: the leader must confirm its election again.
    pub vote: Option<Vote>,
}

/// All replica tombstones of a node.
pub(crate) type ReplicaTombstones = BTreeMap<GroupId, ReplicaTombstone>;

impl ReplicaTombstone {
    /// The tombstone of a log that is removed in state `gone`. `earlier` is the position of the group's previous
    /// tombstone. Returns `None` if there is neither an entry nor a vote to remember.
    pub(crate) fn of(gone: &HardState, earlier: Option<Position>) -> Option<ReplicaTombstone> {
        let vote = gone.vote.map(|vote| Vote { committed: false, ..vote });
        Some(ReplicaTombstone { last: gone.last().max(earlier), vote })
            .filter(|tombstone| *tombstone != ReplicaTombstone::default())
    }

    /// Whether a log that ends at `last` has reached the tombstone's position.
    pub(crate) fn is_reached(&self, last: Option<Position>) -> bool {
        self.last <= last
    }

    /// The hard state with which the group's next log starts.
    pub(crate) fn initial_state(&self) -> HardState {
        HardState { vote: self.vote, ..HardState::default() }
    }

    pub(crate) fn encode(&self, group: GroupId, out: &mut Vec<u8>) {
        let last = self.last.unwrap_or_default();
        let vote = self.vote.unwrap_or_default();
        let flags = u64::from(self.last.is_some()) | u64::from(self.vote.is_some()) << 1;
        let numbers = [group.0, flags, last.term, last.index, vote.term, vote.node];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    }

    /// Decodes one tombstone. The caller has checked that `b` has `TOMBSTONE_BYTES`.
    pub(crate) fn decode(b: &[u8]) -> (GroupId, ReplicaTombstone) {
        let has_flag = |bit: u64| u64_at(b, 8) & (1 << bit) != 0;
        let last = has_flag(0).then(|| Position { term: u64_at(b, 16), index: u64_at(b, 24) });
        let vote = has_flag(1).then(|| Vote { term: u64_at(b, 32), node: u64_at(b, 40), committed: false });
        (GroupId(u64_at(b, 0)), ReplicaTombstone { last, vote })
    }
}
