//! A shard whose groups use every protocol, and a group that changes its protocol.

use busbar_machine::group::{CanaryRule, Command, CommitEntry, Committed, HeldClaim, Join, Outcome, ResetEntry};
use busbar_proto::{CommitNumber, MemberId, Offset, policy::Percent};

use super::{NOW_MS, World, hex, id, key, subscribe};
use crate::golden;

/// A native member joins as a canary, and commits.
fn join_natively(world: &mut World) -> MemberId {
    let group = world.name.clone();
    let join = Join {
        group: group.clone(),
        member: None,
        name: "worker".to_owned(),
        instance: vec![1].into(),
        topics: ["t0".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen: world.topics.clone(),
    };
    let Outcome::Joined { member, .. } = world.run(Command::JoinAs { join, version: "v2".to_owned() }) else {
        panic!("the join was refused")
    };
    let rule = CanaryRule { policy: "p".into(), policy_version: 1, version: "v2".into(), percent: Percent::ALL };
    let outcome = world.run(Command::SetCanary { group: group.clone(), revision: 1, rule: Some(rule) });
    assert_eq!(outcome, Outcome::CanaryChanged(true));
    let held = HeldClaim { key: key(0, 0), claim: world.group().unwrap().partitions()[&key(0, 0)].claim };
    let committed = Committed { offset: Offset::new(5), state: "state".into(), record_time_ms: NOW_MS };
    let entries = vec![CommitEntry { held, committed }];
    let outcome = world.run(Command::Commit { group, member, number: CommitNumber::new(1), entries });
    assert_eq!(outcome, Outcome::Committed(vec![Ok(())]));
    member
}

#[test]
fn stored_bytes_do_not_change() {
    let mut world = World::new([2, 1]);
    let mut native = MemberId::new(0);
    golden::replay("group_protocols.txt", |line| {
        let (name, step) = line.split_once(' ').unwrap();
        world.name = name.parse().unwrap();
        let group = world.name.clone();
        match step {
            "native" => native = join_natively(&mut world),
            "leave" => {
                let outcome = world.run(Command::Remove { group, member: native, joins: 1, now_ms: NOW_MS });
                assert_eq!(outcome, Outcome::Removed);
            }
            "classic" => {
                world.join("a@i", &["range"], true).unwrap();
                world.sync("a@i").unwrap();
                world.commit(id("a@i"), world.classic().generation, &[key(0, 1)]).unwrap();
            }
            "consumer" => drop(world.heartbeat(subscribe("b", &["t0", "t1"])).unwrap()),
            "reset" => {
                let entries = vec![ResetEntry { key: key(1, 0), offset: Offset::new(9) }];
                let outcome = world.run(Command::Reset { group, entries, force: true, topics: world.topics.clone() });
                assert_eq!(outcome, Outcome::Reset);
            }
            "grow" => {
                world.topics.catalog_version += 1;
                world.topics.known[0].partitions += 1;
                assert_eq!(world.run(Command::UpdateTopics(world.topics.clone())), Outcome::TopicsUpdated);
            }
            _ => panic!("no such step: {step}"),
        }
        format!("{} bytes at most: {}", world.shard.bytes(), hex(&world.shard.encode()))
    });
}
