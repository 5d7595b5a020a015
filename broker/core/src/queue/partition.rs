//! The leases of one partition of a queue, and their settlements. Pure.
//!
//! A *lease* gives a job to a worker for a limited time. A *settlement* is a worker's ack, nack, release, rejection or
//! extension of a lease.
//!
//! A delivery is *lost* if it ends without a settlement: the lease expired, or the session closed. Any of the worker's
//! records may be the cause, but most crashes have no cause in a record. So a record that was lost twice is *risky*: it
//! runs beside other records, but beside few risky ones. After one more loss, or before its last delivery, the record
//! is a suspect, and is delivered alone.
//!
//! The backlog holds the jobs. The gate applies policies: the circuit breaker with its probe, the retry budget, the
//! canary's share and injected faults.
//!
//! Invariant: a lost delivery makes a dead letter only if the record was delivered alone.

use std::{sync::Arc, time::Duration};

use busbar_delivery::{
    age_limit::AgeLimit,
    outage::{self, Ack, Nack},
    state::WAIT_MAX,
    window::{BackoffPolicy, Clock, LEASE_EXPIRED, POSTPONEMENT_MIN},
};
use busbar_machine::group::Committed;
use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    Action, LeasedRecord, Settled, Settlement, Want, WorkerKind,
    backlog::Backlog,
    gate::{Gate, Injected, Offer},
    intake::Chunk,
    job::{Job, Lease, Lessee, Pause, Phase},
    jobs::Pick,
    outage::Outage,
    request::{Leases, Room},
    settings::{Actor, PartitionSettings, Rules},
    workers::Workers,
};
use crate::admission::quotas::{Account, Charge, Cost};

/// A record that was lost this often is a suspect.
const LOSSES_MAX: u8 = 3;
/// The most jobs that are leased or have failed, while the Raft group that stores the queue's state is full.
const TRIED_WHEN_FULL: usize = 16;
/// Beyond this many failed jobs, a job keeps only the start of the reason for its failure.
const WHOLE_REASONS_MAX: usize = 2_000;
const SHORT_REASON_BYTES: usize = 64;
/// How long a job that a canary may not give up waits for its next delivery.
const WITHHELD_PAUSE: Duration = Duration::from_secs(30);
const EVICTED: &str = "its worker was evicted";

#[derive(Debug)]
pub(crate) struct QueuePartition {
    pub(crate) backlog: Backlog,
    pub(crate) gate: Gate,
    pub(crate) is_shard_full: bool,
    pub(crate) age_limit: AgeLimit,
    /// Unset while the partition's twin has the turn; see `service/queues/turns.rs`.
    pub(crate) has_turn: bool,
    /// The charges for records that were handed back untried, until the partition's task refunds them.
    pub(crate) refunds: Vec<Charge>,
    /// Why dead letters can't be stored.
    pub(crate) dead_letter_error: Option<String>,
    /// The last worker that is no Kafka client.
    pub(crate) native_worker: Option<Actor>,
    pub(crate) has_had_kafka_worker: bool,
    pub(crate) outage: Outage,
    /// The failed deliveries since [`Self::take_failures`].
    failures: u64,
    /// The total of dead letters at that call.
    sampled_dead_letters: Option<u64>,
}

impl QueuePartition {
    pub(crate) fn new(committed: &Committed, settings: PartitionSettings, rules: Arc<Rules>, clock: &Clock) -> Self {
        Self {
            backlog: Backlog::new(committed, settings, clock),
            gate: Gate::new(rules),
            is_shard_full: false,
            age_limit: AgeLimit::default(),
            has_turn: true,
            refunds: Vec::new(),
            dead_letter_error: None,
            native_worker: None,
            has_had_kafka_worker: false,
            outage: Outage::new(1, Arc::default(), clock.now),
            failures: 0,
            sampled_dead_letters: None,
        }
    }

    /// The failed deliveries and the dead letters since the last call.
    pub(crate) fn take_failures(&mut self) -> [u64; 2] {
        let total = self.backlog.totals.dead_letters;
        // The first total includes those of earlier leaders.
        let before = self.sampled_dead_letters.replace(total).unwrap_or(total);
        [std::mem::take(&mut self.failures), total.saturating_sub(before)]
    }

    pub(crate) fn lease_count(&self) -> u64 {
        self.backlog.jobs.index().leases.len() as u64
    }

