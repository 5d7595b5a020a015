//! A client's queues of updates, by key. A queue stays after its last call, for the history that it has loaded.
//!
//! Invariant: the queues without calls take at most [`BYTES_MAX`]. Dropping a queue never changes a result, because each
//! round asks the leader for what is new.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::queue::KeyQueue;

pub(super) const BYTES_MAX: usize = 64 << 20;
/// What a queue counts for beside its key and its history.
const QUEUE_BYTES: usize = 1024;

/// The topic and the key.
pub(super) type Name = (Arc<str>, Bytes);

#[derive(Default)]
pub(in crate::keys) struct UpdateCache(Mutex<Queues>);

#[derive(Default)]
struct Queues {
    by_name: BTreeMap<Name, Entry>,
    /// The queues that have been without calls, with their bytes, by the order in which that last happened.
    resting: BTreeMap<u64, (Name, usize)>,
    rests: u64,
    resting_bytes: usize,
}

#[derive(Default)]
struct Entry {
    queue: Arc<KeyQueue>,
    /// The queue's place in `resting`.
    rest: Option<u64>,
}

impl UpdateCache {
    pub(super) fn queue(&self, name: Name) -> Arc<KeyQueue> {
        self.0.lock().by_name.entry(name).or_default().queue.clone()
    }

    /// Notes that a queue has no more calls, and drops the least recently used ones that exceed the limit.
    pub(super) fn note_rest(&self, name: Name, history_bytes: usize) {
        // Declared before the lock, so that the histories are freed after it is released.
        let mut dropped = Vec::new();
        let mut guard = self.0.lock();
        let queues = &mut *guard;
        let Some(entry) = queues.by_name.get_mut(&name) else { return };
        queues.rests += 1;
        if let Some((_, bytes)) = entry.rest.replace(queues.rests).and_then(|rest| queues.resting.remove(&rest)) {
            queues.resting_bytes -= bytes;
        }

        let bytes = QUEUE_BYTES + name.1.len() + history_bytes;
        queues.resting_bytes += bytes;
        // A history that could never fit goes first, and so displaces no other.
        queues.resting.insert(if bytes > BYTES_MAX { 0 } else { queues.rests }, (name, bytes));
        while queues.resting_bytes > BYTES_MAX
            && let Some((_, (oldest, bytes))) = queues.resting.pop_first()
        {
            queues.resting_bytes -= bytes;
            // A queue that has calls again is counted when it next rests.
            if queues.by_name.get(&oldest).is_some_and(|entry| !entry.queue.is_running()) {
                dropped.extend(queues.by_name.remove(&oldest));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_histories_go_first() {
        let cache = UpdateCache::default();
        let third = BYTES_MAX / 3;
        for (key, bytes, kept) in [
            ("a", third, "a"),
            ("b", third, "ab"),
            ("a", third, "ab"),
            ("c", third, "ac"),
            ("d", BYTES_MAX, "ac"),
            ("e", 0, "ace"),
        ] {
            let name: Name = ("t".into(), Bytes::from(key));
            drop(cache.queue(name.clone()));
            cache.note_rest(name, bytes);
            let keys: Vec<u8> = cache.0.lock().by_name.keys().flat_map(|(_, key)| key.to_vec()).collect();
            assert_eq!(keys, kept.as_bytes(), "after {key}");
        }
    }
}
