//! Plans the moves that a cluster makes without an operator. The urgent ones replace dead replicas and relieve disks.
//! The others are those of a rebalance, if it is worth its copies.
//!
//! In this file, `index` is a set's position in the layout, and a *slot* is a node's position.
//!
//! Invariants: no move lowers the number of a set's replicas. A pinned set moves only off a node that is lost. So does
//! one with a replica out of sync, unless that replica leaves a full disk.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, NodeId};

use super::{
    Layout, LayoutPartition, NodeSlot,
    usage::{FILL_LIMIT, FILL_MAX, RELIEF_MARGIN, Usage},
};
use crate::catalog::{Catalog, HealingMove, MoveCause, PlacedSet};

/// A set moves for its bytes or traffic at most once in this time, so that daily peaks don't move it back and forth.
const WEIGHT_REST_MS: i64 = 24 * 3_600_000;
/// Uneven counts are left alone unless a node would gain or lose two sets, and one in this many. Otherwise each new or
/// deleted topic would move others.
const TOLERANCE: usize = 10;

/// The state of nodes and Raft groups, as the catalog's leader sees it.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// The nodes that don't respond now.
    pub unreachable: Vec<NodeId>,
    /// The unreachable nodes that have been down for longer than a restart takes.
    pub down: Vec<NodeId>,
    /// The nodes of `down` whose replicas are to be rebuilt.
    pub dead: Vec<NodeId>,
    /// The nodes whose disk is nearly full.
    pub full: Vec<NodeId>,
    /// The replicas that are in sync, for each group that has a leader with a quorum.
    pub in_sync: BTreeMap<GroupId, Vec<NodeId>>,
    /// The time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

/// A disk that stays too full after all planned moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnrelievedDisk {
    /// The disk's node.
    pub node: NodeId,
    /// How full the disk stays.
    pub percent: u64,
    /// Why the disk can't be relieved, as text for the operator.
    pub obstacle: &'static str,
}

/// What healing needs of the catalog. It is a copy, so that planning holds no lock.
#[derive(Clone, Debug)]
pub struct HealingPlanner {
    layout: Layout,
    health: Health,
    /// The number of replicas on each node, with the moves that are planned so far.
    counts: Vec<usize>,
    /// The groups that are moving off a draining node.
    draining: BTreeSet<GroupId>,
}

/// The number of sets on a node, before and after a plan.
#[derive(Default)]
struct CountChange {
    before: usize,
    after: usize,
}

impl CountChange {
    /// Whether the node gets its first sets, or its count changes by the tolerance or more.
    fn is_significant(&self) -> bool {
        let change_min = (self.after / TOLERANCE).max(2);
        self.before == 0 || self.before.abs_diff(self.after) >= change_min
    }
}

impl HealingPlanner {
    /// The catalog's placement.
    pub fn new(catalog: &Catalog, health: Health, usage: &Usage) -> Self {
        let mut layout = Layout::new(catalog, &health.unreachable, &health.full).with_usage(usage);
        for partition in &mut layout.partitions {
            let set = &partition.set;
            let in_sync = health.in_sync.get(&set.group);
            let is_whole = in_sync.is_some_and(|in_sync| set.replicas.iter().all(|node| in_sync.contains(node)));
            partition.can_move &= is_whole && !set.pinned;
            let weighed = set.healed.as_ref().filter(|last| last.cause.is_weight());
            partition.is_resting =
                weighed.is_some_and(|last| health.now_ms < last.at_ms.saturating_add(WEIGHT_REST_MS));
        }

        let counts = layout.nodes.iter().map(|node| catalog.placement().counts_of(node.id).replicas as usize).collect();
        let draining = catalog.drain_moves().map(|set| set.group).collect();
        Self { layout, health, counts, draining }
    }

    /// The moves that replace the lost targets of drains. [`Self::urgent_moves`] includes them.
    pub fn drain_redirects(&mut self) -> Vec<HealingMove> {
        let mut order = self.largest_first();
        order.retain(|index| self.draining.contains(&self.layout.partitions[*index].set.group));
        order.into_iter().filter_map(|index| self.replace_lost(index)).collect()
    }

