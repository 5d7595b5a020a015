//! A *window* is the delivery state of one partition in a group member: which records are leased to the application,
//! which wait for redelivery, which are done, and what must be committed before the next delivery. Pure: the caller
//! supplies time and randomness, and the record type is generic.
//!
//! ```text
//!  offsets:  ######  .. ## . ### ..      ......                (not read yet)
//!            done  ^ done_up_to  ^ last_delivered_end  ^ delivered_up_to
//!
//!  insert --> [ queued ] --deliver--> [ leased ] --ack--> done
//!     |          ^                       | nack, lease expired
//!     |          '--- [ backoff ] <------+--- reject, delivery limit ---> [ pending DLQ ] --dead_lettered--> done
//!     '-> [ duplicate of a record not done ] -> [ delayed ] -> queued
//! ```
//! A record below `delivered_up_to` *may* have been delivered; that bound is committed before the delivery. After a
//! crash, the next owner suspects the records below the bound that are not done; see `recovery`. A record that is due
//! far in the future cannot have been delivered and is no suspect.
//!
//! A *suspect* is redelivered in a batch that is committed first. After a second crash the record is a *poison
//! candidate*, and gets a *solo delivery*, with no suspect beside it.
//!
//! All partitions of a member share one *solo slot*: a lock that is held exclusively for a solo delivery, and shared
//! for suspects. A *version* numbers the window's changes, and `durable` is the last committed version.
//!
//! Records may have an identity. Of the records with the same identity, the first is delivered and the others wait.
//! Acknowledging the first drops the others; giving it up delivers the next. The most recently acknowledged
//! identities are remembered and committed, and later records with those identities are dropped.
//!
//! Delayed records that would fill the window are spilled, and *taken back* when they are due; see `due`. Postponed
//! records are spilled too.
//!
//! The window's methods follow a record: `reading` inserts it, this file delivers it, and `settlement` finishes it.
//!
//! Invariants:
//! - every record below `done_up_to` is done or spilled, and every record from there to `next_offset` is done, is
//!   spilled or has an entry;
//! - a first delivery happens only below the committed `delivered_up_to`, and a redelivery only after the last failure
//!   is committed;
//! - a poison candidate is delivered only solo, and one solo delivery is in progress at a time;
//! - at most one record per identity is leased, and none while the identity is remembered as acknowledged;
//! - a canary's deliveries are not committed, and make no dead letter;
//! - no record is delivered before it is due or after it has expired, by the brokers' clock;
//! - the entries, their bytes and the encoded state stay within the policy and [`STATE_BYTES_MAX`].

mod due;
mod entry;
mod inspection;
mod keyed_queues;
mod postponed;
mod reading;
mod recovery;
mod rescan;
mod runs;
mod seen;
mod settlement;
mod successors;
#[cfg(test)]
mod tests;
mod timers;
mod turns;
mod types;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use self::{
    entry::{Deliveries, Entry, Phase},
    keyed_queues::KeyedQueues,
    postponed::Postponed,
    recovery::{Recovery, Suspicion},
    seen::Seen,
    turns::Turns,
};
pub use self::{
    inspection::{inspect_commit, inspect_done},
    postponed::DELAY_MIN as POSTPONEMENT_MIN,
    reading::Truncated,
    recovery::SlotUse,
    settlement::{Snapshot, Version},
    successors::Successors,
    timers::{TIMER_CHECK_INTERVAL, TIMER_CHECK_VALIDITY},
    types::{
        BackoffPolicy, Clock, DeliveryId, DlqEntry, DropCounts, Expired, FailureOutcome, NewRecord, Policy, Stale,
        Upcoming,
    },
};
use crate::{
    age_limit::AgeLimit,
    delayed_ranges::DelayedRanges,
    dependency::Unavailable,
    ranges::Ranges,
    shares::RedeliveryStreak,
    state::{DeliveryHistory, MARKER_BYTES_MAX, STATE_BYTES_MAX, State, WAIT_MAX},
    times::Times,
};

