//! What a queue has not finished in one partition: its jobs, the records that are still in the log, and the commits
//! that let the next leader go on. The backlog knows nothing about workers. Pure.
//!
//! A record with a future delivery time waits in the log, in a delayed range of offsets. The *window* is the user's
//! optional limit on jobs.
//!
//! Invariants:
//! - no record is finished in silence. One that expires or that retention removes is counted in `totals`, and the caller
//!   counts the timers that were replaced. An erased record is no loss, and only its erasure counts it;
//! - a timer is checked before each lease, and before it expires.

use std::{
    collections::BTreeSet,
    ops::{Bound, Range},
    sync::Arc,
};

use busbar_delivery::{
    queue_state::{Removed, SavedQueue},
    window::{Clock, Expired},
};
use busbar_machine::group::{Committed, queue::Totals};
use busbar_planted::{Bug, planted};
use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    intake::{Chunk, Intake, Page, PageRequest},
    job::{Job, Phase, Timer},
    jobs::{Jobs, Pick},
    saver::{Saver, Snapshot, Source, Version},
    settings::PartitionSettings,
    sweep::Sweep,
};

const READ_RECORDS: usize = 500;

/// The records that are not done, by what they wait for. The others wait for a worker or for their key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) leased: u64,
    /// Records that are not due, or in a backoff.
    pub(crate) delayed: u64,
    pub(crate) given_up: u64,
}

/// A record that waits for its dead letter.
#[derive(Clone, Debug)]
pub(crate) struct GivenUp {
    pub(crate) offset: Offset,
    pub(crate) attempts: u32,
    pub(crate) reason: Arc<str>,
    /// The record has reached the limit on deliveries.
    pub(crate) is_exhausted: bool,
    /// Set if the job stands for a batch that can't be decoded: the number of records in that batch.
    pub(crate) batch_records: Option<u32>,
    pub(crate) first_ms: i64,
    pub(crate) last_ms: i64,
}

#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) settings: PartitionSettings,
    pub(crate) totals: Totals,
    pub(super) jobs: Jobs,
    intake: Intake,
    saver: Saver,
    sweep: Sweep,
    /// The unfinished records that retention has removed, for `busbar why`.
    removed: Removed,
    /// The jobs that the node's memory allows.
    jobs_max: usize,
    /// The part of `jobs_max` that is not borrowed from other partitions.
    share: usize,
    /// The last record whose dead letter was tried.
    last_letter: Option<Offset>,
    /// Compaction has removed this job's record, and probably those of the next jobs.
    recheck_from: Option<Offset>,
    /// See [`Self::awaited_records`].
    awaited: Vec<Offset>,
}

impl Backlog {
    pub(super) fn new(committed: &Committed, settings: PartitionSettings, clock: &Clock) -> Self {
        // An unknown state repeats records, and skips none.
        let saved = SavedQueue::decode(committed.offset, &committed.state, clock.unix_ms).unwrap_or_else(|error| {
            let offset = committed.offset.get();
            tracing::warn!(%error, offset, "a queue's state can't be read: all records from its offset are delivered again");
            SavedQueue::default()
        });

        let SavedQueue { saved_ms, mut done, jobs, delayed, removed } = saved;
        done.insert(Offset::ZERO, committed.offset);
        let inherited = jobs.into_iter().map(|(offset, job)| (offset, Job::inherit(job, saved_ms, clock)));
        // `planted` enables a deliberate bug for the simulator's self-test.
        let inherited = inherited.filter(|(_, job)| job.lease().is_none() || !planted(Bug::ForgetLeases));
        let mut jobs = Jobs::new(done, inherited, settings.by_key);
        jobs.newest_ms = committed.record_time_ms;

        Self {
            settings,
            totals: Totals::default(),
            intake: Intake::new(delayed, &jobs, clock.now),
            jobs,
            saver: Saver::new(committed.state.len()),
            sweep: Sweep::new(clock.now),
            removed,
            jobs_max: usize::MAX,
            share: usize::MAX,
            last_letter: None,
            recheck_from: None,
            awaited: Vec::new(),
        }
    }

