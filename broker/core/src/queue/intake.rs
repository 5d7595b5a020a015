//! Reads records into a partition's jobs. Pure: it says where to read, and is given what was read.
//!
//! A record that is not due stays in the log, in a [delayed range](busbar_delivery::delayed_ranges). The
//! partition's index of due times says which records of the ranges are due, one *page* at a time.
//!
//! Invariants:
//! - the committed offset never passes a delayed range;
//! - a delayed record does not become a job before an earlier one that is due no later;
//! - the ranges pass no offset that the index has not covered, and none that retention has removed without a count.

use std::{ops::Range, time::Duration};

use busbar_delivery::{
    delayed_ranges::{DelayedRange, DelayedRanges, DueKey, DueQuery, NEVER, PageSummary},
    window::Clock,
};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, limits::DUE_RECORDS_MAX};
use tokio::time::Instant;

use super::{
    job::{Phase, Record},
    jobs::Jobs,
};

/// The bounds of [`Intake::read_ahead`].
const READ_AHEAD_MIN: usize = 500;
const READ_AHEAD_MAX: usize = 5_000;
/// The pause after a page that has all due records. Records that are due close together then share a page and a commit.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// The same if the index has not covered a range that is due.
const UNCOVERED_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two counts of the waiting records.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// A record as it is read.
#[derive(Debug)]
pub(super) struct Scanned {
    pub(super) offset: Offset,
    /// The record's delivery time, unless it expires by then.
    pub(super) due_ms: Option<i64>,
    pub(super) record: Record,
}

/// All records within `offsets`, in order.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(super) offsets: Range<Offset>,
    pub(super) records: Vec<Scanned>,
}

impl Chunk {
    pub(crate) fn end(&self) -> Offset {
        self.offsets.end
    }

    pub(super) fn has(&self, offset: Offset) -> bool {
        self.from(offset).first().is_some_and(|record| record.offset == offset)
    }

    fn from(&self, offset: Offset) -> &[Scanned] {
        &self.records[self.records.partition_point(|record| record.offset < offset)..]
    }
}

/// A request to the index of due times.
#[derive(Debug)]
pub(crate) struct PageRequest {
    pub(super) query: DueQuery,
    /// The most records. With 0, the page only says what waits.
    pub(super) limit: usize,
    pub(super) wants_counts: bool,
    /// The page is void if the log start has moved since.
    pub(super) log_start: Offset,
}

/// The response to a [`PageRequest`].
#[derive(Debug)]
pub(crate) struct Page {
    pub(super) summary: PageSummary,
    /// The first due records, in the index's order. `None` stands for one that compaction has removed.
    pub(super) records: Vec<(DueKey, Option<Record>)>,
    /// Unset if the last of the index's rows were not read, because the others are large.
    pub(super) is_whole: bool,
    /// How many other records wait, if they were counted.
    pub(super) waiting: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Intake {
    /// Each offset below this one is done, is delayed or is a job.
    next: Offset,
    /// An earlier leader has read up to here.
    inherited_end: Offset,
    /// New records are read while fewer than this wait for their first lease.
    read_ahead: usize,
    ranges: DelayedRanges,
    /// Whether the ranges differ from the last snapshot.
    pub(super) has_changed: bool,
    /// No page is requested before this.
    paused_until: Instant,
    /// Whether the index may know of fewer waiting records than the ranges, and when it may be asked for their number.
    needs_count: bool,
    count_at: Instant,
}

impl Intake {
    pub(super) fn new(delayed: Vec<DelayedRange>, jobs: &Jobs, now: Instant) -> Self {
        let jobs_end = jobs.all().next_back().map_or(Offset::ZERO, |(offset, _)| offset.advance(1));
        let ranges = DelayedRanges::new(delayed);
        Self {
            next: jobs.first_unknown(Offset::ZERO),
            inherited_end: jobs.done().end().max(jobs_end).max(ranges.end()),
            read_ahead: READ_AHEAD_MIN,
            ranges,
            has_changed: false,
            paused_until: now,
            // The first count also starts the index, so that it is ready when a record is due.
            needs_count: true,
            count_at: now,
        }
    }

    pub(super) fn delayed(&self) -> &[DelayedRange] {
        self.ranges.as_slice()
    }

    /// No delayed record is due before this.
    pub(super) fn earliest_ms(&self) -> i64 {
        self.ranges.earliest_ms()
    }

    /// A lease has only records that are read, and each lease costs a commit. So large leases get room to grow,
    /// but only within the partition's `share` of the node's memory: other queues need the rest for jobs that wait.
    pub(super) fn read_ahead_for(&mut self, leased: usize, share: usize) {
        self.read_ahead = (2 * leased).min(share).clamp(READ_AHEAD_MIN, READ_AHEAD_MAX);
    }

