//! Tests of reading whole entries of a backlog that is not in the page cache.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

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
        let vfs = SimVfs::new();
        let options = LogOptions { direct_io: true, ..large(promote_files) };
        let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options).unwrap();
        let log = fill(&engine, 2, 1..=(8 << 20) / len as u64, len);
        let entries = read_all(&log);

        for path in vfs.paths() {
            vfs.open(&path, Open::Existing).unwrap().drop_page_cache(0..u64::MAX);
        }
        Backlog { vfs, engine, log, entries }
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
fn the_next_entries_are_read_ahead() {
    let backlog = Backlog::new(false, LONG);
    let mut state = ReaderState::new(Residency::Unknown);

    let entries = driven(&backlog.engine, backlog.log.read_in_order(1..20, 2 * LONG, &mut state)).unwrap();
    assert_eq!(entries.len(), 2);
    assert_eq!(backlog.direct_reads(), 4);
    assert_eq!(state.residency(), Residency::Missed);
}

#[test]
fn short_entries_go_through_the_page_cache() {
    let backlog = Backlog::new(false, 100_000);
    backlog.replay(1..=20, 3);
    assert_eq!(backlog.engine.stats().direct_read_bytes, 0);
}

#[test]
fn a_second_reader_of_entries_makes_the_group_use_the_page_cache() {
    let backlog = Backlog::new(false, LONG);
    backlog.replay(1..=2, 1);

    backlog.replay(1..=10, 1);
    assert_eq!(backlog.direct_reads(), 2);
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

        // The second entry is read ahead.
        let pos = 380_000;
        let segment = log.group.segments.get(1).unwrap();
        if is_unreadable {
            vfs.lose_block(&segment.path, pos / 4096);
        } else {
            vfs.damage(&segment.path, pos, vec![0xEE_u8; 64]);
        }

        backlog.replay(1..=4, 1);
        assert!(backlog.direct_reads() > 0);
    }
}
