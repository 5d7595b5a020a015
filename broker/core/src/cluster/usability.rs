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

use busbar_proto::{NodeId, Reason, Refusal};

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
    /// not cost a partition a replica for good. Faulty nodes get at most a minority, or no publish could succeed.
    pub(crate) fn avoided_by_new_partitions(&self, replicas: usize) -> Vec<NodeId> {
        self.avoided_with_minority_from(Fault::DiskFull, replicas)
    }

    /// The nodes that get no replica of a new group shard. Only silent nodes are limited to a minority, because
    /// consumers must be able to start while all disks are full.
    pub(crate) fn avoided_by_new_shards(&self, replicas: usize) -> Vec<NodeId> {
        self.avoided_with_minority_from(Fault::Silent, replicas)
    }

    /// Keeps the `replicas` healthiest nodes, and returns the other faulty nodes. Nodes with the `limited` fault or a
    /// worse one are kept only if they complete that number and are a minority of it.
    fn avoided_with_minority_from(&self, limited: Fault, replicas: usize) -> Vec<NodeId> {
        let mut kept: Vec<NodeId> = self.in_service.iter().copied().collect();
        // Nodes without a fault sort first, and then those with the mildest faults.
        kept.sort_by_key(|node| self.fault(*node));
        kept.truncate(replicas);

        let is_limited = |node: &NodeId| self.fault(*node).is_some_and(|fault| fault >= limited);
        let has_enough_nodes = kept.len() == replicas;
        let are_limited_a_minority = kept.iter().copied().filter(is_limited).count() * 2 < replicas;
        if !has_enough_nodes || !are_limited_a_minority {
            kept.retain(|node| !is_limited(node));
        }

        self.faults.keys().copied().filter(|node| !kept.contains(node)).collect()
    }

    /// Like [`Self::avoided_by_new_partitions`], but a client's `assignments` may give a minority of each partition to
    /// full or stalled nodes even if other nodes are usable.
    pub(crate) fn avoided_by_assignments(&self, replicas: usize, assignments: &[Vec<NodeId>]) -> Vec<NodeId> {
        let has_majority =
            |nodes: &Vec<NodeId>| nodes.iter().filter(|node| self.is_working(**node)).count() * 2 > nodes.len();

        let mut avoided = self.avoided_by_new_partitions(replicas);
        if !assignments.is_empty() && assignments.iter().all(has_majority) {
            avoided.retain(|node| self.fault(*node) == Some(Fault::Silent));
        }
        avoided
    }

    /// Whether a majority of this many `replicas` lacks usable nodes only because of full or stalled disks.
    pub(crate) fn is_blocked_by_disks(&self, replicas: usize) -> bool {
        let count = |fault| self.in_service.iter().filter(|node| self.fault(**node) == fault).count();
        let usable = count(None);
        let majority = replicas / 2 + 1;
        let running = usable + count(Some(Fault::DiskFull)) + count(Some(Fault::Stalled));
        usable < majority && running >= majority
    }

    /// Adds the faults to a refusal. The catalog calls every node that it must avoid unreachable, which would mislead
    /// the owner of a full disk.
    pub(crate) fn explain(&self, mut refusal: Refusal) -> Refusal {
        if refusal.reason == Reason::FailedPrecondition
            && let Some(faults) = self.describe_faults()
        {
            refusal.message += &format!(" ({faults})");
        }
        refusal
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
    fn an_assignment_may_give_a_minority_to_full_nodes() {
        let avoided = |ids: [u64; 3]| nodes("uuuffx").avoided_by_assignments(3, &[ids.map(NodeId::new).to_vec()]);
        assert_eq!(avoided([1, 2, 4]), [NodeId::new(6)]);
        assert_eq!(avoided([1, 4, 5]), [4, 5, 6].map(NodeId::new));
    }

    #[test]
    fn group_shards_can_be_created_on_full_disks() {
        assert!(nodes("fff").avoided_by_new_shards(3).is_empty());
    }

    #[test]
    fn a_creation_waits_only_for_disks_that_cost_the_majority() {
        for (letters, is_blocked) in [("s", true), ("usf", true), ("uus", false), ("fff", true), ("uxx", false)] {
            assert_eq!(nodes(letters).is_blocked_by_disks(letters.len()), is_blocked, "{letters}");
        }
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
            ("ufff", 3, vec![2, 3, 4]),
            ("ufs", 3, vec![2, 3]),
            ("ufx", 3, vec![2, 3]),
            ("uuufs", 5, vec![]),
            ("f", 1, vec![1]),
            ("uxx", 3, vec![2, 3]),
            ("ux", 2, vec![2]),
        ] {
            let avoided: Vec<NodeId> = avoided.into_iter().map(NodeId::new).collect();
            assert_eq!(nodes(letters).avoided_by_new_partitions(replicas), avoided, "{replicas} of {letters}");
        }
    }
}
