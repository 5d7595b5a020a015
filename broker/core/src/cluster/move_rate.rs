//! The rate at which a node copies records to new replicas. Kafka's tools can change it while the node runs.

use busbar_machine::catalog::{Entity, EntityConfigs};
use busbar_proto::NodeId;

/// The broker config that overrides `moves.bytes_per_second`.
pub const MOVE_RATE: &str = "leader.replication.throttled.rate";

/// The minimum of `moves.bytes_per_second` too. At a lower rate, one request would delay all copies for a long time.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// The bytes per second that are set for this node, or else for all nodes.
pub(crate) fn overridden(configs: &EntityConfigs, node: NodeId) -> Option<u64> {
    let rate = |id: String| configs.get(&Entity::Broker(id), MOVE_RATE);
    Some(rate(node.get().to_string()).or_else(|| rate(String::new()))?.max(BYTES_PER_SECOND_MIN))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_nodes_own_rate_comes_first_and_has_a_minimum() {
        let entities = [("", 1 << 30), ("2", 0)].map(|(id, rate)| json!([{ "broker": id }, { MOVE_RATE: rate }]));
        let configs: EntityConfigs =
            serde_json::from_value(json!({ "entities": entities, "recent_commands": [] })).unwrap();
        assert_eq!([1, 2].map(|node| overridden(&configs, NodeId::new(node))), [Some(1 << 30), Some(64 << 10)]);
        assert_eq!(overridden(&EntityConfigs::default(), NodeId::new(1)), None);
    }
}
