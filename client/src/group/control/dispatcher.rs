//! Applies a topic's settings, breaker and faults to the window of one partition. The caller supplies time and
//! randomness, and holds the partition's lock.
//!
//! The *retry budget* limits redeliveries to a share of the first deliveries.
//!
//! A delivery takes three steps: [`Dispatcher::gate`], [`Dispatcher::hold`], and after the window's own delivery
//! [`Dispatcher::delivered`].
//!
//! Invariants: without a breaker, a retry budget, a fault and recent failures, no step takes a lock or allocates. Every
//! probe ends: by a settlement, by its lease, or with its partition.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::{
    breaker::Admission,
    budget::Budget,
    faults,
    state::WAIT_MAX,
    window::{Clock, DeliveryId, LEASE_EXPIRED, Stale, Window},
};
use busbar_proto::{
    Offset, PartitionId,
    ops::{Obstacle, RecordInspection, RecordStage},
};
use tokio::time::Instant;

use super::{
    events::{DeliveryAction, DeliveryEvent},
    faults::{Decision, Faults},
    settings::DeliverySettings,
    topic::TopicControl,
};

/// Why a partition is asked for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Turn {
    Regular,
    /// For the breaker's probe. `has_alternative` says that another partition has a record that a probe could get.
    Probe {
        has_alternative: bool,
    },
}

impl Turn {
    pub(in crate::group) fn is_probe(self) -> bool {
        matches!(self, Self::Probe { .. })
    }
}

/// Whether the window may deliver.
#[derive(Debug)]
pub(in crate::group) enum Gate<C> {
    Pass,
    /// This duplicate comes first.
    Duplicate(DeliveryId, C, DeliveryEvent),
    /// The breaker is open until this time. Without a time, a probe or the group's pause must end first.
    Paused(Option<Instant>),
    /// The caller must choose the partition for a probe.
    ProbeDue,
}

/// How the application ends a delivery.
#[doc(hidden)]
#[derive(Debug)]
pub enum Settlement {
    Ack,
    Nack {
        after: Option<Duration>,
        reason: Arc<str>,
    },
    /// A failure that the breaker sees, and that uses up no delivery.
    NackUncounted {
        after: Option<Duration>,
        reason: Arc<str>,
    },
    /// Like `NackUncounted`, with retries that are paced for a dependency that is down.
    Unavailable {
        reason: Arc<str>,
    },
    /// A failure that the breaker does not see.
    NackPastBreaker {
        after: Option<Duration>,
        reason: Arc<str>,
        counts: bool,
    },
    /// A release after an attempt, for which a queue refunds no rate limit.
    Throttled {
        after: Duration,
        reason: Arc<str>,
    },
    Release {
        after: Duration,
        reason: Arc<str>,
    },
    Reject {
        reason: Arc<str>,
    },
}

/// `C` is a record as the application gets it.
#[derive(Debug)]
pub(in crate::group) struct Dispatcher<C> {
    partition: PartitionId,
    control: Arc<TopicControl>,
    settings: Arc<DeliverySettings>,
    faults: Faults<C>,
    /// What the faults did to the record that they hold back: at most one event of each action.
    held_events: Vec<DeliveryEvent>,
}

impl<C> Drop for Dispatcher<C> {
    fn drop(&mut self) {
        self.control.cancel_probe(|(partition, _)| partition == self.partition);
    }
}

impl<C> Dispatcher<C> {
    pub(in crate::group) fn new<R>(partition: PartitionId, control: Arc<TopicControl>, window: &mut Window<R>) -> Self {
        let settings = control.settings();
        settings.apply_to(window.policy_mut());
        window.set_canary(control.is_canary.load(Ordering::Acquire));
        Self { partition, control, settings, faults: Faults::new(), held_events: Vec::new() }
    }

    /// Adopts the topic's current settings. Running leases and backoffs keep their ends.
    pub(in crate::group) fn refresh<R>(&mut self, window: &mut Window<R>) {
        let former = std::mem::replace(&mut self.settings, self.control.settings());
        self.settings.apply_to(window.policy_mut());
        window.set_canary(self.control.is_canary.load(Ordering::Acquire));
        if former.fault_policy != self.settings.fault_policy {
            self.faults.clear();
        }
    }

