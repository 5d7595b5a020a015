//! One queue on this node: its open partitions, and the requests that wait for records. Records go to those requests in
//! the order of their arrival, so a record wakes one of them.
//!
//! Request handlers, the partitions' tasks and the committer share this state under one lock; `service/queues/mod.rs`
//! draws their sequence.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::window::Clock;
use busbar_machine::group::{
    Canary, HeldClaim, PartitionKey,
    queue::{QueueCommit, QueueUpdate},
};
use busbar_proto::{ClaimId, CommitNumber, GroupName, Offset, Reason, Refusal, TopicId, limits::QUEUE_STATE_BYTES_MAX};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};

use super::{
    Action, Batches, Grant, Payer, QueuePartition, Settled, Settlement, Snapshot, Version, Want, WorkerKind,
    request::Room,
    settings::Rules,
    suspects::{self, Choice},
    workers::Workers,
};
use crate::groups::failure_rate::Outcomes;

#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// The partition has no claim yet.
    Opening,
    /// The partition has its claim, and this version of its state is committed.
    Open(Version),
    /// `STALE_CLAIM` means that the partition may be opened again at once.
    Closed(Refusal),
}

/// A partition of a queue, from one claim until its end.
pub(crate) struct Handle {
    pub(crate) key: PartitionKey,
    pub(crate) batches: Batches,
    /// Wakes the partition's task after a change.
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

/// A partition that this node leads for the queue, with the progress of its claim and commits.
pub(crate) struct LedPartition {
    pub(crate) handle: Arc<Handle>,
    /// `None` until the partition has its claim.
    pub(crate) partition: Option<QueuePartition>,
    pub(crate) claim: ClaimId,
    /// The number of the partition's last commit.
    commits: u64,
    /// The number of the last commit that included the queue's state.
    last_state: CommitNumber,
    /// When the shard last confirmed the claim, and whether the shard is to be asked again.
    pub(crate) confirmed_at: Instant,
    pub(crate) needs_check: bool,
    /// The committed state has no job and no reason of a record that was hidden as of this
    /// [`Batches::erasure_version`]. `None` until the partition's task has begun.
    pub(crate) checked_erasures: Option<u64>,
    /// Whether the log has records that the partition's task is about to read.
    pub(crate) is_behind: bool,
    /// When a worker last asked or waited for the partition's records.
    pub(crate) asked_at: Option<Instant>,
    /// When a worker of each kind last made a request.
    kafka_asked_at: Option<Instant>,
    native_asked_at: Option<Instant>,
}

impl LedPartition {
    pub(crate) fn note_request(&mut self, kind: WorkerKind, now: Instant) {
        self.asked_at = Some(now);
        match kind {
            WorkerKind::Kafka => self.kafka_asked_at = Some(now),
            WorkerKind::Native => self.native_asked_at = Some(now),
        }
    }

    pub(crate) fn was_asked_within(&self, time: Duration, now: Instant) -> bool {
        self.asked_at.is_some_and(|at| now < at + time)
    }
}

/// A partition's next commit, ready to be sent to the shard.
pub(crate) struct TakenCommit {
    pub(crate) update: QueueUpdate,
    /// The version that the commit makes durable. `None` if the commit only checks the claim.
    pub(crate) version: Option<Version>,
    pub(crate) state_bytes: usize,
    /// The canary's deliveries since the last commit.
    pub(crate) outcomes: Outcomes,
}

/// A partition's state is larger than the shard can decode.
pub(crate) struct StateTooLarge {
    pub(crate) bytes: usize,
}

struct Waiter {
    want: Want,
    grants: oneshot::Sender<Vec<Grant>>,
}

#[derive(Default)]
pub(crate) struct QueueState {
    slots: BTreeMap<PartitionKey, LedPartition>,
    pub(crate) workers: Workers,
    waiters: VecDeque<Waiter>,
    /// The payments that are not complete. A lease is handed out at once and paid afterwards, and its payer gets no
    /// other until then. So the wait for a rate limit comes before a lease, and takes none of its time.
    debts: BTreeMap<Payer, usize>,
}

impl QueueState {
    pub(crate) fn get(&mut self, key: PartitionKey) -> Option<&mut LedPartition> {
        self.slots.get_mut(&key)
    }

