//! The replicas on this node, other than the catalog's: partition sets and consumer group shards. Moves, leadership
//! transfers, reconciliation and checkpoints treat both as a Raft group with an entry in the catalog.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_machine::catalog::TopicConfig;
use busbar_proto::{GroupId, Offset, PartitionId, Refusal, TopicId};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    groups::Shard,
    partition::{PartitionSet, Replica},
    raft::GroupHandle,
};

/// The replicas on this node, by Raft group.
#[derive(Default)]
pub struct ReplicaTable {
    open: RwLock<BTreeMap<GroupId, LocalReplica>>,
    /// Groups that one task is opening, truncating or dropping. No other task may open them meanwhile.
    reserved: Mutex<BTreeSet<GroupId>>,
}

impl ReplicaTable {
    pub(crate) fn get(&self, group: GroupId) -> Option<LocalReplica> {
        self.open.read().get(&group).cloned()
    }

    pub(crate) fn all(&self) -> Vec<LocalReplica> {
        self.open.read().values().cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.open.read().len()
    }

    /// The replicas of groups with records.
    pub(crate) fn sets(&self) -> Vec<Arc<PartitionSet>> {
        self.all().into_iter().filter_map(LocalReplica::into_set).collect()
    }

    /// The replicas of all partitions in [`Self::sets`].
    pub(crate) fn partitions(&self) -> Vec<Arc<Replica>> {
        self.sets().iter().flat_map(PartitionSet::replicas).collect()
    }

    /// The replicas of consumer group shards.
    pub(crate) fn shards(&self) -> Vec<Arc<Shard>> {
        let open = self.open.read();
        let shards = open.values().filter(|replica| matches!(replica, LocalReplica::Shard(_)));
        shards.cloned().filter_map(LocalReplica::into_shard).collect()
    }

    pub(crate) fn shard(&self, group: GroupId) -> Option<Arc<Shard>> {
        self.get(group)?.into_shard()
    }

    pub(crate) fn insert(&self, group: GroupId, replica: LocalReplica) {
        self.open.write().insert(group, replica);
    }

    pub(crate) fn remove(&self, group: GroupId) -> Option<LocalReplica> {
        self.open.write().remove(&group)
    }

    pub(crate) fn remove_if_stopped(&self, group: GroupId) {
        let mut open = self.open.write();
        if open.get(&group).is_some_and(|known| known.group().is_stopped()) {
            open.remove(&group);
        }
    }

    /// Reserves a group for the caller. Returns false if another task has reserved it.
    pub(crate) fn reserve(&self, group: GroupId) -> bool {
        self.reserved.lock().insert(group)
    }

    /// Ends a reservation.
    pub(crate) fn release(&self, group: GroupId) {
        self.reserved.lock().remove(&group);
    }

    /// Locks the reservations, to check or reserve many groups atomically.
    pub fn reservations(&self) -> MutexGuard<'_, BTreeSet<GroupId>> {
        self.reserved.lock()
    }
}

/// A replica on this node. Cheap to clone.
#[derive(Clone)]
pub(crate) enum LocalReplica {
    /// A replica of one partition, or of several that share a group.
    Set(Arc<PartitionSet>),
    /// A replica of a consumer group shard.
    Shard(Arc<Shard>),
}

impl LocalReplica {
    pub(crate) fn into_set(self) -> Option<Arc<PartitionSet>> {
        match self {
            Self::Set(set) => Some(set),
            Self::Shard(_) => None,
        }
    }
    pub(crate) fn into_shard(self) -> Option<Arc<Shard>> {
        match self {
            Self::Shard(shard) => Some(shard),
            Self::Set(_) => None,
        }
    }

    pub(crate) fn group(&self) -> &GroupHandle {
        match self {
            Self::Set(set) => set.group(),
            Self::Shard(shard) => shard.group(),
        }
    }

    pub(crate) fn group_id(&self) -> GroupId {
        self.group().id()
    }

    pub(crate) fn topic(&self) -> TopicId {
        match self {
            Self::Set(set) => set.topic(),
            Self::Shard(shard) => shard.topic(),
        }
    }

    /// Whether the replica syncs to disk before it acknowledges. Shards always do.
    pub(crate) fn is_fsynced(&self) -> bool {
        match self {
            Self::Set(set) => set.is_fsynced(),
            Self::Shard(_) => true,
        }
    }

    /// Applies the topic's configuration if it has changed.
    pub(crate) fn reconfigure(&self, config: TopicConfig) {
        match self {
            Self::Set(set) if set.config() != config => set.reconfigure(config),
            Self::Set(_) | Self::Shard(_) => {}
        }
    }

    /// Each partition with its log start and high watermark. A shard has no records.
    pub(crate) fn bounds(&self) -> Vec<(PartitionId, Offset, Offset)> {
        match self {
            Self::Set(set) => set.bounds(),
            Self::Shard(shard) => vec![(shard.partition(), Offset::ZERO, Offset::ZERO)],
        }
    }

    /// Succeeds if this replica leads and has applied everything that was committed before its term.
    pub(crate) fn require_leading(&self) -> Result<(), Refusal> {
        match self {
            Self::Set(set) => set.require_leading(),
            Self::Shard(shard) => shard.require_leading().map(drop),
        }
    }

    /// Stops the replica and keeps its log.
    pub(crate) async fn stop(&self, checkpoint: bool) {
        match self {
            Self::Set(set) => set.stop(checkpoint).await,
            Self::Shard(shard) => shard.stop(checkpoint).await,
        }
    }
}
