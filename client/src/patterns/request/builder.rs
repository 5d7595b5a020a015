//! The builders of [`Requester`] and [`Responder`].

use std::sync::Arc;

use busbar_proto::{GroupName, NamePattern, limits, ops::TopicRole};
use futures::{FutureExt as _, future::BoxFuture};

use super::{
    presence::Presence,
    replier::Replier,
    reply_reader, reply_topic,
    requester::{Core, Parts, Requester},
    responder::{Responder, Source},
};
use crate::{
    admin::TopicOptions,
    cluster::{
        Cluster, connect,
        deferred::{self, Start},
    },
    consumer::{Consumer, ConsumerBuilder, OnLoss, StartAt},
    error::{ClientError, SendError},
    group::{DeadLetterPolicy, GroupBuilder},
    patterns::access,
    producer::{Producer, ProducerBuilder},
    runtime::task::Kind,
    topic_link,
};

/// The default limit on requests that wait for a reply.
const IN_FLIGHT_DEFAULT: usize = 1 << 16;

/// The topic and the partition of a requester's replies, and their reader.
type Replies = ((String, u32), Consumer);

/// Configures and creates a [`Requester`].
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let prices = client.requester("prices").in_flight(1000).reply_topic("replies").build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct RequesterBuilder {
    cluster: Arc<Cluster>,
    topic: String,
    reply_topic: Option<String>,
    reply_topic_options: Option<TopicOptions>,
    producer: Option<Producer>,
    responder_group: Option<String>,
    in_flight: usize,
}

impl RequesterBuilder {
    pub(crate) fn new(cluster: Arc<Cluster>, topic: String) -> Self {
        Self {
            cluster,
            topic,
            reply_topic: None,
            reply_topic_options: None,
            producer: None,
            responder_group: None,
            in_flight: IN_FLIGHT_DEFAULT,
        }
    }

    /// Names the responders' group. While it has no member, requests fail at once with
    /// [`NoResponder`](super::RequestError::NoResponder). This needs no right to the group, and no round trip while
    /// responders run. A responder that has crashed is a member until its session ends.
    pub fn responder_group(mut self, group: impl Into<String>) -> Self {
        self.responder_group = Some(group.into());
        self
    }

    /// Sets the reply topic, which must exist. Requesters may share one: each reads one randomly chosen partition.
    /// Default: `<topic>.replies`, which [`Self::build`] creates if it is missing. In a cluster with access control,
    /// each principal has its own `<topic>.replies.<tag>`, and responders must list any other topic
    /// ([`ResponderBuilder::reply_topics`]).
    pub fn reply_topic(mut self, name: impl Into<String>) -> Self {
        self.reply_topic = Some(name.into());
        self
    }

    /// Sets the options for creating a missing `<topic>.replies`. Default: up to 8 partitions, as many replicas as the
    /// request topic, durability `replicated`, and one hour of retention.
    pub fn reply_topic_options(mut self, options: TopicOptions) -> Self {
        self.reply_topic_options = Some(options);
        self
    }

    /// Sends requests through this producer, which must be for the same topic and stays open when the requester closes.
    /// Default: a producer of its own with default options.
    pub fn producer(mut self, producer: Producer) -> Self {
        self.producer = Some(producer);
        self
    }

    /// Limits the requests that wait for a reply; further calls wait for one of them to finish. Default 65,536, at most
    /// 1,048,576.
    pub fn in_flight(mut self, requests: usize) -> Self {
        self.in_flight = requests;
        self
    }

    /// Looks up both topics, creates the default reply topic if it is missing, and starts reading at its end, so that
    /// no reply is missed. If the client [connects in the background](crate::ClientBuilder::connect_in_background), that
    /// may go on after the return. Requests then wait until their deadlines, also for missing topics, and get the other
    /// errors below.
    ///
    /// # Errors
    /// An option is out of range, a topic does not exist, no broker responds, or the reply partition has no leader.
    pub async fn build(self) -> Result<Requester, ClientError> {
        self.start().await
    }

