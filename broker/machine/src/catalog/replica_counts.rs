//! Replica counts that follow the size of the cluster, from feature level 2: consumer group shards get up to three
//! replicas, and a recovered partition gets back those that it had.

use busbar_proto::{GroupId, NodeId};

use super::{Catalog, FeatureLevel, Outcome, Partition, count, placement::Load};

/// The replicas of a shard in a cluster with enough nodes.
const SHARD_REPLICAS: usize = 3;

impl Catalog {
    /// Whether [`Command::AddReplicas`](super::Command::AddReplicas) would start a move.
    pub fn can_add_replicas(&self, unreachable: &[NodeId]) -> bool {
        self.lacking_replicas(unreachable).next().is_some()
    }

    pub(super) fn add_replicas(&mut self, unreachable: &[NodeId]) -> Outcome {
        let mut load = Load::new(self, self.eligible_nodes(unreachable));
        let grow = |(known, wanted): (&Partition, usize)| (known.group, load.extend(known.replicas.clone(), wanted));
        let targets: Vec<(GroupId, Vec<NodeId>)> = self.lacking_replicas(unreachable).map(grow).collect();
        let moves = count(targets.len());
        for (group, to) in targets {
            self.start_move(group, to);
        }
        if moves > 0 {
            self.count_shard_replicas();
            self.version += 1;
        }
        Outcome::ReplicasAdded { moves }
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

    /// The partitions that can get a replica which they lack, and how many they should have.
    fn lacking_replicas(&self, unreachable: &[NodeId]) -> impl Iterator<Item = (&Partition, usize)> {
        let (eligible, shards) = (self.eligible_nodes(unreachable), self.groups_topic().map(|topic| topic.id));
        self.partitions().filter_map(move |known| {
            let wanted = if Some(known.topic) == shards { SHARD_REPLICAS } else { known.replicas_wanted? as usize };
            let has_candidate = || eligible.iter().any(|node| !known.replicas.contains(node));
            (known.moving_to.is_none() && known.replicas.len() < wanted && has_candidate()).then_some((known, wanted))
        })
    }
}
