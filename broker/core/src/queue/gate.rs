//! Which kind of job a partition may lease now, under its breaker, its retry budget, its canary's share and injected
//! faults. Pure.
//!
//! A canary that is rolled back gets no records.
//!
//! Invariant: in a topic with a stable worker, a canary gets only new records, and its failures don't count.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_delivery::{
    breaker::{Admission, Breaker, RecordId},
    budget::{Budget, BudgetSettings, whole_percent},
    faults,
    shares::RedeliveryStreak,
    window::Clock,
};
use busbar_machine::group::Canary;
use busbar_proto::{
    Offset, PartitionId, TopicId,
    policy::{Fault, Percent, PolicyRef},
};
use tokio::time::Instant;
use twox_hash::XxHash64;

use super::{
    Want,
    job::{Job, Lessee},
    jobs::Pick,
    settings::Rules,
    workers::Workers,
};
use crate::groups::{canary::StableReaders, failure_rate::Outcomes};

/// Shares count in millionths.
const ONE_RECORD: u64 = 1_000_000;
/// A canary that was idle may catch up by this many records.
const CANARY_BURST: u64 = 100;

/// Which kinds of jobs a partition has for a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    pub(super) new: bool,
    pub(super) redelivery: bool,
    pub(super) suspect: bool,
}

/// What a fault policy does to the next delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Injected {
    Delay(Duration),
    Abort,
}

#[derive(Debug)]
pub(crate) struct Gate {
    /// The rules of the last request.
    pub(crate) rules: Arc<Rules>,
    pub(crate) canary: Option<Canary>,
    pub(crate) topic: TopicId,
    /// As of the last survey of the workers.
    pub(super) stable_readers: StableReaders,
    /// The canary's longest delivery that has failed since the last survey. A stall often ends with an expired lease.
    pub(super) slowest_failure: Option<(Duration, Lessee)>,
    /// The policies whose injected delays may still hold jobs.
    pub(super) delaying_policies: BTreeSet<PolicyRef>,
    /// The canary's deliveries since the last commit.
    pub(crate) outcomes: Outcomes,
    /// The faults that were injected since the last report.
    pub(crate) injected: Vec<(PolicyRef, &'static str)>,
    /// The records that the canary may lease, in millionths.
    canary_credit: u64,
    breaker: Breaker,
    /// Created at the first lease under a retry budget.
    budget: Option<Budget>,
    streak: RedeliveryStreak,
    aborts_in_a_row: u32,
    aborted_until: Option<Instant>,
}

impl Gate {
    pub(super) fn new(rules: Arc<Rules>) -> Self {
        Self {
            rules,
            canary: None,
            topic: TopicId::from_bytes([0; 16]),
            stable_readers: StableReaders::Nowhere,
            slowest_failure: None,
            delaying_policies: BTreeSet::new(),
            outcomes: Outcomes::default(),
            injected: Vec::new(),
            canary_credit: 0,
            breaker: Breaker::default(),
            budget: None,
            streak: RedeliveryStreak::default(),
            aborts_in_a_row: 0,
            aborted_until: None,
        }
    }

    pub(super) fn follow(&mut self, rules: &Arc<Rules>) {
        if rules.breaker.is_none() && self.rules.breaker.is_some() {
            self.breaker.reset();
        }
        self.rules = rules.clone();
    }

    pub(super) fn admission(&self, now: Instant) -> Admission {
        self.rules.breaker.as_ref().map_or(Admission::All, |(settings, _)| self.breaker.admission(*settings, now))
    }

    /// Whether the circuit breaker is open, so that at most a probe is delivered.
    pub(crate) fn is_paused(&self, now: Instant) -> bool {
        self.admission(now) != Admission::All
    }

    pub(super) fn is_aborted(&self, now: Instant) -> bool {
        self.aborted_until.is_some_and(|until| now < until)
    }

    /// Whether no worker gets a record now.
    pub(super) fn is_closed(&self, now: Instant) -> bool {
        self.rules.is_group_paused || matches!(self.admission(now), Admission::Nothing(_)) || self.is_aborted(now)
    }

    /// When the gate may allow more than now.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let probe_at = if let Admission::Nothing(until) = self.admission(now) { until } else { None };
        let budget_at = self.budget_spent_until(now);
        [probe_at, budget_at, self.aborted_until.filter(|until| now < *until)].into_iter().flatten().min()
    }

