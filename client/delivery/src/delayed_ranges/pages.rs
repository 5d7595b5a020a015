//! The ranges as a cursor in a partition's index of due times. Pure.
//!
//! The index lists the delayed records by [`DueKey`]. A reader sends a [`DueQuery`], and gets a *page*: the first rows
//! that match, and a [`PageSummary`]. It passes each row to [`DelayedRanges::release`], in order, and then calls
//! [`DelayedRanges::finish_page`]. The ranges may be committed after any call, and a page may be abandoned.
//!
//! ```text
//!  after the row (T, O):   [ start ........ O ][ O+1 ........ end )
//!                            waits from T + 1    waits from T
//! ```
//! The two ranges merge again at the first row that is due later than `T`.
//!
//! Invariant: only the offsets that the index has covered for the page are changed, because a record without a row
//! would be lost.

use std::ops::Range;

use busbar_proto::{Offset, limits::DUE_RANGES_MAX};

use super::{DelayedRange, DelayedRanges, NEVER};

/// More ranges than this are worth a page that merges them.
const UNMERGED_RANGES_MAX: usize = 2;

/// The place of a record in the index of due times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DueKey {
    /// The record's [`Times::waits_until`](crate::times::Times::waits_until).
    pub due_ms: i64,
    pub offset: Offset,
}

/// Asks for the records that wait in `ranges` and are due by `until_ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueQuery {
    /// Sorted and disjoint; at least one, and at most [`DUE_RANGES_MAX`].
    pub ranges: Vec<DelayedRange>,
    pub until_ms: i64,
}

/// What the index says in a page, apart from the rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageSummary {
    /// The part of the query's offsets that the index has covered.
    covered: Range<Offset>,
    /// No record waits before this key, apart from the page's rows. `None` if no other record waits.
    next: Option<DueKey>,
    /// Whether `next` is due by the query's time.
    has_more: bool,
    /// No record waits below this offset, apart from the page's rows.
    first_offset: Offset,
    /// How many other records wait, if the index has counted them all.
    waiting: Option<u64>,
}

impl DueQuery {
    /// Summarises a response. For each range of the query, `remaining` has the lowest offset at which another record
    /// may wait, and their number if that is known.
    pub fn summary(
        &self,
        covered_end: Offset,
        next: Option<DueKey>,
        remaining: &[(Offset, Option<u64>)],
    ) -> PageSummary {
        let start = self.ranges.first().map_or(Offset::ZERO, |first| first.start);
        let end = self.ranges.last().map_or(Offset::ZERO, |last| last.end);
        let covered = start..end.min(covered_end).max(start);

        let mut first_offset = covered.end;
        let mut waiting = (covered.end == end).then_some(0_u64);
        for (index, range) in self.ranges.iter().enumerate() {
            let (first, count) = remaining.get(index).copied().unwrap_or((range.start, None));
            if first < range.end {
                first_offset = first_offset.min(first.max(range.start));
            }
            waiting = waiting.zip(count).map(|(sum, count)| sum.saturating_add(count));
        }

        let has_more = next.is_some_and(|next| next.due_ms <= self.until_ms);
        PageSummary { covered, next, has_more, first_offset, waiting }
    }
}

impl PageSummary {
    /// Whether more records may be due, so that the next query should follow at once.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Whether the page corrects the count of the records that wait.
    pub fn is_counted(&self) -> bool {
        self.waiting.is_some()
    }
}

impl DelayedRanges {
    /// The lowest due time of the ranges that start below `end`; [`NEVER`] without any.
    pub fn earliest_ms_below(&self, end: Offset) -> i64 {
        if end >= self.end() {
            return self.earliest_ms;
        }
        self.ranges.iter().filter(|range| range.start < end).map(|range| range.due_ms).min().unwrap_or(NEVER)
    }

    /// Whether to ask for a page although no record is due. New records add ranges, which only a page merges. Each
    /// count of a group's lag reads the rows at both ends of every committed range.
    pub fn needs_merge(&self) -> bool {
        self.ranges.len() > UNMERGED_RANGES_MAX
    }

    /// The query for the records that wait below `end`; `None` if none does.
    pub fn query(&mut self, end: Offset, until_ms: i64) -> Option<DueQuery> {
        let waiting = self.ranges.iter().filter(|range| range.start < end && range.due_ms != NEVER);
        let cut = |range: &DelayedRange| DelayedRange { end: range.end.min(end), ..*range };
        let ranges: Vec<DelayedRange> = waiting.take(DUE_RANGES_MAX).map(cut).collect();
        self.queried_end = ranges.last()?.end;
        Some(DueQuery { ranges, until_ms })
    }