    /// Whether a worker of this kind has made a request for one of the topic's partitions within `time`.
    pub(crate) fn was_asked_by(&self, kind: WorkerKind, topic: TopicId, time: Duration, now: Instant) -> bool {
        let slots = self.slots.values().filter(|slot| slot.handle.key.topic == topic);
        let mut times = slots.filter_map(|slot| match kind {
            WorkerKind::Kafka => slot.kafka_asked_at,
            WorkerKind::Native => slot.native_asked_at,
        });
        times.any(|at| now < at + time)
    }

    /// Whether an open partition of these topics may have committed a job or a reason of a hidden record.
    pub(crate) fn may_have_erased_jobs(&self, topics: &[TopicId]) -> bool {
        let mut slots = self.slots.values().filter(|slot| topics.contains(&slot.handle.key.topic));
        slots.any(|slot| slot.checked_erasures != Some(slot.handle.batches.erasure_version()))
    }

    /// The principals that a rate limit keeps from leasing records of this partition now.
    pub(crate) fn debtors(&self, key: PartitionKey) -> Vec<Arc<str>> {
        self.debts.keys().filter(|(topic, _)| *topic == key.topic).map(|(_, principal)| principal.clone()).collect()
    }

    /// `None` once that handle is closed.
    pub(crate) fn slot(&mut self, handle: &Arc<Handle>) -> Option<&mut LedPartition> {
        self.get(handle.key).filter(|slot| Arc::ptr_eq(&slot.handle, handle))
    }

    pub(crate) fn partition(&mut self, handle: &Arc<Handle>) -> Option<&mut QueuePartition> {
        self.slot(handle)?.partition.as_mut()
    }

    /// The partitions that have their claim, and the workers that hold their records.
    pub(crate) fn open_partitions(&mut self) -> (impl Iterator<Item = (&Handle, &mut QueuePartition)>, &mut Workers) {
        let partitions = self.slots.values_mut().filter_map(|slot| Some((&*slot.handle, slot.partition.as_mut()?)));
        (partitions, &mut self.workers)
    }

    pub(super) fn note_waiting_workers(&mut self, now: Instant) {
        for waiter in &self.waiters {
            self.workers.presence.note_request(&waiter.want, now);
        }
    }

    pub(crate) fn add(&mut self, handle: Arc<Handle>, now: Instant) {
        let slot = LedPartition {
            handle,
            partition: None,
            claim: ClaimId::new(0),
            commits: 0,
            last_state: CommitNumber::new(0),
            confirmed_at: now,
            needs_check: false,
            checked_erasures: None,
            is_behind: true,
            asked_at: None,
            kafka_asked_at: None,
            native_asked_at: None,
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
        if settlements.iter().any(|settlement| matches!(settlement.action, Action::Nack { blames_record: true, .. })) {
            let of_topic = self.slots.values().filter(|slot| slot.handle.key.topic == key.topic);
            let jobs: usize =
                of_topic.flat_map(|slot| &slot.partition).map(|it| it.backlog.jobs.outage_candidates()).sum();
            self.slots.get_mut(&key)?.partition.as_mut()?.outage.topic_jobs = jobs;
        }

        self.change(key, |partition, workers| {
            rules.into_iter().for_each(|rules| partition.follow(rules));
            partition.tick(workers, clock);
            let results = partition.settle(settlements, worker, workers, clock);
            partition.tick(workers, clock);
            (results, partition.backlog.version())
        })
    }

    /// Takes a partition's changes for a commit. `None` if the partition is not open, or has neither changes nor a
    /// claim to check. A request within `use_time` marks the queue as in use.
    ///
    /// Call [`Self::finish_commit`], [`Self::fail_commit`] or [`Self::close`] before taking the next commit.
    ///
    /// # Errors
    /// The state is too large. The changes are gone, so the caller must close the partition.
    pub(crate) fn take_commit(
        &mut self,
        group: &GroupName,
        handle: &Arc<Handle>,
        use_time: Duration,
        clock: &Clock,
    ) -> Result<Option<TakenCommit>, StateTooLarge> {
        let Some(slot) = self.slot(handle) else { return Ok(None) };
        let is_used = slot.was_asked_within(use_time, clock.now);
        let Some(partition) = &mut slot.partition else { return Ok(None) };
        let is_dirty = partition.backlog.is_dirty();
        if !is_dirty && !slot.needs_check {
            return Ok(None);
        }

        let snapshot = is_dirty.then(|| partition.backlog.snapshot(clock));
        let state_bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.committed.state.len());
        if state_bytes > QUEUE_STATE_BYTES_MAX {
            return Err(StateTooLarge { bytes: state_bytes });
        }

        slot.commits += 1;
        let mut commit = QueueCommit {
            group: group.clone(),
            held: HeldClaim { key: handle.key, claim: slot.claim },
            number: CommitNumber::new(slot.commits),
            committed: None,
            totals: partition.backlog.totals,
        };

        let version = snapshot.as_ref().map(|snapshot| snapshot.version);
        // A snapshot may hold only the changes since the last one. The shard then needs the number of the commit that
        // they extend, which is not always the previous commit: a check of the claim has no state.
        let mut appends_to = None;
        if let Some(Snapshot { committed, is_appended, .. }) = snapshot {
            commit.committed = Some(committed);
            appends_to = is_appended.then_some(slot.last_state);
            slot.last_state = commit.number;
        }

        let outcomes = std::mem::take(&mut partition.gate.outcomes);
        Ok(Some(TakenCommit { update: QueueUpdate { commit, appends_to, is_used }, version, state_bytes, outcomes }))
    }

