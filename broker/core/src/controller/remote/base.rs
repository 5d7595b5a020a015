//! Chooses the manifest from which a new writer of a Raft group continues to upload.
//!
//! A group commits the id of its current manifest through Raft.
//!
//! Another history writes and sweeps in the same directory, and may have other records at the same offsets. In a
//! take-over, the other history's newest manifest moves to [`DIVERGED`].
//!
//! The writer normally continues from the committed manifest or its spare. If both are lost, or their objects were
//! swept, a substitute is needed. The substitute must hold this history's records, because serving other records at the
//! same offsets would be worse than losing them.

use std::sync::Arc;

use busbar_machine::{
    catalog::ObjectCheck,
    remote::{Extent, Manifest, ObjectId, OffsetRange, Part},
};
use busbar_proto::{Offset, PartitionId, Reason, Refusal};
use busbar_storage::{ReadError, ReadMode};

use super::{RemoteError, committed_id, first_state, repair};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{PartitionSet, Replica},
    remote::{DIVERGED, MANIFESTS, SPARES, Tree, find_losses},
};

/// How many of the newest manifests in a directory are tried.
const CANDIDATES_MAX: usize = 8;

/// The manifest with which a writer begins, cut to the records that the group has committed as uploaded.
///
/// Tries, in order: the committed manifest, its spare, a [`substitute`], and this node's cached copy. If all fail, the
/// result has a placeholder for the records that only the bucket had. After a take-over, even a readable manifest may
/// list swept objects, so [`substitute`] checks that manifest too.
pub(super) async fn choose(node: &LocalNode, set: &Arc<PartitionSet>) -> Result<Manifest, RemoteError> {
    let now_ms = node.clock.unix_ms();
    let Some(id) = committed_id(set) else { return Ok(empty(set, now_ms)) };
    let stored = repair::read_manifest(set, id).await?;
    // Report the loss, unless the manifest is merely missing after a take-over: the other history may have swept it.
    if let Err(error) = &stored
        && (matches!(error, BucketError::Damaged(_)) || !has_diverged(set).await?)
    {
        repair::note_lost_manifest(node, set, id, error);
    }

    let mut found = stored.ok();
    if found.is_none() {
        found = if_intact(Tree::open(set.remote().dir(), SPARES, id).await)?;
    }

    // A compacted topic gets no substitute. Another manifest may hold records whose tombstones the log has dropped, and
    // would bring deleted keys back.
    if !set.config().cleanup.compacts() && (found.is_none() || has_diverged(set).await?) {
        found = substitute(set, found).await?;
    }

    if found.is_none() {
        // This node may still have the committed manifest in memory.
        found = if_intact(set.remote().tree(id).await)?;
    }
    let Some(tree) = found else { return Ok(with_placeholder(set, id, now_ms)) };

    let manifest = committed_part(set, tree.manifest());
    for (partition, log_start, _) in set.bounds() {
        let start = manifest.offsets_of(partition).start;
        if start > log_start {
            let group = node.display_name(set.group_id());
            tracing::warn!(group, %partition, %log_start, %start, "another history has deleted the oldest records");
        }
    }
    Ok(manifest)
}

/// Whether a take-over has happened, and the group's directory has a manifest that was set aside.
async fn has_diverged(set: &PartitionSet) -> Result<bool, BucketError> {
    let was_taken_over = first_state(set, |state| state.lineage().take_overs() > 0);
    Ok(was_taken_over && !set.remote().dir().join(DIVERGED).names::<ObjectId>().await?.is_empty())
}

/// Returns `committed` if all its objects exist, and otherwise looks for a manifest to use instead.
///
/// A manifest can exist without its objects: the PUT of the manifest may have arrived after another history's sweep. So
/// each candidate's objects are checked. This history's manifests are tried first, newest first, and then the manifests
/// that were set aside. A candidate must have this history's records, up to where the local logs begin.
///
/// If no candidate has all its objects, returns `committed`, or else the first candidate, which saves some records.
async fn substitute(set: &Arc<PartitionSet>, committed: Option<Tree>) -> Result<Option<Tree>, BucketError> {
    if let Some(tree) = &committed
        && is_whole(tree).await?
    {
        return Ok(committed);
    }

    let dir = set.remote().dir();
    let mut damaged = committed;
    for subdir in [MANIFESTS, DIVERGED] {
        for id in dir.join(subdir).names::<ObjectId>().await?.into_iter().rev().take(CANDIDATES_MAX) {
            let Some(tree) = if_intact(Tree::open(dir, subdir, id).await)? else { continue };
            let is_own = subdir == MANIFESTS;
            let is_candidate = has_remote_only(set, tree.manifest()) && (is_own || shares_history(set, &tree).await?);
            if !is_candidate {
                continue;
            }

            if is_whole(&tree).await? {
                return Ok(Some(tree));
            }
            damaged.get_or_insert(tree);
        }
    }
    Ok(damaged)
}

async fn is_whole(tree: &Tree) -> Result<bool, BucketError> {
    Ok(find_losses(tree, ObjectCheck::Sizes).await?.is_empty())
}

/// Whether `manifest` reaches the end of the records that are only in the bucket, in every partition.
fn has_remote_only(set: &Arc<PartitionSet>, manifest: &Manifest) -> bool {
    set.replicas().iter().all(|replica| {
        let remote_only = replica.remote_only();
        remote_only.is_empty() || manifest.offsets_of(replica.partition()).end >= remote_only.end
    })
}

