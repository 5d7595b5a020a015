//! Reads records into a partition's jobs. Pure: it says where to read, and is given what was read.
//!
//! A record that is not due stays in the log, in a [delayed range](busbar_delivery::delayed_ranges). A rescan reads the
//! ranges that are due.
//!
//! Invariants:
//! - the committed offset never passes a delayed range;
//! - a delayed record does not become a job before an earlier one that is due no later.

use std::{ops::Range, time::Duration};

use busbar_delivery::{
    delayed_ranges::{DelayedRange, DelayedRanges, NEVER},
    window::Clock,
};
use busbar_planted::{Bug, planted};
use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    job::{Phase, Record},
    jobs::Jobs,
};

/// The bounds of [`Intake::read_ahead`].
const READ_AHEAD_MIN: usize = 500;
const READ_AHEAD_MAX: usize = 5_000;
/// The pause after a rescan grows with the records that it has read in vain, so that rescans take little CPU time.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_PER_RECORD: Duration = Duration::from_micros(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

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
    pub(super) fn has(&self, offset: Offset) -> bool {
        self.from(offset).first().is_some_and(|record| record.offset == offset)
    }

    fn from(&self, offset: Offset) -> &[Scanned] {
        &self.records[self.records.partition_point(|record| record.offset < offset)..]
    }
}

#[derive(Debug)]
struct Rescan {
    /// The rescan takes the records that are due by this time.
    cutoff_ms: i64,
    read_in_vain: u32,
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
    rescan: Option<Rescan>,
    paused_until: Instant,
    /// New records and a rescan take turns.
    has_rescanned_last: bool,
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
            rescan: None,
            paused_until: now,
            has_rescanned_last: false,
        }
    }

    pub(super) fn delayed(&self) -> &[DelayedRange] {
        self.ranges.as_slice()
    }

    /// A lease has only records that are read, and each lease costs a commit. So large leases get room to grow,
    /// but only within the partition's `share` of the node's memory: other queues need the rest for jobs that wait.
    pub(super) fn read_ahead_for(&mut self, leased: usize, share: usize) {
        self.read_ahead = (2 * leased).min(share).clamp(READ_AHEAD_MIN, READ_AHEAD_MAX);
    }

    /// The offset within `readable` to read next, or at its end to wait at. `room` is how many jobs may be added.
    pub(super) fn next_read(
        &mut self,
        jobs: &Jobs,
        room: usize,
        readable: Range<Offset>,
        clock: &Clock,
    ) -> Option<Offset> {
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
        let new = wants_new.then_some(self.next);
        let rescan = self.rescan_position(clock).filter(|position| *position >= start);
        // The two take turns, but a rescan does not wait for records that are yet to be published.
        let is_turn_of_new = self.has_rescanned_last && self.next < end;
        if is_turn_of_new { new.or(rescan) } else { rescan.or(new) }
    }

    /// Starts, continues or ends a rescan.
    fn rescan_position(&mut self, clock: &Clock) -> Option<Offset> {
        if self.rescan.is_none() && self.rescan_at(clock).is_some_and(|at| at <= clock.now) {
            self.ranges.rewind();
            self.rescan = Some(Rescan { cutoff_ms: clock.shared_ms, read_in_vain: 0 });
        }
        let rescan = self.rescan.as_ref()?;
        let position = self.ranges.rescan_position(rescan.cutoff_ms);
        if position.is_none() {
            self.paused_until = clock.now + (PAUSE_PER_RECORD * rescan.read_in_vain).clamp(PAUSE_MIN, PAUSE_MAX);
            self.rescan = None;
        }
        position
    }

    /// When the next rescan starts, unless one is running.
    pub(super) fn rescan_at(&self, clock: &Clock) -> Option<Instant> {
        let due_ms = self.ranges.earliest_ms();
        let is_possible = due_ms != NEVER && self.rescan.is_none() && self.can_rescan();
        is_possible.then(|| clock.at_shared_ms(due_ms).max(self.paused_until))
    }

    /// Whether reading has passed all ranges. The records that an earlier leader has taken out of the ranges must
    /// become jobs before any that a rescan finds.
    pub(super) fn can_rescan(&self) -> bool {
        self.next >= self.ranges.end()
    }

    /// Takes from a chunk what is wanted, but at most `room` new jobs. Returns the jobs that have got their records.
    pub(super) fn insert(&mut self, chunk: &Chunk, jobs: &mut Jobs, room: usize, clock: &Clock) -> Vec<Offset> {
        let mut read = complete_inherited(chunk, jobs);
        let jobs_max = jobs.len().saturating_add(room);
        self.has_rescanned_last = false;
        self.insert_due(chunk, jobs, jobs_max, &mut read);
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

    /// Continues a running rescan within `chunk`: the delayed records that are due become jobs, and are added to
    /// `read`.
    fn insert_due(&mut self, chunk: &Chunk, jobs: &mut Jobs, jobs_max: usize, read: &mut Vec<Offset>) {
        let Some(Rescan { cutoff_ms, read_in_vain }) = &mut self.rescan else { return };
        while jobs.len() < jobs_max
            && let Some(position) = self.ranges.rescan_position(*cutoff_ms).filter(|at| chunk.offsets.contains(at))
        {
            self.has_changed = true;
            self.has_rescanned_last = true;
            let Some(Scanned { offset, due_ms, record }) = chunk.from(position).first() else {
                return self.ranges.rescan_skip_to(chunk.offsets.end, *cutoff_ms);
            };

            // This call moves the rescan's position on, so the loop ends.
            let has_become_due = self.ranges.rescan(*offset, *due_ms, *cutoff_ms);
            if has_become_due && jobs.get(*offset).is_none() {
                jobs.add(*offset, record.clone(), Phase::Due { turn: 0 });
                read.push(*offset);
            } else {
                *read_in_vain = read_in_vain.saturating_add(1);
            }
        }
    }

    /// Makes a job of a record that this leader reads for the first time, or leaves the record in a delayed range.
    fn insert_new(&mut self, scanned: &Scanned, jobs: &mut Jobs, clock: &Clock) {
        let Scanned { offset, due_ms, ref record } = *scanned;
        let Some(due_ms) = due_ms else { return jobs.add(offset, record.clone(), Phase::Due { turn: 0 }) };
        let is_early = due_ms > clock.shared_ms;

        // Below `inherited_end`, a new range would span records that an earlier leader has finished, and a rescan could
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
            // The record counts as done until a rescan finds it.
            jobs.mark_done(offset, offset.advance(1));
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

    /// Gives up the delayed records below the log start. Returns how many there were, at most.
    pub(super) fn truncate(&mut self, log_start: Offset) -> u64 {
        self.has_changed = true;
        self.ranges.truncate(log_start)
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
