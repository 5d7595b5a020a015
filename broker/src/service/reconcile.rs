//! Keeps the replicas on this node as the catalog says: starts what should be here, stops and deletes what no longer
//! should.
//!
//! Deleting is the dangerous half: a voter that forgets its log can bring back a lost minority's history. So a local
//! group goes only when the catalog has no use for it here, and either the group's own membership agrees, or the state
//! has lasted `ORPHAN_AFTER` and the catalog's leader says so, too: what this node has of the catalog may be old.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    catalog::{Catalog, Durability, Partition, TopicConfig, TopicKind},
    group::GroupShard,
    partition::PartitionMachine,
};
use busbar_proto::{GroupId, NodeId, PartitionId, TopicId};
use futures::{StreamExt as _, stream};

use super::{
    broker::Broker,
    founding::{Place, found},
    hosted::Hosted,
    producers::CatalogClaims,
    rebuild,
};
use crate::{
    groups::{Shard, ShardOptions},
    partition::{Replica, ReplicaOptions},
    raft::{
        Group, GroupOptions,
        adapter::checkpoint,
        group::GroupError,
        recovery::{rebuild::StoredGroup, replica_tombstone},
    },
};

/// How long a group that the catalog does not want here is kept when its own membership can't confirm it.
const ORPHAN_AFTER: Duration = Duration::from_secs(30);
/// How often a node that waits for the catalog says so.
const RECOVERY_REPORT_EVERY: Duration = Duration::from_secs(5);
/// Replicas that are opened, and that are stopped and deleted, side by side.
const OPENED_AT_ONCE: usize = 32;
const DELETED_AT_ONCE: usize = 32;
/// How long one of them may take to stop.
const STOP_MAX: Duration = Duration::from_secs(5);
/// From so many on it is worth a line in the log.
const MANY: usize = 64;
/// The state is looked at this often even without a change.
const TICK: Duration = Duration::from_secs(1);

/// A replica that should be on this node.
#[derive(Clone)]
struct Wanted {
    group: GroupId,
    topic: TopicId,
    partition: PartitionId,
    kind: TopicKind,
    config: TopicConfig,
    config_changed: bool,
    replicas: Vec<NodeId>,
    /// The group is new: whoever is in `replicas` may found it.
    founding: bool,
}

impl Wanted {
    fn of(catalog: &Catalog, partition: &Partition, node: NodeId) -> Option<Self> {
        let topic = catalog.topic_by_id(partition.topic)?;
        Some(Self {
            group: partition.group,
            topic: partition.topic,
            partition: partition.partition,
            kind: topic.kind,
            config: topic.config,
            config_changed: topic.changes.count() > 0,
            founding: partition.has_founders() && partition.replicas.contains(&node),
            replicas: partition.replicas.clone(),
        })
    }
}

impl Broker {
    pub(super) async fn keep_reconciled(self: Arc<Self>) {
        let mut applied = self.cluster().group().shared().watch();
        let mut orphans = BTreeMap::new();
        // An old state replayed after a restart must not be acted on.
        loop {
            // But the addresses in it are needed to find the others: after a stop of the whole cluster nobody else tells
            // a node that had joined where they are. Newer ones come with the catalog.
            self.learn_addresses();
            match self.cluster().group().recovered(RECOVERY_REPORT_EVERY).await {
                Ok(true) => break,
                Ok(false) => tracing::info!("waiting for the catalog: is a majority of the cluster's nodes running?"),
                Err(_) => return, // the node is stopping
            }
        }
        loop {
            self.reconcile(&mut orphans).await;
            let _ = tokio::time::timeout(TICK, applied.changed()).await;
        }
    }

    async fn reconcile(self: &Arc<Self>, orphans: &mut BTreeMap<GroupId, Instant>) {
        self.take_out_ended().await;
        let wanted = self.wanted();
        self.learn_addresses();
        let missing = self.begin_opening(&wanted);
        if !missing.is_empty() {
            // Apart, so that no replica with a log waits behind new ones for their places.
            let logs = self.parts.engine.groups();
            let has_log = |want: &Wanted| logs.binary_search(&busbar_storage::GroupId(want.group.get())).is_ok();
            let (new, others) = missing.into_iter().partition(|want| want.founding && !has_log(want));
            self.tasks().spawn("open replicas", self.clone().open_replicas(others, false));
            self.tasks().spawn("open new replicas", self.clone().open_replicas(new, true));
        }
        self.held_back.lock().retain(|group, _| wanted.contains_key(group));
        self.delete_unwanted(&wanted, orphans).await;
        self.forget_deleted().await;
    }

