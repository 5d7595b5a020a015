//! One Lease call to one node: its request, and the records and errors in its response. With this call, a queue's
//! worker borrows records from a partition's leader for a limited time, and reports the results of earlier records.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{
    NodeId, Offset, PartitionId, Reason, Refusal, TopicId, batch,
    derived::ReplayTopic,
    limits,
    ops::{self, QueueStart, queues_client::QueuesClient},
};
use bytes::Bytes;

use super::{LeasedRecord, PullOptions, Queue, Receipt, Settle};
use crate::{
    cluster::{
        address::Address,
        watch::{TopicSet, TopicWatch},
    },
    consumer::{ConsumedRecord, StartAt},
    context::spans,
    decompression::BatchOpener,
    error::{ClientError, TransportError},
    runtime::task::Kind,
};

/// The longest wait that a broker allows.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);
/// Beyond its wait, a leader takes at most 5 s for a claim and 5 s for a commit.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// If a leader has not responded after this long, the next leader is asked. A leader takes up to 250 ms to read its
/// log.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(400);

pub(crate) type PartitionKey = (TopicId, PartitionId);

/// What may have left a partition's log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removals {
    pub(crate) log_start: u64,
    pub(crate) erasure_count: u64,
}

/// The partitions of `topics` by their leader. Partitions without a leader are left out.
pub(crate) fn by_leader(topics: &[Arc<TopicWatch>]) -> BTreeMap<NodeId, Vec<ops::QueuePartition>> {
    let mut leaders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for view in topics.iter().map(|topic| topic.view()) {
        for partition in (0..view.partitions()).map(PartitionId::new) {
            if let Some(leader) = view.leader(partition) {
                leaders.entry(leader).or_default().push(wire_partition((view.id, partition)));
            }
        }
    }
    leaders
}

pub(super) fn wire_partition((topic, partition): PartitionKey) -> ops::QueuePartition {
    let mut wire = ops::QueuePartition::default();
    wire.topic_id = Bytes::copy_from_slice(topic.as_bytes());
    wire.partition = partition.get();
    wire
}

fn key_of(leased: &ops::LeasedPartition) -> Option<PartitionKey> {
    let wire = leased.partition.as_ref()?;
    Some((TopicId::from_slice(&wire.topic_id)?, PartitionId::new(wire.partition)))
}

/// Whether a request may succeed at another leader, or later. A node that does not know a topic may lag.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    error.is_retryable() || matches!(error.reason(), Some(Reason::UnknownTopic | Reason::UnknownPartition))
}

impl Queue {
    /// A request for records, without its partitions and its wait.
    pub(crate) fn request(&self, options: &PullOptions) -> Result<ops::LeaseRequest, ClientError> {
        let mut request = ops::LeaseRequest::default();
        request.group = self.name().to_owned();
        request.worker = options.worker.clone().unwrap_or_default();
        request.version = options.version.clone().unwrap_or_default();
        request.max_records = options.max_records;
        request.max_bytes = options.max_bytes;

        (request.start, request.start_time_ms) = match options.start {
            StartAt::Earliest => (QueueStart::Earliest as i32, 0),
            StartAt::Latest => (QueueStart::Latest as i32, 0),
            StartAt::Time(time_ms) => (QueueStart::Time as i32, time_ms),
            StartAt::Offset(offset) => {
                let rule =
                    "a queue starts at the earliest or latest record, or at a time; reset its group to an offset";
                return Err(ClientError::InvalidOption { option: "start", found: format!("offset {offset}"), rule });
            }
        };
        Ok(request)
    }

    /// Calls a leader once. If the call is cancelled, records may stay leased to nobody until their lease ends.
    pub(crate) async fn exchange(
        &self,
        node: NodeId,
        mut request: ops::LeaseRequest,
        timeout: Duration,
    ) -> Result<ops::LeaseResponse, ClientError> {
        if !request.partitions.is_empty() {
            self.replays().ask_in(&mut request);
        }

        let unknown = || Refusal::new(Reason::NoLeader, format!("the address of node {node} is not known yet"));
        let address = self.cluster.address_of(node).ok_or_else(unknown)?;
        let response = self.exchange_at(&address, Some(node), request, timeout).await?;
        self.replays().learn(&self.cluster, &response).await;
        Ok(response)
    }

