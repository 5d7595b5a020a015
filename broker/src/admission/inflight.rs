//! Limits a partition's entries in flight, depending on the load of the whole node. A Raft entry costs the same work on
//! three nodes whether it holds one batch or twenty. On a lightly loaded node each publish is proposed at once. When
//! many partitions have entries in flight, publishes are combined into fewer, larger entries.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The most entries in flight per partition. Further publishes accumulate for the next entry.
const ENTRIES: usize = 8;
/// The same limit on a busy node: one entry being written and one behind it.
const ENTRIES_BUSY: usize = 2;
/// The number of entries in flight at which a node counts as busy.
const BUSY: usize = 64;
/// From this size on, waiting for the entry before costs more throughput than the Raft work of another entry.
const LARGE_ENTRY_BYTES: usize = 32 << 10;

/// Counts the entries in flight on a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct InflightLimiter(Arc<AtomicUsize>);

/// Counts one entry as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InflightPermit(InflightLimiter);

impl InflightLimiter {
    /// Whether a partition with `in_flight` entries may propose another.
    pub(crate) fn has_capacity(&self, in_flight: usize) -> bool {
        // The count is only a hint: a stale value does not affect correctness.
        let is_busy = self.0.load(Ordering::Relaxed) >= BUSY;
        in_flight < if is_busy { ENTRIES_BUSY } else { ENTRIES }
    }

    /// The same for a shared group, whose newest entry in flight has `last_bytes`. Its many partitions would keep any
    /// pipeline full of small entries, so it is deep only for large ones.
    pub(crate) fn has_shared_capacity(&self, in_flight: usize, last_bytes: usize) -> bool {
        in_flight == 0 || (last_bytes >= LARGE_ENTRY_BYTES && self.has_capacity(in_flight))
    }

    /// The entries in flight on the node.
    pub(crate) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn acquire(&self) -> InflightPermit {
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
    fn a_busy_node_allows_fewer_entries_in_flight() {
        let inflight = InflightLimiter::default();
        assert!(inflight.has_capacity(ENTRIES - 1) && !inflight.has_capacity(ENTRIES));
        let mut others: Vec<_> = (0..BUSY).map(|_| inflight.acquire()).collect();
        assert!(inflight.has_capacity(ENTRIES_BUSY - 1) && !inflight.has_capacity(ENTRIES_BUSY));
        others.pop();
        assert!(inflight.has_capacity(ENTRIES_BUSY));
    }
}
