//! The interface of a replicated state machine, and the results that it returns to proposers.

use busbar_machine::{catalog, group, partition};
use busbar_proto::{LogIndex, LogPosition};
use bytes::Bytes;

/// The state machine rejected a committed entry or a checkpoint, which means a bug or corruption. The group must stop.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MachineError(pub String);

/// The result of applying an entry. It is returned to the proposer.
#[derive(Clone, Debug, PartialEq)]
pub enum Applied {
    /// A blank or membership entry.
    NoChange,
    /// An entry of a group with records.
    Partition(partition::SetApplied),
    /// A catalog command.
    Catalog(catalog::Outcome),
    /// A command for consumer groups.
    Groups(group::Outcome),
}

/// A pure replicated state machine; its default is the initial state. Applying is deterministic and does no I/O.
pub trait Machine: Default + Send + Sync + 'static {
    /// Applies the entry at `at`; `head` is its summary.
    fn apply(&mut self, at: LogPosition, head: &[u8]) -> Result<Applied, MachineError>;
    /// A blank or membership entry was applied at `at`.
    fn advance(&mut self, at: LogPosition);
    /// The number of records ever stored, which is a single partition's high watermark; 0 for
    /// machines without records.
    fn mark(&self) -> u64;
    /// The whole state as bytes.
    fn encode(&self) -> Bytes;
    /// Replaces the state with an encoded one. Empty bytes are the initial state. `installed` means that the state came
    /// from a peer, and that this node does not have the entries that it covers.
    fn restore(&mut self, encoded: &[u8], installed: bool) -> Result<(), MachineError>;
    /// Drops any state that only describes the entries below `index`, which were purged.
    fn forget_below(&mut self, index: LogIndex);
    /// Whether the entry with this summary lets the replicas remove tombstones, because all have compacted their logs.
    fn is_tombstone_horizon(_head: &[u8]) -> bool {
        false
    }
}

impl Applied {
    /// Whether the entry has trimmed the group's last record.
    pub(crate) fn trims_everything(&self) -> bool {
        matches!(self, Self::Partition(applied) if applied.is_emptied)
    }

    /// Whether the entry may have moved a partition's log start, which is in the bucket if the topic has one.
    pub(crate) fn may_move_log_start(&self) -> bool {
        use partition::Applied::{RemoteChanged, Trimmed};
        let Self::Partition(applied) = self else { return false };
        applied.sections.iter().any(|section| matches!(section, Trimmed { .. } | RemoteChanged))
    }
}
