//! The injected state store: a small ordered key-value store for the checkpoints of the replicated state machines and
//! the section indexes of shared groups. The store never holds payloads. If the store is lost, a log that was purged
//! needs a checkpoint from another replica. The key indexes have a second, larger store.

use std::{collections::BTreeMap, ops::RangeInclusive};

use parking_lot::Mutex;

/// A failed store operation, which had no partial effect.
#[derive(Debug, thiserror::Error)]
#[error("state store: {0}")]
pub struct StateError(pub String);

/// Called with the reason when a store stops accepting writes.
pub type LostHook = Box<dyn Fn(&str) + Send + Sync>;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// The length of the keys' prefix by which the store of the key indexes filters. A range within one prefix is the
/// fastest to visit there.
pub const INDEX_PREFIX_BYTES: usize = 29;

/// A range that has every key of a store.
pub fn all_keys() -> RangeInclusive<Vec<u8>> {
    Vec::new()..=vec![u8::MAX; 64]
}

/// An ordered key-value store. Calls block; writes are durable when they return.
pub trait StateStore: Send + Sync + 'static {
    /// The value under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError>;
    /// Stores and syncs one value.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError>;
    /// Deletes the keys in the range, both ends included.
    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError>;
    /// Deletes the keys in `deletes` and then stores `puts`, atomically and with one sync.
    fn write(&self, puts: &[Pair], deletes: &[RangeInclusive<Vec<u8>>]) -> Result<(), StateError>;
    /// Pairs in the range in key order.
    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError>;
    /// Calls `visitor` for each pair in the range, from one snapshot, until it returns false. Use it when the values
    /// are too large to collect.
    fn visit(
        &self,
        range: RangeInclusive<Vec<u8>>,
        visitor: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StateError> {
        for (key, value) in self.scan(range)? {
            if !visitor(&key, &value) {
                break;
            }
        }
        Ok(())
    }
    /// Like [`Self::visit`], from the last pair to the first.
    fn visit_backward(
        &self,
        range: RangeInclusive<Vec<u8>>,
        visitor: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StateError> {
        for (key, value) in self.scan(range)?.into_iter().rev() {
            if !visitor(&key, &value) {
                break;
            }
        }
        Ok(())
    }
    /// About how much of the disk the range takes. The newest writes may be left out.
    fn size_bytes(&self, range: RangeInclusive<Vec<u8>>) -> Result<u64, StateError> {
        Ok(self.scan(range)?.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }
    /// Removes the range's deleted pairs from the disk. Some of their keys may stay until [`Self::reopen`].
    fn compact(&self, _range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        Ok(())
    }
    /// Closes and opens the store, which then has no record of the files that it has deleted.
    fn reopen(&self) -> Result<(), StateError> {
        Ok(())
    }
    /// Prepares for a full disk, or recovers from one. Called periodically.
    fn maintain(&self) {}
    /// Looks for files that were removed under the store, which would otherwise lose its writes at the next start. The
    /// store is then rebuilt, or reported as lost. Called periodically.
    fn check_files(&self) {}
    /// Whether the store was rebuilt from the readable rows of a damaged one, which it still keeps. Rows may be missing
    /// then, and deleted rows may be back. Does not block.
    fn has_damaged_copy(&self) -> bool {
        false
    }
    /// Deletes the damaged store.
    fn delete_damaged_copy(&self) -> Result<(), StateError> {
        Ok(())
    }
    /// Sets the hook that is called when writes fail until the store is reopened, or an index is damaged.
    /// Only the first hook is kept. A store that can't fail this way ignores it.
    fn on_lost(&self, _hook: LostHook) {}
}

/// A store in memory, for tests and simulation.
#[derive(Debug, Default)]
pub struct MemoryState(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl MemoryState {
    /// Deletes everything.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

impl StateStore for MemoryState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        Ok(self.0.lock().get(key).cloned())
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        self.0.lock().insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        self.write(&[], &[range])
    }

    fn write(&self, puts: &[Pair], deletes: &[RangeInclusive<Vec<u8>>]) -> Result<(), StateError> {
        let mut pairs = self.0.lock();
        for range in deletes.iter().filter(|range| !range.is_empty()) {
            let keys: Vec<Vec<u8>> = pairs.range(range.clone()).map(|(key, _)| key.clone()).collect();
            keys.iter().for_each(|key| drop(pairs.remove(key)));
        }

        pairs.extend(puts.iter().cloned());
        Ok(())
    }

    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
        Ok(self.0.lock().range(range).map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

/// Fault injection for tests.
pub mod faulty {
    use std::sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    };

    use super::*;

    /// An in-memory store whose next scan can be made to fail or block.
    #[derive(Debug, Default)]
    pub struct FaultyState {
        inner: MemoryState,
        fails: AtomicBool,
        stall: Mutex<Option<mpsc::Receiver<()>>>,
    }

    impl FaultyState {
        /// Makes the next scan for checkpoints fail.
        pub fn fail_once(&self) {
            self.fails.store(true, Ordering::Relaxed);
        }

        /// Blocks the next scan for checkpoints until the returned sender is dropped.
        pub fn stall_once(&self) -> mpsc::Sender<()> {
            let (held, until) = mpsc::channel();
            *self.stall.lock() = Some(until);
            held
        }

        /// Whether the scan that [`Self::stall_once`] blocks has started.
        pub fn is_scan_started(&self) -> bool {
            self.stall.lock().is_none()
        }
    }

    impl StateStore for FaultyState {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
            self.inner.get(key)
        }

        fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
            self.inner.put(key, value)
        }

        fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
            self.inner.delete_range(range)
        }

        fn write(&self, puts: &[Pair], deletes: &[RangeInclusive<Vec<u8>>]) -> Result<(), StateError> {
            self.inner.write(puts, deletes)
        }

        fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
            let until = self.stall.lock().take();
            if let Some(until) = until {
                let _ = tokio::task::block_in_place(|| until.recv()); // returns when the sender is dropped
            }

            if self.fails.swap(false, Ordering::Relaxed) {
                Err(StateError("the disk has failed once".to_owned()))
            } else {
                self.inner.scan(range)
            }
        }
    }
}