    /// Asks a leader once for the log starts of its partitions, and their counts of erasures.
    pub(crate) async fn log_starts(
        &self,
        node: NodeId,
        partitions: Vec<PartitionKey>,
    ) -> Result<BTreeMap<PartitionKey, Removals>, ClientError> {
        let mut request = ops::LeaseRequest::default();
        request.group = self.name().to_owned();
        request.log_starts_of = partitions.iter().copied().map(wire_partition).collect();

        let response = self.exchange(node, request, RESPONSE_TIMEOUT).await?;
        // A broker that can't erase sends no counts.
        let counts = response.erasure_counts.into_iter().chain(std::iter::repeat(0));
        let removals = response.log_starts.into_iter().zip(counts);
        let removals = removals.map(|(log_start, erasure_count)| Removals { log_start, erasure_count });
        Ok(partitions.into_iter().zip(removals).collect())
    }

    pub(super) async fn exchange_at(
        &self,
        address: &Address,
        node: Option<NodeId>,
        request: ops::LeaseRequest,
        timeout: Duration,
    ) -> Result<ops::LeaseResponse, ClientError> {
        // A call that waits takes up a stream of its connection for long.
        let (channel, _permit) = self.cluster.pool.stream(address)?;
        let channel = if let Some(node) = node { channel.only(node) } else { channel };
        let mut stub = QueuesClient::new(channel).max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX);

        let source = match crate::time::timeout(timeout, stub.lease(request)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => match Refusal::from_status(&status) {
                Some(refusal) => return Err(refusal.into()),
                None => TransportError::of(&status),
            },
            Err(_) => TransportError::timed_out(timeout),
        };
        Err(ClientError::Unreachable { addresses: vec![address.clone()], source })
    }

    /// Decodes the error of one partition at `node`, and corrects the topic's metadata by it.
    pub(super) fn refused(&self, node: Option<NodeId>, key: PartitionKey, error: &ops::PartitionError) -> Refusal {
        let reason = Reason::from_text(&error.reason).unwrap_or(Reason::Internal);
        let leader = (error.leader > 0).then(|| NodeId::new(error.leader));

        match (self.known_watch(key.0).zip(node), reason) {
            (Some((watch, node)), Reason::NotLeader) => watch.hint(key.1, node, leader),
            (Some((watch, _)), Reason::NoLeader | Reason::UnknownTopic | Reason::UnknownPartition) => {
                watch.request_refresh();
            }
            _ => {}
        }
        Refusal::new(reason, error.message.clone()).led_by(leader)
    }

    /// Splits a response of `node` into its leases and one error: the first permanent error, or else the last transient
    /// one.
    pub(crate) fn leases(&self, node: NodeId, leased: Vec<ops::LeasedPartition>) -> (Leases, Option<ClientError>) {
        let mut partitions = Vec::new();
        let mut failure: Option<ClientError> = None;
        for partition in leased {
            let Some(key) = key_of(&partition) else { continue };
            if let Some(error) = &partition.error {
                let mut refusal = self.refused(Some(node), key, error);
                if TopicSet::may_have_left(&refusal) && (self.replays().suspend(key.0) || self.was_matched(key.0)) {
                    // The next call lacks the topic, once it has left its set.
                    refusal = Refusal::new(Reason::NoLeader, refusal.message);
                }
                if failure.as_ref().is_none_or(is_transient) {
                    failure = Some(refusal.into());
                }
            } else if !partition.records.is_empty() {
                partitions.push((key, partition));
            }
        }
        (Leases { queue: self.clone(), partitions }, failure)
    }
}

