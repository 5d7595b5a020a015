//! Deletes the backups that no restore would use.
//!
//! A restore uses a shard's backup only if the bucket also has the records that the offsets depend on.

use std::collections::BTreeSet;

use busbar_machine::{catalog::Catalog, remote::Backup};
use busbar_proto::TopicId;

use super::{RemoteError, backup::Keeper, base::if_intact, delete_delay, history, jobs::Retries, longest_wait, repair};
use crate::{
    cluster::uploads,
    env::BucketError,
    remote::{BackupName, Duty},
};

/// How many of the newest backups are kept soon after a backup, and when no further backup follows.
const KEPT_AT_FIRST: usize = 2;
const KEPT_FINALLY: usize = 1;

/// A copy is deleted a delay after a newer one was stored. The last but one stays longer, in case the last is damaged,
/// but not so long that a deleted user or group outlives `retention.erase_within_ms`.
pub(super) async fn sweep(keeper: &Keeper<'_>) {
    let mut newest = keeper.newest.subscribe();
    loop {
        let stored = *newest.borrow_and_update();
        let Some(name) = stored else {
            let _ = newest.changed().await;
            continue;
        };

        tokio::time::sleep(delete_delay(keeper.node)).await;
        let mut backup_count = delete_with_retries(keeper, name, KEPT_AT_FIRST).await;

        // Wait for the next backup. Each time that none has come for long, try to delete the last but one too.
        while tokio::time::timeout(2 * longest_wait(keeper.node), newest.changed()).await.is_err() {
            if backup_count > KEPT_FINALLY {
                backup_count = delete_with_retries(keeper, name, KEPT_FINALLY).await;
            }
        }
    }
}

async fn delete_with_retries(keeper: &Keeper<'_>, before: BackupName, kept: usize) -> usize {
    let mut retries =
        Retries::shown(keeper.node, Duty::Deletion, format!("deleting the old backups of {}", keeper.what));
    loop {
        match delete(keeper, before, kept).await {
            Ok(left) => {
                retries.succeeded();
                return left;
            }
            Err(error) => tokio::time::sleep(retries.failed(&error)).await,
        }
    }
}

/// Deletes the backups `before` a name, except the `kept` newest and any that a restore may need. Returns how many
/// backups are left.
async fn delete(keeper: &Keeper<'_>, before: BackupName, kept: usize) -> Result<usize, RemoteError> {
    let history = &keeper.history;
    let names = history.dir.names::<BackupName>().await?;
    let mut old: Vec<_> = names[..names.len().saturating_sub(kept)].iter().copied().filter(|it| *it < before).collect();
    // While their successor can't be read, the old backups may be all that a restore has.
    if old.is_empty() || read(keeper, before).await?.is_none() {
        return Ok(names.len());
    }

    if keeper.shard.is_some() {
        let mut needed = keeper.node.catalog.read(|catalog| of_deleted_topics(catalog, &names));
        needed.extend(fallbacks(keeper, &names).await?);
        old.retain(|name| !needed.contains(name));
    }

    // Delete nothing if a copy of this cluster writes here. Such a copy shows by names that were not announced through
    // Raft. `|_| false` takes no name from before the first announcement as foreign.
    history::require_own_bucket(keeper.node).await?;
    history.require_own(&names, &|_| false).await?;
    history.dir.delete(&old).await?;
    Ok(names.len() - old.len())
}

/// Reads a backup; `None` if it is missing or damaged. Damage is reported, and the keeper replaces its current backup.
async fn read(keeper: &Keeper<'_>, name: BackupName) -> Result<Option<Backup>, BucketError> {
    let read = keeper.history.dir.backup(name, |_| Ok(())).await;
    if let Err(error @ BucketError::Damaged(_)) = &read {
        let mut newest_damaged = keeper.damaged.lock();
        if *newest_damaged != Some(name) {
            repair::note_lost(keeper.node, &keeper.what, 1, error);
        }
        *newest_damaged = Some(name).max(*newest_damaged);
    }
    if_intact(read.map(|((), backup)| backup))
}

/// The last backup with the offsets of each deleted topic that can be restored.
fn of_deleted_topics(catalog: &Catalog, names: &[BackupName]) -> BTreeSet<BackupName> {
    let deleted = catalog.deleted_topics();
    let versions = deleted.restorable().keys().filter_map(|id| deleted.version_of(*id));
    versions.filter_map(|version| names.iter().rfind(|name| name.catalog_version < version).copied()).collect()
}

/// The newest backup whose records are all in the bucket, and the oldest later backup with known ends.
///
/// While uploads lag by more than the delete delay, each new backup would be deleted before its records arrive. Keeping
/// the later backup lets it become usable, and replace the first.
async fn fallbacks(keeper: &Keeper<'_>, names: &[BackupName]) -> Result<Vec<BackupName>, RemoteError> {
    let uploaded = uploads::gather(keeper.node).await?.uploaded;
    let exists = |id: TopicId| keeper.node.catalog.read(|catalog| catalog.topics().by_id(id).is_some());

    let mut next_usable = None;
    let mut usable = None;
    for &name in names.iter().rev() {
        let Some(backup) = read(keeper, name).await? else { continue };
        let has_all_records = backup.needs.first_beyond(&uploaded, exists).is_none();
        if has_all_records {
            usable = Some(name);
            break;
        }
        if backup.needs.are_known() {
            next_usable = Some(name);
        }
    }
    Ok([next_usable, usable].into_iter().flatten().collect())
}
