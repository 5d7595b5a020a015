//! A Produce request whose batches wait for their partitions, and its response. The connection is woken once for each
//! request, when the last of its results has arrived.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use busbar_broker::{partition::PublishResult, service::Broker};
use busbar_kafka::{Chunks, ErrorCode, Response, Uuid, messages::produce::*};
use busbar_machine::partition::{BatchSummary, PartitionMachine};
use busbar_proto::{Offset, PartitionId, Reason, TopicId, batch::BatchHeader};
use parking_lot::Mutex;

use super::{codes::Failure, faults::Delays, order::PartitionOrder, sequences::Outcome};
use crate::kafka::{Call, throttle_time, topics};

/// The memory that a request, a topic or a partition is charged with, including an error message.
const ELEMENT_BYTES: usize = 256;
/// A request that is charged with this much gets only error codes: no messages, and no errors of single records.
const ERROR_DETAILS_BYTES_MAX: usize = 1 << 20;
/// The first version that knows KAFKA_STORAGE_ERROR.
const STORAGE_ERROR_VERSION: i16 = 4;

/// A batch that was passed to its partition.
pub(super) struct Submitted {
    pub(super) topic: TopicId,
    pub(super) partition: PartitionId,
    pub(super) header: BatchHeader,
    /// What the connection remembers of this partition's refusals, so that no batch overtakes a retry. Without
    /// sequences, the order may be restored only by a new connection: `needs_reconnect` says so.
    pub(super) order: Arc<PartitionOrder>,
}

impl Submitted {
    /// Records the result of an idempotent batch. For a sequence gap, may return a code that replaces the partition's.
    fn record(&self, result: &PublishResult, now_ms: i64) -> Option<ErrorCode> {
        let outcome = match result {
            _ if !self.header.is_idempotent() => return None,
            Ok(_) => Outcome::Stored,
            Err(refusal) if refusal.reason == Reason::SequenceGap => Outcome::Gap,
            Err(refusal) => Outcome::Refused(Failure::from(refusal.clone()).code),
        };
        self.order.sequences().finish(&self.header, outcome, now_ms)
    }

    /// Reads from the partition what the response needs beside the batch's result. `reason` is why the batch was
    /// refused, if it was. Returns `None` if this node can't speak for the partition.
    fn inspect(&self, broker: &Broker, reason: Option<Reason>) -> Option<PartitionFacts> {
        let facts = broker.publish.inspect(self.topic, self.partition, |machine| PartitionFacts {
            log_start: machine.log_start(),
            sequence_code: reason.and_then(|reason| sequence_code(machine, &self.header, reason)),
        });
        if reason == Some(Reason::NotLeader) { None } else { facts }
    }
}

/// What a partition's state adds to the response for one batch.
#[derive(Clone, Copy)]
struct PartitionFacts {
    log_start: Offset,
    /// A more exact code, if the batch was refused for its sequence.
    sequence_code: Option<ErrorCode>,
}

#[derive(Default)]
struct Results {
    /// The result of each batch, in the order of submission.
    results: Vec<Option<PublishResult>>,
    missing: usize,
    waker: Option<Waker>,
    throttled: Duration,
}

/// Adds up how long the batches of a request have waited for rate limits.
pub(super) struct ThrottleTime(Arc<Mutex<Results>>);

impl ThrottleTime {
    pub(super) fn add(&self, waited: Duration) {
        let throttled = &mut self.0.lock().throttled;
        *throttled = throttle_time::add(*throttled, waited);
    }
}

/// A request whose batches are all submitted or refused.
pub(in crate::kafka) struct PendingProduce {
    version: i16,
    client_id: Option<Arc<str>>,
    peer: Option<Arc<str>>,
    correlation_id: i32,
    is_acknowledged: bool,
    response: ProduceResponse,
    /// The submitted batches, with the positions of their topic and partition in the response.
    submitted: Vec<(usize, usize, Submitted)>,
    /// The idempotent batches that did not reach their partitions.
    unsubmitted: Vec<(Arc<PartitionOrder>, BatchHeader, ErrorCode)>,
    results: Arc<Mutex<Results>>,
    bytes: usize,
    /// Whether to close the connection after the response.
    pub(super) closes: bool,
    pub(super) delays: Delays,
}

