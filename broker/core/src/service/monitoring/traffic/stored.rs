//! What this node stores of each topic, and the partitions whose readers wait for an open transaction.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{PartitionId, TopicId, ops};
use bytes::Bytes;

use super::count;
use crate::{cluster::LocalNode, partition::PartitionSet};

/// How long a response waits for the indexes of shared Raft groups, which know the sizes of their partitions. A client
/// gives up on a node that is 1.5 s slower than the first.
const PARTITION_SIZES_WAIT: Duration = Duration::from_secs(1);

/// The topics for which `is_wanted` holds, as far as this node has replicas of them.
pub(in crate::service::monitoring) fn by_topic(
    node: &LocalNode,
    is_wanted: impl Fn(TopicId) -> bool,
) -> BTreeMap<TopicId, ops::TopicUsage> {
    let now_ms = node.clock.unix_ms();
    let mut topics = BTreeMap::<TopicId, ops::TopicUsage>::new();
    for set in node.replicas.sets().iter().filter(|set| is_wanted(set.topic())) {
        let usage = topics.entry(set.topic()).or_default();
        let bytes = set.group().log().size_bytes();
        usage.replica_bytes += bytes + set.key_index_bytes();
        // A new leader may have old offsets until it has applied the entries of earlier terms.
        if !is_led(node, set) || set.require_leading().is_err() {
            continue;
        }

        usage.led_partitions += count(set.partitions().len());
        usage.led_bytes += bytes;
        usage.remote_bytes += set.remote().status.lock().bytes;
        for (_, age_ms) in held_back(set, now_ms) {
            usage.held_back_partitions += 1;
            usage.held_back_ms = usage.held_back_ms.max(age_ms);
        }
        add_records(usage, set);
    }
    topics
}

/// Reads only the applied state, so a hibernating group stays asleep.
fn add_records(usage: &mut ops::TopicUsage, set: &PartitionSet) {
    let machine = set.group().machine().read();
    for (_, state) in machine.partitions() {
        usage.records += state.high_watermark().get().saturating_sub(state.log_start().get());
        // The log time is negative until the first write.
        let written_ms = Some(state.log_time_ms()).filter(|time_ms| *time_ms > 0);
        usage.last_write_ms = usage.last_write_ms.max(written_ms);
    }
}

/// [`by_topic`] as a list, for the topics whose names pass `is_wanted`.
pub(super) fn list(node: &LocalNode, is_wanted: impl Fn(&str) -> bool) -> ops::StoredTopics {
    let mut names: BTreeMap<TopicId, String> =
        node.catalog.read(|catalog| catalog.topics().iter().map(|topic| (topic.id, topic.name.to_string())).collect());
    names.retain(|_, name| is_wanted(name));

    let mut list = ops::StoredTopics::default();
    for (id, usage) in by_topic(node, |id| names.contains_key(&id)) {
        let mut topic = ops::StoredTopic::default();
        topic.topic_id = Bytes::copy_from_slice(id.as_bytes());
        topic.usage = Some(usage);
        list.topics.push(topic);
    }

    // The node may have served a topic whose replicas have since moved away.
    list.reads_known_since_ms = Some(node.metrics.started_ms);
    for (id, time_ms) in node.metrics.last_reads() {
        if time_ms > 0 && names.contains_key(&id) {
            let mut read = ops::LastRead::default();
            read.topic_id = Bytes::copy_from_slice(id.as_bytes());
            read.time_ms = time_ms;
            list.last_reads.push(read);
        }
    }
    list
}

/// Drops the last reads of deleted topics once there are many. Until then they stay, because a topic may be undeleted.
pub(super) fn forget_deleted_topics(node: &LocalNode) {
    const DELETED_MAX: usize = 10_000;

    let mut deleted = node.metrics.last_reads();
    node.catalog.read(|catalog| deleted.retain(|(id, _)| catalog.topics().by_id(*id).is_none()));
    if deleted.len() > DELETED_MAX {
        deleted.into_iter().for_each(|(id, _)| node.metrics.forget_last_read(id));
    }
}

/// Adds the size of each partition that this node leads. Those that are not known in time are left out.
pub(super) async fn add_partitions(node: &LocalNode, topic: &mut ops::StoredTopic) {
    let mut sets = node.replicas.sets();
    sets.retain(|set| set.topic().as_bytes()[..] == topic.topic_id[..] && is_led(node, set));

    let measure = async {
        for set in sets {
            for replica in set.replicas() {
                let mut partition = ops::StoredPartition::default();
                partition.partition = replica.partition().get();
                partition.bytes = crate::partition::size_limit::described_bytes(&replica).await;
                topic.partitions.push(partition);
            }
        }
    };
    let _ = tokio::time::timeout(PARTITION_SIZES_WAIT, measure).await;
}

/// A leader that is cut off does not count, because its successor reports the same partitions.
pub(super) fn is_led(node: &LocalNode, set: &PartitionSet) -> bool {
    node.leaders.leads_with_quorum(set.group(), node.clock.now())
}

/// The partitions with an open transaction, each with the time since its oldest one first wrote there.
pub(super) fn held_back(set: &PartitionSet, now_ms: i64) -> Vec<(PartitionId, u64)> {
    let machine = set.group().machine().read();
    let ages = machine.partitions().filter_map(|(slot, state)| {
        let since_ms = state.open_transactions().next()?.since_ms;
        // The slot is the partition's number in a shared Raft group, and `None` if the group has only one partition.
        let partition = slot.or_else(|| set.partitions().first().copied())?;
        Some((partition, u64::try_from(now_ms.saturating_sub(since_ms)).unwrap_or(0)))
    });
    ages.collect()
}
