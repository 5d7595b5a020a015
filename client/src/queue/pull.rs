//! A *pull* leases records of a queue once, without a session, and returns the first response that has records.
//!
//! Records in any other response would be leased in vain. So the pull first asks one partition leader at a time, with
//! calls that return at once. Only if no leader has records does the pull send a long poll to every leader.
//!
//! Opening a partition fixes its start offset. So a topic's first pull opens all partitions beforehand if one call
//! would not reach them all, or if the start depends on the time.
//!
//! Invariant: no call is cancelled, because its response may be on the way with leases. A call that outlives its pull
//! ends in the background, and releases the records that it has leased.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_delivery::queue_settings;
use busbar_proto::{NodeId, Reason, Refusal, TopicSelection, backoff::Backoff, ops};
use futures::future::BoxFuture;
use tokio::{sync::mpsc, time::Instant};

use super::{
    LeasedRecord, PullOptions, Queue, Settle, check_topics,
    exchange::{self, HEDGE_DELAY, Leases, RESPONSE_TIMEOUT, WAIT_MAX},
    is_moving_start,
};
use crate::{
    cluster::{
        staleness::Staleness,
        topic::TopicView,
        watch::{TopicSet, TopicWatch},
    },
    consumer::StartAt,
    error::ClientError,
    patterns::dead_letters::{DeadLetterError, ReplayCheck},
    resilience::RETRY_BACKOFF,
    runtime::{env::FAR, task::Kind},
};

/// The length of a long poll with several leaders, or with patterns. A poll that outlasts its pull only delays records.
const SHARED_WAIT: Duration = Duration::from_secs(1);
/// How often a pull that waits looks for new leaders and partitions.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The leader that was called, and either its leases with a partition's error, or the error of the whole call.
type Outcome = (NodeId, Result<(Leases, Option<ClientError>), ClientError>);
type PartitionsByLeader = BTreeMap<NodeId, Vec<ops::QueuePartition>>;

struct Leader {
    /// When the call in flight counts as slow, so that the pull stops waiting for it; `None` without a call.
    slow_at: Option<Instant>,
    /// Whether the leader's last call ended without an error.
    has_served: bool,
    retry_at: Instant,
    backoff: Backoff,
}

impl Leader {
    /// Whether a call is in flight, and is not slow yet.
    fn is_awaited(&self, now: Instant) -> bool {
        self.slow_at.is_some_and(|slow_at| now < slow_at)
    }

    /// Whether no call has ended yet, with or without an error.
    fn is_on_first_call(&self) -> bool {
        !self.has_served && self.backoff.failures() == 0
    }

    /// Whether no call is in flight, and the backoff is over.
    fn is_ready_for_call(&self, now: Instant) -> bool {
        self.slow_at.is_none() && self.retry_at <= now
    }
}

struct Pull<'a> {
    queue: &'a Queue,
    /// A matched topic stays after it has gone, because a call in flight may lease its records.
    topics: Vec<Arc<TopicWatch>>,
    matched: Option<Arc<TopicSet>>,
    request: ops::LeaseRequest,
    deadline: Instant,
    rotation: usize,
    /// The leaders that this pull has called.
    leaders: BTreeMap<NodeId, Leader>,
    outcomes: mpsc::Sender<Outcome>,
    last_error: Option<ClientError>,
}

