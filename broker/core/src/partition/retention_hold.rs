//! Keeps retention away from the records that a transaction holds back, and from those that it has just released.
//!
//! Readers of committed records can't pass an open transaction. When a long transaction ends, the records behind it may
//! already be old enough to delete, although nobody could read them. So readers get a grace period.
//!
//! Every replica notes its last stable offset over time, so a new leader knows it too. A restart loses the notes, which
//! only delays retention.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use busbar_planted::{Bug, planted};
use busbar_proto::Offset;
use parking_lot::Mutex;

use super::Replica;

/// About the most notes within the grace period.
const NOTES_MAX: u32 = 64;

/// A partition's recent last stable offsets, each with a time by which it was reached. Oldest first.
#[derive(Default)]
pub(super) struct StableHistory(Mutex<VecDeque<(Instant, Offset)>>);

impl StableHistory {
    fn note(&self, last_stable: Offset, now: Instant, grace: Duration) {
        let mut notes = self.0.lock();
        let age = |at: &Instant| now.saturating_duration_since(*at);
        if notes.back().is_none_or(|(at, offset)| *offset < last_stable && age(at) >= grace / NOTES_MAX) {
            notes.push_back((now, last_stable));
        }

        // Of the notes that are older than the grace period, only the newest is needed.
        while notes.get(1).is_some_and(|(at, _)| age(at) >= grace) {
            notes.pop_front();
        }
    }

    /// The offset below which all has been readable for at least `time`.
    fn stable_for(&self, time: Duration, now: Instant) -> Offset {
        let notes = self.0.lock();
        let old_enough = notes.iter().rfind(|(at, _)| now.saturating_duration_since(*at) >= time);
        old_enough.map_or(Offset::ZERO, |(_, offset)| *offset)
    }
}

/// Notes the last stable offset, if the partition has had a transaction.
pub(crate) fn note(replica: &Replica, now: Instant, grace: Duration) {
    if let Some(last_stable) = replica.read_state(|state| state.last_marker().map(|_| state.last_stable_offset())) {
        replica.log().stable_history.note(last_stable, now, grace);
    }
}

/// The highest log start that leaves readers `grace` after each outcome, or the topic's retention time if that is less.
pub(crate) fn log_start_max(replica: &Replica, now: Instant, grace: Duration) -> Offset {
    let grace = replica.config().retention_ms.map_or(grace, |ms| grace.min(Duration::from_millis(ms)));
    let stable_before_grace = replica.log().stable_history.stable_for(grace, now);
    replica.read_state(|state| {
        // `TrimOpenTransaction` is a deliberate bug for the simulator's self-test.
        if planted(Bug::TrimOpenTransaction) {
            return state.high_watermark();
        }

        // Readers have had their time for all records below this offset. A marker after it may have just released more.
        let grace_over_below = stable_before_grace.max(state.log_start());
        let has_recent_outcome = state.last_marker().is_some_and(|marker| marker >= grace_over_below);
        // `TrimAtOutcome` is a deliberate bug for the simulator's self-test.
        if has_recent_outcome && !planted(Bug::TrimAtOutcome) {
            return grace_over_below;
        }

        // No outcome is recent, so all later stable records were readable when they arrived.
        state.last_stable_offset()
    })
}
