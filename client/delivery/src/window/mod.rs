//! The delivery state of one partition in a group member: which records are leased to the application, which wait for
//! redelivery, which are done, and what must be committed before the next delivery. Pure: the caller supplies time and
//! randomness, and the record type is generic.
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
//! crash, the next owner treats the records below the bound that are not done as poison candidates. It delivers them in
//! isolation: one at a time, and each only after its delivery is committed. A crash is thus counted against the record
//! that caused it and no other. A record that is due far in the future cannot have been delivered and is no candidate.
//!
//! Records may have an identity. Of the records with the same identity, the first is delivered and the others wait.
//! They are dropped if it is acknowledged; the next one is delivered if it is given up. The most recently acknowledged
//! identities are remembered and committed, and later records with those identities are dropped.
//!
//! Delayed records that would fill the window are spilled to delayed ranges and read again; see `reading`. So are
//! records that were nacked with a long delay; see `postponed`.
//!
//! Invariants:
//! - every record below `done_up_to` is done or spilled, and every record from there to `next_offset` is done, is
//!   spilled or has an entry;
//! - a first delivery happens only below the committed `delivered_up_to`, and a redelivery only after the last failure
//!   is committed;
//! - a poison candidate is delivered only in isolation, and one isolated delivery is in progress at a time;
//! - at most one record per identity is leased, and none while the identity is remembered as acknowledged;
//! - a canary's deliveries are not committed, and make no dead letter;
//! - no record is delivered before it is due or after it has expired, by the brokers' clock;
//! - the entries, their bytes and the encoded state stay within the policy and [`STATE_BYTES_MAX`].

mod commit;
mod delivery;
mod entry;
mod inspection;
mod keyed_queues;
mod postponed;
mod reading;
mod runs;
mod seen;
mod settlement;
#[cfg(test)]
mod tests;
mod turns;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::{Offset, backoff::Backoff};
use tokio::time::Instant;

pub use self::{
    commit::{Snapshot, Version},
    delivery::Upcoming,
    inspection::{inspect_commit, inspect_done},
    postponed::DELAY_MIN as POSTPONEMENT_MIN,
    reading::Truncated,
    settlement::{DlqEntry, FailureOutcome, LEASE_EXPIRED, Stale},
};
use self::{
    entry::{Deliveries, Entry, Phase},
    keyed_queues::KeyedQueues,
    postponed::Postponed,
    seen::Seen,
    turns::Turns,
};
use crate::{
    delayed_ranges::DelayedRanges,
    ranges::Ranges,
    state::{DeliveryHistory, STATE_BYTES_MAX, State, WAIT_MAX},
    times::Times,
};

/// Bounds on how many records `delivered_up_to` runs ahead of the deliveries. The distance adapts to the rate.
const LOOKAHEAD_MIN: u64 = 64;
const LOOKAHEAD_MAX: u64 = 4096;
/// The largest clock skew assumed in a maintained cluster. No earlier owner can have delivered a record that is due
/// further in the future than this.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;
/// The shortest lease.
pub const LEASE_MIN: Duration = Duration::from_millis(10);
/// Later than any timeout.
const FAR: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// What happens to records that expire before they are acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expired {
    /// They are dropped and counted.
    #[default]
    Drop,
    /// They become dead letters.
    DeadLetter,
}

/// Bounds of the delay before a redelivery.
#[derive(Clone, Copy, Debug)]
pub struct BackoffPolicy {
    pub base: Duration,
    pub cap: Duration,
}

impl BackoffPolicy {
    /// A random delay in the upper half of a ceiling that doubles with each delivery.
    pub fn delay(self, deliveries: u32, random: u64) -> Duration {
        let half = Backoff::new(self.base, self.cap).after(deliveries.saturating_sub(1)).delay() / 2;
        half + half.mul_f64(random as f64 / u64::MAX as f64)
    }
}

/// The rules for delivery and redelivery.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    pub lease: Duration,
    pub backoff: BackoffPolicy,
    pub deliveries_max: u32,
    /// The limit on records that have been read and are not done.
    pub records_max: usize,
    pub bytes_max: usize,
    /// A record waits until the previous record with its key is done.
    pub by_key: bool,
    /// How many identities of acknowledged records are remembered.
    pub ids_max: usize,
    pub expired: Expired,
}

/// The current time and a random number.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    pub now: Instant,
    /// The time by this machine's clock.
    pub unix_ms: i64,
    /// The time by the brokers' clock, which decides when records are due and expire.
    pub shared_ms: i64,
    pub random: u64,
}

