//! The state store seam: a small ordered key-value store for what must survive a restart but is not the log:
//! checkpoints of the replicated state machines. Never payloads. Losing it costs a rebuild, never data.

use std::{collections::BTreeMap, ops::RangeInclusive};

use parking_lot::Mutex;

/// The store failed; the text says how. There is no partial effect.
#[derive(Debug, thiserror::Error)]
#[error("state store: {0}")]
pub struct StateError(pub String);

/// What is called when a store takes nothing any more; the text says why.
pub type LostHook = Box<dyn Fn(&str) + Send + Sync>;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// An ordered key-value store. Calls block; writes are durable when they return.
pub trait StateStore: Send + Sync + 'static {
    /// The value under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError>;
    /// Stores and syncs one value.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError>;
    /// Deletes the keys in the range, both ends included.
    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError>;
    /// Pairs in the range in key order.
    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError>;
    /// Shows them one after the other, all as of one moment, until `see` returns false. For values that are large together.
    fn visit(
        &self,
        range: RangeInclusive<Vec<u8>>,
        see: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StateError> {
        for (key, value) in self.scan(range)? {
            if !see(&key, &value) {
                break;
            }
        }
        Ok(())
    }
    /// Sets what is called when nothing can be stored any more until the store is opened anew. Only the first hook counts;
    /// a store to which that can't happen forgets it.
    fn on_lost(&self, _hook: LostHook) {}
}

/// A store in memory, for tests and simulation.
#[derive(Debug, Default)]
pub struct MemoryState(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl StateStore for MemoryState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        Ok(self.0.lock().get(key).cloned())
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        self.0.lock().insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        self.0.lock().retain(|key, _| !range.contains(key));
        Ok(())
    }

    fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
        Ok(self.0.lock().range(range).map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

/// A store that fails, or stands still, when a test wants it to, as a disk may do once.
#[cfg(test)]
pub(crate) mod brittle {
    use std::sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    };

    use super::*;

    /// See the module.
    #[derive(Debug, Default)]
    pub(crate) struct FaultyState {
        kept: MemoryState,
        fails: AtomicBool,
        stands_still: Mutex<Option<mpsc::Receiver<()>>>,
    }

    impl FaultyState {
        /// The next look for checkpoints fails.
        pub(crate) fn fail_once(&self) {
            self.fails.store(true, Ordering::Relaxed);
        }

        /// The next look for checkpoints takes until what is returned is dropped.
        pub(crate) fn stall_once(&self) -> mpsc::Sender<()> {
            let (held, until) = mpsc::channel();
            *self.stands_still.lock() = Some(until);
            held
        }

        /// Whether somebody has begun that look.
        pub(crate) fn is_waited_for(&self) -> bool {
            self.stands_still.lock().is_none()
        }
    }

    impl StateStore for FaultyState {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
            self.kept.get(key)
        }

        fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
            self.kept.put(key, value)
        }

        fn delete_range(&self, range: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
            self.kept.delete_range(range)
        }

        fn scan(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
            let until = self.stands_still.lock().take();
            if let Some(until) = until {
                let _ = tokio::task::block_in_place(|| until.recv()); // it ends with its sender
            }
            match self.fails.swap(false, Ordering::Relaxed) {
                true => Err(StateError("the disk has failed once".to_owned())),
                false => self.kept.scan(range),
            }
        }
    }
}
