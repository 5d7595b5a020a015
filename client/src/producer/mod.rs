//! Publishing: [`Producer`] batches records per partition and stores each batch exactly once and in order, across lost
//! connections and leader changes.

// | module | job |
// |---|---|
// | `builder` | options |
// | `policy` | the timeouts, retries, breakers and faults that policies set |
// | `pacer` | waiting in `send` under the rate limits that policies set |
// | `routing` | the splits and shadows that policies set; each further topic has its own core |
// | `enqueue`, `buffer_pool` | accepting a record; the buffer, and the share of it that stuck partitions may hold |
// | `growth`, `key_routing` | adding a growing topic's partitions; moving keys to them in order (pure) |
// | `batcher` | collecting records into batches (pure) |
// | `window` | batches in flight: sequence numbers, retries, order (pure) |
// | `partition_queue` | one partition: batcher, window and leader |
// | `send_slots`, `scheduler` | the limit on partial batches in flight to one node (pure), and to all nodes |
// | `core`, `maintenance`, `lingers` | one topic's shared state and dispatch; its timers |
// | `publish_stream`, `send_state` | the Publish streams; whether a request has been sent |
// | `stream_progress` | more time for large batches on a slow link (pure) |
// | `responses`, `clock_skew` | handling responses; detecting a broker's wrong clock |
// | `identity` | the producer id and its epochs |
// | `schedule` | refuses a record that could never be delivered |
// | `once`, `once_ids`, `once_stream` | lists of records under an idempotency key, which bypass the queues |
// | `whole_batch` | one batch of records that are stored together |
// | `sealed`, `attempt_log` | a batch's bytes; its attempts |
// | `outcome`, `failure` | a batch's result; the error of one that failed |
// | `completion`, `stats` | the futures that wait for a result; the counters |
// | `flush`, `unseen`, `sender` | flushing and closing; the failures that nobody has read, and whose they are |
// | `handle`, `startup` | what the clones share; the records that are accepted before the topic is open |
// | `multi_topic` | one producer for any topic, over a producer for each |

pub(crate) mod attempt_log;
mod batcher;
mod buffer_pool;
mod builder;
mod clock_skew;
mod completion;
mod core;
mod enqueue;
mod failure;
mod flush;
mod growth;
mod handle;
mod identity;
mod key_routing;
mod lingers;
mod maintenance;
mod multi_topic;
mod once;
mod once_ids;
mod once_stream;
mod outcome;
mod pacer;
mod partition_queue;
mod policy;
mod publish_stream;
mod responses;
mod routing;
mod schedule;
mod scheduler;
mod sealed;
mod send_slots;
mod send_state;
mod sender;
mod slot_waiters;
mod startup;
mod stats;
mod stream_progress;
mod unseen;
mod whole_batch;
mod window;

use std::{collections::BTreeMap, slice, sync::Arc};

use busbar_proto::{PartitionId, ProducerId, Refusal, TopicId, limits};

pub(crate) use self::{
    batcher::fits_compressed,
    identity::{Named, fence_and_read_in},
    once_ids::conditional_ids,
    policy::Role,
    routing::{REPLY_HEADERS, selected_by_split},
    schedule::{Confirmations, TimeChecks, TimeWarnings},
    sealed::with_producer,
    sender::as_handler,
    whole_batch::WholeBatch,
    window::Identity,
};
pub use self::{
    builder::ProducerBuilder,
    completion::{Delivered, Delivery},
    identity::LastStored,
    multi_topic::{MultiTopicProducer, MultiTopicProducerBuilder},
    once::StoredOnce,
    stats::ProducerStats,
};
use self::{core::Core, handle::Handle, outcome::AbortReason, sender::Sender};
use crate::{
    context::spans::SendSpan,
    error::{ClientError, DeliveryError, PublishError, SendError, TrySendError},
    record::Record,
};
pub use crate::{
    policy_effect::{PolicyAction, PolicyEffect},
    report::{Attempt, AttemptOutcome, DeliveryReport, RetryDecision},
    resilience::{
        breaker::{BreakerState, CircuitBreaker},
        broker_health::BrokerStats,
        budget::RetryBudget,
    },
};

