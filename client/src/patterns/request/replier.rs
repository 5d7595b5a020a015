//! [`Replier`] publishes replies to the address in their requests, with one producer per reply topic.
//!
//! Invariants: a reply carries its request's correlation id unchanged. There are at most [`limits::REPLY_TOPICS_MAX`]
//! cached producers, because requests may name any topic. An evicted producer still delivers the replies that it has
//! accepted.

use std::{
    collections::HashMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use busbar_proto::{NamePattern, TopicName, limits, ops::TopicRole};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{
    destinations::Destinations,
    error::ReplyError,
    headers::{self, NoAddress, ReplyAddress},
};
use crate::{
    cluster::Cluster,
    consumer::ConsumedRecord,
    error::{ClientError, DeliveryError, SendError},
    group::SettleError,
    producer::{Delivery, Producer, ProducerBuilder},
    record::Record,
    runtime::task::{Kind, Tasks},
    topic_link,
};

/// Replies to requests that any consumer has read. Cheap to clone; clones share their producers.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::Record;
///
/// let replier = client.replier();
/// let mut consumer = client.consumer("prices").build().await?;
/// while let Some(request) = consumer.next().await? {
///     replier.reply(&request, Record::new("12.50")).await?.await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Replier {
    core: Arc<Core>,
    destinations: Arc<Destinations>,
}

/// The counters of a replier.
///
/// ```no_run
/// # fn example(replier: busbar_client::Replier) {
/// let stats = replier.stats();
/// println!("{} replies, {} of them failures", stats.replies, stats.failures);
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplierStats {
    /// Replies accepted for sending, including failure replies.
    pub replies: u64,
    /// Failure replies accepted for sending.
    pub failures: u64,
    /// Replies not accepted, for example because the address is invalid or the topic does not exist.
    pub refused: u64,
    /// The number of topics that currently have a producer.
    pub topics: u64,
}

#[derive(Debug)]
struct Core {
    cluster: Arc<Cluster>,
    tasks: Tasks,
    producers: Mutex<Producers>,
    draining: Arc<Draining>,
    replies: AtomicU64,
    failures: AtomicU64,
    refused: AtomicU64,
}

impl Drop for Core {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

/// A producer that is built on first use.
type LazyProducer = Arc<OnceCell<Producer>>;

#[derive(Debug, Default)]
struct Producers {
    by_topic: HashMap<TopicName, CachedProducer>,
    /// Counts uses, for least-recently-used eviction.
    clock: u64,
    closed: bool,
}

/// Evicted producers that still have replies to deliver, each under a unique number.
#[derive(Debug, Default)]
struct Draining {
    producers: Mutex<HashMap<u64, Producer>>,
    count: AtomicU64,
}

impl Draining {
    fn one(&self) -> Option<(u64, Producer)> {
        self.producers.lock().iter().next().map(|(number, producer)| (*number, producer.clone()))
    }
}

#[derive(Debug)]
struct CachedProducer {
    slot: LazyProducer,
    /// The value of `Producers::clock` at the last use.
    last: u64,
}

impl Producers {
    /// Returns the topic's slot, and the slot that was evicted for it, if any. `None` if the replier is closed.
    fn slot(&mut self, topic: &TopicName) -> Option<(LazyProducer, Option<LazyProducer>)> {
        if self.closed {
            return None;
        }

        // A topic that is created again is another topic, which the old producer can't reach.
        if self.by_topic.get(topic).and_then(|used| used.slot.get()).is_some_and(Producer::is_topic_deleted) {
            self.by_topic.remove(topic);
        }

        self.clock += 1;
        let last = self.clock;
        if let Some(used) = self.by_topic.get_mut(topic) {
            used.last = last;
            return Some((used.slot.clone(), None));
        }

        let mut evicted = None;
        if self.by_topic.len() >= limits::REPLY_TOPICS_MAX {
            let oldest = self.by_topic.iter().min_by_key(|(_, used)| used.last).map(|(topic, _)| topic.clone());
            evicted = oldest.and_then(|oldest| self.by_topic.remove(&oldest)).map(|used| used.slot);
        }

        let slot = LazyProducer::default();
        self.by_topic.insert(topic.clone(), CachedProducer { slot: slot.clone(), last });
        Some((slot, evicted))
    }

