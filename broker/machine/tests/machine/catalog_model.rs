//! Checks the catalog's invariants after each command of a random history.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{Catalog, Command, ConfigChange, FeatureLevel, Layout, Outcome, Topic, TopicConfig};
use busbar_proto::{GroupId, NodeId, PartitionId, ProducerEpoch, ProducerId, TopicId};
use proptest::{collection::vec, prelude::*, sample::Index};

#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // Most steps are commands.
enum Step {
    Command(Command),
    /// Completes one of the moves in progress.
    Finish(Index),
    /// Repeats the last command, as after a lost response.
    Again,
    /// Starts this many moves of the running rebalance.
    Rebalance(usize),
}

fn any_node() -> impl Strategy<Value = NodeId> {
    (0..9_u64).prop_map(NodeId::new)
}

fn any_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c", "orders", "order", "", "no/name"]).prop_map(str::to_owned)
}

fn any_change() -> impl Strategy<Value = ConfigChange> {
    let limit = || proptest::option::of(0..3_u64);
    let bytes = proptest::option::of(prop::sample::select(vec![9_u32, 2_048, 4_096]));
    (limit(), limit(), bytes).prop_map(|(retention_bytes, retention_ms, max_batch_bytes)| ConfigChange {
        retention_bytes,
        retention_ms,
        max_batch_bytes,
    })
}

fn any_raft_groups() -> impl Strategy<Value = Option<u32>> {
    proptest::option::of(0..4_u32)
}

fn any_command() -> impl Strategy<Value = Command> {
    let address = (0..4_u16).prop_map(|port| format!("a:{port}"));
    let unreachable = vec(any_node(), 0..2).boxed();
    let config = (0..5_u32).prop_map(|replicas| TopicConfig { replicas, ..TopicConfig::default() });
    let id = (0..20_u8).prop_map(|id| TopicId::from_bytes([id; 16])).boxed();
    prop_oneof![
            1 => any_name().prop_map(|cluster| Command::InitCluster { cluster, incarnation: "abc".into() }),
            6 => (proptest::option::of(any_node()), address.clone(), address).prop_map(|(node, address, peer_address)| {
                Command::RegisterNode { node, address, peer_address }
            }),
            2 => (proptest::option::of(any_node()), vec(any_node(), 0..3)).prop_map(|(node, taken)| {
                let supports = FeatureLevel::V1;
    Command::JoinNode { node, address: "a:9".into(), peer_address: "a:9".into(), ticket: None, taken, supports }
            }),
            1 => (id.clone(), 0..4_u32, unreachable.clone()).prop_map(|(id, shards, unreachable)| {
                Command::CreateGroupShards { id, shards, unreachable }
            }),
            4 => (any_name(), id, 0..6_u32, config, unreachable.clone(), any_raft_groups()).prop_map(
                |(name, id, partitions, config, unreachable, raft_groups)| Command::CreateTopic {
                    name, id, partitions, config, unreachable, node_replicas_max: (partitions == 5).then_some(6),
                    properties: Default::default(), assignments: vec![], raft_groups,
                }
            ),
            2 => (any_name(), 0..12_u32, unreachable.clone(), any_raft_groups()).prop_map(
                |(name, partitions, unreachable, raft_groups)| Command::GrowTopic {
                    name, id: None, partitions, unreachable, node_replicas_max: 50, assignments: vec![], raft_groups,
                }
            ),
            1 => any_name().prop_map(|name| Command::DeleteTopic { name, id: None }),
            3 => (any_name(), 0..6_u64, any_change()).prop_map(|(name, number, change)| {
                Command::AlterTopic { name, id: None, number, change }
            }),
            4 => (any_name(), 0..6_u32, vec(any_node(), 0..4)).prop_map(|(topic, partition, to)| {
                Command::MovePartition { topic, partition: PartitionId::new(partition), to }
            }),
            1 => (0..30_u64, 0..3_u64, vec(any_node(), 0..4)).prop_map(|(group, move_id, replicas)| {
                Command::FinishMove { group: GroupId::new(group), move_id, replicas }
            }),
            2 => (any_node(), unreachable).prop_map(|(node, unreachable)| Command::DrainNode { node, unreachable }),
            2 => any_node().prop_map(|node| Command::RemoveNode { node }),
            1 => (0..5_u32).prop_map(|count| Command::AllocateProducerIds { count }),
            3 => (any_name(), 0..4_u64, proptest::option::of(0..4_i16), 0..9_i64).prop_map(
                |(name, instance, renews, now_ms)| {
                    let renews = renews.map(ProducerEpoch::new);
                    Command::ClaimProducer { name, instance, renews, now_ms }
                }
            ),
        ]
}

