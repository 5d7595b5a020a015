//! What all of a node's uses of buckets share: their limits, caches and counters.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_machine::remote::{Manifest, Part, Source};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Dir, cache::Cache};
use crate::{
    config::Config,
    env::{Bucket, BucketError, Buckets, Clock, Tasks, bucket::Request},
};

/// The most downloads in flight, and the most other requests. Neither kind can starve the other.
const REQUESTS_MAX: usize = 64;
/// The most buckets that stay open. Only restores open more than one.
const OPEN_BUCKETS_MAX: usize = 16;
/// The most Raft groups that rewrite objects at once. Each holds memory for uploads while it waits for a download, which
/// may be from a source that does not respond.
const REWRITES_MAX: usize = 2;
/// An upload holds at least this much of the budget.
const UPLOAD_KIB_MIN: usize = 256;
/// How long a block that nobody has finished reading stays in the cache.
const BLOCK_PROTECTION: Duration = Duration::from_secs(5);

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Get,
    Put,
    List,
    Delete,
}

impl Operation {
    pub const ALL: [Self; 4] = [Self::Get, Self::Put, Self::List, Self::Delete];

    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::List => "list",
            Self::Delete => "delete",
        }
    }
}

/// The requests of one kind that have ended.
#[derive(Debug, Default)]
pub struct RequestCounts {
    pub requests: AtomicU64,
    pub failures: AtomicU64,
    /// The bytes of objects that were transferred.
    pub bytes: AtomicU64,
}

/// A node's access to buckets.
pub struct RemoteStore {
    buckets: Arc<dyn Buckets>,
    open: Mutex<BTreeMap<String, Arc<dyn Bucket>>>,
    timeout: Duration,
    downloads: Semaphore,
    other_requests: Semaphore,
    pub(crate) rewrites: Semaphore,
    /// In KiB.
    upload_budget: Arc<Semaphore>,
    pub(super) object_bytes: u64,
    pub(super) blocks: Cache<Bytes>,
    pub(super) lists: Cache<Arc<Vec<Part>>>,
    pub(super) manifests: Cache<Arc<Manifest>>,
    counts: [RequestCounts; 4],
    /// How many downloads were missing or damaged.
    pub(crate) damaged: AtomicU64,
    /// Since when each backup that is due has waited, in milliseconds since the Unix epoch.
    pending_backups: Mutex<Vec<i64>>,
}

impl RemoteStore {
    /// Uses the section `remote` of `config`, except for its URL. Downloads run in `tasks`.
    pub fn new(buckets: Arc<dyn Buckets>, config: &Config, clock: Arc<dyn Clock>, tasks: Tasks) -> Arc<Self> {
        let (remote, eighth) = (&config.remote, config.remote.cache_bytes.as_usize() / 8);
        let upload_bytes = config.budgets().uploads;
        Arc::new(Self {
            buckets,
            open: Mutex::default(),
            timeout: remote.request_timeout_ms.duration(),
            downloads: Semaphore::new(REQUESTS_MAX),
            other_requests: Semaphore::new(REQUESTS_MAX),
            rewrites: Semaphore::new(REWRITES_MAX),
            upload_budget: Arc::new(Semaphore::new(
                upload_bytes.max(remote.object_bytes.as_usize()) / 1024 + UPLOAD_KIB_MIN,
            )),
            object_bytes: remote.object_bytes.get(),
            blocks: Cache::new(6 * eighth, BLOCK_PROTECTION, clock.clone(), tasks.clone()),
            lists: Cache::new(eighth, Duration::ZERO, clock.clone(), tasks.clone()),
            manifests: Cache::new(eighth, Duration::ZERO, clock, tasks),
            counts: Default::default(),
            damaged: AtomicU64::new(0),
            pending_backups: Mutex::default(),
        })
    }

