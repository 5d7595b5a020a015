//! Uploads a topic before the catalog deletes it, because the deletion may be a mistake.
//!
//! ```text
//!   close ──▶ flush ──▶ delete ─┬─▶ compare the logs' final marks with the flush ──▶ note the topic as uploaded
//!                               └─ refused ──▶ reopen
//! ```
//!
//! From feature level 15 a topic goes into the trash first, where its replicas go on running. So [`upload_trashed`]
//! only has to flush it afterwards.
//!
//! Invariant: the closure proves nothing, because a restarted or unreachable replica has no lease. A topic counts
//! as uploaded only if a quorum of each Raft group has stopped without a record beyond the flush. Any acknowledged
//! record is in the log of at least one replica of that quorum. And each shard must have stored the offsets that it had
//! when it dropped the topic, because it takes commits until then.
//!
//! To close a topic is to refuse its publishes for the time of a lease. A flush uploads the acknowledged records to the
//! bucket. A log's mark grows with each record, so the final mark tells how far a stopped replica's log reached.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_machine::catalog::{BucketCommand, Catalog, Command, PlacedSet, Topic};
use busbar_macros::boxed;
use busbar_peer::{FlushOrder, WantedBackup};
use busbar_proto::{GroupId, NodeId, Reason, Refusal, TopicId, backoff::Backoff};

use super::{Closure, Flush, Limits, POLL_INTERVAL_MAX, POLL_INTERVAL_MIN, groups_of, survey::Survey};
use crate::cluster::{LocalNode, LocalReplica, floor, quorum};

/// A topic can be deleted while the bucket is down, so the upload has a limit.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the replicas of a deleted topic may take to stop.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the shards may take to drop a deleted topic, and to store its final offsets.
const FINAL_OFFSETS_TIMEOUT: Duration = Duration::from_secs(8);

/// Deletes a topic. A topic that could be restored is closed and uploaded first, with the groups' offsets.
/// `principal` may then undelete it.
#[boxed]
pub(crate) async fn upload_and_delete(
    node: &Arc<LocalNode>,
    name: &str,
    id: Option<TopicId>,
    principal: Option<&str>,
) -> Result<(), Refusal> {
    let name = name.to_owned();
    // Nothing is uploaded below the floor, so a restore will say that the topic may be incomplete.
    let restorable = node.catalog.read(|catalog| find_restorable(catalog, id?)).filter(|_| floor::is_reached(node));
    let Some(topic) = restorable else {
        return node.catalog.submit(Command::DeleteTopic { name, id }).await.map(drop);
    };
    let command = match principal {
        Some(principal) => Command::DeleteTopicBy { name, id: topic.id, principal: principal.to_owned() },
        None => Command::DeleteTopic { name, id },
    };
    // Publishes need no quorum of the catalog, so a deletion that can't succeed must not hold them up.
    node.catalog.isolation.require_quorum().await?;

    let groups: Vec<_> = placement_of(node, &topic).iter().map(|set| set.group).collect();
    let closure = Closure::begin(node, Some(topic.id), groups.iter().copied().collect());
    let limits = Limits::while_closed(node, UPLOAD_TIMEOUT);
    let mut flush = Flush::new(node, Some(topic.id), Some(&closure));
    flush.require(&groups);
    let _ = tokio::time::timeout(limits.total, flush.finish(limits.blocked)).await;
    if flush.gaps.is_empty() {
        // The groups go on reading a closed topic. An undelete uses these backups if the final offsets get lost.
        let mut offsets = Flush::new(node, None, Some(&closure));
        offsets.require(&node.catalog.read(|catalog| groups_of(catalog, catalog.topics().groups_topic())));
        let _ = tokio::time::timeout(limits.total, offsets.wait(limits.blocked)).await;
        flush.gaps = offsets.gaps;
    }

    // A move may have ended during the flush.
    let sets = placement_of(node, &topic);
    if let Err(refusal) = node.catalog.submit(command).await {
        // A deletion with an unknown outcome may yet be applied, so the lease runs out instead.
        if refusal.reason != Reason::OutcomeUnknown {
            closure.reopen().await;
        }
        return Err(refusal);
    }

    if let Err(cause) = note_uploaded(&flush, topic.id, &sets).await {
        node.remote.flushes.incomplete.fetch_add(1, Relaxed);
        tracing::warn!(topic = %topic.name, cause, "a topic is deleted with records that may not be in the bucket");
    }
    Ok(())
}

