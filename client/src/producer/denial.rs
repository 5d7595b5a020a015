//! Fails batches at once when a broker refuses the producer's credentials or rights, instead of retrying them until
//! their deadline. The producer stays usable: later batches are tried again.
//!
//! Invariant: a batch that an earlier attempt may have stored still has an unknown outcome.

use std::sync::Arc;

use busbar_proto::Refusal;

use super::{core::Core, partition_queue::PartitionQueue, window::StreamId};

/// Handles a stream that was denied at its start, so that the broker has read none of its batches.
pub(super) fn stream_denied(core: &Arc<Core>, stream: StreamId, refusal: &Refusal) {
    fail(core, Some(stream), refusal, |queue| queue.window.entries().any(|entry| entry.is_on(stream)));
}

/// Handles a denied call that the chosen queues are waiting for.
pub(super) fn call_denied(core: &Arc<Core>, refusal: &Refusal, is_waiting: impl Fn(&PartitionQueue) -> bool) {
    fail(core, None, refusal, is_waiting);
}

fn fail(core: &Arc<Core>, stream: Option<StreamId>, refusal: &Refusal, is_denied: impl Fn(&PartitionQueue) -> bool) {
    let now = core.cluster.env.now();
    for queue in core.queues.iter() {
        let mut queue = queue.lock();
        if is_denied(&queue) {
            let finished = queue.denied(stream, refusal, core.clock(now));
            core.dispatch(&mut queue, now);
            drop(queue);
            core.complete(finished);
        }
    }
}
