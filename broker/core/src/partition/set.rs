//! This node's replica of a Raft group with records. It has what the partitions of the set have in common: the log, the
//! sequencer, the settings and the publish budget. A [`Replica`] is one of these partitions.
//!
//! Bytes are admitted before they are queued. A publish waits for the group's budget and the node's budget. If it waits
//! too long, it is refused with a retry delay. Every queue here is bounded.

mod erasures;
mod expiries;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_machine::{
    catalog::{Durability, TimeConfig, TopicConfig},
    partition::{Applied, BatchSummary, EntryHead, Payload, SetMachine, Slot, TombstoneHorizon, Verified},
    transaction::Marker,
};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    ErrorCode, GroupId, LogIndex, Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{BatchHeader, ChunkedBatch},
    compaction::Keyed,
};
use busbar_storage::ReadError;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce, oneshot, watch};

use super::{
    Claims, Replica,
    compactor::{CompactionError, CompactionOptions, CompactionStats, Compactor, limit_to_uploaded},
    conditions::{KeyedWrite, OpenLookups, PreparedConditions},
    due_index::DueIndexes,
    gate::PublishGate,
    inspect,
    key_expiry::LevelSource,
    key_index::{IndexOptions, KeyIndex, KeyIndexStore},
    log::{self, PartitionLog, Reclaimer, entry},
    opener::BatchOpener,
    read_index::ReadIndexRounds,
    record_times::RecordTimes,
    remote::RemoteLog,
    request::{Publish, PublishBatch, Request, Respond},
    sequencer::{SequencerTask, not_leader, require_leading},
    settings::Settings,
};
use crate::{
    admission::{
        budget::{ByteBudget, overloaded, stopping},
        disk_space::DiskSpace,
        inflight::InflightLimiter,
        storage::Charge,
    },
    env::{Clock, StateStore, Tasks},
    raft::{self, Group, Proposal, ProposeError},
    remote::Dir,
    telemetry::PartitionMetrics,
    util::channel::{Closed, Sender, channel},
};

/// The most publishes queued for the sequencer. The budgets bound their bytes.
const QUEUE_PUBLISHES: usize = 4096;
/// How long the first publishes wait for their quota's usage. Another replica that can't open must not stop them.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(3);
/// The most markers in one request, so that it fits into an entry.
const REQUEST_MARKERS_MAX: usize = 4096;
/// How long a publish may wait for admission before it is refused.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts and settings of a [`PartitionSet`].
pub struct SetOptions {
    /// The topic.
    pub topic: TopicId,
    /// The number of the topic's partitions. Only a topic with a key index uses it, and such a topic can't grow.
    pub topic_partitions: u32,
    /// The partitions of the group: ascending, and at least one.
    pub partitions: Vec<PartitionId>,
    /// The Raft group, already started.
    pub group: Group<SetMachine>,
    /// The topic's configuration.
    pub config: TopicConfig,
    /// Whether the configuration has ever been changed.
    pub config_changed: bool,
    /// The store for a shared group's section index.
    pub store: Arc<dyn StateStore>,
    /// The store for the key index and the due indexes.
    pub key_store: Arc<KeyIndexStore>,
    /// The group's directory in the bucket.
    pub remote_dir: Dir,
    /// The node's free disk space.
    pub disk: Arc<DiskSpace>,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// This node's view of the named producers.
    pub claims: Arc<dyn Claims>,
    /// The cluster's feature level.
    pub level: LevelSource,
    /// The replica's own tasks.
    pub tasks: Tasks,
    /// The node's budget of publish bytes in flight.
    pub node_budget: Arc<Semaphore>,
    /// The total size of `node_budget`.
    pub node_budget_bytes: usize,
    /// The node's count of entries in flight.
    pub inflight: InflightLimiter,
    /// The node's access to the records of batches.
    pub opener: BatchOpener,
    /// Counts what the replica stores as a leader.
    pub metrics: PartitionMetrics,
    /// The group's budget, in bytes.
    pub budget_bytes: usize,
    /// Whether a storage quota limits the topic's bytes.
    pub has_quota: bool,
}