/// Uploads the topics that have just gone into the trash, and then the groups' last offsets in them. So the bucket can
/// bring them back after an early purge. A leader with a quorum has every record from before the deletion.
#[boxed]
pub(crate) async fn upload_trashed(node: &Arc<LocalNode>, family: &[Topic]) {
    let is_restorable =
        |id: TopicId| node.catalog.read(|catalog| catalog.deleted_topics().restorable().contains_key(&id));
    let topics: Vec<&Topic> = family.iter().filter(|topic| is_restorable(topic.id)).collect();
    let flushes: Vec<_> = topics.iter().map(|topic| flush_trashed(node, topic)).collect();
    for (topic, result) in topics.iter().zip(futures::future::join_all(flushes).await) {
        // The topic may be undeleted by now.
        if let Err(cause) = result
            && is_restorable(topic.id)
        {
            node.remote.flushes.incomplete.fetch_add(1, Relaxed);
            tracing::warn!(topic = %topic.name, cause, "a topic is deleted with records that may not be in the bucket");
        }
    }
}

async fn flush_trashed(node: &Arc<LocalNode>, topic: &Topic) -> Result<(), String> {
    // A leader that has yet to learn of the deletion would still take publishes.
    let groups: Vec<GroupId> = topic.groups().collect();
    let closure = Closure::begin(node, Some(topic.id), groups.iter().copied().collect());
    let limits = Limits::while_closed(node, UPLOAD_TIMEOUT);
    let mut flush = Flush::new(node, Some(topic.id), Some(&closure));
    flush.require(&groups);
    let _ = tokio::time::timeout(limits.total, flush.finish(limits.blocked)).await;

    let gap = flush.gaps.values().next().map(|gap| gap.cause().to_owned());
    let saved = match gap {
        Some(cause) => Err(cause),
        None => save_final_offsets(node, topic.id).await,
    };
    // A flush has no gap in a Raft group that is gone.
    let is_purged = node.catalog.read(|catalog| catalog.topics().stored_by_id(topic.id).is_none());
    closure.reopen().await;
    saved?;
    if is_purged {
        return Err("the topic was purged during its last upload".to_owned());
    }

    let noted = node.catalog.submit(Command::Bucket(BucketCommand::NoteUploaded(topic.id))).await;
    noted.map(drop).map_err(|refusal| refusal.message)
}

/// Remembers where a stopped replica's log ends, if the topic is deleted. Call this before the log is removed.
pub(crate) fn note_stopped(node: &LocalNode, replica: &LocalReplica) {
    let LocalReplica::Set(set) = replica else { return };
    if node.catalog.read(|catalog| catalog.deleted_topics().restorable().contains_key(&set.topic())) {
        // A follower may not have applied an acknowledged entry yet, and a purged log has no entry.
        let logged_mark = set.group().log().state().last_mark.unwrap_or(0);
        node.remote.flushes.note_final_mark(set.topic(), set.group_id(), logged_mark.max(set.group().mark()));
    }
}

fn find_restorable(catalog: &Catalog, id: TopicId) -> Option<Topic> {
    let topic = catalog.topics().by_id(id)?;
    let remote = topic.config.remote;
    (remote.is_enabled && !remote.is_restoring).then(|| topic.clone())
}

fn placement_of(node: &LocalNode, topic: &Topic) -> Vec<PlacedSet> {
    node.catalog.read(|catalog| {
        let current = catalog.topics().by_id(topic.id);
        current.into_iter().flat_map(|current| catalog.placement().sets_of(current)).cloned().collect()
    })
}