    /// The offset within `readable` to read next, or at its end to wait at. `room` is how many jobs may be added.
    pub(super) fn next_read(&mut self, jobs: &Jobs, room: usize, readable: Range<Offset>) -> Option<Offset> {
        let Range { start, end } = readable;
        // Inherited jobs come first, and need no room.
        if let Some(&unread) = jobs.index().unread.range(start..).next()
            && unread < end
        {
            return Some(unread);
        }
        // `planted` enables a deliberate bug for the simulator's self-test.
        if room == 0 || (planted(Bug::BackoffBlocksQueue) && !jobs.index().backoffs.is_empty()) {
            return None;
        }

        self.next = jobs.first_unknown(self.next);
        let wants_new = jobs.index().new.len() + jobs.index().unchecked.len() < self.read_ahead && self.next >= start;
        wants_new.then_some(self.next)
    }

    /// Whether reading has passed all ranges. The records that an earlier leader has taken out of the ranges must
    /// become jobs before any that a page has.
    pub(super) fn can_release(&self) -> bool {
        self.next >= self.ranges.end()
    }

    /// Notes that a record may have cancelled a waiting timer.
    pub(super) fn request_count(&mut self) {
        self.needs_count = true;
    }

    /// When to request the next page. `room` is how many jobs may be added.
    pub(super) fn page_at(&self, room: usize, clock: &Clock) -> Option<Instant> {
        let due_ms = Some(self.ranges.earliest_ms()).filter(|due_ms| *due_ms != NEVER)?;
        let due_at = (room > 0 && self.can_release()).then(|| clock.at_shared_ms(due_ms));
        let count_at = self.needs_count.then_some(self.count_at);
        due_at.into_iter().chain(count_at).min().map(|at| at.max(self.paused_until))
    }

    /// The request that is due now. The caller has one request at a time.
    pub(super) fn next_page(&mut self, room: usize, log_start: Offset, clock: &Clock) -> Option<PageRequest> {
        let is_trimmed = self.delayed().first()?.start < log_start;
        let page_at = if is_trimmed { Some(self.paused_until) } else { self.page_at(room, clock) };
        page_at.filter(|at| *at <= clock.now)?;

        // A loss is the difference of two counts, so no record is released between them.
        let limit = if is_trimmed || !self.can_release() { 0 } else { room.min(DUE_RECORDS_MAX) };
        let wants_counts = is_trimmed || (self.needs_count && self.count_at <= clock.now);
        let query = self.ranges.query(self.ranges.end(), clock.shared_ms)?;
        if wants_counts {
            // A record that comes during the request asks for the next count.
            self.needs_count = false;
            self.count_at = clock.now + COUNT_INTERVAL;
        }
        Some(PageRequest { query, limit, wants_counts, log_start })
    }

    /// Gives up the delayed records below the log start. Returns how many there were, and the offsets around them.
    ///
    /// The index has deleted their rows, so they are those that its count lacks. Without a count, this is the most that
    /// there can have been.
    pub(super) fn drop_trimmed(&mut self, request: &PageRequest, page: &Page) -> Option<(u64, Range<Offset>)> {
        let start = self.delayed().first().map(|first| first.start).filter(|start| *start < request.log_start)?;
        let offsets = start..request.log_start.min(self.ranges.end());
        let waited: u64 = request.query.ranges.iter().map(|range| range.waiting).sum();

        self.has_changed = true;
        // A split range has only a share of the count, which may be 0 although its records wait.
        let estimate = self.ranges.truncate(request.log_start).max(waited);
        let lost = page.waiting.map_or(estimate, |waiting| waited.saturating_sub(waiting));
        Some((lost.min(offsets.end.distance_from(start)), offsets))
    }

    /// Makes jobs of a page's records, and returns their offsets. Call [`Self::drop_trimmed`] first.
    ///
    /// New records may have taken the request's room meanwhile. The page's records become jobs anyway, because they
    /// would always lose that race in a queue with a backlog.
    pub(super) fn insert_page(
        &mut self,
        request: &PageRequest,
        page: Page,
        jobs: &mut Jobs,
        now: Instant,
    ) -> Vec<Offset> {
        let before = self.delayed().to_vec();
        let mut read = Vec::new();
        for (key, record) in page.records {
            if self.ranges.release(&page.summary, key)
                && jobs.get(key.offset).is_none()
                && let Some(record) = record
            {
                jobs.add(key.offset, record, Phase::Due { turn: 0 });
                read.push(key.offset);
            }
        }
        if page.is_whole {
            self.ranges.finish_page(&page.summary);
        }
        self.has_changed |= self.delayed() != before;

        // The index searches only so far for the first record that waits, so the next page may move the offset further.
        let start_of = |ranges: &[DelayedRange]| ranges.first().map(|first| first.start);
        let has_moved = start_of(self.delayed()) != start_of(&before);
        let lacks_count = request.wants_counts && (page.waiting.is_none() || !page.is_whole);
        self.needs_count |= has_moved || lacks_count;

        let queried_end = request.query.ranges.last().map_or(Offset::ZERO, |last| last.end);
        let pause = if !page.is_whole || page.summary.has_more() {
            Duration::ZERO
        } else if self.ranges.earliest_ms_below(queried_end) <= request.query.until_ms {
            UNCOVERED_PAUSE
        } else {
            PAGE_PAUSE
        };
        self.paused_until = now + pause;
        read
    }

