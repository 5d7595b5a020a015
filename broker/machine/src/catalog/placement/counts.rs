//! How many replicas and preferred leaders each node has. With these totals a new topic visits no other set, so a
//! replay of the catalog takes linear time.
//!
//! Invariant: they count the targets of all sets, and a node without a replica has no entry.

use std::collections::BTreeMap;

use busbar_proto::NodeId;

/// The counts of one node, as they will be after the moves in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::catalog) struct NodeCounts {
    pub(in crate::catalog) replicas: u32,
    pub(in crate::catalog) leaders: u32,
}

/// The counts of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts(BTreeMap<NodeId, NodeCounts>);

impl Counts {
    pub(super) fn of(&self, node: NodeId) -> NodeCounts {
        self.0.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn add(&mut self, target: &[NodeId]) {
        for (rank, node) in target.iter().enumerate() {
            let counts = self.0.entry(*node).or_default();
            counts.replicas += 1;
            counts.leaders += u32::from(rank == 0);
        }
    }

    pub(super) fn remove(&mut self, target: &[NodeId]) {
        for (rank, node) in target.iter().enumerate() {
            let Some(counts) = self.0.get_mut(node) else { unreachable!("every target is counted") };
            counts.replicas -= 1;
            counts.leaders -= u32::from(rank == 0);
            if counts.replicas == 0 {
                self.0.remove(node);
            }
        }
    }
}