    /// Adopts the rules of a worker's request.
    pub(super) fn follow(&mut self, rules: &Arc<Rules>) {
        self.gate.follow(rules);
        self.has_had_kafka_worker |= rules.kind == WorkerKind::Kafka;
        if rules.kind == WorkerKind::Native {
            self.native_worker = Some(Actor { principal: rules.principal.clone(), roles: rules.roles.clone() });
        }
    }

    /// Ends the leases and delays that are over.
    pub(super) fn tick(&mut self, workers: &mut Workers, clock: &Clock) {
        while let Some((_, offset)) = self.backlog.jobs.index().leases.first().filter(|(until, _)| *until <= clock.now)
        {
            self.lose(offset, Loss::Crash, LEASE_EXPIRED.into(), workers, clock);
        }
        self.backlog.tick(clock);
        self.outage.set_paused(self.gate.rules.is_group_paused, clock);
    }

    /// When something is to be done without a request.
    pub(crate) fn wake_at(&self, clock: &Clock) -> Option<Instant> {
        self.backlog.wake_at(clock).into_iter().chain(self.gate.wake_at(clock.now)).min()
    }

    /// `redelivery` says which redeliveries the worker has room for.
    fn offer(&self, redelivery: Pick) -> Offer {
        if !self.has_turn {
            return Offer { new: false, redelivery: false, suspect: false };
        }

        let may_grow = !self.is_shard_full || self.backlog.jobs.index().tried < TRIED_WHEN_FULL;
        Offer {
            new: self.backlog.first(Pick::New).is_some() && (may_grow || self.backlog.jobs.has_handed_back()),
            redelivery: self.backlog.first(redelivery).is_some(),
            suspect: self.backlog.first(Pick::Suspect).is_some(),
        }
    }

    /// Whether some worker might get a record now.
    pub(crate) fn has_records(&self, now: Instant) -> bool {
        let Offer { new, redelivery, suspect } = self.offer(Pick::Redelivery);
        !self.gate.is_closed(now) && (new || redelivery || suspect)
    }

    /// Whether the worker would get a suspect, if it held no record.
    pub(super) fn has_suspect_for(&self, want: &Want, workers: &Workers, now: Instant) -> bool {
        self.gate.pick(self.offer(Pick::Redelivery), want, workers, now) == Some(Pick::Suspect)
    }

    /// Whether an idle worker would get a job that is no suspect.
    pub(super) fn has_other_job_for(&self, want: &Want, workers: &Workers, now: Instant) -> bool {
        let offer = Offer { suspect: false, ..self.offer(Pick::Redelivery) };
        self.gate.pick(offer, want, workers, now).is_some()
    }

    /// Leases the records that fit into `room`.
    ///
    /// The gate picks the kind of each job. A suspect goes only to an idle worker, and is the only record of its
    /// response.
    pub(super) fn lease(&mut self, want: &Want, room: Room, workers: &mut Workers, clock: &Clock) -> Option<Leases> {
        let mut leases = Leases::default();
        let risky_max = workers.room_for_risky(want.worker);
        let mut risky = 0;
        let mut shared_lease = None;

        while leases.records.len() < room.records && leases.isolation.is_none() {
            let redelivery_kind = if risky < risky_max { Pick::Redelivery } else { Pick::SafeRedelivery };
            let mut offer = self.offer(redelivery_kind);
            let can_run_alone = room.takes_suspect && leases.records.is_empty() && workers.is_idle(want.worker);
            offer.suspect &= can_run_alone;

            let Some(pick) = self.gate.pick(offer, want, workers, clock.now) else { break };
            let job_kind = if pick == Pick::Redelivery { redelivery_kind } else { pick };
            let Some(offset) = self.backlog.first(job_kind) else { break };
            let Some(job) = self.backlog.jobs.get(offset) else { break };

            // An expiry or a fault takes the job out of line or closes the gate, so the job is not picked again.
            if job.is_expired(clock) {
                self.backlog.expire(offset, clock);
                continue;
            }
            if let Some(injected) = self.gate.inject(offset, job, clock) {
                self.hold_back(offset, injected, clock);
                continue;
            }

            let bytes = leases.bytes + job.record.as_ref().map_or(0, |record| record.bytes as usize);
            let is_first_of_response = room.is_empty_response && leases.records.is_empty();
            if bytes > room.bytes && !is_first_of_response {
                break;
            }

            let is_only_job = self.backlog.jobs.deliverable() <= 1;
            self.gate.leased(offset, offer, pick, want, is_only_job, clock.now);
            // The budget has earned its share at the first lease of a job that was handed back.
            let is_first_lease = pick == Pick::New && !self.backlog.jobs.has_handed_back();
            self.gate.count_for_budget(is_first_lease, clock.now);

            leases.bytes = bytes;
            leases.timers.extend(job.timer().map(|timer| (offset, timer)));
            risky += usize::from(job.is_risky());
            let is_alone = pick == Pick::Suspect;
            if is_alone {
                // The random token identifies the suspect's delivery, and ends the loop.
                leases.isolation = Some(clock.random);
            }
            let lease = shared_lease.get_or_insert_with(|| self.new_lease(want, is_alone, clock)).clone();
            leases.records.extend(self.start_lease(offset, lease, want.lease_id, clock));
        }

        if leases.records.is_empty() {
            return None;
        }

        workers.add(want.worker, leases.records.len(), risky);
        if let Some(token) = leases.isolation {
            workers.isolate(want.worker, token, clock.now);
        }

        leases.records.sort_unstable_by_key(|record| record.offset);
        Some(leases)
    }

