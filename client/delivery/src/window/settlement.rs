//! Settlement of deliveries: ack, nack, reject, expiry and dead-lettering.
//!
//! Invariant: a delivery is settled once. Only a record's latest delivery counts; settling an earlier one is stale and
//! changes nothing.

use std::{sync::Arc, time::Duration};

use busbar_proto::{Offset, PartitionId};
use tokio::time::Instant;

use super::{
    Clock, DeliveryId, DlqEntry, Entry, Expired, FailureOutcome, NewRecord, Phase, Stale, Suspicion, WAIT_MAX, Window,
    postponed,
};
use crate::outage::{Nack, Spared, spared_delay};

/// How a record became done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Completion {
    Acked,
    Discarded,
}

impl<R> Window<R> {
    /// Marks the record as done. This also works after the lease expired, until the record is redelivered.
    pub fn ack(&mut self, offset: Offset, delivery: u32) -> Result<(), Stale> {
        self.latest(offset, delivery)?;
        self.finish(offset, Completion::Acked);
        Ok(())
    }

    /// Fails the delivery. The record is redelivered after `after`, or after a backoff.
    pub fn nack(
        &mut self,
        offset: Offset,
        delivery: u32,
        after: Option<Duration>,
        reason: Arc<str>,
        clock: &Clock,
    ) -> Result<FailureOutcome, Stale> {
        let Phase::Leased { .. } = self.latest(offset, delivery)? else { return Err(Stale) };
        Ok(self.fail(offset, after, reason, clock))
    }

    /// Like [`Self::nack`], but the delivery does not count towards the limit, so the record is always redelivered.
    pub fn nack_uncounted(
        &mut self,
        offset: Offset,
        delivery: u32,
        after: Option<Duration>,
        reason: Arc<str>,
        clock: &Clock,
    ) -> Result<(), Stale> {
        let Phase::Leased { .. } = self.latest(offset, delivery)? else { return Err(Stale) };
        self.unschedule(offset);
        self.entries.entry(offset).and_modify(|entry| entry.deliveries.uncounted += 1);
        self.back_off(offset, after, reason, clock);
        Ok(())
    }

    /// Like [`Self::nack_uncounted`], with the backoff of an outage.
    pub fn nack_spared(
        &mut self,
        id: DeliveryId,
        after: Option<Duration>,
        spared: Spared,
        reason: Arc<str>,
        clock: &Clock,
    ) -> Result<(), Stale> {
        self.nack_uncounted(id.offset, id.delivery, Some(spared_delay(after, spared.backoff)), reason, clock)?;

        // Only the application postpones a record. A backoff keeps its place, so that the window bounds the retries.
        if after.is_none() {
            self.postponed.in_window.remove(&id.offset);
        }
        Ok(())
    }

    /// Describes the failure of a delivery for the outage detector. Returns `None` if the lease has ended, or if a canary
    /// made the delivery: a canary makes no dead letters, and must give records up to the stable members.
    pub fn describe_nack(&self, partition: PartitionId, id: DeliveryId) -> Option<Nack> {
        let entry = self.entries.get(&id.offset)?;
        if !self.is_leased(id.offset, id.delivery) || entry.deliveries.before_canary.is_some() {
            return None;
        }

        Some(Nack {
            record: (partition, id.offset),
            attempt: entry.attempts(),
            deliveries: entry.deliveries.total,
            deliveries_max: self.policy.deliveries_max,
            backoff: self.policy.backoff,
            first_delivery_ms: entry.first_ms,
            previous_failure_ms: entry.failure.as_ref().map(|(_, failure_ms)| *failure_ms),
        })
    }

    /// The time of a record's first delivery, in milliseconds since the Unix epoch.
    pub fn first_delivery_ms(&self, offset: Offset) -> Option<i64> {
        self.entries.get(&offset).map(|entry| entry.first_ms)
    }

    /// Like [`Self::nack_uncounted`], but the redelivery waits for no commit, unless this delivery was committed.
    pub fn release(&mut self, id: DeliveryId, after: Duration, reason: Arc<str>, clock: &Clock) -> Result<(), Stale> {
        self.nack_uncounted(id.offset, id.delivery, Some(after), reason, clock)?;
        if let Some(entry) = self.entries.get_mut(&id.offset).filter(|_| !id.isolated) {
            entry.since = self.durable;
        }
        Ok(())
    }

    pub fn last_failure(&self, offset: Offset) -> Option<Arc<str>> {
        self.entries.get(&offset)?.failure.as_ref().map(|(reason, _)| reason.clone())
    }

    /// Whether the delivery is the record's latest, and its lease is running.
    pub fn is_leased(&self, offset: Offset, delivery: u32) -> bool {
        matches!(self.latest(offset, delivery), Ok(Phase::Leased { .. }))
    }

