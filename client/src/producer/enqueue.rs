//! Accepts a record: waits for buffer space, chooses the partition and appends the record to its batcher.
//!
//! All stuck partitions together may hold only a *share* of the buffer, so that they can't block the healthy ones.
//!
//! ```text
//!  send() --> waiters for its partition? --no--> buffer space --> partition accepts it? --yes--> batcher
//!                   | yes                                            | no: stuck, and the share is used up
//!                   '------> wait in order, then for the share <-----'
//! ```
//! Invariants: no caller holds buffer space while it waits; a waiting record exists only in its caller, so a dropped
//! call leaves nothing behind; a record for a healthy partition never waits behind one for a stuck partition.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use busbar_proto::{PartitionId, partition_of_key, policy::PolicyRef};
use parking_lot::MutexGuard;
use tokio::{
    sync::{SemaphorePermit, TryAcquireError},
    time::Instant,
};

use crate::{
    error::SendError,
    policy_effect::PolicyAction,
    producer::{
        batcher::{Appended, Times, TooLarge},
        completion::Delivery,
        core::Core,
        failure::Failures,
        growth,
        partition_queue::PartitionQueue,
        policy::{BatchEffects, Role},
        sender::Sender,
    },
    record::Record,
};

/// A producer with this many unfinished bytes is busy.
const BUSY_BYTES: u64 = 32 << 10;
/// How many consecutive batches of keyless records a busy producer starts in one partition.
const STICKY_BATCHES: u64 = 3;
/// While the other partitions of a split producer have this many unfinished bytes, a new batch lingers this long.
/// Otherwise the smaller side of the split sends a small batch in every round trip, and each costs the brokers as much as
/// a full one.
const SPLIT_BACKLOG_BYTES: u64 = 512 << 10;
const SPLIT_LINGER: Duration = Duration::from_millis(20);

/// One record on its way into a partition's queue.
pub(super) struct Enqueue<'a> {
    pub(super) core: &'a Arc<Core>,
    pub(super) record: &'a Record,
    /// The policy whose split or shadow chose this core.
    pub(super) routed_by: Option<&'a PolicyRef>,
    /// The policy whose split selects the record, but can't move it.
    pub(super) unsplit_by: Option<&'a PolicyRef>,
    /// `None` for a shadow's copy.
    pub(super) sender: Option<Sender>,
    /// Whether the statistics count the record as accepted already.
    pub(super) is_counted: bool,
}

/// Where a record must go.
#[derive(Clone, Copy, Debug)]
struct Target {
    /// `None` if any partition will do.
    partition: Option<PartitionId>,
    /// The partition count that the key was hashed with, if the key chose the partition.
    key_count: Option<u32>,
}

impl Core {
    /// Whether the topic refuses a record without a key.
    pub(super) fn needs_keys(&self) -> bool {
        self.options.compacted || self.options.key_index
    }

    /// Refuses a record for whose key the broker would refuse a whole batch, with the records of other callers.
    pub(super) fn check_key(&self, record: &Record) -> Result<(), SendError> {
        let topic = || self.topic.name.to_string();
        match (&record.key, record.partition) {
            (None, _) if self.needs_keys() => Err(SendError::KeyRequired { topic: topic() }),
            (Some(key), Some(partition)) if self.options.key_index => {
                let key_partition = partition_of_key(key, self.partitions()).get();
                if partition == key_partition {
                    return Ok(());
                }
                Err(SendError::WrongPartition { topic: topic(), partition, key_partition })
            }
            _ => Ok(()),
        }
    }
}

