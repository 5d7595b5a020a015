//! FIFO queues of records that must wait for each other because they share a key or an identity. Pure.
//!
//! Invariants: a record is in a queue at most once, unless its place is reserved. Empty queues are removed.

use std::collections::{HashMap, VecDeque};

use busbar_proto::Offset;

/// Queues of offsets, by the hash that their records share.
#[derive(Debug, Default)]
pub(super) struct KeyedQueues(HashMap<u64, VecDeque<Offset>>);

impl KeyedQueues {
    /// Appends a record to its queue. Returns whether it is the first.
    pub(super) fn push(&mut self, key: u64, offset: Offset) -> bool {
        let queue = self.0.entry(key).or_default();
        queue.push_back(offset);
        queue.len() == 1
    }

    /// Gives the first record of a queue a second place, so that it must be removed twice. Returns false if `offset` is
    /// not the first.
    ///
    /// The second place is for an injected duplicate of the record, which the key's next record must not overtake.
    pub(super) fn reserve(&mut self, key: u64, offset: Offset) -> bool {
        let Some(queue) = self.0.get_mut(&key) else { return false };
        let is_first = queue.front() == Some(&offset);
        if is_first {
            queue.push_front(offset);
        }
        is_first
    }

    pub(super) fn is_first(&self, key: u64, offset: Offset) -> bool {
        self.first(key) == Some(offset)
    }

    pub(super) fn first(&self, key: u64) -> Option<Offset> {
        self.0.get(&key)?.front().copied()
    }

    /// Removes a record from any position. Returns the first of the remaining records.
    pub(super) fn remove(&mut self, key: u64, offset: Offset) -> Option<Offset> {
        let records = self.0.get_mut(&key)?;
        if records.front() == Some(&offset) {
            records.pop_front();
        } else {
            records.retain(|other| *other != offset);
        }
        let first = records.front().copied();
        if first.is_none() {
            self.0.remove(&key);
        }
        first
    }

    /// Returns up to `limit` offsets that come after `offset` in its queue.
    pub(super) fn after(&self, key: u64, offset: Offset, limit: usize) -> Vec<Offset> {
        let queue = self.0.get(&key).into_iter().flatten().copied();
        queue.skip_while(|&other| other != offset).skip(1).take(limit).collect()
    }

    /// Returns the offsets in a queue, in order.
    pub(super) fn offsets(&self, key: u64) -> Vec<Offset> {
        self.0.get(&key).map(|records| records.iter().copied().collect()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_first_record_promotes_the_next() {
        let [a, b, c] = [1, 2, 3].map(Offset::new);
        let mut queues = KeyedQueues::default();
        assert_eq!([a, b, c].map(|offset| queues.push(7, offset)), [true, false, false]);
        assert!(queues.push(8, Offset::new(9)));
        assert!(queues.is_first(7, a));
        assert!(!queues.is_first(7, b));
        assert_eq!((queues.remove(7, b), queues.offsets(7)), (Some(a), vec![a, c]));
        assert_eq!((queues.remove(7, a), queues.remove(7, a), queues.remove(7, c)), (Some(c), Some(c), None));
        assert_eq!((queues.remove(7, c), queues.offsets(7), queues.0.len()), (None, vec![], 1));
    }
}
