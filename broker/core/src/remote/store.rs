//! What all of a node's uses of buckets share: their limits, caches and counters.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use busbar_machine::remote::{Manifest, ObjectId, Part, Source};
use busbar_macros::boxed;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::{Dir, cache::Cache, failing_jobs::FailingJobs, flush_state::FlushState};
use crate::{
    config::Config,
    env::{Bucket, BucketError, Buckets, Clock, Tasks, bucket::Request},
    telemetry::LogRateLimiter,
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
/// The time of a smaller transfer says nothing about the link's rate.
const LARGE_BYTES: u64 = 64 << 10;
/// A large transfer first gets this many times as long as the recent ones took.
const TIME_MARGIN: u32 = 3;
/// A transfer gets at most this many times the timeout. With the defaults, that is an object in 4 h.
const TIMEOUTS_MAX: u32 = 512;
/// A directory that has no objects.
const PROBED_DIR: &str = "probe";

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

/// What a request is about.
pub(super) struct Call<'a> {
    pub(super) operation: Operation,
    pub(super) dir: &'a Source,
    /// The object or directory that an error names.
    pub(super) name: String,
    /// How many bytes the request transfers; `None` if only the response tells.
    pub(super) bytes: Option<u64>,
}

impl Call<'_> {
    /// Adds the name of the object or directory to an error.
    fn explain(&self, error: BucketError) -> BucketError {
        let Self { operation, name, .. } = self;
        match error {
            BucketError::Missing(_) => BucketError::Missing(format!("{name} is missing")),
            BucketError::Damaged(cause) => BucketError::Damaged(format!("{name} is damaged: {cause}")),
            BucketError::Unavailable(cause) => {
                BucketError::Unavailable(format!("can't {} {name}: {cause}", operation.name()))
            }
        }
    }
}

struct OpenBucket {
    client: Arc<dyn Bucket>,
    /// Counts successful requests, which tell a slow link from an outage.
    successes: AtomicU64,
}

/// Why one attempt at a request has no result.
enum AttemptError {
    Failed(BucketError),
    /// The transfer ran out of time while the bucket responded to other requests.
    TooSlow,
}

impl From<BucketError> for AttemptError {
    fn from(error: BucketError) -> Self {
        Self::Failed(error)
    }
}

/// Counts a transfer's bytes in `total` until dropped.
struct SlowTransfer<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl<'a> SlowTransfer<'a> {
    fn new(total: &'a AtomicU64, bytes: u64) -> Self {
        total.fetch_add(bytes, Relaxed);
        Self { total, bytes }
    }
}

impl Drop for SlowTransfer<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// A node's access to buckets.
pub struct RemoteStore {
    buckets: Arc<dyn Buckets>,
    /// The open buckets, by URL and by whether the bucket is opened for this cluster's own directory.
    open: Mutex<BTreeMap<(String, bool), Arc<OpenBucket>>>,
    own_dir: OnceLock<Source>,
    clock: Arc<dyn Clock>,
    timeout: Duration,
    /// By operation: how long recent large transfers took for a KiB.
    time_per_kib: Mutex<[Duration; 4]>,
    /// By operation: the bytes of the transfers that have been in flight for half of the timeout.
    slow_bytes: [AtomicU64; 4],
    slow_log: LogRateLimiter,
    downloads: Semaphore,
    other_requests: Semaphore,
    pub(crate) rewrites: Semaphore,
    /// When the next object of a first upload may begin. Its uploader holds the lock, so they take turns.
    pub(crate) backlog_rest_ends: tokio::sync::Mutex<Instant>,
    /// The memory for uploads, in KiB.
    upload_budget: Arc<Semaphore>,
    pub(super) object_bytes: u64,
    pub(super) blocks: Cache<Bytes>,
    pub(super) lists: Cache<Arc<Vec<Part>>>,
    pub(super) manifests: Cache<Arc<Manifest>>,
    counts: [RequestCounts; 4],
    /// How many downloads were missing or damaged.
    pub(crate) damaged: AtomicU64,
    /// How many objects, manifests and backups this node has found lost, without a reader.
    pub(crate) lost_objects: AtomicU64,
    /// How many restores that this node has started leave something out.
    pub(crate) incomplete_restores: AtomicU64,
    /// How often a queue has put off jobs because the bucket did not deliver their records.
    pub(crate) deferred_queue_reads: AtomicU64,
    /// How often a batch in or for the bucket had to keep its deleted records.
    pub(crate) thinning_failures: AtomicU64,
    /// Since when each backup that is due has waited, in milliseconds since the Unix epoch.
    pending_backups: Mutex<Vec<i64>>,
    pub(crate) flushes: FlushState,
    pub(crate) failing_jobs: FailingJobs,
    /// While undeleted heartbeats pile up, a check for another history lists only those after this one.
    pub(crate) checked_heartbeat: Mutex<Option<ObjectId>>,
}

