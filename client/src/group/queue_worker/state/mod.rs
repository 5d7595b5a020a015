//! The leases of a queue's worker. Pure. A leased record is *buffered* until the application takes it, and then *held*
//! until the application settles it. The settlement is *pending* until the leader confirms it. To *release* a record is
//! to give it back untried.
//!
//! A record is *unstarted* while it is buffered, or held for a handler that has not begun, as in a batch that fills. A
//! trim must keep such a record from starting, and so must an erasure and the cancel of a timer.
//!
//! A leader sets `is_isolated` on a suspect. Such a solo record is handled alone, so that another crash can be blamed
//! on it.
//!
//! Invariant: while the application holds a solo record, it holds no other.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use busbar_delivery::shares::SuspectTurns;
use bytes::Bytes;
use tokio::time::Instant;

use super::{demand::Demand, timer::Timer};
use crate::{
    group::priority::RankOrder,
    queue::{
        LeasedRecord, Receipt, Settle, Settled,
        exchange::{PartitionKey, Removals},
    },
};

/// A record that was leased ahead is released if the application has not taken it by then.
const AHEAD_TIMEOUT: Duration = Duration::from_millis(500);
/// The least time that an extension gets for its response. Otherwise a slow commit would cancel every handler of a
/// queue with a very short lease.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(2);
/// An acknowledgement is urgent if less of its lease is left, because the job runs again if the lease ends first.
const URGENT_LEASE_LEFT: Duration = Duration::from_secs(1);
/// Bounds on how many records are leased to choose a probe from.
const PROBE_CHOICE_MIN: usize = 32;
const PROBE_CHOICE_MAX: usize = 1_000;

fn ahead_timeout(leased: &LeasedRecord) -> Duration {
    AHEAD_TIMEOUT.min(leased.lease / 4)
}

#[derive(Debug)]
struct Buffered {
    leased: LeasedRecord,
    timer: Option<Timer>,
    rank: usize,
    arrived_at: Instant,
    lease_start: Instant,
    release_at: Instant,
}

#[derive(Debug)]
struct Held {
    receipt: Receipt,
    timer: Option<Timer>,
    is_solo: bool,
    arrived_at: Instant,
    erasure_count: u64,
    /// The record is below its partition's log start, or was leased before an erasure.
    is_removed: bool,
    /// The end of the lease, and the end that the application has asked for.
    until: Instant,
    wanted: Instant,
    /// An extension is not sent before this, because most records are settled by then. `None` while one is in flight,
    /// or after the lease has ended.
    renew_at: Option<Instant>,
    /// When the response to the extension in flight is overdue.
    response_due: Option<Instant>,
    is_lost: bool,
    is_skipped: bool,
}

/// A settlement that is not confirmed.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    /// How many settlements came before it.
    number: u64,
    pub(super) receipt: Receipt,
    pub(super) settle: Settle,
    pub(super) since: Instant,
    /// Unset only for an acknowledgement whose lease is far from its end.
    pub(super) is_urgent: bool,
}

/// An extension of the lease of a held record.
pub(super) struct Renewal {
    pub(super) id: u64,
    pub(super) receipt: Receipt,
    pub(super) until: Instant,
}

