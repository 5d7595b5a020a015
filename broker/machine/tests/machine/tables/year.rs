//! A year of churn, hour by hour. More groups, ids, producer names, settings, topics, rules and nodes come and go than
//! their tables hold. The test proposes the expiries that the leaders would.

use busbar_machine::{
    catalog::{AclCommand, AnyRule, Command, Effect, Permission, Right, Subject, SweepCommand},
    group::{
        self,
        queue::{self, QueueCommand},
    },
    transaction::{Change, Outcome, Producer, Reply},
};
use busbar_proto::{NodeId, TopicId};

use super::{HOUR_MS, WEEK_MS, World};

#[test]
fn a_year_of_churn_fills_no_table_and_evicts_nothing_in_use() {
    let mut world = World::new();
    let relay = world.claim("pod-00", None).unwrap();
    let mut billing = world.init("billing");
    let mut sizes = Vec::new();
    for day in 0..365_u64 {
        for hour in day * 24..(day + 1) * 24 {
            world.now_ms += HOUR_MS;
            run_applications(&mut world, hour);
            run_a_queue(&mut world, hour);
            (hour * 2..hour * 2 + 2).for_each(|number| provision_and_remove(&mut world, number));
        }
        (2 + day * 3..5 + day * 3).for_each(|node| replace_node(&mut world, NodeId::new(node)));
        billing = run_transaction(&mut world, "billing", billing);
        world.submit(Command::Sweep(SweepCommand::KeepNames { ids: vec![relay], now_ms: world.now_ms }));
        expire(&mut world);

        assert!(world.catalog.producers().by_id(relay).is_some(), "day {day}");
        let almost_a_week_old = format!("app-{}-0", day.saturating_sub(6) * 24);
        assert!(world.shard.group(&almost_a_week_old.parse().unwrap()).is_some(), "day {day}");
        assert_eq!(world.alerts(), [""; 0], "day {day}");
        if day == 250 || day == 364 {
            world.assert_survives_a_restart();
            sizes.push([world.catalog.encode().len(), world.shard.encode().len()]);
        }
    }
    assert_eq!(world.shard.transactions().evicted(), 0);
    for (earlier, last) in sizes[0].into_iter().zip(sizes[1]) {
        assert!(last < earlier + earlier / 20, "the state still grows: {sizes:?}");
    }
}

#[test]
fn a_principal_that_names_each_relay_anew_is_never_denied() {
    let mut world = World::new();
    for day in 0..365 {
        world.now_ms += 24 * HOUR_MS;
        for number in 0..4 {
            assert!(world.claim(&format!("relay-{day}-{number}"), Some("shop")).is_some(), "day {day}");
        }
        world.submit(Command::Sweep(SweepCommand::ForgetNames { before_ms: world.now_ms - WEEK_MS }));
    }
    world.assert_survives_a_restart();
}

fn run_applications(world: &mut World, hour: u64) {
    for number in 0..7 {
        assert!(world.commit(&format!("app-{hour}-{number}")));
    }
    for number in 0..3 {
        let id = format!("job-{hour}-{number}");
        let producer = world.init(&id);
        run_transaction(world, &id, producer);
    }
    for number in 0..2 {
        world.claim(&format!("pod-{hour}-{number}"), None).unwrap();
    }
}

fn run_transaction(world: &mut World, id: &str, producer: Producer) -> Producer {
    let Reply::Enlisted(transaction) = world.begin(id, producer).unwrap() else { panic!("another reply") };
    let end = Change::End { id: id.parse().unwrap(), producer, outcome: Outcome::Commit, serial_max: None };
    let Reply::Ended(ended) = world.transact(end).unwrap() else { panic!("another reply") };
    world.completed.push(transaction.serial);
    ended.next
}

fn run_a_queue(world: &mut World, hour: u64) {
    let name = format!("queue-{hour}");
    let change = queue::Change::Create(name.parse().unwrap());
    world.propose(group::Command::Queue(Box::new(QueueCommand { now_ms: world.now_ms, topics: None, change })));
    let text = "x".repeat(100);
    world.configure(&name, &text);
    world.propose(group::Command::Delete { group: name.parse().unwrap() });
    world.forget_settings(&name, &text);
}

/// A test environment with a topic and a rule.
fn provision_and_remove(world: &mut World, number: u64) {
    let name = format!("test-{number}");
    world.submit(Command::CreateTopic {
        name: name.clone(),
        id: TopicId::from_bytes(u128::from(number + 1).to_le_bytes()),
        partitions: 6,
        config: Default::default(),
        unreachable: Vec::new(),
        node_replicas_max: Some(100),
        properties: [("note".to_owned(), "x".repeat(120))].into(),
        assignments: Vec::new(),
        raft_groups: Some(1),
    });
    let permissions = vec![Permission { right: Right::Publish, name: name.parse().ok() }];
    world.submit(Command::Acl(AclCommand::Add {
        effect: Effect::Allow,
        subject: Subject::Principal(name.parse().unwrap()),
        permissions,
    }));
    let ids = world.catalog.acls().all().iter().map(AnyRule::id).collect();
    world.submit(Command::Acl(AclCommand::Remove { ids }));
    world.submit(Command::DeleteTopic { name, id: None });
}

fn replace_node(world: &mut World, node: NodeId) {
    world.submit(Command::RegisterNode { node: Some(node), address: "b:1".into(), peer_address: "b:2".into() });
    world.submit(Command::DrainNode { node, unreachable: Vec::new() });
    world.submit(Command::RemoveNode { node });
}

fn expire(world: &mut World) {
    let before_ms = world.now_ms - WEEK_MS;
    if let Some(command) = world.shard.idle_before(before_ms) {
        world.propose(command);
    }
    world.transact(Change::RemoveIdle { is_temporary: false, before_ms }).unwrap();
}
