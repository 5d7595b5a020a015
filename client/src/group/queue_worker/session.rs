//! A worker joins its queue, sends heartbeats, and leaves. No lease depends on this session, which only lists the
//! worker for operators, and keeps the group from being reset or deleted.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_delivery::queue_settings;
use busbar_proto::ops;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{QueueWorker, driver::Driver, options, state::State};
use crate::{
    cluster::{
        Cluster,
        watch::{TopicSet, TopicWatch},
    },
    error::ClientError,
    group::{
        DeadLetterPolicy, GroupConsumer,
        control::Controls,
        dead_letter::DlqProducers,
        member::{Member, Options, matches},
        priority::RankOrder,
    },
    queue::{PullOptions, Queue, exchange, is_moving_start, settle::FIRST_TIMEOUT},
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a deleted topic is looked up at least, however rare the heartbeats are.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Joins a queue. The options have been checked.
pub(in crate::group) async fn join(
    cluster: Arc<Cluster>,
    mut options: Options,
    dead_letter: &DeadLetterPolicy,
) -> Result<GroupConsumer, ClientError> {
    let queue = Queue::new(cluster.clone(), options.group.clone());
    let topics = queue.watch_named(&options.wanted).await?;

    let settings = match queue.settings().await {
        // A worker needs no right to read the settings.
        Err(ClientError::Refused(refusal)) if refusal.denies_access() => Vec::new(),
        settings => settings?,
    };
    options::adopt(&mut options, &settings);
    if let Some(set) = options.matched.take() {
        options.matched = Some(queue.without_dead_letters(&options.wanted, set).await?);
    }

    let wants_dead_letters = *dead_letter != DeadLetterPolicy::Off;
    // An empty topic name turns the queue's dead letters off.
    let keeps_dead_letters = setting(&settings, queue_settings::DEAD_LETTER_TOPIC) != Some("");
    if keeps_dead_letters && !wants_dead_letters {
        let group = &options.group;
        tracing::warn!(
            "one worker can't turn a queue's dead letters off: run `busbar group set {group} --dead-letter off`"
        );
    }

    let dlq = DlqProducers::of_queue(&options.group, keeps_dead_letters);
    let id = format!("{:016x}{:016x}", cluster.env.random(), cluster.env.random());
    let member = Member::new(cluster, options, dlq);
    Controls::update(&member);

    let worker = QueueWorker::new(member.clone(), queue, id, topics);
    let mut request = worker.queue.request(&worker.pull_options())?;
    let has_moving_start = is_moving_start(setting(&settings, queue_settings::START), member.options.from);
    if let Some(set) = &member.options.matched {
        worker.queue.keep_set(member.options.wanted.clone(), set.clone());
        let starting = worker.queue.starting_topics(set).await?.unwrap_or_else(|| set.topics());
        *worker.listed.lock() = starting;
    }

    // The heartbeat fails if the group has members and is no queue. It comes first, so that such a group gets no
    // dead-letter topics.
    let mut first_heartbeat = worker.heartbeat_request();
    first_heartbeat.selection = member.options.wanted.texts();
    let interval = worker.heartbeat(first_heartbeat).await?;
    let names: Vec<&str> = member.options.topics.iter().map(String::as_str).collect();
    if wants_dead_letters && let Err(error) = worker.queue.use_default_dead_letters(&names).await {
        worker.leave().await;
        return Err(error);
    }

    let mut topics = worker.topics.lock().clone();
    topics.extend_from_slice(&worker.listed.lock());
    // A leader fixes where a new queue starts in a partition when it opens the partition. `require_start_offsets` is
    // content with an existing offset, so a worker can join a running queue while a leader is missing.
    let opened = worker.queue.open_partitions(&topics, &request, FIRST_TIMEOUT).await;
    // A queue that starts at the earliest record misses nothing if a partition opens only with the first lease.
    // A start that moves, such as the latest record, must be fixed now, or records published meanwhile would be
    // skipped.
    if opened.is_err()
        && has_moving_start
        && let Err(error) = worker.queue.require_start_offsets(&topics, &request).await
    {
        worker.leave().await;
        return Err(error);
    }

    if let Some(set) = member.options.matched.clone() {
        request.from_first_record = true;
        member.tasks.spawn(Kind::TopicWatch, worker.clone().open_matches(set, request.clone()));
        matches::follow(&member);
    }

    worker.topics.lock().iter().for_each(|topic| member.warn_when_deleted(topic));
    member.counters.joins.add(1);
    member.tasks.spawn(Kind::GroupPolicies, Controls::follow(member.clone()));
    member.tasks.spawn(Kind::GroupPolicies, member.controls.events.clone().run());
    member.tasks.spawn(Kind::GroupSession, worker.clone().stay(interval));
    member.tasks.spawn(Kind::QueueWorker, Driver::new(worker.clone(), request).run());
    Ok(GroupConsumer::new(member, Some(worker)))
}

/// The value of one of the queue's settings; `None` if it is not set.
fn setting<'a>(settings: &'a [(String, Option<String>)], wanted: &str) -> Option<&'a str> {
    settings.iter().filter(|(name, _)| name == wanted).find_map(|(_, value)| value.as_deref())
}