/// The keys of unstarted timers, by partition and offset.
pub(super) type TimerKeys = BTreeMap<PartitionKey, BTreeMap<u64, Bytes>>;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) demand: Demand,
    pub(super) order: RankOrder,
    /// Only with priorities: the ranks whose leaders may have records, and so hold up the ranks behind them.
    pub(super) unchecked: BTreeSet<usize>,
    buffered: VecDeque<Buffered>,
    /// Only with priorities: a buffered record may be kept for an application that waited when it arrived.
    has_asked_for: bool,
    held: BTreeMap<u64, Held>,
    /// The held records whose extension is still to be sent.
    extended: BTreeSet<u64>,
    /// When the driver looks for due extensions at the latest.
    next_renewal: Option<Instant>,
    /// The held records that are unstarted.
    unstarted: BTreeSet<u64>,
    /// Whether a timer has ever arrived. Other workers don't search their records for timers.
    has_had_timers: bool,
    /// Whether a solo record is buffered or held.
    is_in_solo_mode: bool,
    /// A leader does not see what the worker holds from other leaders, so the worker limits the suspects' time too.
    turns: SuspectTurns,
    /// When the application took the solo record that it holds.
    solo_at: Option<Instant>,
    /// The settlements that have not been sent yet.
    pub(super) unsent: Vec<Pending>,
    /// All of those may wait for long, so the driver must be woken for an urgent one.
    pub(super) may_all_wait: bool,
    /// How many settlements are confirmed, with all before them.
    confirmed: u64,
    /// Whether each later settlement is confirmed.
    confirmations: VecDeque<bool>,
    /// The id of the record that the application took last.
    last_id: u64,
    /// The acknowledgements that did not take effect, how many of them a commit has reported, and the last cause.
    pub(super) failures: u64,
    pub(super) reported: u64,
    pub(super) last_failure: String,
    /// The calls in flight that may lease.
    pub(super) calls: usize,
    /// The probes since the breaker opened.
    probes: usize,
    /// The most buffered records with an earlier failure that the choice of a probe has met.
    failed_ahead: usize,
    /// Whether the last settlement of the application leaves a record to be delivered again.
    pub(super) awaits_redelivery: bool,
}

impl State {
    pub(super) fn new(order: RankOrder) -> Self {
        Self { order, ..Self::default() }
    }

    /// How many records of a rank to ask for.
    pub(super) fn wanted(&self, rank: usize, now: Instant) -> usize {
        if self.is_in_solo_mode {
            return 0;
        }

        // A rank that gets only its share uses up its records more slowly.
        let percent = self.order.percent_of(rank);
        (self.demand.wanted(self.buffered_of(rank) * 100 / percent, now) * percent).div_ceil(100)
    }

    pub(super) fn buffered_of(&self, rank: usize) -> usize {
        if self.order.has_priorities() {
            self.buffered.iter().filter(|buffered| buffered.rank == rank).count()
        } else {
            self.buffered.len()
        }
    }

    /// Buffers newly leased records. Returns whether a solo record was given back, because other records have their
    /// turn.
    ///
    /// The caller then waits before it asks that leader again, which would offer the same record at once.
    pub(super) fn arrive(
        &mut self,
        records: Vec<LeasedRecord>,
        timer_of: impl Fn(&LeasedRecord) -> Option<Timer>,
        rank: usize,
        now: Instant,
    ) -> bool {
        let mut has_declined = false;
        let mut is_asked_for = self.demand.is_waiting;
        if self.order.has_priorities() {
            self.has_asked_for |= is_asked_for;
            self.unchecked.insert(rank);
        }
        self.demand.arrived(records.len());

        for leased in records {
            if self.is_in_solo_mode {
                self.release(leased.receipt, now);
                continue;
            }
            let timer = timer_of(&leased);
            self.has_had_timers |= timer.is_some();
            if leased.is_isolated {
                self.arrive_solo(leased, timer, rank, now);
                // The worker is in solo mode now, unless it gave the record back.
                has_declined = !self.is_in_solo_mode;
                continue;
            }

            // A waiting application has asked only for the first record. The others are leased ahead.
            let timeout = if is_asked_for { leased.lease / 2 } else { ahead_timeout(&leased) };
            is_asked_for = false;
            let release_at = now + timeout;
            self.buffered.push_back(Buffered { leased, timer, rank, arrived_at: now, lease_start: now, release_at });
        }
        has_declined
    }