    /// Moves the cursor past a row that is due. Returns whether its record was waiting; it then no longer waits.
    pub fn release(&mut self, page: &PageSummary, row: DueKey) -> bool {
        let covered = &page.covered;
        if !covered.contains(&row.offset) {
            return false;
        }

        let holder = self.ranges.iter().position(|range| range.may_hold(row.offset) && range.due_ms <= row.due_ms);
        if let Some(holder) = holder {
            self.count_released(holder);
        }

        let next = DueKey { offset: row.offset.advance(1), ..row };
        self.advance(covered, next, |range| range.released_before_ms = range.due_ms);
        self.merge_below(covered.end);
        holder.is_some()
    }

    /// Moves the cursor to the next row, after all rows of the page were released.
    pub fn finish_page(&mut self, page: &PageSummary) {
        let covered = &page.covered;
        match page.next {
            // A merge must not undo a step within one due time, or the next query would be the same.
            Some(next) if page.has_more => self.advance(covered, next, |range| range.released_before_ms = range.due_ms),
            // `released_before_ms` stays, so that new records can join the range although they are due before `next`.
            Some(next) => self.advance(covered, DueKey { offset: covered.start, ..next }, |_| {}),
            None => self.advance(covered, DueKey { due_ms: NEVER, offset: covered.start }, |range| range.waiting = 0),
        }

        self.skip_below(covered, page.first_offset);
        if let Some(waiting) = page.waiting {
            self.recount(covered, waiting);
        }

        // The time of a range that the index has not covered is out of date, and must not spread to later records.
        let is_whole = covered.end >= self.queried_end;
        self.merge_below(if is_whole { self.end() } else { covered.end });
    }

    /// Drops the offsets below `first`, where no record waits. That lets the committed offset advance.
    fn skip_below(&mut self, covered: &Range<Offset>, first: Offset) {
        let before: u64 = self.ranges.iter().map(|range| range.waiting).sum();
        self.truncate(first);

        // The records that were counted still wait, at later offsets.
        let after: u64 = self.ranges.iter().map(|range| range.waiting).sum();
        if let Some(range) = self.ranges.first_mut().filter(|range| range.start < covered.end) {
            let span = range.end.distance_from(range.start);
            range.waiting = (range.waiting + (before - after)).min(span);
        }
    }

    /// Corrects the count of the records that wait within `covered`, which is too high after timers were cancelled.
    fn recount(&mut self, covered: &Range<Offset>, waiting: u64) {
        let mut ranges: Vec<&mut DelayedRange> =
            self.ranges.iter_mut().filter(|range| range.end <= covered.end && range.due_ms != NEVER).collect();
        let mut span_left: u64 = ranges.iter().map(|range| range.end.distance_from(range.start)).sum();
        let mut waiting_left = waiting.min(span_left);
        for range in &mut ranges {
            let span = range.end.distance_from(range.start);
            range.waiting = share(waiting_left, span, span_left);
            waiting_left -= range.waiting;
            span_left -= span;
        }
    }

    /// Lowers the count by one. After a split, the released record may be counted in another range than its `holder`.
    fn count_released(&mut self, holder: usize) {
        let counted = if self.ranges[holder].waiting > 0 {
            self.ranges.get_mut(holder)
        } else {
            self.ranges.iter_mut().max_by_key(|range| range.waiting)
        };
        if let Some(range) = counted {
            range.waiting = range.waiting.saturating_sub(1);
        }
    }

    /// Makes no record within `covered` wait before the key `to`, and passes each range that changes to `on_raised`.
    fn advance(&mut self, covered: &Range<Offset>, to: DueKey, on_raised: impl Fn(&mut DelayedRange)) {
        self.split_at(covered.end);
        self.split_at(to.offset);
        for range in self.ranges.iter_mut().filter(|range| covered.start <= range.start && range.end <= covered.end) {
            let due_ms = if range.end <= to.offset { to.due_ms.saturating_add(1) } else { to.due_ms };
            if range.due_ms < due_ms {
                range.due_ms = due_ms;
                on_raised(range);
            }
        }
    }

    /// Makes `offset` a bound of the range that it lies in.
    fn split_at(&mut self, offset: Offset) {
        let index = self.ranges.partition_point(|range| range.end <= offset);
        let Some(range) = self.ranges.get_mut(index).filter(|range| range.start < offset) else { return };
        let waiting = share(range.waiting, offset.distance_from(range.start), range.end.distance_from(range.start));
        let rest = DelayedRange { start: offset, waiting: range.waiting - waiting, ..*range };
        range.end = offset;
        range.waiting = waiting;
        self.ranges.insert(index + 1, rest);
    }

    /// Merges all neighbours that can merge, and that end at or below `end`.
    fn merge_below(&mut self, end: Offset) {
        // A leading range in which nothing waits would hold the committed offset back once it is merged.
        self.ranges_removed();
        self.ranges.dedup_by(|next, range| {
            let merged = range.merged(next).filter(|merged| merged.end <= end);
            *range = merged.unwrap_or(*range);
            merged.is_some()
        });

        // A count of 0 would report a group as finished.
        if self.ranges.iter().all(|range| range.waiting == 0)
            && let Some(first) = self.ranges.first_mut()
        {
            first.waiting = 1;
        }
    }
}

