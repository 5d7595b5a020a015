//! Whose turn it is to send a batch that is not full to one node. Pure: the time is given.
//!
//! A batch costs three raft cores the same whatever its size, and it grows only while it is here. A producer that had one
//! under way for each of a thousand partitions would keep most of its buffer in the brokers' queues, in small batches. So only
//! as many are under way as keep the node at work; the other partitions wait in line, and gather.
//!
//! ```text
//!   ask ──▶ [ line, oldest first ] ── call ──▶ [ places ] ──▶ answered, or held for too long
//! ```
//! How many that is depends on the way to the node. As in TCP Vegas (Brakmo and Peterson, 1995) the quickest answer stands for
//! an empty way: there are more places while answers are about as quick, and fewer once they show a queue.
//!
//! A partition in line can't be told from a healthy one, and takes of the buffer what it likes. So a place that gets no answer
//! is followed by two: a line of thousands is through, and its partitions known to be stuck, within seconds.
//!
//! Invariants: nobody passes the line; a place ends by itself, so whoever is in line is called whatever becomes of the batches
//! before it, provided that [`Turns::call`] is asked after each answer and at [`Turns::wake_at`].

use std::{collections::VecDeque, time::Duration};

use busbar_proto::{NodeId, PartitionId};
use tokio::time::Instant;

/// Places that there always are. A topic with no more partitions has no use for turns.
pub(super) const SLOTS_MIN: usize = 32;
/// An answer that takes up to so many times as long as the quickest has not stood in a queue.
const QUEUEING_FACTOR: u32 = 2;
/// A batch that takes so many times as long as the slower ones of late waits for a lost replica rather than for the node, and
/// gives up its place. A fixed time would not do: a node that is slower than that would be sent more for it.
const TIMEOUT_FACTOR: u32 = 4;
const TIMEOUT_MIN: Duration = Duration::from_millis(250);
const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// Quicker answers make up for a slow one by this part each: a round of them does not quite.
const DECAY_DIVISOR: u32 = SLOTS_MIN as u32;

/// Where a partition stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// In no line.
    #[default]
    Idle,
    /// In the line for this node.
    Waiting(NodeId),
    /// Its turn has come; only for as long as its lock is held.
    Granted,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SendSlots {
    /// Who has a place, and since when; oldest first.
    in_flight: VecDeque<(PartitionId, Instant)>,
    waiters: VecDeque<PartitionId>,
    /// Places beyond [`PLACES_MIN`], in halves: a round of quick answers doubles the places, a round of slow ones halves them.
    extra_half_slots: usize,
    min_latency: Option<Duration>,
    /// How long the slower answers have taken of late.
    peak_latency: Duration,
    /// Places that have ended by themselves since a late answer has shown that the node is only slow.
    timed_out: usize,
}

impl SendSlots {
    /// Takes a place if one is free and nobody waits; else joins the line, which the partition must not be in.
    pub(super) fn acquire_or_wait(&mut self, partition: PartitionId, now: Instant) -> bool {
        let is_free = self.waiters.is_empty() && self.has_free_slot(now);
        match is_free {
            true => self.occupy(partition, now),
            false => self.waiters.push_back(partition),
        }
        is_free
    }

    /// Takes the first out of the line if a place is free. It may have nothing to send any more: else it [enters](Self::enter).
    pub(super) fn next_waiter(&mut self, now: Instant) -> Option<PartitionId> {
        if self.has_free_slot(now) { self.waiters.pop_front() } else { None }
    }

    /// Takes a place.
    pub(super) fn occupy(&mut self, partition: PartitionId, now: Instant) {
        self.in_flight.push_back((partition, now));
    }

    /// Gives up the partition's place, if it has one.
    pub(super) fn release(&mut self, partition: PartitionId) {
        if let Some(at) = self.in_flight.iter().position(|(holder, _)| *holder == partition) {
            self.in_flight.remove(at);
        }
    }

    /// The stream has ended: nothing is under way, and the next one may take another way.
    pub(super) fn reset(&mut self) {
        *self = Self { waiters: std::mem::take(&mut self.waiters), ..Self::default() };
    }

    /// The node has stored a batch, and said so after so long.
    pub(super) fn record_latency(&mut self, took: Duration) {
        if took >= TIMEOUT_MIN {
            self.timed_out = 0;
        }
        self.peak_latency = took.max(self.peak_latency - self.peak_latency / DECAY_DIVISOR);
        let min_latency = *self.min_latency.insert(self.min_latency.map_or(took, |min_latency| min_latency.min(took)));
        if took > min_latency * QUEUEING_FACTOR {
            self.extra_half_slots = self.extra_half_slots.saturating_sub(1);
        } else if !self.waiters.is_empty() {
            self.extra_half_slots += 2;
        }
    }

    /// When a place ends by itself, if somebody waits for that.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let (_, since) = self.in_flight.front().filter(|_| !self.waiters.is_empty())?;
        Some(*since + self.slot_timeout())
    }

    fn has_free_slot(&mut self, now: Instant) -> bool {
        let slot_timeout = self.slot_timeout();
        while self.in_flight.pop_front_if(|(_, since)| *since + slot_timeout <= now).is_some() {
            self.timed_out += 1;
        }
        self.in_flight.len() < SLOTS_MIN + self.extra_half_slots / 2 + self.timed_out
    }

    fn slot_timeout(&self) -> Duration {
        (self.peak_latency * TIMEOUT_FACTOR).clamp(TIMEOUT_MIN, TIMEOUT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// So many partitions ask, in the order of their numbers.
    fn with_requests(partitions: u32, now: Instant) -> SendSlots {
        let mut slots = SendSlots::default();
        let at_once = (0..partitions).filter(|&number| slots.acquire_or_wait(PartitionId::new(number), now)).count();
        assert_eq!(at_once, SLOTS_MIN.min(partitions as usize));
        slots
    }

    /// Those who are called now; each enters.
    fn grant(slots: &mut SendSlots, now: Instant) -> Vec<u32> {
        std::iter::from_fn(|| slots.next_waiter(now).inspect(|next| slots.occupy(*next, now)))
            .map(PartitionId::get)
            .collect()
    }

    /// All that is under way is answered after `took`; how much is under way then.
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
        assert!(grant(&mut slots, now).is_empty(), "a full batch had no place");
        slots.release(PartitionId::new(7));
        assert!(!slots.acquire_or_wait(PartitionId::new(7), now), "nobody passes the line");
        for partition in 0..3 {
            slots.release(PartitionId::new(partition));
        }
        assert_eq!(grant(&mut slots, now), [32, 33, 7]);
        assert_eq!(slots.wake_at(), None, "nobody waits");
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

    /// Or the slower a node is, the more small batches it would get.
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
        assert_eq!((0..100).filter(|&number| slots.acquire_or_wait(PartitionId::new(number), now)).count(), SLOTS_MIN);
    }
}
