//! Whether the disk has space for more records. The result is cached, because asking the file system would cost more
//! than all other checks of a small publish together.
//!
//! Invariant: the bytes written between two checks fit into the disk reserve.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use busbar_storage::LogEngine;

use crate::env::Clock;

/// Interval between checks. The fastest disks write some tens of megabytes in that time.
const CHECK_INTERVAL_MS: u64 = 20;

/// The cached free-space state of a node's disk.
pub struct DiskSpace {
    engine: LogEngine,
    clock: Arc<dyn Clock>,
    started: Instant,
    /// Time of the next check, in milliseconds since `started`.
    next_check_ms: AtomicU64,
    is_low: AtomicBool,
    is_full: AtomicBool,
}

impl DiskSpace {
    /// Watches the disk that holds this log.
    pub fn new(engine: LogEngine, clock: Arc<dyn Clock>) -> Self {
        let (next_check_ms, is_low, is_full) = Default::default();
        Self { engine, started: clock.now(), clock, next_check_ms, is_low, is_full }
    }

    /// Whether new records should be refused to keep the disk from filling up.
    pub fn is_low(&self) -> bool {
        self.refresh();
        self.is_low.load(Relaxed)
    }

    /// Whether there is no space even for records that another leader has accepted. The remaining space is for votes,
    /// the catalog and retention, which free space.
    pub fn is_full(&self) -> bool {
        self.refresh();
        self.is_full.load(Relaxed)
    }

    fn refresh(&self) {
        let elapsed = self.clock.now().saturating_duration_since(self.started);
        let now_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        if now_ms >= self.next_check_ms.load(Relaxed) {
            self.next_check_ms.store(now_ms.saturating_add(CHECK_INTERVAL_MS), Relaxed);
            let is_low = self.engine.is_disk_low();
            self.is_low.store(is_low, Relaxed);
            // Only a low disk can be full, and each question is a system call.
            self.is_full.store(is_low && self.engine.is_disk_full(), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use busbar_storage::{LogOptions, Threading, sim::SimVfs};
    use parking_lot::Mutex;

    use super::*;

    struct ManualClock(Mutex<Instant>);

    impl Clock for ManualClock {
        fn now(&self) -> Instant {
            *self.0.lock()
        }

        fn unix_ms(&self) -> i64 {
            0
        }
    }

    #[test]
    fn a_full_disk_and_freed_space_are_detected_within_one_interval() {
        let files = SimVfs::new();
        let options = LogOptions { file_bytes: 1 << 20, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(files.clone()), Path::new("/log"), options).unwrap();
        let clock = Arc::new(ManualClock(Mutex::new(Instant::now())));
        let disk = DiskSpace::new(engine.clone(), clock.clone());
        for (capacity, is_low) in [(None, false), (Some(0), true), (None, false)] {
            files.set_capacity(capacity);
            *clock.0.lock() += Duration::from_millis(CHECK_INTERVAL_MS);
            // A new journal has one file and no spare one.
            assert_eq!((disk.is_low(), disk.is_full()), (is_low, is_low), "{capacity:?}");
        }
        engine.close();
    }
}
