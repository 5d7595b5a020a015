//! Decides whether a request gets a suspect, other jobs, or nothing because its worker is drained. Pure.
//!
//! A *suspect* is a job that may have crashed a worker, and is delivered alone. Only an idle worker can take a suspect,
//! so a busy worker is *drained*: it gets nothing until it has settled all its jobs. That costs throughput, and is
//! allowed only in limited periods, the suspects' *turns*.
//!
//! Invariant: outside the suspects' turns, no job waits because a suspect is due.

use tokio::time::Instant;

use super::{QueuePartition, Want, workers::Workers};

/// What a request may lease now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Nothing,
    /// A suspect of the partition with this index.
    Suspect(usize),
    OtherJobs,
}

/// `partitions` has the request's partitions that may lease, each with its index in the request.
pub(super) fn choose<'a>(
    mut partitions: impl Iterator<Item = (usize, &'a QueuePartition)> + Clone,
    want: &Want,
    workers: &mut Workers,
    now: Instant,
) -> Choice {
    if workers.is_isolated(want.worker) {
        return Choice::Nothing;
    }

    let with_suspect = partitions.clone().find(|(_, partition)| partition.has_suspect_for(want, workers, now));
    let Some((index, _)) = with_suspect else { return Choice::OtherJobs };

    // An idle worker with nothing else to do takes a suspect at no cost, and needs no turn.
    let is_idle = workers.is_idle(want.worker);
    if is_idle && !partitions.any(|(_, partition)| partition.has_other_job_for(want, workers, now)) {
        return Choice::Suspect(index);
    }

    let Some(turn_end) = workers.turns.request(now) else { return Choice::OtherJobs };
    if is_idle {
        Choice::Suspect(index)
    } else if workers.drain(want.worker, now, turn_end) {
        Choice::Nothing
    } else {
        Choice::OtherJobs
    }
}
