//! Shares a partition's one subscription between two sides, which take turns: reading new records, and rescans for
//! delayed records. Pure.
//!
//! Invariants: a turn does not end before it has made progress, however slow the broker is, unless the broker says that it
//! can't serve a rescan now. While both sides have records to read, neither waits much longer than [`TURN`].

use std::time::Duration;

use busbar_proto::Offset;
use tokio::time::Instant;

/// How long one side reads while the other waits, counted from its first record.
const TURN: Duration = Duration::from_secs(1);
/// The shortest pause between two rescans. It limits how often the subscription is reopened.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// What each record that a rescan reads in vain adds to the pause after it, up to [`TURN`].
const PAUSE_PER_RECORD: Duration = Duration::from_micros(2);

/// Whose turn it is.
#[derive(Debug, Default)]
pub(super) struct Turns {
    is_rescanning: bool,
    /// The first position of this turn.
    from: Option<Offset>,
    /// When the position first moved in this turn.
    progress_at: Option<Instant>,
    /// No rescan starts before this time.
    paused_until: Option<Instant>,
    /// Records that this turn's rescan read and did not release.
    read_in_vain: u32,
}

impl Turns {
    pub(super) fn is_rescanning(&self) -> bool {
        self.is_rescanning
    }

    /// Counts a record that a rescan read and did not release.
    pub(super) fn count_read_in_vain(&mut self) {
        self.read_in_vain = self.read_in_vain.saturating_add(1);
    }

    /// Notes the current side's position, and returns whether its turn is over.
    pub(super) fn is_over(&mut self, position: Offset, now: Instant) -> bool {
        let first_position = *self.from.get_or_insert(position);
        if position == first_position {
            return false;
        }

        let progress_at = *self.progress_at.get_or_insert(now);
        progress_at + TURN <= now
    }

    pub(super) fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    pub(super) fn start_rescan(&mut self) {
        *self = Self { is_rescanning: true, ..Self::default() };
    }

    /// Gives the turn to the new records. An incomplete rescan has records that are due, so it pauses only briefly.
    pub(super) fn end_rescan(&mut self, is_complete: bool, now: Instant) {
        let pause = if is_complete { (PAUSE_PER_RECORD * self.read_in_vain).clamp(PAUSE_MIN, TURN) } else { PAUSE_MIN };
        *self = Self { paused_until: Some(now + pause), ..Self::default() };
    }

    /// Gives a whole turn to the new records, even if there are none yet.
    pub(super) fn defer_rescan(&mut self, now: Instant) {
        *self = Self { paused_until: Some(now + TURN), ..Self::default() };
    }

    /// When to check again whether a rescan for records that are due at `due_at` can start. Always later than `now`.
    pub(super) fn check_at(&self, due_at: Instant, now: Instant) -> Instant {
        let at = self.paused_until.map_or(due_at, |until| until.max(due_at));
        // Nothing signals that a reopened subscription has no new records.
        if at > now { at } else { now + PAUSE_MIN }
    }
}