/// `count * part / whole`, where `part <= whole`.
fn share(count: u64, part: u64, whole: u64) -> u64 {
    (u128::from(count) * u128::from(part) / u128::from(whole.max(1))) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const END: Offset = Offset::new(u64::MAX);

    /// Ranges, and the index that they read.
    struct Model {
        ranges: DelayedRanges,
        rows: BTreeSet<DueKey>,
        waiting: BTreeSet<DueKey>,
        log_end: u64,
    }

    impl Model {
        fn new() -> Self {
            Self { ranges: DelayedRanges::new(Vec::new()), rows: BTreeSet::new(), waiting: BTreeSet::new(), log_end: 0 }
        }

        fn append(&mut self, due_ms: i64, now_ms: i64) {
            let key = DueKey { due_ms, offset: Offset::new(self.log_end) };
            let waits = due_ms > now_ms || due_ms >= self.ranges.earliest_ms();
            self.log_end += 1;
            self.rows.insert(key);
            self.waiting.extend(waits.then_some(key));
            self.ranges.push(DelayedRange::of_record(key.offset, due_ms, waits, 0));
        }

        /// Reads a page of up to `limit` rows from an index that lacks the query's last `lag` offsets.
        fn read(&mut self, query: &DueQuery, limit: usize, lag: u64) {
            let covered_end = Offset::new(self.log_end.saturating_sub(lag));
            let matches = |range: &DelayedRange, row: &DueKey| range.may_hold(row.offset) && range.due_ms <= row.due_ms;
            let mut rows: Vec<DueKey> = self.rows.iter().copied().filter(|row| row.offset < covered_end).collect();
            rows.retain(|row| query.ranges.iter().any(|range| matches(range, row)));
            let (due, rest) =
                rows.split_at(rows.iter().take(limit).take_while(|row| row.due_ms <= query.until_ms).count());

            let remaining = |range: &DelayedRange| {
                let offsets: Vec<Offset> =
                    rest.iter().filter(|row| matches(range, row)).map(|row| row.offset).collect();
                (offsets.iter().copied().min().unwrap_or(range.end), (limit > 2).then_some(offsets.len() as u64))
            };
            let remaining: Vec<_> = query.ranges.iter().map(remaining).collect();
            let page = query.summary(covered_end, rest.first().copied(), &remaining);
            for row in due {
                assert_eq!(self.ranges.release(&page, *row), self.waiting.remove(row), "{row:?}");
                self.check();
            }
            self.ranges.finish_page(&page);
        }

        fn check(&self) {
            let ranges = self.ranges.as_slice();
            for row in &self.rows {
                let waits = ranges.iter().any(|range| range.may_hold(row.offset) && range.due_ms <= row.due_ms);
                assert_eq!(waits, self.waiting.contains(row), "{row:?} in {ranges:?}");
            }
            assert!(ranges.windows(2).all(|pair| pair[0].end <= pair[1].start), "{ranges:?}");
            assert!(ranges.iter().all(|range| range.released_before_ms <= range.due_ms), "{ranges:?}");
        }
    }

    proptest! {
        #[test]
        fn each_record_is_released_once_whatever_the_clock_and_the_index_do(
            steps in prop::collection::vec((0..6_u8, 0..12_i64, 1..4_usize, 0..3_u64), 1..60),
        ) {
            let mut model = Model::new();
            let mut query = None;
            let mut now_ms = 10;
            for (action, ms, limit, lag) in steps {
                match action {
                    0..=2 => model.append(now_ms + ms - 4, now_ms),
                    3 => now_ms = (now_ms + ms - 3).max(10),
                    _ => match query.take() {
                        Some(query) => model.read(&query, limit, lag),
                        None => query = model.ranges.query(END, now_ms),
                    },
                }
                model.check();
            }

            for _ in 0..=model.log_end {
                let Some(query) = model.ranges.query(END, 1_000) else { break };
                model.read(&query, 2, 0);
            }
            prop_assert!(model.waiting.is_empty());
            prop_assert!(model.ranges.as_slice().is_empty());
        }
    }

    #[test]
    fn many_ranges_become_one_that_follows_the_index() {
        let mut model = Model::new();
        (0..2_000).for_each(|offset| model.append(1 + (offset * 7) % 1_000, 0));
        assert!(model.ranges.as_slice().len() > 5);

        let query = model.ranges.query(END, 10).unwrap();
        model.read(&query, 100, 0);
        let [range] = model.ranges.as_slice() else { panic!("{:?}", model.ranges) };
        assert_eq!((range.released_before_ms, range.due_ms, range.waiting), (11, 11, 1_980));

        // All but five timers are cancelled.
        model.rows.retain(|row| row.offset >= Offset::new(1_995));
        let query = model.ranges.query(END, 10).unwrap();
        model.read(&query, 100, 0);
        let [range] = model.ranges.as_slice() else { panic!("{:?}", model.ranges) };
        assert_eq!((range.start, range.waiting), (Offset::new(1_995), 5));
    }
}
