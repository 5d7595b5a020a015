//! One partition on this node: its offset bounds, publishes, readers and searches. The partition may share its Raft
//! group, and so its [`PartitionSet`], with others.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::TopicConfig,
    partition::{PartitionMachine, SetMachine, Slot, Verified, erasure::Unwanted},
};
use busbar_proto::{
    GroupId, Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{self, BatchHeader},
    compaction::KeyHash,
};

use super::{
    PartitionKeys, PartitionSet, PublishBatch, Respond,
    compactor::Compactor,
    conditions::{OpenLookup, PreparedConditions},
    due_index::PartitionSchedule,
    key_index::{Place, SingleRecord, read_places},
    log::{OnMissing, PartitionLog},
    reader::{Reader, out_of_range},
    times::{self, TimedOffset, Wanted},
    visibility::{self, Visibility},
};
use crate::raft::{Group, ProposeError};

/// One partition's replica on this node. It is only a handle: two may refer to the same partition.
pub struct Replica {
    set: Arc<PartitionSet>,
    /// The partition's position in its set.
    position: usize,
}

impl Replica {
    pub(super) fn new(set: Arc<PartitionSet>, position: usize) -> Arc<Self> {
        Arc::new(Self { set, position })
    }

    /// The partitions of its Raft group.
    pub fn set(&self) -> &Arc<PartitionSet> {
        &self.set
    }

    /// The topic.
    pub fn topic(&self) -> TopicId {
        self.set.topic()
    }

    /// The partition's number within the topic.
    pub fn partition(&self) -> PartitionId {
        self.set.partitions()[self.position]
    }

    /// The partition's place in its group's state.
    pub fn slot(&self) -> Slot {
        self.log().slot()
    }

    /// The partition's Raft group.
    pub fn group(&self) -> &Arc<Group<SetMachine>> {
        self.set.group()
    }

    /// The id of the Raft group.
    pub fn group_id(&self) -> GroupId {
        self.set.group_id()
    }

    /// The replica's compactor.
    pub fn compactor(&self) -> &Compactor {
        self.set.compactor()
    }

    /// The partition's log.
    pub fn log(&self) -> &PartitionLog {
        self.set.log(self.position)
    }

