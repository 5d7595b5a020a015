//! How many entries of a partition may be under way, by how much is under way on the whole node. A raft entry costs the same
//! work on three nodes whether it holds one batch or twenty. While the node has little to do each publish goes at once; once
//! many partitions have entries under way, what many producers send to one of them gathers into fewer and larger ones.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Entries of one partition under way beyond which its publishes gather.
const ENTRIES: usize = 8;
/// The same on a busy node: one on its way to the disks, one behind it.
const ENTRIES_BUSY: usize = 2;
/// Entries under way on a node that is busy.
const BUSY: usize = 64;

/// The entries under way on a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct InflightLimiter(Arc<AtomicUsize>);

/// An entry under way, until dropped.
#[derive(Debug)]
pub(crate) struct InflightPermit(InflightLimiter);

impl InflightLimiter {
    /// Whether a partition with so many entries under way may have another.
    pub(crate) fn has_room(&self, under_way: usize) -> bool {
        // Counts are a hint: nothing is done by them that would be wrong a moment later.
        let is_busy = self.0.load(Ordering::Relaxed) >= BUSY;
        under_way < if is_busy { ENTRIES_BUSY } else { ENTRIES }
    }

    pub(crate) fn enter(&self) -> InflightPermit {
        self.0.fetch_add(1, Ordering::Relaxed);
        InflightPermit(self.clone())
    }
}

impl Drop for InflightPermit {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_busy_node_partitions_have_fewer_entries_under_way() {
        let inflight = InflightLimiter::default();
        assert!(inflight.has_room(ENTRIES - 1) && !inflight.has_room(ENTRIES));
        let mut others: Vec<_> = (0..BUSY).map(|_| inflight.enter()).collect();
        assert!(inflight.has_room(ENTRIES_BUSY - 1) && !inflight.has_room(ENTRIES_BUSY));
        others.pop();
        assert!(inflight.has_room(ENTRIES_BUSY));
    }
}
