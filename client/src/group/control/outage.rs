//! The outage detector that the partitions of one topic share within a member.
//!
//! Invariant: while handlers succeed, neither a delivery nor an acknowledgement takes the lock.

use std::sync::atomic::{AtomicBool, Ordering};

use busbar_delivery::{
    outage::{Ack, Detector, Nack, Rule, Spared},
    window::Clock,
};
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(in crate::group) struct SharedDetector {
    detector: Mutex<Detector>,
    /// Written only under the lock.
    is_idle: AtomicBool,
}

impl SharedDetector {
    /// Whether successes need not be reported.
    pub(super) fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    pub(super) fn is_sparing(&self, now: Instant) -> bool {
        !self.is_idle() && self.detector.lock().is_sparing(now)
    }

    pub(super) fn set_paused(&self, is_paused: bool, clock: &Clock) {
        self.detector.lock().set_paused(is_paused, clock);
    }

    pub(super) fn succeeded(&self, ack: Ack, clock: &Clock) {
        let mut detector = self.detector.lock();
        detector.succeeded(ack, clock);
        self.is_idle.store(detector.is_idle(), Ordering::Relaxed);
    }

    pub(super) fn failed(&self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Spared> {
        let mut detector = self.detector.lock();
        self.is_idle.store(false, Ordering::Relaxed);
        detector.failed(nack, rule, clock)
    }
}
