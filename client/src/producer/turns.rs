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
pub(super) const PLACES_MIN: usize = 32;
/// An answer that takes up to so many times as long as the quickest has not stood in a queue.
const QUICK_TIMES: u32 = 2;
/// A batch that takes so many times as long as the slower ones of late waits for a lost replica rather than for the node, and
/// gives up its place. A fixed time would not do: a node that is slower than that would be sent more for it.
const PATIENCE_TIMES: u32 = 4;
const PATIENCE_MIN: Duration = Duration::from_millis(250);
const PATIENCE_MAX: Duration = Duration::from_secs(2);
/// Quicker answers make up for a slow one by this part each: a round of them does not quite.
const FORGOTTEN_PART: u32 = PLACES_MIN as u32;

/// Where a partition stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Turn {
    /// In no line.
    #[default]
    Unasked,
    /// In the line for this node.
    Waiting(NodeId),
    /// Its turn has come; only for as long as its lock is held.
    Called,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Who has a place, and since when; oldest first.
    under_way: VecDeque<(PartitionId, Instant)>,
    line: VecDeque<PartitionId>,
    /// Places beyond [`PLACES_MIN`], in halves: a round of quick answers doubles the places, a round of slow ones halves them.
    more_halves: usize,
    quickest: Option<Duration>,
    /// How long the slower answers have taken of late.
    slower: Duration,
    /// Places that have ended by themselves since a late answer has shown that the node is only slow.
    unanswered: usize,
}

impl Turns {
    /// Takes a place if one is free and nobody waits; else joins the line, which the partition must not be in.
    pub(super) fn ask(&mut self, partition: PartitionId, now: Instant) -> bool {
        let is_free = self.line.is_empty() && self.has_room(now);
        match is_free {
            true => self.enter(partition, now),
            false => self.line.push_back(partition),
        }
        is_free
    }

    /// Takes the first out of the line if a place is free. It may have nothing to send any more: else it [enters](Self::enter).
    pub(super) fn call(&mut self, now: Instant) -> Option<PartitionId> {
        if self.has_room(now) { self.line.pop_front() } else { None }
    }

    /// Takes a place.
    pub(super) fn enter(&mut self, partition: PartitionId, now: Instant) {
        self.under_way.push_back((partition, now));
    }

    /// Gives up the partition's place, if it has one.
    pub(super) fn leave(&mut self, partition: PartitionId) {
        if let Some(at) = self.under_way.iter().position(|(holder, _)| *holder == partition) {
            self.under_way.remove(at);
        }
    }

    /// The stream has ended: nothing is under way, and the next one may take another way.
    pub(super) fn begin_anew(&mut self) {
        *self = Self { line: std::mem::take(&mut self.line), ..Self::default() };
    }

    /// The node has stored a batch, and said so after so long.
    pub(super) fn stored(&mut self, took: Duration) {
        if took >= PATIENCE_MIN {
            self.unanswered = 0;
        }
        self.slower = took.max(self.slower - self.slower / FORGOTTEN_PART);
        let quickest = *self.quickest.insert(self.quickest.map_or(took, |quickest| quickest.min(took)));
        if took > quickest * QUICK_TIMES {
            self.more_halves = self.more_halves.saturating_sub(1);
        } else if !self.line.is_empty() {
            self.more_halves += 2;
        }
    }

