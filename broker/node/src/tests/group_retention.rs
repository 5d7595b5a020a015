//! A retention that keeps each record until the groups that a topic names have finished it.

use busbar_broker::{
    config::ByteSize,
    service::{
        groups::admin::ResetOffsets,
        topic_configs::{TopicConfigs, defaults::TopicDefaults, keys::RETENTION_BYTES},
    },
};
use busbar_machine::{
    catalog::Topic,
    group::{
        self, Edit, PartitionKey, TopicInfo, TopicView,
        kafka::{Change, Committer, Identity, KafkaCommand, OffsetEntry},
    },
};
use busbar_proto::{ErrorCode, Refusal, ops::ApplySettingsResponse};

use super::{
    settings::{apply, export},
    *,
};

const VALUE: [u8; 1_000] = [7; 1_000];

/// A node with one shard, and the topic `jobs`.
struct World {
    node: Node,
    jobs: TopicId,
}

fn check_often(config: &mut Config) {
    config.groups.shards = 1;
    config.retention.check_interval_ms = Millis::new(100);
}

impl World {
    /// `jobs` is the topic's entry in a file of settings.
    async fn start(jobs: &str, configure: fn(&mut Config)) -> Self {
        let disk = TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) };
        let node = start(&disk, ANY_PORTS, None).await;
        let broker = node.broker();
        wait_until_formed(broker).await;
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
        eventually("the shard exists", async || broker.kafka_groups.find_coordinator(&CONTEXT, "g").await.ok()).await;
        until("the shard has its level", || broker.shards().first().is_some_and(|it| it.read().limits().has_level_14))
            .await;

        apply(&node, &format!("topics: {{witness: {{retention: 1ms}}, jobs: {jobs}}}"), "").await.unwrap();
        let jobs = topic(&node, "jobs").id;
        Self { node, jobs }
    }

    async fn publish(&self, records: usize) {
        for _ in 0..records {
            publish(&[self.node.broker()], self.jobs, &VALUE).await;
        }
    }

    /// Publishes until the topic refuses. Returns the number of new records, and the refusal.
    async fn fill(&self) -> (u64, Refusal) {
        for stored in 0..200 {
            if let Err(refusal) = try_publish(self.node.broker(), self.jobs, None, Some(&VALUE)).await {
                return (stored, refusal);
            }
        }
        panic!("the topic has taken many times its limit");
    }

    fn replica(&self, topic: TopicId) -> Arc<Replica> {
        let mut replicas = self.node.broker().partitions().into_iter();
        replicas.find(|replica| replica.topic() == topic && replica.partition().get() == 0).unwrap()
    }

    fn log_start(&self) -> u64 {
        self.replica(self.jobs).bounds().0.get()
    }

    async fn wait_for_log_start(&self, offset: u64) {
        until("the log start moves", || self.log_start() >= offset).await;
        assert_eq!(self.log_start_after_a_pass().await, offset);
    }

    /// The log start once a whole pass of retention has begun and ended.
    async fn log_start_after_a_pass(&self) -> u64 {
        let witness = topic(&self.node, "witness").id;
        for _ in 0..3 {
            let offset = publish(&[self.node.broker()], witness, b"x").await;
            until("retention has made a pass", || self.replica(witness).bounds().0 > offset).await;
        }
        self.log_start()
    }

    fn key(&self) -> PartitionKey {
        PartitionKey { topic: self.jobs, partition: PartitionId::new(0) }
    }

    /// Creates a native group if it is missing, and sets its offset.
    async fn reset(&self, group: &str, offset: u64) {
        let broker = self.node.broker();
        let create = Edit::Create { group: group.parse().unwrap(), now_ms: broker.clock().unix_ms() };
        let _ = broker.shards()[0].propose(&group::Command::Edit(Box::new(create))).await.unwrap();
        let entries = vec![group::ResetEntry { key: self.key(), offset: Offset::new(offset) }];
        let reset = ResetOffsets::new(group.parse().unwrap(), entries, false);
        broker.group_admin.reset(&CONTEXT, reset, false).await.unwrap();
    }

    /// Commits as a Kafka client without a member does.
    async fn commit_from_kafka(&self, group: &str, offset: u64) {
        let broker = self.node.broker();
        let topic = TopicInfo { id: self.jobs, name: "jobs".parse().unwrap(), partitions: 1 };
        let catalog_version = broker.catalog().read(|catalog| catalog.version());
        let topics = Some(TopicView { catalog_version, known: vec![topic], gone: Vec::new() });
        let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: false };
        let entries = vec![OffsetEntry { key: self.key(), offset: Some(Offset::new(offset)), metadata: None }];
        let change = Change::Commit { committer, entries };
        let command = KafkaCommand { group: group.parse().unwrap(), now_ms: broker.clock().unix_ms(), topics, change };
        let outcome = broker.shards()[0].propose(&group::Command::Kafka(Box::new(command))).await.unwrap();
        assert!(matches!(outcome, group::Outcome::Kafka(Ok(_))), "{outcome:?}");
    }

    async fn change(&self, jobs: &str, flags: &str) -> Result<ApplySettingsResponse, String> {
        apply(&self.node, &format!("topics: {{jobs: {jobs}}}"), flags).await
    }

    /// Changes the topic's configs as a single request does. `None` resets one.
    async fn configure(&self, name: &str, value: Option<&str>) -> Result<(), Refusal> {
        let broker = self.node.broker();
        let change = |topic: &Topic| {
            let mut configs = TopicConfigs::of(broker.config(), topic);
            match value {
                Some(value) => configs.set(name, value)?,
                None => configs.reset(name)?,
            }
            Ok((configs.checked_settings()?, configs.overrides().clone()))
        };
        let is_dry_run = false;
        broker.topics.reconfigure(&CONTEXT, "jobs", is_dry_run, Consent::Withheld, change).await.map(drop)
    }
}

