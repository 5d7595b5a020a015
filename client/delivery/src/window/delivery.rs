//! Delivery order: the stages that a record waits in, and the choice of the next record.
//!
//! ```text
//!  insert --> [ duplicate ] --> [ delayed ] --> [ backoff ] -> key queue --> ready | redeliveries | poison_candidates
//! ```
//! Invariant: a record passes these stages in order and holds no position in a queue while it waits in an earlier one,
//! so two records never wait for each other.

use std::time::Duration;

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{Clock, DeliveryId, LEASE_EXPIRED, Phase, Version, Window, postponed};

/// The record that the next regular delivery gets.
#[derive(Clone, Copy, Debug)]
pub struct Upcoming {
    pub offset: Offset,
    /// It has not been delivered before.
    pub is_first: bool,
    pub expires_in: Option<Duration>,
}

impl<R> Window<R> {
    /// Admits a record that has no earlier duplicate. It then waits for its due time, for `wait` after a failure, or
    /// for its delivery.
    pub(super) fn admit(&mut self, offset: Offset, wait: Duration, clock: &Clock) {
        let mut next = Some((offset, wait));
        while let Some((offset, wait)) = next.take() {
            let Some(entry) = self.entries.get_mut(&offset) else { return };
            if entry.times.is_expired(clock.shared_ms) {
                next = self.expire(offset, clock).map(|copy| (copy, Duration::ZERO));
                continue;
            }
            if let Some(due_ms) = entry.times.due_ms.filter(|due_ms| *due_ms > clock.shared_ms) {
                entry.phase = Phase::Delayed;
                self.delayed.insert((due_ms, offset));
                return;
            }
            if let Some(due_ms) = entry.times.waits_until() {
                self.released_before_ms = self.released_before_ms.max(due_ms + 1);
            }
            entry.phase = Phase::Queued;
            if wait > Duration::ZERO {
                let until = clock.now + wait;
                entry.phase = Phase::Backoff { until };
                self.timers.insert((until, offset));
            }
            if wait >= postponed::DELAY_MIN {
                self.postponed.in_window.insert(offset);
            }
            if let Some(key) = entry.key {
                self.key_queues.push(key, offset);
            }
            self.queue(offset);
        }
    }

    /// Adds a queued entry to its delivery queue, unless an earlier record with its key blocks it.
    pub(super) fn queue(&mut self, offset: Offset) {
        let Some(entry) = self.entries.get(&offset).filter(|entry| entry.phase == Phase::Queued) else { return };
        if !entry.key.is_none_or(|key| self.key_queues.is_first(key, offset)) {
            return;
        }
        if entry.poison_candidate {
            self.poison_candidates.insert(offset);
        } else if entry.deliveries.total > 0 || entry.since > Version::default() {
            self.redeliveries.insert((entry.since, offset));
        } else {
            self.ready.insert(offset);
        }
    }

    /// Fires the timers that are due. Returns the records whose lease expired.
    pub fn tick(&mut self, clock: &Clock) -> Vec<Offset> {
        self.postponed.runs.advance(self.stop, clock.now);
        let mut expired = Vec::new();
        while let Some(&(at, offset)) = self.timers.first().filter(|(at, _)| *at <= clock.now) {
            self.timers.remove(&(at, offset));
            let Some(entry) = self.entries.get_mut(&offset) else { continue };
            match entry.phase {
                Phase::Leased { .. } => {
                    expired.push(offset);
                    self.fail(offset, None, LEASE_EXPIRED.into(), clock);
                }
                Phase::Backoff { .. } => {
                    self.postponed.in_window.remove(&offset);
                    entry.phase = Phase::Queued;
                    self.queue(offset);
                }
                Phase::Duplicate | Phase::Delayed | Phase::Queued | Phase::Announced { .. } | Phase::PendingDlq => {}
            }
        }
        while let Some(&(due_ms, offset)) = self.delayed.first().filter(|(due_ms, _)| *due_ms <= clock.shared_ms) {
            self.delayed.remove(&(due_ms, offset));
            self.admit(offset, Duration::ZERO, clock);
        }
        expired
    }

    /// The deliveries whose leases [`Self::tick`] would end, by offset and number.
    pub fn expired_leases(&self, now: Instant) -> Vec<(Offset, u32)> {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        let entries = due.filter_map(|&(_, offset)| Some((offset, self.entries.get(&offset)?)));
        let leased = entries.filter(|(_, entry)| matches!(entry.phase, Phase::Leased { .. }));
        leased.map(|(offset, entry)| (offset, entry.deliveries.total)).collect()
    }

