//! One partition's replica on this node: admission of publishes, bounds, readers, and what upkeep needs.
//!
//! Bytes are admitted before they are kept: a publish waits for room in the partition's and in the node's budget, and what
//! waits too long is refused with a delay. Nothing here queues without a bound.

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
    batch::{BatchHeader, Pieces},
    compaction::KeyDigest,
    limits,
};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Claims,
    cleaner::Cleaning,
    reader::{Reader, out_of_range},
    sequencer::{Publish, PublishResult, SequencerTask, no_leader, not_leader},
    settings::Settings,
};
use crate::{
    admission::{
        budget::{ByteBudget, overloaded, stopping},
        disk_space::DiskSpace,
        inflight::InflightLimiter,
    },
    env::{Clock, Tasks},
    raft::{Group, Proposal, ProposeError},
    util::channel::{Closed, Sender, channel},
};

/// Publishes queued before the sequencer; their bytes are bounded by the budgets.
const QUEUE_PUBLISHES: usize = 4096;
/// What may be told beside a batch.
const BESIDE_BYTES_MAX: usize = limits::DIGEST_BYTES_MAX + limits::KEY_DIGEST_BYTES_MAX;
/// How long a publish may wait for room before it is refused.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);

/// What a replica is made of.
pub struct ReplicaOptions {
    /// The topic.
    pub topic: TopicId,
    /// Number within the topic.
    pub partition: PartitionId,
    /// Its raft group, started.
    pub group: Group<PartitionMachine>,
    /// The topic's configuration.
    pub config: TopicConfig,
    /// Whether that was ever changed.
    pub config_changed: bool,
    /// The node's disk.
    pub disk: Arc<DiskSpace>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// What the cluster knows of named producers.
    pub claims: Arc<dyn Claims>,
    /// The replica's own tasks.
    pub tasks: Tasks,
    /// The node's budget of publish bytes under way.
    pub node_budget: Arc<Semaphore>,
    /// The node's entries under way.
    pub inflight: InflightLimiter,
    /// The partition's budget, in bytes.
    pub partition_bytes: usize,
}

/// What a client wants stored.
pub struct PublishBatch {
    /// The whole batch, not verified.
    pub batch: Pieces,
    /// What its producer told of its records' headers; sound, or empty.
    pub digest: Bytes,
    /// What it told of their keys; sound, or empty.
    pub keys: Bytes,
    /// Refuse instead of store after this time, milliseconds since the Unix epoch.
    pub deadline_unix_ms: Option<i64>,
    /// Whether publishes for other partitions wait until this one is taken.
    pub blocks_other_partitions: bool,
}

/// See the module.
pub struct Replica {
    topic: TopicId,
    partition: PartitionId,
    group: Arc<Group<PartitionMachine>>,
    settings: RwLock<Settings>,
    pub(super) cleaning: Mutex<Cleaning>,
    /// The last entry of the segment that retention has looked at last, and when its records were taken.
    pub(super) last_dated: Mutex<Option<(u64, i64)>>,
    disk: Arc<DiskSpace>,
    /// Too few of its replicas have room on their disks.
    is_short_of_disks: AtomicBool,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
    node_budget: Arc<Semaphore>,
    room: ByteBudget,
    queue: Sender<Publish>,
}

impl Replica {
    /// Starts the sequencer over a started group.
    pub fn start(options: ReplicaOptions) -> Arc<Self> {
        let ReplicaOptions { topic, partition, group, config, disk, clock, claims, tasks, .. } = options;
        let ReplicaOptions { node_budget, partition_bytes, config_changed, inflight, .. } = options;
        let group = Arc::new(group);
        let (queue, publishes) = channel(QUEUE_PUBLISHES);
        let sequencer = SequencerTask { group: group.clone(), clock: clock.clone(), claims, inflight, publishes };
        tasks.spawn_until_done(sequencer.run(tasks.clone()));
        // The largest batch allowed has room with all that may be told beside it: else it would wait in vain.
        let room = ByteBudget::new(partition_bytes + BESIDE_BYTES_MAX, clock.clone());
        let settings = RwLock::new(Settings::new(config, config_changed, clock.now()));
        Arc::new(Self {
            topic,
            partition,
            group,
            settings,
            cleaning: Mutex::default(),
            last_dated: Mutex::default(),
            disk,
            is_short_of_disks: AtomicBool::new(false),
            clock,
            tasks,
            node_budget,
            room,
            queue,
        })
    }

