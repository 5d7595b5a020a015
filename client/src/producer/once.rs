//! Stores a list of records once, whichever process sends it and however often.
//!
//! The producer id is a hash of an idempotency key and the records, and each partition's records are that producer's
//! only batch. So a partition takes a repetition for a retry, and responds with the offsets of the first copy.
//!
//! A node binds that id to the caller's principal before it stores the batch, so principals share no id. The HTTP
//! gateway uses this module for requests with an idempotency key, and binds the key itself.
//!
//! Invariant: a batch always has epoch 0 and sequence 0. It is never split, routed to another topic or resealed.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{
    PartitionId, ProducerEpoch, ProducerId, Reason, Refusal, Sequence,
    batch::{BatchBuilder, BatchOptions, ProducerState},
    compaction::KeyDigestBuilder,
    filter::DigestBuilder,
    limits, partition_of_key, v1,
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use tokio::time::Instant;
use twox_hash::XxHash3_128;

use super::{batcher::BatcherOptions, core::Core, enqueue::check_delay, growth};
use crate::{
    cluster::pool,
    context::{metrics, spans::SendSpan},
    record::{Record, push_record},
    time::{sleep, timeout_at},
};

/// The lowest producer id that is derived from a hash. The cluster never allocates such an id. A partition keeps these
/// producers from evicting the others.
const DERIVED_ID_MIN: i64 = 1 << 62;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Batches of one list that are in flight together.
const IN_FLIGHT_MAX: usize = 16;

/// Where a record of [`Producer::publish_once`](super::Producer::publish_once) is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredOnce {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: u64,
    /// Whether an earlier call or attempt had stored the record.
    pub duplicate: bool,
}

type Outcome = Result<StoredOnce, Refusal>;

/// One partition's records.
struct Batch {
    request: v1::PublishRequest,
    records: u32,
    deadline: Instant,
}

pub(super) async fn send_one(core: &Core, key: &[u8], record: Record) -> Outcome {
    // An id that was left empty by mistake would drop every later record with the same content.
    if key.is_empty() {
        return Err(Refusal::new(Reason::InvalidArgument, "the id of a record that is published once is empty"));
    }
    send(core, key, &[record]).await?.remove(0)
}

/// The outcome of each record. An error of the whole list means that nothing was sent.
pub(super) fn send<'a>(
    core: &'a Core,
    key: &'a [u8],
    records: &'a [Record],
) -> BoxFuture<'a, Result<Vec<Outcome>, Refusal>> {
    Box::pin(async move {
        let mut records = records.to_vec();
        let mut spans = Vec::new();
        for record in &mut records {
            record.write_schedule_headers(|| core.cluster.time_ms_unless_wrong());
            spans.push(SendSpan::begin(&core.topic.name, record));
        }

        let outcomes = store(core, key, &records).await;
        for (index, span) in spans.into_iter().enumerate() {
            let outcome = outcomes.as_ref().and_then(|outcomes| outcomes[index].as_ref());
            span.end(outcome.map(|stored| (stored.partition, stored.offset)));
        }
        outcomes
    })
}

async fn store(core: &Core, key: &[u8], records: &[Record]) -> Result<Vec<Outcome>, Refusal> {
    if core.is_closed() || core.identity.is_fenced() {
        return Err(Refusal::new(Reason::FailedPrecondition, core.identity.closed_error().to_string()));
    }

    // A record may name a partition that is too new for the producer to know.
    let highest_named = records.iter().filter_map(|record| record.partition).max();
    if let Some(highest) = highest_named
        && highest >= core.partitions()
    {
        growth::find_partition(core, highest).await;
    }

    let id = producer_id(key, records);
    let count = core.partitions();
    let by_partition = indexes_by_partition(records, id, count);

    // All requests are built before any is sent, so that nothing of an invalid list is stored.
    let timeout_ends = core.cluster.env.now() + core.options.delivery_timeout;
    let mut batches = Vec::new();
    for (&partition, indexes) in &by_partition {
        if partition >= count {
            let message = format!("topic {:?} has partitions 0 to {}, not {partition}", core.topic.name, count - 1);
            return Err(Refusal::new(Reason::UnknownPartition, message));
        }

        let batch: Vec<&Record> = indexes.iter().map(|&index| &records[index]).collect();
        let own_deadline_ms = batch.iter().filter_map(|record| record.send_before_ms).min();
        let deadline = own_deadline_ms.map_or(timeout_ends, |ms| timeout_ends.min(core.cluster.env.at_unix_ms(ms)));
        let request = request(core, id, partition, &batch)?;
        batches.push(Batch { request, records: batch.len() as u32, deadline });
    }

    records.iter().for_each(|record| check_delay(core, record));

    let delivered = stream::iter(batches).map(|batch| deliver_and_count(core, batch)).buffered(IN_FLIGHT_MAX);
    let batch_outcomes = delivered.collect::<Vec<_>>().await;
    Ok(record_outcomes(by_partition, batch_outcomes))
}

