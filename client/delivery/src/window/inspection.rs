//! The state of one record, as a window or a commit shows it. Pure.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    Offset,
    ops::{Obstacle, RecordInspection, RecordStage},
    v1,
};

use super::{Clock, DeliveryHistory, Phase, State, Window, runs::Run};
use crate::{
    delayed_ranges::DelayedRange,
    queue_state::{Removed, SavedQueue},
};

/// The longest reason that is reported.
const REASON_BYTES_MAX: usize = 1 << 10;

impl<R> Window<R> {
    pub fn inspect(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let mut inspection = self.inspect_stage(offset, clock);
        let entry = self.entries.get(&offset);
        let (obstacle, blocking) = match inspection.stage() {
            RecordStage::Unread | RecordStage::Queued => self.obstacle(offset),
            RecordStage::InFlight if self.isolated_offset == Some(offset) => (Obstacle::Isolation, None),
            RecordStage::GivenUp if self.withheld.contains(&offset) => (Obstacle::Canary, None),
            RecordStage::BehindKey => {
                (Obstacle::Unspecified, entry.and_then(|entry| self.key_queues.first(entry.key?)))
            }
            RecordStage::BehindDuplicate => {
                (Obstacle::Unspecified, entry.and_then(|entry| self.id_queues.first(entry.id?)))
            }
            _ => (Obstacle::Unspecified, None),
        };
        inspection.set_obstacle(obstacle);
        inspection.blocking_offset = blocking.filter(|blocking| *blocking != offset).map(Offset::get);
        inspection
    }

    /// What holds back a record that is unread or queued, and the record that it waits for.
    fn obstacle(&self, offset: Offset) -> (Obstacle, Option<Offset>) {
        let entry = self.entries.get(&offset);
        let candidate = self.isolated_offset.or(self.poison_candidates.first().copied());
        let needs_commit = self.ready.first().is_some_and(|next| *next >= self.delivered_up_to)
            || self.suspects_need_commit()
            || entry.is_some_and(|entry| entry.since > self.durable);
        let leased = self.entries.iter().find(|(_, entry)| matches!(entry.phase, Phase::Leased { .. }));
        match entry {
            None if self.stops_before(offset) => (Obstacle::StopCondition, Some(self.stop)),
            _ if self.is_isolating() => (Obstacle::Isolation, candidate),
            _ if needs_commit => (Obstacle::Coordinator, None),
            None if !self.has_capacity() => (Obstacle::WindowFull, self.entries.keys().next().copied()),
            _ if leased.is_some() => (Obstacle::Application, leased.map(|(offset, _)| *offset)),
            None if self.is_rescanning() => (Obstacle::Rescan, None),
            _ => (Obstacle::Unspecified, None),
        }
    }

    fn inspect_stage(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let Some(entry) = self.entries.get(&offset) else {
            return match self.postponed.runs.get(offset) {
                _ if offset < self.done_up_to || self.done.contains(offset) => done(self.ranges.as_slice(), offset),
                Some(run) => of_run(run, clock),
                None => of_history(RecordStage::Unread, self.inherited.get(&offset)),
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
        inspection.uncounted_attempts = entry.deliveries.uncounted;
        inspection.wait_ms = millis(until.map_or(Duration::ZERO, |until| until.saturating_duration_since(clock.now)));
        inspection.last_reason = reason_of(entry.failure.as_ref());
        inspection
    }
}

/// The state of a record as of a commit; `None` if that can't be decoded. The stage is unspecified if the partition
/// `is_owned` by a member that may have delivered the record since.
pub fn inspect_commit(committed: &v1::Committed, offset: Offset, is_owned: bool) -> Option<RecordInspection> {
    if offset.get() < committed.offset {
        let is_queue = SavedQueue::is_version_5(&committed.state);
        let saved = is_queue.then(|| SavedQueue::decode(Offset::new(committed.offset), &committed.state, 0));
        return Some(inspect_done(&[], &saved.transpose().ok()?.unwrap_or_default().removed, offset));
    }
    let state = State::decode(Offset::new(committed.offset), &committed.state).ok()?;
    if state.done.contains(offset) {
        return Some(done(&state.delayed, offset));
    }
    if let Some((start, _)) = state.runs.range(..=offset).next_back().filter(|(_, end)| offset < **end) {
        return Some(of_history(
            if is_owned { RecordStage::Backoff } else { RecordStage::Queued },
            state.history.get(start),
        ));
    }
    let history = state.history.get(&offset);
    if state.given_up.iter().any(|(at, _)| *at == offset) {
        return Some(of_history(RecordStage::GivenUp, history));
    }
    let stage = match history {
        _ if is_owned && offset < state.delivered_up_to => RecordStage::Unspecified,
        Some(_) => RecordStage::Queued,
        None => RecordStage::Unread,
    };
    Some(of_history(stage, history))
}

/// The state of a record that a queue counts as done. One that retention has removed first is reported as unread.
pub fn inspect_done(delayed: &[DelayedRange], removed: &Removed, offset: Offset) -> RecordInspection {
    if removed.exact.contains(offset) {
        return of_history(RecordStage::Unread, None);
    }
    if offset < removed.inexact_end { of_history(RecordStage::Unspecified, None) } else { done(delayed, offset) }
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

fn of_run(run: &Run, clock: &Clock) -> RecordInspection {
    let wait = run.until.saturating_duration_since(clock.now);
    let mut inspection = of_history(if wait.is_zero() { RecordStage::Queued } else { RecordStage::Backoff }, None);
    inspection.attempts = run.deliveries.attempts();
    inspection.uncounted_attempts = run.deliveries.uncounted;
    inspection.wait_ms = millis(wait);
    inspection.last_reason = reason_of(run.failure.as_ref());
    inspection
}

fn reason_of(failure: Option<&(Arc<str>, i64)>) -> String {
    failure.map(|(reason, _)| reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned()).unwrap_or_default()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
