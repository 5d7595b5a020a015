//! One queue on this node: its open partitions, and the requests that wait for records. Records go to those requests in
//! the order of their arrival, so a record wakes one of them.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::window::{Clock, Pick, Version};
use busbar_machine::group::PartitionKey;
use busbar_proto::{ClaimId, Offset, Reason, Refusal};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};

use super::{Batches, Grant, QueuePartition, Settled, Settlement, Want, WorkerKind, settings::Rules, workers::Workers};

/// A worker counts as present for this long after its last request has ended.
const PRESENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// It has no claim yet, or has not read the records of the running leases.
    Opening,
    /// With the version that is committed.
    Open(Version),
    /// `STALE_CLAIM` means that it may be opened again at once.
    Closed(Refusal),
}

/// A partition of a queue, from one claim until its end.
pub(crate) struct Handle {
    pub(crate) key: PartitionKey,
    pub(crate) batches: Batches,
    /// Wakes its task after a change.
    pub(crate) wake: Notify,
    pub(crate) stage: watch::Sender<Stage>,
}

impl Handle {
    pub(crate) fn new(key: PartitionKey, batches: Batches) -> Arc<Self> {
        Arc::new(Self { key, batches, wake: Notify::new(), stage: watch::Sender::new(Stage::Opening) })
    }

    /// Waits until the partition is open and `version` is committed. Cancel safe.
    pub(crate) async fn committed(&self, version: Version) -> Result<(), Refusal> {
        let mut stage = self.stage.subscribe();
        loop {
            match &*stage.borrow_and_update() {
                Stage::Open(durable) if *durable >= version => return Ok(()),
                Stage::Closed(refusal) => return Err(refusal.clone()),
                Stage::Opening | Stage::Open(_) => {}
            }
            stage.changed().await.map_err(|_| Refusal::new(Reason::Internal, "a queue's partition is gone"))?;
        }
    }
}

pub(crate) struct Slot {
    pub(crate) handle: Arc<Handle>,
    /// `None` until it has its claim.
    pub(crate) partition: Option<QueuePartition>,
    pub(crate) claim: ClaimId,
    /// The number of its last commit.
    pub(crate) commits: u64,
    /// The version that is committed.
    pub(crate) durable: Version,
    /// When the shard last confirmed the claim, and whether it is to be asked again.
    pub(crate) confirmed_at: Instant,
    pub(crate) needs_check: bool,
    /// Whether it is reading records that the log has already.
    pub(crate) is_behind: bool,
    /// When the last request for it ends.
    pub(crate) used_until: Instant,
}

struct Waiter {
    want: Want,
    grants: oneshot::Sender<Vec<Grant>>,
}

#[derive(Default)]
pub(crate) struct QueueState {
    slots: BTreeMap<PartitionKey, Slot>,
    pub(crate) workers: Workers,
    waiters: VecDeque<Waiter>,
}

impl QueueState {
    pub(crate) fn get(&mut self, key: PartitionKey) -> Option<&mut Slot> {
        self.slots.get_mut(&key)
    }

    /// `None` once that handle is closed.
    pub(crate) fn slot(&mut self, handle: &Arc<Handle>) -> Option<&mut Slot> {
        self.get(handle.key).filter(|slot| Arc::ptr_eq(&slot.handle, handle))
    }

    pub(crate) fn partition(&mut self, handle: &Arc<Handle>) -> Option<&mut QueuePartition> {
        self.slot(handle)?.partition.as_mut()
    }

    pub(crate) fn add(&mut self, handle: Arc<Handle>, now: Instant) {
        let (partition, claim, commits, durable, needs_check) = (None, ClaimId::new(0), 0, Version::default(), false);
        let slot = Slot {
            handle,
            partition,
            claim,
            commits,
            durable,
            confirmed_at: now,
            needs_check,
            is_behind: true,
            used_until: now,
        };
        self.slots.insert(slot.handle.key, slot);
    }

    /// Drops a partition with all that is not committed. The requests that wait for it get no records.
    pub(crate) fn close(&mut self, handle: &Arc<Handle>, why: Refusal) {
        if self.slot(handle).is_none() {
            return;
        }
        if let Some(partition) = self.slots.remove(&handle.key).and_then(|slot| slot.partition) {
            partition.close(&mut self.workers);
        }
        handle.stage.send_replace(Stage::Closed(why));
        handle.wake.notify_one();
        self.waiters.retain(|waiter| !waiter.want.partitions.contains_key(&handle.key));
    }

    /// Runs `change` on an open partition, and wakes its task.
    fn change<T>(
        &mut self,
        key: PartitionKey,
        change: impl FnOnce(&mut QueuePartition, &mut Workers) -> T,
    ) -> Option<T> {
        let slot = self.slots.get_mut(&key)?;
        slot.handle.wake.notify_one();
        Some(change(slot.partition.as_mut()?, &mut self.workers))
    }

    /// Returns the results, and the version that must be committed before they are reported.
    pub(crate) fn settle(
        &mut self,
        key: PartitionKey,
        settlements: &[Settlement],
        worker: (u64, WorkerKind),
        rules: Option<&Arc<Rules>>,
        clock: &Clock,
    ) -> Option<(Vec<Settled>, Version)> {
        self.change(key, |partition, workers| {
            rules.into_iter().for_each(|rules| partition.follow(rules));
            partition.tick(workers, clock);
            let results = partition.settle(settlements, worker, workers, clock);
            partition.tick(workers, clock);
            (results, partition.window.version())
        })
    }

