//! The leases of one partition of a queue: its window, its breaker and its canary's share. Pure.
//!
//! A delivery is *lost* if it ends without its worker's word: the lease expired, or the session closed. Any of the
//! worker's records may be the cause, so a record that keeps getting lost is delivered alone.
//!
//! Invariants:
//! - a lost delivery makes a dead letter only if the record was delivered alone;
//! - beside a stable worker, a canary gets only new records, and its failures don't count.

use std::{ops::Range, sync::Arc, time::Duration};

use busbar_delivery::{
    breaker::{Admission, Breaker},
    state::State,
    window::{Clock, DeliveryId, Expired, Holder, LEASE_EXPIRED, Lease, NewRecord, Pick, Policy, Window},
};
use busbar_machine::group::{Canary, Committed, queue::Totals};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, PartitionId,
    ops::{RecordInspection, RecordStage},
    policy::{Percent, PolicyRef},
};
use tokio::time::Instant;

use super::{
    Action, Grant, LeasedRecord, Settled, Settlement, Want, WorkerKind,
    settings::{PartitionSettings, Rules},
    workers::Workers,
};
use crate::groups::failure_rate::Outcomes;

const ALL_OFFSETS: Range<Offset> = Offset::ZERO..Offset::new(u64::MAX);
/// A record that was lost this often is delivered alone.
const LOSSES_MAX: u8 = 2;
/// The records that are leased or have failed, while the shard is full.
const DELIVERED_WHEN_FULL: usize = 16;
/// A canary that was idle may catch up by this many records.
const CANARY_BURST: u64 = 100;
const ONE_RECORD: u64 = 1_000_000;

/// What the window keeps of a record, beside its offset, key and times.
#[derive(Debug, Default)]
pub(crate) struct Record {
    bytes: usize,
    losses: u8,
    /// `None` unless this leader has granted its lease.
    held: Option<Held>,
    /// If it stands for a batch that can't be decoded: the number of its records.
    pub(super) batch_records: Option<u32>,
}

#[derive(Debug)]
struct Held {
    worker: u64,
    rules: Arc<Rules>,
    is_alone: bool,
    is_canary: bool,
}

/// Records as they are read, and the offsets that were searched for them.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(super) offsets: Range<Offset>,
    /// Each with the reason, if it can't be delivered.
    pub(super) records: Vec<(NewRecord<Record>, Option<Arc<str>>)>,
}

/// A record that waits for its dead letter.
#[derive(Debug)]
pub(crate) struct GivenUp {
    pub(crate) offset: Offset,
    pub(crate) attempts: u32,
    pub(crate) reason: Arc<str>,
    pub(crate) policy: Option<PolicyRef>,
    pub(crate) batch_records: Option<u32>,
    pub(crate) first_ms: i64,
    pub(crate) last_ms: i64,
}

enum Failure {
    Nack { after: Option<Duration>, counts: bool },
    Lost,
}

#[derive(Debug)]
pub(crate) struct QueuePartition {
    pub(crate) window: Window<Record>,
    pub(crate) settings: PartitionSettings,
    pub(crate) totals: Totals,
    pub(crate) canary: Option<Canary>,
    /// The canary's deliveries since the last commit.
    pub(crate) outcomes: Outcomes,
    pub(crate) is_shard_full: bool,
    pub(crate) dead_letter_error: Option<String>,
    /// Those of the last request.
    rules: Arc<Rules>,
    breaker: Breaker,
    /// The records that the canary may lease, in millionths.
    canary_credit: u64,
}

impl QueuePartition {
    pub(crate) fn new(committed: &Committed, settings: PartitionSettings, rules: Arc<Rules>, now: Instant) -> Self {
        // An unknown state repeats records, and skips none.
        let mut state = State::decode(committed.offset, &committed.state).unwrap_or(State::fresh(committed.offset));
        state.leases.retain(|_| !planted(Bug::ForgetLeases));
        let policy = Policy {
            lease: rules.lease,
            backoff: rules.backoff,
            deliveries_max: rules.deliveries_max,
            records_max: settings.records_max,
            bytes_max: usize::MAX,
            by_key: settings.by_key,
            ids_max: 0,
            expired: settings.expired,
        };
        let window = Window::for_queue(policy, committed.offset, state, committed.record_time_ms, now);
        let (totals, outcomes, breaker) = Default::default();
        let (canary, dead_letter_error, is_shard_full, canary_credit) = (None, None, false, 0);
        Self {
            window,
            settings,
            totals,
            canary,
            outcomes,
            is_shard_full,
            dead_letter_error,
            rules,
            breaker,
            canary_credit,
        }
    }

