//! The task that makes all Lease calls of a queue's worker.
//!
//! While there is a backlog, the driver asks one leader at a time, so that it leases no more than the application
//! needs. Such a call returns at once, and also carries the settlements for that leader. When no leader has records and
//! the application is waiting, the driver sends a long poll to every leader.
//!
//! With priorities, each rank has its own calls, as if it had its own leaders. A rank counts as empty only while long
//! polls wait at all its leaders, so that a new urgent record arrives at once.
//!
//! While records wait in the worker, the driver asks their leaders for the log starts, so that a trim or an erasure
//! reaches them. It also asks the key index about the timers among them, so that a cancel does.
//!
//! Invariants: each leader has at most one call that leases for a rank. A long poll carries no settlement, because the
//! settlement would be confirmed only when the poll ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::{breaker::Admission, window::TIMER_CHECK_VALIDITY};
use busbar_proto::{NodeId, PartitionId, Reason, TopicId, backoff::Backoff, derived::ReplayTopic, ops};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{
    QueueWorker,
    demand::HORIZON,
    state::{Pending, Renewal, State},
    timer::Timer,
};
use crate::{
    cluster::watch::TopicWatch,
    error::ClientError,
    keys,
    queue::{
        LeasedRecord, Settle, Settled,
        exchange::{self, HEDGE_DELAY, PartitionKey, RESPONSE_TIMEOUT, Removals},
        settle::{FIRST_TIMEOUT, count_fitting, of_partition, wire_settlement},
    },
    resilience::RETRY_BACKOFF,
};

/// How long a settlement waits for a call that leases, before the settlement gets a call of its own.
const LINGER: Duration = Duration::from_millis(2);
/// How long acknowledgements wait instead after a response with at least `BACKLOG_RECORDS_MIN` records. Such a worker
/// leases again within this time, and a commit of their own would cost the brokers as much as hundreds of jobs.
const BACKLOG_LINGER: Duration = HORIZON;
const BACKLOG_RECORDS_MIN: usize = 100;
/// How long the worker stays with a leader that has records, and how long it skips a leader that had none.
const TURN: Duration = Duration::from_millis(200);
/// The length of a long poll. A poll is never cancelled, so this delays a close, and a new partition's first records.
const WAIT: Duration = Duration::from_secs(1);
/// How long a rank's leader holds up the ranks behind it. A response with records includes a commit.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a leader hears from a worker that has no time for its rank. A leader forgets a worker after 10 s.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(4);
/// How often the topics' metadata is looked at.
const ROUTES_MAX_AGE: Duration = Duration::from_millis(250);
/// How often log starts are asked for, and how long a record waits before it counts for that. Twice this, and a round
/// trip, must fit into the second after which no trimmed record starts.
const LOG_START_INTERVAL: Duration = Duration::from_millis(300);

type Results = Vec<Result<Settled, ClientError>>;

/// A rank, and a node that leads some of its partitions.
type Route = (usize, NodeId);

enum Event {
    /// A call that leases has ended: the leader, the settlements' results, the records, and any error.
    Leased(Route, Vec<ops::SettledPartition>, Vec<LeasedRecord>, Option<ClientError>),
    Settled(Option<NodeId>, Vec<Pending>, Results),
    Renewed(Vec<Renewal>, Results),
    LogStarts(Result<BTreeMap<PartitionKey, Removals>, ClientError>),
    /// A check of timers has ended: their partition and offsets, when it began, and the versions of their keys.
    TimersChecked(PartitionKey, Vec<u64>, Instant, Result<Vec<Option<u64>>, String>),
    Announced(Option<ClientError>),
}

struct Leader {
    partitions: Vec<ops::QueuePartition>,
    call: Option<Call>,
    /// Until this time, the leader is assumed to have no records.
    empty_until: Instant,
    retry_at: Instant,
    backoff: Backoff,
    /// The last call to the leader failed and leased nothing.
    is_failing: bool,
    /// When the last request that names the partitions was sent.
    asked_at: Instant,
}

impl Leader {
    fn is_free(&self, now: Instant) -> bool {
        self.call.is_none() && self.retry_at <= now && !self.partitions.is_empty()
    }

