//! Takes due records back from the partition's index of due times. The caller sends each query, and passes the rows of
//! the response here; [`crate::delayed_ranges`] moves the cursor.
//!
//! Invariant: a row's record leaves its range and enters the window in one step, so no commit lacks it in both.

use busbar_proto::Offset;

use super::{Clock, NewRecord, Window};
use crate::delayed_ranges::{DelayedRange, DueKey, DueQuery, NEVER, PageSummary};

impl<R> Window<R> {
    /// When the first spilled record may be due. `None` if there is none, or if no query can be made yet.
    pub fn spilled_due_ms(&self) -> Option<i64> {
        let due_ms = self.ranges.earliest_ms_below(self.stop);
        // The unfinished records that an earlier owner took back from the ranges come first.
        let has_inherited = || self.first_unread() < self.ranges.end().min(self.stop);
        (due_ms != NEVER && !has_inherited()).then_some(due_ms)
    }

    /// See [`DelayedRanges::needs_merge`](crate::delayed_ranges::DelayedRanges::needs_merge).
    pub fn ranges_need_merge(&self) -> bool {
        self.ranges.needs_merge()
    }

    /// The ranges in which the spilled records wait.
    pub fn spilled(&self) -> &[DelayedRange] {
        self.ranges.as_slice()
    }

    /// The query for the spilled records that are due now.
    pub fn due_query(&mut self, clock: &Clock) -> Option<DueQuery> {
        self.spilled_due_ms()?;
        // Otherwise a record that is taken back could look unread, and be inserted twice.
        self.next_offset = self.first_unread();
        self.ranges.query(self.stop, clock.shared_ms)
    }

    /// Passes the next row of a page. `record` is `None` if the log no longer has it, or if it is not wanted. Returns
    /// whether the record is in the window now.
    pub fn insert_due(&mut self, page: &PageSummary, row: DueKey, record: Option<NewRecord<R>>, clock: &Clock) -> bool {
        let was_waiting = self.ranges.release(page, row);
        self.change();
        let Some(record) = record.filter(|_| was_waiting && !self.entries.contains_key(&row.offset)) else {
            return false;
        };

        self.take_back(row.offset);
        let was_spilled = true;
        self.add_entry(record, None, was_spilled, clock)
    }

    /// Ends a page whose rows are all passed. Returns whether that has changed the ranges.
    pub fn finish_page(&mut self, page: &PageSummary) -> bool {
        let before = self.ranges.as_slice().to_vec();
        self.ranges.finish_page(page);
        let has_changed = before != self.ranges.as_slice();
        if has_changed {
            self.change();
        }
        has_changed
    }

    /// Like [`Self::stop_before`], for a row of a page. The caller must abandon the page.
    pub fn stop_before_due(&mut self, offset: Offset) {
        self.stop = self.stop.min(offset);
    }

    /// Whether records from the index may wait for their first delivery. A new delayed record must then queue behind
    /// them, because it may be due no earlier.
    pub(super) fn follows_due(&self) -> bool {
        let last = self.redeliveries.last().and_then(|(_, offset)| self.entries.get(offset));
        let is_queued = last.is_some_and(|entry| entry.deliveries.total == 0);
        self.uses_index && (self.taken_back > self.durable || is_queued || !self.unchecked.is_empty())
    }
}
