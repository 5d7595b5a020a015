//! The outage detector that the partitions of one topic share within a member.
//!
//! The detector tells an outage of the handlers from bad records. During an outage a nack is spared. *Sampling* asks
//! for other records, whose results show whether there is an outage.
//!
//! Invariant: while handlers succeed, neither a delivery nor an acknowledgement takes the lock.

use std::sync::atomic::{AtomicBool, Ordering};

use busbar_delivery::{
    breaker::RecordId,
    outage::{Detector, Nack, Rule, Sampling, Spared},
    window::Clock,
};
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct SharedDetector {
    detector: Mutex<Detector>,
    /// Written only under the lock.
    is_idle: AtomicBool,
}

impl SharedDetector {
    /// Whether successes need not be reported.
    pub(super) fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    pub(super) fn sampling(&self, now: Instant) -> Sampling {
        if self.is_idle() { Sampling::None } else { self.detector.lock().sampling(now) }
    }

    pub(super) fn defers(&self, record: RecordId, now: Instant) -> bool {
        self.detector.lock().defers(record, now)
    }

    pub(super) fn succeeded(&self, first_delivery_ms: i64, clock: &Clock) {
        let mut detector = self.detector.lock();
        detector.succeeded(first_delivery_ms, clock);
        self.is_idle.store(detector.is_idle(), Ordering::Relaxed);
    }

    pub(super) fn failed(&self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Spared> {
        let mut detector = self.detector.lock();
        self.is_idle.store(false, Ordering::Relaxed);
        detector.failed(nack, rule, clock)
    }
}
