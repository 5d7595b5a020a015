//! Detects a broker whose clock is too far ahead for the producer's deadlines to be sent to it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    partition_queue::PartitionQueue,
    window::{AttemptId, Deadlines},
};

/// A broker that refuses a deadline with more than this much time left has a skewed clock.
const CLOCK_SKEW: Duration = Duration::from_secs(1);

/// What refused deadlines have shown about the brokers' clocks.
#[derive(Debug, Default)]
pub(super) struct ClockSkew {
    /// A broker refused a deadline slightly early. A retry with a later deadline shows whether its clock is far off.
    suspected: AtomicBool,
    /// A broker's clock is so far off that deadlines are not sent at all.
    confirmed: AtomicBool,
}

impl ClockSkew {
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// Handles `DEADLINE_EXCEEDED`. If the deadline has not passed by the local clock, the retry carries a later one,
    /// which is still within what the window allows for. A broker that refuses even that has a skewed clock.
    pub(super) fn deadline_refused(&self, queue: &PartitionQueue, attempt: AttemptId, now: Instant) {
        let refused = queue.window.entries().find(|entry| entry.attempt_id() == attempt);
        let Some(entry) = refused.filter(|entry| entry.deadlines.earliest() > now) else { return };
        let left = self.deadline_to_send(entry.deadlines, entry.attempts).saturating_duration_since(now);
        if left <= CLOCK_SKEW {
            self.suspected.store(true, Ordering::Relaxed);
        } else if !self.confirmed.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                ?left,
                "a broker refused a deadline that has not passed: clocks differ, so deadlines are omitted"
            );
        }
    }

    /// The deadline that an attempt carries to the broker.
    pub(super) fn deadline_to_send(&self, deadlines: Deadlines, attempts: u32) -> Instant {
        if attempts > 1 && self.suspected.load(Ordering::Relaxed) {
            deadlines.copies_until()
        } else {
            deadlines.earliest()
        }
    }
}