    fn start(self) -> BoxFuture<'static, Result<Requester, ClientError>> {
        Box::pin(async move {
            self.check()?;
            let Self { cluster, topic, producer, responder_group, in_flight: permits, .. } = self.clone();

            let owned = producer.is_none();
            let producer = match producer {
                Some(producer) => producer,
                None => ProducerBuilder::new(cluster.clone(), topic.clone()).for_application().build().await?,
            };
            let start =
                deferred::start(cluster.clone(), Box::new(move || self.clone().wait_for_replies().boxed())).await?;

            let presence = responder_group.map(|group| Arc::new(Presence::new(cluster.clone(), group, topic.clone())));
            let parts = Parts { cluster, producer, owned, permits, presence: presence.clone() };
            let core = Core::new(&parts);
            let requester = Requester::new(core.clone(), parts);

            let tasks = &core.tasks;
            let core = core.clone();
            let finish = move |started: Result<Replies, ClientError>| match started {
                Ok((address, replies)) => {
                    core.open(address, permits);
                    core.tasks.spawn(Kind::Replies, reply_reader::run(core.clone(), replies));
                    if let Some(presence) = presence {
                        core.tasks.spawn(Kind::Replies, presence.follow());
                    }
                }
                Err(error) => {
                    tracing::warn!(topic, %error, "a requester can't start");
                    core.lost.get_or_init(|| SendError::Topic { topic, refusal: error.into_refusal() }.into());
                    core.end();
                }
            };
            match start {
                Start::Done(replies) => finish(Ok(replies)),
                Start::Deferred(rest) => tasks.spawn(Kind::Replies, rest.map(finish)),
            }
            Ok(requester)
        })
    }

    async fn wait_for_replies(self) -> Result<Replies, ClientError> {
        connect::while_waiting(&self.cluster, || self.clone().open_replies()).await
    }

    fn open_replies(self) -> BoxFuture<'static, Result<Replies, ClientError>> {
        Box::pin(async move {
            let Self { cluster, topic, reply_topic, reply_topic_options, .. } = self;
            if cluster.connects_in_background {
                // The producer may not have found the request topic yet.
                reply_topic::partitions(&cluster, &topic).await?;
            }

            let (reply_topic, partitions) = match reply_topic {
                Some(name) => {
                    let partitions = reply_topic::partitions(&cluster, &name).await?;
                    // Under ACLs a requester needs no right to publish replies, so this is left to the responder.
                    if access::profile(&cluster).await.is_ok_and(|profile| !profile.enforced) {
                        topic_link::link(&cluster, Some(&topic), TopicRole::Replies, &name).await;
                    }
                    (name, partitions)
                }
                None => {
                    let name = reply_topic::name_for(&cluster, &topic).await?;
                    let partitions = reply_topic::find_or_create(&cluster, &name, &topic, reply_topic_options).await?;
                    (name, partitions)
                }
            };

            let reply_partition = (cluster.env.random() % u64::from(partitions.max(1))) as u32;
            let replies = ConsumerBuilder::new(cluster.clone(), reply_topic.clone()).partitions([reply_partition]);
            let replies = replies.from(StartAt::Latest).build().await?;
            Ok(((reply_topic, reply_partition), replies))
        })
    }

    fn check(&self) -> Result<(), ClientError> {
        if !(1..=limits::REQUESTS_IN_FLIGHT_MAX).contains(&self.in_flight) {
            let found = self.in_flight.to_string();
            let rule = "1 to 1,048,576 requests";
            return Err(ClientError::InvalidOption { option: "in_flight", found, rule });
        }

        if let Some(group) = &self.responder_group
            && group.parse::<GroupName>().is_err()
        {
            let rule = "the name of a group";
            return Err(ClientError::InvalidOption { option: "responder_group", found: group.clone(), rule });
        }

        match &self.producer {
            Some(producer) if producer.topic() != self.topic => {
                let found = producer.topic().to_owned();
                let rule = "the topic of the requests";
                Err(ClientError::InvalidOption { option: "producer", found, rule })
            }
            _ => Ok(()),
        }
    }
}

/// Configures and creates a [`Responder`].
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let responder = client.responder("prices").partitions([0]).credit_bytes(1 << 20).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct ResponderBuilder {
    cluster: Arc<Cluster>,
    topic: String,
    from: StartAt,
    partitions: Option<Vec<u32>>,
    credit_bytes: Option<usize>,
    group: Option<GroupBuilder>,
    reply_topics: Vec<NamePattern>,
}

impl ResponderBuilder {
    pub(crate) fn new(cluster: Arc<Cluster>, topic: String) -> Self {
        Self {
            cluster,
            topic,
            from: StartAt::Latest,
            partitions: None,
            credit_bytes: None,
            group: None,
            reply_topics: Vec::new(),
        }
    }

