//! Tests of remote storage on one node, with a bucket in memory. The simulator has the failovers and moves.

mod damage;
pub(super) mod erasure;
mod link;
mod locked;
mod mishaps;
mod queues;
mod retention_hold;
mod shared_bucket;

use std::{ops::Range, path::PathBuf, sync::Arc, time::Duration};

use busbar_broker::{
    config::{ByteSize, Config, HostPort, Millis},
    partition::{
        PublishBatch, PublishResult, Replica, Visibility,
        reader::Isolation,
        remote::{RemoteJob, RemoteStatus},
    },
};
use busbar_env::{
    Env,
    bucket::{MemoryBucket, MemoryBuckets},
    state::MemoryState,
};
use busbar_machine::{
    catalog::{Backup, Cleanup, Command, Reconfiguration, RemoteConfig, TopicConfig},
    remote::ObjectId,
    transaction::Outcome,
};
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{self, BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Node, TOPIC, TestDisk, transactions::Writer, until, wait_until_formed};

const URL: &str = "file:///bucket";
/// Uploads, and keeps everything on the replica too.
const BACKED_UP: RemoteConfig = RemoteConfig {
    is_enabled: true,
    backup: Backup::Unstated,
    was_uploaded: false,
    local_retention_bytes: None,
    local_retention_ms: None,
    upload_within_ms: None,
    is_restoring: false,
    expires_from_ms: None,
};
/// Keeps nothing on the replica that is uploaded.
const TIERED: RemoteConfig = RemoteConfig { local_retention_ms: Some(1), ..BACKED_UP };

/// A node with [`TOPIC`], whose partitions share a Raft group.
struct World {
    node: Node,
    disk: TestDisk,
    config: Config,
    buckets: Arc<MemoryBuckets>,
    bucket: Arc<MemoryBucket>,
}

impl World {
    /// A topic that is not uploaded opts out, so that the test decides when its uploads begin.
    async fn start(partitions: u32, mut topic: TopicConfig, object_bytes: u64) -> Self {
        if !topic.remote.is_enabled {
            topic.remote.backup = Backup::Off;
        }

        let mut config = Config::default();
        config.node.data_dir = PathBuf::from("/data");
        config.listen.address = HostPort::new("127.0.0.1", 0);
        config.listen.peer_address = HostPort::new("127.0.0.1", 0);
        config.remote.url = Some(URL.to_owned());
        config.remote.object_bytes = ByteSize::new(object_bytes);
        config.remote.upload_within_ms = Millis::new(100);
        // A stop stands for the loss of the node, and must leave the bucket as it is.
        config.remote.stop_upload_ms = Millis::new(0);
        config.retention.check_interval_ms = Millis::new(100);
        config.retention.erase_within_ms = Millis::new(1_000);
        config.compaction.check_interval_ms = Millis::new(100);
        let disk = TestDisk::new(Arc::new(MemoryState::default()));
        let buckets = Arc::<MemoryBuckets>::default();
        let world = Self::open(disk, config, buckets).await;
        let catalog = world.node.broker().catalog();
        wait_until_formed(world.node.broker()).await;
        let create = Command::CreateTopic {
            name: "events".to_owned(),
            id: TOPIC,
            partitions,
            config: topic,
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: Default::default(),
            assignments: vec![],
            raft_groups: Some(1),
        };
        let _ = catalog.submit(create).await.unwrap();
        world.leading().await
    }

    async fn tiered(partitions: u32) -> Self {
        Self::start(partitions, TopicConfig { remote: TIERED, ..TopicConfig::default() }, 1 << 10).await
    }

    async fn open(disk: TestDisk, config: Config, buckets: Arc<MemoryBuckets>) -> Self {
        let env = Env { buckets: buckets.clone(), ..Env::system(disk.clone()) };
        let node = Node::start(config.clone(), env).await.unwrap();
        Self { node, disk, config, bucket: buckets.bucket(URL), buckets }
    }

    async fn leading(self) -> Self {
        until("it leads", || self.replicas().first().is_some_and(|it| it.require_leading().is_ok())).await;
        self
    }

    /// Stops the node, calls `meanwhile`, and starts it with empty caches.
    async fn restart(self, meanwhile: impl FnOnce(&MemoryBucket)) -> Self {
        self.node.shutdown().await;
        meanwhile(&self.bucket);
        Self::open(self.disk, self.config, self.buckets).await.leading().await
    }

    fn replicas(&self) -> Vec<Arc<Replica>> {
        self.node.broker().partitions()
    }