/// The indexes of the records that go to each of `count` partitions. Keyless records use the producer id as their key,
/// so that a repetition sends them to the same partition.
fn indexes_by_partition(records: &[Record], id: ProducerId, count: u32) -> BTreeMap<u32, Vec<usize>> {
    let id_bytes = id.get().to_be_bytes();
    let mut by_partition: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        let key = record.key.as_deref().unwrap_or(&id_bytes);
        let partition = record.partition.unwrap_or_else(|| partition_of_key(key, count).get());
        by_partition.entry(partition).or_default().push(index);
    }
    by_partition
}

/// Turns the outcome of each partition's batch into an outcome for each record, in the caller's order.
fn record_outcomes(by_partition: BTreeMap<u32, Vec<usize>>, batch_outcomes: Vec<Outcome>) -> Vec<Outcome> {
    let mut by_index = BTreeMap::new();
    for (indexes, batch_outcome) in by_partition.into_values().zip(batch_outcomes) {
        for (position_in_batch, index) in indexes.into_iter().enumerate() {
            // A batch's outcome has the offset of its first record.
            let mut outcome = batch_outcome.clone();
            if let Ok(stored) = &mut outcome {
                stored.offset += position_in_batch as u64;
            }
            by_index.insert(index, outcome);
        }
    }
    by_index.into_values().collect()
}

/// Hashes the key and the records into a producer id. Headers and timestamps do not count: a retry may have another
/// trace context.
fn producer_id(key: &[u8], records: &[Record]) -> ProducerId {
    let mut hash = 0_u128;
    // Each field is hashed alone and then chained, so that field boundaries count, and absent differs from empty.
    let mut add = |bytes: Option<&[u8]>| {
        let pair = [hash, bytes.map_or(0, XxHash3_128::oneshot)].map(u128::to_le_bytes);
        hash = XxHash3_128::oneshot(pair.as_flattened());
    };

    add(Some(key));
    for record in records {
        add(record.partition.map(u32::to_le_bytes).as_ref().map(|bytes| &bytes[..]));
        add(record.key.as_deref());
        add((!record.tombstone).then_some(&record.value));
    }
    ProducerId::new(DERIVED_ID_MIN | (hash as i64 & i64::MAX))
}

fn request(core: &Core, id: ProducerId, partition: u32, records: &[&Record]) -> Result<v1::PublishRequest, Refusal> {
    let (topic_id, max_bytes) = {
        let view = core.topic.view();
        (Bytes::copy_from_slice(view.id.as_bytes()), view.batch_bytes_max)
    };

    let too_large = |limit: String| {
        let message = format!("the records for partition {partition} must fit into one batch, of at most {limit}");
        Refusal::new(Reason::BatchTooLarge, message)
    };

    let BatcherOptions { compression, digest, .. } = core.batching();
    let mut batch = BatchBuilder::large(BatchOptions { max_bytes, compression }, 0);
    let mut digest = DigestBuilder::new(digest);
    let mut keys = core.options.compacted.then(KeyDigestBuilder::new);
    let now_ms = core.cluster.env.unix_ms();

    for record in records {
        push_record(record, record.timestamp_ms.unwrap_or(now_ms), &mut batch, &mut digest)
            .map_err(|_| too_large(format!("{max_bytes} bytes")))?;
        let Some(keys) = &mut keys else { continue };
        if keys.len() == limits::COMPACTED_BATCH_RECORDS_MAX as usize {
            return Err(too_large(format!("{} records in a compacted topic", keys.len())));
        }

        let no_key = || Refusal::new(Reason::InvalidArgument, "the topic is compacted, so each record needs a key");
        keys.push(record.key.as_ref().ok_or_else(no_key)?, record.tombstone);
    }

    Ok(v1::PublishRequest {
        topic_id,
        partition,
        batch: batch.build(ProducerState { id, epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) }),
        envelope: Some(v1::Envelope {
            digest: digest.build(),
            keys: keys.map_or_else(Bytes::new, |keys| keys.build()),
        }),
        ..v1::PublishRequest::default()
    })
}

