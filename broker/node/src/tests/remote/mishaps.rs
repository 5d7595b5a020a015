//! A bucket that loses objects, or has another history.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_broker::{
    config::Millis,
    partition::{
        reader::Isolation,
        remote::{RemoteJob, lost_records},
    },
};
use busbar_env::{StateStore as _, state::MemoryState};
use busbar_machine::catalog::{Cleanup, TopicConfig};
use busbar_proto::{Offset, Reason};

use super::{BACKED_UP, TIERED, World, assert_has, read, send, value};
use crate::tests::{CONTEXT, TestDisk, until};

async fn backed_up(partitions: u32, cleanup: Cleanup) -> World {
    World::start(partitions, TopicConfig { remote: BACKED_UP, cleanup, ..TopicConfig::default() }, 1 << 10).await
}

fn lost(world: &World) -> Vec<Range<u64>> {
    lost_records(world.replicas()[0].set()).into_iter().map(|(_, lost)| lost.start.get()..lost.end.get()).collect()
}

fn is_stopped(world: &World) -> bool {
    world.node.broker().catalog().read(|catalog| catalog.bucket().other_history.is_some())
}

/// Stops the node, copies its disk, and starts it again.
async fn back_up(world: World) -> (World, TestDisk) {
    world.node.shutdown().await;
    let state = MemoryState::default();
    state.write(&world.disk.state.scan(Vec::new()..=vec![u8::MAX; 64]).unwrap(), &[]).unwrap();
    let copy = TestDisk { files: world.disk.files.fork(), state: Arc::new(state), ..world.disk.clone() };
    (World::open(world.disk, world.config, world.buckets).await.leading().await, copy)
}

#[tokio::test]
async fn what_the_bucket_loses_is_uploaded_again_without_a_reader() {
    let world = backed_up(2, Cleanup::Delete).await;
    world.publish(0..60).await;
    world.wait_until_uploaded().await;
    let has_all = || (0..60).all(|number| world.bucket_has(&value(number)));
    // Every third object, among them indexes; then all, with the manifests and the backups.
    for step in [3, 1] {
        let mut numbers = 0..;
        world.bucket.objects.lock().retain(|_, _| numbers.next().unwrap_or_default() % step != 0);
        let has_catalog = || world.bucket.objects.lock().keys().any(|path| path.contains("/catalog/"));
        until("the bucket is whole again", || has_all() && has_catalog() && world.status().losses.is_empty()).await;
    }
    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    world.wait_until_only_remote().await;
    let world = world.restart(|_| {}).await;
    for replica in world.replicas() {
        assert_has(&replica, 0..60).await;
    }
    world.node.shutdown().await;
}