    /// Notes that the shard has accepted a commit, and wakes the requests that wait for `version`.
    pub(crate) fn finish_commit(
        &mut self,
        handle: &Arc<Handle>,
        version: Option<Version>,
        sent_at: Instant,
        is_shard_full: bool,
        canary: Option<Canary>,
    ) {
        let Some(slot) = self.slot(handle) else { return };
        slot.confirmed_at = sent_at;
        slot.needs_check = false;

        let Some(partition) = &mut slot.partition else { return };
        partition.is_shard_full = is_shard_full;
        partition.gate.canary = canary;
        if let Some(version) = version {
            partition.backlog.committed(version);
            handle.stage.send_replace(Stage::Open(version));
        }
    }

    /// Notes that a commit's outcome is unknown. If the commit had a state, the next commit sends the whole state.
    pub(crate) fn fail_commit(&mut self, handle: &Arc<Handle>, version: Option<Version>) {
        if version.is_some()
            && let Some(partition) = self.partition(handle)
        {
            partition.backlog.commit_failed();
        }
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
        let Some(log_start) = self.slots.get(&key).map(|slot| slot.handle.batches.replica.bounds().0) else { return };
        self.change(key, |partition, workers| {
            offsets.iter().for_each(|offset| partition.remove_missing(*offset, log_start, workers, clock));
        });
    }

    pub(crate) fn has_waiter_for(&self, key: PartitionKey) -> bool {
        self.waiters.iter().any(|waiter| waiter.want.partitions.contains_key(&key))
    }

    pub(crate) fn add_debt(&mut self, payer: Payer) {
        *self.debts.entry(payer).or_default() += 1;
    }

    pub(crate) fn remove_debt(&mut self, payer: &Payer) {
        match self.debts.get_mut(payer) {
            Some(debts) if *debts > 1 => *debts -= 1,
            _ => {
                self.debts.remove(payer);
                let of_topic = self.slots.values().filter(|slot| slot.handle.key.topic == payer.0);
                of_topic.for_each(|slot| slot.handle.wake.notify_one());
            }
        }
    }

