//! One partition's replica on this node: publish admission, offset bounds, readers and maintenance operations.
//!
//! Bytes are admitted before they are queued. A publish waits for the partition's budget and the node's budget. If it
//! waits too long, it is refused with a retry delay. Every queue here is bounded.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_machine::{
    catalog::{Durability, TopicConfig},
    partition::{EntryHead, PartitionMachine},
};
use busbar_proto::{
    GroupId, LogIndex, Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{BatchHeader, ChunkedBatch},
    limits,
};
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Claims,
    compactor::Compactor,
    inspect, offsets,
    opener::BatchOpener,
    reader::{Reader, out_of_range},
    retention::Retention,
    sequencer::{Precondition, Publish, PublishResult, SequencerTask, no_leader, not_leader},
    settings::Settings,
    times::{TimeSearch, TimedOffset},
};
use crate::{
    admission::{
        budget::{ByteBudget, overloaded, stopping},
        disk_space::DiskSpace,
        inflight::InflightLimiter,
    },
    env::{Clock, Tasks},
    raft::{Group, Proposal, ProposeError},
    telemetry::PartitionMetrics,
    util::channel::{Closed, Sender, channel},
};

/// The most publishes queued for the sequencer. The budgets bound their bytes.
const QUEUE_PUBLISHES: usize = 4096;
/// The largest envelope (header digest and key digest) of a batch.
const ENVELOPE_BYTES_MAX: usize = limits::DIGEST_BYTES_MAX + limits::KEY_DIGEST_BYTES_MAX;
/// How long a publish may wait for admission before it is refused.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts and settings of a [`Replica`].
pub struct ReplicaOptions {
    /// The topic.
    pub topic: TopicId,
    /// The partition's number within the topic.
    pub partition: PartitionId,
    /// The partition's Raft group, already started.
    pub group: Group<PartitionMachine>,
    /// The topic's configuration.
    pub config: TopicConfig,
    /// Whether the configuration has ever been changed.
    pub config_changed: bool,
    /// The node's free disk space.
    pub disk: Arc<DiskSpace>,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// This node's view of the named producers.
    pub claims: Arc<dyn Claims>,
    /// The replica's own tasks.
    pub tasks: Tasks,
    /// The node's budget of publish bytes in flight.
    pub node_budget: Arc<Semaphore>,
    /// The node's count of entries in flight.
    pub inflight: InflightLimiter,
    /// The node's access to the records of batches.
    pub opener: BatchOpener,
    /// Counts what the replica stores as a leader.
    pub metrics: PartitionMetrics,
    /// The partition's budget, in bytes.
    pub partition_bytes: usize,
}

/// A batch that a client wants to publish.
pub struct PublishBatch {
    /// The whole batch, not verified.
    pub batch: ChunkedBatch,
    /// The producer's digest of the record headers; valid or empty.
    pub digest: Bytes,
    /// The producer's digest of the record keys; valid or empty. Without it, the leader of a compacted topic reads the
    /// keys from the records.
    pub keys: Bytes,
    /// The batch is refused after this time, in milliseconds since the Unix epoch.
    pub deadline_unix_ms: Option<i64>,
    /// Whether publishes to other partitions wait until this one is admitted.
    pub blocks_other_partitions: bool,
    /// The batch is refused unless this holds when its turn comes.
    pub precondition: Option<Arc<dyn Precondition>>,
}

/// One partition's replica on this node.
pub struct Replica {
    topic: TopicId,
    partition: PartitionId,
    group: Arc<Group<PartitionMachine>>,
    settings: RwLock<Settings>,
    compactor: Compactor,
    retention: Retention,
    opener: BatchOpener,
    disk: Arc<DiskSpace>,
    /// Whether too few replicas have free disk space.
    is_quorum_disk_low: AtomicBool,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
    node_budget: Arc<Semaphore>,
    budget: ByteBudget,
    queue: Sender<Publish>,
}

impl Replica {
    /// Starts the sequencer on a running Raft group.
    pub fn start(options: ReplicaOptions) -> Arc<Self> {
        let ReplicaOptions { topic, partition, group, config, disk, clock, claims, tasks, .. } = options;
        let ReplicaOptions { node_budget, partition_bytes, config_changed, inflight, metrics, opener, .. } = options;
        let group = Arc::new(group);
        let (queue, publishes) = channel(QUEUE_PUBLISHES);
        let sequencer =
            SequencerTask { group: group.clone(), clock: clock.clone(), claims, inflight, metrics, publishes };
        tasks.spawn_until_done(sequencer.run(tasks.clone()));
        // The largest batch must fit together with its envelope, or it would never be admitted.
        let budget = ByteBudget::new(partition_bytes + ENVELOPE_BYTES_MAX, clock.clone());
        let settings = RwLock::new(Settings::new(config, config_changed, clock.now()));
        let (compactor, retention) = (Compactor::new(group.clone(), tasks.clone()), Retention::new(group.clone()));
        Arc::new(Self {
            topic,
            partition,
            group,
            settings,
            compactor,
            retention,
            opener,
            disk,
            is_quorum_disk_low: AtomicBool::new(false),
            clock,
            tasks,
            node_budget,
            budget,
            queue,
        })
    }

