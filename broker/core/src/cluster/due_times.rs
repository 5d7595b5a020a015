//! The delivery times that a coordinator has read from the partitions of its groups, at feature level 14. From
//! level 15 it asks their due indexes, so this goes when the floor rises.
//!
//! A commit does not list the delayed records that a member holds in memory, or that nobody has read. Only the log has
//! their times, so the coordinator reads each unfinished record once. The times don't depend on the group.
//!
//! Invariant: in the offsets that were read, each record that was not due then is in a run until its time.

use std::collections::BTreeMap;

use busbar_delivery::ranges::Ranges;
use busbar_machine::group::PartitionKey;
use busbar_proto::Offset;
use parking_lot::Mutex;

/// No more is read while a node has this many runs.
const RUNS_MAX: usize = 250_000;
/// A partition with more ranges starts afresh. They add up where one group is stuck and another is busy.
const READ_RANGES_MAX: usize = 4_096;

/// What is known of one partition.
#[derive(Debug, Default)]
pub(crate) struct DueTimes {
    pub(super) read: Ranges,
    /// Consecutive records with one due time: their end and that time, by their start. Disjoint.
    runs: BTreeMap<Offset, (Offset, i64)>,
}

impl DueTimes {
    /// Adds the result of reading `start..end`: the offset and the time of each record that is not due, in order.
    pub(crate) fn insert(&mut self, start: Offset, end: Offset, delayed: impl IntoIterator<Item = (Offset, i64)>) {
        for (offset, due_ms) in delayed.into_iter().filter(|(offset, _)| !self.read.contains(*offset)) {
            let continued = self.runs.range(..offset).next_back().filter(|(_, run)| **run == (offset, due_ms));
            let run_start = continued.map_or(offset, |(from, _)| *from);
            self.runs.insert(run_start, (offset.advance(1), due_ms));
        }
        self.read.insert(start, end);
    }

    /// The ranges within `start..end` whose records are known not to be due, in order.
    pub(super) fn delayed_within(
        &self,
        start: Offset,
        end: Offset,
        now_ms: i64,
    ) -> impl Iterator<Item = (Offset, Offset)> {
        let first = self.runs.range(..=start).next_back().map_or(start, |(from, _)| *from);
        let overlapping = self.runs.range(first..).take_while(move |(from, _)| **from < end);
        let delayed = overlapping.filter(move |(_, (_, due_ms))| *due_ms > now_ms);
        delayed.map(move |(from, (to, _))| (start.max(*from), end.min(*to))).filter(|(from, to)| from < to)
    }
}

/// The due times of all partitions.
#[derive(Default)]
pub struct DueTimeTable(Mutex<BTreeMap<PartitionKey, DueTimes>>);

impl DueTimeTable {
    pub(crate) fn with<T>(&self, key: PartitionKey, access: impl FnOnce(&mut DueTimes) -> T) -> T {
        access(self.0.lock().entry(key).or_default())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.lock().values().map(|times| times.runs.len()).sum::<usize>() >= RUNS_MAX
    }

    /// Keeps only the partitions in `starts`, each from that offset on, and only the records that are not due.
    pub(crate) fn retain(&self, starts: &BTreeMap<PartitionKey, Offset>, now_ms: i64) {
        self.0.lock().retain(|key, times| {
            let Some(&start) = starts.get(key) else { return false };
            // A run is kept whole, so its offsets must stay read.
            let spanning = times.runs.range(..start).next_back().filter(|(_, (end, _))| *end > start);
            let start = spanning.map_or(start, |(from, _)| *from);
            let read_end = times.read.absorb(start);
            times.read.insert(start, read_end);
            times.runs.retain(|_, (end, due_ms)| *end > start && *due_ms > now_ms);
            times.read.count() <= READ_RANGES_MAX
        });
    }
}