    /// Notes the arrival of a batch. The records below `read_up_to` have left their batches.
    pub(in crate::group) fn arrived(&mut self, from: Offset, read_up_to: Offset, now: impl FnOnce() -> Instant) {
        if self.settings.fault_policy.is_some() {
            self.faults.arrived(from, read_up_to, now());
        }
    }

    /// Fires the timers that are due. Returns the records whose lease expired.
    pub(in crate::group) fn tick<R>(&mut self, window: &mut Window<R>, clock: &Clock) -> Vec<Offset> {
        if self.faults.has_duplicates() {
            self.faults.end_leases(window, |_, until| until <= clock.now);
        }

        // With no breaker to tell and no policy to name in the reason, the window can end the leases by itself.
        if self.settings.breaker.is_none() && self.settings.lease_policy.is_none() {
            let expired = window.tick(clock);
            self.control.unreported.add_failed(expired.len());
            return expired;
        }

        let mut expired = Vec::new();
        for (offset, delivery) in window.expired_leases(clock.now) {
            let reason = match &self.settings.lease_policy {
                Some(policy) => format!("{LEASE_EXPIRED} ({policy})").into(),
                None => LEASE_EXPIRED.into(),
            };
            let breaker_counts = self.tell_breaker(window, offset, delivery, clock);
            let failed = if breaker_counts && self.settings.rules.counts_expired_leases {
                window.nack(offset, delivery, None, reason, clock).map(drop)
            } else {
                window.nack_uncounted(offset, delivery, None, reason, clock)
            };
            if failed.is_ok() {
                expired.push(offset);
            }
        }

        expired.extend(window.tick(clock));
        self.control.unreported.add_failed(expired.len());
        expired
    }

    /// Decides by the group's pause and the breaker whether the window may deliver, and by the retry budget whether it
    /// may redeliver.
    pub(in crate::group) fn gate<R>(&mut self, window: &mut Window<R>, turn: Turn, clock: &Clock) -> Gate<C> {
        if self.settings.pause_policy.is_some() {
            return Gate::Paused(None);
        }

        let is_probe = turn.is_probe();
        // A record that has not failed yet says more about the handlers.
        window.prefer_first_deliveries(is_probe);
        let needs_budget = !is_probe && window.has_redeliveries();
        window.hold_redeliveries(if needs_budget { self.budget_spent_until(clock) } else { None });

        let admission =
            if self.settings.breaker.is_some() { self.control.admission(clock.now) } else { Admission::All };
        if self.faults.has_duplicates() && self.control.is_transactional.load(Ordering::Relaxed) {
            // Each injected duplicate would abort one of the application's transactions.
            self.faults.drop_duplicates(window);
        }
        if admission != Admission::All {
            // The keys that duplicates reserve could leave no record for a probe.
            self.faults.drop_duplicates(window);
        }

        match admission {
            Admission::Nothing(until) => Gate::Paused(until),
            Admission::Probe if is_probe => Gate::Pass,
            Admission::Probe => Gate::ProbeDue,
            Admission::All => {
                if is_probe {
                    // The breaker has just closed, so the caller must ask again.
                    Gate::Paused(Some(clock.now))
                } else if self.faults.has_duplicates() {
                    self.next_duplicate(window, clock)
                } else {
                    Gate::Pass
                }
            }
        }
    }

    /// Whether a batch may take successors, which pass neither [`Self::gate`] nor [`Self::hold`].
    pub(in crate::group) fn admits_successors(&self, clock: &Clock) -> bool {
        let has_policy = self.settings.pause_policy.is_some() || self.settings.fault_policy.is_some();
        !has_policy && (self.settings.breaker.is_none() || self.control.admission(clock.now) == Admission::All)
    }

    /// Whether a full window reads on, to find records whose successes disprove an outage.
    pub(in crate::group) fn reads_beyond<R>(&self, window: &Window<R>, clock: &Clock) -> bool {
        self.control.outage.is_sparing(clock.now) && window.may_read_in_outage()
    }