    /// Buffers a solo record, or gives it back.
    ///
    /// The record must wait until the application holds nothing, and no other record starts meanwhile. Many suspects
    /// would thus starve the other records. So a busy worker keeps the record only until the end of the suspects' turn.
    fn arrive_solo(&mut self, leased: LeasedRecord, timer: Option<Timer>, rank: usize, now: Instant) {
        let half_lease = now + leased.lease / 2;
        let release_at = if self.holds_nothing() {
            half_lease
        } else if let Some(turn_end) = self.turns.request(now) {
            turn_end
        } else {
            // The other records have their turn.
            return self.release(leased.receipt, now);
        };

        self.release_buffered(|_| true, now);
        self.is_in_solo_mode = true;

        // A lease that expired during the wait would count as a crash. So if the wait may take more than half of the
        // lease, the lease is extended as if it started at the end of the wait.
        let mut lease_start = now;
        if release_at > half_lease {
            let by = Some(release_at - now + leased.lease);
            self.send(leased.receipt.clone(), Settle::Extend { by }, now);
            lease_start = release_at;
        }
        self.buffered.push_back(Buffered { leased, timer, rank, arrived_at: now, lease_start, release_at });
    }

    /// How many records to lease for a circuit breaker's probe. A leader leases failed records first, which may be
    /// poison, so the worker asks for enough to get past them.
    pub(super) fn probe_choice(&self) -> usize {
        (PROBE_CHOICE_MIN + 2 * self.failed_ahead).min(PROBE_CHOICE_MAX)
    }

    /// Moves a record that has never failed to the front of the buffer. If all records have failed, they take turns.
    pub(super) fn choose_probe(&mut self) {
        // So do the ranks, or an urgent poison record would fail every probe.
        self.order.rotate(self.probes);
        let has_failed = |buffered: &Buffered| buffered.leased.last_failure.is_some();
        self.failed_ahead = self.failed_ahead.max(self.buffered.iter().filter(|it| has_failed(it)).count());
        let untried = self.buffered.iter().position(|it| !has_failed(it));
        self.buffered.rotate_left(untried.unwrap_or(self.probes % self.buffered.len().max(1)));
    }

    pub(super) fn note_delivery(&mut self, is_probe: bool) {
        if is_probe {
            self.probes += 1;
        } else {
            self.probes = 0;
            self.failed_ahead = 0;
        }
    }

    /// Hands the next record to the application, with the id under which it is held.
    pub(super) fn take(&mut self, now: Instant) -> Option<(u64, LeasedRecord)> {
        self.demand.asked(now);
        let mut deliverable = None;
        while self.bring_next_to_front() {
            // A record with less than a quarter of its lease left would probably expire in the handler.
            let is_stale = |next: &mut Buffered| next.lease_start + next.leased.lease * 3 / 4 < now;
            let Some(stale) = self.buffered.pop_front_if(is_stale) else {
                // A solo record waits until the application holds no other, and a timer waits for its check.
                deliverable = self.buffered.pop_front_if(|front| {
                    let is_checked = front.timer.as_ref().is_none_or(|timer| timer.may_start(now));
                    is_checked && (!front.leased.is_isolated || self.held.is_empty())
                });
                break;
            };
            self.release_untaken(stale.leased, now);
        }

        let Some(Buffered { leased, timer, arrived_at, lease_start, .. }) = deliverable else {
            self.demand.is_waiting = true;
            return None;
        };

        if leased.is_isolated {
            self.turns.started(now);
            self.solo_at = Some(now);
        }
        self.demand.took(now);
        self.order.advance();
        if std::mem::take(&mut self.has_asked_for) {
            // The application may have taken another rank's record, so all that remain are leased ahead.
            for buffered in &mut self.buffered {
                buffered.release_at = buffered.release_at.min(now + ahead_timeout(&buffered.leased));
            }
        }

        self.last_id += 1;
        let receipt = leased.receipt.clone();
        let is_solo = leased.is_isolated;
        let until = lease_start + leased.lease;
        let renew_at = Some(lease_start + leased.lease / 3);
        let held = Held {
            receipt,
            timer,
            is_solo,
            arrived_at,
            erasure_count: leased.erasure_count,
            is_removed: false,
            until,
            wanted: until,
            renew_at,
            response_due: None,
            is_lost: false,
            is_skipped: false,
        };
        self.held.insert(self.last_id, held);
        Some((self.last_id, leased))
    }

