//! Runs of postponed records that were dropped from memory. A *run* is a range of offsets whose unfinished records
//! share one history and due time. A *pass* reads the due runs from the log again. Pure.
//!
//! ```text
//!  offsets:  ## p p # p # # p ## . . # p p p      # done   p postponed   . in the window
//!               '---- run ---'         '-run-'
//! ```
//! Invariants: runs are disjoint, and each starts at a postponed record. Every record in a run that is not done is
//! postponed, and none is due after the run.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{DeliveryHistory, Ranges, entry::Deliveries};

/// Sharing a run makes a record late by at most this fraction of its delay, or by [`PAUSE`].
const LATENESS_DIVISOR: u32 = 32;
/// From this many runs on, a record may be late by its whole delay, or mixed delays would fill the committed state.
const RUNS_TARGET: usize = 512;
/// The time between two passes, in which new records are read.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) end: Offset,
    /// When the run's first record is due. The last is due at `until`, and only then is the run read.
    pub(super) earliest: Instant,
    pub(super) until: Instant,
    pub(super) deliveries: Deliveries,
    pub(super) first_ms: i64,
    /// The last failure, if all records had the same reason.
    pub(super) failure: Option<(Arc<str>, i64)>,
}

impl Run {
    pub(super) fn history(&self, now: Instant) -> DeliveryHistory {
        let deliveries = self.deliveries.to_commit(0);
        let wait = self.until.saturating_duration_since(now);
        DeliveryHistory { deliveries, in_flight: false, first_ms: self.first_ms, wait }
    }

    /// Merges this run with `next`, if their delivery counts are equal and no record becomes too late.
    fn merged(&self, next: &Self, lateness_divisor: u32, now: Instant) -> Option<Self> {
        let earliest = self.earliest.min(next.earliest);
        let until = self.until.max(next.until);
        let lateness_max = (earliest.saturating_duration_since(now) / lateness_divisor).max(PAUSE);
        if self.deliveries != next.deliveries || until - earliest > lateness_max {
            return None;
        }

        let failure = match (&self.failure, &next.failure) {
            (Some((reason, _)), Some((next_reason, _))) if reason == next_reason => self.failure.clone(),
            _ => None,
        };
        Some(Self {
            end: next.end,
            earliest,
            until,
            deliveries: self.deliveries,
            first_ms: self.first_ms.min(next.first_ms),
            failure,
        })
    }
}

/// A pass reads the runs that were due at `started`, in offset order.
#[derive(Clone, Copy, Debug)]
struct Pass {
    started: Instant,
    position: Offset,
}

#[derive(Debug, Default)]
pub(super) struct Runs {
    by_start: BTreeMap<Offset, Run>,
    pass: Option<Pass>,
    next_pass_at: Option<Instant>,
    /// Where the next pass starts: at 0, unless the last pass was deferred.
    next_pass_from: Offset,
}

impl Runs {
    pub(super) fn count(&self) -> usize {
        self.by_start.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Offset, &Run)> {
        self.by_start.iter().map(|(&start, run)| (start, run))
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.by_start.keys().next().copied()
    }

    /// The run that spans `offset`.
    pub(super) fn get(&self, offset: Offset) -> Option<&Run> {
        self.by_start.range(..=offset).next_back().map(|(_, run)| run).filter(|run| offset < run.end)
    }

    /// Adds a run, and merges it with the neighbours from which only `done` records separate it.
    pub(super) fn add(&mut self, mut start: Offset, mut run: Run, done: &Ranges, now: Instant) {
        let divisor = if self.count() < RUNS_TARGET { LATENESS_DIVISOR } else { 1 };
        if let Some((&before, previous)) = self.by_start.range(..start).next_back()
            && done.first_missing(previous.end) == start
            && let Some(merged) = previous.merged(&run, divisor, now)
        {
            start = before;
            run = merged;
        }

        let after = done.first_missing(run.end);
        if let Some(merged) = self.by_start.get(&after).and_then(|next| run.merged(next, divisor, now)) {
            self.by_start.remove(&after);
            run = merged;
        }

        self.next_pass_at = Some(self.next_pass_at.map_or(run.until, |at| at.min(run.until)));
        self.by_start.insert(start, run);
    }

    /// Takes `start..end` out of the run that spans `start`, if there is one.
    pub(super) fn cut(&mut self, start: Offset, end: Offset, done: &Ranges) {
        let Some((&first, run)) = self.by_start.range_mut(..=start).next_back() else { return };
        if run.end <= start {
            return;
        }

        // Keep the parts before and after the cut, unless they are empty. A run must not start at a done record.
        let rest_start = done.first_missing(end);
        let rest = run.clone();
        run.end = start;
        if first == start {
            self.by_start.remove(&first);
        }
        if rest_start < rest.end {
            self.by_start.insert(rest_start, rest);
        }
    }

    /// Makes one record of a run due now.
    pub(super) fn make_due(&mut self, offset: Offset, done: &Ranges, now: Instant) {
        let Some(run) = self.get(offset).cloned() else { return };
        let end = offset.advance(1);
        self.cut(offset, end, done);
        self.add(offset, Run { end, earliest: now, until: now, ..run }, done, now);
    }

    /// Starts, continues or ends a pass. A pass reads nothing from `stop` on.
    pub(super) fn advance(&mut self, stop: Offset, now: Instant) {
        if self.pass.is_none() && self.next_pass_at.is_some_and(|at| at <= now) {
            self.pass = Some(Pass { started: now, position: self.next_pass_from });
        }
        let Some(Pass { started, position }) = self.pass else { return };

        let next_due = self.by_start.range(position..).find(|(start, run)| **start < stop && run.until <= started);
        match next_due {
            Some((&run_start, _)) => self.pass = Some(Pass { started, position: run_start }),
            None => self.end_pass(stop, now),
        }
    }

    /// Schedules the next pass for when the earliest run is due, but not before a pause for new records.
    fn end_pass(&mut self, stop: Offset, now: Instant) {
        self.pass = None;
        self.next_pass_from = Offset::ZERO;

        let earliest_due = self.by_start.range(..stop).map(|(_, run)| run.until).min();
        self.next_pass_at = earliest_due.map(|due| due.max(now + PAUSE));
    }

    /// Pauses the pass at a run that can't be read now. The pass resumes behind that run, because later runs may be
    /// readable.
    pub(super) fn defer_pass(&mut self, now: Instant) {
        let Some(pass) = self.pass.take() else { return };
        self.next_pass_from = pass.position.advance(1);
        self.next_pass_at = Some(now + PAUSE);
    }

    /// The record that the pass reads next, as of the last [`Self::advance`].
    pub(super) fn position(&self) -> Option<Offset> {
        self.pass.map(|pass| pass.position)
    }

    /// When the next pass starts, unless one is in progress.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.next_pass_at.filter(|_| self.pass.is_none())
    }
}
