//! The jobs of one partition, indexed by what they wait for, and the offsets that are done. Pure.
//!
//! A *job* is a record that the queue has read and not finished. An *inherited* job comes from an earlier leader's
//! commit, and lacks its record until the log is read again. Under *key order*, the jobs with one key are leased one at
//! a time, by *rank*. A *turn* is a job's place in the order of redeliveries.
//!
//! Invariants:
//! - a job changes only through [`Jobs::update`], so the index always follows from the jobs;
//! - an offset is done, is a job, or has not been read. Only a job with `is_duplicate` is both done and a job;
//! - under key order, all jobs of a key but the first have `is_behind_key` set.

use std::{collections::BTreeSet, ops::Range};

use busbar_delivery::{dependency::Unavailable, ranges::Ranges, window::Clock};
use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    dense::{DenseMap, DenseSet},
    job::{Job, Pause, Phase, Record},
};

const LEASES_EXAMINED_MAX: usize = 64;
/// The ranks of inherited jobs, which sort before all others. Such a job was the first of its key under the earlier
/// leader, and stays first even if a delayed record with a lower offset is due by now.
const RANK_LEASED: i64 = -2;
const RANK_TRIED: i64 = -1;

/// The turn of all jobs that were handed back untried. They are no redeliveries, but the first new jobs, in offset
/// order. Otherwise a worker that leases ahead and hands back would keep the redeliveries from ever being first.
const TURN_HANDED_BACK: u64 = 1;
/// A job that is handed back more often loses its place, or the job could starve all others.
const HAND_BACKS_MAX: u32 = 32;

/// A kind of job that can be leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pick {
    New,
    Redelivery,
    /// A redelivery of a job that is not [risky](Job::is_risky).
    SafeRedelivery,
    /// A job that may have crashed a worker, and is delivered alone.
    Suspect,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) new: DenseSet<Offset>,
    /// The timers that wait only for the check before their next delivery.
    pub(super) unchecked: DenseSet<Offset>,
    handed_back: BTreeSet<Offset>,
    redeliveries: BTreeSet<(u64, Offset)>,
    /// The redeliveries of risky jobs, which `redeliveries` does not have.
    risky: BTreeSet<(u64, Offset)>,
    suspects: BTreeSet<Offset>,
    pub(super) leases: DenseSet<(Instant, Offset)>,
    pub(super) backoffs: BTreeSet<(Instant, Offset)>,
    pub(super) not_due: BTreeSet<(i64, Offset)>,
    /// The given-up jobs whose dead letters can be made.
    pub(super) letters: BTreeSet<Offset>,
    /// The inherited jobs that can't go on until their records are read.
    pub(super) unread: BTreeSet<Offset>,
    pub(super) given_up: usize,
    pub(super) tried: usize,
    /// The number of jobs that keep the reason for a failure.
    pub(super) failed: usize,
    /// The number of jobs that don't count against the queue's window, which is the user's limit on jobs.
    pub(super) parked: usize,
    /// The jobs below this offset are not leased, because their records are in a bucket that does not respond.
    pub(super) suspended_below: Offset,
}

impl Index {
    fn add(&mut self, offset: Offset, job: &Job, by_key: bool) {
        let is_present = true;
        self.set(offset, job, by_key, is_present);
    }

    fn remove(&mut self, offset: Offset, job: &Job, by_key: bool) {
        let is_present = false;
        self.set(offset, job, by_key, is_present);
    }

    /// Adds a job's entries if `is_present`, and otherwise removes them.
    fn set(&mut self, offset: Offset, job: &Job, by_key: bool, is_present: bool) {
        let is_read = job.record.is_some();
        match &job.phase {
            Phase::NotDue { due_ms } => set(&mut self.not_due, (*due_ms, offset), is_present),
            Phase::Backoff { until, .. } => set(&mut self.backoffs, (*until, offset), is_present),
            Phase::Leased(lease) => self.leases.set((lease.until, offset), is_present),
            Phase::GivenUp { .. } | Phase::Due { .. } if !is_read => set(&mut self.unread, offset, is_present),
            Phase::GivenUp { .. } => set(&mut self.letters, offset, is_present),
            Phase::Due { turn } => self.set_due(offset, job, *turn, is_present),
        }

        // The unknown key of an unread job may hold other jobs back, so the record is needed in every phase.
        if by_key && !is_read {
            set(&mut self.unread, offset, is_present);
        }

        let is_parked = matches!(
            job.phase,
            Phase::NotDue { .. }
                | Phase::Backoff { cause: Pause::Postponed, .. }
                | Phase::GivenUp { is_set_aside: true, .. }
        );

        let adjust = |count: usize| if is_present { count + 1 } else { count - 1 };
        if job.is_given_up() {
            self.given_up = adjust(self.given_up);
        }
        if job.is_tried {
            self.tried = adjust(self.tried);
        }
        if job.failure.is_some() {
            self.failed = adjust(self.failed);
        }
        if is_parked {
            self.parked = adjust(self.parked);
        }
    }

