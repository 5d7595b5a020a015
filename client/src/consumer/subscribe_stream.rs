//! A reader's Subscribe streams. One stream to a node carries the partitions of all topics that the reader reads there,
//! because a node limits its streams, and each stream keeps the memory of its largest message. A broken stream is never
//! reused: the reader opens another.
//!
//! Invariant: a subscription is either refused by a stream, or told when that stream ends.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};

use busbar_proto::{
    NodeId, PartitionId, Reason, Refusal, headers,
    v1::{
        SubscribeRequest,
        subscribe_request::{Action, Close, Open, open::From},
        subscribe_response::Event,
    },
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, metadata::MetadataValue};

use crate::{
    cluster::{Cluster, pool},
    consumer::{
        core::Core,
        fetch_budget,
        opening::{Opening, StreamId, SubscriptionId},
        start::StartAt,
    },
    error::TransportError,
    runtime::task::{Kind, Tasks},
};

/// The subscriptions on one stream. A node allows 10,000 by default.
const SUBSCRIPTIONS_MAX: usize = 4096;
/// The capacity of a stream's request queue: an open, a close and some credits for each subscription. Unused capacity
/// costs no memory.
const REQUESTS_MAX: usize = 10 * SUBSCRIPTIONS_MAX;

/// The streams of one reader.
#[derive(Debug)]
pub(crate) struct Streams {
    cluster: Arc<Cluster>,
    tasks: Tasks,
    /// The consumer group that reads, which rate limits can select.
    group: Option<String>,
    open: Mutex<Vec<Arc<SubscribeStream>>>,
    next_number: AtomicU64,
}

impl Streams {
    /// The streams run until `tasks` stop.
    pub(crate) fn new(cluster: Arc<Cluster>, tasks: Tasks) -> Arc<Self> {
        Self::for_group(cluster, tasks, None)
    }

    /// Like [`Self::new`]. The nodes count the reads against the rate limits of `group`.
    pub(crate) fn for_group(cluster: Arc<Cluster>, tasks: Tasks, group: Option<String>) -> Arc<Self> {
        Arc::new(Self { cluster, tasks, group, open: Mutex::default(), next_number: AtomicU64::new(0) })
    }

    /// Names the reader's group, if it has one, in the metadata of a stream.
    pub(crate) fn name_group<T>(&self, request: &mut Request<T>) {
        if let Some(group) = self.group.as_deref().and_then(|group| MetadataValue::try_from(group).ok()) {
            request.metadata_mut().insert(headers::GROUP, group);
        }
    }

    /// A stream to `node` with room for a subscription. It may still be connecting; requests can be queued at once.
    pub(super) fn with_room(self: &Arc<Self>, node: NodeId) -> Arc<SubscribeStream> {
        let mut open = self.open.lock();
        if let Some(stream) = open.iter().find(|stream| stream.id.node == node && stream.has_room()) {
            return stream.clone();
        }

        let id = StreamId { node, number: self.next_number.fetch_add(1, Ordering::Relaxed) };
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let targets = Mutex::new(Some(BTreeMap::new()));
        let capacity = AtomicUsize::new(SUBSCRIPTIONS_MAX);
        let stream = Arc::new(SubscribeStream { id, requests, next_id: AtomicU32::new(0), capacity, targets });
        open.push(stream.clone());
        self.tasks.spawn(Kind::SubscribeStream, self.clone().run(stream.clone(), queue));
        stream
    }

    pub(super) fn get(&self, id: StreamId) -> Option<Arc<SubscribeStream>> {
        self.open.lock().iter().find(|stream| stream.id == id).cloned()
    }

    /// Runs a stream until it closes, which ends every subscription on it.
    async fn run(self: Arc<Self>, stream: Arc<SubscribeStream>, queue: mpsc::Receiver<SubscribeRequest>) {
        let Ending { cause, denial } = stream.receive(&self, queue).await;
        tracing::debug!(node = %stream.id.node, cause, "subscribe stream ended");
        self.open.lock().retain(|other| other.id != stream.id);

        let targets = stream.targets.lock().take().unwrap_or_default();
        for (core, partition) in targets.values().filter_map(Target::upgrade) {
            core.stream_lost(stream.id, partition, denial.as_ref());
        }
    }
}

/// Where the messages of one subscription go.
#[derive(Debug)]
struct Target {
    core: Weak<Core>,
    partition: PartitionId,
}

impl Target {
    fn upgrade(&self) -> Option<(Arc<Core>, PartitionId)> {
        Some((self.core.upgrade()?, self.partition))
    }
}

/// Why a stream has ended.
struct Ending {
    cause: String,
    /// The subscriptions must learn of a denial, or they would reopen for ever.
    denial: Option<Refusal>,
}

impl Ending {
    fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), denial: None }
    }

    fn of(status: &Status) -> Self {
        let denial = Refusal::from_status(status).filter(Refusal::denies_access);
        Self { cause: TransportError::of(status).to_string(), denial }
    }
}

/// The reader's end of a stream.
#[derive(Debug)]
pub(super) struct SubscribeStream {
    pub(super) id: StreamId,
    requests: mpsc::Sender<SubscribeRequest>,
    next_id: AtomicU32,
    /// The most subscriptions. It falls if the node allows fewer.
    capacity: AtomicUsize,
    /// The open subscriptions; `None` once the stream has ended.
    targets: Mutex<Option<BTreeMap<SubscriptionId, Target>>>,
}

