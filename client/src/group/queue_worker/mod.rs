//! A group consumer that is a worker of a queue. A worker owns no partition: the partitions' leaders track the
//! deliveries, and lease records to any worker. The worker settles each lease.
//!
//! | module | job |
//! |---|---|
//! | `options` | which options of the builder a queue can honour |
//! | `session` | joins, sends heartbeats and leaves |
//! | `driver` | task: the calls that settle and lease |
//! | `outage` | logs that leaders do not respond |
//! | `state`, `demand` | the leases; how many to ask for (pure) |
//! | `timer` | how long a leased timer may start (pure) |

mod demand;
mod driver;
pub(super) mod options;
mod outage;
pub(super) mod session;
mod state;
mod timer;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::{breaker::Admission, state::WAIT_MAX};
use busbar_proto::{Offset, limits::GROUP_PARTITIONS_MAX};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use self::{outage::Outage, state::State};
use super::{
    control::{DeliveryAction, Settlement, TopicControl},
    error::{GroupError, SettleError},
    member::Member,
    received::Received,
};
use crate::{
    cluster::watch::TopicWatch,
    consumer::ConsumedRecord,
    queue::{LeasedRecord, Queue, Receipt, Settle},
    runtime::task::Kind,
};

/// How long a closing worker waits for calls in flight, so that it can release the records that they lease.
const CALLS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct QueueWorker {
    /// Holds the options, settings, counters and wakeups. A worker's member never has a partition.
    member: Arc<Member>,
    queue: Queue,
    id: String,
    /// The named topics.
    topics: Mutex<Vec<Arc<TopicWatch>>>,
    /// The matched topics that heartbeats list: those that are open, and those to which the queue's start applies.
    listed: Mutex<Vec<Arc<TopicWatch>>>,
    /// Only `busbar push` has a breaker of its own, one for all its topics.
    breaker: Option<Arc<TopicControl>>,
    state: Mutex<State>,
    outage: Mutex<Outage>,
    wake_driver: Notify,
}

/// The lease of a [`Received`].
#[derive(Clone, Debug)]
pub(super) struct Lease {
    worker: Arc<QueueWorker>,
    id: u64,
    pub(super) receipt: Receipt,
    /// The length of the lease that the broker granted.
    pub(super) granted: Duration,
    pub(super) attempt: u32,
    /// The queue's limit on attempts; 0 means no limit.
    pub(super) max_deliveries: u32,
    pub(super) deliveries: u32,
    pub(super) last_failure: Option<Arc<str>>,
}

impl QueueWorker {
    fn now(&self) -> Instant {
        self.member.cluster.env.now()
    }

    /// The named and the matched topics, and their replay topics.
    fn all_topics(&self) -> Vec<Arc<TopicWatch>> {
        let mut topics = self.topics.lock().clone();
        topics.extend(self.fitting_matches());
        let replays = self.queue.replays().of(&topics);
        topics.extend(replays);
        topics
    }

    pub(super) fn named_partitions(&self) -> usize {
        self.topics.lock().iter().map(|topic| topic.view().partitions() as usize).sum()
    }

    /// The matched topics that the worker has, and the new ones for which the queue has room. A request for more
    /// partitions would be refused as a whole, so one new topic would stop all workers.
    fn fitting_matches(&self) -> Vec<Arc<TopicWatch>> {
        let Some(set) = &self.member.options.matched else { return Vec::new() };
        let listed: BTreeSet<_> = self.listed.lock().iter().map(|topic| topic.view().id).collect();
        let (mut fitting, new): (Vec<_>, Vec<_>) =
            set.topics().into_iter().partition(|topic| listed.contains(&topic.view().id));

        let matched: usize = fitting.iter().map(|topic| topic.view().partitions() as usize).sum();
        let mut total = self.named_partitions() + matched;
        for topic in new {
            let partitions = topic.view().partitions() as usize;
            if total + partitions <= GROUP_PARTITIONS_MAX {
                total += partitions;
                fitting.push(topic);
            }
        }
        fitting
    }

