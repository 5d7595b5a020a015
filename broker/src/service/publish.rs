//! Publishes: fair admission between streams, then the partition's replica. [`crate::admission`] lists all gates.

use std::sync::Arc;

use busbar_proto::{PartitionId, TopicId};

use super::context::RequestContext;
use crate::{
    admission::fairness::FairPermit,
    cluster::LocalNode,
    partition::{PublishBatch, PublishResult},
};

/// Admits batches and passes them to their partitions.
pub(crate) struct PublishHandler {
    node: Arc<LocalNode>,
}

impl PublishHandler {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    /// Waits for fair admission of a batch of `bytes`. `in_flight` counts the stream's unacknowledged bytes, including
    /// this batch. The caller holds the permit until the publish completes.
    pub(crate) async fn admit(&self, _context: &RequestContext, bytes: usize, in_flight: usize) -> Option<FairPermit> {
        self.node.admission.fairness.admit(bytes, in_flight).await
    }

    /// Stores a batch and calls `respond` once with the result. Waits while the byte budgets are exhausted. Not cancel
    /// safe. The batch must have passed its stream's [`PublishGuard`](super::authorization::PublishGuard).
    pub(crate) async fn publish(
        &self,
        _context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        batch: PublishBatch,
        respond: impl FnOnce(PublishResult) + Send + 'static,
    ) {
        let (metrics, admitted) = (self.node.metrics.clone(), self.node.clock.now());
        let respond = move |result: PublishResult| {
            match &result {
                Ok(_) => metrics.record_acknowledgement(admitted),
                Err(refusal) => metrics.topic(topic).published.add_error(refusal.reason),
            }
            respond(result);
        };
        match self.node.replica(topic, partition) {
            Ok(replica) => replica.publish(batch, Box::new(respond)).await,
            Err(refusal) => respond(Err(refusal)),
        }
    }
}