/// The commands of feature level 2, and the one that raises the level.
fn any_placement_command() -> impl Strategy<Value = Command> {
    let rack = proptest::option::of(prop::sample::select(vec!["a", "b", "no rack"]).prop_map(str::to_owned));
    prop_oneof![
        Just(Command::RaiseFeatureLevel { level: FeatureLevel::V2, nodes: (0..99).map(NodeId::new).collect() }),
        (any_node(), rack).prop_map(|(node, rack)| Command::SetRack { node, rack }),
        any_node().prop_map(|node| Command::UndrainNode { node }),
        (0..9_u64, 0..3_u64).prop_map(|(group, move_id)| Command::CancelMove { group: GroupId::new(group), move_id }),
        vec(any_node(), 0..2).prop_map(|unreachable| Command::AddReplicas { unreachable }),
        (1..3_u64).prop_map(|number| Command::StartRebalance { number, planned: 1 }),
        (1..3_u64).prop_map(|number| Command::CancelRebalance { number }),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => any_command().prop_map(Step::Command),
        4 => any_placement_command().prop_map(Step::Command),
        1 => (0..4_usize).prop_map(Step::Rebalance),
        3 => any::<Index>().prop_map(Step::Finish),
        1 => Just(Step::Again),
    ]
}

/// All ids allocated so far.
#[derive(Default)]
struct Seen {
    removed: BTreeSet<NodeId>,
    groups: BTreeSet<GroupId>,
    groups_gone: BTreeSet<GroupId>,
    assigned: BTreeSet<NodeId>,
    next_producer_id: i64,
    /// The name and instance that own each id and epoch.
    claimed: BTreeMap<(ProducerId, ProducerEpoch), (String, u64)>,
}

fn finish(catalog: &Catalog, which: Index) -> Option<Command> {
    let moving: Vec<_> = catalog.placement().sets().filter(|partition| partition.moving_to.is_some()).collect();
    let partition = moving.get(which.index(moving.len().max(1)))?;
    let replicas = partition.moving_to.clone()?;
    Some(Command::FinishMove { group: partition.group, move_id: partition.move_id, replicas })
}

fn continue_rebalance(catalog: &Catalog, count: usize) -> Option<Command> {
    let number = catalog.placement().running_rebalance()?.number;
    let moves = Layout::new(catalog, &[], &[]).plan().into_iter().take(count).collect();
    Some(Command::ContinueRebalance { number, moves, waiting: 0 })
}

fn check(before: &Catalog, after: &Catalog, command: &Command, outcome: &Outcome, seen: &mut Seen) {
    let changed = before != after;
    assert_eq!(after.version(), before.version() + u64::from(changed), "a change has a version: {command:?}");
    match (command, outcome) {
        (_, Outcome::Refused { message, .. }) => {
            assert!(!changed, "{command:?}");
            assert!(!message.is_empty(), "{command:?}");
        }
        (Command::RegisterNode { node: None, .. }, Outcome::NodeRegistered { node }) => {
            assert!(before.nodes().get(*node).is_none(), "{node} is assigned twice");
            assert!(seen.assigned.insert(*node), "{node} is assigned twice");
        }
        (Command::RegisterNode { node: Some(id), .. }, Outcome::NodeRegistered { node }) => {
            assert_eq!(id, node);
            seen.assigned.insert(*node);
        }
        (Command::JoinNode { taken, .. }, Outcome::NodeRegistered { node }) => {
            assert!(before.nodes().get(*node).is_none(), "{node} was already in use");
            assert!(seen.assigned.insert(*node), "{node} was already in use");
            assert!(!taken.contains(node), "{node} is reserved for another node");
        }
        (Command::AlterTopic { change, .. }, Outcome::TopicAltered { id, .. }) => {
            check_altered([before, after].map(|catalog| catalog.topics().by_id(*id).unwrap()), change, changed);
        }
        (Command::DrainNode { node, .. }, Outcome::DrainStarted { .. }) => {
            assert!(
                after.placement().sets().all(|partition| !partition.target().contains(node)),
                "{node} keeps a replica"
            );
        }
        (Command::RemoveNode { node }, Outcome::NodeRemoved { .. }) => {
            assert_eq!(before.placement().sets_on(*node).count(), 0);
            seen.removed.insert(*node);
        }
        (_, Outcome::ProducerIds { start, count }) => {
            assert!(*start >= ProducerId::new(seen.next_producer_id), "producer ids are handed out twice");
            seen.next_producer_id = start.get() + i64::from(*count);
        }
        (Command::ClaimProducer { name, instance, renews, .. }, Outcome::ProducerClaimed { id, epoch }) => {
            check_claim(after, (name, *instance, *renews), (*id, *epoch), changed, seen);
        }
        _ => (),
    }
    check_placement(before, after, command, seen);
    check_sets(before, after);
}

