//! Produce and InitProducerId.
//!
//! The requests of a connection are submitted in order, each without waiting for the acknowledgements of the one
//! before. While a batch waits for [admission](busbar_broker::admission), the connection is not read.
//! `acks=1` is stored and acknowledged like `acks=all`.
//!
//! | file | contents |
//! |---|---|
//! | `pending` | a request that waits for its partitions, and its response |
//! | `throttled` | the batches that wait for a rate limit |
//! | `codes` | the error code for a refused batch |
//! | `order` | keeps a batch from overtaking one that was refused |
//! | `sequences` | the part of `order` for idempotent producers |
//! | `faults` | a policy's faults |

mod codes;
mod faults;
mod order;
mod pending;
mod sequences;
mod throttled;

use std::{collections::HashMap, sync::Arc, time::Duration};

use busbar_kafka::{
    ErrorCode,
    messages::{InitProducerIdRequest, InitProducerIdResponse, produce::*},
};
use busbar_machine::catalog::Access;
use busbar_proto::{
    PartitionId, Reason, TopicId,
    batch::{self, BatchError, BatchHeader, ChunkedBatch, Compression},
    limits,
};
use bytes::Bytes;

pub(super) use self::pending::PendingProduce;
use self::{
    codes::Failure,
    order::PartitionOrder,
    pending::Submitted,
    throttled::{Reply, Throttled},
};
use busbar_broker::{
    partition::{PublishBatch, PublishResult, RecordScan, TransactionalWrite, sequencer::Precondition},
    service::{
        monitoring::traffic::{BatchCount, PublishMeter},
        policies::kafka_clients::KafkaRegistration,
        publish_throttle::Publish,
        topic_lookup::{AllowedTopic, TopicKey},
    },
};

use super::{Call, topics, transactions};

/// The first version that names topics by id, and the first that allows zstd.
const TOPIC_IDS_VERSION: i16 = 13;
const ZSTD_VERSION: i16 = 7;
/// The first version in which a batch adds its partition to its transaction.
const ADDS_PARTITION_VERSION: i16 = 12;
/// A batch waits for a rate limit as long as the request's timeout, within these bounds. Then it is sent again.
const THROTTLE_WAIT_MIN_MS: i32 = 1_000;
const THROTTLE_WAIT_MAX_MS: i32 = 8_000;
/// With `acks=0` a refused batch is lost, so it waits longer.
const UNACKNOWLEDGED_WAIT: Duration = Duration::from_secs(120);
/// From this many partitions on, a connection forgets each [`PartitionOrder`] that has no refusal and no batch in
/// flight.
const ORDERS_MIN: usize = 1024;
/// A connection is closed after refusals for this many partitions that may not exist, as it must remember each.
const UNCHECKED_ORDERS_MAX: usize = 1024;
/// How long InitProducerId waits for the catalog, before the client is told to ask again.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The publishes of one connection.
pub(super) struct Producer {
    pub(super) throttled: Throttled,
    meter: PublishMeter,
    registration: KafkaRegistration,
    orders: HashMap<(TopicKey, i32), Arc<PartitionOrder>>,
    prune_at: usize,
    /// How many entries of `orders` were added for batches that did not reach a partition.
    unchecked_orders: usize,
}

impl Producer {
    pub(super) fn new(call: &Call) -> Self {
        let throttled = Throttled::new(call);
        let meter = call.broker.monitoring.traffic.meter(&call.context, call.context.protocol, &call.client_id);
        let registration = call.broker.policies.register_kafka_client(&call.context, &call.client_id);
        Self { throttled, meter, registration, orders: HashMap::new(), prune_at: ORDERS_MIN, unchecked_orders: 0 }
    }