    /// Ends the leases of a Kafka worker.
    pub(crate) fn end_session(&mut self, worker: u64, has_stopped: bool, clock: &Clock) {
        for slot in self.slots.values_mut() {
            if let Some(partition) = &mut slot.partition {
                partition.end_session(worker, has_stopped, &mut self.workers, clock);
                slot.handle.wake.notify_one();
            }
        }
    }

    pub(crate) fn remove_missing(&mut self, key: PartitionKey, offsets: &[Offset], clock: &Clock) {
        self.change(key, |partition, workers| {
            offsets.iter().for_each(|offset| partition.remove_missing(*offset, workers, clock));
        });
    }

    /// Leases what there is. If there is nothing, the request waits until the receiver is closed. The sender is dropped
    /// when one of its partitions closes.
    pub(crate) fn request(&mut self, want: Want, until: Instant, clock: &Clock) -> oneshot::Receiver<Vec<Grant>> {
        let (sender, receiver) = oneshot::channel();
        let lease = want.partitions.values().map(|rules| rules.lease).max().unwrap_or_default();
        self.workers.note_version(&want.version, clock.now, until + lease.max(PRESENCE));
        for (key, rules) in &want.partitions {
            let Some(slot) = self.slots.get_mut(key) else { return receiver };
            slot.used_until = slot.used_until.max(until);
            slot.partition.iter_mut().for_each(|partition| partition.follow(rules));
        }
        match serve(&mut self.slots, &mut self.workers, &want, clock) {
            grants if grants.is_empty() => self.waiters.push_back(Waiter { want, grants: sender }),
            grants => drop(sender.send(grants)),
        }
        receiver
    }

    /// Ends a request, and returns what it has got. Receivers are closed only here, under the lock, so no grant is lost.
    pub(crate) fn cancel(&mut self, receiver: &mut oneshot::Receiver<Vec<Grant>>) -> Vec<Grant> {
        receiver.close();
        self.waiters.retain(|waiter| !waiter.grants.is_closed());
        receiver.try_recv().unwrap_or_default()
    }

    /// Ends a partition's leases and delays that are due, and leases its records to the requests that wait.
    pub(crate) fn dispatch(&mut self, key: PartitionKey, clock: &Clock) {
        if let Some(partition) = self.slots.get_mut(&key).and_then(|slot| slot.partition.as_mut()) {
            partition.tick(&mut self.workers, clock);
        }
        let (freed, mut at) = (std::mem::take(&mut self.workers.freed), 0);
        while let Some(Waiter { want, .. }) = self.waiters.get(at) {
            let partition = self.slots.get(&key).and_then(|slot| slot.partition.as_ref());
            let has_records = partition.is_some_and(|partition| partition.has_records(clock.now));
            if !has_records && freed.is_empty() {
                return;
            }
            let may_get = (has_records && want.partitions.contains_key(&key)) || freed.contains(&want.worker);
            let grants = if may_get { serve(&mut self.slots, &mut self.workers, want, clock) } else { Vec::new() };
            if grants.is_empty() {
                at += 1;
            } else if let Some(waiter) = self.waiters.remove(at) {
                drop(waiter.grants.send(grants));
            }
        }
    }
}

fn serve(slots: &mut BTreeMap<PartitionKey, Slot>, workers: &mut Workers, want: &Want, clock: &Clock) -> Vec<Grant> {
    let has_suspect = |key: &PartitionKey| {
        let partition = slots.get(key).and_then(|slot| slot.partition.as_ref());
        partition.is_some_and(|partition| partition.pick(want, true, workers, clock.now) == Some(Pick::Suspect))
    };
    let suspect = want.partitions.iter().enumerate().find(|(_, (key, _))| has_suspect(key));
    let is_busy = !workers.is_idle(want.worker);
    if workers.is_isolated(want.worker)
        || suspect
            .is_some_and(|(_, (_, rules))| is_busy && workers.drain(want.worker, clock.now, clock.now + rules.lease))
    {
        return Vec::new();
    }
    // A random first partition, so that none is starved.
    let first = suspect.map_or(clock.random as usize % want.partitions.len().max(1), |(first, _)| first);
    let (mut grants, mut room) = (Vec::new(), (want.records_max, want.bytes_max));
    for (key, rules) in want.partitions.iter().skip(first).chain(want.partitions.iter().take(first)) {
        let Some(Slot { partition: Some(partition), handle, .. }) = slots.get_mut(key) else { continue };
        partition.follow(rules);
        let before = partition.window.version();
        let leased = partition.lease(want, room, grants.is_empty(), workers, clock);
        // Records may have expired, even if none is leased.
        if partition.window.version() != before {
            handle.wake.notify_one();
        }
        let Some(Grant { records, bytes, version, until, isolation, .. }) = leased else { continue };
        room = (room.0 - records.len(), room.1.saturating_sub(bytes));
        grants.push(Grant { handle: handle.clone(), records, bytes, version, until, isolation });
        if room.0 == 0 || room.1 == 0 || isolation.is_some() {
            break;
        }
    }
    grants
}
