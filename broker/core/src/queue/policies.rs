//! Applies the current policies and settings to the leases and delays that are running, and watches a canary's leases.
//! Pure.
//!
//! Invariant: a lease keeps its end, unless its worker belongs to a canary that has stalled and is rolled back.

use std::{sync::Arc, time::Duration};

use busbar_delivery::window::Clock;
use busbar_machine::group::queue::CanaryReport;
use busbar_proto::{
    Offset,
    policy::{self, PolicyRef, PolicySet},
};
use tokio::time::Instant;

use super::{
    QueuePartition, QueueState, Settlement,
    job::{Lessee, Pause, Phase},
    settings::Rules,
    workers::Workers,
};
use crate::groups::canary::{StableReaders, is_stall};

/// Replaces the rules of the partition and of its leases. `current` returns the present rules for the principal and
/// worker kind of the given rules.
pub(crate) fn adopt_rules(partition: &mut QueuePartition, current: impl Fn(&Rules) -> Rules) {
    let mut rules = Arc::new(current(&partition.gate.rules));
    partition.gate.follow(&rules);

    for (offset, lessee) in lessees(partition) {
        // Consecutive leases of the same principal and kind of worker share one lookup.
        if lessee.rules.principal != rules.principal || lessee.rules.kind != rules.kind {
            rules = Arc::new(current(&lessee.rules));
        }

        let is_limit_new = partition.backlog.jobs.update(offset, |job| {
            let Some(lease) = job.lease_mut() else { return false };
            lease.backoff = Some(rules.backoff);
            let previous_limit = lease.deliveries_max.replace(rules.deliveries_max);
            previous_limit != Some(rules.deliveries_max)
        });

        // The next leader reads the limit from the commit. An empty change marks the job for that commit.
        if is_limit_new == Some(true) {
            partition.backlog.jobs.change(offset, |_| ());
        }
    }
}

/// Ends the injected delays once a policy that has caused some is changed or deleted. The faults that are in force draw
/// anew for these jobs.
pub(crate) fn end_lapsed_faults(partition: &mut QueuePartition, policies: &PolicySet, now: Instant) {
    let is_in_force = |id: &PolicyRef| policies.policies().iter().any(|active| active.id == *id);
    if partition.gate.delaying_policies.iter().all(is_in_force) {
        return;
    }

    partition.gate.delaying_policies.clear();

    let jobs = &mut partition.backlog.jobs;
    let delayed = jobs.all().filter(|(_, job)| matches!(job.phase, Phase::Backoff { cause: Pause::InjectedDelay, .. }));
    for offset in delayed.map(|(offset, _)| offset).collect::<Vec<_>>() {
        jobs.update(offset, |job| {
            job.phase = Phase::Backoff { until: now, cause: Pause::InjectedDelay };
            job.is_delay_drawn = false;
        });
    }
}

/// Learns from a worker's settlements who holds the leases of an earlier leader. Otherwise a canary that hangs could
/// extend them for ever.
pub(crate) fn identify_holder(partition: &mut QueuePartition, settlements: &[Settlement], lessee: &Lessee) {
    let jobs = &mut partition.backlog.jobs;
    for Settlement { offsets, lease_id, .. } in settlements {
        let held = jobs.get(offsets.start).filter(|job| job.holder == *lease_id);
        if held.is_some_and(|job| job.lessee().is_none()) {
            jobs.update(offsets.start, |job| {
                if let Some(lease) = job.lease_mut() {
                    lease.lessee = Some(lessee.clone());
                }
            });
        }
    }
}

/// Notes which workers are present, and returns the report for the coordinator. `None` if the queue has no canary.
/// `section` is the canary section of the queue's policy, if such a policy exists.
pub(crate) fn survey_canary(
    state: &mut QueueState,
    section: Option<&policy::Canary>,
    clock: &Clock,
) -> Option<CanaryReport> {
    let version = match section {
        Some(section) => section.version.clone(),
        // The coordinator removes a deleted policy's rule only from the queues that it hears of.
        None => {
            let (mut partitions, _) = state.open_partitions();
            let canary = partitions.find_map(|(_, partition)| partition.gate.canary.clone())?;
            canary.rule.version
        }
    };

    state.note_waiting_workers(clock.now);

    let mut is_stalled = false;
    let (partitions, workers) = state.open_partitions();
    let stable_topics = workers.presence.stable_topics(&version, clock.now);
    for (handle, partition) in partitions {
        partition.gate.stable_readers = StableReaders::of(&handle.key.topic, &stable_topics);
        let Some(section) = section else { continue };
        let has_stalled_here = watch_leases(partition, section, workers, clock);
        if has_stalled_here {
            is_stalled = true;
            handle.wake.notify_one();
        }
    }
    Some(CanaryReport { is_stalled, ..workers.presence.report(&version, clock.now) })
}

/// Notes the holders of leases as present, and returns whether the canary has stalled. A canary that is rolled back loses
/// its stalled leases, as a group's member loses its partitions.
pub(super) fn watch_leases(
    partition: &mut QueuePartition,
    section: &policy::Canary,
    workers: &mut Workers,
    clock: &Clock,
) -> bool {
    let is_stalled = |held: Duration, lessee: &Lessee| {
        *lessee.version == *section.version && is_stall(section, held, lessee.rules.lease)
    };

    let mut has_stalled = partition.gate.slowest_failure.take().is_some_and(|(held, lessee)| is_stalled(held, &lessee));

    for (offset, lessee) in lessees(partition) {
        workers.presence.note(partition.gate.topic, lessee.worker, &lessee.version, clock.now);

        if is_stalled(clock.now.saturating_duration_since(lessee.since), &lessee) {
            has_stalled = true;
            if partition.gate.is_canary(&lessee.version) && partition.gate.is_rolled_back() {
                partition.revoke(offset, "the canary stalled and was rolled back".into(), workers, clock);
            }
        }
    }
    has_stalled
}

fn lessees(partition: &QueuePartition) -> Vec<(Offset, Lessee)> {
    partition.leased().filter_map(|(offset, job)| Some((offset, job.lessee()?.clone()))).collect()
}
