//! What clients note for a check to read: finished work, and waits.

use std::{sync::Arc, time::Duration};

use anyhow::ensure;
use parking_lot::Mutex;

use crate::os;

/// The times at which an application has finished a piece of work.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<Mutex<Vec<Duration>>>);

impl Meter {
    pub(super) fn count(&self) {
        self.0.lock().push(os::elapsed());
    }

    pub(super) fn total(&self) -> usize {
        self.0.lock().len()
    }

    /// The pieces a second in the last `window`.
    pub(super) fn rate(&self, window: Duration) -> f64 {
        let start = os::elapsed().saturating_sub(window);
        let times = self.0.lock();
        let earlier = times.partition_point(|time| *time < start);
        (times.len() - earlier) as f64 / window.as_secs_f64()
    }
}

/// How long each of several operations took.
#[derive(Clone, Default)]
pub(super) struct Waits(Arc<Mutex<Vec<Duration>>>);

impl Waits {
    pub(super) fn note_since(&self, began: Duration) {
        self.0.lock().push(os::elapsed() - began);
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn percentile(&self, percent: usize) -> anyhow::Result<Duration> {
        let mut waits = self.0.lock();
        tracing::debug!(?waits, "the waits of a check");
        ensure!(!waits.is_empty(), "no operation has finished");

        waits.sort();
        Ok(waits[(waits.len() - 1) * percent / 100])
    }
}