    /// Whether the ranks behind must wait for this leader's response. They don't wait for one that fails or hangs.
    fn is_unchecked(&self, now: Instant) -> bool {
        let is_asked = self.call.as_ref().is_some_and(|call| !call.waits && now < call.started + CHECK_TIMEOUT);
        !self.is_failing && (is_asked || self.is_free(now))
    }
}

/// A call that leases.
struct Call {
    started: Instant,
    wanted: usize,
    /// The call is a long poll.
    waits: bool,
    /// The settlements that the call carries, in the order of the request. `resend_slow` takes them from a slow call.
    settlements: Vec<(PartitionKey, Vec<Pending>)>,
}

pub(super) struct Driver {
    worker: Arc<QueueWorker>,
    request: ops::LeaseRequest,
    leaders: BTreeMap<Route, Leader>,
    /// The topics of the leaders' partitions.
    topics: Arc<[Arc<TopicWatch>]>,
    routes_until: Instant,
    /// The queue's count of new replay topics, as of the routes.
    replay_additions: u64,
    /// The routes lack a topic that was deleted and may be created again, or one that a pattern may match.
    lacks_topic: bool,
    /// For each rank: the leader whose turn it is, and until when.
    turns: Vec<(NodeId, Instant)>,
    /// The leaders with a call that only settles; `None` stands for the partitions without a known leader.
    settling: BTreeSet<Option<NodeId>>,
    /// The last response had at least `BACKLOG_RECORDS_MIN` records. Otherwise the next jobs may be waiting for an
    /// acknowledgement, under key order or a window.
    has_backlog: bool,
    log_starts_due: Instant,
    /// The partitions with a running check of timers.
    checking_timers: BTreeSet<PartitionKey>,
    /// The checks of timers that have failed in a row.
    timer_failures: u32,
    calls: FuturesUnordered<BoxFuture<'static, Event>>,
    wake_at: Instant,
}

impl Driver {
    pub(super) fn new(worker: Arc<QueueWorker>, request: ops::LeaseRequest) -> Self {
        let now = worker.now();
        let leaders = exchange::by_leader(&worker.all_topics());
        // Workers that start together begin with different leaders.
        let first = leaders.keys().nth(worker.member.cluster.env.random() as usize % leaders.len().max(1));
        let turn = (first.copied().unwrap_or(NodeId::new(0)), now);
        let turns = vec![turn; worker.member.options.rank_count()];

        Self {
            worker,
            request,
            leaders: BTreeMap::new(),
            topics: Arc::new([]),
            routes_until: now,
            replay_additions: 0,
            lacks_topic: false,
            turns,
            settling: BTreeSet::new(),
            has_backlog: false,
            log_starts_due: now,
            checking_timers: BTreeSet::new(),
            timer_failures: 0,
            calls: FuturesUnordered::new(),
            wake_at: now,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.start_calls();
            tokio::select! {
                biased;
                Some(event) = self.calls.next() => self.handle(event),
                () = self.worker.wake_driver.notified() => {}
                () = self.worker.member.controls.pause_changed.notified() => {}
                () = crate::time::sleep_until(self.wake_at) => {}
            }
        }
    }

    /// Makes the driver wake no later than the earliest of these times that is still to come.
    fn wake_by(&mut self, at: impl IntoIterator<Item = Instant>, now: Instant) {
        self.wake_at = at.into_iter().filter(|at| *at > now).fold(self.wake_at, Instant::min);
    }

