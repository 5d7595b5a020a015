//! Keeps the [`SendSlots`] of every node and the partitions' slot states in step. `SendSlots` decides the order.
//!
//! A partition without a slot keeps filling its batch.
//!
//! Invariants: a partition waits for at most one node and records that in its `slot`. After a leader change it keeps
//! waiting there, and sends to the new leader once it gets the slot. The slots are locked after a partition's queue,
//! never before.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use busbar_proto::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    partition_queue::PartitionQueue,
    send_slots::{SLOTS_MIN, SendSlots, SlotState},
};
use crate::runtime::timer::Timer;

/// A shared Raft group adds a slot for this many of its partitions. With fewer slots, entries get small. With more,
/// batches do.
const PARTITIONS_PER_SLOT: usize = 12;
const GROUP_SLOTS_MIN: usize = 8;
/// The most slots that shared groups add for one node.
const SHARED_SLOTS_MAX: usize = 512;
/// Waits that are much shorter than this move no slots between nodes.
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// A node keeps this fraction of an even share, so that one which does not respond can't stop the others.
const SHARE_DIVISOR_MAX: usize = 4;

/// Limits the partial batches in flight to each node.
#[derive(Debug)]
pub(super) struct Scheduler {
    /// A topic with few partitions can never use up the slots, so it skips them.
    enabled: AtomicBool,
    /// The slots that the topic's shared Raft groups add, over all nodes.
    shared_slots: AtomicUsize,
    /// One entry for each node that has led a partition.
    by_node: Mutex<BTreeMap<NodeId, SendSlots>>,
    /// Due when a slot times out. The core's timer would visit every partition for that.
    pub(super) timer: Timer,
}

impl Scheduler {
    pub(super) fn new(partitions: u32, now: Instant) -> Self {
        let enabled = AtomicBool::new(partitions as usize > SLOTS_MIN);
        Self { enabled, shared_slots: AtomicUsize::new(0), by_node: Mutex::default(), timer: Timer::new(now) }
    }

    /// Starts to use slots if the topic now has enough partitions.
    pub(super) fn grow(&self, partitions: u32) {
        self.enabled.fetch_or(partitions as usize > SLOTS_MIN, Ordering::AcqRel);
    }

    /// Takes the number of partitions in each of the topic's Raft groups.
    pub(super) fn set_group_sizes(&self, sizes: impl Iterator<Item = usize>) {
        let slots = sizes.filter(|size| *size > 1).map(|size| (size / PARTITIONS_PER_SLOT).max(GROUP_SLOTS_MIN));
        self.shared_slots.store(slots.sum(), Ordering::Relaxed);
    }

    fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Returns whether the partition may send a partial batch now; otherwise it waits for a slot. A flush waits too:
    /// thousands of batches at once would delay the node's heartbeats until it refuses them, and be stored no sooner.
    pub(super) fn acquire(&self, queue: &mut PartitionQueue, now: Instant) -> bool {
        let Some(node) = queue.leader else { return true };
        if !self.is_enabled() {
            return true;
        }
        if matches!(queue.slot, SlotState::Waiting(_)) {
            return false;
        }

        let mut by_node = self.by_node.lock();
        let shared_slots = share_of(node, &by_node, self.shared_slots.load(Ordering::Relaxed), now);
        let slots = by_node.entry(node).or_default();
        slots.shared_slots = shared_slots.min(SHARED_SLOTS_MAX);

        // The partition has waited, and its turn has come.
        if queue.slot == SlotState::Granted {
            queue.slot = SlotState::Idle;
            slots.occupy(queue.partition, now);
            return true;
        }

        let has_slot = slots.acquire_or_wait(queue.partition, queue.group, now);
        if !has_slot {
            queue.slot = SlotState::Waiting(node);
            self.timer.set(slots.wake_at());
        }
        has_slot
    }

    /// Frees the slot of a partition whose batch is blocked.
    pub(super) fn release(&self, node: NodeId, partition: PartitionId) {
        if let Some(slots) = self.by_node.lock().get_mut(&node) {
            slots.release(partition);
        }
    }

    /// Applies `update` to a node's slots. Returns `false`, and does nothing, if the topic uses no slots.
    pub(super) fn update(&self, node: NodeId, update: impl FnOnce(&mut SendSlots)) -> bool {
        let enabled = self.is_enabled();
        if enabled {
            update(self.by_node.lock().entry(node).or_default());
        }
        enabled
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.by_node.lock().keys().copied().collect()
    }

    /// The next waiting partition, if the node has a free slot. Otherwise sets the timer for the next slot timeout.
    pub(super) fn next_waiter(&self, node: NodeId, now: Instant) -> Option<PartitionId> {
        let mut by_node = self.by_node.lock();
        let slots = by_node.get_mut(&node)?;
        let waiter = slots.next_waiter(now);
        if waiter.is_none() {
            self.timer.set(slots.wake_at());
        }
        waiter
    }
}

/// A node's part of the `total` shared slots: the longer its partitions wait, the more. With even parts, the partitions
/// of the slowest node take most of the buffer. The others then send small batches, which that node replicates too.
fn share_of(node: NodeId, by_node: &BTreeMap<NodeId, SendSlots>, total: usize, now: Instant) -> usize {
    if total == 0 {
        return 0;
    }
    let even_share = total / by_node.len().max(1);
    let Some(node_slots) = by_node.get(&node) else { return even_share };

    // Squared, so that a small difference in waits makes up for a large one in latency.
    let weight = |slots: &SendSlots| (slots.wait(now) + SHORT_WAIT).as_millis().pow(2);
    let total_weight: u128 = by_node.values().map(weight).sum();
    let weighted_share = total as u128 * weight(node_slots) / total_weight;

    let smallest_share = even_share / SHARE_DIVISOR_MAX;
    usize::try_from(weighted_share).unwrap_or(total).max(smallest_share)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shares of 900 slots for three nodes whose partitions have waited for so many milliseconds.
    fn shares(waits_ms: [u64; 3]) -> Vec<usize> {
        let now = Instant::now() + Duration::from_secs(60);
        let mut by_node: BTreeMap<NodeId, SendSlots> = BTreeMap::new();
        for (node, wait_ms) in [1, 2, 3].map(NodeId::new).into_iter().zip(waits_ms) {
            let slots = by_node.entry(node).or_default();
            for partition in (0..100).map(PartitionId::new) {
                slots.acquire_or_wait(partition, partition, now - Duration::from_millis(wait_ms));
            }
        }
        by_node.keys().map(|node| share_of(*node, &by_node, 900, now)).collect()
    }

    #[test]
    fn slots_move_to_the_node_that_is_behind_but_never_all() {
        assert_eq!(shares([900, 900, 900]), [300, 300, 300]);
        assert_eq!(shares([900, 1900, 900]), [150, 600, 150]);
        assert_eq!(shares([0, 0, 30_000])[..2], [75, 75]);
        assert!(shares([0, 0, 5]).iter().all(|share| (280..=320).contains(share)));
    }
}
