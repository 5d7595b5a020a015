//! The log starts of a topic that keeps each record until the groups that it names have finished it.
//!
//! Invariant: a log start passes neither the minimum age nor the oldest unfinished record of a named group. What can't
//! be found out in time holds everything, and so does a topic in the trash.

use std::sync::Arc;

use busbar_proto::{Reason, Refusal};
use futures::future::try_join_all;

use super::future_times::FutureTimes;
use crate::{
    cluster::{
        LocalNode,
        finished::{self, Offsets},
        shards::CALL_TIMEOUT,
    },
    env::clock::Downtime,
    partition::{PartitionSet, Replica},
};

/// The new log starts of the set's partitions that have records to delete. Cancel safe.
pub(super) async fn log_starts(node: &LocalNode, future_times: &FutureTimes, set: &Arc<PartitionSet>) -> Offsets {
    let Some(min_age_ms) = set.config().min_age_at(node.clock.unix_ms()) else { return Offsets::new() };

    // The age counts from the append, also with retention by record time: a relay resumes from its last write.
    let before_ms = node.clock.older_than(min_age_ms, Downtime::Counts);
    let replicas = set.replicas();
    let mut aged = Offsets::new();
    for replica in &replicas {
        let in_bucket = replica.log().fill.in_bucket();
        let mut start = replica.log().start_by_age(before_ms).await;
        start = start.max(future_times.start_by_age(replica, before_ms).await);
        start = start.max((in_bucket.min_age_ms == min_age_ms).then_some(in_bucket.aged_below));
        aged.extend(start.filter(|start| *start > replica.bounds().0).map(|start| (replica.partition(), start)));
    }
    if aged.is_empty() {
        return aged;
    }

    let finished = tokio::time::timeout(CALL_TIMEOUT, keep_finished(node, set, &replicas, min_age_ms, aged)).await;
    let timed_out = |_| Err(Refusal::new(Reason::NoLeader, "a coordinator or the catalog did not respond in time"));
    finished.unwrap_or_else(timed_out).unwrap_or_else(|refusal| {
        tracing::debug!(group = %set.group_id(), %refusal, "finished records stay until the next check");
        Offsets::new()
    })
}

/// Lowers `starts` to what all named groups have finished.
async fn keep_finished(
    node: &LocalNode,
    set: &PartitionSet,
    replicas: &[Arc<Replica>],
    min_age_ms: u64,
    mut starts: Offsets,
) -> Result<Offsets, Refusal> {
    let named_groups = || {
        node.catalog.read(|catalog| {
            let topic = catalog.topics().by_id(set.topic());
            let topic = topic.filter(|topic| topic.config.retention_min_age_ms == Some(min_age_ms));
            topic.iter().flat_map(|topic| topic.retention_groups()).map(str::to_owned).collect::<Vec<String>>()
        })
    };
    let groups = named_groups();
    let aged = replicas.iter().filter(|replica| starts.contains_key(&replica.partition()));
    let log_starts: Offsets = aged.map(|replica| (replica.partition(), replica.bounds().0)).collect();
    let questions = Vec::from_iter(groups.iter().map(|group| finished::ask(node, group, set.topic(), &log_starts)));
    let answers = try_join_all(questions).await?;

    for replica in replicas {
        let partition = replica.partition();
        let Some(aged_below) = starts.remove(&partition) else { continue };
        // A commit beyond the end is a mistake, or from before a loss of records, and says nothing about these.
        let end = replica.bounds().1;
        let finished = answers.iter().map(|answer| answer.get(&partition).copied().filter(|offset| *offset <= end));
        // `None` is below any offset, so a group without one holds everything. So does an empty list of groups.
        starts.extend(finished.min().flatten().map(|offset| (partition, offset.min(aged_below))));
    }

    // A lagging catalog may lack a group that was added, or a higher minimum age.
    if !starts.is_empty() && !(node.catalog.catch_up().await && named_groups() == groups) {
        return Err(Refusal::new(Reason::NoLeader, "the topic's settings could not be confirmed"));
    }
    Ok(starts)
}