/// This node's replica of the partitions that one Raft group holds.
pub struct PartitionSet {
    topic: TopicId,
    topic_partitions: u32,
    partitions: Vec<PartitionId>,
    group: Arc<Group<SetMachine>>,
    /// In the order of `partitions`.
    logs: Arc<[PartitionLog]>,
    key_index: Option<Arc<KeyIndex>>,
    pub(super) due_indexes: DueIndexes,
    settings: RwLock<Settings>,
    compactor: Compactor,
    reclaimer: Reclaimer,
    remote: RemoteLog,
    opener: BatchOpener,
    disk: Arc<DiskSpace>,
    /// Whether too few replicas have free disk space.
    is_quorum_disk_low: AtomicBool,
    /// Whether the topic is in the trash.
    is_in_trash: watch::Sender<bool>,
    /// The storage quota of the topic.
    quota: RwLock<Option<Charge>>,
    /// Unset from the start until the quota's usage is known. Otherwise each restart would open a full quota.
    quota_known: SetOnce<()>,
    /// Whether a trim has asked for an extra erasure run.
    is_erasure_requested: AtomicBool,
    erasures: erasures::HiddenRecords,
    /// The bytes that clients have published and read since the planner last asked.
    traffic_bytes: AtomicU64,
    clock: Arc<dyn Clock>,
    level: LevelSource,
    tasks: Tasks,
    node_budget: Arc<Semaphore>,
    node_budget_bytes: u32,
    budget: ByteBudget,
    gate: PublishGate,
    lookups: Arc<OpenLookups>,
    read_index_rounds: ReadIndexRounds,
    queue: Sender<Request>,
}

impl PartitionSet {
    /// Starts the sequencer on a running Raft group, and opens the partitions' logs.
    pub fn start(options: SetOptions) -> Arc<Self> {
        let SetOptions { topic, partitions, group, config, store, disk, clock, claims, tasks, .. } = options;
        let SetOptions { node_budget, budget_bytes, config_changed, inflight, metrics, opener, .. } = options;
        let group = Arc::new(group);
        let set_size = set_size(&partitions);
        let (queue, requests) = channel(QUEUE_PUBLISHES);
        let lookups = Arc::<OpenLookups>::default();
        let sequencer = SequencerTask {
            group: group.clone(),
            set_size,
            clock: clock.clone(),
            claims,
            lookups: lookups.clone(),
            inflight,
            metrics,
            requests,
        };
        tasks.spawn_until_done(sequencer.run(tasks.clone()));

        let logs: Arc<[PartitionLog]> = PartitionLog::open_all(&group, &partitions, store, &tasks).into();
        let key_store = options.key_store;
        let due_indexes = DueIndexes::new(key_store.clone(), disk.clone(), clock.clone(), partitions.len());
        let key_index = config.key_index.then(|| {
            let options = IndexOptions {
                group: group.clone(),
                logs: logs.clone(),
                store: key_store,
                opener: opener.clone(),
                disk: disk.clone(),
                is_compacted: config.cleanup.compacts(),
            };
            KeyIndex::start(options, &tasks)
        });
        Arc::new(Self {
            topic,
            topic_partitions: options.topic_partitions,
            logs,
            key_index,
            due_indexes,
            partitions,
            settings: RwLock::new(Settings::new(config, config_changed, clock.now())),
            compactor: Compactor::new(group.clone(), opener.unpacker().clone()),
            reclaimer: Reclaimer::new(group.clone(), config.durability == Durability::Fsync),
            remote: RemoteLog::new(options.remote_dir),
            group,
            opener,
            disk,
            is_quorum_disk_low: AtomicBool::new(false),
            is_in_trash: watch::Sender::new(false),
            quota: RwLock::new(None),
            quota_known: SetOnce::new_with((!options.has_quota).then_some(())),
            is_erasure_requested: AtomicBool::new(false),
            erasures: erasures::HiddenRecords::default(),
            traffic_bytes: AtomicU64::new(0),
            budget: ByteBudget::new(budget_bytes, clock.clone()),
            gate: PublishGate::default(),
            lookups,
            read_index_rounds: ReadIndexRounds::default(),
            clock,
            level: options.level,
            tasks,
            node_budget,
            node_budget_bytes: options.node_budget_bytes.try_into().unwrap_or(u32::MAX),
            queue,
        })
    }

    /// The topic.
    pub fn topic(&self) -> TopicId {
        self.topic
    }

