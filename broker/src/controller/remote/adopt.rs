//! Brings one Raft group of a restored topic to the state of a manifest of another cluster. It only reads there.
//!
//! A topic with remote storage downloads nothing: its partitions begin at the manifest's ends, and its own first
//! manifest lists the source's objects, which the uploader then copies. Other topics, and compacted ones, are appended
//! to the log.

use std::sync::Arc;

use busbar_machine::{
    catalog::Pin,
    remote::{OffsetRange, Source},
};
use busbar_proto::Offset;

use super::{RemoteError, committed_id, writer::Writer};
use crate::{
    cluster::LocalNode,
    partition::{
        PartitionSet, Replica,
        remote::{import, skip_to},
        sequencer,
    },
    remote::Tree,
};

/// How far an import downloads ahead.
const PREFETCH_BYTES: u64 = 16 << 20;

fn downloads(set: &PartitionSet) -> bool {
    let config = set.config();
    config.cleanup.compacts() || !config.remote.is_enabled
}

/// Whether [`restore_set`] has nothing left to do for the manifest of `pin`.
pub(super) fn is_restored(set: &PartitionSet, pin: &Pin) -> bool {
    let mut bounds = set.bounds().into_iter().zip(pin.offsets());
    bounds.all(|((_, start, end), wanted)| start >= wanted.start && end >= wanted.end)
        && (downloads(set) || committed_id(set).is_some())
}

/// Only on the leader, while the topic is being restored. It continues what any earlier call with the same manifest has
/// done, and changes nothing once one has succeeded. Cancel safe.
pub(super) async fn restore_set(node: &LocalNode, set: &Arc<PartitionSet>, source: &Tree) -> Result<(), RemoteError> {
    set.require_leading()?;
    let downloads = downloads(set);
    let mut starts = Vec::new();
    for replica in set.replicas() {
        let offsets = source.manifest().offsets_of(replica.partition());
        if downloads {
            download(&replica, source, offsets).await?;
        }
        skip_to(&replica, offsets.end).await?;
        starts.extend((offsets.start > replica.bounds().0).then_some((replica.partition(), offsets.start)));
    }
    set.trim(&starts).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;
    if downloads || committed_id(set).is_some() {
        return Ok(());
    }
    let mut writer = Writer::claim(node, set).await?;
    if committed_id(set).is_some() {
        return Ok(());
    }
    let (theirs, manifest) = (source.manifest(), writer.draft.manifest_mut());
    manifest.offsets = set.partitions().iter().map(|&partition| (partition, theirs.offsets_of(partition))).collect();
    manifest.sources = [Source::clone(source.dir().source())].into_iter().chain(theirs.sources.clone()).collect();
    manifest.roots = theirs.roots.iter().map(|root| root.clone().seen_from(1)).collect();
    writer.commit(&vec![Offset::new(u64::MAX); set.partitions().len()]).await
}

async fn download(replica: &Replica, source: &Tree, offsets: OffsetRange) -> Result<(), RemoteError> {
    let (partition, mut from) = (replica.partition(), offsets.start.max(replica.bounds().1));
    while from < offsets.end {
        let block = source.block_at(partition, from).await?;
        source.prefetch(partition, from..offsets.end, PREFETCH_BYTES);
        import(replica, source.batches(&block, from).await?).await?;
        from = block.extent.end;
    }
    Ok(())
}
