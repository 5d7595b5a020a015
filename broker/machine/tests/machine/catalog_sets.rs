//! Tests of partitions that share Raft groups: the catalog's rules and stored form.

use busbar_machine::catalog::{
    Catalog, Cleanup, Command, FeatureLevel, Layout, Outcome, PARTITIONS_MAX, Reconfiguration, Topic, TopicConfig,
};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal, TopicId};

use crate::golden;

const ORDERS: TopicId = TopicId::from_bytes([7; 16]);

fn add_nodes(catalog: &mut Catalog, count: u64) {
    for _ in 0..count {
        let register = Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() };
        let _ = catalog.apply(register).into_result().unwrap();
    }
}

fn cluster(nodes: u64) -> Catalog {
    let mut catalog = Catalog::new();
    add_nodes(&mut catalog, nodes);
    catalog
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

fn create_as(name: &str, id: TopicId, partitions: u32, raft_groups: u32) -> Command {
    Command::CreateTopic {
        name: name.into(),
        id,
        partitions,
        config: TopicConfig::default(),
        unreachable: vec![],
        node_replicas_max: Some(500),
        properties: Default::default(),
        assignments: vec![],
        raft_groups: Some(raft_groups),
    }
}

fn create(partitions: u32, raft_groups: u32) -> Command {
    create_as("orders", ORDERS, partitions, raft_groups)
}

fn grow(partitions: u32, raft_groups: Option<u32>) -> Command {
    let name = "orders".into();
    let unreachable = vec![];
    let assignments = vec![];
    Command::GrowTopic { name, id: None, partitions, unreachable, node_replicas_max: 500, assignments, raft_groups }
}

fn with_orders(nodes: u64, partitions: u32, raft_groups: u32) -> Catalog {
    let mut catalog = cluster(nodes);
    let _ = catalog.apply(create(partitions, raft_groups)).into_result().unwrap();
    catalog
}

fn orders(catalog: &Catalog) -> &Topic {
    catalog.topics().by_id(ORDERS).unwrap()
}

fn members(catalog: &Catalog) -> Vec<Vec<u32>> {
    catalog.placement().sets_of(orders(catalog)).map(|set| set.members().map(PartitionId::get).collect()).collect()
}

fn refusal(catalog: &mut Catalog, command: Command) -> Refusal {
    let before = catalog.clone();
    let refusal = catalog.apply(command).into_result().unwrap_err();
    assert_eq!(*catalog, before);
    refusal
}

#[test]
fn partitions_are_dealt_to_the_sets_and_growth_adds_new_ones() {
    let mut catalog = with_orders(3, 5, 3);
    for growth in [grow(9, Some(2)), grow(9, Some(2)), grow(11, None)] {
        assert_eq!(catalog.apply(growth), Outcome::TopicGrown { id: ORDERS });
    }
    assert_eq!(members(&catalog), [&[0, 3][..], &[1, 4], &[2], &[5, 7], &[6, 8], &[9], &[10]]);
    let shared: Vec<bool> = catalog.placement().sets().map(|set| set.is_shared()).collect();
    assert_eq!(shared, [true, true, false, true, true, false, false]);
    let groups: Vec<u64> =
        catalog.placement().partitions_of(orders(&catalog)).map(|(_, set)| set.group.get()).collect();
    assert_eq!(groups, [1, 2, 3, 1, 2, 4, 5, 4, 5, 6, 7]);
    assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&catalog));
    let _ = catalog.apply(Command::DeleteTopic { name: "orders".into(), id: None });
    assert_eq!((catalog.placement().sets().len(), catalog.topics().partition_count()), (0, 0));
}

#[test]
fn the_default_gives_each_node_equally_many_groups() {
    for (nodes, partitions, groups) in
        [(1, 2, 2), (1, 9, 3), (3, 768, 3), (3, 769, 6), (3, 10_000, 42), (5, 16, 5), (20, 16, 16)]
    {
        assert_eq!(
            cluster(nodes).nodes().default_raft_groups(partitions, &[]),
            groups,
            "{partitions} on {nodes} nodes"
        );
    }
    assert_eq!(cluster(5).nodes().default_raft_groups(16, &nodes(&[5])), 4);
}