    /// Checks the request's batches and passes them to their partitions, without waiting for the results. Not cancel
    /// safe.
    ///
    /// A batch that fails a check never reaches its partition, but the client may retry the batch. Unless `acks=0`, the
    /// refusal is recorded in the partition's [`PartitionOrder`], so that later batches can't overtake the retry.
    pub(super) async fn submit(&mut self, call: &Call, correlation_id: i32, request: ProduceRequest) -> PendingProduce {
        let wait_ms = request.timeout_ms.clamp(THROTTLE_WAIT_MIN_MS, THROTTLE_WAIT_MAX_MS).unsigned_abs();
        let wait_max = if request.acks == 0 { UNACKNOWLEDGED_WAIT } else { Duration::from_millis(wait_ms.into()) };
        let mut pending = PendingProduce::new(call, correlation_id, request.acks != 0);
        let mut lookup = call.broker.metadata.lookup(&call.context, |name| Access::Publish(name));
        let transaction = match &request.transactional_id {
            Some(id) if !id.is_empty() => Box::pin(transactional_write(call, id)).await.map(Some),
            _ => Ok(None),
        };

        for TopicProduceData { name, topic_id, partition_data } in request.topic_data {
            let key = topics::key(call.version >= TOPIC_IDS_VERSION, &name, topic_id);
            let topic = if let Err(failure) = &transaction {
                Err(failure.clone())
            } else if matches!(request.acks, -1..=1) {
                lookup.find(&key).await.map_err(|refusal| Failure::of_topic(&refusal, &key))
            } else {
                Err(Failure::new(ErrorCode::INVALID_REQUIRED_ACKS, "acks must be 0, 1 or -1 (all)"))
            };

            pending.start_topic(name, topic_id);
            for PartitionProduceData { index, records } in partition_data {
                let batch = records.unwrap_or_default().into_bytes();
                let checked = match &topic {
                    // The connection remembers no more refusals, so any further batch could overtake a refused one.
                    _ if self.is_closing() => Err(order::behind_refused_batch().into()),
                    Ok(topic) => check(call, topic, index, &batch).await,
                    Err(failure) => Err(failure.clone()),
                };
                let chunked = ChunkedBatch::from(batch.clone());
                let mut count = topic.as_ref().map(|topic| self.meter.count(topic.id(), &chunked)).unwrap_or_default();

                match checked {
                    Ok((topic, partition, header, scan)) => {
                        self.registration.produces(topic, pending.is_acknowledged());
                        count.set_unsplit(call.broker.publish.find_unsplit(&call.context, topic, &batch).await);
                        let submitted = Submitted { topic, partition, header, order: self.order(&key, index) };
                        let parts = (chunked, scan, count, transaction.clone().unwrap_or_default());
                        self.publish(call, submitted, parts, wait_max, &mut pending).await;

                        // Some topics refuse records without keys, and the response says which they are.
                        if pending.has_invalid_records() {
                            pending.name_keyless(call.broker.publish.keyless_records(&batch).await);
                        }
                    }
                    Err(failure) => {
                        count.refuse(failure.code.name().unwrap_or_default());
                        if pending.is_acknowledged() {
                            // Earlier batches may still wait for a rate limit. They go first, or they would be
                            // refused as overtaking this batch.
                            self.throttled.drain(call).await;
                            let now_ms = call.broker.clock().unix_ms();
                            self.record_refusal((&key, index), &batch, (now_ms, failure.code), &mut pending);
                        }
                        pending.refuse(index, failure);
                        tokio::task::consume_budget().await;
                    }
                }
            }
        }

        pending.closes = self.is_closing();
        pending
    }

    /// Keeps later batches from overtaking one that did not reach its partition. The node's catalog may only be late.
    fn record_refusal(
        &mut self,
        (key, index): (&TopicKey, i32),
        batch: &[u8],
        (arrived_ms, code): (i64, ErrorCode),
        pending: &mut PendingProduce,
    ) {
        let Ok(header) = BatchHeader::parse(batch) else { return };
        // A client may use a sequence again after any code: Java's splits a batch that is too large.
        let may_be_sent_again = header.is_idempotent() || codes::is_retried(code);
        if !may_be_sent_again || self.is_closing() {
            return;
        }

        if !self.orders.contains_key(&(key.clone(), index)) {
            self.unchecked_orders += 1;
        }
        let order = self.order(key, index);
        if header.is_idempotent() {
            pending.add_unsubmitted(order, header, code)
        } else {
            order.record_refusal(header.crc, arrived_ms, code)
        }
    }

    fn is_closing(&self) -> bool {
        self.unchecked_orders >= UNCHECKED_ORDERS_MAX
    }

