//! A bucket behind a slow or unreliable link.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_broker::{
    config::{ByteSize, Config},
    remote::{Operation, RemoteStore},
};
use busbar_env::{
    Bucket, BucketError, Buckets, Env, SystemClock, Tasks,
    bucket::{LIST_NAMES_MAX, MemoryBucket, Page, Request},
};
use busbar_machine::catalog::{Cleanup, TopicConfig};
use bytes::Bytes;
use futures::{FutureExt as _, future::try_join_all};

use super::{BACKED_UP, URL, World, send, value};
use crate::tests::Node;

/// A link on which a KiB takes a time, and only some uploads of records arrive.
#[derive(Clone, Default)]
struct BadLink {
    bucket: Arc<MemoryBucket>,
    time_per_kib: Duration,
    /// Every such upload fails; 0 = none.
    fails_every: u32,
    uploads: Arc<AtomicU32>,
    next_download_hangs: Arc<AtomicBool>,
    /// Uploads take turns, a KiB at a time.
    wire: Arc<tokio::sync::Mutex<()>>,
}

impl Buckets for BadLink {
    fn open(&self, _url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        Ok(Arc::new(self.clone()))
    }
}

impl Bucket for BadLink {
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()> {
        async move {
            for _ in 0..chunks.iter().map(Bytes::len).sum::<usize>() / 1024 {
                let _turn = self.wire.lock().await;
                tokio::time::sleep(self.time_per_kib).await;
            }
            if path.contains("/objects/") && (self.uploads.fetch_add(1, Relaxed) + 1).is_multiple_of(self.fails_every) {
                return Err(BucketError::Unavailable("the connection was reset".to_owned()));
            }
            self.bucket.put(path, chunks).await
        }
        .boxed()
    }

    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes> {
        if self.next_download_hangs.swap(false, Relaxed) {
            return std::future::pending().boxed();
        }
        self.bucket.get(path, bytes_max)
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        self.bucket.get_range(path, range)
    }

    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page> {
        self.bucket.list(dir, after)
    }

    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>> {
        self.bucket.list_dirs(dir)
    }

    fn delete(&self, paths: Vec<String>) -> Request<'_, ()> {
        self.bucket.delete(paths)
    }
}

#[tokio::test]
async fn finished_objects_are_kept_when_others_fail() {
    for cleanup in [Cleanup::Delete, Cleanup::Compact] {
        let world = World::start(1, TopicConfig { cleanup, ..TopicConfig::default() }, 1 << 10).await;
        for number in 0..60 {
            send(&world.replicas()[0], 1, &number.to_string(), Some(&value(number))).await.await.unwrap().unwrap();
        }
        world.node.shutdown().await;
        let bucket = world.buckets.bucket(URL);
        let link = BadLink { bucket, fails_every: 6, ..BadLink::default() };
        let env = Env { buckets: Arc::new(link), ..Env::system(world.disk.clone()) };
        let world = World { node: Node::start(world.config.clone(), env).await.unwrap(), ..world }.leading().await;
        world.reconfigure(|config| config.remote = BACKED_UP).await.unwrap();
        world.wait_until_uploaded().await;
        world.node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_transfer_gets_more_time_while_the_bucket_responds() {
    let bucket = Arc::<MemoryBucket>::default();
    let link = BadLink { bucket: bucket.clone(), time_per_kib: Duration::from_secs(1), ..BadLink::default() };
    let store = RemoteStore::new(Arc::new(link), &Config::default(), Arc::new(SystemClock), Tasks::new());
    let put = async || store.root(URL).put("object", vec![vec![0; 200 << 10].into()]).await;
    *bucket.is_down.lock() = true;
    assert!(put().await.unwrap_err().to_string().ends_with("no response within 30s"));
    *bucket.is_down.lock() = false;
    assert_eq!(put().await, Ok(()));
    // One in the outage, and then those of 30, 60 and 120 s.
    assert_eq!(store.counts(Operation::Put).failures.load(Relaxed), 4);
}

#[tokio::test(start_paused = true)]
async fn a_download_that_hangs_alone_is_repeated_after_one_timeout() {
    let link = BadLink::default();
    let mut config = Config::default();
    config.remote.object_bytes = ByteSize::new(1 << 10);
    let store = RemoteStore::new(Arc::new(link.clone()), &config, Arc::new(SystemClock), Tasks::new());
    let dir = store.root(URL);
    dir.put("object", vec!["content".into()]).await.unwrap();

    link.next_download_hangs.store(true, Relaxed);
    let limit = config.remote.request_timeout_ms.duration() + Duration::from_secs(1);
    let downloaded = tokio::time::timeout(limit, dir.get("object", 100)).await.unwrap();

    assert_eq!(downloaded.unwrap(), "content");
}

/// Uploads `count` objects at once, over a link that carries a full object in two thirds of the timeout. Returns the
/// number of attempts that were given up.
async fn upload_together(count: usize, kib: usize) -> u64 {
    let link = BadLink { time_per_kib: Duration::from_millis(20), ..BadLink::default() };
    let mut config = Config::default();
    config.remote.object_bytes = ByteSize::mib(1);
    let store = RemoteStore::new(Arc::new(link.clone()), &config, Arc::new(SystemClock), Tasks::new());

    let put = async |number: usize| store.root(URL).put(&number.to_string(), vec![vec![0; kib << 10].into()]).await;
    try_join_all((0..count).map(put)).await.unwrap();

    assert_eq!(link.bucket.objects.lock().len(), count);
    store.counts(Operation::Put).failures.load(Relaxed)
}

#[tokio::test(start_paused = true)]
async fn uploads_that_share_a_slow_link_finish_without_starting_again() {
    assert_eq!(upload_together(12, 1024).await, 0);
}

#[tokio::test(start_paused = true)]
async fn more_small_uploads_than_slots_finish_on_a_slow_link() {
    assert_eq!(upload_together(192, 60).await, 0);
}

#[tokio::test]
async fn a_directory_is_listed_in_full_from_descending_pages() {
    let link = BadLink::default();
    let numbers: Vec<usize> = (0..=2 * LIST_NAMES_MAX).collect();
    link.bucket.objects.lock().extend(numbers.iter().map(|number| (number.to_string(), Bytes::new())));
    let store = RemoteStore::new(Arc::new(link), &Config::default(), Arc::new(SystemClock), Tasks::new());

    assert_eq!(store.root(URL).names::<usize>().await.unwrap(), numbers);
    assert_eq!(store.counts(Operation::List).requests.load(Relaxed), 3);
}