/// Records in the catalog that the bucket has all of a deleted topic, or returns why that is not certain.
async fn note_uploaded(flush: &Flush<'_>, topic: TopicId, sets: &[PlacedSet]) -> Result<(), String> {
    if let Some(gap) = flush.gaps.values().next() {
        return Err(gap.cause().to_owned());
    }

    let catalog = &flush.node.catalog;
    catalog.wait_until(CONFIRMATION_TIMEOUT, |catalog| catalog.topics().by_id(topic).is_none()).await;
    let deleted_partitions = catalog.read(|catalog| {
        let deleted = catalog.deleted_topics().restorable().get(&topic)?;
        Some(deleted.description.sets.iter().flatten().count())
    });
    let goals = sets.iter().filter_map(|set| flush.goals.get(&set.group));
    let flushed_partitions: usize = goals.map(|goal| goal.high_watermarks.len()).sum();
    // The flush has missed any partition that was added after it began.
    if deleted_partitions != Some(flushed_partitions) {
        return Err("another request has changed the topic during the last upload".to_owned());
    }

    futures::future::try_join(compare_final_marks(flush, topic, sets), save_final_offsets(flush.node, topic)).await?;
    let noted = catalog.submit(Command::Bucket(BucketCommand::NoteUploaded(topic))).await;
    noted.map(drop).map_err(|refusal| refusal.message)
}

/// Waits until a quorum of each Raft group has stopped with no record beyond the flush.
async fn compare_final_marks(flush: &Flush<'_>, topic: TopicId, sets: &[PlacedSet]) -> Result<(), String> {
    let deadline = flush.node.clock.now() + CONFIRMATION_TIMEOUT;
    let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
    loop {
        let survey = Survey::take(flush.node, Some(topic), FlushOrder::default()).await;
        let is_confirmed = |set: &PlacedSet| {
            let Some(goal) = flush.goals.get(&set.group) else { return false };
            let final_mark = |node| survey.final_marks.get(&(set.group, node)).copied();
            // During a move, either list of nodes may have acknowledged a record.
            let mut lists = std::iter::once(&set.replicas).chain(&set.moving_to);
            lists.all(|voters| has_quorum_ended_by(voters, goal.mark, final_mark))
        };
        if sets.iter().all(is_confirmed) {
            return Ok(());
        }

        if flush.node.clock.now() >= deadline {
            return Err("too few replicas confirm that they stored nothing after the last upload".to_owned());
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Waits until each shard has dropped the topic, and a backup has the offsets of that moment.
async fn save_final_offsets(node: &LocalNode, topic: TopicId) -> Result<(), String> {
    let deadline = node.clock.now() + FINAL_OFFSETS_TIMEOUT;
    let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
    let mut shards = node.catalog.read(|catalog| groups_of(catalog, catalog.topics().groups_topic()));
    let mut wanted_backups = Vec::new();
    loop {
        let survey = Survey::take(node, Some(topic), FlushOrder { wanted_backups, ..FlushOrder::default() }).await;
        shards.retain(|shard| !survey.leader(node, *shard).is_ok_and(|report| report.has_saved_final_offsets));
        if shards.is_empty() {
            return Ok(());
        }

        if node.clock.now() >= deadline {
            return Err("a shard does not confirm that the bucket has the groups' last offsets".to_owned());
        }
        let next_round = |shard: &GroupId| {
            let after_round = survey.leader(node, *shard).ok()?.backup_rounds_begun?;
            Some(WantedBackup { group: shard.get(), after_round })
        };
        wanted_backups = shards.iter().filter_map(next_round).collect();
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn has_quorum_ended_by(voters: &[NodeId], uploaded_mark: u64, final_mark: impl Fn(NodeId) -> Option<u64>) -> bool {
    let has_ended = |node| final_mark(node).is_some_and(|mark| mark <= uploaded_mark);
    quorum::is_quorum(&voters.iter().copied().collect(), has_ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_is_confirmed_only_if_no_quorum_can_have_a_later_record() {
        let voters = [1, 2, 3].map(NodeId::new);
        for (final_marks, is_confirmed) in [
            ([Some(7), Some(5), None], true),
            ([Some(7), Some(7), Some(8)], true),
            ([Some(7), Some(8), None], false),
            ([Some(7), Some(8), Some(8)], false),
            ([Some(7), None, None], false),
        ] {
            let final_mark = |node: NodeId| final_marks[node.get() as usize - 1];
            assert_eq!(has_quorum_ended_by(&voters, 7, final_mark), is_confirmed, "{final_marks:?}");
        }
    }
}
