//! The Raft groups that have a replica on this node, by id. The peer server looks up the group of each frame here, and
//! failover and hibernation scan the groups.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::GroupId;
use parking_lot::RwLock;

use super::{
    control::RaftControl,
    recovery::{conflict::Conflicts, rollback::Phase},
};

/// This many awake replicas use about a quarter of a CPU core for heartbeats. Above it, leaders send
/// heartbeats later and idle groups sleep sooner. Otherwise the heartbeats of thousands of groups would leave no time
/// to respond to them.
pub(super) const AWAKE_REPLICAS_HIGH: usize = 1_200;
/// A sleeping group is included in one of this many scans.
const ASLEEP_SCAN_PERIOD: u64 = 8;

/// All groups on this node.
#[derive(Default)]
pub struct Registry {
    groups: RwLock<BTreeMap<GroupId, Arc<RaftControl>>>,
    conflicts: Arc<Conflicts>,
}

/// The replicas on this node that do not take full part in their groups. The catalog may be among them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovering {
    /// The groups whose replicas are catching up after the node was restored from an older copy.
    pub catching_up: Vec<GroupId>,
    /// The groups whose replicas have another history than their leader, and are not served.
    pub in_conflict: Vec<GroupId>,
}

impl Registry {
    /// The replicas that are catching up after a restore, or are in conflict.
    pub fn recovering(&self) -> Recovering {
        let catching_up = self.filter(|_, control| control.catch_up.phase() != Phase::Current);
        let catching_up = catching_up.into_iter().map(|(group, _)| group).collect();
        Recovering { catching_up, in_conflict: self.conflicts.groups() }
    }

    pub fn conflicts(&self) -> &Arc<Conflicts> {
        &self.conflicts
    }

    pub(crate) fn insert(&self, group: GroupId, control: Arc<RaftControl>) {
        self.groups.write().insert(group, control);
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.groups.write().remove(&group);
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<Arc<RaftControl>> {
        self.groups.read().get(&group).cloned()
    }

    /// A snapshot of all groups.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|_, _| true)
    }

    /// The groups that are awake.
    pub(super) fn awake(&self) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|_, control| !control.sleep.is_asleep())
    }

    /// The groups for the periodic scan number `scan`: all awake groups and a rotating share of the sleeping ones. Few
    /// events leave a group asleep, and scanning all groups would be most of the work of an idle node.
    pub(super) fn due_in_scan(&self, scan: u64) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|group, control| {
            group.get() % ASLEEP_SCAN_PERIOD == scan % ASLEEP_SCAN_PERIOD || !control.sleep.is_asleep()
        })
    }

    fn filter(&self, is_wanted: impl Fn(GroupId, &RaftControl) -> bool) -> Vec<(GroupId, Arc<RaftControl>)> {
        let groups = self.groups.read();
        let wanted = groups.iter().filter(|(group, control)| is_wanted(**group, control));
        wanted.map(|(group, control)| (*group, control.clone())).collect()
    }

    /// The number of sleeping groups and the number of all groups.
    pub fn asleep(&self) -> (usize, usize) {
        let groups = self.groups.read();
        (groups.values().filter(|control| control.sleep.is_asleep()).count(), groups.len())
    }
}
