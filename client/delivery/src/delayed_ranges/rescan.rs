//! *Rescans*, which find the due records below feature level 15, where partitions have no index of due times. A rescan
//! reads the due ranges from the log again, and releases the records that are due by a cutoff time. Pure.

use busbar_proto::Offset;

use super::{DelayedRange, DelayedRanges};

impl DelayedRanges {
    /// Makes the next rescan start at the first range that is due.
    pub fn rewind(&mut self) {
        self.cursor = None;
    }

    /// The offset at which a rescan for the records due by `cutoff_ms` continues; `None` if it is complete.
    pub fn rescan_position(&mut self, cutoff_ms: i64) -> Option<Offset> {
        if self.cursor.is_none_or(|cursor| self.ranges[cursor].due_ms > cutoff_ms) {
            self.cursor = self.ranges.iter().position(|range| range.due_ms <= cutoff_ms);
        }
        Some(self.ranges[self.cursor?].start)
    }

    /// Moves the rescan to `offset`, because no waiting record comes before it.
    pub fn rescan_skip_to(&mut self, offset: Offset, cutoff_ms: i64) {
        while self.rescan_position(cutoff_ms).is_some_and(|position| position < offset) {
            let Some(cursor) = self.cursor else { return };
            if offset < self.ranges[cursor].end {
                self.ranges[cursor].start = offset;
            } else {
                self.ranges.remove(cursor);
                self.ranges_removed();
            }
        }
    }

    /// Moves the rescan past a record. Returns whether the record was waiting and is due by `cutoff_ms`; it then no
    /// longer waits.
    ///
    /// The rescan consumes the range at the cursor from the front. A record that was waiting is added again before the
    /// cursor, with its exact due time. A released record is added too, so that no later merge makes it wait again.
    pub fn rescan(&mut self, offset: Offset, due_ms: Option<i64>, cutoff_ms: i64) -> bool {
        self.rescan_skip_to(offset, cutoff_ms);
        let Some(cursor) = self.cursor else { return false };
        let range = &mut self.ranges[cursor];
        if range.start != offset {
            // The record lies before the next due range.
            return false;
        }

        // Only the records that are due at the range's time or later were waiting.
        let mut is_released = false;
        if let Some(due_ms) = due_ms
            && due_ms >= range.due_ms
        {
            range.waiting = range.waiting.saturating_sub(1);
            let still_waits = due_ms > cutoff_ms;
            let record = DelayedRange::of_record(offset, due_ms, still_waits, range.released_before_ms);
            self.add(record);
            is_released = !still_waits;
        }

        self.consume_through(offset);
        is_released
    }

    /// Makes the range at the cursor start after `offset`, and removes the range if nothing is left of it.
    fn consume_through(&mut self, offset: Offset) {
        let Some(cursor) = self.cursor else { return };
        let range = &mut self.ranges[cursor];
        range.start = offset.advance(1);
        if range.start == range.end {
            self.ranges.remove(cursor);
            self.ranges_removed();
        }
    }
}
