//! The state that a group member's tasks share: assigned partitions, membership, counters and wakeups.
//!
//! The coordinator reassigns a revoked partition once the member has *released* the claim.
//!
//! ```text
//!  Session:       member stream -- assignment --> partitions -- PartitionOpener --> fetching cores --> inbox
//!  GroupConsumer: inbox --> partition --> application -- settle --> partition
//!  Committer:     partitions -- commit --> coordinator; closed partitions -- released --> Session
//!  DlqTask:       failed records --> dead-letter producers --> partition
//! ```
//! Invariants: no lock of the member but `last_commit` is held while a partition is locked. Only the holder of that
//! lock takes snapshots and commits, one request at a time, so the committed state never goes back.

pub(super) mod assignment_diff;
pub(super) mod committer;
mod expiry;
pub(super) mod matches;
mod membership;
mod opener;
pub(super) mod pending_acks;
pub(super) mod session;
pub(super) mod start_offsets;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use busbar_delivery::{
    outage,
    window::{Clock, DeliveryId, LEASE_EXPIRED, Policy},
};
use busbar_proto::{Refusal, TopicId, TopicSelection, derived::ReplayTopic, ops::PushStatus};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use self::{
    assignment_diff::{Assigned, Changes, Claim, compare},
    membership::Membership,
    opener::PartitionOpener,
};
use super::{
    assignment_event::{AssignmentChange, AssignmentEvent},
    callback::{Callback, RemovedHandler, StopCondition},
    control::{Controls, DeliveryEvent, DeliverySettings, EventLog, GroupBreaker, Settlement},
    dead_letter::DlqProducers,
    error::{GroupError, SettleError},
    health::Vitals,
    hook::Hook,
    partition::{
        AssignedPartition, PartitionEvents, RevokeTimeouts, dedup::Dedup, keyless_warning::KeylessWarning,
        solo::SoloSlot, twin,
    },
    removed::RemovedRecords,
    reports::activity::Activity,
    rules::Rules,
    stats::Counters,
};
use crate::{
    cluster::{
        Cluster,
        address::Address,
        watch::{TopicSet, TopicWatch},
    },
    consumer::{Core, Inbox, SharedCredit, StartAt, Streams, opening::AssignmentEpoch, selection::Selection},
    resilience::budget::RetryBudget,
    runtime::task::{Kind, Tasks},
};

/// A member's configuration.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) group: String,
    /// The names and patterns, in the order in which they were given.
    pub(super) topics: Vec<String>,
    /// The same with the exclusions. Set when the member starts, like `matched`.
    pub(super) wanted: TopicSelection,
    /// Only if the member has patterns.
    pub(super) matched: Option<Arc<TopicSet>>,
    /// Set if `topics` are in order of priority: the percentage that each lower one gets.
    pub(super) priority_share: Option<u32>,
    /// The partitions that the named topics had when a group's member started.
    pub(super) named_partitions: usize,
    pub(super) member_name: String,
    pub(super) version: Option<String>,
    pub(super) session_timeout: Option<Duration>,
    pub(super) from: StartAt,
    pub(super) policy: Policy,
    pub(super) breaker: Option<GroupBreaker>,
    pub(super) retry_budget: Option<RetryBudget>,
    pub(super) outage: outage::Choices,
    pub(super) rules: Rules,
    pub(super) is_queue: bool,
    pub(super) on_event: Option<Callback<DeliveryEvent, ()>>,
    pub(super) on_assignment: Option<Callback<AssignmentEvent, ()>>,
    pub(super) offsets_from: Option<Hook<Option<i64>>>,
    pub(super) before_revoke: Option<Hook<()>>,
    pub(super) dedup: Option<Dedup>,
    pub(super) commit_interval: Duration,
    pub(super) revoke_timeouts: RevokeTimeouts,
    pub(super) credit_bytes: usize,
    pub(super) selection: Selection,
    pub(super) on_removed: Option<RemovedHandler>,
    pub(super) stop: Option<StopCondition>,
}