    fn is_closing(&self) -> bool {
        self.member.closing.load(Ordering::Acquire)
    }

    fn admission(&self, now: Instant) -> Admission {
        // The brokers lease nothing while the group is paused, but this worker may have leased records ahead.
        if self.is_closing() || self.member.is_paused.load(Ordering::Acquire) || self.member.controls.is_group_paused()
        {
            return Admission::Nothing(None);
        }
        match &self.breaker {
            Some(breaker) => breaker.admission(now),
            None => Admission::All,
        }
    }

    pub(super) fn pause_changed(&self) {
        self.wake_driver.notify_one();
    }

    /// The next record, or the time to ask again unless the member's inbox is woken before.
    pub(super) fn poll(self: &Arc<Self>) -> Result<Received, Option<Instant>> {
        let now = self.now();
        let admission = self.admission(now);
        if let Admission::Nothing(until) = admission {
            return Err(until);
        }

        // A half-open circuit breaker admits one record, the probe, to test whether the handler works again.
        let is_probe = admission == Admission::Probe;
        let mut state = self.state.lock();
        if is_probe {
            state.choose_probe();
        }
        let was_waiting = state.demand.is_waiting;
        let taken = state.take(now);
        // The driver must lease more if the buffer shrank with no call in flight, or the application has begun to wait.
        let has_demand_grown = if taken.is_some() { state.calls == 0 } else { !was_waiting };
        // With priorities, calls are in flight all the time, and each record may change the rank to lease from.
        let may_change_rank = state.order.has_priorities() && (taken.is_some() || !was_waiting);
        if may_change_rank || (has_demand_grown && (is_probe || state.wanted(0, now) > 0)) {
            self.wake_driver.notify_one();
        }

        let Some((id, leased)) = taken else { return Err(None) };
        state.note_delivery(is_probe);
        drop(state);

        Ok(self.deliver(id, leased, is_probe))
    }

    /// Counts a delivery, tells the breaker of a probe, and wraps the record and its lease for the application.
    fn deliver(self: &Arc<Self>, id: u64, leased: LeasedRecord, is_probe: bool) -> Received {
        let mut events = Vec::new();
        if is_probe && let Some(breaker) = &self.breaker {
            let record = (leased.receipt.partition, Offset::new(leased.receipt.offset));
            let is_lone = false;
            breaker.start_probe(record, is_lone);
            events.push(breaker.report(Some(record), DeliveryAction::Probe, None));
        }

        let counters = &self.member.counters;
        counters.delivered.add(1);
        counters.redelivered.add(u64::from(leased.deliveries > 1));
        counters.tried.add(u64::from(leased.is_isolated));

        let receipt = leased.receipt;
        let attempt = leased.attempt;
        let deliveries = leased.deliveries;
        let last_failure = leased.last_failure.map(Arc::from);
        let lease = Lease {
            worker: self.clone(),
            id,
            receipt,
            granted: leased.lease,
            attempt,
            max_deliveries: leased.max_deliveries,
            deliveries,
            last_failure,
        };
        Received::leased(Arc::new(leased.record), self.member.clone(), lease, events)
    }

    pub(super) fn has_pending_records(&self) -> bool {
        let state = self.state.lock();
        state.awaits_redelivery || !state.holds_nothing()
    }