    /// Starts the calls that are due, and sets `wake_at` to when the next may be.
    ///
    /// The call that leases starts first, so that it can carry settlements.
    fn start_calls(&mut self) {
        let worker = self.worker.clone();
        let now = self.worker.now();
        self.update_routes(now);
        self.wake_at = now + self.poll_interval(ROUTES_MAX_AGE);

        // A pause, a close or an open circuit breaker admits no record. A half-open breaker admits one, the probe.
        let admission = worker.admission(now);
        let is_commit_requested = worker.member.urgent.swap(false, Ordering::AcqRel);
        let admits_nothing = matches!(admission, Admission::Nothing(_));

        let mut state = worker.state.lock();
        // Records that the application has not taken in time go back to their leaders; in a pause, all of them do.
        let release_at = state.release_buffered(|at| admits_nothing || at <= now, now);
        // Every buffered record has a release time.
        let is_buffer_empty = release_at.is_none();
        let (renewals, renew_at) = state.renewals(now);
        self.ask_for_log_starts(&state, now);
        self.check_timers(&state, now);

        let settlements = std::mem::take(&mut state.unsent);
        let mut unsent = self.group_by_leader(settlements);
        if state.order.has_priorities() {
            self.lease_by_priority(&mut state, admission, &mut unsent, now);
        } else if let wanted @ 1.. = Self::records_to_lease(&state, 0, admission, now) {
            let has_candidate = self.lease(0, wanted, &mut unsent, now);
            if !has_candidate && state.demand.is_waiting {
                self.start_long_polls(0, wanted, now);
            }
        }

        // A commit or a pause does not wait for a later call to carry the remaining settlements.
        let may_linger = !is_commit_requested && !admits_nothing;
        state.unsent = self.send_due_settlements(unsent, may_linger, now);
        state.may_all_wait = self.can_wait_long(&state.unsent);

        state.calls = self.leaders.values().filter(|leader| leader.call.is_some()).count();
        // `release_buffered` above may have cleared `is_waiting` although the application still waits. With an empty
        // buffer, the application must then be woken, so that it asks again and sets the flag.
        // With priorities, it may also wait for a rank that has just been checked.
        let must_wake_application =
            if is_buffer_empty { !state.demand.is_waiting } else { state.order.has_priorities() };
        drop(state);

        self.wake_by(release_at.into_iter().chain(renew_at), now);
        self.renew(renewals, now);
        self.resend_slow(now);

        if must_wake_application {
            worker.member.inbox.wake();
        }
        worker.member.changed.notify_waiters();
    }

    fn records_to_lease(state: &State, rank: usize, admission: Admission, now: Instant) -> usize {
        match admission {
            Admission::All => state.wanted(rank, now),
            // A probe is leased only once the application waits. Several records are leased, so that the worker can
            // choose one that has not been tried yet.
            Admission::Probe if state.demand.is_waiting && state.wanted(rank, now) > 0 => state.probe_choice(),
            Admission::Probe | Admission::Nothing(_) => 0,
        }
    }

    /// Sends each leader's settlements in a call of their own. Returns those that must wait: for the leader's previous
    /// such call or, if they `may_linger`, until the oldest has waited for `LINGER` or `BACKLOG_LINGER`.
    fn send_due_settlements(
        &mut self,
        by_leader: BTreeMap<Option<NodeId>, Vec<Pending>>,
        may_linger: bool,
        now: Instant,
    ) -> Vec<Pending> {
        let mut waiting = Vec::new();
        for (node, pending) in by_leader {
            let Some(oldest) = pending.first() else { continue };
            let send_at = oldest.since + if self.can_wait_long(&pending) { BACKLOG_LINGER } else { LINGER };
            if self.settling.contains(&node) || (may_linger && now < send_at) {
                self.wake_by([send_at], now);
                waiting.extend(pending);
            } else {
                self.settling.insert(node);
                self.settle(node, pending);
            }
        }
        waiting
    }

    fn can_wait_long(&self, settlements: &[Pending]) -> bool {
        self.has_backlog && !settlements.iter().any(|it| it.is_urgent)
    }

    /// Groups settlements by their partition's leader. The key is `None` where no leader is known.
    fn group_by_leader(&self, settlements: Vec<Pending>) -> BTreeMap<Option<NodeId>, Vec<Pending>> {
        let mut by_leader: BTreeMap<Option<NodeId>, Vec<Pending>> = BTreeMap::new();
        let mut last_route: Option<(PartitionKey, Option<NodeId>)> = None;

        for pending in settlements {
            let key = pending.receipt.key();
            // Consecutive settlements of one partition share a lookup.
            let leader = match last_route {
                Some((last_key, leader)) if last_key == key => leader,
                _ => self.leader_of(key),
            };
            last_route = Some((key, leader));
            by_leader.entry(leader).or_default().push(pending);
        }
        by_leader
    }