/// The state shared by a group consumer and its background tasks.
#[derive(Debug)]
pub(crate) struct Member {
    pub(super) cluster: Arc<Cluster>,
    pub(super) tasks: Tasks,
    streams: Arc<Streams>,
    /// One for each rank. Otherwise a lower rank's backlog could leave no room to fetch an urgent record.
    shared_credits: Vec<SharedCredit>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) options: Options,
    pub(super) instance: Bytes,
    pub(super) counters: Arc<Counters>,
    pub(super) vitals: Vitals,
    pub(super) controls: Controls,
    /// Only if the member names a version, and is no worker of a queue.
    pub(super) activity: Option<Mutex<Activity>>,
    pub(super) solo_slot: SoloSlot,
    pub(super) dlq: DlqProducers,
    pub(super) membership: Mutex<Membership>,
    /// Notified when the membership, the partitions or the fatal error change.
    pub(super) changed: Notify,
    partitions: Mutex<BTreeMap<AssignmentEpoch, Arc<AssignedPartition>>>,
    /// Counts changes to `partitions`.
    pub(super) partitions_version: AtomicU64,
    next_epoch: AtomicU64,
    pub(super) cores: tokio::sync::Mutex<BTreeMap<TopicId, Arc<Core>>>,
    /// The number of the last commit, by which the coordinator recognizes one that arrives late. The committer or a
    /// transaction holds the lock.
    pub(super) last_commit: Arc<tokio::sync::Mutex<u64>>,
    /// There is something to commit; `urgent` says that it must not wait for the commit interval.
    pub(super) dirty: AtomicBool,
    pub(super) urgent: AtomicBool,
    pub(super) wake_committer: Notify,
    /// Notified when the session has something to send.
    pub(super) wake_session: Notify,
    pub(super) wake_dlq_task: Notify,
    pub(super) closing: AtomicBool,
    /// The member has sent `Leave`.
    pub(super) has_left: AtomicBool,
    /// The member id that the coordinator last rejected as unknown in a commit.
    pub(super) unknown_member_id: AtomicU64,
    pub(super) by_key: AtomicBool,
    /// The largest batch that the application has asked for. Each window holds at least that many records.
    pub(super) batch_records: AtomicUsize,
    pub(super) is_paused: AtomicBool,
    /// The application wants no more records.
    pub(super) stopping: CancellationToken,
    /// Running handlers are being dropped.
    pub(super) is_cancelling: AtomicBool,
    pub(super) push_status: Mutex<Option<PushStatus>>,
    /// Why the last stream to the coordinator failed.
    pub(super) last_error: Mutex<String>,
    fatal_error: Mutex<Option<GroupError>>,
    pub(super) has_failed: AtomicBool,
    pub(super) keyless_warning: Arc<KeylessWarning>,
}

