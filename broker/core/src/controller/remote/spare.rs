//! Keeps a second copy of a manifest while some records are only in the bucket.
//!
//! A lost manifest can't be rebuilt from the objects, because they don't show which of them were committed. The copy,
//! or *spare*, is read only under the committed manifest's id, so a spare never adds deleted records, or records from a
//! copy of the cluster.

use std::sync::Arc;

use busbar_machine::remote::ObjectId;

use super::repair;
use crate::{
    cluster::LocalNode,
    env::BucketError,
    partition::PartitionSet,
    remote::{SPARES, Tree},
};

/// Whether the committed manifest must have a spare. Records that the replicas have can be uploaded again without one.
pub(super) fn is_needed(set: &Arc<PartitionSet>) -> bool {
    set.replicas().iter().any(|replica| !replica.remote_only().is_empty())
}

/// Reads a manifest's spare, and reports one that is missing or damaged.
pub(super) async fn is_intact(node: &LocalNode, set: &PartitionSet, id: ObjectId) -> Result<bool, BucketError> {
    let Err(error) = Tree::open(set.remote().dir(), SPARES, id).await else { return Ok(true) };

    let group = node.display_name(set.group_id());
    match error {
        BucketError::Unavailable(_) => return Err(error),
        // A manifest from below feature level 12 never had a spare, so this must not raise the alert for lost objects.
        BucketError::Missing(_) => tracing::warn!(group, %error, "the manifest has no spare; both are stored again"),
        _ => repair::note_lost(node, &group, 1, &error),
    }
    Ok(false)
}
