//! Uploads again the records that the bucket has lost and the leader still has, and reports the other lost records.
//!
//! One lost part of the manifest's tree is repaired at a time. The new objects are first staged, in a list that readers
//! ignore, and then take the part's place. So the manifest's ends never go back, and new records are uploaded
//! meanwhile.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use busbar_machine::remote::{Extent, ObjectId, Part};
use busbar_proto::Offset;

use super::{RemoteError, base::if_intact, report, writer::Writer};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{
        PartitionSet,
        remote::{RemoteJob, UploadSource, lost_records},
    },
    remote::{self, Loss, MANIFESTS, Roots, Tree, ranges_text},
};

/// Records losses, and reports those that are new.
pub(super) fn add_losses(node: &LocalNode, set: &PartitionSet, mut found: Vec<Loss>) {
    let known: Vec<_> = set.remote().status.lock().losses.iter().map(|loss| loss.part.place).collect();
    found.retain(|loss| !known.contains(&loss.part.place));
    let Some(first) = found.first() else { return };
    note_lost(node, &node.display_name(set.group_id()), found.len(), &first.error);
    set.remote().status.lock().losses.extend(found);
}

pub(super) fn known_losses(set: &PartitionSet) -> Vec<Loss> {
    set.remote().status.lock().losses.clone()
}

/// Records the damage that merges, erasure, retention and readers have met in `tree` as losses.
pub(super) async fn examine_suspects(node: &LocalNode, set: &PartitionSet, tree: &Tree) -> Result<(), BucketError> {
    let found = remote::examine_suspects(tree, &known_losses(set)).await?;
    add_losses(node, set, found);
    Ok(())
}

/// Reads a manifest past the caches. The outer error is an outage, and the inner one says how the manifest is lost.
pub(super) async fn read_manifest(set: &PartitionSet, id: ObjectId) -> Result<Result<Tree, BucketError>, BucketError> {
    match Tree::open(set.remote().dir(), MANIFESTS, id).await {
        Err(outage @ BucketError::Unavailable(_)) => Err(outage),
        read => Ok(read),
    }
}

/// Logs and counts a manifest that is missing or damaged, unless that one was the last to be reported.
pub(super) fn note_lost_manifest(node: &LocalNode, set: &PartitionSet, id: ObjectId, error: &BucketError) {
    let reported = set.remote().status.lock().last_lost_manifest.replace(id);
    if reported != Some(id) {
        note_lost(node, &node.display_name(set.group_id()), 1, error);
    }
}

/// Logs and counts objects that the bucket has lost.
pub(super) fn note_lost(node: &LocalNode, of: &str, objects: usize, first: &BucketError) {
    node.remote.lost_objects.fetch_add(objects as u64, Relaxed);
    tracing::error!(of, objects, %first, "the bucket has lost objects; what this node still has is uploaded again");
}

/// Shows the records that are lost for good as a failure, until they are back or deleted.
pub(super) fn show_lost_records(node: &LocalNode, set: &Arc<PartitionSet>) {
    let cause = set.remote().status.lock().losses.first().map(|loss| loss.error.clone());
    let ranges = if cause.is_some() { lost_records(set) } else { Vec::new() };
    let error = cause.filter(|_| !ranges.is_empty()).map(|cause| {
        BucketError::Missing(format!(
            "the bucket has lost the {}, which this node does not have: {cause}. Check that all nodes have the same \
             remote.url. Put the objects back, or delete these records from the topic",
            ranges_text(&ranges)
        ))
    });
    report(node, set, RemoteJob::Repair, error.as_ref().map(|error| error as _));
}

/// A lost part of which the leader has some records.
pub(super) fn next_repairable(set: &Arc<PartitionSet>) -> Option<Part> {
    let parts: Vec<Part> = set.remote().status.lock().losses.iter().map(|loss| loss.part.clone()).collect();
    let is_local = |it: &Extent| set.replica(it.partition).is_some_and(|replica| it.end > replica.remote_only().end);
    parts.into_iter().find(|part| part.extents.iter().any(is_local))
}

