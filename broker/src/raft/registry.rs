//! The Raft groups that have a replica on this node, by id. The peer server looks up the group of each frame here, and
//! failover and hibernation scan the groups.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::GroupId;
use parking_lot::RwLock;

use super::control::RaftControl;

/// This many awake replicas use about a quarter of a CPU core for heartbeats and ticks. Above it, leaders send
/// heartbeats later and idle groups sleep sooner. Otherwise the heartbeats of thousands of groups would leave no time
/// to respond to them.
pub(super) const AWAKE_REPLICAS_HIGH: usize = 1_200;
/// A sleeping group is included in one of this many scans.
const ASLEEP_SCAN_PERIOD: u64 = 8;

/// All groups on this node.
#[derive(Default)]
pub struct Registry(RwLock<BTreeMap<GroupId, Arc<RaftControl>>>);

impl Registry {
    pub(crate) fn insert(&self, group: GroupId, control: Arc<RaftControl>) {
        self.0.write().insert(group, control);
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.0.write().remove(&group);
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<Arc<RaftControl>> {
        self.0.read().get(&group).cloned()
    }

    /// A snapshot of all groups.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|_, _| true)
    }

    /// The groups that are awake.
    pub(super) fn awake(&self) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|_, control| !control.ticks.is_asleep())
    }

    /// The groups for the periodic scan number `scan`: all awake groups and a rotating share of the sleeping ones. Few
    /// events leave a group asleep, and scanning all groups would be most of the work of an idle node.
    pub(super) fn due_in_scan(&self, scan: u64) -> Vec<(GroupId, Arc<RaftControl>)> {
        self.filter(|group, control| {
            group.get() % ASLEEP_SCAN_PERIOD == scan % ASLEEP_SCAN_PERIOD || !control.ticks.is_asleep()
        })
    }

    fn filter(&self, is_wanted: impl Fn(GroupId, &RaftControl) -> bool) -> Vec<(GroupId, Arc<RaftControl>)> {
        let groups = self.0.read();
        let wanted = groups.iter().filter(|(group, control)| is_wanted(**group, control));
        wanted.map(|(group, control)| (*group, control.clone())).collect()
    }

    /// The number of sleeping groups and the number of all groups.
    pub fn asleep(&self) -> (usize, usize) {
        let groups = self.0.read();
        (groups.values().filter(|control| control.ticks.is_asleep()).count(), groups.len())
    }
}