impl Member {
    pub(super) fn new(cluster: Arc<Cluster>, options: Options, dlq: DlqProducers) -> Arc<Self> {
        let patterns = options.topics.iter().filter(|text| !TopicSelection::is_name(text)).count();
        let credit_bytes = options.credit_bytes / patterns.clamp(1, options.rank_count());
        let shared_credits = (0..options.rank_count()).map(|_| SharedCredit::new(credit_bytes)).collect();
        let instance = [cluster.env.random(), cluster.env.random()].map(u64::to_be_bytes).concat();
        let counters = Arc::<Counters>::default();
        let events =
            EventLog::new(cluster.server.clone(), options.group.clone(), counters.clone(), options.on_event.clone());

        let mut code = DeliverySettings::of_code(&options.policy, options.breaker);
        code.retry_budget = options.retry_budget;
        code.rules = options.rules;
        code.outage = options.outage;
        let controls = Controls::new(code, events, &options.topics);

        let tasks = cluster.tasks.child();
        Arc::new(Self {
            streams: Streams::for_group(cluster.clone(), tasks.clone(), Some(options.group.clone())),
            shared_credits,
            tasks,
            cluster,
            inbox: Arc::default(),
            activity: (options.version.is_some() && !options.is_queue).then(Mutex::default),
            by_key: AtomicBool::new(options.policy.by_key),
            keyless_warning: Arc::new(KeylessWarning::new(options.group.clone())),
            options,
            instance: instance.into(),
            counters,
            vitals: Vitals::default(),
            controls,
            solo_slot: SoloSlot::default(),
            dlq,
            membership: Mutex::default(),
            changed: Notify::new(),
            partitions: Mutex::default(),
            partitions_version: AtomicU64::new(0),
            next_epoch: AtomicU64::new(1),
            cores: tokio::sync::Mutex::default(),
            last_commit: Arc::default(),
            dirty: AtomicBool::new(false),
            urgent: AtomicBool::new(false),
            wake_committer: Notify::new(),
            wake_session: Notify::new(),
            wake_dlq_task: Notify::new(),
            closing: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            unknown_member_id: AtomicU64::new(0),
            batch_records: AtomicUsize::new(0),
            is_paused: AtomicBool::new(false),
            stopping: CancellationToken::new(),
            is_cancelling: AtomicBool::new(false),
            push_status: Mutex::default(),
            last_error: Mutex::default(),
            fatal_error: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    pub(super) fn clock(&self) -> Clock {
        let env = &self.cluster.env;
        let now = env.now();
        let unix_ms = env.unix_ms();
        let shared_ms = self.cluster.time_ms(now, unix_ms);
        Clock { now, unix_ms, shared_ms, random: env.random() }
    }

    /// Waits until the member has joined, and returns the coordinator's address and the member id.
    pub(super) async fn coordinator(&self) -> (Address, u64) {
        self.wait_for_membership(|membership| Some((membership.coordinator.clone()?, membership.member_id))).await
    }

    /// Waits until a result of [`Self::coordinator`] is out of date.
    pub(super) async fn session_ended(&self, (address, member_id): &(Address, u64)) {
        let is_current = |now: &Membership| now.coordinator.as_ref() == Some(address) && now.member_id == *member_id;
        self.wait_for_membership(|membership| (!is_current(membership)).then_some(())).await;
    }

    /// Waits until `done` returns true or the member fails.
    pub(super) async fn wait_until(&self, done: impl Fn() -> bool) -> Result<(), GroupError> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            if let Some(error) = self.fatal_error() {
                return Err(error);
            }
            if done() {
                return Ok(());
            }
            changed.await;
        }
    }

    async fn wait_for_membership<T>(&self, find: impl Fn(&Membership) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let found = find(&self.membership.lock());
            match found {
                Some(found) => return found,
                None => changed.await,
            }
        }
    }

    /// Returns the partitions that the member owns.
    pub(super) fn partitions(&self) -> Vec<Arc<AssignedPartition>> {
        self.partitions.lock().values().cloned().collect()
    }

    pub(super) fn partition(&self, assignment_epoch: AssignmentEpoch) -> Option<Arc<AssignedPartition>> {
        self.partitions.lock().get(&assignment_epoch).cloned()
    }

    pub(super) fn owns_nothing(&self) -> bool {
        self.partitions.lock().is_empty()
    }

    fn partitions_changed(&self) {
        self.partitions_version.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_waiters();
        self.inbox.wake();
    }

    /// Applies a new assignment from the coordinator.
    pub(super) fn apply_assignment(self: &Arc<Self>, assigned: Vec<Assigned>) {
        if self.closing.load(Ordering::Acquire) {
            return;
        }

        let current: Vec<_> = self.partitions().iter().map(|owned| (owned.assignment_epoch, owned.claim)).collect();
        // Read after the owned partitions, so that a partition released right now is in one of the two sets.
        let assigned = self.without_renamed(self.without_released(assigned));
        // Replays are rare, and must not take half of the credit.
        let partitions = assigned.iter().filter(|assigned| self.origin_of(&assigned.topic).is_none()).count();
        let credit_per_partition = (self.options.credit_bytes / partitions.max(1)) as u64;
        let Changes { begin, keep, revoke, drop: superseded } = compare(&current, assigned);

        // These partitions have a new claim, so no commit under the old one can succeed. They are in `begin` too.
        for owned in superseded.into_iter().filter_map(|assignment_epoch| self.partition(assignment_epoch)) {
            self.abandon(&owned);
        }
        // A partition that is assigned again may be in the middle of a revocation, which `keep` cancels.
        for owned in keep.into_iter().filter_map(|assignment_epoch| self.partition(assignment_epoch)) {
            owned.keep();
        }
        let now = self.cluster.env.now();
        for owned in revoke.into_iter().filter_map(|assignment_epoch| self.partition(assignment_epoch)) {
            owned.revoke(now, self.options.revoke_timeouts);
        }

        let added: Vec<_> = begin.into_iter().map(|assigned| self.add_partition(assigned)).collect();
        self.counters.assigned.add(added.len() as u64);
        self.tasks.spawn(Kind::GroupOpening, PartitionOpener::new(self.clone(), credit_per_partition).run(added));
        self.partitions_changed();
        self.wake_committer.notify_one();

        if self.closing.load(Ordering::Acquire) {
            // The consumer was closed meanwhile, so the partitions just added or kept are revoked too.
            self.revoke_all();
        }
    }

