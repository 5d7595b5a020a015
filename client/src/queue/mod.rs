//! Queues without a session: leasing and settling records, and a queue's settings. A worker of
//! [`GroupBuilder::queue`](crate::GroupBuilder::queue) is built on the same calls.
//!
//! A leader *opens* a partition for a queue at the first request that names the partition. Only then does a start such
//! as "latest" become an offset, and the partition's backlog count.

// | module | job |
// |---|---|
// | `types`, `receipt` | the public types |
// | `exchange` | one Lease call, and the records in its response |
// | `pull`, `settle` | reach the partitions' leaders, through elections |
// | `matches` | the topics that patterns match, and where the queue starts in them |
// | `replays` | finds the queue's replay topics |

pub(crate) mod exchange;
mod matches;
mod pull;
mod receipt;
mod replays;
pub(crate) mod settle;
mod types;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use busbar_delivery::queue_settings::{DEAD_LETTER_TOPIC, DEFAULT_DEAD_LETTER_TOPIC};
use busbar_proto::{Reason, Refusal, TopicId, TopicSelection, derived::DerivedTopic, limits, ops};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use self::replays::ReplayTopics;
pub use self::{
    receipt::{InvalidReceipt, Receipt},
    types::{LeasedRecord, PullOptions, Settle, Settled},
};
use crate::{
    cluster::{
        Cluster,
        rpc::Rpc,
        staleness::Staleness,
        watch::{TopicSet, TopicWatch},
    },
    concurrent::{COSTLY_CALLS_AT_ONCE, LOOKUPS_AT_ONCE, try_all},
    consumer::StartAt,
    data_loss::LongDelays,
    dead_letter_topic,
    error::ClientError,
    patterns::dead_letters::ReplayCheck,
    resilience::RETRY_BACKOFF,
};

/// A queue: a group whose records the partitions' leaders lease to any number of workers. This handle holds no session,
/// so a record may be settled by another process than the one that pulled it. For a long-running worker, use
/// [`GroupBuilder::queue`](crate::GroupBuilder::queue).
///
/// Cheap to clone. Clones share the metadata of the topics that they have pulled from.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// use busbar_client::{PullOptions, Settle};
///
/// let queue = client.queue("resize");
/// for leased in queue.pull(&["jobs"], PullOptions::default()).await? {
///     println!("{:?}", leased.record.value());
///     queue.settle(vec![(leased.receipt, Settle::Ack)]).await.remove(0)?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Queue {
    pub(crate) cluster: Arc<Cluster>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    name: String,
    /// At most [`limits::MEMBER_TOPICS_MAX`].
    topics: Mutex<BTreeMap<String, Arc<TopicWatch>>>,
    /// The topics whose partitions a pull has opened. At most [`limits::MEMBER_TOPICS_MAX`].
    opened: Mutex<BTreeSet<TopicId>>,
    /// The topics of the patterns that were pulled.
    sets: Mutex<BTreeMap<TopicSelection, Arc<TopicSet>>>,
    replays: Arc<ReplayTopics>,
    replay_check: ReplayCheck,
    /// Chooses the leader that a pull asks first.
    rotation: AtomicUsize,
    long_delays: LongDelays,
}

impl Queue {
    pub(crate) fn new(cluster: Arc<Cluster>, name: String) -> Self {
        let rotation = AtomicUsize::new(cluster.env.random() as usize);
        Self {
            cluster,
            shared: Arc::new(Shared {
                name,
                topics: Mutex::default(),
                opened: Mutex::default(),
                sets: Mutex::default(),
                replays: Arc::default(),
                replay_check: ReplayCheck::default(),
                rotation,
                long_delays: LongDelays::default(),
            }),
        }
    }

    /// The name of the queue's group.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Leases records of `topics`. Returns as soon as there are some, and none after [`PullOptions::wait`].
    /// `topics` may have patterns, as in [`GroupBuilder::topics`](crate::GroupBuilder::topics).
    ///
    /// Cancel safe: records that are leased and not returned are released.
    ///
    /// # Errors
    /// An option is out of range, a topic does not exist, the group has members and is no queue, or no leader has
    /// responded within the request timeout.
    pub async fn pull(&self, topics: &[&str], options: PullOptions) -> Result<Vec<LeasedRecord>, ClientError> {
        pull::pull(self, topics, options).await
    }

    /// Makes the queue read `topics`, and leases nothing. The backlog is then counted before any worker has run, so
    /// that an autoscaler can start the first worker. `start` applies to the partitions without an offset, unless the
    /// queue has a start setting.
    ///
    /// # Errors
    /// A topic does not exist, the group has members and is no queue, or a partition's leader does not respond.
    pub async fn start(&self, topics: &[&str], start: StartAt) -> Result<(), ClientError> {
        self.start_boxed(topics, start).await
    }

