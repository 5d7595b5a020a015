//! The state of one record, as a window or a commit shows it. Pure.

use std::time::Duration;

use busbar_proto::{
    Offset,
    ops::{RecordInspection, RecordStage},
    v1,
};

use super::{Clock, DeliveryHistory, Phase, State, Window};
use crate::group::delayed_ranges::DelayedRange;

/// The longest reason that is reported.
const REASON_BYTES_MAX: usize = 1 << 10;

impl<R> Window<R> {
    pub(crate) fn inspect(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let Some(entry) = self.entries.get(&offset) else {
            return match offset < self.done_up_to || self.done.contains(offset) {
                true => done(self.ranges.as_slice(), offset),
                false => of_history(RecordStage::Unread, self.inherited.get(&offset)),
            };
        };
        let is_behind = entry.key.is_some_and(|key| !self.key_queues.is_first(key, offset));
        let (stage, until) = match entry.phase {
            Phase::Duplicate => (RecordStage::BehindDuplicate, None),
            Phase::Delayed => (RecordStage::NotDue, entry.times.due_ms.map(|due_ms| clock.at_shared_ms(due_ms))),
            Phase::Backoff { until } if clock.now < until => (RecordStage::Backoff, Some(until)),
            Phase::Queued if is_behind => (RecordStage::BehindKey, None),
            Phase::Queued | Phase::Backoff { .. } | Phase::Announced { .. } => (RecordStage::Queued, None),
            Phase::Leased { until } => (RecordStage::InFlight, Some(until)),
            Phase::PendingDlq => (RecordStage::GivenUp, None),
        };
        let mut inspection = of_history(stage, None);
        inspection.attempts = entry.attempts() - u32::from(matches!(entry.phase, Phase::Announced { .. }));
        inspection.uncounted_attempts = entry.uncounted;
        inspection.wait_ms = millis(until.map_or(Duration::ZERO, |until| until.saturating_duration_since(clock.now)));
        if let Some((reason, _)) = &entry.failure {
            reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].clone_into(&mut inspection.last_reason);
        }
        inspection
    }
}

/// The state of a record as of a commit; `None` if that can't be decoded. The stage is unspecified if the partition
/// `is_owned` by a member that may have delivered the record since.
pub(crate) fn inspect_commit(committed: &v1::Committed, offset: Offset, is_owned: bool) -> Option<RecordInspection> {
    if offset.get() < committed.offset {
        return Some(done(&[], offset));
    }
    let state = State::decode(Offset::new(committed.offset), &committed.state).ok()?;
    if state.done.contains(offset) {
        return Some(done(&state.delayed, offset));
    }
    let history = state.history.get(&offset);
    let stage = match history {
        _ if is_owned && offset < state.delivered_up_to => RecordStage::Unspecified,
        Some(_) => RecordStage::Queued,
        None => RecordStage::Unread,
    };
    Some(of_history(stage, history))
}

fn done(delayed: &[DelayedRange], offset: Offset) -> RecordInspection {
    let mut inspection = of_history(RecordStage::Done, None);
    let covers = |range: &&DelayedRange| (range.start..range.end).contains(&offset) && range.waiting > 0;
    inspection.waits_if_due_from_ms = delayed.iter().find(covers).map(|range| range.due_ms);
    inspection
}

fn of_history(stage: RecordStage, history: Option<&DeliveryHistory>) -> RecordInspection {
    let mut inspection = RecordInspection::default();
    inspection.set_stage(stage);
    inspection.attempts = history.map_or(0, |history| history.deliveries);
    inspection
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
