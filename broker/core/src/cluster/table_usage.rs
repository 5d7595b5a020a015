//! How full the cluster's bounded tables are, as this node sees them.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::{capacity::Usage, catalog::Catalog};
use busbar_proto::{GroupId, PartitionId};

use super::LocalNode;
use crate::groups::Shard;

/// The state machine that holds a table.
#[derive(Clone, Copy)]
pub(crate) enum Holder {
    Catalog,
    Shard(PartitionId),
    /// A partition of this Raft group.
    Partition(GroupId),
}

impl Holder {
    /// The holder's label in metrics. All partitions share one label, so that their number does not add series.
    pub(crate) fn label(self) -> String {
        match self {
            Self::Catalog => "catalog".to_owned(),
            Self::Shard(shard) => shard.to_string(),
            Self::Partition(_) => "partitions".to_owned(),
        }
    }

    pub(crate) fn partitions(self, node: &LocalNode) -> Option<String> {
        let Self::Partition(group) = self else { return None };
        node.catalog.read(|catalog| Some(catalog.placement().set(group)?.name(catalog.topics())))
    }
}

/// The usage of the tables of the catalog, and of the shards and partitions that this node leads. Of each kind of
/// partition table, only the fullest is listed.
pub(crate) fn all(node: &LocalNode) -> Vec<(Holder, Usage)> {
    let now_ms = node.clock.unix_ms();
    let mut of_catalog = node.catalog.read(|catalog| catalog.usage(now_ms));
    of_catalog.push(node.catalog.read(|catalog| replicas(catalog, node.config.limits.replicas_max)));

    let mut all: Vec<_> = of_catalog.into_iter().map(|usage| (Holder::Catalog, usage)).collect();
    for shard in led_shards(node) {
        all.extend(shard.read().usage(now_ms).into_iter().map(|usage| (Holder::Shard(shard.partition()), usage)));
    }
    all.extend(fullest_of_partitions(node, now_ms));
    all
}

fn fullest_of_partitions(node: &LocalNode, now_ms: i64) -> Vec<(Holder, Usage)> {
    let mut fullest: BTreeMap<&str, (Holder, Usage)> = BTreeMap::new();
    for set in node.replicas.sets().iter().filter(|set| set.group().leadership().is_self) {
        let machine = set.group().machine().read();
        for usage in machine.partitions().flat_map(|(_, partition)| partition.usage(now_ms)) {
            let is_fuller_than = |known: &Usage| usage.used * known.limit > known.used * usage.limit;
            if fullest.get(usage.table).is_none_or(|(_, known)| is_fuller_than(known)) {
                fullest.insert(usage.table, (Holder::Partition(set.group_id()), usage));
            }
        }
    }
    fullest.into_values().collect()
}

/// The number of evicted transactional ids of each shard that this node leads.
pub(crate) fn evicted_ids(node: &LocalNode) -> Vec<(PartitionId, u64)> {
    led_shards(node).map(|shard| (shard.partition(), shard.read().transactions().evicted())).collect()
}

fn led_shards(node: &LocalNode) -> impl Iterator<Item = Arc<Shard>> {
    node.replicas.shards().into_iter().filter(|shard| shard.require_leading().is_ok())
}

fn replicas(catalog: &Catalog, node_max: u32) -> Usage {
    let nodes = catalog.nodes().iter().filter(|node| !node.draining).count().max(1);
    let used = catalog.live_sets().map(|set| set.replicas.len()).sum();
    Usage { table: "replicas", used, limit: nodes * node_max as usize }
}
