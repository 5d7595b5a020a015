//! The tail cache's budget: the newest entries of all groups stay in memory until the budget is used up.
//!
//! The entries themselves live in their group ([`crate::group::state::GroupState::cache`]). This module only counts
//! bytes and records the order in which entries reached the journal, which is the eviction order.
//!
//! Invariant: only entries that were written to the journal are evicted, so memory use is at most the budget plus the
//! journal's queue. A payload that is a slice of a larger buffer keeps that buffer alive; callers can avoid that by
//! passing a copy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::group::Group;

/// The byte count and eviction order of all cached entries on the node.
pub(crate) struct TailCache {
    budget: usize,
    bytes: AtomicUsize,
    order: Mutex<VecDeque<(Arc<Group>, u64)>>,
}

impl TailCache {
    pub(crate) fn new(budget: usize) -> TailCache {
        TailCache { budget, bytes: AtomicUsize::new(0), order: Mutex::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Counts entries that were added to a group's cache.
    pub(crate) fn added(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts entries that were removed from a group's cache.
    pub(crate) fn dropped(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    /// Allows the group's entries up to `last` to be evicted.
    pub(crate) fn mark_evictable(&self, group: Arc<Group>, last: u64, cost: usize) {
        if cost > 0 {
            self.order.lock().push_back((group, last));
        }
    }

    /// Evicts, oldest first, until the budget is met. Call without any group locked.
    pub(crate) fn trim(&self) {
        loop {
            let (group, last) = {
                let mut order = self.order.lock();
                // Truncated and purged entries leave stale items in `order`, so its length is bounded too.
                let order_len_max = 1024 + self.budget / 160;
                if self.bytes() <= self.budget && order.len() <= order_len_max {
                    return;
                }
                let Some(oldest) = order.pop_front() else { return };
                oldest
            };
            let freed = group.inner.lock().evict(last);
            self.dropped(freed);
        }
    }
}
