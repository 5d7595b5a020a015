//! The rules of classic groups.

use busbar_machine::group::{
    Command, Join, Outcome, ResetEntry,
    kafka::{Change, JoinProgress, KafkaError, Phase, Reply},
};
use busbar_proto::{Offset, Reason, limits};
use bytes::Bytes;

use super::{World, id, join, key, subscribe};

const RANGE: &[&str] = &["range"];

/// A stable group in generation 2, which the first member leads.
pub(super) fn stable(members: [&str; 2]) -> World {
    let mut world = World::new([4, 4]);
    for (member, is_new) in [(members[0], true), (members[1], true), (members[0], false)] {
        world.join(member, RANGE, is_new).unwrap();
    }
    world.sync(members[0]).unwrap();
    assert_eq!(step(&world), (Phase::Stable, 2));
    world
}

fn step(world: &World) -> (Phase, i32) {
    (world.classic().phase, world.classic().generation)
}

#[test]
fn a_generation_starts_when_all_members_have_joined() {
    let mut world = stable(["a", "b"]);
    world.join("c", RANGE, true).unwrap();
    assert_eq!(world.classic().join_progress(&id("c")), Ok(JoinProgress::Waiting));
    assert_eq!(world.classic().join_progress(&id("a")), Ok(JoinProgress::Outdated));
    assert_eq!(world.commit(id("a"), 2, &[key(0, 0)]), Ok(()), "a member commits before it joins again");
    world.join("b", RANGE, false).unwrap();
    assert_eq!(step(&world), (Phase::Joining, 2));
    world.join("a", RANGE, false).unwrap();
    assert_eq!(step(&world), (Phase::Syncing, 3));
    assert_eq!(world.commit(id("a"), 2, &[key(0, 0)]), Err(KafkaError::IllegalGeneration));
    assert_eq!(world.commit(id("a"), 3, &[key(0, 0)]), Err(KafkaError::RebalanceInProgress));
    world.sync("b").unwrap();
    assert_eq!(world.classic().assignment(&id("b"), 3), Ok(None), "only the leader assigns");
    world.sync("a").unwrap();
    world.join("a", RANGE, false).unwrap();
    assert_eq!(step(&world), (Phase::Joining, 3), "the leader starts a rebalance by joining");
    assert_eq!(world.classic().assignment(&id("b"), 3), Ok(Some(&Bytes::from("b"))), "a waiting sync is answered");
}

#[test]
fn a_follower_starts_a_rebalance_only_with_other_protocols() {
    let mut world = stable(["a", "b"]);
    world.join("b", RANGE, false).unwrap();
    assert_eq!(step(&world), (Phase::Stable, 2));
    assert_eq!(world.join("b", &["sticky"], false), Err(KafkaError::InconsistentGroupProtocol));
    assert_eq!(world.join("x", RANGE, false), Err(KafkaError::UnknownMemberId));
    for (member, is_new) in [("b", false), ("c", true)] {
        world.join(member, &["sticky", "range"], is_new).unwrap();
    }
    world.join("a", &["range", "sticky"], false).unwrap();
    assert_eq!((step(&world), world.classic().protocol.as_str()), ((Phase::Syncing, 3), "sticky"), "two votes to one");
}

#[test]
fn the_end_of_a_join_removes_late_members_but_not_static_ones() {
    let mut world = stable(["a", "s@i"]);
    world.join("c", RANGE, true).unwrap();
    world.apply(Change::EndJoin { generation: 1 }).unwrap();
    assert_eq!(step(&world), (Phase::Joining, 2), "the deadline was of another generation");
    world.apply(Change::EndJoin { generation: 2 }).unwrap();
    assert_eq!(world.classic().check_member(&id("a"), 3), Err(KafkaError::UnknownMemberId));
    assert!(world.classic().check_member(&id("s@i"), 3).is_ok());
    assert_eq!(world.classic().leader, world.classic().check_member(&id("c"), 3).ok(), "the leader has joined");
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let mut world = stable(["a@i", "b"]);
    assert_eq!(world.join("a2@i", RANGE, true), Ok(Reply::Joined { replaced: Some("a".to_owned()) }));
    assert_eq!(step(&world), (Phase::Stable, 2));
    assert_eq!(world.classic().assignment(&id("a2@i"), 2), Ok(Some(&Bytes::from("a"))));
    assert_eq!(world.commit(id("a@i"), 2, &[key(0, 0)]), Err(KafkaError::FencedInstanceId));
    assert_eq!(world.join("a@i", RANGE, false), Err(KafkaError::FencedInstanceId));
    let leaving = ["a@i", "@other", "@i", "b"].map(id).to_vec();
    let results = vec![Err(KafkaError::FencedInstanceId), Err(KafkaError::UnknownMemberId), Ok(()), Ok(())];
    assert_eq!(world.apply(Change::Leave(leaving)), Ok(Reply::Each(results)));
    assert_eq!(step(&world), (Phase::Empty, 3));
}

