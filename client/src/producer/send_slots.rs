//! Limits the partial batches in flight to one node. Pure: the caller supplies the time. A *send slot* is the
//! permission to have one batch that is not full in flight to the node.
//!
//! A batch costs three Raft cores the same whatever its size, and it can grow only in the producer. With a batch in
//! flight for each of a thousand partitions, most of the buffer would sit in the brokers' queues as small batches. So
//! only enough batches are in flight to keep the node busy. The other partitions wait for a slot and keep batching.
//!
//! ```text
//!   acquire ──▶ [ waiters, by Raft group ] ── next_waiter ──▶ [ slots ] ──▶ response or timeout
//! ```
//! The number of slots depends on the network path. As in TCP Vegas (Brakmo and Peterson, 1995), the lowest latency
//! stands for a path without a queue. Slots are added while responses are about that fast, and removed when they show
//! queueing.
//!
//! Partitions that share a Raft group also share its entries, so a small batch is cheap there if others travel with
//! it. Each such group adds slots.
//!
//! A waiting partition looks healthy and may use any amount of buffer. So a slot that times out is replaced by two:
//! thousands of waiters get a slot, and are found to be stuck, within seconds.
//!
//! Invariants: waiters go before new requests. Slots time out, so every waiter gets one whatever happens to earlier
//! batches, provided that [`SendSlots::next_waiter`] is called after each response and at [`SendSlots::wake_at`].

use std::{collections::VecDeque, time::Duration};

use busbar_proto::{NodeId, PartitionId};
use tokio::time::Instant;

use super::slot_waiters::SlotWaiters;

/// The minimum number of slots. A topic with at most this many partitions uses no slots.
pub(super) const SLOTS_MIN: usize = 32;
/// A response within this multiple of the lowest latency was not queued.
const QUEUEING_FACTOR: u32 = 2;
/// A batch that takes this multiple of the recent peak latency is waiting for a lost replica, not for the node, and
/// loses its slot. A fixed timeout would send more batches to a node that is slower than the timeout.
const TIMEOUT_FACTOR: u32 = 4;
const TIMEOUT_MIN: Duration = Duration::from_millis(250);
const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// Each faster response lowers the peak latency by this fraction, so one round does not quite erase it.
const DECAY_DIVISOR: u32 = SLOTS_MIN as u32;

/// A partition's state with respect to send slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// Not waiting for a slot.
    #[default]
    Idle,
    /// Waiting for a slot of this node.
    Waiting(NodeId),
    /// Granted a slot. This state lasts only while the partition's lock is held.
    Granted,
}

/// The send slots of one node and the partitions that wait for them.
#[derive(Debug, Default)]
pub(super) struct SendSlots {
    /// The partitions that hold a slot, and since when; oldest first.
    in_flight: VecDeque<(PartitionId, Instant)>,
    waiters: SlotWaiters,
    /// Slots beyond [`SLOTS_MIN`] because the partitions share Raft groups.
    pub(super) shared_slots: usize,
    /// Further slots, in halves. A round of fast responses doubles the slots; a slow round halves them.
    extra_half_slots: usize,
    min_latency: Option<Duration>,
    /// The recent peak latency, which decays.
    peak_latency: Duration,
    /// Slots that have timed out since a late response last showed that the node is only slow.
    timed_out: usize,
}

impl SendSlots {
    /// Takes a slot if one is free and has no waiters; otherwise queues the partition, which must not be queued yet.
    /// `group` is the first partition of its Raft group.
    pub(super) fn acquire_or_wait(&mut self, partition: PartitionId, group: PartitionId, now: Instant) -> bool {
        let is_free = self.waiters.is_empty() && self.has_free_slot(now);
        if is_free {
            self.occupy(partition, now);
        } else {
            self.waiters.push(partition, group, now);
        }
        is_free
    }

    /// Dequeues the first waiter if a slot is free. If the waiter still has a batch to send, it calls [`Self::occupy`].
    pub(super) fn next_waiter(&mut self, now: Instant) -> Option<PartitionId> {
        if self.has_free_slot(now) { self.waiters.pop() } else { None }
    }

    /// How long the Raft group with the next turn has waited.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.waiters.waiting_since().map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Takes a slot.
    pub(super) fn occupy(&mut self, partition: PartitionId, now: Instant) {
        self.in_flight.push_back((partition, now));
    }

    /// Releases the partition's slot, if it has one.
    pub(super) fn release(&mut self, partition: PartitionId) {
        if let Some(at) = self.in_flight.iter().position(|(holder, _)| *holder == partition) {
            self.in_flight.remove(at);
        }
    }

    /// Forgets what was in flight and measured, after the stream closed. The next stream may take another network path.
    pub(super) fn reset(&mut self) {
        *self = Self { waiters: std::mem::take(&mut self.waiters), shared_slots: self.shared_slots, ..Self::default() };
    }

    /// Adapts the slot timeout and the number of slots to the latency of an acknowledgement.
    pub(super) fn record_latency(&mut self, took: Duration) {
        // A late response shows that the node is slow, not stuck. Take back the slots that timeouts have added.
        if took >= TIMEOUT_MIN {
            self.timed_out = 0;
        }

        let decayed_peak = self.peak_latency - self.peak_latency / DECAY_DIVISOR;
        self.peak_latency = took.max(decayed_peak);
        let min_latency = self.min_latency.unwrap_or(took).min(took);
        self.min_latency = Some(min_latency);

        // A queued batch removes half a slot. A fast one adds a whole slot, if a partition can use it.
        let was_queued = took > min_latency * QUEUEING_FACTOR;
        if was_queued {
            self.extra_half_slots = self.extra_half_slots.saturating_sub(1);
        } else if !self.waiters.is_empty() {
            self.extra_half_slots += 2;
        }
    }

