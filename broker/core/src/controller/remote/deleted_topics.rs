//! The catalog's leader deletes the directories of deleted topics, once they can't be restored any more.
//!
//! ```text
//!   a backup lacks the topic, ── delay ──▶ manifests, then objects ── pause ──▶ nothing came late: the catalog forgets it
//!   and its time is over
//! ```

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::{BucketCommand, Catalog, Command, RestorableTopic},
    remote::ObjectId,
};
use busbar_proto::{TopicId, TopicName, limits::TOPICS_MAX};
use tokio::sync::watch;

use super::{RemoteError, base::if_intact, delete_delay, history, jobs::Retries, longest_wait};
use crate::{
    cluster::LocalNode,
    env::{BucketError, clock::Downtime},
    remote::{BackupName, Dir, Duty, MANIFESTS, OBJECTS, Tree},
};

/// The most deleted topics that are kept for a restore. Older ones go early, because the catalog refuses deletions when
/// twice as many wait.
const KEPT_MAX: usize = TOPICS_MAX / 2;

/// The next step for one topic.
#[derive(Clone, Copy)]
struct Due {
    at: Instant,
    /// Whether the last step has left the directory empty.
    was_emptied: bool,
}

/// How long a deleted topic can be restored. That leaves half of the promised time for deleting it.
pub(crate) fn restorable_time(node: &LocalNode) -> Duration {
    node.config.retention.erase_within_ms.duration() / 2
}

pub(crate) fn is_restorable(node: &LocalNode, topic: &RestorableTopic) -> bool {
    topic.deleted_ms.is_none_or(|deleted_ms| !has_expired(node, deleted_ms))
}

/// Whether the time is over in which a topic that was deleted at `deleted_ms` can come back.
pub(crate) fn has_expired(node: &LocalNode, deleted_ms: i64) -> bool {
    deleted_ms < node.clock.older_than(restorable_time(node).as_millis() as u64, Downtime::Counts)
}

/// When that time ends.
pub(crate) fn expiry_ms(node: &LocalNode, deleted_ms: i64) -> i64 {
    deleted_ms.saturating_add(restorable_time(node).as_millis().try_into().unwrap_or(i64::MAX))
}

/// A deleted topic of this cluster that can come back.
pub(crate) struct Undeletable<'a> {
    pub(crate) id: TopicId,
    pub(crate) name: &'a TopicName,
    pub(crate) deleted_by: Option<&'a str>,
    pub(crate) deleted_ms: i64,
    /// Otherwise only the bucket has it.
    pub(crate) is_in_trash: bool,
}

/// The topics that can be undeleted, without those that come back from the trash with an owner. With a `deleter`, only
/// those that this principal has deleted.
pub(crate) fn undeletable<'a>(
    node: &'a LocalNode,
    catalog: &'a Catalog,
    deleter: Option<&'a str>,
) -> impl Iterator<Item = Undeletable<'a>> {
    let trash = catalog.topics().trash();
    let trashed = trash.values().filter(|it| it.is_root()).map(|it| Undeletable {
        id: it.topic.id,
        name: &it.topic.name,
        deleted_by: Some(it.deleted_by.as_str()),
        deleted_ms: it.deleted_ms,
        is_in_trash: true,
    });
    let purged = catalog.deleted_topics().restorable().iter().filter(move |(id, _)| !trash.contains_key(*id));
    let purged = purged.map(move |(id, it)| Undeletable {
        id: *id,
        name: &it.description.name,
        deleted_by: it.deleted_by.as_deref(),
        deleted_ms: it.deleted_ms.unwrap_or_else(|| node.clock.unix_ms()),
        is_in_trash: false,
    });
    let all = trashed.chain(purged);
    all.filter(move |it| (deleter.is_none() || it.deleted_by == deleter) && !has_expired(node, it.deleted_ms))
}

/// Takes each expired topic through the steps in the module's header. `stored` is the catalog's last backup.
///
/// An upload that was in flight may arrive after the directory was emptied, and would stay forever once the catalog has
/// forgotten the topic. So the topic is forgotten only if a second pass, a pause later, finds nothing.
pub(super) async fn purge(node: &LocalNode, mut stored: watch::Receiver<Option<BackupName>>) {
    let delay = delete_delay(node);
    let pause = delay.max(2 * node.config.remote.request_timeout_ms.duration()).min(longest_wait(node));
    let mut retries = Retries::shown(node, Duty::Deletion, "deleting a deleted topic in the bucket".to_owned());
    let mut schedule = BTreeMap::<TopicId, Due>::new();

    loop {
        let backed_up = stored.borrow_and_update().map_or(0, |name| name.catalog_version);
        date_deletions(node).await;

        // A newly expired topic waits for `delay`. A known topic keeps its next step, and a forgotten one drops out.
        let now = node.clock.now();
        let first_step = Due { at: now + delay, was_emptied: false };
        let earlier_schedule = std::mem::take(&mut schedule);
        for id in node.catalog.read(|catalog| expired(node, catalog, backed_up)) {
            schedule.insert(id, earlier_schedule.get(&id).copied().unwrap_or(first_step));
        }

        for (id, due) in schedule.iter_mut().filter(|(_, due)| due.at <= now) {
            *due = match step(node, *id, due.was_emptied).await {
                Ok(was_emptied) => {
                    retries.succeeded();
                    Due { at: node.clock.now() + pause, was_emptied }
                }
                Err(error) => {
                    let retry_delay = retries.failed(&error).min(pause);
                    Due { at: node.clock.now() + retry_delay, was_emptied: false }
                }
            };
        }

        // Wait for the earliest step or for a new backup, but at most for `delay`.
        let mut wait = delay;
        for due in schedule.values() {
            wait = wait.min(due.at.saturating_duration_since(node.clock.now()));
        }
        let _ = tokio::time::timeout(wait, stored.changed()).await;
    }
}

