//! Deletes the idle groups and queues of a shard that this node leads.
//!
//! | `groups.offsets_retention_ms` | what is deleted |
//! |---|---|
//! | not set | after a week, a group without offsets or a chosen filter, and the surplus of a nearly full table |
//! | 0 | nothing |
//! | any other | every group that was idle for that long |
//!
//! A group that returns after its deletion repeats or skips records, so the deletion of offsets that matter is logged
//! as a warning, and counted. A group that a topic's retention names is never deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_machine::group::{Command, Committed, Edit, PartitionKey};
use busbar_proto::{GroupName, Refusal};
use futures::future::join_all;

use super::group_coordinator::LOGGED_IDS_MAX;
use crate::{
    cluster::{
        LocalNode,
        known_bounds::bounds,
        replay_topics,
        unfinished::{Unfinished, missing_partitions},
    },
    config::Millis,
    env::clock::Downtime,
    groups::Shard,
};

const TICK: Duration = Duration::from_secs(1);
/// The search for a surplus visits every family of a nearly full table, so it is less frequent.
const TICKS_PER_EVICTION: usize = 10;
const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// The deletions in flight.
const PROPOSALS_MAX: usize = 256;

/// Runs until it is dropped. What fails is found again later.
pub(super) async fn run(node: &Arc<LocalNode>, shard: &Shard) {
    for tick in 0..usize::MAX {
        tokio::time::sleep(TICK).await;
        let result = match node.config.groups.offsets_retention_ms.map(Millis::get) {
            None if tick.is_multiple_of(TICKS_PER_EVICTION) => evict_surplus(node, shard).await,
            None => delete_empty(node, shard).await,
            Some(0) => Ok(()),
            Some(retention_ms) => expire(node, shard, retention_ms).await,
        };
        if let Err(refusal) = result {
            tracing::debug!(shard = %shard.partition(), %refusal, "idle groups stay until the next check");
        }
    }
}

/// Deletes the groups that have been idle for the retention that the operator has set.
async fn expire(node: &Arc<LocalNode>, shard: &Shard, retention_ms: u64) -> Result<(), Refusal> {
    let before_ms = node.clock.older_than(retention_ms, Downtime::Ignored);
    let idle: Vec<GroupName> = shard.read().names_idle_before(before_ms).cloned().collect();
    let names = postpone_for_needed(node, shard, idle).await?;
    if names.is_empty() {
        return Ok(());
    }

    let mut unfinished: Vec<_> = names.iter().filter(|name| may_have_unfinished(node, shard, name)).cloned().collect();
    let (deleted, result) = delete(node, shard, names, vec![Command::RemoveIdle { before_ms }]).await;
    if !deleted.is_empty() {
        let count = deleted.len();
        let groups = logged(&deleted);
        tracing::info!(count, ?groups, "deleted the offsets of groups that were idle for groups.offsets_retention_ms");
    }

    unfinished.retain(|name| shard.read().group(name).is_none());
    if !unfinished.is_empty() {
        let count = unfinished.len();
        let groups = logged(&unfinished);
        node.metrics.expired_unfinished_groups.fetch_add(count as u64, Relaxed);
        tracing::warn!(
            count,
            ?groups,
            "groups have expired with unfinished records, and will repeat or skip records if they return: reset them \
             first, and raise groups.offsets_retention_ms or remove it"
        );
    }
    result
}

/// Deletes the groups that have been idle for a week and have no offsets, as when their topics are gone.
async fn delete_empty(node: &Arc<LocalNode>, shard: &Shard) -> Result<(), Refusal> {
    let before_ms = node.clock.older_than(WEEK_MS, Downtime::Ignored);
    let names: Vec<GroupName> = shard.read().empty_before(before_ms).cloned().collect();
    let names = postpone_for_needed(node, shard, names).await?;
    let commands = names.iter().map(|name| expiry(name, before_ms, true)).collect();
    let (deleted, result) = delete(node, shard, names, commands).await;
    if !deleted.is_empty() {
        tracing::info!(count = deleted.len(), groups = ?logged(&deleted), "deleted idle groups that had no offsets");
    }
    result
}

