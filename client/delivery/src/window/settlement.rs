//! How a window's deliveries end (ack, nack, reject, expiry and dead letters), and how the result is committed and
//! reported. The parent module explains the terms.
//!
//! A canary's failure may be its version's fault, so a canary makes no dead letters: it *withholds* the records that it
//! gives up, for a stable member to try.
//!
//! A commit includes `delivered_up_to`, the bound below which records may be delivered. The bound runs ahead of the
//! deliveries by the *lookahead*. The partition's next owner treats the unfinished records below it as suspects. After
//! a second crash a suspect gets a solo delivery, which is *announced* in a commit first and runs alone.
//!
//! Invariant: a delivery is settled once. Only a record's latest delivery counts; settling an earlier one is stale and
//! changes nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{
    Offset,
    ops::{Obstacle, RecordInspection, RecordStage},
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Clock, DeliveryHistory, DeliveryId, DlqEntry, Entry, Expired, FailureOutcome, LOOKAHEAD_MAX, LOOKAHEAD_MIN,
    NewRecord, Phase, Stale, State, Suspicion, WAIT_MAX, Window,
    inspection::{done, millis, of_history, of_run, reason_of},
    postponed,
};
use crate::{
    age_limit::AgeLimit,
    dependency::PROBE_INTERVAL,
    outage::{Ack, Nack, Spared, spared_delay},
};

/// How a record became done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Completion {
    Acked,
    Discarded,
}

/// Counts the changes that need a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64);

/// The content of one commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub offset: Offset,
    pub state: Bytes,
    pub record_time_ms: i64,
    pub version: Version,
    delivered_up_to: Offset,
}

/// Settlement.
impl<R> Window<R> {
    /// Marks the record as done. This also works after the lease expired, until the record is redelivered.
    pub fn ack(&mut self, offset: Offset, delivery: u32) -> Result<(), Stale> {
        self.latest(offset, delivery)?;
        self.unavailable.succeeded(offset);
        self.finish(offset, Completion::Acked);
        Ok(())
    }

