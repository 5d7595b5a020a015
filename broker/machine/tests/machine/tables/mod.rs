//! The bounded tables of the catalog and of a shard: floods by one application, and a year of churn.

mod floods;
mod topics;
mod year;

use busbar_machine::{
    catalog::{self, AclCommand, Catalog, Entity, EntityChange, FeatureLevel, PrincipalTag, SweepCommand},
    group::{
        Command, GroupShard, Outcome, PartitionKey, TopicInfo, TopicView,
        kafka::{self, Committer, Identity, KafkaCommand, OffsetEntry},
    },
    transaction::{
        Change, EPOCH_MAX, Enlist, InitProducer, Participant, Producer, Query, Reply, TransactionCommand,
        TransactionSerial,
    },
};
use busbar_proto::{NodeId, Offset, PartitionId, ProducerEpoch, ProducerId, Refusal, TopicId};

use crate::golden;

const HOUR_MS: i64 = 3_600_000;
const WEEK_MS: i64 = 7 * 24 * HOUR_MS;
const SHARD: PartitionId = PartitionId::new(0);
const KEY: PartitionKey = PartitionKey { topic: TopicId::from_bytes([7; 16]), partition: SHARD };

/// A catalog and one shard at feature level 11, and their clock.
struct World {
    catalog: Catalog,
    shard: GroupShard,
    now_ms: i64,
    completed: Vec<TransactionSerial>,
}

impl World {
    fn new() -> Self {
        let mut world = Self { catalog: Catalog::new(), shard: GroupShard::new(), now_ms: 1, completed: Vec::new() };
        let register = catalog::Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() };
        world.submit(register);
        world.submit(catalog::Command::RaiseFeatureLevel { level: FeatureLevel::V11, nodes: vec![NodeId::new(1)] });
        world.propose(Command::AddReserves);
        world
    }

    fn submit(&mut self, command: catalog::Command) {
        let _ = self.catalog.apply(command).into_result().unwrap();
    }

    fn propose(&mut self, command: Command) {
        let _ = self.shard.apply(command).into_result().unwrap();
    }

    /// Commits as a Kafka client without a member does. Returns whether that is accepted.
    fn commit(&mut self, group: &str) -> bool {
        self.commit_entries(group, vec![OffsetEntry { key: KEY, offset: Some(Offset::new(1)), metadata: None }])
    }

    fn commit_entries(&mut self, group: &str, entries: Vec<OffsetEntry>) -> bool {
        let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
        let topics = self.shard.topics().is_empty().then(|| {
            let topic = TopicInfo { id: KEY.topic, name: "t".parse().unwrap(), partitions: 100 };
            TopicView { catalog_version: 1, known: vec![topic], gone: Vec::new() }
        });
        let change = kafka::Change::Commit { committer, entries };
        let command = KafkaCommand { group: group.parse().unwrap(), now_ms: self.now_ms, topics, change };
        matches!(self.shard.apply(Command::Kafka(Box::new(command))), Outcome::Kafka(Ok(_)))
    }

    fn transact(&mut self, change: Change) -> Result<Reply, Refusal> {
        let completed = std::mem::take(&mut self.completed);
        let epoch_max = ProducerEpoch::new(EPOCH_MAX);
        let command = TransactionCommand { shard: SHARD, now_ms: self.now_ms, epoch_max, completed, change };
        match self.shard.apply(Command::Transaction(Box::new(command))).into_result()? {
            Outcome::Transaction(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn init(&mut self, id: &str) -> Producer {
        let init = InitProducer { timeout_ms: 60_000, current: None, instance: 0 };
        match self.transact(Change::Init { id: id.parse().unwrap(), init }) {
            Ok(Reply::Initialized(producer)) => producer,
            other => panic!("{id}: {other:?}"),
        }
    }

    fn begin(&mut self, id: &str, producer: Producer) -> Result<Reply, Refusal> {
        let participants = [Participant::Partition(KEY)].into();
        let ended = TransactionSerial::default();
        self.transact(Change::Enlist(Enlist { id: id.parse().unwrap(), producer, participants, adds: true, ended }))
    }

    fn has_id(&self, id: &str) -> bool {
        !self.shard.transactions().describe(SHARD, &Query::Id(id.parse().unwrap()), &[]).is_empty()
    }

    /// An `owner` claims without a rule.
    fn claim(&mut self, name: &str, owner: Option<&str>) -> Option<ProducerId> {
        let name = name.to_owned();
        let now_ms = self.now_ms;
        let command = match owner.map(PrincipalTag::of) {
            None => catalog::Command::ClaimProducer { name, instance: 0, renews: None, now_ms },
            Some(owner) => catalog::Command::Acl(AclCommand::ClaimProducer {
                name,
                instance: 0,
                renews: None,
                now_ms,
                owner,
                may_take_over: false,
            }),
        };
        if let catalog::Outcome::ProducerClaimed { id, .. } = self.catalog.apply(command) { Some(id) } else { None }
    }

    fn configure(&mut self, group: &str, text: &str) {
        self.submit(catalog::Command::ConfigureEntity(EntityChange {
            entity: Entity::Group(group.to_owned()),
            number: self.catalog.version(),
            values: [].into(),
            texts: [("a".to_owned(), Some(text.to_owned()))].into(),
        }));
    }

    fn forget_settings(&mut self, group: &str, text: &str) {
        let expected = [("a".to_owned(), text.to_owned())].into();
        self.submit(catalog::Command::Sweep(SweepCommand::ForgetSettings { group: group.to_owned(), expected }));
    }

    /// The tables for which the alert would fire.
    fn alerts(&self) -> Vec<&'static str> {
        let all = self.catalog.usage(self.now_ms).into_iter().chain(self.shard.usage(self.now_ms));
        all.filter(|usage| usage.is_near_limit()).map(|usage| usage.table).collect()
    }

    /// This also compares the indexes with newly built ones.
    fn assert_survives_a_restart(&self) {
        assert!(GroupShard::decode(&self.shard.encode()).unwrap() == self.shard);
        assert!(Catalog::decode(&self.catalog.encode()).unwrap() == self.catalog);
    }
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut world = World::new();
    world.propose(Command::RaiseLimits);
    assert!(world.shard.limits().has_reserves, "a late command lowers nothing");
    world.commit("g");
    world.init("pay");
    assert_eq!(Command::decode(&Command::AddReserves.encode()), Ok(Command::AddReserves));
    golden::replay("group_reserves.txt", |what| {
        let bytes = if what == "command" { Command::AddReserves.encode() } else { world.shard.encode() };
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    });
    for body in [
        r#"{"keep_names":{"ids":[1],"now_ms":2}}"#,
        r#"{"forget_names":{"before_ms":3}}"#,
        r#"{"forget_settings":{"group":"q","expected":{"a":"b"}}}"#,
    ] {
        let json = format!(r#"{{"version":1,"body":{{"sweep":{body}}}}}"#);
        let command = catalog::Command::decode(json.as_bytes()).unwrap();
        assert_eq!(command.encode(), json);
    }
}
