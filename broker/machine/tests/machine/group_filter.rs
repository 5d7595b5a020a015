//! A group's stored filter: who joins, who gets partitions, and what keeps the filter.

use busbar_machine::group::{
    Command, Edit, Group, GroupShard, HeldClaim, Join, Outcome, PartitionKey, ResetEntry, RestoreGroup, SavedGroups,
    Subscribe, TopicInfo, TopicView,
    kafka::{Change, Heartbeat, Identity, KafkaCommand, KafkaError},
    queue,
};
use busbar_proto::{ErrorCode, GroupName, MemberId, Offset, PartitionId, Reason, Refusal, TopicId};
use bytes::Bytes;

const ORDERS: TopicId = TopicId::from_bytes([7; 16]);
const ALL: &str = "";
const EU: &str = "region = 'eu'";
const US: &str = "region = 'us'";
const UK: &str = "region = 'uk'";

fn billing() -> GroupName {
    "billing".parse().unwrap()
}

fn orders() -> TopicView {
    let known = vec![TopicInfo { id: ORDERS, name: "orders".parse().unwrap(), partitions: 4 }];
    TopicView { catalog_version: 1, known, gone: vec![] }
}

/// A shard with one group. Each command must survive its encoding, as must the state.
struct World(GroupShard);

impl World {
    fn new() -> Self {
        let mut world = Self(GroupShard::new());
        world.run(Command::RaiseToLevel14).map(drop).unwrap();
        world
    }

    /// The group was used below level 14.
    fn upgraded() -> Self {
        let mut world = Self(GroupShard::new());
        let member = world.join("old", None).unwrap();
        world.leave(member);
        world.run(Command::RaiseToLevel14).map(drop).unwrap();
        world
    }

    fn run(&mut self, command: Command) -> Result<Outcome, Refusal> {
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let outcome = self.0.apply(command);
        assert_eq!(GroupShard::decode(&self.0.encode()).as_ref(), Ok(&self.0));
        outcome.into_result()
    }

    fn group(&self) -> &Group {
        self.0.group(&billing()).unwrap()
    }

    fn join(&mut self, instance: &str, filter: Option<&str>) -> Result<MemberId, Refusal> {
        self.join_named("", instance, filter)
    }

    fn join_named(&mut self, name: &str, instance: &str, filter: Option<&str>) -> Result<MemberId, Refusal> {
        let join = Join {
            group: billing(),
            member: None,
            name: name.to_owned(),
            instance: Bytes::copy_from_slice(instance.as_bytes()),
            topics: ["orders".parse().unwrap()].into(),
            session_timeout_ms: 1_000,
            seen: orders(),
        };
        let filter = filter.map(str::to_owned);
        let subscribe = Subscribe {
            join,
            version: String::new(),
            filter,
            patterns: Vec::new(),
            joins: None,
            started: [].into(),
            starts: [].into(),
        };
        match self.run(Command::Subscribe(Box::new(subscribe)))? {
            Outcome::Joined { member, .. } => Ok(member),
            other => panic!("{other:?}"),
        }
    }

    fn refuses(&mut self, filter: &str) -> bool {
        let refusal = self.join("stranger", Some(filter)).err();
        refusal.is_some_and(|refusal| refusal.error_code() == Some(ErrorCode::FilterMismatch))
    }

    fn leave(&mut self, member: MemberId) {
        let joins = self.group().members()[&member].joins;
        self.run(Command::Remove { group: billing(), member, joins, now_ms: 1 }).map(drop).unwrap();
    }

    fn set(&mut self, filter: &str) -> Result<(), Refusal> {
        let edit = Edit::SetFilter { group: billing(), text: filter.to_owned(), now_ms: 1 };
        self.run(Command::Edit(Box::new(edit))).map(drop)
    }

    fn release(&mut self, member: MemberId) {
        let held = self.group().to_release(member).map(|(key, claim)| HeldClaim { key, claim }).collect();
        self.run(Command::Release { group: billing(), member, held }).map(drop).unwrap();
    }

    fn partitions_of(&self, member: MemberId) -> usize {
        self.group().assignment(member).count()
    }

    fn join_from_kafka(&mut self) -> Result<(), KafkaError> {
        let heartbeat = Heartbeat {
            identity: Identity { member_id: "kafka".to_owned(), instance_id: None },
            epoch: Heartbeat::JOIN,
            rebalance_timeout_ms: Some(30_000),
            owned: Some([].into()),
            topics: Some(["orders".parse().unwrap()].into()),
            ..Heartbeat::default()
        };
        let change = Change::Heartbeat(heartbeat);
        let command = KafkaCommand { group: billing(), now_ms: 1, topics: Some(orders()), change };
        match self.run(Command::Kafka(Box::new(command))) {
            Ok(Outcome::Kafka(result)) => result.map(drop),
            other => panic!("{other:?}"),
        }
    }

    fn become_queue(&mut self) -> Result<(), Refusal> {
        let command = queue::QueueCommand { now_ms: 1, topics: None, change: queue::Change::Create(billing()) };
        self.run(Command::Queue(Box::new(command))).map(drop)
    }
}

