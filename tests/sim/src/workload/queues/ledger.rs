//! Checks what the workers of the queue see, by the simulator's own time.
//!
//! A lease is *surely running* from its receipt until its worker sends a settlement, and at most for the lease time
//! from the start of its pull or of a confirmed extension.
//!
//! Invariants:
//! - a pull that starts after a confirmed acknowledgement or rejection does not return that job;
//! - no job has two running leases, and under key order no key has;
//! - under key order, a job is leased only once the earlier jobs with its key are done, except for delayed ones;
//! - a delayed job is not leased early, unless a broker's clock was ahead;
//! - each job ends acknowledged or as a dead letter, and is a dead letter only for a cause.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_client::{ConsumedRecord, LeasedRecord, Settle, Settled};
use bytes::Bytes;

use super::{
    DELIVERIES_MAX, Moment, QueueLoad,
    job::{Job, Lease, Poison},
};
use crate::os;

/// A lease that a worker holds: its job, and its number among that job's leases.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    job: usize,
    lease: usize,
    pub(super) poison: Option<Poison>,
}

/// All jobs of a run.
#[derive(Debug, Default)]
pub struct Ledger {
    /// How often each thing has happened.
    pub counts: BTreeMap<String, u64>,
    /// The first violated invariant, with the steps of its jobs.
    pub violation: Option<String>,
    /// Why the queue was not finished when the final check last looked.
    pub backlog: String,
    /// The last time at which a broker's wall clock was ahead.
    pub clock_ahead_at: Duration,
    /// No job was sent since the last final check.
    pub(super) is_drained: bool,
    load: QueueLoad,
    jobs: Vec<Job>,
    /// Under key order, the jobs of each key.
    by_key: BTreeMap<Bytes, Vec<usize>>,
}

impl Ledger {
    pub(in crate::workload) fn new(load: QueueLoad) -> Self {
        Self { load, ..Self::default() }
    }

    pub(super) fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    fn report(&mut self, what: &str, jobs: impl IntoIterator<Item = usize>) {
        let steps = jobs.into_iter().map(|id| format!("; {}", self.jobs[id]));
        self.violation.get_or_insert_with(|| format!("queue: {what}{}", steps.collect::<String>()));
    }