    /// Applies the fault that keeps a job from being leased now.
    fn hold_back(&mut self, offset: Offset, injected: Injected, clock: &Clock) {
        self.backlog.jobs.update(offset, |job| {
            job.is_delay_drawn = true;
            if let Injected::Delay(delay) = injected {
                job.phase = Phase::Backoff { until: clock.now + delay.min(WAIT_MAX), cause: Pause::InjectedDelay };
            }
        });
    }

    fn new_lease(&self, want: &Want, is_alone: bool, clock: &Clock) -> Arc<Lease> {
        let rules = &self.gate.rules;
        Arc::new(Lease {
            until: clock.now + rules.lease,
            // A Kafka worker can't settle at the next leader. Under key order it may still be at work, though.
            is_committed: want.kind == WorkerKind::Native || self.backlog.settings.by_key,
            is_alone,
            is_evicted: false,
            lessee: Some(Lessee {
                worker: want.worker,
                version: want.version.clone(),
                rules: rules.clone(),
                since: clock.now,
            }),
            deliveries_max: Some(rules.deliveries_max),
            backoff: Some(rules.backoff),
            worker: Some(want.worker),
            charges: Vec::new(),
        })
    }

    fn start_lease(&mut self, offset: Offset, lease: Arc<Lease>, lease_id: u64, clock: &Clock) -> Option<LeasedRecord> {
        self.backlog.jobs.change(offset, |job| {
            job.phase = Phase::Leased(lease);
            job.holder = Some(lease_id);
            job.attempts = job.attempts.saturating_add(1);
            job.deliveries = job.deliveries.saturating_add(1);
            job.is_tried = true;
            job.set_timer_check(None);
            job.is_delay_drawn = false;
            if job.first_ms == 0 {
                job.first_ms = clock.unix_ms;
            }
            LeasedRecord { offset, attempt: job.attempts, deliveries: job.deliveries, last_failure: job.last_failure() }
        })
    }

    /// Divides the cost of some leases among their records, so that each can be refunded.
    pub(crate) fn charge(&mut self, leases: &Leases, lease_id: u64, account: &Arc<Account>, total: Cost) {
        for leased in &leases.records {
            self.backlog.jobs.update(leased.offset, |job| {
                let size = job.record.as_ref().map_or(0, |record| u64::from(record.bytes));
                let cost = Cost {
                    records: total.records / leases.records.len() as u64,
                    bytes: total.bytes * size / leases.bytes.max(1) as u64,
                };
                if job.holder == Some(lease_id)
                    && let Some(lease) = job.lease_mut()
                {
                    lease.charges.push(Charge { account: account.clone(), cost });
                }
            });
        }
    }

    /// Undoes what a lease has taken from the rate limits, the retry budget and the breaker.
    fn refund(&mut self, offset: Offset, now: Instant) {
        let Some(job) = self.backlog.jobs.get(offset) else { return };

        self.refunds.extend(job.lease().into_iter().flat_map(|lease| lease.charges.iter().cloned()));
        self.gate.cancel_probe(offset);
        self.gate.refund(job, now);
    }

