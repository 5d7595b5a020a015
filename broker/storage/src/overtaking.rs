//! Lets the appends of lightly loaded groups overtake a backlog, in the journal and on the links to peers.
//!
//! Invariants: each group keeps its order. The backlog advances in at least every second turn.

use std::collections::{BTreeMap, VecDeque};

use crate::journal::queue::{Op, Pending};

/// An item of a queue that all groups share.
pub trait Queued {
    /// The id of its group.
    fn group(&self) -> u64;
    /// About how much is written for it.
    fn bytes(&self) -> usize;
    /// Only appends overtake.
    fn is_append(&self) -> bool;
}

impl Queued for Pending {
    fn group(&self) -> u64 {
        self.group.id.0
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_append(&self) -> bool {
        matches!(self.op, Op::Entries(_))
    }
}

/// Whether so many bytes are light beside any backlog.
pub(crate) fn is_small(bytes: usize, turn_bytes: usize) -> bool {
    bytes <= turn_bytes / 8
}

/// Reorders a queue that is written in turns.
#[derive(Debug)]
pub struct Overtaking {
    turn_bytes: usize,
    /// Light groups took all of the last turn.
    is_backlog_due: bool,
}

impl Overtaking {
    /// Each turn takes items until it has at least `turn_bytes`.
    pub fn new(turn_bytes: usize) -> Self {
        Self { turn_bytes, is_backlog_due: false }
    }

    /// Prepares a turn. Returns whether it has a few small appends beside a backlog. If there are more than fit, they
    /// are the load themselves.
    pub fn reorder<T: Queued>(&mut self, queue: &mut VecDeque<T>) -> bool {
        let is_backlog_due = std::mem::take(&mut self.is_backlog_due);
        if is_backlog_due || queue.iter().map(T::bytes).sum::<usize>() <= self.turn_bytes {
            return false;
        }
        let items = queue.make_contiguous();
        let mut light = self.light_groups(items);
        let mut ahead = 0;
        let mut bytes = 0;
        for at in 0..items.len() {
            if !items[at].is_append() {
                light.remove(&items[at].group());
            } else if light.contains_key(&items[at].group()) {
                bytes += items[at].bytes();
                items[ahead..=at].rotate_right(1);
                ahead += 1;
            }
            if bytes >= self.turn_bytes {
                self.is_backlog_due = true;
                return false;
            }
        }
        items[..ahead].iter().any(|item| is_small(item.bytes(), self.turn_bytes))
    }

    /// The limit is relative: a light group's batches grow while it waits, and beyond a fixed one it would wait for good.
    fn light_groups<T: Queued>(&self, items: &[T]) -> BTreeMap<u64, usize> {
        let mut queued = BTreeMap::<u64, usize>::new();
        for item in items {
            *queued.entry(item.group()).or_default() += item.bytes();
        }
        let heaviest = queued.values().copied().max().unwrap_or(0);
        let limit = (heaviest / 4).min(2 * self.turn_bytes);
        queued.retain(|_, bytes| *bytes <= limit || is_small(*bytes, self.turn_bytes));
        queued
    }
}

#[cfg(test)]
mod tests {
    use proptest::{bool::weighted, collection::vec, prelude::*};

    use super::*;

    const TURN: usize = 800;

    /// A group, a size, and whether it is an append.
    type Item = (u64, usize, bool);

    impl Queued for Item {
        fn group(&self) -> u64 {
            self.0
        }

        fn bytes(&self) -> usize {
            self.1
        }

        fn is_append(&self) -> bool {
            self.2
        }
    }

    #[test]
    fn only_the_leading_appends_of_light_groups_overtake() {
        let waiting = [(1, 1990, true), (1, 10, true), (2, 10, false), (2, 10, true), (3, 501, true)];
        let light = [(4, 480, true), (4, 20, true)];
        let mut queue: VecDeque<Item> = waiting.into_iter().chain(light).collect();
        assert!(Overtaking::new(TURN).reorder(&mut queue));
        assert_eq!(queue, [&light[..], &waiting].concat());
    }

    proptest! {
        #[test]
        fn groups_keep_their_order_and_the_oldest_item_waits_at_most_one_turn(
            items in vec((0..20u64, prop_oneof![9 => 1..400usize, 1 => 1..9000usize], weighted(0.9)), 1..60),
        ) {
            let mut queue = VecDeque::from(items.clone());
            let mut overtaking = Overtaking::new(TURN);
            let mut written = Vec::new();
            while let Some(&oldest) = queue.front() {
                let before = written.len();
                for _ in 0..2 {
                    overtaking.reorder(&mut queue);
                    let mut bytes = 0;
                    while bytes < TURN && let Some(item) = queue.pop_front() {
                        bytes += item.bytes();
                        written.push(item);
                    }
                }
                prop_assert!(written[before..].contains(&oldest));
            }
            for group in 0..20 {
                let is_own = |item: &&Item| item.group() == group;
                prop_assert!(written.iter().filter(is_own).eq(items.iter().filter(is_own)));
            }
        }
    }
}
