//! A group's or a queue's progress in one partition. Pure.
//!
//! The committed offset alone is not the progress: one scheduled or failing record holds it back, while the group
//! finishes any number of later records.
//!
//! ```text
//!             offset                                  read_end
//!   ─ finished ─┤ ○ │ finished │ ● · ● · · ● │ ○ │ finished ├─ unread ─
//!                 ▲              delayed range
//!                 unfinished     ● is scheduled, and · is finished
//! ```
//! A [delayed range](crate::delayed_ranges) does not list its scheduled records, so only a record's delivery time tells
//! whether it is finished there.
//!
//! Invariant: in doubt a record is unfinished. Counts are of offsets, so they include those that hold no record.

use std::ops::Range;

use busbar_proto::{Offset, v1};

use crate::{
    delayed_ranges::{DelayedRange, NEVER},
    queue_state::SavedQueue,
    ranges::Ranges,
    state::State,
};

/// Which records of a partition a group has finished. The default has finished none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// All records below this offset are finished.
    pub(crate) offset: Offset,
    /// The finished records beyond `offset`, and the scheduled records in `delayed`.
    pub(crate) done: Ranges,
    pub(crate) delayed: Vec<DelayedRange>,
    /// Invariant: `offset <= read_end`.
    pub(crate) read_end: Offset,
}

/// What a progress says about one offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Finished,
    Unfinished,
    /// The record is scheduled if its delivery time is this or later. Otherwise it is finished.
    ScheduledIfDueFrom(i64),
}

/// What a group loses and repeats if one progress replaces another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The finished records that the group gets again.
    pub repeated: u64,
    /// The unfinished records that the group never gets.
    pub skipped: u64,
}

impl Progress {
    /// The progress that a plain offset stands for.
    pub fn at(offset: Offset) -> Self {
        Self { offset, read_end: offset, ..Self::default() }
    }

    /// The progress of a member's or a queue's commit. A state that can't be read finishes nothing beyond `offset`.
    pub fn of(offset: Offset, state: &[u8]) -> Self {
        // `State::decode` reads a queue's state too, but converts each of its jobs, which is slow.
        if SavedQueue::is_version_5(state) {
            return Self::of_queue(offset, &SavedQueue::decode(offset, state, 0).unwrap_or_default());
        }
        Self::of_state(offset, &State::decode(offset, state).unwrap_or_default())
    }

    pub(crate) fn of_state(offset: Offset, state: &State) -> Self {
        let State { done, delayed, history, runs, leases, given_up, .. } = state;
        let records = history.keys().chain(given_up.iter().map(|(record, _)| record));
        let run_ends = runs.values().copied().chain(leases.iter().map(|lease| lease.end));
        let ends = records.map(|record| record.advance(1)).chain(run_ends);
        let read_end = ends.fold(done.end().max(offset), Offset::max);
        Self { offset, done: done.clone(), delayed: delayed.clone(), read_end }
    }

    /// The progress of a queue's decoded state.
    pub fn of_queue(offset: Offset, saved: &SavedQueue) -> Self {
        let jobs_end = saved.jobs.keys().next_back().map_or(offset, |last| last.advance(1));
        let read_end = saved.done.end().max(jobs_end).max(offset);
        Self { offset, done: saved.done.clone(), delayed: saved.delayed.clone(), read_end }
    }

    /// The progress in a partition of a group's description. Without a commit, nothing is finished.
    pub fn described(partition: &v1::describe_group_response::Partition) -> Self {
        let Some(committed) = &partition.committed else { return Self::default() };
        let mut progress = Self::of(Offset::new(committed.offset), &committed.state);
        // A description shows the markers at the partition's end as finished, although the group has not read them.
        if let Some(read_end) = partition.read_end {
            progress.read_end = Offset::new(read_end).max(progress.offset);
        }
        progress
    }

    /// A state with this progress, and with nothing else.
    pub fn to_state(&self) -> State {
        State { done: self.done.clone(), delayed: self.delayed.clone(), ..State::fresh(self.offset) }
    }

    /// The committed offset.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// The offset after the last record that the group is known to have read.
    pub fn read_end(&self) -> Offset {
        self.read_end
    }