    /// Applies the priorities to the buffer. Returns false if the application must wait for a leader.
    fn bring_next_to_front(&mut self) -> bool {
        // Nothing is leased in solo mode, so no rank would be checked.
        if !self.order.has_priorities() || self.is_in_solo_mode {
            return true;
        }

        for rank in self.order.ranks() {
            let index = self.buffered.iter().position(|buffered| buffered.rank == rank);
            if let Some(next) = index.and_then(|index| self.buffered.remove(index)) {
                self.buffered.push_front(next);
                return true;
            }
            if self.unchecked.contains(&rank) {
                break;
            }
        }
        false
    }

    /// Releases the buffered records whose time to be released `is_due`. Returns the next such time.
    pub(super) fn release_buffered(&mut self, is_due: impl Fn(Instant) -> bool, now: Instant) -> Option<Instant> {
        if self.buffered.iter().any(|buffered| is_due(buffered.release_at)) {
            self.demand.overestimated();
            self.release_where(|buffered| is_due(buffered.release_at), now);
        }
        self.buffered.iter().map(|buffered| buffered.release_at).min()
    }

    pub(super) fn set_unstarted(&mut self, id: u64, is_unstarted: bool) {
        if is_unstarted && self.held.contains_key(&id) {
            self.unstarted.insert(id);
        } else {
            self.unstarted.remove(&id);
        }
    }

    pub(super) fn has_unstarted(&self) -> bool {
        !self.buffered.is_empty() || !self.unstarted.is_empty()
    }

    /// The partitions of the unstarted records that arrived at least `age` ago.
    pub(super) fn unstarted_partitions(&self, age: Duration, now: Instant) -> BTreeSet<PartitionKey> {
        let buffered = self.buffered.iter().map(|it| (&it.leased.receipt, it.arrived_at));
        let held = self.unstarted.iter().filter_map(|id| self.held.get(id)).map(|it| (&it.receipt, it.arrived_at));
        let old = buffered.chain(held).filter(|(_, arrived_at)| *arrived_at + age <= now);
        old.map(|(receipt, _)| receipt.key()).collect()
    }

    /// Releases the buffered records that are below the log start or were leased before an erasure, and marks the held
    /// ones. Their leader leases again only those that are still stored.
    pub(super) fn drop_removed(&mut self, removals: &BTreeMap<PartitionKey, Removals>, now: Instant) {
        let may_be_gone = |receipt: &Receipt, erasure_count: u64| {
            let removed = removals.get(&receipt.key());
            removed.is_some_and(|removed| receipt.offset < removed.log_start || erasure_count < removed.erasure_count)
        };
        for held in self.held.values_mut() {
            held.is_removed |= may_be_gone(&held.receipt, held.erasure_count);
        }

        self.release_where(|buffered| may_be_gone(&buffered.leased.receipt, buffered.leased.erasure_count), now);
    }

    fn release_where(&mut self, must_go: impl Fn(&Buffered) -> bool, now: Instant) {
        for buffered in std::mem::take(&mut self.buffered) {
            if must_go(&buffered) {
                self.release_untaken(buffered.leased, now);
            } else {
                self.buffered.push_back(buffered);
            }
        }
    }

    /// Whether a held record must not start: it may have left the log, or is a timer without a valid check.
    pub(super) fn is_removed(&self, id: u64, now: Instant) -> bool {
        let Some(held) = self.held.get(&id) else { return false };
        held.is_removed || held.timer.as_ref().is_some_and(|timer| !timer.may_start(now))
    }

    pub(super) fn holds_timer(&self, id: u64) -> bool {
        self.held.get(&id).is_some_and(|held| held.timer.is_some())
    }

