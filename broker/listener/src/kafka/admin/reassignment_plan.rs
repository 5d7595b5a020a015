//! Turns a plan for partitions into one target for each of their Raft groups. Pure.
//!
//! Invariants: a group gets a list that the plan has for one of its partitions. The choice starts from the current
//! targets and takes only strict improvements, so a repeated plan moves nothing.
//!
//! Kafka's plan has a list of replicas for each partition, with the preferred leader first. Partitions that share a
//! Raft group must all have the same replicas, so one of their lists is chosen as the group's target.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::PlacedSet;
use busbar_proto::{NodeId, PartitionId};

/// Bounds the work for one request. Generated plans settle in about four rounds.
const ROUNDS_MAX: usize = 32;
/// A misplaced replica counts as this many misplaced leaders. Without a trade between them, leaders stay uneven.
const REPLICA_WEIGHT: i64 = 2;

/// The replicas that a plan asks for, by partition. `None` cancels a move.
pub(super) type Wanted = BTreeMap<PartitionId, Option<Vec<NodeId>>>;

/// The part of a plan that concerns one Raft group.
#[derive(Debug)]
pub(super) struct GroupPlan {
    pub(super) set: PlacedSet,
    wanted: Wanted,
    /// The replica lists that the group may get, the smallest change first. A cancellation has none.
    candidates: Vec<Vec<NodeId>>,
    chosen: usize,
}

impl GroupPlan {
    /// `wanted` has partitions of `set`, at least one. An error says what would work.
    pub(super) fn new(set: PlacedSet, wanted: Wanted, running: &[NodeId]) -> Result<Self, String> {
        let refuse = |advice: &str| {
            Err(format!("partitions {} share a Raft group and move together: {advice}", set.members_text()))
        };
        let lists: BTreeSet<&Vec<NodeId>> = wanted.values().flatten().collect();
        let lengths: BTreeSet<usize> = lists.iter().map(|list| list.len()).collect();
        if !lists.is_empty() && wanted.values().any(Option::is_none) {
            return refuse("cancel the move for all of them, or for none");
        }
        if lengths.len() > 1 {
            return refuse("give them the same number of replicas");
        }
        if lists.len() > 1 && wanted.len() < set.members().len() {
            return refuse("give them the same replicas, or name them all in one request");
        }

        let candidates = candidates(&set, lists.into_iter().cloned().collect(), running);
        Ok(Self { set, wanted, candidates, chosen: 0 })
    }

    /// The group's new replicas. `None` cancels its move.
    pub(super) fn target(&self) -> Option<&[NodeId]> {
        self.candidates.get(self.chosen).map(Vec::as_slice)
    }

    /// The partitions that the plan names.
    pub(super) fn partitions(&self) -> BTreeSet<PartitionId> {
        self.wanted.keys().copied().collect()
    }

    /// How the result differs from what Kafka would do.
    pub(super) fn deviation(&self) -> Option<&'static str> {
        if self.wanted.values().any(|list| list.as_deref() != self.target()) {
            return Some("names different nodes for the partitions of a Raft group");
        }
        let is_partial = self.wanted.len() < self.set.members().len();
        (is_partial && self.target() != Some(self.set.target())).then_some("names only some partitions of a Raft group")
    }

    /// Chooses the candidate whose nodes are furthest below what the plan gives them. `surplus` has, for each node, the
    /// partitions that all groups' choices give it beyond the plan. Returns whether the choice has changed.
    fn improve(&mut self, surplus: &mut Surplus) -> bool {
        let before = self.chosen;
        let Some(current) = self.candidates.get(before) else { return false };
        let partitions = self.wanted.len() as i64;

        // Take this group's partitions off their nodes, so that all candidates are compared on equal terms.
        surplus.add(current, -partitions);

        // A tie keeps the current choice.
        let mut lowest_surplus = surplus.of(current);
        for (index, candidate) in self.candidates.iter().enumerate() {
            let candidate_surplus = surplus.of(candidate);
            if candidate_surplus < lowest_surplus {
                lowest_surplus = candidate_surplus;
                self.chosen = index;
            }
        }

        surplus.add(&self.candidates[self.chosen], partitions);
        self.chosen != before
    }
}

/// Keeps the lists that are worth moving to, and sorts them so that the smallest change comes first.
fn candidates(set: &PlacedSet, mut lists: Vec<Vec<NodeId>>, running: &[NodeId]) -> Vec<Vec<NodeId>> {
    let outside = |list: &[NodeId], nodes: &[NodeId]| list.iter().filter(|node| !nodes.contains(node)).count();
    // A move would wait for a node that is down. The current target stays, or a retry during a restart would move data.
    let fewest_down = lists.iter().map(|list| outside(list, running)).min();
    lists.retain(|list| list == set.target() || Some(outside(list, running)) == fewest_down);

    lists.sort_by_key(|list| {
        let changes_target = list != set.target();
        let replicas_to_copy = outside(list, &set.replicas);
        let changes_leader = list.first() != set.replicas.first();
        (changes_target, replicas_to_copy, changes_leader)
    });
    lists
}

/// Chooses the targets so that each node gets about as many partitions and leaders as the plan gives it. The groups of
/// all topics are balanced together, because a small topic has only one.
pub(super) fn balance(mut groups: Vec<&mut GroupPlan>) {
    let mut surplus = Surplus::default();
    // For each partition, subtract the nodes that the plan asks for, and add those of its group's first choice.
    for group in &groups {
        for list in group.wanted.values().flatten() {
            surplus.add(list, -1);
            surplus.add(group.target().unwrap_or_default(), 1);
        }
    }

    // Each change lowers the weighted sum of the squared surpluses, so none is ever reversed in a cycle.
    for _ in 0..ROUNDS_MAX {
        let mut has_changed = false;
        for group in &mut groups {
            has_changed |= group.improve(&mut surplus);
        }
        if !has_changed {
            break;
        }
    }
}