    /// The ranges with the scheduled records that the group does not hold in memory.
    pub fn delayed(&self) -> &[DelayedRange] {
        &self.delayed
    }

    /// Counts offsets that no consumer gets as finished, though not as read.
    pub fn pass_unreadable(&mut self, start: Offset, end: Offset) {
        self.done.insert(start.max(self.offset), end);
    }

    pub fn standing(&self, record: Offset) -> Standing {
        if record < self.offset {
            return Standing::Finished;
        }
        if !self.done.contains(record) {
            return Standing::Unfinished;
        }

        let index = self.delayed.partition_point(|range| range.end <= record);
        match self.delayed.get(index) {
            Some(range) if range.start <= record && range.due_ms != NEVER => Standing::ScheduledIfDueFrom(range.due_ms),
            _ => Standing::Finished,
        }
    }

    /// Whether the group has finished a record. `due_ms` is the record's
    /// [`Times::waits_until`](crate::times::Times::waits_until).
    pub fn is_finished(&self, record: Offset, due_ms: Option<i64>) -> bool {
        match self.standing(record) {
            Standing::Finished => true,
            Standing::Unfinished => false,
            Standing::ScheduledIfDueFrom(from_ms) => due_ms.is_none_or(|due_ms| due_ms < from_ms),
        }
    }

    /// The most records within `start..end` that are unfinished, including the scheduled ones.
    pub fn unfinished_within(&self, start: Offset, end: Offset) -> u64 {
        let start = start.max(self.offset);
        if start >= end {
            return 0;
        }
        let scheduled: u64 = self.delayed.iter().map(|range| range.waiting_within(start, end)).sum();
        self.done.missing_within(start, end).saturating_add(scheduled).min(end.distance_from(start))
    }

    /// The records from `start` on that the group has read and finished.
    pub fn finished_from(&self, start: Offset) -> u64 {
        self.read_end.distance_from(start) - self.unfinished_within(start, self.read_end)
    }

    /// The unfinished parts of `start..end`, apart from the scheduled records in the delayed ranges.
    pub fn unfinished_parts(&self, start: Offset, end: Offset) -> Ranges {
        let mut whole = Ranges::default();
        whole.insert(start.max(self.offset), end);
        whole.without(&self.done)
    }

    /// The first offset of [`Self::unfinished_parts`] in an endless log.
    pub fn first_unfinished(&self) -> Offset {
        self.done.first_missing(self.offset)
    }

    /// The oldest record of [`Self::unfinished_parts`] that is due. The caller knows which records are `not_due`.
    pub fn oldest_due(&self, start: Offset, end: Offset, not_due: &Ranges) -> Option<Offset> {
        self.unfinished_parts(start, end).without(not_due).iter().next().map(|(oldest, _)| oldest)
    }

    /// Whether a reset to `to` that goes back keeps any record that the group has read and not finished.
    pub fn keeps_below(&self, to: Offset) -> bool {
        self.offset < to.min(self.read_end)
    }

    /// The progress after a reset. If that `goes_back`, the records below `to` that the group has read stay as they
    /// are. All others below `to` count as finished, and all from `to` on as unread.
    pub fn reset_to(&self, to: Offset, goes_back: bool) -> Self {
        if !goes_back || !self.keeps_below(to) {
            return Self::at(to);
        }

        let mut done: Ranges = self.done.within(self.offset, to).collect();
        done.insert(self.read_end, to);

        let delayed = self.delayed.iter().filter_map(|range| range.within(Offset::ZERO, to)).collect();
        Self { offset: self.offset, done, delayed, read_end: to }
    }

    /// What the group repeats and skips among the `stored` records, if `next` replaces this progress.
    pub fn change_to(&self, next: &Self, stored: &Range<Offset>) -> Change {
        Change { repeated: self.finished_beyond(next, stored), skipped: next.finished_beyond(self, stored) }
    }

