//! Tests of racks, drains, cancelled moves, the replicas of group shards, and the state of a rebalance.

use std::collections::BTreeSet;

use busbar_machine::catalog::{
    Catalog, Command, FeatureLevel, Layout, MOVES_PER_COMMAND_MAX, NODE_ID_MAX, Outcome, PlacedSet, PlannedMove,
    RebalanceState, ReplicaChange, TopicConfig,
};
use busbar_proto::{GroupId, NodeId, PartitionId, Reason, TopicId, limits};

/// A catalog, with shorthands for its commands.
#[derive(Clone, Debug)]
pub(crate) struct Cluster(pub(crate) Catalog);

fn ids(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId::new).collect()
}

impl Cluster {
    /// A cluster at level 2 with one node for each character, which names its rack. `-` is no rack.
    pub(crate) fn new(racks: &str) -> Self {
        let mut cluster = Self(Catalog::new());
        cluster.ok(Command::RaiseFeatureLevel { level: FeatureLevel::V2, nodes: Vec::new() });
        cluster.join(racks);
        cluster
    }

    pub(crate) fn join(&mut self, racks: &str) {
        for rack in racks.chars() {
            self.ok(Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() });
            let node = self.0.nodes().iter().last().unwrap().id;
            self.set_rack(node, rack);
        }
    }

    pub(crate) fn set_rack(&mut self, node: NodeId, rack: char) {
        if rack != '-' {
            self.ok(Command::SetRack { node, rack: Some(rack.into()) });
        }
    }

    pub(crate) fn ok(&mut self, command: Command) {
        let _ = self.0.apply(command).into_result().unwrap();
    }

    /// Creates the next topic: `t0`, `t1` and so on.
    pub(crate) fn create(&mut self, partitions: u32, replicas: u32) {
        let number = self.0.topics().iter().count();
        let name = format!("t{number}");
        let id = TopicId::from_bytes((number as u128).to_be_bytes());
        let config = TopicConfig { replicas, ..TopicConfig::default() };
        self.ok(Command::CreateTopic {
            name,
            id,
            partitions,
            config,
            unreachable: vec![],
            node_replicas_max: None,
            properties: Default::default(),
            assignments: vec![],
            raft_groups: None,
        });
    }

    pub(crate) fn finish_moves(&mut self) {
        let finish = |known: &PlacedSet| {
            Some(Command::FinishMove { group: known.group, move_id: known.move_id, replicas: known.moving_to.clone()? })
        };
        for command in self.0.placement().sets().filter_map(finish).collect::<Vec<_>>() {
            self.ok(command);
        }
    }

    /// Starts to move partition 0 of `t0`.
    fn start_move(&mut self, to: &[u64]) {
        self.ok(Command::MovePartition { topic: "t0".into(), partition: PartitionId::new(0), to: ids(to) });
    }

    fn drain(&mut self, node: u64, unreachable: &[u64]) -> Outcome {
        self.0.apply(Command::DrainNode { node: NodeId::new(node), unreachable: ids(unreachable) })
    }

    fn undrain(&mut self, node: u64) -> Outcome {
        self.0.apply(Command::UndrainNode { node: NodeId::new(node) })
    }

    /// The sorted target of the first partition.
    fn target(&self) -> Vec<u64> {
        let target = self.0.placement().sets().next().unwrap().target();
        target.iter().map(|node| node.get()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn racks_used(&self) -> BTreeSet<usize> {
        let racks = |known: &PlacedSet| -> BTreeSet<_> {
            known.target().iter().map(|node| self.0.nodes().get(*node).unwrap().rack.clone()).collect()
        };
        self.0.placement().sets().map(|known| racks(known).len()).collect()
    }
}

/// One partition on nodes 1, 2 and 3, in a cluster of `nodes`.
fn one_partition(nodes: usize, level: FeatureLevel) -> Cluster {
    let mut cluster = Cluster(Catalog::new());
    cluster.ok(Command::RaiseFeatureLevel { level, nodes: Vec::new() });
    cluster.join("---");
    cluster.create(1, 3);
    cluster.join(&"-".repeat(nodes - 3));
    cluster
}

#[test]
fn new_topics_and_drains_use_as_many_racks_as_there_are() {
    for (racks, used) in [("aabbcc", 3), ("aaaabbc", 3), ("aaaab", 2), ("aabbccdd", 3)] {
        let mut cluster = Cluster::new(racks);
        cluster.create(24, 3);
        assert_eq!(cluster.racks_used(), [used].into(), "{racks}");
        assert!(matches!(cluster.drain(1, &[]), Outcome::DrainStarted { moves: 1.. }));
        assert_eq!(cluster.racks_used(), [used].into(), "{racks}, drained");
    }
}

#[test]
fn a_growing_topic_evens_out_its_own_leaders_and_keeps_to_the_racks() {
    let mut cluster = Cluster::new("aabc");
    cluster.create(1, 3);
    for partitions in 2..=4 {
        // Other topics fill the nodes in between.
        cluster.create(3, 3);
        let name = "t0".into();
        let unreachable = vec![];
        cluster.ok(Command::GrowTopic {
            name,
            id: None,
            partitions,
            unreachable,
            node_replicas_max: 100,
            assignments: vec![],
            raft_groups: None,
        });
    }
    let groups = &cluster.0.topics().by_name("t0").unwrap().partitions;
    let leaders: BTreeSet<NodeId> =
        groups.iter().map(|group| cluster.0.placement().set(*group).unwrap().replicas[0]).collect();
    assert_eq!((leaders.len(), cluster.racks_used()), (4, [3].into()));
}

#[test]
fn an_invalid_rack_is_refused() {
    for rack in ["", "a b", "ä", &"a".repeat(65)] {
        let outcome = Cluster::new("a").0.apply(Command::SetRack { node: NodeId::new(1), rack: Some(rack.into()) });
        assert_eq!(outcome.into_result().unwrap_err().reason, Reason::InvalidArgument, "{rack:?}");
    }
}

#[test]
fn a_drain_redirects_the_moves_that_would_hold_it_up() {
    type Case = (usize, &'static [u64], u64, &'static [u64], &'static [u64], &'static str);
    let cases: [Case; 5] = [
        (4, &[1, 2, 4], 4, &[4], &[1, 2, 3], "the dead target is drained"),
        (5, &[1, 2, 4], 4, &[3, 4], &[1, 2, 5], "the old replica is dead too"),
        (5, &[1, 2, 4], 3, &[3, 4], &[1, 2, 5], "the node is leaving already, for a dead one"),
        (5, &[2, 4, 5], 2, &[2], &[1, 4, 5], "the dead node was to stay"),
        (4, &[1, 2, 3, 4], 4, &[4], &[1, 2, 3], "the dead node was to be a fourth replica"),
    ];
    for level in [FeatureLevel::V1, FeatureLevel::V2] {
        for (nodes, to, drained, dead, want, what) in cases {
            let mut cluster = one_partition(nodes, level);
            cluster.start_move(to);
            for redirect in cluster.0.redirects_before_drain(NodeId::new(drained), &ids(dead)) {
                assert_eq!((level, redirect.required_level()), (FeatureLevel::V1, FeatureLevel::V1));
                cluster.ok(redirect);
            }
            assert!(matches!(cluster.drain(drained, dead), Outcome::DrainStarted { .. }), "{what}");
            assert_eq!(cluster.target(), want, "{what}, at level {level}");
            cluster.finish_moves();
            cluster.ok(Command::RemoveNode { node: NodeId::new(drained) });
        }
    }
}

#[test]
fn an_undrained_node_keeps_what_has_not_left_it() {
    let mut cluster = one_partition(5, FeatureLevel::V2);
    let _ = (cluster.drain(2, &[]), cluster.drain(3, &[]));
    assert_eq!(cluster.target(), [1, 4, 5]);
    assert_eq!(cluster.undrain(2), Outcome::DrainEnded { cancelled: 1 });
    assert_eq!(cluster.target(), [1, 2, 4], "node 3 is still draining");
    assert_eq!(cluster.undrain(3), Outcome::DrainEnded { cancelled: 1 });
    assert_eq!(cluster.target(), [1, 2, 3]);
    cluster.start_move(&[1, 2, 4]);
    assert_eq!(cluster.undrain(3), Outcome::DrainEnded { cancelled: 0 }, "it is not draining");
    assert_eq!(cluster.undrain(9).into_result().unwrap_err().reason, Reason::UnknownNode);
}

#[test]
fn a_cancelled_move_keeps_its_targets_until_it_is_undone() {
    let mut cluster = one_partition(4, FeatureLevel::V2);
    let group = GroupId::new(1);
    cluster.start_move(&[1, 2, 4]);
    let cancel = Command::CancelMove { group, move_id: 1 };
    for _ in 0..2 {
        assert_eq!(cluster.0.apply(cancel.clone()), Outcome::MoveStarted { group, move_id: 2 });
    }
    cluster.ok(Command::FinishMove { group, move_id: 1, replicas: ids(&[1, 2, 4]) });
    assert_eq!(cluster.target(), [1, 2, 3]);
    assert!(cluster.0.placement().set(group).unwrap().involves(NodeId::new(4)), "node 4 may be a voter by now");
    cluster.finish_moves();
    assert!(!cluster.0.placement().set(group).unwrap().involves(NodeId::new(4)));
    cluster.start_move(&[2, 3, 4]);
    assert_eq!(cluster.0.apply(cancel).into_result().unwrap_err().reason, Reason::FailedPrecondition, "a late copy");
    assert_eq!(cluster.target(), [2, 3, 4]);
}

#[test]
fn the_replicas_of_group_shards_follow_the_size_of_the_cluster() {
    let mut cluster = Cluster::new("a");
    cluster.ok(Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 4, unreachable: vec![] });
    let replicas = |cluster: &Cluster| (cluster.0.topics().groups_topic().unwrap().config.replicas, cluster.target());
    cluster.join("b");
    assert!(cluster.0.can_add_replicas(&[]));
    assert!(!cluster.0.can_add_replicas(&ids(&[2])));
    cluster.ok(Command::AddReplicas { unreachable: vec![] });
    assert_eq!(replicas(&cluster), (2, vec![1, 2]));
    cluster.join("ac");
    assert!(!cluster.0.can_add_replicas(&[]), "they are moving");
    cluster.finish_moves();
    cluster.ok(Command::AddReplicas { unreachable: vec![] });
    cluster.finish_moves();
    assert_eq!(replicas(&cluster), (3, vec![1, 2, 4]));
    assert!(!cluster.0.can_add_replicas(&[]));

    assert!(cluster.drain(4, &[3]).into_result().is_err(), "node 3 is only down");
    let _ = (cluster.drain(3, &[]), cluster.drain(4, &[]));
    assert_eq!(replicas(&cluster), (2, vec![1, 2]));
}

