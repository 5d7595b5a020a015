//! Erasure of the deleted records in a batch that also has retained ones.

use busbar_broker::config::Millis;
use busbar_env::bucket::MemoryBucket;
use busbar_machine::{
    catalog::{RemoteConfig, TopicConfig},
    remote::Manifest,
};
use busbar_proto::{
    Offset,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
};

use super::{BACKED_UP, TIERED, World, assert_has, send_batch, send_bytes, until, value};
use crate::tests::healing::exports;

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
