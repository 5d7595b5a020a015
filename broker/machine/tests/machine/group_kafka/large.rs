//! The limits of feature level 5: groups of 5,000 members in each protocol, and a large shard.

use busbar_machine::group::{
    Command, GroupShard, HeldClaim, Join, Outcome, TopicView,
    kafka::{Change, Committer, Heartbeat, KafkaCommand, KafkaError, OffsetEntry, OffsetMetadata, Phase, Reply},
};
use busbar_proto::{MemberId, Offset, Reason, limits};

use super::{NOW_MS, World, beat, hex, id, join, key, subscribe};

const MEMBERS: usize = limits::LARGE_GROUP_MEMBERS_MAX;

/// A shard with raised limits, and a partition of `t0` for each member.
fn raised() -> World {
    let mut world = World::new([MEMBERS as u32, 1]);
    assert_eq!(world.run(Command::RaiseLimits), Outcome::LimitsRaised);
    world
}

/// Applies a change without the checks of [`World::run`], which take as long as the group is large.
fn apply(world: &mut World, change: Change, topics: Option<TopicView>) -> Result<Reply, KafkaError> {
    let command = KafkaCommand { group: world.name.clone(), now_ms: NOW_MS, topics, change };
    let Outcome::Kafka(result) = world.shard.apply(Command::Kafka(Box::new(command))) else {
        panic!("another outcome")
    };
    result
}

fn join_natively(world: &mut World, number: usize, seen: TopicView) -> Outcome {
    world.shard.apply(Command::Join(Join {
        group: world.name.clone(),
        member: None,
        name: String::new(),
        instance: number.to_string().into(),
        topics: ["t0".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen,
    }))
}

/// The topics appear with the hundredth member, so that the first ones need no time to rebalance.
fn view(world: &World, number: usize) -> TopicView {
    if number < 99 { TopicView::default() } else { world.topics.clone() }
}

fn assign(world: &mut World) {
    assert!(world.group().unwrap().is_assignment_due());
    assert_eq!(world.run(Command::Assign { group: world.name.clone() }), Outcome::Assigned);
    assert!(!world.group().unwrap().is_assignment_due());
}

#[test]
fn each_of_5000_native_members_gets_a_partition() {
    let world = &mut raised();
    for number in 0..=MEMBERS {
        let seen = view(world, number);
        let refused = join_natively(world, number, seen).into_result().err().map(|refusal| refusal.reason);
        assert_eq!(refused, (number == MEMBERS).then_some(Reason::LimitReached));
    }
    assign(world);
    let members: Vec<MemberId> = world.group().unwrap().members().keys().copied().collect();
    for &member in &members {
        let held = world.group().unwrap().to_release(member).map(|(key, claim)| HeldClaim { key, claim }).collect();
        assert_eq!(world.shard.apply(Command::Release { group: world.name.clone(), member, held }), Outcome::Released);
    }
    assert!(members.iter().all(|member| world.group().unwrap().assignment(*member).count() == 1));
}

#[test]
fn each_of_5000_classic_members_gets_its_assignment() {
    let world = &mut raised();
    for number in 0..=MEMBERS {
        let refused = apply(world, join(&number.to_string(), &["range"], true), None).err();
        assert_eq!(refused, (number == MEMBERS).then_some(KafkaError::GroupMaxSizeReached(MEMBERS)));
    }
    apply(world, join("0", &["range"], false), None).unwrap();
    world.sync("0").unwrap();
    assert_eq!(world.classic().phase, Phase::Stable);
    for name in (0..MEMBERS).map(|number| number.to_string()) {
        assert_eq!(world.classic().assignment(&id(&name), 2).unwrap().unwrap().to_vec(), name.into_bytes());
    }
}

#[test]
fn each_of_5000_consumers_gets_a_partition() {
    let world = &mut raised();
    for number in 0..=MEMBERS {
        let seen = Some(view(world, number));
        let refused = apply(world, Change::Heartbeat(subscribe(&number.to_string(), &["t0"])), seen).err();
        assert_eq!(refused, (number == MEMBERS).then_some(KafkaError::GroupMaxSizeReached(MEMBERS)));
    }
    assert!(world.consumer().is_waiting(&id("4999")));
    assign(world);
    for name in (0..MEMBERS).map(|number| number.to_string()) {
        let epoch = world.consumer().member(&id(&name)).unwrap().epoch;
        let heartbeat = Heartbeat { owned: Some([].into()), ..beat(&name, epoch) };
        let Ok(Reply::Heartbeat(reply)) = apply(world, Change::Heartbeat(heartbeat), None) else { panic!("{name}") };
        assert_eq!(reply.assignment.unwrap().len(), 1);
    }
    assert!(world.consumer().is_stable());
}

#[test]
fn entries_before_the_limits_are_raised_keep_their_results() {
    let world = &mut World::new([1, 1]);
    let joins = |world: &mut World, number| join_natively(world, number, TopicView::default()).into_result().is_ok();
    assert_eq!((0..600).filter(|number| joins(world, *number)).count(), limits::GROUP_MEMBERS_MAX);
    assert!(!world.group().unwrap().is_assignment_due());
    assert_eq!(world.shard.encode()[0], 1, "the first release reads the checkpoint");
    assert_eq!(world.run(Command::RaiseLimits), Outcome::LimitsRaised);
    assert!(joins(world, 600));
    assert!(world.group().unwrap().is_assignment_due());
    assert_eq!(GroupShard::decode(&world.shard.encode()).as_ref(), Ok(&world.shard));
}

#[test]
fn a_shard_holds_ten_times_as_much_once_its_limits_are_raised() {
    // Each group has a little under 1 MiB.
    let commits = |world: &mut World, number: usize| {
        let metadata = Some(OffsetMetadata { leader_epoch: 0, text: "m".repeat(4_000) });
        let entry = |at| OffsetEntry { key: key(0, at), offset: Some(Offset::new(7)), metadata: metadata.clone() };
        let committer = Committer { identity: id(""), generation: -1, has_epoch: true };
        world.name = format!("g{number}").parse().unwrap();
        let topics = Some(world.topics.clone());
        apply(world, Change::Commit { committer, entries: (0..252).map(entry).collect() }, topics).is_ok()
    };
    let world = &mut World::new([252, 1]);
    assert_eq!((0..200).find(|number| !commits(world, *number)), Some(12));
    assert_eq!(world.shard.apply(Command::RaiseLimits), Outcome::LimitsRaised);
    assert_eq!((12..200).find(|number| !commits(world, *number)), Some(120));
    assert!(world.shard.encode().len() <= limits::LARGE_SHARD_BYTES_MAX);
}

#[test]
fn the_stored_bytes_do_not_change() {
    let world = &mut raised();
    assert!(join_natively(world, 0, TopicView::default()).into_result().is_ok());
    assert_eq!(world.run(Command::Assign { group: world.name.clone() }), Outcome::Assigned);
    let mut found = world.log.iter().cloned().chain([hex(&world.shard.encode())]);
    crate::golden::replay("group_large.txt", |_| found.next().unwrap());
}
