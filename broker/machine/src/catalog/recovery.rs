//! Recovery after a lost quorum: one surviving node becomes the whole cluster.

use busbar_proto::{NodeId, Refusal};

use super::{Catalog, FeatureLevel, Outcome, claims};

/// The survivor's catalog may lack the last changes. Its counters skip this many values, so that no running producer's
/// id is given out again, and no shard has seen a later version.
const COUNTER_GAP: u32 = 1 << 30;

impl Catalog {
    pub(super) fn recover(&mut self, survivor: NodeId) -> Result<Outcome, Refusal> {
        let mut node = self.nodes.get(&survivor).cloned().ok_or_else(|| self.unknown_node(survivor))?;
        claims::allocate_ids(&mut self.next_producer_id, COUNTER_GAP)?;
        self.version += u64::from(COUNTER_GAP);
        // No older node is left, and none could decode this command.
        self.feature_level = self.feature_level.max(FeatureLevel::V2);
        node.draining = false;
        let former = std::mem::replace(&mut self.nodes, [(survivor, node)].into());
        self.removed_nodes.extend(former.into_keys().filter(|node| *node != survivor));
        self.rebalance = None;
        for partition in self.partitions.values_mut() {
            let count = u32::try_from(partition.target().len()).unwrap_or(u32::MAX);
            partition.replicas_wanted = partition.replicas_wanted.max(Some(count).filter(|count| *count > 1));
            partition.replicas = vec![survivor];
            partition.moving_to = None;
            partition.abandoned.clear();
            partition.first_move_turned = false;
            partition.move_id += 1;
        }
        Ok(Outcome::Recovered)
    }
}
