//! Random histories of the consumer protocol, with lost responses, slow revocations, expiries and changing topics.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use busbar_machine::group::{
    Command, Group, PartitionKey, ShardLimits,
    kafka::{Assignor, Change, Heartbeat, Identity, Timeouts, Timers},
};
use proptest::{collection::vec, prelude::*};

use super::{World, beat, id, key, subscribe};

const SUBSCRIPTIONS: [&[&str]; 3] = [&["t0", "t1"], &["t0"], &["t1", "missing"]];

/// A client knows only what the responses have told it.
#[derive(Debug, Default)]
struct Client {
    name: String,
    epoch: i32,
    subscription: usize,
    assigned: BTreeSet<PartitionKey>,
    /// The client reads a new partition at once, and gives one up later.
    reading: BTreeSet<PartitionKey>,
    must_report: bool,
    must_repeat: bool,
    /// A lost response ends one.
    connection: u32,
}

struct Model {
    world: World,
    assignor: Assignor,
    clients: Vec<Client>,
    /// Whether clients repeat all fields after a lost response, as Java's does. librdkafka only sends the request again.
    repeats: bool,
    timers: Timers,
    now: Instant,
}

impl Model {
    #[allow(clippy::disallowed_methods, reason = "any instant will do, because no time passes")]
    fn new(assignor: Assignor, repeats: bool) -> Self {
        let clients = ["a", "b@i", "c", "d@j"].map(|name| Client { name: name.to_owned(), ..Client::default() }).into();
        Self { world: World::new([5, 2]), assignor, clients, repeats, timers: Timers::default(), now: Instant::now() }
    }

    fn heartbeat(&mut self, index: usize, is_response_lost: bool) {
        let client = &mut self.clients[index];
        let mut heartbeat = beat(&client.name, client.epoch);
        if client.epoch == 0 || client.must_repeat {
            let full = subscribe(&client.name, SUBSCRIPTIONS[client.subscription]);
            heartbeat = Heartbeat { epoch: client.epoch, assignor: Some(self.assignor), ..full };
        }
        if heartbeat.owned.is_some() || client.must_report {
            heartbeat.owned = Some(client.reading.clone());
        }
        self.send(index, heartbeat, is_response_lost);
    }

    fn send(&mut self, index: usize, mut heartbeat: Heartbeat, is_response_lost: bool) {
        let client = &mut self.clients[index];
        let timeouts = Timeouts { gathering: Duration::ZERO, consumer_session: Duration::from_secs(45) };
        self.timers.update(&self.world.shard, |_| timeouts, self.now);
        let is_asked = self.timers.asks_for_partitions(&self.world.name, &heartbeat, &client.connection.to_string());
        client.connection += u32::from(is_response_lost);
        client.must_repeat = if is_response_lost { client.must_repeat || self.repeats } else { is_asked };
        if is_asked {
            return;
        }
        client.must_report &= is_response_lost;
        if Group::consumer(self.world.group()).is_ok_and(|group| group.complete_list(&mut heartbeat)) {
            self.timers.forget_list(&self.world.name, &heartbeat.identity.member_id);
        }
        heartbeat.epoch = Group::consumer(self.world.group()).map_or(client.epoch, |group| group.epoch_of(&heartbeat));
        let response = self.world.heartbeat(heartbeat);
        match response {
            _ if is_response_lost => {}
            Ok(reply) => {
                assert!(reply.epoch >= client.epoch, "{client:?} goes back to epoch {}", reply.epoch);
                client.epoch = reply.epoch;
                if let Some(assignment) = reply.assignment {
                    client.must_report = assignment.iter().any(|key| !client.reading.contains(key));
                    client.reading.extend(&assignment);
                    client.assigned = assignment.into_iter().collect();
                }
            }
            Err(_) => client.lose_partitions(),
        }
    }

    /// Lets members without partitions join, or join again, so that the group is too large to assign at once.
    fn enlarge(&mut self) {
        let _ = self.world.run(Command::RaiseLimits);
        for number in 0..ShardLimits::RAISED.members_assigned_at_once {
            self.world.heartbeat(subscribe(&number.to_string(), &[])).unwrap();
        }
    }

    fn check_targets(&self) {
        let group = self.world.consumer();
        let topics = self.world.shard.topics();
        for (key, target) in group.slots.iter().filter_map(|(key, slot)| Some((key, slot.target?))) {
            assert!(group.members[&target].topics.contains(&topics[&key.topic].name), "{key:?} is not subscribed");
        }
    }

    fn assign_if_due(&mut self) {
        if self.world.group().is_some_and(Group::is_assignment_due) {
            let _ = self.world.run(Command::Assign { group: self.world.name.clone() });
        }
    }

    fn revoke(&mut self, index: usize) {
        let Client { reading, assigned, must_report, .. } = &mut self.clients[index];
        *must_report |= reading != assigned;
        reading.retain(|key| assigned.contains(key));
    }

    /// A static client's process ends, and another starts with its instance id.
    fn restart(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let epoch = if client.name.contains('@') { Heartbeat::PAUSE } else { Heartbeat::LEAVE };
        client.lose_partitions();
        let _ = self.world.heartbeat(beat(&client.name, epoch));
        client.name.insert(0, '+');
    }

