//! Tests of the catalog's errors, limits, name suggestions and snapshot validation.

use busbar_machine::{
    catalog::{
        Catalog, Cleanup, Command, ConfigChange, GROUPS_TOPIC, Outcome, PRODUCER_IDS_PER_BLOCK_MAX, TopicConfig,
        TopicKind,
    },
    codec::DecodeError,
};
use busbar_proto::{GroupId, NodeId, PartitionId, ProducerEpoch, ProducerId, Reason, TopicId, limits};

fn cluster(nodes: u64) -> Catalog {
    let mut catalog = Catalog::new();
    let init = Command::InitCluster { cluster: "demo".into(), incarnation: "abc".into() };
    let _ = catalog.apply(init);
    for node in 1..=nodes {
        let address = format!("a:{}", 7_000 + node);
        let peer_address = format!("a:{}", 8_000 + node);
        let _ = catalog.apply(Command::RegisterNode { node: None, address, peer_address });
    }
    catalog
}

fn create(name: &str, id: u8, partitions: u32) -> Command {
    Command::CreateTopic {
        name: name.into(),
        id: TopicId::from_bytes([id; 16]),
        partitions,
        config: TopicConfig::default(),
        unreachable: vec![],
        node_replicas_max: None,
        properties: Default::default(),
        assignments: vec![],
        raft_groups: None,
    }
}

fn reason(outcome: Outcome) -> Reason {
    outcome.into_result().unwrap_err().reason
}

#[test]
fn suggests_the_closest_topic_name() {
    let mut catalog = cluster(1);
    for (id, name) in ["orders", "orders-eu", "payments", "x", "Logs"].into_iter().enumerate() {
        let _ = catalog.apply(create(name, id as u8, 1));
    }
    for (name, want) in [
        ("order", Some("orders")),
        ("odrers", Some("orders")),
        ("ORDERS", Some("orders")),
        ("orders-us", Some("orders-eu")),
        ("logs", Some("Logs")),
        ("payment", Some("payments")),
        ("y", Some("x")),
        ("yy", None),
        ("invoices", None),
        ("", Some("x")),
        ("ördërs", Some("orders")),
    ] {
        assert_eq!(catalog.topics().closest_name(name), want, "{name:?}");
    }
    let refusal = catalog.topics().unknown("order");
    assert_eq!(refusal.message, "there is no topic 'order': did you mean 'orders'?");
    assert!(catalog.topics().unknown(&"ä".repeat(100_000)).message.len() < 1_000, "a message has bounds");
}

#[test]
fn producer_ids_are_handed_out_once() {
    let mut catalog = cluster(1);
    let mut next = 1;
    for count in [1, 1_000, PRODUCER_IDS_PER_BLOCK_MAX, 1] {
        let want = Outcome::ProducerIds { start: ProducerId::new(next), count };
        assert_eq!(catalog.apply(Command::AllocateProducerIds { count }), want);
        next += i64::from(count);
    }
    for count in [0, PRODUCER_IDS_PER_BLOCK_MAX + 1] {
        assert_eq!(reason(catalog.apply(Command::AllocateProducerIds { count })), Reason::InvalidArgument);
    }
}

#[test]
fn partitions_have_a_limit_over_all_topics() {
    let mut catalog = cluster(1);
    for id in 0..10 {
        assert!(matches!(catalog.apply(create(&format!("t{id}"), id, 10_000)), Outcome::TopicCreated { .. }));
    }
    let refusal = catalog.apply(create("one-more", 99, 1)).into_result().unwrap_err();
    assert_eq!(refusal.reason, Reason::LimitReached);
    assert!(refusal.message.contains("only 0 of the cluster's 100000 are left"), "{refusal}");
}

#[test]
fn a_topic_without_nodes_is_refused() {
    assert_eq!(reason(cluster(0).apply(create("orders", 1, 1))), Reason::FailedPrecondition);
}

