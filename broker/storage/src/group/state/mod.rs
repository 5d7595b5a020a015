//! The state of one group's log in memory: its entries, their locations, and how far it is durable.
//!
//! ```text
//!   first          slots.base            cache begins    durable   written      next
//!     |  segments      |      journal files     |            |        |           |
//!     [--------------- )[-----------------------:------------:--------)           )
//!                                               [ --------- tail cache --------- )
//! ```
//!
//! A **slot** is an entry's location in the journal. A **mark** is a number from the caller that never decreases.
//!
//! Invariants:
//! - `first <= slots.base <= slots.end() <= next`, `durable_next <= next`, and `cache` ends at `next`.
//! - Entries at or above `slots.end()` exist only in the cache and are never evicted.
//! - Entries below `slots.base` are in segments. They are committed and never truncated.
//! - `committed` and `first` never decrease.
//! - Recording or repairing damage never changes the log's length.
//!
//! This module does no I/O and runs no callbacks. Callers hold the group's lock briefly. Lock order: the group, then
//! the journal's queue.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use super::slots::{Slot, Slots};
use crate::error::AppendError;
use crate::hard_state::{HardState, SegmentEnd};
use crate::replica_tombstone::ReplicaTombstone;
use crate::types::{Entry, GroupId, INDEX_LIMIT, LogState, Position};

/// A truncation that took effect in memory and has not reached the journal yet.
#[derive(Clone, Copy, Debug)]
struct Truncation {
    epoch: u64,
    next: u64,
}

/// The mutable state of one group's log.
#[derive(Debug, Default)]
pub(crate) struct GroupState {
    /// The hard state as callers see it, including changes that are not written yet.
    pub(crate) hard: HardState,
    pub(crate) slots: Slots,
    pub(crate) cache: VecDeque<Entry>,
    pub(crate) durable_next: u64,
    /// The durable start of the log. Segments below it can be deleted.
    pub(crate) first_durable: u64,
    /// The number of truncations so far. A queued write carries its epoch, which tells which truncations came later.
    pub(crate) epoch: u64,
    truncations: VecDeque<Truncation>,
    /// Entries below this index may move into segments. They count as committed only once they move.
    pub(crate) movable: u64,
    /// `hard.committed` is ahead of the journal, and the group is queued for the writer to record it.
    pub(crate) committed_dirty: bool,
    pub(crate) removed: bool,
    /// The number of truncations, purges and removals queued so far, and how many of them are durable. Dropped entries
    /// leave memory at once, but their file must not be recycled until the drop is durable.
    pub(crate) drops: u64,
    pub(crate) drops_durable: u64,
    /// Entries in the journal that are known to be damaged, or lost.
    pub(crate) damaged: BTreeSet<u64>,
    /// The lost entries whose term is also unknown. The term in their slot is an upper bound.
    pub(crate) unknown_term: BTreeSet<u64>,
    /// Damaged entries, in the journal or in segments, for which the last repair found no intact copy.
    pub(crate) missing: Vec<Range<u64>>,
    /// The last position of this group's removed log, kept until the new log reaches it. See
    /// [`crate::replica_tombstone`].
    pub(crate) replica_tombstone: Option<Position>,
}

impl GroupState {
    /// Builds the state from the results of recovery.
    pub(crate) fn recovered(
        hard: HardState,
        slots: Slots,
        damaged: BTreeSet<u64>,
        unknown_term: BTreeSet<u64>,
    ) -> GroupState {
        let durable_next = hard.next;
        let first_durable = hard.first;
        GroupState { hard, slots, durable_next, first_durable, damaged, unknown_term, ..GroupState::default() }
    }

