//! A publish stream: requests in, answers out, pipelined. One task reads requests in order and waits while the byte
//! budgets are spent, so a client that sends too fast is slowed by its own stream's flow control.
//!
//! Streams that have much under way wait for one another in the [`FairAdmission`].
//!
//! Bound: at most [`UNANSWERED_MAX`] requests are between being read and their answer being taken by the client's
//! connection, and the answer queue has room for as many: giving an answer never waits.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use busbar_proto::{
    PartitionId, Reason, Refusal, TopicId,
    compaction::KeyDigest,
    filter::Digest,
    v1::{
        Envelope, PublishRequest, PublishResponse,
        publish_response::{Acknowledged, Outcome},
    },
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::{
    data::topic_id,
    transport::publish_decoder::{Arrival, PublishDecoder},
};
use crate::{
    admission::fairness::FairAdmission,
    listener::connection::tracker::{TrackedConnection, Wait},
    partition::{PublishBatch, PublishResult},
    service::Broker,
    util::coalesce::in_convoy,
};

const UNANSWERED_MAX: usize = 4096;
/// What an answer takes while nobody reads it, with the words of a refusal.
const ANSWER_BYTES: usize = 256;

/// Which partitions a stream is for.
#[derive(Default)]
struct Company {
    first: Option<(TopicId, PartitionId)>,
    is_mixed: bool,
}

impl Company {
    /// Takes a publish; whether the stream has some for another partition.
    fn joins(&mut self, topic: TopicId, partition: PartitionId) -> bool {
        let first = self.first.get_or_insert((topic, partition));
        self.is_mixed |= *first != (topic, partition);
        self.is_mixed
    }
}

pub(super) fn run(
    broker: Arc<Broker>,
    crowd: FairAdmission,
    tracked: Arc<TrackedConnection>,
    mut requests: PublishDecoder,
) -> impl Stream<Item = Result<PublishResponse, Status>> + Send {
    let (answers, answered) = mpsc::channel(UNANSWERED_MAX + 1);
    let places = Arc::new(Semaphore::new(UNANSWERED_MAX));
    let under_way = Arc::new(AtomicUsize::new(0));
    broker.tasks().clone().spawn("publish stream", async move {
        let mut company = Company::default();
        loop {
            let arrival = match requests.next().await {
                Ok(Some(arrival)) => arrival,
                Ok(None) => return,
                Err(status) => {
                    drop(answers.try_send((Err(status), None)));
                    return;
                }
            };
            let Ok(place) = places.clone().acquire_owned().await else { return };
            let (answers, under_way, tracked) = (answers.clone(), under_way.clone(), tracked.clone());
            let (correlation, bytes) = (arrival.request.correlation, arrival.batch.len());
            let in_crowd = crowd.pass(bytes, under_way.fetch_add(bytes, Ordering::Relaxed) + bytes).await;
            let answer = Box::new(move |result: PublishResult| {
                under_way.fetch_sub(bytes, Ordering::Relaxed);
                drop(in_crowd);
                let untaken = tracked.hold(Wait::Untaken, ANSWER_BYTES);
                // Fails only when the client is gone (there is a place for each): nobody is left to tell.
                drop(answers.try_send((Ok(response(correlation, result)), Some((place, untaken)))));
            });
            handle(&broker, &mut company, arrival, answer).await;
        }
    });
    in_convoy(answered).map(|(response, _place)| response)
}

async fn handle(
    broker: &Broker,
    company: &mut Company,
    Arrival { request, batch }: Arrival,
    answer: Box<dyn FnOnce(PublishResult) + Send>,
) {
    let PublishRequest { topic_id: id, partition, envelope, deadline_unix_ms, .. } = request;
    let sound = topic_id(&id).and_then(|topic| Ok((topic, beside(envelope)?)));
    let (topic, (digest, keys)) = match sound {
        Ok(sound) => sound,
        Err(refusal) => return answer(Err(refusal)),
    };
    let partition = PartitionId::new(partition);
    let deadline_unix_ms = i64::try_from(deadline_unix_ms).ok().filter(|deadline| *deadline > 0);
    let blocks_other_partitions = company.joins(topic, partition);
    let offered = PublishBatch { batch, digest, keys, deadline_unix_ms, blocks_other_partitions };
    broker.publish(topic, partition, offered, answer).await;
}

/// The digests of an envelope, if they are sound: what is stored must make sense to every reader of this version.
fn beside(envelope: Option<Envelope>) -> Result<(Bytes, Bytes), Refusal> {
    let Envelope { digest, keys } = envelope.unwrap_or_default();
    let unsound = |text: String| Refusal::new(Reason::InvalidArgument, text);
    if !digest.is_empty() {
        Digest::decode(&digest).map_err(|fault| unsound(format!("the envelope's digest: {fault}")))?;
    }
    if !keys.is_empty() {
        KeyDigest::decode(&keys).map_err(|fault| unsound(format!("the envelope's key digest: {fault}")))?;
    }
    Ok((digest, keys))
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
