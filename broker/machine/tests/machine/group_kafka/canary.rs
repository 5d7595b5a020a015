//! Canaries in groups of the consumer protocol.

use busbar_machine::group::{
    CanaryRule, Command, Outcome,
    kafka::{Assignor, Change, Client, Heartbeat},
};

use super::{World, beat, hex, subscribe};
use crate::golden;

fn join(world: &mut World, member: &str, client_id: &str, assignor: Assignor) {
    let client = Client { id: client_id.to_owned(), host: String::new() };
    world.heartbeat(Heartbeat { client, assignor: Some(assignor), ..subscribe(member, &["t0", "t1"]) }).unwrap();
}

fn set_canary(world: &mut World, percent: Option<f64>) {
    let rule = percent.map(|percent| CanaryRule {
        policy: "p".into(),
        policy_version: 1,
        version: "v2".into(),
        percent: percent.try_into().unwrap(),
    });
    let outcome = world.run(Command::SetCanary { group: world.name.clone(), revision: 1, rule });
    assert_eq!(outcome, Outcome::CanaryChanged(true));
}

/// The target of each partition of `t0`, and then of `t1`.
fn targets(world: &World) -> String {
    let group = world.consumer();
    group
        .slots
        .values()
        .map(|slot| slot.target.map_or("-", |id| group.members[&id].identity.member_id.as_str()))
        .collect()
}

#[test]
fn the_canary_gets_the_first_partitions_of_each_topic() {
    for assignor in Assignor::ALL {
        let mut world = World::new([4, 4]);
        join(&mut world, "s", "app", assignor);
        join(&mut world, "c", "app@v2@-0", assignor);
        let before = world.consumer().clone();
        set_canary(&mut world, Some(25.0));
        assert_eq!(*world.consumer(), before, "a log from before feature level 5 replays alike");
        world.apply(Change::FollowCanary).unwrap();
        assert_eq!((targets(&world).as_str(), world.consumer().epoch), ("cssscsss", before.epoch + 1));
        for (percent, want) in [(0.0, "ssssssss"), (100.0, "cccccccc"), (75.0, "cccscccs")] {
            set_canary(&mut world, Some(percent));
            assert_eq!(targets(&world), want, "{assignor:?} at {percent} %");
        }
        set_canary(&mut world, None);
        assert_eq!(targets(&world).matches('c').count(), 4);
        set_canary(&mut world, Some(25.0));
        world.heartbeat(beat("s", Heartbeat::LEAVE)).unwrap();
        assert_eq!(targets(&world), "cccccccc", "no stable member is left");
    }
}

#[test]
fn a_static_member_that_returns_in_another_version_changes_sides() {
    let mut world = World::new([5, 5]);
    for member in ["a@1", "b@2", "c@3"] {
        join(&mut world, member, "app@v1", Assignor::Range);
    }
    set_canary(&mut world, Some(20.0));
    world.apply(Change::FollowCanary).unwrap();
    assert_eq!(targets(&world), "aabbcaabbc");
    world.heartbeat(beat("b@2", Heartbeat::PAUSE)).unwrap();
    join(&mut world, "n@2", "app@v2", Assignor::Range);
    assert_eq!(targets(&world), "naaccnaacc");
}

#[test]
fn stored_bytes_do_not_change() {
    let mut world = World::new([2, 1]);
    join(&mut world, "s", "app", Assignor::Uniform);
    join(&mut world, "c", "app@v2", Assignor::Uniform);
    set_canary(&mut world, Some(50.0));
    world.apply(Change::FollowCanary).unwrap();
    golden::replay("group_kafka_canary.txt", |line| match line {
        "command" => world.log.last().unwrap().clone(),
        _ => hex(&world.shard.encode()),
    });
}
