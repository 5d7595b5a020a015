//! Looks up the timestamps, delivery times and offsets of records for a group's coordinator, in a local replica or at
//! the partition's leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_machine::group::PartitionKey;
use busbar_peer::{DelayedRecord, RecordTime, RecordTimes};
use busbar_proto::{NodeId, Offset, PartitionId, TopicId};
use bytes::Bytes;
use futures::future::join_all;

use super::{lag, surveys};
use crate::{cluster::LocalNode, queue::Batches};

/// The most records in one lookup. Each record costs the read of a batch.
pub(crate) const LOOKUPS_MAX: usize = 256;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A node reads about this many bytes of records for the delivery times of one lookup.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// What each record counts at least, which bounds the response.
const SCANNED_RECORD_BYTES_MIN: usize = 100;
const RECORDS_PER_SCAN_MAX: u64 = 4_096;

pub(super) type Location = (PartitionKey, Offset);

/// The timestamp of the first record at or after each location. Records that can't be read in time are left out.
///
/// The lag metrics need these times for the age of a group's oldest unfinished record. A local replica is used, even a
/// follower, if the offset is below that replica's high watermark (`bounds().1`).
pub(crate) async fn look_up(node: &LocalNode, locations: BTreeSet<Location>) -> BTreeMap<Location, i64> {
    let records = find(node, locations.into_iter().map(request_for).collect()).await;
    records.iter().filter_map(|record| location_of(record).zip(record.timestamp_ms)).collect()
}

/// The offset of the first record at or after `from`, if it can be read in time.
pub(super) async fn first_offset(node: &LocalNode, key: PartitionKey, from: Offset) -> Option<Offset> {
    find(node, vec![request_for((key, from))]).await.pop()?.found_offset.map(Offset::new)
}

/// Reads the delivery times in these ranges of offsets into the node's table, as far as one lookup gets. Only for
/// feature level 14. Cancel safe.
pub(crate) async fn read_due_times(node: &LocalNode, mut ranges: Vec<(PartitionKey, (Offset, Offset))>) {
    if ranges.is_empty() || node.due_times.is_full() {
        return;
    }
    if ranges.len() > 1 {
        // Otherwise busy groups, or ranges that can't be read, would starve those that follow them.
        let first = rand::random_range(0..ranges.len());
        ranges.rotate_left(first);
    }

    let mut requests = Vec::new();
    for (key, (start, end)) in ranges.into_iter().take(LOOKUPS_MAX) {
        requests.push(RecordTime { scan_end: Some(end.get()), ..request_for((key, start)) });
    }
    for record in find(node, requests).await {
        let Some((key, start)) = location_of(&record) else { continue };
        let delayed = record.delayed.iter().map(|delayed| (Offset::new(delayed.offset), delayed.due_ms));
        node.due_times.with(key, |times| times.insert(start, Offset::new(record.scanned_end), delayed));
    }
}

pub(super) fn request_for((key, offset): Location) -> RecordTime {
    let topic_id = Bytes::copy_from_slice(key.topic.as_bytes());
    RecordTime { topic_id, partition: key.partition.get(), offset: offset.get(), ..RecordTime::default() }
}

async fn find(node: &LocalNode, requests: Vec<RecordTime>) -> Vec<RecordTime> {
    let mut by_node: BTreeMap<NodeId, Vec<RecordTime>> = BTreeMap::new();
    for record in requests {
        let Some((key, offset)) = location_of(&record) else { continue };
        let is_local = node.replica(key.topic, key.partition).is_ok_and(|replica| offset < replica.bounds().1);
        let source = if is_local { Some(node.id()) } else { lag::leader(node, key) };
        let Some(source) = source else { continue };
        by_node.entry(source).or_default().push(record);
    }

    let calls: Vec<_> = by_node.into_iter().map(|(source, records)| ask(node, source, records)).collect();
    let responses = join_all(calls).await;
    responses.into_iter().flatten().flat_map(|response| response.records).collect()
}

