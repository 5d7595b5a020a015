//! Tests of backups and restores between clusters of one node, with buckets in memory.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use busbar_broker::{
    config::{ByteSize, Config, HostPort, Millis},
    partition::{Replica, reader::Isolation},
    remote::BackupName,
    service::groups::kafka::offsets,
};
use busbar_env::{Env, bucket::MemoryBuckets, state::MemoryState};
use busbar_machine::{
    catalog::{
        AclCommand, Catalog, Cleanup, Command, Effect, FeatureLevel, Footprint, Origin, Permission, PolicyAction,
        PolicyCommand, PolicyDocument, RemoteConfig, RestoreCommand, RestoredTopic, Right, Topic, TopicConfig,
    },
    group::{
        self, PartitionKey, SavedGroups, TopicInfo, TopicView,
        kafka::{Change, Committer, Identity, KafkaCommand, OffsetEntry, OffsetMetadata},
    },
    remote::Backup,
    transaction::Outcome,
};
use busbar_proto::{Offset, PartitionId, ProducerId, Reason, Refusal, TopicId, ops, ops::restored_topic::Status};
use bytes::Bytes;

use super::{
    CONTEXT, Node, TIMEOUT, TestDisk,
    remote::{read, send},
    transactions::Writer,
    until,
};

const FIRST: &str = "file:///first";
const SECOND: &str = "file:///second";
const THIRD: &str = "file:///third";

/// A cluster of one node.
struct Site {
    node: Node,
    disk: TestDisk,
    config: Config,
    buckets: Arc<MemoryBuckets>,
}

fn remote(cleanup: Cleanup) -> TopicConfig {
    TopicConfig { cleanup, remote: RemoteConfig { is_enabled: true, ..Default::default() }, ..Default::default() }
}

impl Site {
    async fn start(buckets: &Arc<MemoryBuckets>, url: Option<&str>, shards: u32) -> Self {
        let mut config = Config::default();
        (config.node.data_dir, config.groups.shards) = (PathBuf::from("/data"), shards);
        (config.listen.address, config.listen.peer_address) =
            (HostPort::new("127.0.0.1", 0), HostPort::new("127.0.0.1", 0));
        (config.remote.url, config.remote.object_bytes) = (url.map(str::to_owned), ByteSize::new(1 << 10));
        config.remote.upload_within_ms = Millis::new(100);
        config.retention.check_interval_ms = Millis::new(100);
        Self::open(TestDisk::new(Arc::new(MemoryState::default())), config, buckets.clone()).await
    }

    async fn open(disk: TestDisk, config: Config, buckets: Arc<MemoryBuckets>) -> Self {
        let env = Env { buckets: buckets.clone(), ..Env::system(disk.clone()) };
        let site = Self { node: Node::start(config.clone(), env).await.unwrap(), disk, config, buckets };
        site.wait(|catalog| catalog.feature_level() >= FeatureLevel::V8 && catalog.nodes().iter().len() == 1).await;
        site
    }

    async fn restart(self, change: impl FnOnce(&mut Config)) -> Self {
        let Self { node, disk, mut config, buckets } = self;
        node.shutdown().await;
        change(&mut config);
        Self::open(disk, config, buckets).await
    }

    async fn wait(&self, condition: impl FnMut(&Catalog) -> bool) {
        assert!(self.node.broker().catalog().wait_until(TIMEOUT, condition).await);
    }

    async fn submit(&self, command: Command) -> Result<(), Refusal> {
        self.node.broker().catalog().submit(command).await.map(drop)
    }

    fn catalog(&self) -> Catalog {
        self.node.broker().catalog().read(Catalog::clone)
    }

    fn topic(&self, name: &str) -> Topic {
        self.catalog().topics().by_name(name).unwrap().clone()
    }