pub(super) fn pull<'a>(
    queue: &'a Queue,
    names: &'a [&str],
    options: PullOptions,
) -> BoxFuture<'a, Result<Vec<LeasedRecord>, ClientError>> {
    Box::pin(async move {
        check_topics(names)?;
        if options.max_records == 0 {
            return Err(ClientError::InvalidOption { option: "max_records", found: "0".into(), rule: "at least 1" });
        }

        let selection = TopicSelection::parse(names)?;
        let mut request = queue.request(&options)?;
        let deadline = queue.cluster.env.now() + options.wait.min(FAR);
        let topics = queue.watch_named(&selection).await?;

        // The matches come first, because a named topic's offsets would make the queue look as if it had begun.
        let matched = open_matches(queue, selection, &request, options.start).await?;
        if !topics.iter().all(|topic| queue.is_opened(topic)) {
            // A pull may reach only one leader, and the queue would not count the records of the others.
            if options.start.needs_leader() || !has_single_leader(&topics) || matched.is_some() {
                open(queue, &topics, &request, options.start).await?;
            }

            // Noted last, so that a concurrent pull, or the retry of a failed one, waits for the start offsets too.
            queue.note_opened(&topics);
        }

        request.from_first_record = matched.is_some();

        loop {
            let (outcomes, received) = mpsc::channel(1);
            let pull = Pull {
                queue,
                topics: topics.clone(),
                matched: matched.clone(),
                request: request.clone(),
                deadline,
                rotation: queue.shared.rotation.fetch_add(1, Ordering::Relaxed),
                leaders: BTreeMap::new(),
                outcomes,
                last_error: None,
            };
            let leased = pull.run(received).await?;
            if !leased.iter().any(|leased| ReplayCheck::applies_to(&leased.record)) {
                return Ok(leased);
            }

            // An empty result must not hide a backlog.
            let current = without_outdated_replays(queue, leased).await?;
            if !current.is_empty() {
                return Ok(current);
            }
        }
    })
}

/// Finishes the replayed records whose key has a later record, and returns the other records.
async fn without_outdated_replays(queue: &Queue, leased: Vec<LeasedRecord>) -> Result<Vec<LeasedRecord>, ClientError> {
    let cluster = &queue.cluster;
    let started = cluster.env.now();
    let mut current = Vec::new();
    let mut settlements = Vec::new();
    let mut failure: Option<DeadLetterError> = None;
    for job in leased {
        if !ReplayCheck::applies_to(&job.record) {
            current.push(job);
            continue;
        }

        if failure.is_none() {
            let checked = queue.shared.replay_check.is_outdated(cluster, &job.record).await;
            match checked {
                Ok(false) => {
                    current.push(job);
                    continue;
                }
                Ok(true) => {
                    settlements.push((job.receipt, Settle::Ack));
                    continue;
                }
                Err(error) => failure = Some(error),
            }
        }
        settlements.push((job.receipt, Settle::Release { after: ReplayCheck::RETRY_DELAY }));
    }
    if !settlements.is_empty() {
        // If this fails, the leases expire, and the records are checked again.
        drop(queue.settle(settlements).await);
    }

    // A check holds only as long as the lease.
    let elapsed = cluster.env.now().saturating_duration_since(started);
    current.retain(|job| elapsed < job.lease);
    match failure.filter(|_| current.is_empty()) {
        None => Ok(current),
        Some(DeadLetterError::Client(error)) => Err(error),
        Some(error) => {
            let message = format!("a replayed record waits, because its key may have a later record: {error}");
            Err(Refusal::new(Reason::FailedPrecondition, message).into())
        }
    }
}

async fn open(
    queue: &Queue,
    topics: &[Arc<TopicWatch>],
    request: &ops::LeaseRequest,
    start: StartAt,
) -> Result<(), ClientError> {
    let opened = queue.open_partitions(topics, request, HEDGE_DELAY).await;
    // A start such as "latest" must be fixed now, or the queue would miss what is published meanwhile.
    if opened.is_err() && is_moving_start(start_setting(queue).await.as_deref(), start) {
        queue.require_start_offsets(topics, request).await?;
    }
    Ok(())
}

/// The topics that the patterns match; `None` without patterns. A selection's first pull fixes where the queue starts.
async fn open_matches(
    queue: &Queue,
    selection: TopicSelection,
    request: &ops::LeaseRequest,
    start: StartAt,
) -> Result<Option<Arc<TopicSet>>, ClientError> {
    if let Some(set) = queue.known_set(&selection) {
        return Ok(Some(set));
    }

    let Some(set) = TopicSet::open(&queue.cluster, &selection).await? else { return Ok(None) };
    let set = queue.without_dead_letters(&selection, set).await?;

    let beginning = queue.begin(&set).await?;
    open(queue, &beginning.topics, request, start).await?;
    queue.finish_beginning(beginning).await;
    queue.keep_set(selection, set.clone());
    Ok(Some(set))
}

