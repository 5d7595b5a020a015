//! A bucket that refuses deletions.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use busbar_broker::{config::Millis, partition::remote::RemoteJob};
use busbar_env::{
    Bucket, BucketError, Buckets, Env,
    bucket::{MemoryBucket, Page, Request},
};
use busbar_machine::{catalog::TopicConfig, remote::ObjectId};
use bytes::Bytes;
use futures::FutureExt as _;

use super::{BACKED_UP, World};
use crate::tests::{CONTEXT, Node, eventually, until};

const REFUSAL: &str = "the bucket is locked";

#[derive(Clone, Default)]
struct Locked {
    bucket: Arc<MemoryBucket>,
    is_lifted: Arc<AtomicBool>,
    /// The listings of the heartbeats that have begun after a name.
    short_listings: Arc<AtomicUsize>,
}

impl Buckets for Locked {
    fn open(&self, _url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        Ok(Arc::new(self.clone()))
    }
}

impl Bucket for Locked {
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()> {
        self.bucket.put(path, chunks)
    }

    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes> {
        self.bucket.get(path, bytes_max)
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        self.bucket.get_range(path, range)
    }

    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page> {
        if dir.ends_with("/heartbeats") && after.is_some() {
            self.short_listings.fetch_add(1, Relaxed);
        }
        self.bucket.list(dir, after)
    }

    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>> {
        self.bucket.list_dirs(dir)
    }

    fn delete(&self, paths: Vec<String>) -> Request<'_, ()> {
        if self.is_lifted.load(Relaxed) {
            return self.bucket.delete(paths);
        }
        std::future::ready(Err(BucketError::Unavailable(REFUSAL.to_owned()))).boxed()
    }
}

fn heartbeats(bucket: &MemoryBucket) -> Vec<String> {
    bucket.objects.lock().keys().filter(|path| path.contains("/heartbeats/")).cloned().collect()
}

/// Adds a heartbeat to the directory of those that exist.
fn add_heartbeat(bucket: &MemoryBucket, id: ObjectId) {
    let first = heartbeats(bucket).remove(0);
    let (dir, _) = first.rsplit_once('/').unwrap();
    bucket.objects.lock().insert(format!("{dir}/{id}"), Bytes::new());
}

/// A node whose bucket has just been locked, and has `old_heartbeats` from before the node's first.
async fn locked_world(old_heartbeats: u64, erase_within_ms: u64) -> (World, Locked) {
    let mut world = World::start(1, TopicConfig { remote: BACKED_UP, ..TopicConfig::default() }, 1 << 10).await;
    until("it has a heartbeat", || !heartbeats(&world.bucket).is_empty()).await;
    world.node.shutdown().await;
    for number in 0..old_heartbeats {
        add_heartbeat(&world.bucket, ObjectId { epoch: 0, number });
    }

    world.config.retention.erase_within_ms = Millis::new(erase_within_ms);
    let locked = Locked { bucket: world.bucket.clone(), ..Locked::default() };
    let env = Env { buckets: Arc::new(locked.clone()), ..Env::system(world.disk.clone()) };
    let world = World { node: Node::start(world.config.clone(), env).await.unwrap(), ..world };
    (world.leading().await, locked)
}

async fn wait_for_deletion_failure(world: &World, wanted: Option<&str>) {
    eventually("the status follows the deletions", async || {
        let status = world.node.broker().uploads.describe(&CONTEXT).await.unwrap();
        let cause = status.deletion_failure.as_deref().and_then(|text| text.rsplit(": ").next());
        (cause == wanted).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_deletion_causes_no_further_heartbeat() {
    let (world, _) = locked_world(3, 24 * 3_600_000).await;
    wait_for_deletion_failure(&world, Some(REFUSAL)).await;
    let stored = heartbeats(&world.bucket);

    // Each upload waits longer than half of a heartbeat's first retry would.
    for number in 0..10 {
        world.publish(number..number + 1).await;
        world.wait_until_uploaded().await;
    }
    assert_eq!(heartbeats(&world.bucket), stored);
    assert_eq!(world.node.broker().uploads.describe(&CONTEXT).await.unwrap().metadata_failure, None);
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sweeps_list_only_the_newest_heartbeats_and_deletions_resume_when_the_lock_ends() {
    let (world, locked) = locked_world(300, 1_000).await;
    for number in 0..2 {
        world.publish(number..number + 1).await;
        world.wait_until_uploaded().await;
    }
    until("the sweep fails", || world.status().failures.contains_key(&RemoteJob::Sweep)).await;
    until("the listings are short", || locked.short_listings.load(Relaxed) > 0).await;
    wait_for_deletion_failure(&world, Some(REFUSAL)).await;

    locked.is_lifted.store(true, Relaxed);
    wait_for_deletion_failure(&world, None).await;
    until("the old heartbeats are gone", || heartbeats(&world.bucket).len() <= 3).await;
    until("the old manifests are gone", || world.paths("/manifests/").len() == 1).await;
    world.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_history_is_found_among_undeleted_heartbeats() {
    let (world, locked) = locked_world(300, 1_000).await;
    until("the listings are short", || locked.short_listings.load(Relaxed) > 0).await;

    // The writer before the restart never announced this number, and the name sorts before all later heartbeats.
    let first_own = heartbeats(&world.bucket).remove(300);
    let own: ObjectId = first_own.rsplit('/').next().unwrap().parse().unwrap();
    add_heartbeat(&world.bucket, ObjectId { number: 1_000_000, ..own });
    let catalog = world.node.broker().catalog();
    until("the cluster stops writing", || catalog.read(|catalog| catalog.bucket().other_history.is_some())).await;
    world.node.shutdown().await;
}