    /// The partitions, ascending.
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// See [`SetOptions::topic_partitions`].
    pub(crate) fn topic_partitions(&self) -> u32 {
        self.topic_partitions
    }

    /// Whether the group has several partitions.
    pub fn is_shared(&self) -> bool {
        self.partitions.len() > 1
    }

    /// The tasks that end with the replica.
    pub(super) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// The number of the group's partitions.
    pub(super) fn size(&self) -> u32 {
        set_size(&self.partitions)
    }

    /// One of the partitions; `None` if it is in another group.
    pub fn replica(self: &Arc<Self>, partition: PartitionId) -> Option<Arc<Replica>> {
        self.partitions.binary_search(&partition).ok().map(|position| Replica::new(self.clone(), position))
    }

    /// All partitions, ascending.
    pub fn replicas(self: &Arc<Self>) -> Vec<Arc<Replica>> {
        (0..self.partitions.len()).map(|position| Replica::new(self.clone(), position)).collect()
    }

    /// The place of one of the partitions in the group's state.
    fn slot(&self, partition: PartitionId) -> Slot {
        self.is_shared().then_some(partition)
    }

    /// The Raft group.
    pub fn group(&self) -> &Arc<Group<SetMachine>> {
        &self.group
    }

    /// The id of the Raft group.
    pub fn group_id(&self) -> GroupId {
        self.group.id()
    }

    /// The compactor of all its partitions.
    pub fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    /// Compacts all sealed segments. Cancel safe: the next run does the remaining work.
    ///
    /// # Errors
    /// [`CompactionError`].
    pub async fn compact(&self, options: &CompactionOptions, now_ms: i64) -> Result<CompactionStats, CompactionError> {
        // `CompactPastKeyIndex` is a deliberate bug for the simulator's self-test.
        let index = self.key_index().filter(|_| !planted(Bug::CompactPastKeyIndex));
        let index_stored = match index {
            Some(index) => index.store_applied().await.map_err(CompactionError::KeyIndex),
            None => Ok(()),
        };

        // An index that can't be stored, perhaps for lack of space, still lets the older segments be compacted.
        let compacted = self.compactor.compact(&self.logs, index.map(KeyIndex::stored_end), options, now_ms).await;
        // Even if this run has changed nothing: a restart may have interrupted the previous one.
        self.logs[0].refresh().await;
        index_stored.and(compacted)
    }

    /// `None` if the topic has no key index.
    pub(crate) fn key_index(&self) -> Option<&KeyIndex> {
        self.key_index.as_deref()
    }

    /// Whether the topic has a key index, and this replica's is being built or is stuck.
    pub(crate) fn is_key_index_unavailable(&self) -> bool {
        self.key_index().is_some_and(|index| !index.is_running())
    }

    /// About how much of the disk the key index and the due indexes take.
    pub(crate) fn key_index_bytes(&self) -> u64 {
        self.key_index().map_or(0, KeyIndex::size_bytes) + self.due_indexes.size_bytes()
    }

    /// Slows publishers while a running builder of the key index lags. Returns at once during a rebuild. Cancel safe.
    pub(crate) async fn wait_for_key_index(&self) {
        if let Some(index) = self.key_index().filter(|index| index.is_lagging()) {
            Box::pin(index.wait_while_lagging()).await;
        }
    }

    /// Proposes the result of [`Compactor::next_horizons`].
    ///
    /// A horizon is the offset below which compaction may drop tombstones. The bucket may have older records of a
    /// tombstone's key, so the horizon must not pass the uploaded records: a restore would bring the key back. While
    /// the compacted log is uploaded again (`is_replacing`), no horizon moves.
    pub async fn set_horizons(&self, mut horizons: Vec<(Slot, TombstoneHorizon)>) -> Result<(), ProposeError> {
        if self.config().remote.is_enabled {
            let is_replacing = self.remote.status.lock().is_replacing;
            let machine = self.group.machine().read();
            horizons.retain_mut(|(slot, it)| !is_replacing && limit_to_uploaded(it, machine.partition(*slot)));
        }
        let sole = self.partitions[0];
        let heads = horizons.into_iter().map(|(slot, it)| (slot.unwrap_or(sole), EntryHead::TombstoneHorizon(it)));
        let heads: Vec<_> = heads.collect();
        self.propose(heads).await.map(drop)
    }

