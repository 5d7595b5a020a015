//! Records what the workers of the queue see, by the simulator's own time, and has [`busbar_checker::queue`] judge it.

use std::{collections::BTreeMap, time::Duration};

use busbar_checker::queue::{self, Action, DeadLetter, Delivery, History, Wait};
use busbar_client::{ConsumedRecord, LeasedRecord, Settle, Settled};

use super::{
    DELIVERIES_MAX, Moment, QueueLoad,
    job::{Job, Poison, number},
};
use crate::os;

/// Every jump of a wall clock is a multiple of this.
const CLOCK_JUMP_MS: i64 = 3_600_000;
/// While nothing is broken, a job that is due reaches a waiting worker within this time.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The backoff of a third attempt, with a margin.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// After the faults, a lease that no worker has received may hold a job for this long.
const HIDDEN_LEASE_MAX: Duration = Duration::from_secs(25);

/// A lease that a worker holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    delivery: usize,
    pub(super) poison: Option<Poison>,
    pub(super) attempt: u32,
}

/// How the queue has ended.
pub(super) struct End {
    pub(super) letters: Vec<ConsumedRecord>,
    /// By partition.
    pub(super) log_starts: BTreeMap<u32, u64>,
    pub(super) dropped: u64,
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
    /// No worker asks for jobs.
    pub(super) is_idle: bool,
    /// Set while nothing is broken and no policy applies.
    calm_since: Option<Duration>,
    load: QueueLoad,
    jobs: Vec<Job>,
    deliveries: Vec<Delivery>,
    waits: Vec<Wait>,
}

impl Ledger {
    pub(in crate::workload) fn new(load: QueueLoad) -> Self {
        Self { load, ..Self::default() }
    }

    pub(super) fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    pub(super) fn report(&mut self, what: &str, jobs: impl IntoIterator<Item = usize>) {
        let steps = jobs.into_iter().filter_map(|id| self.jobs.get(id)).map(|job| format!("; {job}"));
        self.violation.get_or_insert_with(|| format!("queue: {what}{}", steps.collect::<String>()));
    }