    /// Removes claims that the member has already released. The coordinator has not seen those releases yet, and the
    /// committed offset that it sent may be older than the last commit. Once it sees a release, it assigns the
    /// partition under a new claim.
    fn without_released(&self, mut assigned: Vec<Assigned>) -> Vec<Assigned> {
        let released: BTreeSet<Claim> = self.membership.lock().released.iter().copied().collect();
        assigned.retain(|assigned| !released.contains(&assigned.claim));
        assigned
    }

    /// Removes the claims that the member holds under another name of their topic, so that it releases them. A
    /// partition's records, policies and dead letters go by the name that it was opened with.
    fn without_renamed(&self, mut assigned: Vec<Assigned>) -> Vec<Assigned> {
        let held: BTreeMap<Claim, Arc<str>> =
            self.partitions().iter().map(|owned| (owned.claim, owned.topic.clone())).collect();
        assigned.retain(|assigned| held.get(&assigned.claim).is_none_or(|name| **name == *assigned.topic));
        assigned
    }

    /// Revokes all partitions. The application may settle the records that it holds within the revoke timeouts.
    pub(super) fn revoke_all(&self) {
        let now = self.cluster.env.now();
        for owned in self.partitions() {
            owned.revoke(now, self.options.revoke_timeouts);
        }
        self.wake_committer.notify_one();
    }

    /// Handles the claims that the coordinator wants released. Owned ones are already being revoked. The others were
    /// assigned and withdrawn before the member learned of them, and are released at once.
    pub(super) fn release_unowned(&self, claims: Vec<Claim>) {
        if self.closing.load(Ordering::Acquire) {
            return;
        }

        let current: Vec<Claim> = self.partitions().iter().map(|owned| owned.claim).collect();
        let mut membership = self.membership.lock();
        let unknown = claims.into_iter().filter(|claim| !current.contains(claim));
        let unknown: Vec<Claim> = unknown.filter(|claim| !membership.released.contains(claim)).collect();
        if unknown.is_empty() {
            return;
        }

        unknown.into_iter().for_each(|claim| membership.add_released(claim));
        drop(membership);
        self.wake_session.notify_one();
    }

    fn add_partition(&self, assigned: Assigned) -> (Arc<AssignedPartition>, Assigned) {
        let assignment_epoch = AssignmentEpoch::new(self.next_epoch.fetch_add(1, Ordering::Relaxed));
        let topic = assigned.topic.as_str().into();
        let origin = self.origin_of(&assigned.topic);
        let control = Controls::of(self, origin.unwrap_or(&assigned.topic));
        let origin = origin.map(Arc::from);
        let has_revoke_hook = self.options.before_revoke.is_some() && origin.is_none();
        let owned =
            Arc::new(AssignedPartition::new(assignment_epoch, assigned.claim, topic, origin, control, has_revoke_hook));

        let mut partitions = self.partitions.lock();
        // The newest comes first, because an earlier claim to the twin may not be removed yet.
        twin::link(&owned, partitions.values().rev());
        partitions.insert(assignment_epoch, owned.clone());
        drop(partitions);

        self.announce(AssignmentChange::Assigned, &owned);
        (owned, assigned)
    }

