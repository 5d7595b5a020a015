//! The partitions and offsets that count as a group's lag: its unfinished records that are due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_delivery::{progress::Progress, queue_state::SavedQueue, state::State};
use busbar_machine::{
    catalog::Catalog,
    group::{Committed, PartitionKey, ResetEntry},
};
use busbar_proto::{
    GroupName, NodeId, Offset, PartitionId, TopicId,
    v1::{
        Committed as Described,
        describe_group_response::{Loss, Partition},
    },
};
use bytes::Bytes;
use futures::future::join_all;

use super::{record_times, surveys};
pub(crate) use crate::cluster::{
    known_bounds::bounds,
    unfinished::{Backlog, Unfinished, finished_offsets, missing_partitions},
};
use crate::{
    cluster::{
        LocalNode,
        unfinished::{progress_of, unreadable_range},
    },
    groups::Shard,
    partition::readable_end,
};

/// How long a description waits for the searches of local replicas. Without them, its lag may be too high.
const SEARCH_WAIT: Duration = Duration::from_millis(200);
/// How long a description waits for due times, with the same result.
const DUE_TIMES_WAIT: Duration = Duration::from_secs(1);
/// Enough for the delayed records that a member of one partition holds in memory.
const DUE_TIMES_LOOKUPS: usize = 2;

/// The limits on the clients' states in one description, which must fit gRPC's default message limit of 4 MiB.
pub(super) const WHOLE_STATES_BYTES_MAX: usize = 1 << 20;
const SHORT_STATES_BYTES_MAX: usize = 512 << 10;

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

    for partition in partitions.iter_mut().filter(|partition| !partition.is_state_left_out) {
        let Some(known) = key_of(partition).and_then(|key| bounds(node, key)) else { continue };
        let Some(committed) = &mut partition.committed else { continue };
        let offset = Offset::new(committed.offset);

        if let Some((start, end)) = unreadable_range(offset, &committed.state, known)
            && let Ok(mut state) = State::decode(offset, &committed.state)
        {
            partition.read_end.get_or_insert_with(|| Progress::of(offset, &committed.state).read_end().get());
            state.done.insert(start, end);
            committed.state = state.encode(offset);
        }
    }
}

/// Divides the unfinished records of each partition into lag and delayed records. Cancel safe.
pub(crate) async fn backlogs(node: &LocalNode, partitions: &[(PartitionKey, Unfinished)]) -> Vec<Backlog> {
    if !surveys::are_available(node) {
        return backlogs_from_logs(node, partitions).await;
    }

    let surveys = Box::pin(surveys::take(node, partitions)).await;
    let now_ms = node.clock.unix_ms();
    let mut backlogs = Vec::with_capacity(partitions.len());
    for ((_, unfinished), survey) in partitions.iter().zip(surveys) {
        backlogs.push(survey.map_or_else(|| unfinished.unsurveyed(now_ms), |it| unfinished.surveyed(&it, now_ms)));
    }
    backlogs
}

