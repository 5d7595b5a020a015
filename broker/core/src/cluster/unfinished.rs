//! Counts the records of a partition that a group has not finished, and divides them into lag and delayed records.
//!
//! A partition's readable end follows its last record that a consumer can get. Transaction markers and aborted records
//! after that end must not count as lag.
//!
//! Invariant: each unfinished record is either lag or delayed. In doubt it is lag.

use std::collections::BTreeSet;

use busbar_delivery::{delayed_ranges::DelayedRange, progress::Progress, queue_state::SavedQueue, ranges::Ranges};
use busbar_machine::{
    catalog::Catalog,
    group::{Committed, PartitionKey},
};
use busbar_proto::{Offset, PartitionId, TopicId, limits::GROUP_PARTITIONS_MAX};

use super::due_times::DueTimes;
use crate::partition::{due_index::Survey, readable_end::LagBounds};

/// Due times are read until this many more records are due than delayed, so that an ordinary backlog is not read whole.
const DUE_RECORDS_READ_MAX: u64 = 10_000;
/// A running member rescans a delayed range within this time after its first record is due. Until then, the others
/// count as delayed without being read.
const RESCAN_TIME_MS: i64 = 5_000;

/// A survey covers this many parts of the unfinished offsets. The records of further ones count as lag.
const SURVEYED_PARTS_MAX: usize = 2_048;

/// The records of one partition that a group has not finished.
#[derive(Debug, Default)]
pub(crate) struct Unfinished {
    pub(crate) records: u64,
    start: Offset,
    end: Offset,
    progress: Progress,
}

/// The unfinished records of one partition at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// The records that are due.
    pub(crate) lag: u64,
    /// The records whose delivery time has not come.
    pub(crate) delayed: u64,
    /// The first record that is due, outside the commit's delayed ranges.
    pub(crate) oldest: Option<Offset>,
    /// Since when a record in those ranges has been due.
    pub(crate) due_since_ms: Option<i64>,
    /// After a survey, the records that wait in each of the commit's delayed ranges.
    pub(crate) waiting: Vec<u64>,
    /// At feature level 14, the offsets whose due times should be read.
    pub(crate) unread: Vec<(Offset, Offset)>,
}

impl Backlog {
    /// Whether a survey has found more than the commit and the bounds tell.
    pub(super) fn has_scheduled_records(&self) -> bool {
        self.delayed > 0 || !self.waiting.is_empty()
    }
}

impl Unfinished {
    /// The unfinished records between the commit and the high watermark.
    pub(crate) fn of(committed: Option<&Committed>, bounds: LagBounds) -> Self {
        let start = committed.map_or(Offset::ZERO, |committed| committed.offset).max(bounds.log_start);
        let end = bounds.high_watermark;
        if start >= end {
            return Self::default();
        }

        let mut progress = committed.map(progress_of).unwrap_or_default();
        // No consumer gets the offsets after the readable end, so they count as finished.
        if let Some(committed) = committed
            && let Some((from, to)) = unreadable_range(committed.offset, &committed.state, bounds)
        {
            progress.pass_unreadable(from, to);
        }
        Self::within(progress, start, end)
    }

    pub(crate) fn within(progress: Progress, start: Offset, end: Offset) -> Self {
        let start = start.max(progress.offset());
        let end = end.max(start);
        Self { records: progress.unfinished_within(start, end), start, end, progress }
    }

    /// Whether no record is unfinished, whatever a survey would find.
    pub(crate) fn is_empty(&self) -> bool {
        self.records == 0 && self.ranges().all(|range| range.start == range.end)
    }