    fn with_budget<T>(&self, clock: &Clock, access: impl FnOnce(&mut Budget, Instant) -> T) -> Option<T> {
        self.settings.retry_budget.and_then(|_| self.control.with_budget(clock.now, access))
    }

    /// When to check again, if the retry budget allows no redelivery now.
    fn budget_spent_until(&self, clock: &Clock) -> Option<Instant> {
        self.with_budget(clock, Budget::check)?.err()
    }

    /// Whether a full window reads on, to find another record for the breaker's probe.
    pub(in crate::group) fn probes_beyond_window(&self) -> bool {
        self.settings.rules.probes_beyond_window
    }

    fn next_duplicate<R>(&mut self, window: &Window<R>, clock: &Clock) -> Gate<C> {
        let Some(duplicate) = self.faults.next_duplicate(window, clock.now + self.settings.lease) else {
            return Gate::Pass;
        };
        let record = Some((self.partition, duplicate.id.offset));
        let event = self.control.report(record, DeliveryAction::FaultDuplicate, Some(&duplicate.policy));
        Gate::Duplicate(duplicate.id, duplicate.record, event)
    }

    /// Injects delays and aborts. Returns when to ask again if the window must not deliver now.
    pub(in crate::group) fn hold<R>(
        &mut self,
        window: &Window<R>,
        turn: Turn,
        clock: &Clock,
        random: impl Fn() -> u64,
    ) -> Option<Instant> {
        let active = self.settings.fault_policy.as_deref()?;
        let fault = faults::in_force(active, clock.shared_ms)?;
        let next = window.upcoming(clock)?;
        let record = (self.partition, next.offset);

        // `decide` first announces a new delay or abort, which is reported here. Asked again, it says how long that
        // fault holds the record back, which ends the loop.
        loop {
            let action = match self.faults.decide(fault, next, clock.now, &random) {
                Decision::Deliver => return None,
                Decision::Wait(until) => {
                    return Some(until.min(clock.now + faults::time_left(active, clock.shared_ms)));
                }
                Decision::Delay => DeliveryAction::FaultDelay,
                Decision::Abort => DeliveryAction::FaultAbort,
            };

            let event = self.control.report(Some(record), action, Some(&active.id));
            if event.action == DeliveryAction::FaultAbort {
                // The breaker sees an abort as a delivery, or a probe, that has failed at once.
                if turn.is_probe() {
                    let is_lone = false;
                    self.control.start_probe(record, is_lone);
                }
                self.control.failed(record, clock.now);
                self.control.unreported.add_failed(1);
            }

            // Keep the latest event of each action, to hand over with this record.
            self.held_events.retain(|held| held.record == event.record && held.action != event.action);
            self.held_events.push(event);
        }
    }

    /// Notes a delivery of the window, and returns what policies and the breaker did to it.
    pub(in crate::group) fn delivered<R>(
        &mut self,
        window: &mut Window<R>,
        (id, record): (DeliveryId, &C),
        turn: Turn,
        clock: &Clock,
        random: impl Fn() -> u64,
    ) -> Vec<DeliveryEvent>
    where
        C: Clone,
    {
        let mut events = Vec::new();
        let position = (self.partition, id.offset);

        if let Some(active) = self.settings.fault_policy.as_deref() {
            self.faults.delivered(id.offset);
            let is_for_record =
                |event: &mut DeliveryEvent| event.record.is_some_and(|(_, offset)| offset == id.offset.get());
            events.extend(self.held_events.extract_if(.., is_for_record));
            let may_repeat = id.delivery == 1 && !id.solo && !turn.is_probe();
            if may_repeat
                && !self.settings.rules.keeps_partition_order
                && !self.control.is_transactional.load(Ordering::Relaxed)
                && faults::in_force(active, clock.shared_ms).is_some_and(|fault| fault.draw_duplicate(random()))
            {
                self.faults.duplicate(window, id, record.clone(), active.id.clone());
            }
        }

        // First deliveries earn the retry budget that redeliveries spend.
        self.with_budget(clock, if id.delivery > 1 { Budget::withdraw } else { Budget::deposit });
        if let Turn::Probe { has_alternative } = turn {
            let is_lone = !has_alternative && window.deliverable() <= 1;
            self.control.start_probe(position, is_lone);
            events.push(self.control.report(
                Some(position),
                DeliveryAction::Probe,
                self.settings.breaker_policy.as_ref(),
            ));
        }

        if id.delivery > 1
            && let Some(policy) = self.settings.redelivery_policy()
        {
            events.push(self.control.report(Some(position), DeliveryAction::Redelivered, Some(policy)));
        }
        events
    }

