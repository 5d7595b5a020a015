//! Lists a Raft group's directory, to find what the bucket has lost and to delete what nobody needs.
//!
//! To sweep *around* a committed manifest is to delete all that is older and that the manifest does not need. Another
//! history in the same directory may need such objects.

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
    erasure::Progress,
    history::{self, History, Owner},
    longest_wait, repair, report_result, shared_bucket, spare,
};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, remote::RemoteJob},
    remote::{self, DIVERGED, Inventory, Loss, MANIFESTS, SPARES, Tree},
};

/// A sweep lists all objects, so the next one waits this long for each thousand.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(100);

/// What a sweep does with the objects that no manifest needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Garbage {
    Delete,
    Keep,
}

/// A sweep that has listed the directory.
struct Swept {
    objects: usize,
    /// How the deletion of the garbage went: the manifests that were set aside, whose objects stay. `None` if the sweep
    /// has not tried.
    deletion: Result<Option<Vec<ObjectId>>, RemoteError>,
}

/// Sweeps around the manifest that was current a delay ago, which gives readers of older manifests time to finish.
/// Without new manifests, sweeps are rare, and only find late uploads and lost objects.
pub(super) async fn run(node: &LocalNode, set: &Arc<PartitionSet>, progress: &Progress) {
    let mut pause = delete_delay(node);
    let mut last: Option<(ObjectId, Instant)> = None;
    loop {
        let id = committed_id(set);
        check_doubts_for(node, set, pause).await;
        let Some(id) = id else { continue };

        let now = node.clock.now();
        let is_recent = last.is_some_and(|(swept, at)| swept == id && now < at + 4 * longest_wait(node));
        // An operator may be putting lost objects back.
        let has_losses = !set.remote().status.lock().losses.is_empty();
        let is_unshared = set.remote().status.lock().failures.contains_key(&RemoteJob::SharedBucket);
        // An erasure waits for a sweep, also after an operator has deleted a manifest that was set aside.
        if is_recent && !has_losses && !is_unshared && !set.has_erasures() {
            continue;
        }

        let swept = sweep(node, set, id, Garbage::Delete).await;
        // The pause grows even if the deletion has failed, because the listings of a locked bucket grow without end.
        if let Ok(Swept { objects, .. }) = &swept {
            let pages = u32::try_from(objects / 1000).unwrap_or(u32::MAX);
            pause = PAUSE_PER_PAGE.saturating_mul(pages).clamp(delete_delay(node), longest_wait(node));
        }

        let result = swept.and_then(|swept| swept.deletion);
        report_result(node, set, RemoteJob::Sweep, &result);
        if result.is_ok() {
            last = Some((id, now));
        }
        if let Ok(Some(diverged)) = result {
            progress.note_sweep(id, diverged);
        }
    }
}

/// Waits for at least `pause`, and meanwhile looks for losses whenever a flush or a read doubts the manifest.
async fn check_doubts_for(node: &LocalNode, set: &Arc<PartitionSet>, pause: Duration) {
    let mut pause_ends = std::pin::pin!(tokio::time::sleep(pause));
    loop {
        tokio::select! {
            biased;
            () = &mut pause_ends => return,
            () = set.remote().doubted.notified() => {}
        }

        // The delete delay has not passed, so readers and restores may still use older manifests.
        let Some(id) = committed_id(set) else { continue };
        let result = sweep(node, set, id, Garbage::Keep).await;
        report_result(node, set, RemoteJob::Sweep, &result);
    }
}