    /// The partition's key index.
    ///
    /// # Errors
    /// `NO_KEY_INDEX` if the topic has none.
    pub fn key_index(&self) -> Result<PartitionKeys<'_>, Refusal> {
        let message = "the topic has no key index";
        let index = self.set.key_index().ok_or_else(|| Refusal::new(Reason::NoKeyIndex, message))?;
        Ok(PartitionKeys::new(index, self, self.position))
    }

    /// The partition's index of due times, which starts with its first query.
    pub fn due_index(&self) -> PartitionSchedule<'_> {
        PartitionSchedule::new(self, self.position)
    }

    /// The records that erasures hide now; `None` if there are none.
    pub(super) fn hidden(&self) -> Option<Unwanted> {
        self.set.has_erasures().then(|| self.set.unwanted(self.partition())).filter(|it| !it.rules.is_empty())
    }

    /// What a read must hide that has begun with `before`. An erasure may have begun during the read, or may have
    /// closed after the old bytes were read.
    pub(super) fn hidden_since(&self, before: Option<Unwanted>) -> Option<Unwanted> {
        match (before, self.hidden()) {
            (Some(before), Some(now)) if !Arc::ptr_eq(&before.rules, &now.rules) => {
                Some(Unwanted { rules: before.rules.iter().chain(now.rules.iter()).cloned().collect(), ..now })
            }
            (before, now) => now.or(before),
        }
    }

    /// The records that are still at their places in the log, and that no erasure hides. Cancel safe.
    pub(super) async fn read_places(&self, places: BTreeMap<Offset, Place>) -> Vec<(Offset, SingleRecord)> {
        let hidden_before = self.hidden();
        let mut records = read_places(self.group().log(), places).await;
        if let Some(unwanted) = self.hidden_since(hidden_before) {
            records.retain(|(offset, record)| !unwanted.has(*offset, record.key.as_deref().map(KeyHash::of)));
        }
        records
    }

    /// The topic's configuration.
    pub fn config(&self) -> TopicConfig {
        self.set.config()
    }

    /// Reads the partition's applied state. Apply waits meanwhile.
    pub fn read_state<T>(&self, read: impl FnOnce(&PartitionMachine) -> T) -> T {
        read(self.group().machine().read().partition(self.slot()))
    }

    /// Log start and high watermark.
    pub fn bounds(&self) -> (Offset, Offset) {
        self.read_state(|state| (state.log_start(), state.high_watermark()))
    }

    /// The offsets that are retained, and not stored on this replica.
    pub fn remote_only(&self) -> Range<Offset> {
        self.read_state(|state| state.log_start()..state.local_start())
    }

    /// Whether the record at `offset` has to be read from the bucket.
    pub(crate) fn is_remote(&self, offset: Offset) -> bool {
        self.remote_only().contains(&offset)
    }

    /// Whether the bucket may have records below this replica's log start. The topic's setting can't rule that out,
    /// because a returning node may install a checkpoint before its catalog learns that remote storage was turned on.
    pub fn may_have_remote_records(&self) -> bool {
        let has_bucket = !self.set().remote().dir().source().url.is_empty();
        let (log_start, _) = self.bounds();
        self.config().remote.is_enabled || (has_bucket && log_start > Offset::ZERO)
    }

    /// The error for an offset outside the bounds. A follower that is catching up may not know yet what is in the bucket.
    pub(super) fn out_of_range(&self, offset: Offset) -> Refusal {
        let (log_start, high_watermark) = self.bounds();
        match self.require_leading() {
            Err(not_leader) if self.may_have_remote_records() => not_leader,
            _ => out_of_range(offset, log_start, high_watermark),
        }
    }

    /// Whether a reader of committed records gets `offset`; `None` if it is not in the log. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn visibility(&self, offset: Offset) -> Result<Option<Visibility>, Refusal> {
        Box::pin(visibility::of(self, offset)).await
    }

    /// The bytes of the partition's log. In a shared group, those of its retained sections, or 0 while they are not
    /// known. Cancel safe.
    pub async fn size_bytes(&self) -> u64 {
        self.log().size_bytes().await
    }

    /// Verifies a batch, waits for admission and queues it. `respond` is called exactly once, also on refusal. Not
    /// cancel safe: a cancelled call may have queued the batch.
    pub async fn publish(&self, request: PublishBatch, respond: Respond) {
        self.set.publish(self.slot(), None, request, None, respond).await;
    }

    /// Like [`Self::publish`], for a batch of a transaction.
    pub async fn publish_in(&self, verified: Verified, request: PublishBatch, respond: Respond) {
        self.set.publish(self.slot(), Some(verified), request, None, respond).await;
    }

    /// Like [`Self::publish`], for a topic with a key index. `CONDITION_FAILED` means only that the conditions were not
    /// established: the caller must confirm a mismatch.
    pub(crate) async fn publish_if(
        &self,
        request: PublishBatch,
        conditions: Option<PreparedConditions>,
        respond: Respond,
    ) {
        self.set.publish(self.slot(), None, request, conditions, respond).await;
    }

    /// Registers a lookup in the key index for [`Self::publish_if`]. Call it before the lookup starts.
    pub(crate) fn open_lookup(&self) -> Arc<OpenLookup> {
        self.set.lookups().open(self.slot(), self.bounds().1)
    }

    /// Whether the batch repeats one that this replica has applied.
    pub(crate) fn has_stored(&self, header: &BatchHeader) -> bool {
        self.set.has_stored(self.slot(), header)
    }

    /// Whether a producer that has written within the last `time_ms` may be evicted.
    pub(crate) fn may_evict_producers_within(&self, time_ms: u64) -> bool {
        self.set.may_evict_producers_within(self.slot(), time_ms)
    }

    /// See [`PartitionSet::require_leading`].
    ///
    /// # Errors
    /// `NOT_LEADER` or `NO_LEADER`, also while the topic is being restored.
    pub fn require_leading(&self) -> Result<(), Refusal> {
        self.set.require_leading().and_then(|()| self.set.require_restored())
    }

    /// Waits at most `timeout` for the high watermark to reach `offset`. A follower can be slightly behind the replica
    /// that a consumer last read from. Cancel safe.
    pub async fn wait_for_offset(&self, offset: Offset, timeout: Duration) {
        let mut applied = self.group().machine().watch();
        // The leader delays the commit index for a follower that has no registered reader.
        let _guard = self.group().register_reader();
        let reached = async { while self.bounds().1 < offset && applied.changed().await.is_ok() {} };
        // On a timeout or a stop, the caller's next request reports the error.
        let _ = tokio::time::timeout(timeout, reached).await;
    }

    /// A reader from `offset`.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE`.
    pub fn reader(self: &Arc<Self>, offset: Offset) -> Result<Reader, Refusal> {
        self.set.require_restored()?;
        let (log_start, high_watermark) = self.bounds();
        if offset < log_start || offset > high_watermark {
            return Err(self.out_of_range(offset));
        }
        Ok(Reader::new(self.clone(), offset))
    }

    /// Returns the base offset of the first batch with a record at or after `time_ms`, or the high watermark if there
    /// is none. A batch whose maximum timestamp is not known matches every time.
    pub async fn offset_at(&self, time_ms: i64) -> Result<Offset, Refusal> {
        self.first_batch_at(time_ms, OnMissing::Fail).await
    }

    /// Like [`Replica::offset_at`], with a choice for lost entries.
    pub(super) async fn first_batch_at(&self, time_ms: i64, missing: OnMissing) -> Result<Offset, Refusal> {
        let high_watermark = self.bounds().1;
        let found = times::search(self, time_ms, Wanted::FirstBatch, missing).await?;
        Ok(found.map_or(high_watermark, |found| found.offset))
    }

    /// The first record whose timestamp is at or after `time_ms`. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn first_record_at(&self, time_ms: i64) -> Result<Option<TimedOffset>, Refusal> {
        times::search(self, time_ms, Wanted::First, OnMissing::Fail).await
    }

    /// The first record with the largest timestamp; `None` if no record has a timestamp. Cancel safe.
    ///
    /// # Errors
    /// The log can't be read.
    pub async fn record_with_max_timestamp(&self) -> Result<Option<TimedOffset>, Refusal> {
        times::search(self, 0, Wanted::Latest, OnMissing::Fail).await
    }

    /// The time that the leader gave the batch at `base_offset`; `None` if it gave none, or the batch is removed, is
    /// only in the bucket or can't be read. Cancel safe.
    pub async fn append_time_at(self: &Arc<Self>, base_offset: Offset) -> Option<i64> {
        let mut reader = self.reader(base_offset).ok().filter(|_| !self.is_remote(base_offset))?;
        reader.readable().await.ok()?;
        let runs = reader.next(1).await.ok()?;
        let mut batches = runs.into_iter().flat_map(|run| batch::split(run.batches)).flatten();
        batches.find(|(header, _)| header.base_offset == base_offset)?.0.append_time_ms()
    }

    /// Moves the log start on every replica. Only the leader can do this.
    pub async fn trim(&self, log_start: Offset) -> Result<(), ProposeError> {
        self.set.trim(&[(self.partition(), log_start)]).await
    }
}