    fn leader_of(&self, (topic, partition): PartitionKey) -> Option<NodeId> {
        self.worker.queue.known_watch(topic)?.view().leader(partition)
    }

    /// Asks for the log starts of the partitions whose records have waited for a while, if that is due. A worker that
    /// starts its records promptly asks for none.
    fn ask_for_log_starts(&mut self, state: &State, now: Instant) {
        if !state.has_unstarted() {
            return;
        }

        if self.log_starts_due <= now {
            self.log_starts_due = now + LOG_START_INTERVAL;
            let mut by_leader: BTreeMap<NodeId, Vec<PartitionKey>> = BTreeMap::new();
            for key in state.unstarted_partitions(LOG_START_INTERVAL, now) {
                let Some(node) = self.leader_of(key) else { continue };
                by_leader.entry(node).or_default().push(key);
            }

            for (node, partitions) in by_leader {
                let queue = self.worker.queue.clone();
                self.calls.push(async move { Event::LogStarts(queue.log_starts(node, partitions).await) }.boxed());
            }
        }
        self.wake_by([self.log_starts_due], now);
    }

    /// Asks the key index about the unstarted timers whose checks are getting old.
    fn check_timers(&mut self, state: &State, now: Instant) {
        let (due, next_at) = state.timers_to_check(now);
        self.wake_by(next_at, now);

        for (key, timers) in due {
            if !self.checking_timers.insert(key) {
                continue;
            }
            let (offsets, timer_keys): (Vec<u64>, Vec<_>) = timers.into_iter().unzip();
            let versions = keys::versions(&self.worker.member.cluster, key.0, key.1, timer_keys);
            self.calls.push(Box::pin(async move {
                // A later response would let no timer start.
                let versions = match crate::time::timeout(TIMER_CHECK_VALIDITY, versions).await {
                    Ok(versions) => versions.map(|versions| versions.offsets).map_err(|error| error.to_string()),
                    Err(_) => Err("the key index has not responded within a second".to_owned()),
                };
                Event::TimersChecked(key, offsets, now, versions)
            }));
        }
    }

    /// Applies a check to the timers at `offsets`, which are sorted. After a failure they go back to their leader, so
    /// that they hold up no other record.
    fn timers_checked(
        &mut self,
        key: PartitionKey,
        offsets: &[u64],
        asked_at: Instant,
        versions: &Result<Vec<Option<u64>>, String>,
    ) {
        self.checking_timers.remove(&key);
        self.timer_failures = if versions.is_ok() { 0 } else { self.timer_failures.saturating_add(1) };
        if let Err(error) = versions
            && self.timer_failures.is_power_of_two()
        {
            tracing::warn!(queue = self.worker.queue.name(), %error, "timers are late: they wait for the key index");
        }

        let apply = |offset: u64, timer: &mut Timer| {
            let Ok(index) = offsets.binary_search(&offset) else { return };
            match versions.as_ref().ok().and_then(|versions| versions.get(index)) {
                Some(version) => timer.checked(offset, *version, asked_at),
                None => timer.check_failed(),
            }
        };
        self.worker.state.lock().update_timers(key, apply, self.worker.now());
        self.worker.member.inbox.wake();
    }

    /// The topics in which a scheduled record is a timer. A replay is wanted, whatever has happened to its key.
    fn topics_with_timers(&self) -> BTreeSet<TopicId> {
        let has_replays = |topic: &TopicWatch| ReplayTopic::origin_for(&topic.name, self.worker.queue.name()).is_some();
        let with_timers = self.topics.iter().filter(|topic| topic.view().checks_timers() && !has_replays(topic));
        with_timers.map(|topic| topic.view().id).collect()
    }

    /// Lets the environment lengthen an interval, unless a topic is missing: only polling finds a topic that is created
    /// again.
    fn poll_interval(&self, usual: Duration) -> Duration {
        if self.lacks_topic { usual } else { self.worker.member.cluster.env.idle_interval(usual) }
    }