/// The same at feature level 14, after reading the due times that are missing.
async fn backlogs_from_logs(node: &LocalNode, partitions: &[(PartitionKey, Unfinished)]) -> Vec<Backlog> {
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

/// Says in each partition of a description how many of its unfinished records are not due, and which is the oldest of
/// the others. Kafka's consumer groups ignore delivery times.
pub(super) async fn add_backlogs(node: &LocalNode, partitions: &mut [Partition], is_kafka_group: bool) {
    let mut described = Vec::new();
    let mut unfinished = Vec::new();
    for partition in partitions {
        let Some(key) = key_of(partition) else { continue };
        let Some(end) = partition.high_watermark.map(Offset::new) else { continue };
        let start = Offset::new(partition.log_start.unwrap_or(0));
        unfinished.push((key, Unfinished::within(Progress::described(partition), start, end)));
        described.push(partition);
    }

    let backlogs = if is_kafka_group {
        let now_ms = node.clock.unix_ms();
        unfinished.iter().map(|(_, unfinished)| unfinished.unsurveyed(now_ms)).collect()
    } else {
        backlogs(node, &unfinished).await
    };
    for (partition, backlog) in described.into_iter().zip(backlogs) {
        partition.delayed = if is_kafka_group { 0 } else { backlog.delayed };
        partition.oldest_due = backlog.oldest.map(Offset::get);
        correct_waiting(partition, &backlog.waiting);
    }
}

/// Puts the surveyed counts into the delayed ranges of the state, in the response only. Clients compute the lag from
/// that state, and would take the cancelled timers of a stopped group for lag.
fn correct_waiting(partition: &mut Partition, waiting: &[u64]) {
    let is_surveyed = |it: &&mut Described| !waiting.is_empty() && !SavedQueue::is_version_5(&it.state);
    let Some(committed) = partition.committed.as_mut().filter(is_surveyed) else { return };
    let offset = Offset::new(committed.offset);
    let Ok(mut state) = State::decode(offset, &committed.state) else { return };
    for (range, waiting) in state.delayed.iter_mut().zip(waiting) {
        range.waiting = *waiting;
    }
    committed.state = state.encode(offset);
}

/// Keeps the states of a description within its size. Beyond [`WHOLE_STATES_BYTES_MAX`], a state has only its progress.
pub(super) fn limit_states(partitions: &mut [Partition]) {
    let mut whole_bytes = 0;
    let mut short_bytes = 0;
    for partition in partitions {
        let Some(committed) = partition.committed.as_mut().filter(|it| !it.state.is_empty()) else { continue };
        whole_bytes += committed.state.len();
        if whole_bytes <= WHOLE_STATES_BYTES_MAX {
            continue;
        }

        // A queue's losses are in its state, so at least their end stays.
        if SavedQueue::is_version_5(&committed.state)
            && let Ok(saved) = SavedQueue::decode(Offset::new(committed.offset), &committed.state, 0)
        {
            let end = saved.removed.exact.end().max(saved.removed.inexact_end);
            partition.loss = (end > Offset::ZERO).then(|| Loss { ranges: Vec::new(), inexact_end: end.get() });
        }

        if short_bytes <= SHORT_STATES_BYTES_MAX {
            let progress = Progress::of(Offset::new(committed.offset), &committed.state);
            let state = State { delivered_up_to: progress.read_end(), ..progress.to_state() };
            committed.state = state.encode(progress.offset());
            partition.read_end = Some(progress.read_end().get());
            short_bytes += committed.state.len();
        }
        if short_bytes > SHORT_STATES_BYTES_MAX {
            committed.state = Bytes::new();
            partition.is_state_left_out = true;
        }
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
        let stored = bounds(node, entry.key)
            .map_or(Offset::ZERO..Offset::new(u64::MAX), |known| known.log_start..known.readable_end);
        let next = kept.get(&entry.key).map_or_else(|| Progress::at(entry.offset), progress_of);
        skipped = skipped.saturating_add(progress_of(&committed).change_to(&next, &stored).skipped);
    }
    skipped
}

fn key_of(partition: &Partition) -> Option<PartitionKey> {
    let topic = TopicId::from_slice(&partition.topic_id)?;
    Some(PartitionKey { topic, partition: PartitionId::new(partition.partition) })
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1;

    use super::*;

    #[test]
    fn a_large_description_keeps_each_progress_or_says_that_it_does_not() {
        let described = |state: &State| {
            let committed = v1::Committed { offset: 0, state: state.encode(Offset::ZERO), record_time_ms: 0 };
            Partition { committed: Some(committed), ..Partition::default() }
        };
        let mut with_identities = State { seen: (0..8_000).collect(), ..State::default() };
        with_identities.done.insert(Offset::new(1), Offset::new(51));
        // Each gap and each length takes seven bytes, so few ranges make a large state.
        let wide = |index: u64| Offset::new(index << 43);
        let gaps = (0..40_000).map(|index| (wide(2 * index + 1), wide(2 * index + 2)));
        let with_gaps = State { done: gaps.collect(), ..State::default() };

        let mut partitions = vec![described(&with_identities); 40];
        partitions.push(described(&with_gaps));
        limit_states(&mut partitions);

        assert!(partitions.pop().unwrap().is_state_left_out);
        for partition in &partitions {
            assert_eq!(Progress::described(partition).finished_from(Offset::ZERO), 50);
        }
        assert!(partitions[39].committed.as_ref().unwrap().state.len() < 16);
    }
}