    /// Adopts new settings, except for key order. The window holds at most `share` records.
    pub(crate) fn configure(&mut self, settings: PartitionSettings, share: usize) {
        let policy = self.window.policy_mut();
        (policy.records_max, policy.expired) = (settings.records_max.min(share), settings.expired);
        self.settings = PartitionSettings { by_key: self.settings.by_key, ..settings };
    }

    pub(super) fn follow(&mut self, rules: &Arc<Rules>) {
        let policy = self.window.policy_mut();
        (policy.lease, policy.backoff, policy.deliveries_max) = (rules.lease, rules.backoff, rules.deliveries_max);
        if rules.breaker.is_none() && self.rules.breaker.is_some() {
            self.breaker.reset();
        }
        self.rules = rules.clone();
    }

    /// The offset to read next, if the window takes records. `end` is how far the log can be read.
    pub(crate) fn next_read(&mut self, end: Offset, clock: &Clock) -> Option<Offset> {
        let may_read = self.window.prepare_read(clock) || self.window.has_unread_leases();
        may_read.then(|| self.window.position(clock, |offset| offset < end))
    }

    /// Inserts records for as long as the window asks for them.
    pub(crate) fn insert(&mut self, Chunk { mut offsets, records }: Chunk, end: Offset, clock: &Clock) {
        let mut records = records.into_iter();
        while let Some(position) = self.next_read(end, clock).filter(|position| offsets.contains(position)) {
            let Some((mut new, failure)) = records.find(|(new, _)| new.offset >= position) else {
                return self.window.skip_to(offsets.end);
            };
            (offsets.start, new.record.bytes) = (new.offset.advance(1), new.bytes);
            match failure {
                Some(reason) => self.window.insert_failed(new, reason, clock),
                None => drop(self.window.insert(new, clock)),
            }
        }
    }

    /// Ends the leases and delays that are due.
    pub(super) fn tick(&mut self, workers: &mut Workers, clock: &Clock) {
        for (offset, _) in self.window.expired_leases(clock.now) {
            if let Some(Lease { id, .. }) = self.lease_of(offset) {
                self.fail(id, Failure::Lost, LEASE_EXPIRED.into(), workers, clock);
            }
        }
        self.window.tick(clock);
        let expired = self.window.take_drop_counts().expired;
        self.totals.dropped += if self.settings.expired == Expired::Drop { expired } else { 0 };
    }

    /// When [`Self::tick`] or [`Self::next_read`] has something to do, or the breaker allows a probe.
    pub(crate) fn wake_at(&self, clock: &Clock) -> Option<Instant> {
        let probe_at = if let Admission::Nothing(until) = self.admission(clock.now) { until } else { None };
        [self.window.wake_at(clock), self.window.rescan_at(clock), probe_at].into_iter().flatten().min()
    }

    fn admission(&self, now: Instant) -> Admission {
        self.rules.breaker.as_ref().map_or(Admission::All, |(settings, _)| self.breaker.admission(*settings, now))
    }

    pub(crate) fn is_paused(&self, now: Instant) -> bool {
        self.admission(now) != Admission::All
    }

    /// Whether some worker might get a record now.
    pub(super) fn has_records(&self, now: Instant) -> bool {
        !matches!(self.admission(now), Admission::Nothing(_))
            && (self.window.can_lease(Pick::Next) || self.window.can_lease(Pick::Suspect))
    }

    fn is_canary(&self, want: &Want) -> bool {
        self.canary.as_ref().is_some_and(|canary| canary.rule.version == *want.version)
    }

    fn has_stable_worker(&self, workers: &Workers, now: Instant) -> bool {
        self.canary.as_ref().is_some_and(|canary| workers.has_other_version(&canary.rule.version, now))
    }

    /// The canary's share of the records, in millionths.
    fn canary_share(&self) -> u64 {
        let active = self.canary.as_ref().filter(|canary| canary.rollback.is_none());
        active.map_or(Percent::default(), |canary| canary.rule.percent).per_million().into()
    }

