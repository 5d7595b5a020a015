//! The groups of Kafka clients: rules, random histories, deadlines and stored bytes.

mod canary;
mod classic;
mod classic_model;
mod consumer;
mod consumer_model;
mod large;
mod migration;
mod offsets;
mod pending;
mod protocols;
mod timers;

use std::collections::BTreeSet;

use busbar_machine::group::{
    Command, Group, GroupShard, Outcome, PartitionKey, TopicInfo, TopicView,
    kafka::{
        Change, ClassicGroup, ClassicJoin, Client, Committer, ConsumerGroup, Heartbeat, HeartbeatReply, Identity,
        KafkaCommand, KafkaError, OffsetEntry, Protocol, Reply,
    },
};
use busbar_proto::{GroupName, Offset, PartitionId, TopicId};
use bytes::Bytes;

const NOW_MS: i64 = 1_000;

/// A shard with the topics `t0` and `t1`, and one group. Each command must survive its encoding, as must the state.
struct World {
    shard: GroupShard,
    name: GroupName,
    topics: TopicView,
    /// Every command so far, in hexadecimal.
    log: Vec<String>,
}

impl World {
    fn new(partitions: [u32; 2]) -> Self {
        let topic = |(number, partitions): (u8, u32)| TopicInfo {
            id: key(number, 0).topic,
            name: format!("t{number}").parse().unwrap(),
            partitions,
        };
        let topics = TopicView { catalog_version: 1, known: (0..).zip(partitions).map(topic).collect(), gone: vec![] };
        Self { shard: GroupShard::new(), name: "billing".parse().unwrap(), topics, log: Vec::new() }
    }

    fn run(&mut self, command: Command) -> Outcome {
        let encoded = command.encode();
        assert_eq!(Command::decode(&encoded).as_ref(), Ok(&command));
        self.log.push(hex(&encoded[..encoded.len().min(1024)]));
        let outcome = self.shard.apply(command);
        let checkpoint = self.shard.encode();
        assert!(
            checkpoint.len() <= self.shard.bytes() + 32 + 16 * self.shard.markers().count as usize,
            "{} bytes: {:?}",
            checkpoint.len(),
            self.shard
        );
        assert_eq!(GroupShard::decode(&checkpoint).as_ref(), Ok(&self.shard));
        outcome
    }

    fn apply(&mut self, change: Change) -> Result<Reply, KafkaError> {
        let needs_topics = matches!(
            change,
            Change::Heartbeat(_)
                | Change::Upgrade(_)
                | Change::MixedJoin { .. }
                | Change::Commit { .. }
                | Change::CommitWithNegative { .. }
        );
        let before = self.group().cloned();
        let topics = needs_topics.then(|| self.topics.clone());
        let is_view_new = topics.as_ref().is_some_and(|view| view.catalog_version != self.shard.catalog_version());
        let command = KafkaCommand { group: self.name.clone(), now_ms: NOW_MS, topics, change };
        let Outcome::Kafka(result) = self.run(Command::Kafka(Box::new(command))) else { panic!("another outcome") };
        assert!(result.is_ok() || is_view_new || self.group() == before.as_ref(), "{result:?} has changed the group");
        result
    }

    fn group(&self) -> Option<&Group> {
        self.shard.group(&self.name)
    }

    fn classic(&self) -> &ClassicGroup {
        Group::classic(self.group()).unwrap()
    }

    fn consumer(&self) -> &ConsumerGroup {
        Group::consumer(self.group()).unwrap()
    }

    fn join(&mut self, member: &str, protocols: &[&str], is_new: bool) -> Result<Reply, KafkaError> {
        self.apply(join(member, protocols, is_new))
    }

    /// The leader gives each member its own id as its assignment.
    fn sync(&mut self, leader: &str) -> Result<Reply, KafkaError> {
        let ids = self.classic().members.values().map(|member| member.join.identity.member_id.clone());
        let assignments = ids.map(|id| (id.clone(), Bytes::from(id))).collect();
        self.apply(Change::Sync { identity: id(leader), generation: self.classic().generation, assignments })
    }

    /// Also checks that the state could answer only a heartbeat that changes nothing, and answers alike.
    fn heartbeat(&mut self, heartbeat: Heartbeat) -> Result<HeartbeatReply, KafkaError> {
        let before = Group::consumer(self.group()).ok().cloned();
        let is_view_new = self.topics.catalog_version != self.shard.catalog_version();
        let answer = before.as_ref().filter(|_| !is_view_new).and_then(|group| group.answer(&heartbeat).transpose());
        let applied = self.apply(Change::Heartbeat(heartbeat)).map(|reply| match reply {
            Reply::Heartbeat(reply) => reply,
            other => panic!("{other:?}"),
        });
        if let Some(answer) = answer {
            assert_eq!((answer, before.as_ref()), (applied.clone(), Some(self.consumer())));
        }
        applied
    }

    fn commit(&mut self, member: Identity, generation: i32, keys: &[PartitionKey]) -> Result<(), KafkaError> {
        let entry = |key: &PartitionKey| OffsetEntry { key: *key, offset: Some(Offset::new(7)), metadata: None };
        let committer = Committer { identity: member, generation, has_epoch: true };
        self.apply(Change::Commit { committer, entries: keys.iter().map(entry).collect() }).map(drop)
    }
}

fn key(topic: u8, partition: u32) -> PartitionKey {
    PartitionKey { topic: TopicId::from_bytes([topic + 1; 16]), partition: PartitionId::new(partition) }
}

/// `a` is a dynamic member, and `a@i` a static one.
fn id(member: &str) -> Identity {
    let (member_id, instance) = member.split_once('@').map_or((member, None), |(id, instance)| (id, Some(instance)));
    Identity { member_id: member_id.to_owned(), instance_id: instance.map(str::to_owned) }
}

fn join(member: &str, protocols: &[&str], is_new: bool) -> Change {
    let metadata = busbar_machine::group::kafka::embedded::subscription(["t0"].into_iter());
    let protocols = protocols.iter().map(|name| Protocol { name: (*name).to_owned(), metadata: metadata.clone() });
    let join = ClassicJoin {
        identity: id(member),
        client: Client { id: "app".to_owned(), host: "/10.0.0.1".to_owned() },
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        protocols: protocols.collect(),
    };
    Change::Join { protocol_type: "consumer".to_owned(), join, is_new, gathers: false }
}

/// A heartbeat that says nothing new.
fn beat(member: &str, epoch: i32) -> Heartbeat {
    Heartbeat { identity: id(member), epoch, ..Heartbeat::default() }
}

fn subscribe(member: &str, topics: &[&str]) -> Heartbeat {
    Heartbeat {
        rebalance_timeout_ms: Some(30_000),
        topics: Some(topics.iter().map(|topic| topic.parse().unwrap()).collect()),
        owned: Some(BTreeSet::new()),
        ..beat(member, Heartbeat::JOIN)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