    pub(super) fn next_id(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn add(&mut self, job: Job) {
        if let Some(key) = job.record.key.clone().filter(|_| self.load.has_key_order) {
            self.by_key.entry(key).or_default().push(job.id);
        }
        self.jobs.push(job);
        self.is_drained = false;
    }

    pub(super) fn published(&mut self, id: usize, offset: u64) {
        self.count("jobs");
        self.place(id, offset);
    }

    fn place(&mut self, id: usize, offset: u64) {
        if *self.jobs[id].offset.get_or_insert(offset) != offset {
            self.report(&format!("a job is also at offset {offset}"), [id]);
        }
    }

    /// The other jobs with a job's key, under key order.
    fn siblings<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Job> {
        let ids = job.record.key.as_ref().and_then(|key| self.by_key.get(key)).into_iter().flatten();
        ids.filter(|id| **id != job.id).map(|id| &self.jobs[*id])
    }

    /// Records a lease from a pull that started at `asked`.
    pub(super) fn leased(&mut self, leased: &LeasedRecord, asked: Moment) -> Option<Held> {
        let LeasedRecord { record, attempt, is_isolated, .. } = leased;
        let Some(id) = Job::id_of(record).filter(|id| self.jobs.get(*id).is_some_and(|job| job.has_content_of(record)))
        else {
            self.report(&format!("a leased record was never sent: {record:?}"), []);
            return None;
        };
        let (now, until) = (Moment::now(), asked.at + self.load.lease);
        let alone = if *is_isolated { " alone" } else { "" };
        self.jobs[id].note(format_args!("leased{alone}, attempt {attempt}, pulled at {:.3}", asked.at.as_secs_f64()));
        self.place(id, record.offset());
        self.count(if *is_isolated { "leased-alone" } else { "leased" });
        if let Err((what, other)) = self.check_lease(&self.jobs[id], asked.at, now) {
            self.report(what, std::iter::once(id).chain(other));
        }
        let (job, is_last_attempt) = (&mut self.jobs[id], *attempt >= DELIVERIES_MAX);
        job.leased_at.get_or_insert(now.at);
        job.leases.push(Lease { asked, until, is_settled: false, is_last_attempt, is_isolated: *is_isolated });
        Some(Held { job: id, lease: job.leases.len() - 1, poison: job.poison })
    }

    /// Returns the invariant that a new lease violates, and the other job in that.
    fn check_lease(&self, job: &Job, asked_at: Duration, now: Moment) -> Result<(), (&'static str, Option<usize>)> {
        let is_running = now.at < asked_at + self.load.lease;
        if job.confirmed_at.is_some_and(|at| at < asked_at) {
            return Err(("a job is leased after it was confirmed as done", None));
        }
        if job.due_ms > Some(now.unix_ms) && self.clock_ahead_at < job.sent_at {
            return Err(("a delayed job is leased early", None));
        }
        if is_running && job.is_surely_leased(now.at) {
            return Err(("a job has two running leases", None));
        }
        for other in self.siblings(job) {
            if is_running && other.is_surely_leased(now.at) {
                return Err(("a key has two running leases", Some(other.id)));
            }
            if job.due_ms.is_none() && other.offset > job.offset && other.leased_at.is_some_and(|at| at < asked_at) {
                return Err(("a job is leased after a later one with its key", Some(other.id)));
            }
        }
        Ok(())
    }

    /// Records a settlement before it is sent.
    pub(super) fn settling(&mut self, held: Held, settle: &Settle) {
        let job = &mut self.jobs[held.job];
        job.note(format_args!("{settle:?} of lease {}", held.lease + 1));
        let lease = &mut job.leases[held.lease];
        lease.is_settled |= !matches!(settle, Settle::Extend { .. });
        match settle {
            Settle::Ack => job.acked_at = job.acked_at.or(Some(os::elapsed())),
            Settle::Reject { .. } => job.has_failed = true,
            Settle::Nack { .. } => job.has_failed |= lease.is_last_attempt,
            _ => {}
        }
    }

    /// Records the result of a settlement that was sent at `sent_at`.
    pub(super) fn settled(&mut self, held: Held, settle: &Settle, sent_at: Duration, result: Settled) {
        let job = &mut self.jobs[held.job];
        job.note(format_args!("{result:?} for lease {}", held.lease + 1));
        let what = match (result, settle) {
            (Settled::Applied, Settle::Ack | Settle::Reject { .. }) => {
                let is_rejected = !matches!(settle, Settle::Ack);
                job.confirmed_at.get_or_insert(os::elapsed());
                if job.must_be_dead.replace(is_rejected).is_some() {
                    self.report("two workers have finished a job", [held.job]);
                }
                if is_rejected { "rejected" } else { "acked" }
            }
            (Settled::Applied, Settle::Extend { by }) => {
                let lease = &mut job.leases[held.lease];
                lease.until = lease.until.max(sent_at + by.unwrap_or(self.load.lease));
                "extended"
            }
            (Settled::Applied, Settle::Release { .. }) => "released",
            (Settled::Applied, _) => "nacked",
            (Settled::AlreadyDone, _) => {
                job.confirmed_at.get_or_insert(os::elapsed());
                "already-done"
            }
            _ => "not-held",
        };
        self.count(what);
    }

    /// Checks how each job has ended, once the queue has finished all.
    pub(super) fn check_ends(&mut self, letters: &[ConsumedRecord]) {
        let mut dead = BTreeSet::new();
        for letter in letters {
            let Some(job) = Job::id_of(letter).and_then(|id| self.jobs.get(id)) else {
                return self.report(&format!("a dead letter is no job: {letter:?}"), []);
            };
            dead.insert(job.id);
            if let Err(what) = job.check_letter(letter, self.load.lease) {
                return self.report(&format!("{what}: {letter:?}"), [job.id]);
            }
        }
        let stored = self.jobs.iter().filter(|job| job.offset.is_some() && !dead.contains(&job.id));
        if let Some((what, jobs)) = stored.filter_map(|job| self.check_done(job).err()).next() {
            self.report(what, jobs);
        }
        self.counts.insert("dead-letters".to_owned(), dead.len() as u64);
        self.is_drained = true;
    }

    /// Checks a job that is no dead letter.
    fn check_done(&self, job: &Job) -> Result<(), (&'static str, Vec<usize>)> {
        let Some(acked_at) = job.acked_at.filter(|_| job.must_be_dead != Some(true)) else {
            return Err(("a job is neither acknowledged nor a dead letter", vec![job.id]));
        };
        let overtakes = |other: &&Job| other.offset > job.offset && other.leased_at.is_some_and(|at| at < acked_at);
        match self.siblings(job).find(overtakes).filter(|_| job.due_ms.is_none()) {
            Some(other) => {
                Err(("a job was leased before an earlier one with its key was done", vec![other.id, job.id]))
            }
            None => Ok(()),
        }
    }
}