    fn update_routes(&mut self, now: Instant) {
        let replay_additions = self.worker.queue.replays().additions();
        if now < self.routes_until && replay_additions == self.replay_additions {
            return;
        }
        self.replay_additions = replay_additions;
        self.routes_until = now + ROUTES_MAX_AGE;

        // A node that has lost its partitions is forgotten at the following update, once its call has ended.
        self.leaders.retain(|_, leader| !leader.partitions.is_empty() || leader.call.is_some());
        self.leaders.values_mut().for_each(|leader| leader.partitions.clear());

        self.topics = self.worker.all_topics().into();
        let mut by_rank: BTreeMap<usize, Vec<Arc<TopicWatch>>> = BTreeMap::new();
        for topic in self.topics.iter() {
            by_rank.entry(self.worker.member.options.rank_of(&topic.name)).or_default().push(topic.clone());
        }
        let routes = by_rank.into_iter().flat_map(|(rank, topics)| {
            exchange::by_leader(&topics).into_iter().map(move |(node, partitions)| ((rank, node), partitions))
        });
        let has_patterns = self.worker.member.options.matched.is_some();
        self.lacks_topic = has_patterns || self.topics.iter().any(|topic| topic.view().gone);
        for (route, partitions) in routes {
            let new = || Leader {
                partitions: Vec::new(),
                call: None,
                empty_until: now,
                retry_at: now,
                backoff: RETRY_BACKOFF,
                is_failing: false,
                asked_at: now,
            };
            self.leaders.entry(route).or_insert_with(new).partitions = partitions;
        }

        let queue = self.worker.queue.name();
        if let Some(cause) = self.leaderless() {
            self.worker.outage.lock().note(queue, cause, now);
        } else if !self.leaders.values().any(|leader| leader.is_failing) {
            self.worker.outage.lock().end(queue);
        }
    }

    /// Names a partition that no call asks for, because it has no leader.
    fn leaderless(&self) -> Option<String> {
        self.topics.iter().find_map(|topic| {
            let view = topic.view();
            let mut partitions = (0..view.partitions()).map(PartitionId::new);
            let partition = partitions.find(|&partition| !view.gone && view.leader(partition).is_none())?;
            Some(format!("partition {partition} of {:?} has no leader", topic.name))
        })
    }

    /// Leases for the ranks in order, up to the first that has records or may have some.
    fn lease_by_priority(
        &mut self,
        state: &mut State,
        admission: Admission,
        unsent: &mut BTreeMap<Option<NodeId>, Vec<Pending>>,
        now: Instant,
    ) {
        for rank in state.order.ranks() {
            let wanted = Self::records_to_lease(state, rank, admission, now);
            if wanted > 0 {
                self.start_long_polls(rank, wanted, now);
                self.lease(rank, wanted, unsent, now);
                self.announce_behind(rank, now);
            }
            if state.buffered_of(rank) > 0 || self.leaders_of(rank).any(|(_, leader)| leader.is_unchecked(now)) {
                break;
            }
        }

        // A leader without a long poll may get a record at any time.
        self.leaders.values_mut().for_each(|leader| leader.empty_until = now);
        let unchecked = self.leaders.iter().filter(|(_, leader)| leader.is_unchecked(now));
        state.unchecked = unchecked.map(|((rank, _), _)| *rank).collect();
        let calls = self.leaders.values().filter_map(|leader| leader.call.as_ref()).filter(|call| !call.waits);
        let timeouts: Vec<_> = calls.map(|call| call.started + CHECK_TIMEOUT).collect();
        self.wake_by(timeouts, now);
    }

    /// Asks for no records at the leaders that the ranks up to `rank` have kept the worker from. Otherwise a canary
    /// would seem to be the only worker of their topics, and get all their records.
    fn announce_behind(&mut self, rank: usize, now: Instant) {
        for (&(other_rank, node), leader) in &mut self.leaders {
            if other_rank > rank && leader.is_free(now) && leader.asked_at + PRESENCE_INTERVAL <= now {
                leader.asked_at = now;
                let mut request = self.request.clone();
                request.partitions.clone_from(&leader.partitions);
                request.max_records = 0;
                request.wait_ms = 0;

                let queue = self.worker.queue.clone();
                let call = async move { Event::Announced(queue.exchange(node, request, RESPONSE_TIMEOUT).await.err()) };
                self.calls.push(call.boxed());
            }
        }
    }