#[test]
fn the_first_member_stores_its_filter() {
    for (first, other) in [(EU, US), (EU, ALL), (ALL, EU)] {
        let mut world = World::new();
        // A reset creates a group before its first member.
        world.run(Command::Edit(Box::new(Edit::Create { group: billing(), now_ms: 1 }))).map(drop).unwrap();
        let member = world.join("a", Some(first)).unwrap();
        world.leave(member);

        assert_eq!(world.group().filter(), Some(first));
        assert!(world.refuses(other), "{first} and {other}");
        let unchecked = world.join("b", None).unwrap();
        assert_eq!(world.partitions_of(unchecked), 4);
    }
}

#[test]
fn members_with_the_previous_filter_release_their_partitions_and_wait() {
    let mut world = World::new();
    let old = world.join("old", Some(EU)).unwrap();
    world.set(US).unwrap();
    world.set(US).unwrap();
    assert_eq!(world.group().to_release(old).count(), 4);

    let restarted = world.join("restarted", Some(EU)).unwrap();
    world.release(old);
    assert!(world.group().partitions().values().all(|position| position.holder.is_none()));
    let new = world.join("new", Some(US)).unwrap();
    assert_eq!([old, restarted, new].map(|member| world.partitions_of(member)), [0, 0, 4]);
    assert!(!world.group().is_stable_reader(old), "it can't take over from a canary");

    world.set(UK).unwrap();
    assert!(world.refuses(EU));
    assert_eq!(world.join("old", Some(EU)), Ok(old), "a running member may reconnect");

    world.set(EU).unwrap();
    world.release(new);
    assert_eq!([old, restarted, new].map(|member| world.partitions_of(member)), [2, 2, 0]);
}

#[test]
fn a_member_of_a_large_group_that_restarts_with_the_previous_filter_keeps_no_partition() {
    let mut world = World::new();
    world.set(EU).unwrap();
    world.set(US).unwrap();
    let named = world.join_named("m", "first", Some(US)).unwrap();
    for number in 0..40 {
        world.join(&number.to_string(), Some(EU)).unwrap();
    }
    assert_eq!(world.partitions_of(named), 4);

    assert_eq!(world.join_named("m", "second", Some(EU)), Ok(named));
    assert_eq!(world.partitions_of(named), 0);
}

#[test]
fn the_running_members_of_an_older_group_must_agree() {
    let mut started_by_an_old_client = World::new();
    started_by_an_old_client.join("old", None).unwrap();

    for mut world in [World::upgraded(), started_by_an_old_client] {
        let first = world.join("a", Some(EU)).unwrap();
        assert!(world.refuses(ALL));
        assert!(world.group().has_unknown_filter());

        world.leave(first);
        let second = world.join("b", Some(US)).unwrap();
        world.set(UK).unwrap();
        assert!(world.group().waits_for_filter(second));
        assert!(world.refuses(EU));
        assert!(!world.refuses(US), "the running members had the previous filter");
    }
}

#[test]
fn no_filter_is_stored_below_level_14() {
    let mut world = World(GroupShard::new());
    assert!(world.set(EU).is_err());
    assert!(world.join("a", Some(EU)).is_err());
}

#[test]
fn kafka_members_and_queues_read_all_records() {
    let mut filtered = World::new();
    filtered.set(EU).unwrap();
    assert_eq!(filtered.join_from_kafka(), Err(KafkaError::Filtered));
    assert_eq!(filtered.become_queue().unwrap_err().error_code(), Some(ErrorCode::FilterMismatch));
    filtered.set(ALL).unwrap();
    assert_eq!(filtered.join_from_kafka(), Ok(()));
    assert_eq!(filtered.set(EU).unwrap_err().reason, Reason::GroupActive);

    let mut queue = World::new();
    queue.become_queue().unwrap();
    assert!(queue.refuses(EU));
    assert_eq!(queue.set(EU).unwrap_err().reason, Reason::InvalidArgument);
}

#[test]
fn a_group_with_a_chosen_filter_is_not_empty() {
    for (filter, is_set, expires) in [(ALL, false, true), (EU, false, false), (ALL, true, false), (EU, true, false)] {
        let mut world = World::new();
        let member = world.join("a", Some(filter)).unwrap();
        world.leave(member);
        if is_set {
            world.set(filter).unwrap();
        }

        assert_eq!(world.0.empty_before(2).count(), usize::from(expires), "{filter} {is_set}");
        let expiry = Edit::Expire { group: billing(), before_ms: 2, only_if_empty: true };
        assert_eq!(world.run(Command::Edit(Box::new(expiry))), Ok(Outcome::IdleRemoved(expires.into())));
    }
}

#[test]
fn a_backup_keeps_the_filter_and_the_lack_of_one() {
    let mut filtered = World::new();
    filtered.set(EU).unwrap();

    for (mut source, filter) in [(filtered, Some(EU)), (World::upgraded(), None)] {
        let key = PartitionKey { topic: ORDERS, partition: PartitionId::new(0) };
        let entries = vec![ResetEntry { key, offset: Offset::new(3) }];
        source.run(Command::Reset { group: billing(), entries, force: false, topics: orders() }).map(drop).unwrap();
        let group = SavedGroups::decode(&source.0.save(|_| true).encode()).unwrap().0.remove(0);

        let mut target = World::new();
        target.run(Command::Restore(Box::new(RestoreGroup { group, topics: orders(), now_ms: 1 }))).map(drop).unwrap();
        assert_eq!(target.group().filter(), filter);
        assert_eq!(target.group().has_unknown_filter(), filter.is_none());
    }
}
