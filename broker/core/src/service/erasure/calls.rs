//! Has the partitions' leaders take a step of an erasure, and joins their responses.
//!
//! Invariant: a step succeeds only if every partition's leader has taken it. Each step may be repeated.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::ranges::Ranges;
use busbar_machine::{catalog::Topic, group::PartitionKey};
use busbar_macros::boxed;
use busbar_peer::{ErasureRange, PrepareErasureRequest, PrepareErasureResponse, prepare_erasure_request::Step};
use busbar_proto::{NodeId, Offset, PartitionId, Reason, Refusal, limits::ERASE_RANGES_MAX};
use futures::future::join_all;
use tokio::time::Instant;

use super::leader;
use crate::{
    cluster::LocalNode,
    env::clock::{deadline_after, timer_now},
    partition::sequencer::no_leader,
    service::groups::lag,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a step is repeated after its first failure. An election takes less, and so does a closed gate's lease.
const RETRY_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a node has to hide the records.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Offsets, by partition.
pub(super) type Selection = BTreeMap<u32, Ranges>;

pub(super) fn selection_of(ranges: &[ErasureRange]) -> Selection {
    let mut selection = Selection::new();
    for range in ranges.iter().filter(|range| range.start < range.end) {
        selection.entry(range.partition).or_default().insert(Offset::new(range.start), Offset::new(range.end));
    }
    selection
}

pub(super) fn ranges_of(selection: &Selection) -> Vec<ErasureRange> {
    let mut ranges = Vec::new();
    for (&partition, offsets) in selection {
        ranges.extend(offsets.iter().map(|(start, end)| ErasureRange {
            partition,
            start: start.get(),
            end: end.get(),
        }));
    }
    ranges
}

pub(super) fn merge(all: &mut PrepareErasureResponse, part: PrepareErasureResponse) {
    let PrepareErasureResponse { bounds, found, keys, broken_histories, records, tombstones, has_replays } = part;
    all.bounds.extend(bounds);
    all.found.extend(found);
    all.keys.extend(keys);
    all.broken_histories.extend(broken_histories);
    all.records += records;
    all.tombstones += tombstones;
    all.has_replays |= has_replays;
}

/// Takes the step in each of `request.partitions`.
#[boxed]
pub(super) async fn ask_leaders(
    node: &Arc<LocalNode>,
    topic: &Topic,
    request: &PrepareErasureRequest,
) -> Result<PrepareErasureResponse, Refusal> {
    let mut all = PrepareErasureResponse::default();
    let mut pending = request.partitions.clone();
    let mut give_up_at = None;
    loop {
        let mut by_leader = BTreeMap::<Option<NodeId>, Vec<u32>>::new();
        for partition in std::mem::take(&mut pending) {
            let key = PartitionKey { topic: topic.id, partition: PartitionId::new(partition) };
            by_leader.entry(lag::leader(node, key)).or_default().push(partition);
        }
        let mut calls = Vec::new();
        for (leader, partitions) in &by_leader {
            let request = PrepareErasureRequest { partitions: partitions.clone(), ..request.clone() };
            calls.push(ask(node, *leader, request, CALL_TIMEOUT));
        }

        let results = join_all(calls).await;
        for (partitions, result) in by_leader.into_values().zip(results) {
            match result {
                Ok(response) => merge(&mut all, response),
                Err(refusal) => {
                    let give_up_at = *give_up_at.get_or_insert_with(|| deadline_after(RETRY_TIME));
                    if !refusal.reason.is_retryable() || timer_now() >= give_up_at {
                        return Err(in_topic(topic, refusal));
                    }
                    pending.extend(partitions);
                }
            }
        }
        if pending.is_empty() {
            return Ok(all);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Repeats a step that reads `request.ranges`, one for each partition, until all are read or the deadline has passed.
/// Also returns whether all are read.
#[boxed]
pub(super) async fn read_ranges(
    node: &Arc<LocalNode>,
    topic: &Topic,
    request: PrepareErasureRequest,
    deadline: Option<Instant>,
) -> Result<(PrepareErasureResponse, bool), Refusal> {
    let mut request = request;
    let mut all = PrepareErasureResponse::default();
    let mut is_late = false;
    loop {
        request.ranges.retain(|range| range.start < range.end);
        if request.ranges.is_empty() || is_late {
            return Ok((all, request.ranges.is_empty()));
        }

        request.partitions = request.ranges.iter().map(|range| range.partition).collect();
        let response = ask_leaders(node, topic, &request).await?;
        skip_read(&mut request.ranges, &response);

        merge(&mut all, response);
        if all.found.len() > ERASE_RANGES_MAX {
            let message = format!(
                "the copies lie in more than {ERASE_RANGES_MAX} ranges of offsets: erase fewer records at a time, or \
                 first erase their keys in this topic"
            );
            return Err(in_topic(topic, Refusal::new(Reason::LimitReached, message)));
        }
        is_late = deadline.is_some_and(|deadline| timer_now() >= deadline);
    }
}

/// Leaves in `ranges` what the leaders have yet to read.
pub(super) fn skip_read(ranges: &mut Vec<ErasureRange>, response: &PrepareErasureResponse) {
    let ends: BTreeMap<u32, u64> = response.bounds.iter().map(|read| (read.partition, read.end)).collect();
    ranges.retain_mut(|range| {
        range.start = ends.get(&range.partition).copied().unwrap_or(range.start);
        range.start < range.end
    });
}

/// Returns the nodes that have not confirmed in time that they hide the records of this version of the erasures.
#[boxed]
pub(super) async fn confirm(node: &Arc<LocalNode>, version: u64) -> Vec<NodeId> {
    let nodes: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    let mut calls = Vec::new();
    for id in &nodes {
        let request = PrepareErasureRequest { step: Step::Confirm.into(), version, ..PrepareErasureRequest::default() };
        calls.push(ask(node, Some(*id), request, CONFIRM_TIMEOUT));
    }
    let results = join_all(calls).await;
    nodes.into_iter().zip(results).filter(|(_, result)| result.is_err()).map(|(id, _)| id).collect()
}

async fn ask(
    node: &Arc<LocalNode>,
    callee: Option<NodeId>,
    request: PrepareErasureRequest,
    limit: Duration,
) -> Result<PrepareErasureResponse, Refusal> {
    if callee == Some(node.id()) {
        return leader::respond(node, request).await;
    }
    let callee = callee.and_then(|callee| node.callee(callee)).ok_or_else(no_leader)?;
    node.rpc.prepare_erasure(&callee, request, limit).await
}

/// The client has called no partition's leader, so the error must not send it to one.
fn in_topic(topic: &Topic, refusal: Refusal) -> Refusal {
    let reason = if refusal.reason == Reason::NotLeader { Reason::NoLeader } else { refusal.reason };
    Refusal::new(reason, format!("topic '{}': {}", topic.name, refusal.message))
}
