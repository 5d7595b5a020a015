//! Plans a rebalance. The planner runs outside `apply`, so it may differ between versions.
//!
//! It pursues these goals in order, and a later one never undoes an earlier one:
//! 1. each partition's replicas are spread over the racks as evenly as the nodes allow;
//! 2. the nodes have equally many replicas, overall and then in each topic, as far as their disks have room;
//! 3. their replicas have about the same bytes and traffic;
//! 4. the nodes have equally many preferred leaders, overall and then in each topic;
//! 5. their leaders have about the same traffic.
//!
//! A partition set counts as one partition, whatever its size. A node's cost grows with Raft entries and so with
//! groups, and a topic's traffic doesn't depend on how finely it is partitioned. Each topic is evened out on its own
//! too, and the sets that were created together differ by at most one partition.
//!
//! Invariant: plans for the same nodes and measurements end in an empty one. Without measurements, the second is empty.

mod balancer;
mod healing;
mod usage;
mod weights;

use std::collections::BTreeMap;

use busbar_proto::NodeId;

use self::{
    balancer::{Balancer, Item},
    weights::{BYTES, Gap, TRAFFIC, Weight},
};
pub use self::{
    healing::{HealingPlanner, Health, UnrelievedDisk},
    usage::{DiskUsage, GroupUsage, Usage},
};
use super::{Catalog, HealingMove, MoveCause, PlacedSet, PlannedMove};

/// A node's mean counts as at least these bytes and bytes per second, so that nothing moves for a small difference.
const MEAN_MIN: Weight = [(1_u64 << 30) as f64, (1_u64 << 20) as f64];

/// A node's index in a [`Layout`].
type NodeSlot = usize;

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
    /// The disk as it will be after the moves in progress.
    disk: Option<DiskUsage>,
}

#[derive(Clone, Debug)]
struct LayoutPartition {
    set: PlacedSet,
    /// The topic's index.
    topic: usize,
    /// The replicas after the move in progress.
    replicas: Vec<NodeSlot>,
    /// False if the set is moving already, or has no quorum.
    can_move: bool,
    /// Whether the set must not move for its bytes or traffic.
    is_resting: bool,
    bytes: u64,
    bytes_per_second: u64,
}

/// The result of a search for one partition: its replicas or its leader, and the gap in weight that it has moved for.
struct Placed {
    holders: Vec<NodeSlot>,
    gap: Option<Gap>,
}

impl LayoutNode {
    fn room_below(&self, fill: f64) -> u64 {
        self.disk.map_or(u64::MAX, |disk| disk.room_below(fill))
    }

    fn occupy(&mut self, bytes: u64) {
        if let Some(disk) = &mut self.disk {
            disk.used_bytes = disk.used_bytes.saturating_add(bytes);
        }
    }

    fn free(&mut self, bytes: u64) {
        if let Some(disk) = &mut self.disk {
            disk.used_bytes = disk.used_bytes.saturating_sub(bytes);
        }
    }
}

impl Layout {
    /// The catalog's placement. Draining and `unreachable` nodes are left out: they neither get nor lose anything.
    /// Nodes with a `full` disk only lose replicas and leaders.
    pub fn new(catalog: &Catalog, unreachable: &[NodeId], full: &[NodeId]) -> Self {
        let eligible = catalog.nodes().eligible(unreachable);
        let racks = catalog.nodes().racks();
        let others = catalog.nodes().ids().filter(|node| !eligible.contains(node));
        let describe = |id| LayoutNode { id, rack: racks.key(id), has_space: !full.contains(&id), disk: None };
        let nodes: Vec<LayoutNode> = eligible.iter().copied().chain(others).map(describe).collect();
        let slots: BTreeMap<NodeId, NodeSlot> = nodes.iter().enumerate().map(|(slot, node)| (node.id, slot)).collect();
        let has_quorum = |known: &PlacedSet| {
            known.replicas.iter().filter(|node| !unreachable.contains(node)).count() * 2 > known.replicas.len()
        };
        let mut partitions = Vec::with_capacity(catalog.placement().sets().len());

        for (topic, known) in catalog.topics().iter_stored().enumerate() {
            partitions.extend(catalog.placement().sets_of(known).map(|known| LayoutPartition {
                set: known.clone(),
                topic,
                replicas: known.target().iter().filter_map(|node| slots.get(node).copied()).collect(),
                can_move: known.moving_to.is_none() && has_quorum(known),
                is_resting: false,
                bytes: 0,
                bytes_per_second: 0,
            }));
        }
        Self { nodes, taking_part: eligible.len(), partitions }
    }