/// Bounds on how many records `delivered_up_to` runs ahead of the deliveries. The distance adapts to the rate.
const LOOKAHEAD_MIN: u64 = 64;
/// A partition delivers about half of this in the time of one commit.
const LOOKAHEAD_MAX: u64 = 32_768;
/// The largest clock skew assumed in a maintained cluster. No earlier owner can have delivered a record that is due
/// further in the future than this.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;
/// The shortest lease.
pub const LEASE_MIN: Duration = Duration::from_millis(10);
/// The reason of a delivery that was not settled in time.
pub const LEASE_EXPIRED: &str = "its lease ran out";

/// The queue from which a delivery that is not solo takes its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Ready,
    Redeliveries,
}

#[derive(Debug)]
pub struct Window<R> {
    policy: Policy,
    age_limit: AgeLimit,
    /// Every record below this offset is done or spilled.
    done_up_to: Offset,
    /// The records that are done or spilled beyond `done_up_to`.
    done: Ranges,
    /// The next offset to insert.
    next_offset: Offset,
    /// No record from this offset on is inserted.
    stop: Offset,
    entries: BTreeMap<Offset, Entry<R>>,
    bytes: usize,
    /// Records queued for their first delivery. They wait only for `delivered_up_to`. Suspects are queued here too, and
    /// also wait for their batch.
    ready: BTreeSet<Offset>,
    /// Records queued for redelivery or taken back from a range, by the version that must be committed first.
    redeliveries: BTreeSet<(Version, Offset)>,
    /// Records queued for a solo turn: for a delivery or, if they have used up their deliveries, for a dead letter.
    poison_candidates: BTreeSet<Offset>,
    solo_offset: Option<Offset>,
    /// `ready` is served before `redeliveries`.
    prefers_first_deliveries: bool,
    streak: RedeliveryStreak,
    /// Set while `redeliveries` is not served: when to ask again.
    redeliveries_held: Option<Instant>,
    /// When leases and redelivery delays end.
    timers: BTreeSet<(Instant, Offset)>,
    /// Records that are not due yet, by due time in milliseconds since the Unix epoch.
    delayed: BTreeSet<(i64, Offset)>,
    checks_timers: bool,
    /// Queued or announced records that wait for their check; see `timers`.
    unchecked: BTreeSet<Offset>,
    /// Timers that are checked ahead of their turn, because they are probably replaced.
    doubted: BTreeSet<Offset>,
    /// The latest unfinished timer of each key, by the key's hash.
    timer_keys: HashMap<u64, Offset>,
    /// The timers that have passed a check lately, oldest check first.
    checked: VecDeque<(Instant, Offset)>,
    /// Where the spilled records wait.
    ranges: DelayedRanges,
    /// Due records come from the partition's index, and not from rescans.
    uses_index: bool,
    turns: Turns,
    postponed: Postponed,
    unavailable: Unavailable,
    /// The last rescan takes back the records that are due by this time.
    cutoff_ms: i64,
    /// The version whose commit includes the last record that was taken back.
    taken_back: Version,
    /// The same, without the records that the index has returned.
    reread_version: Version,
    /// The records that have become due, or were delivered by an earlier owner, were due before this time.
    released_before_ms: i64,
    /// With [`Policy::by_key`], the records of each key that are due and not done. Only the first may be delivered.
    key_queues: KeyedQueues,
    /// The records of each identity that are not done. Only the first is admitted.
    id_queues: KeyedQueues,
    seen: Seen,
    drop_counts: DropCounts,
    /// Records to dead-letter that the DLQ task has not taken yet.
    pending_dlq: Vec<Offset>,
    /// The member is a canary, so a failure may be its own fault.
    is_canary: bool,
    /// Records that the canary has given up. They wait for the partition's next owner.
    withheld: Vec<Offset>,
    /// The delivery history that earlier owners committed for records not read yet.
    inherited: BTreeMap<Offset, DeliveryHistory>,
    recovery: Recovery,
    /// The offset after the highest record delivered.
    last_delivered_end: Offset,
    recent_deliveries: u64,
    lookahead: u64,
    /// The timestamp of the newest record that is done.
    newest_ms: i64,
    version: Version,
    durable: Version,
    /// The committed bound below which records may have been delivered.
    delivered_up_to: Offset,
}