    /// Passes a checked batch to the rate limits, and through them to its partition. The result arrives in `pending`.
    async fn publish(
        &mut self,
        call: &Call,
        submitted: Submitted,
        (batch, scan, count, transaction): (ChunkedBatch, RecordScan, BatchCount, Option<TransactionalWrite>),
        wait_max: Duration,
        pending: &mut PendingProduce,
    ) {
        let &Submitted { topic, partition, header, ref order } = &submitted;
        // Sequences order the batches of an idempotent producer, and nothing is sent again without acknowledgements.
        // For any other batch, `order` must learn of a refusal, and hold back the batches behind it.
        let needs_ordering = !header.is_idempotent() && pending.is_acknowledged();
        let order_to_notify = needs_ordering.then(|| order.clone());
        // The partition also asks `order` before it lets an unknown producer start at a sequence above 0.
        let has_precondition = needs_ordering || header.is_idempotent();

        let mut batch = PublishBatch {
            batch,
            digest: Bytes::new(),
            keys: Bytes::new(),
            scan: Some(scan),
            transaction,
            // Kafka stores a batch even if its timeout has passed.
            deadline_unix_ms: None,
            // The responses are in order, so the other partitions would gain nothing from an early refusal.
            blocks_other_partitions: false,
            precondition: has_precondition.then(|| order.clone() as Arc<dyn Precondition>),
        };

        let lost_response = faults::inject(call, &submitted, &mut batch, pending);
        let record_result = pending.submit(submitted);
        let complete = call.broker.publish.with_append_time(topic, partition, record_result);
        let respond = move |mut result: PublishResult, arrived_ms: i64| {
            // An injected fault hides the acknowledgement of a batch that is stored.
            if result.is_ok()
                && let Some(refusal) = lost_response
            {
                result = Err(refusal);
            }
            if let (Some(order), Err(refusal)) = (order_to_notify, &result) {
                order.record_refusal(header.crc, arrived_ms, Failure::from(refusal.clone()).code);
            }
            complete(result);
        };

        let reply = Reply { respond: Box::new(respond), count, throttle_time: pending.throttle_time() };
        self.throttled.offer(call, Publish { topic, partition, batch, reply }, wait_max).await;
    }

    fn order(&mut self, topic: &TopicKey, partition: i32) -> Arc<PartitionOrder> {
        if self.orders.len() >= self.prune_at {
            self.orders.retain(|_, order| Arc::strong_count(order) > 1 || order.has_refusal());
            self.prune_at = ORDERS_MIN.max(2 * self.orders.len());
        }
        self.orders.entry((topic.clone(), partition)).or_default().clone()
    }
}

async fn transactional_write(call: &Call, id: &str) -> Result<TransactionalWrite, Failure> {
    let id = transactions::authorize(call, id).await.map_err(Failure::of_transaction)?;
    Ok(TransactionalWrite { id: id.as_str().into(), adds_partition: call.version >= ADDS_PARTITION_VERSION })
}

/// Checks what the partition does not: the right to the producer, and that the records can be read.
async fn check(
    call: &Call,
    topic: &AllowedTopic<'_>,
    partition: i32,
    batch: &Bytes,
) -> Result<(TopicId, PartitionId, BatchHeader, RecordScan), Failure> {
    let partition = topic.partition(partition)?;
    let invalid = |error: BatchError| {
        // The checksum tells damage in transit, which is worth a retry, from a batch that was built wrongly.
        let error = batch::verify_transactional(batch, limits::LARGE_BATCH_BYTES_MAX as usize).err().unwrap_or(error);
        call.broker.publish.count_refusal(topic.id(), error.reason());
        Failure::of_batch(&error)
    };

    let header = BatchHeader::parse(batch).map_err(invalid)?;
    if call.version < ZSTD_VERSION && header.compression() == Ok(Compression::Zstd) {
        return Err(Failure::new(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE, "zstd needs version 7 of Produce"));
    }

    // The partition would report these header faults as corruption, which clients retry in vain.
    let lacks_sequence = header.is_idempotent() && (header.producer_epoch.get() < 0 || header.base_sequence.get() < 0);
    if lacks_sequence || header.record_count.checked_sub(1) != Some(header.last_offset_delta) {
        batch::verify_transactional(batch, limits::LARGE_BATCH_BYTES_MAX as usize).map_err(invalid)?;
    }
    if header.is_idempotent() {
        call.broker.authorizer.require_producer(&call.context, header.producer_id).await?;
    }

    let scan = call.broker.publish.check_records(batch).await?.map_err(invalid)?;
    Ok((topic.id(), partition, header, scan))
}

/// Gives an idempotent producer a new id. The producer raises its epoch by itself, unless it is transactional.
pub(super) async fn init_producer_id(call: &Call, request: InitProducerIdRequest) -> InitProducerIdResponse {
    let failed = |error_code| InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() };
    if let Some(id) = &request.transactional_id {
        return transactions::init(call, id, &request).await.map_or_else(failed, |producer| InitProducerIdResponse {
            producer_id: producer.id.get(),
            producer_epoch: producer.epoch.get(),
            ..Default::default()
        });
    }

    match tokio::time::timeout(ALLOCATION_TIMEOUT, call.broker.producers.allocate(&call.context)).await {
        Ok(Ok(id)) => InitProducerIdResponse { producer_id: id.get(), ..Default::default() },
        Ok(Err(refusal)) if refusal.denies_access() => failed(ErrorCode::CLUSTER_AUTHORIZATION_FAILED),
        Ok(Err(refusal)) if refusal.reason == Reason::Internal => failed(ErrorCode::UNKNOWN_SERVER_ERROR),
        _ => failed(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS),
    }
}