    /// Ends a delivery in the window, and tells the breaker and the retry budget. Each redelivery was charged to the
    /// budget when it started. The charge is refunded unless the delivery fails, so only failing retries are limited.
    pub(in crate::group) fn settle<R>(
        &mut self,
        window: &mut Window<R>,
        id: DeliveryId,
        settlement: Settlement,
        clock: &Clock,
    ) -> Result<(), Stale> {
        let DeliveryId { offset, delivery, .. } = id;
        let is_failure = !id.is_duplicate
            && !matches!(settlement, Settlement::Ack | Settlement::Release { .. } | Settlement::Throttled { .. });
        let is_refunded = !is_failure || self.is_exempt_from_budget(&settlement);

        if id.is_duplicate {
            // Only the original delivery decides what becomes of the record.
            self.faults.end_leases(window, |leased, _| leased == offset);
        } else {
            self.settle_original(window, id, settlement, clock)?;
        }

        let is_redelivery = delivery > 1;
        if is_redelivery && is_refunded {
            self.with_budget(clock, Budget::refund);
        }
        self.control.unreported.add_failed(is_failure.into());
        Ok(())
    }

    /// Whether a failure is refunded to the retry budget all the same. A member's rules can exempt the nacks that
    /// count, which the limit on deliveries bounds already. A budget that a policy has set makes no exception.
    fn is_exempt_from_budget(&self, settlement: &Settlement) -> bool {
        let is_counted_nack =
            matches!(settlement, Settlement::Nack { .. } | Settlement::NackPastBreaker { counts: true, .. });
        is_counted_nack && self.settings.rules.refunds_counted_nacks && self.settings.retry_budget_policy.is_none()
    }

    /// Settles a delivery that is not an injected duplicate. If the delivery was a probe and the breaker gets no
    /// result, the probe is cancelled, so that another can start.
    fn settle_original<R>(
        &self,
        window: &mut Window<R>,
        id: DeliveryId,
        settlement: Settlement,
        clock: &Clock,
    ) -> Result<(), Stale> {
        let DeliveryId { offset, delivery, .. } = id;
        match settlement {
            Settlement::Ack => self.ack(window, id, clock)?,
            Settlement::Nack { after, reason } => self.nack(window, id, after, reason, clock)?,
            Settlement::NackUncounted { after, reason } => {
                self.tell_breaker(window, offset, delivery, clock);
                window.nack_uncounted(offset, delivery, after, reason, clock)?;
            }
            Settlement::Unavailable { reason } => {
                self.tell_breaker(window, offset, delivery, clock);
                window.nack_unavailable(id, reason, clock)?;
            }
            Settlement::NackPastBreaker { after, reason, counts } => {
                if counts {
                    window.nack(offset, delivery, after, reason, clock).map(drop)?;
                } else {
                    window.nack_uncounted(offset, delivery, after, reason, clock)?;
                }
                self.control.cancel_probe(|probe| probe == (self.partition, offset));
            }
            Settlement::Release { after, reason } | Settlement::Throttled { after, reason } => {
                window.release(id, after, reason, clock)?;
                self.control.cancel_probe(|probe| probe == (self.partition, offset));
            }
            // A rejection is about the record, and says nothing about the handlers.
            Settlement::Reject { reason } => {
                window.reject(offset, delivery, reason, clock)?;
                self.control.cancel_probe(|probe| probe == (self.partition, offset));
            }
        }

        Ok(())
    }