impl Pull<'_> {
    /// Calls leaders until one has records. An empty result must not hide a backlog or an outage, so even after the
    /// deadline it needs a call to each leader, and one successful response.
    async fn run(mut self, mut outcomes: mpsc::Receiver<Outcome>) -> Result<Vec<LeasedRecord>, ClientError> {
        let cluster = &self.queue.cluster;
        let give_up_at = self.deadline.max(cluster.env.now() + cluster.request_timeout);
        let mut replay_additions = self.queue.replays().additions();
        loop {
            self.add_new_matches();
            let additions = self.queue.replays().additions();
            if std::mem::replace(&mut replay_additions, additions) != additions {
                // The leaders that have responded were not asked for the new replay topic.
                self.leaders.retain(|_, leader| leader.slow_at.is_some() || !leader.has_served);
            }

            let is_missing = |view: &TopicView| view.gone && !view.is_matched;
            if let Some(topic) = self.topics.iter().find(|topic| is_missing(&topic.view())) {
                return Err(Refusal::new(
                    Reason::UnknownTopic,
                    format!("topic {:?} was deleted or renamed", topic.name),
                )
                .into());
            }

            let now = cluster.env.now();
            let mut topics = self.queue.replays().of(&self.topics);
            topics.extend_from_slice(&self.topics);
            let partitions = exchange::by_leader(&topics);
            let has_response = self.has_response();
            let has_asked_all = partitions.keys().all(|node| self.leaders.contains_key(node));
            if now >= self.deadline && has_response && has_asked_all && !self.awaits_response(now) {
                return Ok(Vec::new());
            }
            if now >= give_up_at && !has_response {
                let no_leader = || Refusal::new(Reason::NoLeader, "no leader of the topics has responded").into();
                return Err(self.last_error.unwrap_or_else(no_leader));
            }

            // With a single leader there is no other response to waste, so it gets a long poll from the start.
            if !has_asked_all && partitions.len() > 1 {
                self.ask_next_leader(partitions, now);
            } else if now < self.deadline || !has_response || !has_asked_all {
                self.start_long_polls(partitions, now);
            }

            let wake_at = self.wake_at(now);
            if let Ok(Some(outcome)) = crate::time::timeout_at(wake_at, outcomes.recv()).await
                && let Some(leases) = self.note(outcome)?
            {
                return leases.take(&self.topics).await;
            }
        }
    }

    fn add_new_matches(&mut self) {
        let Some(set) = &self.matched else { return };
        let views = self.topics.iter().map(|topic| topic.view());
        let known: BTreeSet<_> = views.filter(|view| !view.gone).map(|view| view.id).collect();
        self.topics.extend(set.topics().into_iter().filter(|topic| !known.contains(&topic.view().id)));
    }

    /// Whether some leader's last call has succeeded, or no topic matches and so there is no leader to ask.
    fn has_response(&self) -> bool {
        self.leaders.values().any(|leader| leader.has_served) || self.topics.iter().all(|it| it.view().has_left_set())
    }

    /// Lets the environment lengthen an interval, unless a topic may start to match meanwhile.
    fn idle_interval(&self, usual: Duration) -> Duration {
        if self.matched.is_some() { usual } else { self.queue.cluster.env.idle_interval(usual) }
    }

    fn awaits_response(&self, now: Instant) -> bool {
        self.leaders.values().any(|leader| leader.is_awaited(now))
    }

    /// The next time at which a call turns slow, a backoff ends, the deadline passes, or the leaders need a check.
    fn wake_at(&self, now: Instant) -> Instant {
        let leader_times = self.leaders.values().map(|leader| leader.slow_at.unwrap_or(leader.retry_at));
        let future_times = leader_times.chain([self.deadline]).filter(|at| *at > now);
        let check_at = now + self.idle_interval(CHECK_INTERVAL);
        future_times.fold(check_at, Instant::min)
    }

    /// Sends a call that returns at once to one leader that has had none, unless an earlier call is still awaited.
    fn ask_next_leader(&mut self, by_leader: PartitionsByLeader, now: Instant) {
        if self.awaits_response(now) {
            return;
        }

        let unasked = self.rotated(by_leader).into_iter().find(|(node, _)| !self.leaders.contains_key(node));
        if let Some((node, partitions)) = unasked {
            self.call(node, partitions, Duration::ZERO, now);
        }
    }

    /// Sends a long poll to each leader that is ready for a call.
    fn start_long_polls(&mut self, by_leader: PartitionsByLeader, now: Instant) {
        // If a first call still returns records, those of the other leaders would be leased in vain.
        let has_several_leaders = by_leader.len() > 1;
        if has_several_leaders
            && self.leaders.values().any(|leader| leader.is_on_first_call() && leader.is_awaited(now))
        {
            return;
        }

        let is_shared = has_several_leaders || self.matched.is_some();
        let wait_max = if is_shared { SHARED_WAIT } else { self.idle_interval(WAIT_MAX) };
        let wait = self.deadline.saturating_duration_since(now).min(wait_max);
        for (node, partitions) in self.rotated(by_leader) {
            if self.leaders.get(&node).is_none_or(|leader| leader.is_ready_for_call(now)) {
                self.call(node, partitions, wait, now);
            }
        }
    }

    /// The leaders in this pull's order. Each pull starts at another leader, so that one backlog can't starve the rest.
    fn rotated(&self, by_leader: PartitionsByLeader) -> Vec<(NodeId, Vec<ops::QueuePartition>)> {
        let first = self.rotation % by_leader.len().max(1);
        let mut leaders = Vec::from_iter(by_leader);
        leaders.rotate_left(first);
        leaders
    }

    fn call(&mut self, node: NodeId, partitions: Vec<ops::QueuePartition>, wait: Duration, now: Instant) {
        let new = Leader { slow_at: None, has_served: false, retry_at: now, backoff: RETRY_BACKOFF };
        self.leaders.entry(node).or_insert(new).slow_at = Some(now + wait + HEDGE_DELAY);

        let queue = self.queue.clone();
        let outcomes = self.outcomes.clone();
        let mut request = self.request.clone();
        request.partitions = partitions;
        request.wait_ms = wait.as_micros().div_ceil(1000) as u32;

        self.queue.cluster.tasks.spawn(Kind::QueueCall, async move {
            let response = queue.exchange(node, request, wait + RESPONSE_TIMEOUT).await;
            drop(outcomes.send((node, response.map(|response| queue.leases(node, response.leased)))).await);
        });
    }

    /// Records the outcome of a call, and returns the call's leases if there are any.
    fn note(&mut self, (node, outcome): Outcome) -> Result<Option<Leases>, ClientError> {
        let error = match outcome {
            Ok((leases, _)) if !leases.is_empty() => return Ok(Some(leases)),
            Ok((_, error)) => error,
            Err(error) => {
                self.topics.iter().for_each(|topic| topic.request_refresh());
                Some(error)
            }
        };

        let env = &self.queue.cluster.env;
        let Some(leader) = self.leaders.get_mut(&node) else { return Ok(None) };
        leader.slow_at = None;
        leader.has_served = error.is_none();
        match error {
            Some(error) if !exchange::is_transient(&error) => return Err(error),
            Some(error) => {
                leader.retry_at = env.now() + leader.backoff.next_jittered(env.random(), None);
                self.last_error = Some(error);
            }
            None => leader.backoff.reset(),
        }
        Ok(None)
    }
}

/// Whether one node leads every partition.
fn has_single_leader(topics: &[Arc<TopicWatch>]) -> bool {
    let partitions: usize = topics.iter().map(|topic| topic.view().partitions() as usize).sum();
    exchange::by_leader(topics).values().any(|led| led.len() == partitions)
}

/// The queue's start setting, if readable. A pull needs no right to read settings, and must not wait for a silent node.
async fn start_setting(queue: &Queue) -> Option<String> {
    let reading = Staleness::allow(queue.setting(queue_settings::START));
    crate::time::timeout(HEDGE_DELAY, reading).await.ok()?.ok()?
}
