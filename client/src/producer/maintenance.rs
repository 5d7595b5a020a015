//! The maintenance task of a producer's [`Core`]. It sweeps all partitions on timers, on changes of metadata and
//! policies, and on changes of broker health, which other producers of the client may cause.
//!
//! A batch that is not full needs a send slot, of which the scheduler has a limited number for each node. Partitions of
//! one Raft group get their slots together, so that their batches can share a log entry.

use std::sync::Arc;

use busbar_proto::PartitionId;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    core::{Core, SUSPECT_AFTER},
    growth,
    outcome::AbortReason,
    partition_queue::PartitionQueue,
    send_slots::SLOTS_MIN,
};
use crate::{
    admin::placement::Placement,
    cluster::{policies::ClientPolicies, staleness::Staleness},
};

/// Runs as long as the core does. `policies` has the changes since the core's settings were resolved.
pub(super) async fn run(core: Arc<Core>, policies: watch::Receiver<ClientPolicies>) {
    tokio::join!(
        run_sweeps(&core, policies),
        growth::follow(&core),
        follow_sharing(&core),
        expire_slots(&core),
        end_lingers(&core)
    );
}

/// Tells the scheduler which partitions of a wide topic share Raft groups. That only affects speed, so a failure is not
/// retried until the metadata changes.
async fn follow_sharing(core: &Core) {
    let mut metadata = core.topic.subscribe();
    let mut known_partitions = 0;
    let placement = Placement::new(core.cluster.clone());

    loop {
        let partitions = core.topic.view().partitions() as usize;
        // A *set* is the partitions of one Raft group.
        let is_wide = partitions > SLOTS_MIN;
        if is_wide
            && partitions > known_partitions
            && let Ok(sets) = Staleness::allow(placement.partition_sets(core.topic.name.to_string())).await
        {
            core.scheduler.set_group_sizes(sets.iter().map(|set| set.partitions.len()));
            core.add_partitions();
            for set in &sets {
                // A group is identified by its first partition.
                let Some(&first) = set.partitions.first() else { continue };
                for &partition in &set.partitions {
                    if let Some(queue) = core.queues.get(PartitionId::new(partition)) {
                        queue.lock().group = PartitionId::new(first);
                    }
                }
            }

            known_partitions = partitions;
        }

        // Fails only when the topic watch is dropped, and `core` holds it.
        let _ = metadata.changed().await;
    }
}

async fn expire_slots(core: &Arc<Core>) {
    loop {
        core.scheduler.timer.wait().await;
        core.scheduler.timer.begin_sweep();
        grant_free_slots(core);
    }
}

async fn end_lingers(core: &Arc<Core>) {
    loop {
        core.lingers.timer.wait().await;
        let now = core.cluster.env.now();
        for partition in core.lingers.due(now) {
            let queue = core.queue(partition);
            core.lingers.set(partition, &mut queue.lock().linger_end, None);
            check(core, queue, now);
        }
        grant_free_slots(core);
    }
}

fn grant_free_slots(core: &Arc<Core>) {
    let now = core.cluster.env.now();
    core.scheduler.nodes().into_iter().for_each(|node| core.grant_slots(node, now));
}

/// Sweeps at each timer and change. The inner loop runs under one version of the settings, which are resolved again
/// when the policies change or a policy's injected faults expire.
async fn run_sweeps(core: &Arc<Core>, mut policies: watch::Receiver<ClientPolicies>) {
    let mut metadata = core.topic.subscribe();
    loop {
        let settings = core.settings();
        let mut health = settings.broker_health.subscribe();
        let faults_end = settings.faults.as_ref().map(|faults| faults.expires_at);

        while faults_end.is_none_or(|end| core.cluster.env.now() < end) {
            sweep(core);
            core.timer.set(faults_end);
            tokio::select! {
                () = core.timer.wait() => {}
                // These fail only when their senders are dropped, and `core` and `settings` hold them.
                _ = metadata.changed() => {}
                _ = health.changed() => {}
                _ = policies.changed() => break,
            }
        }

        let current = policies.borrow_and_update().clone();
        core.apply_policies(&current);
    }
}

fn sweep(core: &Arc<Core>) {
    core.timer.begin_sweep();
    let now = core.cluster.env.now();
    if core.topic.view().gone {
        return core.abort_for_deleted_topic();
    }

    if !core.options.steady {
        core.refresh_batch_limit();
    }

    for queue in core.queues.iter() {
        check(core, queue, now);
    }

    // A blocked partition has given up its slot.
    grant_free_slots(core);
}

/// Does what is due in one partition: fails expired batches, sends ready ones, and aborts a stream that has been silent
/// for the response timeout.
fn check(core: &Arc<Core>, queue: &Mutex<PartitionQueue>, now: Instant) {
    let mut finished = Vec::new();
    let silent_stream = {
        let mut queue = queue.lock();
        queue.expired(core.clock(now), &mut finished);

        // If another instance has the producer's name, all batches fail. Responses in flight are awaited first, because
        // their batches may be stored.
        let has_batches_in_flight = queue.window.sent_at().is_some();
        if let Some(refusal) = core.identity.fenced.get()
            && !has_batches_in_flight
        {
            queue.abort(&AbortReason::Fenced(refusal.clone()), core.clock(now), &mut finished);
        }

        // The stream decides when silence begins, because large batches on a slow link get more time.
        let silence_counts_from = queue.stream.as_ref().map(|stream| stream.silence_counts_from());
        if let Some(at) = silence_counts_from {
            queue.window.count_silence_from(at);
        }

        core.dispatch(&mut queue, now);
        if queue.window.is_overdue(now, SUSPECT_AFTER) {
            // The leader may be frozen, and another node may lead by now.
            core.topic.request_refresh();
        }

        match &queue.stream {
            Some(stream) if queue.window.is_stream_silent(now, core.options.response_timeout) => Some(stream.clone()),
            _ => None,
        }
    };

    // Both steps wake other tasks, so they run outside the queue's lock.
    if let Some(stream) = silent_stream {
        stream.abort();
    }

    core.complete(finished);
}
