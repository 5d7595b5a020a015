//! The handler of fetch requests: opens readers and owns the node-wide limits of subscriptions.

use std::{num::NonZeroU32, ops::Range, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::{Access, Catalog},
    partition::OpenTransaction,
};
use busbar_proto::{NodeId, Offset, PartitionId, ProducerId, Reason, Refusal, TopicId, filter::Filter};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    contact::ContactMonitor,
    credit::Credit,
    cursor::Cursor,
    followers,
    producer_batches::{self, ProducerBatches},
    read_ahead::ReadAheadBuffer,
    sink::FetchSink,
    subscription::Subscription,
    throttle::ReadThrottle,
};
use crate::{
    cluster::LocalNode,
    partition::{
        Replica, Visibility,
        reader::{BatchSupport, Isolation, Reader},
        sequencer::not_leader,
    },
    service::{
        RequestContext,
        authorization::Authorizer,
        topic_lookup::{AllowedTopic, require_undisputed},
    },
};

/// The read-ahead buffer is `limits.untaken_bytes` divided by this.
const READ_AHEAD_DIVISOR: usize = 4;

/// How long buffered data waits for its client.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of subscriptions on a node, over all streams.
const SUBSCRIPTIONS_MAX: usize = 1 << 17;

/// How long a follower may take to reach a subscription's start offset. A follower learns the commit index in just over
/// a second.
pub const FOLLOWER_LAG_WAIT: Duration = Duration::from_secs(2);

/// Where a subscription starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// The log start.
    Earliest,
    /// The last stable offset: only records that are new, or were held back by an open transaction.
    Latest,
    /// The given offset.
    Offset(Offset),
    /// The first batch with a record at or after this time (Unix milliseconds), but at most the last stable offset.
    Time(i64),
}

/// What a subscription reads.
pub struct FetchRequest {
    pub topic: TopicId,
    pub partition: PartitionId,
    pub from: StartAt,
    pub filter: Option<Filter>,
    /// The number of records that the client wants, if it does not want all.
    pub limit: Option<NonZeroU32>,
    /// Whether a follower may serve the subscription.
    pub any_replica: bool,
    pub support: ClientSupport,
}

/// What a client has declared for all subscriptions of its stream.
#[derive(Clone, Copy)]
pub struct ClientSupport {
    /// The batches that the client reads as they are stored.
    pub batches: BatchSupport,
    /// Whether the client wants to hear of each new log start, and of each erasure.
    pub log_starts: bool,
}

/// The offsets of a partition on its leader.
pub struct PartitionOffsets {
    pub log_start: Offset,
    pub high_watermark: Offset,
    /// The offset for the requested time, if the request had one.
    pub at_time: Option<Offset>,
}

/// The offsets of a partition on its leader, and the transactions that hold its readers back.
pub struct StableOffsets {
    pub log_start: Offset,
    pub high_watermark: Offset,
    /// The first offset of the oldest open transaction, or else the high watermark.
    pub last_stable_offset: Offset,
    /// Oldest first.
    pub open: Vec<OpenTransaction>,
    /// The visibility of the requested offset, if the request named an offset that is in the log.
    pub visibility: Option<Visibility>,
}

/// Serves the subscriptions and offset lookups of all listeners.
pub struct FetchHandler {
    pub(super) node: Arc<LocalNode>,
    pub(super) authorizer: Arc<Authorizer>,
    subscriptions: Arc<Semaphore>,
    throttle: Arc<ReadThrottle>,
    read_ahead: ReadAheadBuffer,
    contacts: Arc<ContactMonitor>,
}