/// Makes room in a nearly full table, by deleting groups that have been idle for a week.
async fn evict_surplus(node: &Arc<LocalNode>, shard: &Shard) -> Result<(), Refusal> {
    let before_ms = node.clock.older_than(WEEK_MS, Downtime::Ignored);
    let surplus = shard.read().surplus_before(before_ms);
    let names = postpone_for_needed(node, shard, surplus).await?;

    let commands = names.iter().map(|name| expiry(name, before_ms, false)).collect();
    let (deleted, result) = delete(node, shard, names, commands).await;
    if !deleted.is_empty() {
        node.metrics.evicted_groups.fetch_add(deleted.len() as u64, Relaxed);
        tracing::warn!(
            shard = %shard.partition(),
            count = deleted.len(),
            groups = ?logged(&deleted),
            "a nearly full table has evicted groups that were idle for a week, with their offsets: reuse group names, \
             or delete unused groups"
        );
    }
    result
}

fn expiry(name: &GroupName, before_ms: i64, only_if_empty: bool) -> Command {
    Command::Edit(Box::new(Edit::Expire { group: name.clone(), before_ms, only_if_empty }))
}

/// Postpones the expiry of the groups for which replays wait, because those would be deleted with the group, and of
/// those that a topic's retention names, also from the trash. Returns the other groups.
async fn postpone_for_needed(
    node: &LocalNode,
    shard: &Shard,
    names: Vec<GroupName>,
) -> Result<Vec<GroupName>, Refusal> {
    if names.is_empty() {
        return Ok(names);
    }

    let named: BTreeSet<String> = node.catalog.read(|catalog| {
        catalog.topics().iter_stored().flat_map(|topic| topic.retention_groups()).map(str::to_owned).collect()
    });
    let is_needed =
        |name: &GroupName| named.contains(name.as_str()) || replay_topics::may_have_waiting(node, shard, name);
    let (kept, others): (Vec<_>, Vec<_>) = names.into_iter().partition(is_needed);
    for group in kept {
        let edit = Edit::PostponeExpiry { group: group.clone(), now_ms: node.clock.unix_ms() };
        shard.propose(&Command::Edit(Box::new(edit))).await.map(drop)?;
        if !named.contains(group.as_str()) {
            tracing::warn!(%group, "an idle group does not expire while replays wait for it: run it, or delete it");
        }
    }
    Ok(others)
}

/// Whether a group has unfinished records, or a partition without a leader keeps this node from telling.
fn may_have_unfinished(node: &LocalNode, shard: &Shard, name: &GroupName) -> bool {
    let mut commits: BTreeMap<PartitionKey, Option<Committed>> = BTreeMap::new();
    if let Some(group) = shard.read().group(name) {
        commits.extend(group.partitions().iter().map(|(key, position)| (*key, position.committed.clone())));
    }
    let known = commits.keys().copied().collect();
    let missing = node.catalog.read(|catalog| missing_partitions(catalog, &known, []));
    commits.extend(missing.into_iter().map(|key| (key, None)));

    let is_leaderless = |key: &PartitionKey| {
        let group = node.catalog.read(|catalog| Some(catalog.set_of(key.topic, key.partition)?.group));
        group.is_some_and(|group| node.leaders.leader(group).is_none())
    };
    commits.iter().any(|(key, committed)| match bounds(node, *key) {
        Some(known) => Unfinished::of(committed.as_ref(), known).records > 0,
        None => is_leaderless(key),
    })
}

/// Proposes the `commands` that delete the groups `names`, and starts to delete their replay topics. Returns the groups
/// that are gone, also after a failure.
async fn delete(
    node: &Arc<LocalNode>,
    shard: &Shard,
    mut names: Vec<GroupName>,
    commands: Vec<Command>,
) -> (Vec<GroupName>, Result<(), Refusal>) {
    let waiting = replay_topics::count_waiting(node, shard, &names);
    let mut result = Ok(());
    for batch in commands.chunks(PROPOSALS_MAX) {
        let outcomes = join_all(batch.iter().map(|command| shard.propose(command))).await;
        result = outcomes.into_iter().try_for_each(|outcome| outcome.map(drop));
        if result.is_err() {
            break;
        }
    }

    // A member may have joined meanwhile.
    names.retain(|name| shard.read().group(name).is_none());
    if !names.is_empty() {
        node.metrics.expired_groups.fetch_add(names.len() as u64, Relaxed);
        // A deletion may wait for the bucket, and logs its own failures.
        let local = node.clone();
        let deleted = names.clone();
        node.tasks.spawn("delete replay topics", async move {
            replay_topics::delete_of(&local, &deleted, &waiting).await.ok();
        });
    }
    (names, result)
}

fn logged(names: &[GroupName]) -> Vec<&str> {
    names.iter().take(LOGGED_IDS_MAX).map(GroupName::as_str).collect()
}