    fn status(&self) -> RemoteStatus {
        self.replicas()[0].set().remote().status.lock().clone()
    }

    async fn reconfigure(&self, change: impl FnOnce(&mut TopicConfig)) -> Result<(), Refusal> {
        let catalog = self.node.broker().catalog();
        let topic = catalog.read(|catalog| catalog.topics().by_id(TOPIC).cloned()).unwrap();
        let mut config = topic.config;
        let after_changes = topic.changes.count();
        change(&mut config);
        let name = topic.name.to_string();
        let properties = topic.properties;
        let wanted = Reconfiguration { name, id: TOPIC, number: after_changes, after_changes, config, properties };
        catalog.submit(Command::ReconfigureTopic(wanted)).await?.into_result().map(drop)
    }

    /// Gives each partition these records. The timestamp of each is ten times its number.
    async fn publish(&self, numbers: Range<u64>) {
        for number in numbers {
            let mut responses = Vec::new();
            for replica in self.replicas() {
                responses.push(send(&replica, number as i64 * 10, "", Some(&value(number))).await);
            }
            for response in responses {
                response.await.unwrap().unwrap();
            }
        }
    }

    async fn wait_until_only_remote(&self) {
        until("nothing is local", || self.replicas().iter().all(|it| it.remote_only().end == it.bounds().1)).await;
    }

    async fn wait_until_uploaded(&self) {
        let is_uploaded = |it: &Arc<Replica>| it.read_state(|state| state.upload_start() == state.high_watermark());
        until("all is uploaded", || self.replicas().iter().all(is_uploaded)).await;
    }

    fn paths(&self, part: &str) -> Vec<String> {
        self.bucket
            .objects
            .lock()
            .keys()
            .filter(|path| path.contains("/topics/") && path.contains(part))
            .cloned()
            .collect()
    }

    fn bucket_has(&self, text: &str) -> bool {
        self.bucket.objects.lock().values().any(|object| object.windows(text.len()).any(|it| it == text.as_bytes()))
    }
}

fn value(number: u64) -> String {
    format!("record {number:04} {}", "x".repeat(300))
}

pub(super) async fn send(
    replica: &Replica,
    time_ms: i64,
    key: &str,
    value: Option<&str>,
) -> oneshot::Receiver<PublishResult> {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(time_ms, Some(key.as_bytes()), value.map(str::as_bytes), NO_HEADERS).unwrap();
    send_batch(replica, builder).await
}

async fn send_batch(replica: &Replica, builder: BatchBuilder) -> oneshot::Receiver<PublishResult> {
    send_bytes(replica, builder.build(ProducerState::NONE)).await
}