    /// Chooses among the kinds of jobs in `offer` for the worker of `want`. `None` if that worker gets nothing now.
    pub(super) fn pick(&self, offer: Offer, want: &Want, workers: &Workers, now: Instant) -> Option<Pick> {
        let is_canary = self.is_canary(&want.version);
        if self.is_closed(now) || (is_canary && self.canary_share() == 0) {
            return None;
        }

        let new = offer.new.then_some(Pick::New);
        if is_canary && self.has_stable_worker(workers, now) {
            // The lease itself earns the canary one more share. A probe is left to the stable workers.
            let has_credit = self.canary_credit + self.canary_share() >= ONE_RECORD;
            return if has_credit && !self.is_paused(now) { new } else { None };
        }

        let suspect = offer.suspect.then_some(Pick::Suspect);
        let redelivery = (offer.redelivery && self.has_budget(now)).then_some(Pick::Redelivery);
        // The breaker needs a probe. A record that has failed may be bad, so a new record says more about the workers.
        if self.is_paused(now) {
            return new.or(suspect).or(redelivery);
        }
        // Redeliveries usually go first, but must not starve new records.
        if self.streak.prefers_new() {
            return suspect.or(new).or(redelivery);
        }
        suspect.or(redelivery).or(new)
    }

    /// Notes a lease. `is_lone` says that the partition has no other job to deliver.
    pub(super) fn leased(
        &mut self,
        offset: Offset,
        offer: Offer,
        pick: Pick,
        want: &Want,
        is_lone: bool,
        now: Instant,
    ) {
        if self.admission(now) == Admission::Probe {
            self.breaker.start_probe(record_id(offset), is_lone);
        }

        // Each lease of any worker earns the canary its share of a record, and each lease of the canary costs a whole
        // record.
        let credit = self.canary_credit + self.canary_share();
        let cost = if self.is_canary(&want.version) { ONE_RECORD } else { 0 };
        self.canary_credit = credit.saturating_sub(cost).min(CANARY_BURST * ONE_RECORD);
        self.aborts_in_a_row = 0;
        if pick == Pick::New {
            self.streak.delivered_new(offer.redelivery);
        } else if offer.new {
            self.streak.redelivered();
        }
    }

    pub(super) fn succeeded(&mut self, offset: Offset, job: &Job, now: Instant) {
        self.outcomes.deliveries += u64::from(self.is_held_by_canary(job));
        self.breaker.succeeded(record_id(offset));
        self.refund(job, now);
    }

    /// Only redeliveries that fail use up the retry budget.
    pub(super) fn refund(&mut self, job: &Job, now: Instant) {
        if let Some(budget) = self.budget.as_mut().filter(|_| job.deliveries > 1) {
            budget.refund(now);
        }
    }

    /// Notes a delivery that says nothing about the workers.
    pub(super) fn cancel_probe(&mut self, offset: Offset) {
        self.breaker.cancel_probe(|probe| probe == record_id(offset));
    }

    /// Notes a failure or a rejection by a canary. Returns whether a stable worker should try the record.
    pub(super) fn is_canary_failure(&mut self, job: &Job, workers: &Workers, now: Instant) -> bool {
        let Some(lessee) = job.lessee().filter(|lessee| self.is_canary(&lessee.version)) else { return false };
        self.outcomes.deliveries += 1;
        self.outcomes.failures += 1;

        let held = now.saturating_duration_since(lessee.since);
        if self.slowest_failure.as_ref().is_none_or(|(longest, _)| *longest < held) {
            self.slowest_failure = Some((held, lessee.clone()));
        }

        self.is_rolled_back() || self.has_stable_worker(workers, now)
    }

    /// Whether the job's worker is a canary that may make no dead letter.
    pub(super) fn withholds_dead_letter(&self, job: &Job) -> bool {
        let canary = self.canary.as_ref().filter(|_| self.is_held_by_canary(job));
        canary.is_some_and(|canary| self.stable_readers.decide_dead_letters(canary.rule.percent))
    }

    /// Notes a failure, and returns whether it counts against the record.
    pub(super) fn failed(&mut self, offset: Offset, job: &Job, workers: &Workers, now: Instant) -> bool {
        let is_excused = self.is_canary_failure(job, workers, now);
        match self.rules.breaker.as_ref().filter(|_| !is_excused) {
            Some((settings, _)) => self.breaker.failed(record_id(offset), *settings, now).counts,
            None => {
                self.cancel_probe(offset);
                !is_excused
            }
        }
    }

    pub(super) fn is_canary(&self, version: &str) -> bool {
        self.canary.as_ref().is_some_and(|canary| canary.rule.version == version)
    }

    pub(super) fn is_held_by_canary(&self, job: &Job) -> bool {
        job.lessee().is_some_and(|lessee| self.is_canary(&lessee.version))
    }

    pub(super) fn is_rolled_back(&self) -> bool {
        self.canary.as_ref().is_some_and(|canary| canary.rollback.is_some())
    }