    /// An empty log. A group that returns to this node starts from its tombstone.
    pub(crate) fn new(replica_tombstone: Option<&ReplicaTombstone>) -> GroupState {
        let hard = replica_tombstone.map(ReplicaTombstone::initial_state).unwrap_or_default();
        GroupState {
            hard,
            replica_tombstone: replica_tombstone.and_then(|tombstone| tombstone.last),
            ..GroupState::default()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.hard.first == self.hard.next
    }

    /// Last entry, or the purge position of an empty log.
    pub(crate) fn last(&self) -> Option<Position> {
        self.hard.last()
    }

    pub(crate) fn state(&self) -> LogState {
        let held = !self.is_empty();
        LogState {
            first: held.then_some(self.hard.first),
            last: self.last(),
            purged: self.hard.purged,
            last_mark: held.then_some(self.hard.last_mark),
        }
    }

    /// The committed position, clamped to the locally durable end.
    pub(crate) fn committed(&self) -> Option<Position> {
        let saved = self.hard.committed?;
        if saved.index < self.durable_next {
            return Some(saved);
        }
        if self.durable_next <= self.hard.first {
            return self.hard.purged; // no entry of the log is durable
        }
        let index = self.durable_next - 1;
        self.term_at(index).map(|term| Position { term, index })
    }

    /// Marks the entries below `next` as committed, because they are about to move into a segment, which is never
    /// truncated.
    pub(crate) fn commit_below(&mut self, next: u64) {
        let Some(index) = next.checked_sub(1) else { return };
        if self.hard.committed.is_none_or(|at| at.index < index)
            && let Some(term) = self.term_at(index)
        {
            self.hard.committed = Some(Position { term, index });
        }
    }

    /// First index held by the cache.
    pub(crate) fn cache_base(&self) -> u64 {
        self.hard.next - self.cache.len() as u64
    }

    pub(crate) fn cached(&self, index: u64) -> Option<&Entry> {
        self.cache.get(usize::try_from(index.checked_sub(self.cache_base())?).ok()?)
    }

    /// The cached entries in `from..to`: at most `count` entries and `bytes` bytes. The first entry may exceed `bytes`.
    pub(crate) fn cached_run(&self, from: u64, to: u64, count: usize, bytes: u64) -> Vec<Entry> {
        let Some(skip) = from.checked_sub(self.cache_base()).and_then(|skip| usize::try_from(skip).ok()) else {
            return Vec::new();
        };
        let count = count.min(usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX));

        let mut run = Vec::new();
        let mut run_bytes = 0;
        for entry in self.cache.iter().skip(skip).take(count) {
            let is_first = run_bytes == 0;
            run_bytes += entry.cost() as u64;
            if !is_first && run_bytes > bytes {
                break;
            }
            run.push(entry.clone());
        }
        run
    }

