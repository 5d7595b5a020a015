//! What must hold in every moment, looked at from outside of the nodes. One file each; each says where it comes from. An
//! invariant remembers what it has seen, so that it also finds what two nodes do one after the other.

mod cache_within_budget;
mod committed_is_durable;
mod committed_stays;
mod election_safety;
mod groups_go_forward;
mod leader_completeness;
mod log_matching;
mod no_damage_by_itself;
mod order_of_positions;
mod producers_as_replayed;
mod terms_go_forward;
mod watermarks_go_forward;

use std::{collections::BTreeMap, sync::Arc};

use busbar_broker::{
    groups::Shard,
    node::Node,
    partition::Replica,
    raft::{GroupHandle, group::Progress, handle::Leadership},
};
use busbar_proto::{GroupId, NodeId};
use busbar_storage::LogEngine;

use crate::{machine::Machine, net::Place};

/// Entries of a group that an invariant remembers.
const REMEMBERED: usize = 10_000;

/// One raft group on one node, now.
pub struct Seen<'a> {
    /// The node.
    pub node: NodeId,
    /// Its group.
    pub group: &'a GroupHandle,
    /// Whom it takes for the leader.
    pub leadership: Leadership,
    /// How far it is.
    pub progress: Progress,
}

/// One node, now.
pub struct SeenNode<'a> {
    /// What it runs on.
    pub machine: &'a Machine,
    /// It.
    pub node: &'a Node,
    /// How often a node has been started there: what it only had in memory may be less afterwards.
    pub run: u32,
    /// Its replicas of partitions.
    pub partitions: &'a [Arc<Replica>],
    /// Its replicas of shards of consumer groups.
    pub shards: &'a [Arc<Shard>],
}

/// Something that always holds.
pub trait Invariant {
    /// Looks at one group on one node.
    ///
    /// # Errors
    /// It does not hold; how one sees that.
    fn group(&mut self, _: &Seen<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Looks at a node as a whole.
    ///
    /// # Errors
    /// It does not hold; how one sees that.
    fn node(&mut self, _: &SeenNode<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Looks at the logs of a node that stops, or has just ended: what it has stored since it was seen last counts.
    fn logs(&mut self, _: NodeId, _: &LogEngine) {}

    /// Looks at all that was seen, when every node has been looked at.
    ///
    /// # Errors
    /// It does not hold; how one sees that.
    fn world(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// All of them.
pub struct Invariants {
    all: Vec<Box<dyn Invariant>>,
    runs: BTreeMap<Place, (u32, std::sync::Weak<Node>)>,
    /// Each group on each node as it was seen last: what has not changed still holds.
    seen: BTreeMap<GroupOnNode, (Leadership, Progress, Option<u64>)>,
}

impl Invariants {
    /// For a run in which stored bytes rot, or do not.
    pub fn new(may_rot: bool) -> Self {
        let all: Vec<Box<dyn Invariant>> = vec![
            Box::new(election_safety::ElectionSafety::default()),
            Box::new(log_matching::LogMatching::default()),
            Box::new(leader_completeness::LeaderCompleteness::default()),
            Box::new(producers_as_replayed::ProducersAsReplayed::default()),
            Box::new(cache_within_budget::CacheWithinBudget),
            Box::new(terms_go_forward::TermsGoForward::default()),
            Box::new(order_of_positions::OrderOfPositions),
            Box::new(committed_stays::CommittedStays::default()),
            Box::new(committed_is_durable::CommittedIsDurable::default()),
            Box::new(no_damage_by_itself::NoDamageByItself(may_rot)),
            Box::new(watermarks_go_forward::WatermarksGoForward::default()),
            Box::new(groups_go_forward::GroupsGoForward::default()),
        ];
        Self { all, runs: BTreeMap::new(), seen: BTreeMap::new() }
    }

    /// Looks at everything that runs.
    ///
    /// # Errors
    /// The first that does not hold.
    pub fn check(&mut self, machines: &[Machine]) -> Result<(), String> {
        for machine in machines {
            let Some(node) = machine.node() else {
                if let (Some(node), Some(logs)) = (machine.last_node(), machine.disk.engine()) {
                    self.all.iter_mut().for_each(|invariant| invariant.logs(node, &logs));
                }
                continue;
            };
            let (partitions, shards) = (node.broker().partitions(), node.broker().shards());
            if machine.is_bare() {
                // Its old name stands for votes and acknowledgements that it knows nothing of.
                if partitions.is_empty() {
                    continue;
                }
                return Err(format!("node {} has lost its data, and takes part under its old id", node.id()));
            }
            let (run, last) = self.runs.entry(machine.place).or_default();
            if !last.upgrade().is_some_and(|last| Arc::ptr_eq(&last, &node)) {
                (*run, *last) = (*run + 1, Arc::downgrade(&node));
            }
            let (partitions, shards) = (&*partitions, &*shards);
            let seen = SeenNode { machine, node: &node, run: *run, partitions, shards };
            self.all.iter_mut().try_for_each(|invariant| invariant.node(&seen))?;
            let groups = partitions.iter().map(|replica| handle(replica.group()));
            let groups = groups.chain(shards.iter().map(|shard| handle(shard.group())));
            for group in groups.chain([handle(node.broker().catalog().group())]) {
                let (leadership, progress) = (group.leadership(), group.progress());
                let now = (leadership, progress, group.log().durable_index());
                if self.seen.insert((group.id(), node.id()), now) == Some(now) {
                    continue;
                }
                let seen = Seen { node: node.id(), group, leadership, progress };
                self.all.iter_mut().try_for_each(|invariant| invariant.group(&seen))?;
            }
        }
        self.all.iter_mut().try_for_each(|invariant| invariant.world())
    }
}

/// Keeps what is known of a group's entries from growing with the hours.
fn forget_oldest<K: Ord, V>(known: &mut BTreeMap<K, V>) {
    while known.len() > REMEMBERED {
        known.pop_first();
    }
}

/// A group without its machine.
fn handle(group: &GroupHandle) -> &GroupHandle {
    group
}

/// Of a group on a node.
type GroupOnNode = (GroupId, NodeId);