    /// Those that are not here, and not on their way: from now on they are.
    fn begin_opening(&self, wanted: &BTreeMap<GroupId, Wanted>) -> Vec<Wanted> {
        // Held, so that one that is open in this moment is found in one place or the other, and never opened twice.
        let mut opening = self.opening.lock();
        let mut missing = Vec::new();
        for want in wanted.values() {
            let known = self.replicas.read().get(&want.group).cloned();
            match known {
                Some(replica) => replica.reconfigure(want.config),
                None if opening.insert(want.group) => missing.push(want.clone()),
                None => {}
            }
        }
        missing
    }

    /// Opens these replicas, beside all else: one that can't be opened may take seconds to find out.
    async fn open_replicas(self: Arc<Self>, missing: Vec<Wanted>, are_new: bool) {
        if missing.is_empty() {
            return;
        }
        let (began, count) = (self.clock().now(), missing.len());
        let opened = stream::iter(&missing).for_each_concurrent(OPENED_AT_ONCE, |want| async {
            match are_new {
                true => self.open_new(want.group).await,
                false => self.try_to_open(want, None).await,
            }
            self.opening.lock().remove(&want.group);
        });
        opened.await;
        self.leaders().bump();
        if count >= MANY {
            let took = self.clock().now().saturating_duration_since(began);
            tracing::info!(count, ?took, "replicas are open");
        }
    }

    async fn try_to_open(self: &Arc<Self>, want: &Wanted, place: Option<Place>) {
        let mut opened = self.open_replica(want, place).await;
        let is_fsynced = want.config.durability == Durability::Fsync;
        if opened.is_err() && is_fsynced && self.begins_later(want.group).await {
            opened = self.open_replica(want, None).await;
        }
        self.note_opened(want, opened);
    }

    /// Opens a new replica once it has a place, as the catalog has it then: its topic may be changed meanwhile, or deleted.
    async fn open_new(self: &Arc<Self>, group: GroupId) {
        let (place, node) = (self.places.take().await, self.node());
        let want = self.cluster().read(|catalog| {
            let partition = catalog.partition(group).filter(|partition| partition.involves(node))?;
            Wanted::of(catalog, partition, node)
        });
        if let Some(want) = want {
            self.try_to_open(&want, Some(place)).await;
        }
    }

    /// Says once what holds a replica back, and that nothing does any more.
    fn note_opened(&self, want: &Wanted, opened: Result<(), GroupError>) {
        let (group, partition) = (want.group, want.partition);
        let topic = self.cluster().read(|catalog| catalog.topic_by_id(want.topic).map(|topic| topic.name.to_string()));
        let topic = topic.unwrap_or_default();
        let mut held_back = self.held_back.lock();
        match opened.map_err(|error| error.to_string()) {
            Ok(()) if held_back.remove(&group).is_some() => {
                tracing::info!(topic, %partition, %group, "a replica that was held back takes part again");
            }
            Ok(()) => {}
            Err(error) if held_back.get(&group) == Some(&error) => {}
            Err(error) => {
                tracing::error!(topic, %partition, %group, error, "a replica can't be opened; trying again and again");
                held_back.insert(group, error);
            }
        }
    }

    fn wanted(&self) -> BTreeMap<GroupId, Wanted> {
        let node = self.node();
        self.cluster().read(|catalog| {
            let mine = catalog.partitions_of_node(node).filter_map(|partition| Wanted::of(catalog, partition, node));
            mine.map(|want| (want.group, want)).collect()
        })
    }

    fn learn_addresses(&self) {
        self.cluster().read(|catalog| {
            for node in catalog.nodes() {
                self.parts.addresses.insert(node.id, node.peer_address.clone());
            }
            self.parts.identity.set_registered(catalog.nodes().map(|node| node.id).collect());
            if let Some(incarnation) = catalog.incarnation() {
                let mut known = self.parts.identity.incarnation.write();
                if known.is_empty() {
                    *known = incarnation.to_owned();
                }
            }
        });
    }

