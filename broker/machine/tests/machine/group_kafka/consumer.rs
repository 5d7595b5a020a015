//! The rules of the consumer protocol.

use busbar_machine::group::{
    Command, PartitionKey,
    kafka::{Assignor, Heartbeat, HeartbeatReply, KafkaError},
};

use super::{World, beat, id, key, subscribe};

fn reply(epoch: i32, partitions: &[u32]) -> Result<HeartbeatReply, KafkaError> {
    Ok(HeartbeatReply { epoch, assignment: Some(partitions.iter().map(|number| key(0, *number)).collect()) })
}

fn owning(member: &str, epoch: i32, partitions: &[u32]) -> Heartbeat {
    Heartbeat { owned: Some(partitions.iter().map(|number| key(0, *number)).collect()), ..beat(member, epoch) }
}

#[test]
fn a_partition_moves_only_after_its_owner_has_given_it_up() {
    let mut world = World::new([4, 1]);
    assert_eq!(world.heartbeat(beat("a", 1)), Err(KafkaError::GroupIdNotFound));
    assert_eq!(world.heartbeat(subscribe("a", &["t0"])), reply(1, &[0, 1, 2, 3]));
    assert_eq!(world.heartbeat(subscribe("b", &["t0"])), reply(2, &[]));
    assert_eq!(world.heartbeat(beat("a", 1)), reply(1, &[0, 1]));
    assert_eq!(world.heartbeat(owning("a", 1, &[0, 1, 2])), reply(1, &[0, 1]));
    assert_eq!(world.heartbeat(beat("b", 2)), reply(2, &[]));
    assert_eq!(world.commit(id("a"), 1, &[key(0, 3)]), Ok(()), "it commits what it gives up");
    assert_eq!(world.heartbeat(owning("a", 1, &[0, 1])), reply(2, &[0, 1]));
    assert_eq!(world.heartbeat(beat("b", 2)), reply(2, &[2, 3]));
    assert!(world.consumer().is_stable());

    assert_eq!(world.commit(id("a"), 1, &[key(0, 0)]), Ok(()), "it has had this one since epoch 1");
    assert_eq!(world.commit(id("a"), 1, &[key(0, 3)]), Err(KafkaError::StaleMemberEpoch));
    assert_eq!(world.commit(id("a"), 3, &[key(0, 0)]), Err(KafkaError::StaleMemberEpoch));
    assert_eq!(world.heartbeat(owning("a", 1, &[0, 1])), reply(2, &[0, 1]), "it has missed a response");
    assert_eq!(world.heartbeat(owning("a", 1, &[0, 2])), Err(KafkaError::FencedMemberEpoch));
    assert_eq!(world.heartbeat(beat("a", 3)), Err(KafkaError::FencedMemberEpoch));
    assert_eq!(world.heartbeat(beat("x", 2)), Err(KafkaError::UnknownMemberId));
    assert_eq!(world.heartbeat(subscribe("a", &["t0"])), reply(2, &[0, 1]), "a fenced member joins again");
}

#[test]
fn a_member_learns_what_a_lost_response_said() {
    let mut world = World::new([2, 1]);
    world.heartbeat(subscribe("a", &["t0"])).unwrap();
    world.heartbeat(subscribe("b", &["t0"])).unwrap();
    assert_eq!(["a", "b"].map(|member| world.consumer().is_waiting(&id(member))), [false, true]);
    let mut twice = |heartbeat: Heartbeat| {
        world.heartbeat(heartbeat.clone()).unwrap();
        world.heartbeat(Heartbeat { epoch: world.consumer().epoch_of(&heartbeat), ..heartbeat })
    };
    assert_eq!(twice(beat("a", 1)), reply(1, &[0]), "a revocation");
    assert_eq!(twice(owning("a", 1, &[0])), reply(2, &[0]), "a new epoch");
    assert_eq!(twice(beat("b", 2)), reply(2, &[1]), "a partition within an epoch");
    assert_eq!(twice(beat("a", Heartbeat::LEAVE)), Err(KafkaError::UnknownMemberId));
    assert_eq!(twice(beat("b", 2)), reply(3, &[0, 1]), "a partition and a new epoch, without a list");
}