    /// The topic.
    pub fn topic(&self) -> TopicId {
        self.topic
    }

    /// Number within the topic.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Its raft group.
    pub fn group(&self) -> &Arc<Group<PartitionMachine>> {
        &self.group
    }

    /// Its raft group's id.
    pub fn group_id(&self) -> GroupId {
        self.group.id()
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
        let machine = self.group.shared().read();
        (machine.log_start(), machine.high_watermark())
    }

    /// Verifies a batch, waits for room and queues it; `answer` is called once with the outcome, also on refusal.
    /// Not cancel safe: a cancelled call may have queued it.
    pub async fn publish(&self, offered: PublishBatch, answer: Box<dyn FnOnce(PublishResult) + Send>) {
        let PublishBatch { batch, digest, keys, deadline_unix_ms, blocks_other_partitions } = offered;
        let leadership = self.group.leadership();
        if !leadership.is_self && leadership.leader.is_some() {
            return answer(Err(not_leader(leadership)));
        }
        let checked = self.check(&batch).and_then(|header| Ok((header, self.check_keys(&header, keys)?)));
        let (header, keys) = match checked {
            Ok(checked) => checked,
            Err(refusal) => return answer(Err(refusal)),
        };
        let bytes = u32::try_from(batch.len() + digest.len() + keys.len()).unwrap_or(u32::MAX);
        let permits = match tokio::time::timeout(ADMISSION_WAIT, self.admitted(bytes, blocks_other_partitions)).await {
            Ok(Ok(permits)) => permits,
            Ok(Err(refusal)) => return answer(Err(refusal)),
            Err(_) => return answer(Err(overloaded())),
        };
        let publish = Publish { header, batch, digest, keys, deadline_unix_ms, answer, permits };
        if let Err(Closed(publish)) = self.queue.send(publish).await {
            (publish.answer)(Err(stopping()));
        }
    }