impl RemoteStore {
    /// Uses the section `remote` of `config`, except for its URL. Downloads run in `tasks`.
    pub fn new(buckets: Arc<dyn Buckets>, config: &Config, clock: Arc<dyn Clock>, tasks: Tasks) -> Arc<Self> {
        let remote = &config.remote;
        let eighth = remote.cache_bytes.as_usize() / 8;
        let upload_bytes = config.budgets().uploads;
        Arc::new(Self {
            buckets,
            open: Mutex::default(),
            own_dir: OnceLock::new(),
            clock: clock.clone(),
            timeout: remote.request_timeout_ms.duration(),
            time_per_kib: Mutex::default(),
            slow_bytes: Default::default(),
            slow_log: LogRateLimiter::default(),
            downloads: Semaphore::new(REQUESTS_MAX),
            other_requests: Semaphore::new(REQUESTS_MAX),
            rewrites: Semaphore::new(REWRITES_MAX),
            backlog_rest_ends: tokio::sync::Mutex::new(clock.now()),
            upload_budget: Arc::new(Semaphore::new(
                upload_bytes.max(remote.object_bytes.as_usize()) / 1024 + UPLOAD_KIB_MIN,
            )),
            object_bytes: remote.object_bytes.get(),
            blocks: Cache::new(6 * eighth, BLOCK_PROTECTION, clock.clone(), tasks.clone()),
            lists: Cache::new(eighth, Duration::ZERO, clock.clone(), tasks.clone()),
            manifests: Cache::new(eighth, Duration::ZERO, clock, tasks),
            counts: Default::default(),
            damaged: AtomicU64::new(0),
            lost_objects: AtomicU64::new(0),
            incomplete_restores: AtomicU64::new(0),
            deferred_queue_reads: AtomicU64::new(0),
            thinning_failures: AtomicU64::new(0),
            pending_backups: Mutex::default(),
            flushes: FlushState::default(),
            failing_jobs: FailingJobs::default(),
            checked_heartbeat: Mutex::default(),
        })
    }

    /// The top of the bucket at `url`. It is opened by the first request.
    pub fn root(self: &Arc<Self>, url: &str) -> Dir {
        Dir::new(self.clone(), Source { url: url.to_owned(), path: String::new() })
    }

    /// This cluster's directory. Any other is opened as the source of a restore, even under the same URL.
    pub(crate) fn own_dir(self: &Arc<Self>, url: &str, cluster_id: &str) -> Dir {
        let dir = self.root(url).join(cluster_id);
        if !cluster_id.is_empty() {
            self.own_dir.get_or_init(|| Source::clone(dir.source()));
        }
        dir
    }

    pub fn counts(&self, operation: Operation) -> &RequestCounts {
        &self.counts[operation as usize]
    }