#[test]
fn the_last_node_stays() {
    let mut catalog = cluster(1);
    let node = NodeId::new(1);
    assert_eq!(catalog.apply(Command::DrainNode { node, unreachable: vec![] }), Outcome::DrainStarted { moves: 0 });
    assert_eq!(reason(catalog.apply(Command::RemoveNode { node })), Reason::FailedPrecondition);
}

#[test]
fn queries_agree() {
    let mut catalog = cluster(3);
    let _ = catalog.apply(create("orders", 1, 4));
    let topic = catalog.topics().by_name("orders").unwrap();
    assert_eq!(Some(topic), catalog.topics().by_id(TopicId::from_bytes([1; 16])));
    for (number, &group) in topic.partitions.iter().enumerate() {
        let partition = catalog.placement().set(group).unwrap();
        assert_eq!(Some(partition), catalog.set_of(topic.id, PartitionId::new(number as u32)));
        assert_eq!(partition.name(catalog.topics()), format!("orders/{number}"));
        for &node in &partition.replicas {
            assert!(catalog.placement().sets_on(node).any(|other| other == partition));
        }
    }
    assert_eq!(catalog.set_of(topic.id, PartitionId::new(4)), None);
    assert_eq!(catalog.placement().set(GroupId::CATALOG), None);
    assert!(catalog.topics().by_name("no/name").is_none());
}

#[test]
fn commands_are_readable_json() {
    let text = br#"{"version":1,"body":{"move_partition":{"topic":"orders","partition":3,"to":[2,3]}}}"#;
    let to = vec![NodeId::new(2), NodeId::new(3)];
    let command = Command::MovePartition { topic: "orders".into(), partition: PartitionId::new(3), to };
    assert_eq!(Command::decode(text), Ok(command.clone()));
    assert_eq!(&command.encode()[..], text);
    let refused = br#"{"version":1,"body":{"refused":{"reason":"UNKNOWN_TOPIC","message":"m"}}}"#;
    let outcome = Outcome::Refused { reason: Reason::UnknownTopic, message: "m".into() };
    assert_eq!(Outcome::decode(refused), Ok(outcome.clone()));
    assert_eq!(&outcome.encode()[..], refused);
}

#[test]
fn unknown_versions_and_fields_are_rejected() {
    for (text, want) in [
        (
            r#"{"version":2,"body":{"from":"the future"}}"#,
            "a catalog command has format version 2, this build reads version 1: upgrade this node",
        ),
        (
            r#"{"version":1,"body":{"remove_node":{"node":1,"force":true}}}"#,
            "a catalog command has an invalid JSON: unknown field `force`",
        ),
        (r#"{"version":1,"body":{"fly":{}}}"#, "a catalog command has an invalid JSON: unknown variant `fly`"),
        ("", "a catalog command has an invalid JSON: EOF"),
        ("[[[[", "a catalog command has an invalid JSON: "),
    ] {
        let error = Command::decode(text.as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with(want), "{text}: {error}");
    }
}

fn claim(name: &str, instance: u64, now_ms: i64) -> Command {
    Command::ClaimProducer { name: name.into(), instance, renews: None, now_ms }
}

fn claimed(outcome: Outcome) -> (i64, i16) {
    match outcome {
        Outcome::ProducerClaimed { id, epoch } => (id.get(), epoch.get()),
        other => panic!("not claimed: {other:?}"),
    }
}

#[test]
fn a_delayed_claim_does_not_take_the_name_back() {
    let mut catalog = cluster(1);
    for instance in 1..=5 {
        assert_eq!(claimed(catalog.apply(claim("relay", instance, 0))), (1, instance as i16 - 1));
    }
    let before = catalog.clone();
    for instance in 1..=4 {
        assert_eq!(reason(catalog.apply(claim("relay", instance, 9))), Reason::ProducerFenced);
    }
    assert_eq!(claimed(catalog.apply(claim("relay", 5, 9))), (1, 4), "its own, again");
    assert_eq!(catalog, before);
    let named = catalog.producers().by_id(ProducerId::new(1)).unwrap();
    for (epoch, want) in [(3, Some(4)), (4, None), (5, None)] {
        let replaced = named.replaces(ProducerId::new(1), ProducerEpoch::new(epoch));
        assert_eq!(replaced, want.map(ProducerEpoch::new), "{epoch}");
    }
}

#[test]
fn a_name_that_has_used_up_its_epochs_gets_another_id() {
    let mut catalog = cluster(1);
    for epoch in 0..=i16::MAX {
        assert_eq!(claimed(catalog.apply(claim("relay", 0, 0))), (1, epoch));
    }
    assert_eq!(claimed(catalog.apply(claim("relay", 9, 0))), (2, 0));
    let retired = catalog.producers().by_id(ProducerId::new(1)).unwrap();
    assert!(retired.replaces(ProducerId::new(1), ProducerEpoch::new(i16::MAX)).is_some(), "all of it is fenced");
    assert_eq!(retired.replaces(ProducerId::new(2), ProducerEpoch::new(0)), None);
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog.clone()));
    for epoch in 0..i16::MAX {
        let renews = Some(ProducerEpoch::new(epoch));
        let renewal = Command::ClaimProducer { name: "relay".into(), instance: 9, renews, now_ms: 0 };
        assert_eq!(claimed(catalog.apply(renewal)), (2, epoch + 1));
    }
    let renews = Some(ProducerEpoch::new(i16::MAX));
    let renewal = Command::ClaimProducer { name: "relay".into(), instance: 9, renews, now_ms: 0 };
    assert_eq!(reason(catalog.apply(renewal)), Reason::FailedPrecondition, "partitions still use the id");
}