    /// Adopts new settings, except for key order.
    pub(crate) fn configure(&mut self, settings: PartitionSettings) {
        self.settings = PartitionSettings { by_key: self.settings.by_key, ..settings };
    }

    pub(crate) fn set_jobs_max(&mut self, jobs_max: usize, share: usize) {
        self.jobs_max = jobs_max;
        self.share = share;
    }

    pub(crate) fn job_count(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn source(&self) -> Source<'_> {
        Source { jobs: &self.jobs, delayed: self.intake.delayed(), removed: &self.removed }
    }

    /// Every record below this offset is done.
    pub(crate) fn offset(&self) -> Offset {
        self.source().offset()
    }

    /// How many jobs may be added.
    ///
    /// A *parked* job takes no place in the window: such a job waits for its delivery time, for a long delay, or for a
    /// dead letter that can't be stored now. The saver limits the jobs to what a commit can describe.
    pub(crate) fn room(&self) -> usize {
        let in_window = self.jobs.len() - self.jobs.index().parked;
        let window = self.settings.window.unwrap_or(usize::MAX).saturating_sub(in_window);
        let memory = self.jobs_max.saturating_sub(self.jobs.len());
        let room = self.saver.room(&self.jobs).min(window).min(memory);
        // Without jobs, nothing could free any room, so one job is always allowed.
        if self.jobs.len() == 0 { room.max(1) } else { room }
    }

    /// The offset within `readable` to read next. The end of `readable` means to wait there for new records.
    pub(crate) fn next_read(&mut self, mut readable: Range<Offset>) -> Option<Offset> {
        // Suspended jobs don't count as read ahead, so nothing would limit how many more are read.
        readable.start = readable.start.max(self.jobs.index().suspended_below);

        let room = self.room();
        let recheck = self.recheck_from.filter(|from| readable.contains(from));
        recheck.or_else(|| self.intake.next_read(&self.jobs, room, readable))
    }

    /// Stops leasing the jobs below `local_start`, because the bucket has not delivered the records of a lease with these
    /// `offsets`. Otherwise later leases would fail too, together with their local records.
    pub(crate) fn suspend_remote_jobs(&mut self, local_start: Offset, offsets: &[Offset]) {
        self.awaited = offsets.iter().copied().filter(|offset| *offset < local_start).collect();
        self.jobs.suspend_below(if self.awaited.is_empty() { Offset::ZERO } else { local_start });
    }

    /// The records that the bucket must deliver before [`Self::resume_remote_jobs`]. Empty if no job is suspended.
    pub(crate) fn awaited_records(&self) -> &[Offset] {
        &self.awaited
    }

    pub(crate) fn resume_remote_jobs(&mut self) {
        self.awaited = Vec::new();
        self.jobs.suspend_below(Offset::ZERO);
    }

    /// Notes how many records a request has leased, so that the next one can get more.
    pub(super) fn read_ahead_for(&mut self, leased: usize) {
        self.intake.read_ahead_for(leased, self.share);
    }

    /// How many records the next read should take.
    pub(crate) fn read_limit(&self) -> usize {
        let adds_jobs = self.jobs.index().unread.is_empty() && self.recheck_from.is_none();
        if adds_jobs { self.room().clamp(1, READ_RECORDS) } else { READ_RECORDS }
    }

    /// Schedules another read from `offset`, whose record compaction has removed. Otherwise a key's jobs would be found
    /// missing one by one.
    pub(super) fn recheck_from(&mut self, offset: Offset) {
        if self.recheck_from.is_none() {
            self.recheck_from = Some(offset);
            self.sweep.restart(offset, &self.jobs);
        }
    }