#[tokio::test]
async fn a_compacted_log_that_loses_an_object_is_uploaded_in_full() {
    let world = backed_up(1, Cleanup::Compact).await;
    for (key, text) in [("a", "first value"), ("b", "second value")] {
        send(&world.replicas()[0], 1, key, Some(text)).await.await.unwrap().unwrap();
        world.wait_until_uploaded().await;
    }
    world.bucket.objects.lock().retain(|path, _| !path.contains("/objects/"));
    until("both are back", || world.bucket_has("first value") && world.bucket_has("second value")).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn records_stay_on_the_replica_until_their_object_is_seen() {
    let mut world = backed_up(1, Cleanup::Delete).await;
    // No sweep comes in time.
    world.config.retention.erase_within_ms = Millis::new(86_400_000);
    let world = world.restart(|_| {}).await;
    world.publish(0..10).await;
    world.wait_until_uploaded().await;
    world.bucket.objects.lock().retain(|path, _| !path.contains("/objects/"));
    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    world.wait_until_only_remote().await;
    let world = world.restart(|_| {}).await;
    assert_has(&world.replicas()[0], 0..10).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn records_that_only_the_bucket_had_are_named_until_they_are_back_or_deleted() {
    let world = World::tiered(1).await;
    world.publish(0..5).await;
    world.wait_until_only_remote().await;
    let mut taken = BTreeMap::new();
    let world = world.restart(|bucket| taken = std::mem::take(&mut *bucket.objects.lock())).await;
    world.publish(5..8).await;
    world.wait_until_uploaded().await;
    let names_loss = |why: &String| why.contains("the offsets 0 to 4 of partition 0");
    until("the loss is named", || world.status().failures.get(&RemoteJob::Repair).is_some_and(names_loss)).await;
    let replica = world.replicas().remove(0);
    assert_eq!(read(&replica, 0, Isolation::Committed).await.unwrap_err().reason, Reason::StorageCorrupt);
    assert_eq!(replica.remote_only().end.get(), 5, "the bucket may be the wrong one");

    world.bucket.objects.lock().extend(taken);
    world.wait_until_only_remote().await;
    assert_has(&replica, 0..8).await;
    until("all is well", || world.status().failures.is_empty()).await;

    world.bucket.objects.lock().retain(|path, _| !path.contains("/objects/"));
    until("the loss is found", || lost(&world).first() == Some(&(0..8))).await;
    replica.trim(Offset::new(8)).await.unwrap();
    until("all is well", || lost(&world).is_empty() && world.status().failures.is_empty()).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn old_disks_leave_the_bucket_alone_and_keep_the_other_history_after_a_take_over() {
    let world = World::tiered(1).await;
    world.publish(0..4).await;
    world.wait_until_only_remote().await;
    let (world, old) = back_up(world).await;
    send(&world.replicas()[0], 1, "", Some("lost record")).await.await.unwrap().unwrap();
    world.wait_until_only_remote().await;
    until("the manifest of the old disks is swept", || world.paths("/manifests/").len() == 1).await;
    world.node.shutdown().await;
    let before = world.bucket.objects.lock().clone();

    let world = World::open(old, world.config, world.buckets).await.leading().await;
    world.publish(4..9).await;
    let advises = |why: &String| why.contains("take-over-bucket");
    until("it has stopped", || is_stopped(&world) && world.status().failures.values().any(advises)).await;
    assert!(*world.bucket.objects.lock() == before);
    assert!(world.replicas()[0].remote_only().end.get() == 4);
    until("readers are told", || world.status().awaits_take_over).await;

    assert!(!world.node.broker().restores.take_over(&CONTEXT, false).await.unwrap().other_history.is_empty());
    world.wait_until_only_remote().await;
    until("it is swept", || world.paths("/manifests/").len() == 1).await;
    assert_has(&world.replicas()[0], 0..9).await;
    let [diverged] = &world.paths("/diverged/")[..] else { panic!("{:?}", world.paths("/")) };
    assert!(world.bucket_has("lost record"));
    assert!(!is_stopped(&world));
    world.bucket.objects.lock().remove(diverged);
    until("the lost record is swept", || !world.bucket_has("lost record")).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn an_upload_after_a_take_over_waits_for_a_group_without_new_records() {
    let world = backed_up(1, Cleanup::Delete).await;
    let upload = async |world: &World| {
        let response = world.node.broker().uploads.upload_all(&CONTEXT, Duration::from_mins(1)).await.unwrap();
        assert!(response.is_current, "{response:?}");
    };
    world.publish(0..4).await;
    upload(&world).await;
    let (world, old) = back_up(world).await;
    let shared = world.bucket.objects.lock().clone();
    world.publish(4..5).await;
    upload(&world).await;
    world.node.shutdown().await;
    // With the old disks' manifest in place, the group seems to be uploaded.
    world.bucket.objects.lock().extend(shared);

    let mut config = world.config;
    config.retention.check_interval_ms = Millis::new(3_600_000);
    let world = World::open(old, config, world.buckets).await.leading().await;
    until("it has stopped", || is_stopped(&world)).await;
    let take_over = async |is_dry_run| world.node.broker().restores.take_over(&CONTEXT, is_dry_run).await.unwrap();
    assert!(!take_over(true).await.has_taken_over);
    assert!(take_over(false).await.has_taken_over);
    assert!(take_over(false).await.has_taken_over, "a repeated call must wait for the upload, too");
    upload(&world).await;

    assert!(world.paths("/diverged/").len() == 1, "{:?}", world.paths("/"));
    world.node.shutdown().await;
}

#[tokio::test]
async fn records_that_another_history_has_merged_with_its_own_are_copied_out() {
    let world = World::start(1, TopicConfig { remote: TIERED, ..TopicConfig::default() }, 64 << 10).await;
    world.publish(0..1).await;
    world.wait_until_only_remote().await;
    let bytes = || world.status().bytes;
    until("its length is known", || bytes() > 0).await;
    let bytes = bytes();
    let [object] = &world.paths("/objects/")[..] else { panic!("{:?}", world.paths("/")) };
    let object = object.clone();
    let manifest = world.paths("/manifests/").pop().unwrap();
    let manifest = world.bucket.objects.lock().get_key_value(&manifest).map(|(path, it)| (path.clone(), it.clone()));
    let (world, old) = back_up(world).await;
    // Sixteen objects are merged.
    for _ in 0..15 {
        send(&world.replicas()[0], 1, "", Some("lost record")).await.await.unwrap().unwrap();
        world.wait_until_only_remote().await;
    }
    until("the first object is swept", || world.paths(&object).is_empty()).await;
    world.node.shutdown().await;
    // A repeated PUT arrives late, when its object is swept.
    world.bucket.objects.lock().extend(manifest);

    let world = World::open(old, world.config, world.buckets).await.leading().await;
    until("it has stopped", || is_stopped(&world)).await;
    let newest = world.paths("/manifests/").pop();
    world.node.broker().restores.take_over(&CONTEXT, false).await.unwrap();
    // The size is also right before the writer has found its records in the other history.
    until("it has written a manifest", || world.paths("/manifests/").pop() > newest).await;
    until("its records count again", || !world.paths("/diverged/").is_empty() && world.status().bytes == bytes).await;
    world.bucket.objects.lock().retain(|path, _| !path.contains("/diverged/"));
    until("the other history is erased", || !world.bucket_has("lost record")).await;
    assert_has(&world.replicas()[0], 0..1).await;
    world.node.shutdown().await;
}

/// Each of two histories takes over in turn. The older disks of the first must then not continue from the second's
/// manifest, although that has all the offsets.
#[tokio::test]
async fn a_take_over_never_serves_the_records_of_another_history() {
    let (world, oldest) = back_up(World::tiered(1).await).await;
    world.publish(0..3).await;
    world.wait_until_only_remote().await;
    let (mut world, older) = back_up(world).await;
    for (disk, others) in [(oldest, 5), (older, 0)] {
        world.node.shutdown().await;
        world = World::open(disk, world.config, world.buckets).await.leading().await;
        until("it has stopped", || is_stopped(&world)).await;
        let newest = world.paths("/manifests/").pop().unwrap();
        world.node.broker().restores.take_over(&CONTEXT, false).await.unwrap();
        for _ in 0..others {
            send(&world.replicas()[0], 1, "", Some("another history")).await.await.unwrap().unwrap();
        }
        until("the other is set aside", || world.paths(&newest).is_empty() && !world.paths("/manifests/").is_empty())
            .await;
        world.wait_until_only_remote().await;
    }
    assert_has(&world.replicas()[0], 0..3).await;
    world.node.shutdown().await;
}
