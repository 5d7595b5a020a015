//! The number of replicas of a topic.
//!
//! [`Catalog::replicas_of`] derives that number from the placement, so no move can leave it stale, whichever release
//! made the move. From feature level 2, consumer group shards get up to three replicas as the cluster grows, and a
//! recovered partition gets back its earlier number. From level 11, a command changes the number for a whole topic.

use busbar_proto::{NodeId, TopicId};
use serde::{Deserialize, Serialize};

use super::{Catalog, Load, PlacedSet, Targets};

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
) -> impl Iterator<Item = (&'a PlacedSet, usize)> {
    let eligible = catalog.nodes().eligible(unreachable);
    let shards = catalog.topics().groups_topic().map(|topic| topic.id);
    catalog.placement().sets().filter_map(move |set| {
        let wanted = if Some(set.topic) == shards { SHARD_REPLICAS } else { set.replicas_wanted? as usize };
        let has_candidate = || eligible.iter().any(|node| !set.replicas.contains(node));
        (set.moving_to.is_none() && set.replicas.len() < wanted && has_candidate()).then_some((set, wanted))
    })
}

/// Changes a topic's number of replicas, and starts the moves to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaChange {
    /// The topic's name.
    pub name: String,
    /// The topic's id.
    pub id: TopicId,
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// The setting that the proposer has seen. From another one, an increase might be a reduction.
    pub from: u32,
    /// The new setting.
    pub to: u32,
    /// Nodes that get no replica, and are the first to lose theirs.
    pub unreachable: Vec<NodeId>,
    /// The proposer's `limits.replicas_max`.
    pub node_replicas_max: u32,
    /// The owned topics that do not follow this change, because the proposer states their number too. From feature
    /// level 15.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<TopicId>,
}