    pub(super) fn next_id(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn add(&mut self, job: Job) {
        self.jobs.push(job);
        self.is_drained = false;
    }

    pub(super) fn published(&mut self, id: usize, offset: u64) {
        self.count("jobs");
        self.place(id, offset);
        self.jobs[id].available_at = self.calm_since.map(|_| os::elapsed());
    }

    fn place(&mut self, id: usize, offset: u64) {
        if *self.jobs[id].offset.get_or_insert(offset) != offset {
            self.report(&format!("a job is also at offset {offset}"), [id]);
        }
    }

    pub(super) fn begin_calm(&mut self) {
        let now = os::elapsed();
        self.calm_since = Some(now);
        for job in &mut self.jobs {
            job.available_at.get_or_insert(now + HIDDEN_LEASE_MAX);
        }
    }

    /// Records a pull that has returned no job. A window that is set may hold jobs back.
    pub(super) fn waited(&mut self, asked: Moment) {
        if self.calm_since.is_some_and(|since| since + WAIT_MAX < asked.at) && self.load.window.is_none() {
            self.count("waits");
            self.waits.push(Wait { asked: asked.at.as_secs_f64(), ended: os::elapsed().as_secs_f64() });
        }
    }

    /// Records a lease from a pull that started at `asked`.
    pub(super) fn leased(&mut self, leased: &LeasedRecord, asked: Moment) -> Option<Held> {
        let &LeasedRecord { ref record, attempt, is_isolated, .. } = leased;
        let Some(id) = Job::id_of(record).filter(|id| self.jobs.get(*id).is_some_and(|job| job.has_content_of(record)))
        else {
            self.report(&format!("a leased record was never sent: {record:?}"), []);
            return None;
        };
        let alone = if is_isolated { " alone" } else { "" };
        self.jobs[id].note(format_args!("leased{alone}, attempt {attempt}, pulled at {:.3}", asked.at.as_secs_f64()));
        self.place(id, record.offset());
        self.count(if is_isolated { "leased-alone" } else { "leased" });
        let now = os::elapsed();
        self.deliveries.push(Delivery {
            job: id,
            asked: Some(asked.at.as_secs_f64()),
            received: now.as_secs_f64(),
            attempt,
            is_alone: is_isolated,
            due_again: Some((now + self.load.lease + BACKOFF_MAX).as_secs_f64()),
            ..Delivery::default()
        });
        Some(Held { delivery: self.deliveries.len() - 1, poison: self.jobs[id].poison, attempt })
    }

    /// Records a settlement before it is sent.
    pub(super) fn settling(&mut self, held: Held, settle: &Settle) {
        let now = os::elapsed();
        let delivery = &mut self.deliveries[held.delivery];
        self.jobs[delivery.job].note(format_args!("{settle:?} of attempt {}", held.attempt));
        let (action, delay) = match *settle {
            Settle::Ack => (Some(Action::Ack), None),
            Settle::Reject { .. } => (Some(Action::Reject), None),
            Settle::Nack { after, .. } => (Some(Action::Nack), after),
            Settle::NackUncounted { after, .. } => (Some(Action::Release), after),
            Settle::Release { after } => (Some(Action::Release), Some(after)),
            Settle::Extend { by } => (None, Some(by.unwrap_or(self.load.lease))),
            _ => (None, None),
        };
        let due_again = (now + delay.unwrap_or_default() + BACKOFF_MAX).as_secs_f64();
        delivery.due_again = delivery.due_again.map(|at| at.max(due_again));
        delivery.action = action;
        delivery.finished = action.map(|_| now.as_secs_f64());
    }

    /// Records the result of a settlement that was sent at `sent_at`.
    pub(super) fn settled(&mut self, held: Held, settle: &Settle, sent_at: Duration, result: Settled) {
        let delivery = &mut self.deliveries[held.delivery];
        self.jobs[delivery.job].note(format_args!("{result:?} for attempt {}", held.attempt));
        let is_final = matches!(settle, Settle::Ack | Settle::Reject { .. });
        if result == Settled::AlreadyDone || (result == Settled::Applied && is_final) {
            delivery.confirmed.get_or_insert(os::elapsed().as_secs_f64());
        }
        delivery.applied = result == Settled::Applied && delivery.action.is_some();
        let what = match (result, settle) {
            (Settled::Applied, Settle::Ack) => "acked",
            (Settled::Applied, Settle::Reject { .. }) => "rejected",
            (Settled::Applied, Settle::Extend { by }) => {
                delivery.extended_until = Some((sent_at + by.unwrap_or(self.load.lease)).as_secs_f64());
                "extended"
            }
            (Settled::Applied, Settle::Release { .. }) => "released",
            (Settled::Applied, _) => "nacked",
            (Settled::AlreadyDone, _) => "already-done",
            _ => "not-held",
        };
        self.count(what);
    }

    /// Judges the history so far, once the queue has finished all jobs.
    pub(super) fn check(&mut self, end: &End) {
        let now = Moment::now();
        let seconds = |unix_ms: i64| (unix_ms - now.unix_ms + now.at.as_millis() as i64) as f64 / 1e3;
        let job = |job: &Job| queue::Job {
            offset: job.offset,
            key: job.record.key.as_ref().map(|key| String::from_utf8_lossy(key).into_owned()),
            is_delayed: job.due_ms.is_some(),
            // Times are rounded to milliseconds.
            not_before: job.due_ms.map(|due_ms| seconds(due_ms - 2)).filter(|_| self.clock_ahead_at < job.sent_at),
            available: job.available_at.map(|at| job.due_ms.map_or(0.0, seconds).max(at.as_secs_f64())),
            is_removed: job.offset < job.record.partition.and_then(|partition| end.log_starts.get(&partition).copied()),
        };
        let letter = |letter: &ConsumedRecord| {
            let id = Job::id_of(letter).unwrap_or(usize::MAX);
            DeadLetter {
                job: id,
                is_intact: self.jobs.get(id).is_some_and(|job| job.is_origin_of(letter)),
                attempts: number(letter, "busbar-dlq-attempts").unwrap_or(0) as u32,
                stored: seconds(letter.timestamp_ms() + 2).rem_euclid(CLOCK_JUMP_MS as f64 / 1e3),
            }
        };
        let history = History {
            key_order: self.load.has_key_order,
            lease: self.load.lease.as_secs_f64(),
            deliveries_max: Some(DELIVERIES_MAX),
            jobs: self.jobs.iter().map(job).collect(),
            deliveries: self.deliveries.clone(),
            dead_letters: end.letters.iter().map(letter).collect(),
            dropped: end.dropped as usize,
            waits: std::mem::take(&mut self.waits),
            wait_max: WAIT_MAX.as_secs_f64(),
        };
        if let Some(violation) = queue::check(&history).into_iter().next() {
            self.report(&format!("{:?}", violation.rule), violation.jobs);
        }
        self.counts.insert("dead-letters".to_owned(), end.letters.len() as u64);
        self.counts.insert("dropped".to_owned(), end.dropped);
        self.is_drained = true;
        self.calm_since = None;
    }
}