    /// Each of the commit's delayed ranges, cut to the retained offsets. Some may then be empty.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = DelayedRange> {
        let cut = move |offset: Offset| offset.clamp(self.start, self.end);
        let ranges = self.progress.delayed().iter();
        ranges.map(move |range| DelayedRange { start: cut(range.start), end: cut(range.end), ..*range })
    }

    /// The offsets in which every record is unfinished. The last part has those that nobody has read, so it always stays.
    pub(crate) fn parts(&self) -> Vec<(Offset, Offset)> {
        let mut parts: Vec<_> = self.progress.unfinished_parts(self.start, self.end).iter().collect();
        if parts.len() > SURVEYED_PARTS_MAX {
            parts.drain(SURVEYED_PARTS_MAX - 1..parts.len() - 1);
        }
        parts
    }

    /// Divides the records by what the partition's due index has found in [`Self::ranges`] and [`Self::parts`].
    pub(crate) fn surveyed(&self, survey: &Survey, now_ms: i64) -> Backlog {
        let parts = self.progress.unfinished_parts(self.start, self.end);
        let mut records = offsets_in(parts.iter());
        let mut delayed = survey.delayed_in_parts;
        let mut waiting = Vec::new();
        for (index, range) in self.ranges().enumerate() {
            // The commit's own count includes the timers that were cancelled since, so it only stands in.
            let known = |counts: &[Option<u64>]| counts.get(index).copied().flatten();
            let not_due = known(&survey.delayed);
            let committed = range.waiting_within(range.start, range.end);
            let in_range = known(&survey.waiting).unwrap_or(committed.max(not_due.unwrap_or(0)));

            // The index counts within a few rounds. Until then, a range that a member keeps up with is no lag.
            let is_kept_up = now_ms.saturating_sub(range.due_ms) < RESCAN_TIME_MS;
            delayed += not_due.unwrap_or(if is_kept_up { in_range } else { 0 }).min(in_range);
            records += in_range;
            waiting.push(in_range);
        }

        let delayed = delayed.min(records);
        let Survey { oldest, due_since_ms, .. } = *survey;
        Backlog { lag: records - delayed, delayed, oldest, due_since_ms, waiting, unread: Vec::new() }
    }

    /// Divides the records by the commit alone.
    pub(crate) fn unsurveyed(&self, now_ms: i64) -> Backlog {
        Backlog { unread: Vec::new(), ..self.backlog(&DueTimes::default(), now_ms) }
    }

    /// Divides the records by the due times that were read from the log.
    pub(crate) fn backlog(&self, times: &DueTimes, now_ms: i64) -> Backlog {
        let mut backlog = Backlog::default();
        let mut due_and_read = 0;
        let mut unread = Vec::new();
        let mut not_due = Ranges::default();
        // The records in the delayed ranges follow below.
        for (start, end) in self.progress.unfinished_parts(self.start, self.end).iter() {
            let mut delayed = 0;
            for (from, to) in times.delayed_within(start, end, now_ms) {
                delayed += to.distance_from(from);
                not_due.insert(from, to);
            }

            backlog.delayed += delayed;
            due_and_read += offsets_in(times.read.within(start, end)).saturating_sub(delayed);
            unread.extend(parts_outside(start, end, &times.read));
        }
        backlog.oldest = self.progress.oldest_due(self.start, self.end, &not_due);

        let mut allowance = (DUE_RECORDS_READ_MAX + backlog.delayed).saturating_sub(due_and_read);
        for (start, end) in unread {
            let length = end.distance_from(start).min(allowance);
            allowance -= length;
            backlog.unread.extend((length > 0).then(|| (start, start.advance(length))));
        }

        for range in self.progress.delayed() {
            self.add_range(range, times, now_ms, &mut backlog);
        }
        backlog.delayed = backlog.delayed.min(self.records);
        backlog.lag = self.records - backlog.delayed;
        backlog
    }

    /// Adds a delayed range of the commit, which has only the count and the earliest time of its records.
    fn add_range(&self, range: &DelayedRange, times: &DueTimes, now_ms: i64, backlog: &mut Backlog) {
        let waiting = range.waiting_within(self.start, self.end);
        if waiting == 0 || range.due_ms > now_ms {
            backlog.delayed += waiting;
            return;
        }

        let start = range.start.max(self.start);
        let end = range.end.min(self.end);
        let unread = parts_outside(start, end, &times.read);
        let mut delayed = offsets_in(times.delayed_within(start, end, now_ms));
        if now_ms.saturating_sub(range.due_ms) < RESCAN_TIME_MS {
            delayed += offsets_in(unread.iter().copied());
        }

        // One record is due for certain, even if the range also spans delayed records that a filter has left out.
        backlog.delayed += delayed.min(waiting - 1);
        backlog.due_since_ms = Some(backlog.due_since_ms.map_or(range.due_ms, |since_ms| since_ms.min(range.due_ms)));
        backlog.unread.extend(unread);
    }
}