    /// Applies settlements. Settlements without a lease id have `own_id`.
    pub(super) fn settle(
        &mut self,
        settlements: &[Settlement],
        (own_id, kind): (u64, WorkerKind),
        workers: &mut Workers,
        clock: &Clock,
    ) -> Vec<Settled> {
        let mut held = Vec::new();
        // A Kafka worker's settlements apply all or none.
        if kind == WorkerKind::Kafka && !settlements.iter().all(|it| self.find_held(it, own_id, kind, &mut held)) {
            return vec![Settled::NotHeld; settlements.len()];
        }
        let apply = |settlement: &Settlement| {
            let may_apply = self.find_held(settlement, own_id, kind, &mut held);
            if !may_apply {
                return self.refusal(settlement);
            }
            for &offset in &held {
                self.apply(offset, &settlement.action, workers, clock);
            }
            Settled::Applied
        };
        settlements.iter().map(apply).collect()
    }

    /// Sets `held` to the records of a settlement, and returns whether its worker holds them all.
    fn find_held(&self, settlement: &Settlement, own_id: u64, kind: WorkerKind, held: &mut Vec<Offset>) -> bool {
        let Settlement { offsets, lease_id, action } = settlement;
        // A native worker may ack or reject after its lease has ended, unless the job was leased again or given up. The
        // work is done, so repeating it would be a waste.
        let may_be_late = kind == WorkerKind::Native && matches!(action, Action::Ack | Action::Reject { .. });
        let is_held = |job: &Job| {
            job.holder == Some(lease_id.unwrap_or(own_id))
                && (job.lease().is_some() || may_be_late && !job.is_given_up())
                && !(is_evicted(job) && matches!(action, Action::Extend { .. }))
        };

        let jobs = &self.backlog.jobs;
        held.clear();
        if matches!(action, Action::Gap) {
            held.extend(jobs.within(offsets.clone()).filter(|(_, job)| is_held(job)).map(|(offset, _)| offset));
            return true;
        }

        let all = (offsets.start.get()..offsets.end.get()).map(Offset::new);
        held.extend(all.take_while(|offset| jobs.get(*offset).is_some_and(is_held)));
        held.len() as u64 == offsets.end.distance_from(offsets.start)
    }

    /// The result for a settlement whose worker does not hold all the records.
    fn refusal(&self, Settlement { offsets, action, .. }: &Settlement) -> Settled {
        let jobs = &self.backlog.jobs;
        // A rejection may be sent again while its dead letter is being stored.
        let is_repeated =
            matches!(action, Action::Reject { .. }) && jobs.get(offsets.start).is_some_and(Job::is_given_up);
        if jobs.done().contains(offsets.start) || is_repeated { Settled::AlreadyDone } else { Settled::NotHeld }
    }

