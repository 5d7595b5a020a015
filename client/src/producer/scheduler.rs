//! Keeps the [`SendSlots`] of every node and the partitions' slot states in step. `SendSlots` decides the order.
//!
//! Invariants: a partition waits for at most one node and records that in its `slot`. After a leader change it keeps
//! waiting there, and sends to the new leader once it gets the slot. The slots are locked after a partition's queue,
//! never before.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use busbar_proto::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    partition_queue::PartitionQueue,
    send_slots::{SLOTS_MIN, SendSlots, SlotState},
};
use crate::runtime::timer::Timer;

/// The further slots for each shared Raft group that a node leads, and their limit. With fewer slots, entries get small.
/// With more, batches do.
const SLOTS_PER_GROUP: usize = 8;
const SHARED_SLOTS_MAX: usize = 256;

/// Limits the partial batches in flight to each node.
#[derive(Debug)]
pub(super) struct Scheduler {
    /// A topic with few partitions can never use up the slots, so it skips them.
    enabled: AtomicBool,
    /// How many of the topic's Raft groups are shared.
    shared_groups: AtomicUsize,
    /// One entry for each node that has led a partition.
    by_node: Mutex<BTreeMap<NodeId, SendSlots>>,
}

impl Scheduler {
    pub(super) fn new(partitions: u32) -> Self {
        let enabled = AtomicBool::new(partitions as usize > SLOTS_MIN);
        Self { enabled, shared_groups: AtomicUsize::new(0), by_node: Mutex::default() }
    }

    /// Starts to use slots if the topic now has enough partitions.
    pub(super) fn grow(&self, partitions: u32) {
        self.enabled.fetch_or(partitions as usize > SLOTS_MIN, Ordering::AcqRel);
    }

    pub(super) fn set_shared_groups(&self, groups: usize) {
        self.shared_groups.store(groups, Ordering::Relaxed);
    }

    fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Returns whether the partition may send a partial batch now; otherwise it waits for a slot. A flush waits too:
    /// thousands of batches at once would delay the node's heartbeats until it refuses them, and be stored no sooner.
    pub(super) fn acquire(&self, queue: &mut PartitionQueue, timer: &Timer, now: Instant) -> bool {
        let Some(node) = queue.leader.filter(|_| self.is_enabled()) else { return true };
        if matches!(queue.slot, SlotState::Waiting(_)) {
            return false;
        }
        let mut by_node = self.by_node.lock();
        let groups = self.shared_groups.load(Ordering::Relaxed) / by_node.len().max(1);
        let slots = by_node.entry(node).or_default();
        slots.shared_slots = (groups * SLOTS_PER_GROUP).min(SHARED_SLOTS_MAX);
        if std::mem::take(&mut queue.slot) == SlotState::Granted {
            slots.occupy(queue.partition, now);
        } else if !slots.acquire_or_wait(queue.partition, now) {
            queue.slot = SlotState::Waiting(node);
            timer.set(slots.wake_at());
        }
        queue.slot == SlotState::Idle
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
    pub(super) fn next_waiter(&self, node: NodeId, timer: &Timer, now: Instant) -> Option<PartitionId> {
        let mut by_node = self.by_node.lock();
        let slots = by_node.get_mut(&node)?;
        let next = slots.next_waiter(now);
        timer.set(slots.wake_at().filter(|_| next.is_none()));
        next
    }
}