#[test]
fn topics_with_one_group_have_their_leaders_on_all_nodes() {
    let mut catalog = cluster(5);
    for number in 0..100 {
        let id = TopicId::from_bytes([100 + number; 16]);
        let _ = catalog.apply(create_as(&format!("t{number}"), id, 3, 1)).into_result().unwrap();
    }
    for node in nodes(&[1, 2, 3, 4, 5]) {
        assert_eq!(catalog.placement().sets().filter(|set| set.replicas[0] == node).count(), 20);
    }
    let shards = Command::CreateGroupShards { id: ORDERS, shards: 8, unreachable: vec![] };
    let _ = catalog.apply(shards).into_result().unwrap();
    assert_eq!(catalog.replicas_with_records(), 300);
}

#[test]
fn ten_thousand_partitions_cost_what_their_groups_cost() {
    let catalog = with_orders(3, 10_000, 42);
    for node in nodes(&[1, 2, 3]) {
        assert_eq!(catalog.placement().sets().filter(|set| set.replicas[0] == node).count(), 14);
    }
    assert_eq!(catalog.placement().sets().next().unwrap().name(catalog.topics()), "orders/0,42,...,9996");
    assert!(catalog.encode().len() < 8 << 10, "{} bytes", catalog.encode().len());
    assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&catalog));
}

#[test]
fn the_limits_count_groups_for_nodes_and_partitions_for_the_cluster() {
    let mut catalog = cluster(3);
    assert!(refusal(&mut catalog, create(10_000, 501)).message.contains("limits.replicas_max"));
    for number in 0..PARTITIONS_MAX / 10_000 {
        let id = TopicId::from_bytes([100 + number as u8; 16]);
        let _ = catalog.apply(create_as(&format!("t{number}"), id, 10_000, 40)).into_result().unwrap();
    }
    assert!(refusal(&mut catalog, create(2, 1)).message.contains("only 0 of the cluster's 100000"));
}

#[test]
fn an_impossible_number_of_groups_is_refused() {
    let changed = |change: fn(&mut TopicConfig, &mut Vec<Vec<NodeId>>)| {
        let mut command = create(2, 1);
        let Command::CreateTopic { config, assignments, .. } = &mut command else { unreachable!() };
        change(config, assignments);
        command
    };
    for (command, text) in [
        (create(4, 0), "ask for 1 to 4"),
        (create(4, 5), "ask for 1 to 4"),
        (create(513, 2), "ask for 3 to 513"),
        (changed(|config, _| config.cleanup = Cleanup::Both), "compacted"),
        (changed(|_, assignments| *assignments = vec![nodes(&[1, 2, 3]); 2]), "assigned replicas"),
    ] {
        let refused = refusal(&mut cluster(3), command);
        assert!(refused.reason == Reason::InvalidArgument, "{refused}");
        assert!(refused.message.contains(text), "{refused}");
    }
    assert!(refusal(&mut with_orders(3, 6, 3), grow(8, Some(3))).message.contains("ask for 1 to 2"));
}

