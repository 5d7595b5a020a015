//! Plans a rebalance. The planner runs outside `apply`, so it may differ between versions.
//!
//! It pursues these goals in order, and a later one never undoes an earlier one:
//! 1. each partition's replicas are spread over the racks as evenly as the nodes allow;
//! 2. the nodes have equally many replicas, overall and then in each topic;
//! 3. the nodes have equally many preferred leaders, overall and then in each topic.
//!
//! A partition set counts as one partition, whatever its size. A node's cost grows with Raft entries and so with
//! groups, and a topic's traffic doesn't depend on how finely it is partitioned. Each topic is evened out on its own
//! too, and the sets that were created together differ by at most one partition.
//!
//! Invariant: once a plan is carried out, the next plan for the same nodes is empty.

mod balancer;

use std::collections::BTreeMap;

use busbar_proto::{GroupId, NodeId};

use super::{Catalog, PartitionSet, PlannedMove};
use balancer::{Balancer, Item};

/// A node's index in a [`Layout`].
type Slot = usize;

/// What the planner needs of the catalog. It is a copy, so that planning holds no lock.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The nodes that take part, then those that are left out.
    nodes: Vec<LayoutNode>,
    /// How many nodes take part.
    taking_part: usize,
    partitions: Vec<LayoutPartition>,
}

#[derive(Clone, Copy, Debug)]
struct LayoutNode {
    id: NodeId,
    rack: NodeId,
    has_space: bool,
}

#[derive(Clone, Debug)]
struct LayoutPartition {
    group: GroupId,
    move_id: u64,
    /// The topic's index.
    topic: usize,
    /// The replicas after the move in progress.
    replicas: Vec<Slot>,
    /// False if it is moving already, or has no quorum.
    can_move: bool,
}

impl Layout {
    /// The catalog's placement. Draining and `unreachable` nodes are left out: they neither get nor lose anything.
    /// Nodes with a `full` disk only lose replicas and leaders.
    pub fn new(catalog: &Catalog, unreachable: &[NodeId], full: &[NodeId]) -> Self {
        let (eligible, racks) = (catalog.nodes().eligible(unreachable), catalog.nodes().racks());
        let others = catalog.nodes().ids().filter(|node| !eligible.contains(node));
        let describe = |id| LayoutNode { id, rack: racks.key(id), has_space: !full.contains(&id) };
        let nodes: Vec<LayoutNode> = eligible.iter().copied().chain(others).map(describe).collect();
        let slots: BTreeMap<NodeId, Slot> = nodes.iter().enumerate().map(|(slot, node)| (node.id, slot)).collect();
        let has_quorum = |known: &PartitionSet| {
            known.replicas.iter().filter(|node| !unreachable.contains(node)).count() * 2 > known.replicas.len()
        };
        let mut partitions = Vec::with_capacity(catalog.placement().sets().len());
        for (topic, known) in catalog.topics().iter().enumerate() {
            partitions.extend(catalog.placement().sets_of(known).map(|known| LayoutPartition {
                group: known.group,
                move_id: known.move_id,
                topic,
                replicas: known.target().iter().filter_map(|node| slots.get(node).copied()).collect(),
                can_move: known.moving_to.is_none() && has_quorum(known),
            }));
        }
        Self { nodes, taking_part: eligible.len(), partitions }
    }

    /// The moves that even out the cluster, at most one for each partition.
    pub fn plan(&self) -> Vec<PlannedMove> {
        let replicas = self.balance_replicas();
        let leaders = self.balance_leaders(&replicas);
        let mut moves = Vec::new();
        for ((partition, mut to), leader) in self.partitions.iter().zip(replicas).zip(leaders) {
            // The order of the followers means nothing, so it is no reason to move.
            if leader != partition.replicas[0] || to.iter().any(|slot| !partition.replicas.contains(slot)) {
                to.sort_by_key(|slot| *slot != leader);
                let to = to.into_iter().map(|slot| self.nodes[slot].id).collect();
                moves.push(PlannedMove { group: partition.group, after: partition.move_id, to });
            }
        }
        moves
    }

    /// The new replicas of each partition.
    fn balance_replicas(&self) -> Vec<Vec<Slot>> {
        let in_rack_of = |slot: Slot, replicas: &[Slot]| {
            replicas.iter().filter(|other| self.nodes[**other].rack == self.nodes[slot].rack).count()
        };
        let keeps_spread = |item: usize, replicas: &[Slot], from: Slot, to: Slot| {
            let is_same_rack = self.nodes[from].rack == self.nodes[to].rack;
            self.may_get(item, to) && (is_same_rack || in_rack_of(to, replicas) < in_rack_of(from, replicas))
        };
        let items = self.partitions.iter().map(|known| Item::new(known.topic, &known.replicas, &known.replicas));
        let mut balancer = Balancer::new(self.taking_part, items.collect(), keeps_spread);
        for (item, partition) in self.partitions.iter().enumerate() {
            if partition.replicas.iter().any(|slot| in_rack_of(*slot, &partition.replicas) > 1) {
                balancer.spread(item, in_rack_of);
            }
        }
        balancer.balance()
    }

    /// The new preferred leader of each partition, among its new `replicas`.
    fn balance_leaders(&self, replicas: &[Vec<Slot>]) -> Vec<Slot> {
        let items = self.partitions.iter().zip(replicas).map(|(known, replicas)| {
            let leader = &known.replicas[..1];
            Item::new(known.topic, if replicas.contains(&leader[0]) { leader } else { &replicas[..1] }, leader)
        });
        let has_replica = |item: usize, _: &[Slot], _, to| self.may_get(item, to) && replicas[item].contains(&to);
        let leaders = Balancer::new(self.taking_part, items.collect(), has_replica).balance();
        leaders.into_iter().map(|holders| holders[0]).collect()
    }

    fn may_get(&self, partition: usize, node: Slot) -> bool {
        self.partitions[partition].can_move && self.nodes[node].has_space
    }
}