    fn finish_compacted(&mut self, chunk: &Chunk) {
        let waiting = self.jobs.within(chunk.offsets.clone()).filter(|(_, job)| {
            let is_decoded = job.record.as_ref().is_some_and(|record| record.undecodable.is_none());
            is_decoded && matches!(job.phase, Phase::Due { .. } | Phase::Backoff { .. })
        });
        let gone: Vec<Offset> = waiting.map(|(offset, _)| offset).filter(|offset| !chunk.has(*offset)).collect();
        for offset in gone {
            self.jobs.finish(offset);
        }
    }

    /// The first job within `offsets` for which `may_be_erased` holds.
    pub(crate) fn first_job(&self, offsets: Range<Offset>, may_be_erased: impl Fn(Offset) -> bool) -> Option<Offset> {
        if offsets.is_empty() {
            return None;
        }
        self.jobs.within(offsets).map(|(offset, _)| offset).find(|offset| may_be_erased(*offset))
    }

    /// Finishes the jobs in any phase whose records `chunk` lacks and that `may_be_erased`. The chunk must have been
    /// read with uncommitted records. Returns the finished jobs.
    pub(super) fn finish_erased(&mut self, chunk: &Chunk, may_be_erased: impl Fn(Offset) -> bool) -> Vec<Offset> {
        let offsets = self.jobs.within(chunk.offsets.clone()).map(|(offset, _)| offset);
        let erased: Vec<Offset> = offsets.filter(|offset| may_be_erased(*offset) && !chunk.has(*offset)).collect();
        for &offset in &erased {
            if self.jobs.get(offset).is_some_and(|job| job.lease().is_some() && job.record.is_some()) {
                self.jobs.finish_leased(offset);
            } else {
                self.jobs.finish(offset);
            }
        }
        erased
    }

    /// Ends the check for erased jobs. The next commit is whole, because earlier ones may have their reasons. Returns
    /// that commit's version.
    pub(crate) fn end_erasure(&mut self) -> Version {
        self.saver.request_rewrite();
        self.request_count();
        self.version()
    }

    /// Has the delayed records counted again, so that an erased one is not taken for a loss to retention later.
    pub(crate) fn request_count(&mut self) {
        self.intake.request_count();
    }

    /// Turns the records of a read into jobs, and ends the jobs that are expired or can't be decoded.
    pub(crate) fn insert(&mut self, chunk: &Chunk, clock: &Clock) {
        if self.recheck_from.take_if(|from| chunk.offsets.start == *from).is_some() {
            self.finish_compacted(chunk);
        }

        // A delayed job that is due takes its place before the records that come now.
        self.jobs.wake(clock);
        let room = self.room();
        let read = self.intake.insert(chunk, &mut self.jobs, room, clock);
        self.end_undeliverable(read, clock);
    }

    /// What to ask the index of due times now. Pass the result to [`Self::insert_page`] or [`Self::page_failed`] before
    /// the next call.
    pub(crate) fn next_page(&mut self, log_start: Offset, clock: &Clock) -> Option<PageRequest> {
        self.intake.next_page(self.room(), log_start, clock)
    }

    /// Turns the due records of a page into jobs. Returns the number of delayed records that retention has removed.
    pub(crate) fn insert_page(&mut self, request: &PageRequest, page: Page, clock: &Clock) -> u64 {
        let (lost, offsets) = self.intake.drop_trimmed(request, &page).unwrap_or_default();
        if lost > 0 {
            self.totals.dropped += lost;
            // A range only counts its waiting records, so their offsets are known only if all its records waited.
            if lost == offsets.end.distance_from(offsets.start) {
                self.removed.insert(offsets.start, offsets.end);
            } else {
                self.removed.inexact_end = self.removed.inexact_end.max(offsets.end);
            }
        }

        self.jobs.wake(clock);
        let read = self.intake.insert_page(request, page, &mut self.jobs, clock.now);
        self.end_undeliverable(read, clock);
        lost
    }

