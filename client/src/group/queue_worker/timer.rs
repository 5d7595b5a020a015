//! A leased timer that has not started. Its leader has checked that it is the last record of its key, but a cancel may
//! come while it waits in the worker. So the worker asks the key index again. Pure.
//!
//! Invariant: a timer starts only within a second of the beginning of a check. The time counts from the request, because
//! a response may be late.

use std::time::Duration;

use busbar_delivery::{
    times::{LEASED_TIMER_CHECK_AGE_MAX, Times},
    window::{TIMER_CHECK_INTERVAL, TIMER_CHECK_VALIDITY},
};
use bytes::Bytes;
use tokio::time::Instant;

use crate::consumer::ConsumedRecord;

/// Most timers start this soon after their arrival, and so need no check by the worker.
const START_TIME: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(super) struct Timer {
    pub(super) key: Bytes,
    is_tombstone: bool,
    valid_until: Instant,
    /// When to ask the index; `None` once the timer is to be given back.
    pub(super) check_at: Option<Instant>,
}

impl Timer {
    /// The timer of a record in a topic with timers, if the record is one. It was requested at `asked_at`.
    pub(super) fn of(record: &ConsumedRecord, asked_at: Instant, now: Instant) -> Option<Self> {
        let (times, _) = Times::read(|name| record.header(name).map(AsRef::as_ref));
        times.waits_until()?;
        let key = record.key()?.clone();

        let valid_until = asked_at + TIMER_CHECK_VALIDITY.saturating_sub(LEASED_TIMER_CHECK_AGE_MAX);
        let usual = asked_at + TIMER_CHECK_INTERVAL.saturating_sub(LEASED_TIMER_CHECK_AGE_MAX);
        let check_at = usual.max(now + START_TIME).min(valid_until);
        Some(Self { key, is_tombstone: record.is_null(), valid_until, check_at: Some(check_at) })
    }

    pub(super) fn may_start(&self, now: Instant) -> bool {
        !self.must_go_back() && now < self.valid_until
    }

    /// Whether the timer is cancelled, or can't be checked. Its leader checks it before the next lease.
    pub(super) fn must_go_back(&self) -> bool {
        self.check_at.is_none()
    }

    /// Applies a check that began at `asked_at`. `version` is the offset of the key's last record.
    pub(super) fn checked(&mut self, offset: u64, version: Option<u64>, asked_at: Instant) {
        // A tombstone leaves no version.
        let is_last = version.map_or(self.is_tombstone, |last| last == offset);
        if is_last && !self.must_go_back() {
            self.valid_until = self.valid_until.max(asked_at + TIMER_CHECK_VALIDITY);
            self.check_at = Some(asked_at + TIMER_CHECK_INTERVAL);
        } else {
            self.check_failed();
        }
    }

    pub(super) fn check_failed(&mut self) {
        self.check_at = None;
    }
}