impl Enqueue<'_> {
    /// Accepts the record, waiting for buffer space. Returns `None` if its deadline passes first. Cancel safe.
    pub(super) async fn run(&self) -> Result<Option<Delivery>, SendError> {
        let held_bytes = self.held_bytes()?;
        self.core.time_checks().confirm(self.record).await?;
        if let Some(partition) = self.record.partition.filter(|partition| *partition >= self.core.partitions()) {
            // A partition that does not exist is refused below.
            growth::find_partition(self.core, partition).await;
        }

        if let Some(delivery) = self.try_append(held_bytes)? {
            return Ok(Some(delivery));
        }

        let begun = self.core.cluster.env.now();
        let waiting = self.wait_and_append(held_bytes);
        let accepted = match self.record.send_before_ms.map(|deadline_ms| self.core.cluster.env.at_unix_ms(deadline_ms))
        {
            None => waiting.await.map(Some),
            Some(deadline) => crate::time::timeout_at(deadline, waiting).await.ok().transpose(),
        };

        self.core.counters.waited(self.core.cluster.env.now() - begun);
        accepted
    }

    /// The failed delivery of a record whose deadline passed while it waited for buffer space.
    pub(super) fn expired_before_enqueue(&self, begun: Option<Instant>) -> Result<Delivery, SendError> {
        let required = self.target()?.and_then(|target| target.partition);
        let partition = required.unwrap_or_else(|| self.core.partitioner.sticky.current());
        let now = self.core.cluster.env.now();
        let mut effects = BatchEffects::default();
        self.note_route(Some(&mut effects));

        let finished = Failures { queue: &self.core.queue(partition).lock(), clock: self.core.clock(now) }
            .expired_before_enqueue(begun.unwrap_or(now), self.sender, effects);
        self.count();
        let delivery = Delivery::new(finished.completion.clone(), 0);
        self.core.complete([finished]);
        Ok(delivery)
    }

    /// Accepts the record if there is buffer space now.
    pub(super) fn try_run(&self) -> Result<Option<Delivery>, SendError> {
        self.core.time_checks().check(self.record)?;
        self.try_append(self.held_bytes()?)
    }

    fn count(&self) {
        if !self.is_counted {
            self.core.counters.taken(1);
        }
    }

    /// The buffer space that the record needs. A record too large for any batch is refused before it waits for space.
    fn held_bytes(&self) -> Result<u32, SendError> {
        let limit = self.core.batch_bytes_max();
        let payload = self.record.value.len() + self.record.key.as_ref().map_or(0, bytes::Bytes::len);
        if payload > limit && !self.core.options.role.compresses_to_fit() {
            return Err(SendError::TooLarge { topic: self.core.topic.name.to_string(), bytes: payload, limit });
        }
        Ok(self.record.bytes_max().min(self.core.options.buffer_bytes) as u32)
    }

    fn try_append(&self, held_bytes: u32) -> Result<Option<Delivery>, SendError> {
        let Some(target) = self.target()?.filter(|target| self.may_pass(*target, held_bytes)) else {
            return if self.core.buffer.space.is_closed() { Err(self.core.identity.closed_error()) } else { Ok(None) };
        };
        match self.core.buffer.space.try_acquire_many(held_bytes) {
            // The limits come last, so that a record which has to wait for space is not counted twice.
            Ok(_) if !self.core.pacer.try_admit(self.core, self.record, held_bytes) => Ok(None),
            Ok(space) => self.append_with_permit(target, space),
            Err(TryAcquireError::Closed) => Err(self.core.identity.closed_error()),
            Err(TryAcquireError::NoPermits) => Ok(None),
        }
    }

    /// Whether a record may take buffer space without waiting behind the callers of a stuck partition.
    fn may_pass(&self, target: Target, held_bytes: u32) -> bool {
        !self.core.buffer.wait_queue(target.partition).has_waiters()
            && self.core.buffer.may_have_capacity(target.partition, held_bytes as usize)
    }

    /// The slow path: waits for rate limits and for buffer space, then appends. The loop repeats only if the topic has
    /// grown meanwhile, so that the key must be hashed again.
    async fn wait_and_append(&self, held_bytes: u32) -> Result<Delivery, SendError> {
        self.core.pacer.admit(self.core, self.record, held_bytes).await;
        loop {
            let target = self.wait_for_target().await?;
            if self.may_pass(target, held_bytes) {
                // The buffer is full. All callers wait on the semaphore in order, whatever their partition.
                let space = self.space(held_bytes).await?;
                // The partition may have become stuck during the wait. This record must not overtake its waiters.
                if !self.core.buffer.wait_queue(target.partition).has_waiters()
                    && let Some(delivery) = self.append_with_permit(target, space)?
                {
                    return Ok(delivery);
                }
            }

            if let Some(delivery) = self.wait_in_order(target, held_bytes).await? {
                return Ok(delivery);
            }
        }
    }

    /// Waits while the record's key changes its partition.
    async fn wait_for_target(&self) -> Result<Target, SendError> {
        loop {
            // Created before the checks, so that no change is missed.
            let change = self.core.buffer.change();
            if let Some(target) = self.target()? {
                return Ok(target);
            }

            self.check_open()?;
            change.await;
        }
    }

    /// Waits behind the earlier callers of a stuck partition. Returns `None` if the target becomes outdated.
    async fn wait_in_order(&self, target: Target, held_bytes: u32) -> Result<Option<Delivery>, SendError> {
        let waiter = self.core.buffer.wait_queue(target.partition).join();
        let _front = waiter.wait_for_front().await;
        loop {
            let change = self.core.buffer.change();
            tokio::pin!(change);

            // From here on, no change is missed.
            change.as_mut().enable();
            self.check_open()?;
            if self.core.buffer.may_have_capacity(target.partition, held_bytes as usize) {
                let space = self.space(held_bytes).await?;
                if let Some(delivery) = self.append_with_permit(target, space)? {
                    return Ok(Some(delivery));
                }
            }

            if self.is_outdated(target) {
                return Ok(None);
            }

            // A change will come: the records of stuck partitions are eventually stored or failed.
            change.await;
        }
    }

    async fn space(&self, held_bytes: u32) -> Result<SemaphorePermit<'_>, SendError> {
        self.core.buffer.space.acquire_many(held_bytes).await.map_err(|_| self.core.identity.closed_error())
    }

    /// Where the record must go; `None` while its key waits to change partitions.
    fn target(&self) -> Result<Option<Target>, SendError> {
        self.core.check_key(self.record)?;

        let partitions = self.core.partitions();
        match (self.record.partition, &self.record.key) {
            (Some(partition), _) if partition >= partitions => {
                let topic = self.core.topic.name.to_string();
                Err(SendError::UnknownPartition { topic, partition, partitions })
            }
            (None, Some(key)) => {
                let count = self.core.key_routing.count();
                let partition = self.core.key_routing.route(key, count);
                Ok(partition.map(|partition| Target { partition: Some(partition), key_count: Some(count) }))
            }
            (partition, _) => Ok(Some(Target { partition: partition.map(PartitionId::new), key_count: None })),
        }
    }

    /// Whether the topic has grown since the key was hashed.
    fn is_outdated(&self, target: Target) -> bool {
        target.key_count.is_some_and(|count| count != self.core.key_routing.count())
    }

    fn check_open(&self) -> Result<(), SendError> {
        if self.core.is_closed() || self.core.identity.is_fenced() {
            return Err(self.core.identity.closed_error());
        }
        if self.core.gone.load(Ordering::Acquire) {
            Err(SendError::TopicGone { topic: self.core.topic.name.to_string() })
        } else {
            Ok(())
        }
    }

    /// Appends the record and keeps its buffer space. Returns `None` and frees the space if the partition is stuck and
    /// the share is used up, or if the target is outdated.
    fn append_with_permit(&self, target: Target, space: SemaphorePermit<'_>) -> Result<Option<Delivery>, SendError> {
        let delivery = self.append(target, space.num_permits())?;
        if delivery.is_some() {
            // The space is released with the record's outcome.
            space.forget();
            self.count();
            self.core.time_checks().warn(self.record);
        }
        Ok(delivery)
    }

    /// Appends the record to its partition's batcher, and dispatches the queue if a batch may be ready. Returns `None`
    /// if the caller must try again: the topic grew after the key was hashed, or the partition is stuck and the share
    /// is used up.
    fn append(&self, target: Target, held_bytes: usize) -> Result<Option<Delivery>, SendError> {
        let times = Times {
            timestamp_ms: self.record.timestamp_ms.unwrap_or_else(|| self.core.cluster.env.unix_ms()),
            send_before: self.record.send_before_ms.map(|deadline_ms| self.core.cluster.env.at_unix_ms(deadline_ms)),
        };

        let mut queue = match target.partition {
            Some(partition) => self.core.queue(partition).lock(),
            None => self.lock_keyless_queue(times.send_before, held_bytes),
        };

        self.check_open()?;
        // When the topic grows, a key moves only after the records in its old partition have an outcome. This check is
        // under the queue's lock, so that no record hashed with the old count can slip in after that wait has begun.
        if self.is_outdated(target) {
            return Ok(None);
        }

        if queue.stuck {
            if !self.core.buffer.reserve(held_bytes) {
                return Ok(None);
            }

            queue.counted_bytes += held_bytes as u64;
        }

        let appended = match self.push(&mut queue, times, held_bytes) {
            Ok(appended) => appended,
            Err(TooLarge { bytes, limit }) => {
                // The recount gives back what was reserved from the share.
                self.core.update_stuck_bytes(&mut queue, self.core.cluster.env.now());
                return Err(SendError::TooLarge { topic: self.core.topic.name.to_string(), bytes, limit });
            }
        };

        self.core.partitioner.load(queue.partition).taken(held_bytes);
        let has_begun_batch = appended.index == 0;
        if let Some(sender) = self.sender
            && (has_begun_batch || queue.last_sender != self.sender)
        {
            queue.last_sender = self.sender;
            appended.completion.add_sender(sender);
        }
        if has_begun_batch && self.is_smaller_side_of_split(&queue) {
            queue.batcher.extend_linger(SPLIT_LINGER);
        }

        // Most records join a batch that already waits for the window, and need no dispatch.
        let env = &self.core.cluster.env;
        if has_begun_batch || queue.may_fill(|| env.now()) {
            self.core.dispatch(&mut queue, env.now());
        }

        Ok(Some(Delivery::new(appended.completion, appended.index).unsplit_if(self.unsplit_by.is_some())))
    }

    /// Chooses and locks the queue for a record that may go to any partition. Such records stay with one *sticky*
    /// partition, so that batches are large. They move on when that partition is stuck or has had its turn of batches.
    fn lock_keyless_queue(&self, send_before: Option<Instant>, held_bytes: usize) -> MutexGuard<'_, PartitionQueue> {
        let sticky = &self.core.partitioner.sticky;
        let queue = self.core.queue(sticky.current()).lock();
        if !queue.stuck {
            let joins_open_batch = !queue.batcher.begins_batch(self.record, send_before);
            // `may_begin` also counts the new batch.
            if joins_open_batch || sticky.may_begin(queue.partition, self.sticky_batches(held_bytes)) {
                return queue;
            }
        }

        // Two queues are never locked at once.
        drop(queue);
        let partition = self.move_on();
        let queue = self.core.queue(partition).lock();
        // Count the first batch of the new partition's turn.
        sticky.may_begin(partition, 1);
        queue
    }

    /// Whether the producer is split and has a backlog elsewhere, so that this queue should avoid small batches.
    fn is_smaller_side_of_split(&self, queue: &PartitionQueue) -> bool {
        self.core.buffer.is_split() && self.core.buffer.used() >= queue.held_bytes() as u64 + SPLIT_BACKLOG_BYTES
    }

    /// Adds the record to the batcher, and a duplicate if a policy injects one.
    fn push(&self, queue: &mut PartitionQueue, times: Times, held_bytes: usize) -> Result<Appended, TooLarge> {
        let PartitionQueue { batcher, settings, .. } = queue;
        let env = &self.core.cluster.env;

        let mut duplicate = None;
        if let Some(faults) = &settings.faults
            && self.core.options.role.allows_duplicates()
            && let Some(copy) = faults.draw_duplicate(env, self.record)
        {
            // The copy shares the record's batch, so that both are stored or neither.
            batcher.make_space_for_two(&copy);
            duplicate = Some((copy, &faults.policy));
        }

        let appended = batcher.push(self.record, times, held_bytes, || env.now())?;
        self.note_route(batcher.last_effects());
        self.core.pacer.note(batcher.last_effects());
        if let Some((copy, policy)) = &duplicate
            && batcher.push_copy(copy, times.timestamp_ms)
            && let Some(effects) = batcher.last_effects()
        {
            effects.on_record(policy, PolicyAction::Duplicate);
        }

        Ok(appended)
    }

    fn note_route(&self, effects: Option<&mut BatchEffects>) {
        let Some(effects) = effects else { return };
        if let Some(policy) = self.unsplit_by {
            effects.on_record(policy, PolicyAction::Unsplit);
        }
        if let Some(policy) = self.routed_by {
            let is_copy = self.core.options.role == Role::Shadow;
            effects.on_record(policy, if is_copy { PolicyAction::Shadow } else { PolicyAction::Split });
        }
    }

    /// How many batches keyless records start before they move to another partition. With nothing in flight, the first
    /// batch leaves at once with one record. At a low rate that spreads records evenly, but a busy producer would send
    /// little except such batches to a topic with many partitions.
    fn sticky_batches(&self, held_bytes: usize) -> u64 {
        let others = self.core.buffer.used().saturating_sub(held_bytes as u64);
        if others < BUSY_BYTES { 1 } else { STICKY_BATCHES }
    }

    /// Chooses the next partition for records without a key.
    fn move_on(&self) -> PartitionId {
        let view = self.core.topic.view();
        let env = &self.core.cluster.env;
        let has_leader = |partition| view.leader(partition).is_some();
        let partitions = self.core.partitions();
        let batch_bytes = self.core.options.batch_bytes;
        self.core.partitioner.move_on(partitions, batch_bytes, env.now(), env.random(), has_leader)
    }
}