    /// Not async, so that the callers' crates don't compile the body.
    fn start_boxed<'a>(&'a self, topics: &'a [&str], start: StartAt) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(self.open_topics(topics, start))
    }

    async fn open_topics(&self, topics: &[&str], start: StartAt) -> Result<(), ClientError> {
        check_topics(topics)?;
        let request = self.request(&PullOptions { start, ..PullOptions::default() })?;

        let selection = TopicSelection::parse(topics)?;
        let watches = self.watch_named(&selection).await?;

        if let Some(set) = TopicSet::open(&self.cluster, &selection).await? {
            let set = self.without_dead_letters(&selection, set).await?;
            let beginning = self.begin(&set).await?;
            self.open_with_retries(&beginning.topics, &request).await?;
            self.finish_beginning(beginning).await;
        }
        self.open_with_retries(&watches, &request).await
    }

    /// Makes sure that the queue has an offset in each partition, for a start position that moves with time. A partition
    /// that has an offset needs no leader, so workers can join a running queue during an outage.
    pub(crate) async fn require_start_offsets(
        &self,
        topics: &[Arc<TopicWatch>],
        request: &ops::LeaseRequest,
    ) -> Result<(), ClientError> {
        // If the queue can't be described, the partitions are opened as if none had an offset.
        let started = Staleness::allow(self.describe()).await.unwrap_or_default().partitions;
        let has_offsets = |topic: &Arc<TopicWatch>| {
            let count = started.iter().filter(|partition| *partition.topic == *topic.name).count();
            count >= partitions_to_open(topic)
        };
        if topics.iter().all(has_offsets) {
            return Ok(());
        }

        self.open_with_retries(topics, request).await
    }

    async fn open_with_retries(
        &self,
        watches: &[Arc<TopicWatch>],
        request: &ops::LeaseRequest,
    ) -> Result<(), ClientError> {
        let env = &self.cluster.env;
        let deadline = env.now() + self.cluster.request_timeout;
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.open_partitions(watches, request, settle::FIRST_TIMEOUT).await {
                Err(error) if exchange::is_transient(&error) && env.now() < deadline => {
                    watches.iter().for_each(|topic| topic.request_refresh());
                    crate::time::sleep(backoff.next_jittered(env.random(), None)).await;
                }
                done => return done,
            }
        }
    }

    /// Makes each leader open its partitions, by sending an empty list of settlements for each. Opening fixes where a
    /// new queue starts, so that the queue gets what is published from now on.
    pub(crate) async fn open_partitions(
        &self,
        topics: &[Arc<TopicWatch>],
        request: &ops::LeaseRequest,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let by_leader = exchange::by_leader(topics);
        let partitions_with_leader: usize = by_leader.values().map(Vec::len).sum();
        let calls = by_leader.into_iter().map(|(node, partitions)| {
            let mut request = request.clone();
            for partition in partitions {
                let mut nothing = ops::PartitionSettlements::default();
                nothing.partition = Some(partition);
                request.settlements.push(nothing);
            }
            self.exchange(node, request, timeout)
        });

        for response in join_all(calls).await {
            if let Some(error) = response?.settled.into_iter().find_map(|partition| partition.error) {
                let reason = Reason::from_text(&error.reason).unwrap_or(Reason::Internal);
                return Err(Refusal::new(reason, error.message).into());
            }
        }

        let all_partitions: usize = topics.iter().map(|topic| partitions_to_open(topic)).sum();
        if partitions_with_leader < all_partitions {
            return Err(Refusal::new(Reason::NoLeader, "a partition of the queue has no leader").into());
        }
        Ok(())
    }

    /// Settles records, and returns a result for each, in order, once it is durable. It retries through elections, for
    /// up to the request timeout. After an error that [is retryable](ClientError::is_retryable), the settlement may have
    /// taken effect, and may be sent again.
    pub async fn settle(&self, settlements: Vec<(Receipt, Settle)>) -> Vec<Result<Settled, ClientError>> {
        settle::settle(self, settlements).await
    }

    /// Creates `T.dlq` for each topic `T` if it is missing. Does nothing if the queue has another setting for dead
    /// letters, and skips patterns: a leader creates the dead-letter topic of a matched topic when that is needed.
    ///
    /// # Errors
    /// A topic does not exist, the caller lacks a right, or no broker responds.
    pub async fn use_default_dead_letters(&self, topics: &[&str]) -> Result<(), ClientError> {
        self.default_dead_letters(topics).await
    }

    fn default_dead_letters<'a>(&'a self, topics: &'a [&str]) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            check_topics(topics)?;
            let selection = TopicSelection::parse(topics)?;
            let topics: Vec<&str> = selection.names().collect();
            if topics.is_empty() {
                return Ok(());
            }

            let setting = match self.setting(DEAD_LETTER_TOPIC).await {
                // A worker needs no right to read the settings.
                Err(ClientError::Refused(refusal)) if refusal.denies_access() => None,
                setting => setting?,
            };
            if setting.is_some_and(|setting| setting != DEFAULT_DEAD_LETTER_TOPIC) {
                return Ok(());
            }

            let names = Vec::from_iter(topics.iter().map(|topic| DerivedTopic::dead_letters_of(topic)));
            let mut creations = Vec::new();
            for (topic, name) in topics.iter().zip(&names) {
                dead_letter_topic::check_unread(&topics, name)?;
                creations.push(dead_letter_topic::create_if_missing(&self.cluster, topic, name));
            }
            try_all(COSTLY_CALLS_AT_ONCE, creations).await?;
            Ok(())
        })
    }

    /// The queue's workers, and the backlog of each partition.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP` if the group does not exist or is no queue.
    pub async fn describe(&self) -> Result<ops::DescribeQueueResponse, ClientError> {
        let mut request = ops::DescribeQueueRequest::default();
        request.group = self.name().to_owned();
        self.call("describe the queue", request).await
    }

    /// Every setting by name, with its value unless that is the default. The queue need not exist.
    ///
    /// # Errors
    /// The caller lacks the right, or no broker responds.
    pub async fn settings(&self) -> Result<Vec<(String, Option<String>)>, ClientError> {
        let mut request = ops::GetQueueSettingsRequest::default();
        request.group = self.name().to_owned();
        let response = self.call("read the queue's settings", request).await?;
        Ok(response.settings.into_iter().map(|setting| (setting.name, setting.value)).collect())
    }

    /// Changes all of these settings, or none. `None` restores a default. The queue need not exist.
    ///
    /// # Errors
    /// A name or value is invalid, the caller lacks a right, or no broker responds.
    pub async fn configure(&self, settings: Vec<(String, Option<String>)>) -> Result<(), ClientError> {
        let mut request = ops::SetQueueSettingsRequest::default();
        request.group = self.name().to_owned();
        for (name, value) in settings {
            let mut setting = ops::QueueSetting::default();
            setting.name = name;
            setting.value = value;
            request.settings.push(setting);
        }
        self.call("change the queue's settings", request).await.map(drop)
    }

    pub(crate) async fn setting(&self, name: &str) -> Result<Option<String>, ClientError> {
        Ok(self.settings().await?.into_iter().find_map(|(found, value)| value.filter(|_| found == name)))
    }

    /// Makes a call that any node serves, and that may be repeated.
    pub(crate) fn call<'a, R: Rpc + Send + 'a>(
        &'a self,
        what: &'static str,
        request: R,
    ) -> BoxFuture<'a, Result<R::Response, ClientError>> {
        Box::pin(async move { self.cluster.ask(what, &request).await })
    }

    /// The metadata of the topics that `selection` names, in their order.
    pub(crate) fn watch_named<'a>(
        &'a self,
        selection: &'a TopicSelection,
    ) -> BoxFuture<'a, Result<Vec<Arc<TopicWatch>>, ClientError>> {
        Box::pin(try_all(LOOKUPS_AT_ONCE, selection.names().map(|name| self.watch(name))))
    }

    /// The metadata of a topic. A name whose topic was deleted is looked up again.
    pub(crate) async fn watch(&self, topic: &str) -> Result<Arc<TopicWatch>, ClientError> {
        let known = self.shared.topics.lock().get(topic).cloned();
        if let Some(watch) = known.filter(|watch| !watch.view().gone) {
            return Ok(watch);
        }

        let watch = TopicWatch::open(&self.cluster, topic).await?;
        let mut topics = self.shared.topics.lock();
        topics.remove(topic);
        if topics.len() >= limits::MEMBER_TOPICS_MAX {
            topics.pop_first();
        }
        topics.insert(topic.to_owned(), watch.clone());
        Ok(watch)
    }

    fn is_opened(&self, topic: &TopicWatch) -> bool {
        let id = topic.view().id;
        self.shared.opened.lock().contains(&id)
    }

    fn note_opened(&self, topics: &[Arc<TopicWatch>]) {
        let ids: BTreeSet<TopicId> = topics.iter().map(|topic| topic.view().id).collect();
        let mut opened = self.shared.opened.lock();
        opened.extend(&ids);
        if opened.len() > limits::MEMBER_TOPICS_MAX {
            *opened = ids;
        }
    }

    pub(crate) fn known_watch(&self, id: TopicId) -> Option<Arc<TopicWatch>> {
        // After a rename, the handle may also have the ended watch of the old name.
        let topics = self.shared.topics.lock();
        let named =
            topics.values().filter(|watch| watch.view().id == id).min_by_key(|watch| watch.view().gone).cloned();
        drop(topics);
        named.or_else(|| self.matched_watch(id)).or_else(|| self.replays().get(id))
    }

    pub(crate) fn replays(&self) -> &Arc<ReplayTopics> {
        &self.shared.replays
    }
}

/// A matched topic that has gone needs no offsets.
fn partitions_to_open(topic: &TopicWatch) -> usize {
    let view = topic.view();
    if view.has_left_set() { 0 } else { view.partitions() as usize }
}

fn check_topics(topics: &[&str]) -> Result<(), ClientError> {
    if (1..=limits::MEMBER_TOPICS_MAX).contains(&topics.len()) {
        Ok(())
    } else {
        Err(ClientError::InvalidOption { option: "topics", found: topics.len().to_string(), rule: "1 to 100 topics" })
    }
}

/// Whether a queue's start position moves with time. The queue's setting overrides the caller's option.
pub(crate) fn is_moving_start(setting: Option<&str>, option: StartAt) -> bool {
    setting.map_or(option.needs_leader(), |start| start != "earliest")
}