    /// Leases the next deliverable record. `may_isolate` says that no other partition of the member has an isolated
    /// delivery.
    pub fn deliver(&mut self, clock: &Clock, may_isolate: bool) -> Option<DeliveryId> {
        loop {
            let isolated = self.next_isolated(clock, may_isolate);
            let offset = isolated.or_else(|| self.next_regular())?;
            if self.is_expired(offset, clock) {
                self.discard_expired(offset, clock);
                continue;
            }
            if isolated.is_none() {
                self.entries.get_mut(&offset)?.count(self.is_canary, clock);
            }
            return self.start_lease(offset, isolated.is_some(), clock);
        }
    }

    /// Leases a record that is in no queue, and whose delivery is counted.
    fn start_lease(&mut self, offset: Offset, isolated: bool, clock: &Clock) -> Option<DeliveryId> {
        let until = clock.now + self.policy.lease;
        let entry = self.entries.get_mut(&offset)?;
        entry.phase = Phase::Leased { until };
        entry.renewed = false;
        let (delivery, attempt) = (entry.deliveries.total, entry.attempts());
        self.timers.insert((until, offset));
        self.last_delivered_end = self.last_delivered_end.max(offset.advance(1));
        self.recent_deliveries += 1;
        Some(DeliveryId { offset, delivery, attempt, isolated, is_duplicate: false })
    }

    pub(super) fn is_expired(&self, offset: Offset, clock: &Clock) -> bool {
        self.entries.get(&offset).is_some_and(|entry| entry.times.is_expired(clock.shared_ms))
    }

    /// Expires a record and admits its next duplicate.
    pub(super) fn discard_expired(&mut self, offset: Offset, clock: &Clock) {
        if let Some(copy) = self.expire(offset, clock) {
            self.admit(copy, Duration::ZERO, clock);
        }
    }

    fn next_isolated(&mut self, clock: &Clock, may_isolate: bool) -> Option<Offset> {
        if let Some(offset) = self.isolated_offset {
            let phase = self.entries.get(&offset)?.phase;
            return matches!(phase, Phase::Announced { at } if at <= self.durable).then_some(offset);
        }
        let offset = loop {
            let offset = if may_isolate { self.poison_candidates.pop_first()? } else { return None };
            match self.is_expired(offset, clock) {
                true => self.discard_expired(offset, clock),
                false => break offset,
            }
        };
        let at = self.change();
        let entry = self.entries.get_mut(&offset)?;
        entry.count(self.is_canary, clock);
        entry.phase = Phase::Announced { at };
        self.isolated_offset = Some(offset);
        None
    }

    fn next_regular(&mut self) -> Option<Offset> {
        match self.peek_regular()? {
            (_, true) => self.ready.pop_first(),
            (_, false) => self.redeliveries.pop_first().map(|(_, offset)| offset),
        }
    }

    /// The record that a regular delivery gets now, and whether it is from `ready`.
    fn peek_regular(&self) -> Option<(Offset, bool)> {
        // A new owner starts with the inherited `delivered_up_to`, which may be below a record that failed earlier.
        let is_allowed =
            |(since, offset): &&(Version, Offset)| *since <= self.durable && *offset < self.delivered_up_to;
        let redelivery = self.redeliveries.first().filter(is_allowed).map(|&(_, offset)| (offset, false));
        let redelivery = redelivery.filter(|_| self.redeliveries_held.is_none());
        if redelivery.is_some() && !self.prefers_first_deliveries {
            return redelivery;
        }
        let isolating = self.isolated_offset.is_some() || !self.poison_candidates.is_empty();
        // Records that a rescan took back come first.
        let is_allowed =
            |offset: &&Offset| **offset < self.delivered_up_to && !isolating && self.taken_back <= self.durable;
        self.ready.first().filter(is_allowed).map(|&offset| (offset, true)).or(redelivery)
    }

    /// The record that [`Self::deliver`] would lease now, unless that is an isolated delivery.
    pub fn upcoming(&self, clock: &Clock) -> Option<Upcoming> {
        let isolated = self.isolated_offset.and_then(|offset| self.entries.get(&offset));
        if isolated.is_some_and(|entry| matches!(entry.phase, Phase::Announced { at } if at <= self.durable)) {
            return None;
        }
        let (offset, is_first) = self.peek_regular()?;
        let expires_at = self.entries.get(&offset)?.times.expires_ms.map(|expires_ms| clock.at_shared_ms(expires_ms));
        Some(Upcoming { offset, is_first, expires_in: expires_at.map(|at| at - clock.now) })
    }

    /// Sets whether a record that was never delivered goes before one that has failed. Usually it does not.
    pub fn prefer_first_deliveries(&mut self, prefers: bool) {
        self.prefers_first_deliveries = prefers;
    }