/// Checks where the replicas are, and that nothing which was removed comes back.
fn check_placement(before: &Catalog, after: &Catalog, command: &Command, seen: &mut Seen) {
    let unreachable: &[NodeId] = match command {
        Command::CreateTopic { unreachable, .. }
        | Command::GrowTopic { unreachable, .. }
        | Command::DrainNode { unreachable, .. }
        | Command::AddReplicas { unreachable } => unreachable,
        _ => &[],
    };
    for partition in after.placement().sets() {
        for replicas in [&partition.replicas].into_iter().chain(&partition.moving_to) {
            assert!(!replicas.is_empty());
            assert_eq!(replicas.iter().collect::<BTreeSet<_>>().len(), replicas.len(), "two replicas on one node");
            assert!(replicas.iter().all(|&node| after.nodes().get(node).is_some()), "a replica on no node");
        }
        let is_new = before.placement().set(partition.group).is_none();
        let is_planned = partition.moving_to.is_some() && before.placement().set(partition.group) != Some(partition);
        let was_there =
            |node: &&NodeId| before.placement().set(partition.group).is_some_and(|was| was.involves(**node));
        if is_new || is_planned {
            let mut joining = partition.target().iter().filter(|node| !was_there(node));
            assert!(joining.all(|node| !unreachable.contains(node)), "an unreachable node gets a replica");
            assert!(seen.groups.insert(partition.group) || !is_new, "{} is used twice", partition.group);
        }
    }
    let gone = before
        .placement()
        .sets()
        .map(|partition| partition.group)
        .filter(|&group| after.placement().set(group).is_none());
    seen.groups_gone.extend(gone);
    assert!(seen.groups_gone.iter().all(|&group| after.placement().set(group).is_none()), "a group is back");
    assert!(
        seen.removed.iter().all(|&node| after.nodes().get(node).is_none() && after.nodes().is_removed(node)),
        "a node is back"
    );
    assert!(after.topics().iter().all(|topic| after.topics().by_name(topic.name.as_str()) == Some(topic)));
}

/// Checks that each partition is in exactly one set, and stays there.
fn check_sets(before: &Catalog, after: &Catalog) {
    for set in after.placement().sets() {
        assert!(set.members().all(|member| after.set_of(set.topic, member) == Some(set)));
        assert!(before.placement().set(set.group).is_none_or(|was| was.members().eq(set.members())));
        assert_eq!(set.is_shared(), set.members().len() > 1);
    }
    assert_eq!(
        after.placement().sets().map(|set| set.members().len()).sum::<usize>(),
        after.topics().partition_count()
    );
    assert_eq!(
        after.topics().iter().flat_map(|topic| after.placement().sets_of(topic)).count(),
        after.placement().sets().len()
    );
}

/// Checks that only the named settings changed.
fn check_altered([was, is]: [&Topic; 2], change: &ConfigChange, changed: bool) {
    let limit = |change: Option<u64>, was: Option<u64>| change.map_or(was, |limit| (limit > 0).then_some(limit));
    let wanted = TopicConfig {
        retention_bytes: limit(change.retention_bytes, was.config.retention_bytes),
        retention_ms: limit(change.retention_ms, was.config.retention_ms),
        max_batch_bytes: change.max_batch_bytes.unwrap_or(was.config.max_batch_bytes),
        ..was.config
    };
    assert_eq!(is.config, if changed { wanted } else { was.config });
    assert_eq!(is.changes.count(), was.changes.count() + u64::from(changed));
}

