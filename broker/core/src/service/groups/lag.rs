//! The partitions and offsets that count as a group's lag: its unfinished records.
//!
//! A partition's readable end follows its last record that a consumer can get. Transaction markers and aborted records
//! after that end must not count as lag. A commit's state lists the finished ranges beyond the committed offset.
//!
//! A queue may delay a record until a later time. Version 5 of the state is the format of queues, which also lists
//! their jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_delivery::{queue_state::SavedQueue, state::State};
use busbar_machine::{
    catalog::Catalog,
    group::{Committed, PartitionKey, ResetEntry},
};
use busbar_proto::{
    GroupName, NodeId, Offset, PartitionId, TopicId, limits::GROUP_PARTITIONS_MAX,
    v1::describe_group_response::Partition,
};
use bytes::Bytes;
use futures::future::join_all;

pub(crate) use crate::cluster::known_bounds::bounds;
use crate::{
    cluster::LocalNode,
    groups::Shard,
    partition::readable_end::{self, LagBounds},
};

/// How long a description waits for the searches of local replicas. Without them, its lag may be too high.
const SEARCH_WAIT: Duration = Duration::from_millis(200);

/// The node that leads a partition.
pub(crate) fn leader(node: &LocalNode, key: PartitionKey) -> Option<NodeId> {
    let group = node.catalog.read(|catalog| Some(catalog.set_of(key.topic, key.partition)?.group))?;
    node.leaders.leader(group).map(|(leader, _)| leader)
}

/// The records of one partition that a group has not finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unfinished {
    pub(crate) records: u64,
    pub(crate) oldest: Option<Offset>,
}

impl Unfinished {
    /// Counts the unfinished records between the commit and the high watermark, and finds the oldest of them. Counts
    /// with [`State::unfinished_within`], as a client does in the group's description.
    pub(crate) fn of(committed: Option<&Committed>, bounds: LagBounds) -> Self {
        let start = committed.map_or(Offset::ZERO, |committed| committed.offset).max(bounds.log_start);
        let end = bounds.high_watermark;
        if start >= end {
            return Self::default();
        }

        let mut state = committed.map(decode_progress).unwrap_or_default();
        // No consumer gets the offsets after the readable end, so they count as finished.
        if let Some(committed) = committed
            && let Some((from, to)) = unreadable_range(committed.offset, &committed.state, bounds)
        {
            state.done.insert(from, to);
        }

        // `done` includes the delayed records, although they are unfinished.
        let delayed = state.delayed.iter().find(|range| range.waiting_within(start, end) > 0);
        let first_delayed = delayed.map_or(end, |range| range.start.max(start));
        let oldest = state.done.first_missing(start).min(first_delayed);
        Self { records: state.unfinished_within(start, end), oldest: (oldest < end).then_some(oldest) }
    }
}

/// The number of finished offsets: all below the committed offset, and the finished ones beyond it.
pub(crate) fn finished_offsets(committed: &Committed) -> u64 {
    let state = decode_progress(committed);
    let end = state.done.end().max(committed.offset);
    end.get() - state.unfinished_within(committed.offset, end)
}

/// The finished and the delayed ranges of a commit. With an unreadable state, nothing beyond the offset is finished.
fn decode_progress(committed: &Committed) -> State {
    if !SavedQueue::is_version_5(&committed.state) {
        return State::decode(committed.offset, &committed.state).unwrap_or_default();
    }

    // `State::decode` would also convert each of the queue's jobs, which is slow.
    let saved = SavedQueue::decode(committed.offset, &committed.state, 0).unwrap_or_default();
    State { done: saved.done, delayed: saved.delayed, ..State::default() }
}

/// The start and end of the markers and aborted records after the readable end. A queue passes them by itself.
fn unreadable_range(committed: Offset, state: &[u8], bounds: LagBounds) -> Option<(Offset, Offset)> {
    let start = bounds.readable_end.max(bounds.log_start).max(committed);
    (start < bounds.last_stable && !SavedQueue::is_version_5(state)).then_some((start, bounds.last_stable))
}

/// The partitions of a Kafka group's `topics` that are not in `known`. Such a group stores only the partitions to which
/// it has committed, but records also wait for it in the others, such as partitions that were added later.
pub(crate) fn missing_partitions(
    catalog: &Catalog,
    topics: &BTreeSet<TopicId>,
    known: &BTreeSet<PartitionKey>,
) -> Vec<PartitionKey> {
    let all = topics.iter().flat_map(|&topic| {
        let count = catalog.topics().by_id(topic).map_or(0, |found| found.partition_count());
        (0..count).map(move |number| PartitionKey { topic, partition: PartitionId::new(number) })
    });
    all.filter(|key| !known.contains(key)).take(GROUP_PARTITIONS_MAX.saturating_sub(known.len())).collect()
}

/// Adds the [`missing_partitions`] to the description of a Kafka group.
pub(super) fn add_missing_partitions(catalog: &Catalog, partitions: &mut Vec<Partition>) {
    let known: BTreeSet<PartitionKey> = partitions.iter().filter_map(key_of).collect();
    let topics: BTreeSet<TopicId> = known.iter().map(|key| key.topic).collect();
    let missing = missing_partitions(catalog, &topics, &known);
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
            state.done.insert(start, end);
            committed.state = state.encode(offset);
        }
    }
}

/// An upper bound of the unfinished records that a reset skips, in the partitions that the group has started.
pub(super) fn skipped_by_reset(node: &LocalNode, shard: &Shard, group: &GroupName, entries: &[ResetEntry]) -> u64 {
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
            let state = State::decode(committed.offset, &committed.state).unwrap_or_default();
            skipped = skipped.saturating_add(state.unfinished_within(start, end));
        }
    }
    skipped
}

fn key_of(partition: &Partition) -> Option<PartitionKey> {
    let topic = TopicId::from_slice(&partition.topic_id)?;
    Some(PartitionKey { topic, partition: PartitionId::new(partition.partition) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_and_unreadable_offsets_are_no_lag_but_held_back_ones_are() {
        // 10 is stuck, 11..60 are finished, 60..62 are aborted, and an open transaction has 62..65.
        let at = Offset::new;
        let mut state = State::fresh(at(10));
        state.done.insert(at(11), at(60));
        let committed = Committed { offset: at(10), state: state.encode(at(10)), record_time_ms: 0 };
        let bounds = LagBounds { log_start: at(0), readable_end: at(60), last_stable: at(62), high_watermark: at(65) };

        assert_eq!(finished_offsets(&committed), 59);
        assert_eq!(Unfinished::of(Some(&committed), bounds), Unfinished { records: 4, oldest: Some(at(10)) });

        let trimmed = LagBounds { log_start: at(20), ..bounds };
        assert_eq!(Unfinished::of(Some(&committed), trimmed), Unfinished { records: 3, oldest: Some(at(62)) });
        assert_eq!(Unfinished::of(None, trimmed), Unfinished { records: 45, oldest: Some(at(20)) });
    }
}
