//! Limits a partition's entries in flight, depending on the load of the whole node. A Raft entry costs the same work on
//! three nodes whether it holds one batch or twenty. On a lightly loaded node each publish is proposed at once. When
//! many partitions have entries in flight, publishes are combined into fewer, larger entries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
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
/// A node that proposes more than one entry in this time pipelines no small entries, which bounds their cost in CPU.
const LIGHT_ENTRY_INTERVAL: Duration = Duration::from_millis(2);
/// A group is under steady load once this many entries have committed without the group becoming idle.
const STEADY_ENTRIES: u32 = 8;
/// Replaces [`LIGHT_ENTRY_INTERVAL`] under steady load, where waiting combines many publishes into one entry. Between
/// zones, pipelining would then cost 40 % more CPU for 15 % less latency.
const STEADY_ENTRY_INTERVAL: Duration = Duration::from_millis(10);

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

    /// Like [`Self::has_capacity`], for a Raft group that several partitions share, and whose newest entry in flight
    /// has `last_bytes`. Many partitions would keep any pipeline full of small entries, so only large entries are
    /// pipelined.
    ///
    /// While the journal has a backlog, an entry takes many times as long, and a publish should not also wait for the
    /// one before.
    pub(crate) fn has_shared_capacity(&self, in_flight: usize, last_bytes: usize, is_beside_backlog: bool) -> bool {
        if last_bytes >= LARGE_ENTRY_BYTES {
            return self.has_capacity(in_flight);
        }
        in_flight == 0 || (is_beside_backlog && in_flight < ENTRIES_BESIDE_BACKLOG && self.count() < BUSY)
    }

    /// How long after its newest entry a shared group without capacity may propose anyway, if its entries take
    /// `round_trip` without queueing. Entries are spread over the round trip, so that a burst can't fill the pipeline.
    ///
    /// A shared group normally has one small entry in flight, so a publish may wait a whole round trip before it is
    /// even proposed. A lightly loaded node can afford more entries to save that wait. With `None`, the group waits
    /// until an entry completes.
    pub(crate) fn pipelining_interval(
        &self,
        in_flight: usize,
        round_trip: Duration,
        entries_since_idle: u32,
    ) -> Option<Duration> {
        let entry_interval =
            if entries_since_idle < STEADY_ENTRIES { LIGHT_ENTRY_INTERVAL } else { STEADY_ENTRY_INTERVAL };

        // By Little's law, the entries in flight are their rate times the latency.
        let on_node = self.count();
        let is_light = on_node < BUSY && entry_interval * (on_node as u32) < round_trip;

        (is_light && in_flight < ENTRIES).then(|| round_trip / ENTRIES as u32)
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
    fn a_shared_group_proposes_small_entries_at_once_only_beside_a_backlog() {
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
    fn only_a_node_with_a_low_rate_of_entries_spreads_them_over_the_round_trip() {
        let inflight = InflightLimiter::default();
        let interval = |in_flight, ms| inflight.pipelining_interval(in_flight, Duration::from_millis(ms), 0);
        let mut others: Vec<_> = (0..3).map(|_| inflight.acquire()).collect();
        assert_eq!(interval(1, 80), Some(Duration::from_millis(10)));
        assert_eq!(interval(ENTRIES, 80), None, "the pipeline is full");
        assert_eq!(interval(1, 5), None, "600 entries a second");

        others.resize_with(BUSY, || inflight.acquire());
        assert_eq!(interval(1, 1000), None, "the node is busy");
    }

    #[test]
    fn steady_load_is_pipelined_between_regions_but_not_between_zones() {
        let inflight = InflightLimiter::default();
        let _entry = inflight.acquire();
        let pipelines = |ms, entries| inflight.pipelining_interval(1, Duration::from_millis(ms), entries).is_some();

        assert!(pipelines(7, 1));
        assert!(!pipelines(7, STEADY_ENTRIES));
        assert!(pipelines(60, STEADY_ENTRIES));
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