    /// Whether a delayed record may be due, and is about to become a job.
    pub(crate) fn has_due_records(&self, clock: &Clock) -> bool {
        self.room() > 0 && self.intake.earliest_ms() <= clock.shared_ms
    }

    pub(crate) fn page_failed(&mut self, request: &PageRequest, retry_at: Instant) {
        self.intake.page_failed(request, retry_at);
    }

    /// Ends those of the jobs that were just `read` which are expired or can't be decoded.
    fn end_undeliverable(&mut self, read: Vec<Offset>, clock: &Clock) {
        for offset in read {
            let Some(job) = self.jobs.get(offset).filter(|job| matches!(job.phase, Phase::Due { .. })) else {
                continue;
            };

            match job.record.as_ref().and_then(|record| record.undecodable.as_ref()) {
                Some(batch) => {
                    let is_exhausted = false;
                    self.give_up(offset, batch.reason.clone(), is_exhausted, clock);
                }
                None if job.is_expired(clock) => _ = self.expire(offset, clock),
                None => {}
            }
        }
    }

    /// The timers that wait for [`Self::timer_checked`].
    pub(crate) fn timers_to_check(&self) -> impl Iterator<Item = (Offset, Timer)> {
        let unchecked = &self.jobs.index().unchecked;
        let swept = self.sweep.pending().filter(|offset| !unchecked.contains(*offset));
        swept.chain(unchecked.iter()).filter_map(|offset| Some((offset, self.jobs.get(offset)?.timer()?)))
    }

    /// Whether a timer waits only for its check to be leased.
    pub(crate) fn has_unchecked_timers(&self) -> bool {
        self.jobs.index().unchecked.first().is_some()
    }

    /// Has waiting timers checked again and the delayed ones counted, if a record may have cancelled them. The log ends
    /// at `end`.
    pub(crate) fn sweep_timers(&mut self, end: Offset, now: Instant) {
        let has_new_records = self.sweep.advance(end, &self.jobs, now);
        if has_new_records {
            self.intake.request_count();
        }
    }

    /// Lets a timer be leased if it `is_last` of its key, and otherwise finishes it. Returns whether it is finished.
    pub(crate) fn timer_checked(&mut self, offset: Offset, is_last: bool, began_at: Instant, clock: &Clock) -> bool {
        self.sweep.checked(offset);
        // A worker may have started a leased timer, and must be able to settle it.
        let Some(job) = self.jobs.get(offset).filter(|job| job.is_waiting()) else { return false };

        if !is_last {
            self.jobs.finish(offset);
        } else if matches!(job.phase, Phase::Due { .. }) && job.is_expired(clock) {
            self.end_expired(offset, clock);
        } else {
            self.jobs.update(offset, |job| job.set_timer_check(Some(began_at)));
        }
        !is_last
    }

    /// Ends the backoffs and delays that are over.
    pub(super) fn tick(&mut self, clock: &Clock) {
        self.jobs.wake(clock);
        while let Some(offset) = self.jobs.first(Pick::New) {
            let has_expired = self.expire(offset, clock);
            if !has_expired {
                break;
            }
        }
    }

    /// When [`Self::tick`] or [`Self::next_page`] has something to do, or a lease ends.
    pub(super) fn wake_at(&self, clock: &Clock) -> Option<Instant> {
        let index = self.jobs.index();
        let timers = [index.leases.first(), index.backoffs.first().copied()].map(|first| first.map(|(at, _)| at));
        let due_at = index.not_due.first().map(|(due_ms, _)| clock.at_shared_ms(*due_ms));
        let page_at = self.intake.page_at(self.room(), clock).filter(|at| *at > clock.now);
        let probe_at = self.jobs.unavailable.wake_at(clock.now);
        timers.into_iter().chain([due_at, page_at, probe_at]).flatten().min()
    }