/// Creation, and the offsets that are done.
impl<R> Window<R> {
    /// Resumes from a commit.
    pub fn new(policy: Policy, offset: Offset, state: State, record_time_ms: i64) -> Self {
        let recovery = Recovery::new(offset, &state);
        let State { mut done, delivered_up_to: inherited_up_to, mut history, runs, seen, delayed, .. } = state;
        let done_up_to = done.absorb(offset);
        Self {
            policy,
            done_up_to,
            done,
            next_offset: done_up_to,
            stop: Offset::new(u64::MAX),
            entries: BTreeMap::new(),
            bytes: 0,
            ready: BTreeSet::new(),
            redeliveries: BTreeSet::new(),
            poison_candidates: BTreeSet::new(),
            solo_offset: None,
            prefers_first_deliveries: false,
            streak: RedeliveryStreak::default(),
            redeliveries_held: None,
            timers: BTreeSet::new(),
            delayed: BTreeSet::new(),
            checks_timers: false,
            unchecked: BTreeSet::new(),
            doubted: BTreeSet::new(),
            timer_keys: HashMap::new(),
            checked: VecDeque::new(),
            ranges: DelayedRanges::new(delayed),
            uses_index: false,
            turns: Turns::default(),
            postponed: Postponed::new(runs, &mut history),
            unavailable: Unavailable::default(),
            cutoff_ms: i64::MIN,
            taken_back: Version::default(),
            reread_version: Version::default(),
            released_before_ms: 0,
            key_queues: KeyedQueues::default(),
            id_queues: KeyedQueues::default(),
            seen: Seen::new(policy.ids_max, &seen),
            drop_counts: DropCounts::default(),
            pending_dlq: Vec::new(),
            is_canary: false,
            age_limit: AgeLimit::default(),
            withheld: Vec::new(),
            inherited: history,
            recovery,
            last_delivered_end: done_up_to,
            recent_deliveries: 0,
            lookahead: LOOKAHEAD_MIN,
            newest_ms: record_time_ms,
            version: Version::default(),
            durable: Version::default(),
            delivered_up_to: inherited_up_to,
        }
    }

    /// The rules, of which the lease, the backoff and the limit on deliveries may change at any time.
    pub fn policy_mut(&mut self) -> &mut Policy {
        &mut self.policy
    }

    /// The offset of the next new record.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Every record below this offset is done.
    pub fn done_up_to(&self) -> Offset {
        self.done_up_to
    }

    fn is_done(&self, offset: Offset) -> bool {
        offset < self.done_up_to || self.done.contains(offset)
    }

    /// The offset to commit: every record below it is done.
    fn first_unfinished(&self, done_up_to: Offset) -> Offset {
        self.ranges.as_slice().first().map_or(done_up_to, |range| range.start.min(done_up_to))
    }

    fn finish_range(&mut self, start: Offset, end: Offset) {
        if start <= self.done_up_to {
            self.done_up_to = self.done_up_to.max(end);
        } else {
            self.done.insert(start, end);
        }
        self.done_up_to = self.done.absorb(self.done_up_to);
        self.change();
    }

    /// Returns the counts of dropped records since the last call.
    pub fn take_drop_counts(&mut self) -> DropCounts {
        std::mem::take(&mut self.drop_counts)
    }
}