/// Publishes to one topic. Cheap to clone; clones share the buffer, the ordering and the streams.
///
/// The producer is idempotent: a record is stored once, however often it is retried. Records of one partition, and so
/// of one key, are stored in the order of their `send` calls. With several tasks, a record whose call returned before
/// another call began is stored first. After a [`DeliveryError::Unknown`] only that record is uncertain; later records
/// continue in order.
///
/// When the topic grows, the producer starts to use the new partitions, and some keys change their partition. A key's
/// first record in its new partition is accepted only when its records in the old one have an outcome; `send` waits for
/// that. A reader of both partitions can still receive them in either order.
///
/// The cluster's policies apply to a running producer. They may change its timeouts and retries, send some records to
/// another topic ([`Delivered::topic`]), copy them, or inject faults. [`Producer::policy_effects`] tells what they did.
///
/// Dropping the last clone discards the queued records, with a warning; [`Producer::close`] delivers them first.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::Record;
///
/// let producer = client.producer("orders").build().await?;
/// let delivery = producer.send(Record::new("paid").key("order-17")).await?;
/// println!("stored at offset {}", delivery.await?.offset);
/// producer.close().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Producer {
    handle: Arc<Handle>,
    clone_number: u64,
}

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), clone_number: sender::next_number() }
    }
}

impl Producer {
    fn new(handle: Handle) -> Self {
        Self { handle: Arc::new(handle), clone_number: sender::next_number() }
    }

    fn sender(&self) -> Sender {
        Sender::current(self.clone_number)
    }

    /// The core of a producer that the client has built for itself.
    fn core(&self) -> &Arc<Core> {
        self.handle.core().expect("only the application's producers are built before their topics are open")
    }

    /// Accepts a record and returns a [`Delivery`] that resolves to its outcome. Waits while the buffer is full, or
    /// while the record's partition is stuck and stuck partitions hold their whole share
    /// ([`ProducerBuilder::parked_bytes`]). A policy's rate limit also makes it wait.
    ///
    /// Cancel safe: if the call is dropped while it waits, the record is not sent. A record with its own deadline waits
    /// no longer than that, and its delivery then fails.
    ///
    /// # Errors
    /// [`SendError`]: the producer is closed, the record is too large for the topic or could never be delivered, the
    /// partition does not exist, or the target of a split can't be used. The record will never be stored.
    pub async fn send(&self, record: impl Into<Record>) -> Result<Delivery, SendError> {
        self.send_as(record.into(), self.sender()).await
    }

    async fn send_as(&self, mut record: Record, sender: Sender) -> Result<Delivery, SendError> {
        let router = loop {
            match self.handle.entrance() {
                Ok(router) => break router,
                Err(startup) => match startup.accept(record, sender).await {
                    Ok(delivery) => return Ok(delivery),
                    Err(TrySendError::Refused(error)) => return Err(error),
                    Err(TrySendError::Full(returned)) => record = *returned,
                },
            }
        };

        let cluster = &router.own.cluster;
        record.write_schedule_headers(|| cluster.time_ms_unless_wrong());
        // Only the report of a missed deadline needs the start time, so other records don't read the clock.
        let begun = record.send_before_ms.map(|_| cluster.env.now());

        // A policy may divert the record to another topic, whose metadata may still be loading.
        let mut route = router.route(&record, sender);
        if route.is_opening() {
            route.wait_for_target(&record).await;
        }

        let span = SendSpan::begin(&cluster.server, route.topic(), &mut record);
        let mut accepted = route.accept_now(&record);
        if matches!(accepted, Ok(None)) {
            // The record has to wait, as for buffer space or a rate limit.
            accepted = route.accept(&record).await;
        }

        let accepted = match accepted {
            Ok(Some(delivery)) => {
                // If a policy mirrors the record to a shadow topic, the record becomes that copy.
                route.copy(|| record);
                Ok(delivery)
            }
            // The record's deadline passed while it waited for buffer space.
            Ok(None) => route.expired(&record, begun),
            Err(error) => Err(error),
        };

        match accepted {
            Ok(delivery) => Ok(delivery.traced(span)),
            Err(error) => {
                span.refused(&error);
                Err(error)
            }
        }
    }

    /// Sends a record and waits for its acknowledgement. Each caller learns the outcome of its own record, so request
    /// handlers can share a producer. Concurrent calls share batches; one task with many records is faster with
    /// [`Self::send`].
    ///
    /// If the call is dropped, the record may still be stored.
    ///
    /// # Errors
    /// The errors of [`Self::send`] and of its [`Delivery`].
    pub async fn send_and_wait(&self, record: impl Into<Record>) -> Result<Delivered, PublishError> {
        let delivery = self.send(record).await?;
        Ok(delivery.await?)
    }

    async fn opened(&self) -> Result<&Arc<routing::Router>, SendError> {
        self.handle.opened().await.map_err(|refusal| SendError::Topic { topic: self.topic().to_owned(), refusal })
    }