    /// Adds what the nodes have measured.
    #[must_use]
    pub fn with_usage(mut self, usage: &Usage) -> Self {
        for node in &mut self.nodes {
            node.disk = usage.disks.get(&node.id).copied();
        }

        for partition in &mut self.partitions {
            let Some(group) = usage.groups.get(&partition.set.group) else { continue };
            partition.bytes = group.bytes();
            partition.bytes_per_second = group.bytes_per_second;
            for node in &mut self.nodes {
                let stored = group.bytes_on.get(&node.id).copied().unwrap_or(0);
                if !partition.set.target().contains(&node.id) {
                    node.free(stored);
                } else if !partition.set.replicas.contains(&node.id) {
                    node.occupy(partition.bytes - stored);
                }
            }
        }
        self
    }

    /// Lets nothing move for its bytes or traffic. Replicas must still fit on their disks.
    #[must_use]
    pub fn by_counts_only(mut self) -> Self {
        self.partitions.iter_mut().for_each(|partition| partition.is_resting = true);
        self
    }

    /// The moves that even out the cluster, at most one for each partition.
    pub fn plan(&self) -> Vec<PlannedMove> {
        let may_copy = true;
        self.explained_plan(may_copy).into_iter().map(|explained| explained.planned).collect()
    }

    /// The moves of [`Self::plan`], each with its cause. Without `may_copy`, only preferred leaders change.
    fn explained_plan(&self, may_copy: bool) -> Vec<HealingMove> {
        let unchanged = |partition: &LayoutPartition| Placed { holders: partition.replicas.clone(), gap: None };
        let replicas = if may_copy { self.balance_replicas() } else { self.partitions.iter().map(unchanged).collect() };
        let leaders = self.balance_leaders(&replicas);
        let mut moves = Vec::new();
        for ((partition, mut replicas), leader) in self.partitions.iter().zip(replicas).zip(leaders) {
            if let Some(cause) = self.cause(&partition.replicas, &replicas, &leader) {
                // Put the preferred leader first.
                replicas.holders.sort_by_key(|slot| *slot != leader.holders[0]);
                moves.push(self.planned(partition, &replicas.holders, cause));
            }
        }
        moves
    }

    /// Why a partition moves, if it does. The order of the followers means nothing, so it is no reason.
    fn cause(&self, before: &[NodeSlot], replicas: &Placed, leader: &Placed) -> Option<MoveCause> {
        if let Some(&joining) = replicas.holders.iter().find(|slot| !before.contains(slot)) {
            if self.rack_crowding(&replicas.holders) < self.rack_crowding(before) {
                return Some(MoveCause::Racks);
            }
            return match replicas.gap {
                Some(gap) => Some(self.weight_cause(gap)),
                None => Some(MoveCause::Replicas(self.nodes[joining].id)),
            };
        }

        // The replicas stay, so only the preferred leader can have changed.
        let new_leader = leader.holders[0];
        if new_leader == before[0] {
            return None;
        }
        match leader.gap {
            Some(gap) => Some(self.weight_cause(gap)),
            None => Some(MoveCause::Leaders(self.nodes[new_leader].id)),
        }
    }

    /// The cause of a move that narrows a gap in bytes or traffic between two nodes.
    fn weight_cause(&self, gap: Gap) -> MoveCause {
        let heavier_node = self.nodes[gap.from].id;
        if gap.dimension == BYTES { MoveCause::Bytes(heavier_node) } else { MoveCause::Traffic(heavier_node) }
    }

    /// A number that grows as more of `replicas` share a rack.
    fn rack_crowding(&self, replicas: &[NodeSlot]) -> usize {
        replicas.iter().map(|slot| self.in_rack_of(*slot, replicas)).sum()
    }

