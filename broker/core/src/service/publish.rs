//! Publishes: fair admission between streams, then the partition's replica. [`crate::admission`] lists all gates.

use std::sync::Arc;

use busbar_machine::partition::PartitionMachine;
use busbar_proto::{
    PartitionId, Reason, Refusal, TopicId,
    batch::{BatchError, BatchHeader},
    once::Once,
    policy::SplitTable,
    v1,
};
use bytes::Bytes;

use super::{
    RequestContext,
    append_times::AppendTimes,
    authorization::{Authorizer, derived_ids::bind_key_id},
    monitoring::traffic::TrafficHandler,
    policies::unsplit::{UnsplitCount, split_of},
    publish_throttle::header_of,
    publish_verification::Verifier,
    record_check::RecordCheck,
};
use crate::{
    admission::fairness::FairPermit,
    cluster::LocalNode,
    partition::{PublishBatch, PublishResult, RecordScan, TransactionalWrite, sequencer::Precondition},
    telemetry::LogRateLimiter,
};

/// Takes the transaction that the request names out of `batch`, and returns it with the batch's header. `None` unless
/// the header also marks the batch as transactional.
fn take_transaction(batch: &mut PublishBatch) -> Option<(TransactionalWrite, BatchHeader)> {
    let write = batch.transaction.take()?;
    let header = header_of(&batch.batch)?;
    header.attributes.is_transactional().then_some((write, header))
}

/// The precondition of a batch with an idempotency key.
struct UnusedKey {
    node: Arc<LocalNode>,
    topic: TopicId,
    once: Once,
}

impl Precondition for UnusedKey {
    fn check(&self, _: &BatchHeader, _: i64) -> Result<(), Refusal> {
        self.node.catalog.read(|catalog| {
            let Some(topic) = catalog.topics().by_id(self.topic) else { return Ok(()) };
            self.once.check_growths(topic.earlier_counts.len())?;

            let policies = catalog.policies();
            let has_changed = |known| policies.has_split_changed_since(known, topic.name.as_str());
            self.once.check_splits(policies.revision(), has_changed)
        })
    }

    /// The sequence is a hash of the records, and no batch comes before this one.
    fn check_resume(&self, _: &BatchHeader, _: bool) -> Result<(), Refusal> {
        Ok(())
    }

    fn once(&self) -> Option<&Once> {
        Some(&self.once)
    }
}

/// Admits batches and passes them to their partitions. Conditional publishes are in `keys::publish_if`.
pub struct PublishHandler {
    pub(super) node: Arc<LocalNode>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) traffic: Arc<TrafficHandler>,
    records: RecordCheck,
    append_times: Arc<AppendTimes>,
    verifier: Arc<Verifier>,
    invalid_records_log: LogRateLimiter,
}

