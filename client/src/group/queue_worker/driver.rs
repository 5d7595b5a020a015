//! The task that makes a worker's calls. Under a backlog it leases from one leader at a time, and that call carries the
//! leader's settlements. Only when all leaders are empty and the application waits does it wait at all of them.
//!
//! Invariants: a leader has at most one call that leases. A call that waits carries no settlement, because its response
//! would confirm it late.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::breaker::Admission;
use busbar_proto::{NodeId, PartitionId, Reason, backoff::Backoff, ops};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{
    QueueWorker,
    outage::Outage,
    state::{Pending, Renewal},
};
use crate::{
    error::ClientError,
    queue::{
        LeasedRecord, Settle, Settled,
        exchange::{self, HEDGE_DELAY, PartitionKey, RESPONSE_TIMEOUT},
        settle::{FIRST_TIMEOUT, SETTLEMENTS_MAX, of_partition, wire_settlement},
    },
    resilience::RETRY_BACKOFF,
};

/// How long a settlement waits for a request for records to share its call.
const LINGER: Duration = Duration::from_millis(2);
/// How long the worker stays with a leader that has records, and passes over one that had none.
const TURN: Duration = Duration::from_millis(200);
/// The wait of a call. It is never cancelled, so this delays a close, and the first records of a new partition.
const WAIT: Duration = Duration::from_secs(1);
/// How often the topics' metadata is looked at.
const ROUTES_MAX_AGE: Duration = Duration::from_millis(250);

type Results = Vec<Result<Settled, ClientError>>;

enum Event {
    /// With the records, and the error of the call or of a partition.
    Leased(NodeId, Vec<ops::SettledPartition>, Vec<LeasedRecord>, Option<ClientError>),
    Settled(Option<NodeId>, Vec<Pending>, Results),
    Renewed(Vec<Renewal>, Results),
}

struct Leader {
    partitions: Vec<ops::QueuePartition>,
    call: Option<Call>,
    empty_until: Instant,
    retry_at: Instant,
    backoff: Backoff,
    /// Its last call has failed.
    is_failing: bool,
}

/// A call that leases.
struct Call {
    started: Instant,
    waits: bool,
    /// In the order of the request. If the call is slow, they are taken from here and sent again.
    settlements: Vec<(PartitionKey, Vec<Pending>)>,
}

pub(super) struct Driver {
    worker: Arc<QueueWorker>,
    request: ops::LeaseRequest,
    leaders: BTreeMap<NodeId, Leader>,
    routes_until: Instant,
    /// The routes lack a topic that was deleted, and may be created again.
    lacks_topic: bool,
    /// The leader whose turn it is, and until when.
    turn: (NodeId, Instant),
    /// The leaders with a call that only settles; `None` stands for the partitions without one.
    settling: BTreeSet<Option<NodeId>>,
    calls: FuturesUnordered<BoxFuture<'static, Event>>,
    wake_at: Instant,
    outage: Outage,
}