    /// Adds a due job to the list from which it is leased, or removes it. A job that may not be leased is in no list.
    fn set_due(&mut self, offset: Offset, job: &Job, turn: u64, is_present: bool) {
        if job.is_behind_key || offset < self.suspended_below {
            return;
        }

        if job.unchecked_timer().is_some() {
            self.unchecked.set(offset, is_present);
        } else if job.is_suspect {
            set(&mut self.suspects, offset, is_present);
        } else if job.is_risky() {
            set(&mut self.risky, (turn, offset), is_present);
        } else if turn == TURN_HANDED_BACK {
            set(&mut self.handed_back, offset, is_present);
        } else if job.is_tried {
            set(&mut self.redeliveries, (turn, offset), is_present);
        } else {
            self.new.set(offset, is_present);
        }
    }
}

fn set<T: Ord>(set: &mut BTreeSet<T>, item: T, is_present: bool) {
    if is_present {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

#[derive(Debug)]
pub(super) struct Jobs {
    by_offset: DenseMap<Job>,
    index: Index,
    /// From offset 0 on. Delayed records count as done while they wait in the log.
    done: Ranges,
    /// The offsets whose saved form differs from the last snapshot.
    changed: Ranges,
    /// The jobs that [have a history](Job::has_history). A whole state lists only these, and so costs no more beside
    /// 250,000 jobs that wait for their first lease.
    with_history: DenseSet<Offset>,
    by_key: bool,
    /// Each key's jobs, by rank.
    keys: BTreeSet<(u64, i64, Offset)>,
    /// Gives out turns and ranks.
    counter: u64,
    /// The timestamp of the newest record that is done.
    pub(super) newest_ms: i64,
    pub(super) unavailable: Unavailable,
}

impl Jobs {
    pub(super) fn new(done: Ranges, inherited: impl Iterator<Item = (Offset, Job)>, by_key: bool) -> Self {
        let mut by_offset = DenseMap::default();
        let mut index = Index::default();
        let mut with_history = DenseSet::default();
        for (offset, job) in inherited {
            index.add(offset, &job, by_key);
            with_history.set(offset, job.has_history());
            by_offset.insert(offset, job);
        }

        Self {
            by_offset,
            index,
            done,
            changed: Ranges::default(),
            with_history,
            by_key,
            keys: BTreeSet::new(),
            counter: TURN_HANDED_BACK,
            newest_ms: 0,
            unavailable: Unavailable::default(),
        }
    }

    pub(super) fn index(&self) -> &Index {
        &self.index
    }

    pub(super) fn done(&self) -> &Ranges {
        &self.done
    }

    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(super) fn get(&self, offset: Offset) -> Option<&Job> {
        self.by_offset.get(offset)
    }

    pub(super) fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Offset, &Job)> {
        self.by_offset.within(offsets)
    }

    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = (Offset, &Job)> {
        self.by_offset.iter()
    }

    /// The jobs that have a history, by offset.
    pub(super) fn with_history(&self) -> impl Iterator<Item = (Offset, &Job)> {
        self.with_history.iter().filter_map(|offset| Some((offset, self.get(offset)?)))
    }

    /// The job of that kind which is leased next.
    pub(super) fn first(&self, pick: Pick) -> Option<Offset> {
        // An unread job may be the first of any key.
        if self.by_key && !self.index.unread.is_empty() {
            return None;
        }

        match pick {
            Pick::New => self.index.handed_back.first().copied().or_else(|| self.index.new.first()),
            Pick::Redelivery => {
                let oldest = self.index.redeliveries.first().into_iter().chain(self.index.risky.first()).min();
                oldest.map(|(_, offset)| *offset)
            }
            Pick::SafeRedelivery => self.index.redeliveries.first().map(|(_, offset)| *offset),
            Pick::Suspect => self.index.suspects.first().copied(),
        }
    }

    /// Sets [`Index::suspended_below`]. A suspended job keeps its turn and its key.
    pub(super) fn suspend_below(&mut self, end: Offset) {
        let before = self.index.suspended_below;
        let affected = before.min(end)..before.max(end);

        for (offset, job) in self.by_offset.within(affected.clone()) {
            self.index.remove(offset, job, self.by_key);
        }
        self.index.suspended_below = end;
        for (offset, job) in self.by_offset.within(affected) {
            self.index.add(offset, job, self.by_key);
        }
    }

    /// The number of jobs that are leased, or that wait for nothing but a backoff, a check or a worker.
    pub(super) fn deliverable(&self) -> usize {
        let Index { handed_back, unchecked, new, redeliveries, risky, suspects, leases, backoffs, .. } = &self.index;
        handed_back.len()
            + unchecked.len()
            + new.len()
            + redeliveries.len()
            + risky.len()
            + suspects.len()
            + leases.len()
            + backoffs.len()
    }

    /// About how many jobs fail or wait for a try. Of those on their first try only one counts, or long jobs would make
    /// a lone bad job look like an outage.
    pub(super) fn outage_candidates(&self) -> usize {
        let leases = &self.index.leases;
        let has_failed = |offset: &Offset| self.get(*offset).is_some_and(|job| job.failure.is_some());
        // Each nack asks, so the search must not grow with the leases.
        let retried = leases.iter().rev().take(LEASES_EXAMINED_MAX).filter(|(_, offset)| has_failed(offset)).count();

        self.deliverable() - leases.len() + leases.len().min(retried + 1)
    }

    /// The first offset from `from` on that is neither done nor a job.
    pub(super) fn first_unknown(&self, from: Offset) -> Offset {
        let mut offset = self.done.first_missing(from);
        while self.get(offset).is_some() {
            offset = self.done.first_missing(offset.advance(1));
        }
        offset
    }

    /// Changes a job and its index entries without causing a commit. Use it for what the next leader need not know.
    pub(super) fn update<T>(&mut self, offset: Offset, change: impl FnOnce(&mut Job) -> T) -> Option<T> {
        let job = self.by_offset.get_mut(offset)?;
        self.index.remove(offset, job, self.by_key);
        let had_history = job.has_history();
        let result = change(job);
        self.index.add(offset, job, self.by_key);
        if job.has_history() != had_history {
            self.with_history.set(offset, !had_history);
        }
        Some(result)
    }

    /// Changes a job, and marks the job for the next commit.
    pub(super) fn change<T>(&mut self, offset: Offset, change: impl FnOnce(&mut Job) -> T) -> Option<T> {
        let result = self.update(offset, change)?;
        self.changed.insert(offset, offset.advance(1));
        Some(result)
    }

    /// Adds a record that was just read. If it counted as done, it was delayed and is due now.
    pub(super) fn add(&mut self, offset: Offset, record: Record, phase: Phase) {
        if self.done.contains(offset) {
            self.done.remove(offset);
            self.changed.insert(offset, offset.advance(1));
        }
        let is_due = matches!(phase, Phase::Due { .. });
        let job = Job::new(Some(record), phase);
        self.index.add(offset, &job, self.by_key);
        self.by_offset.insert(offset, job);
        if is_due {
            self.join_key(offset, None);
        }
    }

    /// Gives an inherited job its record.
    pub(super) fn complete(&mut self, offset: Offset, record: Record) {
        let rank = self.update(offset, |job| {
            job.record = Some(record);
            if job.lease().is_some() { RANK_LEASED } else { RANK_TRIED }
        });
        self.join_key(offset, rank);
    }

    /// Ends the backoffs and delays that are over.
    pub(super) fn wake(&mut self, clock: &Clock) {
        for offset in self.unavailable.take_due(clock.now) {
            // A late rejection by a canary may have ended the backoff already.
            if self.get(offset).is_some_and(|job| matches!(job.phase, Phase::Backoff { .. })) {
                self.make_due(offset);
            }
        }
        while let Some(&(_, offset)) = self.index.backoffs.first().filter(|(until, _)| *until <= clock.now) {
            self.make_due(offset);
        }
        while let Some(&(_, offset)) = self.index.not_due.first().filter(|(due_ms, _)| *due_ms <= clock.shared_ms) {
            self.make_due(offset);
            self.join_key(offset, None);
        }
    }

    fn make_due(&mut self, offset: Offset) {
        self.counter += 1;
        let turn = self.counter;
        self.update(offset, |job| {
            job.phase = Phase::Due { turn };
            job.set_timer_check(None);
        });
    }

    /// Lets a job that was released without a delay keep its place, unless the job has failed before. Workers lease
    /// ahead and release the surplus, which would otherwise send the same job to the back again and again.
    pub(super) fn hand_back(&mut self, offset: Offset) {
        self.update(offset, |job| {
            if job.failure.is_none() && job.attempts == 0 && job.deliveries <= HAND_BACKS_MAX {
                job.phase = Phase::Due { turn: TURN_HANDED_BACK };
            }
        });
    }

    /// Whether the first job for [`Pick::New`] is one that was handed back.
    pub(super) fn has_handed_back(&self) -> bool {
        !self.index.handed_back.is_empty()
    }

    /// Marks a job as done.
    pub(super) fn finish(&mut self, offset: Offset) {
        self.leave_key(offset);
        self.unavailable.forget(offset);
        let Some(job) = self.by_offset.remove(offset) else { return };
        self.index.remove(offset, &job, self.by_key);
        let has_history = false;
        self.with_history.set(offset, has_history);
        self.newest_ms = self.newest_ms.max(job.record.map_or(0, |record| record.timestamp_ms));
        self.mark_done(offset, offset.advance(1));
    }

    /// Marks a job as done, and keeps it for one more delivery.
    pub(super) fn duplicate(&mut self, offset: Offset) {
        self.make_due(offset);
        self.update(offset, |job| {
            job.is_duplicate = true;
            job.holder = None;
        });
        self.mark_done(offset, offset.advance(1));
    }

    /// Marks a leased job as done, and keeps it until its lease ends, with any outcome. Its worker may still be at
    /// work, so the job keeps its key. Without the job, a Kafka worker's other settlements would be refused too.
    pub(super) fn finish_leased(&mut self, offset: Offset) {
        self.unavailable.forget(offset);
        self.update(offset, |job| {
            job.is_duplicate = true;
            job.failure = None;
        });
        self.mark_done(offset, offset.advance(1));
    }

    /// Marks the unread offsets of a range as done, and returns those.
    pub(super) fn skip(&mut self, offsets: Range<Offset>) -> Ranges {
        // Collect the gaps between the jobs, and then leave out what is done already.
        let mut skipped = Ranges::default();
        let mut start = offsets.start;
        for end in self.within(offsets.clone()).map(|(offset, _)| offset).chain([offsets.end]) {
            skipped.insert(start, end);
            start = end.advance(1);
        }
        let skipped = skipped.without(&self.done);
        for (start, end) in skipped.iter() {
            self.mark_done(start, end);
        }
        skipped
    }

    /// The caller has made sure that no job but a duplicate lies within `start..end`.
    pub(super) fn mark_done(&mut self, start: Offset, end: Offset) {
        self.done.insert(start, end);
        self.changed.insert(start, end);
    }

    pub(super) fn has_changed(&self) -> bool {
        self.changed.count() > 0
    }

    pub(super) fn take_changed(&mut self) -> Ranges {
        std::mem::take(&mut self.changed)
    }

    /// The job that holds a job's key.
    pub(super) fn first_of_key(&self, job: &Job) -> Option<Offset> {
        self.of_key(job.record.as_ref()?.key?).next()
    }

    fn of_key(&self, key: u64) -> impl Iterator<Item = Offset> {
        let from = self.keys.range((key, i64::MIN, Offset::ZERO)..);
        from.take_while(move |(other, ..)| *other == key).map(|(.., offset)| *offset)
    }

    fn key_of(&self, offset: Offset) -> Option<u64> {
        if self.by_key { self.get(offset)?.record.as_ref()?.key } else { None }
    }

    /// Puts a job in line with the other jobs of its key. Without a `rank`, the job comes last.
    fn join_key(&mut self, offset: Offset, rank: Option<i64>) {
        let Some(key) = self.key_of(offset) else { return };
        self.counter += 1;
        let rank = rank.unwrap_or(self.counter.cast_signed());
        let former_first = self.of_key(key).next();
        self.keys.insert((key, rank, offset));
        self.update(offset, |job| job.rank = Some(rank));
        let is_first = self.of_key(key).next() == Some(offset);
        if !is_first {
            self.update(offset, |job| job.is_behind_key = true);
        } else if let Some(overtaken) = former_first {
            self.update(overtaken, |job| job.is_behind_key = true);
        }
    }

    /// Lets the next job with its key go on.
    pub(super) fn leave_key(&mut self, offset: Offset) {
        let Some(key) = self.key_of(offset) else { return };
        let Some(rank) = self.update(offset, |job| job.rank.take()).flatten() else { return };
        self.keys.remove(&(key, rank, offset));
        let first = self.of_key(key).next();
        if let Some(first) = first {
            self.update(first, |job| job.is_behind_key = false);
        }
    }
}