    /// Its partitions share one Raft group.
    async fn create(&self, name: &str, partitions: u32, config: TopicConfig) {
        let create = Command::CreateTopic {
            name: name.to_owned(),
            id: TopicId::from_bytes(u128::from(self.catalog().version()).to_be_bytes()),
            partitions,
            config,
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: [("segment.ms".to_owned(), "5".to_owned())].into(),
            assignments: Vec::new(),
            raft_groups: Some(1),
        };
        self.submit(create).await.unwrap();
    }

    async fn grow(&self, name: &str, partitions: u32) -> Result<(), Refusal> {
        let (name, unreachable, assignments) = (name.to_owned(), Vec::new(), Vec::new());
        let (id, raft_groups) = (None, None);
        self.submit(Command::GrowTopic {
            name,
            id,
            partitions,
            unreachable,
            node_replicas_max: 99,
            assignments,
            raft_groups,
        })
        .await
    }

    /// By partition, once they serve.
    async fn replicas(&self, name: &str) -> Vec<Arc<Replica>> {
        let topic = self.topic(name);
        let serves = |replica: &Arc<Replica>| replica.set().topic() == topic.id && replica.require_leading().is_ok();
        let find = || self.node.broker().partitions().into_iter().filter(serves).collect::<Vec<_>>();
        until("the topic serves", || find().len() == topic.partitions.len()).await;
        let mut replicas = find();
        replicas.sort_by_key(|replica| replica.partition());
        replicas
    }

    async fn publish(&self, name: &str, count: u32) {
        for replica in self.replicas(name).await {
            for number in 0..count {
                let (key, value) =
                    (format!("{number}"), format!("{}/{number} {}", replica.partition(), "x".repeat(200)));
                send(&replica, 1_000, &key, Some(&value)).await.await.unwrap().unwrap();
            }
        }
    }

    /// Each partition's bounds and records.
    async fn records(&self, name: &str) -> Vec<((Offset, Offset), Vec<(u64, String)>)> {
        let mut all = Vec::new();
        for replica in self.replicas(name).await {
            all.push((replica.bounds(), read(&replica, replica.bounds().0.get(), Isolation::Committed).await.unwrap()));
        }
        all
    }

    /// Commits as a Kafka client does. The cluster must have one shard.
    async fn commit(&self, group: &str, topic: &str, offset: u64) {
        let create =
            Command::CreateGroupShards { id: TopicId::from_bytes([9; 16]), shards: 1, unreachable: Vec::new() };
        self.submit(create).await.unwrap();
        until("it leads the shard", || self.node.broker().shards().iter().any(|it| it.require_leading().is_ok())).await;
        let Topic { id, name, partitions, .. } = self.topic(topic);
        let known = vec![TopicInfo { id, name, partitions: partitions.len() as u32 }];
        let topics = Some(TopicView { catalog_version: self.catalog().version(), known, gone: Vec::new() });
        let identity = Identity { member_id: String::new(), instance_id: None };
        let entries = vec![OffsetEntry {
            key: PartitionKey { topic: id, partition: PartitionId::new(0) },
            offset: Some(Offset::new(offset)),
            metadata: Some(OffsetMetadata { leader_epoch: 9, text: "note".to_owned() }),
        }];
        let change = Change::Commit { committer: Committer { identity, generation: -1, has_epoch: false }, entries };
        let command = KafkaCommand { group: group.parse().unwrap(), now_ms: i64::MAX / 2, topics, change };
        let outcome = self.node.broker().shards()[0].propose(&group::Command::Kafka(Box::new(command))).await;
        assert!(matches!(outcome, Ok(group::Outcome::Kafka(Ok(_)))), "{outcome:?}");
    }

    /// `GROUP TOPIC OFFSET EPOCH TEXT`, sorted.
    fn offsets(&self) -> Vec<String> {
        let (catalog, mut all) = (self.catalog(), Vec::new());
        for shard in self.node.broker().shards() {
            for (name, group) in shard.read().groups() {
                all.extend(group.partitions().iter().map(|(key, at)| {
                    let topic = &catalog.topics().by_id(key.topic).unwrap().name;
                    let OffsetMetadata { leader_epoch, text } = at.metadata.clone().unwrap_or_default();
                    format!("{name} {topic} {} {leader_epoch} {text}", at.committed.as_ref().unwrap().offset)
                }));
            }
        }
        all.sort();
        all
    }

