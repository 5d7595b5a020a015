//! Counts the replays that wait for a group, and deletes the replay topics of groups that are gone. A new group of the
//! same name would get their records again.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_delivery::progress::Progress;
use busbar_machine::catalog::{Command, Role, TrashCommand};
use busbar_machine::group::{Committed, PartitionKey};
use busbar_proto::{GroupName, Reason, Refusal, TopicId, derived::ReplayTopic};

use super::{LocalNode, flush::deletion::upload_and_delete, known_bounds::bounds};
use crate::groups::Shard;

/// The number of unfinished records in each replay topic.
pub(crate) type WaitingReplays = BTreeMap<TopicId, u64>;

/// Counts the replays that wait for `groups`, as far as this node knows the partitions' bounds. Call this before the
/// groups are deleted, because their offsets go with them.
pub(crate) fn count_waiting(node: &LocalNode, shard: &Shard, groups: &[GroupName]) -> WaitingReplays {
    let mut waiting = WaitingReplays::new();
    for (key, committed) in groups.iter().flat_map(|name| replay_commits(shard, name)) {
        *waiting.entry(key.topic).or_default() += unfinished(node, key, &committed).unwrap_or(0);
    }
    waiting
}

/// Whether replays wait for a group, or this node can't tell.
pub(crate) fn may_have_waiting(node: &LocalNode, shard: &Shard, name: &GroupName) -> bool {
    // The offsets in a replay topic that is in the trash are hidden, and an undelete must bring its replays back.
    let hidden: Vec<TopicId> = shard.read().group(name).into_iter().flat_map(|group| group.hidden_topics()).collect();
    if node.catalog.read(|catalog| hidden.iter().any(|id| catalog.topics().ownership().has_role(*id, Role::Replays))) {
        return true;
    }
    replay_commits(shard, name).iter().any(|(key, committed)| unfinished(node, *key, committed) != Some(0))
}

/// A group's commits in its replay topics.
fn replay_commits(shard: &Shard, name: &GroupName) -> Vec<(PartitionKey, Committed)> {
    let machine = shard.read();
    let Some(group) = machine.group(name) else { return Vec::new() };
    let mut commits = Vec::new();
    for (key, position) in group.partitions() {
        let replays = machine.topics().get(&key.topic).and_then(|topic| ReplayTopic::of(topic.name.as_str()));
        if replays.is_some_and(|replays| replays.group == name.as_str()) {
            commits.extend(position.committed.clone().map(|committed| (*key, committed)));
        }
    }
    commits
}

/// `None` if this node does not know the partition's bounds.
fn unfinished(node: &LocalNode, key: PartitionKey, committed: &Committed) -> Option<u64> {
    let known = bounds(node, key)?;
    let start = committed.offset.max(known.log_start);
    if start >= known.high_watermark {
        return Some(0);
    }

    Some(Progress::of(committed.offset, &committed.state).unfinished_within(start, known.high_watermark))
}

/// Deletes the replay topics of `groups`, which the caller has just deleted. One failure does not stop the others.
pub(crate) async fn delete_of(
    node: &Arc<LocalNode>,
    groups: &[GroupName],
    waiting: &WaitingReplays,
) -> Result<(), Refusal> {
    let topics: Vec<(String, TopicId)> = node.catalog.read(|catalog| {
        let is_gone = |replays: ReplayTopic<'_>| groups.iter().any(|group| group.as_str() == replays.group);
        let topics = catalog.topics().iter().filter(|topic| ReplayTopic::of(topic.name.as_str()).is_some_and(is_gone));
        topics.map(|topic| (topic.name.to_string(), topic.id)).collect()
    });

    let mut result = purge_trashed(node, groups).await;
    for (topic, id) in topics {
        let records = waiting.get(&id).copied().unwrap_or(0);
        match upload_and_delete(node, &topic, Some(id), None).await {
            Ok(()) if records > 0 => {
                node.metrics.deleted_replays.fetch_add(records, Relaxed);
                tracing::warn!(
                    topic,
                    records,
                    "deleted replays that still waited for their group; `busbar dlq replay --all` replays them again"
                );
            }
            Ok(()) => tracing::info!(topic, "deleted a replay topic with its group"),
            Err(refusal) if refusal.reason == Reason::UnknownTopic => {}
            Err(refusal) => {
                let message = format!(
                    "the group is deleted, but not its replay topic '{topic}': delete that, or a new group of the same \
                     name gets the replays again ({refusal})"
                );
                tracing::warn!("{message}");
                // A retry would find no group, so the reason must not invite one.
                result = Err(Refusal::new(Reason::FailedPrecondition, message));
            }
        }
    }
    result
}

/// Purges the replay topics of `groups` that are in the trash, so that an undelete of their owner does not bring them.
async fn purge_trashed(node: &LocalNode, groups: &[GroupName]) -> Result<(), Refusal> {
    let is_gone = |replays: ReplayTopic<'_>| groups.iter().any(|group| group.as_str() == replays.group);
    let purges: Vec<TrashCommand> = node.catalog.read(|catalog| {
        let trash = catalog.topics().trash().values();
        let replays = trash.filter(|it| !it.is_root() && ReplayTopic::of(it.topic.name.as_str()).is_some_and(is_gone));
        replays.map(|it| TrashCommand::Purge { id: it.topic.id, version: it.version, set_aside: Vec::new() }).collect()
    });
    for purge in purges {
        node.catalog.submit(Command::Trash(purge)).await.map(drop)?;
    }
    Ok(())
}