    /// Makes the record a dead letter without another delivery.
    pub fn reject(&mut self, offset: Offset, delivery: u32, reason: Arc<str>, clock: &Clock) -> Result<(), Stale> {
        self.latest(offset, delivery)?;
        self.unschedule(offset);
        if self.is_from_former_canary(offset) {
            self.back_off(offset, None, reason, clock);
        } else {
            self.route_to_dlq(offset, reason, clock);
        }
        Ok(())
    }

    /// Whether the member made the record's last delivery as a canary, and is none now.
    fn is_from_former_canary(&self, offset: Offset) -> bool {
        !self.is_canary && self.entries.get(&offset).is_some_and(|entry| entry.deliveries.before_canary.is_some())
    }

    /// Inserts a record that becomes a dead letter without any delivery.
    pub fn insert_failed(&mut self, new_record: NewRecord<R>, reason: Arc<str>, clock: &Clock) {
        let offset = new_record.offset;
        if self.insert(new_record, clock) && self.dlq_entry(offset).is_none() {
            self.unschedule(offset);
            self.route_to_dlq(offset, reason, clock);
        }
    }

    /// Extends the lease to at least `by` from now.
    pub fn extend(&mut self, offset: Offset, delivery: u32, by: Duration, now: Instant) -> Result<(), Stale> {
        let Phase::Leased { until } = self.latest(offset, delivery)? else { return Err(Stale) };
        let longer = until.max(now + by.min(WAIT_MAX));
        self.timers.remove(&(until, offset));
        self.timers.insert((longer, offset));
        if let Some(entry) = self.entries.get_mut(&offset) {
            entry.phase = Phase::Leased { until: longer };
            entry.renewed = true;
        }
        Ok(())
    }

    /// Returns the record's phase if `delivery` is its latest delivery.
    fn latest(&self, offset: Offset, delivery: u32) -> Result<Phase, Stale> {
        let entry = self.entries.get(&offset).filter(|entry| entry.deliveries.total == delivery).ok_or(Stale)?;
        match entry.phase {
            Phase::PendingDlq | Phase::Announced { .. } => Err(Stale),
            phase => Ok(phase),
        }
    }

    pub(super) fn fail(
        &mut self,
        offset: Offset,
        after: Option<Duration>,
        reason: Arc<str>,
        clock: &Clock,
    ) -> FailureOutcome {
        self.unschedule(offset);
        let deliveries_max = self.policy.deliveries_max;
        if !self.is_from_former_canary(offset)
            && let Some(entry) = self.entries.get_mut(&offset).filter(|entry| entry.attempts() >= deliveries_max)
        {
            entry.exhausted = true;
            self.route_to_dlq(offset, reason, clock);
            return FailureOutcome::PendingDlq;
        }
        FailureOutcome::Redeliver { until: self.back_off(offset, after, reason, clock) }
    }

    /// Schedules the redelivery of a failed record, and returns its time.
    fn back_off(&mut self, offset: Offset, after: Option<Duration>, reason: Arc<str>, clock: &Clock) -> Instant {
        let since = self.change();
        let deliveries = self.entries.get(&offset).map_or(1, Entry::attempts);
        let wait = after.unwrap_or_else(|| self.policy.backoff.delay(deliveries, clock.random)).min(WAIT_MAX);
        let until = clock.now + wait;
        if let Some(entry) = self.entries.get_mut(&offset) {
            entry.suspicion = Suspicion::None;
            entry.since = since;
            entry.failure = Some((reason, clock.unix_ms));
            entry.phase = Phase::Backoff { until };
            self.timers.insert((until, offset));
            if after >= Some(postponed::DELAY_MIN) {
                self.postponed.in_window.insert(offset);
            }
        }
        until
    }

    fn route_to_dlq(&mut self, offset: Offset, reason: Arc<str>, clock: &Clock) {
        self.change();
        if let Some(entry) = self.entries.get_mut(&offset) {
            entry.suspicion = Suspicion::None;
            entry.failure = Some((reason, clock.unix_ms));
            entry.phase = Phase::PendingDlq;
            if self.is_canary && entry.deliveries.total > 0 {
                self.withheld.push(offset)
            } else {
                self.pending_dlq.push(offset)
            }
        }
    }

