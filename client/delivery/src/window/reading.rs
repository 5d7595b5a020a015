//! What a window reads next: new records, or delayed ranges that are due.
//!
//! While the window has space, a delayed record waits in it. Beyond that, delayed records are *spilled*: they leave
//! memory, count as done in the window's own sets, and are covered by a delayed range instead. A *rescan* reads the
//! ranges that are due and takes their due records back into the window.
//!
//! Invariants:
//! - the committed offset never passes a delayed range;
//! - a record that a rescan takes back is delivered only after that is committed, so a crash makes it a suspect
//!   and leaves those that still wait alone;
//! - a delayed record is not delivered before an earlier one that is due no later.

use std::ops::Range;

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{Clock, NewRecord, Phase, Version, Window};
use crate::delayed_ranges::{DelayedRange, NEVER};

/// The most entries beside which a delayed record waits in memory. So many always fit into the committed state.
const SPILL_ENTRIES_MAX: usize = 500;

/// Unfinished records that retention removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncated {
    pub offsets: Range<Offset>,
    pub records: u64,
}

impl<R> Window<R> {
    /// Chooses between new records and a rescan, and returns the offset to read next. `has_backlog` says whether new
    /// records may be stored at an offset or beyond.
    pub fn position(&mut self, clock: &Clock, has_backlog: impl FnOnce(Offset) -> bool) -> Offset {
        if let Some(position) = self.postponed.runs.position() {
            return position;
        }
        if self.turns.is_rescanning() {
            match self.rescan_position() {
                Some(position) if !self.turns.is_over(position, clock.now) => return position,
                position => self.turns.end_rescan(position.is_none(), clock.now),
            }
        }
        // An earlier owner may have finished what comes next.
        self.next_offset = self.done.first_missing(self.next_offset.max(self.done_up_to));
        // The unfinished records that an earlier owner took back from the ranges come first.
        let has_inherited = self.next_offset < self.ranges.end().min(self.stop);
        if self.ranges.earliest_ms() > clock.shared_ms || has_inherited {
            return self.next_offset;
        }
        let is_over = self.turns.is_over(self.next_offset, clock.now);
        let may_read_on = !is_over && !self.stops_before(self.next_offset);
        if self.turns.is_paused(clock.now) || (may_read_on && has_backlog(self.next_offset)) {
            return self.next_offset;
        }
        // An interrupted rescan keeps its cutoff, or later ranges would overtake earlier ones.
        let is_interrupted = self.rescan_position().is_some();
        self.cutoff_ms = if is_interrupted { self.cutoff_ms.min(clock.shared_ms) } else { clock.shared_ms };
        self.ranges.rewind();
        let Some(position) = self.rescan_position() else { return self.next_offset };
        self.turns.start_rescan();
        position
    }

    /// Interrupts the rescan, or the pass over postponed records, because the broker can't serve [`Self::position`] now.
    /// New records are read until the next attempt, and no record is skipped.
    pub fn defer_rescan(&mut self, clock: &Clock) {
        if self.postponed.runs.position().is_some() {
            self.postponed.runs.defer_pass(clock.now);
        } else {
            self.turns.defer_rescan(clock.now);
        }
    }

    fn rescan_position(&mut self) -> Option<Offset> {
        self.ranges.rescan_position(self.cutoff_ms).filter(|&position| position < self.stop)
    }

    /// Leaves the record at `offset`, which is read next, and all later ones to the partition's next owner.
    pub fn stop_before(&mut self, offset: Offset) {
        self.skip_to(offset);
        self.stop = self.stop.min(offset);
    }

    /// Whether the record is left to the partition's next owner.
    pub fn stops_before(&self, offset: Offset) -> bool {
        offset >= self.stop
    }

    /// Whether the records from [`Self::position`] on have been read before.
    pub fn is_rescanning(&self) -> bool {
        self.turns.is_rescanning() || self.postponed.runs.position().is_some()
    }

    /// When [`Self::position`] may start a rescan. Always in the future.
    pub fn rescan_at(&self, clock: &Clock) -> Option<Instant> {
        let due_ms = Some(self.ranges.earliest_ms()).filter(|&due_ms| due_ms != NEVER && !self.is_rescanning())?;
        Some(self.turns.check_at(clock.at_shared_ms(due_ms), clock.now))
    }

