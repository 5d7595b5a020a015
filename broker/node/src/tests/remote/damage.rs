//! Manifests, objects and backups that keep their names, but not their content.

use busbar_broker::{
    config::Millis,
    partition::{reader::Isolation, remote::RemoteJob},
};
use busbar_env::bucket::MemoryBucket;
use busbar_machine::{catalog::TopicConfig, remote::Backup};
use busbar_proto::{Offset, Reason};
use bytes::Bytes;

use super::{BACKED_UP, TIERED, World, assert_has, read, value};
use crate::tests::until;

fn cut(object: &mut Bytes) {
    object.truncate(20);
}

/// In an object with records, the middle is in a block, so the length and the footer stay right.
fn flip(object: &mut Bytes) {
    let mut bytes = object.to_vec();
    bytes[object.len() / 2] ^= 1;
    *object = bytes.into();
}

/// Damages the newest object whose path contains `part`. Returns the path and the intact content.
fn damage_newest(bucket: &MemoryBucket, part: &str, damage: fn(&mut Bytes)) -> (String, Bytes) {
    let mut objects = bucket.objects.lock();
    let (path, object) = objects.iter_mut().rfind(|(path, _)| path.contains(part)).unwrap();
    let intact = object.clone();
    damage(object);
    (path.clone(), intact)
}

/// Five records that only the bucket has, under one manifest.
async fn offloaded() -> World {
    let world = World::tiered(1).await;
    world.publish(0..5).await;
    world.wait_until_only_remote().await;
    until("older manifests are swept", || world.paths("/manifests/").len() == 1).await;
    world
}

/// Two records on the replica, and in one damaged object.
async fn with_damaged_copy() -> World {
    let world = World::start(1, TopicConfig::default(), 1 << 20).await;
    world.publish(0..2).await;
    world.reconfigure(|config| config.remote = BACKED_UP).await.unwrap();
    world.wait_until_uploaded().await;
    damage_newest(&world.bucket, "/objects/", flip);
    world
}