    /// Checks a URL from outside. It sends no request, and the error does not repeat the URL.
    pub(crate) fn check(&self, url: &str) -> Result<(), BucketError> {
        self.bucket(&Source { url: url.to_owned(), path: String::new() }).map(drop)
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

    fn bucket(&self, dir: &Source) -> Result<Arc<OpenBucket>, BucketError> {
        if dir.url.is_empty() {
            return Err(BucketError::Unavailable("this node has no remote.url: set the same one on all nodes".into()));
        }

        let is_own = self.own_dir.get().is_some_and(|own| own.url == dir.url && dir.path.starts_with(&own.path));
        let key = (dir.url.clone(), is_own);
        let mut open = self.open.lock();
        if let Some(bucket) = open.get(&key) {
            return Ok(bucket.clone());
        }

        if open.len() == OPEN_BUCKETS_MAX {
            open.clear();
        }
        let client = if is_own { self.buckets.open(&dir.url)? } else { self.buckets.open_source(&dir.url)? };
        let bucket = Arc::new(OpenBucket { client, successes: AtomicU64::new(0) });
        open.insert(key, bucket.clone());
        Ok(bucket)
    }

    /// Makes one request, within the limits.
    ///
    /// The progress of a transfer can't be seen, because the kernel buffers the data. So a transfer that times out
    /// while the bucket still responds is taken for slow, and is repeated with twice the time.
    pub(super) async fn request<T, A: Sync>(
        &self,
        call: Call<'_>,
        arguments: &A,
        send: impl for<'a> Fn(&'a dyn Bucket, &'a A) -> Request<'a, T> + Send + Sync,
    ) -> Result<T, BucketError> {
        let bucket = self.bucket_for(&call)?;
        let mut limit = self.first_limit(&call);
        loop {
            let request = Box::pin(async { send(&*bucket.client, arguments).await });
            match self.attempt(&call, &bucket, limit, request).await {
                Ok(value) => return Ok(value),
                Err(AttemptError::Failed(error)) => return Err(call.explain(error)),
                Err(AttemptError::TooSlow) => limit = limit.saturating_mul(2),
            }
        }
    }

    /// Like [`Self::request`], for a request that can't be repeated.
    pub(super) async fn request_once<T>(&self, call: Call<'_>, request: Request<'_, T>) -> Result<T, BucketError> {
        let bucket = self.bucket_for(&call)?;
        self.attempt(&call, &bucket, self.timeout, request).await.map_err(|error| match error {
            AttemptError::Failed(error) => call.explain(error),
            AttemptError::TooSlow => call.explain(no_response(self.timeout)),
        })
    }

    /// A bucket that can't be opened counts as a failed request.
    fn bucket_for(&self, call: &Call<'_>) -> Result<Arc<OpenBucket>, BucketError> {
        self.bucket(call.dir).map_err(|error| {
            self.count_failure(call);
            call.explain(error)
        })
    }

    fn count_failure(&self, call: &Call<'_>) {
        let counts = self.counts(call.operation);
        counts.requests.fetch_add(1, Relaxed);
        counts.failures.fetch_add(1, Relaxed);
    }

    async fn attempt<T>(
        &self,
        call: &Call<'_>,
        bucket: &OpenBucket,
        limit: Duration,
        request: Request<'_, T>,
    ) -> Result<T, AttemptError> {
        let _slot = self.wait_for_slot(call, bucket).await.inspect_err(|_| self.count_failure(call))?;

        let began = self.clock.now();
        let result = tokio::select! {
            biased;
            response = request => response.map_err(AttemptError::Failed),
            error = self.time_out(call, bucket, limit) => Err(error),
        };
        let value = result.inspect_err(|_| self.count_failure(call))?;

        self.counts(call.operation).requests.fetch_add(1, Relaxed);
        bucket.successes.fetch_add(1, Relaxed);
        self.note_time(call, self.clock.now().saturating_duration_since(began));
        Ok(value)
    }

    /// Waits in line while the bucket responds. The wait is no part of a request's time limit: in a long line, every
    /// request would otherwise begin just before its deadline, and none would finish.
    async fn wait_for_slot(&self, call: &Call<'_>, bucket: &OpenBucket) -> Result<SemaphorePermit<'_>, BucketError> {
        let slots = if call.operation == Operation::Get { &self.downloads } else { &self.other_requests };
        let outage = async {
            loop {
                let successes = bucket.successes.load(Relaxed);
                tokio::time::sleep(self.timeout).await;
                if !self.responds(bucket, successes).await {
                    break;
                }
            }
        };

        tokio::select! {
            biased;
            Ok(slot) = slots.acquire() => Ok(slot),
            () = outage => Err(no_response(self.timeout)),
        }
    }

    /// Returns when a request in flight must be given up.
    ///
    /// Slow transfers share the link, and starting them all again would waste what they have sent. So if the slow
    /// transfers add up to N full objects, each may take N times `limit`, and then ends as [`AttemptError::TooSlow`]. A
    /// connection that hangs alone gets `limit` only once. If the bucket responds to nothing, or too few bytes are in
    /// flight to explain the delay, the request fails instead.
    #[boxed]
    async fn time_out(&self, call: &Call<'_>, bucket: &OpenBucket, limit: Duration) -> AttemptError {
        if matches!(call.operation, Operation::List | Operation::Delete) {
            tokio::time::sleep(limit).await;
            return no_response(limit).into();
        }

        // After half of the configured timeout, this transfer counts among the slow ones until it ends.
        let mut waited = self.timeout / 2;
        tokio::time::sleep(waited).await;
        let slow_bytes = &self.slow_bytes[call.operation as usize];
        let _counted = SlowTransfer::new(slow_bytes, call.bytes.unwrap_or(LARGE_BYTES));

        // Each round allows `limit` once more. The peak counts, because finished transfers have delayed this one too.
        let mut peak_slow_bytes = 0;
        for round in 1..=TIMEOUTS_MAX {
            let successes = bucket.successes.load(Relaxed);
            let allowed = limit.saturating_mul(round);
            tokio::time::sleep(allowed.saturating_sub(waited)).await;
            waited = allowed;

            peak_slow_bytes = slow_bytes.load(Relaxed).max(peak_slow_bytes);
            let load_explains_delay = peak_slow_bytes >= LARGE_BYTES;
            let may_double_time = waited <= self.timeout.saturating_mul(TIMEOUTS_MAX / 2);
            if !load_explains_delay || !may_double_time || !self.responds(bucket, successes).await {
                break;
            }
            if let Some(count) = self.slow_log.note(self.clock.now()) {
                tracing::warn!(
                    object = call.name,
                    ?waited,
                    count,
                    "the link to the bucket is slow; allowing more time"
                );
            }

            // A download of unknown size counts as `LARGE_BYTES`, which must not amount to many small objects.
            let rounds_allowed = peak_slow_bytes / self.object_bytes.max(LARGE_BYTES);
            if u64::from(round) >= rounds_allowed {
                return AttemptError::TooSlow;
            }
        }
        no_response(waited).into()
    }

    fn first_limit(&self, call: &Call<'_>) -> Duration {
        let expected = self.time_per_kib.lock()[call.operation as usize].saturating_mul(large_kib(call).unwrap_or(0));
        expected.saturating_mul(TIME_MARGIN).clamp(self.timeout, self.timeout.saturating_mul(TIMEOUTS_MAX))
    }

    /// The estimate rises at once and falls slowly, because the link is shared by a varying number of transfers.
    fn note_time(&self, call: &Call<'_>, took: Duration) {
        let Some(kib) = large_kib(call) else { return };
        let estimate = &mut self.time_per_kib.lock()[call.operation as usize];
        *estimate = (took / kib).max(*estimate - *estimate / 8);
    }

    /// Whether any request has succeeded since the bucket had `successes_before`. If none has, a probe is sent.
    async fn responds(&self, bucket: &OpenBucket, successes_before: u64) -> bool {
        if bucket.successes.load(Relaxed) == successes_before {
            let probe = tokio::time::timeout(self.timeout, bucket.client.list(PROBED_DIR, None)).await;
            if matches!(probe, Ok(Ok(_))) {
                bucket.successes.fetch_add(1, Relaxed);
            }
        }
        bucket.successes.load(Relaxed) > successes_before
    }
}

fn no_response(limit: Duration) -> BucketError {
    BucketError::Unavailable(format!("no response within {limit:?}"))
}

fn large_kib(call: &Call<'_>) -> Option<u32> {
    let bytes = call.bytes.filter(|bytes| *bytes >= LARGE_BYTES)?;
    Some(u32::try_from(bytes / 1024).unwrap_or(u32::MAX))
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