    /// The top of the bucket at `url`. It is opened by the first request.
    pub fn root(self: &Arc<Self>, url: &str) -> Dir {
        Dir::new(self.clone(), Source { url: url.to_owned(), path: String::new() })
    }

    pub fn counts(&self, operation: Operation) -> &RequestCounts {
        &self.counts[operation as usize]
    }

    /// Checks a URL from outside. It sends no request, and the error does not repeat the URL.
    pub(crate) fn check(&self, url: &str) -> Result<(), BucketError> {
        self.bucket(url).map(drop)
    }

    /// Records that a change waits for its backup, until the result is dropped.
    pub(crate) fn pending_backup(&self, since_ms: i64) -> PendingBackup<'_> {
        self.pending_backups.lock().push(since_ms);
        PendingBackup { store: self, since_ms }
    }

    pub(crate) fn oldest_pending_backup_ms(&self) -> Option<i64> {
        self.pending_backups.lock().iter().copied().min()
    }

    /// Waits until there is memory to build an object. Cancel safe.
    pub(crate) async fn reserve_object(&self) -> Reservation {
        let kib = kib_for(self.object_bytes).try_into().unwrap_or(u32::MAX);
        Reservation(self.upload_budget.clone().acquire_many_owned(kib).await.ok())
    }

    fn bucket(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        if url.is_empty() {
            return Err(BucketError::Unavailable("this node has no remote.url: set the same one on all nodes".into()));
        }
        let mut open = self.open.lock();
        if let Some(bucket) = open.get(url) {
            return Ok(bucket.clone());
        }
        if open.len() == OPEN_BUCKETS_MAX {
            open.clear();
        }
        Ok(open.entry(url.to_owned()).insert_entry(self.buckets.open(url)?).get().clone())
    }

    /// Makes one request, within the limits. `name` is the object or directory that an error names.
    pub(super) async fn request<T, A: Sync>(
        &self,
        (operation, url, name): (Operation, &str, &str),
        arguments: &A,
        send: impl for<'a> FnOnce(&'a dyn Bucket, &'a A) -> Request<'a, T> + Send,
    ) -> Result<T, BucketError> {
        let slots = if operation == Operation::Get { &self.downloads } else { &self.other_requests };
        let sent = async {
            let (bucket, _slot) = (self.bucket(url)?, slots.acquire().await);
            send(&*bucket, arguments).await
        };
        let timed_out = |_| Err(BucketError::Unavailable(format!("no response within {:?}", self.timeout)));
        let result = tokio::time::timeout(self.timeout, sent).await.unwrap_or_else(timed_out);
        self.counts(operation).requests.fetch_add(1, Relaxed);
        result.map_err(|error| {
            self.counts(operation).failures.fetch_add(1, Relaxed);
            match error {
                BucketError::Missing(_) => BucketError::Missing(format!("{name} is missing")),
                BucketError::Damaged(cause) => BucketError::Damaged(format!("{name} is damaged: {cause}")),
                BucketError::Unavailable(cause) => {
                    BucketError::Unavailable(format!("can't {} {name}: {cause}", operation.name()))
                }
            }
        })
    }
}

/// See [`RemoteStore::pending_backup`].
pub(crate) struct PendingBackup<'a> {
    store: &'a RemoteStore,
    since_ms: i64,
}

impl Drop for PendingBackup<'_> {
    fn drop(&mut self) {
        let mut all = self.store.pending_backups.lock();
        if let Some(at) = all.iter().position(|since_ms| *since_ms == self.since_ms) {
            all.swap_remove(at);
        }
    }
}

/// A part of the memory for uploads.
pub(crate) struct Reservation(Option<OwnedSemaphorePermit>);

impl Reservation {
    /// Keeps only what an object of this length needs.
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        if let Some(permit) = &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(kib_for(bytes))));
        }
    }
}

fn kib_for(bytes: u64) -> usize {
    usize::try_from(bytes / 1024).unwrap_or(usize::MAX).max(UPLOAD_KIB_MIN)
}