    /// Moves the position to `offset`, because no record to deliver comes before it.
    pub fn skip_to(&mut self, offset: Offset) {
        if let Some(position) = self.postponed.runs.position() {
            self.drop_spilled(position, offset);
            return;
        }
        if !self.is_rescanning() {
            return self.skip_new_to(offset);
        }
        self.ranges.rescan_skip_to(offset, self.cutoff_ms);
        self.change();
    }

    /// Gives up the unread and the spilled records below the log start. Records in the window are still delivered.
    pub fn truncate(&mut self, log_start: Offset) -> Option<Truncated> {
        let unread_from = self.next_offset.max(self.done_up_to);
        let first_range = self.ranges.as_slice().first();
        let mut start = first_range.map_or(unread_from, |range| range.start.min(unread_from));
        let mut records = self.done.missing_within(unread_from, log_start) + self.ranges.truncate(log_start);
        while let Some(first) = self.postponed.runs.first_offset().filter(|first| *first < log_start) {
            start = start.min(first);
            records += self.drop_spilled(first, log_start);
        }
        self.skip_new_to(log_start);
        self.change();
        (records > 0).then_some(Truncated { offsets: start..log_start, records })
    }

    /// Passes a record to the rescan. Returns whether it is taken back, so that it is no longer done.
    pub(super) fn take_back(&mut self, record: &NewRecord<R>) -> bool {
        let offset = record.offset;
        let is_due = self.ranges.rescan(offset, record.times.waits_until(), self.cutoff_ms);
        self.change();
        if !is_due || self.entries.contains_key(&offset) {
            self.turns.count_read_in_vain();
            return false;
        }
        if offset < self.done_up_to {
            self.done.insert(offset.advance(1), self.done_up_to);
            self.done_up_to = offset;
        } else {
            self.done.remove(offset);
        }
        self.postponed.runs.cut(offset, offset.advance(1), &self.done);
        self.note_taken_back(offset);
        true
    }

    /// Returns the version that must be committed before a record that was spilled is delivered.
    pub(super) fn note_taken_back(&mut self, offset: Offset) -> Version {
        self.taken_back = self.change();
        // So that one commit allows all deliveries, however far apart their offsets are.
        self.last_delivered_end = self.last_delivered_end.max(offset.advance(1));
        self.taken_back
    }

    /// Decides whether a new record is spilled. One that was delivered before is not, because it has a history.
    pub(super) fn spill(&mut self, record: &NewRecord<R>, was_delivered: bool, clock: &Clock) -> bool {
        let Some(due_ms) = record.times.waits_until() else { return false };
        // Waiting behind a range that is due keeps the order of delayed records.
        let mut waits = !was_delivered && (due_ms > clock.shared_ms || due_ms >= self.ranges.earliest_ms());
        if self.ranges.as_slice().is_empty() {
            waits = waits && !self.has_space_to_wait(record.bytes);
            if waits {
                self.spill_entries(clock);
            }
        } else if record.offset < self.ranges.end() {
            // An earlier owner took it back.
            return false;
        }
        if was_delivered {
            self.released_before_ms = self.released_before_ms.max(due_ms + 1);
        }
        self.ranges.push(DelayedRange::of_record(record.offset, due_ms, waits, 0));
        waits
    }

    /// Whether half of the window stays free for other records.
    fn has_space_to_wait(&self, bytes: usize) -> bool {
        self.entries.len() < (self.policy.records_max / 2).min(SPILL_ENTRIES_MAX)
            && self.bytes + bytes <= self.policy.bytes_max / 2
    }

    /// Spills the delayed records that wait in the window.
    fn spill_entries(&mut self, clock: &Clock) {
        let released_before_ms = self.released_before_ms.max(clock.shared_ms.saturating_add(1));
        let waiting = self.entries.iter().filter(|(_, entry)| matches!(entry.phase, Phase::Delayed | Phase::Duplicate));
        let waiting = waiting.filter_map(|(&offset, entry)| Some((offset, entry.times.waits_until()?)));
        let spilled: Vec<_> = waiting.filter(|(_, due_ms)| *due_ms >= released_before_ms).collect();
        for &(offset, due_ms) in &spilled {
            self.ranges.push(DelayedRange::of_record(offset, due_ms, true, released_before_ms));
        }
        // Backwards, so that no duplicate is admitted in place of a spilled record only to be spilled next.
        for &(offset, _) in spilled.iter().rev() {
            self.discard(offset, clock);
        }
    }
}
