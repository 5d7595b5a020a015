//! Reassignments that name only some partitions of a set.

use busbar_machine::catalog::{
    Catalog, Command, FeatureLevel, HealingCommand, PlacedSet, Properties, Reassignment, TopicConfig,
};
use busbar_proto::{NodeId, PartitionId, TopicId};

#[track_caller]
fn apply(catalog: &mut Catalog, command: Command) {
    catalog.apply(command).into_result().map(drop).unwrap();
}

/// Three nodes, and a topic whose three partitions share a group.
fn catalog(level: FeatureLevel) -> Catalog {
    let mut catalog = Catalog::new();
    apply(&mut catalog, Command::InitCluster { cluster: "demo".into(), incarnation: "abc".into() });
    for node in 1..=3 {
        let address = format!("a:{node}");
        apply(&mut catalog, Command::RegisterNode { node: None, address, peer_address: format!("b:{node}") });
    }
    raise(&mut catalog, level);
    let create = Command::CreateTopic {
        name: "t".into(),
        id: TopicId::from_bytes([1; 16]),
        partitions: 3,
        config: TopicConfig { replicas: 1, ..TopicConfig::default() },
        unreachable: vec![],
        node_replicas_max: None,
        properties: Properties::new(),
        assignments: vec![],
        raft_groups: Some(1),
    };
    apply(&mut catalog, create);
    catalog
}

fn raise(catalog: &mut Catalog, level: FeatureLevel) {
    apply(catalog, Command::RaiseFeatureLevel { level, nodes: (1..=3).map(NodeId::new).collect() });
}

fn set(catalog: &Catalog) -> &PlacedSet {
    catalog.placement().sets().next().unwrap()
}

fn reassignment(catalog: &Catalog, partitions: &[u32], node: u64) -> Command {
    let partitions = partitions.iter().copied().map(PartitionId::new).collect();
    Command::Reassign(Reassignment { group: set(catalog).group, partitions, to: vec![NodeId::new(node)] })
}

fn native_move(partition: u32, node: u64) -> Command {
    Command::MovePartition { topic: "t".into(), partition: PartitionId::new(partition), to: vec![NodeId::new(node)] }
}

/// Returns whether it is accepted, and then finishes the move.
fn reassign(catalog: &mut Catalog, partitions: &[u32], node: u64) -> bool {
    let before = catalog.clone();
    if let Err(refusal) = catalog.apply(reassignment(&before, partitions, node)).into_result() {
        assert!(refusal.message.contains("name them all"), "{refusal}");
        assert_eq!(*catalog, before);
        return false;
    }
    let PlacedSet { group, move_id, .. } = *set(catalog);
    apply(catalog, Command::FinishMove { group, move_id, replicas: vec![NodeId::new(node)] });
    assert_eq!(set(catalog).replicas, [NodeId::new(node)]);
    true
}

#[test]
fn only_what_would_undo_another_partitions_move_is_refused() {
    let catalog = &mut catalog(FeatureLevel::V11);
    assert!(reassign(catalog, &[0], 2));
    assert!(!reassign(catalog, &[1], 3));
    assert!(reassign(catalog, &[0], 1), "a rollback");
    assert!(reassign(catalog, &[1], 1), "the same replicas");
    assert!(!reassign(catalog, &[0], 2));
    assert!(reassign(catalog, &[0, 1], 2));
    apply(catalog, native_move(2, 3));
    assert!(!reassign(catalog, &[0, 1], 1));
    let PlacedSet { group, move_id, .. } = *set(catalog);
    apply(catalog, Command::CancelMove { group, move_id });
    assert!(reassign(catalog, &[1], 1));
    apply(catalog, Command::Healing(HealingCommand::Unpin { topic: None }));
    assert!(reassign(catalog, &[0], 3));
}

#[test]
fn the_stored_forms_are_pinned_and_need_level_11() {
    let catalog = &mut catalog(FeatureLevel::V10);
    apply(catalog, native_move(1, 2));
    assert!(!str::from_utf8(&catalog.encode()).unwrap().contains("requested_for"));
    raise(catalog, FeatureLevel::V11);
    let command = reassignment(catalog, &[0, 2], 3);
    let bytes = command.encode();
    let stored = r#""reassign":{"group":1,"partitions":[0,2],"to":[3]}"#;
    assert!(str::from_utf8(&bytes).unwrap().contains(stored), "{bytes:?}");
    apply(catalog, Command::decode(&bytes).unwrap());
    let snapshot = catalog.encode();
    assert!(str::from_utf8(&snapshot).unwrap().contains(r#""pinned":true,"requested_for":[0,2]"#));
    assert_eq!(Catalog::decode(&snapshot).unwrap(), *catalog);
}