    /// Whether this is still the topic's slot.
    fn holds(&self, topic: &TopicName, slot: &LazyProducer) -> bool {
        self.by_topic.get(topic).is_some_and(|used| Arc::ptr_eq(&used.slot, slot))
    }

    /// Removes the slot if it is still the topic's.
    fn drop_slot(&mut self, topic: &TopicName, slot: &LazyProducer) {
        if self.holds(topic, slot) {
            self.by_topic.remove(topic);
        }
    }
}

impl Replier {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let tasks = cluster.tasks.child();
        let replies = AtomicU64::new(0);
        let failures = AtomicU64::new(0);
        let refused = AtomicU64::new(0);
        let producers = Mutex::default();
        let draining = Arc::default();
        let core = Arc::new(Core { cluster, tasks, producers, draining, replies, failures, refused });
        Self { core, destinations: Arc::default() }
    }

    /// Also replies to these topics. In a cluster that enforces ACLs, a reply otherwise goes only to a default reply
    /// topic of its request's topic, so that a requester can't use the responder's rights to write elsewhere.
    #[must_use]
    pub fn reply_topics(self, topics: impl IntoIterator<Item = NamePattern>) -> Self {
        Self { destinations: Arc::new(Destinations::new(topics.into_iter().collect())), ..self }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.core.cluster
    }

    /// Settles a request in the background.
    pub(super) fn settle(&self, settling: impl Future<Output = Result<(), SettleError>> + Send + 'static) {
        self.core.tasks.spawn(Kind::SettleRequest, async move {
            if let Err(late) = settling.await {
                tracing::debug!(%late, "a request was replied to but settled too late; it will be redelivered");
            }
        });
    }

    /// Whether a record asks for a reply.
    pub fn expects_reply(record: &ConsumedRecord) -> bool {
        ReplyAddress::of(record) != Err(NoAddress::NotAsked)
    }

    /// Sends a reply to the topic and partition that the request names. The returned [`Delivery`] resolves when the
    /// reply is stored or has failed.
    ///
    /// Cancel safe: if the future is dropped, the reply is not sent.
    ///
    /// # Errors
    /// [`ReplyError`]: the record does not ask for a reply, or the reply cannot be sent to its address.
    pub async fn reply(&self, to: &ConsumedRecord, reply: impl Into<Record>) -> Result<Delivery, ReplyError> {
        let reply = reply.into();
        let is_failure = headers::is_failure(&reply);
        let sent = self.send(to, reply).await;
        self.core.failures.fetch_add(u64::from(is_failure && sent.is_ok()), Ordering::Relaxed);
        let counter = if sent.is_ok() { &self.core.replies } else { &self.core.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        sent
    }

    /// Sends a failure reply, which the requester gets as [`RequestError::Failed`](super::RequestError::Failed). The
    /// message is truncated to 1 KiB.
    ///
    /// # Errors
    /// As [`Self::reply`].
    pub async fn fail(&self, to: &ConsumedRecord, message: &str) -> Result<Delivery, ReplyError> {
        let mut reply = Record::default();
        headers::fail(&mut reply, message);
        self.reply(to, reply).await
    }

    /// Returns the replier's counters.
    pub fn stats(&self) -> ReplierStats {
        let core = &self.core;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ReplierStats {
            replies: read(&core.replies),
            failures: read(&core.failures),
            refused: read(&core.refused),
            topics: core.producers.lock().by_topic.len() as u64,
        }
    }

    /// Closes the replier and all its clones, and delivers the replies that it has accepted.
    ///
    /// # Errors
    /// The error of the first reply that could not be delivered.
    pub async fn close(&self) -> Result<(), DeliveryError> {
        self.shut_down().await
    }

    fn shut_down(&self) -> BoxFuture<'_, Result<(), DeliveryError>> {
        Box::pin(async move {
            let left = {
                let mut producers = self.core.producers.lock();
                producers.closed = true;
                std::mem::take(&mut producers.by_topic)
            };

            let mut closed = Ok(());
            for producer in left.values().filter_map(|used| used.slot.get()) {
                let ended = producer.close().await;
                closed = closed.and(ended);
            }

            // Concurrent replies may add more draining producers.
            while let Some((number, producer)) = self.core.draining.one() {
                let ended = producer.close().await;
                closed = closed.and(ended);
                self.core.draining.producers.lock().remove(&number);
            }
            closed
        })
    }