impl Clock {
    /// Converts a time on the brokers' clock to a local instant.
    pub fn at_shared_ms(&self, shared_ms: i64) -> Instant {
        let left = u64::try_from(shared_ms.saturating_sub(self.shared_ms)).unwrap_or(0);
        self.now.checked_add(Duration::from_millis(left)).unwrap_or(self.now + FAR)
    }
}

/// A record to insert into the window.
#[derive(Debug)]
pub struct NewRecord<R> {
    pub offset: Offset,
    pub timestamp_ms: i64,
    pub bytes: usize,
    /// A hash of the record's key.
    pub key: Option<u64>,
    /// The record's identity. Records with equal identities are duplicates.
    pub id: Option<u64>,
    pub times: Times,
    pub record: R,
}

/// Counts of records that were dropped instead of delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropCounts {
    /// Records already acknowledged under another offset.
    pub duplicates: u64,
    pub expired: u64,
}

/// Identifies one delivery of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryId {
    pub offset: Offset,
    /// The delivery's number, from 1.
    pub delivery: u32,
    /// Its number among the deliveries that count towards the limit.
    pub attempt: u32,
    pub isolated: bool,
    /// An injected copy of that delivery, which the window does not track.
    pub is_duplicate: bool,
}

#[derive(Debug)]
pub struct Window<R> {
    policy: Policy,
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
    /// Records queued for their first delivery. They wait only for `delivered_up_to`.
    ready: BTreeSet<Offset>,
    /// Records queued for redelivery or taken back by a rescan, by the version that must be committed first.
    redeliveries: BTreeSet<(Version, Offset)>,
    /// Records queued for an isolated delivery.
    poison_candidates: BTreeSet<Offset>,
    isolated_offset: Option<Offset>,
    /// `ready` is served before `redeliveries`.
    prefers_first_deliveries: bool,
    /// Set while `redeliveries` is not served: when to ask again.
    redeliveries_held: Option<Instant>,
    /// When leases and redelivery delays end.
    timers: BTreeSet<(Instant, Offset)>,
    /// Records that are not due yet, by due time in milliseconds since the Unix epoch.
    delayed: BTreeSet<(i64, Offset)>,
    /// Where the spilled records wait.
    ranges: DelayedRanges,
    turns: Turns,
    postponed: Postponed,
    /// The last rescan takes back the records that are due by this time.
    cutoff_ms: i64,
    /// The version whose commit includes the last record that a rescan took back.
    taken_back: Version,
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
    /// The inherited `delivered_up_to`. Records below it are poison candidates.
    candidates_end: Offset,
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

impl<R> Window<R> {
    /// Resumes from a commit.
    pub fn new(policy: Policy, offset: Offset, state: State, record_time_ms: i64) -> Self {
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
            isolated_offset: None,
            prefers_first_deliveries: false,
            redeliveries_held: None,
            timers: BTreeSet::new(),
            delayed: BTreeSet::new(),
            ranges: DelayedRanges::new(delayed),
            turns: Turns::default(),
            postponed: Postponed::new(runs, &mut history),
            cutoff_ms: i64::MIN,
            taken_back: Version::default(),
            released_before_ms: 0,
            key_queues: KeyedQueues::default(),
            id_queues: KeyedQueues::default(),
            seen: Seen::new(policy.ids_max, &seen),
            drop_counts: DropCounts::default(),
            pending_dlq: Vec::new(),
            is_canary: false,
            withheld: Vec::new(),
            inherited: history,
            candidates_end: inherited_up_to,
            last_delivered_end: done_up_to,
            recent_deliveries: 0,
            lookahead: LOOKAHEAD_MIN,
            newest_ms: record_time_ms,
            version: Version::default(),
            durable: Version::default(),
            delivered_up_to: inherited_up_to,
        }
    }

