//! Whether the disk has room for more records. The file system is asked now and then: for each publish that would cost more than
//! all else that is looked at of a small one.
//!
//! Invariant: what is written between two looks fits into the reserve.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use busbar_storage::LogEngine;

use crate::env::Clock;

/// Milliseconds between two looks: the fastest disks take some ten megabytes in that time.
const LOOK_EVERY_MS: u64 = 20;

/// A node's disk.
pub struct DiskSpace {
    engine: LogEngine,
    clock: Arc<dyn Clock>,
    began: Instant,
    /// When to look again, in milliseconds since then.
    look_at_ms: AtomicU64,
    is_low: AtomicBool,
    is_full: AtomicBool,
}

impl DiskSpace {
    /// Of the disk that this log is on.
    pub fn new(engine: LogEngine, clock: Arc<dyn Clock>) -> Self {
        let (look_at_ms, is_low, is_full) = Default::default();
        Self { engine, began: clock.now(), clock, look_at_ms, is_low, is_full }
    }

    /// Whether new records should be refused, so that the disk does not get full.
    pub fn is_low(&self) -> bool {
        self.look();
        self.is_low.load(Relaxed)
    }

    /// Whether there is no room for records either that others have taken: what is left is for votes, the catalog and retention,
    /// which give room back.
    pub fn is_full(&self) -> bool {
        self.look();
        self.is_full.load(Relaxed)
    }

    fn look(&self) {
        let passed = self.clock.now().saturating_duration_since(self.began);
        let now_ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        if now_ms >= self.look_at_ms.load(Relaxed) {
            self.look_at_ms.store(now_ms.saturating_add(LOOK_EVERY_MS), Relaxed);
            self.is_low.store(self.engine.is_disk_low(), Relaxed);
            self.is_full.store(self.engine.is_disk_full(), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use busbar_storage::{LogOptions, Threading, sim::SimVfs};
    use parking_lot::Mutex;

    use super::*;

    struct Hand(Mutex<Instant>);

    impl Clock for Hand {
        fn now(&self) -> Instant {
            *self.0.lock()
        }

        fn unix_ms(&self) -> i64 {
            0
        }
    }

    #[test]
    fn a_disk_that_fills_up_is_noticed_soon_and_so_is_room() {
        let files = SimVfs::new();
        let options = LogOptions { file_bytes: 1 << 20, drive: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(files.clone()), Path::new("/log"), options).unwrap();
        let hand = Arc::new(Hand(Mutex::new(Instant::now())));
        let disk = DiskSpace::new(engine.clone(), hand.clone());
        for (capacity, is_low) in [(None, false), (Some(0), true), (None, false)] {
            files.set_capacity(capacity);
            *hand.0.lock() += Duration::from_millis(LOOK_EVERY_MS);
            // A new journal has one file, and no other to go on in.
            assert_eq!((disk.is_low(), disk.is_full()), (is_low, is_low), "{capacity:?}");
        }
        engine.close();
    }
}
