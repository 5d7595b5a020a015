//! Lists a Raft group's directory, to find what the bucket has lost and to delete what nobody needs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::remote::{Extent, ObjectId};
use busbar_planted::{Bug, planted};

use super::{
    RemoteError,
    base::if_intact,
    claimed_epoch, committed_id, delete_delay,
    history::{self, History, Owner},
    longest_wait, repair, report_result,
};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::RemoteJob},
    remote::{self, DIVERGED, Inventory, Loss, MANIFESTS, Tree},
};

/// A sweep lists all objects, so the next one waits this long for each thousand.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(100);

/// Sweeps around the manifest that was the committed one a delay ago. Without new manifests it sweeps seldom, for
/// uploads that have arrived late and for objects that are lost.
pub(super) async fn run(node: &LocalNode, set: &Arc<PartitionSet>) {
    let mut pause = delete_delay(node);
    let mut last: Option<(ObjectId, Instant)> = None;
    loop {
        let id = committed_id(set);
        tokio::time::sleep(pause).await;
        let Some(id) = id else { continue };
        let now = node.clock.now();
        let is_recent = last.is_some_and(|(swept, at)| swept == id && now < at + 4 * longest_wait(node));
        // An operator may be putting lost objects back.
        let has_losses = !set.remote().status.lock().losses.is_empty();
        if is_recent && !has_losses {
            continue;
        }
        let result = sweep(node, set, id).await;
        report_result(node, set, RemoteJob::Sweep, &result);
        if let Ok(objects) = result {
            let pages = u32::try_from(objects / 1000).unwrap_or(u32::MAX);
            pause = PAUSE_PER_PAGE.saturating_mul(pages).clamp(delete_delay(node), longest_wait(node));
            last = Some((id, now));
        }
    }
}

/// Returns the number of objects that it has listed.
async fn sweep(node: &LocalNode, set: &Arc<PartitionSet>, around: ObjectId) -> Result<usize, RemoteError> {
    history::require_not_stopped(node)?;
    let dir = set.remote().dir();
    // It is read before the listing, which therefore has all of its objects that are not lost.
    let current_id = committed_id(set).unwrap_or(around);
    let current = if_intact(set.remote().tree(current_id).await)?;
    let objects = Inventory::of(dir).await?;
    let losses = match current.as_ref().filter(|_| !planted(Bug::OverlookLostObjects)) {
        Some(tree) => objects.losses(tree).await?,
        None => Vec::new(),
    };
    // The look for another history comes after the long listing, just before the deletions.
    let history = History::new(node, Owner::Set(set));
    let manifests = history.dir.names::<ObjectId>().await?;
    history::require_own_bucket(node).await?;
    if history.announces() {
        history.require_own(&manifests, &|id| id.epoch > claimed_epoch(set)).await?;
    }
    let is_manifest_lost = !manifests.contains(&current_id);
    if is_manifest_lost {
        let error = BucketError::Missing(format!("{} is missing", history.dir.join(current_id)));
        repair::note_lost(node, &node.display_name(set.group_id()), 1, &error);
    }
    let placeholder = current.as_ref().and_then(|tree| tree.manifest().placeholder());
    let is_manifest_back = placeholder.is_some_and(|part| manifests.contains(&part.place.object));
    keep_earlier_copies(node, set, &losses, &manifests).await?;
    record(node, set, losses, is_manifest_lost || is_manifest_back);
    // Without its manifest, nothing is known to be garbage. The uploader writes a new one.
    if !is_manifest_lost && let Some(tree) = if_intact(Tree::open(dir, MANIFESTS, around).await)? {
        remote::sweep(&tree, &manifests, &objects).await?;
    }
    Ok(objects.ids().len())
}

/// Tells the uploader. `losses` are all that there are.
fn record(node: &LocalNode, set: &PartitionSet, losses: Vec<Loss>, needs_manifest: bool) {
    {
        let mut status = set.remote().status.lock();
        status.losses.retain(|known| losses.iter().any(|loss| loss.part.place == known.part.place));
        status.needs_manifest |= needs_manifest;
    }
    repair::add_losses(node, set, losses);
    set.remote().changed.notify_one();
}

/// A lost object may be a merge or a rewrite of others, which then are the last copy of its records. The manifest before
/// it is set aside, which keeps them.
async fn keep_earlier_copies(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    losses: &[Loss],
    manifests: &[ObjectId],
) -> Result<(), BucketError> {
    let dir = set.remote().dir();
    let diverged = dir.join(DIVERGED);
    let is_only_copy = |it: &&Extent| set.replica(it.partition).is_some_and(|own| it.start < own.remote_only().end);
    for loss in losses.iter().filter(|loss| loss.part.place.lost_manifest().is_none()) {
        let Some(&id) = manifests.iter().rfind(|id| **id < loss.part.place.object) else { continue };
        let Some(earlier) = if_intact(Tree::open(dir, MANIFESTS, id).await)? else { continue };
        let had = |extent: &Extent| earlier.manifest().offsets_of(extent.partition).end > extent.start;
        if loss.part.extents.iter().filter(is_only_copy).any(had) && !diverged.names::<ObjectId>().await?.contains(&id)
        {
            dir.join(MANIFESTS).copy_to(&id.to_string(), &diverged).await?;
            tracing::error!(
                partition = node.display_name(set.group_id()),
                manifest = %diverged.join(id),
                "an earlier manifest has records of a lost object; they stay in the bucket until it is deleted"
            );
        }
    }
    Ok(())
}