    /// The job of that kind which is leased next, if the window and the state have room for its lease.
    pub(super) fn first(&self, pick: Pick) -> Option<Offset> {
        let has_place = self.jobs.index().leases.len() < self.settings.leases_max();
        let offset = self.jobs.first(pick).filter(|_| has_place)?;
        let is_untried = pick == Pick::New && !self.jobs.has_handed_back();
        self.saver.has_room_for_lease(&self.jobs, is_untried).then_some(offset)
    }

    /// Takes a job out of line if it has expired. Returns whether it has.
    pub(super) fn expire(&mut self, offset: Offset, clock: &Clock) -> bool {
        let Some(job) = self.jobs.get(offset).filter(|job| job.is_expired(clock)) else { return false };
        if job.timer().is_some() {
            // A cancelled timer must not become a dead letter, so `timer_checked` ends the job.
            self.jobs.update(offset, |job| job.set_timer_check(None));
        } else {
            self.end_expired(offset, clock);
        }
        true
    }

    /// Drops an expired job, or gives it up.
    fn end_expired(&mut self, offset: Offset, clock: &Clock) {
        let Some(job) = self.jobs.get(offset) else { return };
        if job.is_duplicate || self.settings.expired == Expired::Drop {
            self.totals.dropped += u64::from(!job.is_duplicate);
            return self.jobs.finish(offset);
        }

        let reason = match job.last_failure() {
            Some(last) => format!("it has expired; its last delivery failed: {last}").into(),
            None => "it has expired".into(),
        };

        let is_exhausted = false;
        self.give_up(offset, reason, is_exhausted, clock);
    }

    pub(super) fn give_up(&mut self, offset: Offset, reason: Arc<str>, is_exhausted: bool, clock: &Clock) {
        self.jobs.unavailable.forget(offset);
        self.jobs.change(offset, |job| {
            job.phase = Phase::GivenUp { is_exhausted, is_set_aside: false };
            job.failure = Some((reason, clock.unix_ms));
        });
    }

    pub(crate) fn has_letters(&self) -> bool {
        !self.jobs.index().letters.is_empty()
    }

    /// Some records that wait for their dead letters. The records take turns, so that one which fails holds up no
    /// other.
    pub(crate) fn next_letters(&mut self, limit: usize) -> Vec<GivenUp> {
        let letters = &self.jobs.index().letters;
        let after = self.last_letter.map_or(Bound::Unbounded, Bound::Excluded);
        // Start after the last letter that was tried, and wrap around to the first.
        let in_turn = letters.range((after, Bound::Unbounded)).chain(letters).take(limit.min(letters.len()));
        let next: Vec<GivenUp> = in_turn.filter_map(|&offset| letter(offset, self.jobs.get(offset)?)).collect();
        self.last_letter = next.last().map(|letter| letter.offset);
        next
    }

    /// Marks records as done whose dead letters are stored.
    pub(crate) fn finish_letters(&mut self, stored: &BTreeSet<Offset>) {
        for &offset in stored {
            self.totals.dead_letters += u64::from(self.jobs.get(offset).is_some());
            self.jobs.finish(offset);
        }
    }

    /// Marks records as done that get no dead letter.
    pub(crate) fn drop_letters(&mut self, offsets: &[Offset]) {
        for &offset in offsets {
            self.totals.dropped += u64::from(self.jobs.get(offset).is_some());
            self.jobs.finish(offset);
        }
    }

    /// Marks given-up records as done that are erased. They get no dead letter, and are not lost.
    pub(crate) fn finish_erased_letters(&mut self, offsets: &[Offset]) {
        for &offset in offsets {
            self.jobs.finish(offset);
        }
    }

    /// Lets all other jobs go on as if the waiting dead letters were stored.
    pub(crate) fn set_letters_aside(&mut self) {
        for offset in self.jobs.index().letters.clone() {
            self.jobs.leave_key(offset);
            self.jobs.update(offset, |job| {
                if let Phase::GivenUp { is_set_aside, .. } = &mut job.phase {
                    *is_set_aside = true;
                }
            });
        }
    }

