//! Erasure of deleted records in a batch that also has retained ones, and of the records that an administrator names.

use std::sync::Arc;

use busbar_broker::{
    config::{Config, Millis},
    partition::{Replica, reader::Isolation},
    service::Broker,
};
use busbar_env::bucket::MemoryBucket;
use busbar_machine::{
    catalog::{
        Backup, Catalog, Command, Erasure, ErasureCommand, ErasurePiece, FeatureLevel, RemainderKind, RemoteConfig,
        TopicConfig,
    },
    partition::erasure::{KeyTag, PartitionRule, Salt},
    remote::Manifest,
};
use busbar_proto::{
    Offset, PartitionId, TopicId,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    compaction::KeyHash,
};

use super::{BACKED_UP, TIERED, URL, World, assert_has, read, send_batch, send_bytes, until, value};
use crate::tests::{CONTEXT, TIMEOUT, TOPIC, TestCluster, healing::exports, publish};

const RECORDS: u64 = 4;

/// A node whose partitions each have one uncompressed batch.
async fn with_one_batch(partitions: u32, remote: RemoteConfig) -> World {
    let world = World::start(partitions, TopicConfig { remote, ..TopicConfig::default() }, 1 << 20).await;
    for replica in world.replicas() {
        let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::None, max_bytes: 1 << 20 });
        for number in 0..RECORDS {
            builder.push(1, None, Some(value(number).as_bytes()), NO_HEADERS).unwrap();
        }
        send_batch(&replica, builder).await.await.unwrap().unwrap();
    }
    world
}

async fn delete_below(world: &World, start: u64) {
    for replica in world.replicas() {
        replica.trim(Offset::new(start)).await.unwrap();
    }
}

fn disk_has(world: &World, text: &str) -> bool {
    let files = &world.disk.files;
    let mut contents = files.paths().into_iter().filter_map(|path| files.content(&path));
    contents.any(|content| String::from_utf8_lossy(&content).contains(text))
}