/// The partitions that a group has not begun: those not in `known`, of their topics and of `other_topics`. A group
/// stores only the partitions that it holds or has committed to, but records also wait for it in the others, such as
/// one that was added, or had no leader while the group ran. They count from their start.
pub(crate) fn missing_partitions(
    catalog: &Catalog,
    known: &BTreeSet<PartitionKey>,
    other_topics: impl IntoIterator<Item = TopicId>,
) -> Vec<PartitionKey> {
    let topics: BTreeSet<TopicId> = known.iter().map(|key| key.topic).chain(other_topics).collect();
    let all = topics.into_iter().flat_map(|topic| {
        let count = catalog.topics().by_id(topic).map_or(0, |found| found.partition_count());
        (0..count).map(move |number| PartitionKey { topic, partition: PartitionId::new(number) })
    });
    all.filter(|key| !known.contains(key)).take(GROUP_PARTITIONS_MAX.saturating_sub(known.len())).collect()
}

/// The parts of `start..end` that are not in `ranges`.
fn parts_outside(start: Offset, end: Offset, ranges: &Ranges) -> Vec<(Offset, Offset)> {
    let mut whole = Ranges::default();
    whole.insert(start, end);
    whole.without(ranges).iter().collect()
}

fn offsets_in(ranges: impl Iterator<Item = (Offset, Offset)>) -> u64 {
    ranges.map(|(start, end)| end.distance_from(start)).sum()
}

/// The number of finished offsets: all below the committed offset, and the finished ones beyond it.
pub(crate) fn finished_offsets(committed: &Committed) -> u64 {
    progress_of(committed).finished_from(Offset::ZERO)
}

pub(crate) fn progress_of(committed: &Committed) -> Progress {
    Progress::of(committed.offset, &committed.state)
}

/// The start and end of the markers and aborted records after the readable end. A queue passes them by itself.
pub(crate) fn unreadable_range(committed: Offset, state: &[u8], bounds: LagBounds) -> Option<(Offset, Offset)> {
    let start = bounds.readable_end.max(bounds.log_start).max(committed);
    (start < bounds.last_stable && !SavedQueue::is_version_5(state)).then_some((start, bounds.last_stable))
}

#[cfg(test)]
mod tests {
    use busbar_delivery::state::State;

    use super::*;

    #[test]
    fn finished_and_unreadable_offsets_are_no_lag_but_held_back_ones_are() {
        // 10 is stuck, 11..60 are finished, 60..62 are aborted, and an open transaction has 62..65.
        let at = Offset::new;
        let mut state = State::fresh(at(10));
        state.done.insert(at(11), at(60));
        let committed = Committed { offset: at(10), state: state.encode(at(10)), record_time_ms: 0 };
        let bounds = LagBounds { log_start: at(0), readable_end: at(60), last_stable: at(62), high_watermark: at(65) };

        assert_eq!(finished_offsets(&committed), 59);
        let lag = |committed, bounds| {
            let backlog = Unfinished::of(committed, bounds).backlog(&DueTimes::default(), 0);
            (backlog.lag, backlog.oldest)
        };
        assert_eq!(lag(Some(&committed), bounds), (4, Some(at(10))));

        let trimmed = LagBounds { log_start: at(20), ..bounds };
        assert_eq!(lag(Some(&committed), trimmed), (3, Some(at(62))));
        assert_eq!(lag(None, trimmed), (45, Some(at(20))));
    }