    /// Shares the requests among the responders of this consumer group. Each request goes to one responder and is
    /// acknowledged once its reply is stored; otherwise it is redelivered, possibly to another responder. After 5
    /// deliveries it is dropped and counted ([`GroupStats::dropped`](crate::GroupStats::dropped)), because its
    /// requester has stopped waiting. [`Self::group_with`] changes these rules. Default: no group, so every responder
    /// replies to every request.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut responder = client.responder("prices").group("pricing").build().await?;
    /// while let Some(request) = responder.next().await? {
    ///     request.reply("12.50").await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn group(self, group: impl Into<String>) -> Self {
        self.group_with(group, |options| options)
    }

    /// Like [`Self::group`], with options for the group consumer, such as lease, deliveries, dead letters and member
    /// name.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// let slow = client.responder("prices").group_with("pricing", |group| group.lease(Duration::from_secs(300)));
    /// let mut responder = slow.build().await?;
    /// # Ok(()) }
    /// ```
    pub fn group_with<B: Into<GroupBuilder>>(
        mut self,
        group: impl Into<String>,
        options: impl FnOnce(GroupBuilder) -> B,
    ) -> Self {
        let group = GroupBuilder::new(self.cluster.clone(), group.into()).dead_letter(DeadLetterPolicy::Off);
        self.group = Some(options(group.topics([self.topic.clone()])).into());
        self
    }

    /// Sets where to start in each partition; with a group, only in partitions without a committed offset. Default:
    /// latest, because old requests have no waiting requester.
    pub fn from(mut self, from: StartAt) -> Self {
        self.from = from;
        self
    }

    /// Sets the partitions to read. Not allowed with a group, which assigns partitions itself. Default: all.
    pub fn partitions(mut self, partitions: impl Into<Vec<u32>>) -> Self {
        self.partitions = Some(partitions.into());
        self
    }

    /// Limits the bytes of requests that are received and not yet read (with a group: not yet replied to). Default 8
    /// MiB.
    pub fn credit_bytes(mut self, credit_bytes: usize) -> Self {
        self.credit_bytes = Some(credit_bytes);
        self
    }

    /// Also replies to these topics; see [`Replier::reply_topics`].
    pub fn reply_topics(mut self, topics: impl IntoIterator<Item = NamePattern>) -> Self {
        self.reply_topics = topics.into_iter().collect();
        self
    }

    /// Looks up the topic and starts reading. The responder receives every request published after this returns.
    ///
    /// If the client [connects in the background](crate::ClientBuilder::connect_in_background), the start may be left to
    /// the first read, which waits for a missing topic and has the other errors below. The requests' timestamps then
    /// tell which were published after this call.
    ///
    /// # Errors
    /// As [`ConsumerBuilder::build`], or with a group as [`GroupBuilder::build`]. Setting both partitions and a group
    /// is an error too.
    pub async fn build(self) -> Result<Responder, ClientError> {
        let cluster = self.cluster.clone();
        let replier = Replier::new(cluster.clone()).reply_topics(self.reply_topics.clone());

        // A late start at the end would skip the requests that were published meanwhile.
        let late = if self.from == StartAt::Latest { StartAt::Time(cluster.env.unix_ms()) } else { self.from };
        let is_late = cluster.connects_in_background && !cluster.pool.reachability.watch().is_connected();
        let mut from = if is_late { late } else { self.from };
        let attempt = move || self.clone().from(std::mem::replace(&mut from, late)).open();

        let source = match deferred::start(cluster, Box::new(attempt)).await? {
            Start::Done(source) => source,
            Start::Deferred(rest) => Source::Deferred(rest),
        };
        Ok(Responder::new(source, replier))
    }

    fn open(self) -> BoxFuture<'static, Result<Source, ClientError>> {
        Box::pin(async move {
            let Self { cluster, topic, from, partitions, credit_bytes, group, .. } = self;

            let Some(mut group) = group else {
                // A removed request can't be answered, and must not hold up the others.
                let mut consumer = ConsumerBuilder::new(cluster, topic).from(from).on_loss(OnLoss::Earliest);
                if let Some(partitions) = partitions {
                    consumer = consumer.partitions(partitions);
                }
                if let Some(credit_bytes) = credit_bytes {
                    consumer = consumer.credit_bytes(credit_bytes);
                }
                return Ok(Source::All(Box::new(consumer.build().await?)));
            };

            if let Some(partitions) = partitions {
                let found = format!("{partitions:?}");
                let rule = "none with a group, which assigns the partitions itself";
                return Err(ClientError::InvalidOption { option: "partitions", found, rule });
            }

            group = group.from(from);
            if let Some(credit_bytes) = credit_bytes {
                group = group.credit_bytes(credit_bytes);
            }
            Ok(Source::Group(Box::new(group.build().await?)))
        })
    }
}