/// What a connection does about a completed request.
pub(in crate::kafka) struct Completed {
    /// Empty with `acks=0`.
    pub(in crate::kafka) response: Chunks,
    /// Whether to read no further request.
    pub(in crate::kafka) closes: bool,
}

impl PendingProduce {
    pub(super) fn new(call: &Call, correlation_id: i32, is_acknowledged: bool) -> Self {
        Self {
            version: call.version,
            client_id: call.context.client_id.clone(),
            peer: call.context.remote_address.clone(),
            correlation_id,
            is_acknowledged,
            response: ProduceResponse::default(),
            submitted: Vec::new(),
            unsubmitted: Vec::new(),
            results: Arc::default(),
            bytes: ELEMENT_BYTES,
            closes: false,
            delays: Delays::default(),
        }
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.is_acknowledged
    }

    /// The memory that the request holds, roughly.
    pub(in crate::kafka) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The following partitions belong to this topic.
    pub(super) fn start_topic(&mut self, name: String, topic_id: Uuid) {
        self.bytes += ELEMENT_BYTES + name.len();
        self.response.responses.push(TopicProduceResponse { name, topic_id, partition_responses: Vec::new() });
    }

    /// Adds a partition to the response, and returns its position there.
    fn add(&mut self, partition: PartitionProduceResponse) -> (usize, usize) {
        self.bytes += ELEMENT_BYTES;
        let topic_at = self.response.responses.len() - 1;
        let partitions = &mut self.response.responses[topic_at].partition_responses;
        partitions.push(partition);
        (topic_at, partitions.len() - 1)
    }

    pub(super) fn refuse(&mut self, index: i32, failure: Failure) {
        let mut partition = PartitionProduceResponse { index, ..Default::default() };
        fail(&mut partition, failure, self.version);
        if self.bytes > ERROR_DETAILS_BYTES_MAX {
            partition.error_message = None;
        }
        self.add(partition);
    }

    /// Adds an idempotent batch that was refused at once. The refusal is recorded only in [`Self::complete`]: the
    /// result of an earlier batch would otherwise erase it.
    pub(super) fn add_unsubmitted(&mut self, order: Arc<PartitionOrder>, header: BatchHeader, code: ErrorCode) {
        order.sequences().start(&header);
        self.unsubmitted.push((order, header, code));
    }

