//! The groups that this node takes part in, by id: where the peer server finds whom a frame is for, and whoever watches
//! over all of them finds them all.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::GroupId;
use parking_lot::RwLock;

use super::pulse::Pulse;

/// So many replicas that are awake take about a quarter of a core for their heartbeats and ticks. More on one node are a crowd, in
/// which leaders call their followers later and quiet groups sleep sooner: the heartbeats of thousands would leave no time to answer
/// them.
pub(super) const CROWD: usize = 1_200;
/// A group that sleeps is looked at in one of so many looks.
const SLEEPERS_EVERY: u64 = 8;

/// All groups on this node.
#[derive(Default)]
pub struct Registry(RwLock<BTreeMap<GroupId, Arc<Pulse>>>);

impl Registry {
    pub(crate) fn insert(&self, group: GroupId, pulse: Arc<Pulse>) {
        self.0.write().insert(group, pulse);
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.0.write().remove(&group);
    }

    pub(crate) fn pulse(&self, group: GroupId) -> Option<Arc<Pulse>> {
        self.0.read().get(&group).cloned()
    }

    /// All of them, as of now.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<Pulse>)> {
        self.such_as(|_, _| true)
    }

    /// Those that are awake.
    pub(super) fn awake(&self) -> Vec<(GroupId, Arc<Pulse>)> {
        self.such_as(|_, pulse| !pulse.is_asleep())
    }

    /// For the look with this number, of one who looks again and again: those that are awake, and some of the others, each in its
    /// turn. Little can happen to a group without waking it, and looking at all would be most of what an idle node does.
    pub(super) fn due_at(&self, look: u64) -> Vec<(GroupId, Arc<Pulse>)> {
        self.such_as(|group, pulse| group.get() % SLEEPERS_EVERY == look % SLEEPERS_EVERY || !pulse.is_asleep())
    }

    fn such_as(&self, is_wanted: impl Fn(GroupId, &Pulse) -> bool) -> Vec<(GroupId, Arc<Pulse>)> {
        let groups = self.0.read();
        let wanted = groups.iter().filter(|(group, pulse)| is_wanted(**group, pulse));
        wanted.map(|(group, pulse)| (*group, pulse.clone())).collect()
    }

    /// How many sleep, of how many.
    pub fn asleep(&self) -> (usize, usize) {
        let groups = self.0.read();
        (groups.values().filter(|pulse| pulse.is_asleep()).count(), groups.len())
    }
}
