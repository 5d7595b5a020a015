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
/// The limit for a shared group's small entries while the journal has a backlog, unless the node is busy.
const ENTRIES_BESIDE_BACKLOG: usize = 4;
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
    ///
    /// Beside a backlog, an entry takes many times as long, and a publish should not also wait for the one before.
    pub(crate) fn has_shared_capacity(&self, in_flight: usize, last_bytes: usize, is_beside_backlog: bool) -> bool {
        if last_bytes >= LARGE_ENTRY_BYTES {
            return self.has_capacity(in_flight);
        }
        in_flight == 0 || (is_beside_backlog && in_flight < ENTRIES_BESIDE_BACKLOG && self.count() < BUSY)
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
    fn a_shared_group_pipelines_small_entries_only_beside_a_backlog() {
        let inflight = InflightLimiter::default();
        let depth = |bytes: usize, is_beside_backlog: bool| {
            (0..100).take_while(|in_flight| inflight.has_shared_capacity(*in_flight, bytes, is_beside_backlog)).count()
        };
        assert_eq!(depth(100, false), 1);
        assert_eq!(depth(100, true), ENTRIES_BESIDE_BACKLOG);
        assert_eq!(depth(LARGE_ENTRY_BYTES, false), ENTRIES);
        let _others: Vec<_> = (0..BUSY).map(|_| inflight.acquire()).collect();
        assert_eq!(depth(100, true), 1, "the node is busy");
    }

    #[test]
    fn a_busy_node_allows_fewer_entries_in_flight() {
        let inflight = InflightLimiter::default();
        assert!(inflight.has_capacity(ENTRIES - 1));
        assert!(!inflight.has_capacity(ENTRIES));
        let mut others: Vec<_> = (0..BUSY).map(|_| inflight.acquire()).collect();
        assert!(inflight.has_capacity(ENTRIES_BUSY - 1));
        assert!(!inflight.has_capacity(ENTRIES_BUSY));
        others.pop();
        assert!(inflight.has_capacity(ENTRIES_BUSY));
    }
}