    /// Removes the deleted records of a shared group from its segments.
    pub(crate) fn reclaimer(&self) -> &Reclaimer {
        &self.reclaimer
    }

    /// What the group has in the bucket.
    pub fn remote(&self) -> &RemoteLog {
        &self.remote
    }

    /// Whether any stable record is not in the bucket.
    pub(crate) fn has_records_to_upload(&self) -> bool {
        self.group.machine().read().partitions().any(|(_, state)| state.upload_start() < state.last_stable_offset())
    }

    /// Closes the group to the publishes of all protocols. Markers pass, so that open transactions can end.
    pub(crate) fn gate(&self) -> &PublishGate {
        &self.gate
    }

    /// Lets concurrent linearizable reads share a read index.
    pub(crate) fn read_index_rounds(&self) -> &ReadIndexRounds {
        &self.read_index_rounds
    }

    pub(super) fn lookups(&self) -> &Arc<OpenLookups> {
        &self.lookups
    }

    /// Whether any admitted publish waits for its response.
    pub(crate) fn has_publishes(&self) -> bool {
        self.budget.is_in_use()
    }

    pub(super) fn log(&self, position: usize) -> &PartitionLog {
        &self.logs[position]
    }

    pub(crate) fn opener(&self) -> &BatchOpener {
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

    /// Each partition with its log start and high watermark.
    pub fn bounds(&self) -> Vec<(PartitionId, Offset, Offset)> {
        let machine = self.group.machine().read();
        let bounds = |&partition: &PartitionId| {
            let state = machine.partition(self.slot(partition));
            (partition, state.log_start(), state.high_watermark())
        };
        self.partitions.iter().map(bounds).collect()
    }

    /// The offset and the stamp of a partition's tombstone horizon.
    pub(crate) fn tombstone_horizon(&self, partition: PartitionId) -> (Offset, i64) {
        let machine = self.group.machine().read();
        let horizon = machine.partition(self.slot(partition)).tombstone_horizon();
        (horizon.offset, horizon.stamped_ms)
    }

    pub(crate) fn add_traffic(&self, bytes: usize) {
        self.traffic_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn take_traffic(&self) -> u64 {
        self.traffic_bytes.swap(0, Relaxed)
    }

    /// Verifies a batch, reads its records if the topic needs their keys or times, waits for the budgets, and queues
    /// the batch for the sequencer. See [`Replica::publish`].
    pub(super) async fn publish(
        &self,
        slot: Slot,
        verified: Option<Verified>,
        request: PublishBatch,
        conditions: Option<PreparedConditions>,
        respond: Respond,
    ) {
        let PublishBatch { batch, digest, keys, mut scan, deadline_unix_ms, precondition, .. } = request;
        let blocks_other_partitions = request.blocks_other_partitions;
        let leadership = self.group.leadership();
        // During an election the publish goes on to the sequencer, because this node may win.
        if !leadership.is_self && leadership.leader.is_some() {
            return respond(Err(not_leader(leadership)));
        }

        let TopicConfig { cleanup, times: time_config, key_index, .. } = self.config();
        // `keys` is the producer's digest of the record keys, which only compaction uses. With a key index, a wrong
        // digest could make compaction remove a key's last record.
        let compacts = cleanup.compacts();
        let keys = if compacts && !key_index { keys } else { Bytes::new() };
        let checked = self.check(&batch, verified.is_some());
        let mut header = match checked.and_then(|header| inspect::check_key_digest(&header, &keys).map(|()| header)) {
            Ok(header) => header,
            Err(refusal) => return respond(Err(refusal)),
        };
        self.add_traffic(header.batch_length as usize);

        // The records are read only for what the header and the digest don't tell, and if the listener has not done so.
        // With a key index they are always read, but only after admission, because the hashes take memory.
        let needs_keys = compacts && keys.is_empty();
        let needs_times = time_config.bounds_timestamps();
        if !key_index && scan.is_none() && (needs_keys || needs_times || inspect::lacks_max_timestamp(&header)) {
            // Boxed, so that the future of every other publish stays small.
            match Box::pin(inspect::read_records(&self.opener, &batch, needs_keys, needs_times)).await {
                Ok(read) => scan = Some(read),
                Err(refusal) => return respond(Err(refusal)),
            }
        }

        if let Some(scan) = scan.filter(|_| !key_index) {
            let has_keys = if needs_keys { scan.require_keys() } else { Ok(()) };
            if let Err(refusal) = has_keys.and_then(|()| self.adopt_times(slot, &mut header, scan.times, &time_config))
            {
                return respond(Err(refusal));
            }
        }

        self.wait_for_key_index().await;
        self.wait_for_quota().await;
        let full = super::size_limit::admit(self, slot, batch.len(), &*self.clock).await;

        let mut quota = self.quota.read().clone();
        if let Some(quota) = quota.as_mut().filter(|it| compacts && !it.may_use_reserve && it.account.is_full()) {
            quota.may_use_reserve = Box::pin(inspect::has_only_tombstones(&self.opener, &batch)).await;
        }

        let hash_bytes = if key_index { header.record_count as usize * size_of::<Keyed>() } else { 0 };
        let bytes = u32::try_from(batch.len() + digest.len() + keys.len() + hash_bytes).unwrap_or(u32::MAX);
        let permits = match self.admit(bytes, blocks_other_partitions).await {
            Ok(permits) => permits,
            Err(refusal) => return respond(Err(refusal)),
        };

        let mut keyed = None;
        if key_index {
            match Box::pin(self.read_keys(slot, &batch, &mut header, &time_config)).await {
                Ok(hashes) => keyed = Some(Box::new(KeyedWrite { hashes, conditions })),
                Err(refusal) => return respond(Err(refusal)),
            }
        }

        // The gate comes after the budget, so that `has_publishes` sees every publish that has passed the gate.
        if let Err(refusal) = self.gate.require_open(|| self.clock.now()) {
            drop(permits);
            return respond(Err(refusal));
        }

        let stamps_time = time_config.stamps_append_time;
        let publish = Publish {
            slot,
            header,
            stamps_time,
            batch,
            digest,
            keys,
            deadline_unix_ms,
            precondition,
            keyed,
            verified,
            quota,
            full,
            respond,
            permits,
        };

        if let Err(Closed(request)) = self.queue.send(Request::Publish(publish)).await {
            request.refuse(stopping());
        }
    }

    /// Ends transactions in some of the partitions, and returns when all markers are applied. The markers share an
    /// entry, and pass every budget and a full disk. Cancel safe, and safe to repeat.
    pub async fn write_markers(&self, markers: Vec<(PartitionId, Marker)>) -> Result<(), Refusal> {
        self.group.require_one_history()?;
        self.settings.read().require_restored()?;
        for chunk in markers.chunks(REQUEST_MARKERS_MAX) {
            let mut request = Vec::new();
            let mut responses = Vec::new();
            for &(partition, marker) in chunk {
                if self.partitions.binary_search(&partition).is_err() {
                    let message = format!("partition {partition} is not in Raft group {}", self.group_id());
                    return Err(Refusal::new(Reason::InvalidArgument, message));
                }
                let (sender, response) = oneshot::channel::<super::PublishResult>();
                let respond: Respond = Box::new(move |result| drop(sender.send(result)));
                request.push((self.slot(partition), marker, respond));
                responses.push(response);
            }

            self.queue.send(Request::Markers(request)).await.map_err(|_| stopping())?;
            for response in responses {
                response.await.map_err(|_| stopping())??;
            }
        }
        Ok(())
    }

    /// Like [`Self::adopt_times`], for a topic with a key index. Also checks the keys, and returns their hashes.
    async fn read_keys(
        &self,
        slot: Slot,
        batch: &ChunkedBatch,
        header: &mut BatchHeader,
        config: &TimeConfig,
    ) -> Result<Vec<Keyed>, Refusal> {
        let partition = slot.unwrap_or(self.partitions[0]);
        // The retry of a stored batch must pass, even if the topic's keys no longer expire.
        let expiry = (!self.has_stored(slot, header)).then(|| self.key_expiry_support());
        let (times, hashes) = inspect::hash_keys(&self.opener, batch, partition, self.topic_partitions, expiry).await?;
        self.adopt_times(slot, header, times, config)?;
        Ok(hashes)
    }

    /// Puts the maximum of a batch's timestamps into its header, and checks them against the topic's bounds. The retry
    /// of a stored batch passes even if it has become too old, because a refusal would tell the producer that the batch
    /// is not stored.
    fn adopt_times(
        &self,
        slot: Slot,
        header: &mut BatchHeader,
        times: RecordTimes,
        config: &TimeConfig,
    ) -> Result<(), Refusal> {
        header.max_timestamp_ms = times.max_ms();
        if !config.bounds_timestamps() {
            return Ok(());
        }
        let checked = times.check(config, self.clock.unix_ms());
        checked.or_else(|refusal| if self.has_stored(slot, header) { Ok(()) } else { Err(refusal) })
    }

    /// Whether the batch repeats one that this replica has applied.
    pub(super) fn has_stored(&self, slot: Slot, header: &BatchHeader) -> bool {
        let machine = self.group.machine().read();
        let producer = machine.partition(slot).producer(header.producer_id);
        producer.is_some_and(|producer| producer.has_stored(&BatchSummary::of(header, Offset::ZERO)))
    }

    /// Whether a producer that has written within the last `time_ms` may be evicted.
    pub(super) fn may_evict_producers_within(&self, slot: Slot, time_ms: u64) -> bool {
        self.group.machine().read().partition(slot).may_evict_producers_within(time_ms)
    }

    /// Like [`Self::acquire_budget`], within [`ADMISSION_TIMEOUT`].
    async fn admit(&self, bytes: u32, blocks_other_partitions: bool) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        tokio::select! {
            biased;
            permits = self.acquire_budget(bytes, blocks_other_partitions) => permits,
            // Only a publish that waits creates a timer.
            () = async { tokio::time::sleep(ADMISSION_TIMEOUT).await } => Err(overloaded()),
        }
    }

    /// Waits for `bytes` of the group's budget and the node's budget, and takes them. Cancel safe.
    async fn acquire_budget(
        &self,
        bytes: u32,
        blocks_other_partitions: bool,
    ) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        let group = self.budget.take(bytes, blocks_other_partitions, || self.group.machine().watch()).await?;
        // All groups share this budget, so blocking every stream is intended.
        let bytes = bytes.min(self.node_budget_bytes);
        let node = self.node_budget.clone().acquire_many_owned(bytes).await.map_err(|_| stopping())?;
        Ok([group, node])
    }

