//! Restores one Raft group of a topic from a source's manifest. A [`Pin`] names the manifest that the restore has
//! chosen. The source is only read.
//!
//! A topic with remote storage downloads nothing: its logs begin at the manifest's ends, and its own first manifest
//! lists the source's objects, which the uploader copies later. For other topics, and for compacted topics, the records
//! are downloaded and appended to the log.

use std::sync::Arc;

use busbar_machine::{catalog::Pin, remote::Source};

use super::{RemoteError, committed_id, writer::Writer};
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::{
        PartitionSet, Replica,
        remote::{import, skip_to},
        sequencer,
    },
    remote::{ErasureRules, Loss, Tree, find_losses, without_deleted},
};

/// How far an import downloads ahead.
const PREFETCH_BYTES: u64 = 16 << 20;

fn downloads(set: &PartitionSet) -> bool {
    !set.config().moves_records_to_bucket()
}

/// Whether [`restore_set`] has nothing left to do for the manifest of `pin`.
pub(super) fn is_restored(set: &PartitionSet, pin: &Pin) -> bool {
    let mut bounds = set.bounds().into_iter().zip(pin.offsets());
    bounds.all(|((_, start, end), wanted)| start >= wanted.start && end >= wanted.end)
        && (downloads(set) || committed_id(set).is_some())
}

/// Brings `set` to the state of `source`. Call this only on the leader, while the topic is being restored. A call
/// continues any earlier call with the same manifest, and changes nothing once a call has succeeded. Cancel safe.
pub(super) async fn restore_set(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    source: &Tree,
    pin: &Pin,
) -> Result<(), RemoteError> {
    set.require_leading()?;
    let downloads = downloads(set);
    let gaps = if downloads { accepted_losses(source, pin).await? } else { Vec::new() };

    let mut starts = Vec::new();
    for replica in set.replicas() {
        let offsets = source.manifest().offsets_of(replica.partition());
        if downloads {
            download(node, &replica, source, &gaps).await?;
        }
        // Records keep the source's offsets. `skip_to` raises the high watermark with placeholders for the offsets that
        // were not downloaded, and the trim below raises the log start to the source's.
        skip_to(&replica, offsets.end).await?;
        let (log_start, _) = replica.bounds();
        if offsets.start > log_start {
            starts.push((replica.partition(), offsets.start));
        }
    }
    set.trim(&starts).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;

    if downloads || committed_id(set).is_some() {
        return Ok(());
    }
    adopt_manifest(node, set, source, pin).await
}

/// Commits the set's first manifest, which refers to the objects of `source`. Accepted losses become gaps.
async fn adopt_manifest(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    source: &Tree,
    pin: &Pin,
) -> Result<(), RemoteError> {
    let mut writer = Writer::claim(node, set).await?;
    // An earlier writer may have committed just before it was fenced.
    if committed_id(set).is_some() {
        return Ok(());
    }

    // The source's directory becomes source 1 of the new manifest, and the source's own sources follow.
    let theirs = source.manifest();
    let manifest = writer.draft.manifest_mut();
    manifest.offsets = set.partitions().iter().map(|&partition| (partition, theirs.offsets_of(partition))).collect();
    manifest.sources = [Source::clone(source.dir().source())].into_iter().chain(theirs.sources.clone()).collect();
    manifest.roots = theirs.roots.iter().map(|root| root.clone().seen_from(1)).collect();

    for Loss { part, .. } in accepted_losses(writer.draft.tree(), pin).await? {
        let gap = writer.draft.put_gap(&part).await?;
        writer.draft.replace(&part, gap.as_slice()).await?;
    }
    writer.commit_adopted().await
}

/// The parts that become gaps. Without the operator's consent there are none, and a loss is an error.
async fn accepted_losses(tree: &Tree, pin: &Pin) -> Result<Vec<Loss>, BucketError> {
    match pin.gaps {
        Some(check) => find_losses(tree, check).await,
        None => Ok(Vec::new()),
    }
}

async fn download(node: &LocalNode, replica: &Replica, source: &Tree, gaps: &[Loss]) -> Result<(), RemoteError> {
    let partition = replica.partition();
    let offsets = source.manifest().offsets_of(partition);
    // The restore has copied the source's erasures before its pins. One may have closed since, with an empty log here.
    let rules = node.catalog.read(|all| ErasureRules::of(all.erasures().iter(), replica.topic(), &[partition]));
    let unwanted = rules.unwanted(partition);
    let mut from = offsets.start.max(replica.bounds().1);
    while from < offsets.end {
        let mut lost = gaps.iter().filter_map(|loss| loss.part.extent(partition));
        if let Some(gap) = lost.find(|extent| (extent.start..extent.end).contains(&from)) {
            from = gap.end;
            continue;
        }

        let block = source.block_at(partition, from).await?;
        source.prefetch(partition, from..offsets.end, PREFETCH_BYTES);
        let mut batches = Vec::new();
        for batch in source.batches(&block, from).await? {
            batches.extend(without_deleted(&node.remote, &node.admission.unpacker, batch, &unwanted).await);
        }
        import(replica, batches, node.clock.unix_ms()).await?;
        from = block.extent.end;
    }
    Ok(())
}