fn check_claim(
    after: &Catalog,
    (name, instance, renews): (&String, u64, Option<ProducerEpoch>),
    (id, epoch): (ProducerId, ProducerEpoch),
    changed: bool,
    seen: &mut Seen,
) {
    let owner = seen.claimed.entry((id, epoch)).or_insert_with(|| (name.clone(), instance));
    assert_eq!(*owner, (name.clone(), instance), "{id} epoch {epoch} is handed out twice");
    assert!(changed || instance != 0, "without a number each claim is another instance");
    let named = after.producers().by_id(id).unwrap();
    assert_eq!(named.name, *name);
    assert_eq!(named.id, id);
    assert_eq!(named.epoch, epoch);
    for epoch in (0..=epoch.get()).map(ProducerEpoch::new) {
        // Exactly the instance's own epochs may write.
        let is_ours = seen.claimed.get(&(id, epoch)).is_some_and(|owner| *owner == (name.clone(), instance));
        let held = epoch >= named.oldest_epoch;
        assert_eq!(named.replaces(id, epoch).is_none(), held);
        assert!(is_ours || !held || instance == 0, "{id} epoch {epoch} of another instance may write");
    }
    assert!(renews.is_none_or(|renews| epoch > renews || !changed), "a renewal gives a newer epoch");
    seen.next_producer_id = seen.next_producer_id.max(id.get() + 1);
}

proptest! {
    #![proptest_config(crate::support::seeded(32))]

    #[test]
    fn invariants_hold(steps in vec(any_step(), 1..120)) {
        let mut catalog = Catalog::new();
        let mut twin = Catalog::new();
        let mut seen = Seen::default();
        let mut last = None;
        for step in steps {
            let (command, is_again) = match step {
                Step::Command(command) => (Some(command), false),
                Step::Finish(which) => (finish(&catalog, which), false),
                Step::Rebalance(count) => (continue_rebalance(&catalog, count), false),
                Step::Again => (last.clone(), true),
            };
            let Some(command) = command else { continue };
            let before = catalog.clone();
            let outcome = catalog.apply(command.clone());
            // A replica restored from a snapshot must behave the same.
            twin = Catalog::decode(&twin.encode()).unwrap();
            let command_read = Command::decode(&command.encode()).unwrap();
            prop_assert_eq!(twin.apply(command_read), outcome.clone());
            prop_assert_eq!(twin.encode(), catalog.encode());
prop_assert_eq!(&twin, &catalog, "the running totals equal a new count");
            check(&before, &catalog, &command, &outcome, &mut seen);
            let is_meant_to_add = matches!(
                command,
                Command::RegisterNode { node: None, .. }
                    | Command::JoinNode { node: None, .. }
                    | Command::AllocateProducerIds { .. }
            );
            let is_meant_to_add = is_meant_to_add || matches!(command, Command::ClaimProducer { instance: 0, .. });
            if is_again && !is_meant_to_add {
                prop_assert_eq!(&before, &catalog, "a repeated command changes nothing more");
            }
            last = Some(command);
        }
    }

    #[test]
    fn any_bytes_are_decoded_or_an_error(bytes in vec(any::<u8>(), 0..60), at: Index, to: u8) {
        let _ = (Command::decode(&bytes), Outcome::decode(&bytes), Catalog::decode(&bytes));
        let mut catalog = Catalog::new();
        let _ = catalog.apply(Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() });
        let config = TopicConfig::default();
        let _ = catalog.apply(Command::CreateTopic {
            name: "a".into(), id: TopicId::from_bytes([1; 16]), partitions: 3, config, unreachable: vec![],
            node_replicas_max: None,
            properties: Default::default(), assignments: vec![], raft_groups: Some(2),
        });
        let mut damaged = catalog.encode().to_vec();
        *at.get_mut(&mut damaged) = to;
        if let Ok(read) = Catalog::decode(&damaged) {
            prop_assert_eq!(Catalog::decode(&read.encode()), Ok(read));
        }
    }
}