    /// Treats no record as a poison candidate, for a member that no record can crash. Call it before any insert.
    pub fn skip_isolation(&mut self) {
        self.candidates_end = Offset::ZERO;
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

    /// Whether another record may be inserted. Always true for an empty window, which could not free any space.
    pub fn has_capacity(&self) -> bool {
        self.is_within(1)
    }

    /// Whether to read on for a probe. Records behind a failing one with their key may fill the window, so it may grow
    /// to twice its limits to find another.
    pub fn may_read_for_probe(&self) -> bool {
        !self.is_blocked() && self.is_within(2)
    }

    /// Whether the window is below this multiple of its limits.
    fn is_within(&self, factor: usize) -> bool {
        if self.entries.is_empty() {
            return true;
        }
        self.entries.len() < self.policy.records_max.saturating_mul(factor)
            && self.bytes < self.policy.bytes_max.saturating_mul(factor)
            && self.state_bytes(self.entries.len()) <= STATE_BYTES_MAX
    }

    /// Upper bound on the size of the state with that many entries, after one more record is read.
    fn state_bytes(&self, entries: usize) -> usize {
        let (histories, span) = (entries + self.inherited.len() + 1, self.span() + LOOKAHEAD_MAX + 1);
        State::bytes_max(self.done.count() + 1, histories, span, self.policy.ids_max)
            + State::delayed_bytes_max(self.ranges.as_slice().len() + 1, span)
            + State::runs_bytes(self.postponed.run_count() + 1, span)
    }

    /// The number of offsets that the committed state spans.
    fn span(&self) -> u64 {
        self.next_offset
            .max(self.candidates_end)
            .max(self.delivered_up_to)
            .distance_from(self.first_unfinished(self.done_up_to))
    }

    /// The offset to commit: every record below it is done.
    fn first_unfinished(&self, done_up_to: Offset) -> Offset {
        self.ranges.as_slice().first().map_or(done_up_to, |range| range.start.min(done_up_to))
    }

    /// Inserts the next record. Returns false if it is already done, is a duplicate, was inserted before, or is
    /// spilled. Offsets that were skipped count as done, because they hold no record.
    pub fn insert(&mut self, new_record: NewRecord<R>, clock: &Clock) -> bool {
        let offset = new_record.offset;
        if let Some(position) = self.postponed.runs.position() {
            return self.reread(position, new_record);
        }
        if self.is_rescanning() {
            return self.take_back(&new_record) && self.add_entry(new_record, None, true, clock);
        }
        if offset < self.next_offset {
            return false;
        }
        self.skip_new_to(offset);
        self.next_offset = offset.advance(1);
        let of_run = self.postponed.inherit(offset, clock.now);
        let history = self.inherited.remove(&offset).or(of_run);
        if self.is_done(offset) {
            return false;
        }
        if self.spill(&new_record, history.is_some(), clock) {
            self.finish_range(offset, offset.advance(1));
            return false;
        }
        if of_run.is_some() {
            self.note_taken_back(offset);
        }
        self.add_entry(new_record, history, of_run.is_some(), clock)
    }

    /// Adds the entry of a record that is not done. Returns false if it is a duplicate of an acknowledged record.
    fn add_entry(
        &mut self,
        new_record: NewRecord<R>,
        history: Option<DeliveryHistory>,
        was_spilled: bool,
        clock: &Clock,
    ) -> bool {
        let NewRecord { offset, timestamp_ms, bytes, key, id, times, record } = new_record;
        let id = id.filter(|_| self.policy.ids_max > 0);
        if id.is_some_and(|id| self.seen.contains(id)) {
            self.drop_counts.duplicates += 1;
            self.newest_ms = self.newest_ms.max(timestamp_ms);
            self.finish_range(offset, offset.advance(1));
            return false;
        }
        let DeliveryHistory { deliveries, in_flight, first_ms, wait } = history.unwrap_or(DeliveryHistory::NONE);
        let may_be_due = !times.is_early(clock.shared_ms.saturating_add(CLOCK_SKEW_MAX_MS));
        let key = key.filter(|_| self.policy.by_key);
        let exhausted = deliveries >= self.policy.deliveries_max;
        let entry = Entry {
            record,
            timestamp_ms,
            bytes,
            key,
            id,
            times,
            deliveries: Deliveries { total: deliveries, ..Deliveries::default() },
            exhausted,
            first_ms,
            failure: exhausted.then(|| (DeliveryHistory::exhausted_reason(in_flight).into(), 0)),
            since: if was_spilled { self.taken_back } else { Version::default() },
            renewed: false,
            poison_candidate: !was_spilled && offset < self.candidates_end && may_be_due,
            phase: if exhausted { Phase::PendingDlq } else { Phase::Duplicate },
        };
        self.bytes += bytes;
        self.entries.insert(offset, entry);
        let first_copy = id.is_none_or(|id| self.id_queues.push(id, offset));
        if exhausted {
            self.pending_dlq.push(offset);
            // Later records with its key wait until its dead letter is stored.
            if let Some(key) = key {
                self.key_queues.push(key, offset);
            }
        } else if first_copy {
            self.admit(offset, wait, clock);
        }
        true
    }

    /// Marks the unread offsets below `offset` as done.
    fn skip_new_to(&mut self, offset: Offset) {
        if offset <= self.next_offset {
            return;
        }
        self.inherited = self.inherited.split_off(&offset);
        self.postponed.skip_inherited_to(offset);
        self.finish_range(self.next_offset, offset);
        self.next_offset = offset;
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