    /// The objects whose paths contain `part`.
    fn objects(&self, part: &str) -> BTreeMap<String, Bytes> {
        objects(&self.buckets, self.config.remote.url.as_deref().unwrap(), part)
    }

    fn newest_backup(&self, dir: &str) -> Option<Bytes> {
        // Another site may share the bucket.
        let own_dir = format!("{}{dir}", self.catalog().incarnation().unwrap());
        self.objects(&own_dir).pop_last().map(|(_, bytes)| Backup::decode(&bytes).unwrap().content)
    }

    async fn wait_for_backup(&self) {
        let has_catalog = || self.newest_backup("/catalog/") == Some(self.catalog().encode());
        let has_offsets = || {
            let catalog = self.catalog();
            self.node.broker().shards().iter().all(|shard| {
                let saved =
                    shard.read().save(|id| catalog.topics().by_id(id).is_some_and(|it| it.config.remote.is_enabled));
                self.newest_backup(&format!("/groups/{}/", shard.partition())) == Some(saved.encode())
            })
        };
        let is_uploaded = |replica: &Arc<Replica>| {
            let is_whole = |it: &busbar_machine::partition::PartitionMachine| {
                it.remote().is_some_and(|remote| remote.manifest.is_some()) && it.upload_start() == it.high_watermark()
            };
            !replica.set().config().remote.is_enabled || replica.read_state(is_whole)
        };
        let has_records = || self.node.broker().partitions().iter().all(is_uploaded);
        until("the bucket has everything", || has_catalog() && has_offsets() && has_records()).await;
    }

    async fn start_restore(&self, url: &str, topics: &[&str]) -> Result<ops::StartRestoreResponse, Refusal> {
        let mut request = ops::StartRestoreRequest::default();
        (request.url, request.topics) = (url.to_owned(), topics.iter().map(|&name| name.to_owned()).collect());
        self.node.broker().restores.start(&CONTEXT, request).await
    }

    async fn restore(&self, url: &str, topics: &[&str]) -> ops::StartRestoreResponse {
        let report = self.start_restore(url, topics).await.unwrap();
        self.wait(|catalog| catalog.restores().running().is_empty()).await;
        report
    }
}

fn objects(buckets: &MemoryBuckets, url: &str, part: &str) -> BTreeMap<String, Bytes> {
    let mut objects = buckets.bucket(url).objects.lock().clone();
    objects.retain(|path, _| path.contains(part));
    objects
}

/// Takes the records out of a bucket, until the result is called.
fn hide_records(buckets: &MemoryBuckets, url: &str) -> impl FnOnce() + use<> {
    let (hidden, bucket) = (objects(buckets, url, "/objects/"), buckets.bucket(url));
    bucket.objects.lock().retain(|path, _| !hidden.contains_key(path));
    move || bucket.objects.lock().extend(hidden)
}

const TOPICS: [&str; 4] = ["grown", "plain", "state", "transactions"];

/// A source with every kind of topic, and with offsets. All is in its bucket.
async fn source(buckets: &Arc<MemoryBuckets>) -> Site {
    let site = Site::start(buckets, Some(FIRST), 1).await;
    site.create("grown", 3, remote(Cleanup::Delete)).await;
    site.create("local", 1, TopicConfig::default()).await;
    site.create("plain", 1, remote(Cleanup::Delete)).await;
    site.create("state", 2, remote(Cleanup::Compact)).await;
    site.create("transactions", 1, remote(Cleanup::Delete)).await;
    site.grow("grown", 5).await.unwrap();
    for name in ["grown", "local", "state"] {
        site.publish(name, 8).await;
    }
    // The manifest with the later records has the new start too.
    site.publish("plain", 4).await;
    site.replicas("plain").await[0].set().trim(&[(PartitionId::new(0), Offset::new(3))]).await.unwrap();
    site.publish("plain", 4).await;
    let (brokers, id) = ([&**site.node.broker()], site.topic("transactions").id);
    let mut writer = Writer::init(&brokers, "writer").await;
    for outcome in [Outcome::Commit, Outcome::Abort, Outcome::Commit, Outcome::Abort] {
        writer.send(&brokers, id, 0).await.unwrap();
        writer.end(&brokers, outcome).await;
    }
    let replica = site.replicas("transactions").await.remove(0);
    until("the last marker is stored", || replica.bounds().1.get() == 8).await;
    for (group, topic, offset) in [
        ("ahead", "grown", 99),
        ("behind", "plain", 1),
        ("reader", "plain", 5),
        ("reader", "local", 2),
        ("reader", "state", 8),
    ] {
        site.commit(group, topic, offset).await;
    }
    site.wait_for_backup().await;
    site
}

