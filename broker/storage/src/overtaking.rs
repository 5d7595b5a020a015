//! Lets the small appends of lightly loaded groups overtake a backlog, in the journal and on the links to peers.
//!
//! Invariants: each group keeps its order. Overtaking takes at most half of a turn, so the backlog always advances.

use std::collections::{BTreeSet, VecDeque};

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

/// Whether an append of `bytes` may overtake.
pub(crate) fn is_small(bytes: usize, turn_bytes: usize) -> bool {
    bytes <= turn_bytes / 8
}

/// Reorders a queue from which at least `turn_bytes` are written next. Returns whether it has a few light appends
/// beside a backlog. If there are more than fit, they are the load themselves.
pub fn overtake<T: Queued>(queue: &mut VecDeque<T>, turn_bytes: usize) -> bool {
    if queue.iter().map(T::bytes).try_fold(turn_bytes, usize::checked_sub).is_some() {
        return false;
    }
    let mut waiting_groups = BTreeSet::new();
    let mut room = turn_bytes / 2;
    let mut ahead = 0;
    let items = queue.make_contiguous();
    for at in 0..items.len() {
        let item = &items[at];
        if !item.is_append() || !is_small(item.bytes(), turn_bytes) || waiting_groups.contains(&item.group()) {
            waiting_groups.insert(item.group());
            continue;
        }
        let Some(left) = room.checked_sub(item.bytes()) else { return false };
        room = left;
        items[ahead..=at].rotate_right(1);
        ahead += 1;
    }
    ahead > 0
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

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
    fn only_a_small_append_with_nothing_of_its_group_before_it_overtakes() {
        let waiting = [(1, 900, true), (1, 10, true), (2, 10, false), (2, 10, true), (3, 101, true)];
        let light = [(4, 100, true), (4, 20, true)];
        let mut queue: VecDeque<Item> = waiting.into_iter().chain(light).collect();
        assert!(overtake(&mut queue, TURN));
        assert_eq!(queue, [&light[..], &waiting].concat());
    }

    proptest! {
        #[test]
        fn groups_keep_their_order_and_the_oldest_item_keeps_its_turn(
            items in vec((0..12u64, 1..150usize, proptest::bool::weighted(0.9)), 1..60),
        ) {
            let mut queue = VecDeque::from(items.clone());
            overtake(&mut queue, TURN);
            for group in 0..12 {
                let is_own = |item: &&Item| item.group() == group;
                prop_assert!(queue.iter().filter(is_own).eq(items.iter().filter(is_own)));
            }
            let ahead: usize = queue.iter().take_while(|item| **item != items[0]).map(Item::bytes).sum();
            prop_assert!(ahead <= TURN / 2);
        }
    }
}