impl PublishHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, traffic: Arc<TrafficHandler>) -> Self {
        Self {
            records: RecordCheck::new(node.admission.unpacker.clone()),
            append_times: AppendTimes::new(node.clone()),
            verifier: Verifier::new(node.clone()),
            invalid_records_log: LogRateLimiter::default(),
            node,
            authorizer,
            traffic,
        }
    }

    /// Checks that consumers can read the records of a batch. The inner error says why not. Cancel safe.
    pub async fn check_records(&self, batch: &Bytes) -> Result<Result<RecordScan, BatchError>, Refusal> {
        self.records.verify(batch).await
    }

    /// The positions of the records for which a topic that needs keys has refused a batch. Cancel safe.
    pub async fn keyless_records(&self, batch: &Bytes) -> Vec<usize> {
        self.records.keyless(batch).await
    }

    /// What to count for a batch whose client has stated that a split selects this many of its records.
    pub fn stated_unsplit(&self, context: &RequestContext, topic: TopicId, records: u32) -> Option<UnsplitCount> {
        if records == 0 {
            return None;
        }
        let split = split_of(&self.node, context, topic)?;
        let is_kafka = false;
        Some(UnsplitCount::new(&self.node, &split, is_kafka, records))
    }

    /// What to count for a Kafka producer's batch, which is read again only if a split applies. Cancel safe.
    pub async fn find_unsplit(&self, context: &RequestContext, topic: TopicId, batch: &Bytes) -> Option<UnsplitCount> {
        let split = split_of(&self.node, context, topic)?;
        let table = Arc::new(SplitTable::new(&split.policy.split, |_| ()));
        let records = Box::pin(self.records.selected(batch, table)).await;
        let is_kafka = true;
        Some(UnsplitCount::new(&self.node, &split, is_kafka, records))
    }

    /// Wraps `respond`, so that it also gets the append time of a duplicate. That result can come after later ones.
    pub fn with_append_time<F: FnOnce(PublishResult) + Send + 'static>(
        &self,
        topic: TopicId,
        partition: PartitionId,
        respond: F,
    ) -> impl FnOnce(PublishResult) + Send + use<F> {
        let times = self.append_times.clone();
        move |result| times.complete((topic, partition), result, respond)
    }

    /// Makes the idempotency key alone identify `batch`, whose content id must be bound to the caller already.
    ///
    /// # Errors
    /// The request is invalid.
    pub fn identify_by_key(
        &self,
        context: &RequestContext,
        topic: TopicId,
        request: &v1::Once,
        batch: &mut PublishBatch,
    ) -> Result<(), Refusal> {
        // The partition refuses a batch without a header.
        let Some(header) = header_of(&batch.batch) else { return Ok(()) };

        let once = Once::new(request, &header, |id| bind_key_id(context.caller.principal(), id))?;
        if let Some(producer) = once.producer() {
            batch.batch.set_producer(producer);
        }
        batch.precondition = Some(Arc::new(UnusedKey { node: self.node.clone(), topic, once }));
        Ok(())
    }

    /// Counts a batch that a listener has refused by itself.
    pub fn count_refusal(&self, topic: TopicId, reason: Reason) {
        self.node.metrics.topic(topic).published.add_error(reason);
    }

    /// Logs why a partition has refused a batch for its records, because librdkafka shows its user only the code.
    pub fn log_invalid_records(&self, topic: TopicId, client_id: Option<&str>, peer: Option<&str>, cause: &str) {
        let Some(times) = self.invalid_records_log.note(self.node.clock.now()) else { return };
        let name = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.name.to_string()));
        tracing::warn!(topic = name.as_deref(), client_id, peer, times, "refusing a Kafka client's records: {cause}");
    }

    /// Reads the applied state of a partition that the caller has published to; `None` if this node has no replica.
    pub fn inspect<T>(
        &self,
        topic: TopicId,
        partition: PartitionId,
        read: impl FnOnce(&PartitionMachine) -> T,
    ) -> Option<T> {
        self.node.replica(topic, partition).ok().map(|replica| replica.read_state(read))
    }

    /// Waits for fair admission of a batch of `bytes`. `in_flight` counts the stream's unacknowledged bytes, including
    /// this batch. The caller holds the permit until the publish completes.
    pub async fn admit(&self, bytes: usize, in_flight: usize) -> Option<FairPermit> {
        self.node.admission.fairness.admit(bytes, in_flight).await
    }

    /// A function that counts the result of a batch that is admitted now.
    pub(super) fn recorder(&self, topic: TopicId) -> impl FnOnce(&PublishResult) + Send + use<> {
        let metrics = self.node.metrics.clone();
        let admitted = self.node.clock.now();
        move |result: &PublishResult| match result {
            Ok(_) => metrics.record_acknowledgement(admitted),
            Err(refusal) => metrics.topic(topic).published.add_error(refusal.reason),
        }
    }

    /// Stores a batch and calls `respond` once with the result. Waits while the byte budgets are exhausted. Not cancel
    /// safe. The batch must be authorized: by its stream's [`PublishGuard`](super::authorization::PublishGuard), or by
    /// a [`TopicLookup`](super::topic_lookup::TopicLookup) and the right to its producer or transactional id.
    pub async fn publish(
        &self,
        topic: TopicId,
        partition: PartitionId,
        mut batch: PublishBatch,
        respond: impl FnOnce(PublishResult) + Send + 'static,
    ) {
        let record = self.recorder(topic);
        let respond = move |result: PublishResult| {
            record(&result);
            respond(result);
        };
        let replica = match self.node.replica(topic, partition) {
            Ok(replica) => replica,
            Err(refusal) => return respond(Err(refusal)),
        };

        // A transaction's batch goes through the verifier, which first asks the transaction's coordinator.
        match take_transaction(&mut batch) {
            None => replica.publish(batch, Box::new(respond)).await,
            Some(write) => self.verifier.publish(replica, write, batch, Box::new(respond)).await,
        }
    }
}