    pub(crate) fn check_disk(&self) -> Result<(), Refusal> {
        if self.disk.is_low() {
            let message = "the disk is nearly full: publishes are refused until space is freed; reads continue";
            return Err(Refusal::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)));
        }
        if self.is_quorum_disk_low.load(Relaxed) {
            let message = "the disk is nearly full on most nodes that have this partition: publishes are refused until \
                           space is freed there; reads continue";
            // The code tells clients that this node is healthy.
            return Err(ErrorCode::QuorumDiskFull.refusal(message).retry_after(Duration::from_secs(1)));
        }
        Ok(())
    }

    /// Records whether too few replicas have free disk space. The leader refuses publishes in that case.
    pub fn set_quorum_disk_low(&self, is_low: bool) {
        self.is_quorum_disk_low.store(is_low, Relaxed);
    }

    pub(crate) fn quota_needs_space(&self) -> bool {
        self.quota.read().as_ref().is_some_and(|quota| quota.account.needs_space())
    }

    /// Waits until the quota's usage is known, or at most once for `QUOTA_WAIT_MAX`. Cancel safe.
    async fn wait_for_quota(&self) {
        if !self.quota_known.initialized() {
            let _timed_out = Box::pin(tokio::time::timeout(QUOTA_WAIT_MAX, self.quota_known.wait())).await;
            self.stop_waiting_for_quota();
        }
    }

    /// Lets publishes pass on to the check of their quota.
    pub(crate) fn stop_waiting_for_quota(&self) {
        let _was_set = self.quota_known.set(());
    }

    /// Records which storage quota the group's batches count towards.
    pub(crate) fn set_quota(&self, quota: Option<Charge>) {
        *self.quota.write() = quota;
    }

    fn check(&self, batch: &ChunkedBatch, in_transaction: bool) -> Result<BatchHeader, Refusal> {
        if self.is_in_trash() {
            return Err(deleted());
        }
        self.check_disk()?;
        self.group.require_one_history()?;
        let settings = self.settings.read();
        settings.require_restored()?;
        if in_transaction && settings.config().key_index {
            // The record of an open transaction may become its key's version, or be aborted.
            let message = "the topic has a key index, and takes no transactions: publish without a transactional id";
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }
        let limit = settings.batch_bytes_max(|| self.clock.now()) as usize;
        drop(settings);
        if batch.len() > limit {
            let message = format!("a batch of {} bytes is over the topic's limit of {limit}", batch.len());
            return Err(Refusal::new(Reason::BatchTooLarge, message));
        }
        Ok(if in_transaction { batch.verify_transactional(limit)? } else { batch.verify(limit)? })
    }

    /// Checks that this replica is the leader and has applied everything committed in earlier terms.
    ///
    /// # Errors
    /// [`Reason::NotLeader`]; [`Reason::NoLeader`] until the first entry of its term is applied, because its high
    /// watermark may be below the one that the previous leader showed to readers.
    pub fn require_leading(&self) -> Result<(), Refusal> {
        require_leading(&self.group)
    }

    /// Refuses clients while the topic is being restored.
    pub(super) fn require_restored(&self) -> Result<(), Refusal> {
        self.settings.read().require_restored()
    }

    /// Moves the log starts of partitions on every replica. Only the leader can do this.
    pub async fn trim(&self, starts: &[(PartitionId, Offset)]) -> Result<(), ProposeError> {
        self.propose(starts.iter().map(|&(partition, log_start)| (partition, EntryHead::Trim { log_start })).collect())
            .await
            .map(drop)
    }

    /// Asks this node to erase the group's deleted records before the next periodic erasure.
    pub(crate) fn request_erasure(&self) {
        self.is_erasure_requested.store(true, Relaxed);
    }

    /// Whether an erasure was requested since the last call.
    pub(crate) fn take_erasure_request(&self) -> bool {
        self.is_erasure_requested.swap(false, Relaxed)
    }

    /// Proposes one entry without records, with a head for each of some partitions, ascending. Returns whether each
    /// has had an effect.
    pub(crate) async fn propose(&self, heads: Vec<(PartitionId, EntryHead)>) -> Result<bool, ProposeError> {
        if heads.is_empty() {
            return Ok(true);
        }
        let heads = heads.into_iter().map(|(partition, head)| (self.slot(partition), head)).collect();
        let Payload { head_len, bytes: payload } = entry::assemble(self.size(), heads, |_, _| {});
        let proposal = Proposal { mark: self.group.mark(), time_ms: Proposal::NO_TIME, head_len, payload };
        let applied = self.group.propose(proposal).await?;
        Ok(matches!(applied, raft::Applied::Partition(it) if !it.sections.contains(&Applied::NoChange)))
    }

    /// The last entry that no partition needs, or `None`.
    pub async fn purgeable(&self) -> Result<Option<LogIndex>, ReadError> {
        log::purgeable(&self.group, &self.logs).await
    }

    /// Applies the topic's new configuration at once. Only a smaller batch limit has a grace period, for batches in
    /// flight.
    pub fn reconfigure(&self, config: TopicConfig) {
        self.settings.write().change(config, self.clock.now());
        if let Some(index) = self.key_index() {
            index.set_compacted(config.cleanup.compacts());
        }
    }

    /// Records whether the topic is in the trash.
    pub(crate) fn set_in_trash(&self, is_in_trash: bool) {
        self.is_in_trash.send_if_modified(|before| std::mem::replace(before, is_in_trash) != is_in_trash);
    }

    /// Waits until the topic is in the trash. No new request finds it there, and this ends those that hold the replica
    /// already. Cancel safe.
    pub(crate) async fn wait_for_trash(&self) -> Refusal {
        // The sender lives as long as `self`.
        let _ = self.is_in_trash.subscribe().wait_for(|is_in_trash| *is_in_trash).await.map(drop);
        deleted()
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

/// The refusal is retryable, because the topic may just have been undeleted.
fn deleted() -> Refusal {
    Refusal::new(Reason::NotLeader, "the topic was deleted: look it up again")
}

fn set_size(partitions: &[PartitionId]) -> u32 {
    partitions.len().try_into().unwrap_or(u32::MAX)
}