    /// The largest sets are placed first, while there is most room.
    fn largest_first(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.layout.partitions.len()).collect();
        order.sort_by_key(|index| Reverse(self.layout.partitions[*index].bytes));
        order
    }

    /// The moves off lost nodes, then those off disks that fill. The planner then counts them as made.
    pub fn urgent_moves(&mut self) -> Vec<HealingMove> {
        let order = self.largest_first();
        let mut moves = Vec::new();
        for &index in &order {
            moves.extend(self.replace_lost(index));
        }

        // The smallest are copied first, so that most sets are safe soonest.
        moves.reverse();
        let limit = self.layout.fill_limit();
        for node in 0..self.layout.taking_part {
            let disk = self.layout.nodes[node].disk;
            if disk.is_some_and(|disk| disk.is_above(limit + RELIEF_MARGIN)) {
                self.relieve(node, limit, &order, &mut moves);
            }
        }
        moves
    }

    /// The disks that [`Self::urgent_moves`] has left too full.
    pub fn unrelieved_disks(&self) -> Vec<UnrelievedDisk> {
        let limit = self.layout.fill_limit();
        let describe = |slot: NodeSlot| {
            let node = &self.layout.nodes[slot];
            let disk = node.disk.filter(|disk| disk.is_above(FILL_LIMIT + RELIEF_MARGIN))?;
            let percent = (disk.used_bytes.saturating_mul(100) / disk.capacity_bytes.max(1)).min(100);
            let obstacle = if disk.is_above(limit + RELIEF_MARGIN) {
                self.obstacle_to_relief(slot, limit)
            } else {
                "the cluster's disks are about as full on average: add a node, or lower a retention"
            };
            Some(UnrelievedDisk { node: node.id, percent, obstacle })
        };
        (0..self.layout.taking_part).filter_map(describe).collect()
    }

    fn obstacle_to_relief(&self, from: NodeSlot, limit: f64) -> &'static str {
        let partitions = &self.layout.partitions;
        let is_held = |index: &usize| partitions[*index].bytes > 0 && partitions[*index].replicas.contains(&from);
        let mut held: Vec<usize> = (0..partitions.len()).filter(is_held).collect();
        if held.is_empty() {
            return "no replica is left to move: other files fill it";
        }

        held.retain(|index| self.relief_target(*index, from, limit).is_some());
        if held.is_empty() {
            "no other node can take its replicas: add a node or disk space, or lower a retention"
        } else if held.iter().all(|index| partitions[*index].set.pinned) {
            "its replicas are pinned: see `busbar cluster unpin`"
        } else {
            "its Raft groups are moving, or have replicas out of sync"
        }
    }

    fn relief_target(&self, index: usize, from: NodeSlot, limit: f64) -> Option<NodeSlot> {
        let replicas = &self.layout.partitions[index].replicas;
        self.best_target(index, from, limit).filter(|to| self.layout.keeps_spread(replicas, from, *to))
    }

    /// The moves of a rebalance, or only those of leaders, or none.
    pub fn balancing_moves(&self) -> Vec<HealingMove> {
        let may_copy = true;
        let moves = self.layout.explained_plan(may_copy);
        if self.is_worthwhile(&moves, usize::MAX) {
            return moves;
        }
        let may_copy = false;
        let moves = self.layout.explained_plan(may_copy);
        if self.is_worthwhile(&moves, 1) { moves } else { Vec::new() }
    }

    /// Whether `moves` are worth their cost: they improve racks, bytes or traffic, use an empty node, or change a
    /// node's count by the tolerance or more. Only the first `ranks` replicas of each set count, so 1 looks at
    /// preferred leaders alone.
    fn is_worthwhile(&self, moves: &[HealingMove], ranks: usize) -> bool {
        let moves: BTreeMap<GroupId, &HealingMove> = moves.iter().map(|it| (it.planned.group, it)).collect();
        let mut counts = BTreeMap::<NodeId, CountChange>::new();
        for LayoutPartition { set, .. } in &self.layout.partitions {
            let before: BTreeSet<NodeId> = set.target().iter().copied().take(ranks).collect();
            let mut after = before.clone();
            if let Some(set_move) = moves.get(&set.group) {
                after = set_move.planned.to.iter().copied().take(ranks).collect();
                let improves_more_than_counts = set_move.cause.is_weight() || set_move.cause == MoveCause::Racks;
                if improves_more_than_counts && before != after {
                    return true;
                }
            }

            for node in before {
                counts.entry(node).or_default().before += 1;
            }
            for node in after {
                counts.entry(node).or_default().after += 1;
            }
        }
        counts.values().any(CountChange::is_significant)
    }

    /// Plans one move that replaces a set's lost nodes. `None` if no node is lost, or no other node has room.
    fn replace_lost(&mut self, index: usize) -> Option<HealingMove> {
        let mut cause = None;
        for from in self.layout.partitions[index].replicas.clone() {
            let Some(loss) = self.loss(&self.layout.partitions[index].set, self.layout.nodes[from].id) else {
                continue;
            };
            let Some(to) = self.best_target(index, from, FILL_MAX) else { break };
            self.replace(index, from, to);
            // A deliberate bug for the simulator's self-test.
            if planted(Bug::HealingDropsReplica) {
                self.layout.partitions[index].replicas.pop();
            }
            cause = Some(loss);
        }
        cause.map(|cause| self.planned(index, cause))
    }

    /// Why one of a set's target nodes is to be replaced.
    fn loss(&self, set: &PlacedSet, node: NodeId) -> Option<MoveCause> {
        let Health { down, dead, full, in_sync, .. } = &self.health;
        // Without a quorum nothing can be copied, and the dead node may have the only copy of some records.
        let in_sync = in_sync.get(&set.group)?;
        // The group's leader may reach a node that the catalog's leader does not.
        let is_reached = in_sync.contains(&node);

        // A move whose target an operator has chosen waits until that target is dead.
        let is_planned = set.healed.is_some() || self.draining.contains(&set.group);
        let is_lost = full.contains(&node) || (down.contains(&node) && !is_reached);
        if is_planned && is_lost && !set.replicas.contains(&node) {
            return Some(MoveCause::LostTarget(node));
        }
        (dead.contains(&node) && !is_reached).then_some(MoveCause::DeadNode(node))
    }

    /// Moves replicas off a node, in this `order`, until its disk is down to the limit.
    fn relieve(&mut self, from: NodeSlot, limit: f64, order: &[usize], moves: &mut Vec<HealingMove>) {
        for &index in order {
            if !self.layout.nodes[from].disk.is_some_and(|disk| disk.is_above(limit)) {
                return;
            }
            let partition = &self.layout.partitions[index];
            let may_leave = partition.can_move || self.lags_only_on_full_disk(index, from);
            if !may_leave || partition.bytes == 0 || !partition.replicas.contains(&from) {
                continue;
            }
            if let Some(to) = self.relief_target(index, from, limit) {
                self.replace(index, from, to);
                moves.push(self.planned(index, MoveCause::Disk(self.layout.nodes[from].id)));
            }
        }
    }

    /// A replica on a full disk takes no records, so its set would wait for ever to be in sync.
    fn lags_only_on_full_disk(&self, index: usize, from: NodeSlot) -> bool {
        let partition = &self.layout.partitions[index];
        let set = &partition.set;
        let source = &self.layout.nodes[from];
        let Some(in_sync) = self.health.in_sync.get(&set.group) else { return false };

        let planned = partition.replicas.iter().map(|slot| self.layout.nodes[*slot].id);
        let is_free = !set.pinned && set.moving_to.is_none() && planned.eq(set.replicas.iter().copied());
        // Of two replicas, the other one is no quorum.
        let others_suffice =
            set.replicas.len() > 2 && set.replicas.iter().all(|node| *node == source.id || in_sync.contains(node));
        !source.has_space && is_free && others_suffice
    }

    /// The best node for the replica on `from`, of those whose disk stays below `fill`.
    fn best_target(&self, index: usize, from: NodeSlot, fill: f64) -> Option<NodeSlot> {
        let Layout { nodes, partitions, taking_part } = &self.layout;
        let partition = &partitions[index];
        let staying: Vec<NodeSlot> = partition.replicas.iter().copied().filter(|slot| *slot != from).collect();
        let fits =
            |slot: NodeSlot, fill| nodes[slot].has_space && nodes[slot].room_below(fill) >= partition.bytes.max(1);
        let limit = self.layout.fill_limit();

        // A node that the set is moving away from still has the log.
        let has_log = |slot: NodeSlot| partition.set.replicas.contains(&nodes[slot].id);
        let others = (0..*taking_part).filter(|slot| !partition.replicas.contains(slot));
        let candidates = others.filter(|slot| has_log(*slot) || fits(*slot, fill));
        candidates.min_by_key(|&slot| {
            let replicas_in_same_rack = self.layout.in_rack_of(slot, &staying);
            let needs_copy = !has_log(slot);
            let exceeds_balancing_limit = !fits(slot, limit);
            // The drawbacks of the node, the most important one first.
            (replicas_in_same_rack, needs_copy, exceeds_balancing_limit, self.counts[slot])
        })
    }

    /// The new replica comes last, so that it is not the preferred leader.
    fn replace(&mut self, index: usize, from: NodeSlot, to: NodeSlot) {
        let partition = &mut self.layout.partitions[index];
        partition.replicas.retain(|slot| *slot != from);
        partition.replicas.push(to);
        partition.can_move = false;
        self.counts[to] += 1;
        self.layout.nodes[from].free(partition.bytes);
        self.layout.nodes[to].occupy(partition.bytes);
    }

    fn planned(&self, index: usize, cause: MoveCause) -> HealingMove {
        let partition = &self.layout.partitions[index];
        self.layout.planned(partition, &partition.replicas, cause)
    }
}
