//! A cache of downloads, bounded in bytes. A download runs in a task of its own, so it survives a cancelled reader, and
//! all readers of a key share it.
//!
//! Invariant: a value stays for a *protection* time after its download, unless it is released. When many read at once,
//! they therefore wait for memory in turn, and none loses a block that it has only begun to read.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::remote::{ObjectId, Source};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::env::{BucketError, Clock, Tasks, clock::deadline_after};

/// The least size that an entry counts for, which bounds the number of entries.
const ENTRY_BYTES_MIN: usize = 8 << 10;
/// How often a reader checks for free memory.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(10);
/// A failure takes at least this long, because some clients retry without a pause.
const FAILURE_TIME: Duration = Duration::from_millis(500);
/// A failure that nobody has asked for by then is forgotten, so that no reader gets it long after an outage.
const FAILURE_KEPT: Duration = Duration::from_secs(2);

/// An object, the start and end of a range in the object, and the object's directory. The directory is last because it
/// takes longest to compare. The end is needed because an empty block starts where the next block does.
pub(super) type Key = (ObjectId, u64, u64, Arc<Source>);

/// A download's result, which is `None` while the download runs.
type Loaded<T> = watch::Receiver<Option<Result<T, BucketError>>>;
pub(super) type Load<T> = BoxFuture<'static, Result<T, BucketError>>;

pub(super) struct Cache<T> {
    capacity: usize,
    protection: Duration,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
    entries: Arc<Mutex<Entries<T>>>,
    /// The queue of readers that wait for memory.
    admission: tokio::sync::Mutex<()>,
}

struct Entries<T> {
    by_key: BTreeMap<Key, Entry<T>>,
    /// The keys, by the time from which each entry may be evicted.
    by_time: BTreeSet<(Instant, Key)>,
    bytes: usize,
}

struct Entry<T> {
    loaded: Loaded<T>,
    bytes: usize,
    evictable_at: Instant,
}

impl<T> Entries<T> {
    /// Maps an entry's time of eviction to a new one, and returns the entry's download. `None` for an unknown key.
    fn touch(&mut self, key: &Key, evictable_at: impl FnOnce(Instant) -> Instant) -> Option<Loaded<T>> {
        let entry = self.by_key.get_mut(key)?;
        self.by_time.remove(&(entry.evictable_at, key.clone()));
        entry.evictable_at = evictable_at(entry.evictable_at);
        self.by_time.insert((entry.evictable_at, key.clone()));
        Some(entry.loaded.clone())
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.by_key.remove(key) {
            self.by_time.remove(&(entry.evictable_at, key.clone()));
            self.bytes -= entry.bytes;
        }
    }

    /// Removes a download, unless another has taken its place.
    fn forget(&mut self, key: &Key, loaded: &Loaded<T>) {
        if self.by_key.get(key).is_some_and(|entry| entry.loaded.same_channel(loaded)) {
            self.remove(key);
        }
    }

    /// Evicts unprotected entries until at most `bytes` are left, and returns whether that succeeded. A download in
    /// flight keeps its memory.
    fn evict_to(&mut self, bytes: usize, now: Instant) -> bool {
        while self.bytes > bytes {
            let mut evictable = self.by_time.iter().take_while(|(at, _)| *at <= now).map(|(_, key)| key);
            let Some(key) = evictable.find(|key| self.by_key[*key].loaded.borrow().is_some()) else { return false };
            self.remove(&key.clone());
        }
        true
    }
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    pub(super) fn new(capacity: usize, protection: Duration, clock: Arc<dyn Clock>, tasks: Tasks) -> Self {
        let entries = Arc::new(Mutex::new(Entries { by_key: BTreeMap::new(), by_time: BTreeSet::new(), bytes: 0 }));
        Self { capacity, protection, clock, tasks, entries, admission: tokio::sync::Mutex::default() }
    }

    /// The value, which takes about `bytes`. A failure is reported once, and the next call loads again. Cancel safe.
    pub(super) async fn get(&self, key: Key, bytes: usize, load: impl Fn() -> Load<T>) -> Result<T, BucketError> {
        let mut loaded = match self.find(&key) {
            Some(loaded) => loaded,
            None => {
                // Wait in line until other entries lose their protection and can be evicted.
                let _turn = self.admission.lock().await;
                loop {
                    match self.start(&key, bytes, self.capacity, &load) {
                        Some(loaded) => break loaded,
                        None => tokio::time::sleep(ADMISSION_INTERVAL).await,
                    }
                }
            }
        };

        // A value that is there must be returned by the first poll, but `wait_for` may yield to Tokio's scheduler.
        if loaded.borrow().is_none() {
            // The wait fails only if the download's task is cancelled, which leaves no result.
            drop(loaded.wait_for(Option::is_some).await);
            // The protection counts from the end of the download.
            self.entries.lock().touch(&key, |_| self.clock.now() + self.protection);
        }

        let result = loaded.borrow().clone();
        let result = result.unwrap_or_else(|| Err(BucketError::Unavailable("this node is stopping".to_owned())));
        if result.is_err() {
            self.entries.lock().forget(&key, &loaded);
        }
        result
    }