    /// The unstarted timers to check now, and when the next check is due.
    pub(super) fn timers_to_check(&self, now: Instant) -> (TimerKeys, Option<Instant>) {
        let mut due = TimerKeys::new();
        let mut next_at: Option<Instant> = None;
        if !self.has_had_timers {
            return (due, next_at);
        }

        let buffered = self.buffered.iter().map(|it| (&it.leased.receipt, &it.timer));
        let held = self.unstarted.iter().filter_map(|id| self.held.get(id)).map(|it| (&it.receipt, &it.timer));
        for (receipt, timer) in buffered.chain(held) {
            let Some(Timer { key, check_at: Some(check_at), .. }) = timer else { continue };
            if *check_at <= now {
                due.entry(receipt.key()).or_default().insert(receipt.offset, key.clone());
            } else if next_at.is_none_or(|earliest| *check_at < earliest) {
                next_at = Some(*check_at);
            }
        }
        (due, next_at)
    }

    /// Passes each timer of a partition to `apply`, with its offset, and releases the buffered ones that must go back.
    pub(super) fn update_timers(&mut self, partition: PartitionKey, apply: impl Fn(u64, &mut Timer), now: Instant) {
        let buffered = self.buffered.iter_mut().map(|it| (&it.leased.receipt, &mut it.timer));
        let held = self.held.values_mut().map(|it| (&it.receipt, &mut it.timer));
        for (receipt, timer) in buffered.chain(held) {
            if let Some(timer) = timer.as_mut().filter(|_| receipt.key() == partition) {
                apply(receipt.offset, timer);
            }
        }
        self.release_where(|buffered| buffered.timer.as_ref().is_some_and(Timer::must_go_back), now);
    }

    /// Releases a record that has left the buffer without reaching the application.
    fn release_untaken(&mut self, leased: LeasedRecord, now: Instant) {
        if leased.is_isolated {
            self.is_in_solo_mode = false;
        }
        self.release(leased.receipt, now);
    }

    fn release(&mut self, receipt: Receipt, now: Instant) {
        self.send(receipt, Settle::Release { after: Duration::ZERO }, now);
    }

    fn send(&mut self, receipt: Receipt, settle: Settle, now: Instant) {
        let is_urgent = true;
        self.enqueue(receipt, settle, is_urgent, now);
    }

    fn enqueue(&mut self, receipt: Receipt, settle: Settle, is_urgent: bool, now: Instant) {
        self.unsent.push(Pending { number: self.settlement_count(), receipt, settle, since: now, is_urgent });
        self.confirmations.push_back(false);
        self.may_all_wait &= !is_urgent;
    }

    pub(super) fn settlement_count(&self) -> u64 {
        self.confirmed + self.confirmations.len() as u64
    }

    /// Queues the settlement of a held record, and returns whether the settlement may take effect. After the lease has
    /// ended, only an acknowledgement or a rejection may: the leader accepts both until it leases the record again.
    pub(super) fn settle(&mut self, id: u64, settle: Settle, now: Instant) -> bool {
        let Some(held) = self.held.remove(&id) else { return false };
        self.extended.remove(&id);
        self.unstarted.remove(&id);
        if held.is_solo {
            self.is_in_solo_mode = false;
        }
        if let Some(started_at) = self.solo_at.take() {
            self.turns.finished(started_at, now);
        }

        let is_final = matches!(settle, Settle::Ack | Settle::Reject { .. });
        self.awaits_redelivery = !is_final;
        let may_apply = is_final || held.is_running(now);
        if may_apply {
            let is_urgent = !matches!(settle, Settle::Ack) || held.until < now + URGENT_LEASE_LEFT;
            self.enqueue(held.receipt, settle, is_urgent, now);
        }
        may_apply
    }

    /// Asks for a held record's lease to last `until` then. Returns whether the lease is still running.
    pub(super) fn extend(&mut self, id: u64, until: Instant, now: Instant) -> bool {
        let Some(held) = self.held.get_mut(&id).filter(|held| held.is_running(now)) else { return false };
        held.wanted = held.wanted.max(until);
        if held.wanted > held.until {
            self.extended.insert(id);
        }
        true
    }

