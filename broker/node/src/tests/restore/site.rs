//! A cluster of one node with a bucket in memory, and what tests do with it.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use busbar_broker::{
    config::{ByteSize, Config, HostPort, Millis},
    partition::{Replica, reader::Isolation},
    remote::BackupName,
};
use busbar_env::{Env, bucket::MemoryBuckets, state::MemoryState};
use busbar_machine::{
    catalog::{Catalog, Cleanup, Command, FeatureLevel, RemoteConfig, Topic, TopicConfig},
    group::{
        self, PartitionKey, TopicInfo, TopicView,
        kafka::{Change, Committer, Identity, KafkaCommand, OffsetEntry, OffsetMetadata},
    },
    remote::Backup,
};
use busbar_proto::{Offset, PartitionId, Refusal, TopicId, ops};
use bytes::Bytes;

use crate::tests::{
    CONTEXT, Node, TIMEOUT, TestDisk,
    remote::{read, send},
    until,
};

/// A cluster of one node.
pub(super) struct Site {
    pub(super) node: Node,
    pub(super) disk: TestDisk,
    pub(super) config: Config,
    buckets: Arc<MemoryBuckets>,
}

pub(super) fn remote(cleanup: Cleanup) -> TopicConfig {
    TopicConfig { cleanup, remote: RemoteConfig { is_enabled: true, ..Default::default() }, ..Default::default() }
}

pub(super) fn opted_out() -> TopicConfig {
    let remote = RemoteConfig { backup: busbar_machine::catalog::Backup::Off, ..Default::default() };
    TopicConfig { remote, ..Default::default() }
}

impl Site {
    pub(super) async fn start(buckets: &Arc<MemoryBuckets>, url: Option<&str>, shards: u32) -> Self {
        Self::start_from(Config::default(), buckets, url, shards).await
    }

    /// At this level, a topic without a backup keeps that state.
    pub(super) async fn start_at_level_14(buckets: &Arc<MemoryBuckets>, url: &str) -> Self {
        let mut config = Config::default();
        config.cluster.feature_level_max = Some(14);
        Self::start_from(config, buckets, Some(url), 1).await
    }

    async fn start_from(mut config: Config, buckets: &Arc<MemoryBuckets>, url: Option<&str>, shards: u32) -> Self {
        config.node.data_dir = PathBuf::from("/data");
        config.groups.shards = shards;
        config.listen.address = HostPort::new("127.0.0.1", 0);
        config.listen.peer_address = HostPort::new("127.0.0.1", 0);
        config.remote.url = url.map(str::to_owned);
        config.remote.object_bytes = ByteSize::new(1 << 10);
        config.remote.upload_within_ms = Millis::new(100);
        // A stop stands for the loss of the node, and must leave the bucket as it is.
        config.remote.stop_upload_ms = Millis::new(0);
        config.retention.check_interval_ms = Millis::new(100);
        Self::open(TestDisk::new(Arc::new(MemoryState::default())), config, buckets.clone()).await
    }

    pub(super) async fn open(disk: TestDisk, config: Config, buckets: Arc<MemoryBuckets>) -> Self {
        let env = Env { buckets: buckets.clone(), ..Env::system(disk.clone()) };
        let site = Self { node: Node::start(config.clone(), env).await.unwrap(), disk, config, buckets };
        let level = site.config.cluster.feature_level_max.map_or(FeatureLevel::LATEST, FeatureLevel::shared_with);
        site.wait(|catalog| catalog.feature_level() >= level && catalog.nodes().iter().len() == 1).await;
        site
    }

    pub(super) async fn restart(self, change: impl FnOnce(&mut Config)) -> Self {
        let Self { node, disk, mut config, buckets } = self;
        node.shutdown().await;
        change(&mut config);
        Self::open(disk, config, buckets).await
    }

    pub(super) async fn wait(&self, condition: impl FnMut(&Catalog) -> bool) {
        assert!(self.node.broker().catalog().wait_until(TIMEOUT, condition).await);
    }

    pub(super) async fn submit(&self, command: Command) -> Result<(), Refusal> {
        self.node.broker().catalog().submit(command).await.map(drop)
    }

    pub(super) fn catalog(&self) -> Catalog {
        self.node.broker().catalog().read(Catalog::clone)
    }

    pub(super) fn topic(&self, name: &str) -> Topic {
        self.catalog().topics().by_name(name).unwrap().clone()
    }