    /// Whether the application waits for a record, and holds none.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.demand.is_waiting && state.holds_nothing()
    }

    pub(super) fn has_lost_all_topics(&self) -> bool {
        let topics = self.topics.lock();
        !topics.is_empty() && topics.iter().all(|topic| topic.view().gone)
    }

    /// A named topic that was deleted, and not created again.
    pub(super) fn deleted_topic(&self) -> Option<Arc<str>> {
        self.topics.lock().iter().find(|topic| topic.view().gone).map(|topic| topic.name.clone())
    }

    /// Why some partition leases no records now.
    pub(super) fn outage_cause(&self) -> Option<String> {
        self.outage.lock().last_cause.clone()
    }

    /// Waits until the settlements so far are confirmed. Fails if an acknowledgement or a rejection has not taken
    /// effect since the last call that returned. Cancel safe.
    pub(super) async fn commit(&self) -> Result<(), GroupError> {
        let started = self.now();
        let (count, reported) = self.with_state(|state| (state.settlement_count(), state.reported));
        self.member.urgent.store(true, Ordering::Release);
        self.wake_driver.notify_one();
        self.member.wait_until(|| self.state.lock().is_confirmed(count)).await?;

        let mut state = self.state.lock();
        state.reported = state.failures;
        if state.failures == reported { Ok(()) } else { Err(self.uncommitted(started, state.last_failure.clone())) }
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.state.lock())
    }

    fn uncommitted(&self, since: Instant, last: String) -> GroupError {
        let waited = self.now().saturating_duration_since(since);
        GroupError::Uncommitted { group: self.queue.name().to_owned(), waited, last }
    }

    /// Leases no more, and releases the records that the application has not taken.
    pub(super) fn begin_closing(&self) {
        self.member.closing.store(true, Ordering::Release);
        self.wake_driver.notify_one();
    }

    /// Releases the records that the application has not taken, waits until the others are settled, and leaves the
    /// queue.
    pub(super) async fn close(&self) -> Result<(), GroupError> {
        let member = &self.member;
        let started = self.now();
        if member.tasks.is_stopped() {
            return member.fatal_error().map_or(Ok(()), Err);
        }

        // The final commit reports only the acknowledgements that fail from now on.
        self.with_state(|state| state.reported = state.failures);
        self.begin_closing();

        self.wait_until_settled(started).await;
        // A call in flight may still lease records, which must be released before the final commit.
        let has_no_calls = member.wait_until(|| self.with_state(|state| state.calls == 0));
        drop(crate::time::timeout(CALLS_TIMEOUT, has_no_calls).await);
        let committed = crate::time::timeout(member.cluster.request_timeout, self.commit()).await;

        member.tasks.stop();
        member.tasks.ended().await;
        self.leave().await;
        self.abandon();
        member.controls.events.flush();
        committed.unwrap_or_else(|_| Err(self.uncommitted(started, "a partition's leader did not respond".to_owned())))
    }

    /// Waits until the application has settled its records, for at most the revoke timeout since `started`. A lease
    /// that lasts longer postpones that deadline, up to the rebalance timeout.
    async fn wait_until_settled(&self, started: Instant) {
        let timeouts = self.member.options.revoke_timeouts;
        let holds_nothing = || self.state.lock().holds_nothing();
        let mut deadline = started + timeouts.settle;
        while crate::time::timeout_at(deadline, self.member.wait_until(holds_nothing)).await.is_err() {
            let Some(last_lease_end) = self.with_state(|state| state.extended_until()) else { break };
            let postponed = last_lease_end.min(started + timeouts.renewed);
            if postponed <= deadline {
                break;
            }
            deadline = postponed;
        }
    }

    /// Sends the remaining settlements and releases in the background, after the worker's tasks have stopped. Otherwise
    /// their records would wait until the leases expire.
    pub(super) fn abandon(&self) {
        let unsent = self.with_state(|state| {
            state.release_buffered(|_| true, self.now());
            std::mem::take(&mut state.unsent)
        });
        if !unsent.is_empty() {
            let queue = self.queue.clone();
            let all = unsent.into_iter().map(|it| (it.receipt, it.settle)).collect();
            self.member.cluster.tasks.spawn(Kind::QueueCall, async move { drop(queue.settle(all).await) });
        }
    }
}