/// Whether the history that wrote `tree` has forked from this history only after this history's last upload. The test
/// is that each partition's last uploaded batch has the same append time in `tree`, unless `tree` has deleted it.
async fn shares_history(set: &Arc<PartitionSet>, tree: &Tree) -> Result<bool, BucketError> {
    for replica in set.replicas() {
        let (end, wanted_ms) = replica.read_state(|state| (state.upload_start(), state.last_uploaded_ms()));
        // An upload from below feature level 9 has left nothing to compare.
        let Some(wanted_ms) = wanted_ms else { continue };
        let Some(found_ms) = if_intact(last_append_ms(tree, replica.partition(), end).await)? else { return Ok(false) };
        if found_ms.is_some_and(|found_ms| found_ms != wanted_ms) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The append time of the last retained batch below `end`.
async fn last_append_ms(tree: &Tree, partition: PartitionId, mut end: Offset) -> Result<Option<i64>, BucketError> {
    let start = tree.manifest().offsets_of(partition).start;
    while start < end {
        let block = tree.block_at(partition, Offset::new(end.get() - 1)).await?;
        let batches = tree.batches(&block, start).await?;
        if let Some(last) = batches.iter().rfind(|batch| batch.summary.base_offset < end) {
            return Ok(Some(last.stamped_ms));
        }
        end = block.extent.start;
    }
    Ok(None)
}

/// The result, or `None` if an object is missing or damaged.
pub(super) fn if_intact<T>(result: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
    match result {
        Err(BucketError::Missing(_) | BucketError::Damaged(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// A manifest that ends where the replicas' records begin.
fn empty(set: &Arc<PartitionSet>, now_ms: i64) -> Manifest {
    let offsets = |replica: &Arc<Replica>| {
        let remote_only = replica.remote_only();
        (replica.partition(), OffsetRange { start: remote_only.start, end: remote_only.end })
    };
    Manifest { offsets: set.replicas().iter().map(offsets).collect(), erased_ms: now_ms, ..Manifest::default() }
}

/// A manifest in place of a `lost` one. What the replicas have is uploaded again, and a placeholder stands for the rest.
fn with_placeholder(set: &Arc<PartitionSet>, lost: ObjectId, now_ms: i64) -> Manifest {
    let mut manifest = empty(set, now_ms);
    let mut extents = Vec::new();
    for replica in set.replicas() {
        let partition = replica.partition();
        let OffsetRange { start, end } = manifest.offsets_of(partition);
        let latest_time_ms = replica.read_state(|state| state.remote()).map_or(i64::MAX, |it| it.latest_time_ms);
        if start < end {
            // The age of the lost records is unknown. They count as new, so that an operator has time to bring them
            // back.
            extents.push(Extent {
                partition,
                start,
                end,
                bytes: 0,
                first_append_ms: now_ms,
                last_append_ms: now_ms,
                latest_time_ms,
            });
        }
    }

    if !extents.is_empty() {
        manifest.roots.push(Part::placeholder(lost, extents));
    }
    manifest
}

/// `found` without the records that the group has not committed as uploaded. The writer uploads the rest from the log.
///
/// The local log has the records from `local_start` on, and `upload_start` is the first retained offset without a
/// committed upload. The manifest's `roots` list its objects, and `staged` lists those of an unfinished repair or
/// replacement, which the new writer does not continue.
fn committed_part(set: &Arc<PartitionSet>, found: &Manifest) -> Manifest {
    let mut manifest = Manifest { staged: Vec::new(), ..found.clone() };
    for replica in set.replicas() {
        let OffsetRange { start, end } = found.offsets_of(replica.partition());
        let (local_start, upload_start) = replica.read_state(|it| (it.local_start(), it.upload_start()));
        let offsets = if start <= local_start {
            OffsetRange { start, end: end.min(upload_start) }
        } else {
            // Another history has deleted records that the local log still has, so the whole log is uploaded again.
            OffsetRange { start: local_start, end: local_start }
        };
        manifest.offsets.insert(replica.partition(), offsets);
    }

    let roots = found
        .roots
        .iter()
        .filter_map(|root| root.clone().clipped(|partition| manifest.offsets_of(partition).end))
        .collect();
    Manifest { roots, ..manifest }
}

/// The id of the newest manifest, if that manifest was written from Raft entries that the group has lost. Offsets,
/// indexes and terms repeat after a restore of the disks, so this check misses some such manifests.
pub(super) async fn newest_if_lost(set: &PartitionSet) -> Result<Option<ObjectId>, RemoteError> {
    let dir = set.remote().dir();
    let newest = dir.join(MANIFESTS).names::<ObjectId>().await?.pop();
    let Some(id) = newest.filter(|id| Some(*id) > committed_id(set)) else { return Ok(None) };
    let Some(tree) = if_intact(Tree::open(dir, MANIFESTS, id).await)? else { return Ok(None) };
    Ok(is_lost(set, tree.manifest()).await?.then_some(id))
}

/// Whether `manifest` is ahead of the group's log, or names an entry that has another term in the log.
async fn is_lost(set: &PartitionSet, manifest: &Manifest) -> Result<bool, Refusal> {
    let (term, index) = manifest.applied;
    if manifest.roots.is_empty() || set.config().remote.is_restoring {
        return Ok(false);
    }

    let is_ahead = set.bounds().into_iter().any(|(partition, _, end)| manifest.offsets_of(partition).end > end);
    if is_ahead || index > set.group().machine().applied().at.index.get() {
        return Ok(true);
    }

    match set.group().log().read(index, index + 1, 0, ReadMode::HeadOnly).await {
        Ok(entries) => Ok(entries.first().is_none_or(|entry| entry.term != term)),
        Err(ReadError::Purged { .. }) => Ok(false),
        Err(error) => Err(Refusal::new(Reason::StorageCorrupt, format!("the log can't be read: {error}"))),
    }
}
