//! Asks a group's coordinator how far the group has finished some partitions, and responds to that question.
//!
//! Invariant: a group has finished nothing where it has no commit, also if it does not exist. An offset is reported
//! only after a read barrier, because a deposed coordinator would miss a reset that went back.

use std::collections::BTreeMap;

use busbar_machine::group::{Committed, PartitionKey};
use busbar_peer::{FindFinishedRequest, FinishedOffsets};
use busbar_proto::{GroupName, Offset, PartitionId, Reason, Refusal, TopicId};
use bytes::Bytes;

use super::{LocalNode, shards, unfinished::progress_of};
use crate::groups::{Shard, shard::no_leader};

/// An offset for each of some partitions.
pub(crate) type Offsets = BTreeMap<PartitionId, Offset>;

/// The group's oldest unfinished record in each partition in which that is above the log start. Cancel safe.
pub(crate) async fn ask(
    node: &LocalNode,
    group: &str,
    topic: TopicId,
    log_starts: &Offsets,
) -> Result<Offsets, Refusal> {
    // The cluster's first group creates the shards.
    let Ok((_, raft_group)) = shards::locate(node, group) else { return Ok(Offsets::new()) };
    let request = FindFinishedRequest {
        hello: None,
        group: group.to_owned(),
        topic_id: Bytes::copy_from_slice(topic.as_bytes()),
        log_starts: log_starts.iter().map(|(partition, start)| (partition.get(), start.get())).collect(),
    };

    let leader = shards::leader_of(node, raft_group).ok_or_else(no_leader)?;
    let found = if leader == node.id() {
        respond(node, topic, &request).await?
    } else {
        let callee = node.callee(leader).ok_or_else(no_leader)?;
        node.rpc.find_finished(&callee, request).await?
    };
    Ok(found
        .offsets
        .into_iter()
        .map(|(partition, offset)| (PartitionId::new(partition), Offset::new(offset)))
        .collect())
}

/// Responds as the group's coordinator. Cancel safe.
pub(crate) async fn respond(
    node: &LocalNode,
    topic: TopicId,
    request: &FindFinishedRequest,
) -> Result<FinishedOffsets, Refusal> {
    let group = GroupName::from_free_text(&request.group)
        .map_err(|error| Refusal::new(Reason::InvalidName, format!("the group's name is invalid: {error}")))?;
    let (_, raft_group) = shards::locate(node, group.as_str())?;
    let shard = shards::led_shard(node, raft_group)?;

    // A stopped group must not keep its shard awake.
    if commits_above_start(&shard, &group, topic, request).is_empty() {
        return Ok(FinishedOffsets::default());
    }
    shard.read_barrier().await?;

    // A queue's state takes long to decode, so the shard is not locked meanwhile.
    let commits = commits_above_start(&shard, &group, topic, request);
    let offsets = commits.iter().map(|(partition, committed)| (*partition, progress_of(committed).offset().get()));
    Ok(FinishedOffsets { offsets: offsets.collect() })
}

fn commits_above_start(
    shard: &Shard,
    group: &GroupName,
    topic: TopicId,
    request: &FindFinishedRequest,
) -> Vec<(u32, Committed)> {
    let machine = shard.read();
    let Some(group) = machine.group(group) else { return Vec::new() };
    let commit_of = |(&partition, &log_start): (&u32, &u64)| {
        let key = PartitionKey { topic, partition: PartitionId::new(partition) };
        let committed = group.partitions().get(&key)?.committed.as_ref()?;
        (committed.offset.get() > log_start).then(|| (partition, committed.clone()))
    };
    request.log_starts.iter().filter_map(commit_of).collect()
}