    pub fn has_redeliveries(&self) -> bool {
        !self.redeliveries.is_empty()
    }

    /// Holds back the redeliveries until it is called with `None`. The window asks to be woken at `check_at`.
    pub fn hold_redeliveries(&mut self, check_at: Option<Instant>) {
        self.redeliveries_held = check_at;
    }

    /// The number of records that are leased, or that wait for nothing but a backoff, a commit or their turn.
    pub fn deliverable(&self) -> usize {
        self.ready.len() + self.redeliveries.len() + self.poison_candidates.len() + self.timers.len()
    }

    /// Under key order, keeps the later records with a leased record's key waiting even after it is done. Returns the
    /// key for [`Self::release_key`].
    pub fn reserve_key(&mut self, offset: Offset) -> Option<u64> {
        self.entries.get(&offset)?.key.filter(|&key| self.key_queues.reserve(key, offset))
    }

    pub fn release_key(&mut self, key: Option<u64>, offset: Offset) {
        if let Some(next) = key.and_then(|key| self.key_queues.remove(key, offset)) {
            self.queue(next);
        }
    }

    /// Raises [`super::Policy::records_max`] to at least `records`.
    pub fn widen(&mut self, records: usize) {
        self.policy.records_max = self.policy.records_max.max(records);
    }

    /// Turns on [`super::Policy::by_key`], also for records already in the window. `key_of` hashes a record's key.
    pub fn enable_key_order(&mut self, key_of: impl Fn(&R) -> Option<u64>) {
        if std::mem::replace(&mut self.policy.by_key, true) {
            return;
        }
        for (&offset, entry) in &mut self.entries {
            entry.key = key_of(&entry.record);
            let Some(key) = entry.key else { continue };
            // These join their key's queue when they are admitted.
            if matches!(entry.phase, Phase::Duplicate | Phase::Delayed) {
                continue;
            }
            if !self.key_queues.push(key, offset) && entry.phase == Phase::Queued {
                self.ready.remove(&offset);
                self.redeliveries.remove(&(entry.since, offset));
                self.poison_candidates.remove(&offset);
            }
        }
    }

    /// Whether a poison candidate waits only for the member's isolation slot.
    pub fn wants_isolation(&self) -> bool {
        self.isolated_offset.is_none() && !self.poison_candidates.is_empty()
    }

    /// Whether records in the window wait for a commit or an isolated delivery, so that reading more would not help.
    pub fn is_blocked(&self) -> bool {
        self.isolated_offset.is_some() || !self.poison_candidates.is_empty() || !self.ready.is_empty()
    }

    /// Whether [`Self::take_pending_dlq`] would return records.
    pub fn has_pending_dlq(&self) -> bool {
        !self.pending_dlq.is_empty()
    }

    /// Whether an isolated delivery is in progress.
    pub fn has_isolated(&self) -> bool {
        self.isolated_offset.is_some()
    }

    /// Whether the record will not be delivered soon: it is a duplicate, delayed, in backoff, behind a postponed
    /// record or waiting to be dead-lettered.
    pub fn is_deferred(&self, offset: Offset) -> bool {
        let deferred =
            |phase| matches!(phase, Phase::Duplicate | Phase::Delayed | Phase::Backoff { .. } | Phase::PendingDlq);
        self.entries
            .get(&offset)
            .is_some_and(|entry| deferred(entry.phase) || entry.key.is_some_and(|key| self.is_key_postponed(key)))
    }

    /// The time of the next timer or due record.
    pub fn wake_at(&self, clock: &Clock) -> Option<Instant> {
        let due = self.delayed.first().map(|&(due_ms, _)| clock.at_shared_ms(due_ms));
        let held = self.redeliveries_held.filter(|at| *at > clock.now);
        let pass = self.postponed.runs.wake_at();
        [self.timers.first().map(|&(at, _)| at), due, held, pass].into_iter().flatten().min()
    }

    /// The end of the longest lease that the application has extended.
    pub fn renewed_until(&self) -> Option<Instant> {
        let renewed = self.entries.values().filter(|entry| entry.renewed);
        renewed.filter_map(|entry| if let Phase::Leased { until } = entry.phase { Some(until) } else { None }).max()
    }

    /// The number of records that are leased, or whose dead letter this member will store.
    pub fn unsettled(&self) -> usize {
        let unsettled = |phase| matches!(phase, Phase::Leased { .. } | Phase::PendingDlq);
        self.entries.values().filter(|entry| unsettled(entry.phase)).count() - self.withheld.len()
    }
}