    fn has_stable_worker(&self, workers: &Workers, now: Instant) -> bool {
        self.canary
            .as_ref()
            .is_some_and(|canary| workers.presence.has_stable_worker(self.topic, &canary.rule.version, now))
    }

    fn canary_share(&self) -> u64 {
        let active = self.canary.as_ref().filter(|canary| canary.rollback.is_none());
        active.map_or(Percent::default(), |canary| canary.rule.percent).per_million().into()
    }

    pub(super) fn count_for_budget(&mut self, is_first_lease: bool, now: Instant) {
        if self.budget.is_none() && self.rules.retry_budget.is_none() {
            return;
        }

        let budget = self.budget.get_or_insert_with(|| Budget::new(BudgetSettings::default(), now));
        if is_first_lease { budget.deposit(now) } else { budget.withdraw(now) }
    }

    /// When to check again, if the retry budget allows no redelivery now.
    fn budget_spent_until(&self, now: Instant) -> Option<Instant> {
        let (percent, _) = self.rules.retry_budget.as_ref()?;
        self.budget.as_ref()?.with_percent(whole_percent(*percent)).check(now).err()
    }

    pub(super) fn has_budget(&self, now: Instant) -> bool {
        self.budget_spent_until(now).is_none()
    }

    /// The fault that is in force, its policy, and the time until the fault expires.
    fn fault(&self, clock: &Clock) -> Option<(&Fault, &PolicyRef, Duration)> {
        let active = self.rules.fault.as_ref()?;
        let fault = faults::in_force(active, clock.shared_ms)?;
        Some((fault, &active.id, faults::time_left(active, clock.shared_ms)))
    }

    /// Draws the fault for a job that is about to be leased. An abort closes the gate for a moment.
    pub(super) fn inject(&mut self, offset: Offset, job: &Job, clock: &Clock) -> Option<Injected> {
        let (fault, policy, policy_time_left) = self.fault(clock)?;
        if job.is_duplicate {
            return None;
        }
        let policy = policy.clone();

        // A fault must not outlast its policy, or hold the record until the record expires.
        let expires_in_ms = job.expires_ms().map_or(i64::MAX, |at_ms| at_ms.saturating_sub(clock.shared_ms));
        if expires_in_ms < 0 {
            return None;
        }
        let time_max = faults::hold_max(Duration::from_millis(expires_in_ms.unsigned_abs())).min(policy_time_left);
        if time_max.is_zero() {
            return None;
        }

        // A job returns here after its delay, and must not be delayed again.
        if let Some(delay) = fault.draw_delay(draw(clock, offset, "delay"))
            && !job.is_delay_drawn
        {
            self.delaying_policies.insert(policy.clone());
            self.injected.push((policy, "delay"));
            return Some(Injected::Delay(delay.min(time_max)));
        }
        if !fault.draw_abort(draw(clock, offset, "abort")) {
            return None;
        }

        self.injected.push((policy, "abort"));
        self.abort(offset, time_max, clock);
        Some(Injected::Abort)
    }

    /// Closes the gate for at most `time_max`, after an injected abort of the job at `offset`.
    fn abort(&mut self, offset: Offset, time_max: Duration, clock: &Clock) {
        self.aborted_until = Some(clock.now + faults::abort_pause(self.aborts_in_a_row).min(time_max));
        self.aborts_in_a_row = self.aborts_in_a_row.saturating_add(1);

        // The breaker sees an abort as a failed delivery.
        if let Some((settings, _)) = &self.rules.breaker {
            if self.breaker.admission(*settings, clock.now) == Admission::Probe {
                let is_lone = false;
                self.breaker.start_probe(record_id(offset), is_lone);
            }
            self.breaker.failed(record_id(offset), *settings, clock.now);
        }
    }

    /// Draws whether a job that was just acknowledged is delivered once more.
    pub(super) fn injects_duplicate(&mut self, offset: Offset, clock: &Clock) -> bool {
        let drawn = self.fault(clock).filter(|(fault, ..)| fault.draw_duplicate(draw(clock, offset, "duplicate")));
        let Some(policy) = drawn.map(|(_, policy, _)| policy.clone()) else { return false };
        self.injected.push((policy, "duplicate"));
        true
    }
}

/// A random number for each record and purpose, from the one that a request has.
fn draw(clock: &Clock, offset: Offset, purpose: &str) -> u64 {
    XxHash64::oneshot(clock.random ^ offset.get(), purpose.as_bytes())
}

/// The breaker's name for a record. Each partition has its own breaker, so the partition id does not matter.
fn record_id(offset: Offset) -> RecordId {
    (PartitionId::new(0), offset)
}
