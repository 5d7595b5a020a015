//! The catalog's leader deletes the directories of deleted topics.
//!
//! ```text
//!   a backup lacks the topic ── delay ──▶ manifests, then objects ── pause ──▶ nothing came late: the catalog forgets it
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use busbar_machine::catalog::Command;
use busbar_proto::TopicId;
use tokio::sync::watch;

use super::{RemoteError, jobs::Retries, maintenance::longest_wait};
use crate::{
    cluster::LocalNode,
    env::{BucketError, bucket::LIST_NAMES_MAX},
    remote::{BackupName, Dir, OBJECTS},
};

/// `stored` is the catalog's last backup.
pub(super) async fn purge(node: &Arc<LocalNode>, mut stored: watch::Receiver<Option<BackupName>>) {
    let (remote, longest) = (&node.config.remote, longest_wait(node));
    let delay = remote.delete_delay_ms.duration().min(longest);
    let pause = delay.max(2 * remote.request_timeout_ms.duration()).min(longest);
    let mut retries = Retries::of("deleting a deleted topic in the bucket".to_owned());
    // When each topic is looked at next, and whether it has been emptied before.
    let mut due = BTreeMap::<TopicId, (Instant, bool)>::new();
    loop {
        let (backed_up, now) = (stored.borrow_and_update().map_or(0, |name| name.catalog_version), node.clock.now());
        due = node.catalog.read(|catalog| {
            let topics = catalog.deleted_topics().iter().filter(|(_, version)| *version <= backed_up);
            topics.map(|(id, _)| (id, due.get(&id).copied().unwrap_or((now + delay, false)))).collect()
        });
        for (id, (at, was_emptied)) in due.iter_mut().filter(|(_, (at, _))| *at <= now) {
            let (wait, is_emptied) = match step(node, *id, *was_emptied).await {
                Ok(()) => (pause, true),
                Err(error) => (retries.failed(&error).min(pause), false),
            };
            if is_emptied {
                retries.succeeded();
            }
            (*at, *was_emptied) = (node.clock.now() + wait, is_emptied);
        }
        match due.values().map(|(at, _)| at.saturating_duration_since(node.clock.now())).min() {
            Some(wait) => drop(tokio::time::timeout(wait, stored.changed()).await),
            None => drop(stored.changed().await),
        }
    }
}

async fn step(node: &LocalNode, id: TopicId, was_emptied: bool) -> Result<(), RemoteError> {
    let dir = node.remote_dir().topic(id);
    // Manifests go first, so that none is left without its objects.
    if delete_if(&dir, |name| name.split('/').nth(1) != Some(OBJECTS)).await? {
        delete_if(&dir, |_| true).await?;
    } else if was_emptied {
        node.catalog.submit(Command::ForgetTopic(id)).await.map(drop)?;
    }
    Ok(())
}

/// Returns whether the directory had any object.
async fn delete_if(dir: &Dir, is_due: fn(&str) -> bool) -> Result<bool, BucketError> {
    let (mut after, mut had_any) = (None, false);
    loop {
        let mut names = dir.list_after(after).await?;
        (after, had_any) =
            (names.last().cloned().filter(|_| names.len() == LIST_NAMES_MAX), had_any || !names.is_empty());
        names.retain(|name| is_due(name));
        dir.delete(&names).await?;
        if after.is_none() {
            return Ok(had_any);
        }
    }
}
