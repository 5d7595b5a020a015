//! A pipelined publish stream. One task reads the requests in order and waits while admission is full
//! ([`crate::admission`]), so the stream's flow control slows a client that sends too fast.
//!
//! Invariant: at most [`PENDING_RESPONSES_MAX`] requests have been read whose response the connection has not taken.
//! The response queue holds as many, so responding never waits.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use busbar_proto::{
    PartitionId, TopicId,
    v1::{
        Envelope, PublishRequest, PublishResponse,
        publish_response::{Acknowledged, Outcome},
    },
};

use futures::{Stream, StreamExt as _};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::{
    convert,
    transport::publish_decoder::{DecodedPublish, PublishDecoder},
};
use crate::{
    listener::connection::tracker::{PoolKind, TrackedConnection},
    partition::{PublishBatch, PublishResult},
    service::{Broker, RequestContext, authorization::PublishGuard, validate},
    util::coalesce::coalesced,
};

const PENDING_RESPONSES_MAX: usize = 4096;
/// The memory that an unsent response is charged with, including an error message.
const RESPONSE_BYTES: usize = 256;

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

pub(super) fn run(
    broker: Arc<Broker>,
    context: RequestContext,
    connection: Arc<TrackedConnection>,
    mut requests: PublishDecoder,
) -> impl Stream<Item = Result<PublishResponse, Status>> + Send {
    let (responses, receiver) = mpsc::channel(PENDING_RESPONSES_MAX + 1);
    let permits = Arc::new(Semaphore::new(PENDING_RESPONSES_MAX));
    let in_flight = Arc::new(AtomicUsize::new(0));
    let guard = PublishGuard::new(broker.authorizer.clone(), context.clone());
    let (tasks, last_response) = (broker.tasks().clone(), responses.clone());
    let end = move |refusal: busbar_proto::Refusal| drop(last_response.try_send((Err(refusal.to_status()), None)));
    tasks.spawn(
        "publish stream",
        guard.clone().run(end, async move {
            let mut targets = StreamTargets::default();
            loop {
                let arrival = match requests.next().await {
                    Ok(Some(arrival)) => arrival,
                    Ok(None) => return,
                    Err(status) => {
                        drop(responses.try_send((Err(status), None)));
                        return;
                    }
                };
                let Ok(permit) = permits.clone().acquire_owned().await else { return };
                let (responses, in_flight, connection) = (responses.clone(), in_flight.clone(), connection.clone());
                let (correlation, bytes) = (arrival.request.correlation, arrival.batch.len());
                if let Err(denial) = guard.check(&arrival.request.topic_id, &arrival.batch).await {
                    let held = Some((permit, connection.reserve(PoolKind::Untaken, RESPONSE_BYTES)));
                    denial.respond(move |refusal| {
                        drop(responses.try_send((Ok(response(correlation, Err(refusal))), held)))
                    });
                    continue;
                }
                let fair_permit =
                    broker.publish.admit(&context, bytes, in_flight.fetch_add(bytes, Ordering::Relaxed) + bytes).await;
                let respond = move |result: PublishResult| {
                    in_flight.fetch_sub(bytes, Ordering::Relaxed);
                    drop(fair_permit);
                    let reservation = connection.reserve(PoolKind::Untaken, RESPONSE_BYTES);
                    // The queue has a slot for each response, so this fails only if the client has disconnected.
                    drop(responses.try_send((Ok(response(correlation, result)), Some((permit, reservation)))));
                };
                handle(&broker, &context, &mut targets, arrival, respond).await;
            }
        }),
    );
    coalesced(receiver).map(|(response, _permit)| response)
}

async fn handle(
    broker: &Broker,
    context: &RequestContext,
    targets: &mut StreamTargets,
    DecodedPublish { request, batch }: DecodedPublish,
    respond: impl FnOnce(PublishResult) + Send + 'static,
) {
    let PublishRequest { topic_id: id, partition, envelope, deadline_unix_ms, .. } = request;
    let Envelope { digest, keys } = envelope.unwrap_or_default();
    let checked = convert::topic_id(&id).and_then(|topic| validate::digests(&digest, &keys).map(|()| topic));
    let topic = match checked {
        Ok(topic) => topic,
        Err(refusal) => return respond(Err(refusal)),
    };
    let partition = PartitionId::new(partition);
    let deadline_unix_ms = i64::try_from(deadline_unix_ms).ok().filter(|deadline| *deadline > 0);
    let blocks_other_partitions = targets.record(topic, partition);
    let batch = PublishBatch { batch, digest, keys, deadline_unix_ms, blocks_other_partitions };
    broker.publish.publish(context, topic, partition, batch, respond).await;
}

fn response(correlation: u64, result: PublishResult) -> PublishResponse {
    let outcome = match result {
        Ok(stored) => {
            Outcome::Acknowledged(Acknowledged { base_offset: stored.base_offset.get(), duplicate: stored.duplicate })
        }
        Err(refusal) => Outcome::Error(refusal.to_wire()),
    };
    PublishResponse { correlation, outcome: Some(outcome) }
}
