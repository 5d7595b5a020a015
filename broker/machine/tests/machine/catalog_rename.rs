//! Renames in the catalog: what moves with a topic, what is refused, and retries.

use busbar_machine::catalog::{
    Catalog, Command, DEAD_LETTER_APPROVAL, Deletion, Entity, EntityChange, FeatureLevel, Outcome, Rename, TopicConfig,
    TrashCommand,
};
use busbar_proto::{NodeId, ProducerId, Reason, TopicId};

const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

struct World {
    catalog: Catalog,
    commands: u8,
}

impl World {
    fn new(level: FeatureLevel, topics: &[&str]) -> Self {
        let mut world = Self { catalog: Catalog::new(), commands: 0 };
        for command in [
            Command::InitCluster { cluster: "demo".into(), incarnation: "abc".into() },
            Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "b:1".into() },
            Command::RaiseFeatureLevel { level, nodes: vec![NodeId::new(1)] },
        ] {
            world.apply(&command).unwrap();
        }
        topics.iter().for_each(|name| world.create(name));
        world
    }

    /// Also checks that the command and the state survive their encodings.
    fn apply(&mut self, command: &Command) -> Result<(), Reason> {
        self.commands += 1;
        let outcome = self.catalog.apply(Command::decode(&command.encode()).unwrap());
        assert_eq!(Catalog::decode(&self.catalog.encode()).as_ref(), Ok(&self.catalog));
        outcome.into_result().map(drop).map_err(|refusal| refusal.reason)
    }

    fn create(&mut self, name: &str) {
        let command = Command::CreateTopic {
            name: name.into(),
            id: TopicId::from_bytes([self.commands; 16]),
            partitions: 1,
            config: TopicConfig::default(),
            unreachable: vec![],
            node_replicas_max: None,
            properties: Default::default(),
            assignments: vec![],
            raft_groups: None,
        };
        self.apply(&command).unwrap();
    }

    fn id(&self, name: &str) -> TopicId {
        self.catalog.topics().by_name(name).unwrap().id
    }

    fn names(&self) -> Vec<&str> {
        self.catalog.topics().iter().map(|topic| topic.name.as_str()).collect()
    }

    fn command(&self, from: &str, to: &str) -> Command {
        let number = self.commands.into();
        Command::RenameTopic(Rename {
            id: self.id(from),
            from: from.into(),
            to: to.into(),
            number,
            log_starts: Vec::new(),
        })
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), Reason> {
        let command = self.command(from, to);
        self.apply(&command)
    }

    fn claim(&mut self, name: &str) -> ProducerId {
        let outcome =
            self.catalog.apply(Command::ClaimProducer { name: name.into(), instance: 0, renews: None, now_ms: 1 });
        let Outcome::ProducerClaimed { id, .. } = outcome else { panic!("{outcome:?}") };
        id
    }
}

#[test]
fn a_topic_keeps_its_id_and_takes_its_own_topics_along() {
    let before = ["a", "a.dlq", "a.dlq.replays", "a.eu", "a.for-group.g.replay"];
    let mut world = World::new(FeatureLevel::V15, &before);
    let ids = before.map(|name| world.id(name));
    world.rename("a", "b").unwrap();

    assert_eq!(["b", "b.dlq", "b.dlq.replays", "a.eu", "b.for-group.g.replay"].map(|name| world.id(name)), ids);
    let topics = world.catalog.topics();
    assert_eq!(topics.require("a.dlq").unwrap_err().message, "there is no topic 'a.dlq': it was renamed to 'b.dlq'");
    assert!(!topics.unknown_among("a", |_| false).message.contains("'b'"));

    // The next topic of the old name owns nothing of its predecessor.
    world.create("a");
    world.rename("a", "c").unwrap();
    assert_eq!(world.names(), ["a.eu", "b", "b.dlq", "b.dlq.replays", "b.for-group.g.replay", "c"]);
    assert_eq!(world.catalog.topics().renamed_from("a").map(|topic| topic.id), Some(world.id("c")));
    assert!(world.catalog.topics().by_name("b").unwrap().was_renamed, "it has lost only its former name");
}