#[test]
fn a_full_name_table_evicts_the_oldest_claim() {
    let mut catalog = cluster(1);
    for number in 0..limits::NAMED_PRODUCERS_MAX as i64 {
        let _ = claimed(catalog.apply(claim(&format!("relay-{number}"), 1, number)));
    }
    let week = limits::PRODUCER_NAME_KEPT_MS;
    assert_eq!(reason(catalog.apply(claim("one-more", 1, week))), Reason::LimitReached);
    assert_eq!(claimed(catalog.apply(claim("relay-0", 2, week))).1, 1, "known names still work");
    let _ = claimed(catalog.apply(claim("one-more", 1, week + 2)));
    assert_eq!(catalog.producers().named().len(), limits::NAMED_PRODUCERS_MAX);
    assert!(catalog.producers().by_id(ProducerId::new(2)).is_none(), "relay-1 was evicted");
    assert!(catalog.producers().by_id(ProducerId::new(1)).is_some());
    let renews = Some(ProducerEpoch::new(0));
    let renewal = Command::ClaimProducer { name: "relay-1".into(), instance: 1, renews, now_ms: week };
    assert_eq!(reason(catalog.apply(renewal)), Reason::ProducerFenced);
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog));
}

#[test]
fn a_snapshot_has_named_producers_once_there_are_some() {
    let mut catalog = cluster(0);
    let without = catalog.encode();
    assert!(!std::str::from_utf8(&without).unwrap().contains("named_producers"), "an empty field is omitted");
    let _ = claimed(catalog.apply(claim("relay", 7, 5)));
    let _ = claimed(catalog.apply(claim("relay", 8, 6)));
    let text = String::from_utf8(catalog.encode().to_vec()).unwrap();
    let want = concat!(
        r#""named_producers":[{"name":"relay","id":1,"epoch":1,"oldest_epoch":1,"instance":8,"former":[7],"#,
        r#""claimed_ms":6}]"#,
    );
    assert!(text.contains(want), "{text}");
    for (name, from, to) in [
        ("an unallocated id", r#""name":"relay","id":1"#, r#""name":"relay","id":2"#),
        ("no id", r#""name":"relay","id":1"#, r#""name":"relay","id":0"#),
        ("epochs in the wrong order", r#""oldest_epoch":1"#, r#""oldest_epoch":2"#),
        ("an invalid name", r#""name":"relay""#, r#""name":"re/lay""#),
        ("too many that were replaced", r#""former":[7]"#, r#""former":[7,6,5,4,3]"#),
        ("an id twice", r#""claimed_ms":6"#, r#""claimed_ms":6,"retired":1"#),
    ] {
        assert!(text.contains(from), "{name}: {text}");
        let error = Catalog::decode(text.replacen(from, to, 1).as_bytes());
        assert!(matches!(error, Err(DecodeError::Invalid { .. })), "{name}: {error:?}");
    }
}

#[test]
fn snapshot_encoding_is_stable() {
    let mut catalog = cluster(2);
    let _ = catalog.apply(create("orders", 1, 1));
    let _ = catalog.apply(Command::DrainNode { node: NodeId::new(2), unreachable: vec![] });
    let want = concat!(
        r#"{"version":1,"body":{"cluster":{"name":"demo","incarnation":"abc"},"changes":4,"next_node_id":3,"#,
        r#""next_group_id":2,"next_producer_id":1,"nodes":["#,
        r#"{"id":1,"address":"a:7001","peer_address":"a:8001","draining":false},"#,
        r#"{"id":2,"address":"a:7002","peer_address":"a:8002","draining":false}],"removed_nodes":[],"topics":["#,
        r#"{"id":"01010101010101010101010101010101","name":"orders","config":{"replicas":2,"durability":"fsync","#,
        r#""retention_bytes":null,"retention_ms":null,"max_batch_bytes":1048576}}],"partitions":["#,
        r#"{"group":1,"topic":"01010101010101010101010101010101","partition":0,"replicas":[1,2],"move_id":0}]}}"#,
    );
    assert_eq!(std::str::from_utf8(&catalog.encode()), Ok(want));
    assert_eq!(Catalog::decode(want.as_bytes()), Ok(catalog));
}

#[test]
fn invalid_snapshots_are_rejected() {
    let mut catalog = cluster(3);
    let _ = catalog.apply(create("orders", 1, 2));
    let text = String::from_utf8(catalog.encode().to_vec()).unwrap();
    for (name, from, to) in [
        ("an unallocated node id", r#""next_node_id":4"#, r#""next_node_id":3"#),
        ("an unallocated group id", r#""next_group_id":3"#, r#""next_group_id":2"#),
        ("a replica nowhere", r#""replicas":[1,2,3]"#, r#""replicas":[1,2,9]"#),
        ("a replica twice", r#""replicas":[1,2,3]"#, r#""replicas":[1,2,2]"#),
        ("no replica", r#""replicas":[1,2,3]"#, r#""replicas":[]"#),
        ("a group twice", r#""group":2"#, r#""group":1"#),
        ("the catalog's group", r#""group":1"#, r#""group":0"#),
        ("a hole in the partitions", r#""partition":1"#, r#""partition":2"#),
        ("a removed node that is there", r#""removed_nodes":[]"#, r#""removed_nodes":[2]"#),
        (
            "a topic name twice",
            r#""topics":[{"#,
            r#""topics":[{"id":"00000000000000000000000000000000","name":"orders","config":{"replicas":1,"durability":"fsync","retention_bytes":null,"retention_ms":null,"max_batch_bytes":1048576}},{"#,
        ),
        (
            "a deleted topic that is there",
            r#""partitions":["#,
            r#""deleted_topics":["01010101010101010101010101010101"],"partitions":["#,
        ),
        ("an invalid configuration", r#""max_batch_bytes":1048576"#, r#""max_batch_bytes":0"#),
        ("an invalid name", r#""name":"orders""#, r#""name":"or/ders""#),
        ("a field too many", r#""changes""#, r#""x":1,"changes""#),
    ] {
        assert!(text.contains(from), "{name}: {text}");
        let error = Catalog::decode(text.replacen(from, to, 1).as_bytes());
        assert!(matches!(error, Err(DecodeError::Invalid { .. })), "{name}: {error:?}");
    }
}

#[test]
fn group_shards_are_created_once_and_are_internal() {
    let mut catalog = cluster(3);
    let shards = |id: u8, unreachable: &[u64]| Command::CreateGroupShards {
        id: TopicId::from_bytes([id; 16]),
        shards: 4,
        unreachable: unreachable.iter().copied().map(NodeId::new).collect(),
    };
    let created = Outcome::TopicCreated { id: TopicId::from_bytes([1; 16]) };
    assert_eq!(catalog.apply(shards(1, &[3])), created);
    let version = catalog.version();
    assert_eq!(catalog.apply(shards(2, &[])), created, "the first one counts");
    assert_eq!(catalog.version(), version);
    let topic = catalog.topics().groups_topic().unwrap();
    assert_eq!((topic.kind, topic.partitions.len(), topic.config.replicas), (TopicKind::Groups, 4, 3));
    assert!(
        catalog.placement().sets().all(|partition| partition.replicas.len() == 3),
        "a node that is down for a moment counts"
    );
    assert_eq!(reason(catalog.apply(create(GROUPS_TOPIC, 9, 1))), Reason::InvalidName);
    assert_eq!(reason(catalog.apply(create("__mine", 9, 1))), Reason::InvalidName);
    let delete = Command::DeleteTopic { name: GROUPS_TOPIC.into(), id: None };
    assert_eq!(reason(catalog.apply(delete)), Reason::InvalidName);
    assert_eq!(catalog.topics().closest_name("__group"), None, "it is never suggested");
    assert_eq!(catalog.topics().require_records(GROUPS_TOPIC).unwrap_err().reason, Reason::UnknownTopic);
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog.clone()));
    // With enough nodes, an unreachable one gets no replica.
    let mut larger = cluster(4);
    let _ = larger.apply(shards(1, &[2]));
    assert!(larger.placement().sets().all(|partition| !partition.replicas.contains(&NodeId::new(2))));
    assert_eq!(reason(Catalog::new().apply(shards(1, &[]))), Reason::FailedPrecondition);
}

#[test]
fn a_joining_node_gets_an_unused_id() {
    let mut catalog = cluster(0);
    let join = |node: Option<u64>, port: u16| Command::JoinNode {
        supports: Default::default(),
        node: node.map(NodeId::new),
        address: format!("b:{port}"),
        peer_address: format!("c:{port}"),
        ticket: Some(u64::from(port)),
        taken: [1, 2, 3].map(NodeId::new).to_vec(),
    };
    let registered = |id: u64| Outcome::NodeRegistered { node: NodeId::new(id) };
    // Nodes 1 to 3 vote on the catalog, and none of them has registered yet.
    assert_eq!(catalog.apply(join(None, 1)), registered(4));
    let address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let initial_node = Command::RegisterNode { node: Some(NodeId::new(3)), address, peer_address };
    assert_eq!(catalog.apply(initial_node), registered(3));
    assert_eq!(catalog.apply(join(Some(7), 2)), registered(7));
    assert_eq!(catalog.apply(join(None, 3)), registered(8));
    let before = catalog.clone();
    // A retry: the response was lost, or the node exited before it stored its id.
    for (node, port, id) in [(None, 1, 4), (Some(7), 2, 7), (None, 2, 7), (None, 3, 8)] {
        assert_eq!(catalog.apply(join(node, port)), registered(id), "{node:?} at {port}");
    }
    for known in [2, 3, 4, 7] {
        assert_eq!(reason(catalog.apply(join(Some(known), 9))), Reason::FailedPrecondition, "{known}");
    }
    assert_eq!(catalog, before, "no address changed and no node was added");
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog.clone()));
    // A data directory without an id that is copied to another machine is another node.
    let Command::JoinNode { node, address, taken, supports, .. } = join(None, 3) else { unreachable!() };
    let copy = Command::JoinNode { node, address, peer_address: "d:3".into(), ticket: Some(3), taken, supports };
    assert_eq!(catalog.apply(copy), registered(9));
}

#[test]
fn a_late_deletion_leaves_the_next_topic_of_that_name_alone() {
    let mut catalog = cluster(1);
    let id = |id: u8| TopicId::from_bytes([id; 16]);
    let delete = |expected: u8| Command::DeleteTopic { name: "orders".into(), id: Some(id(expected)) };
    let _ = catalog.apply(create("orders", 1, 1));
    assert_eq!(catalog.apply(delete(1)), Outcome::TopicDeleted { id: id(1) });
    let before = catalog.clone();
    assert_eq!(catalog.apply(delete(1)), Outcome::TopicDeleted { id: id(1) }, "the response was lost");
    assert_eq!(catalog, before);
    let _ = catalog.apply(create("orders", 2, 1));
    assert_eq!(reason(catalog.apply(delete(1))), Reason::UnknownTopic, "the same command again");
    assert_eq!(catalog.topics().by_name("orders").map(|topic| topic.id), Some(id(2)));
    assert_eq!(catalog.apply(delete(2)), Outcome::TopicDeleted { id: id(2) });
}

#[test]
fn a_delayed_create_does_not_restore_a_deleted_topic() {
    let mut catalog = cluster(1);
    assert!(matches!(catalog.apply(create("orders", 1, 1)), Outcome::TopicCreated { .. }));
    let _ = catalog.apply(Command::DeleteTopic { name: "orders".into(), id: None });
    assert_eq!(reason(catalog.apply(create("orders", 1, 1))), Reason::UnknownTopic, "the same command again");
    let mut restarted = Catalog::decode(&catalog.encode()).unwrap();
    assert_eq!(reason(restarted.apply(create("orders", 1, 1))), Reason::UnknownTopic, "and after a restart");
    assert!(matches!(catalog.apply(create("orders", 2, 1)), Outcome::TopicCreated { .. }), "another one is");
}

#[test]
fn a_redirected_move_keeps_its_old_target_involved_until_it_completes() {
    let mut catalog = cluster(5);
    let _ = catalog.apply(create("orders", 1, 1));
    let group = GroupId::new(1);
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect::<Vec<_>>();
    let to =
        |ids: &[u64]| Command::MovePartition { topic: "orders".into(), partition: PartitionId::new(0), to: nodes(ids) };
    assert!(catalog.placement().set(group).unwrap().has_initial_replicas());
    assert_eq!(catalog.apply(to(&[2, 3, 4])), Outcome::MoveStarted { group, move_id: 1 });
    assert!(catalog.placement().set(group).unwrap().has_initial_replicas(), "no other node would initialize it");
    assert_eq!(catalog.apply(to(&[2, 3, 5])), Outcome::MoveStarted { group, move_id: 2 });
    assert!(catalog.placement().set(group).unwrap().has_initial_replicas(), "the first move was never carried out");
    let node = NodeId::new(4);
    assert!(catalog.placement().set(group).unwrap().involves(node), "it may vote there already");
    assert_eq!(catalog.apply(Command::DrainNode { node, unreachable: vec![] }), Outcome::DrainStarted { moves: 0 });
    assert_eq!(reason(catalog.apply(Command::RemoveNode { node })), Reason::FailedPrecondition);
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog.clone()));
    // Reaching the first target does not complete the redirected move.
    let finish = |move_id, ids: &[u64]| Command::FinishMove { group, move_id, replicas: nodes(ids) };
    assert_eq!(catalog.apply(finish(1, &[2, 3, 4])), Outcome::MoveFinished { group });
    assert_eq!(catalog.placement().set(group).unwrap().replicas, nodes(&[1, 2, 3]));
    assert_eq!(catalog.apply(finish(2, &[2, 3, 5])), Outcome::MoveFinished { group });
    let partition = catalog.placement().set(group).unwrap();
    assert_eq!(partition.replicas, nodes(&[2, 3, 5]));
    assert!(!partition.involves(node));
    assert!(!partition.has_initial_replicas());
    assert_eq!(catalog.apply(Command::RemoveNode { node }), Outcome::NodeRemoved { node });
    // The current replicas are not the initial ones, whatever happens to later moves.
    let _ = (catalog.apply(to(&[1, 2, 3])), catalog.apply(to(&[1, 2, 5])));
    assert!(!catalog.placement().set(group).unwrap().has_initial_replicas());
}

fn alter(name: &str, expected: Option<u8>, number: u64, change: ConfigChange) -> Command {
    let id = expected.map(|id| TopicId::from_bytes([id; 16]));
    Command::AlterTopic { name: name.into(), id, number, change }
}

#[test]
fn alter_applies_only_to_the_expected_topic() {
    let mut catalog = cluster(1);
    let week = ConfigChange { retention_ms: Some(7 * 24 * 3_600_000), ..ConfigChange::default() };
    let _ = catalog.apply(create("orders", 1, 1));
    let _ = catalog.apply(Command::DeleteTopic { name: "orders".into(), id: None });
    let _ = catalog.apply(create("orders", 2, 1));
    assert_eq!(reason(catalog.apply(alter("orders", Some(1), 1, week))), Reason::UnknownTopic, "it is for the old one");
    let shards = Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 1, unreachable: vec![] };
    let _ = catalog.apply(shards);
    assert_eq!(reason(catalog.apply(alter(GROUPS_TOPIC, None, 1, week))), Reason::InvalidName);
    let id = TopicId::from_bytes([2; 16]);
    assert_eq!(catalog.apply(alter("orders", Some(2), 1, week)), Outcome::TopicAltered { id, changes: 1 });
}

#[test]
fn a_topic_that_is_only_compacted_gets_no_retention() {
    let mut catalog = cluster(1);
    for (id, cleanup) in [(1, Cleanup::Compact), (2, Cleanup::Both)] {
        let name = format!("t{id}");
        let mut create = create(&name, id, 1);
        if let Command::CreateTopic { config, .. } = &mut create {
            config.cleanup = cleanup;
        }
        let _ = catalog.apply(create);
        let larger = ConfigChange { max_batch_bytes: Some(2 << 20), retention_ms: Some(0), ..ConfigChange::default() };
        assert!(matches!(catalog.apply(alter(&name, None, 1, larger)), Outcome::TopicAltered { .. }), "{cleanup:?}");
        let limited = ConfigChange { retention_bytes: Some(5), ..ConfigChange::default() };
        match (cleanup, catalog.apply(alter(&name, None, 2, limited)).into_result()) {
            (Cleanup::Both, done) => drop(done.unwrap()),
            (_, refused) => assert!(refused.unwrap_err().message.contains("cleanup both")),
        }
    }
}

#[test]
fn recent_alter_commands_are_deduplicated_by_number() {
    let mut catalog = cluster(1);
    let _ = catalog.apply(create("orders", 1, 1));
    assert!(!std::str::from_utf8(&catalog.encode()).unwrap().contains("\"last\""), "an empty field is omitted");
    let change = |number: u64| {
        let change = ConfigChange { retention_ms: Some(number), ..ConfigChange::default() };
        alter("orders", None, number, change)
    };
    for number in 1..=5 {
        let _ = catalog.apply(change(number));
    }
    let before = catalog.clone();
    for number in 2..=5 {
        let _ = catalog.apply(change(number));
    }
    assert_eq!(catalog, before);
    let text = String::from_utf8(catalog.encode().to_vec()).unwrap();
    let want = r#""changes":{"count":5,"last":[5,4,3,2]}"#;
    assert!(text.contains(want), "{text}");
    assert_eq!(Catalog::decode(text.as_bytes()), Ok(catalog));
    for wrong in [r#""changes":{"count":5,"last":[5,4,3,2,1]}"#, r#""changes":{"count":1,"last":[5,4]}"#] {
        let error = Catalog::decode(text.replace(want, wrong).as_bytes());
        assert!(matches!(error, Err(DecodeError::Invalid { .. })), "{wrong}: {error:?}");
    }
}