#[tokio::test]
async fn a_sweep_reports_and_replaces_a_damaged_manifest() {
    for damage in [cut, flip] {
        let world = offloaded().await;
        let (path, _) = damage_newest(&world.bucket, "/manifests/", damage);

        until("the manifest is replaced", || world.paths(&path).is_empty()).await;
        assert!(path.ends_with(&world.status().last_lost_manifest.unwrap().to_string()));

        let world = world.restart(|_| {}).await;
        assert_has(&world.replicas()[0], 0..5).await;
        world.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_manifest_that_no_node_remembers_is_replaced_from_its_spare() {
    for damage in [Some(cut as fn(&mut Bytes)), Some(flip), None] {
        let mut world = offloaded().await;
        let lost = world.paths("/manifests/").pop();
        // No periodic sweep comes in time.
        world.config.retention.erase_within_ms = Millis::new(86_400_000);
        let lose_manifest = |bucket: &MemoryBucket| match damage {
            Some(damage) => drop(damage_newest(bucket, "/manifests/", damage)),
            None => bucket.objects.lock().retain(|path, _| !path.contains("/manifests/")),
        };
        let world = world.restart(lose_manifest).await;

        assert_has(&world.replicas()[0], 0..5).await;
        until("a new manifest is stored", || world.paths("/manifests/").pop() > lost).await;
        assert!(lost.unwrap().ends_with(&world.status().last_lost_manifest.unwrap().to_string()));

        world.publish(5..6).await;
        world.wait_until_only_remote().await;
        let world = world.restart(|bucket| bucket.objects.lock().retain(|path, _| !path.contains("/spares/"))).await;
        assert_has(&world.replicas()[0], 0..6).await;
        world.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_spare_does_not_bring_deleted_records_back() {
    let world = offloaded().await;
    let before_erasure = world.bucket.objects.lock().clone();
    world.replicas()[0].trim(Offset::new(2)).await.unwrap();
    until("the records are erased", || !world.bucket_has(&value(1))).await;

    let leave_only_spares = |bucket: &MemoryBucket| {
        bucket.objects.lock().extend(before_erasure.into_iter().filter(|(path, _)| path.contains("/topics/")));
        bucket.objects.lock().retain(|path, _| !path.contains("/manifests/"));
    };
    let world = world.restart(leave_only_spares).await;

    until("the leftovers are swept", || !world.bucket_has(&value(1)) && world.paths("/spares/").len() == 1).await;
    assert_eq!(world.replicas()[0].bounds().0, Offset::new(2));
    assert_has(&world.replicas()[0], 2..5).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn an_idle_group_replaces_a_missing_or_damaged_spare() {
    let remove_spares = |bucket: &MemoryBucket| bucket.objects.lock().retain(|path, _| !path.contains("/spares/"));
    let world = offloaded().await.restart(remove_spares).await;
    until("a spare is stored", || !world.paths("/spares/").is_empty()).await;

    let (path, _) = damage_newest(&world.bucket, "/spares/", flip);
    until("the spare is replaced", || world.paths(&path).is_empty()).await;

    let world = world.restart(|bucket| drop(damage_newest(bucket, "/manifests/", cut))).await;
    assert_has(&world.replicas()[0], 0..5).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn a_manifest_that_is_lost_with_its_spare_is_named_until_it_is_put_back() {
    let mut intact = None;
    let damage_both = |bucket: &MemoryBucket| {
        intact = Some(damage_newest(bucket, "/manifests/", cut));
        damage_newest(bucket, "/spares/", cut);
    };
    let world = offloaded().await.restart(damage_both).await;
    until("the loss is named", || world.status().failures.contains_key(&RemoteJob::Repair)).await;
    assert!(world.status().last_lost_manifest.is_some());

    world.bucket.objects.lock().extend(intact);
    until("the failure is over", || world.status().failures.is_empty()).await;
    world.publish(5..6).await;
    world.wait_until_only_remote().await;
    assert_has(&world.replicas()[0], 0..6).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn damage_that_a_merge_meets_is_repaired_before_the_replica_deletes_the_records() {
    let world = with_damaged_copy().await;
    // The sixteenth object starts a merge.
    for number in 2..17 {
        world.publish(number..number + 1).await;
        world.wait_until_uploaded().await;
    }

    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    world.wait_until_only_remote().await;
    let world = world.restart(|_| {}).await;
    assert_has(&world.replicas()[0], 0..17).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn damage_that_erasure_meets_is_repaired() {
    let world = with_damaged_copy().await;
    let damaged = world.paths("/objects/").remove(0);
    world.replicas()[0].trim(Offset::new(1)).await.unwrap();
    until("the object is replaced", || world.paths(&damaged).is_empty()).await;

    world.reconfigure(|config| config.remote = TIERED).await.unwrap();
    world.wait_until_only_remote().await;
    assert_has(&world.replicas()[0], 1..2).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn damage_that_a_reader_meets_stays_a_loss_until_the_object_is_put_back() {
    let world = offloaded().await;
    let (path, intact) = damage_newest(&world.bucket, "/objects/", flip);
    let refusal = read(&world.replicas()[0], 0, Isolation::Committed).await.unwrap_err();
    assert_eq!(refusal.reason, Reason::StorageCorrupt);
    until("the loss is named", || world.status().failures.contains_key(&RemoteJob::Repair)).await;

    let manifest = world.paths("/manifests/").remove(0);
    world.publish(5..6).await;
    until("a sweep has run", || world.paths(&manifest).is_empty()).await;
    assert_eq!(world.status().losses.len(), 1);

    world.bucket.objects.lock().insert(path, intact);
    until("the failure is over", || world.status().failures.is_empty()).await;
    world.node.shutdown().await;
}

#[tokio::test]
async fn a_damaged_backup_is_stored_again_before_the_older_ones_are_deleted() {
    let world = offloaded().await;
    let backups = || {
        let mut objects = world.bucket.objects.lock().clone();
        objects.retain(|path, _| path.contains("/catalog/"));
        objects
    };
    until("one backup is left", || backups().len() == 1).await;

    // Each attempt stores a backup, and must see it before the older one is deleted.
    let mut retention_ms = 86_400_000;
    while backups().len() == 1 {
        let before = backups();
        retention_ms += 1;
        world.reconfigure(|config| config.retention_ms = Some(retention_ms)).await.unwrap();
        until("a backup is stored", || backups() != before).await;
    }
    let (path, _) = damage_newest(&world.bucket, "/catalog/", flip);

    until("the backup is replaced", || !backups().contains_key(&path)).await;
    assert!(backups().values().any(|backup| Backup::decode(backup).is_ok()));
    world.node.shutdown().await;
}
