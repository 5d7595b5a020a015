//! The facts about one partition, collected during the pass over a history and checked at its end.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::Arc,
};

use crate::{event::Key, ranges::Ranges};

/// The number of pairs collected before the first sort.
const UNSORTED_MIN: usize = 4096;

/// The outcome of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    Failed,
    Unknown,
}

/// A record that was sent.
#[derive(Clone, Debug)]
pub(crate) struct Send {
    pub(crate) value: u64,
    /// The acknowledged offset.
    pub(crate) offset: Option<u64>,
    /// The lowest offset that the record may get: the known end of the log when it was sent.
    pub(crate) lowest: u64,
    pub(crate) process: u32,
    pub(crate) outcome: Outcome,
}

/// Two consecutive records of a reader whose offsets are not consecutive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Jump {
    pub(crate) process: u32,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Whether both records are in the same poll.
    pub(crate) is_internal: bool,
    /// The next reported log start. Retention may already have removed the records below it.
    pub(crate) log_start: u64,
}

/// A consumer group's progress in a partition.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) group: Arc<str>,
    /// The committed offset.
    pub(crate) committed: u64,
    /// The offsets delivered to any member.
    pub(crate) delivered: Ranges,
}

/// The facts about one partition.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) key: Key,
    /// In invocation order.
    pub(crate) sends: Vec<Send>,
    pub(crate) reads: Reads,
    pub(crate) jumps: Vec<Jump>,
    /// Each replica's contents: offsets, and the hash of the log up to each.
    pub(crate) replicas: BTreeMap<u64, Vec<(u64, u64)>>,
    /// The progress of each consumer group.
    pub(crate) groups: Vec<Progress>,
    /// The offset after the last one that the final reader received.
    pub(crate) read_until: Option<u64>,
    /// Records below it were removed by retention.
    pub(crate) log_start: u64,
    /// The offset ranges that a final reader read completely at some time.
    fully_read: Vec<Range<u64>>,
    /// The end of the final reads since the log start was last reported.
    fully_read_until: u64,
    /// The number of jumps whose `log_start` is set.
    resolved_jumps: usize,
    /// The offset after the last one that is known to hold a record.
    pub(crate) next: u64,
}

impl Partition {
    pub(crate) fn new(key: Key) -> Self {
        Self {
            key,
            sends: Vec::new(),
            reads: Reads::default(),
            jumps: Vec::new(),
            replicas: BTreeMap::new(),
            groups: Vec::new(),
            read_until: None,
            log_start: 0,
            fully_read: Vec::new(),
            fully_read_until: 0,
            resolved_jumps: 0,
            next: 0,
        }
    }

    /// Records that a final reader read everything up to `end`.
    pub(crate) fn record_final_read(&mut self, end: u64) {
        self.read_until = self.read_until.max(Some(end));
        self.fully_read_until = self.fully_read_until.max(end);
    }

    /// Records a new log start. Reads since the previous report may lack the records below it, but no others.
    pub(crate) fn record_log_start(&mut self, offset: u64) {
        let start = self.log_start.max(offset);
        self.log_start = start;
        self.jumps[self.resolved_jumps..].iter_mut().for_each(|jump| jump.log_start = start);
        self.resolved_jumps = self.jumps.len();
        let end = std::mem::take(&mut self.fully_read_until);
        match self.fully_read.last_mut().filter(|last| start <= last.end) {
            Some(last) => last.end = last.end.max(end),
            None if start < end => self.fully_read.push(start..end),
            None => {}
        }
    }

    /// Whether a record at this offset must have been visible to a final reader.
    pub(crate) fn must_be_read(&self, offset: u64) -> bool {
        offset >= self.log_start || self.fully_read.iter().any(|range| range.contains(&offset))
    }

    /// Records that this offset holds a record.
    pub(crate) fn record_stored(&mut self, offset: u64) {
        self.next = self.next.max(offset.saturating_add(1));
    }
}

/// The (offset, value) pairs that were read, deduplicated across readers.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    pairs: Vec<(u64, u64)>,
    /// The number of pairs after the last sort.
    sorted: usize,
}

impl Reads {
    pub(crate) fn add(&mut self, offset: u64, value: u64) {
        // Sorting whenever the count has doubled costs O(n log n) in total, and keeps at most twice the necessary
        // pairs.
        if self.pairs.len() >= UNSORTED_MIN.max(self.sorted * 2) {
            self.sort();
        }
        self.pairs.push((offset, value));
    }

    fn sort(&mut self) {
        // The stable sort is fast on sorted runs, which is what readers produce.
        self.pairs.sort();
        self.pairs.dedup();
        self.sorted = self.pairs.len();
    }

    pub(crate) fn offsets_by_value(&self) -> HashMap<u64, u64> {
        self.pairs.iter().map(|&(offset, value)| (value, offset)).collect()
    }

    /// The distinct (offset, value) pairs, sorted.
    pub(crate) fn into_pairs(mut self) -> Vec<(u64, u64)> {
        self.sort();
        self.pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_kept_once() {
        let mut reads = Reads::default();
        for _ in 0..10 {
            for offset in 0..5_000 {
                reads.add(offset, offset + 1);
            }
        }
        assert!(reads.pairs.capacity() <= 1 << 14, "{}", reads.pairs.capacity());
        assert_eq!(reads.into_pairs(), (0..5_000).map(|offset| (offset, offset + 1)).collect::<Vec<_>>());
    }
}