    fn ack<R>(&self, window: &mut Window<R>, id: DeliveryId, clock: &Clock) -> Result<(), Stale> {
        let outage = &self.control.outage;
        let ack = if outage.is_idle() { None } else { window.describe_ack(id.offset) };
        window.ack(id.offset, id.delivery)?;

        if let Some(ack) = ack {
            outage.succeeded(ack, clock);
        }
        if self.settings.breaker.is_some() {
            self.control.succeeded((self.partition, id.offset));
        }
        Ok(())
    }

    /// Fails a delivery, which counts unless the breaker is open or there is an outage.
    fn nack<R>(
        &self,
        window: &mut Window<R>,
        id: DeliveryId,
        after: Option<Duration>,
        reason: Arc<str>,
        clock: &Clock,
    ) -> Result<(), Stale> {
        let breaker_counts = self.tell_breaker(window, id.offset, id.delivery, clock);
        let may_count = breaker_counts || self.settings.rules.counts_every_nack;
        if !may_count {
            return window.nack_uncounted(id.offset, id.delivery, after, reason, clock);
        }

        if let Some(rule) = self.settings.outage_rule()
            && let Some(nack) = window.describe_nack(id)
            && let Some(spared) = self.control.outage.failed(&nack, rule, clock)
        {
            self.control.report_spared(spared);
            return window.nack_spared(id, after, spared, reason, clock);
        }

        window.nack(id.offset, id.delivery, after, reason, clock).map(drop)
    }

    /// Reports a failure to the breaker. Returns whether the breaker lets the failure count.
    fn tell_breaker<R>(&self, window: &Window<R>, offset: Offset, delivery: u32, clock: &Clock) -> bool {
        if self.settings.breaker.is_none() || !window.is_leased(offset, delivery) {
            return true;
        }
        self.control.failed((self.partition, offset), clock.now)
    }

    /// Extends a lease to at least `by` from now.
    pub(in crate::group) fn extend<R>(
        &mut self,
        window: &mut Window<R>,
        id: DeliveryId,
        by: Duration,
        now: Instant,
    ) -> Result<(), Stale> {
        if id.is_duplicate {
            self.faults.extend_lease(id.offset, now + by.min(WAIT_MAX));
            return Ok(());
        }
        window.extend(id.offset, id.delivery, by, now)
    }

    /// Drops the injected duplicates that wait, because one may be the copy of a record that is skipped or removed.
    pub(in crate::group) fn drop_duplicates<R>(&mut self, window: &mut Window<R>) {
        self.faults.drop_duplicates(window);
    }

    /// When the first lease of a duplicate ends; `None` if the application holds none.
    pub(in crate::group) fn duplicate_lease_end(&self) -> Option<Instant> {
        self.faults.lease_end()
    }

    /// The state of a record, with what the breaker and the faults do to it.
    pub(in crate::group) fn inspect<R>(&self, window: &Window<R>, offset: Offset, clock: &Clock) -> RecordInspection {
        let mut inspection = window.inspect(offset, clock);
        let mut policy = self.settings.max_deliveries_policy.as_ref();
        let left = |until: Instant| until.saturating_duration_since(clock.now).as_millis() as u64;

        if matches!(inspection.stage(), RecordStage::Unread | RecordStage::Queued) {
            let admission = self.control.admission(clock.now);
            let held = self.faults.held().filter(|&(held, until)| held <= offset && clock.now < until);
            if admission != Admission::All {
                inspection.set_stage(RecordStage::BreakerOpen);
                inspection.wait_ms = if let Admission::Nothing(Some(until)) = admission { left(until) } else { 0 };
                policy = self.settings.breaker_policy.as_ref();
            } else if let Some((_, until)) = held {
                inspection.set_stage(RecordStage::Fault);
                inspection.wait_ms = left(until);
                policy = self.settings.fault_policy.as_ref().map(|active| &active.id);
            } else if window.last_failure(offset).is_some() && self.budget_spent_until(clock).is_some() {
                inspection.set_obstacle(Obstacle::RetryBudget);
                inspection.blocking_offset = None;
                policy = self.settings.retry_budget_policy.as_ref();
            }
        }

        if let Some(policy) = policy {
            inspection.policy = policy.name.to_string();
            inspection.policy_version = policy.version;
        }
        inspection.max_deliveries = self.settings.max_deliveries;
        inspection
    }
}