    /// Finishes the records that retention has removed, and returns their number. A worker may still settle a leased one.
    /// The delayed ranges follow with the next page, because only the index knows how many of their records are left.
    pub(crate) fn truncate(&mut self, log_start: Offset) -> u64 {
        self.recheck_from.take_if(|from| *from < log_start);
        let offset = self.offset();
        if log_start <= offset {
            return 0;
        }

        // A leased job stays, unless its record is unread. That record can never be read now, and under key order one
        // unread job holds up all keys.
        let is_gone = |job: &Job| !job.is_duplicate && (job.lease().is_none() || job.record.is_none());
        let gone_jobs = self.jobs.within(offset..log_start).filter(|(_, job)| is_gone(job));
        let gone_offsets: Vec<Offset> = gone_jobs.map(|(offset, _)| offset).collect();

        let mut dropped = 0;
        let never_read = self.jobs.skip(offset..log_start);
        for (start, end) in never_read.iter() {
            self.removed.insert(start, end);
            dropped += end.distance_from(start);
        }

        for gone in gone_offsets {
            self.jobs.finish(gone);
            self.removed.insert(gone, gone.advance(1));
            dropped += 1;
        }

        // `removed` is saved with the delayed ranges.
        self.intake.has_changed |= dropped > 0;
        self.totals.dropped += dropped;
        dropped
    }

    pub(crate) fn counts(&self, clock: &Clock) -> Counts {
        let index = self.jobs.index();
        // How many records of a delayed range are due is not known. While pages become jobs, next to none are.
        let can_release = self.room() > 0 && self.intake.can_release();
        let in_log = self.intake.delayed().iter().filter(|range| can_release || range.due_ms > clock.shared_ms);
        let in_memory = (index.backoffs.len() + index.not_due.len()) as u64;
        let delayed = in_memory + in_log.map(|range| range.waiting).sum::<u64>();
        Counts { leased: index.leases.len() as u64, delayed, given_up: index.given_up as u64 }
    }

    /// How many jobs wait for an unavailable dependency, and the latest reason.
    pub(crate) fn unavailable(&self) -> Option<(u64, Arc<str>)> {
        self.jobs.unavailable.status()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.jobs.has_changed() || self.intake.has_changed || self.saver.must_rewrite()
    }

    /// The snapshot that has all changes so far.
    pub(crate) fn version(&self) -> Version {
        self.saver.version(self.is_dirty())
    }

    pub(crate) fn durable(&self) -> Version {
        self.saver.durable()
    }

    /// Takes a snapshot. Call [`Self::committed`] or [`Self::commit_failed`] before the next.
    pub(crate) fn snapshot(&mut self, clock: &Clock) -> Snapshot {
        let changed = self.jobs.take_changed();
        let has_tables = std::mem::take(&mut self.intake.has_changed);
        let source = Source { jobs: &self.jobs, delayed: self.intake.delayed(), removed: &self.removed };
        self.saver.snapshot(source, &changed, has_tables, clock)
    }

    pub(crate) fn committed(&mut self, version: Version) {
        self.saver.committed(version);
    }

    /// Notes that the last snapshot may be committed or not.
    pub(crate) fn commit_failed(&mut self) {
        self.saver.request_rewrite();
    }
}

fn letter(offset: Offset, job: &Job) -> Option<GivenUp> {
    let Phase::GivenUp { is_exhausted, .. } = job.phase else { return None };
    let (reason, last_ms) = job.failure.clone()?;
    let batch_records = job.record.as_ref()?.undecodable.as_ref().map(|batch| batch.records);
    Some(GivenUp {
        offset,
        attempts: job.attempts,
        reason,
        is_exhausted,
        batch_records,
        first_ms: job.first_ms,
        last_ms,
    })
}