pub(super) async fn ask(node: &LocalNode, source: NodeId, records: Vec<RecordTime>) -> Option<RecordTimes> {
    if source == node.id() {
        return Some(read_local(node, records).await);
    }

    let callee = node.callee(source)?;
    let response = node.rpc.read_record_times(&callee, records, CALL_TIMEOUT).await;
    if let Err(refusal) = &response {
        tracing::debug!(node = %source, %refusal, "a node did not return the timestamps of records");
    }
    response.ok()
}

/// Fills in the times of the records that this node's replicas have.
pub(crate) async fn read_local(node: &LocalNode, mut records: Vec<RecordTime>) -> RecordTimes {
    records.truncate(LOOKUPS_MAX);
    if records.iter().any(|record| record.question.is_some()) {
        Box::pin(surveys::answer(node, &mut records)).await;
        return RecordTimes { records };
    }

    // Records in the bucket come last, so that a slow bucket does not use up the time of the local reads.
    records.sort_by_cached_key(|record| is_in_bucket(node, record));

    let read_all = async {
        let mut bytes_left = SCAN_BYTES_MAX;
        for record in &mut records {
            if record.scan_end.is_some() {
                scan(node, record, &mut bytes_left).await;
            } else if let Some((offset, timestamp_ms)) = read_one(node, record).await {
                record.found_offset = Some(offset.get());
                record.timestamp_ms = timestamp_ms;
            }
        }
    };
    let outcome = tokio::time::timeout(READ_TIMEOUT, Box::pin(read_all)).await;
    if outcome.is_err() {
        tracing::debug!("not all timestamps of records were read in time");
    }
    RecordTimes { records }
}

async fn read_one(node: &LocalNode, record: &RecordTime) -> Option<(Offset, Option<i64>)> {
    let (key, offset) = location_of(record)?;
    let replica = node.replica(key.topic, key.partition).ok()?;
    let batches = Batches::new(replica, node.queues.cache_budget.clone());
    batches.first_record(offset).await
}

/// Fills in the records that are not due. The result is complete up to `scanned_end`, also after a cancellation.
async fn scan(node: &LocalNode, record: &mut RecordTime, bytes_left: &mut usize) {
    let Some((key, mut position)) = location_of(record) else { return };
    let Ok(replica) = node.replica(key.topic, key.partition) else { return };
    let batches = Batches::new(replica, node.queues.cache_budget.clone());
    let end = Offset::new(record.scan_end.unwrap_or(0)).min(batches.replica.bounds().1);
    let now_ms = node.clock.unix_ms();

    while position < end && *bytes_left > 0 {
        let limit = end.distance_from(position).min(RECORDS_PER_SCAN_MAX) as usize;
        let (records, next) = match batches.summaries(position, limit).await {
            Ok((records, next)) if next > position => (records, next),
            // The records count as lag, and a later lookup tries again.
            _ => return,
        };
        for found in records {
            *bytes_left = bytes_left.saturating_sub(found.bytes.max(SCANNED_RECORD_BYTES_MIN));
            let delayed_until = found.due_ms.filter(|due_ms| *due_ms > now_ms);
            record.delayed.extend(delayed_until.map(|due_ms| DelayedRecord { offset: found.offset.get(), due_ms }));
        }
        position = next;
        record.scanned_end = position.get();
    }
}

fn is_in_bucket(node: &LocalNode, record: &RecordTime) -> bool {
    let Some((key, offset)) = location_of(record) else { return false };
    node.replica(key.topic, key.partition).is_ok_and(|replica| replica.is_remote(offset))
}

pub(super) fn location_of(record: &RecordTime) -> Option<Location> {
    let topic = TopicId::from_slice(&record.topic_id)?;
    Some((PartitionKey { topic, partition: PartitionId::new(record.partition) }, Offset::new(record.offset)))
}