/// Tells the uploader what the bucket has lost of the current manifest, and then deletes the garbage `around` the given
/// manifest if `garbage` says so.
async fn sweep(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    around: ObjectId,
    garbage: Garbage,
) -> Result<Swept, RemoteError> {
    history::require_not_stopped(node)?;
    let dir = set.remote().dir();
    let needs_spare = spare::is_needed(set);

    // Find the lost objects. The manifest is read before the listing, so an object of the manifest that the listing
    // lacks is lost, and not just new.
    let current_id = committed_id(set).unwrap_or(around);
    let cached_current = if_intact(set.remote().tree(current_id).await)?;
    let mut known_losses = repair::known_losses(set);
    known_losses.retain(|loss| loss.part.place.object < current_id);
    let objects = Inventory::of(dir).await?;
    let losses = match &cached_current {
        // `OverlookLostObjects` is a deliberate bug for the simulator's self-test.
        Some(tree) if !planted(Bug::OverlookLostObjects) => objects.losses(tree, &known_losses).await?,
        _ => Vec::new(),
    };

    // Read both manifests from the bucket: a cached copy says nothing about what a restart or a restore would read.
    // `?` returns an outage, and the remaining error means that the manifest is lost.
    let stored_current = repair::read_manifest(set, current_id).await?;
    if stored_current.is_ok() {
        // This reports a failure if other nodes can't read the manifest.
        shared_bucket::confirm(node, set, current_id).await;
    }
    let stored_around =
        if around == current_id { stored_current.clone() } else { repair::read_manifest(set, around).await? };

    let is_manifest_back = is_lost_manifest_back(set, cached_current.as_ref()).await?;
    let lacks_spare = needs_spare && !spare::is_intact(node, set, current_id).await?;
    let spares = dir.join(SPARES).names::<ObjectId>().await?;
    // The look for another history comes after the long listing, just before the deletions.
    let manifests = list_own_manifests(node, set).await?;

    // Report the findings, so that the uploader repairs the objects and stores a new manifest.
    for (id, read) in [(around, &stored_around), (current_id, &stored_current)] {
        if let Err(error) = read {
            repair::note_lost_manifest(node, set, id, error);
        }
    }
    keep_earlier_copies(node, set, &losses, &manifests).await?;
    // `OverlookLostManifest` is a deliberate bug for the simulator's self-test.
    let is_manifest_lost = stored_current.is_err() && !planted(Bug::OverlookLostManifest);
    set.remote().status.lock().needs_manifest |= is_manifest_lost || is_manifest_back || lacks_spare;
    record(node, set, &known_losses, losses);

    // Without the current manifest, nothing is known to be garbage. The uploader writes a new one.
    let deletion = if garbage == Garbage::Delete
        && !is_manifest_lost
        && let Ok(tree) = stored_around
    {
        remote::sweep(&tree, &manifests, &spares, &objects).await.map(Some).map_err(RemoteError::from)
    } else {
        Ok(None)
    };
    Ok(Swept { objects: objects.ids().len(), deletion })
}

/// Whether `current` has a placeholder for the records of a lost manifest, and that manifest is readable again.
async fn is_lost_manifest_back(set: &PartitionSet, current: Option<&Tree>) -> Result<bool, BucketError> {
    let Some(placeholder) = current.and_then(|tree| tree.manifest().placeholder()) else { return Ok(false) };
    Ok(repair::read_manifest(set, placeholder.place.object).await?.is_ok())
}

/// Lists the group's manifests. Fails if another history has written one of them, or uses the bucket.
async fn list_own_manifests(node: &LocalNode, set: &PartitionSet) -> Result<Vec<ObjectId>, RemoteError> {
    let history = History::new(node, Owner::Set(set));
    let manifests = history.dir.names::<ObjectId>().await?;
    history::require_own_bucket(node).await?;
    history.require_own(&manifests, &|id| id.epoch > claimed_epoch(set)).await?;
    Ok(manifests)
}

/// Tells the uploader of `losses`, and forgets the `checked` ones that are over. A loss that another job has found during
/// the sweep stays.
fn record(node: &LocalNode, set: &PartitionSet, checked: &[Loss], losses: Vec<Loss>) {
    let is_among = |list: &[Loss], wanted: &Loss| list.iter().any(|loss| loss.part.place == wanted.part.place);
    set.remote().status.lock().losses.retain(|known| is_among(&losses, known) || !is_among(checked, known));
    repair::add_losses(node, set, losses);
    set.remote().changed.notify_one();
}

/// A lost object may be a merge or a rewrite of older objects, which then are the last copy of its records. Copies the
/// last manifest before the lost object to [`DIVERGED`], because sweeps keep the objects of the manifests there.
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
