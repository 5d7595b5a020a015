//! Offset ranges that hold delayed records, which are read again when they are due. Pure. Decision 0032 has the
//! reasons.
//!
//! A *delayed* record has a header with its due time, and *waits* until then. Too many may wait to keep them in memory,
//! so a range stores only its bounds and one time, which separates the waiting records from the others. The partition's
//! index of due times says which records are due; see `pages`. Below feature level 15, `rescan` finds them.
//!
//! Invariants:
//! - ranges are non-empty, sorted and disjoint, and the first has a waiting record;
//! - a record in a range waits if and only if it is due at [`DelayedRange::due_ms`] or later;
//! - in each range, `released_before_ms <= due_ms`.

mod pages;
mod rescan;

use busbar_proto::Offset;

pub use self::pages::{DueKey, DueQuery, PageSummary};

/// From this many ranges on, neighbours are merged to make space for a new one.
pub(super) const RANGES_TARGET: usize = 256;
/// A range that spans this many offsets is not extended, so that reading it again is cheap.
const SPAN_TARGET: u64 = 256;
/// The due time of a range in which no record waits.
pub const NEVER: i64 = i64::MAX;

/// The offsets `start..end`. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayedRange {
    pub start: Offset,
    pub end: Offset,
    /// The records that do not wait have no due time, or one before this.
    pub released_before_ms: i64,
    /// No waiting record is due before this.
    pub due_ms: i64,
    /// About how many records wait. Only for reports: a range that was split has a share of the count, which may be 0.
    pub waiting: u64,
}

impl DelayedRange {
    /// The range of one record. Neighbouring records that do not wait were due before `released_before_ms`.
    pub fn of_record(offset: Offset, due_ms: i64, waits: bool, released_before_ms: i64) -> Self {
        let start = offset;
        let end = offset.advance(1);
        if waits {
            Self { start, end, released_before_ms, due_ms, waiting: 1 }
        } else {
            let released_before_ms = released_before_ms.max(due_ms + 1);
            Self { start, end, released_before_ms, due_ms: NEVER, waiting: 0 }
        }
    }

    /// The most records that wait within `start..end`.
    pub fn waiting_within(&self, start: Offset, end: Offset) -> u64 {
        self.waiting.min(self.end.min(end).distance_from(self.start.max(start)))
    }

    /// The part within `start..end`, if there is one. A range's times tell of each of its records whether it waits, so
    /// they also hold for a part.
    pub fn within(&self, start: Offset, end: Offset) -> Option<Self> {
        let waiting = self.waiting_within(start, end);
        let part = Self { start: self.start.max(start), end: self.end.min(end), waiting, ..*self };
        (part.start < part.end).then_some(part)
    }

    /// Whether a record may wait at `offset`.
    pub fn may_hold(&self, offset: Offset) -> bool {
        self.due_ms != NEVER && (self.start..self.end).contains(&offset)
    }

    /// Merges this range with `next`, if one time still separates all waiting records from all released ones.
    fn merged(&self, next: &Self) -> Option<Self> {
        let released_before_ms = self.released_before_ms.max(next.released_before_ms);
        let due_ms = self.due_ms.min(next.due_ms);
        let waiting = self.waiting.saturating_add(next.waiting);
        (released_before_ms <= due_ms).then_some(Self {
            start: self.start,
            end: next.end,
            released_before_ms,
            due_ms,
            waiting,
        })
    }
}

/// A partition's delayed ranges.
#[derive(Debug)]
pub struct DelayedRanges {
    ranges: Vec<DelayedRange>,
    /// The index of the range that is being read again. Its start moves forward as it is read.
    cursor: Option<usize>,
    /// The lowest due time of all ranges.
    earliest_ms: i64,
    /// The end of the last [`DueQuery`]. Later records start a range of their own, which keeps their exact due time.
    queried_end: Offset,
}

impl DelayedRanges {
    pub fn new(ranges: Vec<DelayedRange>) -> Self {
        let mut new = Self { ranges, cursor: None, earliest_ms: NEVER, queried_end: Offset::ZERO };
        new.ranges_removed();
        new
    }