    /// Applies a worker's settlement to one job that the worker holds. Each action but an extension ends the lease.
    fn apply(&mut self, offset: Offset, action: &Action, workers: &mut Workers, clock: &Clock) {
        let Some(job) = self.backlog.jobs.get(offset) else { return };
        if is_evicted(job) && matches!(action, Action::Nack { .. } | Action::Reject { .. }) {
            return self.revoke(offset, EVICTED.into(), workers, clock);
        }
        if !matches!(action, Action::Extend { .. }) {
            workers.count_isolation(job, clock.now);
            free_worker(job, workers);
        }

        match action {
            Action::Extend { by } => {
                let until = clock.now + by.unwrap_or(self.gate.rules.lease).min(WAIT_MAX);
                self.backlog.jobs.change(offset, |job| {
                    if let Some(lease) = job.lease_mut() {
                        lease.until = lease.until.max(until);
                    }
                });
            }
            // The job is done already, so the outcome of this delivery does not matter.
            _ if job.is_duplicate => self.remove(offset),
            Action::Ack | Action::Gap => {
                self.gate.succeeded(offset, job, clock.now);
                self.outage
                    .succeeded(Ack { first_delivery_ms: job.first_ms, has_failed: job.failure.is_some() }, clock);
                self.backlog.jobs.unavailable.succeeded(offset);
                if self.gate.injects_duplicate(offset, clock) {
                    self.backlog.jobs.duplicate(offset);
                } else {
                    self.backlog.jobs.finish(offset);
                }
            }
            Action::Nack { after, reason, counts, blames_record } => {
                self.failures += 1;
                let gate_blames_record = self.gate.failed(offset, job, workers, clock.now);
                let counts = gate_blames_record && *counts;
                let Rules { deliveries_max, backoff, outage, .. } = *self.gate.rules;
                let outage = outage.filter(|rule| !*blames_record || self.outage.doubts_worker(*rule, clock));
                // The worker has survived the record.
                self.backlog.jobs.update(offset, |job| job.is_suspect = false);
                self.fail(
                    offset,
                    Failure { reason: reason.clone(), after: *after, counts, deliveries_max, backoff, outage },
                    clock,
                );
            }
            Action::Unavailable { reason } => {
                self.failures += 1;
                self.gate.failed(offset, job, workers, clock.now);
                self.backlog.jobs.update(offset, |job| job.is_suspect = false);
                self.outage.report.unavailable = Some(reason.clone());

                let delay =
                    self.backlog.jobs.unavailable.failed(offset, reason.clone(), self.gate.rules.backoff, clock);
                self.retry(offset, delay, Pause::Unavailable, Attempt::Uncounted, Some(reason.clone()), clock);
            }
            Action::Release { after, reason } => {
                // A reason means that the worker tried. A refund would let a throttling service get more than the limit.
                let was_tried = reason.is_some();
                let reason = reason.clone().or_else(|| job.last_failure());
                if was_tried {
                    self.gate.cancel_probe(offset);
                    self.gate.refund(job, clock.now);
                } else {
                    self.refund(offset, clock.now);
                }

                self.retry(offset, *after, pause_of(*after), Attempt::Uncounted, reason, clock);
                if after.is_zero() {
                    self.backlog.jobs.hand_back(offset);
                }
            }
            // A rejection is about the record, and says nothing about the workers.
            Action::Reject { reason } => {
                self.failures += 1;
                self.gate.cancel_probe(offset);
                if self.gate.is_canary_failure(job, workers, clock.now) {
                    self.retry(offset, Duration::ZERO, Pause::Retry, Attempt::Uncounted, Some(reason.clone()), clock);
                } else {
                    let is_exhausted = false;
                    self.give_up(offset, reason.clone(), is_exhausted, clock);
                }
            }
        }
    }

    /// Ends a lease that the worker has not settled.
    ///
    /// A worker that crashes loses all its leases, and at most one record is to blame. If each loss counted, good
    /// records would become dead letters. So the loss of a job's last delivery counts only if the job ran alone.
    fn lose(&mut self, offset: Offset, loss: Loss, reason: Arc<str>, workers: &mut Workers, clock: &Clock) {
        let Some((job, lease)) = self.backlog.jobs.get(offset).and_then(|job| Some((job, job.lease()?))) else {
            return;
        };
        if lease.is_evicted {
            return self.revoke(offset, EVICTED.into(), workers, clock);
        }

        workers.count_isolation(job, clock.now);
        free_worker(job, workers);
        if job.is_duplicate {
            return self.remove(offset);
        }

        let deliveries_max = lease.deliveries_max.unwrap_or(self.gate.rules.deliveries_max);
        let backoff = lease.backoff.unwrap_or(self.gate.rules.backoff);
        // Another record may have crashed the worker, so the last delivery counts only if it was alone.
        let may_count = job.attempts < deliveries_max || lease.is_alone;
        let is_canary = self.gate.is_held_by_canary(job);
        let counts = if loss == Loss::Stop && !lease.is_alone {
            // The worker has probably not tried the record, so the gate hears of no failure.
            let is_excused = is_canary || self.gate.is_paused(clock.now);
            self.refund(offset, clock.now);
            may_count && !is_excused
        } else {
            self.failures += 1;
            let gate_blames_record = self.gate.failed(offset, job, workers, clock.now);
            may_count && gate_blames_record
        };

        self.backlog.jobs.update(offset, |job| {
            // A canary may not settle late, because a late rejection would make a dead letter.
            if is_canary {
                job.holder = None;
            }
            job.losses = job.losses.saturating_add(1);
            let is_next_delivery_last = job.attempts.saturating_add(1) >= deliveries_max;
            job.is_suspect = job.losses >= LOSSES_MAX || is_next_delivery_last;
        });
        self.fail(offset, Failure { reason, after: None, counts, deliveries_max, backoff, outage: None }, clock);
    }