#[test]
fn a_topic_with_a_shared_group_becomes_compacted_from_level_5() {
    let compact = |catalog: &Catalog| {
        let config = TopicConfig { cleanup: Cleanup::Compact, ..orders(catalog).config };
        let name = "orders".into();
        let properties = Default::default();
        Command::ReconfigureTopic(Reconfiguration { name, id: ORDERS, number: 1, after_changes: 0, config, properties })
    };
    let mut shared = with_orders(3, 4, 3);
    let mut unshared = with_orders(3, 3, 3);
    let command = compact(&shared);
    assert!(refusal(&mut shared, command.clone()).message.contains("share Raft groups"));
    assert_eq!(unshared.apply(command.clone()), Outcome::TopicAltered { id: ORDERS, changes: 1 });

    let raise = Command::RaiseFeatureLevel { level: FeatureLevel::V5, nodes: nodes(&[1, 2, 3]) };
    for command in [raise, grow(5, None), command, grow(9, Some(2))] {
        let _ = shared.apply(command).into_result().unwrap();
    }
    assert_eq!((orders(&shared).config.cleanup, orders(&shared).partition_count()), (Cleanup::Compact, 9));
    assert_eq!(Catalog::decode(&shared.encode()).unwrap(), shared);

    let config = TopicConfig { cleanup: Cleanup::Delete, keeps_last_record: Some(true), ..orders(&shared).config };
    let name = "orders".into();
    let properties = Default::default();
    let undo = Command::ReconfigureTopic(Reconfiguration {
        name,
        id: ORDERS,
        number: 2,
        after_changes: 1,
        config,
        properties,
    });
    let _ = shared.apply(undo).into_result().unwrap();
    assert!(orders(&shared).config.may_have_gaps(), "followers must still read past the removed records");
    assert!(String::from_utf8_lossy(&shared.encode()).contains(r#""keeps_last_record":true,"was_compacted":true"#));
}

#[test]
fn a_set_moves_as_a_whole_and_once() {
    let mut catalog = with_orders(3, 40, 4);
    add_nodes(&mut catalog, 1);
    let plan = Layout::new(&catalog, &[], &[]).plan();
    assert!(plan.is_sorted_by(|before, after| before.group < after.group), "{plan:?}");
    assert_eq!(plan.iter().filter(|planned| planned.to.contains(&NodeId::new(4))).count(), 3);
    let drain = Command::DrainNode { node: NodeId::new(1), unreachable: vec![] };
    assert_eq!(catalog.clone().apply(drain), Outcome::DrainStarted { moves: 4 });

    let moved = [5, 9].map(|partition| {
        let partition = PartitionId::new(partition);
        catalog.apply(Command::MovePartition { topic: "orders".into(), partition, to: nodes(&[4]) })
    });
    assert!(matches!(moved[0], Outcome::MoveStarted { move_id: 1, .. }), "{moved:?}");
    assert!(moved[0] == moved[1], "{moved:?}");
    let moving = catalog.placement().partitions_of(orders(&catalog)).filter(|(_, set)| set.moving_to.is_some());
    assert!(moving.map(|(number, _)| number.get()).eq((1..40).step_by(4)));
}

#[test]
fn a_snapshot_must_have_each_partition_in_one_set() {
    let text = String::from_utf8(with_orders(3, 4, 2).encode().to_vec()).unwrap();
    let first = r#""partition":0,"shared":{"partitions":2,"step":2}"#;
    let with_first = |partition: u32, partitions: u32, step: u32| {
        let set = format!(r#""partition":{partition},"shared":{{"partitions":{partitions},"step":{step}}}"#);
        text.replace(first, &set)
    };
    assert!(text.contains(first));
    assert!(Catalog::decode(with_first(0, 2, 2).as_bytes()).is_ok());
    for (damaged, what) in [
        (with_first(0, 2, 1), "an overlap"),
        (with_first(0, 2, 4), "a gap"),
        (with_first(0, 2, 0), "a partition twice"),
        (with_first(0, 1, 2), "a shared group of one"),
        (with_first(0, 257, 2), "too many partitions"),
        (with_first(u32::MAX, 2, u32::MAX), "numbers that overflow"),
        (
            text.replace(r#""partition":1,"#, r#""partition":0,"#).replacen(
                r#""partition":0,"#,
                r#""partition":1,"#,
                1,
            ),
            "groups out of order",
        ),
        (text.replace(r#""durability""#, r#""cleanup":"compact","durability""#), "a compacted topic"),
    ] {
        let error = Catalog::decode(damaged.as_bytes()).expect_err(what).to_string();
        assert!(error.contains("of group"), "{what}: {error}");
    }
}

#[test]
fn sharing_keeps_its_stored_form() {
    let mut catalog = cluster(1);
    golden::replay("catalog_sets.txt", |line| {
        let command = Command::decode(line.as_bytes()).unwrap();
        assert_eq!(command.encode(), line.as_bytes());
        let _ = catalog.apply(command).into_result().unwrap();
        assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&catalog));
        String::from_utf8(catalog.encode().to_vec()).unwrap()
    });
}