/// The leases of one response. They are released on drop, unless they were taken.
pub(crate) struct Leases {
    queue: Queue,
    partitions: Vec<(PartitionKey, ops::LeasedPartition)>,
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Decodes the records, which are of `topics` or of the queue's replay topics. Cancel safe.
    pub(crate) async fn take(mut self, topics: &[Arc<TopicWatch>]) -> Result<Vec<LeasedRecord>, ClientError> {
        let mut records = Vec::with_capacity(self.partitions.iter().map(|(_, leased)| leased.records.len()).sum());
        for (key, leased) in &self.partitions {
            let topic = topics.iter().find(|topic| topic.view().id == key.0).cloned();
            let topic = topic.or_else(|| self.queue.replays().get(key.0)).map(|topic| topic.name.clone());
            self.decode(topic.ok_or_else(|| invalid("they are of another topic"))?, *key, leased, &mut records).await?;
        }

        self.partitions.clear();
        Ok(records)
    }

    /// Appends one partition's leased records to `records`. The batches may also hold records that are not leased,
    /// which are skipped. Batches and leases are both in offset order.
    async fn decode(
        &self,
        topic: Arc<str>,
        key: PartitionKey,
        leased: &ops::LeasedPartition,
        records: &mut Vec<LeasedRecord>,
    ) -> Result<(), ClientError> {
        let env = &self.queue.cluster.env;
        let origin = ReplayTopic::origin_for(&topic, self.queue.name()).map(Arc::<str>::from);
        let mut wanted = leased.records.iter().peekable();
        for bytes in &leased.batches {
            let header = batch::verify_stored(bytes).map_err(invalid)?;
            let mut opener = BatchOpener::default();
            let first = Offset::new(wanted.peek().map_or(0, |lease| lease.offset));
            spans::received(&self.queue.cluster.server, &topic, Some(self.queue.name()), key.1, bytes, first);

            // Decompressing may have to wait for memory. `check_wait` fails if there is none after a long wait.
            let views = loop {
                if let Some(views) = opener.open(header, bytes.clone(), env.now()) {
                    break views;
                }
                opener.check_wait(env.now())?;
                crate::time::sleep(opener.retry_after()).await;
            };

            for view in views {
                let view = view.map_err(invalid)?;
                let Some(lease) = wanted.next_if(|lease| lease.offset == view.offset.get()) else { continue };
                records.push(LeasedRecord {
                    record: ConsumedRecord::new(topic.clone(), key.1, view).shown_in(origin.as_ref()),
                    receipt: receipt(key, leased, lease),
                    attempt: lease.attempt,
                    deliveries: lease.deliveries,
                    max_deliveries: leased.max_deliveries,
                    lease: Duration::from_millis(leased.lease_ms),
                    last_failure: Some(lease.last_failure.clone()).filter(|failure| !failure.is_empty()),
                    is_isolated: leased.is_isolated,
                    erasure_count: leased.erasure_count,
                });
            }
        }

        if let Some(lease) = wanted.next() {
            return Err(invalid(format!("offset {} is missing", lease.offset)));
        }
        Ok(())
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        let receipts = self
            .partitions
            .iter()
            .flat_map(|(key, leased)| leased.records.iter().map(move |record| receipt(*key, leased, record)));
        let releases: Vec<_> = receipts.map(|receipt| (receipt, Settle::Release { after: Duration::ZERO })).collect();
        if !releases.is_empty() {
            let queue = self.queue.clone();
            // If this fails, the leases expire.
            self.queue.cluster.tasks.spawn(Kind::QueueCall, async move { drop(queue.settle(releases).await) });
        }
    }
}

fn receipt((topic, partition): PartitionKey, leased: &ops::LeasedPartition, record: &ops::LeasedRecord) -> Receipt {
    Receipt { topic, partition, offset: record.offset, lease_id: leased.lease_id }
}

fn invalid(why: impl std::fmt::Display) -> ClientError {
    ClientError::Protocol(format!("a broker has leased records that can't be read: {why}"))
}
