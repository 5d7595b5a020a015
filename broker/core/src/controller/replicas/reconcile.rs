//! Reconciles the replicas on this node with the catalog: opens those that are missing, and stops and deletes the rest.
//!
//! Deleting is the dangerous half: a voter that forgets its log can let a minority's lost history return. The local
//! catalog may be stale, so a replica is deleted only if the catalog does not assign it here and one of these holds:
//! - it is open and its topic is deleted;
//! - an up-to-date catalog confirms that. It is asked at once if the replica has already left its Raft group, and
//!   otherwise after `ORPHAN_AFTER`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::{self, Catalog, Durability, TopicConfig, TopicKind},
    group::GroupShard,
    partition::SetMachine,
};
use busbar_proto::{GroupId, NodeId, PartitionId, ProducerEpoch, ProducerId, TopicId};
use futures::{StreamExt as _, stream};
use tokio::sync::{RwLock, oneshot};

use super::{
    group_init::{self, InitPermit, InitPermits},
    rebuild,
    removal::{remove_log, remove_replica},
    supervisor::Supervisor,
};
use crate::{
    cluster::{LocalNode, LocalReplica, ReplicatedCatalog, erasures, storage_quotas},
    controller::{
        cluster::discovery::learn_from_catalog, group_coordinator::GroupCoordinator,
        placement::disk_pressure::DiskPressure,
    },
    groups::{Shard, ShardOptions},
    partition::{BatchOpener, Claims, LevelSource, PartitionSet, SetOptions, key_expiry},
    raft::{
        AppliedMachine, Group, GroupError, GroupOptions,
        recovery::{rebuild::StoredGroup, replica_tombstone},
    },
};

/// How long an unassigned replica is kept if its own membership does not confirm the removal.
const ORPHAN_AFTER: Duration = Duration::from_secs(30);

/// The catalog has the lowest group id, so the groups after this id are all other groups.
const BEFORE_ALL_GROUPS: GroupId = GroupId::CATALOG;

/// How many replicas are opened, and how many deleted, concurrently.
const CONCURRENT_OPENS: usize = 64;

const CONCURRENT_DELETES: usize = 32;

/// Opening at least this many replicas at once is logged.
const LOGGED_BATCH_MIN: usize = 64;

/// Reconciliation runs at least this often.
const TICK: Duration = Duration::from_secs(1);

/// A round visits every replica, so the next round waits this long per hundred replicas. Only new groups open
/// meanwhile.
const GAP_STEP: Duration = Duration::from_millis(10);

/// The groups that the catalog assigns to this node. It is updated in place: the allocator would reuse a large
/// temporary copy for the mostly untouched queues of the next Raft core, which would keep all its pages resident.
type Wanted = BTreeMap<GroupId, WantedState>;

/// What an open replica follows of the catalog.
struct WantedState {
    config: TopicConfig,
    is_in_trash: bool,
}

/// A replica that should be on this node.
struct ReplicaSpec {
    group: GroupId,
    topic: TopicId,
    topic_partitions: u32,
    /// Ascending, and at least one.
    partitions: Vec<PartitionId>,
    kind: TopicKind,
    config: TopicConfig,
    config_changed: bool,
    replicas: Vec<NodeId>,
    /// The group is new, so any node in `replicas` may initialize it.
    may_initialize: bool,
}

impl ReplicaSpec {
    fn of(catalog: &Catalog, group: GroupId, node: NodeId) -> Option<Self> {
        let set = catalog.placement().set(group).filter(|set| set.involves(node))?;
        let topic = catalog.topics().stored_by_id(set.topic)?;
        Some(Self {
            group,
            topic: set.topic,
            topic_partitions: topic.partition_count(),
            partitions: set.members().collect(),
            kind: topic.kind,
            config: topic.config,
            config_changed: topic.changes.count() > 0,
            may_initialize: set.has_initial_replicas() && set.replicas.contains(&node),
            replicas: set.replicas.clone(),
        })
    }
}

/// Opens the replicas that the catalog assigns to this node and deletes the others.
pub(crate) struct Reconciler {
    node: Arc<LocalNode>,
    supervisor: Arc<Supervisor>,
    disk_pressure: Arc<DiskPressure>,
    init_permits: InitPermits,
    /// Locked for reading while a replica opens.
    is_stopping: RwLock<bool>,
}