    /// Starts to load a value that may be needed soon, unless that leaves too little for those that are needed now.
    /// Returns `None` in that case, and otherwise the value if it is there already.
    pub(super) fn prefetch(&self, key: &Key, bytes: usize, load: impl Fn() -> Load<T>) -> Option<Option<T>> {
        let loaded = match self.find(key) {
            Some(loaded) => loaded,
            None => {
                // A prefetch does not overtake readers that wait for memory.
                let _turn = self.admission.try_lock().ok()?;
                let prefetch_limit = self.capacity / 4 * 3;
                self.start(key, bytes, prefetch_limit, &load)?
            }
        };
        Some(loaded.borrow().clone().and_then(Result::ok))
    }

    /// Ends a value's protection.
    pub(super) fn release(&self, key: &Key) {
        self.entries.lock().touch(key, |_| self.clock.now());
    }

    fn find(&self, key: &Key) -> Option<Loaded<T>> {
        self.entries.lock().touch(key, |before| before.max(self.clock.now()))
    }

    /// Starts a download, or joins the existing download of `key`. `None` if the cache can't make room within `limit`.
    fn start(&self, key: &Key, bytes: usize, limit: usize, load: &impl Fn() -> Load<T>) -> Option<Loaded<T>> {
        let mut entries = self.entries.lock();
        let now = self.clock.now();
        let evictable_at = now + self.protection;
        if let Some(entry) = entries.by_key.get(key) {
            return Some(entry.loaded.clone());
        }

        // A value that is larger than the cache must still be read.
        let bytes = bytes.max(ENTRY_BYTES_MIN).min(self.capacity / 2);
        let has_room = entries.evict_to(limit - bytes, now);
        if !has_room {
            return None;
        }

        let (sender, loaded) = watch::channel(None);
        let load = load();
        entries.by_key.insert(key.clone(), Entry { loaded: loaded.clone(), bytes, evictable_at });
        entries.by_time.insert((evictable_at, key.clone()));
        entries.bytes += bytes;

        let shared = self.entries.clone();
        let key = key.clone();
        self.tasks.spawn("download", async move {
            let earliest_failure = deadline_after(FAILURE_TIME);
            let result = load.await;
            if result.is_ok() {
                sender.send_replace(Some(result));
                return;
            }

            tokio::time::sleep_until(earliest_failure).await;
            sender.send_replace(Some(result));
            tokio::time::sleep(FAILURE_KEPT).await;
            shared.lock().forget(&key, &sender.subscribe());
        });
        Some(loaded)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures::FutureExt as _;

    use super::*;
    use crate::env::SystemClock;

    const MIB: usize = 1 << 20;

    fn key(number: u64) -> Key {
        (ObjectId { epoch: 1, number }, 0, 0, Arc::new(Source { url: String::new(), path: String::new() }))
    }

    fn cache() -> Cache<u64> {
        Cache::new(4 * MIB, Duration::from_secs(3600), Arc::new(SystemClock), Tasks::new())
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_waits_for_memory_until_another_releases_its_block() {
        let cache = cache();
        let get = |number| cache.get(key(number), MIB, move || async move { Ok(number) }.boxed());
        for number in 0..3 {
            assert_eq!(get(number).await, Ok(number));
        }
        assert_eq!(cache.prefetch(&key(3), MIB, || unreachable!()), None, "a quarter is kept for what is needed now");
        assert_eq!(get(3).await, Ok(3));
        assert!(tokio::time::timeout(Duration::from_secs(1), get(4)).await.is_err());
        cache.release(&key(2));
        assert_eq!(get(4).await, Ok(4));
        assert_eq!(get(0).now_or_never(), Some(Ok(0)));
        assert_eq!(cache.entries.lock().bytes, 4 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_download_and_a_failure_is_not_kept() {
        let cache = cache();
        let loads = AtomicUsize::new(0);
        let load = || {
            let result = if loads.fetch_add(1, Relaxed) == 0 { Err(BucketError::Missing("a".into())) } else { Ok(7) };
            std::future::ready(result).boxed()
        };
        assert_eq!(cache.get(key(0), MIB, load).now_or_never(), None);
        let (first, second) = tokio::join!(cache.get(key(0), MIB, load), cache.get(key(0), MIB, load));
        assert!(first.is_err());
        assert!(second.is_err());
        assert_eq!(cache.get(key(0), MIB, load).await, Ok(7));
        assert_eq!(loads.load(Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_reader_does_not_get_the_failure_of_a_prefetch() {
        let cache = cache();
        cache.prefetch(&key(0), MIB, || async { Err(BucketError::Unavailable("down".into())) }.boxed());
        tokio::time::sleep(FAILURE_TIME + 2 * FAILURE_KEPT).await;
        assert_eq!(cache.get(key(0), MIB, || async { Ok(7) }.boxed()).await, Ok(7));
    }
}