/// How many more partitions the chosen lists give each node than the plan does.
#[derive(Default)]
struct Surplus {
    replicas: BTreeMap<NodeId, i64>,
    leaders: BTreeMap<NodeId, i64>,
}

impl Surplus {
    fn add(&mut self, list: &[NodeId], partitions: i64) {
        for &node in list {
            *self.replicas.entry(node).or_default() += partitions;
        }
        if let Some(&leader) = list.first() {
            *self.leaders.entry(leader).or_default() += partitions;
        }
    }

    fn of(&self, list: &[NodeId]) -> i64 {
        let replicas: i64 = list.iter().filter_map(|node| self.replicas.get(node)).sum();
        let leaders = list.first().and_then(|node| self.leaders.get(node)).copied().unwrap_or(0);
        REPLICA_WEIGHT * replicas + leaders
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kafka::admin::nodes;

    fn set(partitions: usize, replicas: &[NodeId]) -> PlacedSet {
        let set = json!({
            "group": 1, "topic": busbar_proto::TopicId::from_bytes([1; 16]), "partition": 0, "move_id": 1,
            "shared": {"partitions": partitions, "step": 1}, "replicas": replicas,
        });
        serde_json::from_str(&set.to_string()).unwrap()
    }

    /// An empty list cancels.
    fn wanted(lists: &[&[i32]]) -> Wanted {
        (0..).map(PartitionId::new).zip(lists.iter().map(|list| (!list.is_empty()).then(|| nodes(list)))).collect()
    }

    /// Twelve lists that go round the nodes, as Kafka's tool makes them.
    fn striped(node_count: i32, replicas: i32) -> Vec<Vec<NodeId>> {
        let list = |first: i32| (first..first + replicas).map(|at| at % node_count + 1).collect::<Vec<_>>();
        (0..12).map(|first| nodes(&list(first))).collect()
    }

    /// The targets of groups whose partitions each ask for one of `lists`.
    fn choose(current: &[Vec<NodeId>], lists: &[Vec<NodeId>], running: &[i32]) -> Vec<Vec<NodeId>> {
        let wanted: Wanted = (0..).map(PartitionId::new).zip(lists.iter().cloned().map(Some)).collect();
        let mut groups = Vec::new();
        for replicas in current {
            groups.push(GroupPlan::new(set(lists.len(), replicas), wanted.clone(), &nodes(running)).unwrap());
        }
        balance(groups.iter_mut().collect());
        groups.iter().map(|group| group.target().unwrap().to_vec()).collect()
    }

    #[test]
    fn generated_plans_are_balanced_and_stable() {
        let mut current = striped(3, 1);
        // More replicas, a new node, an emptied node, fewer replicas, and twice the nodes.
        for (node_count, replicas) in [(3, 3), (4, 3), (3, 3), (3, 2), (6, 2)] {
            let lists = striped(node_count, replicas);
            let running: Vec<i32> = (1..=node_count).collect();
            current = choose(&current, &lists, &running);
            assert!(current.iter().all(|list| lists.contains(list)));
            for node in nodes(&running) {
                let held = current.iter().filter(|list| list.contains(&node)).count();
                let led = current.iter().filter(|list| list[0] == node).count();
                assert!(held.abs_diff(12 * lists[0].len() / running.len()) <= 1, "{current:?}");
                assert!(led.abs_diff(12 / running.len()) <= 1, "{current:?}");
            }
            assert_eq!(choose(&current, &lists, &running), current);
            assert_eq!(choose(&current, &lists, &running[1..]), current, "while a node restarts");
        }
    }

    #[test]
    fn the_choice_avoids_stopped_nodes_then_follows_the_plan_then_copies_least() {
        let current = [nodes(&[3])];
        let lists = [nodes(&[1, 2]), nodes(&[1, 2]), nodes(&[3, 4])];
        assert_eq!(choose(&current, &lists, &[1, 3, 4]), [nodes(&[3, 4])]);
        assert_eq!(choose(&current, &lists, &[1, 2, 3, 4]), [nodes(&[1, 2])]);
        assert_eq!(choose(&current, &lists[1..], &[1, 2, 3, 4]), [nodes(&[3, 4])]);
    }

    #[test]
    fn a_plan_is_kept_or_reported_or_refused_with_advice() {
        let plan = |lists: &[&[i32]]| GroupPlan::new(set(3, &nodes(&[1])), wanted(lists), &[]);
        assert!(plan(&[&[], &[3]]).unwrap_err().contains("or for none"));
        assert!(plan(&[&[1, 2], &[3], &[3]]).unwrap_err().contains("the same number"));
        assert!(plan(&[&[2], &[3]]).unwrap_err().contains("name them all"));
        assert!(plan(&[&[2]]).unwrap().deviation().unwrap().contains("only some"));
        assert!(plan(&[&[1], &[2], &[3]]).unwrap().deviation().unwrap().contains("different nodes"));
        assert_eq!(plan(&[&[1]]).unwrap().deviation(), None);
        assert_eq!(plan(&[&[2], &[2], &[2]]).unwrap().deviation(), None);
        assert_eq!(plan(&[&[]]).unwrap().target(), None);
    }
}