impl Reconciler {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        supervisor: Arc<Supervisor>,
        disk_pressure: Arc<DiskPressure>,
        init_permits: InitPermits,
    ) -> Self {
        Self { node, supervisor, disk_pressure, init_permits, is_stopping: RwLock::new(false) }
    }

    /// Waits for the replicas that are opening, and opens no more. A late replica would still run when the log is
    /// closed.
    pub(crate) async fn stop_opening(&self) {
        *self.is_stopping.write().await = true;
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let mut applied = self.node.catalog.group().machine().watch();
        let mut orphans = BTreeMap::new();
        // Do not act on old state that is replayed after a restart.
        self.node.catalog.trust.wait_usable().await;

        let mut version = None;
        let mut wanted = Wanted::new();
        loop {
            self.supervisor.check().await;

            let current = self.node.catalog.read(Catalog::version);
            if version != Some(current) {
                version = Some(current);
                self.node.catalog.read(|catalog| wanted.retain(|group, _| self.is_assigned(catalog, *group)));
                self.read_wanted(&mut wanted, BEFORE_ALL_GROUPS);
            }

            self.open_missing(&wanted, BEFORE_ALL_GROUPS);
            self.supervisor.retain_failures(|group| wanted.contains_key(group));
            self.delete_unwanted(&wanted, &mut orphans).await;
            self.remove_obsolete_tombstones().await;

            let gap = (GAP_STEP * u32::try_from(wanted.len() / 100).unwrap_or(u32::MAX)).min(TICK);
            if !gap.is_zero() {
                let _ = tokio::time::timeout(gap, self.follow_new_groups(&mut wanted)).await;
            }
            let _ = tokio::time::timeout(TICK.saturating_sub(gap), applied.changed()).await;
        }
    }

    /// Opens the replicas of groups as they are created. Cancel safe.
    async fn follow_new_groups(self: &Arc<Self>, wanted: &mut Wanted) {
        let mut applied = self.node.catalog.group().machine().watch();
        applied.mark_changed();
        while applied.changed().await.is_ok() {
            let newest = wanted.keys().next_back().copied().unwrap_or(BEFORE_ALL_GROUPS);
            self.read_wanted(wanted, newest);
            self.open_missing(wanted, newest);
            tokio::time::sleep(GAP_STEP).await;
        }
    }

    fn is_assigned(&self, catalog: &Catalog, group: GroupId) -> bool {
        catalog.placement().set(group).is_some_and(|set| set.involves(self.node.id()))
    }

    /// Adds or updates the groups that were created after `after`.
    fn read_wanted(&self, wanted: &mut Wanted, after: GroupId) {
        self.node.catalog.read(|catalog| {
            let assigned = catalog.placement().sets_after(after).filter(|set| set.involves(self.node.id()));
            for set in assigned {
                let Some(topic) = catalog.topics().stored_by_id(set.topic) else { continue };
                let is_in_trash = catalog.topics().trash().contains_key(&topic.id);
                wanted.insert(set.group, WantedState { config: topic.config, is_in_trash });
            }
        });
    }

    fn spec(&self, group: GroupId) -> Option<ReplicaSpec> {
        self.node.catalog.read(|catalog| ReplicaSpec::of(catalog, group, self.node.id()))
    }

    fn open_missing(self: &Arc<Self>, wanted: &Wanted, after: GroupId) {
        learn_from_catalog(&self.node);
        let missing = self.reserve_missing(wanted, after);
        if !missing.is_empty() {
            // Separate tasks, so that a replica with a log never waits behind new ones that need permits.
            let (new, others) = missing.into_iter().partition(|group: &GroupId| {
                self.node.engine.find(busbar_storage::GroupId(group.get())).is_none()
                    && self.spec(*group).is_some_and(|spec| spec.may_initialize)
            });
            for (task, groups, are_new) in [("open replicas", others, false), ("open new replicas", new, true)] {
                self.node.tasks.spawn(task, self.clone().open_replicas(groups, are_new));
            }
        }
    }

    /// Reserves and returns the groups after `after` that are neither open nor reserved. Reconfigures the open ones.
    fn reserve_missing(&self, wanted: &Wanted, after: GroupId) -> Vec<GroupId> {
        // Hold the lock, so that a replica that opens right now is seen as either reserved or open, and is never opened
        // twice.
        let mut reserved = self.node.replicas.reservations();
        let mut missing = Vec::new();
        for (&group, state) in wanted.range((Bound::Excluded(after), Bound::Unbounded)) {
            match self.node.replicas.get(group) {
                Some(replica) => {
                    replica.reconfigure(state.config);
                    if let LocalReplica::Set(set) = &replica {
                        set.set_in_trash(state.is_in_trash);
                    }
                }
                None if self.may_open(group) && reserved.insert(group) => missing.push(group),
                None => {}
            }
        }
        missing
    }

    /// Without a leader, the catalog may lack the last change that this node acted on before its restart. That change may
    /// have deleted a log, which must not come back empty.
    fn may_open(&self, group: GroupId) -> bool {
        self.node.catalog.trust.evidence().is_recovered
            || self.node.engine.find(busbar_storage::GroupId(group.get())).is_some()
    }

    /// Opens replicas in the background, because a failing open can take seconds.
    async fn open_replicas(self: Arc<Self>, missing: Vec<GroupId>, are_new: bool) {
        if missing.is_empty() {
            return;
        }

        let started = self.node.clock.now();
        let count = missing.len();
        // Each replica opens in its own task. A single task would get too little CPU beside thousands of Raft cores.
        let opened = stream::iter(missing).for_each_concurrent(CONCURRENT_OPENS, |group| {
            let this = self.clone();
            let (done, finished) = oneshot::channel();
            self.node.tasks.spawn("open replica", async move {
                let permit = if are_new { Some(this.init_permits.acquire().await) } else { None };
                // The topic may have been altered or deleted during the wait.
                if let Some(spec) = this.spec(group) {
                    this.try_to_open(&spec, permit).await;
                }
                this.node.replicas.release(group);
                let _ = done.send(());
            });
            async move { finished.await.unwrap_or_default() }
        });
        opened.await;

        self.node.leaders.notify_watchers();
        if count >= LOGGED_BATCH_MIN {
            let took = self.node.clock.now().saturating_duration_since(started);
            tracing::info!(count, ?took, "replicas are open");
        }
    }

    async fn try_to_open(self: &Arc<Self>, spec: &ReplicaSpec, permit: Option<InitPermit>) {
        let is_stopping = self.is_stopping.read().await;
        if *is_stopping {
            return;
        }

        let mut opened = self.open_replica(spec, permit).await;

        // A damaged log may open without the entries that enough peers, the witnesses, have purged. Without fsync that
        // takes a quorum, because entries that fewer have synced can still be lost.
        let witnesses = if spec.config.durability == Durability::Fsync { 1 } else { spec.replicas.len() / 2 + 1 };
        if opened.is_err() && rebuild::advance_log_start(&self.node, spec.group, witnesses).await {
            opened = self.open_replica(spec, None).await;
        }
        self.log_open_result(spec, opened);
    }

    /// Logs each distinct open error once, and the recovery from it.
    fn log_open_result(&self, spec: &ReplicaSpec, opened: Result<(), GroupError>) {
        let group = spec.group;
        let partition = spec.partitions[0];
        let topic = self
            .node
            .catalog
            .read(|catalog| catalog.topics().stored_by_id(spec.topic).map(|topic| topic.name.to_string()));
        let topic = topic.unwrap_or_default();

        match opened.map_err(|error| error.to_string()) {
            Ok(()) if self.supervisor.clear_failure(group) => {
                tracing::info!(topic, %partition, %group, "a replica that had failed is running again");
            }
            Err(error) if self.supervisor.record_failure(group, &error) => {
                tracing::error!(topic, %partition, %group, error, "a replica can't be opened; retrying");
            }
            Ok(()) | Err(_) => {}
        }
    }

    async fn open_replica(self: &Arc<Self>, spec: &ReplicaSpec, permit: Option<InitPermit>) -> Result<(), GroupError> {
        let failed = |message: String| GroupError { group: spec.group, message };
        erasures::refresh(&self.node);
        let log = replica_tombstone::open_log_after_removal(&self.node.engine, &*self.node.store, spec.group).await;
        let log = log.map_err(|error| failed(error.to_string()))?;
        let stored = StoredGroup { id: spec.group, log: log.clone(), store: self.node.store.clone() };
        stored.repair().await?;
        rebuild::restore_checkpoint(&stored, &self.node.addresses.others(self.node.id()), &self.node.rpc).await?;
        if spec.may_initialize {
            // This writes only to an empty log with a vote, which openraft would refuse to initialize.
            stored.write_initial_entry(&spec.replicas)?;
        }

        let tasks = self.node.tasks.child();
        let options = GroupOptions {
            id: spec.group,
            node: self.node.id(),
            log,
            store: self.node.store.clone(),
            links: self.node.links.clone(),
            registry: self.node.registry.clone(),
            timing: self.node.config.raft.group_timing(),
            tasks: tasks.clone(),
            lazy: spec.config.durability == Durability::Replicated,
        };

        self.node.catalog.read(|catalog| self.node.metrics.make_room(|id| catalog.topics().trash().contains_key(id)));
        let replica = match spec.kind {
            TopicKind::Records => LocalReplica::Set(PartitionSet::start(SetOptions {
                topic: spec.topic,
                topic_partitions: spec.topic_partitions,
                partitions: spec.partitions.clone(),
                group: Group::start(options, SetMachine::new()).await?,
                store: self.node.store.clone(),
                key_store: self.node.key_store.clone(),
                remote_dir: self.node.remote_dir().topic(spec.topic).set(spec.partitions[0]),
                config: spec.config,
                config_changed: spec.config_changed,
                disk: self.node.admission.disk.clone(),
                clock: self.node.clock.clone(),
                claims: CatalogClaims::of(&self.node.catalog),
                level: level_of(&self.node.catalog),
                tasks: tasks.clone(),
                node_budget: self.node.admission.node_budget.clone(),
                node_budget_bytes: self.node.config.limits.node_in_flight_bytes.as_usize(),
                inflight: self.node.admission.inflight.clone(),
                opener: BatchOpener::new(self.node.admission.unpacker.clone()),
                metrics: self.node.metrics.partition(spec.topic),
                budget_bytes: self.node.config.limits.partition_in_flight_bytes.as_usize(),
                has_quota: self.node.catalog.read(|catalog| storage_quotas::limits_bytes(catalog, spec.topic)),
            })),
            TopicKind::Groups => {
                let shard = Shard::new(ShardOptions {
                    topic: spec.topic,
                    partition: spec.partitions[0],
                    group: Group::start(options, GroupShard::new()).await?,
                    clock: self.node.clock.clone(),
                    tasks: tasks.clone(),
                });
                tasks.spawn("coordinate groups", GroupCoordinator::new(self.node.clone()).run(shard.clone()));
                LocalReplica::Shard(shard)
            }
        };

        if let LocalReplica::Set(set) = &replica
            && spec.config.key_index
        {
            tasks.spawn("expire keys", key_expiry::expire_keys(set.clone()));
        }

        erasures::insert_replica(&self.node, spec.group, replica.clone());
        if spec.may_initialize {
            let this = self.clone();
            let replica = replica.clone();
            let voters = spec.replicas.clone();
            tasks.spawn("initialize group", async move {
                if !group_init::initialize(&this.node, replica.group(), voters, permit).await {
                    this.node.tasks.spawn("reopen group", this.supervisor.clone().reopen(replica));
                }
            });
        }
        tasks.spawn("follow leader", self.clone().watch_leader(replica));
        Ok(())
    }

    /// Triggers a leader report as soon as a replica's leader changes.
    async fn watch_leader(self: Arc<Self>, replica: LocalReplica) {
        let mut watch = replica.group().watch_leadership();
        let mut seen = watch.current();
        let mut leader = seen.leader;
        self.node.leaders.mark_changed(replica.group_id());
        while watch.changed().await {
            self.node.leaders.mark_changed(replica.group_id());
            let now = watch.current();
            if (now.leader, now.term) != (seen.leader, seen.term) {
                if now.is_self {
                    self.disk_pressure.record_election(replica.group_id(), leader);
                }
                seen = now;
                leader = now.leader.or(leader);
                self.node.leaders.request_changes();
            }
        }
    }

    /// Deletes the replicas that are not `wanted`, by the rules in the module's header. `orphans` has the time at which
    /// each unwanted group was first seen, or last checked against an up-to-date catalog.
    async fn delete_unwanted(&self, wanted: &Wanted, orphans: &mut BTreeMap<GroupId, Instant>) {
        let now = self.node.clock.now();
        let has_leader = self.node.catalog.group().leadership().leader.is_some();
        let groups = self.unwanted_groups(wanted);
        orphans.retain(|group, _| groups.contains(group));

        let mut to_delete = Vec::new();
        let mut to_confirm = Vec::new();
        for group in groups {
            let waiting_since = *orphans.entry(group).or_insert(now);
            let is_newly_unwanted = waiting_since == now;
            if !has_leader {
                continue;
            }

            // A replica is open only if the local catalog has had its group. If the catalog lacks the group now, the
            // topic is really deleted. An unopened log may instead be newer than a stale catalog.
            let replica = self.node.replicas.get(group);
            let is_in_catalog = self.node.catalog.read(|catalog| catalog.placement().set(group).is_some());
            if replica.is_some() && !is_in_catalog {
                to_delete.push(group);
                continue;
            }

            // A replica that has left its Raft group skips the wait. It still needs the confirmation: its membership
            // may be as stale as the local catalog, and the partition may be moving back.
            let has_left = replica.as_ref().is_some_and(|replica| !self.is_member(replica));
            let has_waited = now.duration_since(waiting_since) > ORPHAN_AFTER;
            if has_waited || (has_left && is_newly_unwanted) {
                to_confirm.push(group);
                orphans.insert(group, now); // if it stays, check again after the same delay
            }
        }

        to_delete.extend(self.still_unwanted(to_confirm).await);
        for group in &to_delete {
            orphans.remove(group);
        }
        if !to_delete.is_empty() {
            let deleted =
                stream::iter(to_delete).for_each_concurrent(CONCURRENT_DELETES, |group| self.delete_replica(group));
            deleted.await;
            self.node.leaders.request_report();
            self.node.leaders.notify_watchers();
        }
    }

    /// The groups that have a log here but are not `wanted`. A reserved group is left out until it is open.
    fn unwanted_groups(&self, wanted: &Wanted) -> BTreeSet<GroupId> {
        let logs = self.node.engine.groups().into_iter().map(|group| GroupId::new(group.0));
        let mut groups: BTreeSet<GroupId> =
            logs.filter(|group| *group != GroupId::CATALOG && !wanted.contains_key(group)).collect();

        let reserved = self.node.replicas.reservations();
        groups.retain(|group| !reserved.contains(group));
        groups
    }

    /// Whether this node is a voter or a learner, according to the replica's own log.
    fn is_member(&self, replica: &LocalReplica) -> bool {
        let (voters, learners) = replica.group().members();
        voters.contains(&self.node.id()) || learners.contains(&self.node.id())
    }

    /// The groups that an up-to-date catalog does not assign here; none if the catalog can't catch up. A partition may
    /// have moved back, and its replica may vote again, before the local catalog shows that.
    async fn still_unwanted(&self, groups: Vec<GroupId>) -> Vec<GroupId> {
        if groups.is_empty() || !self.node.catalog.catch_up().await {
            return Vec::new();
        }
        self.node
            .catalog
            .read(|catalog| groups.into_iter().filter(|group| !self.is_assigned(catalog, *group)).collect())
    }

    async fn delete_replica(&self, group: GroupId) {
        // Check again: this deletion may have waited behind many others, and a replica that moved back may vote again.
        let is_here = |known: &catalog::PlacedSet| known.involves(self.node.id());
        let known = self.node.catalog.read(|catalog| catalog.placement().set(group).map(is_here));
        if known == Some(true) {
            return;
        }

        tracing::info!(%group, "deleting a replica that is not assigned to this node");
        let keep_tombstone = known.is_some();
        remove_replica(&self.node, group, keep_tombstone).await;
        if known.is_none() {
            self.node.catalog.trash.note_removal();
        }
    }

    /// Removes the replica tombstones ([`replica_tombstone`]) of deleted partitions.
    async fn remove_obsolete_tombstones(&self) {
        let is_deleted = |group: &GroupId| self.node.catalog.read(|catalog| catalog.placement().set(*group).is_none());
        let left = self.node.engine.left_groups().into_iter().map(|group| GroupId::new(group.0));
        let mut deleted: Vec<GroupId> = left.filter(is_deleted).collect();
        // A group may only seem deleted because the local catalog is too old to have it, so catch up first.
        let has_leader = || self.node.catalog.group().leadership().leader.is_some();
        if deleted.is_empty() || !has_leader() || !self.node.catalog.catch_up().await {
            return;
        }

        deleted.retain(is_deleted);
        let remove = |group| async move {
            let keep_tombstone = false;
            if let Err(error) = remove_log(&self.node, group, keep_tombstone).await {
                tracing::debug!(%group, %error, "the tombstone of a deleted replica could not be removed yet");
            }
        };
        stream::iter(deleted).for_each_concurrent(CONCURRENT_DELETES, remove).await;
    }
}

/// The named producers in this node's catalog.
struct CatalogClaims(Arc<AppliedMachine<Catalog>>);

impl CatalogClaims {
    fn of(catalog: &ReplicatedCatalog) -> Arc<Self> {
        Arc::new(Self(catalog.group().machine().clone()))
    }
}

impl Claims for CatalogClaims {
    fn replaced_by(&self, id: ProducerId, epoch: ProducerEpoch) -> Option<ProducerEpoch> {
        self.0.read().producers().by_id(id)?.replaces(id, epoch)
    }
}

fn level_of(catalog: &ReplicatedCatalog) -> LevelSource {
    let machine = catalog.group().machine().clone();
    Arc::new(move || machine.read().feature_level())
}
