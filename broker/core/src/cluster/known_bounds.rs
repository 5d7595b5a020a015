//! What this node knows of any partition's bounds, without a call to another node.

use std::cmp::Reverse;

use busbar_machine::group::PartitionKey;

use super::LocalNode;
use crate::partition::readable_end::{self, LagBounds};

/// The newest known bounds of a partition, from the local replica or the leader's report.
pub(crate) fn bounds(node: &LocalNode, key: PartitionKey) -> Option<LagBounds> {
    let group = node.catalog.read(|catalog| {
        catalog.topics().by_id(key.topic)?;
        Some(catalog.set_of(key.topic, key.partition)?.group)
    })?;
    let local = node.replica(key.topic, key.partition).ok().map(|replica| readable_end::bounds(&replica).0);
    let known = local.into_iter().chain(node.leaders.bounds(group, key.partition));
    // The bounds with the higher offsets are newer. In a tie, the lower readable end excludes more from the lag.
    known.max_by_key(|it| (it.high_watermark, it.log_start, Reverse(it.readable_end)))
}