#[test]
fn a_rebalance_skips_obsolete_moves_and_cancels_only_its_own() {
    let mut cluster = Cluster::new("---");
    cluster.create(8, 3);
    cluster.join("-");
    let moves = Layout::new(&cluster.0, &[], &[]).plan();
    let start = Command::StartRebalance { number: 1, planned: 6 };
    cluster.ok(start.clone());
    let second = cluster.0.apply(Command::StartRebalance { number: 2, planned: 6 });
    assert_eq!(second, Outcome::RebalanceRecorded { number: 1 });
    let partition = cluster.0.placement().set(moves[0].group).unwrap().partition;
    cluster.ok(Command::MovePartition { topic: "t0".into(), partition, to: ids(&[4]) });
    cluster.ok(Command::ContinueRebalance { number: 1, moves: moves[..3].to_vec(), waiting: 3 });
    assert_eq!(cluster.0.placement().rebalance_moves().count(), 2);
    assert_eq!(Catalog::decode(&cluster.0.encode()).unwrap(), cluster.0);

    assert_eq!(cluster.0.apply(Command::CancelRebalance { number: 1 }), Outcome::RebalanceEnded { cancelled: 2 });
    assert_eq!(cluster.0.placement().sets().filter(|known| known.joining().next().is_some()).count(), 1);
    let cancelled = cluster.0.clone();
    cluster.ok(start);
    cluster.ok(Command::ContinueRebalance { number: 1, moves, waiting: 0 });
    cluster.ok(Command::FinishRebalance { number: 1 });
    assert_eq!(cluster.0, cancelled, "late commands change nothing");
    assert_eq!(cancelled.placement().rebalance().unwrap().state, RebalanceState::Cancelled);
}

