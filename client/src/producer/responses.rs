//! Handles publish responses and lost streams. Each response updates its batch, the topic's leader metadata, and the
//! node's circuit breaker and retry budget. The batch's window decides what happens to the batch.

use std::sync::Arc;

use busbar_proto::{
    ErrorCode, NodeId, Offset, Reason, Refusal, throttle_notice,
    v1::{self, publish_response::Outcome as Response},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    producer::{
        core::Core,
        outcome::{AbortReason, FinishedBatch},
        pacer::{ThrottleTimes, Timing},
        partition_queue::PartitionQueue,
        publish_stream::{Correlation, StreamEnd},
        send_slots::SendSlots,
        window::{AttemptId, StreamId},
    },
    resilience::{
        breaker::Failure,
        broker_health::{BrokerHealth, HealthSignal, broker_signal},
    },
};

/// Applies the events of one node's publish stream to the producer.
pub(super) struct ResponseHandler<'a> {
    pub(super) core: &'a Arc<Core>,
    pub(super) node: NodeId,
}

impl ResponseHandler<'_> {
    /// Handles the node's response to an attempt.
    pub(super) fn handle(&self, response: v1::PublishResponse, throttle_times: &mut ThrottleTimes) {
        // A notice precedes the real response, and says how long a rate limit has delayed the batch.
        if let Some(throttle_time) = throttle_notice::decode(&response) {
            return throttle_times.add_notice(response.correlation, throttle_time);
        }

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
                self.acknowledged(queue, attempt, Offset::new(stored.base_offset), stored.duplicate, now)
            }
            Some(Response::Error(error)) => self.refused(queue, attempt, Refusal::from_wire(error), now),
            None => {
                let malformed = Refusal::new(Reason::Internal, format!("node {node} responded without an outcome"));
                self.refused(queue, attempt, malformed, now)
            }
        };

        let latency = match &finished {
            Some(finished) if !is_duplicate => finished.latency,
            _ => None,
        };
        core.update_slots(node, now, |slots| {
            slots.release(partition);
            if let Some(latency) = latency {
                slots.record_latency(latency);
            }
        });

        // The pacer adapts to the part of a stored batch's latency that a rate limit has caused.
        let throttle_time = throttle_times.take(response.correlation, latency);
        if let Some(throttled) = throttle_time
            && let Some(latency) = latency
            && let Some(FinishedBatch { outcome: Ok(stored), held_bytes, .. }) = &finished
        {
            core.pacer.acknowledged(*held_bytes, Timing { total: stored.report.took(), latency, throttled });
        }

        core.complete(finished);
    }

    /// Handles an acknowledgement, and sends what may follow. Returns the batch, unless it has already left the window.
    fn acknowledged(
        &self,
        queue: &Mutex<PartitionQueue>,
        attempt: AttemptId,
        base: Offset,
        is_duplicate: bool,
        now: Instant,
    ) -> Option<FinishedBatch> {
        let Self { core, node } = *self;
        let mut queue = queue.lock();
        queue.settings.broker_health.succeeded(node, now);
        let finished = queue.acknowledged(attempt, base, is_duplicate, core.clock(now));

        // A retry that has succeeded does not use up the node's retry budget.
        if finished.as_ref().is_some_and(|finished| finished.retried) {
            queue.settings.broker_health.refund(node, 1, now);
        }

        core.dispatch(&mut queue, now);
        finished
    }

    /// Handles a refusal, and sends what may follow. Returns the batch if it has failed for good.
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

        queue.full_disk = *core.cluster.full_disk.lock();
        // Behind an open breaker, later batches would time out instead of meeting the full disk.
        if !queue.full_disk.reports(&refusal) {
            self.update_health(&queue, &refusal, now);
        }
        if refusal.error_code() == Some(ErrorCode::Throttled) {
            core.pacer.refused();
            if attempt.attempt > 1 {
                queue.settings.broker_health.refund(node, 1, now);
            }
        }

        let is_name_taken = refusal.reason == Reason::ProducerFenced && core.identity.name().is_some();
        let fenced = is_name_taken.then(|| refusal.clone());
        let finished = queue.refused(attempt, refusal, core.clock(now));

        // The refusal of an abandoned attempt fences nothing: the producer may still be valid under a newer epoch.
        if let Some(refusal) = fenced
            && finished.is_some()
        {
            core.fence(refusal);
        }

        core.dispatch(&mut queue, now);
        finished
    }

    /// Tells the node's circuit breaker of a refusal. Call it before the queue handles the refusal.
    ///
    /// Batches that were in flight together count as one hard failure, and the queue's `is_first_failure` turns false
    /// once a retry is pending. A soft failure, such as overload, affects only the failure rate, and always counts.
    pub(super) fn update_health(&self, queue: &PartitionQueue, refusal: &Refusal, now: Instant) {
        let health = &queue.settings.broker_health;
        match broker_signal(refusal) {
            HealthSignal::Healthy => health.succeeded(self.node, now),
            HealthSignal::Failed(failure) if failure == Failure::Soft || queue.is_first_failure() => {
                self.broker_failed(health, failure, now);
            }
            HealthSignal::Failed(_) | HealthSignal::Neutral => {}
        }
    }

    fn broker_failed(&self, health: &BrokerHealth, failure: Failure, now: Instant) {
        let Self { core, node } = *self;
        if health.failed(node, failure, now, core.cluster.env.random()) {
            tracing::debug!(%node, "circuit breaker opened");
            core.counters.breaker_opened();
        }
    }

    /// Handles a closed stream. Its cause becomes the error of batches that fail in the end.
    pub(super) fn stream_ended(&self, id: StreamId, end: StreamEnd) {
        let Self { core, node } = *self;
        let (StreamEnd::Lost(cause) | StreamEnd::Denied { cause, .. }) = &end;
        tracing::debug!(%node, %cause, "publish stream ended");
        core.streams.remove(id, node);

        let now = core.cluster.env.now();
        // The queues that had batches in flight on the stream.
        let mut affected = Vec::new();
        let mut unsent_retries = 0;

        for queue in core.queues.iter() {
            let mut locked = queue.lock();
            if matches!(end, StreamEnd::Denied { was_open: false, .. }) {
                // The node has read no request, so these attempts have certainly stored nothing.
                locked.stream_refused(id, cause, now);
            }

            if let Some(unsent) = locked.stream_lost(id, cause, core.clock(now)) {
                unsent_retries += unsent;
                affected.push(queue);
            }
        }

        // A lost stream is one failure, however many partitions it carried. Count it before anything is resent.
        if !affected.is_empty() {
            let health = &core.settings().broker_health;
            if let StreamEnd::Denied { .. } = end {
                // A node that denies access is healthy. A retry would be denied too: the channel has already tried a
                // new token, if there is one.
                health.succeeded(node, now);
                let denied = AbortReason::Denied(cause.clone());
                for queue in &affected {
                    core.abort_if(queue, &denied, |_| true);
                }
            } else {
                core.topic.request_refresh();
                self.broker_failed(health, Failure::Hard, now);
            }

            // Retries that never left the client do not use up the retry budget.
            health.refund(node, unsent_retries, now);
        }

        for queue in affected {
            core.dispatch(&mut queue.lock(), now);
        }

        core.update_slots(node, now, SendSlots::reset);
    }
}
