//! What is left of a group that has left this node and lives on elsewhere: the last entry that its log had here, and its vote.
//!
//! Both were promises to the others. The group may come back, and one of them may have missed all that was agreed on meanwhile:
//! with the vote of a replica that has forgotten, it would lead beside the leader that there is.
//!
//! ```text
//!   log ── Remove frame, flavour 1 ──▶ pledge ── begun anew ──▶ log with that vote, and the pledge ── as long again ──▶ log
//! ```
//! A pledge is part of the state that each journal file begins with ([`crate::hard::Snapshot`]), and follows from the same frames: so
//! it comes with the very frame that removes the log, is as durable as a vote, and survives what a vote survives. It takes 48 bytes.
//!
//! Invariant: from the first frame of a group on this node until its removal for good, the node's state holds a vote at least as
//! new as any that was saved, and an end (of the log, or the pledge's) at least as far as any that was durable and not cut.

use std::collections::BTreeMap;

use crate::frame::u64_at;
use crate::hard_state::HardState;
use crate::types::{GroupId, Position, Vote};

/// Bytes of one in a snapshot.
pub(crate) const TOMBSTONE_BYTES: usize = 48;

/// See the module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaTombstone {
    /// The last entry; `None` when there was none.
    pub last: Option<Position>,
    /// The vote. Whoever was elected with it has to say so again.
    pub vote: Option<Vote>,
}

/// Those of a node.
pub(crate) type ReplicaTombstones = BTreeMap<GroupId, ReplicaTombstone>;

impl ReplicaTombstone {
    /// Of a log that is removed in this state, and has stood for `more` itself. `None` when there is nothing to stand for.
    pub(crate) fn of(gone: &HardState, earlier: Option<Position>) -> Option<ReplicaTombstone> {
        let vote = gone.vote.map(|vote| Vote { committed: false, ..vote });
        Some(ReplicaTombstone { last: gone.last().max(earlier), vote })
            .filter(|tombstone| *tombstone != ReplicaTombstone::default())
    }

    /// Whether a log that ends with `last` has all of it.
    pub(crate) fn is_reached(&self, last: Option<Position>) -> bool {
        self.last <= last
    }

    /// How the group's next log begins.
    pub(crate) fn initial_state(&self) -> HardState {
        HardState { vote: self.vote, ..HardState::default() }
    }

    pub(crate) fn encode(&self, group: GroupId, out: &mut Vec<u8>) {
        let (last, vote) = (self.last.unwrap_or_default(), self.vote.unwrap_or_default());
        let flags = u64::from(self.last.is_some()) | u64::from(self.vote.is_some()) << 1;
        let numbers = [group.0, flags, last.term, last.index, vote.term, vote.node];
        numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    }

    /// The caller made sure that the bytes are there.
    pub(crate) fn decode(b: &[u8]) -> (GroupId, ReplicaTombstone) {
        let on = |bit: u64| u64_at(b, 8) & (1 << bit) != 0;
        let last = on(0).then(|| Position { term: u64_at(b, 16), index: u64_at(b, 24) });
        let vote = on(1).then(|| Vote { term: u64_at(b, 32), node: u64_at(b, 40), committed: false });
        (GroupId(u64_at(b, 0)), ReplicaTombstone { last, vote })
    }
}