    pub fn as_slice(&self) -> &[DelayedRange] {
        &self.ranges
    }

    /// The lowest due time; [`NEVER`] without ranges.
    pub fn earliest_ms(&self) -> i64 {
        self.earliest_ms
    }

    /// The offset after the last range; 0 without ranges.
    pub fn end(&self) -> Offset {
        self.ranges.last().map_or(Offset::ZERO, |last| last.end)
    }

    /// Adds the range of a record that comes after all ranges.
    pub fn push(&mut self, record: DelayedRange) {
        self.cursor = None;
        self.add(record);
    }

    /// Drops the offsets below `log_start`. Returns the most records that waited there, unless a range was split.
    pub fn truncate(&mut self, log_start: Offset) -> u64 {
        let lost = self.ranges.iter().map(|range| range.waiting_within(Offset::ZERO, log_start)).sum();
        self.ranges.retain(|range| range.end > log_start);
        if let Some(first) = self.ranges.first_mut() {
            first.waiting = first.waiting_within(log_start, first.end);
            first.start = first.start.max(log_start);
        }

        self.ranges_removed();
        lost
    }

    /// Adds a record's range before the cursor, or at the end if there is none.
    fn add(&mut self, record: DelayedRange) {
        self.earliest_ms = self.earliest_ms.min(record.due_ms);
        let Some(previous) = self.insert_index().checked_sub(1) else {
            // No merge can cover a released record that comes before all ranges, so that record needs no range.
            if record.due_ms != NEVER {
                self.insert(record);
            }
            return;
        };

        let Some(merged) = self.ranges[previous].merged(&record) else {
            self.insert(record);
            return;
        };

        // A long range is costly to read again, so it grows only if there is no space for another range.
        let is_long = merged.end.distance_from(merged.start) > SPAN_TARGET;
        let extends_query = merged.start < self.queried_end && self.queried_end <= record.start;
        if is_long || (extends_query && self.cursor.is_none()) {
            let has_space = self.make_space();
            if has_space {
                self.insert(record);
                return;
            }
        }
        self.ranges[previous] = merged;
    }

    fn insert_index(&self) -> usize {
        self.cursor.unwrap_or(self.ranges.len())
    }

    fn insert(&mut self, range: DelayedRange) {
        self.ranges.insert(self.insert_index(), range);
        self.cursor = self.cursor.map(|cursor| cursor + 1);
    }

    /// Returns whether there is space for another range. If necessary, merges the neighbours that span the fewest
    /// offsets.
    fn make_space(&mut self) -> bool {
        if self.ranges.len() < RANGES_TARGET {
            return true;
        }

        let Some((index, merged)) = self.shortest_merge() else { return false };
        self.ranges[index] = merged;
        self.ranges.remove(index + 1);
        if let Some(cursor) = &mut self.cursor
            && *cursor > index
        {
            *cursor -= 1;
        }
        true
    }

    /// The shortest range that two neighbours can merge into, with the index of the first neighbour.
    fn shortest_merge(&self) -> Option<(usize, DelayedRange)> {
        let span = |range: DelayedRange| range.end.distance_from(range.start);
        let mut shortest: Option<(usize, DelayedRange)> = None;
        for (index, pair) in self.ranges.windows(2).enumerate() {
            let is_being_read = self.cursor == Some(index) || self.cursor == Some(index + 1);
            if is_being_read {
                continue;
            }

            let Some(merged) = pair[0].merged(&pair[1]) else { continue };
            if shortest.is_none_or(|(_, so_far)| span(merged) < span(so_far)) {
                shortest = Some((index, merged));
            }
        }
        shortest
    }

    /// Restores the invariants and the cached values after ranges were removed.
    fn ranges_removed(&mut self) {
        let finished = self.ranges.iter().take_while(|range| range.due_ms == NEVER).count();
        self.ranges.drain(..finished);
        self.cursor = None;
        self.earliest_ms = self.ranges.iter().map(|range| range.due_ms).min().unwrap_or(NEVER);
    }
}