const RESTORED_OFFSETS: [&str; 4] =
    ["ahead grown 8 -1 note", "behind plain 3 -1 note", "reader plain 5 -1 note", "reader state 8 -1 note"];

async fn all_records(site: &Site) -> Vec<((Offset, Offset), Vec<(u64, String)>)> {
    let mut all = Vec::new();
    for name in TOPICS {
        all.extend(site.records(name).await);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_the_same_records_and_outlives_its_source() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let (records, theirs) = (all_records(&first).await, first.catalog());
    first.node.shutdown().await;
    let before = objects(&buckets, FIRST, "");

    let second = Site::start(&buckets, Some(SECOND), 3).await;
    let early_id = second.node.broker().producers.allocate(&CONTEXT).await.unwrap();
    let report = second.restore(FIRST, &[]).await;
    assert!(report.is_complete && report.warnings.is_empty() && report.skipped.is_empty(), "{report:?}");
    let clamped: Vec<_> = report.groups.iter().map(|it| (it.name.as_str(), it.clamped_partitions)).collect();
    assert_eq!(clamped, [("ahead", 1), ("behind", 1), ("reader", 0)]);
    assert_eq!((report.topics[1].name.as_str(), report.topics[1].status()), ("local", Status::Empty));
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.offsets(), RESTORED_OFFSETS);
    let (grown, was) = (second.topic("grown"), theirs.topics().by_name("grown").unwrap());
    assert_eq!((&grown.earlier_counts, &grown.properties), (&was.earlier_counts, &was.properties));
    assert!(grown.id != was.id && grown.groups().count() == 3 && grown.config.remote.expires_from_ms.is_some());
    let id = second.node.broker().producers.allocate(&CONTEXT).await.unwrap();
    let floor = second.catalog().restores().producer_floor().unwrap();
    assert!(early_id < floor && theirs.producers().next_id() < floor && floor <= id, "{early_id}, {floor}, {id}");

    second.publish("plain", 2).await;
    let is_copied = |replica: &Arc<Replica>| {
        let status = replica.set().remote().status.lock();
        !replica.set().config().remote.is_enabled
            || (status.bytes > 0 && !replica.set().remote().reads_source(&replica.config()))
    };
    until("nothing is read from the source", || second.node.broker().partitions().iter().all(is_copied)).await;
    assert_eq!(objects(&buckets, FIRST, ""), before);
    let again = second.restore(FIRST, &["plain"]).await;
    assert_eq!((again.topics[0].status(), again.groups.len()), (Status::AlreadyRestored, 0));
    let records = all_records(&second).await;
    buckets.bucket(FIRST).objects.lock().clear();
    let second = second.restart(|_| {}).await;
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.records("plain").await[0].0, (Offset::new(3), Offset::new(10)));
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_a_bucket_downloads_and_a_failure_shows_until_it_ends() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let records = all_records(&first).await;
    first.node.shutdown().await;
    let show_records = hide_records(&buckets, FIRST);

    let second = Site::start(&buckets, None, 1).await;
    second.start_restore(FIRST, &[]).await.unwrap();
    let has_failed = |it: &Catalog| it.restores().running().values().all(|progress| progress.failure.is_some());
    second.wait(has_failed).await;
    assert_eq!(second.node.broker().restores.list(&CONTEXT).await.unwrap().restores.len(), TOPICS.len());
    assert_eq!(second.grow("plain", 2).await.unwrap_err().reason, Reason::FailedPrecondition);
    second.submit(Command::DeleteTopic { name: "plain".to_owned(), id: None }).await.unwrap();
    let second = second.restart(|_| {}).await;
    let again = second.start_restore(FIRST, &["plain", "state"]).await.unwrap();
    assert_eq!(again.topics.iter().map(|it| it.status()).collect::<Vec<_>>(), [Status::Started, Status::Continued]);
    show_records();
    second.wait(|catalog| catalog.restores().running().is_empty()).await;
    buckets.bucket(FIRST).objects.lock().clear();
    assert_eq!(all_records(&second).await, records);
    assert_eq!(second.offsets(), RESTORED_OFFSETS);
    assert!(!second.topic("plain").config.remote.is_enabled);
    second.publish("transactions", 1).await;
    assert_eq!(second.records("transactions").await[0].1.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 4, 8]);
    second.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_still_reads_its_source_can_be_restored() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let records = first.records("grown").await;
    first.node.shutdown().await;
    let show_records = hide_records(&buckets, FIRST);
    let second = Site::start(&buckets, Some(SECOND), 1).await;
    second.restore(FIRST, &["grown"]).await;
    second.wait_for_backup().await;
    second.node.shutdown().await;

    let third = Site::start(&buckets, Some(THIRD), 1).await;
    let refusal = third.start_restore(SECOND, &["grown"]).await.unwrap_err();
    let report = third.restore(SECOND, &[]).await;
    assert!(refusal.message.contains(FIRST) && report.skipped[0].reason.contains(FIRST), "{refusal} {report:?}");
    assert!(!report.is_complete && third.catalog().topics().iter().count() == 0);
    show_records();
    third.restore(SECOND, &[]).await;
    assert_eq!(third.records("grown").await, records);
    assert_eq!(third.offsets(), RESTORED_OFFSETS[..1]);
    third.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_restore_adds_users_rules_and_policies_and_replaces_nothing() {
    let buckets = Arc::default();
    let first = source(&buckets).await;
    let second = Site::start(&buckets, Some(FIRST), 1).await;
    let rule = |effect, principal: &str| {
        let permissions = vec![Permission { right: Right::Admin, name: None }];
        Command::Acl(AclCommand::Add { effect, principal: principal.parse().unwrap(), permissions })
    };
    for (site, name) in [(&first, "both"), (&first, "shop"), (&second, "both")] {
        site.node.broker().users.create(&CONTEXT, name).await.unwrap();
    }
    for (site, effect, principal) in
        [(&first, Effect::Allow, "shop"), (&first, Effect::Deny, "an*"), (&second, Effect::Allow, "anonymous")]
    {
        site.submit(rule(effect, principal)).await.unwrap();
    }
    let footprint = Footprint { targets: vec!["local".to_owned()], ..Footprint::default() };
    let document =
        PolicyDocument { name: "copy".to_owned(), text: "text".to_owned(), json: "{}".to_owned(), footprint };
    let action = PolicyAction::Apply(vec![document]);
    let policy = PolicyCommand { number: 1, author: "ann".to_owned(), now_ms: 7, expected_version: None, action };
    first.submit(Command::Policies(policy)).await.unwrap();
    second.create("plain", 1, TopicConfig::default()).await;
    second.commit("reader", "plain", 0).await;
    first.wait_for_backup().await;
    let own = second.catalog();

    assert_eq!(second.start_restore(FIRST, &["state", "plain"]).await.unwrap_err().reason, Reason::FailedPrecondition);
    assert!(second.catalog().topics().by_name("state").is_none());
    let (report, catalog) = (second.restore(FIRST, &[]).await, second.catalog());
    let skipped: Vec<_> = report.skipped.iter().map(|it| it.kind.as_str()).collect();
    assert_eq!((skipped, report.is_complete), (vec!["topic", "acl", "user"], false));
    assert_eq!((report.users, report.acl_rules, report.policies), (1, 1, 1));
    assert_eq!(catalog.users().get("both"), own.users().get("both"));
    assert_eq!(catalog.users().get("shop").unwrap().token, first.catalog().users().get("shop").unwrap().token);
    assert_eq!(catalog.policies().in_force().map(|it| it.applied.at_ms).collect::<Vec<_>>(), [7]);
    assert_eq!(second.offsets(), [RESTORED_OFFSETS[0], "reader plain 0 9 note", RESTORED_OFFSETS[3]]);
    second.node.broker().users.delete(&CONTEXT, "shop").await.unwrap();
    assert_eq!(second.restore(FIRST, &[]).await.users, 0);
    assert!(second.catalog().users().get("shop").is_none(), "a revocation is undone");
    first.node.shutdown().await;
    second.node.shutdown().await;
}