    /// Leases what there is. If there is nothing, the request waits until the receiver is closed. The sender is dropped
    /// when one of its partitions closes.
    pub(crate) fn request(&mut self, want: Want, clock: &Clock) -> oneshot::Receiver<Vec<Grant>> {
        let (sender, receiver) = oneshot::channel();
        self.workers.presence.note_request(&want, clock.now);
        for (key, rules) in &want.partitions {
            let Some(slot) = self.slots.get_mut(key) else { return receiver };
            slot.partition.iter_mut().for_each(|partition| partition.follow(rules));
        }

        let grants = serve(&mut self.slots, &mut self.workers, &mut self.debts, &want, clock);
        if grants.is_empty() {
            self.waiters.push_back(Waiter { want, grants: sender });
        } else {
            // Sending can't fail, because the receiver is here.
            let _ = sender.send(grants);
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
    ///
    /// A worker that was held back and has just been freed may get records of any partition, so its request is tried
    /// too.
    pub(crate) fn dispatch(&mut self, key: PartitionKey, clock: &Clock) {
        if let Some(partition) = self.slots.get_mut(&key).and_then(|slot| slot.partition.as_mut()) {
            partition.tick(&mut self.workers, clock);
        }

        let freed = std::mem::take(&mut self.workers.freed);
        let mut at = 0;
        while let Some(Waiter { want, .. }) = self.waiters.get(at) {
            let partition = self.slots.get(&key).and_then(|slot| slot.partition.as_ref());
            let has_records = partition.is_some_and(|partition| partition.has_records(clock.now));
            if !has_records && freed.is_empty() {
                return;
            }

            let may_get = (has_records && want.partitions.contains_key(&key)) || freed.contains(&want.worker);
            let grants = if may_get {
                serve(&mut self.slots, &mut self.workers, &mut self.debts, want, clock)
            } else {
                Vec::new()
            };

            if grants.is_empty() {
                at += 1;
            } else if let Some(waiter) = self.waiters.remove(at) {
                drop(waiter.grants.send(grants));
            }
        }
    }
}

/// Leases records from the partitions of a request until its response is full, and returns a grant for each partition
/// that gave some. A *suspect*, a record that may have crashed a worker, is the only record of its response.
fn serve(
    slots: &mut BTreeMap<PartitionKey, LedPartition>,
    workers: &mut Workers,
    debts: &mut BTreeMap<Payer, usize>,
    want: &Want,
    clock: &Clock,
) -> Vec<Grant> {
    let (first, takes_suspect) = match choose(slots, workers, debts, want, clock.now) {
        Choice::Nothing => return Vec::new(),
        Choice::Suspect(index) => (index, true),
        // A random partition is first, so that none is starved.
        Choice::OtherJobs => (clock.random as usize % want.partitions.len().max(1), false),
    };

    let mut grants = Vec::new();
    let mut room = Room { records: want.records_max, bytes: want.bytes_max, is_empty_response: true, takes_suspect };
    let rotated = want.partitions.iter().skip(first).chain(want.partitions.iter().take(first));

    for (key, rules) in rotated {
        let Some(LedPartition { partition: Some(partition), handle, .. }) = slots.get_mut(key) else { continue };
        let debtor = payer_of(want, key, rules);
        if debtor.as_ref().is_some_and(|payer| debts.contains_key(payer)) {
            continue;
        }

        partition.follow(rules);
        let was_dirty = partition.backlog.is_dirty();
        let faults_before = partition.gate.injected.len();
        let leases = partition.lease(want, room, workers, clock);

        // Records may have expired or met a fault, even if none is leased.
        if leases.is_some()
            || partition.backlog.is_dirty() != was_dirty
            || partition.gate.injected.len() != faults_before
        {
            handle.wake.notify_one();
        }
        let Some(leases) = leases else { continue };

        partition.backlog.read_ahead_for(leases.records.len());
        room.records -= leases.records.len();
        room.bytes = room.bytes.saturating_sub(leases.bytes);
        room.is_empty_response = false;
        let has_suspect = leases.isolation.is_some();
        let is_response_full = room.records == 0 || room.bytes == 0 || has_suspect;
        let version = partition.backlog.version();
        let until = clock.now + rules.lease;
        let erasure_version = handle.batches.erasure_version();
        grants.push(Grant { handle: handle.clone(), leases, version, until, erasure_version, debtor });
        if is_response_full {
            break;
        }
    }

    // The debts are added last, or the first grant would hold back the topic's other partitions.
    for payer in grants.iter().filter_map(|grant| grant.debtor.clone()) {
        *debts.entry(payer).or_default() += 1;
    }
    grants
}

/// Who pays for a request's leases in a partition, if a rate limit applies.
fn payer_of(want: &Want, key: &PartitionKey, rules: &Rules) -> Option<Payer> {
    want.metered.contains(&key.topic).then(|| (key.topic, rules.principal.clone()))
}

/// What a request may lease from the partitions that no rate limit holds back.
fn choose(
    slots: &BTreeMap<PartitionKey, LedPartition>,
    workers: &mut Workers,
    debts: &BTreeMap<Payer, usize>,
    want: &Want,
    now: Instant,
) -> Choice {
    let partitions = want.partitions.iter().enumerate().filter_map(|(index, (key, rules))| {
        let is_in_debt = payer_of(want, key, rules).is_some_and(|payer| debts.contains_key(&payer));
        let partition = slots.get(key)?.partition.as_ref()?;
        (!is_in_debt).then_some((index, partition))
    });

    let drained_before = workers.drained();
    let choice = suspects::choose(partitions, want, workers, now);
    if workers.drained() != drained_before {
        // The tasks set their timers to the end of the drain.
        want.partitions.keys().filter_map(|key| slots.get(key)).for_each(|slot| slot.handle.wake.notify_one());
    }
    choice
}
