//! Replica counts that follow the size of the cluster, from feature level 2: consumer group shards get up to three
//! replicas, and a recovered partition gets back those that it had.

use busbar_proto::NodeId;

use super::{Catalog, Load, PartitionSet, Targets};

/// The replicas of a shard in a cluster with enough nodes.
const SHARD_REPLICAS: usize = 3;

/// The moves that add the lacking replicas.
pub(super) fn plan(catalog: &Catalog, unreachable: &[NodeId]) -> Targets {
    let mut load = Load::new(catalog, catalog.nodes().eligible(unreachable));
    lacking(catalog, unreachable).map(|(set, wanted)| (set.group, load.extend(set.replicas.clone(), wanted))).collect()
}

/// The sets that can get a replica which they lack, and how many they should have.
pub(super) fn lacking<'a>(
    catalog: &'a Catalog,
    unreachable: &[NodeId],
) -> impl Iterator<Item = (&'a PartitionSet, usize)> {
    let eligible = catalog.nodes().eligible(unreachable);
    let shards = catalog.topics().groups_topic().map(|topic| topic.id);
    catalog.placement().sets().filter_map(move |set| {
        let wanted = if Some(set.topic) == shards { SHARD_REPLICAS } else { set.replicas_wanted? as usize };
        let has_candidate = || eligible.iter().any(|node| !set.replicas.contains(node));
        (set.moving_to.is_none() && set.replicas.len() < wanted && has_candidate()).then_some((set, wanted))
    })
}
