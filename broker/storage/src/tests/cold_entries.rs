//! Tests of reading whole entries of a backlog that is not in the page cache.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::basic::{DIR, read_all};
use super::parts::{fill, large};
use super::repair::{Peer, driven};
use crate::sim::SimVfs;
use crate::vfs::{Open, Vfs};
use crate::*;

const LONG: usize = 200_000;

struct Backlog {
    vfs: SimVfs,
    engine: LogEngine,
    log: GroupLog,
    entries: Vec<Entry>,
}

impl Backlog {
    /// Two groups have written entries of `len` bytes in turns, and no segment is cached.
    fn new(promote_files: bool, len: usize) -> Backlog {
        Backlog::of(promote_files, |engine| fill(engine, 2, 1..=(8 << 20) / len as u64, len))
    }

    fn of(promote_files: bool, write: impl Fn(&LogEngine) -> GroupLog) -> Backlog {
        let vfs = SimVfs::new();
        let options = LogOptions { direct_io: true, ..large(promote_files) };
        let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options).unwrap();
        let log = write(&engine);
        let entries = read_all(&log);

        drop_page_cache(&vfs);
        Backlog { vfs, engine, log, entries }
    }

    /// Reads up to `count` long entries.
    fn read(&self, from: u64, count: usize, state: &mut ReaderState) -> Result<Vec<Entry>, ReadError> {
        driven(&self.engine, self.log.read_in_order(from..self.entries.len() as u64, count * LONG, state))
    }

    /// Lets a new reader read and check these entries, `count` at a time.
    fn replay(&self, indexes: RangeInclusive<u64>, count: usize) {
        let mut state = ReaderState::new(Residency::Unknown);
        let max_bytes = count * self.entries[0].payload.len();
        let mut next = *indexes.start();
        while indexes.contains(&next) {
            let read = self.log.read_in_order(next..indexes.end() + 1, max_bytes, &mut state);
            let entries = driven(&self.engine, read).unwrap();
            assert!((1..=count).contains(&entries.len()));
            assert!(entries == self.entries[next as usize - 1..][..entries.len()]);
            next += entries.len() as u64;
        }
    }

    fn direct_reads(&self) -> u64 {
        self.engine.stats().direct_read_bytes / LONG as u64
    }
}

fn drop_page_cache(vfs: &SimVfs) {
    for path in vfs.paths() {
        vfs.open(&path, Open::Existing).unwrap().drop_page_cache(0..u64::MAX);
    }
}

#[test]
fn each_long_entry_comes_from_the_disk_once_and_without_other_groups_entries() {
    for (promote_files, count) in [(false, 1), (false, 3), (true, 1), (true, 3)] {
        let backlog = Backlog::new(promote_files, LONG);
        backlog.vfs.count_reads();

        backlog.replay(1..=20, count);
        assert_eq!(backlog.direct_reads(), 20);
        assert!(backlog.vfs.bytes_read() < 22 * LONG as u64);
    }
}

#[test]
fn a_reader_reads_ahead_from_its_second_read_on() {
    let backlog = Backlog::new(false, LONG);
    let mut state = ReaderState::new(Residency::Unknown);

    assert_eq!(backlog.read(1, 2, &mut state).unwrap().len(), 2);
    assert_eq!(backlog.direct_reads(), 2);
    assert_eq!(backlog.read(3, 2, &mut state).unwrap().len(), 2);
    assert_eq!(backlog.direct_reads(), 6);
}

#[test]
fn what_was_read_ahead_is_not_served_after_a_rewrite_or_a_purge() {
    let backlog = Backlog::new(false, LONG);
    let Backlog { engine, log, .. } = &backlog;
    let mut state = ReaderState::new(Residency::Missed);
    backlog.read(1, 1, &mut state).unwrap();
    assert_eq!(backlog.direct_reads(), 2);

    let erase = |_: &Entry| Some(NewPayload { head_len: 0, payload: vec![0; LONG].into() });
    driven(engine, log.rewrite_segment(1, Box::new(erase))).unwrap();
    drop_page_cache(&backlog.vfs);
    assert!(backlog.read(2, 1, &mut state).unwrap()[0].payload == vec![0; LONG]);
    assert_eq!(backlog.direct_reads(), 4);

    log.purge(Position { term: 1, index: 3 });
    assert!(matches!(backlog.read(3, 1, &mut state), Err(ReadError::Purged { first: 4 })));
}

#[test]
fn direct_reads_resume_after_enough_bytes_through_the_page_cache() {
    let backlog = Backlog::new(false, LONG);
    backlog.log.group.buffered_backlog_bytes.store(4 * LONG as u64, Relaxed);

    backlog.replay(1..=3, 3);
    assert_eq!(backlog.direct_reads(), 0);
    backlog.replay(4..=6, 3);
    assert_eq!(backlog.direct_reads(), 3);
}

#[test]
fn short_entries_go_through_the_page_cache() {
    let backlog = Backlog::new(false, 100_000);
    backlog.replay(1..=20, 3);
    assert_eq!(backlog.engine.stats().direct_read_bytes, 0);
}

#[test]
fn a_few_short_entries_do_not_end_a_run_of_long_ones() {
    let backlog = Backlog::of(false, |engine| {
        fill(engine, 1, 1..=2, LONG);
        fill(engine, 1, 3..=5, 900);
        fill(engine, 1, 6..=6, LONG);
        fill(engine, 1, 7..=30, 900);
        fill(engine, 1, 31..=70, LONG)
    });
    let mut state = ReaderState::new(Residency::Missed);

    let entries = backlog.read(1, 5, &mut state).unwrap();
    assert!(entries == backlog.entries[..11], "eight short entries are the most");
    assert_eq!(backlog.direct_reads(), 3);
}

#[test]
fn a_second_reader_of_entries_makes_the_group_use_the_page_cache() {
    let backlog = Backlog::new(false, LONG);
    backlog.replay(1..=2, 1);

    backlog.replay(1..=10, 1);
    assert_eq!(backlog.direct_reads(), 2);
}

#[test]
fn the_end_of_the_kernels_read_ahead_is_not_taken_for_a_second_reader() {
    let backlog = Backlog::new(false, LONG);
    backlog.replay(1..=1, 1);

    let file = backlog.vfs.open(&backlog.log.group.segments.get(1).unwrap().path, Open::Existing).unwrap();
    file.prefetch(0, LONG as u64 / 3);
    backlog.replay(1..=3, 1);
    assert_eq!(backlog.direct_reads(), 1 + 3);
}

#[test]
fn without_direct_io_entries_go_through_the_page_cache() {
    let backlog = Backlog::new(true, LONG);
    backlog.vfs.refuse_direct_io();

    backlog.replay(1..=20, 2);
    assert_eq!(backlog.direct_reads(), 0);
}

#[test]
fn a_damaged_entry_is_repaired_and_not_served() {
    for is_unreadable in [false, true] {
        let backlog = Backlog::new(false, LONG);
        let Backlog { vfs, engine, log, entries } = &backlog;
        engine.set_repair_source(Arc::new(Peer { entries: entries.clone(), committed: entries.len() as u64 }));

        // This is in the third entry, which is read ahead.
        let pos = 580_000;
        let segment = log.group.segments.get(1).unwrap();
        if is_unreadable {
            vfs.lose_block(&segment.path, pos / 4096);
        } else {
            vfs.damage(&segment.path, pos, vec![0xEE_u8; 64]);
        }

        backlog.replay(1..=4, 1);
        assert!(backlog.direct_reads() >= 2);
    }
}