impl QueueWorker {
    fn new(member: Arc<Member>, queue: Queue, id: String, topics: Vec<Arc<TopicWatch>>) -> Arc<Self> {
        // Only `busbar push` keeps a breaker of its own in a queue, with the policy of its first topic or pattern.
        let breaker = match member.options.topics.first() {
            Some(topic) if member.options.rules.keeps_breaker_in_queue => Some(Controls::of(&member, topic)),
            _ => None,
        };
        let topics = Mutex::new(topics);
        let listed = Mutex::default();
        let state = State::new(RankOrder::new(&member.options));
        Arc::new(Self {
            member,
            queue,
            id,
            topics,
            listed,
            breaker,
            state: Mutex::new(state),
            outage: Mutex::default(),
            wake_driver: Notify::new(),
        })
    }

    fn pull_options(&self) -> PullOptions {
        let options = &self.member.options;
        // Up to half of the last response may still be there when the next arrives.
        let max_bytes = u32::try_from(options.credit_bytes / 2).unwrap_or(u32::MAX).max(1);
        let version = options.version.clone();
        let worker = Some(self.id.clone());
        PullOptions { max_bytes, start: options.from, version, worker, ..PullOptions::default() }
    }

    fn heartbeat_request(&self) -> ops::WorkerHeartbeatRequest {
        let options = &self.member.options;
        let mut request = ops::WorkerHeartbeatRequest::default();
        request.group = options.group.clone();
        request.worker = self.id.clone();
        request.topics = options.wanted.names().map(str::to_owned).collect();
        request.has_patterns = options.matched.is_some();
        request.matched_topics = self.listed.lock().iter().map(|topic| topic.name.to_string()).collect();
        request.name = match options.member_name.as_str() {
            "" => self.member.cluster.pool.name.as_str().to_owned(),
            name => name.to_owned(),
        };
        request
    }

    /// Sends a heartbeat, and returns the time until the next.
    async fn heartbeat(&self, request: ops::WorkerHeartbeatRequest) -> Result<Duration, ClientError> {
        let response = self.queue.call("join the queue", request).await?;
        Ok(Duration::from_millis(response.interval_ms).max(INTERVAL_MIN))
    }

    /// Sends heartbeats until the worker stops, and finds the topics that were deleted and created again.
    async fn stay(self: Arc<Self>, mut interval: Duration) {
        loop {
            drop(crate::time::timeout(interval, self.topic_lookup_due()).await);
            match self.heartbeat(self.heartbeat_request()).await {
                Ok(next) => interval = next,
                Err(error) if exchange::is_transient(&error) => interval = interval.min(RETRY_INTERVAL),
                Err(error) => return self.fail(error),
            }

            let topics = self.topics.lock().clone();
            for (index, topic) in topics.iter().enumerate() {
                let is_gone = topic.view().gone;
                if is_gone && let Ok(created) = self.queue.watch(&topic.name).await {
                    self.member.warn_when_deleted(&created);
                    self.topics.lock()[index] = created;
                }
            }
        }
    }

    /// Opens the partitions of each topic that starts to match, so that its backlog counts while the worker is busy.
    async fn open_matches(self: Arc<Self>, set: Arc<TopicSet>, request: ops::LeaseRequest) {
        let mut changes = set.subscribe();
        let mut backoff = RETRY_BACKOFF;
        loop {
            self.listed.lock().retain(|topic| !topic.view().gone);
            let listed: BTreeSet<_> = self.listed.lock().iter().map(|topic| topic.view().id).collect();
            let mut added = self.fitting_matches();
            added.retain(|topic| !listed.contains(&topic.view().id));

            if let Err(error) = self.queue.open_partitions(&added, &request, FIRST_TIMEOUT).await {
                tracing::debug!(queue = self.queue.name(), %error, "cannot open the matched topics yet");
                crate::time::sleep(backoff.next_jittered(self.member.cluster.env.random(), None)).await;
                continue;
            }

            self.listed.lock().append(&mut added);
            backoff.reset();
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns when it is time to look up a deleted topic, and never while all topics exist. Cancel safe.
    async fn topic_lookup_due(&self) {
        let mut deletions = FuturesUnordered::new();
        for topic in self.topics.lock().iter() {
            let mut views = topic.subscribe();
            deletions.push(async move { drop(views.wait_for(|view| view.gone).await) });
        }

        deletions.next().await;
        crate::time::sleep(LOOKUP_INTERVAL).await;
    }

    /// If this fails, the worker stays listed until its session timeout.
    pub(super) async fn leave(&self) {
        let mut request = self.heartbeat_request();
        request.leave = true;
        drop(crate::time::timeout(LEAVE_TIMEOUT, self.queue.call("leave the queue", request)).await);
    }

    pub(super) fn fail(&self, error: ClientError) {
        self.member.fail_refused(match error {
            ClientError::Refused(refusal) => refusal,
            other => busbar_proto::Refusal::new(busbar_proto::Reason::Internal, other.to_string()),
        });
        self.wake_driver.notify_one();
    }
}