impl SubscribeStream {
    fn has_room(&self) -> bool {
        let targets = self.targets.lock();
        let capacity = self.capacity.load(Ordering::Relaxed);
        !self.requests.is_closed() && targets.as_ref().is_some_and(|targets| targets.len() < capacity)
    }

    /// Takes no more subscriptions than the stream has now.
    fn mark_full(&self) {
        let count = self.targets.lock().as_ref().map_or(0, BTreeMap::len);
        self.capacity.fetch_min(count, Ordering::Relaxed);
    }

    /// An id for an opening. Ids wrap, so [`Self::subscribe`] refuses one that is still in use.
    pub(super) fn next_id(&self) -> SubscriptionId {
        SubscriptionId::new(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Opens a subscription of `core`. Returns `false` if the stream is broken or its queue is full.
    pub(super) fn subscribe(
        &self,
        core: &Arc<Core>,
        partition: PartitionId,
        opening: Opening,
        any_replica: bool,
    ) -> bool {
        let Opening { id, from, credit } = opening;
        let from = match from {
            StartAt::Earliest => From::Earliest(true),
            StartAt::Latest => From::Latest(true),
            StartAt::Offset(offset) => From::Offset(offset),
            StartAt::Time(time) => From::AtTimeMs(time),
        };

        let topic_id = Bytes::copy_from_slice(core.topic.view().id.as_bytes());
        let filter = core.selection.filter.as_ref().map(|filter| filter.as_str().to_owned()).unwrap_or_default();
        let limit = core.selection.limit;
        let open = Open { topic_id, partition: partition.get(), from: Some(from), credit, any_replica, filter, limit };

        // Locked until the target is known, because the response may come at once.
        let mut locked = self.targets.lock();
        let Some(targets) = locked.as_mut() else { return false };
        let is_queued = !targets.contains_key(&id) && self.put(id, Action::Open(open));
        if is_queued {
            targets.insert(id, Target { core: Arc::downgrade(core), partition });
        }
        is_queued
    }

    /// Grants more bytes; `false` when the request queue is full or the stream is broken.
    pub(super) fn grant(&self, id: SubscriptionId, credit: u64) -> bool {
        self.put(id, Action::Credit(credit))
    }

    /// Closes a subscription. If the request is lost, the subscription's messages are ignored by their stale id.
    pub(super) fn close(&self, id: SubscriptionId) {
        self.put(id, Action::Close(Close {}));
        self.forget(id);
    }

    fn forget(&self, id: SubscriptionId) {
        if let Some(targets) = self.targets.lock().as_mut() {
            targets.remove(&id);
        }
    }

    fn target(&self, id: SubscriptionId) -> Option<(Arc<Core>, PartitionId)> {
        self.targets.lock().as_ref()?.get(&id)?.upgrade()
    }

    fn put(&self, id: SubscriptionId, action: Action) -> bool {
        self.requests.try_send(SubscribeRequest { subscription: id.get(), action: Some(action) }).is_ok()
    }

    /// Connects, and passes each message to its subscription until the stream closes.
    async fn receive(&self, streams: &Streams, queue: mpsc::Receiver<SubscribeRequest>) -> Ending {
        let cluster = &streams.cluster;
        let node = self.id.node;
        let Some(address) = cluster.address_of(node) else { return Ending::new("the node's address is unknown") };
        let (channel, _permit) = match cluster.pool.stream(&address) {
            Ok(stream) => stream,
            Err(error) => return Ending::new(error.to_string()),
        };

        let mut request = Request::new(ReceiverStream::new(queue));
        // Tell the broker that this client reads batches with gaps from compaction, and batches above 8 MiB.
        request.metadata_mut().insert(headers::THINNED_BATCHES, MetadataValue::from_static("true"));
        request.metadata_mut().insert(headers::LARGE_BATCHES, MetadataValue::from_static("true"));
        request.metadata_mut().insert(headers::LOG_STARTS, MetadataValue::from_static("true"));
        streams.name_group(&mut request);
        let mut responses = match pool::broker(channel.only(node)).subscribe(request).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return Ending::of(&status),
        };

        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ending::new("the node closed it"),
                Err(status) => return Ending::of(&status),
            };

            let id = SubscriptionId::new(response.subscription);
            let Some((core, partition)) = self.target(id) else { continue };
            if let Some(Event::Ended(error)) = &response.event {
                self.forget(id);
                if is_stream_full(&Refusal::from_wire(error.clone())) {
                    self.mark_full();
                    core.stream_lost(self.id, partition, None);
                    continue;
                }
            }

            // A very large batch counts against a memory budget, if the consumer has one. Ending the stream loses
            // nothing, because each subscription reopens at its position.
            if fetch_budget::counts(&core, &response) {
                fetch_budget::receive(&core, self.id, partition, response);
                // The decoder keeps the memory of its largest message for as long as the stream lasts.
                return Ending::new("it has received a large batch");
            }
            core.handle_response(self.id, partition, response);
        }
    }
}

/// Whether a node has refused a subscription that another stream could have. Only the text tells that from the limit of
/// the whole node.
fn is_stream_full(refusal: &Refusal) -> bool {
    refusal.reason == Reason::LimitReached && refusal.message.contains("open another stream")
}
