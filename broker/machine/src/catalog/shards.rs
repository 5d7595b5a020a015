//! The number of replicas of the consumer group shards. Nobody chooses it, so from feature level 2 it follows the size
//! of the cluster, up to three.

use busbar_proto::{GroupId, NodeId};

use super::{Catalog, FeatureLevel, Outcome, Partition, count, placement::Load};

/// The replicas of a shard in a cluster with enough nodes.
const SHARD_REPLICAS: usize = 3;

impl Catalog {
    /// Whether [`Command::GrowGroupShards`](super::Command::GrowGroupShards) would start a move.
    pub fn can_grow_group_shards(&self, unreachable: &[NodeId]) -> bool {
        self.growing_shards(unreachable).next().is_some()
    }

    pub(super) fn grow_group_shards(&mut self, unreachable: &[NodeId]) -> Outcome {
        let mut load = Load::new(self, self.eligible_nodes(unreachable));
        let grow = |shard: &Partition| (shard.group, load.extend(shard.replicas.clone(), SHARD_REPLICAS));
        let targets: Vec<(GroupId, Vec<NodeId>)> = self.growing_shards(unreachable).map(grow).collect();
        let moves = count(targets.len());
        for (group, to) in targets {
            self.start_move(group, to);
        }
        if moves > 0 {
            self.count_shard_replicas();
            self.version += 1;
        }
        Outcome::GroupShardsGrown { moves }
    }

    /// The target of a shard without `leaving`, if every other node that is not draining has a replica of it.
    pub(super) fn shrink_shard(&self, partition: &Partition, leaving: NodeId) -> Option<Vec<NodeId>> {
        let is_shard = self.groups_topic().is_some_and(|topic| topic.id == partition.topic);
        let is_everywhere = self.eligible_nodes(&[]).iter().all(|node| partition.target().contains(node));
        let rest: Vec<NodeId> = partition.target().iter().copied().filter(|node| *node != leaving).collect();
        (self.feature_level >= FeatureLevel::V2 && is_shard && is_everywhere && !rest.is_empty()).then_some(rest)
    }

    /// Updates the replica count in the settings of the shards' topic, after a shard has got a new target.
    pub(super) fn count_shard_replicas(&mut self) {
        let Some(id) = self.groups_topic().map(|topic| topic.id) else { return };
        let fewest = self.shards().map(|shard| shard.target().len()).min();
        if let (Some(topic), Some(fewest)) = (self.topics.get_mut(&id), fewest)
            && self.feature_level >= FeatureLevel::V2
        {
            topic.config.replicas = count(fewest);
        }
    }

    fn shards(&self) -> impl Iterator<Item = &Partition> {
        self.groups_topic().into_iter().flat_map(|topic| &topic.partitions).filter_map(|group| self.partition(*group))
    }

    fn growing_shards(&self, unreachable: &[NodeId]) -> impl Iterator<Item = &Partition> {
        let eligible = self.eligible_nodes(unreachable);
        self.shards().filter(move |shard| {
            let has_candidate = eligible.iter().any(|node| !shard.replicas.contains(node));
            shard.moving_to.is_none() && shard.replicas.len() < SHARD_REPLICAS && has_candidate
        })
    }
}
