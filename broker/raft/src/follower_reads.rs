//! Counts the readers of one replica. A follower reports to its leader whether it has readers. If it has, the leader
//! sends each new commit index at once. Otherwise the commit index waits for a later entry.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The number of readers of one replica.
#[derive(Debug, Default)]
pub(crate) struct ReaderCount(Arc<AtomicUsize>);

/// Counts as one reader until it is dropped.
#[derive(Debug)]
pub struct ReaderGuard(Arc<AtomicUsize>);

impl ReaderCount {
    pub(crate) fn register(&self) -> ReaderGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        ReaderGuard(self.0.clone())
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