    /// When the oldest slot times out, if a partition is waiting.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let (_, since) = self.in_flight.front().filter(|_| !self.waiters.is_empty())?;
        Some(*since + self.slot_timeout())
    }

    /// Frees the slots that have timed out, and checks for room. Each timeout also raises the limit by one slot.
    fn has_free_slot(&mut self, now: Instant) -> bool {
        let slot_timeout = self.slot_timeout();
        while self.in_flight.pop_front_if(|(_, since)| *since + slot_timeout <= now).is_some() {
            self.timed_out += 1;
        }
        self.in_flight.len() < SLOTS_MIN + self.shared_slots + self.extra_half_slots / 2 + self.timed_out
    }

    fn slot_timeout(&self) -> Duration {
        (self.peak_latency * TIMEOUT_FACTOR).clamp(TIMEOUT_MIN, TIMEOUT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Requests a slot for a partition with its own Raft group.
    fn request(slots: &mut SendSlots, partition: u32, now: Instant) -> bool {
        slots.acquire_or_wait(PartitionId::new(partition), PartitionId::new(partition), now)
    }

    /// Slots after this many partitions have requested one, in order.
    fn with_requests(partitions: u32, now: Instant) -> SendSlots {
        let mut slots = SendSlots::default();
        let at_once = (0..partitions).filter(|&number| request(&mut slots, number, now)).count();
        assert_eq!(at_once, SLOTS_MIN.min(partitions as usize));
        slots
    }

    /// Grants all free slots and returns the partitions that got one.
    fn grant(slots: &mut SendSlots, now: Instant) -> Vec<u32> {
        std::iter::from_fn(|| slots.next_waiter(now).inspect(|next| slots.occupy(*next, now)))
            .map(PartitionId::get)
            .collect()
    }

    /// Responds to all batches in flight after `took`. Returns how many are in flight afterwards.
    fn round(slots: &mut SendSlots, now: &mut Instant, took: Duration) -> usize {
        *now += took;
        for (partition, _) in slots.in_flight.clone() {
            slots.release(partition);
            slots.record_latency(took);
            grant(slots, *now);
        }
        slots.in_flight.len()
    }

    #[test]
    fn a_free_slot_goes_to_the_longest_waiter() {
        let now = Instant::now();
        let mut slots = with_requests(34, now);
        assert!(grant(&mut slots, now).is_empty());
        slots.release(PartitionId::new(999));
        assert!(grant(&mut slots, now).is_empty(), "a full batch holds no slot");
        slots.release(PartitionId::new(7));
        assert!(!request(&mut slots, 7, now), "no partition overtakes a waiter");
        for partition in 0..3 {
            slots.release(PartitionId::new(partition));
        }
        assert_eq!(grant(&mut slots, now), [32, 33, 7]);
        assert_eq!(slots.wake_at(), None, "there are no waiters");
    }

    #[test]
    fn slots_that_time_out_double_until_a_late_response_arrives() {
        let now = Instant::now();
        let mut slots = with_requests(10_000, now);
        assert_eq!(slots.wake_at(), Some(now + TIMEOUT_MIN));
        assert!(grant(&mut slots, now + TIMEOUT_MIN - MS).is_empty());
        assert_eq!([1, 2, 3].map(|times| grant(&mut slots, now + TIMEOUT_MIN * times).len()), [64, 128, 256]);
        slots.record_latency(MS);
        slots.record_latency(TIMEOUT_MIN);
        slots.in_flight.clear();
        assert_eq!(grant(&mut slots, now + TIMEOUT_MIN * 3).len(), SLOTS_MIN);
    }

    /// Otherwise a slower node would get more small batches.
    #[test]
    fn the_slot_timeout_follows_a_slow_node() {
        let mut now = Instant::now();
        let mut slots = with_requests(10_000, now);
        slots.record_latency(MS);
        slots.extra_half_slots = 0;
        for took in [200 * MS, 600 * MS, 1500 * MS, 1500 * MS] {
            assert!(grant(&mut slots, now + took - MS).is_empty(), "{took:?}");
            assert_eq!(round(&mut slots, &mut now, took), SLOTS_MIN, "{took:?}");
        }
        assert_eq!(slots.wake_at(), Some(now + TIMEOUT_MAX));
    }

    #[test]
    fn a_new_stream_frees_all_slots_and_keeps_the_waiters() {
        let now = Instant::now();
        let mut slots = with_requests(100, now);
        slots.reset();
        assert!(grant(&mut slots, now).into_iter().eq(32..64));
    }

    #[test]
    fn slots_grow_with_network_latency_and_shrink_with_queueing() {
        for latency in [50 * MS, 300 * MS] {
            let mut now = Instant::now();
            let mut slots = with_requests(10_000, now);
            let grown: Vec<_> = (0..4).map(|_| round(&mut slots, &mut now, latency)).collect();
            assert_eq!(grown, [64, 128, 256, 512], "{latency:?}");
            let shrunk: Vec<_> = (0..5).map(|_| round(&mut slots, &mut now, 3 * latency)).collect();
            assert_eq!(shrunk, [256, 128, 64, 32, 32], "{latency:?}");
        }
    }

    #[test]
    fn slots_do_not_grow_without_waiters() {
        let mut now = Instant::now();
        let mut slots = with_requests(20, now);
        round(&mut slots, &mut now, MS);
        assert_eq!((0..100).filter(|&number| request(&mut slots, number, now)).count(), SLOTS_MIN);
    }
}