/// Delivery order: the stages that a record waits in, and the choice of the next record.
///
/// ```text
///  insert --> [ duplicate ] --> [ delayed ] --> [ backoff ] -> key queue --> ready | redeliveries | poison_candidates
/// ```
/// Invariant: a record passes these stages in order and holds no position in a queue while it waits in an earlier one,
/// so two records never wait for each other.
impl<R> Window<R> {
    /// Admits a record that has no earlier duplicate. It then waits for its due time, for `wait` after a failure, or
    /// for its delivery.
    fn admit(&mut self, mut offset: Offset, mut wait: Duration, clock: &Clock) {
        // The next duplicate takes the place of an expired record, and may have expired too.
        let entry = loop {
            let Some(entry) = self.entries.get_mut(&offset) else { return };
            // A cancelled timer must not become a dead letter, so its check comes before its expiry.
            if entry.needs_check || !entry.times.is_expired(clock.shared_ms) {
                break entry;
            }
            let Some(duplicate) = self.expire(offset, clock) else { return };
            offset = duplicate;
            wait = Duration::ZERO;
        };

        if let Some(due_ms) = entry.times.due_ms
            && due_ms > clock.shared_ms
        {
            entry.phase = Phase::Delayed;
            self.delayed.insert((due_ms, offset));
            return;
        }

        // A range that spans this record later must not count it as waiting, or a rescan would deliver it again.
        if let Some(due_ms) = entry.times.waits_until() {
            self.released_before_ms = self.released_before_ms.max(due_ms + 1);
        }

        if wait.is_zero() {
            entry.phase = Phase::Queued;
        } else {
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

    /// Adds a queued entry to its delivery queue, unless an earlier record with its key blocks it.
    fn queue(&mut self, offset: Offset) {
        let Some(entry) = self.entries.get(&offset).filter(|entry| entry.phase == Phase::Queued) else { return };
        if !entry.key.is_none_or(|key| self.key_queues.is_first(key, offset)) {
            return;
        }

        let needs_commit = entry.deliveries.total > 0 || entry.since > Version::default();
        if entry.needs_check {
            self.unchecked.insert(offset);
        } else if entry.suspicion == Suspicion::Candidate {
            self.poison_candidates.insert(offset);
        } else if needs_commit && entry.suspicion == Suspicion::None {
            self.redeliveries.insert((entry.since, offset));
        } else {
            self.ready.insert(offset);
        }
    }

    /// Fires the timers that are due. Returns the records whose lease expired.
    pub fn tick(&mut self, clock: &Clock) -> Vec<Offset> {
        self.postponed.runs.advance(self.stop, clock.now);
        self.wake_unavailable(clock.now);
        self.recovery.awaited_letters.retain(|_, until| clock.now < *until);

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

    /// Leases the next deliverable record. `slot` is how the caller holds the solo slot; see [`Self::slot_use`].
    pub fn deliver(&mut self, clock: &Clock, slot: Option<SlotUse>) -> Option<DeliveryId> {
        self.deliver_unless(clock, slot, |_| false)
    }

    /// Like [`Self::deliver`], but under key order it leases nothing while the next record's key `is_held` elsewhere.
    pub fn deliver_unless(
        &mut self,
        clock: &Clock,
        slot: Option<SlotUse>,
        is_held: impl Fn(u64) -> bool,
    ) -> Option<DeliveryId> {
        loop {
            let solo = self.next_solo(clock, slot).filter(|offset| !self.key_of(*offset).is_some_and(&is_held));
            let offset = solo.or_else(|| self.next_regular(slot, &is_held))?;
            if self.is_expired(offset, clock) {
                self.discard_expired(offset, clock);
                continue;
            }

            // A solo delivery was counted when it was announced.
            if solo.is_none() {
                self.entries.get_mut(&offset)?.count(self.is_canary, clock);
            }
            return self.start_lease(offset, solo.is_some(), clock);
        }
    }

    /// Whether key order is on, and a record with this key is leased.
    pub fn is_key_leased(&self, key: u64) -> bool {
        let mut entries = self.key_queues.offsets(key).into_iter().filter_map(|offset| self.entries.get(&offset));
        entries.any(|entry| matches!(entry.phase, Phase::Leased { .. }))
    }

    fn key_of(&self, offset: Offset) -> Option<u64> {
        self.entries.get(&offset).filter(|_| self.policy.by_key)?.key
    }

    /// Leases a record that is in no queue, and whose delivery is counted.
    fn start_lease(&mut self, offset: Offset, solo: bool, clock: &Clock) -> Option<DeliveryId> {
        let until = clock.now + self.policy.lease;
        let entry = self.entries.get_mut(&offset)?;
        entry.phase = Phase::Leased { until };
        entry.renewed = false;
        // Each delivery of a timer has a check of its own.
        entry.needs_check = self.checks_timers && entry.times.waits_until().is_some();
        let delivery = entry.deliveries.total;
        let attempt = entry.attempts();

        if entry.suspicion == Suspicion::Suspect {
            self.recovery.leased_suspects.insert(offset);
        }
        self.timers.insert((until, offset));
        self.last_delivered_end = self.last_delivered_end.max(offset.advance(1));
        self.recent_deliveries += 1;
        Some(DeliveryId { offset, delivery, attempt, solo, is_duplicate: false })
    }

    fn is_expired(&self, offset: Offset, clock: &Clock) -> bool {
        self.entries.get(&offset).is_some_and(|entry| entry.times.is_expired(clock.shared_ms))
    }

    /// Expires a record and admits its next duplicate.
    fn discard_expired(&mut self, offset: Offset, clock: &Clock) {
        if let Some(copy) = self.expire(offset, clock) {
            self.admit(copy, Duration::ZERO, clock);
        }
    }

    /// Advances the solo delivery, and returns its record once the record may be leased.
    ///
    /// A crash during the delivery must count against the record, and a crashed member commits nothing. So the first
    /// call only counts and *announces* the delivery. A later call returns the record, once the announcement is
    /// committed.
    fn next_solo(&mut self, clock: &Clock, slot: Option<SlotUse>) -> Option<Offset> {
        if let Some(offset) = self.solo_offset {
            let phase = self.entries.get(&offset).filter(|entry| !entry.needs_check)?.phase;
            return matches!(phase, Phase::Announced { at } if at <= self.durable).then_some(offset);
        }

        if slot != Some(SlotUse::Exclusive) {
            return None;
        }
        let offset = loop {
            if !self.recovery.awaited_letters.is_empty() {
                return None;
            }

            let offset = self.poison_candidates.pop_first()?;
            if self.entries.get(&offset)?.phase == Phase::PendingDlq {
                self.pending_dlq.push(offset);
                self.recovery.await_letter(offset, clock.now);
            } else if self.is_expired(offset, clock) {
                self.discard_expired(offset, clock)
            } else {
                break offset;
            }
        };

        let at = self.change();
        let entry = self.entries.get_mut(&offset)?;
        entry.count(self.is_canary, clock);
        entry.phase = Phase::Announced { at };
        self.solo_offset = Some(offset);
        None
    }

    fn next_regular(&mut self, slot: Option<SlotUse>, is_held: impl Fn(u64) -> bool) -> Option<Offset> {
        if slot.is_some() {
            self.announce_batch();
        }

        let (offset, source) = self.peek_regular(slot)?;
        if self.key_of(offset).is_some_and(is_held) {
            return None;
        }

        if source == Source::Ready {
            self.ready.pop_first();
            self.streak.delivered_new(!self.redeliveries.is_empty());
        } else {
            self.redeliveries.pop_first();
            // A record that was taken back is delivered for the first time. Rescans take turns with new records. The
            // index has no turns, so its records count towards the streak, which gives new records their share.
            if self.uses_index || self.entries.get(&offset).is_some_and(|entry| entry.deliveries.total > 0) {
                self.streak.redelivered();
            }
        }
        Some(offset)
    }

    /// Whether a record that was never delivered goes before the next redelivery, so that one should be read.
    pub fn prefers_new(&self) -> bool {
        self.prefers_first_deliveries || self.streak.prefers_new()
    }

    /// The record that a delivery gets now unless it is solo, and the queue that holds the record.
    fn peek_regular(&self, slot: Option<SlotUse>) -> Option<(Offset, Source)> {
        let redelivery = self.peek_redelivery();
        let tries_ready = redelivery.is_none() || self.prefers_new();
        if tries_ready && let Some(offset) = self.peek_ready(slot) {
            return Some((offset, Source::Ready));
        }
        redelivery.map(|offset| (offset, Source::Redeliveries))
    }

    /// The first of `redeliveries`, if it may be delivered now.
    fn peek_redelivery(&self) -> Option<Offset> {
        let &(needed_version, offset) = self.redeliveries.first()?;
        if needed_version > self.durable || self.redeliveries_held.is_some() {
            return None;
        }

        // A new owner starts with the inherited `delivered_up_to`, which may be below a record that failed earlier.
        (offset < self.delivered_up_to).then_some(offset)
    }

    /// The first of `ready`, if it may be delivered now.
    fn peek_ready(&self, slot: Option<SlotUse>) -> Option<Offset> {
        if self.has_candidate_due() || self.is_suspect_held(slot) || self.recovery.letter_outcome > self.durable {
            return None;
        }
        // Records that were read again come first, even while they wait for their commit. The index returns records
        // all the time, so new records could wait for ever. There only delayed records wait; see `Self::follows_due`.
        if self.reread_version > self.durable {
            return None;
        }

        let offset = *self.ready.first()?;
        (offset < self.delivered_up_to).then_some(offset)
    }

    /// The record that [`Self::deliver`] would lease now, unless that is a solo delivery.
    pub fn upcoming(&self, clock: &Clock) -> Option<Upcoming> {
        let solo = self.solo_offset.and_then(|offset| self.entries.get(&offset));
        if solo.is_some_and(|entry| matches!(entry.phase, Phase::Announced { at } if at <= self.durable)) {
            return None;
        }

        let (offset, source) = self.peek_regular(self.slot_use())?;
        let entry = self.entries.get(&offset)?;
        let is_first = source == Source::Ready && entry.deliveries.total == 0;
        let expires_at = entry.times.expires_ms.map(|expires_ms| clock.at_shared_ms(expires_ms));
        Some(Upcoming { offset, is_first, expires_in: expires_at.map(|at| at - clock.now) })
    }

    /// Sets whether a record that was never delivered goes before one that has failed. Usually it does not.
    pub fn prefer_first_deliveries(&mut self, prefers: bool) {
        self.prefers_first_deliveries = prefers;
    }

    pub fn has_redeliveries(&self) -> bool {
        !self.redeliveries.is_empty()
    }

    /// Holds back the redeliveries until a call with `None`. The window asks to be woken at `check_at`.
    pub fn hold_redeliveries(&mut self, check_at: Option<Instant>) {
        self.redeliveries_held = check_at;
    }

    /// The number of records that are leased, or that wait for nothing but a backoff, a check, a commit or their turn.
    pub fn deliverable(&self) -> usize {
        let queued = self.unchecked.len() + self.ready.len() + self.redeliveries.len() + self.poison_candidates.len();
        queued + self.timers.len()
    }

    /// Under key order, keeps the later records with a leased record's key waiting even after it is done. Returns the
    /// key for [`Self::release_key`].
    ///
    /// A duplicate that a fault policy injects has no entry here. The reservation keeps the key's next record from
    /// overtaking that duplicate.
    pub fn reserve_key(&mut self, offset: Offset) -> Option<u64> {
        let key = self.entries.get(&offset)?.key?;
        let is_reserved = self.key_queues.reserve(key, offset);
        is_reserved.then_some(key)
    }

    /// Lets the next record with a leased record's key be delivered, although this one is not done.
    pub fn pass_key(&mut self, delivery_id: DeliveryId) {
        if self.is_leased(delivery_id.offset, delivery_id.delivery) {
            let key = self.entries.get_mut(&delivery_id.offset).and_then(|entry| entry.key.take());
            self.release_key(key, delivery_id.offset);
        }
    }

    pub fn release_key(&mut self, key: Option<u64>, offset: Offset) {
        if let Some(next) = key.and_then(|key| self.key_queues.remove(key, offset)) {
            self.queue(next);
        }
    }

    /// Raises [`Policy::records_max`] to at least `records`, the size of the application's batches.
    pub fn widen(&mut self, records: usize) {
        self.policy.records_max = self.policy.records_max.max(records);
        self.recovery.application_batch = self.recovery.application_batch.max(records);
    }

    /// Turns on [`Policy::by_key`], also for records already in the window. `key_of` hashes a record's key.
    pub fn enable_key_order(&mut self, key_of: impl Fn(&R) -> Option<u64>) {
        if std::mem::replace(&mut self.policy.by_key, true) {
            return;
        }

        for (&offset, entry) in &mut self.entries {
            entry.key = key_of(&entry.record);
            let Some(key) = entry.key else { continue };
            // Duplicates and delayed records join their key's queue when they are admitted.
            if matches!(entry.phase, Phase::Duplicate | Phase::Delayed) {
                continue;
            }
            let is_first_of_key = self.key_queues.push(key, offset);
            if !is_first_of_key && entry.phase == Phase::Queued {
                self.unchecked.remove(&offset);
                self.ready.remove(&offset);
                self.redeliveries.remove(&(entry.since, offset));
                self.poison_candidates.remove(&offset);
            }
        }
    }

    /// Whether records in the window wait for a commit or a solo delivery, so that reading more would not help.
    pub fn is_blocked(&self) -> bool {
        self.has_candidate_due() || !self.ready.is_empty()
    }

    /// Whether [`Self::take_pending_dlq`] would return records.
    pub fn has_pending_dlq(&self) -> bool {
        !self.pending_dlq.is_empty()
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
        let probe = self.unavailable.wake_at(clock.now);
        let letter = self.recovery.awaited_letters.values().min().copied();
        [self.timers.first().map(|&(at, _)| at), due, held, pass, probe, letter].into_iter().flatten().min()
    }

    /// The end of the longest lease that the application has extended.
    pub fn renewed_until(&self) -> Option<Instant> {
        let renewed = self.entries.values().filter(|entry| entry.renewed);
        renewed.filter_map(|entry| if let Phase::Leased { until } = entry.phase { Some(until) } else { None }).max()
    }

    /// The number of records that are leased, or whose dead letter this member will store.
    pub fn unsettled(&self) -> usize {
        let is_unsettled = |(offset, entry): &(&Offset, &Entry<R>)| match entry.phase {
            Phase::Leased { .. } => true,
            // A partition that is being released starts no solo turn.
            Phase::PendingDlq => !self.poison_candidates.contains(offset),
            _ => false,
        };
        self.entries.iter().filter(is_unsettled).count() - self.withheld.len()
    }
}

/// Access to the stored records.
impl<R> Window<R> {
    /// Modifies a stored record in place.
    pub fn replace(&mut self, offset: Offset, change: impl FnOnce(&mut R)) {
        if let Some(entry) = self.entries.get_mut(&offset) {
            change(&mut entry.record);
        }
    }

    /// Modifies all stored records in place.
    pub fn replace_all(&mut self, change: impl Fn(&mut R)) {
        self.entries.values_mut().for_each(|entry| change(&mut entry.record));
    }

    /// The offsets of the stored records, in ascending order.
    pub fn offsets(&self) -> impl Iterator<Item = Offset> {
        self.entries.keys().copied()
    }

    /// Returns a stored record.
    pub fn record(&self, offset: Offset) -> Option<&R> {
        self.entries.get(&offset).map(|entry| &entry.record)
    }
}