    fn leaders_of(&self, rank: usize) -> impl Iterator<Item = (NodeId, &Leader)> {
        self.leaders.iter().filter(move |(route, _)| route.0 == rank).map(|(route, leader)| (route.1, leader))
    }

    /// Asks the rank's leader whose turn it is for `wanted` records. Returns false if no leader may have any.
    ///
    /// Two immediate calls could lease twice what is wanted, so only one runs at a time. After `HEDGE_DELAY` the next
    /// leader is asked anyway, or one unreachable leader would stop the worker.
    fn lease(
        &mut self,
        rank: usize,
        wanted: usize,
        unsent: &mut BTreeMap<Option<NodeId>, Vec<Pending>>,
        now: Instant,
    ) -> bool {
        let immediate = self.leaders_of(rank).filter_map(|(_, leader)| leader.call.as_ref()).filter(|call| !call.waits);
        let hedge_at = immediate.map(|call| call.started + HEDGE_DELAY).max();
        if let Some(hedge_at) = hedge_at
            && now < hedge_at
        {
            self.wake_by([hedge_at], now);
            return true;
        }

        self.wake_by(self.leaders.values().map(|leader| leader.retry_at).collect::<Vec<_>>(), now);
        let Some(node) = self.take_turn(rank, now) else { return false };
        let pending = unsent.entry(Some(node)).or_default();
        let rest = pending.split_off(count_fitting(pending.iter().map(|it| (&it.receipt, &it.settle))));
        let carried = std::mem::replace(pending, rest);
        self.call((rank, node), wanted, Duration::ZERO, carried, now);
        true
    }

    /// Starts a long poll at each of the rank's free leaders that had no records.
    fn start_long_polls(&mut self, rank: usize, wanted: usize, now: Instant) {
        let empty = self.leaders_of(rank).filter(|(_, leader)| leader.is_free(now) && now < leader.empty_until);
        let nodes: Vec<NodeId> = empty.map(|(node, _)| node).collect();
        let wait = self.poll_interval(WAIT);
        for node in nodes {
            self.call((rank, node), wanted, wait, Vec::new(), now);
        }
    }

    /// Chooses among the rank's free leaders that may have records; `None` if none may. A leader keeps its turn for
    /// `TURN`. Then the turn passes to the next higher node id, and from the highest to the lowest.
    fn take_turn(&mut self, rank: usize, now: Instant) -> Option<NodeId> {
        let candidates = self.leaders_of(rank).filter(|(_, leader)| leader.is_free(now) && leader.empty_until <= now);
        let candidates: Vec<NodeId> = candidates.map(|(node, _)| node).collect();
        let (current, turn_end) = self.turns[rank];
        if now < turn_end && candidates.contains(&current) {
            return Some(current);
        }

        let successor = *candidates.iter().find(|&&node| node > current).or(candidates.first())?;
        self.turns[rank] = (successor, now + TURN);
        Some(successor)
    }

