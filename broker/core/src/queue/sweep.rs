//! Chooses the waiting timers that are checked again, so that a cancelled one leaves the queue before its next lease. It
//! could otherwise count as delayed for a long backoff, and hold its key and the queue's offset. Pure.
//!
//! Invariant: while no record is published, each timer is chosen at most once.

use std::collections::BTreeSet;

use busbar_proto::{Offset, limits::KEYS_PER_REQUEST_MAX};
use tokio::time::Instant;

use super::{job::Job, jobs::Jobs};

#[derive(Debug)]
pub(super) struct Sweep {
    /// The job that is looked at next.
    next: Offset,
    /// The end of the log, and when it was first seen there.
    end: Offset,
    written_at: Instant,
    pending: BTreeSet<Offset>,
}

impl Sweep {
    pub(super) fn new(now: Instant) -> Self {
        Self { next: Offset::ZERO, end: Offset::ZERO, written_at: now, pending: BTreeSet::new() }
    }

    /// The timers that are chosen and not checked yet.
    pub(super) fn pending(&self) -> impl Iterator<Item = Offset> {
        self.pending.iter().copied()
    }

    pub(super) fn checked(&mut self, offset: Offset) {
        self.pending.remove(&offset);
    }

    /// Chooses among the next jobs the timers whose checks are older than the last record. Returns whether the log
    /// has grown since the last call.
    pub(super) fn advance(&mut self, end: Offset, jobs: &Jobs, now: Instant) -> bool {
        let has_grown = end != self.end;
        if has_grown {
            self.end = end;
            self.written_at = now;
        }
        self.choose(jobs, Some(self.written_at));
        has_grown
    }

    /// Chooses all timers among the jobs from `offset` on, which was found to be replaced. Timers are often cancelled
    /// together, and each would otherwise cost a lease.
    pub(super) fn restart(&mut self, offset: Offset, jobs: &Jobs) {
        self.next = offset;
        self.choose(jobs, None);
    }

    fn choose(&mut self, jobs: &Jobs, valid_since: Option<Instant>) {
        let examined: Vec<(Offset, &Job)> =
            jobs.within(self.next..Offset::new(u64::MAX)).take(KEYS_PER_REQUEST_MAX).collect();
        self.next = match examined.last() {
            Some((last, _)) if examined.len() == KEYS_PER_REQUEST_MAX => last.advance(1),
            _ => Offset::ZERO,
        };

        let is_outdated =
            |checked_at: Option<Instant>| checked_at.zip(valid_since).is_none_or(|(at, since)| at < since);
        let needs_check = |job: &Job| job.is_waiting() && job.timer().is_some_and(|it| is_outdated(it.checked_at));
        self.pending = examined.into_iter().filter(|(_, job)| needs_check(job)).map(|(offset, _)| offset).collect();
    }
}
