//! Describes one record for `busbar why`, from a commit or from the parts of a window. Pure.
//!
//! The records of a run share the history stored at its start. A delayed record that waits in a delayed range counts as
//! done, and only its due time tells the difference.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    Offset,
    ops::{RecordInspection, RecordStage},
    v1,
};

use super::{Clock, DeliveryHistory, State, runs::Run};
use crate::{
    delayed_ranges::DelayedRange,
    queue_state::{Removed, SavedQueue},
};

/// The longest reason that is reported.
const REASON_BYTES_MAX: usize = 1 << 10;

/// The state of a record as of a commit; `None` if the commit can't be decoded. The stage is unspecified if the
/// partition `is_owned` by a member that may have delivered the record since.
pub fn inspect_commit(committed: &v1::Committed, offset: Offset, is_owned: bool) -> Option<RecordInspection> {
    if offset.get() < committed.offset {
        // Only a queue's state tells finished records from those that retention removed.
        if !SavedQueue::is_version_5(&committed.state) {
            return Some(done(&[], offset));
        }
        let saved = SavedQueue::decode(Offset::new(committed.offset), &committed.state, 0).ok()?;
        return Some(inspect_done(&[], &saved.removed, offset));
    }

    let state = State::decode(Offset::new(committed.offset), &committed.state).ok()?;
    if state.done.contains(offset) {
        return Some(done(&state.delayed, offset));
    }
    if let Some((run_start, &run_end)) = state.runs.range(..=offset).next_back()
        && offset < run_end
    {
        // An owner delivers a record of a run only after a commit has taken the record out, so the stage is known.
        let stage = if is_owned { RecordStage::Backoff } else { RecordStage::Queued };
        return Some(of_history(stage, state.history.get(run_start)));
    }

    let history = state.history.get(&offset);
    if state.given_up.iter().any(|(at, _)| *at == offset) {
        return Some(of_history(RecordStage::GivenUp, history));
    }

    // A member commits `delivered_up_to` in advance, and then delivers new records below that bound without a commit.
    let may_be_delivered_since = is_owned && offset < state.delivered_up_to;
    if may_be_delivered_since {
        return Some(of_history(RecordStage::Unspecified, history));
    }
    let stage = if history.is_some() { RecordStage::Queued } else { RecordStage::Unread };
    Some(of_history(stage, history))
}

/// The state of a record that a queue counts as done. A record that retention removed first is reported as unread.
pub fn inspect_done(delayed: &[DelayedRange], removed: &Removed, offset: Offset) -> RecordInspection {
    if removed.exact.contains(offset) {
        return of_history(RecordStage::Unread, None);
    }
    if offset < removed.inexact_end { of_history(RecordStage::Unspecified, None) } else { done(delayed, offset) }
}

pub(super) fn done(delayed: &[DelayedRange], offset: Offset) -> RecordInspection {
    let mut inspection = of_history(RecordStage::Done, None);
    let covers = |range: &&DelayedRange| range.may_hold(offset);
    inspection.waits_if_due_from_ms = delayed.iter().find(covers).map(|range| range.due_ms);
    inspection
}

pub(super) fn of_history(stage: RecordStage, history: Option<&DeliveryHistory>) -> RecordInspection {
    let mut inspection = RecordInspection::default();
    inspection.set_stage(stage);
    inspection.attempts = history.map_or(0, |history| history.deliveries);
    inspection
}

pub(super) fn of_run(run: &Run, clock: &Clock) -> RecordInspection {
    let wait = run.until.saturating_duration_since(clock.now);
    let mut inspection = of_history(if wait.is_zero() { RecordStage::Queued } else { RecordStage::Backoff }, None);
    inspection.attempts = run.deliveries.attempts();
    inspection.uncounted_attempts = run.deliveries.uncounted;
    inspection.wait_ms = millis(wait);
    inspection.last_reason = reason_of(run.failure.as_ref());
    inspection
}

pub(super) fn reason_of(failure: Option<&(Arc<str>, i64)>) -> String {
    failure.map(|(reason, _)| reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned()).unwrap_or_default()
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