    fn planned(&self, partition: &LayoutPartition, to: &[NodeSlot], cause: MoveCause) -> HealingMove {
        let to = to.iter().map(|slot| self.nodes[*slot].id).collect();
        HealingMove { planned: PlannedMove { group: partition.set.group, after: partition.set.move_id, to }, cause }
    }

    /// The new replicas of each partition.
    fn balance_replicas(&self) -> Vec<Placed> {
        let permits = |item: usize, replicas: &[NodeSlot], from: NodeSlot, to: NodeSlot| {
            self.may_get(item, to) && self.keeps_spread(replicas, from, to)
        };
        let items = self.partitions.iter().map(|it| Item::new(it.topic, &it.replicas, &it.replicas, it.bytes));
        let limit = self.fill_limit();
        let room = self.nodes[..self.taking_part].iter().map(|node| node.room_below(limit)).collect();
        let mut balancer = Balancer::new(room, items.collect(), permits);

        for (item, partition) in self.partitions.iter().enumerate() {
            if partition.replicas.iter().any(|slot| self.in_rack_of(*slot, &partition.replicas) > 1) {
                balancer.spread(item, |slot, replicas| self.in_rack_of(slot, replicas));
            }
        }
        self.search(balancer, |partition| [partition.bytes, partition.bytes_per_second])
    }

    /// The new preferred leader of each partition, among its new `replicas`.
    fn balance_leaders(&self, replicas: &[Placed]) -> Vec<Placed> {
        // A leadership takes no room on a disk.
        let bytes = 0;
        let mut items = Vec::new();
        for (partition, new_replicas) in self.partitions.iter().zip(replicas) {
            // The search starts from today's leader, unless that node loses its replica.
            let old_leader = partition.replicas[0];
            let leader = if new_replicas.holders.contains(&old_leader) { old_leader } else { new_replicas.holders[0] };
            items.push(Item::new(partition.topic, &[leader], &[old_leader], bytes));
        }

        let permits =
            |item: usize, _: &[NodeSlot], _, to| self.may_get(item, to) && replicas[item].holders.contains(&to);
        let balancer = Balancer::new(vec![0; self.taking_part], items, permits);
        self.search(balancer, |partition| [0, partition.bytes_per_second])
    }

    /// Evens out the counts, and then the bytes and traffic that `measure` gives.
    fn search(
        &self,
        mut balancer: Balancer<impl Fn(usize, &[NodeSlot], NodeSlot, NodeSlot) -> bool>,
        measure: impl Fn(&LayoutPartition) -> [u64; 2],
    ) -> Vec<Placed> {
        balancer.balance();

        // Bytes and traffic have different units, so a partition's weight has each as a share of a node's mean.
        let mean_per_node = [BYTES, TRAFFIC].map(|dimension| {
            let held = balancer.nodes().flat_map(|node| balancer.held_by(node));
            let total: f64 = held.map(|item| measure(&self.partitions[item])[dimension] as f64).sum();
            (total / self.taking_part.max(1) as f64).max(MEAN_MIN[dimension])
        });
        let mut weights: Vec<Weight> = Vec::new();
        for partition in &self.partitions {
            let [bytes, traffic] = measure(partition);
            weights.push([bytes as f64 / mean_per_node[BYTES], traffic as f64 / mean_per_node[TRAFFIC]]);
        }

        let may_move = |item: usize| !self.partitions[item].is_resting;
        let gaps = weights::even_out(&mut balancer, &weights, &may_move);
        balancer.into_holders().zip(gaps).map(|(holders, gap)| Placed { holders, gap }).collect()
    }

    fn fill_limit(&self) -> f64 {
        usage::fill_limit(self.nodes[..self.taking_part].iter().filter_map(|node| node.disk))
    }

    fn in_rack_of(&self, slot: NodeSlot, replicas: &[NodeSlot]) -> usize {
        replicas.iter().filter(|other| self.nodes[**other].rack == self.nodes[slot].rack).count()
    }

    fn keeps_spread(&self, replicas: &[NodeSlot], from: NodeSlot, to: NodeSlot) -> bool {
        self.nodes[from].rack == self.nodes[to].rack || self.in_rack_of(to, replicas) < self.in_rack_of(from, replicas)
    }

    fn may_get(&self, partition: usize, node: NodeSlot) -> bool {
        self.partitions[partition].can_move && self.nodes[node].has_space
    }
}