    /// Gives a leased job up, or has it delivered again.
    fn fail(&mut self, offset: Offset, failure: Failure, clock: &Clock) {
        self.backlog.jobs.unavailable.forget(offset);

        let spared_backoff = if failure.counts { self.spare(offset, &failure, clock) } else { None };
        let Failure { reason, after, counts, deliveries_max, backoff, .. } = failure;
        let Some(&Job { attempts, .. }) = self.backlog.jobs.get(offset) else { return };

        let counts = counts && spared_backoff.is_none();
        if counts && attempts >= deliveries_max {
            let is_exhausted = true;
            return self.give_up(offset, reason, is_exhausted, clock);
        }

        let cause = after.map_or(Pause::Retry, pause_of);
        let delay = if let Some(delay) = spared_backoff {
            outage::spared_delay(after, delay)
        } else if let Some(delay) = after {
            delay
        } else if backoff.base.is_zero() {
            Duration::ZERO
        } else {
            backoff.delay(attempts, clock.random)
        };
        let attempt = if counts { Attempt::Counted } else { Attempt::Uncounted };
        self.retry(offset, delay, cause, attempt, Some(reason), clock);
    }

    /// Returns the backoff if the failure uses up no delivery, because of an outage.
    fn spare(&mut self, offset: Offset, failure: &Failure, clock: &Clock) -> Option<Duration> {
        let job = self.backlog.jobs.get(offset)?;
        let nack = Nack {
            attempt: job.attempts,
            deliveries: job.deliveries,
            deliveries_max: failure.deliveries_max,
            backoff: failure.backoff,
            first_delivery_ms: job.first_ms,
            previous_failure_ms: job.failure.as_ref().map(|(_, failure_ms)| *failure_ms),
        };

        if let Some(backoff) = failure.outage.and_then(|rule| self.outage.spare_in_grace(&nack, rule, clock)) {
            return Some(backoff);
        }

        // With a window, the user has chosen that each failure counts.
        if self.backlog.settings.window.is_some() { None } else { self.outage.spare_backlog(&nack, clock) }
    }

    /// Puts a job in a backoff. The lease has raised `attempts` already, so an uncounted attempt is taken back.
    fn retry(
        &mut self,
        offset: Offset,
        after: Duration,
        cause: Pause,
        attempt: Attempt,
        reason: Option<Arc<str>>,
        clock: &Clock,
    ) {
        let is_crowded = self.backlog.jobs.index().failed > WHOLE_REASONS_MAX;
        let shorten = |reason: Arc<str>| {
            let is_cut = is_crowded && reason.len() > SHORT_REASON_BYTES;
            if is_cut { reason[..reason.floor_char_boundary(SHORT_REASON_BYTES)].into() } else { reason }
        };
        let age_limit = self.age_limit;
        self.backlog.jobs.change(offset, |job| {
            // A job that an earlier leader has leased may not be read yet.
            let timestamp_ms = job.record.as_ref().map_or(i64::MAX, |record| record.timestamp_ms);
            let delay = age_limit.shorten(after.min(WAIT_MAX), timestamp_ms, job.first_ms, clock.shared_ms);
            job.phase = Phase::Backoff { until: clock.now + delay, cause };
            job.attempts = job.attempts.saturating_sub(u32::from(attempt == Attempt::Uncounted));
            job.failure = reason.map(|reason| (shorten(reason), clock.unix_ms));
        });
    }

    /// Gives a leased job up, unless its worker is a canary that must leave this decision to a stable version.
    fn give_up(&mut self, offset: Offset, reason: Arc<str>, is_exhausted: bool, clock: &Clock) {
        if !self.backlog.jobs.get(offset).is_some_and(|job| self.gate.withholds_dead_letter(job)) {
            return self.backlog.give_up(offset, reason, is_exhausted, clock);
        }

        self.backlog.jobs.update(offset, |job| job.attempts = 0);
        let reason = format!("a canary gave it up, which only a stable worker may do: {reason}");
        self.retry(offset, WITHHELD_PAUSE, Pause::Retry, Attempt::Uncounted, Some(reason.into()), clock);
    }

    /// Ends a lease early. The delivery does not count, and the worker can't settle it any more.
    pub(super) fn revoke(&mut self, offset: Offset, reason: Arc<str>, workers: &mut Workers, clock: &Clock) {
        let Some(job) = self.backlog.jobs.get(offset) else { return };
        free_worker(job, workers);
        self.gate.cancel_probe(offset);

        self.backlog.jobs.update(offset, |job| job.holder = None);
        self.retry(offset, Duration::ZERO, Pause::Retry, Attempt::Uncounted, Some(reason), clock);
    }