impl Lease {
    pub(super) fn settle(&self, record: &ConsumedRecord, settlement: Settlement) -> Result<(), SettleError> {
        let worker = &self.worker;
        let now = self.worker.now();
        self.require_open(record)?;

        if let Some(breaker) = &worker.breaker {
            let record = (self.receipt.partition, Offset::new(self.receipt.offset));
            match settlement {
                Settlement::Ack => breaker.succeeded(record),
                Settlement::Nack { .. } | Settlement::NackUncounted { .. } | Settlement::Unavailable { .. } => {
                    _ = breaker.failed(record, now)
                }
                _ => breaker.cancel_probe(|probe| probe == record),
            }
        }

        let settle = Settle::from(settlement);
        let mut state = worker.state.lock();
        let is_first = state.unsent.is_empty();
        let could_all_wait = state.may_all_wait;
        let is_skipped = state.is_skipped(self.id);
        let may_apply = state.settle(self.id, settle, now);
        let is_first_urgent = could_all_wait && !state.may_all_wait;
        let holds_nothing = state.holds_nothing();
        drop(state);

        if is_first || is_first_urgent || holds_nothing {
            worker.wake_driver.notify_one();
        }
        // The end of a probe, or of the last delivery before a solo one, lets the application go on.
        worker.member.inbox.wake();
        if worker.is_closing() {
            worker.member.changed.notify_waiters();
        }

        if may_apply {
            return Ok(());
        }
        if !is_skipped {
            worker.member.count_expired(1);
        }
        worker.member.counters.stale.add(1);
        Err(self.ended(record, is_skipped))
    }

    pub(super) fn extend(&self, record: &ConsumedRecord, by: Duration) -> Result<(), SettleError> {
        self.require_open(record)?;
        let now = self.worker.now();
        let mut state = self.worker.state.lock();
        let is_running = state.extend(self.id, now + by.min(WAIT_MAX), now);
        // A worker extends each record's lease when its handler starts, and each wakeup scans all records.
        if state.is_renewal_unplanned(self.id) {
            self.worker.wake_driver.notify_one();
        }
        drop(state);

        if is_running { Ok(()) } else { Err(self.ended(record, self.worker.with_state(|it| it.is_skipped(self.id)))) }
    }

    pub(super) fn set_unstarted(&self, is_unstarted: bool) {
        let mut state = self.worker.state.lock();
        // The driver plans its requests for log starts and its checks of timers only for unstarted records.
        if is_unstarted && (!state.has_unstarted() || state.holds_timer(self.id)) {
            self.worker.wake_driver.notify_one();
        }
        state.set_unstarted(self.id, is_unstarted);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.worker.state.lock().is_removed(self.id, self.worker.now())
    }

    /// When the worker must assume that the lease has ended; `None` once the record is settled.
    pub(super) fn confirmed_until(&self) -> Option<Instant> {
        self.worker.state.lock().confirmed_until(self.id)
    }

    fn require_open(&self, record: &ConsumedRecord) -> Result<(), SettleError> {
        let partition = record.partition();
        let offset = record.offset();
        if self.worker.member.tasks.is_stopped() {
            Err(SettleError::Revoked { topic: record.topic().to_owned(), partition, offset })
        } else {
            Ok(())
        }
    }

    fn ended(&self, record: &ConsumedRecord, is_skipped: bool) -> SettleError {
        let topic = record.topic().to_owned();
        let partition = record.partition();
        let offset = record.offset();
        if is_skipped {
            SettleError::Skipped { topic, partition, offset }
        } else {
            SettleError::Expired { topic, partition, offset, delivery: self.deliveries }
        }
    }
}

impl From<Settlement> for Settle {
    fn from(settlement: Settlement) -> Self {
        match settlement {
            Settlement::Ack => Self::Ack,
            Settlement::Nack { after, reason } | Settlement::NackPastBreaker { after, reason, counts: true } => {
                Self::Nack { after, reason: reason.to_string() }
            }
            Settlement::NackUncounted { after, reason }
            | Settlement::NackPastBreaker { after, reason, counts: false } => {
                Self::NackUncounted { after, reason: reason.to_string() }
            }
            Settlement::Unavailable { reason } => Self::Unavailable { reason: reason.to_string() },
            Settlement::Release { after, .. } => Self::Release { after },
            Settlement::Throttled { after, .. } => Self::Throttled { after },
            Settlement::Reject { reason } => Self::Reject { reason: reason.to_string() },
        }
    }
}