    fn commit(&mut self, index: usize) {
        let client = &self.clients[index];
        for key in &client.reading {
            if self.world.commit(id(&client.name), client.epoch, &[*key]).is_ok() {
                assert!(self.is_member(client), "{client:?} commits after its removal");
            }
        }
    }

    fn is_member(&self, client: &Client) -> bool {
        self.world.consumer().member(&id(&client.name)).is_ok()
    }

    /// The partitions that members read, after checking that no two read the same.
    fn read(&self) -> BTreeSet<PartitionKey> {
        let mut read = BTreeSet::new();
        for key in self.clients.iter().filter(|client| self.is_member(client)).flat_map(|client| &client.reading) {
            assert!(read.insert(*key), "{key:?} has two owners: {:#?}", self.clients);
        }
        read
    }
}

impl Client {
    fn lose_partitions(&mut self) {
        *self = Self { name: std::mem::take(&mut self.name), subscription: self.subscription, ..Self::default() };
    }
}

/// Lets the clients `a` and `c` divide all partitions.
fn settle(model: &mut Model) {
    for index in [0, 2].repeat(6) {
        model.revoke(index);
        model.heartbeat(index, false);
    }
    assert!(model.read().len() == 7, "{:#?}", model.clients);
    assert!(model.world.consumer().is_stable(), "{:#?}", model.clients);
}

#[test]
fn a_list_from_before_an_assignment_confirms_no_revocation() {
    for stale in [BTreeSet::new(), BTreeSet::from([key(0, 0)])] {
        let mut model = Model::new(Assignor::Range, false);
        model.heartbeat(0, false);
        model.heartbeat(2, false);

        let full = subscribe("a", SUBSCRIPTIONS[0]);
        model.send(0, Heartbeat { epoch: model.clients[0].epoch, owned: Some(stale), ..full }, false);
        model.heartbeat(2, false);
        assert_eq!(model.clients[2].reading, BTreeSet::new());

        settle(&mut model);
    }
}

#[test]
fn a_member_whose_empty_list_was_right_is_asked_again() {
    let mut model = Model::new(Assignor::Range, false);
    model.heartbeat(0, false);
    model.heartbeat(0, false);
    model.heartbeat(2, false);

    // The client takes none of its first partitions, and all of them get another target.
    let client = &mut model.clients[0];
    client.reading.clear();
    let unsubscribed = Heartbeat { epoch: client.epoch, ..subscribe("a", &[]) };
    model.send(0, unsubscribed, false);

    settle(&mut model);
}

#[test]
fn a_partition_moves_on_from_a_member_that_never_learnt_of_it() {
    let mut model = Model::new(Assignor::Range, false);
    settle(&mut model);
    model.world.heartbeat(beat("c", Heartbeat::LEAVE)).unwrap();
    model.clients[2].lose_partitions();
    model.heartbeat(0, true);
    model.heartbeat(2, false);
    settle(&mut model);
}

proptest! {
    #![proptest_config(crate::support::seeded(48))]

    #[test]
    fn no_partition_has_two_owners_and_the_group_settles(
        steps in vec((0..26u8, 0..4usize), 1..200),
        is_range: bool,
        repeats: bool,
        is_large in prop::bool::weighted(0.2),
    ) {
        let assignor = if is_range { Assignor::Range } else { Assignor::Uniform };
        let mut model = Model::new(assignor, repeats);
        if is_large {
            model.enlarge();
        }
        model.heartbeat(0, false);
        for (step, index) in steps {
            let client = &mut model.clients[index];
            match step {
                0 => model.restart(index),
                1 => {
                    let expired = Identity { instance_id: None, ..id(&client.name) };
                    model.world.apply(Change::Leave(vec![expired])).unwrap();
                }
                2 => {
                    client.subscription = (client.subscription + 1) % 3;
                    client.must_repeat = true;
                }
                3 => {
                    model.world.topics.known[index % 2].partitions += 1;
                    model.world.topics.catalog_version += 1;
                    let _ = model.world.run(Command::UpdateTopics(model.world.topics.clone()));
                }
                4..=6 => model.heartbeat(index, true),
                7..=8 => model.commit(index),
                9..=13 => model.revoke(index),
                14..=15 => model.assign_if_due(),
                _ => model.heartbeat(index, false),
            }
            model.check_targets();
            model.read();
        }
        for index in (0..4).cycle().take(4 * 8) {
            model.revoke(index);
            model.heartbeat(index, false);
            model.assign_if_due();
            model.read();
        }
        if is_large {
            model.enlarge();
        }
        let is_read = |name: &str| model.clients.iter().any(|client| SUBSCRIPTIONS[client.subscription].contains(&name));
        let topics = (0..).zip(&model.world.topics.known).filter(|(_, topic)| is_read(topic.name.as_str()));
        let expected = topics.flat_map(|(number, topic)| (0..topic.partitions).map(move |at| key(number, at)));
        prop_assert_eq!(model.read(), expected.collect::<BTreeSet<_>>());
        prop_assert!(model.world.consumer().is_stable());
    }
}