fn topic(node: &Node, name: &str) -> Topic {
    node.broker().catalog().read(|catalog| catalog.topics().by_name(name).unwrap().clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_start_follows_the_slowest_named_group() {
    let world = World::start("{retention_groups: [native, kafka], retention_min_age: 0ms}", check_often).await;
    world.publish(10).await;
    world.reset("unnamed", 0).await;
    world.reset("native", 6).await;
    assert_eq!(world.log_start_after_a_pass().await, 0, "a group that does not exist holds everything");

    world.commit_from_kafka("kafka", 1_000).await;
    assert_eq!(world.log_start_after_a_pass().await, 0, "a commit beyond the end finishes nothing");
    world.commit_from_kafka("kafka", 3).await;
    world.wait_for_log_start(3).await;

    // A reset that goes back holds records that the group had finished.
    world.reset("native", 4).await;
    world.commit_from_kafka("kafka", 10).await;
    world.wait_for_log_start(4).await;

    world.change("{retention_min_age: 1h}", "").await.unwrap();
    world.reset("native", 8).await;
    assert_eq!(world.log_start_after_a_pass().await, 4, "the minimum age holds finished records");

    // A stated age wins over the groups and over the minimum age.
    world.change("{retention: 1ms}", "loss").await.unwrap();
    world.wait_for_log_start(10).await;
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_limit_refuses_publishes_until_records_are_finished() {
    let with_bucket = |config: &mut Config| {
        check_often(config);
        config.remote.url = Some("file:///bucket".to_owned());
        config.remote.object_bytes = ByteSize::new(1 << 10);
        config.remote.upload_within_ms = Millis::new(100);
    };
    let limited = "retention_groups: [g], retention_min_age: 0ms, retention_bytes: 20KiB";
    let local = World::start(&format!("{{{limited}}}"), check_often).await;
    // So many partitions share Raft groups.
    let shared = World::start(&format!("{{{limited}, partitions: 9}}"), check_often).await;
    let tiered = World::start(&format!("{{{limited}, remote: true, local_retention: 1ms}}"), with_bucket).await;

    for world in [local, shared, tiered] {
        world.publish(1).await;
        let (stored, refusal) = world.fill().await;
        assert_eq!(refusal.error_code(), Some(ErrorCode::TopicFull), "{refusal}");
        assert!(refusal.message.contains("size limit of 20KiB"), "{refusal}");
        assert!(refusal.message.contains("run the groups"), "{refusal}");
        assert!(stored >= 15, "{stored}");
        assert_eq!(world.log_start_after_a_pass().await, 0);

        let replica = world.replica(world.jobs);
        if replica.config().moves_records_to_bucket() {
            until("nothing is local", || replica.remote_only().end == replica.bounds().1).await;
            until("the bucket counts", || replica.log().fill.in_bucket().bytes >= 15_000).await;
            assert!(world.fill().await.0 <= 6, "the records in the bucket leave no room");
        }

        // The files keep their size, because no segment is full.
        world.reset("g", 12).await;
        world.wait_for_log_start(12).await;
        world.publish(5).await;
        assert_eq!(world.fill().await.1.error_code(), Some(ErrorCode::TopicFull));
        world.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_partition_that_is_full_names_the_minimum_age() {
    let world = World::start("{retention_groups: [g], retention_bytes: 20KiB}", check_often).await;
    world.publish(1).await;
    let (stored, _) = world.fill().await;
    world.reset("g", stored + 1).await;

    let (_, refusal) = world.fill().await;
    assert!(refusal.message.contains("--retention-min-age"), "{refusal}");
    assert!(!refusal.message.contains("run the groups"), "{refusal}");
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_group_never_expires() {
    let expire_soon = |config: &mut Config| {
        check_often(config);
        config.groups.offsets_retention_ms = Some(Millis::new(2_000));
    };
    let world = World::start("{retention_groups: [named]}", expire_soon).await;
    world.publish(1).await;
    world.reset("named", 1).await;
    world.reset("other", 1).await;

    let exists = |name: &str| world.node.broker().shards()[0].read().group(&name.parse().unwrap()).is_some();
    until("the other group expires", || !exists("other")).await;
    assert!(exists("named"));
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_needs_consent_if_a_group_that_is_not_named_would_lose_records() {
    const GROUPS: &str = "busbar.retention.groups";
    let world = World::start("{}", check_often).await;
    world.publish(3).await;
    world.reset("billing", 0).await;
    world.reset("audit", 0).await;
    let loss = async |name: &str, value: Option<&str>| {
        let refusal = world.configure(name, value).await.unwrap_err();
        assert_eq!(refusal.error_code(), Some(ErrorCode::WouldLoseData), "{refusal}");
        refusal.message
    };

    world.configure("busbar.retention.min.age.ms", Some("3600000")).await.unwrap();
    let unnamed = loss(GROUPS, Some("billing")).await;
    assert!(unnamed.contains("group audit has not finished 3"), "{unnamed}");
    assert!(!unnamed.contains("group billing"), "{unnamed}");
    world.configure(GROUPS, Some("billing,audit")).await.unwrap();
    assert!(loss(GROUPS, Some("audit")).await.contains("group billing"));

    // The size deletes nothing, until the topic names no group.
    world.configure(RETENTION_BYTES, Some("1")).await.unwrap();
    assert!(loss(GROUPS, None).await.contains("beyond the size"));
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_setting_takes_no_default_and_outlasts_an_export_and_an_omission() {
    let world = World::start("{}", check_often).await;
    let node = &world.node;
    let file = "{defaults: {retention: 7d, retention_bytes: 1GiB}, topics: {work: {retention_groups: [a, b]}}}";
    apply(node, file, "").await.unwrap();
    let work = topic(node, "work");
    assert_eq!(Vec::from_iter(work.retention_groups()), ["a", "b"]);
    assert_eq!(work.config.retention_min_age_ms, Some(86_400_000));
    assert_eq!(work.config.retention_ms, None);
    assert_eq!(work.config.retention_bytes, None);

    let exported = export(node).await;
    assert!(exported.contains("retention_min_age: 1d"), "{exported}");
    assert_eq!(apply(node, &exported, "prune").await, Ok(ApplySettingsResponse::default()));

    // Kafka's AlterConfigs leaves out what its tool does not know.
    let mut configs = TopicConfigs::of(node.broker().config(), &work);
    configs.replace([(RETENTION_BYTES, Some("5"))].into_iter()).unwrap();
    node.broker().catalog().read(TopicDefaults::of).fill_omitted("work", &mut configs).unwrap();
    assert_eq!(configs.checked_settings().unwrap().refusing_bytes(), Some(5));

    // Dead letters that were sealed must stay valid.
    apply(node, "topics: {work: {retention_groups: []}}", "").await.unwrap();
    let plain = topic(node, "work").config;
    assert!(!plain.follows_groups());
    assert!(plain.seal_key.is_some());
    assert_eq!(plain.seal_key, work.config.seal_key);

    for (entry, fault) in [
        ("{retention_groups: [a], cleanup: compact}", "compaction or a key index"),
        ("{retention_groups: [a], key_index: true}", "compaction or a key index"),
        ("{retention_groups: ['a,b']}", "has a comma"),
        ("{retention_min_age: 1h}", "needs `retention_groups`"),
    ] {
        let failure = apply(node, &format!("topics: {{new: {entry}}}"), "").await.unwrap_err();
        assert!(failure.contains(fault), "{failure}");
    }

    // A node of the previous release could not read the command.
    let create = Command::CreateTopic {
        name: "new".to_owned(),
        id: TOPIC,
        partitions: 1,
        config: work.config,
        unreachable: Vec::new(),
        node_replicas_max: None,
        properties: work.properties,
        assignments: Vec::new(),
        raft_groups: None,
    };
    assert_eq!(create.required_level(), FeatureLevel::V15);
    world.node.shutdown().await;
}