    /// As [`Self::send`], but returns `None` if the record's deadline passed while it waited for buffer space.
    pub(crate) async fn send_before_deadline(&self, mut record: Record) -> Result<Option<Delivery>, SendError> {
        let router = self.opened().await?;
        let cluster = &router.own.cluster;
        record.write_schedule_headers(|| cluster.time_ms_unless_wrong());
        let mut route = router.route(&record, self.sender());
        if route.is_opening() {
            route.wait_for_target(&record).await;
        }

        let span = SendSpan::begin(&cluster.server, route.topic(), &mut record);
        let mut accepted = route.accept_now(&record);
        if matches!(accepted, Ok(None)) {
            accepted = route.accept(&record).await;
        }

        match accepted {
            Ok(Some(delivery)) => {
                route.copy(|| record);
                Ok(Some(delivery.traced(span)))
            }
            Ok(None) => {
                span.undo(&mut record);
                Ok(None)
            }
            Err(error) => {
                span.refused(&error);
                Err(error)
            }
        }
    }

    /// Stores a record unless a call with the same `id` and record key has stored one, in any process and before any
    /// restart. A partition remembers the ids of the last 7 days, and at most 50,000 if other producers need the space.
    ///
    /// An id belongs to the client's principal, so no other principal can use it up. The right to publish is enough.
    ///
    /// A repetition returns the position of the first copy, with [`StoredOnce::duplicate`]. So after any error, or a
    /// cancelled call, it is safe to call again. If the values are not equal, it also has [`StoredOnce::differs`]. A
    /// repetition of a record that names its partition must name the same one. Headers and times are not compared.
    ///
    /// The record is sent at once in a batch of its own, and may overtake the records in the buffer. Concurrent
    /// calls share a stream and the brokers' syncs. A call is retried for the delivery timeout. Of the policies, rate
    /// limits, storage quotas, splits and shadows apply. While the topic has a split, and for 7 days after, a call first
    /// looks for an earlier copy in the split's other topics, so it is stored once under any change of the policy.
    ///
    /// ```no_run
    /// # async fn example(orders: busbar_client::Producer) -> Result<(), busbar_client::Refusal> {
    /// let stored = orders.publish_once("order-1041", "9.99").await?;
    /// println!("offset {}, stored before: {}", stored.offset, stored.duplicate);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `OUTCOME_UNKNOWN` if this call may have stored the record. Otherwise it has stored nothing: the id is empty, the
    /// producer is closed, the topic can't take the record, or a broker has refused it.
    pub async fn publish_once(&self, id: impl AsRef<[u8]>, record: impl Into<Record>) -> Result<StoredOnce, Refusal> {
        let records = [record.into()];
        self.publish_list_once(id.as_ref(), id.as_ref(), &records).await?.remove(0)
    }

    /// [`Self::publish_once`] for the gateway's lists under one key. `content_key` stands for `key` in the content id.
    ///
    /// Each partition's records are one batch, which is stored whole or not at all. A repetition of the whole list
    /// stores what is missing. An error of the whole call means that nothing is stored.
    pub(crate) async fn publish_list_once(
        &self,
        key: &[u8],
        content_key: &[u8],
        records: &[Record],
    ) -> Result<Vec<Result<StoredOnce, Refusal>>, Refusal> {
        routing::once::send(self.handle.opened().await?, key, content_key, records).await
    }

    /// Accepts a record if there is buffer space now and no rate limit holds it back, and returns it otherwise.
    ///
    /// # Errors
    /// [`TrySendError::Full`] with the record, or the errors of [`Self::send`].
    pub fn try_send(&self, record: impl Into<Record>) -> Result<Delivery, TrySendError> {
        let accepted = self.try_accept(record.into());
        if accepted.is_err() {
            self.handle.counters().refused();
        }
        accepted
    }

    fn try_accept(&self, mut record: Record) -> Result<Delivery, TrySendError> {
        let sender = self.sender();
        let router = loop {
            match self.handle.entrance() {
                Ok(router) => break router,
                Err(startup) => match startup.try_accept(record, sender) {
                    Err(TrySendError::Full(returned)) if startup.open_router().is_some() => record = *returned,
                    done => return done,
                },
            }
        };

        // A record that is returned must be as the caller gave it.
        let given_header_count = record.headers.len();
        let given_deliver_at = record.deliver_at;
        let given_expires_at = record.expires_at;
        let given_key_expires_at = record.key_expires_at;

        let cluster = &router.own.cluster;
        record.write_schedule_headers(|| cluster.time_ms_unless_wrong());
        let route = router.route(&record, sender);
        let span = SendSpan::begin(&cluster.server, route.topic(), &mut record);

        match route.try_accept(&record) {
            Ok(Some(delivery)) => {
                route.copy(|| record);
                Ok(delivery.traced(span))
            }
            Ok(None) => {
                span.undo(&mut record);
                record.headers.truncate(given_header_count);
                record.deliver_at = given_deliver_at;
                record.expires_at = given_expires_at;
                record.key_expires_at = given_key_expires_at;
                Err(TrySendError::Full(Box::new(record)))
            }
            Err(error) => {
                span.refused(&error);
                Err(error.into())
            }
        }
    }