    /// The topic.
    pub fn topic(&self) -> TopicId {
        self.topic
    }

    /// The partition's number within the topic.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The partition's Raft group.
    pub fn group(&self) -> &Arc<Group<PartitionMachine>> {
        &self.group
    }

    /// The id of the Raft group.
    pub fn group_id(&self) -> GroupId {
        self.group.id()
    }

    /// The replica's compactor.
    pub fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    /// The replica's retention.
    pub fn retention(&self) -> &Retention {
        &self.retention
    }

    pub(super) fn opener(&self) -> &BatchOpener {
        &self.opener
    }

    /// The topic's configuration.
    pub fn config(&self) -> TopicConfig {
        self.settings.read().config()
    }

    /// Whether publishes are acknowledged after the fsync.
    pub fn is_fsynced(&self) -> bool {
        self.config().durability == Durability::Fsync
    }

    /// Log start and high watermark.
    pub fn bounds(&self) -> (Offset, Offset) {
        offsets::bounds(&self.group)
    }

    /// Verifies a batch, waits for admission and queues it. `respond` is called exactly once, also on refusal. Not
    /// cancel safe: a cancelled call may have queued the batch.
    pub async fn publish(&self, request: PublishBatch, respond: Box<dyn FnOnce(PublishResult) + Send>) {
        let PublishBatch { batch, digest, keys, deadline_unix_ms, blocks_other_partitions, precondition } = request;
        let leadership = self.group.leadership();
        if !leadership.is_self && leadership.leader.is_some() {
            return respond(Err(not_leader(leadership)));
        }
        let compacts = self.config().cleanup.compacts();
        let keys = if compacts { keys } else { Bytes::new() };
        let checked = self.check(&batch).and_then(|header| inspect::check_key_digest(&header, &keys).map(|()| header));
        let mut header = match checked {
            Ok(header) => header,
            Err(refusal) => return respond(Err(refusal)),
        };
        let needs_keys = compacts && keys.is_empty();
        if needs_keys || inspect::lacks_max_timestamp(&header) {
            // Boxed, so that the future of every other publish stays small.
            match Box::pin(inspect::read_records(&self.opener, &batch, needs_keys)).await {
                Ok(max_timestamp_ms) => header.max_timestamp_ms = max_timestamp_ms,
                Err(refusal) => return respond(Err(refusal)),
            }
        }
        let bytes = u32::try_from(batch.len() + digest.len() + keys.len()).unwrap_or(u32::MAX);
        let permits =
            match tokio::time::timeout(ADMISSION_TIMEOUT, self.acquire_budget(bytes, blocks_other_partitions)).await {
                Ok(Ok(permits)) => permits,
                Ok(Err(refusal)) => return respond(Err(refusal)),
                Err(_) => return respond(Err(overloaded())),
            };
        let publish = Publish { header, batch, digest, keys, deadline_unix_ms, precondition, respond, permits };
        if let Err(Closed(publish)) = self.queue.send(publish).await {
            (publish.respond)(Err(stopping()));
        }
    }

