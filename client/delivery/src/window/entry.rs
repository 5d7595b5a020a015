//! A record in a window that is not done: its phase and its delivery history.
//!
//! A canary's failures may be its version's fault, so its deliveries are not committed. A poison candidate's solo
//! delivery is committed first and runs alone, so that a crash can be counted against the record.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{Clock, DeliveryHistory, Suspicion, Times, Version, WAIT_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waits until an earlier record with the same identity is done.
    Duplicate,
    /// Waits for its delivery time.
    Delayed,
    /// Waits to be delivered.
    Queued,
    /// The record's solo delivery waits until version `at` is committed.
    Announced {
        at: Version,
    },
    Leased {
        until: Instant,
    },
    Backoff {
        until: Instant,
    },
    PendingDlq,
}

/// How often a record was delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Deliveries {
    pub(super) total: u32,
    /// Deliveries that failed without counting towards the limit. This number is never committed.
    pub(super) uncounted: u32,
    /// Set if a canary made the last delivery: the attempts before the canary's first, which are all that is committed.
    pub(super) before_canary: Option<u32>,
}

impl Deliveries {
    /// The deliveries that count towards the limit.
    pub(super) fn attempts(self) -> u32 {
        self.total - self.uncounted
    }

    /// The deliveries that count for the partition's next owner, without the last `in_flight` deliveries.
    pub(super) fn to_commit(self, in_flight: u32) -> u32 {
        self.before_canary.unwrap_or(self.attempts() - in_flight)
    }
}

#[derive(Debug)]
pub(super) struct Entry<R> {
    pub(super) record: R,
    pub(super) timestamp_ms: i64,
    pub(super) bytes: usize,
    pub(super) key: Option<u64>,
    pub(super) id: Option<u64>,
    pub(super) times: Times,
    /// The record is a timer without a valid check.
    pub(super) needs_check: bool,
    /// When the timer last passed the check for a delivery.
    pub(super) checked_at: Option<Instant>,
    /// The timer's place in `Window::timer_keys`.
    pub(super) timer_key: Option<u64>,
    /// The record is a timer, and a later record may have replaced it.
    pub(super) is_doubted: bool,
    pub(super) deliveries: Deliveries,
    /// The record is given up because it has reached the limit.
    pub(super) exhausted: bool,
    pub(super) first_ms: i64,
    /// Why the last delivery failed, and when.
    pub(super) failure: Option<(Arc<str>, i64)>,
    /// The version that must be committed before the next delivery, after a failure or after a spilled record is read
    /// again.
    pub(super) since: Version,
    /// The application has extended the current lease.
    pub(super) renewed: bool,
    /// Cleared when a delivery ends without a crash.
    pub(super) suspicion: Suspicion,
    pub(super) phase: Phase,
}

impl<R> Entry<R> {
    /// The deliveries that count towards the limit.
    pub(super) fn attempts(&self) -> u32 {
        self.deliveries.attempts()
    }

    /// Counts a delivery. A canary's deliveries stop counting once the member delivers the record as a stable member.
    pub(super) fn count(&mut self, by_canary: bool, clock: &Clock) {
        if !by_canary && let Some(attempts) = self.deliveries.before_canary {
            self.deliveries.uncounted = self.deliveries.total - attempts;
        }
        self.deliveries.before_canary = by_canary.then_some(self.deliveries.to_commit(0));
        self.deliveries.total += 1;
        if self.first_ms == 0 {
            self.first_ms = clock.unix_ms;
        }
    }

    /// The delivery history to commit for the partition's next owner; `None` without a count or a delay to pass on.
    pub(super) fn history(&self, now: Instant) -> Option<DeliveryHistory> {
        let is_leased = matches!(self.phase, Phase::Leased { .. });
        let is_announced = matches!(self.phase, Phase::Announced { .. });
        let is_solo = is_announced || (is_leased && self.suspicion == Suspicion::Candidate);

        // A running delivery that is not solo counts only once it fails: a crash could be another record's fault.
        let left_out = u32::from(is_leased && !is_solo);
        let deliveries = self.deliveries.to_commit(left_out);

        let wait = match self.phase {
            Phase::Backoff { until } => until.saturating_duration_since(now).min(WAIT_MAX),
            _ => Duration::ZERO,
        };
        // A canary's failed delivery is not committed, but the delay after it is.
        let has_canary_delay = self.deliveries.before_canary.is_some() && !wait.is_zero();
        if deliveries == 0 && !has_canary_delay {
            return None;
        }
        Some(DeliveryHistory { deliveries, in_flight: is_solo, first_ms: self.first_ms, wait })
    }
}

const CRASH_REASON: &str = "its last delivery was never settled: the consumer vanished";

impl<R> super::DlqEntry<'_, R> {
    /// Whether a crash of the consumer ended the record's last delivery.
    pub fn is_poison(&self) -> bool {
        *self.reason == *CRASH_REASON
    }
}

impl DeliveryHistory {
    /// The history of a record that was never delivered.
    pub(crate) const NONE: Self = Self { deliveries: 0, in_flight: false, first_ms: 0, wait: Duration::ZERO };

    /// The dead-letter reason for a record whose inherited deliveries have reached the limit.
    pub(super) fn exhausted_reason(in_flight: bool) -> &'static str {
        if in_flight { CRASH_REASON } else { "its deliveries were used up" }
    }
}