    /// The term of an entry in memory or in the journal, or of the last entry in segments.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        self.term_and_mark(index).map(|(term, _)| term)
    }

    pub(crate) fn term_and_mark(&self, index: u64) -> Option<(u64, u64)> {
        if let Some(entry) = self.cached(index) {
            return Some((entry.term, entry.mark));
        }
        if let Some(slot) = self.slots.get(index) {
            return Some((slot.term, slot.mark));
        }
        self.hard.segment.filter(|end| end.last.index == index).map(|end| (end.last.term, end.mark))
    }

    /// Checks that `entries` can be appended at the log's end.
    pub(crate) fn check_append(&self, group: GroupId, entries: &[Entry], limit: usize) -> Result<(), AppendError> {
        let mut expected = if self.hard.started { self.hard.next } else { entries.first().map_or(0, |e| e.index) };
        let mut before = if self.is_empty() { 0 } else { self.hard.last_mark };
        for entry in entries {
            let index = entry.index;
            let bytes = entry.payload.len();

            if index != expected || index >= INDEX_LIMIT {
                return Err(AppendError::NotContiguous { group, expected, found: index });
            }
            if entry.mark < before {
                return Err(AppendError::MarkDecreased { group, index, before, found: entry.mark });
            }
            if bytes > limit || entry.head_len as usize > bytes {
                return Err(AppendError::TooLarge { group, index, bytes, limit });
            }

            expected = index + 1;
            before = entry.mark;
        }
        Ok(())
    }

    /// Appends checked entries and returns the memory that they are charged.
    pub(crate) fn push(&mut self, entries: &[Entry]) -> usize {
        let mut cost = 0;
        for entry in entries {
            if !self.hard.started {
                self.begin(entry.index);
            }
            assert_eq!(entry.index, self.hard.next, "entries are contiguous");
            self.hard.next = entry.index + 1;
            self.hard.last_term = entry.term;
            self.hard.last_mark = entry.mark;
            cost += entry.cost();
            self.cache.push_back(entry.clone());
        }

        self.clear_reached_tombstone();
        cost
    }

    fn clear_reached_tombstone(&mut self) {
        let last = self.last();
        self.replica_tombstone = self.replica_tombstone.filter(|tombstone| Some(*tombstone) > last);
    }

    fn begin(&mut self, index: u64) {
        self.hard.started = true;
        self.hard.first = index;
        self.hard.next = index;
        self.slots.base = index;
        self.durable_next = index;
    }

    /// Truncates the entries from `next` on. Returns the freed cache bytes, and the term and mark of the new last
    /// entry.
    pub(crate) fn truncate(&mut self, next: u64) -> (usize, (u64, u64)) {
        let next = next.clamp(self.hard.first, self.hard.next);
        assert!(next >= self.slots.base, "a truncation never reaches into segments");
        assert!(self.hard.committed.is_none_or(|at| at.index < next), "a truncation never removes committed entries");

        let mut freed = 0;
        while self.hard.next > next {
            freed += self.cache.pop_back().map_or(0, |entry| entry.cost());
            self.hard.next -= 1;
        }

        self.slots.truncate_to(next);
        self.movable = self.movable.min(next);
        self.note_truncation(next);

        let last = if self.is_empty() { None } else { self.term_and_mark(next - 1) };
        (self.hard.last_term, self.hard.last_mark) = last.unwrap_or_default();

        self.damaged.split_off(&next);
        self.unknown_term.split_off(&next);
        self.missing.retain(|known| known.start < next);
        (freed, (self.hard.last_term, self.hard.last_mark))
    }

    fn note_truncation(&mut self, next: u64) {
        self.epoch += 1;
        self.truncations.push_back(Truncation { epoch: self.epoch, next });
        self.durable_next = self.durable_next.min(next);
    }

    /// Advances the log's start. Returns the freed cache bytes, or `None` if the start does not move.
    pub(crate) fn purge(&mut self, upto: Position) -> Option<usize> {
        let first = upto.index.checked_add(1).filter(|first| *first <= INDEX_LIMIT)?;
        if self.hard.is_purged_below(first) {
            return None;
        }

        if !self.hard.started {
            self.begin(first);
        }
        self.hard.purged = Some(upto);
        self.hard.first = first;
        if self.hard.committed.is_none_or(|at| at.index < upto.index) {
            self.hard.committed = Some(upto);
        }

        let mut freed = 0;
        while self.cache_base() < first {
            match self.cache.pop_front() {
                Some(entry) => freed += entry.cost(),
                None => break,
            }
        }

        // Queued writes of purged entries fall below the new base and get no slot.
        self.hard.next = self.hard.next.max(first);
        self.slots.drop_below(first);
        self.durable_next = self.durable_next.max(first);
        self.damaged = self.damaged.split_off(&first);
        self.unknown_term = self.unknown_term.split_off(&first);
        self.missing.retain(|known| known.end > first);
        self.clear_reached_tombstone();
        Some(freed)
    }

    /// The lowest index truncated after `epoch`. A write queued in `epoch` is obsolete from that index on.
    pub(crate) fn limit(&self, epoch: u64) -> u64 {
        self.truncations.iter().filter(|cut| cut.epoch > epoch).map(|cut| cut.next).min().unwrap_or(u64::MAX)
    }

    /// Records that the truncations up to `epoch` have reached the journal.
    pub(crate) fn truncation_written(&mut self, epoch: u64) {
        self.truncations.retain(|cut| cut.epoch > epoch);
    }

    /// Records the slots of written entries `from..`, skipping entries that were truncated or purged meanwhile.
    pub(crate) fn set_slots(&mut self, epoch: u64, from: u64, slots: &[Slot]) {
        let limit = self.limit(epoch).min(self.hard.next);
        for (index, slot) in (from..).zip(slots) {
            if index >= limit || index < self.slots.base {
                continue;
            }
            assert_eq!(index, self.slots.end(), "entries get their slots in order");
            self.slots.push(*slot);
        }
    }

    /// Records that a write queued in `epoch` made the entries below `next` durable.
    pub(crate) fn mark_durable(&mut self, epoch: u64, next: u64) {
        let next = next.min(self.limit(epoch)).min(self.hard.next);
        self.durable_next = self.durable_next.max(next);
    }

    /// Records that all entries up to `end` are durable in segments. Ignored if the group was removed meanwhile.
    pub(crate) fn retired(&mut self, end: SegmentEnd) {
        if self.removed || end.last.index < self.hard.first {
            return;
        }

        assert!(
            self.hard.committed.is_some_and(|at| at.index >= end.last.index),
            "segments hold committed entries only"
        );
        self.hard.segment = Some(end);
        self.slots.drop_below(end.last.index + 1);
        self.damaged = self.damaged.split_off(&self.slots.base);
    }

    /// Evicts the entries up to `index` from the cache, except those not yet written. Returns the freed bytes.
    pub(crate) fn evict(&mut self, index: u64) -> usize {
        let end = self.slots.end().min(index.saturating_add(1));
        let mut freed = 0;
        while self.cache_base() < end {
            match self.cache.pop_front() {
                Some(entry) => freed += entry.cost(),
                None => break,
            }
        }
        freed
    }

    /// Clears the state and marks the group as removed. Returns the freed cache bytes.
    pub(crate) fn clear(&mut self) -> usize {
        let freed = self.cache.iter().map(Entry::cost).sum();
        let drops = self.drops;
        let drops_durable = self.drops_durable;
        *self = GroupState { removed: true, drops, drops_durable, ..GroupState::default() };
        freed
    }

    /// The run of lost entries that starts at `index`. Empty if that entry is not lost.
    pub(crate) fn lost_from(&self, index: u64) -> Range<u64> {
        let is_lost = |index: &u64| self.slots.get(*index).is_some_and(Slot::is_lost);
        index..index + (index..self.hard.next).take_while(is_lost).count() as u64
    }

    /// The first known position after a run of lost entries that ends before `end`: entry `end`, or else the log's last
    /// entry.
    pub(crate) fn position_after(&self, end: u64) -> Option<Position> {
        let next = self.term_at(end).map(|term| Position { term, index: end });
        next.or_else(|| self.last())
    }

    /// Whether a verified copy of entry `index` can replace the damaged entry in the file `from`, or a lost entry. A
    /// lost entry of unknown term takes the copy's term.
    pub(crate) fn accepts_copy(&mut self, index: u64, from: u32, term: u64) -> bool {
        let Some(slot) = self.slots.get_mut(index).filter(|slot| slot.tag == from) else { return false };
        if slot.is_lost() && self.unknown_term.remove(&index) {
            slot.term = term;
        }
        slot.term == term
    }

    /// Clears the damage flag of entry `index` if it is still in `slot`: the read error was transient.
    pub(crate) fn mark_intact(&mut self, index: u64, slot: &Slot) {
        if self.slots.get(index) == Some(slot) {
            self.damaged.remove(&index);
        }
    }

    /// Whether the entry is damaged and the last repair found no intact copy. False if the entry's term is unknown,
    /// because a guessed term must never be written.
    pub(crate) fn is_unrepairable(&self, index: u64) -> bool {
        let is_known = self.damaged.contains(&index) && !self.unknown_term.contains(&index);
        is_known && self.missing.iter().any(|missing| missing.contains(&index))
    }

    /// Records a repair attempt on the entries `seen`, of which `missing` remain damaged.
    pub(crate) fn note_missing(&mut self, seen: &Range<u64>, missing: &[Range<u64>]) {
        // The new result replaces what was known about `seen`. Earlier ranges keep their unpurged parts on either side.
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for earlier in std::mem::take(&mut self.missing) {
            let start = earlier.start.max(self.hard.first);
            let below_seen = start..earlier.end.min(seen.start);
            let above_seen = start.max(seen.end)..earlier.end;
            ranges.extend([below_seen, above_seen]);
        }
        ranges.extend_from_slice(missing);
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by_key(|range| range.start);

        // Join the ranges that touch or overlap.
        for range in ranges {
            match self.missing.last_mut() {
                Some(previous) if previous.end >= range.start => previous.end = previous.end.max(range.end),
                _ => self.missing.push(range),
            }
        }
    }
}

#[cfg(test)]
mod tests;