    /// When a held record's lease must be assumed to have ended, unless the broker confirms an extension first.
    pub(super) fn confirmed_until(&self, id: u64) -> Option<Instant> {
        let held = self.held.get(&id)?;
        Some(held.response_due.map_or(held.until, |due| due.max(held.until)))
    }

    /// The extensions that are due, and when the next one is.
    pub(super) fn renewals(&mut self, now: Instant) -> (Vec<Renewal>, Option<Instant>) {
        // Forget the records whose lease lasts as long as the application wants.
        self.extended.retain(|id| self.held.get(id).is_some_and(|held| held.wanted > held.until));

        let mut due = Vec::new();
        let mut next_due_at: Option<Instant> = None;
        for &id in &self.extended {
            let Some(held) = self.held.get_mut(&id) else { continue };
            // Without a time, an extension is in flight or the lease has ended.
            let Some(renew_at) = held.renew_at else { continue };
            if renew_at <= now {
                held.renew_at = None;
                held.response_due = Some(now + RESPONSE_TIME_MIN);
                due.push(Renewal { id, receipt: held.receipt.clone(), until: held.wanted });
            } else if next_due_at.is_none_or(|earliest| renew_at < earliest) {
                next_due_at = Some(renew_at);
            }
        }
        self.next_renewal = next_due_at;
        (due, next_due_at)
    }

    /// Whether a held record's extension is due before the time that [`Self::renewals`] has returned last.
    pub(super) fn is_renewal_unplanned(&self, id: u64) -> bool {
        let renew_at = self.held.get(&id).filter(|held| held.wanted > held.until).and_then(|held| held.renew_at);
        renew_at.is_some_and(|at| self.next_renewal.is_none_or(|next| at < next))
    }

    /// Records the result of an extension; `None` if it is to be sent again.
    pub(super) fn renewed(&mut self, renewal: &Renewal, result: Option<Settled>, now: Instant) {
        let Some(held) = self.held.get_mut(&renewal.id) else { return };
        held.response_due = None;
        match result {
            Some(Settled::Applied) => {
                held.until = renewal.until;
                held.renew_at = Some(now + held.until.saturating_duration_since(now) / 3);
            }
            None if now < held.until => held.renew_at = Some(now + AHEAD_TIMEOUT),
            _ => {
                held.is_lost = true;
                // While the lease runs, only an operator can have finished the record.
                held.is_skipped = result == Some(Settled::AlreadyDone) && now < held.until;
            }
        }
    }

    pub(super) fn is_skipped(&self, id: u64) -> bool {
        self.held.get(&id).is_some_and(|held| held.is_skipped)
    }

    /// Records the result of a settlement, or why it has none.
    pub(super) fn confirm(&mut self, pending: &Pending, failure: Option<String>) {
        let index = pending.number.checked_sub(self.confirmed);
        if let Some(is_confirmed) = index.and_then(|index| self.confirmations.get_mut(index as usize)) {
            *is_confirmed = true;
        }
        while self.confirmations.pop_front_if(|is_confirmed| *is_confirmed).is_some() {
            self.confirmed += 1;
        }

        if let Some(failure) = failure.filter(|_| matches!(pending.settle, Settle::Ack | Settle::Reject { .. })) {
            self.failures += 1;
            self.last_failure = failure;
        }
    }

    /// Whether the first `count` settlements are confirmed.
    pub(super) fn is_confirmed(&self, count: u64) -> bool {
        self.confirmed >= count
    }

    pub(super) fn holds_nothing(&self) -> bool {
        self.held.is_empty() && self.buffered.is_empty()
    }

    /// The last end of a lease that the application holds, with its extensions.
    pub(super) fn extended_until(&self) -> Option<Instant> {
        self.held.values().filter(|held| !held.is_lost).map(|held| held.wanted).max()
    }
}

impl Held {
    /// Whether the lease may still be running. An extension in flight is assumed to have been applied.
    fn is_running(&self, now: Instant) -> bool {
        !self.is_lost && (now < self.until || self.renew_at.is_none())
    }
}

#[cfg(test)]
mod tests;