    /// Sets the limit that shortens the delays of later failures.
    pub fn set_age_limit(&mut self, limit: AgeLimit) {
        self.age_limit = limit;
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

    /// Like [`Self::nack_uncounted`], for a dependency that is down. [`crate::dependency`] times the redelivery.
    pub fn nack_unavailable(&mut self, id: DeliveryId, reason: Arc<str>, clock: &Clock) -> Result<(), Stale> {
        let Phase::Leased { .. } = self.latest(id.offset, id.delivery)? else { return Err(Stale) };
        self.unschedule(id.offset);
        self.entries.entry(id.offset).and_modify(|entry| entry.deliveries.uncounted += 1);

        let wait = self.unavailable.failed(id.offset, reason.clone(), self.policy.backoff, clock);
        self.schedule_redelivery(id.offset, clock.now + wait, reason, clock);
        Ok(())
    }

    /// Queues the records that have waited long enough for their dependency.
    pub(super) fn wake_unavailable(&mut self, now: Instant) {
        for offset in self.unavailable.take_due(now) {
            if let Some(entry) = self.entries.get_mut(&offset)
                && let Phase::Backoff { until } = entry.phase
            {
                entry.phase = Phase::Queued;
                self.timers.remove(&(until, offset));
                self.queue(offset);
            }
        }
    }

    /// How many records wait for an unavailable dependency, and the latest reason.
    pub fn unavailable(&self) -> Option<(u64, Arc<str>)> {
        self.unavailable.status()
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
        if after.is_none_or(|requested| requested < postponed::DELAY_MIN) {
            self.postponed.in_window.remove(&id.offset);
        }
        Ok(())
    }

    /// Describes the failure of a delivery for the outage detector. Returns `None` if the lease has ended, or if a canary
    /// made the delivery: a canary makes no dead letters, and must give records up to the stable members.
    pub fn describe_nack(&self, id: DeliveryId) -> Option<Nack> {
        let entry = self.entries.get(&id.offset)?;
        if !self.is_leased(id.offset, id.delivery) || entry.deliveries.before_canary.is_some() {
            return None;
        }

        Some(Nack {
            attempt: entry.attempts(),
            deliveries: entry.deliveries.total,
            deliveries_max: self.policy.deliveries_max,
            backoff: self.policy.backoff,
            first_delivery_ms: entry.first_ms,
            previous_failure_ms: entry.failure.as_ref().map(|(_, failure_ms)| *failure_ms),
        })
    }

    /// Describes the success of a record for the outage detector.
    pub fn describe_ack(&self, offset: Offset) -> Option<Ack> {
        let entry = self.entries.get(&offset)?;
        Some(Ack { first_delivery_ms: entry.first_ms, has_failed: entry.failure.is_some() })
    }

    /// Like [`Self::nack_uncounted`], but the redelivery waits for no commit, unless this delivery was committed.
    pub fn release(&mut self, id: DeliveryId, after: Duration, reason: Arc<str>, clock: &Clock) -> Result<(), Stale> {
        self.nack_uncounted(id.offset, id.delivery, Some(after), reason, clock)?;
        if let Some(entry) = self.entries.get_mut(&id.offset).filter(|_| !id.solo) {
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

    /// Whether the member made the record's last delivery as a canary, and has stopped being a canary since.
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
        let deliveries = self.entries.get(&offset).map_or(1, Entry::attempts);
        let mut wait = after.unwrap_or_else(|| self.policy.backoff.delay(deliveries, clock.random)).min(WAIT_MAX);
        if let Some(entry) = self.entries.get(&offset) {
            wait = self.age_limit.shorten(wait, entry.timestamp_ms, entry.first_ms, clock.shared_ms);
        }
        let until = clock.now + wait;

        self.unavailable.forget(offset);
        self.schedule_redelivery(offset, until, reason, clock);
        if after.is_some() && wait >= postponed::DELAY_MIN && self.entries.contains_key(&offset) {
            self.postponed.in_window.insert(offset);
        }
        until
    }

    fn schedule_redelivery(&mut self, offset: Offset, until: Instant, reason: Arc<str>, clock: &Clock) {
        let since = self.change();
        if let Some(entry) = self.entries.get_mut(&offset) {
            entry.suspicion = Suspicion::None;
            entry.since = since;
            entry.failure = Some((reason, clock.unix_ms));
            entry.phase = Phase::Backoff { until };
            self.timers.insert((until, offset));
            if entry.is_doubted {
                self.doubted.insert(offset);
            }
        }
    }

    fn route_to_dlq(&mut self, offset: Offset, reason: Arc<str>, clock: &Clock) {
        self.change();
        self.unavailable.forget(offset);
        if let Some(entry) = self.entries.get_mut(&offset) {
            let suspicion = std::mem::replace(&mut entry.suspicion, Suspicion::None);
            entry.failure = Some((reason, clock.unix_ms));
            entry.phase = Phase::PendingDlq;
            if self.is_canary && entry.deliveries.total > 0 {
                return self.withheld.push(offset);
            }

            self.pending_dlq.push(offset);
            if suspicion == Suspicion::Candidate {
                self.recovery.await_letter(offset, clock.now);
            }
        }
    }

    /// Removes the record from the timer or delivery queue that it waits in.
    fn unschedule(&mut self, offset: Offset) {
        if self.solo_offset.take_if(|solo| *solo == offset).is_some() {
            self.recovery.solo_outcome = self.change();
        }
        if self.recovery.awaited_letters.remove(&offset).is_some() {
            self.recovery.letter_outcome = self.change();
            self.recovery.solo_outcome = self.recovery.letter_outcome;
        }
        self.recovery.leased_suspects.remove(&offset);
        self.unchecked.remove(&offset);
        self.doubted.remove(&offset);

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
            Phase::PendingDlq => {
                self.poison_candidates.remove(&offset);
            }
            Phase::Duplicate | Phase::Announced { .. } => {}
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
    ///
    /// Records with the same identity are duplicates, and wait behind the first. An acknowledgement drops them all. A
    /// discarded record was not processed, so the next duplicate gets its chance.
    fn finish(&mut self, offset: Offset, completion: Completion) -> Option<Offset> {
        // A record without an identity has no duplicates, so removing it is all there is to do.
        let id = self.remove(offset)?.id?;
        let next_with_id = self.id_queues.remove(id, offset);
        if completion == Completion::Discarded {
            return next_with_id.filter(|&next| self.waits_as_duplicate(next));
        }

        self.seen.insert(id);
        let mut duplicates = self.id_queues.offsets(id);
        duplicates.retain(|&other| self.waits_as_duplicate(other));
        for duplicate in duplicates {
            self.drop_counts.duplicates += 1;
            self.remove(duplicate);
            self.id_queues.remove(id, duplicate);
        }
        None
    }

    fn waits_as_duplicate(&self, offset: Offset) -> bool {
        self.entries.get(&offset).is_some_and(|entry| entry.phase == Phase::Duplicate)
    }

    /// Removes an entry and marks its offset as done.
    fn remove(&mut self, offset: Offset) -> Option<Entry<R>> {
        self.unschedule(offset);
        self.unavailable.forget(offset);
        let entry = self.entries.remove(&offset)?;
        self.bytes -= entry.bytes;
        self.forget_timer_key(entry.timer_key, offset);
        self.newest_ms = self.newest_ms.max(entry.timestamp_ms);
        self.finish_range(offset, offset.advance(1));
        self.release_key(entry.key, offset);
        Some(entry)
    }

    /// Sets whether the member is a canary. When it stops being one, the withheld records are delivered again.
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
                // The canary never delivered the record, which has expired, for example.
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

/// Snapshots for commits, and tracking of what is already committed.
///
/// Invariant: the committed state never goes back, except for `retried_up_to`, and for `delivered_up_to` when the
/// partition is released.
impl<R> Window<R> {
    pub(super) fn change(&mut self) -> Version {
        self.version = Version(self.version.0 + 1);
        self.version
    }

    /// Marks the window dirty, so that a partition without a committed offset commits its start offset.
    pub fn begin(&mut self) {
        self.change();
    }

    /// The version of all changes so far. [`Self::is_durable`] says when they are committed.
    pub fn version(&self) -> Version {
        self.version
    }

    pub fn is_durable(&self, version: Version) -> bool {
        version <= self.durable
    }

    /// Whether there is something to commit.
    pub fn is_dirty(&self) -> bool {
        self.version > self.durable || self.needs_more_lookahead()
    }

    /// Whether the next delivery waits for a commit, or soon will.
    pub fn is_urgent(&self) -> bool {
        let announced = self.solo_offset.and_then(|offset| self.entries.get(&offset)).map(|entry| entry.phase);
        self.needs_more_lookahead()
            || self.suspects_need_commit()
            || self.taken_back > self.durable
            || matches!(announced, Some(Phase::Announced { at }) if at > self.durable)
    }

    fn needs_more_lookahead(&self) -> bool {
        self.last_delivered_end.advance(self.lookahead / 2) > self.delivered_up_to
            || self.next_queued().is_some_and(|offset| offset >= self.delivered_up_to)
    }

    /// The higher of the offsets at the front of the two delivery queues. It may still wait for a commit.
    fn next_queued(&self) -> Option<Offset> {
        self.ready.first().max(self.redeliveries.first().map(|(_, offset)| offset)).copied()
    }

    /// Takes a snapshot to commit now.
    pub fn snapshot(&mut self, now: Instant) -> Snapshot {
        self.snapshot_as_if_acked(&[], now)
    }

    /// Takes a snapshot in which these leased records are done. In the window they stay leased.
    ///
    /// A transaction commits such a snapshot, and may still abort. The lookahead follows the deliveries since the last
    /// snapshot: too little makes deliveries wait for commits, and too much makes needless suspects after a crash.
    pub fn snapshot_as_if_acked(&mut self, acked: &[Offset], now: Instant) -> Snapshot {
        self.lookahead = (self.recent_deliveries * 4).clamp(LOOKAHEAD_MIN, LOOKAHEAD_MAX);
        self.recent_deliveries = 0;
        let next = self.next_queued().map_or(self.last_delivered_end, |offset| self.last_delivered_end.max(offset));
        let up_to = next.advance(self.lookahead).max(self.recovery.suspects_end).max(self.delivered_up_to);
        self.snapshot_with(up_to, acked, now)
    }

    /// Takes the snapshot for releasing the partition. No record is delivered after it.
    pub fn last_snapshot(&mut self, now: Instant) -> Snapshot {
        self.cancel_solo();
        self.recovery.cancel_batch();

        // Give up the lookahead, so that the next owner suspects no record without cause. If the member keeps the
        // partition after all, this low bound forces another commit before the next delivery.
        self.delivered_up_to = self.exact_delivered_up_to();
        self.change();
        self.snapshot_with(self.delivered_up_to, &[], now)
    }

    /// Ends the solo delivery. An announced delivery that never happened does not count.
    fn cancel_solo(&mut self) {
        let Some(offset) = self.solo_offset.take() else { return };
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        if matches!(entry.phase, Phase::Announced { .. }) {
            entry.deliveries.total -= 1;
            entry.phase = Phase::Queued;
            self.queue(offset);
        }
    }

    /// The lowest bound that covers the leased records, and the suspects that this member has not cleared.
    fn exact_delivered_up_to(&self) -> Offset {
        let mut up_to = self.done_up_to;
        if self.has_unread_suspects() {
            up_to = up_to.max(self.recovery.suspects_end);
        }

        for (offset, entry) in self.entries.iter().rev() {
            if entry.suspicion != Suspicion::None || matches!(entry.phase, Phase::Leased { .. }) {
                return up_to.max(offset.advance(1));
            }
        }
        up_to
    }

    /// The delivery histories of the records in the window, and those that earlier owners left for unread records.
    fn histories_to_commit(&self, now: Instant) -> BTreeMap<Offset, DeliveryHistory> {
        let mut histories = self.inherited.clone();
        // An unread record may have crashed an earlier owner, but cannot crash this one.
        for history in histories.values_mut() {
            history.in_flight = false;
        }

        for (&offset, entry) in &self.entries {
            if let Some(mut history) = entry.history(now) {
                // The next owner would not know that a recovery ends this wait.
                if self.unavailable.contains(offset) {
                    history.wait = history.wait.min(PROBE_INTERVAL);
                }
                histories.insert(offset, history);
            }
        }
        histories
    }

    /// Encodes the window for a commit that allows deliveries below `up_to`. The records in `acked` count as done, but
    /// only in the snapshot.
    fn snapshot_with(&self, up_to: Offset, acked: &[Offset], now: Instant) -> Snapshot {
        let mut history = self.histories_to_commit(now);

        let mut done = self.done.clone();
        let mut seen = self.seen.to_vec();
        let mut record_time_ms = self.newest_ms;
        for &offset in acked {
            let Some(entry) = self.entries.get(&offset) else { continue };
            history.remove(&offset);
            done.insert(offset, offset.advance(1));
            seen.extend(entry.id);
            record_time_ms = record_time_ms.max(entry.timestamp_ms);
        }

        // Delayed records that wait outside memory count as done, but the committed offset must not pass them. So take
        // the leading run of done offsets out of the set, and put back the part from the committed offset on.
        let done_up_to = done.absorb(self.done_up_to);
        let offset = self.first_unfinished(done_up_to);
        let up_to = up_to.max(done_up_to);
        done.insert(offset, done_up_to);

        let delayed = self.ranges.as_slice().to_vec();
        let mut state = State { done, delivered_up_to: up_to, history, seen, delayed, ..State::default() };
        state.retried_up_to = self.retried_up_to();
        self.postponed.add_to(&mut state, self.next_offset.max(offset), now);

        let state = state.encode(offset);
        Snapshot { offset, state, record_time_ms, version: self.version, delivered_up_to: up_to }
    }

    /// Records that a snapshot is committed.
    pub fn committed(&mut self, snapshot: &Snapshot) {
        self.durable = self.durable.max(snapshot.version);
        self.delivered_up_to = self.delivered_up_to.max(snapshot.delivered_up_to);
    }
}

/// The state of one record, for `busbar why`.
impl<R> Window<R> {
    pub fn inspect(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let mut inspection = self.inspect_stage(offset, clock);
        let entry = self.entries.get(&offset);
        let (obstacle, blocking) = match inspection.stage() {
            RecordStage::Unread | RecordStage::Queued => self.obstacle(offset),
            RecordStage::Backoff if self.unavailable.contains(offset) => (Obstacle::Dependency, None),
            RecordStage::InFlight if self.solo_offset == Some(offset) => (Obstacle::Isolation, None),
            RecordStage::GivenUp if self.withheld.contains(&offset) => (Obstacle::Canary, None),
            RecordStage::BehindKey => {
                (Obstacle::Unspecified, entry.and_then(|entry| self.key_queues.first(entry.key?)))
            }
            RecordStage::BehindDuplicate => {
                (Obstacle::Unspecified, entry.and_then(|entry| self.id_queues.first(entry.id?)))
            }
            _ => (Obstacle::Unspecified, None),
        };

        if obstacle == Obstacle::Dependency
            && let Some(wait) = self.unavailable.expected_wait(offset, clock.now)
        {
            inspection.wait_ms = wait.as_millis() as u64;
        }

        inspection.set_obstacle(obstacle);
        inspection.blocking_offset = blocking.filter(|blocking| *blocking != offset).map(Offset::get);
        inspection
    }

    /// What holds back a record that is unread or queued, and the record that it waits for. Of several obstacles, the
    /// first in the order below is reported.
    fn obstacle(&self, offset: Offset) -> (Obstacle, Option<Offset>) {
        let entry = self.entries.get(&offset);
        let is_unread = entry.is_none();
        if is_unread && self.stops_before(offset) {
            return (Obstacle::StopCondition, Some(self.stop));
        }
        if self.is_in_solo_mode() {
            let candidate = self.solo_offset.or(self.poison_candidates.first().copied());
            return (Obstacle::Isolation, candidate);
        }

        let needs_commit = self.ready.first().is_some_and(|next| *next >= self.delivered_up_to)
            || self.suspects_need_commit()
            || entry.is_some_and(|entry| entry.since > self.durable);
        if needs_commit {
            return (Obstacle::Coordinator, None);
        }
        if is_unread && !self.has_capacity() {
            let oldest = self.entries.keys().next().copied();
            return (Obstacle::WindowFull, oldest);
        }

        let first_leased = self.entries.iter().find(|(_, entry)| matches!(entry.phase, Phase::Leased { .. }));
        if let Some((&leased_offset, _)) = first_leased {
            return (Obstacle::Application, Some(leased_offset));
        }
        if is_unread && self.is_rescanning() {
            return (Obstacle::Rescan, None);
        }
        (Obstacle::Unspecified, None)
    }

    fn inspect_stage(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let Some(entry) = self.entries.get(&offset) else {
            if self.is_done(offset) {
                return done(self.ranges.as_slice(), offset);
            }
            return match self.postponed.runs.get(offset) {
                Some(run) => of_run(run, clock),
                None => of_history(RecordStage::Unread, self.inherited.get(&offset)),
            };
        };

        let is_behind = entry.key.is_some_and(|key| !self.key_queues.is_first(key, offset));
        let (stage, until) = match entry.phase {
            Phase::Duplicate => (RecordStage::BehindDuplicate, None),
            Phase::Delayed => (RecordStage::NotDue, entry.times.due_ms.map(|due_ms| clock.at_shared_ms(due_ms))),
            Phase::Backoff { until } if clock.now < until => (RecordStage::Backoff, Some(until)),
            Phase::Queued if is_behind => (RecordStage::BehindKey, None),
            Phase::Queued | Phase::Backoff { .. } | Phase::Announced { .. } => (RecordStage::Queued, None),
            Phase::Leased { until } => (RecordStage::InFlight, Some(until)),
            Phase::PendingDlq => (RecordStage::GivenUp, None),
        };

        let mut inspection = of_history(stage, None);
        inspection.attempts = entry.attempts() - u32::from(matches!(entry.phase, Phase::Announced { .. }));
        inspection.uncounted_attempts = entry.deliveries.uncounted;
        inspection.wait_ms = millis(until.map_or(Duration::ZERO, |until| until.saturating_duration_since(clock.now)));
        inspection.last_reason = reason_of(entry.failure.as_ref());
        inspection
    }
}
