//! Handles publish responses and lost streams. Each response updates its batch, the topic's leader metadata, and the
//! node's circuit breaker and retry budget. The batch's window decides what happens to the batch.

use std::sync::Arc;

use busbar_proto::{
    NodeId, Offset, Reason, Refusal,
    v1::{self, publish_response::Outcome as Response},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    producer::{
        core::Core,
        outcome::FinishedBatch,
        partition_queue::PartitionQueue,
        publish_stream::Correlation,
        send_slots::SendSlots,
        window::{AttemptId, StreamId},
    },
    resilience::{
        breaker::Failure,
        broker_health::{HealthSignal, broker_signal},
    },
};

/// Applies the events of one node's publish stream to the producer.
pub(super) struct ResponseHandler<'a> {
    pub(super) core: &'a Arc<Core>,
    pub(super) node: NodeId,
}

impl ResponseHandler<'_> {
    /// Handles the node's response to an attempt.
    pub(super) fn handle(&self, response: v1::PublishResponse) {
        let Self { core, node } = *self;
        let Correlation { partition, attempt } = Correlation::unpack(response.correlation);
        let Some(queue) = core.queues.get(partition) else {
            tracing::warn!(%node, %partition, "ignoring a publish response for an unknown partition");
            return;
        };
        let now = core.cluster.env.now();
        // The response to a duplicate waits for no disk, so it is not a latency sample.
        let is_duplicate = matches!(&response.outcome, Some(Response::Acknowledged(stored)) if stored.duplicate);
        let finished = match response.outcome {
            Some(Response::Acknowledged(stored)) => {
                core.broker_health.succeeded(node, now);
                let mut queue = queue.lock();
                let base = Offset::new(stored.base_offset);
                let finished = queue.acknowledged(attempt, base, stored.duplicate, core.clock(now));
                if finished.as_ref().is_some_and(|finished| finished.retried) {
                    core.broker_health.refund(node, 1, now);
                }
                core.dispatch(&mut queue, now);
                finished
            }
            Some(Response::Error(error)) => self.refused(queue, attempt, Refusal::from_wire(error), now),
            None => {
                let malformed = Refusal::new(Reason::Internal, format!("node {node} responded without an outcome"));
                self.refused(queue, attempt, malformed, now)
            }
        };
        let took = finished.as_ref().and_then(|finished| finished.latency).filter(|_| !is_duplicate);
        core.update_slots(node, now, |slots| {
            slots.release(partition);
            took.into_iter().for_each(|took| slots.record_latency(took));
        });
        core.complete(finished);
    }

    fn refused(
        &self,
        queue: &Mutex<PartitionQueue>,

        attempt: AttemptId,
        refusal: Refusal,
        now: Instant,
    ) -> Option<FinishedBatch> {
        let Self { core, node } = *self;
        let mut queue = queue.lock();
        tracing::debug!(%node, partition = %queue.partition, reason = refusal.reason.as_str(), "publish refused");
        match refusal.reason {
            Reason::NotLeader => core.topic.hint(queue.partition, node, refusal.leader),
            Reason::NoLeader => core.topic.request_refresh(),
            Reason::DeadlineExceeded => core.clock_skew.deadline_refused(&queue, attempt, now),
            _ => {}
        }
        match broker_signal(refusal.reason) {
            HealthSignal::Healthy => core.broker_health.succeeded(node, now),
            HealthSignal::Failed(failure) if failure == Failure::Soft || queue.is_first_failure() => {
                self.broker_failed(failure, now);
            }
            HealthSignal::Failed(_) | HealthSignal::Neutral => {}
        }
        let fenced =
            (refusal.reason == Reason::ProducerFenced && core.identity.name().is_some()).then(|| refusal.clone());
        let finished = queue.refused(attempt, refusal, core.clock(now));
        // Not for an abandoned attempt: the producer may still be valid under a newer epoch.
        if let Some(refusal) = fenced.filter(|_| finished.is_some()) {
            core.fence(refusal);
        }
        core.dispatch(&mut queue, now);
        finished
    }

    fn broker_failed(&self, failure: Failure, now: Instant) {
        let Self { core, node } = *self;
        if core.broker_health.failed(node, failure, now, core.cluster.env.random()) {
            tracing::debug!(%node, "circuit breaker opened");
            core.counters.breaker_opened();
        }
    }

    /// Handles a closed stream. `cause` becomes the error of batches that fail in the end.
    pub(super) fn stream_lost(&self, id: StreamId, cause: Refusal) {
        let Self { core, node } = *self;
        tracing::debug!(%node, %cause, "publish stream ended");
        core.streams.remove(id, node);
        // Only a denial at the start keeps its code. After a later one, the next stream is denied at its start.
        if cause.denies_access() {
            super::denial::stream_denied(core, id, &cause);
        }
        let now = core.cluster.env.now();
        // A lost stream is one failure, however many partitions it carried. Count it before anything is resent.
        let (mut lost, mut unsent_retries) = (Vec::new(), 0);
        for queue in core.queues.iter() {
            if let Some(unsent) = queue.lock().stream_lost(id, &cause, core.clock(now)) {
                unsent_retries += unsent;
                lost.push(queue);
            }
        }
        if !lost.is_empty() {
            core.topic.request_refresh();
            self.broker_failed(Failure::Hard, now);
            core.broker_health.refund(node, unsent_retries, now);
        }
        for queue in lost {
            core.dispatch(&mut queue.lock(), now);
        }
        core.update_slots(node, now, SendSlots::reset);
    }
}