async fn deliver_and_count(core: &Core, batch: Batch) -> Outcome {
    let begun = core.cluster.env.now();
    let outcome = deliver(core, &batch.request, batch.deadline).await;

    core.counters.finished_once(batch.records, outcome.as_ref().ok().map(|stored| stored.duplicate));
    let took = core.cluster.env.now().saturating_duration_since(begun);
    metrics::sent(&core.topic.name, batch.records, took, outcome.as_ref().err().map(Refusal::label));
    outcome
}

/// Retries until the deadline. The error is `OUTCOME_UNKNOWN` if any attempt may have stored the batch.
async fn deliver(core: &Core, request: &v1::PublishRequest, deadline: Instant) -> Outcome {
    if core.cluster.env.now() >= deadline {
        return Err(Refusal::new(Reason::DeadlineExceeded, "the deadline has passed before the records were sent"));
    }

    let mut delay = RETRY_DELAY_MIN;
    let mut may_be_stored = false;
    let mut attempts = 0;
    loop {
        attempts += 1;
        core.counters.sent(attempts);
        let limit = deadline.min(core.cluster.env.now() + core.options.response_timeout);
        let refusal = match timeout_at(limit, attempt(core, request)).await {
            Ok(Ok(stored)) => return Ok(stored),
            Ok(Err(refusal)) => refusal,
            Err(_timed_out) => Refusal::new(Reason::OutcomeUnknown, "the partition's leader did not respond"),
        };

        may_be_stored |= !refusal.reason.has_no_side_effects();
        let wait = delay.max(refusal.retry_after.unwrap_or_default());

        // A node may not have heard of a new topic or partition yet.
        let is_early =
            matches!(refusal.reason, Reason::UnknownTopic | Reason::UnknownPartition) && !core.topic.view().gone;
        let may_retry = refusal.reason.is_retryable() || is_early;
        if !may_retry || core.cluster.env.now() + wait >= deadline {
            return Err(if may_be_stored {
                Refusal::new(Reason::OutcomeUnknown, format!("may or may not be stored: {refusal}"))
            } else {
                refusal
            });
        }

        if refusal.reason != Reason::Overloaded {
            core.topic.request_refresh();
        }

        sleep(wait).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

async fn attempt(core: &Core, request: &v1::PublishRequest) -> Outcome {
    let partition = request.partition;
    let pool = &core.cluster.pool;
    let no_leader = || Refusal::new(Reason::NoLeader, format!("partition {partition} has no leader now"));
    let node = core.topic.view().leader(PartitionId::new(partition)).ok_or_else(no_leader)?;
    let address = core.cluster.address_of(node).ok_or_else(no_leader)?;
    let (channel, _permit) = pool.stream(&address).map_err(|_| no_leader())?;
    let broke = |cause: &str| Refusal::new(Reason::OutcomeUnknown, format!("the stream to node {node} ended: {cause}"));
    let opened = pool::broker(channel.only(node)).publish(stream::iter([request.clone()])).await;
    let mut responses =
        opened.map_err(|status| Refusal::from_status(&status).unwrap_or_else(|| broke(status.message())))?;
    let response = responses.get_mut().message().await.map_err(|status| broke(status.message()))?;

    match response.and_then(|response| response.outcome) {
        Some(v1::publish_response::Outcome::Acknowledged(done)) => {
            Ok(StoredOnce { partition, offset: done.base_offset, duplicate: done.duplicate })
        }
        Some(v1::publish_response::Outcome::Error(error)) => Err(Refusal::from_wire(error)),
        None => Err(broke("no response")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_follows_the_key_and_the_content_but_not_the_headers() {
        let record = || Record::new("v").key("k");
        let id = producer_id(b"a", &[record()]);
        assert_eq!(producer_id(b"a", &[record().header("h", "1").timestamp_ms(5)]), id);
        let others = [Record::new("").key("kv"), Record::new("v"), Record::tombstone("k"), record().partition(0)];
        assert!(others.into_iter().all(|other| producer_id(b"a", &[other]) != id));
        assert_ne!(producer_id(b"b", &[record()]), id);
        assert_ne!(producer_id(b"a", &[record(), record()]), id);
        assert_eq!(id.get(), 5_435_493_123_606_013_536, "a retry across an upgrade needs the same id");
    }
}