    async fn open_replica(self: &Arc<Self>, want: &Wanted, place: Option<Place>) -> Result<(), GroupError> {
        let failed = |message: String| GroupError { group: want.group, message };
        let log = replica_tombstone::open_log(&self.parts.engine, &*self.parts.store, want.group);
        let log = log.map_err(|error| failed(error.to_string()))?;
        let stored = StoredGroup { id: want.group, log: log.clone(), store: self.parts.store.clone() };
        stored.repair().await?;
        rebuild::complete(&stored, &self.parts.addresses.others(self.node()), &self.parts.calls).await?;
        if want.founding {
            stored.found(&want.replicas)?;
        }
        let tasks = self.tasks().child();
        let options = GroupOptions {
            id: want.group,
            node: self.node(),
            log,
            store: self.parts.store.clone(),
            links: self.parts.links.clone(),
            registry: self.parts.registry.clone(),
            timing: self.timing(),
            tasks: tasks.clone(),
            lazy: want.config.durability == Durability::Replicated,
        };
        let replica = match want.kind {
            TopicKind::Records => Hosted::Partition(Replica::start(ReplicaOptions {
                topic: want.topic,
                partition: want.partition,
                group: Group::start(options, PartitionMachine::new()).await?,
                config: want.config,
                config_changed: want.config_changed,
                disk: self.disk.clone(),
                clock: self.clock().clone(),
                claims: CatalogClaims::of(self.cluster()),
                tasks: tasks.clone(),
                node_budget: self.node_budget.clone(),
                inflight: self.inflight.clone(),
                partition_bytes: self.config().limits.partition_in_flight_bytes.as_usize(),
            })),
            TopicKind::Groups => {
                let shard = Shard::new(ShardOptions {
                    topic: want.topic,
                    partition: want.partition,
                    group: Group::start(options, GroupShard::new()).await?,
                    clock: self.clock().clone(),
                    tasks: tasks.clone(),
                });
                tasks.spawn("coordinate groups", self.clone().coordinate(shard.clone()));
                Hosted::Shard(shard)
            }
        };
        self.replicas.write().insert(want.group, replica.clone());
        if want.founding {
            let (broker, replica, voters) = (self.clone(), replica.clone(), want.replicas.clone());
            tasks.spawn("found group", async move {
                if !found(replica.group(), voters, place).await {
                    broker.tasks().spawn("found group again", broker.clone().open_again(replica));
                }
            });
        }
        tasks.spawn("follow leader", self.clone().follow_leader(replica));
        Ok(())
    }

    /// Tells watchers at once when a replica's leader changes.
    async fn follow_leader(self: Arc<Self>, replica: Hosted) {
        let mut watch = replica.group().watch_leadership();
        let mut seen = watch.current();
        let mut leader = seen.leader;
        while watch.changed().await {
            let now = watch.current();
            if (now.leader, now.term) != (seen.leader, seen.term) {
                if now.is_self {
                    self.note_taken_over(replica.group_id(), leader);
                }
                (seen, leader) = (now, now.leader.or(leader));
                self.leads_changed.notify_one();
            }
        }
    }

    async fn delete_unwanted(&self, wanted: &BTreeMap<GroupId, Wanted>, orphans: &mut BTreeMap<GroupId, Instant>) {
        let now = self.clock().now();
        let has_leader = self.cluster().group().leadership().leader.is_some();
        let mut groups: BTreeSet<GroupId> =
            self.parts.engine.groups().into_iter().map(|group| GroupId::new(group.0)).collect();
        groups.remove(&GroupId::CATALOG);
        {
            let opening = self.opening.lock(); // those are looked at when they are open
            groups.retain(|group| !opening.contains(group));
        }
        orphans.retain(|group, _| groups.contains(group) && !wanted.contains_key(group));
        let (mut going, mut old) = (Vec::new(), Vec::new());
        for group in groups.into_iter().filter(|group| !wanted.contains_key(group)) {
            let since = *orphans.entry(group).or_insert(now);
            let replica = self.replicas.read().get(&group).cloned();
            let is_deleted = self.cluster().read(|catalog| catalog.partition(group).is_none());
            let left = replica.as_ref().is_some_and(|replica| {
                let (voters, learners) = replica.group().members();
                !voters.contains(&self.node()) && !learners.contains(&self.node())
            });
            if has_leader && is_deleted && replica.is_some() {
                going.push(group);
            } else if has_leader && (now.duration_since(since) > ORPHAN_AFTER || (left && since == now)) {
                // One that has left is asked for at once. What it knows of its members may be as old as the catalog here, and it on
                // its way back.
                old.push(group);
                orphans.insert(group, now); // should it stay, that is asked again after as long
            }
        }
        going.extend(self.still_unwanted(old).await);
        for group in &going {
            orphans.remove(group);
        }
        if !going.is_empty() {
            let deleted = stream::iter(going).for_each_concurrent(DELETED_AT_ONCE, |group| self.delete_replica(group));
            deleted.await;
            self.leaders().bump();
        }
    }

