//! Decides which bytes of new segments stay in the kernel's page cache: the newest bytes of groups that expect readers,
//! up to a budget. Dropping all other bytes lets the journal reuse their pages, which is cheaper than allocating new
//! pages (docs/internals/decisions/0009). These are only hints to the kernel, and no data depends on them.
//!
//! Writes need new pages until the budget is full. Keeping every replica's pages would slow the synced writes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::group::Group;
use crate::vfs::{Open, Vfs};

/// A shorter range stays cached, because dropping it is not worth a system call.
const DROPPED_BYTES_MIN: u64 = 256 << 10;
/// A file's consecutive runs are counted as one, up to `budget / RUNS_PER_BUDGET`. That bounds the ledger's memory,
/// however large the budget is.
const RUNS_PER_BUDGET: u64 = 1024;

/// The budget of the page cache.
pub(crate) struct PageCache {
    budget: u64,
    ledger: Mutex<Ledger>,
}

/// The runs that count towards the budget. Runs are numbered in the order of their last write.
#[derive(Default)]
struct Ledger {
    runs: BTreeMap<u64, Kept>,
    /// The numbers of each file's runs, ascending. No list is empty.
    numbers_by_path: BTreeMap<PathBuf, VecDeque<u64>>,
    next_number: u64,
    /// The sum over `runs`.
    bytes: u64,
}

/// A run of cached bytes in one file. The file is not held open, because that would delay its deletion.
pub(crate) struct Kept {
    pub(crate) path: PathBuf,
    /// All of the cached bytes are below this offset.
    pub(crate) end: u64,
    pub(crate) bytes: u64,
}

impl PageCache {
    pub(crate) fn new(budget: u64) -> PageCache {
        PageCache { budget, ledger: Mutex::default() }
    }

    /// Whether the group's new segments should stay cached.
    pub(crate) fn wants(&self, group: &Group) -> bool {
        self.budget > 0 && group.expects_readers.load(Relaxed)
    }

    /// Counts new bytes, and drops the oldest beyond the budget. Maintenance thread only.
    pub(crate) fn keep(&self, vfs: &dyn Vfs, new: Kept) {
        for old in self.push(new) {
            if let Ok(file) = vfs.open(&old.path, Open::Existing) {
                file.drop_page_cache(0..old.end);
            }
        }
    }

    /// Stops counting a file that was deleted or replaced. Its bytes would otherwise push out those of older files.
    pub(crate) fn forget(&self, path: &Path) {
        let mut ledger = self.ledger.lock();
        for number in ledger.numbers_by_path.remove(path).unwrap_or_default() {
            let run = ledger.runs.remove(&number).expect("each listed number has a run");
            ledger.bytes -= run.bytes;
        }
    }

    /// Adds `new`, and removes and returns the oldest runs that exceed the budget.
    fn push(&self, new: Kept) -> Vec<Kept> {
        let mut ledger = self.ledger.lock();
        ledger.add(new, self.budget / RUNS_PER_BUDGET);

        let mut evicted = Vec::new();
        while ledger.bytes > self.budget
            && let Some(oldest) = ledger.pop_oldest()
        {
            evicted.push(oldest);
        }
        evicted
    }
}

impl Ledger {
    /// Adds the newest run. The file's previous run becomes part of it, if that is shorter than `joined_below`.
    fn add(&mut self, mut new: Kept, joined_below: u64) {
        self.bytes += new.bytes;
        let numbers = self.numbers_by_path.entry(new.path.clone()).or_default();
        if let Some(&previous) = numbers.back()
            && let Entry::Occupied(run) = self.runs.entry(previous)
            && run.get().bytes < joined_below
        {
            new.bytes += run.remove().bytes;
            numbers.pop_back();
        }

        numbers.push_back(self.next_number);
        self.runs.insert(self.next_number, new);
        self.next_number += 1;
    }

    fn pop_oldest(&mut self) -> Option<Kept> {
        let (_, oldest) = self.runs.pop_first()?;
        self.bytes -= oldest.bytes;

        let numbers = self.numbers_by_path.get_mut(&oldest.path).expect("each run is listed under its path");
        numbers.pop_front();
        if numbers.is_empty() {
            self.numbers_by_path.remove(&oldest.path);
        }
        Some(oldest)
    }
}

/// The ranges to drop from the page cache for a file of `len` bytes, so that the `wanted` ranges stay. The `wanted`
/// ranges must not overlap.
pub(crate) fn unwanted(mut wanted: Vec<Range<u64>>, len: u64) -> Vec<Range<u64>> {
    wanted.sort_unstable_by_key(|range| range.start);
    let starts = std::iter::once(0).chain(wanted.iter().map(|range| range.end));
    let ends = wanted.iter().map(|range| range.start).chain([len]);
    starts.zip(ends).filter(|(start, end)| start + DROPPED_BYTES_MIN <= *end).map(|(start, end)| start..end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn long_gaps_between_wanted_ranges_are_dropped() {
        let wanted = vec![5 * MIB..6 * MIB, MIB..2 * MIB, 2 * MIB + 4096..3 * MIB];
        assert_eq!(unwanted(wanted, 8 * MIB), [0..MIB, 3 * MIB..5 * MIB, 6 * MIB..8 * MIB]);
        assert_eq!(unwanted(Vec::new(), MIB).pop(), Some(0..MIB));
    }

    #[test]
    fn the_oldest_bytes_beyond_the_budget_are_dropped() {
        let cache = PageCache::new(10);
        for (end, bytes, want) in [(1, 4, vec![]), (2, 6, vec![]), (3, 1, vec![1]), (4, 11, vec![2, 3, 4])] {
            let dropped = cache.push(Kept { path: PathBuf::new(), end, bytes });
            assert_eq!(dropped.iter().map(|kept| kept.end).collect::<Vec<u64>>(), want);
        }
    }

    #[test]
    fn the_ledger_grows_with_neither_short_runs_nor_deleted_files() {
        let cache = PageCache::new(1024 * MIB);
        let paths = ["a", "b"].map(PathBuf::from);
        for end in (1..=800).map(|run| run * MIB / 8) {
            for path in &paths {
                assert!(cache.push(Kept { path: path.clone(), end, bytes: MIB / 8 }).is_empty());
            }
        }

        let sizes = || {
            let ledger = cache.ledger.lock();
            (ledger.numbers_by_path.len(), ledger.runs.len(), ledger.bytes)
        };
        assert_eq!(sizes(), (2, 200, 200 * MIB));
        cache.forget(&paths[0]);
        assert_eq!(sizes(), (1, 100, 100 * MIB));

        let dropped = cache.push(Kept { path: paths[0].clone(), end: 1024 * MIB, bytes: 1024 * MIB });
        assert!(dropped.iter().map(|run| run.end).eq((1..=100).map(|run| run * MIB)));
        assert_eq!(sizes(), (1, 1, 1024 * MIB));
    }
}
