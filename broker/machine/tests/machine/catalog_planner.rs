//! Properties of a rebalance's plan, for random clusters.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{Catalog, Command, Layout, PlacedSet, PlannedMove};
use busbar_proto::{NodeId, TopicId};
use proptest::{collection::vec, prelude::*, sample::Index, strategy::ValueTree, test_runner::TestRunner};

use crate::catalog_placement::Cluster;

/// A cluster's history: its first nodes, its topics, manual moves, and the nodes that joined later.
#[derive(Clone, Debug)]
struct History {
    first: usize,
    topics: Vec<(u32, u32)>,
    moves: Vec<(Index, Vec<Index>)>,
    joined: usize,
}

fn any_history(moves_max: usize) -> impl Strategy<Value = History> {
    let moves = vec((any::<Index>(), vec(any::<Index>(), 5)), 0..=moves_max);
    (1..7_usize, vec((1..20_u32, 1..=5_u32), 1..7), moves, 0..4_usize)
        .prop_map(|(first, topics, moves, joined)| History { first, topics, moves, joined })
}

impl History {
    fn build(&self) -> Cluster {
        let mut cluster = Cluster::new(&"-".repeat(self.first));
        for &(partitions, replicas) in &self.topics {
            cluster.create(partitions, replicas.min(self.first as u32));
        }
        for (which, picks) in &self.moves {
            let known = cluster.0.placement().sets().nth(which.index(cluster.0.placement().sets().len())).unwrap();
            let mut free: Vec<NodeId> = cluster.0.nodes().ids().collect();
            let to = picks[..known.replicas.len()].iter().map(|pick| free.remove(pick.index(free.len()))).collect();
            let topic = cluster.0.topics().by_id(known.topic).unwrap().name.to_string();
            cluster.ok(Command::MovePartition { topic, partition: known.partition, to });
        }
        cluster.finish_moves();
        cluster.join(&"-".repeat(self.joined));
        cluster
    }
}

/// Carries out the moves through the catalog, which checks them. Returns the number of new replicas.
fn carry_out(cluster: &mut Cluster, moves: &[PlannedMove]) -> usize {
    let number = cluster.0.placement().rebalance().map_or(1, |last| last.number + 1);
    cluster.ok(Command::StartRebalance { number, planned: 0 });
    cluster.ok(Command::ContinueRebalance { number, moves: moves.to_vec(), waiting: 0 });
    assert_eq!(cluster.0.placement().rebalance_moves().count(), moves.len(), "every move is valid");
    assert!(cluster.0.placement().rebalance_moves().all(|known| known.target().len() == known.replicas.len()));
    let copies = cluster.0.placement().rebalance_moves().flat_map(PlacedSet::joining).count();
    cluster.finish_moves();
    cluster.ok(Command::FinishRebalance { number });
    copies
}

fn rebalance(cluster: &mut Cluster) -> usize {
    let moves = Layout::new(&cluster.0, &[], &[]).plan();
    let copies = carry_out(cluster, &moves);
    assert_eq!(Layout::new(&cluster.0, &[], &[]).plan(), [], "a second rebalance has nothing to do");
    copies
}

/// For each node, in how many partitions it is among the first `ranks` replicas.
fn counts(catalog: &Catalog, topic: Option<TopicId>, ranks: usize) -> Vec<usize> {
    let mut counts: BTreeMap<NodeId, usize> = catalog.nodes().iter().map(|node| (node.id, 0)).collect();
    for known in catalog.placement().sets().filter(|known| topic.is_none_or(|id| id == known.topic)) {
        known.replicas.iter().take(ranks).for_each(|node| *counts.get_mut(node).unwrap() += 1);
    }
    counts.into_values().collect()
}

fn replicas(catalog: &Catalog, topic: Option<TopicId>) -> Vec<usize> {
    counts(catalog, topic, usize::MAX)
}