    /// Which record the worker may lease next. It takes [`Pick::Suspect`] only while it holds no other record.
    pub(super) fn pick(&self, want: &Want, takes_suspect: bool, workers: &Workers, now: Instant) -> Option<Pick> {
        let (admission, is_canary) = (self.admission(now), self.is_canary(want));
        let delivered = self.window.deliverable() - self.window.new_records();
        let is_limited = self.is_shard_full && delivered >= DELIVERED_WHEN_FULL;
        let pick = match admission {
            Admission::Nothing(_) => return None,
            _ if is_canary && self.canary_share() == 0 => return None,
            _ if is_canary && self.has_stable_worker(workers, now) => {
                let has_credit = self.canary_credit + self.canary_share() >= ONE_RECORD;
                (has_credit && !is_limited && admission == Admission::All).then_some(Pick::OnlyNew)?
            }
            Admission::Probe if !is_limited && self.window.can_lease(Pick::OnlyNew) => Pick::NewFirst,
            _ if takes_suspect && self.window.can_lease(Pick::Suspect) => Pick::Suspect,
            _ => (!is_limited || self.window.has_redeliveries()).then_some(Pick::Next)?,
        };
        self.window.can_lease(pick).then_some(pick)
    }

    /// Leases at most `room` records and bytes. With `is_first`, one record is leased whatever its size.
    pub(super) fn lease(
        &mut self,
        want: &Want,
        (records_max, bytes_max): (usize, usize),
        is_first: bool,
        workers: &mut Workers,
        clock: &Clock,
    ) -> Option<Grant<()>> {
        let is_committed = want.kind == WorkerKind::Native || self.settings.by_key;
        let (holder, is_canary) = (Holder { id: want.lease_id, is_committed }, self.is_canary(want));
        let (mut records, mut bytes, mut isolation) = (Vec::new(), 0, None);
        while records.len() < records_max && isolation.is_none() {
            let takes_suspect = records.is_empty() && workers.is_idle(want.worker);
            let Some(pick) = self.pick(want, takes_suspect, workers, clock.now) else { break };
            let left = if is_first && records.is_empty() { usize::MAX } else { bytes_max.saturating_sub(bytes) };
            let Some(id) = self.window.lease(pick, left, holder, clock) else { break };
            if self.admission(clock.now) == Admission::Probe {
                self.breaker.start_probe(record_id(id.offset), self.window.deliverable() <= 1);
            }
            let credit = self.canary_credit + self.canary_share();
            self.canary_credit =
                credit.saturating_sub(u64::from(is_canary) * ONE_RECORD).min(CANARY_BURST * ONE_RECORD);
            isolation = (pick == Pick::Suspect).then_some(clock.random);
            let held =
                Held { worker: want.worker, rules: self.rules.clone(), is_alone: isolation.is_some(), is_canary };
            self.window.replace(id.offset, |record| (bytes, record.held) = (bytes + record.bytes, Some(held)));
            let (offset, last_failure) = (id.offset, self.window.last_failure(id.offset));
            records.push(LeasedRecord { offset, attempt: id.attempt, deliveries: id.delivery, last_failure });
        }
        if records.is_empty() {
            return None;
        }
        workers.add(want.worker, records.len(), isolation);
        records.sort_unstable_by_key(|record| record.offset);
        let (version, until) = (self.window.version(), clock.now + self.rules.lease);
        Some(Grant { handle: (), records, bytes, version, until, isolation })
    }

    fn lease_of(&self, offset: Offset) -> Option<Lease> {
        self.window.leases(offset..offset.advance(1)).next().map(|(lease, _)| lease)
    }

