//! Updates the stored locations after compaction has moved, shrunk or removed sections. Until then a reader takes such a
//! section from its whole entry, and a partition's size is too high. The index stays in use meanwhile.
//!
//! A *block* is a stored list of one partition's locations. Each location has the running total of its partition's
//! bytes.
//!
//! A refresh goes from the newest manifest to the oldest, and counts each partition's bytes backwards. So the tail
//! stays valid, and the counts still ascend if it stops half-way.
//!
//! Invariant: a location keeps its entry and its offsets, and so a block keeps its key.

use std::{collections::BTreeMap, ops::Range};

use busbar_machine::partition::{IndexEnd, Location, Manifest};
use busbar_proto::{LogIndex, Offset, PartitionId};
use busbar_storage::{ReadError, ReadMode};
use tokio::sync::oneshot;

use super::{
    SectionIndex,
    builder::{Failure, READ_BYTES, TAIL_LOCATIONS, locations_in},
    tail::Unstored,
};

/// A refresh in progress.
pub(super) struct Refresh {
    /// The blocks of the manifests below this entry have yet to be updated.
    end: LogIndex,
    /// Dropping this sender tells the caller that the refresh has ended.
    _done: oneshot::Sender<()>,
}

impl Refresh {
    pub(super) fn new(done: oneshot::Sender<()>) -> Self {
        Self { end: LogIndex::new(u64::MAX), _done: done }
    }

    /// Updates the blocks between two manifests in one write, which deletes the manifests between them.
    /// Returns `None` after the last.
    pub(super) async fn step(self, index: &SectionIndex) -> Result<Option<Self>, Failure> {
        let Some(newer) = index.rows.manifest_below(self.end).await? else { return Ok(None) };
        let end = newer.at.index;
        // Without an older manifest, the step reaches back to the start of the log.
        let mut older = step_start(index, &newer).await?;
        let first = older.as_ref().map_or(0, |older| older.at.index.next().get());
        let locations_in_log = read_locations(index, first..end.next().get()).await?;

        let mut changed = Vec::new();
        let mut is_recounted = false;
        for &(partition, newer_end) in &newer.ends {
            let older_end = older.as_mut().and_then(|older| end_in(older, partition));
            let first_offset = older_end.as_ref().map_or(Offset::ZERO, |end| end.next_offset);
            let stored_blocks = index.rows.blocks(partition, first_offset..newer_end.next_offset).await?;

            let mut total_bytes = newer_end.bytes;
            for stored in stored_blocks.into_iter().rev() {
                let mut block = stored.clone();
                total_bytes = update_block(&mut block, partition, &locations_in_log, total_bytes);
                if block != stored {
                    changed.push((partition, block));
                }
            }

            // The next step counts backwards from the older manifest's total.
            if let Some(older_end) = older_end {
                is_recounted |= older_end.bytes != total_bytes;
                older_end.bytes = total_bytes;
            }
        }

        if is_recounted || !changed.is_empty() {
            // Each write has a manifest. Without an older one, the newer one is stored again unchanged.
            let manifest: Manifest = older.unwrap_or(newer);
            index.rows.replace(Unstored { manifest, blocks: changed }, first..end.get()).await?;
            index.tail.write().note_recounted();
        }
        Ok(Some(Self { end, ..self }))
    }
}

/// Where a partition ends in `manifest`; `None` if it had no section by then.
fn end_in(manifest: &mut Manifest, partition: PartitionId) -> Option<&mut IndexEnd> {
    manifest.ends.iter_mut().find(|(id, _)| *id == partition).map(|(_, end)| end)
}

/// Replaces a block's locations with those that are now in the log, if they have the same offsets. Takes the
/// partition's running total of bytes after the block, and returns the total before it.
fn update_block(
    block: &mut [Location],
    partition: PartitionId,
    locations_in_log: &BTreeMap<(PartitionId, LogIndex), Location>,
    mut total_bytes: u64,
) -> u64 {
    for location in block.iter_mut().rev() {
        if let Some(in_log) = locations_in_log.get(&(partition, location.index))
            && in_log.base_offset == location.base_offset
            && in_log.record_count == location.record_count
        {
            *location = *in_log;
        }
        total_bytes = total_bytes.saturating_sub(location.bytes.into());
        location.bytes_before = total_bytes;
    }
    total_bytes
}

/// The oldest manifest within [`TAIL_LOCATIONS`] of `newer`, or else the one before it. A slow log has a manifest for
/// every few sections, and each step costs a sync.
async fn step_start(index: &SectionIndex, newer: &Manifest) -> Result<Option<Manifest>, Failure> {
    let Some(mut start) = index.rows.manifest_below(newer.at.index).await? else { return Ok(None) };
    while let Some(older) = index.rows.manifest_below(start.at.index).await? {
        if most_locations_between(&older, newer) > TAIL_LOCATIONS as u64 {
            break;
        }
        start = older;
    }
    Ok(Some(start))
}

/// A partition has at most one location for each entry, and for each record.
fn most_locations_between(older: &Manifest, newer: &Manifest) -> u64 {
    let entries = newer.at.index.get().saturating_sub(older.at.index.get());
    let locations = newer.ends.iter().map(|(partition, end)| {
        let first = older.ends.iter().find(|(it, _)| it == partition).map_or(0, |(_, it)| it.next_offset.get());
        entries.min(end.next_offset.get().saturating_sub(first))
    });
    locations.sum()
}

/// Where the sections of these entries are now. It leaves out purged and damaged entries.
async fn read_locations(
    index: &SectionIndex,
    mut entries: Range<u64>,
) -> Result<BTreeMap<(PartitionId, LogIndex), Location>, Failure> {
    let mut found = BTreeMap::new();
    while !entries.is_empty() {
        let next = match index.group.log().read(entries.start, entries.end, READ_BYTES, ReadMode::HeadOnly).await {
            Ok(read) => {
                found.extend(locations_in(&read)?.into_iter().map(|(partition, it)| ((partition, it.index), it)));
                entries.start + read.len() as u64
            }
            Err(ReadError::Purged { first }) => first,
            Err(ReadError::Corrupt { .. }) => entries.start,
            Err(error) => return Err(error.into()),
        };

        entries.start = next.max(entries.start + 1);
        tokio::task::coop::consume_budget().await;
    }
    Ok(found)
}