    /// Waits for `bytes` of the partition's budget and the node's budget, and takes them. Cancel safe.
    async fn acquire_budget(
        &self,
        bytes: u32,
        blocks_other_partitions: bool,
    ) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        let partition = self.budget.take(bytes, blocks_other_partitions, || self.group.shared().watch()).await?;
        // All partitions share this budget, so blocking every stream is intended.
        let node = self.node_budget.clone().acquire_many_owned(bytes).await.map_err(|_| stopping())?;
        Ok([partition, node])
    }

    pub(super) fn check_disk(&self) -> Result<(), Refusal> {
        if self.disk.is_low() {
            let message = "the disk is nearly full: publishes are refused until space is freed; reads continue";
            return Err(Refusal::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)));
        }
        if self.is_quorum_disk_low.load(Relaxed) {
            let message = "the disk is nearly full on most nodes that have this partition: publishes are refused until \
                           space is freed there; reads continue";
            // Not `DiskFull`: this node is healthy.
            return Err(Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1)));
        }
        Ok(())
    }

    /// Records whether too few replicas have free disk space. The leader refuses publishes in that case.
    pub fn set_quorum_disk_low(&self, is_low: bool) {
        self.is_quorum_disk_low.store(is_low, Relaxed);
    }

    fn check(&self, batch: &ChunkedBatch) -> Result<BatchHeader, Refusal> {
        self.check_disk()?;
        self.group.require_one_history()?;
        let limit = self.settings.read().batch_bytes_max(|| self.clock.now()) as usize;
        if batch.len() > limit {
            let message = format!("a batch of {} bytes is over the topic's limit of {limit}", batch.len());
            return Err(Refusal::new(Reason::BatchTooLarge, message));
        }
        batch.verify(limit).map_err(Refusal::from)
    }

    /// Checks that this replica is the leader and has applied everything committed in earlier terms.
    ///
    /// # Errors
    /// [`Reason::NotLeader`]; [`Reason::NoLeader`] until the first entry of its term is applied, because its high
    /// watermark may be below the one that the previous leader showed to readers.
    pub fn require_leading(&self) -> Result<(), Refusal> {
        let leadership = self.group.leadership();
        if !leadership.is_self {
            return Err(not_leader(leadership));
        }
        if self.group.shared().applied().at.term != leadership.term {
            return Err(no_leader());
        }
        self.group.require_one_history()
    }

    /// Waits at most `timeout` for the high watermark to reach `offset`. A follower can be slightly behind the replica
    /// that a consumer last read from. Cancel safe.
    pub async fn wait_for_offset(&self, offset: Offset, timeout: Duration) {
        let (mut applied, _guard) = (self.group.shared().watch(), self.group.register_reader());
        // On a timeout or a stop, the caller's next request reports the error.
        let _ = tokio::time::timeout(timeout, applied.wait_for(|state| state.mark >= offset.get())).await;
    }

    /// A reader from `offset`.
    ///
    /// # Errors
    /// [`Reason::OffsetOutOfRange`].
    pub fn reader(self: &Arc<Self>, offset: Offset) -> Result<Reader, Refusal> {
        let (log_start, high_watermark) = self.bounds();
        if offset < log_start || offset > high_watermark {
            return Err(out_of_range(offset, log_start, high_watermark));
        }
        Ok(Reader::new(self.clone(), offset))
    }

    /// Returns the base offset of the first batch with a record at or after `time_ms`, or the high watermark if there
    /// is none. Timestamps can be in any order: the log's time index leads from one candidate entry to the next, and
    /// nothing between them is read. A batch whose maximum timestamp is not known matches every time.
    pub async fn offset_at(&self, time_ms: i64) -> Result<Offset, Refusal> {
        let (log_start, high_watermark) = self.bounds();
        let unreadable = |error: busbar_storage::ReadError| {
            Refusal::new(Reason::Internal, format!("the time index can't be read: {error}"))
        };
        let mut from = LogIndex::new(0);
        while let Some(found) = self.group.log().find_time_from(from.get(), time_ms).await.map_err(unreadable)? {
            let found = LogIndex::new(found);
            // Usually reads just that entry. A rejected entry holds no records.
            let (entries, next) = self.group.read_records(found, 1).await.map_err(unreadable)?;
            for entry in entries.iter().filter(|entry| !self.group.shared().read().is_rejected(entry.index)) {
                let Ok(EntryHead::Batches { batches, .. }) = EntryHead::decode(&entry.head) else { continue };
                if let Some(batch) = batches.iter().find(|batch| batch.latest_time_ms() >= time_ms) {
                    return Ok(batch.base_offset.max(log_start));
                }
            }
            if next <= found {
                break; // not applied yet
            }
            from = next;
        }
        Ok(high_watermark)
    }

    /// The first record whose timestamp is at or after `time_ms`. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn first_record_at(&self, time_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        TimeSearch::new(&self.group, &self.opener).first_at(time_ms).await
    }

    /// The first record with the largest timestamp; `None` if no record has a timestamp. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn record_with_max_timestamp(&self) -> Result<Option<TimedOffset>, Refusal> {
        TimeSearch::new(&self.group, &self.opener).latest().await
    }

    /// Moves the log start on every replica. Only the leader can do this.
    pub async fn trim(&self, log_start: Offset) -> Result<(), ProposeError> {
        let head = EntryHead::Trim { log_start }.encode();
        let head_len = u32::try_from(head.len()).unwrap_or(u32::MAX);
        let mark = self.group.mark();
        let proposal = Proposal { mark, time_ms: Proposal::NO_TIME, head_len, payload: head };
        self.group.propose(proposal).await.map(drop)
    }

    /// Applies the topic's new configuration at once. Only a smaller batch limit has a grace period, for batches in
    /// flight.
    pub fn reconfigure(&self, config: TopicConfig) {
        self.settings.write().change(config, self.clock.now());
    }

    /// Stops the sequencer and the Raft group, and keeps the log.
    pub async fn stop(&self, checkpoint: bool) {
        self.budget.close();
        if checkpoint {
            self.group.checkpoint().await;
        }
        self.group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
    }
}
