//! Takes a connection's batches through the rate limits to their partitions. While a batch waits, batches of other
//! topics pass it and are stored. Only their responses wait, because the protocol sends responses in order.
//!
//! Invariants: a partition's batches reach it, or are refused, in the order in which they arrived.
//! [`Throttled`] has no task, so the connection must drive it whenever it waits for a response.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use busbar_broker::{
    partition::PublishResult,
    service::{
        monitoring::traffic::BatchCount,
        publish_throttle::{Publish, PublishThrottle, Released},
    },
};
use busbar_machine::catalog::Access;
use busbar_proto::TopicId;
use futures::future::{Either, select};

use super::pending::ThrottleTime;
use crate::kafka::Call;

/// Where a batch's result goes.
pub(super) struct Reply {
    /// Also takes the time at which the batch left the rate limits, in milliseconds since the Unix epoch.
    pub(super) respond: Box<dyn FnOnce(PublishResult, i64) + Send>,
    pub(super) count: BatchCount,
    pub(super) throttle_time: ThrottleTime,
}

/// The batches of one connection that wait for a rate limit.
pub(in crate::kafka) struct Throttled {
    throttle: PublishThrottle<Reply>,
    /// When the first batch began to wait, or the last one stopped.
    waiting_since: Instant,
    first_topic: Option<TopicId>,
    has_several_topics: bool,
    /// Bytes that were admitted and have no result yet.
    in_flight: Arc<AtomicUsize>,
}

impl Throttled {
    pub(super) fn new(call: &Call) -> Self {
        let throttle = call.broker.publish_throttle(&call.context);
        let waiting_since = call.broker.clock().now();
        Self { throttle, waiting_since, first_topic: None, has_several_topics: false, in_flight: Arc::default() }
    }

    /// Publishes a batch, or queues it. Returns when there is room for another. Not cancel safe.
    pub(super) async fn offer(&mut self, call: &Call, publish: Publish<Reply>, wait_max: Duration) {
        let first_topic = *self.first_topic.get_or_insert(publish.topic);
        if publish.topic != first_topic {
            self.has_several_topics = true;
        }

        let was_empty = self.throttle.is_empty();
        match self.throttle.offer_within(publish, Some(wait_max)) {
            Some(released) => self.publish(call, released).await,
            None if was_empty => self.waiting_since = call.broker.clock().now(),
            None => {}
        }

        while self.throttle.is_full() {
            let released = self.throttle.next().await;
            Box::pin(self.publish_late(call, released)).await;
        }
    }

    /// Waits until no batch waits. Not cancel safe.
    pub(in crate::kafka) async fn drain(&mut self, call: &Call) {
        while !self.throttle.is_empty() {
            let released = self.throttle.next().await;
            Box::pin(self.publish_late(call, released)).await;
        }
    }

    /// Publishes the batches that the limits allow, until `work` is done. Not cancel safe.
    pub(in crate::kafka) async fn publish_during<T>(&mut self, call: &Call, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        while !self.throttle.is_empty() {
            let released = tokio::select! {
                biased;
                released = self.throttle.next() => released,
                done = &mut work => return done,
            };

            // `work` keeps running during the publish. If `work` ends first, the publish must still finish: the batch
            // has left the queue, and dropping the future would lose it.
            let publishing = Box::pin(self.publish_late(call, released));
            if let Either::Left((done, publishing)) = select(work.as_mut(), publishing).await {
                publishing.await;
                return done;
            }
        }
        work.await
    }

    async fn publish_late(&mut self, call: &Call, (mut publish, decision): Released<Reply>) {
        let Call { broker, context, .. } = call;
        let now = broker.clock().now();
        let waited = now.saturating_duration_since(self.waiting_since);
        self.waiting_since = now;

        // A client pauses its whole connection for the time that is reported.
        if !self.has_several_topics {
            publish.reply.throttle_time.add(waited);
        }
        publish.reply.count.set_delayed();

        // The right may have been revoked while the batch waited.
        let allowed = broker.authorizer.require_topic(context, publish.topic, |name| Access::Publish(name)).await;
        self.publish(call, (publish, allowed.and(decision))).await;
    }

    /// Passes a batch that has left the rate limits to its partition, or reports the refusal. `admit` makes connections
    /// with many bytes in flight wait for each other, so that light ones are not delayed. The `receipt` is the batch's
    /// payment to the rate limits. If this attempt stores nothing, the payment counts towards the producer's next
    /// batch.
    async fn publish(&mut self, call: &Call, (publish, decision): Released<Reply>) {
        let broker = &call.broker;
        let Publish { topic, partition, batch, reply: Reply { respond, count, .. } } = publish;
        let released_ms = broker.clock().unix_ms();
        let respond = move |result: PublishResult| {
            count.finish(&result);
            respond(result, released_ms);
        };

        let receipt = match decision {
            Ok(receipt) => receipt,
            Err(refusal) => return respond(Err(refusal)),
        };

        let in_flight = self.in_flight.clone();
        let bytes = batch.batch.len();
        let connection_bytes = in_flight.fetch_add(bytes, Relaxed) + bytes;
        let fair_permit = broker.publish.admit(bytes, connection_bytes).await;

        let respond = move |result: PublishResult| {
            in_flight.fetch_sub(bytes, Relaxed);
            drop(fair_permit);
            receipt.settle(&result);
            respond(result);
        };
        broker.publish.publish(topic, partition, batch, respond).await;
    }
}