    /// Creates a topic whose partitions share one Raft group.
    pub(super) async fn create(&self, name: &str, partitions: u32, config: TopicConfig) {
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

    pub(super) async fn grow(&self, name: &str, partitions: u32) -> Result<(), Refusal> {
        let name = name.to_owned();
        let unreachable = Vec::new();
        let assignments = Vec::new();
        let id = None;
        let raft_groups = None;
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
    pub(super) async fn replicas(&self, name: &str) -> Vec<Arc<Replica>> {
        let topic = self.topic(name);
        let serves = |replica: &Arc<Replica>| replica.set().topic() == topic.id && replica.require_leading().is_ok();
        let find = || self.node.broker().partitions().into_iter().filter(serves).collect::<Vec<_>>();
        until("the topic serves", || find().len() == topic.partitions.len()).await;
        let mut replicas = find();
        replicas.sort_by_key(|replica| replica.partition());
        replicas
    }

    pub(super) async fn publish(&self, name: &str, count: u32) {
        for replica in self.replicas(name).await {
            for number in 0..count {
                let key = format!("{number}");
                let value = format!("{}/{number} {}", replica.partition(), "x".repeat(200));
                send(&replica, 1_000, &key, Some(&value)).await.await.unwrap().unwrap();
            }
        }
    }

    /// Each partition's bounds and records.
    pub(super) async fn records(&self, name: &str) -> Vec<((Offset, Offset), Vec<(u64, String)>)> {
        let mut all = Vec::new();
        for replica in self.replicas(name).await {
            all.push((replica.bounds(), read(&replica, replica.bounds().0.get(), Isolation::Committed).await.unwrap()));
        }
        all
    }

    /// Commits as a Kafka client does. The cluster must have one shard.
    pub(super) async fn commit(&self, group: &str, topic: &str, offset: u64) {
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
    pub(super) fn offsets(&self) -> Vec<String> {
        let catalog = self.catalog();
        let mut all = Vec::new();
        for shard in self.node.broker().shards() {
            for (name, group) in shard.read().groups() {
                all.extend(group.partitions().iter().map(|(key, at)| {
                    // A shard drops the offsets of a deleted topic later than the catalog drops the topic.
                    let topic = catalog.topics().by_id(key.topic).map_or("(deleted)", |topic| topic.name.as_str());
                    let OffsetMetadata { leader_epoch, text } = at.metadata.clone().unwrap_or_default();
                    format!("{name} {topic} {} {leader_epoch} {text}", at.committed.as_ref().unwrap().offset)
                }));
            }
        }
        all.sort();
        all
    }

    /// The objects whose paths contain `part`.
    pub(super) fn objects(&self, part: &str) -> BTreeMap<String, Bytes> {
        objects(&self.buckets, self.config.remote.url.as_deref().unwrap(), part)
    }

    pub(super) fn newest_backup(&self, dir: &str) -> Option<Bytes> {
        self.newest_envelope(dir).map(|backup| backup.content)
    }

    pub(super) fn newest_envelope(&self, dir: &str) -> Option<Backup> {
        // Another site may share the bucket.
        let own_dir = format!("{}{dir}", self.catalog().incarnation().unwrap());
        let name = |path: &String| path.rsplit('/').next()?.parse::<BackupName>().ok();
        let (_, newest) = self.objects(&own_dir).into_iter().max_by_key(|(path, _)| name(path))?;
        Some(Backup::decode(&newest).unwrap())
    }

    /// Whether the newest backups have an end for each partition with remote storage.
    fn has_ends_backed_up(&self) -> bool {
        let mut keys = Vec::new();
        for topic in self.catalog().topics().iter().filter(|topic| topic.config.remote.is_enabled) {
            let partitions = (0..topic.partition_count()).map(PartitionId::new);
            keys.extend(partitions.map(|partition| PartitionKey { topic: topic.id, partition }));
        }

        let shards = self.node.broker().shards();
        let dirs = shards.iter().map(|shard| format!("/groups/{}/", shard.partition()));
        let has_ends = |backup: Backup| keys.iter().all(|key| backup.end_of(*key).is_some());
        dirs.chain(["/catalog/".to_owned()]).all(|dir| self.newest_envelope(&dir).is_some_and(has_ends))
    }

    pub(super) fn has_offsets_backed_up(&self) -> bool {
        let catalog = self.catalog();
        self.node.broker().shards().iter().all(|shard| {
            let saved =
                shard.read().save(|id| catalog.topics().by_id(id).is_some_and(|it| it.config.remote.is_enabled));
            self.newest_backup(&format!("/groups/{}/", shard.partition())) == Some(saved.encode())
        })
    }

    pub(super) async fn wait_for_backup(&self) {
        let has_catalog = || self.newest_backup("/catalog/") == Some(self.catalog().encode_backup());
        let is_uploaded = |replica: &Arc<Replica>| {
            let is_whole = |it: &busbar_machine::partition::PartitionMachine| {
                it.remote().is_some_and(|remote| remote.manifest.is_some()) && it.upload_start() == it.high_watermark()
            };
            !replica.set().config().remote.is_enabled || replica.read_state(is_whole)
        };
        let has_records = || self.node.broker().partitions().iter().all(is_uploaded);
        let has_backups = || has_catalog() && self.has_offsets_backed_up() && self.has_ends_backed_up();
        until("the bucket has everything", || has_backups() && has_records()).await;
    }

    pub(super) async fn start_restore(&self, url: &str, topics: &[&str]) -> Result<ops::StartRestoreResponse, Refusal> {
        let mut request = ops::RestoreRequest::default();
        request.url = url.to_owned();
        request.topics = topics.iter().map(|&name| name.to_owned()).collect();
        self.node.broker().restores.start(&CONTEXT, request).await
    }

    pub(super) async fn restore(&self, url: &str, topics: &[&str]) -> ops::StartRestoreResponse {
        let report = self.start_restore(url, topics).await.unwrap();
        self.wait(|catalog| catalog.restores().running().is_empty()).await;
        report
    }
}

pub(super) fn objects(buckets: &MemoryBuckets, url: &str, part: &str) -> BTreeMap<String, Bytes> {
    let mut objects = buckets.bucket(url).objects.lock().clone();
    objects.retain(|path, _| path.contains(part));
    objects
}
