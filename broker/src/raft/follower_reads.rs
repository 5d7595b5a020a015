//! Whether anybody reads records of a replica. One that does not lead tells its leader, which lets it know at once then how far
//! they are committed; otherwise that waits for the next entry.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::handle::GroupHandle;

/// Those who read at one replica.
#[derive(Debug, Default)]
pub(super) struct Audience(Arc<AtomicUsize>);

/// One of them, until dropped.
#[derive(Debug)]
pub struct ReaderGuard(Arc<AtomicUsize>);

impl Audience {
    pub(super) fn register_reader(&self) -> ReaderGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        ReaderGuard(self.0.clone())
    }

    pub(super) fn is_there(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl GroupHandle {
    /// For whoever reads records here.
    pub fn register_reader(&self) -> ReaderGuard {
        self.pulse.audience().register_reader()
    }
}
