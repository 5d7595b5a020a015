//! The partition of a key while the topic grows. Pure.
//!
//! ```text
//!  settled at 2 --begin(4)--> switching: a key that moves waits for its old partition --all released--> settled at 4
//! ```
//! Invariant: a key gets its new partition only when the records that its old partition held at the start of the switch
//! have an outcome. So a producer stores a key's records in order, also across partitions.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
};

use busbar_proto::{PartitionId, partition_of_key};
use parking_lot::Mutex;

#[derive(Debug)]
pub(super) struct KeyRouting {
    /// The partition count that keys are hashed with.
    count: AtomicU32,
    /// Set before `count` changes, so that records take the lock only during a switch.
    is_switching: AtomicBool,
    switch: Mutex<Switch>,
}

#[derive(Debug)]
struct Switch {
    from: u32,
    /// The partitions that may hold unfinished records from before the switch.
    draining: BTreeSet<PartitionId>,
}

impl KeyRouting {
    pub(super) fn new(count: u32) -> Self {
        let switch = Mutex::new(Switch { from: count, draining: BTreeSet::new() });
        Self { count: AtomicU32::new(count), is_switching: AtomicBool::new(false), switch }
    }

    pub(super) fn count(&self) -> u32 {
        self.count.load(Ordering::Acquire)
    }

    /// The key's partition among `count`, or `None` while it must wait. The result holds only if [`Self::count`] is
    /// still `count` under the lock of that partition's queue.
    pub(super) fn route(&self, key: &[u8], count: u32) -> Option<PartitionId> {
        let partition = partition_of_key(key, count);
        if !self.is_switching.load(Ordering::Acquire) {
            return Some(partition);
        }
        let switch = self.switch.lock();
        let before = partition_of_key(key, switch.from);
        (before == partition || !switch.draining.contains(&before)).then_some(partition)
    }

    /// Starts a switch to a higher count. The previous switch must be complete.
    pub(super) fn begin(&self, count: u32) {
        let mut switch = self.switch.lock();
        assert!(switch.draining.is_empty(), "one switch at a time");
        switch.from = self.count();
        switch.draining = (0..switch.from).map(PartitionId::new).collect();
        self.is_switching.store(true, Ordering::Release);
        self.count.store(count, Ordering::Release);
    }

    /// Lets the keys of a partition move, because its records from before the switch have an outcome.
    pub(super) fn release(&self, partition: PartitionId) {
        let mut switch = self.switch.lock();
        switch.draining.remove(&partition);
        self.is_switching.store(!switch.draining.is_empty(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_leave_a_draining_partition_wait() {
        let routing = KeyRouting::new(2);
        routing.begin(3);
        for released in 0..=2 {
            for key in (0..100_u8).map(|key| [key]) {
                let before = partition_of_key(&key, 2);
                let after = partition_of_key(&key, 3);
                let may_go = before == after || before.get() < released;
                assert_eq!(routing.route(&key, routing.count()), may_go.then_some(after));
            }
            routing.release(PartitionId::new(released));
        }
    }
}