    /// Removes the record from the timer or delivery queue that it waits in.
    fn unschedule(&mut self, offset: Offset) {
        if self.isolated_offset.take_if(|isolated| *isolated == offset).is_some() {
            self.recovery.isolation_outcome = self.change();
        }
        self.recovery.leased_suspects.remove(&offset);
        let Some(entry) = self.entries.get(&offset) else { return };
        match entry.phase {
            Phase::Leased { until } | Phase::Backoff { until } => {
                self.postponed.in_window.remove(&offset);
                self.timers.remove(&(until, offset));
            }
            Phase::Delayed => {
                self.delayed.remove(&(entry.times.due_ms.unwrap_or_default(), offset));
            }
            Phase::Queued => {
                self.ready.remove(&offset);
                self.redeliveries.remove(&(entry.since, offset));
                self.poison_candidates.remove(&offset);
            }
            Phase::Duplicate | Phase::Announced { .. } | Phase::PendingDlq => {}
        }
    }

    /// Drops or dead-letters an expired record. Returns the duplicate that must be admitted in its place.
    pub(super) fn expire(&mut self, offset: Offset, clock: &Clock) -> Option<Offset> {
        self.drop_counts.expired += 1;
        self.unschedule(offset);
        if self.policy.expired == Expired::Drop {
            return self.finish(offset, Completion::Discarded);
        }
        let entry = self.entries.get_mut(&offset)?;
        // An announced delivery that never happened does not count.
        entry.deliveries.total -= u32::from(matches!(entry.phase, Phase::Announced { .. }));
        let reason = match &entry.failure {
            Some((last, _)) => format!("it has expired; its last delivery failed: {last}").into(),
            None => "it has expired".into(),
        };
        self.route_to_dlq(offset, reason, clock);
        None
    }

    /// Marks the record as done. Returns the duplicate that must be admitted in its place.
    fn finish(&mut self, offset: Offset, end: Completion) -> Option<Offset> {
        let id = self.remove(offset)?.id?;
        let next = self.id_queues.remove(id, offset);
        let is_copy = |window: &Self, offset| window.entries.get(&offset).is_some_and(|e| e.phase == Phase::Duplicate);
        if end == Completion::Discarded {
            return next.filter(|&next| is_copy(self, next));
        }
        self.seen.insert(id);
        for copy in self.id_queues.offsets(id).into_iter().filter(|&copy| is_copy(self, copy)).collect::<Vec<_>>() {
            self.drop_counts.duplicates += 1;
            self.remove(copy);
            self.id_queues.remove(id, copy);
        }
        None
    }

    /// Removes an entry and marks its offset as done.
    fn remove(&mut self, offset: Offset) -> Option<Entry<R>> {
        self.unschedule(offset);
        let entry = self.entries.remove(&offset)?;
        self.bytes -= entry.bytes;
        self.newest_ms = self.newest_ms.max(entry.timestamp_ms);
        self.finish_range(offset, offset.advance(1));
        self.release_key(entry.key, offset);
        Some(entry)
    }

    /// Sets whether the member is a canary. Once it is none, the records that it has given up are delivered again.
    pub fn set_canary(&mut self, is_canary: bool) {
        self.is_canary = is_canary;
        if is_canary {
            return;
        }
        for offset in std::mem::take(&mut self.withheld) {
            match self.entries.get_mut(&offset).filter(|entry| entry.deliveries.before_canary.is_some()) {
                Some(entry) => {
                    entry.phase = Phase::Queued;
                    entry.exhausted = false;
                    self.queue(offset);
                }
                // The canary never delivered it: it has expired, for example.
                None => self.pending_dlq.push(offset),
            }
        }
    }

    /// Whether records that the canary has given up wait for a stable member.
    pub fn has_withheld(&self) -> bool {
        !self.withheld.is_empty()
    }

    /// Takes up to `limit` records that must be dead-lettered. Each is returned once.
    pub fn take_pending_dlq(&mut self, limit: usize) -> Vec<Offset> {
        self.pending_dlq.drain(..limit.min(self.pending_dlq.len())).collect()
    }

    /// Returns the data for a record's dead letter.
    pub fn dlq_entry(&self, offset: Offset) -> Option<DlqEntry<'_, R>> {
        let entry = self.entries.get(&offset).filter(|entry| entry.phase == Phase::PendingDlq)?;
        let (reason, last_ms) = entry.failure.clone()?;
        Some(DlqEntry {
            record: &entry.record,
            deliveries: entry.attempts(),
            exhausted: entry.exhausted,
            reason,
            first_ms: entry.first_ms,
            last_ms,
        })
    }

    /// Marks a record as done after its dead letter was stored or dropped by policy.
    pub fn dead_lettered(&mut self, offset: Offset, clock: &Clock) {
        if self.entries.get(&offset).is_some_and(|entry| entry.phase == Phase::PendingDlq) {
            self.discard(offset, clock);
        }
    }

    /// Removes a record that is not acknowledged, and admits its next duplicate.
    pub(super) fn discard(&mut self, offset: Offset, clock: &Clock) {
        if let Some(copy) = self.finish(offset, Completion::Discarded) {
            self.admit(copy, Duration::ZERO, clock);
        }
    }
}
