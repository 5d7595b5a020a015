//! Takes due records back by *rescans*, which read the due ranges from the log again. They serve a cluster below
//! feature level 15, whose partitions have no index of due times.

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{Clock, NewRecord, Turns, Window};
use crate::delayed_ranges::NEVER;

impl<R> Window<R> {
    /// Chooses between the partition's index and rescans. A running rescan may end at any record.
    pub fn use_index(&mut self, uses_index: bool) {
        self.uses_index = uses_index;
        self.turns = Turns::default();
        self.ranges.rewind();
    }

    /// The offset at which a running rescan reads on. Ends the rescan if it is complete, or if its turn is over.
    pub(super) fn continue_rescan(&mut self, clock: &Clock) -> Option<Offset> {
        if !self.turns.is_rescanning() {
            return None;
        }

        let unread = self.rescan_position();
        if unread.is_some_and(|position| !self.turns.is_over(position, clock.now)) {
            return unread;
        }
        let is_complete = unread.is_none();
        self.turns.end_rescan(is_complete, clock.now);
        None
    }

    /// Whether to read on at `next_offset`, instead of starting a rescan.
    pub(super) fn is_turn_of_new_records(&mut self, clock: &Clock, has_backlog: impl FnOnce(Offset) -> bool) -> bool {
        let is_any_range_due = self.ranges.earliest_ms() <= clock.shared_ms;
        // The unfinished records that an earlier owner took back from the ranges come first.
        let has_inherited = self.next_offset < self.ranges.end().min(self.stop);
        if !is_any_range_due || has_inherited {
            return true;
        }

        let has_used_its_time = self.turns.is_over(self.next_offset, clock.now);
        // A pause follows each rescan, to limit how often the subscription is reopened.
        if self.turns.is_paused(clock.now) {
            return true;
        }
        !has_used_its_time && !self.stops_before(self.next_offset) && has_backlog(self.next_offset)
    }

    /// Starts a rescan for the records that are due by a cutoff time, usually now. Returns the first offset to read, or
    /// `None` if this member has no due range to read.
    pub(super) fn begin_rescan(&mut self, clock: &Clock) -> Option<Offset> {
        // An interrupted rescan keeps its cutoff, or later ranges would overtake earlier ones.
        let is_interrupted = self.rescan_position().is_some();
        self.cutoff_ms = if is_interrupted { self.cutoff_ms.min(clock.shared_ms) } else { clock.shared_ms };
        self.ranges.rewind();

        let position = self.rescan_position()?;
        self.turns.start_rescan();
        Some(position)
    }

    fn rescan_position(&mut self) -> Option<Offset> {
        self.ranges.rescan_position(self.cutoff_ms).filter(|&position| position < self.stop)
    }

    /// When [`Self::position`] may start a rescan. Always in the future.
    pub fn rescan_at(&self, clock: &Clock) -> Option<Instant> {
        if self.uses_index {
            return None;
        }
        let due_ms = Some(self.ranges.earliest_ms()).filter(|&due_ms| due_ms != NEVER && !self.is_rescanning())?;
        Some(self.turns.check_at(clock.at_shared_ms(due_ms), clock.now))
    }

    /// Passes a record to the rescan. Returns whether it is taken back, so that it is no longer done.
    pub(super) fn rescan(&mut self, record: &NewRecord<R>) -> bool {
        let offset = record.offset;
        let is_due = self.ranges.rescan(offset, record.times.waits_until(), self.cutoff_ms);
        self.change();
        if !is_due || self.entries.contains_key(&offset) {
            self.turns.count_read_in_vain();
            return false;
        }

        self.take_back(offset);
        self.reread_version = self.taken_back;
        true
    }
}
