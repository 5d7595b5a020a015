//! The partitions and offsets that count as a group's lag: its unfinished records that are due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_delivery::{rewind, state::State};
use busbar_machine::{
    catalog::Catalog,
    group::{Committed, PartitionKey, ResetEntry},
};
use busbar_proto::{GroupName, NodeId, Offset, PartitionId, TopicId, v1::describe_group_response::Partition};
use bytes::Bytes;
use futures::future::join_all;

use super::record_times;
pub(crate) use crate::cluster::{
    known_bounds::bounds,
    unfinished::{Backlog, Unfinished, finished_offsets, missing_partitions},
};
use crate::{
    cluster::{LocalNode, unfinished::unreadable_range},
    groups::Shard,
    partition::readable_end,
};

/// How long a description waits for the searches of local replicas. Without them, its lag may be too high.
const SEARCH_WAIT: Duration = Duration::from_millis(200);
/// How long a description waits for due times, with the same result.
const DUE_TIMES_WAIT: Duration = Duration::from_secs(1);
/// Enough for the delayed records that a member of one partition holds in memory.
const DUE_TIMES_LOOKUPS: usize = 2;

/// The node that leads a partition.
pub(crate) fn leader(node: &LocalNode, key: PartitionKey) -> Option<NodeId> {
    let group = node.catalog.read(|catalog| Some(catalog.set_of(key.topic, key.partition)?.group))?;
    node.leaders.leader(group).map(|(leader, _)| leader)
}

/// Adds the [`missing_partitions`] to the description of a group.
pub(super) fn add_missing_partitions(catalog: &Catalog, partitions: &mut Vec<Partition>) {
    let known: BTreeSet<PartitionKey> = partitions.iter().filter_map(key_of).collect();
    let missing = missing_partitions(catalog, &known, []);
    if missing.is_empty() {
        return;
    }

    for key in missing {
        let Some(topic) = catalog.topics().by_id(key.topic) else { continue };
        partitions.push(Partition {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            topic: topic.name.to_string(),
            partition: key.partition.get(),
            ..Partition::default()
        });
    }
    partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// Marks the offsets after each partition's readable end as done, in the response only. Clients compute the lag from
/// the commit's state, and the released response can't gain a field for the readable end.
pub(super) async fn exclude_unreadable(node: &LocalNode, partitions: &mut [Partition]) {
    let keys = partitions.iter().filter_map(key_of);
    let local: Vec<_> = keys.filter_map(|key| node.replica(key.topic, key.partition).ok()).collect();
    let searches: Vec<_> = local.iter().map(readable_end::refresh).collect();
    let _ = tokio::time::timeout(SEARCH_WAIT, join_all(searches)).await;

    for partition in partitions {
        let Some(known) = key_of(partition).and_then(|key| bounds(node, key)) else { continue };
        let Some(committed) = &mut partition.committed else { continue };
        let offset = Offset::new(committed.offset);

        if let Some((start, end)) = unreadable_range(offset, &committed.state, known)
            && let Ok(mut state) = State::decode(offset, &committed.state)
        {
            partition.read_end = Some(rewind::read_end(offset, &committed.state).get());
            state.done.insert(start, end);
            committed.state = state.encode(offset);
        }
    }
}

/// Divides the unfinished records of each partition, after reading the due times that are missing. Cancel safe.
pub(crate) async fn backlogs(node: &LocalNode, partitions: &[(PartitionKey, Unfinished)]) -> Vec<Backlog> {
    let divide = || {
        let now_ms = node.clock.unix_ms();
        let mut backlogs = Vec::new();
        for (key, unfinished) in partitions {
            backlogs.push(node.due_times.with(*key, |times| unfinished.backlog(times, now_ms)));
        }
        backlogs
    };

    let read = async {
        for _ in 0..DUE_TIMES_LOOKUPS {
            let mut unread = Vec::new();
            for ((key, _), backlog) in partitions.iter().zip(divide()) {
                unread.extend(backlog.unread.into_iter().map(|range| (*key, range)));
            }
            record_times::read_due_times(node, unread).await;
        }
    };
    let _ = tokio::time::timeout(DUE_TIMES_WAIT, Box::pin(read)).await;
    divide()
}

/// Says in each partition of a description how many of its unfinished records are not due.
pub(super) async fn count_delayed(node: &LocalNode, partitions: &mut [Partition]) {
    let mut counts = Vec::new();
    let mut unfinished = Vec::new();
    for partition in partitions {
        let Some(key) = key_of(partition) else { continue };
        let Some(end) = partition.high_watermark.map(Offset::new) else { continue };
        let committed = partition.committed.clone().unwrap_or_default();
        let offset = Offset::new(committed.offset);
        let start = offset.max(Offset::new(partition.log_start.unwrap_or(0)));

        let state = State::decode(offset, &committed.state).unwrap_or_default();
        unfinished.push((key, Unfinished::within(state, start, end)));
        counts.push(&mut partition.delayed);
    }

    let backlogs = backlogs(node, &unfinished).await;
    for (count, backlog) in counts.into_iter().zip(backlogs) {
        *count = backlog.delayed;
    }
}

/// An upper bound of the unfinished records that a reset skips, in the partitions that the group has started. `kept`
/// has the commits with which the reset keeps records.
pub(super) fn skipped_by_reset(
    node: &LocalNode,
    shard: &Shard,
    group: &GroupName,
    entries: &[ResetEntry],
    kept: &BTreeMap<PartitionKey, Committed>,
) -> u64 {
    // A request may repeat a partition, and a queue's state takes long to decode.
    let by_partition: BTreeMap<_, _> = entries.iter().map(|entry| (entry.key, entry)).collect();
    let commit_of = |key: &PartitionKey| shard.read().group(group)?.partitions().get(key)?.committed.clone();

    let mut skipped: u64 = 0;
    for entry in by_partition.into_values() {
        let Some(committed) = commit_of(&entry.key) else { continue };
        let mut start = committed.offset;
        let mut end = entry.offset;
        if let Some(known) = bounds(node, entry.key) {
            start = start.max(known.log_start);
            end = end.min(known.readable_end);
        }

        if start < end {
            let unfinished = |commit: &Committed| {
                State::decode(commit.offset, &commit.state).unwrap_or_default().unfinished_within(start, end)
            };
            let still_unfinished = kept.get(&entry.key).map_or(0, unfinished);
            skipped = skipped.saturating_add(unfinished(&committed).saturating_sub(still_unfinished));
        }
    }
    skipped
}

fn key_of(partition: &Partition) -> Option<PartitionKey> {
    let topic = TopicId::from_slice(&partition.topic_id)?;
    Some(PartitionKey { topic, partition: PartitionId::new(partition.partition) })
}
