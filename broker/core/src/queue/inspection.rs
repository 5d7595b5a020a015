//! The state of one record in a queue, for `busbar why`. Pure.

use std::time::Duration;

use busbar_delivery::{
    breaker::Admission,
    window::{Clock, inspect_done},
};
use busbar_proto::{
    Offset,
    ops::{Obstacle, RecordInspection, RecordStage},
    policy::PolicyRef,
};

use super::{
    QueuePartition,
    gate::Gate,
    job::{Job, Pause, Phase},
    settings::Rules,
};

/// Explains what the record at `offset` waits for, and which policy and limits apply to it.
pub(crate) fn inspect(partition: &QueuePartition, offset: Offset, clock: &Clock) -> RecordInspection {
    let QueuePartition { backlog, gate, .. } = partition;
    let source = backlog.source();
    // A delayed record counts as done while it waits in the log. `inspect_done` tells the cases apart.
    let is_done = source.jobs.done().contains(offset);
    let mut inspection = if is_done {
        inspect_done(source.delayed, source.removed, offset)
    } else if let Some(job) = source.jobs.get(offset) {
        of_job(partition, offset, job, clock)
    } else {
        of_unread(partition)
    };

    let waits_for_worker = !is_done && matches!(inspection.stage(), RecordStage::Unread | RecordStage::Queued);
    if waits_for_worker {
        note_closed_gate(&mut inspection, gate, clock);
    }

    let rules = &gate.rules;
    if let Some(policy) = deciding_policy(&inspection, rules) {
        inspection.policy = policy.name.to_string();
        inspection.policy_version = policy.version;
    }

    // The response has 0 for no limit.
    inspection.max_deliveries = if rules.deliveries_max == u32::MAX { 0 } else { rules.deliveries_max };
    let target = backlog.settings.dead_letters.as_ref();
    inspection.dead_letter_topic = Some(target.map(|target| target.topic.clone()).unwrap_or_default());
    inspection.dead_letter_error = partition.dead_letter_error.clone().unwrap_or_default();
    inspection
}

/// If the gate holds all jobs back, reports that as the record's stage.
fn note_closed_gate(inspection: &mut RecordInspection, gate: &Gate, clock: &Clock) {
    if gate.is_paused(clock.now) {
        inspection.set_stage(RecordStage::BreakerOpen);
        if let Admission::Nothing(Some(until)) = gate.admission(clock.now) {
            inspection.wait_ms = until.saturating_duration_since(clock.now).as_millis() as u64;
        }
    } else if gate.is_aborted(clock.now) {
        inspection.set_stage(RecordStage::Fault);
    }
}

/// The policy that holds the record back, or else the policy that limits its deliveries.
fn deciding_policy<'a>(inspection: &RecordInspection, rules: &'a Rules) -> Option<&'a PolicyRef> {
    match inspection.stage() {
        RecordStage::BreakerOpen => rules.breaker.as_ref().map(|(_, policy)| policy),
        RecordStage::Fault => rules.fault.as_ref().map(|active| &active.id),
        _ if inspection.obstacle() == Obstacle::RetryBudget => rules.retry_budget.as_ref().map(|(_, policy)| policy),
        _ => rules.deliveries_policy.as_ref(),
    }
}

/// A record that is no job yet. If there is no room for more jobs, the oldest job is named as the cause.
fn of_unread(partition: &QueuePartition) -> RecordInspection {
    let mut inspection = RecordInspection::default();
    inspection.set_stage(RecordStage::Unread);
    if partition.backlog.room() == 0 {
        inspection.set_obstacle(Obstacle::WindowFull);
        inspection.blocking_offset = partition.backlog.jobs.all().next().map(|(first, _)| first.get());
    }
    inspection
}

fn of_job(partition: &QueuePartition, offset: Offset, job: &Job, clock: &Clock) -> RecordInspection {
    let (stage, until) = match &job.phase {
        Phase::NotDue { due_ms } => (RecordStage::NotDue, Some(clock.at_shared_ms(*due_ms))),
        Phase::Due { .. } if job.is_behind_key => (RecordStage::BehindKey, None),
        Phase::Due { .. } => (RecordStage::Queued, None),
        Phase::Leased(lease) => (RecordStage::InFlight, Some(lease.until)),
        Phase::Backoff { until, cause: Pause::InjectedDelay } => (RecordStage::Fault, Some(*until)),
        Phase::Backoff { until, .. } => (RecordStage::Backoff, Some(*until)),
        Phase::GivenUp { .. } => (RecordStage::GivenUp, None),
    };

    let mut inspection = RecordInspection::default();
    inspection.set_stage(stage);
    inspection.attempts = job.attempts;
    inspection.uncounted_attempts = job.deliveries.saturating_sub(job.attempts);
    let wait = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(clock.now));
    inspection.wait_ms = wait.as_millis() as u64;
    inspection.last_reason = job.last_failure().as_deref().unwrap_or_default().to_owned();
    match stage {
        RecordStage::BehindKey => {
            inspection.blocking_offset = partition.backlog.jobs.first_of_key(job).map(Offset::get)
        }
        RecordStage::Backoff if matches!(job.phase, Phase::Backoff { cause: Pause::Unavailable, .. }) => {
            inspection.set_obstacle(Obstacle::Dependency);
            let expected = partition.backlog.jobs.unavailable.expected_wait(offset, clock.now);
            inspection.wait_ms = expected.unwrap_or(wait).as_millis() as u64;
        }
        RecordStage::Queued if job.is_suspect => inspection.set_obstacle(Obstacle::Isolation),
        RecordStage::Queued if job.is_tried && !partition.gate.has_budget(clock.now) => {
            inspection.set_obstacle(Obstacle::RetryBudget);
        }
        _ => {}
    }
    inspection
}
