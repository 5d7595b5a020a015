//! The partitions that wait for one node's send slots, in the order in which they get one.
//!
//! Several partitions can share one Raft group.
//!
//! Batches that reach a Raft group together share a log entry, which costs the brokers far more than a batch. So the
//! groups take turns, and a turn serves all partitions of the group that were waiting when it began.
//!
//! Invariant: a partition waits for at most one turn of each other group, and the rest of the current turn.

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::PartitionId;
use tokio::time::Instant;

/// A queue of partitions. A group is identified by its first partition.
#[derive(Debug, Default)]
pub(super) struct SlotWaiters {
    /// The rest of the current turn.
    current: VecDeque<PartitionId>,
    /// The keys of `by_group`, the one with the oldest waiter first, and since when that one waits.
    turns: VecDeque<(PartitionId, Instant)>,
    by_group: BTreeMap<PartitionId, VecDeque<PartitionId>>,
}

impl SlotWaiters {
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_empty() && self.turns.is_empty()
    }

    /// Since when the group with the next turn has waited.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.turns.front().map(|(_, since)| *since)
    }

    /// Adds a partition to its group's next turn.
    pub(super) fn push(&mut self, partition: PartitionId, group: PartitionId, now: Instant) {
        let waiters = self.by_group.entry(group).or_default();
        if waiters.is_empty() {
            self.turns.push_back((group, now));
        }
        waiters.push_back(partition);
    }

    pub(super) fn pop(&mut self) -> Option<PartitionId> {
        if self.current.is_empty() {
            let (group, _since) = self.turns.pop_front()?;
            self.current = self.by_group.remove(&group)?;
        }
        self.current.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_take_turns_and_a_busy_one_does_not_extend_its_turn() {
        let mut waiters = SlotWaiters::default();
        for partition in [4, 0, 2, 1, 3] {
            waiters.push(PartitionId::new(partition), PartitionId::new(partition % 3), Instant::now());
        }
        assert_eq!(waiters.pop(), Some(PartitionId::new(4)));
        waiters.push(PartitionId::new(4), PartitionId::new(1), Instant::now());
        let order: Vec<_> = std::iter::from_fn(|| waiters.pop()).map(PartitionId::get).collect();
        assert_eq!(order, [1, 0, 3, 2, 4]);
        assert!(waiters.is_empty());
    }
}