    /// The origin of a replay topic of the group. If the application has named the topic, it is an ordinary one.
    fn origin_of<'a>(&self, topic: &'a str) -> Option<&'a str> {
        ReplayTopic::origin_for(topic, &self.options.group).filter(|_| !self.options.wanted.is_named(topic))
    }

    /// Gives up a partition of a replay topic that the member may no longer read, so that the member works on. Returns
    /// whether that is the case.
    pub(super) fn abandon_denied_replays(&self, owned: &AssignedPartition, refusal: &Refusal) -> bool {
        let is_lost = owned.origin.is_some() && TopicSet::may_have_left(refusal);
        if is_lost {
            tracing::warn!(group = self.options.group, topic = %owned.topic, %refusal, "the group's replays can't be read");
            self.abandon(owned);
        }
        is_lost
    }

    /// Tells the application of a change in the assignment, of which replay topics are no part. No lock may be held.
    fn announce(&self, change: AssignmentChange, owned: &AssignedPartition) {
        // An expired session has reported the loss already.
        let is_owned = change == AssignmentChange::Assigned;
        if owned.is_announced.swap(is_owned, Ordering::AcqRel) == is_owned {
            return;
        }

        if let Some(handler) = self.options.on_assignment.as_ref().filter(|_| owned.origin.is_none()) {
            let Claim { partition, number: claim, .. } = owned.claim;
            handler.call_contained(&AssignmentEvent {
                change,
                topic: owned.topic.to_string(),
                partition: partition.get(),
                claim,
            });
        }
    }

    /// Drops a partition that already belongs to another member.
    fn lose(&self, assignment_epoch: AssignmentEpoch) {
        let Some(owned) = self.partition(assignment_epoch) else { return };
        if owned.close() {
            self.counters.revoked.add(1);
            self.counters.lost.add(1);
            tracing::debug!(topic = %owned.topic, partition = %owned.claim.partition, "partition lost");
            self.announce(AssignmentChange::Lost, &owned);
        }

        // Close before removing: once the entry is gone the partition may be opened again, and the old subscription
        // must be gone by then.
        self.partitions.lock().remove(&assignment_epoch);
        self.partitions_changed();
    }

    /// Releases a partition without a commit. The partition never opens again under this claim, because the coordinator
    /// makes only a new claim wait for the outcome of a transaction.
    pub(super) fn abandon(&self, owned: &AssignedPartition) {
        self.membership.lock().add_released(owned.claim);
        self.lose(owned.assignment_epoch);
        self.wake_session.notify_one();
    }

    pub(super) fn lose_all(&self) {
        self.partitions().iter().for_each(|owned| self.lose(owned.assignment_epoch));
    }

    /// Releases a partition after its last commit, if it is still being revoked.
    pub(super) fn release(&self, owned: &AssignedPartition) {
        let Some(since) = owned.close_sealed() else { return };
        self.announce(AssignmentChange::Revoked, owned);

        // Record the release before removing: an assignment that arrives now may still contain the claim.
        if !self.closing.load(Ordering::Acquire) {
            self.membership.lock().add_released(owned.claim);
        }
        self.partitions.lock().remove(&owned.assignment_epoch);

        self.counters.revoked.add(1);
        self.counters.paused(self.cluster.env.now().saturating_duration_since(since));
        self.wake_session.notify_one();
        self.partitions_changed();
    }

    /// Updates the counters and wakes the tasks that the events concern.
    pub(super) fn handle_events(&self, events: PartitionEvents) {
        let PartitionEvents {
            dirty,
            urgent,
            pending_dlq,
            leases,
            filtered,
            malformed,
            duplicates,
            expired,
            replaced,
            removed,
            deferred_rescans,
        } = events;

        let counters = &self.counters;
        for (counter, count) in [
            (&counters.filtered, filtered),
            (&counters.malformed, malformed),
            (&counters.duplicates, duplicates),
            (&counters.expired_records, expired),
            (&counters.replaced, replaced),
            (&counters.skipped, removed),
            (&counters.deferred_rescans, deferred_rescans),
        ] {
            if count > 0 {
                counter.add(count);
            }
        }
        if leases > 0 {
            self.count_expired(leases);
        }

        let became_dirty = dirty && !self.dirty.swap(true, Ordering::AcqRel);
        let became_urgent = urgent && !self.urgent.swap(true, Ordering::AcqRel);
        if became_dirty || became_urgent {
            self.wake_committer.notify_one();
        }
        if pending_dlq {
            self.wake_dlq_task.notify_one();
        }
    }

    /// Remembers a failed delivery for the member's health.
    pub(super) fn note_failure(&self, reason: Arc<str>) {
        self.vitals.note_failure(reason, self.counters.acked.get(), self.cluster.env.now());
    }

    pub(super) fn count_expired(&self, leases: u64) {
        self.note_failure(LEASE_EXPIRED.into());
        if let Some(total) = self.counters.expired.add_noting(leases) {
            let advice = "settle them sooner, or use a worker or next_batch; a batch must fit into window_records, \
                          and a worker's handler must not block";
            tracing::warn!(
                group = self.options.group,
                total,
                "leases expire, and their records are delivered again: {advice}"
            );
        }
    }

    /// Whether a refusal may only mean that `topic` no longer matches the member's patterns, which is no error.
    pub(super) fn may_have_lost(&self, topic: &str, refusal: &Refusal) -> bool {
        !self.options.wanted.is_named(topic) && TopicSet::may_have_left(refusal)
    }

    /// Logs the deletion of a topic, after which the member would otherwise idle without a sign.
    pub(super) fn warn_when_deleted(&self, watch: &TopicWatch) {
        let group = self.options.group.clone();
        let topic = watch.name.clone();
        let mut changes = watch.subscribe();
        self.tasks.spawn(Kind::TopicWatch, async move {
            if changes.wait_for(|view| view.gone).await.is_ok() {
                tracing::warn!(
                    group,
                    topic = &*topic,
                    "the topic was deleted or renamed; waiting for a new one with its name"
                );
            }
        });
    }

    /// Logs records that a trim or retention removed, and tells the application. No lock may be held.
    pub(super) fn report_removed(&self, removed: &RemovedRecords) {
        tracing::warn!(group = self.options.group, "{removed}");
        if let Some(handler) = &self.options.on_removed {
            handler.call(removed);
        }
    }

    /// Settles a delivery and wakes the tasks that depend on the outcome.
    pub(super) fn settle(
        &self,
        owned: &AssignedPartition,
        delivery_id: DeliveryId,
        settlement: Settlement,
    ) -> Result<(), SettleError> {
        let clock = self.clock();
        let (result, events) = owned.settle(delivery_id, &clock, settlement);
        if result.is_err() {
            self.counters.stale.add(1);
        }

        self.handle_events(events);
        if owned.is_revoking() {
            self.wake_committer.notify_one();
        }
        self.inbox.wake();
        result
    }

    /// Whether the session may have timed out, so that the coordinator may have reassigned the partitions.
    pub(super) fn session_expired(&self, now: Instant) -> bool {
        self.membership.lock().expires_at.is_some_and(|at| at <= now)
    }

    /// Stops the member permanently. It leaves the group now, so that other members need not wait until the application
    /// drops the consumer.
    pub(super) fn fail(&self, error: GroupError) {
        // The end of the runtime is part of a normal exit, and needs no warning.
        if !matches!(error, GroupError::RuntimeEnded) {
            tracing::warn!(%error, "the group consumer failed");
        }

        self.fatal_error.lock().get_or_insert(error);
        self.has_failed.store(true, Ordering::Release);
        self.closing.store(true, Ordering::Release);
        self.lose_all();
        self.wake_session.notify_one();
        self.partitions_changed();
    }

    /// As [`Self::fail`], for a refusal that no retry can overcome.
    pub(super) fn fail_refused(&self, refusal: Refusal) {
        self.fail(GroupError::Refused { group: self.options.group.clone(), refusal });
    }

    pub(super) fn fatal_error(&self) -> Option<GroupError> {
        if self.has_failed.load(Ordering::Acquire) { self.fatal_error.lock().clone() } else { None }
    }
}