#[tokio::test(flavor = "multi_thread")]
async fn records_deleted_inside_a_batch_leave_the_disk_and_the_bucket() {
    for partitions in [1, 2] {
        let world = with_one_batch(partitions, BACKED_UP).await;
        world.wait_until_uploaded().await;

        for start in [1, 3] {
            let deleted = value(start - 1);
            until("the record is stored", || disk_has(&world, &deleted) && world.bucket_has(&deleted)).await;

            delete_below(&world, start).await;
            until("the record leaves the bucket", || !world.bucket_has(&deleted)).await;
            until("the record leaves the disk", || !disk_has(&world, &deleted)).await;
        }

        let world = world.restart(|_| {}).await;
        world.publish(RECORDS..RECORDS + 1).await;
        for replica in world.replicas() {
            assert_has(&replica, 3..RECORDS + 1).await;
        }

        world.reconfigure(|config| config.remote = TIERED).await.unwrap();
        world.wait_until_only_remote().await;
        for replica in world.replicas() {
            assert_has(&replica, 3..RECORDS + 1).await;
        }
        world.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_deleted_inside_a_batch_are_not_uploaded() {
    let mut world = with_one_batch(1, RemoteConfig::default()).await;
    // No erasure may thin the local batch first.
    world.config.retention.erase_within_ms = Millis::new(86_400_000);
    let world = world.restart(|_| {}).await;
    delete_below(&world, 2).await;

    world.reconfigure(|config| config.remote = BACKED_UP).await.unwrap();
    world.wait_until_uploaded().await;

    assert!(!world.bucket_has(&value(1)));
    assert!(world.bucket_has(&value(2)));
    world.node.shutdown().await;
}

/// Lists the objects as starting at `log_start` without changing their batches, as an erasure of release 0.4.0 did.
fn hide_records_below(bucket: &MemoryBucket, log_start: Offset) {
    for (_, object) in bucket.objects.lock().iter_mut().filter(|(path, _)| path.contains("/manifests/")) {
        let mut manifest = Manifest::decode(object).unwrap();
        for extent in manifest.roots.iter_mut().flat_map(|root| &mut root.extents) {
            extent.start = log_start;
            manifest.offsets.get_mut(&extent.partition).unwrap().start = log_start;
        }
        *object = manifest.encode();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_records_that_an_older_release_left_in_a_batch_leave_the_bucket() {
    let world = with_one_batch(1, TIERED).await;
    world.wait_until_only_remote().await;
    *world.bucket.is_down.lock() = true;
    delete_below(&world, 2).await;

    let world = world.restart(|bucket| hide_records_below(bucket, Offset::new(2))).await;
    assert!(world.bucket_has(&value(1)));
    *world.bucket.is_down.lock() = false;

    until("the record leaves the bucket", || !world.bucket_has(&value(1))).await;
    assert_has(&world.replicas()[0], 2..RECORDS).await;
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_cannot_be_thinned_shows_in_the_metrics() {
    let world = World::start(1, TopicConfig { remote: BACKED_UP, ..TopicConfig::default() }, 1 << 20).await;
    let is_zero = |metric: &str| exports(world.node.broker(), &format!("{metric} 0"));
    let metrics = ["busbar_incomplete_erasures_total", "busbar_remote_thinning_failures_total"];
    assert_eq!(metrics.map(is_zero), [true; 2]);

    let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
    for _ in 0..RECORDS {
        builder.push(1, None, Some(&[7; 500]), NO_HEADERS).unwrap();
    }
    let mut undecodable = builder.build(ProducerState::NONE).to_vec();
    undecodable[batch::HEADER_BYTES..].fill(0xff);

    // Setting the flag renews the checksum, so the broker accepts the batch.
    let is_transactional = false;
    batch::set_transactional(&mut undecodable, is_transactional);
    send_bytes(&world.replicas()[0], undecodable.into()).await.await.unwrap().unwrap();
    world.wait_until_uploaded().await;

    delete_below(&world, 1).await;
    for metric in metrics {
        until(metric, || !is_zero(metric)).await;
    }
    world.node.shutdown().await;
}

/// Adds an erasure of these keys, with the same rule in each partition. Returns its salt.
pub(in crate::tests) async fn erase(broker: &Broker, topic: TopicId, keys: &[&str], rule: PartitionRule) -> Salt {
    let catalog = broker.catalog();
    assert!(catalog.wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
    let salt = Salt(u128::from(catalog.read(Catalog::version)).to_be_bytes());
    let partitions = catalog.read(|catalog| catalog.topics().stored_by_id(topic).unwrap().partition_count());
    let target = (0..partitions).map(|partition| (PartitionId::new(partition), rule.clone())).collect();
    let keys = keys.iter().map(|key| KeyTag::of(salt, KeyHash::of(key.as_bytes()))).collect();
    let piece = ErasurePiece { keys, targets: [(topic, target)].into(), ..ErasurePiece::default() };

    let add = ErasureCommand::Add { salt, topic, is_quiet: false, now_ms: 1, piece };
    let _ = catalog.submit(Command::Erasure(add)).await.unwrap();
    salt
}

pub(in crate::tests) fn keys_below(end: u64) -> PartitionRule {
    PartitionRule { keys_below: Offset::new(end), ..PartitionRule::default() }
}

/// Waits until the erasure is as wanted.
pub(in crate::tests) async fn wait_for(broker: &Broker, salt: Salt, is_wanted: impl Fn(&Erasure) -> bool) -> Erasure {
    let has_it = |catalog: &Catalog| catalog.erasures().by_salt(salt).is_some_and(&is_wanted);
    let is_reached = broker.catalog().wait_until(TIMEOUT, has_it).await;
    let erasure = broker.catalog().read(|catalog| catalog.erasures().by_salt(salt).cloned()).unwrap();
    assert!(is_reached, "{erasure:?}");
    erasure
}

pub(in crate::tests) fn is_closed(erasure: &Erasure) -> bool {
    !erasure.is_open()
}

fn has_remainder(erasure: &Erasure, kind: RemainderKind) -> bool {
    erasure.buckets.values().flat_map(|report| &report.remains).any(|remainder| remainder.kind == kind)
}

/// Batches with a secret of Alice and then a record of Bob, in objects so small that the tree has an index.
async fn with_secrets(partitions: u32, remote: RemoteConfig, batches: u64) -> World {
    let world = World::start(partitions, TopicConfig { remote, ..TopicConfig::default() }, 1 << 10).await;
    for number in 0..batches {
        for replica in world.replicas() {
            let mut builder = BatchBuilder::new(BatchOptions::default());
            builder.push(1, Some(&b"alice"[..]), Some("secret".repeat(100).as_bytes()), NO_HEADERS).unwrap();
            builder.push(1, Some(&b"bob"[..]), Some(value(number).as_bytes()), NO_HEADERS).unwrap();
            send_batch(&replica, builder).await.await.unwrap().unwrap();
        }
    }
    world.wait_until_uploaded().await;
    assert!(world.bucket_has("secret"));
    world
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_key_has_left_the_bucket_when_its_erasure_closes() {
    for partitions in [1, 2] {
        let world = with_secrets(partitions, TIERED, 20).await;
        world.wait_until_only_remote().await;
        let broker = world.node.broker();

        let before = world.paths("/objects/");
        wait_for(broker, erase(broker, TOPIC, &["carol"], keys_below(40)).await, is_closed).await;
        assert!(world.paths("/objects/").iter().all(|path| before.contains(path)), "no object had to change");

        let erasure = wait_for(broker, erase(broker, TOPIC, &["alice"], keys_below(40)).await, is_closed).await;
        assert!(!world.bucket_has("secret"));
        assert!(!world.bucket_has("alice"));
        assert_eq!(erasure.round, 1);
        let scan = erasure.buckets.values().next().unwrap().scan;
        assert_eq!((scan.partitions, scan.records), (partitions, 0));
        assert!(scan.bytes > 20 * 300, "{scan:?}");

        let world = world.restart(|_| {}).await;
        for replica in world.replicas() {
            let wanted: Vec<_> = (0..20).map(|number| (2 * number + 1, value(number))).collect();
            assert_eq!(read(&replica, 0, Isolation::Committed).await.unwrap(), wanted);
        }
        world.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_and_a_manifest_that_was_set_aside_keep_an_erasure_open_and_are_named() {
    let world = with_secrets(1, BACKED_UP, 2).await;
    let broker = world.node.broker();
    let aside = {
        let mut objects = world.bucket.objects.lock();
        let (path, manifest) = objects.iter().rfind(|(path, _)| path.contains("/manifests/")).unwrap();
        let aside = path.replace("/manifests/", "/diverged/");
        let manifest = manifest.clone();
        objects.insert(aside.clone(), manifest);
        aside
    };

    *world.bucket.is_down.lock() = true;
    let salt = erase(broker, TOPIC, &["alice"], keys_below(4)).await;
    wait_for(broker, salt, |erasure| has_remainder(erasure, RemainderKind::Failure)).await;

    *world.bucket.is_down.lock() = false;
    wait_for(broker, salt, |erasure| has_remainder(erasure, RemainderKind::Diverged)).await;
    assert!(world.bucket_has("secret"));

    world.bucket.objects.lock().remove(&aside);
    wait_for(broker, salt, is_closed).await;
    assert!(!world.bucket_has("secret"));
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_reaches_the_objects_of_a_topic_in_the_trash_and_of_one_that_has_opted_out() {
    // A backup can end, but remote storage can't.
    for (is_in_trash, backup) in [(true, Backup::Unstated), (false, Backup::On)] {
        let mut world = with_secrets(1, RemoteConfig { backup, ..BACKED_UP }, 2).await;
        // The trash keeps a topic for half of this time.
        world.config.retention.erase_within_ms = Millis::new(86_400_000);
        world.config.remote.delete_delay_ms = Millis::new(100);
        world.config.remote.request_timeout_ms = Millis::new(1_000);
        let world = world.restart(|_| {}).await;
        let broker = world.node.broker();
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
        if is_in_trash {
            broker.topics.delete(&CONTEXT, "events".to_owned()).await.unwrap();
        } else {
            let opted_out = RemoteConfig { backup: Backup::Off, ..RemoteConfig::default() };
            world.reconfigure(|config| config.remote = opted_out).await.unwrap();
        }

        wait_for(broker, erase(broker, TOPIC, &["alice"], keys_below(4)).await, is_closed).await;
        assert!(!world.bucket_has("secret"));
        assert_eq!(world.bucket_has(&value(1)), is_in_trash);
        world.node.shutdown().await;
    }
}

fn with_bucket(config: &mut Config) {
    config.remote.url = Some(URL.to_owned());
    config.remote.upload_within_ms = Millis::new(100);
    config.remote.stop_upload_ms = Millis::new(0);
    config.remote.delete_delay_ms = Millis::new(100);
    config.remote.request_timeout_ms = Millis::new(1_000);
    config.retention.check_interval_ms = Millis::new(100);
}

/// The followers have the records in their logs in the first case, and in their caches of the bucket in the second.
#[tokio::test(flavor = "multi_thread")]
async fn the_followers_of_a_shared_group_read_past_an_erased_batch() {
    for remote in [BACKED_UP, TIERED] {
        let cluster = TestCluster::start_with(TopicConfig::default(), with_bucket).await;
        let brokers: Vec<&Broker> = cluster.brokers().map(|broker| &**broker).collect();
        let catalog = brokers[0].catalog();
        assert!(catalog.wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
        let topic = TopicId::from_bytes([2; 16]);
        let create = Command::CreateTopic {
            name: "shared".to_owned(),
            id: topic,
            partitions: 2,
            config: TopicConfig { remote, ..TopicConfig::default() },
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: Default::default(),
            assignments: Vec::new(),
            raft_groups: Some(1),
        };
        let _ = catalog.submit(create).await.unwrap();

        let partition = PartitionId::new(0);
        let replicas = || -> Vec<Arc<Replica>> {
            let all = brokers.iter().flat_map(|broker| broker.partitions());
            all.filter(|it| it.topic() == topic && it.partition() == partition).collect()
        };
        until("all nodes have a replica", || replicas().len() == 3).await;
        let secret = publish(&brokers, topic, b"secret").await;
        let last = publish(&brokers, topic, b"stays").await;
        let is_settled = |replica: &Arc<Replica>| {
            let is_moved = remote.local_retention_ms.is_none() || replica.remote_only().end > last;
            is_moved && replica.read_state(|state| state.upload_start()) > last
        };
        until("the records are in the bucket", || replicas().iter().all(is_settled)).await;

        let mut wanted = Vec::new();
        for replica in replicas() {
            wanted = read(&replica, 0, Isolation::Committed).await.unwrap();
            assert!(wanted.contains(&(secret.get(), "secret".to_owned())));
        }
        wanted.retain(|(offset, _)| *offset != secret.get());

        let salt = Salt([9; 16]);
        let rule = PartitionRule { offsets: vec![(secret, secret.advance(1))], ..PartitionRule::default() };
        let piece = ErasurePiece { targets: [(topic, [(partition, rule)].into())].into(), ..ErasurePiece::default() };
        let add = ErasureCommand::Add { salt, topic, is_quiet: false, now_ms: 1, piece };
        let _ = catalog.submit(Command::Erasure(add)).await.unwrap();
        for broker in &brokers {
            wait_for(broker, salt, is_closed).await;
        }

        for replica in replicas() {
            assert_eq!(read(&replica, 0, Isolation::Committed).await.unwrap(), wanted);
        }
        cluster.shutdown().await;
    }
}
