//! The one definition of a usable node, for creations, drains, rebalances, healing, the status and safe stops.
//!
//! | a node is | if | and then |
//! |---|---|---|
//! | working | it reports, completes its syncs and has free space | its in-sync replicas count toward a safe quorum |
//! | usable | it is working and not draining | it gets new replicas |

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::NodeId;

use super::LocalNode;

/// Why a node is not working, from the mildest fault to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// Free space is below the reserve. The node votes and serves reads, but no publish may depend on its disk.
    DiskFull,
    /// The node responds, but its syncs hang.
    Stalled,
    /// The node has missed its reports.
    Silent,
}

/// The state of all registered nodes at one moment, by their last reports.
#[derive(Debug, Default)]
pub(crate) struct Usability {
    /// The nodes that are not draining.
    in_service: BTreeSet<NodeId>,
    /// The worst fault of each node that is not working.
    faults: BTreeMap<NodeId, Fault>,
}

impl Usability {
    /// Reads the catalog, so the caller must not hold the catalog's lock.
    pub(crate) fn of(local: &LocalNode) -> Self {
        let stalled = local.leaders.stalled_for(Duration::ZERO, local.clock.now());

        // A worse fault comes later, and replaces a milder one.
        let mut faults = BTreeMap::new();
        faults.extend(local.leaders.full_disks().into_iter().map(|node| (node, Fault::DiskFull)));
        faults.extend(stalled.into_iter().map(|node| (node, Fault::Stalled)));
        faults.extend(local.unreachable_nodes().into_iter().map(|node| (node, Fault::Silent)));

        local.catalog.read(|catalog| {
            faults.retain(|node, _| catalog.nodes().get(*node).is_some());
            let in_service = catalog.nodes().iter().filter(|node| !node.draining).map(|node| node.id).collect();
            Self { in_service, faults }
        })
    }

    pub(crate) fn fault(&self, node: NodeId) -> Option<Fault> {
        self.faults.get(&node).copied()
    }

    pub(crate) fn is_working(&self, node: NodeId) -> bool {
        self.fault(node).is_none()
    }

    pub(crate) fn is_usable(&self, node: NodeId) -> bool {
        self.is_working(node) && self.in_service.contains(&node)
    }

    /// Whether a node stores nothing, not even a vote.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        matches!(self.fault(node), Some(Fault::Stalled | Fault::Silent))
    }

    /// The nodes that a command must give no replicas. The catalog itself leaves out the draining nodes.
    pub(crate) fn not_working(&self) -> Vec<NodeId> {
        self.faults.keys().copied().collect()
    }

    /// The nodes for which [`Self::is_down`] holds.
    pub(crate) fn down(&self) -> Vec<NodeId> {
        self.faults.keys().copied().filter(|node| self.is_down(*node)).collect()
    }

    pub(crate) fn with_fault(&self, fault: Fault) -> Vec<NodeId> {
        self.faults.keys().copied().filter(|node| self.fault(*node) == Some(fault)).collect()
    }

    /// The nodes that get no replica of a new partition with this many `replicas`.
    ///
    /// If too few nodes are usable, the nodes with the mildest faults make up the number, because a passing fault must
    /// not cost a partition a replica for good. Silent nodes get at most a minority, or no leader could be elected.
    pub(crate) fn avoided_by_new_partitions(&self, replicas: usize) -> Vec<NodeId> {
        let mut needed: Vec<NodeId> = self.in_service.iter().copied().collect();
        needed.sort_by_key(|node| self.fault(*node));
        needed.truncate(replicas);

        let is_silent = |node: &NodeId| self.fault(*node) == Some(Fault::Silent);
        let silent = needed.iter().copied().filter(is_silent).count();
        if needed.len() < replicas || silent * 2 >= replicas {
            needed.retain(|node| !is_silent(node));
        }

        self.faults.keys().copied().filter(|node| !needed.contains(node)).collect()
    }

    /// Names each fault for people, as in `node 2 is down, node 5 has a nearly full disk`. `None` if all nodes work.
    pub(crate) fn describe_faults(&self) -> Option<String> {
        let describe = |(node, fault): (&NodeId, &Fault)| match fault {
            Fault::DiskFull => format!("node {node} has a nearly full disk"),
            Fault::Stalled => format!("node {node} completes no syncs"),
            Fault::Silent => format!("node {node} is down"),
        };
        let faults: Vec<String> = self.faults.iter().map(describe).collect();
        (!faults.is_empty()).then(|| faults.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each node, from 1 on: usable, draining, full, stalled, or silent (`x`).
    fn nodes(letters: &str) -> Usability {
        let mut nodes = Usability::default();
        for (node, letter) in (1..).map(NodeId::new).zip(letters.chars()) {
            let fault = match letter {
                'f' => Some(Fault::DiskFull),
                's' => Some(Fault::Stalled),
                'x' => Some(Fault::Silent),
                _ => None,
            };
            nodes.faults.extend(fault.map(|fault| (node, fault)));
            nodes.in_service.extend((letter != 'd').then_some(node));
        }
        nodes
    }

    #[test]
    fn a_draining_node_works_but_is_not_usable() {
        let nodes = nodes("udfsx");
        let ids = [1, 2, 3, 4, 5].map(NodeId::new);
        assert_eq!(ids.map(|node| nodes.is_usable(node)), [true, false, false, false, false]);
        assert_eq!(ids.map(|node| nodes.is_working(node)), [true, true, false, false, false]);
        assert_eq!(nodes.down(), ids[3..]);
    }

    #[test]
    fn new_partitions_use_as_few_faulty_nodes_as_possible() {
        for (letters, replicas, avoided) in [
            ("fsxuuu", 3, vec![1, 2, 3]),
            ("uuf", 1, vec![3]),
            ("uuf", 3, vec![]),
            ("uux", 3, vec![]),
            ("uudff", 3, vec![5]),
            ("xsfuu", 3, vec![1, 2]),
            ("ufff", 3, vec![4]),
            ("uxx", 3, vec![2, 3]),
            ("ux", 2, vec![2]),
        ] {
            let avoided: Vec<NodeId> = avoided.into_iter().map(NodeId::new).collect();
            assert_eq!(nodes(letters).avoided_by_new_partitions(replicas), avoided, "{replicas} of {letters}");
        }
    }
}