impl FetchHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        let read_ahead =
            ReadAheadBuffer::new(node.config.limits.untaken_bytes.as_usize() / READ_AHEAD_DIVISOR, READ_AHEAD_TIMEOUT);
        let subscriptions = Arc::new(Semaphore::new(SUBSCRIPTIONS_MAX));
        let contacts = ContactMonitor::start(&node);
        Self {
            throttle: Arc::new(ReadThrottle::new(node.clone())),
            node,
            authorizer,
            subscriptions,
            read_ahead,
            contacts,
        }
    }

    /// The node's limits on reads.
    pub(in crate::service) fn throttle(&self) -> Arc<ReadThrottle> {
        self.throttle.clone()
    }

    /// Counts a subscription against the node's limit until the permit is dropped.
    pub fn admit(&self, _context: &RequestContext) -> Result<OwnedSemaphorePermit, Refusal> {
        self.admit_many(1)
    }

    /// Like [`Self::admit`], for the partitions that a polling client keeps open.
    pub fn admit_many(&self, count: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        self.subscriptions.clone().try_acquire_many_owned(count.try_into().unwrap_or(u32::MAX)).map_err(|_| {
            let message = format!("this node has reached its limit of {SUBSCRIPTIONS_MAX} subscriptions");
            Refusal::new(Reason::LimitReached, message)
        })
    }

    /// Opens a cursor in a partition that this node leads or, with `may_follow`, follows in sync. The caller must have
    /// looked `topic` up for subscribing.
    pub fn cursor(
        &self,
        context: &RequestContext,
        topic: &AllowedTopic<'_>,
        partition: i32,
        isolation: Isolation,
        may_follow: bool,
    ) -> Result<Cursor, Refusal> {
        let open = |number| {
            let replica = self.node.replica(topic.id(), number)?;
            let is_follower = may_follow && followers::require_following(&self.node, &replica).is_ok();
            if !is_follower {
                require_undisputed(&self.node, &replica)?;
            }
            Cursor::new(self.node.clone(), self.throttle.clone(), context, replica, is_follower, isolation)
        };
        topic.partition(partition).and_then(open).inspect_err(|refusal| self.count_refusal(topic.id(), refusal.reason))
    }

    /// The followers in `rack` that serve a partition which this node leads: those that are in sync and not draining.
    pub fn followers_in_rack(&self, replica: &Replica, rack: &str) -> Vec<NodeId> {
        followers::in_rack(&self.node, replica, rack)
    }

    /// Counts a failed read.
    pub fn count_refusal(&self, topic: TopicId, reason: Reason) {
        self.node.metrics.topic(topic).read.add_error(reason);
    }

    /// Sends a partition's records to `sink` as `credit` allows. Returns `Ok` when the client is gone, and an error
    /// when the caller loses the right to the topic. The listener guards the credentials, once for the whole stream.
    pub async fn subscribe(
        &self,
        context: &RequestContext,
        request: FetchRequest,
        credit: &Credit,
        sink: &impl FetchSink,
    ) -> Result<(), Refusal> {
        let topic = request.topic;
        let ended = async {
            let name = self.authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await;
            let name = crate::service::authentication::unless_stream_ends(name).await?;

            // Otherwise any reader of the topic could use up the rate limit of another team's group.
            if let Some(access) = context.group.as_deref().map(Access::Group)
                && !self.authorizer.allows(context, access)
            {
                crate::service::authentication::unless_stream_ends(self.authorizer.require(context, access).await)
                    .await?;
            }

            tokio::select! {
                biased;
                refusal = self.authorizer.topic_revoked(context, (topic, &name), |name| Access::Subscribe(name)) => Err(refusal),
                ended = self.serve(context, request, credit, sink) => ended,
            }
        };

        let ended = ended.await;
        ended.inspect_err(|refusal| self.count_refusal(topic, refusal.reason))
    }

    async fn serve(
        &self,
        context: &RequestContext,
        request: FetchRequest,
        credit: &Credit,
        sink: &impl FetchSink,
    ) -> Result<(), Refusal> {
        let FetchRequest { topic, partition, from, filter, limit, any_replica, support } = request;
        // The client may come from a replica that is slightly ahead, so a follower gets time to reach the offset.
        if any_replica && let StartAt::Offset(offset) = from {
            let replica = self.node.replica(topic, partition)?;
            if !replica.group().leadership().is_self && offset > replica.bounds().1 {
                followers::require_not_lagging(&self.node, &replica)?;
                replica.wait_for_offset(offset, FOLLOWER_LAG_WAIT).await;
            }
        }

        let (reader, replica) = self.reader(topic, partition, from, any_replica).await?;
        let Self { node, throttle, read_ahead, contacts, .. } = self;
        let counters = &node.metrics.reader(topic, context.caller.principal());
        let subscription =
            Subscription { node, context, throttle, read_ahead, contacts, credit, sink, counters, any_replica };
        let reader =
            reader.filtered(filter).reading_thinned(support.batches.thinned).reading_large(support.batches.large);
        subscription.run(reader.limited(limit), &replica, support.log_starts).await
    }

    /// The bounds of a partition and, for `at_time_ms`, the first offset at or after that time. Only on the leader.
    pub async fn offsets(
        &self,
        context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        at_time_ms: Option<i64>,
    ) -> Result<PartitionOffsets, Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::DescribeTopic(name)).await?;
        let replica = self.node.replica(topic, partition)?;
        // A follower that was offline for hours would report the high watermark of that time.
        replica.require_leading()?;

        // Read before the search, so that a record that arrives meanwhile is not passed.
        let end = replica.bounds().1;
        let at_time = match at_time_ms {
            Some(time_ms) => Some(replica.first_record_at(time_ms).await?.map_or(end, |found| found.offset)),
            None => None,
        };

        let (log_start, last_stable_offset, high_watermark) = replica.log().stable_bounds();
        let at_time = at_time.map(|offset| offset.min(last_stable_offset));
        Ok(PartitionOffsets { log_start, high_watermark, at_time })
    }

    /// The bounds and open transactions of a partition, and the visibility of `offset`. Only on the leader.
    pub async fn stable_offsets(
        &self,
        context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        offset: Option<Offset>,
    ) -> Result<StableOffsets, Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::DescribeTopic(name)).await?;
        let replica = self.node.replica(topic, partition)?;
        replica.require_leading()?;

        let mut found = replica.read_state(|state| StableOffsets {
            log_start: state.log_start(),
            high_watermark: state.high_watermark(),
            last_stable_offset: state.last_stable_offset(),
            open: state.open_transactions().copied().collect(),
            visibility: None,
        });
        if let Some(offset) = offset {
            found.visibility = replica.visibility(offset).await?;
        }
        Ok(found)
    }

    /// A named producer's batches in the first part of `offsets`. Only on the leader.
    pub async fn producer_batches(
        &self,
        context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        producer: ProducerId,
        offsets: Range<Offset>,
    ) -> Result<ProducerBatches, Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::ReadBack(name)).await?;
        let replica = self.node.replica(topic, partition)?;
        replica.require_leading()?;

        // Nothing ties an unnamed producer to a principal.
        let is_named = |catalog: &Catalog| catalog.producers().by_id(producer).is_some();
        if !self.node.catalog.wait_until(FOLLOWER_LAG_WAIT, is_named).await {
            return Err(Refusal::new(Reason::FailedPrecondition, format!("producer {producer} has no name")));
        }
        self.authorizer.require_producer(context, producer).await?;

        let (log_start, high_watermark) = replica.bounds();
        if offsets.end > high_watermark {
            let message = format!("offset {} is beyond the high watermark {high_watermark}", offsets.end);
            return Err(Refusal::new(Reason::OffsetOutOfRange, message));
        }
        if offsets.start.max(log_start) >= offsets.end {
            return Ok(ProducerBatches { batches: Bytes::new(), next_offset: offsets.end, log_start });
        }

        // The reader goes past the last stable offset. Otherwise another producer's open transaction would block this
        // producer's restart.
        let mut reader = replica.reader(offsets.start.max(log_start))?;
        let batches = producer_batches::read(&self.throttle, &mut reader, producer, offsets).await?;
        Ok(ProducerBatches { batches, next_offset: reader.next_offset(), log_start })
    }

    /// Opens a reader of a partition. This node must be the leader unless `any_replica` is set.
    async fn reader(
        &self,
        topic: TopicId,
        partition: PartitionId,
        from: StartAt,
        any_replica: bool,
    ) -> Result<(Reader, Arc<Replica>), Refusal> {
        let replica = self.node.replica(topic, partition)?;
        if !any_replica {
            replica.require_leading()?;
        } else if replica.config().may_have_gaps() && replica.group().is_catching_up() {
            // A restored replica may hold a key without the tombstone that followed it.
            return Err(not_leader(replica.group().leadership()));
        } else if replica.may_have_remote_records() {
            // A new replica does not know its log start until it has caught up.
            followers::require_not_lagging(&self.node, &replica)?;
        }

        let (log_start, last_stable, high_watermark) = replica.log().stable_bounds();
        let offset = match from {
            StartAt::Earliest => log_start,
            StartAt::Latest => last_stable,
            StartAt::Offset(offset) => offset,
            StartAt::Time(time_ms) => replica.offset_at(time_ms).await?.min(replica.log().stable_bounds().1),
        };

        let leadership = replica.group().leadership();
        if offset > high_watermark && !leadership.is_self {
            // The offset is valid: the client read up to it on another replica, and this one lags.
            return Err(not_leader(leadership));
        }
        Ok((replica.reader(offset)?.isolated(Isolation::Committed), replica))
    }
}