    #[test]
    fn a_record_becomes_lag_at_its_due_time() {
        // 0 and 1 wait in a member, 2..5 are finished, three records wait in the range 5..9, and nobody has read 9.
        let at = Offset::new;
        let mut state = State::fresh(at(0));
        state.done.insert(at(2), at(9));
        state.delayed.push(DelayedRange { start: at(5), end: at(9), released_before_ms: 0, due_ms: 300, waiting: 3 });
        let unfinished = Unfinished::within(Progress::of(at(0), &state.encode(at(0))), at(0), at(10));

        let mut times = DueTimes::default();
        let unknown = unfinished.backlog(&times, 0);
        assert_eq!((unknown.lag, unknown.delayed), (3, 3));
        assert_eq!(unknown.unread, [(at(0), at(2)), (at(9), at(10))]);
        assert_eq!(unfinished.backlog(&times, 300).delayed, 2, "a member is about to rescan the range");
        assert_eq!(unfinished.backlog(&times, 300 + RESCAN_TIME_MS).delayed, 0);

        let delayed = [(0, 200), (1, 100), (5, 300), (6, 300), (8, 400), (9, 500)];
        times.insert(at(0), at(10), delayed.map(|(offset, due_ms)| (at(offset), due_ms)));
        for (now_ms, lag, oldest, due_since_ms) in [
            (99, 0, None, None),
            (100, 1, Some(1), None),
            (200, 2, Some(0), None),
            (300, 4, Some(0), Some(300)),
            (400, 5, Some(0), Some(300)),
            (500, 6, Some(0), Some(300)),
        ] {
            let want = Backlog { lag, delayed: 6 - lag, oldest: oldest.map(at), due_since_ms, ..Backlog::default() };
            assert_eq!(unfinished.backlog(&times, now_ms), want, "at {now_ms}");
        }
    }

    #[test]
    fn a_survey_replaces_the_counts_of_the_commit() {
        // 0 and 1 wait in a member, and nobody has read 20. Of ten timers in 5..15, seven are cancelled and one is due.
        let at = Offset::new;
        let mut state = State::fresh(at(0));
        state.done.insert(at(2), at(20));
        state.delayed.push(DelayedRange { start: at(5), end: at(15), released_before_ms: 0, due_ms: 300, waiting: 10 });
        let unfinished = Unfinished::within(Progress::of(at(0), &state.encode(at(0))), at(0), at(21));
        assert_eq!(unfinished.parts(), [(at(0), at(2)), (at(20), at(21))]);

        let waiting = vec![Some(3)];
        let delayed = vec![Some(2)];
        let survey = Survey { waiting, delayed, delayed_in_parts: 2, oldest: Some(at(1)), due_since_ms: Some(300) };
        let backlog = unfinished.surveyed(&survey, 400);
        assert_eq!((backlog.lag, backlog.delayed, backlog.waiting), (2, 4, vec![3]));

        let uncounted = Survey { waiting: vec![None], delayed: vec![None], ..survey };
        assert_eq!(unfinished.surveyed(&uncounted, 400).delayed, 12);
        assert_eq!(unfinished.surveyed(&uncounted, 300 + RESCAN_TIME_MS).lag, 11);
    }

    #[test]
    fn an_ordinary_backlog_is_not_read_whole() {
        let limit = Offset::new(DUE_RECORDS_READ_MAX);
        let unfinished = Unfinished::within(Progress::default(), Offset::ZERO, Offset::new(1 << 40));
        let mut times = DueTimes::default();
        assert_eq!(unfinished.backlog(&times, 0).unread, [(Offset::ZERO, limit)]);

        times.insert(Offset::ZERO, limit, []);
        assert!(unfinished.backlog(&times, 0).unread.is_empty());
    }
}