    /// Sends all accepted records without lingering, and waits for their outcomes. In a topic with many partitions,
    /// batches still wait for send slots. Shadow copies are not awaited. Cancel safe.
    ///
    /// `Ok` means that each record that this task (or thread) has sent since its last flush is stored, or that its
    /// failure was read from its [`Delivery`]. The same holds for the records sent through this clone. The flushes of
    /// other tasks do not change that, however they share the producer. Each call of a worker's or a responder's handler
    /// counts as a task, and is not told of the failures of other calls. Other futures that share a task, as in `join!`,
    /// need a clone each.
    ///
    /// # Errors
    /// A record that the flush waited for has failed, or an earlier record whose delivery nobody has read. The record
    /// may be another task's: an earlier failure is reported by the first flush, and once to each of its batch's senders.
    pub async fn flush(&self) -> Result<(), DeliveryError> {
        flush::flush(slice::from_ref(&self.handle), self.handle.unseen(), self.sender()).await
    }

    /// Stops accepting records, delivers the queued ones, and stops the producer for all clones. If the call is
    /// cancelled, the producer still accepts no records, and another call continues the close. Shadow copies get up to
    /// two more seconds.
    ///
    /// # Errors
    /// As [`Self::flush`].
    pub async fn close(&self) -> Result<(), DeliveryError> {
        flush::close(slice::from_ref(&self.handle), self.handle.unseen(), self.sender()).await
    }

    /// The producer's counters, including the targets of splits.
    pub fn stats(&self) -> ProducerStats {
        let open = self.handle.core().map(|core| &core.buffer);
        let waiting_bytes = self.handle.entrance().err().map_or(0, |startup| startup.buffer.used());
        let used = open.map_or(0, |buffer| buffer.used()).max(waiting_bytes);
        self.handle.effects().add_to(self.handle.counters().read(used, open.map_or(0, |buffer| buffer.parked())))
    }

    /// Why records wait: the last failure of a partition that has unfinished records, and has stored none since.
    pub fn last_refusal(&self) -> Option<Refusal> {
        let of_queue = |queue: &partition_queue::PartitionQueue| queue.last.clone().filter(|_| !queue.is_empty());
        let cores = self.handle.cores();
        cores.iter().find_map(|core| core.queues.iter().find_map(|queue| of_queue(&queue.lock())))
    }

    /// What policies have done to this producer's finished records, oldest first. The last 64 effects are kept.
    pub fn policy_effects(&self) -> Vec<PolicyEffect> {
        self.handle.effects().list()
    }

    /// The health of the brokers that this producer has sent to. With the default retry budget and circuit breaker, it
    /// includes the brokers of the client's other producers with those defaults. If the topics of a split have
    /// different breakers, an open one is shown.
    pub fn brokers(&self) -> Vec<BrokerStats> {
        let mut by_node = BTreeMap::new();
        let stats = |core: &Arc<Core>| core.settings().broker_health.stats(core.cluster.env.now());
        for broker in self.handle.cores().iter().flat_map(stats) {
            let shown = by_node.entry(broker.node).or_insert(broker);
            if shown.breaker == BreakerState::Closed && broker.breaker != BreakerState::Closed {
                *shown = broker;
            }
        }
        by_node.into_values().collect()
    }

    /// The topic that the producer publishes to.
    pub fn topic(&self) -> &str {
        match &*self.handle {
            Handle::Open(router) => &router.own.topic.name,
            Handle::Deferred(startup) => &startup.topic,
        }
    }

    /// Checks a record's times as [`Self::send`] does, so that a caller can refuse a whole list before it sends any.
    ///
    /// # Errors
    /// [`SendError::Undeliverable`] or [`SendError::NoKeyExpiry`].
    pub async fn check_schedule(&self, record: &Record) -> Result<(), SendError> {
        self.opened().await?.own.time_checks().confirm(record).await
    }

    /// Waits until the topic is deleted, even if another topic then has its name. The producer accepts no records from
    /// then on. Cancel safe.
    pub async fn topic_deleted(&self) {
        if let Some(startup) = self.handle.startup() {
            startup.wait_until_open().await;
        }
        // This fails only when the topic watch is dropped, and `self` holds it.
        let _ = self.core().topic.subscribe().wait_for(|view| view.gone).await;
    }