#[test]
fn a_new_topic_is_divided_at_once_among_the_members_with_one_regular_expression() {
    let matching = |heartbeat, topics: &[&str]| Heartbeat {
        regex: Some("t.*".to_owned()),
        matched: Some(topics.iter().map(|topic| topic.parse().unwrap()).collect()),
        ..heartbeat
    };
    let assigned = |reply: Result<HeartbeatReply, KafkaError>| reply.unwrap().assignment.map_or(0, |all| all.len());
    let mut world = World::new([3, 1]);
    for member in ["a", "b", "c"] {
        world.heartbeat(matching(subscribe(member, &[]), &[])).unwrap();
    }
    assert_eq!(assigned(world.heartbeat(matching(beat("a", 1), &["t0"]))), 1);
    assert_eq!(assigned(world.heartbeat(matching(beat("b", 2), &["t0"]))), 1);
    assert_eq!(assigned(world.heartbeat(matching(beat("c", 3), &[]))), 0, "it may not see the topic");
    let epoch = world.consumer().epoch;
    world.heartbeat(matching(beat("a", 4), &["t0"])).unwrap();
    assert_eq!(world.consumer().epoch, epoch, "the members don't keep changing each other's topics");
}

#[test]
fn a_static_member_is_replaced_only_after_it_has_stopped() {
    let mut world = World::new([2, 1]);
    world.heartbeat(subscribe("a@i", &["t0"])).unwrap();
    assert_eq!(world.heartbeat(subscribe("b@i", &["t0"])), Err(KafkaError::UnreleasedInstanceId));
    world.heartbeat(beat("a@i", Heartbeat::PAUSE)).unwrap();
    assert_eq!(world.commit(id("a@i"), 1, &[key(0, 0)]), Err(KafkaError::StaleMemberEpoch));
    assert_eq!(world.heartbeat(subscribe("b@i", &["t0"])), reply(1, &[0, 1]), "no new epoch");
    assert_eq!(world.heartbeat(beat("a@i", 1)), Err(KafkaError::FencedInstanceId));
    assert_eq!(world.commit(id("a@i"), 1, &[key(0, 0)]), Err(KafkaError::UnknownMemberId));
}

#[test]
fn targets_follow_topics_that_appear_grow_and_go() {
    let mut world = World::new([1, 1]);
    let mut topic = world.topics.known.remove(0);
    assert_eq!(world.heartbeat(subscribe("a", &["t0"])), reply(1, &[]));
    for (epoch, partitions, expected) in [(1, 1, reply(2, &[0])), (2, 2, reply(3, &[0, 1]))] {
        topic.partitions = partitions;
        world.topics.known = vec![topic.clone()];
        let _ = world.run(Command::UpdateTopics(world.topics.clone()));
        assert_eq!(world.heartbeat(beat("a", epoch)), expected);
    }
    assert!(world.group().unwrap().partitions().is_empty(), "below level 14, a new partition gets no offset");
    world.topics.known = vec![];
    world.topics.gone = vec![topic.id];
    let _ = world.run(Command::UpdateTopics(world.topics.clone()));
    assert_eq!(world.heartbeat(beat("a", 3)), reply(3, &[]));
    world.heartbeat(owning("a", 3, &[])).unwrap();
    assert!(world.consumer().is_stable());
    assert!(world.consumer().slots.is_empty());
}

#[test]
fn the_uniform_assignor_gives_a_new_member_some_of_each_topic() {
    let mut world = World::new([4, 4]);
    for member in ["a", "b"] {
        world.heartbeat(subscribe(member, &["t0", "t1"])).unwrap();
    }
    let moving = world.consumer().slots.iter().filter(|(_, slot)| slot.owner != slot.target);
    assert_eq!(moving.map(|(key, _)| *key).collect::<Vec<_>>(), [key(0, 2), key(0, 3), key(1, 2), key(1, 3)]);
}

#[test]
fn the_range_assignor_divides_equal_topics_alike() {
    let mut world = World::new([5, 5]);
    for member in ["c", "b@2", "a@1"] {
        world.heartbeat(Heartbeat { assignor: Some(Assignor::Range), ..subscribe(member, &["t0", "t1"]) }).unwrap();
    }
    let group = world.consumer();
    let target = |key: PartitionKey| group.members[&group.slots[&key].target.unwrap()].identity.member_id.as_str();
    for topic in [0, 1] {
        assert_eq!((0..5).map(|number| target(key(topic, number))).collect::<String>(), "aabbc");
    }
}