#[test]
fn a_group_has_members_of_one_protocol_at_a_time() {
    let mut world = stable(["a", "b"]);
    let native = Command::Join(Join {
        group: world.name.clone(),
        member: None,
        name: String::new(),
        instance: Bytes::from("x"),
        topics: ["t0".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen: world.topics.clone(),
    });
    let reason = |outcome: Outcome| outcome.into_result().unwrap_err().reason;
    assert_eq!(reason(world.run(native.clone())), Reason::GroupActive);
    assert_eq!(reason(world.run(Command::Delete { group: world.name.clone() })), Reason::GroupActive);
    assert_eq!(world.run(Command::RemoveIdle { before_ms: i64::MAX }), Outcome::IdleRemoved(0));
    assert_eq!(world.heartbeat(subscribe("c", &["t0"])), Err(KafkaError::OtherProtocol));
    world.commit(id("a"), 2, &[key(0, 1)]).unwrap();
    world.apply(Change::Leave(vec![id("a"), id("b")])).unwrap();

    let Outcome::Joined { member, .. } = world.run(native) else { panic!("refused") };
    let mut assigned = world.group().unwrap().assignment(member);
    assert_eq!(assigned.nth(1).unwrap().1.committed.as_ref().unwrap().offset, Offset::new(7));
    drop(assigned);
    assert_eq!(world.join("a", RANGE, true), Err(KafkaError::InconsistentGroupProtocol));
    assert_eq!(world.commit(id(""), -1, &[key(0, 0)]), Err(KafkaError::UnknownMemberId));
}

#[test]
fn a_forced_reset_fences_the_members() {
    let mut world = stable(["a", "b"]);
    let entries = vec![ResetEntry { key: key(0, 0), offset: Offset::new(1) }];
    let reset = Command::Reset { group: world.name.clone(), entries, force: true, topics: world.topics.clone() };
    assert_eq!(world.run(reset), Outcome::Reset);
    assert_eq!(world.commit(id("a"), 2, &[key(0, 0)]), Err(KafkaError::UnknownMemberId));
    assert_eq!(world.run(Command::RemoveIdle { before_ms: super::NOW_MS + 1 }), Outcome::IdleRemoved(0));
}

#[test]
fn members_and_their_bytes_are_bounded() {
    let with_metadata = |member: usize, bytes: usize| {
        let mut change = join(&member.to_string(), RANGE, true);
        if let Change::Join { join, .. } = &mut change {
            join.protocols[0].metadata = vec![0; bytes].into();
        }
        change
    };
    let mut world = World::new([1, 1]);
    assert!(matches!(world.apply(with_metadata(0, 1 << 20)), Err(KafkaError::LimitReached(_))));
    let mut accepted = Vec::new();
    for name in ["first", "second", "third"] {
        world.name = name.parse().unwrap();
        accepted.push((0..8).take_while(|member| world.apply(with_metadata(*member, 1_000_000)).is_ok()).count());
    }
    assert_eq!(accepted, [6, 6, 0], "the limit of a group, and then that of the shard");

    let mut world = World::new([1, 1]);
    let accepted = (0..).take_while(|member| world.apply(with_metadata(*member, 0)).is_ok()).count();
    assert_eq!(accepted, limits::GROUP_MEMBERS_MAX);
    assert_eq!(world.join("late", RANGE, true), Err(KafkaError::GroupMaxSizeReached(accepted)));
    assert!(world.join("0", RANGE, false).is_ok(), "a member of a full group joins again");
}
