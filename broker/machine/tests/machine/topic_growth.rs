//! Tests of growing topics: the catalog's rules and stored form, and where consumer groups start in new partitions.

use busbar_machine::{
    catalog::{Catalog, Cleanup, Command, GROUPS_TOPIC, Outcome, TopicConfig},
    group::{self, GroupShard, Join, TopicInfo, TopicView},
};
use busbar_proto::{NodeId, Reason, TopicId, limits};
use bytes::Bytes;

const ORDERS: TopicId = TopicId::from_bytes([7; 16]);

/// Three nodes, and the topics "orders" (2 partitions), "prices" (compacted) and that of the group shards.
fn catalog() -> Catalog {
    let mut catalog = Catalog::new();
    let mut apply = |command| catalog.apply(command).into_result().map(drop).unwrap();
    apply(Command::InitCluster { cluster: "demo".into(), incarnation: "abc".into() });
    for node in 1..=3 {
        let json = format!(
            r#"{{"version":1,"body":{{"register_node":{{"node":null,"address":"a:{node}","peer_address":"b:{node}"}}}}}}"#
        );
        apply(Command::decode(json.as_bytes()).unwrap());
    }
    for (name, id, partitions, cleanup) in
        [("orders", ORDERS, 2, Cleanup::Delete), ("prices", TopicId::from_bytes([8; 16]), 1, Cleanup::Compact)]
    {
        let name = name.into();
        let config = TopicConfig { cleanup, ..TopicConfig::default() };
        apply(Command::CreateTopic {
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
    apply(Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 1, unreachable: vec![] });
    catalog
}

fn grow(name: &str, partitions: u32) -> Command {
    Command::GrowTopic {
        name: name.into(),
        id: None,
        partitions,
        unreachable: vec![],
        node_replicas_max: 10,
        assignments: vec![],
        raft_groups: None,
    }
}

#[test]
fn a_topic_grows_once_for_each_count_and_keeps_its_partitions() {
    let mut catalog = catalog();
    let before: Vec<_> = catalog.placement().sets().cloned().collect();
    for partitions in [2, 5, 5, 8] {
        assert_eq!(catalog.apply(grow("orders", partitions)), Outcome::TopicGrown { id: ORDERS });
        assert_eq!(Catalog::decode(&catalog.encode()).as_ref(), Ok(&catalog));
    }
    let topic = catalog.topics().by_id(ORDERS).unwrap();
    assert_eq!(topic.partition_counts().collect::<Vec<_>>(), [2, 5, 8]);
    assert!(catalog.placement().sets().take(before.len()).eq(&before));
    for (number, group) in (0..).zip(&topic.partitions) {
        let partition = catalog.placement().set(*group).unwrap();
        assert_eq!((partition.topic, partition.partition.get(), partition.replicas.len()), (ORDERS, number, 3));
    }
    let grown = catalog.clone();
    let _ = catalog.apply(grow("orders", 8));
    assert_eq!(catalog, grown, "a retry changes nothing, not even the version");
}

#[test]
fn a_refused_growth_changes_nothing() {
    let mut catalog = catalog();
    let of_orders = |id, unreachable| Command::GrowTopic {
        name: "orders".into(),
        id,
        partitions: 3,
        unreachable,
        node_replicas_max: 10,
        assignments: vec![],
        raft_groups: None,
    };
    for (command, reason, text) in [
        (grow("orders", 1), Reason::InvalidArgument, "can't shrink"),
        (grow("orders", 0), Reason::InvalidArgument, "can't shrink"),
        (grow("orders", u32::MAX), Reason::InvalidArgument, "1 to 10000"),
        (grow("orders", 9), Reason::LimitReached, "limits.replicas_max"),
        (grow("prices", 2), Reason::FailedPrecondition, "compacted"),
        (grow(GROUPS_TOPIC, 2), Reason::InvalidName, "internal"),
        (grow("order", 3), Reason::UnknownTopic, "did you mean 'orders'"),
        (of_orders(Some(TopicId::from_bytes([1; 16])), vec![]), Reason::UnknownTopic, "created again"),
        (of_orders(None, vec![NodeId::new(2)]), Reason::FailedPrecondition, "needs 3 nodes"),
    ] {
        let before = catalog.clone();
        let refusal = catalog.apply(command).into_result().unwrap_err();
        assert!(refusal.reason == reason, "{refusal}");
        assert!(refusal.message.contains(text), "{refusal}");
        assert_eq!(catalog, before);
    }
}

#[test]
fn growth_has_a_fixed_encoding_that_only_a_grown_topic_uses() {
    let json = r#"{"version":1,"body":{"grow_topic":{"name":"orders","id":null,"partitions":4,"unreachable":[],"node_replicas_max":10}}}"#;
    assert_eq!(grow("orders", 4).encode(), json);
    let mut catalog = catalog();
    let text = |catalog: &Catalog| String::from_utf8(catalog.encode().to_vec()).unwrap();
    assert!(!text(&catalog).contains("earlier_counts"));
    let _ = catalog.apply(grow("orders", 4));
    for (counts, is_valid) in [("[2]", true), ("[1,3]", true), ("[0]", false), ("[4]", false), ("[2,2]", false)] {
        let changed = text(&catalog).replace(r#""earlier_counts":[2]"#, &format!(r#""earlier_counts":{counts}"#));
        assert_eq!(Catalog::decode(changed.as_bytes()).is_ok(), is_valid, "{counts}");
    }
}

fn orders(partitions: u32) -> TopicView {
    let known = vec![TopicInfo { id: ORDERS, name: "orders".parse().unwrap(), partitions }];
    TopicView { catalog_version: partitions.into(), known, gone: vec![] }
}

fn join(shard: &mut GroupShard, group: &str, seen: TopicView) {
    let join = Join {
        group: group.parse().unwrap(),
        member: None,
        name: String::new(),
        instance: Bytes::from_static(b"one"),
        topics: ["orders".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen,
    };
    let _ = shard.apply(group::Command::Join(join)).into_result().unwrap();
}

/// The committed offset of each assigned partition.
fn committed(shard: &GroupShard, group: &str) -> Vec<Option<u64>> {
    let positions = shard.group(&group.parse().unwrap()).unwrap().partitions().values();
    let assigned = positions.filter(|position| position.holder.is_some());
    assigned.map(|position| position.committed.as_ref().map(|committed| committed.offset.get())).collect()
}

#[test]
fn groups_from_before_a_growth_start_new_partitions_at_offset_0() {
    let mut shard = GroupShard::new();
    join(&mut shard, "before", orders(2));
    assert_eq!(shard.apply(group::Command::UpdateTopics(orders(3))), group::Outcome::TopicsUpdated);
    assert_eq!(committed(&shard, "before"), [None, None, Some(0)]);
    // The shard may learn of a growth from another group's join.
    join(&mut shard, "after", orders(4));
    assert_eq!(committed(&shard, "before"), [None, None, Some(0), Some(0)]);
    assert_eq!(committed(&shard, "after"), [None; 4], "a new group starts where its members choose");
    assert_eq!(GroupShard::decode(&shard.encode()).as_ref(), Ok(&shard));
}

#[test]
fn a_full_shard_assigns_no_new_partition_until_it_has_room_for_the_offsets() {
    let mut shard = GroupShard::new();
    (0..12).for_each(|number| join(&mut shard, &format!("group-{number}"), orders(1)));
    let grown = || group::Command::UpdateTopics(orders(limits::PARTITIONS_PER_TOPIC_MAX));
    let _ = shard.apply(grown());
    assert_eq!(committed(&shard, "group-0"), [None]);
    for number in 1..12 {
        let group = format!("group-{number}").parse().unwrap();
        let member = busbar_proto::MemberId::new(number + 1);
        let _ = shard.apply(group::Command::Remove { group, member, joins: 1, now_ms: 0 });
    }
    let _ = shard.apply(grown());
    assert_eq!(committed(&shard, "group-0")[1..], [Some(0); limits::PARTITIONS_PER_TOPIC_MAX as usize - 1]);
}