fn spread(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

/// No plan that evens out these counts copies fewer replicas.
fn copies_needed(mut counts: Vec<usize>) -> usize {
    counts.sort_unstable();
    let sum = counts.iter().sum::<usize>();
    let nodes = counts.len();
    counts.iter().enumerate().map(|(rank, count)| ((sum + rank) / nodes).saturating_sub(*count)).sum()
}

fn copies_needed_by(catalog: &Catalog) -> usize {
    let by_topic = catalog.topics().iter().map(|topic| copies_needed(replicas(catalog, Some(topic.id)))).sum();
    copies_needed(replicas(catalog, None)).max(by_topic)
}

/// Fails if a replica could move to a rack that has at least two fewer of its partition.
fn assert_spread_over_racks(catalog: &Catalog) {
    let racks = catalog.nodes().racks();
    for known in catalog.placement().sets() {
        let in_rack = |node: NodeId| racks.count_in_rack_of(node, &known.replicas);
        let most = known.replicas.iter().copied().map(in_rack).max().unwrap();
        let mut free = catalog.nodes().iter().filter(|node| !known.replicas.contains(&node.id));
        assert!(free.all(|node| in_rack(node.id) + 1 >= most), "{known:?}");
    }
}

/// Fails if leaderships could be passed along some chain of partitions to a node that has at least two fewer.
fn assert_leaders_are_as_even_as_possible(catalog: &Catalog) {
    let leaders: BTreeMap<NodeId, usize> = catalog.nodes().ids().zip(counts(catalog, None, 1)).collect();
    for (&start, &count) in &leaders {
        let mut reached = BTreeSet::from([start]);
        for _ in 0..leaders.len() {
            let led: Vec<&PlacedSet> =
                catalog.placement().sets().filter(|known| reached.contains(&known.replicas[0])).collect();
            reached.extend(led.into_iter().flat_map(|known| &known.replicas));
        }
        assert!(reached.iter().all(|node| leaders[node] + 1 >= count), "{leaders:?}");
    }
}

proptest! {
    #![proptest_config(crate::support::seeded(128))]

    #[test]
    fn replicas_become_even_overall_and_in_each_topic(history in any_history(30)) {
        let mut cluster = history.build();
        rebalance(&mut cluster);
        for topic in cluster.0.topics().iter().map(|topic| Some(topic.id)).chain([None]) {
            prop_assert!(spread(&replicas(&cluster.0, topic)) <= 1);
        }
        assert_leaders_are_as_even_as_possible(&cluster.0);
    }

    #[test]
    fn one_topic_takes_the_fewest_copies_possible(mut history in any_history(30)) {
        history.topics.truncate(1);
        let mut cluster = history.build();
        let needed = copies_needed_by(&cluster.0);
        prop_assert_eq!(rebalance(&mut cluster), needed);
    }

    #[test]
    fn racks_are_repaired_and_the_nodes_of_a_rack_become_even(history in any_history(30), racks in "[abc-]{9}") {
        let mut cluster = history.build();
        let nodes: Vec<(NodeId, char)> = cluster.0.nodes().ids().zip(racks.chars()).collect();
        nodes.iter().for_each(|(node, rack)| cluster.set_rack(*node, *rack));
        rebalance(&mut cluster);
        assert_spread_over_racks(&cluster.0);
        assert_leaders_are_as_even_as_possible(&cluster.0);
        for rack in ['a', 'b', 'c'].into_iter().filter(|rack| nodes.iter().any(|node| node.1 == *rack)) {
            let of_rack = replicas(&cluster.0, None).into_iter().zip(&nodes).filter(|(_, node)| node.1 == rack);
            prop_assert!(spread(&of_rack.map(|(count, _)| count).collect::<Vec<_>>()) <= 1);
        }
        cluster.create(7, 0);
        assert_spread_over_racks(&cluster.0);
    }

    #[test]
    fn excluded_nodes_get_nothing(history in any_history(30), down: Index, full: Index, drained: Index) {
        let mut cluster = history.build();
        let nodes: Vec<NodeId> = cluster.0.nodes().ids().collect();
        let down = *down.get(&nodes);
        let full = *full.get(&nodes);
        let _ = cluster.0.apply(Command::DrainNode { node: *drained.get(&nodes), unreachable: vec![down] });
        let moves = Layout::new(&cluster.0, &[down], &[full]).plan();
        for PlannedMove { group, to, .. } in &moves {
            let from = &cluster.0.placement().set(*group).unwrap().replicas;
            prop_assert_eq!((to.contains(&down), to[0] == down), (from.contains(&down), from[0] == down));
            prop_assert!(!to.contains(&full) || from.contains(&full));
            prop_assert!(!from.contains(&down) || from.len() > 2, "a partition without a quorum can't move");
        }
        carry_out(&mut cluster, &moves);
    }
}

/// With several topics, the local search guarantees no bound for a single cluster. So this test bounds the sum over a
/// fixed sample.
#[test]
fn several_topics_take_nearly_the_fewest_copies_possible() {
    let mut runner = TestRunner::deterministic();
    let mut needed = 0;
    let mut copies = 0;
    for _ in 0..512 {
        let history = any_history(30).new_tree(&mut runner).unwrap().current();
        let mut cluster = history.build();
        needed += copies_needed_by(&cluster.0);
        copies += rebalance(&mut cluster);
    }

    assert!(copies * 100 <= needed * 102, "{copies} copies, and at least {needed} are needed");
}

#[test]
fn a_new_node_gets_its_share_of_each_topic_and_nothing_else_is_copied() {
    let mut cluster = Cluster::new("---");
    [12, 4, 40].into_iter().for_each(|partitions| cluster.create(partitions, 3));
    cluster.join("-");
    assert_eq!(rebalance(&mut cluster), 42);
    for topic in cluster.0.topics().iter() {
        assert_eq!(replicas(&cluster.0, Some(topic.id)), [topic.partitions.len() * 3 / 4; 4]);
        assert_eq!(counts(&cluster.0, Some(topic.id), 1), [topic.partitions.len() / 4; 4]);
    }
}

#[test]
fn a_plan_continues_where_another_was_interrupted() {
    let mut cluster = Cluster::new("---");
    cluster.create(60, 3);
    cluster.join("--");
    let moves = Layout::new(&cluster.0, &[], &[]).plan();
    let first = carry_out(&mut cluster, &moves[..moves.len() / 2]);
    assert_eq!(first + rebalance(&mut cluster), 72);
}

#[test]
fn ten_thousand_partitions_are_planned() {
    for (first, joined, topics, partitions) in [("---", "-", 1, 10_000), ("aabbcc", "abcabcabcaab", 100, 100)] {
        let mut cluster = Cluster::new(first);
        (0..topics).for_each(|_| cluster.create(partitions, 3));
        cluster.join(joined);
        rebalance(&mut cluster);
        assert_spread_over_racks(&cluster.0);
        assert!(spread(&counts(&cluster.0, None, 1)) <= 1);
    }
}
