//! A pipelined publish stream. One task reads the requests in order and waits while admission is full
//! ([`busbar_broker::admission`]), so the stream's flow control slows a client that sends too fast. Batches that wait
//! for a rate limit are set aside ([`busbar_broker::service::publish_throttle`]).
//!
//! Invariant: at most [`PENDING_RESPONSES_MAX`] requests have been read whose response the connection has not taken.
//! The response queue holds a response and a throttle notice for each, so responding never waits.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use busbar_broker::{
    partition::{PublishBatch, PublishResult, TransactionalWrite},
    service::{
        Broker, RequestContext,
        authorization::PublishGuard,
        monitoring::traffic::{BatchCount, PublishMeter},
        publish_throttle::{Publish, PublishThrottle, Receipt, Released},
        validate,
    },
};
use busbar_env::util::coalesce::coalesced;
use busbar_machine::catalog::Access;
use busbar_proto::{
    PartitionId, Refusal, TopicId, throttle_notice,
    v1::{Envelope, PublishRequest, PublishResponse, publish_response::Outcome},
};
use futures::{Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use super::{
    convert,
    transport::publish_decoder::{DecodedPublish, PublishDecoder},
};
use crate::connection::tracker::{PoolKind, Reservation, TrackedConnection};

const PENDING_RESPONSES_MAX: usize = 4096;
/// The memory that an unsent response is charged with, including an error message.
const RESPONSE_BYTES: usize = 256;
/// A lookup of at most this size passes the rate limits. It stores nothing, and if it waited, the limit of one target of
/// a split would slow the records for all others.
const FREE_LOOKUP_BYTES_MAX: usize = 1024;

/// Tracks whether a stream publishes to more than one partition.
#[derive(Default)]
struct StreamTargets {
    first: Option<(TopicId, PartitionId)>,
    is_mixed: bool,
}

impl StreamTargets {
    /// Records a publish. Returns whether the stream has also published to another partition.
    fn record(&mut self, topic: TopicId, partition: PartitionId) -> bool {
        let first = self.first.get_or_insert((topic, partition));
        self.is_mixed |= *first != (topic, partition);
        self.is_mixed
    }
}

/// What it takes to respond to a request.
struct Reply {
    correlation: u64,
    permit: OwnedSemaphorePermit,
    count: BatchCount,
    /// When the request arrived. Set only if the client reads throttle notices.
    arrived_at: Option<Instant>,
}

/// A message for the client. A response holds its request's permit and its memory until the connection takes it.
type Queued = (Result<PublishResponse, Status>, Option<(OwnedSemaphorePermit, Reservation)>);

/// The task that reads one stream.
struct PublishStream {
    broker: Arc<Broker>,
    context: RequestContext,
    connection: Arc<TrackedConnection>,
    responses: mpsc::Sender<Queued>,
    permits: Arc<Semaphore>,
    /// Bytes that were admitted and have no response yet.
    in_flight: Arc<AtomicUsize>,
    targets: StreamTargets,
    guard: PublishGuard,
    throttle: PublishThrottle<Reply>,
    meter: PublishMeter,
    sends_notices: bool,
    transaction: Option<TransactionalWrite>,
}

/// Spawns the task that reads a stream's requests, and returns the stream of responses.
pub(super) fn run(
    broker: Arc<Broker>,
    context: RequestContext,
    meter: PublishMeter,
    connection: Arc<TrackedConnection>,
    requests: PublishDecoder,
    sends_notices: bool,
    transaction: Option<TransactionalWrite>,
) -> impl Stream<Item = Result<PublishResponse, Status>> + Send {
    // A response and a throttle notice for each request, and the status that ends the stream.
    let (responses, receiver) = mpsc::channel(2 * PENDING_RESPONSES_MAX + 1);
    let permits = Arc::new(Semaphore::new(PENDING_RESPONSES_MAX));
    let throttle = broker.publish_throttle(&context);
    let tasks = broker.tasks().clone();
    let in_flight = Arc::default();
    let targets = StreamTargets::default();
    let guard = PublishGuard::new(broker.authorizer.clone(), context.clone());
    let last_response = responses.clone();
    let end = move |refusal: Refusal| drop(last_response.try_send((Err(refusal.to_status()), None)));
    let mut stream = PublishStream {
        broker,
        context,
        connection,
        responses,
        permits,
        in_flight,
        targets,
        guard,
        throttle,
        meter,
        sends_notices,
        transaction,
    };

    let guard = stream.guard.clone();
    let serve = async move {
        let revoked = id_revoked(stream.broker.clone(), stream.context.clone(), stream.transaction.clone());
        let served = tokio::select! {
            biased;
            refusal = revoked => Err(refusal.to_status()),
            served = stream.serve(requests) => served,
        };
        if let Err(status) = served {
            drop(stream.responses.try_send((Err(status), None)));
        }
    };

    // The guard cancels `serve` and calls `end` if the caller's credentials end, or its right to all the stream's
    // topics.
    tasks.spawn("publish stream", guard.run(end, serve));
    coalesced(receiver).map(|(response, _permit)| response)
}

/// Waits until the caller has lost the right to the stream's transactional id.
async fn id_revoked(broker: Arc<Broker>, context: RequestContext, transaction: Option<TransactionalWrite>) -> Refusal {
    let Some(transaction) = transaction else { return std::future::pending().await };
    let accesses = [Access::Transaction(&transaction.id)];
    broker.authorizer.revoked(&context, &accesses).await
}

impl PublishStream {
    /// Returns when the client has finished and no batch waits for a rate limit, or when the client is gone.
    async fn serve(&mut self, mut requests: PublishDecoder) -> Result<(), Status> {
        let mut is_open = true;
        while is_open || !self.throttle.is_empty() {
            let arrival = if self.throttle.is_empty() {
                requests.next().await?
            } else {
                // Batches wait for a rate limit. Store each when it is released, and read on while more can wait.
                let may_read = is_open && !self.throttle.is_full();
                if !may_read {
                    // The node itself stops reading, so a partly received message must not make the client count as
                    // slow.
                    requests.pause();
                }
                tokio::select! {
                    biased;
                    () = self.responses.closed() => return Ok(()),
                    released = self.throttle.next() => {
                        self.store_delayed(released).await;
                        continue;
                    }
                    arrival = requests.next(), if may_read => arrival?,
                }
            };

            match arrival {
                Some(arrival) => self.accept(arrival).await,
                None => is_open = false,
            }
        }
        Ok(())
    }

    /// Stores a batch that has waited for a rate limit.
    async fn store_delayed(&mut self, (mut publish, decision): Released<Reply>) {
        publish.reply.count.set_delayed();
        self.send_notice(&publish.reply);

        // The right may have been revoked while the batch waited.
        if let Some(publish) = self.authorize(publish).await {
            self.store((publish, decision)).await;
        }
    }

    /// Tells the client how long a rate limit has delayed a request.
    fn send_notice(&self, reply: &Reply) {
        if let Some(arrived_at) = reply.arrived_at {
            let throttle_time = self.broker.clock().now().saturating_duration_since(arrived_at);
            drop(self.responses.try_send((Ok(throttle_notice::encode(reply.correlation, throttle_time)), None)));
        }
    }

    /// Validates and authorizes a request, and stores its batch unless the throttle keeps the batch for later.
    async fn accept(&mut self, DecodedPublish { request, mut batch }: DecodedPublish) {
        let Ok(permit) = self.permits.clone().acquire_owned().await else { return };
        let PublishRequest { correlation, topic_id: id, partition, envelope, deadline_unix_ms, once, .. } = request;
        let arrived_at = self.sends_notices.then(|| self.broker.clock().now());
        let mut reply = Reply { correlation, permit, count: BatchCount::default(), arrived_at };

        let Envelope { digest, keys, unsplit_records } = envelope.unwrap_or_default();
        let topic = match convert::topic_id(&id).and_then(|topic| validate::digests(&digest, &keys).map(|()| topic)) {
            Ok(topic) => topic,
            Err(refusal) => return reply.send(&self.responses, &self.connection, Err(refusal)),
        };
        reply.count = self.meter.count(topic, &batch);
        reply.count.set_unsplit(self.broker.publish.stated_unsplit(&self.context, topic, unsplit_records));
        self.guard.bind_producer(&mut batch);
        let is_free = once.as_ref().is_some_and(|once| once.is_lookup) && batch.len() <= FREE_LOOKUP_BYTES_MAX;

        let partition = PartitionId::new(partition);
        let deadline_unix_ms = i64::try_from(deadline_unix_ms).ok().filter(|deadline| *deadline > 0);
        let blocks_other_partitions = self.targets.record(topic, partition);
        let mut batch = PublishBatch {
            batch,
            digest,
            keys,
            scan: None,
            deadline_unix_ms,
            blocks_other_partitions,
            precondition: None,
            transaction: self.transaction.clone(),
        };
        if let Some(once) = once
            && let Err(refusal) = self.broker.publish.identify_by_key(&self.context, topic, &once, &mut batch)
        {
            return reply.send(&self.responses, &self.connection, Err(refusal));
        }

        let Some(publish) = self.authorize(Publish { topic, partition, batch, reply }).await else { return };
        let released = if is_free { Some((publish, Ok(Receipt::default()))) } else { self.throttle.offer(publish) };
        if let Some(released) = released {
            self.store(released).await;
        }
    }

    /// Responds to a publish that is denied, and returns any other.
    async fn authorize(&mut self, publish: Publish<Reply>) -> Option<Publish<Reply>> {
        let Err(denial) = self.guard.check(publish.topic.as_bytes(), &publish.batch.batch).await else {
            return Some(publish);
        };

        let reply = publish.reply;
        let responses = self.responses.clone();
        let connection = self.connection.clone();
        denial.respond(move |refusal| reply.send(&responses, &connection, Err(refusal)));
        None
    }

    /// Passes a batch that has left the throttle to its partition, or responds with the throttle's refusal. Waits while
    /// admission is full.
    async fn store(&mut self, (Publish { topic, partition, batch, reply }, decision): Released<Reply>) {
        let receipt = match decision {
            Ok(receipt) => receipt,
            Err(refusal) => return reply.send(&self.responses, &self.connection, Err(refusal)),
        };
        let responses = self.responses.clone();
        let connection = self.connection.clone();
        let in_flight = self.in_flight.clone();
        let bytes = batch.batch.len();
        let stream_bytes = in_flight.fetch_add(bytes, Ordering::Relaxed) + bytes;
        // Streams with many bytes in flight wait for each other here, so that they add no latency for light streams.
        let fair_permit = self.broker.publish.admit(bytes, stream_bytes).await;

        let respond = move |result: PublishResult| {
            in_flight.fetch_sub(bytes, Ordering::Relaxed);
            drop(fair_permit);
            // The receipt is the batch's payment to the rate limit. If this attempt has certainly stored nothing, the
            // payment counts towards the producer's next attempt.
            receipt.settle(&result);
            reply.send(&responses, &connection, result);
        };
        self.broker.publish.publish(topic, partition, batch, respond).await;
    }
}

impl Reply {
    fn send(self, responses: &mpsc::Sender<Queued>, connection: &Arc<TrackedConnection>, result: PublishResult) {
        self.count.finish(&result);
        let reservation = connection.reserve(PoolKind::Untaken, RESPONSE_BYTES);
        // The queue has a slot for each response, so this fails only if the client has disconnected.
        drop(responses.try_send((Ok(response(self.correlation, result)), Some((self.permit, reservation)))));
    }
}

fn response(correlation: u64, result: PublishResult) -> PublishResponse {
    let outcome = match result {
        Ok(stored) => Outcome::Acknowledged(stored.found.acknowledge(stored.base_offset.get(), stored.duplicate)),
        Err(refusal) => Outcome::Error(refusal.to_wire()),
    };
    PublishResponse { correlation, outcome: Some(outcome) }
}
