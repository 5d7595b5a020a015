//! The input of a placement decision: which nodes can take replicas, and whether their racks are known.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Layout, PlannedMove};
use busbar_proto::{NodeId, Reason, Refusal};

use super::{
    LocalNode, floor,
    usability::{Fault, Usability},
    usage,
};

/// How long a placement waits for the racks of nodes that have just started.
const RACKS_WAIT: Duration = Duration::from_secs(5);
const RACKS_POLL: Duration = Duration::from_millis(20);
/// How long new partitions wait for disks: a slow sync ends, and a deletion frees its space with a delay.
const DISKS_WAIT: Duration = Duration::from_secs(10);
const DISKS_POLL: Duration = Duration::from_millis(100);

/// The nodes that get no replicas from a rebalance, apart from draining ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Excluded {
    /// Nodes that are silent or stalled, or whose rack is not known yet.
    pub(crate) unreachable: Vec<NodeId>,
    /// Nodes whose disk is nearly full.
    pub(crate) full: Vec<NodeId>,
}

impl Excluded {
    /// The nodes that are excluded now.
    pub(crate) fn of(local: &LocalNode) -> Self {
        let usability = Usability::of(local);
        let mut unreachable = usability.down();
        unreachable.extend(unreported_racks(local));
        unreachable.sort_unstable();
        unreachable.dedup();
        Self { unreachable, full: usability.with_fault(Fault::DiskFull) }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node) || self.full.contains(&node)
    }
}

/// The nodes that get no new partitions of a topic with this many `replicas` (0 = the default).
pub(crate) fn avoided_nodes(local: &LocalNode, replicas: u32) -> Vec<NodeId> {
    avoided_with_assignments(local, replicas, &[])
}

/// Like [`avoided_nodes`], for a request that may assign the replicas itself.
pub(crate) fn avoided_with_assignments(local: &LocalNode, replicas: u32, assignments: &[Vec<NodeId>]) -> Vec<NodeId> {
    let wanted = size_of_partition(local, replicas);
    Usability::of(local).avoided_by_assignments(wanted, assignments)
}

/// The nodes that get no new group shards.
pub(crate) fn avoided_by_shards(local: &LocalNode) -> Vec<NodeId> {
    Usability::of(local).avoided_by_new_shards(size_of_partition(local, 0))
}

fn size_of_partition(local: &LocalNode, replicas: u32) -> usize {
    match replicas {
        0 => local.catalog.read(|catalog| catalog.nodes().default_replicas(&[])) as usize,
        stated => stated as usize,
    }
}

/// Waits briefly while too many disks are full or stalled for a partition with this many `replicas` (0 = the default).
pub(crate) async fn wait_for_disks(local: &LocalNode, replicas: u32) {
    let wanted = size_of_partition(local, replicas);
    let deadline = local.clock.now() + DISKS_WAIT;
    while Usability::of(local).is_blocked_by_disks(wanted) && local.clock.now() < deadline {
        tokio::time::sleep(DISKS_POLL).await;
    }
}

/// What a rebalance evens out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    Counts,
    CountsAndWeights,
}

/// Plans a rebalance of the local catalog, on a blocking thread.
pub(crate) async fn plan_rebalance(
    local: &Arc<LocalNode>,
    excluded: &Excluded,
    goal: Goal,
) -> Result<Vec<PlannedMove>, Refusal> {
    let (usage, _) = usage::gather(local, &excluded.unreachable).await;
    let layout = local.catalog.read(|catalog| Layout::new(catalog, &excluded.unreachable, &excluded.full));
    let layout = if goal == Goal::Counts { layout.by_counts_only() } else { layout };
    let planned = local.tasks.spawn_blocking(move || layout.with_usage(&usage).plan()).await;
    planned.map_err(|error| Refusal::new(Reason::Internal, format!("the rebalance could not be planned: {error}")))
}

/// Waits briefly for racks that are about to reach the catalog, as in a new cluster or after a join. Call it before a
/// command that places replicas.
pub(crate) async fn wait_for_racks(local: &LocalNode) {
    let reported = async {
        while are_racks_pending(local) {
            tokio::time::sleep(RACKS_POLL).await;
        }
    };
    if tokio::time::timeout(RACKS_WAIT, reported).await.is_err() {
        let nodes = unreported_racks(local);
        tracing::warn!(?nodes, "placing replicas although the racks of some nodes are unknown");
    }
}

/// Whether waiting can bring more racks. No node reports its rack below the floor, where a drain may place replicas.
fn are_racks_pending(local: &LocalNode) -> bool {
    let now = local.clock.now();
    floor::is_reached(local) && !unreported_racks(local).iter().all(|node| local.leaders.is_silent(*node, now))
}

/// The nodes that have not reported their rack. Empty in a cluster without racks, where no node reports one.
fn unreported_racks(local: &LocalNode) -> Vec<NodeId> {
    // An initial node replicates the catalog before it has registered.
    let (mut nodes, learners) = local.catalog.group().members();
    local.catalog.read(|catalog| {
        if local.config.node.rack.is_none() && catalog.nodes().racks().is_empty() {
            return Vec::new();
        }

        nodes.extend(learners.into_iter().chain(catalog.nodes().ids()).chain([local.id()]));
        let has_reported = |node: &NodeId| catalog.nodes().get(*node).is_some_and(|known| known.rack_reported);
        nodes.into_iter().filter(|node| !has_reported(node) && !catalog.nodes().is_removed(*node)).collect()
    })
}