    /// The producer's name, if it has one.
    pub fn name(&self) -> Option<&str> {
        self.handle.core()?.identity.name()
    }

    /// The last record that a partition has stored under this producer's name, from this instance or an earlier one.
    /// `None` if there is none, or the broker has forgotten it (after a week). The call first fences older instances in
    /// the partition permanently, so their batches in flight cannot change the result.
    ///
    /// A relay calls this before its first `send` to resume where the previous instance stopped. An instance sends each
    /// partition's records in order and stops at the first failure, so all records up to this one are stored, and none
    /// after it. To identify the record, put your own number into a header and read the record.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use busbar_client::StartAt;
    ///
    /// let producer = client.producer("orders").name("relay-1").build().await?;
    /// for partition in 0..producer.partitions() {
    ///     let Some(last) = producer.last_stored(partition).await? else { continue };
    ///     let consumer = client.consumer("orders").partitions([partition]).from(StartAt::Offset(last.offset));
    ///     if let Some(record) = consumer.build().await?.next().await? {
    ///         println!("partition {partition}: stored up to {:?}", record.header("outbox-id"));
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The producer has no name; the partition does not exist; `PRODUCER_FENCED`; no broker responds.
    pub async fn last_stored(&self, partition: u32) -> Result<Option<LastStored>, ClientError> {
        identity::last_stored(&self.handle.opened().await?.own, PartitionId::new(partition)).await
    }

    /// Starts a transaction. All earlier records must have their outcomes.
    pub(crate) fn restart(&self, identity: Identity) {
        self.core().restart(identity);
    }

    /// Sends all accepted records without lingering.
    pub(crate) fn expedite(&self) {
        self.core().expedite();
    }

    /// Fails the records that have no outcome yet.
    pub(crate) fn fail_unfinished(&self, refusal: Refusal) {
        self.core().abort_all(&AbortReason::Denied(refusal));
    }

    pub(crate) fn is_topic_deleted(&self) -> bool {
        self.handle.core().is_some_and(|core| core.topic.view().gone)
    }

    /// Waits for the shadow copies, at most as long as [`Self::close`] does.
    pub(crate) async fn flush_shadows(&self) {
        if let Some(router) = self.handle.router() {
            router.flush_shadows().await;
        }
    }

    /// Whether the topic was compacted when the producer looked it up. Only then does a tombstone erase its key.
    pub fn is_compacted(&self) -> bool {
        self.handle.core().is_some_and(|core| core.options.compacted)
    }

    /// Whether the topic refuses a record without a key.
    pub(crate) fn needs_keys(&self) -> bool {
        self.handle.core().is_some_and(|core| core.needs_keys())
    }

    /// Whether the topic has a key index.
    pub(crate) fn has_key_index(&self) -> bool {
        self.handle.core().is_some_and(|core| core.options.key_index)
    }

    /// The id of the topic.
    pub(crate) fn topic_id(&self) -> TopicId {
        self.core().topic.view().id
    }

    /// The id under which a named producer's batches are stored.
    pub(crate) fn id(&self) -> Option<ProducerId> {
        self.core().queue(PartitionId::new(0)).lock().window.identity().map(|identity| identity.id)
    }

    /// Whether the topic has this partition. If it is not known, the brokers are asked.
    pub(crate) async fn has_partition(&self, partition: u32) -> bool {
        if partition >= self.partitions() {
            growth::find_partition(self.core(), partition).await;
        }
        partition < self.partitions()
    }

    /// How many partitions the topic has. The number rises when the topic grows. It is 0 while a producer of a
    /// client that [connects in the background](crate::ClientBuilder::connect_in_background) waits for its topic.
    pub fn partitions(&self) -> u32 {
        self.handle.core().map_or(0, |core| core.partitions())
    }

    /// The topic's batch limit in bytes.
    pub fn batch_bytes_max(&self) -> usize {
        self.handle.core().map_or(limits::BATCH_BYTES_DEFAULT as usize, |core| core.batch_bytes_max())
    }

    /// Adopts the topic's current batch limit and returns it. A steady producer adopts it only here.
    pub(crate) fn refresh_batch_limit(&self) -> usize {
        self.core().refresh_batch_limit()
    }

    /// As [`Self::send`], but without a span, so the record is not modified.
    pub(crate) async fn send_untraced(&self, record: &Record) -> Result<Delivery, SendError> {
        self.opened().await?.route(record, self.sender()).send(record).await
    }
}