    /// The `stored` records that are finished here, and unfinished in `other`.
    fn finished_beyond(&self, other: &Self, stored: &Range<Offset>) -> u64 {
        let end = stored.end.min(self.read_end);
        let below_offset = (stored.start, self.offset.min(end));
        let mut records = 0;
        for (start, end) in self.done.within(stored.start.max(self.offset), end).chain([below_offset]) {
            // The pieces are compared one by one, so that a scheduled record in one does not cancel a record in another.
            let unfinished = other.unfinished_parts(start, end);
            for (from, to) in unfinished.iter().chain(other.done.within(start, end)) {
                records += other.unfinished_within(from, to).saturating_sub(self.unfinished_within(from, to));
            }
        }
        records
    }
}

/// Whether a reset goes back, given each partition's progress and new offset. Unless that is `stated`, a reset goes
/// back if it does in any partition.
pub fn goes_back<'a>(targets: impl IntoIterator<Item = (&'a Progress, Offset)>, stated: Option<bool>) -> bool {
    stated.unwrap_or_else(|| targets.into_iter().any(|(progress, to)| to < progress.read_end))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::DeliveryHistory;

    fn at(offset: u64) -> Offset {
        Offset::new(offset)
    }

    /// 10 and 50 wait for a retry, and three records among 20..30 are due at 900 or later. The rest below 50 is done.
    fn commits() -> [Bytes; 2] {
        let failed = DeliveryHistory { deliveries: 3, ..DeliveryHistory::NONE };
        let mut state = State { history: [(at(10), failed), (at(50), failed)].into(), ..State::fresh(at(10)) };
        state.done.insert(at(11), at(50));
        state.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 900, waiting: 3 });
        let of_member = state.encode(at(10));
        let of_queue = SavedQueue::decode(at(10), &of_member, 0).unwrap().encode();
        [of_member, of_queue]
    }

    fn progress() -> Progress {
        let [of_member, of_queue] = commits().map(|state| Progress::of(at(10), &state));
        assert_eq!(of_member, of_queue);
        of_member
    }

    #[test]
    fn a_record_in_a_delayed_range_is_told_by_its_delivery_time() {
        let progress = progress();
        for (record, due_ms, want) in [
            (9, None, true),
            (10, None, false),
            (19, Some(900), true),
            (20, Some(900), false),
            (29, Some(899), true),
            (29, None, true),
            (30, Some(900), true),
            (50, None, false),
        ] {
            assert_eq!(progress.is_finished(at(record), due_ms), want, "{record} {due_ms:?}");
        }
        assert_eq!(progress.read_end(), at(51));
        assert_eq!(progress.unfinished_within(at(0), at(60)), 14);
        assert_eq!(progress.finished_from(progress.offset()), 36);
        assert_eq!(Progress::of(at(10), &[99]), Progress::at(at(10)));
    }

    #[test]
    fn the_oldest_due_record_is_not_the_scheduled_one_at_the_offset() {
        let mut not_due = Ranges::default();
        assert_eq!(progress().oldest_due(at(0), at(60), &not_due), Some(at(10)));
        not_due.insert(at(10), at(11));
        assert_eq!(progress().oldest_due(at(0), at(60), &not_due), Some(at(50)));
        assert_eq!(progress().oldest_due(at(0), at(50), &not_due), None);
    }

    #[test]
    fn a_reset_counts_what_it_repeats_and_skips() {
        let progress = progress();
        for (to, goes_back, repeated, skipped) in [
            (0, false, 46, 0),
            (10, false, 36, 0),
            (15, false, 32, 1),
            (15, true, 32, 0),
            (40, false, 10, 4),
            (40, true, 10, 0),
            (55, false, 0, 9),
            (55, true, 0, 4),
            (99, false, 0, 14),
        ] {
            let next = progress.reset_to(at(to), goes_back);
            assert_eq!(progress.change_to(&next, &(at(0)..at(60))), Change { repeated, skipped }, "{to} {goes_back}");
        }
        assert_eq!(progress.change_to(&progress, &(at(0)..at(60))), Change::default());
    }

    #[test]
    fn a_reset_goes_back_if_any_partition_does() {
        let progress = progress();
        for (offsets, stated, want) in [
            ([51, 50], None, true),
            ([51, 52], None, false),
            ([51, 52], Some(true), true),
            ([5, 5], Some(false), false),
        ] {
            assert_eq!(goes_back(offsets.map(|to| (&progress, at(to))), stated), want, "{offsets:?} {stated:?}");
        }
    }
}