/// It would start at the latest offset.
#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_client_is_not_told_of_no_offset_before_its_shard_is_restored() {
    let site = Site::start(&Arc::default(), None, 1).await;
    site.create("other", 1, TopicConfig::default()).await;
    site.commit("reader", "other", 0).await;
    let (id, remote) = (TopicId::from_bytes([5; 16]), RemoteConfig { is_restoring: true, ..RemoteConfig::default() });
    let wanted = RestoredTopic {
        name: "events".to_owned(),
        id,
        origin: Origin { url: FIRST.to_owned(), path: String::new(), cluster: "first".to_owned(), topic: id },
        config: TopicConfig { remote, ..TopicConfig::default() },
        properties: BTreeMap::new(),
        layout: vec![(1, 1)],
        offset_backups: 1,
        producer_floor: ProducerId::new(1),
        unreachable: Vec::new(),
        node_replicas_max: 100,
    };
    site.submit(Command::Restore(RestoreCommand::Start(Box::new(wanted)))).await.unwrap();
    let fetch = async |topic: &str| {
        let topics = Some(vec![(topic.to_owned(), vec![(0, ())])]);
        offsets::fetch(&site.node.broker().kafka_groups, &CONTEXT, "reader", None, topics, false).await
    };
    assert!(fetch("events").await.unwrap_err().to_string().contains("being restored"));
    assert!(fetch("other").await.is_ok());
    site.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_and_old_backups_leave_the_bucket_and_nothing_else_does() {
    let buckets: Arc<MemoryBuckets> = Arc::default();
    let site = source(&buckets).await.restart(|config| config.retention.erase_within_ms = Millis::new(1_000)).await;
    let (cluster, deleted) = (site.catalog().incarnation().unwrap().to_owned(), site.topic("grown").id);
    let unknown = format!("{cluster}/topics/{}/0/objects/1", TopicId::from_bytes([7; 16]));
    // As after all data directories were restored from older copies.
    let lost = BackupName { applied: (1_000, 1), ..BackupName::default() };
    let lost = format!("{cluster}/catalog/{lost}");
    let empty = Backup { written_ms: 0, content: Catalog::new().encode() }.encode();
    buckets.bucket(FIRST).objects.lock().extend([(unknown.clone(), empty.clone()), (lost.clone(), empty)]);
    site.submit(Command::DeleteTopic { name: "grown".to_owned(), id: None }).await.unwrap();
    site.wait(|catalog| catalog.deleted_topics().iter().count() == 0).await;
    assert_eq!((site.objects(&deleted.to_string()).len(), site.objects(&unknown).len()), (0, 1));
    site.wait_for_backup().await;
    until("one backup of each is left", || site.objects("/catalog/").len() + site.objects("/groups/").len() == 2).await;
    let saved = SavedGroups::decode(&site.newest_backup("/groups/").unwrap()).unwrap();
    assert_eq!(saved.0.iter().map(|group| group.name.as_str()).collect::<Vec<_>>(), ["behind", "reader"]);
    assert!(site.objects(&lost).is_empty());
    site.node.shutdown().await;
}