impl Driver {
    pub(super) fn new(worker: Arc<QueueWorker>, request: ops::LeaseRequest) -> Self {
        let now = worker.now();
        let leaders = exchange::by_leader(&worker.topics.lock());
        // Workers that start together begin with different leaders.
        let first = leaders.keys().nth(worker.member.cluster.env.random() as usize % leaders.len().max(1));
        let turn = (first.copied().unwrap_or(NodeId::new(0)), now);
        let (leaders, settling, calls) = Default::default();
        Self {
            worker,
            request,
            leaders,
            routes_until: now,
            lacks_topic: false,
            turn,
            settling,
            calls,
            wake_at: now,
            outage: Outage::default(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.start_calls();
            tokio::select! {
                biased;
                Some(event) = self.calls.next() => self.handle(event),
                () = self.worker.wake_driver.notified() => {}
                () = tokio::time::sleep_until(self.wake_at) => {}
            }
        }
    }

    fn wake_by(&mut self, at: impl IntoIterator<Item = Instant>, now: Instant) {
        self.wake_at = at.into_iter().filter(|at| *at > now).fold(self.wake_at, Instant::min);
    }

    fn start_calls(&mut self) {
        let worker = self.worker.clone();
        let now = self.worker.now();
        self.update_routes(now);
        self.wake_at = now + self.poll_interval(ROUTES_MAX_AGE);
        let admission = worker.admission(now);
        let is_urgent = worker.member.urgent.swap(false, Ordering::AcqRel);
        let is_paused = matches!(admission, Admission::Nothing(_));
        let mut state = worker.state.lock();
        let release_at = state.release_buffered(|at| is_paused || at <= now, now);
        let (renewals, renew_at) = state.renewals(now);
        let wanted = if is_paused { 0 } else { state.wanted(now) };
        let is_waiting = state.demand.is_waiting;
        let wanted = if admission == Admission::Probe {
            usize::from(is_waiting && wanted > 0) * state.probe_choice()
        } else {
            wanted
        };
        let mut unsent: BTreeMap<Option<NodeId>, Vec<Pending>> = BTreeMap::new();
        let mut route = None;
        for pending in std::mem::take(&mut state.unsent) {
            let key = pending.receipt.key();
            route.take_if(|(known, _)| *known != key);
            let find = || (key, worker.queue.known_watch(key.0).and_then(|topic| topic.view().leader(key.1)));
            unsent.entry(route.get_or_insert_with(find).1).or_default().push(pending);
        }
        if wanted > 0 {
            self.lease(wanted, is_waiting, &mut unsent, now);
        }
        for (node, pending) in unsent {
            let send_at = pending.first().map_or(now, |first| first.since + LINGER);
            if pending.is_empty() || self.settling.contains(&node) || (now < send_at && !is_urgent && !is_paused) {
                self.wake_by([send_at], now);
                state.unsent.extend(pending);
            } else {
                self.settling.insert(node);
                self.settle(node, pending);
            }
        }
        state.calls = self.leaders.values().filter(|leader| leader.call.is_some()).count();
        // The application may have found nothing before records were released.
        let is_unnoticed = !state.demand.is_waiting && release_at.is_none();
        drop(state);
        self.wake_by(release_at.into_iter().chain(renew_at), now);
        self.renew(renewals, now);
        self.resend_slow(now);
        if is_unnoticed {
            worker.member.inbox.wake();
        }
        worker.member.changed.notify_waiters();
    }

    /// Only polling finds a topic that is created again, so the usual interval holds meanwhile on any broker.
    fn poll_interval(&self, usual: Duration) -> Duration {
        if self.lacks_topic { usual } else { self.worker.member.cluster.env.idle_interval(usual) }
    }

    fn update_routes(&mut self, now: Instant) {
        if now < self.routes_until {
            return;
        }
        self.routes_until = now + ROUTES_MAX_AGE;
        self.leaders.retain(|_, leader| !std::mem::take(&mut leader.partitions).is_empty() || leader.call.is_some());

        let topics = self.worker.topics.lock().clone();
        let by_leader = exchange::by_leader(&topics);
        self.lacks_topic = topics.iter().any(|topic| topic.view().gone);
        for (node, partitions) in by_leader {
            let new = || Leader {
                partitions: Vec::new(),
                call: None,
                empty_until: now,
                retry_at: now,
                backoff: RETRY_BACKOFF,
                is_failing: false,
            };
            self.leaders.entry(node).or_insert_with(new).partitions = partitions;
        }
        let queue = self.worker.queue.name();
        if let Some(cause) = self.leaderless() {
            self.outage.note(queue, cause, now);
        } else if !self.leaders.values().any(|leader| leader.is_failing) {
            self.outage.end(queue);
        }
    }

    /// Names a partition that no call asks for, because it has no leader.
    fn leaderless(&self) -> Option<String> {
        self.worker.topics.lock().iter().find_map(|topic| {
            let view = topic.view();
            let mut partitions = (0..view.partitions()).map(PartitionId::new);
            let partition = partitions.find(|&partition| !view.gone && view.leader(partition).is_none())?;
            Some(format!("partition {partition} of {:?} has no leader", topic.name))
        })
    }

    fn lease(
        &mut self,
        wanted: usize,
        is_waiting: bool,
        unsent: &mut BTreeMap<Option<NodeId>, Vec<Pending>>,
        now: Instant,
    ) {
        let prompt = self.leaders.values().filter_map(|leader| leader.call.as_ref()).filter(|call| !call.waits);
        if let Some(slow_at) = prompt.map(|call| call.started + HEDGE_DELAY).max().filter(|at| *at > now) {
            return self.wake_by([slow_at], now);
        }
        self.wake_by(self.leaders.values().map(|leader| leader.retry_at).collect::<Vec<_>>(), now);
        let is_free =
            |leader: &Leader| leader.call.is_none() && leader.retry_at <= now && !leader.partitions.is_empty();
        let free: Vec<NodeId> = self.leaders.iter().filter(|(_, it)| is_free(it)).map(|(node, _)| *node).collect();
        let (current, until) = self.turn;
        let with_records = free.iter().copied().filter(|node| self.leaders[node].empty_until <= now);
        let next = with_records.min_by_key(|&node| (if now < until { node < current } else { node <= current }, node));
        match next {
            Some(node) => {
                self.turn = (node, if node == current && now < until { until } else { now + TURN });
                let pending = unsent.entry(Some(node)).or_default();
                let shared = pending.drain(..pending.len().min(SETTLEMENTS_MAX)).collect();
                self.call(node, wanted, Duration::ZERO, shared, now);
            }
            None if is_waiting => {
                let wait = self.poll_interval(WAIT);
                free.into_iter().for_each(|node| self.call(node, wanted, wait, Vec::new(), now));
            }
            None => {}
        }
    }

    fn call(&mut self, node: NodeId, wanted: usize, wait: Duration, pending: Vec<Pending>, now: Instant) {
        let Some(leader) = self.leaders.get_mut(&node) else { return };
        let mut settlements: BTreeMap<PartitionKey, Vec<Pending>> = BTreeMap::new();
        pending.into_iter().for_each(|pending| settlements.entry(pending.receipt.key()).or_default().push(pending));
        let mut request = self.request.clone();
        for (key, all) in &settlements {
            let wire = all.iter().map(|pending| wire_settlement(&pending.receipt, &pending.settle));
            request.settlements.push(of_partition(*key, wire.collect()));
        }
        request.partitions.clone_from(&leader.partitions);
        request.max_records = wanted as u32;
        request.wait_ms = wait.as_millis() as u32;
        leader.call = Some(Call { started: now, waits: !wait.is_zero(), settlements: Vec::from_iter(settlements) });
        let queue = self.worker.queue.clone();
        let topics = self.worker.topics.lock().clone();
        self.calls.push(Box::pin(async move {
            let response = match queue.exchange(node, request, wait + RESPONSE_TIMEOUT).await {
                Ok(response) => response,
                Err(error) => {
                    topics.iter().for_each(|topic| topic.request_refresh());
                    return Event::Leased(node, Vec::new(), Vec::new(), Some(error));
                }
            };
            let (leases, error) = queue.leases(node, response.leased);
            match leases.take(&topics).await {
                Ok(records) => Event::Leased(node, response.settled, records, error),
                Err(error) => Event::Leased(node, response.settled, Vec::new(), Some(error)),
            }
        }));
    }

    /// Sends settlements on their own, and retries through elections.
    fn settle(&self, node: Option<NodeId>, pending: Vec<Pending>) {
        let queue = self.worker.queue.clone();
        let all = pending.iter().map(|it| (it.receipt.clone(), it.settle.clone()));
        let all = all.collect();
        self.calls.push(async move { Event::Settled(node, pending, queue.settle(all).await) }.boxed());
    }

    /// Extensions have calls of their own, because a queue that forbids them refuses all that comes with one.
    fn renew(&self, renewals: Vec<Renewal>, now: Instant) {
        if !renewals.is_empty() {
            let extend = |it: &Renewal| Settle::Extend { by: Some(it.until.saturating_duration_since(now)) };
            let all = renewals.iter().map(|renewal| (renewal.receipt.clone(), extend(renewal))).collect();
            let queue = self.worker.queue.clone();
            self.calls.push(async move { Event::Renewed(renewals, queue.settle(all).await) }.boxed());
        }
    }

    /// A leader that is cut off never responds, and its successor takes the settlements.
    fn resend_slow(&mut self, now: Instant) {
        let calls = self.leaders.values_mut().filter_map(|leader| leader.call.as_mut());
        let slow = calls.filter(|call| call.started + FIRST_TIMEOUT <= now).flat_map(|call| call.settlements.drain(..));
        let pending: Vec<Pending> = slow.flat_map(|(_, pending)| pending).collect();
        if !pending.is_empty() {
            self.settle(None, pending);
        }
    }

    fn handle(&mut self, event: Event) {
        let worker = self.worker.clone();
        let now = self.worker.now();
        match event {
            Event::Leased(node, settled, records, error) => {
                self.leased(node, &settled, records.is_empty(), error, now);
                if !records.is_empty() {
                    let has_declined = worker.state.lock().arrive(records, now);
                    // The leader would offer the same suspect again at once.
                    if has_declined && let Some(leader) = self.leaders.get_mut(&node) {
                        leader.retry_at = now + TURN;
                    }
                    worker.member.inbox.wake();
                }
            }
            Event::Settled(node, pending, results) => {
                self.settling.remove(&node);
                self.confirm(&pending, results);
            }
            Event::Renewed(renewals, results) => {
                for (renewal, result) in renewals.iter().zip(results) {
                    let result = result.inspect_err(|error| tracing::warn!(%error, "a lease was not extended"));
                    worker.state.lock().renewed(renewal, result.ok(), now);
                }
            }
        }
    }

    fn leased(
        &mut self,
        node: NodeId,
        settled: &[ops::SettledPartition],
        is_empty: bool,
        error: Option<ClientError>,
        now: Instant,
    ) {
        let Some(leader) = self.leaders.get_mut(&node) else { return };
        leader.empty_until = if is_empty { now + TURN } else { now };
        if let Some(call) = leader.call.as_ref().filter(|call| !call.waits && !is_empty) {
            self.worker.state.lock().demand.measured(now.saturating_duration_since(call.started));
        }
        self.routes_until = if error.is_some() { now } else { self.routes_until };
        leader.is_failing = is_empty && error.is_some();
        match error {
            // The node's limits on waiting calls and open partitions are met only for a while.
            Some(error) if !exchange::is_transient(&error) && error.reason() != Some(Reason::LimitReached) => {
                self.worker.fail(error);
            }
            Some(error) if is_empty => {
                tracing::debug!(%node, %error, "no records were leased");
                self.outage.note(self.worker.queue.name(), format_args!("node {node}: {error}"), now);
                leader.retry_at = now + leader.backoff.next_jittered(self.worker.member.cluster.env.random(), None);
            }
            _ => leader.backoff.reset(),
        }
        let settlements = leader.call.take().map(|call| call.settlements).unwrap_or_default();
        for (index, (key, pending)) in settlements.into_iter().enumerate() {
            match self.worker.queue.settled(Some(node), key, settled.get(index), pending.len()) {
                Ok(results) => self.confirm(&pending, results.into_iter().map(Ok).collect()),
                Err(_) => self.settle(None, pending),
            }
        }
    }

    fn confirm(&self, all: &[Pending], results: Results) {
        let counters = &self.worker.member.counters;
        let mut state = self.worker.state.lock();
        counters.commits.add(u64::from(results.iter().any(Result::is_ok)));
        for (pending, result) in all.iter().zip(results) {
            let partition = pending.receipt.partition();
            let offset = pending.receipt.offset();
            let failure = match result {
                Ok(Settled::Applied | Settled::AlreadyDone) => None,
                Ok(Settled::NotHeld) => {
                    counters.stale.add(1);
                    Some(format!("the lease of offset {offset} of partition {partition} had ended"))
                }
                Err(error) => Some(error.to_string()),
            };
            state.confirm(pending, failure);
        }
    }
}