    async fn send(&self, to: &ConsumedRecord, mut reply: Record) -> Result<Delivery, ReplyError> {
        let address = ReplyAddress::of(to).map_err(|error| match error {
            NoAddress::NotAsked => ReplyError::NotAsked,
            NoAddress::Malformed(error) => ReplyError::Address(error),
        })?;
        let topic = address.topic.clone();
        self.destinations.check(self.cluster(), to.topic(), topic.as_str()).await?;
        address.apply_to(&mut reply);
        reply.continue_trace_of(to);

        let (slot, producer) = self.producer(&topic).await?;
        let sent = producer.send(reply).await;

        // The reply is accepted, so cancel safety forbids awaiting from here on.
        let mut producers = self.core.producers.lock();
        match sent {
            // The next reply looks up the topic name again.
            Err(SendError::TopicGone { .. }) => producers.drop_slot(&topic, &slot),
            // The producer was evicted or closed meanwhile, so nothing else keeps it alive until this reply is
            // delivered.
            Ok(_) if !producers.holds(&topic, &slot) => self.drain(producer),
            _ => {}
        }
        Ok(sent?)
    }

    /// Keeps an evicted producer alive until its replies are delivered. Callers that still hold it may keep sending.
    fn drain(&self, producer: Producer) {
        let draining = self.core.draining.clone();
        let number = draining.count.fetch_add(1, Ordering::Relaxed);
        draining.producers.lock().insert(number, producer.clone());
        self.core.tasks.spawn(Kind::ReplyProducerClose, async move {
            if let Err(error) = producer.flush().await {
                tracing::warn!(topic = producer.topic(), %error, "a reply was not delivered");
            }
            draining.producers.lock().remove(&number);
        });
    }

    /// The topic's slot in the cache, and the slot's producer. The first caller builds the producer, outside the lock.
    async fn producer(&self, topic: &TopicName) -> Result<(LazyProducer, Producer), ReplyError> {
        let slot = {
            // Evict under the lock, so that `close` always finds the evicted producer.
            let mut producers = self.core.producers.lock();
            let (slot, evicted) = producers.slot(topic).ok_or(ReplyError::Closed)?;
            if let Some(evicted) = evicted
                && let Some(producer) = evicted.get()
            {
                self.drain(producer.clone());
            }
            slot
        };

        match slot.get_or_try_init(|| open_producer(&self.core.cluster, topic.as_str())).await {
            // A `close` during the build has missed this producer, and would not wait for its replies.
            Ok(_) if self.core.producers.lock().closed => Err(ReplyError::Closed),
            Ok(producer) => Ok((slot.clone(), producer.clone())),
            Err(source) => {
                self.core.producers.lock().drop_slot(topic, &slot);
                Err(ReplyError::Topic { topic: topic.as_str().to_owned(), source: Box::new(source) })
            }
        }
    }
}

async fn open_producer(cluster: &Arc<Cluster>, topic: &str) -> Result<Producer, ClientError> {
    // `addressed` keeps the cluster's policies from diverting a reply to a topic that the requester does not read.
    let producer = ProducerBuilder::new(cluster.clone(), topic.to_owned()).addressed().build().await?;
    topic_link::link(cluster, None, TopicRole::Replies, topic).await;
    Ok(producer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(number: usize) -> TopicName {
        format!("t{number}").parse().expect("a name")
    }

    #[test]
    fn the_least_recently_used_producer_is_evicted() {
        let mut producers = Producers::default();
        for number in 0..limits::REPLY_TOPICS_MAX {
            assert!(producers.slot(&topic(number)).is_some_and(|(_, evicted)| evicted.is_none()));
        }
        let (first, evicted) = producers.slot(&topic(0)).expect("open");
        assert!(evicted.is_none());
        let second = producers.by_topic[&topic(1)].slot.clone();
        let (_, evicted) = producers.slot(&topic(limits::REPLY_TOPICS_MAX)).expect("open");
        assert!(evicted.is_some_and(|evicted| Arc::ptr_eq(&evicted, &second)), "the first was used since");
        assert_eq!(producers.by_topic.len(), limits::REPLY_TOPICS_MAX);
        producers.drop_slot(&topic(0), &second);
        assert!(producers.by_topic.contains_key(&topic(0)), "not its slot");
        producers.drop_slot(&topic(0), &first);
        assert!(!producers.by_topic.contains_key(&topic(0)));
        producers.closed = true;
        assert!(producers.slot(&topic(2)).is_none());
    }
}