#[test]
fn the_largest_step_of_a_rebalance_fits_in_a_command() {
    let to = vec![NodeId::new(NODE_ID_MAX); limits::REPLICAS_MAX as usize];
    let moves = vec![PlannedMove { group: GroupId::new(u64::MAX), after: u64::MAX, to }; MOVES_PER_COMMAND_MAX];
    assert!(Command::ContinueRebalance { number: u64::MAX, moves, waiting: u32::MAX }.encode().len() < 44 << 10);
}

#[test]
fn racks_and_rebalances_keep_their_stored_form() {
    let commands = [
        r#"{"set_rack":{"node":1,"rack":"a"}}"#,
        r#"{"start_rebalance":{"number":1,"planned":2}}"#,
        r#"{"continue_rebalance":{"number":1,"moves":[{"group":1,"after":0,"to":[4,2,3]}],"waiting":1}}"#,
        r#"{"cancel_move":{"group":1,"move_id":1}}"#,
        r#"{"undrain_node":{"node":1}}"#,
        r#"{"add_replicas":{"unreachable":[2]}}"#,
        r#"{"finish_rebalance":{"number":1}}"#,
        r#"{"cancel_rebalance":{"number":1}}"#,
    ];
    let mut cluster = one_partition(4, FeatureLevel::V2);
    for body in commands {
        let stored = format!(r#"{{"version":1,"body":{body}}}"#);
        let command = Command::decode(stored.as_bytes()).unwrap();
        assert_eq!(command.encode(), stored);
        cluster.ok(command);
    }
    let snapshot = String::from_utf8(cluster.0.encode().to_vec()).unwrap();
    assert!(snapshot.contains(r#""draining":false,"rack":"a","rack_reported":true}"#), "{snapshot}");
    let rebalance = r#""rebalance":{"number":1,"state":"finished","started":1,"waiting":0,"moves":[[1,1]]}"#;
    assert!(snapshot.contains(rebalance), "{snapshot}");
}

#[test]
fn a_new_replica_count_follows_racks_drops_dead_nodes_and_is_not_undone_by_a_retry() {
    let mut cluster = Cluster::new("aabbcc");
    cluster.create(12, 1);
    let id = cluster.0.topics().by_name("t0").unwrap().id;
    let change = |number, from, to, down: &[u64]| {
        let name = "t0".to_owned();
        Command::ChangeReplicas(ReplicaChange {
            name,
            id,
            number,
            from,
            to,
            unreachable: ids(down),
            node_replicas_max: 9,
            kept: Vec::new(),
        })
    };
    for (number, from, to, racks) in [(1, 1, 4, 3), (2, 4, 3, 3), (3, 3, 1, 1)] {
        cluster.ok(change(number, from, to, if to == 1 { &[1] } else { &[] }));
        cluster.finish_moves();
        assert!(cluster.0.placement().sets().all(|set| set.replicas.len() == to as usize && !set.pinned));
        assert_eq!(cluster.racks_used(), BTreeSet::from([racks]));
    }
    assert_eq!(cluster.0.placement().sets_on(NodeId::new(1)).count(), 0);
    let before = cluster.0.clone();
    cluster.ok(change(1, 1, 4, &[]));
    for (from, to, reason) in [(3, 2, Reason::FailedPrecondition), (1, 5, Reason::LimitReached)] {
        assert_eq!(cluster.0.apply(change(4, from, to, &[])).into_result().unwrap_err().reason, reason);
    }
    assert_eq!(cluster.0, before);
    // A replica that is still being copied does not displace the one with the records.
    cluster.ok(change(5, 1, 3, &[]));
    cluster.ok(change(6, 3, 1, &[]));
    assert!(cluster.0.placement().sets().all(|set| set.target() == set.replicas));
}
