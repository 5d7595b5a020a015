//! What retention needs to know of a partition's records in the bucket. All searches are cancel safe.
//!
//! `Tree::find` offers extents to a closure in offset order, descends into those that the closure accepts, and returns
//! the first accepted block. The closures here accumulate their result from the extents that they pass over.

use std::ops::Range;

use busbar_machine::remote::Extent;
use busbar_proto::{Offset, PartitionId};

use crate::{env::BucketError, remote::Tree};

/// The log start that keeps at least `keep_bytes`. Whole blocks are deleted.
pub(crate) async fn start_by_size(tree: &Tree, partition: PartitionId, keep_bytes: u64) -> Result<Offset, BucketError> {
    let mut start = tree.manifest().offsets_of(partition).start;
    let roots = tree.manifest().roots.iter().filter_map(|root| root.extent(partition));
    let mut left_bytes: u64 = roots.map(|extent| extent.bytes).sum();
    let stays = |extent: &Extent| {
        let rest = left_bytes.saturating_sub(extent.bytes);
        let stays = extent.end > start && rest < keep_bytes;
        if !stays {
            left_bytes = rest;
            start = start.max(extent.end);
        }
        stays
    };

    tree.find(partition, stays).await?;
    Ok(start)
}

/// The log start that removes only records which were appended before `before_ms`. The result keeps the records of the
/// last `slack_ms` before that if this saves a download.
pub(crate) async fn start_by_age(
    tree: &Tree,
    partition: PartitionId,
    before_ms: i64,
    slack_ms: u64,
) -> Result<Offset, BucketError> {
    let mut start = tree.manifest().offsets_of(partition).start;
    let long_expired_before_ms = before_ms.saturating_sub_unsigned(slack_ms);
    let mut is_start_final = false;
    let should_descend = |extent: &Extent| {
        if is_start_final || extent.end <= start {
            return false;
        }

        let is_wholly_expired = extent.last_append_ms < before_ms;
        if is_wholly_expired {
            start = extent.end;
            return false;
        }

        // This is the first extent with records that stay. It is worth a download only if others expired long ago.
        if extent.first_append_ms < long_expired_before_ms {
            return true;
        }
        is_start_final = true;
        false
    };

    let Some(block) = tree.find(partition, should_descend).await? else { return Ok(start) };
    let batches = tree.batches(&block, start).await?;
    let expired = batches.iter().take_while(|batch| batch.stamped_ms < before_ms);
    Ok(expired.last().map_or(start, |batch| batch.summary.next_offset()))
}

/// The bytes of the blocks that end by `offset`, deleted ones included.
pub(crate) async fn bytes_below(tree: &Tree, partition: PartitionId, offset: Offset) -> Result<u64, BucketError> {
    let mut bytes = 0;
    let is_cut = |extent: &Extent| {
        if extent.end <= offset {
            bytes += extent.bytes;
        }
        extent.start < offset && offset < extent.end
    };
    tree.find(partition, is_cut).await?;
    Ok(bytes)
}

/// An upper bound on the timestamps of the records at `offsets`.
///
/// The uploader commits this bound for the records that leave the replicas, so that a search for a later time can skip
/// the bucket.
pub(crate) async fn latest_time_ms(
    tree: &Tree,
    partition: PartitionId,
    offsets: Range<Offset>,
) -> Result<i64, BucketError> {
    let mut latest_ms = i64::MIN;
    let is_cut = |extent: &Extent| {
        if extent.end > offsets.start && extent.end <= offsets.end {
            latest_ms = latest_ms.max(extent.latest_time_ms);
        }
        extent.start < offsets.end && extent.end > offsets.end
    };
    let cut = tree.find(partition, is_cut).await?;
    Ok(cut.map_or(latest_ms, |block| latest_ms.max(block.extent.latest_time_ms)))
}
