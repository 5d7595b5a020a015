//! Timers. In a compacted topic with a key index, a record with a delivery time is delivered only if it is still its
//! key's last one. The caller asks the index.
//!
//! A timer is checked when its turn comes. It is also checked once the window meets a later record with its key, and is
//! then called *doubted*. Otherwise it would hold back the committed offset, and the records with its key or identity.
//!
//! Invariants: each delivery of a timer follows a check by less than [`TIMER_CHECK_VALIDITY`]. Only a check drops a
//! timer, and never the hash of a key.

use std::time::Duration;

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{Clock, Phase, Window};

/// How long a check lets a timer be delivered, and so by how much a cancel can lose.
pub const TIMER_CHECK_VALIDITY: Duration = Duration::from_secs(1);
/// While a timer waits for a busy application, its check is repeated this often. A check on demand would not do: the
/// application takes another record meanwhile, and the result is too old when the application returns.
pub const TIMER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl<R> Window<R> {
    /// Makes timers of the records with a delivery time, also of those in the window. A topic that has timers keeps
    /// them, so there is no way back.
    pub fn check_timers(&mut self, now: Instant) {
        if std::mem::replace(&mut self.checks_timers, true) {
            return;
        }

        let timers = self.entries.iter().filter(|(_, entry)| entry.times.waits_until().is_some());
        for offset in timers.map(|(&offset, _)| offset).collect::<Vec<_>>() {
            self.require_check(offset);
            self.doubt(offset, now);
        }
    }

    pub fn has_timers(&self) -> bool {
        self.checks_timers
    }

    /// Notes the 64-bit hash of a record's key, after the record was inserted or passed over.
    pub fn note_key(&mut self, offset: Offset, key: u64, now: Instant) {
        if let Some(&timer) = self.timer_keys.get(&key) {
            if timer >= offset {
                return;
            }
            self.timer_keys.remove(&key);
            self.doubt(timer, now);
        }

        if let Some(entry) = self.entries.get_mut(&offset).filter(|entry| entry.times.waits_until().is_some()) {
            entry.timer_key = Some(key);
            self.timer_keys.insert(key, offset);
        }
    }

    pub(super) fn forget_timer_key(&mut self, key: Option<u64>, offset: Offset) {
        if let Some(key) = key.filter(|key| self.timer_keys.get(key) == Some(&offset)) {
            self.timer_keys.remove(&key);
        }
    }

    /// Has a timer checked soon. A running delivery goes on, and the check follows if it fails.
    pub(super) fn doubt(&mut self, offset: Offset, now: Instant) {
        let Some(entry) = self.entries.get_mut(&offset) else {
            // The timer is postponed and spilled. A check needs its key, so it must be read again.
            if self.postponed.places.contains_key(&offset) {
                self.postponed.runs.make_due(offset, &self.done, now);
            }
            return;
        };

        entry.is_doubted = true;
        if is_waiting(entry.phase) {
            self.doubted.insert(offset);
        }
    }

    /// The timers that wait for [`Self::timer_checked`]. Those whose turn has come are first.
    pub fn unchecked_timers(&self) -> impl Iterator<Item = (Offset, &R)> {
        let offsets = self.unchecked.iter().chain(self.doubted.difference(&self.unchecked));
        offsets.filter_map(|&offset| Some((offset, self.record(offset)?)))
    }

    pub fn has_unchecked_timers(&self) -> bool {
        !self.unchecked.is_empty() || !self.doubted.is_empty()
    }

    /// Lets a timer be delivered if it `is_last` of its key, and otherwise finishes it. Returns whether it is finished.
    /// The index was asked `at` that time.
    pub fn timer_checked(&mut self, offset: Offset, is_last: bool, at: Instant, clock: &Clock) -> bool {
        let has_its_turn = self.unchecked.remove(&offset);
        let is_doubted = self.doubted.remove(&offset);
        let Some(entry) = self.entries.get_mut(&offset).filter(|entry| is_waiting(entry.phase)) else { return false };

        if !is_last && (has_its_turn || is_doubted) {
            self.discard(offset, clock);
            return true;
        }
        if has_its_turn {
            entry.needs_check = false;
            entry.checked_at = Some(at);
            self.checked.push_back((at, offset));
            self.queue(offset);
        }
        false
    }

    /// Makes the timers wait for another check that were not delivered in time. Call it before each delivery.
    pub fn expire_timer_checks(&mut self, now: Instant) {
        while let Some((_, offset)) = self.checked.pop_front_if(|(at, _)| *at + TIMER_CHECK_VALIDITY <= now) {
            self.require_check(offset);
        }
    }

    /// Whether a leased record is a timer whose check is too old for a handler to start.
    pub fn has_old_check(&self, offset: Offset, now: Instant) -> bool {
        let checked_at = self.entries.get(&offset).and_then(|entry| entry.checked_at);
        checked_at.is_some_and(|at| at + TIMER_CHECK_VALIDITY <= now)
    }

    /// Keeps a timer from its next delivery until it is checked.
    fn require_check(&mut self, offset: Offset) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        entry.needs_check = true;
        match entry.phase {
            Phase::Queued => {
                self.ready.remove(&offset);
                self.redeliveries.remove(&(entry.since, offset));
                self.poison_candidates.remove(&offset);
                self.queue(offset);
            }
            // A solo delivery may wait long for its commit.
            Phase::Announced { .. } => {
                self.unchecked.insert(offset);
            }
            Phase::Duplicate | Phase::Delayed | Phase::Leased { .. } | Phase::Backoff { .. } | Phase::PendingDlq => {}
        }
    }
}

/// Whether a record waits for a delivery.
fn is_waiting(phase: Phase) -> bool {
    !matches!(phase, Phase::Leased { .. } | Phase::PendingDlq)
}
