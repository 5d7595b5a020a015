//! Turns a plan for partitions into one step for each of their Raft groups. Pure.
//!
//! Invariants: no partition moves unless the plan names it, so a plan never undoes the move of another partition. A
//! partition gets other nodes than it asked for only if the plan changes its number of replicas.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use busbar_machine::catalog::PartitionSet;
use busbar_proto::NodeId;

/// The replicas that a plan asks for, by partition. `None` cancels a move.
pub(super) type Wanted = BTreeMap<i32, Option<Vec<NodeId>>>;

/// What to do with a Raft group.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Cancel,
    Move(Vec<NodeId>),
    /// A move to one of several lists.
    MoveToChosen(Vec<NodeId>),
}

/// Decides on the groups of one topic.
#[derive(Default)]
pub(super) struct Plan {
    /// The replicas that the choices so far give each node.
    load: BTreeMap<NodeId, usize>,
    running: Vec<NodeId>,
}

impl Plan {
    pub(super) fn new(running: Vec<NodeId>) -> Self {
        Self { running, ..Self::default() }
    }

    /// `wanted` has partitions of `set`, at least one. An error says what would work.
    pub(super) fn step(&mut self, set: &PartitionSet, wanted: &Wanted) -> Result<Step, String> {
        let refuse = |advice: &str| {
            Err(format!("partitions {} share a Raft group and move together: {advice}", set.members_text()))
        };
        let changes_nothing = |to: &Option<Vec<NodeId>>| match to {
            Some(to) => to == set.target(),
            None => set.moving_to.is_none(),
        };
        if wanted.len() < set.members().len() && !wanted.values().all(changes_nothing) {
            return refuse("name them all in one request, with the same replicas");
        }
        let lists: BTreeSet<&Vec<NodeId>> = wanted.values().flatten().collect();
        let Some(&first) = lists.first() else { return Ok(Step::Cancel) };
        if wanted.values().any(Option::is_none) {
            return refuse("cancel the move for all of them, or for none");
        }
        if lists.len() == 1 {
            return Ok(Step::Move(first.clone()));
        }
        if lists.iter().any(|list| list.len() != first.len()) {
            return refuse("give them the same number of replicas");
        }
        if first.len() == set.replicas.len() {
            let example: Vec<u64> = first.iter().map(|node| node.get()).collect();
            return refuse(&format!(
                "give them the same replicas, such as {example:?}, or let `busbar cluster rebalance` or `busbar \
                 cluster drain` plan the moves"
            ));
        }
        let chosen = lists.iter().copied().min_by_key(|list| self.cost(set, list)).unwrap_or(first);
        for node in chosen {
            *self.load.entry(*node).or_default() += 1;
        }
        Ok(Step::MoveToChosen(chosen.clone()))
    }

    /// A retry keeps the move in progress. Otherwise the best list has the fewest nodes that are down, because the move
    /// would wait for them. Then it copies least, then spreads best, then keeps the leader.
    fn cost(&self, set: &PartitionSet, list: &[NodeId]) -> impl Ord + use<> {
        let down = list.iter().filter(|node| !self.running.contains(node)).count();
        let kept = list.iter().filter(|node| set.replicas.contains(node)).count();
        let load: usize = list.iter().filter_map(|node| self.load.get(node)).sum();
        (list != set.target(), down, Reverse(kept), load, list.first() != set.replicas.first())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kafka::admin::nodes;

    /// Partitions 0 and 1.
    fn set(replicas: &[u64], moving_to: Option<&[u64]>) -> PartitionSet {
        let set = json!({
            "group": 1, "topic": busbar_proto::TopicId::from_bytes([1; 16]), "partition": 0, "move_id": 1,
            "shared": {"partitions": 2, "step": 1}, "replicas": replicas, "moving_to": moving_to,
        });
        serde_json::from_str(&set.to_string()).unwrap()
    }

    /// An empty list cancels.
    fn wanted(lists: &[&[i32]]) -> Wanted {
        (0..).zip(lists.iter().map(|list| (!list.is_empty()).then(|| nodes(list)))).collect()
    }

    #[test]
    fn new_replicas_are_spread_over_the_named_nodes() {
        let mut plan = Plan::default();
        let mut choose = |set, lists: &[&[i32]], expected: &[i32]| {
            assert_eq!(plan.step(&set, &wanted(lists)), Ok(Step::MoveToChosen(nodes(expected))));
        };
        choose(set(&[1], None), &[&[1, 2], &[1, 3]], &[1, 2]);
        choose(set(&[2], None), &[&[2, 1], &[2, 3]], &[2, 3]);
        choose(set(&[3], None), &[&[3, 1], &[3, 2]], &[3, 1]);
        choose(set(&[3], None), &[&[4, 5], &[3, 2]], &[3, 2]);
        choose(set(&[1], Some(&[1, 3])), &[&[1, 4], &[1, 3]], &[1, 3]);
    }

    #[test]
    fn a_list_of_running_nodes_is_preferred() {
        for replicas in [&[1][..], &[1, 2, 3]] {
            let step = Plan::new(nodes(&[1, 3])).step(&set(replicas, None), &wanted(&[&[1, 2], &[1, 3]]));
            assert_eq!(step, Ok(Step::MoveToChosen(nodes(&[1, 3]))));
        }
    }

    #[test]
    fn a_plan_that_cannot_be_kept_is_refused_with_advice() {
        let step = |lists: &[&[i32]]| Plan::default().step(&set(&[1], Some(&[2])), &wanted(lists));
        let refused: [(&[&[i32]], &str); 5] = [
            (&[&[3]], "name them all"),
            (&[&[]], "name them all"),
            (&[&[], &[3]], "or for none"),
            (&[&[1, 2], &[3]], "the same number"),
            (&[&[2], &[3]], "such as [2]"),
        ];
        for (lists, advice) in refused {
            assert!(step(lists).is_err_and(|message| message.contains(advice)), "{lists:?}");
        }
        assert_eq!(step(&[&[2]]), Ok(Step::Move(nodes(&[2]))));
        assert_eq!(step(&[&[3], &[3]]), Ok(Step::Move(nodes(&[3]))));
        assert_eq!(step(&[&[], &[]]), Ok(Step::Cancel));
    }
}