/// Uploads the next objects for a `lost` part, after the objects that earlier calls have staged. Returns whether the
/// repair is finished.
pub(super) async fn step(set: &Arc<PartitionSet>, writer: &mut Writer<'_>, lost: &Part) -> Result<bool, RemoteError> {
    // Since it was found, the part may have been repaired, or an index above it lost. The next sweep tells.
    let Some(part) = if_intact(writer.draft.tree().find_part(lost).await)?.flatten() else {
        finish(set, writer, lost, None);
        return Ok(true);
    };

    let mut sources = unstaged_records(set, &part, &writer.draft.tree().manifest().staged);
    let is_all_staged = writer.put_objects(&mut sources, Roots::Staged).await?;
    if !is_all_staged {
        return Ok(false);
    }

    let repaired = writer.draft.join_staged(part.rank).await?;
    // What only the bucket had stays in the manifest: its readers get an error, and the object may come back.
    let still_lost = unrepaired(&part, repaired.as_ref()).filter(|rest| writer.draft.tree().manifest().needs(rest));

    let replacement: Vec<Part> = still_lost.iter().chain(&repaired).cloned().collect();
    writer.draft.replace(&part, &replacement).await?;
    finish(set, writer, lost, still_lost);
    Ok(true)
}

/// For each partition, the records of the `lost` part that the local log has, and that are not `staged` yet.
fn unstaged_records(set: &Arc<PartitionSet>, lost: &Part, staged: &[Part]) -> Vec<UploadSource> {
    let mut sources = Vec::new();
    for replica in set.replicas() {
        let Some(extent) = lost.extent(replica.partition()) else { continue };
        let staged_end = staged.iter().map(|root| root.end_of(extent.partition)).max().unwrap_or_default();
        let local_start = replica.remote_only().end;
        let start = extent.start.max(local_start).max(staged_end);
        sources.push(UploadSource::new(replica, start..extent.end));
    }
    sources
}

/// The `lost` part, cut off in each partition where the `repaired` records begin. `None` if nothing is left.
fn unrepaired(lost: &Part, repaired: Option<&Part>) -> Option<Part> {
    let no_cut = Offset::new(u64::MAX);
    lost.clone().clipped(|partition| {
        let repaired_extent = repaired.and_then(|repaired| repaired.extent(partition));
        repaired_extent.map_or(no_cut, |extent| extent.start)
    })
}

/// Ends a repair. The known loss shrinks to the unrepaired `rest`, or is forgotten if there is none.
fn finish(set: &PartitionSet, writer: &mut Writer<'_>, lost: &Part, rest: Option<Part>) {
    writer.draft.manifest_mut().staged.clear();
    let mut status = set.remote().status.lock();
    let Some(at) = status.losses.iter().position(|loss| loss.part.place == lost.place) else { return };
    match rest {
        Some(rest) => status.losses[at].part = rest,
        None => drop(status.losses.remove(at)),
    }
}

/// If a lost manifest is back in the bucket, replaces its placeholder in the draft with the manifest's records.
pub(super) async fn take_back_manifest(set: &PartitionSet, writer: &mut Writer<'_>) -> Result<(), BucketError> {
    let Some(placeholder) = writer.draft.tree().manifest().placeholder().cloned() else { return Ok(()) };
    let opened = Tree::open(set.remote().dir(), MANIFESTS, placeholder.place.object).await;
    let Some(tree) = if_intact(opened)? else { return Ok(()) };

    let found = tree.manifest();
    let roots: Vec<_> =
        found.roots.iter().filter_map(|root| root.clone().clipped(|it| placeholder.end_of(it))).collect();
    let manifest = writer.draft.manifest_mut();
    manifest.roots.splice(..1, roots);
    manifest.sources.clone_from(&found.sources);
    set.remote().status.lock().losses.retain(|loss| loss.part.place != placeholder.place);
    Ok(())
}