    /// When a place ends by itself, if somebody waits for that.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let (_, since) = self.under_way.front().filter(|_| !self.line.is_empty())?;
        Some(*since + self.patience())
    }

    fn has_room(&mut self, now: Instant) -> bool {
        let patience = self.patience();
        while self.under_way.pop_front_if(|(_, since)| *since + patience <= now).is_some() {
            self.unanswered += 1;
        }
        self.under_way.len() < PLACES_MIN + self.more_halves / 2 + self.unanswered
    }

    fn patience(&self) -> Duration {
        (self.slower * PATIENCE_TIMES).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// So many partitions ask, in the order of their numbers.
    fn asked(partitions: u32, now: Instant) -> Turns {
        let mut turns = Turns::default();
        let at_once = (0..partitions).filter(|&number| turns.ask(PartitionId::new(number), now)).count();
        assert_eq!(at_once, PLACES_MIN.min(partitions as usize));
        turns
    }

    /// Those who are called now; each enters.
    fn called(turns: &mut Turns, now: Instant) -> Vec<u32> {
        std::iter::from_fn(|| turns.call(now).inspect(|next| turns.enter(*next, now))).map(PartitionId::get).collect()
    }

    /// All that is under way is answered after `took`; how much is under way then.
    fn round(turns: &mut Turns, now: &mut Instant, took: Duration) -> usize {
        *now += took;
        for (partition, _) in turns.under_way.clone() {
            turns.leave(partition);
            turns.stored(took);
            called(turns, *now);
        }
        turns.under_way.len()
    }

    #[test]
    fn each_answer_calls_the_one_who_has_waited_longest() {
        let now = Instant::now();
        let mut turns = asked(34, now);
        assert!(called(&mut turns, now).is_empty());
        turns.leave(PartitionId::new(999));
        assert!(called(&mut turns, now).is_empty(), "a full batch had no place");
        turns.leave(PartitionId::new(7));
        assert!(!turns.ask(PartitionId::new(7), now), "nobody passes the line");
        for partition in 0..3 {
            turns.leave(PartitionId::new(partition));
        }
        assert_eq!(called(&mut turns, now), [32, 33, 7]);
        assert_eq!(turns.wake_at(), None, "nobody waits");
    }

    #[test]
    fn places_that_get_no_answer_end_and_double_until_the_node_turns_out_to_be_slow() {
        let now = Instant::now();
        let mut turns = asked(10_000, now);
        assert_eq!(turns.wake_at(), Some(now + PATIENCE_MIN));
        assert!(called(&mut turns, now + PATIENCE_MIN - MS).is_empty());
        assert_eq!([1, 2, 3].map(|times| called(&mut turns, now + PATIENCE_MIN * times).len()), [64, 128, 256]);
        turns.stored(MS);
        turns.stored(PATIENCE_MIN);
        turns.under_way.clear();
        assert_eq!(called(&mut turns, now + PATIENCE_MIN * 3).len(), PLACES_MIN);
    }

    /// Or the slower a node is, the more small batches it would get.
    #[test]
    fn a_node_that_is_slow_is_waited_for() {
        let mut now = Instant::now();
        let mut turns = asked(10_000, now);
        turns.stored(MS);
        turns.more_halves = 0;
        for took in [200 * MS, 600 * MS, 1500 * MS, 1500 * MS] {
            assert!(called(&mut turns, now + took - MS).is_empty(), "{took:?}");
            assert_eq!(round(&mut turns, &mut now, took), PLACES_MIN, "{took:?}");
        }
        assert_eq!(turns.wake_at(), Some(now + PATIENCE_MAX));
    }

    #[test]
    fn a_new_stream_has_all_places_and_the_same_line() {
        let now = Instant::now();
        let mut turns = asked(100, now);
        turns.begin_anew();
        assert!(called(&mut turns, now).into_iter().eq(32..64));
    }

    #[test]
    fn a_long_way_is_filled_and_a_queue_is_not() {
        for way in [50 * MS, 300 * MS] {
            let mut now = Instant::now();
            let mut turns = asked(10_000, now);
            let grown: Vec<_> = (0..4).map(|_| round(&mut turns, &mut now, way)).collect();
            assert_eq!(grown, [64, 128, 256, 512], "{way:?}");
            let shrunk: Vec<_> = (0..5).map(|_| round(&mut turns, &mut now, 3 * way)).collect();
            assert_eq!(shrunk, [256, 128, 64, 32, 32], "{way:?}");
        }
    }

    #[test]
    fn places_that_nobody_waits_for_are_not_saved_up() {
        let mut now = Instant::now();
        let mut turns = asked(20, now);
        round(&mut turns, &mut now, MS);
        assert_eq!((0..100).filter(|&number| turns.ask(PartitionId::new(number), now)).count(), PLACES_MIN);
    }
}