    /// Takes so many bytes out of the partition's and the node's budget, once they are there. Cancel safe.
    async fn admitted(&self, bytes: u32, blocks_other_partitions: bool) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        let partition = self.room.take(bytes, blocks_other_partitions, || self.group.shared().watch()).await?;
        // Spent by all partitions together: that all streams wait is what it is for.
        let node = self.node_budget.clone().acquire_many_owned(bytes).await.map_err(|_| stopping())?;
        Ok([partition, node])
    }

    pub(super) fn check_disk(&self) -> Result<(), Refusal> {
        if self.disk.is_low() {
            let message = "the disk is nearly full: publishes are refused until space is freed; reads go on";
            return Err(Refusal::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)));
        }
        if self.is_short_of_disks.load(Relaxed) {
            let message = "the disk is nearly full on most nodes that have this partition: publishes are refused until \
                           space is freed there; reads go on";
            // Nothing is wrong with this node.
            return Err(Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1)));
        }
        Ok(())
    }

    /// Notes whether too few of its replicas have room on their disks: then a leader takes no records, either.
    pub fn note_short_of_disks(&self, is_short: bool) {
        self.is_short_of_disks.store(is_short, Relaxed);
    }

    fn check(&self, batch: &Pieces) -> Result<BatchHeader, Refusal> {
        self.check_disk()?;
        let limit = self.settings.read().batch_bytes_max(|| self.clock.now()) as usize;
        if batch.len() > limit {
            let message = format!("a batch of {} bytes is over the topic's limit of {limit}", batch.len());
            return Err(Refusal::new(Reason::BatchTooLarge, message));
        }
        batch.verify(limit).map_err(|error| Refusal::new(Reason::CorruptBatch, error.to_string()))
    }

    /// What is stored of the keys: nothing, unless the topic is compacted.
    fn check_keys(&self, header: &BatchHeader, keys: Bytes) -> Result<Bytes, Refusal> {
        if !self.config().cleanup.compacts() {
            return Ok(Bytes::new());
        }
        let told = KeyDigest::decode(&keys).map_or(0, |digest| digest.len());
        if keys.is_empty() || told != header.record_count as usize {
            let message = format!(
                "the topic is compacted, and of a batch of {} records the keys of {told} were told: each record needs a key, \
                 and its producer a client that knows of compaction (at most {} records a batch)",
                header.record_count,
                limits::COMPACTED_BATCH_RECORDS_MAX
            );
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        Ok(keys)
    }

    /// Whether this replica leads and knows everything that was committed before it did.
    ///
    /// # Errors
    /// [`Reason::NotLeader`]; [`Reason::NoLeader`] while the first entry of its term is not applied: until then its
    /// high watermark may be below what its predecessor has shown to readers.
    pub fn require_leading(&self) -> Result<(), Refusal> {
        let leadership = self.group.leadership();
        if !leadership.is_self {
            return Err(not_leader(leadership));
        }
        if self.group.shared().applied().at.term != leadership.term {
            return Err(no_leader());
        }
        Ok(())
    }

    /// Waits until the high watermark is at `offset`, or so long at most: a replica that does not lead is a little
    /// behind those that a reader may come from. Cancel safe.
    pub async fn reaches(&self, offset: Offset, patience: Duration) {
        let (mut applied, _seat) = (self.group.shared().watch(), self.group.register_reader());
        // Too late, or stopped: what is asked for next says so.
        let _ = tokio::time::timeout(patience, applied.wait_for(|state| state.mark >= offset.get())).await;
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

    /// The offset of the first record at or after a time, as far as batches tell; the high watermark if there is none.
    /// Records may have any times, in any order: the log's own index leads from one entry that may have such a record to the
    /// next, and nothing between them is read.
    pub async fn offset_at(&self, time_ms: i64) -> Result<Offset, Refusal> {
        let (log_start, high_watermark) = self.bounds();
        let unreadable = |error: busbar_storage::ReadError| {
            Refusal::new(Reason::Internal, format!("the time index can't be read: {error}"))
        };
        let mut from = LogIndex::new(0);
        while let Some(found) = self.group.log().find_time_from(from.get(), time_ms).await.map_err(unreadable)? {
            let found = LogIndex::new(found);
            // That one alone, as a rule. It has no such record if it was voided.
            let (entries, next) = self.group.read_records(found, 1).await.map_err(unreadable)?;
            for entry in entries.iter().filter(|entry| !self.group.shared().read().is_rejected(entry.index)) {
                let Ok(EntryHead::Batches { batches, .. }) = EntryHead::decode(&entry.head) else { continue };
                if let Some(batch) = batches.iter().find(|batch| batch.max_timestamp_ms >= time_ms) {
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

    /// Moves the log start, on every replica. Only on the leader.
    pub async fn trim(&self, log_start: Offset) -> Result<(), ProposeError> {
        let head = EntryHead::Trim { log_start }.encode();
        let head_len = u32::try_from(head.len()).unwrap_or(u32::MAX);
        let mark = self.group.mark();
        let proposal = Proposal { mark, time_ms: Proposal::NO_TIME, head_len, payload: head };
        self.group.propose(proposal).await.map(drop)
    }

    /// Takes the topic's new configuration: it counts at once, but for a smaller limit of batches, which leaves some time
    /// to those on their way.
    pub fn reconfigure(&self, config: TopicConfig) {
        self.settings.write().change(config, self.clock.now());
    }

    /// Stops the sequencer and the group. The log stays.
    pub async fn stop(&self, checkpoint: bool) {
        self.room.close();
        if checkpoint {
            self.group.checkpoint().await;
        }
        self.group.stop().await;
        self.tasks.shutdown(Duration::from_secs(5)).await;
    }
}