    /// Those of these groups that the catalog has no use for here as of now; none while that can't be told. A partition
    /// that was moved away may have come back, and its replica vote again, before the catalog here has heard of it.
    async fn still_unwanted(&self, groups: Vec<GroupId>) -> Vec<GroupId> {
        if groups.is_empty() || !self.cluster().catch_up().await {
            return Vec::new();
        }
        let wanted = self.wanted();
        groups.into_iter().filter(|group| !wanted.contains_key(group)).collect()
    }

    async fn delete_replica(&self, group: GroupId) {
        // Many may have been deleted before it. One that was moved back meanwhile may vote again.
        let is_here = |known: &Partition| known.involves(self.node());
        let known = self.cluster().read(|catalog| catalog.partition(group).map(is_here));
        if known == Some(true) {
            return;
        }
        tracing::info!(%group, "deleting a replica that the catalog does not want here");
        self.remove_replica(group, known.is_some()).await;
    }

    /// What this node stands for of partitions that it has left ([`replica_tombstone`]) goes when they are deleted.
    async fn forget_deleted(&self) {
        let is_deleted = |group: &GroupId| self.cluster().read(|catalog| catalog.partition(*group).is_none());
        let left = self.parts.engine.left_groups().into_iter().map(|group| GroupId::new(group.0));
        let mut deleted: Vec<GroupId> = left.filter(is_deleted).collect();
        // The catalog here may be so old that it does not know them yet.
        let has_leader = || self.cluster().group().leadership().leader.is_some();
        if deleted.is_empty() || !has_leader() || !self.cluster().catch_up().await {
            return;
        }
        deleted.retain(is_deleted);
        let forget = |group| async move {
            if let Err(error) = self.remove_log(group, false).await {
                tracing::debug!(%group, %error, "what a deleted replica stands for is kept for now");
            }
        };
        stream::iter(deleted).for_each_concurrent(DELETED_AT_ONCE, forget).await;
    }

    /// Waits for the disk.
    async fn remove_log(&self, group: GroupId, lives_on: bool) -> io::Result<()> {
        let (engine, id) = (self.parts.engine.clone(), busbar_storage::GroupId(group.get()));
        let removal = move || if lives_on { engine.leave_group(id) } else { engine.remove_group(id) };
        self.tasks().spawn_blocking(removal).await.unwrap_or_else(|ended| Err(io::Error::other(ended)))
    }

    /// Stops a replica and removes all that there is of it; where its partition `lives_on`, it may come back, and this node goes on
    /// standing for what it had. Whether its log is gone.
    pub(super) async fn remove_replica(&self, group: GroupId, lives_on: bool) -> bool {
        let replica = self.replicas.write().remove(&group);
        // A group that waits for room in a full journal ends when there is some: by then its log is removed.
        if let Some(replica) = &replica
            && tokio::time::timeout(STOP_MAX, replica.stop(false)).await.is_err()
        {
            tracing::warn!(%group, "a replica does not stop in time; its log is removed all the same");
        }
        // The log first: a log without its checkpoints could not be opened, should the partition ever come back.
        match self.remove_log(group, lives_on).await {
            Err(error) => {
                tracing::error!(%group, %error, "a deleted replica's log could not be removed; trying again");
                false
            }
            Ok(()) => {
                let forgotten = match replica {
                    Some(replica) => replica.group().forget_checkpoints().map_err(|error| error.to_string()),
                    // Its topic was deleted while this node was down: nothing was started for it.
                    None => checkpoint::forget_all(&*self.parts.store, group).map_err(|error| error.to_string()),
                };
                if let Err(error) = forgotten {
                    tracing::warn!(%group, error, "checkpoints of a deleted replica stay");
                }
                true
            }
        }
    }
}