    /// Applies settlements. Those without a lease id have `own_id`.
    pub(super) fn settle(
        &mut self,
        settlements: &[Settlement],
        (own_id, kind): (u64, WorkerKind),
        workers: &mut Workers,
        clock: &Clock,
    ) -> Vec<Settled> {
        let held = |partition: &Self, settlement: &Settlement| {
            let Settlement { offsets, lease_id, action } = settlement;
            let may_be_late = kind == WorkerKind::Native && matches!(action, Action::Ack | Action::Reject { .. });
            let leases = partition.window.leases(offsets.start..offsets.end.max(offsets.start)).map(|(lease, _)| lease);
            let own =
                leases.filter(|lease| lease.holder == lease_id.unwrap_or(own_id) && (lease.is_running || may_be_late));
            let own: Vec<Lease> = own.collect();
            let is_whole = own.len() as u64 == offsets.end.distance_from(offsets.start);
            (is_whole || matches!(action, Action::Gap)).then_some(own)
        };
        if kind == WorkerKind::Kafka && settlements.iter().any(|settlement| held(self, settlement).is_none()) {
            return vec![Settled::NotHeld; settlements.len()];
        }
        let apply = |settlement: &Settlement| match held(self, settlement) {
            Some(leases) => {
                leases.into_iter().for_each(|lease| self.apply(lease, &settlement.action, workers, clock));
                Settled::Applied
            }
            None if self.window.is_done(settlement.offsets.start) => Settled::AlreadyDone,
            // A rejection that is sent again, while its dead letter is being stored.
            None if matches!(settlement.action, Action::Reject { .. })
                && self.window.given_up().contains(&settlement.offsets.start) =>
            {
                Settled::AlreadyDone
            }
            None => Settled::NotHeld,
        };
        settlements.iter().map(apply).collect()
    }

    /// The window can't refuse these calls, because the lease is the record's latest.
    fn apply(&mut self, Lease { id, is_running, .. }: Lease, action: &Action, workers: &mut Workers, clock: &Clock) {
        let (DeliveryId { offset, delivery, .. }, record) = (id, record_id(id.offset));
        match action.clone() {
            Action::Extend { by } => {
                let _ = self.window.extend(offset, delivery, by.unwrap_or(self.rules.lease), clock.now);
            }
            Action::Nack { after, reason, counts } => {
                self.fail(id, Failure::Nack { after, counts }, reason, workers, clock)
            }
            Action::Ack | Action::Gap => {
                self.outcomes.deliveries +=
                    u64::from(self.take_held(offset, workers).is_some_and(|held| held.is_canary));
                self.breaker.succeeded(record);
                let _ = self.window.ack(offset, delivery);
            }
            Action::Release { after, reason } => {
                self.take_held(offset, workers);
                self.breaker.cancel_probe(|probe| probe == record);
                let reason = reason.or_else(|| self.window.last_failure(offset)).unwrap_or_default();
                let _ = self.window.nack_uncounted(offset, delivery, Some(after), reason, clock);
            }
            // A rejection is about the record, and says nothing about the workers.
            Action::Reject { reason } => {
                self.breaker.cancel_probe(|probe| probe == record);
                let held = self.take_held(offset, workers);
                if is_running && self.is_canary_failure(held.as_ref(), workers, clock.now) {
                    let _ = self.window.nack_uncounted(offset, delivery, Some(Duration::ZERO), reason, clock);
                } else {
                    let _ = self.window.reject(offset, delivery, reason, clock);
                }
            }
        }
    }

    fn take_held(&mut self, offset: Offset, workers: &mut Workers) -> Option<Held> {
        let mut held = None;
        self.window.replace(offset, |record| held = record.held.take());
        held.inspect(|held| workers.remove_one(held.worker))
    }

    /// Counts a canary's failure. Returns whether a stable worker should try the record.
    fn is_canary_failure(&mut self, held: Option<&Held>, workers: &Workers, now: Instant) -> bool {
        let is_canary = held.is_some_and(|held| held.is_canary);
        self.outcomes.deliveries += u64::from(is_canary);
        self.outcomes.failures += u64::from(is_canary);
        is_canary && self.has_stable_worker(workers, now)
    }