    /// Adds a batch, and returns the function that takes its result.
    pub(super) fn submit(&mut self, batch: Submitted) -> impl FnOnce(PublishResult) + Send + use<> {
        if batch.header.is_idempotent() {
            batch.order.sequences().start(&batch.header);
        }

        let index = batch.partition.get().cast_signed();
        let (topic_at, partition_at) = self.add(PartitionProduceResponse { index, ..Default::default() });
        let at = self.submitted.len();
        let shared = self.results.clone();
        self.submitted.push((topic_at, partition_at, batch));
        let mut results = self.results.lock();
        results.results.push(None);
        results.missing += 1;

        move |result| {
            let mut results = shared.lock();
            results.results[at] = Some(result);
            results.missing -= 1;
            let waker = if results.missing == 0 { results.waker.take() } else { None };
            drop(results);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Whether the partition has refused the last batch for some of its records.
    pub(super) fn has_invalid_records(&self) -> bool {
        let results = self.results.lock();
        let refusal = results.results.last().and_then(|result| result.as_ref()?.as_ref().err());
        refusal.is_some_and(|refusal| refusal.error_code() == Some(busbar_proto::ErrorCode::InvalidRecord))
    }

    /// Names the records of the last batch that have no key. Clients report them apart from the rest of the batch.
    pub(super) fn name_keyless(&mut self, mut positions: Vec<usize>) {
        let Some(&(topic_at, partition_at, _)) = self.submitted.last() else { return };
        positions.truncate(ERROR_DETAILS_BYTES_MAX.saturating_sub(self.bytes) / ELEMENT_BYTES);
        self.bytes += positions.len() * ELEMENT_BYTES;
        let error = |at: usize| BatchIndexAndErrorMessage {
            batch_index: at.try_into().unwrap_or(i32::MAX),
            batch_index_error_message: Some(
                "the topic is compacted or has a key index, and this record has no key".to_owned(),
            ),
        };
        let response = &mut self.response.responses[topic_at].partition_responses[partition_at];
        response.record_errors = positions.into_iter().map(error).collect();
    }

    pub(super) fn throttle_time(&self) -> ThrottleTime {
        ThrottleTime(self.results.clone())
    }

    /// Ready once the response may be sent.
    pub(in crate::kafka) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        std::task::ready!(self.poll_results(cx));
        self.delays.poll(cx)
    }

    /// Ready once every batch has its result.
    fn poll_results(&self, cx: &Context<'_>) -> Poll<()> {
        let mut results = self.results.lock();
        if results.missing == 0 {
            return Poll::Ready(());
        }
        if !results.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            results.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Builds the response. Call this in the order of the requests, after [`Self::poll_ready`] is ready. The
    /// connection's earlier batches are then applied or refused, so the partition's applied state explains a sequence
    /// error.
    pub(in crate::kafka) fn complete(mut self, broker: &Broker) -> Completed {
        let results = std::mem::take(&mut self.results.lock().results);
        let mut closes = self.closes;
        let now_ms = broker.clock().unix_ms();
        for (order, header, code) in &self.unsubmitted {
            order.sequences().finish(header, Outcome::Refused(*code), now_ms);
        }

        for ((topic_at, partition_at, batch), result) in self.submitted.iter().zip(results) {
            let result = result.expect("every batch has its result");
            let response = &mut self.response.responses[*topic_at].partition_responses[*partition_at];
            let reason = result.as_ref().err().map(|refusal| refusal.reason);
            let gap_code = batch.record(&result, now_ms);
            let facts = batch.inspect(broker, reason);
            response.log_start_offset = facts.map_or(-1, |facts| topics::offset(facts.log_start));

            match result {
                Ok(stored) => {
                    response.base_offset = topics::offset(stored.base_offset);
                    response.log_append_time_ms = stored.append_time_ms.unwrap_or(-1);
                }
                Err(refusal) => {
                    if refusal.error_code() == Some(busbar_proto::ErrorCode::InvalidRecord) {
                        let client_id = self.client_id.as_deref();
                        broker.publish.log_invalid_records(
                            batch.topic,
                            client_id,
                            self.peer.as_deref(),
                            &refusal.message,
                        );
                    }
                    let mut failure = Failure::from(refusal);
                    // What this connection knows about a sequence gap comes first: a retry may still fill the gap.
                    if let Some(code) = gap_code {
                        failure.code = code;
                    } else if let Some(code) = facts.and_then(|facts| facts.sequence_code) {
                        failure.code = code;
                    }
                    if matches!(reason, Some(Reason::SequenceGap | Reason::SequenceTooOld)) {
                        tracing::debug!(partition = %batch.partition, code = failure.code.name(), "{}", failure.message);
                    }
                    fail(response, failure, self.version);
                    closes |= batch.order.needs_reconnect();
                }
            }
        }

        if !self.is_acknowledged {
            // Closing the connection is the only way to make a client with `acks=0` look the leaders up again.
            let mut partitions = self.response.responses.iter().flat_map(|topic| &topic.partition_responses);
            return Completed { response: Chunks::new(), closes: partitions.any(|it| !it.error_code.is_ok()) };
        }

        self.response.throttle_time_ms = self.results.lock().throttled.as_millis().try_into().unwrap_or(i32::MAX);
        Completed { response: Response::from(self.response).encode(self.version, self.correlation_id), closes }
    }
}

/// The code for a sequence error, if it is not OUT_OF_ORDER_SEQUENCE_NUMBER.
fn sequence_code(machine: &PartitionMachine, header: &BatchHeader, reason: Reason) -> Option<ErrorCode> {
    match (reason, machine.producer(header.producer_id)) {
        // The producer was not allowed to resume. This code makes most clients start a new epoch.
        (Reason::SequenceGap, None) => Some(ErrorCode::UNKNOWN_PRODUCER_ID),
        (Reason::SequenceTooOld, Some(producer)) if producer.has_stored(&BatchSummary::of(header, Offset::ZERO)) => {
            Some(ErrorCode::DUPLICATE_SEQUENCE_NUMBER)
        }
        _ => None,
    }
}

fn fail(response: &mut PartitionProduceResponse, Failure { code, message }: Failure, version: i16) {
    let is_unknown = code == ErrorCode::KAFKA_STORAGE_ERROR && version < STORAGE_ERROR_VERSION;
    response.error_code = if is_unknown { ErrorCode::NOT_LEADER_OR_FOLLOWER } else { code };
    response.base_offset = -1;
    response.error_message = Some(message);
}