#[test]
fn a_refused_rename_changes_nothing() {
    let mut world = World::new(FeatureLevel::V15, &["a", "a.dlq", "taken", "other.dlq"]);
    let before = world.catalog.clone();
    for (from, to, reason) in [
        ("a", "a", Reason::TopicExists),
        ("a", "taken", Reason::TopicExists),
        ("taken", "other", Reason::TopicExists),
        ("a", "taken.dlq", Reason::InvalidName),
        ("a", "__groups", Reason::InvalidName),
        ("a", "b c", Reason::InvalidName),
        ("a", &"x".repeat(248), Reason::InvalidName),
        ("a.dlq", "b", Reason::FailedPrecondition),
    ] {
        assert_eq!(world.rename(from, to), Err(reason), "{from} to {to}");
    }
    assert_eq!(world.catalog, before);

    assert_eq!(World::new(FeatureLevel::V14, &["a"]).rename("a", "b"), Err(Reason::FailedPrecondition));
}

#[test]
fn a_late_copy_of_a_rename_undoes_no_later_one() {
    let mut world = World::new(FeatureLevel::V15, &["a"]);
    let first = world.command("a", "b");
    world.apply(&first).unwrap();
    world.apply(&first).unwrap();
    world.rename("b", "a").unwrap();
    world.apply(&first).unwrap();
    assert_eq!(world.names(), ["a"]);
}

#[test]
fn only_the_producers_of_relays_and_replays_follow_the_topic() {
    let mut world = World::new(FeatureLevel::V15, &["a", "a.dlq"]);
    world.claim("relay.");
    let of_earlier_topic = world.claim("relay.bb");
    let ids = ["relay.a", "dlq-replay.a.dlq", "dlq-letters.5.a.dlq.a", "app.a"].map(|name| world.claim(name));
    world.rename("a", "bb").unwrap();

    let after = ["relay.bb", "dlq-replay.bb.dlq", "dlq-letters.6.bb.dlq.bb", "app.a"];
    assert_eq!(after.map(|name| world.claim(name)), ids);
    assert_eq!(world.catalog.producers().by_id(of_earlier_topic), None);
    assert!(!ids.contains(&world.claim("relay.a")));
}

#[test]
fn a_queue_keeps_its_dead_letter_topic_and_its_approval() {
    let mut world = World::new(FeatureLevel::V15, &["jobs", "failed"]);
    let texts = |source: &str, target: &str| {
        [DEAD_LETTER_TOPIC.to_owned(), format!("{DEAD_LETTER_APPROVAL}{source}")].map(|key| (key, target.to_owned()))
    };
    let set = texts("jobs", "failed").map(|(key, value)| (key, Some(value)));
    let change = EntityChange { entity: Entity::Group("q".into()), number: 1, values: [].into(), texts: set.into() };
    world.apply(&Command::ConfigureEntity(change)).unwrap();

    world.rename("jobs", "tasks").unwrap();
    world.rename("failed", "lost").unwrap();
    let expected = std::collections::BTreeMap::from(texts("tasks", "lost"));
    assert_eq!(world.catalog.entity_configs().queues()["q"], expected);
}

#[test]
fn an_undelete_beside_the_names_next_topic_takes_its_replays_along_and_leaves_the_queues() {
    let mut world = World::new(FeatureLevel::V15, &["a", "a.dlq"]);
    let replay = world.claim("dlq-letters.5.a.dlq.a");
    let set = [(DEAD_LETTER_TOPIC.to_owned(), Some("a.dlq".to_owned()))];
    let change = EntityChange { entity: Entity::Group("q".into()), number: 1, values: [].into(), texts: set.into() };
    world.apply(&Command::ConfigureEntity(change)).unwrap();

    let id = world.id("a");
    let deletion = Deletion { name: "a".into(), id, number: 1, principal: "ann".into(), now_ms: 7, spared: Vec::new() };
    world.apply(&Command::Trash(TrashCommand::Delete(deletion))).unwrap();
    let version = world.catalog.version();
    world.create("a");
    world
        .apply(&Command::Trash(TrashCommand::Undelete {
            id,
            version,
            name: "bb".into(),
            unreachable: Vec::new(),
            node_replicas_max: 99,
        }))
        .unwrap();

    assert_eq!(world.catalog.entity_configs().queues()["q"][DEAD_LETTER_TOPIC], "a.dlq");
    assert_eq!(world.claim("dlq-letters.6.bb.dlq.bb"), replay);
}