    fn fail(&mut self, id: DeliveryId, failure: Failure, reason: Arc<str>, workers: &mut Workers, clock: &Clock) {
        let DeliveryId { offset, delivery, attempt, .. } = id;
        let (held, current) = (self.take_held(offset, workers), self.rules.clone());
        let rules = held.as_ref().filter(|_| matches!(failure, Failure::Lost)).map_or(&current, |held| &held.rules);
        let mut counts = !self.is_canary_failure(held.as_ref(), workers, clock.now);
        match current.breaker.as_ref().filter(|_| counts) {
            Some((settings, _)) => counts = self.breaker.failed(record_id(offset), *settings, clock.now).counts,
            None => self.breaker.cancel_probe(|probe| probe == record_id(offset)),
        }
        let (after, is_suspect) = match failure {
            Failure::Nack { after, counts: may_count } => {
                counts &= may_count;
                (after, false)
            }
            Failure::Lost => {
                let mut losses = 0;
                self.window.replace(offset, |record| {
                    record.losses = record.losses.saturating_add(1);
                    losses = record.losses;
                });
                counts &= attempt < rules.deliveries_max || held.as_ref().is_some_and(|held| held.is_alone);
                (None, losses >= LOSSES_MAX || attempt.saturating_add(1) >= rules.deliveries_max)
            }
        };
        self.window.set_suspect(offset, is_suspect);
        let after = after.or(rules.backoff.base.is_zero().then_some(Duration::ZERO));
        let policy = self.window.policy_mut();
        let former = (policy.backoff, policy.deliveries_max);
        (policy.backoff, policy.deliveries_max) = (rules.backoff, rules.deliveries_max);
        match counts {
            true => drop(self.window.nack(offset, delivery, after, reason, clock)),
            false => drop(self.window.nack_uncounted(offset, delivery, after, reason, clock)),
        }
        let policy = self.window.policy_mut();
        (policy.backoff, policy.deliveries_max) = former;
    }

    /// Ends the leases of a worker whose session is over. Under key order, one that may still run keeps them.
    pub(super) fn end_session(&mut self, worker: u64, has_stopped: bool, workers: &mut Workers, clock: &Clock) {
        if self.settings.by_key && !has_stopped {
            return;
        }
        let leases = self.window.leases(ALL_OFFSETS).filter(|(lease, _)| lease.is_running && lease.holder == worker);
        let reason: Arc<str> = "its worker's session ended".into();
        for id in leases.map(|(lease, _)| lease.id).collect::<Vec<_>>() {
            self.fail(id, Failure::Lost, reason.clone(), workers, clock);
        }
    }

    /// Finishes a record that the log no longer has.
    pub(super) fn remove_missing(&mut self, offset: Offset, workers: &mut Workers, clock: &Clock) {
        self.take_held(offset, workers);
        self.breaker.cancel_probe(|probe| probe == record_id(offset));
        self.window.remove_missing(offset, clock);
    }

    pub(super) fn close(self, workers: &mut Workers) {
        let held = self.window.leases(ALL_OFFSETS).filter_map(|(_, record)| record.held.as_ref());
        held.for_each(|held| workers.remove_one(held.worker));
    }

    /// The first records that wait for their dead letters.
    pub(crate) fn given_up(&self, limit: usize) -> Vec<GivenUp> {
        let entries =
            self.window.given_up().iter().filter_map(|&offset| Some((offset, self.window.dlq_entry(offset)?)));
        let given_up = entries.take(limit).map(|(offset, entry)| GivenUp {
            offset,
            attempts: entry.deliveries,
            reason: entry.reason,
            policy: self.rules.deliveries_policy.clone().filter(|_| entry.exhausted),
            batch_records: entry.record.batch_records,
            first_ms: entry.first_ms,
            last_ms: entry.last_ms,
        });
        given_up.collect()
    }

    pub(crate) fn inspect(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let (mut inspection, mut policy) = (self.window.inspect(offset, clock), self.rules.deliveries_policy.as_ref());
        if matches!(inspection.stage(), RecordStage::Unread | RecordStage::Queued) && self.is_paused(clock.now) {
            inspection.set_stage(RecordStage::BreakerOpen);
            if let Admission::Nothing(Some(until)) = self.admission(clock.now) {
                inspection.wait_ms = until.saturating_duration_since(clock.now).as_millis() as u64;
            }
            policy = self.rules.breaker.as_ref().map(|(_, policy)| policy);
        }
        if let Some(policy) = policy {
            (inspection.policy, inspection.policy_version) = (policy.name.to_string(), policy.version);
        }
        inspection.max_deliveries = Some(self.rules.deliveries_max).filter(|max| *max < u32::MAX).unwrap_or(0);
        let target = self.settings.dead_letters.as_ref();
        inspection.dead_letter_topic = Some(target.map(|target| target.topic.clone()).unwrap_or_default());
        inspection.dead_letter_error = self.dead_letter_error.clone().unwrap_or_default();
        inspection
    }
}

/// Each partition has its own breaker.
fn record_id(offset: Offset) -> (PartitionId, Offset) {
    (PartitionId::new(0), offset)
}