/// Records the time of new deletions in the catalog, so that a new leader does not begin the wait again.
async fn date_deletions(node: &LocalNode) {
    let is_undated = |topic: &RestorableTopic| topic.deleted_ms.is_none();
    if node.catalog.read(|catalog| catalog.deleted_topics().restorable().values().any(is_undated)) {
        let command = BucketCommand::DateDeletions { now_ms: node.clock.unix_ms() };
        // If this fails, the next pass tries again.
        let _ = node.catalog.submit(Command::Bucket(command)).await;
    }
}

/// The deleted topics that neither the catalog's backup nor a restore needs.
fn expired(node: &LocalNode, catalog: &Catalog, backed_up: u64) -> Vec<TopicId> {
    let deleted = catalog.deleted_topics();
    let mut by_age: Vec<_> = deleted.iter().filter(|(_, version)| *version <= backed_up).collect();
    by_age.sort_by_key(|(_, version)| *version);

    let excess = by_age.len().saturating_sub(KEPT_MAX);
    let is_kept = |id: &TopicId| deleted.restorable().get(id).is_some_and(|topic| is_restorable(node, topic));
    let ranked = by_age.into_iter().map(|(id, _)| id).enumerate();
    let due = ranked.filter(|(rank, id)| *rank < excess || !is_kept(id)).map(|(_, id)| id);
    // The replicas of a topic in the trash still use its objects.
    due.filter(|id| !catalog.topics().trash().contains_key(id)).collect()
}

/// Empties the topic's directory. If the directory `was_emptied` before and is still empty, has the catalog forget the
/// topic. Returns false, and does nothing, while a restored topic needs the objects.
async fn step(node: &LocalNode, id: TopicId, was_emptied: bool) -> Result<bool, RemoteError> {
    let dir = node.remote_dir().topic(id);
    if is_read_by_restore(node, id).await? {
        return Ok(false);
    }

    // Manifests go first, so that none is left without its objects.
    let is_manifest: fn(&str) -> bool = |name| name.split('/').nth(1) != Some(OBJECTS);
    let had_any = delete_if(node, &dir, is_manifest).await?;
    if had_any {
        delete_if(node, &dir, |_| true).await?;
    } else if was_emptied {
        node.catalog.submit(Command::ForgetTopic(id)).await.map(drop)?;
    }
    Ok(true)
}

/// Whether a topic that was restored from `deleted` still needs objects in that topic's directory. A reader that was
/// deleted in turn needs the objects until the reader's own manifests are purged.
async fn is_read_by_restore(node: &LocalNode, deleted: TopicId) -> Result<bool, BucketError> {
    let cluster = node.remote_dir();
    let dir = cluster.topic(deleted);

    let mut sets = Vec::new();
    for (id, reader) in node.catalog.read(|catalog| catalog.possible_readers_of(deleted)) {
        // A running restore has not yet written the manifests that name their sources.
        if reader.config.remote.is_restoring {
            return Ok(true);
        }
        sets.extend(reader.sets.iter().map(|members| cluster.topic(id).set(members[0])));
    }

    for set in sets {
        // The oldest manifest is the one that reads its source longest.
        let Some(&oldest) = set.join(MANIFESTS).names::<ObjectId>().await?.first() else { continue };
        let Some(tree) = if_intact(Tree::open(&set, MANIFESTS, oldest).await)? else { return Ok(true) };
        if tree.manifest().sources.iter().any(|source| source.path.starts_with(&dir.source().path)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the objects whose name `is_due`. Returns whether the directory had any object, due or not.
async fn delete_if(node: &LocalNode, dir: &Dir, is_due: fn(&str) -> bool) -> Result<bool, RemoteError> {
    let mut page = dir.first_page(None).await?;
    let mut had_any = false;
    loop {
        had_any |= !page.objects.is_empty();
        let names: Vec<String> =
            page.objects.into_iter().map(|listed| listed.name).filter(|name| is_due(name)).collect();

        // Another history, such as a copy of this cluster, may still have the topic.
        history::require_own_bucket(node).await?;
        dir.delete(&names).await?;
        let Some(next) = page.next else { return Ok(had_any) };
        page = dir.next_page(next).await?;
    }
}
