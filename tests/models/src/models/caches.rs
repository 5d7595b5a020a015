//! The tail cache's byte count matches the cached entries under concurrent appends, truncations and evictions.

use std::sync::Arc;

use bytes::Bytes;
use shuttle::thread;

use crate::{
    cache::TailCache,
    group::Group,
    group::slots::Slot,
    queue::{Op, Pending, Queue, Taken},
    types::Entry,
};

const BUDGET: usize = 500;

fn entry(index: u64) -> Entry {
    Entry { term: 1, index, kind: 1, mark: index, time_ms: 0, head_len: 0, payload: Bytes::from_static(&[0; 40]) }
}

/// Mirrors the log's append: updates the cache and the queue under one lock.
fn append(group: &Arc<Group>, cache: &TailCache, queue: &Queue) {
    let mut inner = group.inner.lock();
    let entries = vec![entry(inner.hard.next.max(1)), entry(inner.hard.next.max(1) + 1)];
    cache.added(inner.push(&entries));
    assert!(queue.push(Pending::new(group, Op::Entries(entries), inner.epoch)).is_ok());
}

/// Mirrors the journal writer: records slots for the written entries and trims the cache.
fn run_writer(cache: &TailCache, queue: &Queue) {
    loop {
        let mut taken = Taken::default();
        let is_closed = queue.take(&mut taken, true, None);
        for pending in &taken.normal {
            let Op::Entries(entries) = &pending.op else { panic!("only entries are queued") };
            let slot = |entry: &Entry| Slot::new(1, entry.index * 8, (entry.term, entry.mark, 0), 40);
            let slots: Vec<Slot> = entries.iter().map(slot).collect();
            pending.group.inner.lock().set_slots(pending.epoch, entries[0].index, &slots);
            cache.mark_evictable(
                pending.group.clone(),
                entries[entries.len() - 1].index,
                entries.iter().map(Entry::cost).sum(),
            );
            cache.trim();
            queue.release(pending.bytes);
        }
        if is_closed && taken.normal.is_empty() {
            return;
        }
    }
}

/// Two groups append, one of them is truncated, and the writer evicts.
pub fn the_byte_count_matches_the_entries() {
    let cache = Arc::new(TailCache::new(BUDGET));
    let queue = Arc::new(Queue::new(usize::MAX));
    let groups = [Arc::new(Group::default()), Arc::new(Group::default())];
    let writer = {
        let cache = cache.clone();
        let queue = queue.clone();
        thread::spawn(move || run_writer(&cache, &queue))
    };
    let grow = |group: &Arc<Group>| {
        let group = group.clone();
        let cache = cache.clone();
        let queue = queue.clone();
        thread::spawn(move || (0..3).for_each(|_| append(&group, &cache, &queue)))
    };
    let growing = groups.each_ref().map(grow);
    let truncating = {
        let group = groups[0].clone();
        let cache = cache.clone();
        thread::spawn(move || {
            let mut inner = group.inner.lock();
            let next = inner.hard.next.saturating_sub(1);
            cache.dropped(inner.truncate(next).0);
        })
    };
    for thread in growing.into_iter().chain([truncating]) {
        assert!(thread.join().is_ok());
    }
    queue.close();
    assert!(writer.join().is_ok());
    let held: usize = groups.iter().map(|group| group.inner.lock().cache.iter().map(Entry::cost).sum::<usize>()).sum();
    assert_eq!(cache.bytes(), held);
    assert!(held <= BUDGET, "{held} bytes, and all of them are written");
}
