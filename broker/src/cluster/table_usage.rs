//! How full the cluster's bounded tables are, as this node sees them.

use std::sync::Arc;

use busbar_machine::{capacity::Usage, catalog::Catalog};
use busbar_proto::PartitionId;

use super::LocalNode;
use crate::groups::Shard;

/// The catalog's tables, and those of each shard that this node leads.
pub(crate) fn all(node: &LocalNode) -> Vec<(Option<PartitionId>, Usage)> {
    let now_ms = node.clock.unix_ms();
    let mut of_catalog = node.catalog.read(|catalog| catalog.usage(now_ms));
    of_catalog.push(node.catalog.read(|catalog| replicas(catalog, node.config.limits.replicas_max)));
    let mut all: Vec<_> = of_catalog.into_iter().map(|usage| (None, usage)).collect();
    for shard in led_shards(node) {
        all.extend(shard.read().usage(now_ms).into_iter().map(|usage| (Some(shard.partition()), usage)));
    }
    all
}

/// The transactional ids that each of those shards has evicted.
pub(crate) fn evicted_ids(node: &LocalNode) -> Vec<(PartitionId, u64)> {
    led_shards(node).map(|shard| (shard.partition(), shard.read().transactions().evicted())).collect()
}

fn led_shards(node: &LocalNode) -> impl Iterator<Item = Arc<Shard>> {
    node.replicas.shards().into_iter().filter(|shard| shard.require_leading().is_ok())
}

fn replicas(catalog: &Catalog, node_max: u32) -> Usage {
    let nodes = catalog.nodes().iter().filter(|node| !node.draining).count().max(1);
    let used = catalog.placement().sets().map(|set| set.replicas.len()).sum();
    Usage { table: "replicas", used, limit: nodes * node_max as usize }
}
