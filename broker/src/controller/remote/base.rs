//! Chooses the manifest that a new writer continues from.
//!
//! That is the committed one or its spare, unless the bucket has lost both or another history has swept them. Any other
//! must be known to have this history's records: serving those of another at the same offsets would be worse than
//! losing them.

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

/// The first draft of a writer. It has no record that the group has not committed as uploaded.
pub(super) async fn choose(node: &LocalNode, set: &Arc<PartitionSet>) -> Result<Manifest, RemoteError> {
    let now_ms = node.clock.unix_ms();
    let Some(id) = committed_id(set) else { return Ok(empty(set, now_ms)) };
    let stored = repair::read_manifest(set, id).await?;
    // After a take-over, the operator knows that the other history may have swept the manifest.
    if let Err(error) = &stored
        && (matches!(error, BucketError::Damaged(_)) || !has_diverged(set).await?)
    {
        repair::note_lost_manifest(node, set, id, error);
    }

    let mut found = stored.ok();
    if found.is_none() {
        found = if_intact(Tree::open(set.remote().dir(), SPARES, id).await)?;
    }
    // The bucket's copy of a compacted log is right only together with the log's tombstone horizon.
    if !set.config().cleanup.compacts() && (found.is_none() || has_diverged(set).await?) {
        found = substitute(set, found).await?;
    }
    if found.is_none() {
        // This node may still have it in memory.
        found = if_intact(set.remote().tree(id).await)?;
    }
    let Some(tree) = found else { return Ok(without(set, id, now_ms)) };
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

async fn has_diverged(set: &PartitionSet) -> Result<bool, BucketError> {
    let was_taken_over = first_state(set, |state| state.lineage().take_overs() > 0);
    Ok(was_taken_over && !set.remote().dir().join(DIVERGED).names::<ObjectId>().await?.is_empty())
}

/// The first manifest that has all records which are only in the bucket, and all its objects; failing that, the first
/// with the records. A manifest whose PUT arrived late outlives the objects that another history has swept.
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
            if !(has_remote_only(set, tree.manifest()) && (is_own || shares_history(set, &tree).await?)) {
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

fn has_remote_only(set: &Arc<PartitionSet>, manifest: &Manifest) -> bool {
    set.replicas().iter().all(|replica| {
        let remote_only = replica.remote_only();
        remote_only.is_empty() || manifest.offsets_of(replica.partition()).end >= remote_only.end
    })
}

/// Whether another history has forked from this one only after the last batch that this one has uploaded.
async fn shares_history(set: &Arc<PartitionSet>, tree: &Tree) -> Result<bool, BucketError> {
    for replica in set.replicas() {
        let (end, wanted_ms) = replica.read_state(|state| (state.upload_start(), state.last_uploaded_ms()));
        // Below feature level 9 there is nothing to compare.
        let Some(wanted_ms) = wanted_ms else { continue };
        let found = if_intact(last_append_ms(tree, replica.partition(), end).await)?;
        if found.is_none_or(|found_ms| found_ms.is_some_and(|found_ms| found_ms != wanted_ms)) {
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
fn without(set: &Arc<PartitionSet>, lost: ObjectId, now_ms: i64) -> Manifest {
    let mut manifest = empty(set, now_ms);
    let mut extents = Vec::new();
    for replica in set.replicas() {
        let partition = replica.partition();
        let OffsetRange { start, end } = manifest.offsets_of(partition);
        let latest_time_ms = replica.read_state(|state| state.remote()).map_or(i64::MAX, |it| it.latest_time_ms);
        if start < end {
            // Their age is not known, and they must not expire before an operator could bring them back.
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

/// A manifest without the records that the group has not committed as uploaded. They are uploaded again, from the log.
fn committed_part(set: &Arc<PartitionSet>, found: &Manifest) -> Manifest {
    let mut manifest = Manifest { staged: Vec::new(), ..found.clone() };
    for replica in set.replicas() {
        let OffsetRange { start, end } = found.offsets_of(replica.partition());
        let (local_start, upload_start) = replica.read_state(|it| (it.local_start(), it.upload_start()));
        let offsets = if start <= local_start {
            OffsetRange { start, end: end.min(upload_start) }
        } else {
            // A history that was lost has deleted records which this one still has.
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

/// The newest manifest, if it shows that the group has lost entries. Ends, indexes and terms repeat after a restore, so
/// this misses some.
pub(super) async fn newest_if_lost(set: &PartitionSet) -> Result<Option<ObjectId>, RemoteError> {
    let dir = set.remote().dir();
    let newest = dir.join(MANIFESTS).names::<ObjectId>().await?.pop();
    let Some(id) = newest.filter(|id| Some(*id) > committed_id(set)) else { return Ok(None) };
    let Some(tree) = if_intact(Tree::open(dir, MANIFESTS, id).await)? else { return Ok(None) };
    Ok(is_lost(set, tree.manifest()).await?.then_some(id))
}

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