    fn call(&mut self, route: Route, wanted: usize, wait: Duration, pending: Vec<Pending>, now: Instant) {
        let (_, node) = route;
        let Some(leader) = self.leaders.get_mut(&route) else { return };
        let mut settlements: BTreeMap<PartitionKey, Vec<Pending>> = BTreeMap::new();
        pending.into_iter().for_each(|pending| settlements.entry(pending.receipt.key()).or_default().push(pending));

        let mut request = self.request.clone();
        for (key, all) in &settlements {
            let wire = all.iter().map(|pending| {
                let mut wire = wire_settlement(&pending.receipt, &pending.settle);
                wire.blames_record = self.worker.member.options.rules.counts_every_nack;
                wire
            });
            request.settlements.push(of_partition(*key, wire.collect()));
        }
        request.partitions.clone_from(&leader.partitions);
        request.max_records = wanted as u32;
        request.wait_ms = wait.as_millis() as u32;

        let settlements = Vec::from_iter(settlements);
        leader.asked_at = now;
        leader.call = Some(Call { started: now, wanted, waits: !wait.is_zero(), settlements });
        let queue = self.worker.queue.clone();
        let topics = self.topics.clone();
        self.calls.push(Box::pin(async move {
            let response = match queue.exchange(node, request, wait + RESPONSE_TIMEOUT).await {
                Ok(response) => response,
                Err(error) => {
                    topics.iter().for_each(|topic| topic.request_refresh());
                    return Event::Leased(route, Vec::new(), Vec::new(), Some(error));
                }
            };
            let (leases, error) = queue.leases(node, response.leased);
            match leases.take(&topics).await {
                Ok(records) => Event::Leased(route, response.settled, records, error),
                Err(error) => Event::Leased(route, response.settled, Vec::new(), Some(error)),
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

    /// Sends lease extensions in separate calls, because a queue that forbids extensions also refuses the settlements
    /// beside one.
    fn renew(&self, renewals: Vec<Renewal>, now: Instant) {
        if !renewals.is_empty() {
            let extend = |it: &Renewal| Settle::Extend { by: Some(it.until.saturating_duration_since(now)) };
            let all = renewals.iter().map(|renewal| (renewal.receipt.clone(), extend(renewal))).collect();
            let queue = self.worker.queue.clone();
            self.calls.push(async move { Event::Renewed(renewals, queue.settle(all).await) }.boxed());
        }
    }

    /// Sends the settlements of slow calls again. A leader that is cut off never responds, but its successor accepts
    /// them.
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
            Event::Leased(route, settled, records, error) => {
                self.has_backlog = records.len() >= BACKLOG_RECORDS_MIN;
                let call = self.leaders.get(&route).and_then(|leader| leader.call.as_ref());
                let asked_at = call.map_or(now, |call| call.started);
                self.leased(route, &settled, records.len(), error, now);
                if !records.is_empty() {
                    let with_timers = self.topics_with_timers();
                    let timer_of = |leased: &LeasedRecord| {
                        let may_be_timer = with_timers.contains(&leased.receipt.topic);
                        if may_be_timer { Timer::of(&leased.record, asked_at, now) } else { None }
                    };
                    let has_declined = worker.state.lock().arrive(records, timer_of, route.0, now);
                    // The worker gave back a record that must be handled alone. The leader would offer it again at
                    // once.
                    if has_declined && let Some(leader) = self.leaders.get_mut(&route) {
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
            Event::TimersChecked(key, offsets, asked_at, versions) => {
                self.timers_checked(key, &offsets, asked_at, &versions);
            }
            Event::Announced(None) => {}
            Event::Announced(Some(error)) => tracing::debug!(%error, "a leader has not noted the worker"),
            Event::LogStarts(Ok(removals)) => worker.state.lock().drop_removed(&removals, now),
            Event::LogStarts(Err(error)) => tracing::debug!(%error, "a leader has not reported its log starts"),
        }
    }

    /// Updates a leader's state after a call that leases, and confirms or resends the settlements that the call
    /// carried.
    fn leased(
        &mut self,
        route: Route,
        settled: &[ops::SettledPartition],
        records: usize,
        error: Option<ClientError>,
        now: Instant,
    ) {
        let (_, node) = route;
        let Some(leader) = self.leaders.get_mut(&route) else { return };
        let is_empty = records == 0;
        // With priorities, a short response counts as the last. Otherwise a steady trickle of urgent records would hold
        // up the other ranks while handlers are idle.
        let is_short = self.turns.len() > 1 && leader.call.as_ref().is_some_and(|call| records < call.wanted);
        leader.empty_until = if is_empty || is_short { now + TURN } else { now };
        if let Some(call) = leader.call.as_ref().filter(|call| !call.waits && !is_empty) {
            self.worker.state.lock().demand.measured(now.saturating_duration_since(call.started));
        }

        if error.is_some() {
            // The leader may have changed, so look at the metadata before the next call.
            self.routes_until = now;
        }
        leader.is_failing = is_empty && error.is_some();
        match error {
            // `LimitReached` is not fatal: a node reaches its limits on long polls and open partitions only for a
            // while.
            Some(error) if !exchange::is_transient(&error) && error.reason() != Some(Reason::LimitReached) => {
                self.worker.fail(error);
            }
            Some(error) if is_empty => {
                tracing::debug!(%node, %error, "no records were leased");
                self.worker.outage.lock().note(self.worker.queue.name(), format!("node {node}: {error}"), now);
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