async fn send_bytes(replica: &Replica, batch: Bytes) -> oneshot::Receiver<PublishResult> {
    let (respond, response) = oneshot::channel();
    let request = PublishBatch {
        batch: batch.into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        scan: None,
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    replica.publish(request, Box::new(move |result| drop(respond.send(result)))).await;
    response
}

/// The offsets and values from `from` on.
pub(super) async fn read(
    replica: &Arc<Replica>,
    from: u64,
    isolation: Isolation,
) -> Result<Vec<(u64, String)>, Refusal> {
    let mut reader = replica.reader(Offset::new(from))?.isolated(isolation);
    let mut found = Vec::new();
    while reader.next_offset() < reader.end() {
        reader.readable().await?;
        for (_, batch) in reader.next(700).await?.into_iter().flat_map(|run| batch::split(run.batches)).flatten() {
            let records = batch::records(batch).unwrap().map(Result::unwrap);
            found.extend(
                records.map(|it| (it.offset.get(), String::from_utf8_lossy(&it.value.unwrap_or_default()).into())),
            );
        }
    }
    Ok(found)
}

async fn assert_has(replica: &Arc<Replica>, numbers: Range<u64>) {
    let found = read(replica, numbers.start, Isolation::Committed).await.unwrap();
    assert_eq!(found, numbers.map(|number| (number, value(number))).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_records_of_an_existing_topic_are_read_from_the_bucket_by_offset_and_time() {
    for (partitions, count) in [(1, 900), (3, 100)] {
        let world = World::start(partitions, TopicConfig::default(), 1 << 10).await;
        world.publish(0..count).await;
        world.reconfigure(|config| config.remote = TIERED).await.unwrap();
        world.wait_until_only_remote().await;
        let log = world.replicas()[0].group().log().clone();
        until("the log is purged", || log.state().purged.is_some()).await;
        let world = world.restart(|_| {}).await;
        world.publish(count..count + 2).await;
        for replica in world.replicas() {
            assert_eq!(replica.bounds().0, Offset::ZERO);
            assert_has(&replica, 0..count + 2).await;
            for (time_ms, offset) in [(0, 0), (571, 58), (count as i64 * 10 + 1, count + 1)] {
                assert_eq!(replica.first_record_at(time_ms).await.unwrap().unwrap().offset.get(), offset);
                assert_eq!(replica.offset_at(time_ms).await.unwrap().get(), offset);
            }
        }
        world.wait_until_only_remote().await;
        let latest = world.replicas()[0].record_with_max_timestamp().await.unwrap().unwrap();
        assert_eq!(latest.offset.get(), count + 1);
        let refusal = world.reconfigure(|config| config.remote = RemoteConfig::default()).await.unwrap_err();
        assert!(refusal.message.contains("can't be turned off"), "{refusal}");
        world.node.shutdown().await;
    }
}

#[tokio::test]
async fn in_an_outage_only_readers_of_old_records_wait() {
    let world = World::tiered(1).await;
    world.publish(0..20).await;
    world.wait_until_only_remote().await;
    let world = world.restart(|bucket| *bucket.is_down.lock() = true).await;
    world.publish(20..30).await;
    until("the upload fails", || world.status().failures.contains_key(&RemoteJob::Upload)).await;
    let replica = world.replicas().remove(0);
    assert_has(&replica, 20..30).await;
    assert_eq!(replica.offset_at(250).await.unwrap().get(), 25);
    for refusal in
        [read(&replica, 19, Isolation::Committed).await.unwrap_err(), replica.offset_at(0).await.unwrap_err()]
    {
        assert_eq!(refusal.reason, Reason::Overloaded);
        assert!(refusal.message.contains("the bucket is down"), "{refusal}");
    }
    assert_eq!(replica.remote_only(), Offset::ZERO..Offset::new(20));
    until("the records count as pending", || world.status().pending_since_ms.is_some()).await;

    *world.bucket.is_down.lock() = false;
    world.wait_until_only_remote().await;
    assert_has(&replica, 0..30).await;
    until("the failure is over", || world.status().failures.is_empty() && world.status().pending_since_ms.is_none())
        .await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn a_damaged_or_missing_object_is_named() {
    let world = World::start(1, TopicConfig { remote: TIERED, ..TopicConfig::default() }, 1 << 20).await;
    world.publish(0..3).await;
    world.wait_until_only_remote().await;
    let path = world.paths("/objects/").remove(0);
    let replica = world.replicas().remove(0);
    let intact = world.bucket.objects.lock().remove(&path).unwrap();
    let mut flipped = intact.to_vec();
    flipped[100] ^= 1;
    for (object, fault) in [(None, "missing"), (Some(intact.slice(..50)), "damaged"), (Some(flipped.into()), "damaged")]
    {
        world.bucket.objects.lock().extend(object.map(|object| (path.clone(), object)));
        let refusal = read(&replica, 0, Isolation::Committed).await.unwrap_err();
        assert_eq!(refusal.reason, Reason::StorageCorrupt);
        assert!(refusal.message.contains(&format!("{URL}/{path} is {fault}")), "{refusal}");
    }
    world.bucket.objects.lock().insert(path, intact);
    assert_has(&replica, 0..3).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn small_objects_are_merged_and_what_is_left_over_is_swept() {
    let world = World::start(2, TopicConfig { remote: TIERED, ..TopicConfig::default() }, 1 << 20).await;
    for number in 0..16 {
        world.publish(number..number + 1).await;
        world.wait_until_uploaded().await;
    }
    let name =
        |id: ObjectId| world.paths("/objects/")[0].rsplit_once('/').map(|(dir, _)| format!("{dir}/{id}")).unwrap();
    let [orphan, in_flight] = [1, u64::MAX].map(|epoch| name(ObjectId { epoch, number: 0 }));
    world.bucket.objects.lock().extend([orphan.clone(), in_flight.clone()].map(|path| (path, Bytes::new())));
    world.wait_until_only_remote().await;
    let is_swept = || world.paths(&orphan).is_empty() && world.paths("/manifests/").len() == 1;
    until("few objects are left", || is_swept() && world.paths("/objects/").len() < 16).await;
    assert_eq!(world.paths(&in_flight).len(), 1, "a later writer may yet commit it");
    for replica in world.replicas() {
        assert_has(&replica, 0..16).await;
    }
    world.node.shutdown().await;
}

#[tokio::test]
async fn deletion_and_retention_reach_the_bucket() {
    let world = World::tiered(2).await;
    world.publish(0..60).await;
    world.wait_until_only_remote().await;
    let replicas = world.replicas();
    for replica in &replicas {
        replica.trim(Offset::new(31)).await.unwrap();
    }
    assert_eq!(read(&replicas[0], 30, Isolation::Committed).await.unwrap_err().reason, Reason::OffsetOutOfRange);
    until("the deleted records are erased", || !(0..31).any(|number| world.bucket_has(&value(number)[..12]))).await;
    assert_has(&replicas[1], 31..60).await;

    world.reconfigure(|config| config.retention_bytes = Some(4_000)).await.unwrap();
    until("it is trimmed by size", || replicas[0].bounds().0.get() > 40).await;
    assert!(replicas[0].bounds().0.get() <= 51, "{:?} has less than 4,000 bytes", replicas[0].bounds());
    assert_has(&replicas[0], replicas[0].bounds().0.get()..60).await;

    world.reconfigure(|config| config.retention_ms = Some(1)).await.unwrap();
    until("the bucket has no object", || world.paths("/objects/").is_empty()).await;
    assert_eq!(replicas[1].bounds(), (Offset::new(60), Offset::new(60)));
    world.node.shutdown().await;
}

#[tokio::test]
async fn an_open_transaction_is_not_uploaded_and_an_aborted_one_never() {
    let world = World::tiered(1).await;
    let brokers = [&**world.node.broker()];
    let replica = world.replicas().remove(0);
    let mut aborted = Writer::init(&brokers, "a").await;
    let mut committed = Writer::init(&brokers, "b").await;
    world.publish(0..1).await;
    aborted.send(&brokers, TOPIC, 0).await.unwrap();
    committed.send(&brokers, TOPIC, 0).await.unwrap();
    committed.end(&brokers, Outcome::Commit).await;
    until("the marker is stored", || replica.bounds().1.get() == 4 && !replica.remote_only().is_empty()).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(replica.read_state(|state| state.upload_start()).get(), 1);

    aborted.end(&brokers, Outcome::Abort).await;
    until("nothing is local", || replica.remote_only().end.get() == 5).await;
    let found = read(&replica, 0, Isolation::Committed).await.unwrap();
    assert_eq!(found, [(0, value(0)), (2, "in a transaction".to_owned())]);
    for (offset, wanted) in [(1, Visibility::Aborted), (2, Visibility::Visible), (3, Visibility::Marker)] {
        assert_eq!(replica.visibility(Offset::new(offset)).await.unwrap(), Some(wanted));
    }
    world.node.shutdown().await;
}

/// The aborted partition's block is empty, and so begins where the next partition's does.
#[tokio::test]
async fn a_partition_with_only_aborted_records_hides_none_of_another() {
    let world = World::start(2, TopicConfig::default(), 1 << 20).await;
    let brokers = [&**world.node.broker()];
    let replicas = world.replicas();
    let mut aborted = Writer::init(&brokers, "a").await;
    let open = Writer::init(&brokers, "b").await;
    aborted.send(&brokers, TOPIC, 0).await.unwrap();
    open.send(&brokers, TOPIC, 0).await.unwrap();
    aborted.end(&brokers, Outcome::Abort).await;
    until("the first is stable", || replicas[0].log().stable_bounds().1.get() == 1).await;
    send(&replicas[1], 0, "", Some(&value(0))).await.await.unwrap().unwrap();
    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    until("both are only remote", || replicas.iter().all(|it| it.remote_only().end.get() == 1)).await;
    assert_eq!(read(&replicas[0], 0, Isolation::Committed).await.unwrap(), []);
    assert_has(&replicas[1], 0..1).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn a_compacted_topic_stays_local_and_its_copy_loses_what_compaction_removes() {
    let topic = TopicConfig { cleanup: Cleanup::Compact, remote: TIERED, ..TopicConfig::default() };
    let world = World::start(1, TopicConfig { delete_retention_ms: Some(0), ..topic }, 1 << 10).await;
    let replica = world.replicas().remove(0);
    let puts = [("replaced", Some("old value")), ("deleted key", Some("secret"))];
    for records in [puts, [("replaced", Some("new value")), ("deleted key", None)]] {
        for (key, value) in records {
            send(&replica, 1, key, value).await.await.unwrap().unwrap();
        }
        world.wait_until_uploaded().await;
    }
    until("they are erased", || !["old value", "secret", "deleted key"].iter().any(|it| world.bucket_has(it))).await;
    assert!(world.bucket_has("new value"));
    assert!(replica.remote_only().is_empty());
    world.node.shutdown().await;
}