    /// Notes that a request has got no page, and is not to be repeated before `retry_at`.
    pub(super) fn page_failed(&mut self, request: &PageRequest, retry_at: Instant) {
        self.needs_count |= request.wants_counts;
        self.paused_until = retry_at;
    }

    /// Takes from a chunk what is wanted, but at most `room` new jobs. Returns the jobs that have got their records.
    pub(super) fn insert(&mut self, chunk: &Chunk, jobs: &mut Jobs, room: usize, clock: &Clock) -> Vec<Offset> {
        let mut read = complete_inherited(chunk, jobs);
        let jobs_max = jobs.len().saturating_add(room);
        self.insert_unknown(chunk, jobs, jobs_max, &mut read, clock);
        read
    }

    /// Advances `next` through `chunk`, and takes in the records that are neither done nor jobs. Adds them to `read`.
    fn insert_unknown(
        &mut self,
        chunk: &Chunk,
        jobs: &mut Jobs,
        jobs_max: usize,
        read: &mut Vec<Offset>,
        clock: &Clock,
    ) {
        self.next = jobs.first_unknown(self.next);
        if !chunk.offsets.contains(&self.next) {
            return;
        }

        for scanned in chunk.from(self.next) {
            if jobs.len() >= jobs_max {
                return;
            }

            self.skip_to(scanned.offset, jobs);
            self.next = scanned.offset.advance(1);
            if !jobs.done().contains(scanned.offset) && jobs.get(scanned.offset).is_none() {
                self.insert_new(scanned, jobs, clock);
                read.push(scanned.offset);
            }
        }

        self.skip_to(chunk.offsets.end, jobs);
    }

    /// Makes a job of a record that this leader reads for the first time, or leaves the record in a delayed range.
    fn insert_new(&mut self, scanned: &Scanned, jobs: &mut Jobs, clock: &Clock) {
        let Scanned { offset, due_ms, ref record } = *scanned;
        let Some(due_ms) = due_ms else { return jobs.add(offset, record.clone(), Phase::Due { turn: 0 }) };
        let is_early = due_ms > clock.shared_ms;

        // Below `inherited_end`, a new range would span records that an earlier leader has finished, and a page could
        // deliver them again. So a delayed record there waits in memory.
        let may_stay_in_log = offset >= self.inherited_end;
        // A record that is due stays in the log too if an earlier record there is due no later. That keeps their order.
        let stays_in_log = may_stay_in_log && (is_early || due_ms >= self.ranges.earliest_ms());
        if offset >= self.ranges.end() {
            // The ranges also learn of a record that becomes a job, or a merge of ranges could make it wait again.
            let released_before_ms = 0; // nothing is known about the neighbouring records
            self.ranges.push(DelayedRange::of_record(offset, due_ms, stays_in_log, released_before_ms));
            self.has_changed |= !self.delayed().is_empty();
        }

        if stays_in_log {
            // The record counts as done until a page has it.
            jobs.mark_done(offset, offset.advance(1));
            // A timer may have been cancelled before it was read.
            self.needs_count |= record.timer.is_some();
            self.needs_count |= self.ranges.needs_merge();
        } else {
            jobs.add(offset, record.clone(), if is_early { Phase::NotDue { due_ms } } else { Phase::Due { turn: 0 } });
        }
    }

    /// Passes offsets that have no record.
    fn skip_to(&mut self, offset: Offset, jobs: &mut Jobs) {
        if self.next < offset {
            jobs.skip(self.next..offset);
            self.next = offset;
        }
    }
}

/// Gives the inherited jobs in a chunk their records, and finishes those that the log no longer has.
fn complete_inherited(chunk: &Chunk, jobs: &mut Jobs) -> Vec<Offset> {
    let unread = jobs.within(chunk.offsets.clone()).filter(|(_, job)| job.record.is_none());
    let unread: Vec<Offset> = unread.map(|(offset, _)| offset).collect();
    for &offset in &unread {
        match chunk.from(offset).first().filter(|scanned| scanned.offset == offset) {
            Some(scanned) => jobs.complete(offset, scanned.record.clone()),
            None => jobs.finish(offset),
        }
    }
    unread
}