    fn remove(&mut self, offset: Offset) {
        self.gate.cancel_probe(offset);
        self.backlog.jobs.finish(offset);
    }

    /// Ends the leases of a worker whose session is over. Under key order, a worker that may still run keeps its
    /// leases, or two workers could process one key at once.
    pub(super) fn end_session(&mut self, worker: u64, has_stopped: bool, workers: &mut Workers, clock: &Clock) {
        if self.backlog.settings.by_key && !has_stopped {
            return;
        }
        let own = self.leased().filter(|(_, job)| job.holder == Some(worker));
        let reason: Arc<str> = "its worker's session ended".into();
        let loss = if has_stopped { Loss::Stop } else { Loss::Crash };
        for offset in own.map(|(offset, _)| offset).collect::<Vec<_>>() {
            self.lose(offset, loss, reason.clone(), workers, clock);
        }
    }

    /// Takes the leases from evicted workers, and returns whether they had any. Under key order a lease runs to its
    /// end, or two workers could process one key at once.
    pub(crate) fn evict(&mut self, evicted: &[u64], workers: &mut Workers, clock: &Clock) -> bool {
        let own = self.leased().filter(|(_, job)| job.lessee().is_some_and(|lessee| evicted.contains(&lessee.worker)));
        let offsets: Vec<Offset> = own.map(|(offset, _)| offset).collect();
        for &offset in &offsets {
            if self.backlog.settings.by_key {
                self.backlog.jobs.update(offset, |job| {
                    if let Some(lease) = job.lease_mut() {
                        lease.is_evicted = true;
                    }
                });
            } else {
                self.revoke(offset, EVICTED.into(), workers, clock);
            }
        }
        !offsets.is_empty()
    }

    pub(super) fn leased(&self) -> impl Iterator<Item = (Offset, &Job)> {
        let jobs = &self.backlog.jobs;
        jobs.index().leases.iter().filter_map(|(_, offset)| Some((offset, jobs.get(offset)?)))
    }

    /// Takes back a leased record that must not be sent. Below `log_start`, [`Backlog::truncate`] will count it.
    /// Otherwise it is erased or compacted, or it is a timer that a later record of its key has replaced.
    pub(super) fn remove_missing(&mut self, offset: Offset, log_start: Offset, workers: &mut Workers, clock: &Clock) {
        let Some(job) = self.backlog.jobs.get(offset).filter(|job| job.lease().is_some()) else { return };
        if offset < log_start {
            return self.apply(offset, &Action::Release { after: WAIT_MAX, reason: None }, workers, clock);
        }
        free_worker(job, workers);
        self.remove(offset);
        self.backlog.recheck_from(offset);
    }

    /// See [`Backlog::finish_erased`].
    pub(crate) fn finish_erased(&mut self, chunk: &Chunk, may_be_erased: impl Fn(Offset) -> bool) {
        for offset in self.backlog.finish_erased(chunk, may_be_erased) {
            self.gate.cancel_probe(offset);
        }
    }

    pub(super) fn close(self, workers: &mut Workers) {
        self.leased().for_each(|(_, job)| free_worker(job, workers));
    }
}

/// Whether a delivery that has ended counts towards the limit on deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Counted,
    Uncounted,
}

/// How a lease has ended without a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// The lease has expired, or the session has broken.
    Crash,
    /// A Kafka worker has closed its session, and probably has not tried the record. The delivery still counts, as in
    /// Kafka, because an application also closes its consumer when a record makes it throw an exception.
    Stop,
}

/// A delivery that has failed, and the rules for it.
struct Failure {
    reason: Arc<str>,
    /// The delay that the worker has asked for.
    after: Option<Duration>,
    counts: bool,
    deliveries_max: u32,
    backoff: BackoffPolicy,
    /// `None` for a lost lease, because a crash counts during an outage too.
    outage: Option<outage::Rule>,
}

fn pause_of(requested: Duration) -> Pause {
    if requested >= POSTPONEMENT_MIN { Pause::Postponed } else { Pause::Retry }
}

fn free_worker(job: &Job, workers: &mut Workers) {
    if let Some(worker) = job.lease().and_then(|lease| lease.worker) {
        workers.remove_one(worker, job);
    }
}

fn is_evicted(job: &Job) -> bool {
    job.lease().is_some_and(|lease| lease.is_evicted)
}
