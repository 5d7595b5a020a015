//! How many more nodes a cluster can lose.
//!
//! The number is computed for the catalog and for the partitions.
//!
//! `busbar cluster status` shows the result. A *stalled* node may respond, but its syncs hang. A *full* node has less
//! free space than its disk's reserve. The disk of an *unreported* node is in an unknown state.
//!
//! Invariant: where the responses leave a doubt, the result is the lower number.

use busbar_proto::{ops, v1};
use serde::Serialize;

/// How many more nodes may fail, whichever they are. `None` without a quorum, or if there is nothing to tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ToleratedFailures {
    pub catalog: Option<usize>,
    /// The failures after which the weakest partition still accepts records.
    pub partitions: Option<usize>,
}

impl ToleratedFailures {
    pub fn new(cluster: &v1::DescribeClusterResponse, placement: &ops::DescribePlacementResponse) -> Self {
        let states = cluster.partitions.iter().filter_map(|partition| partition.state.as_ref());
        // `None` is less than any number, so one partition without a quorum makes the result `None`.
        let partitions = states.map(|state| of_partition(state, placement)).min().flatten();
        Self { catalog: of_catalog(cluster, placement), partitions }
    }
}

/// Why a partition accepts no records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Too few replicas run and are in sync, whatever space they have.
    NoQuorum,
    /// A quorum runs, but it includes a node with a full disk.
    NoSpace,
}

impl Outage {
    /// `None` if the partition accepts records.
    pub fn of(
        state: &v1::PartitionState,
        cluster: &v1::DescribeClusterResponse,
        placement: &ops::DescribePlacementResponse,
    ) -> Option<Self> {
        if of_partition(state, placement).is_some() {
            return None;
        }

        let answered = answered_nodes(cluster);
        // A replica on a full disk falls out of sync, and catches up by itself once it has space.
        let needs_only_space = |node: &u64| placement.full_nodes.contains(node) && answered.contains(node);
        let is_in_sync = |node: &u64| state.in_sync.contains(node) && !placement.full_nodes.contains(node);
        let runs = |node: &u64| (is_in_sync(node) || needs_only_space(node)) && !placement.stalled_nodes.contains(node);
        Some(if margin(&state.replicas, runs, placement).is_some() { Self::NoSpace } else { Self::NoQuorum })
    }
}

fn answered_nodes(cluster: &v1::DescribeClusterResponse) -> Vec<u64> {
    let answered = cluster.nodes.iter().filter(|state| state.answered);
    answered.filter_map(|state| Some(state.node.as_ref()?.id)).collect()
}

fn of_catalog(cluster: &v1::DescribeClusterResponse, placement: &ops::DescribePlacementResponse) -> Option<usize> {
    let answered = answered_nodes(cluster);

    // The catalog writes into a disk's reserve, so a full node is part of the quorum until that reserve is gone.
    let votes = |node: &u64| answered.contains(node) && !placement.stalled_nodes.contains(node);
    let tolerated = margin(&placement.catalog_voters, votes, placement)?;
    // During a change, `catalog_voters` mixes the old and the new voters. Each set needs a quorum of its own, so the
    // margin of the mixed list proves nothing.
    Some(if placement.catalog_voters_changing { 0 } else { tolerated })
}

/// How many more nodes may fail before the partition stops accepting records. `None` during an [`Outage`].
fn of_partition(state: &v1::PartitionState, placement: &ops::DescribePlacementResponse) -> Option<usize> {
    // A replica on a disk that hangs or is nearly full can still be listed as in sync.
    let takes_records = |node: &u64| {
        state.in_sync.contains(node) && !placement.stalled_nodes.contains(node) && !placement.full_nodes.contains(node)
    };
    let of_voters = |voters: &[u64]| margin(voters, takes_records, placement);
    let before_move = of_voters(&state.replicas);
    // Without a move there are no targets. Targets without a quorum leave only the old replicas to count on, too.
    let Some(after_move) = of_voters(&state.moving_to) else { return before_move };

    // A move changes the voters in stages: the old replicas, the targets with the old leader, and the targets alone.
    // The response does not say which stage is reached, so the lowest margin of the three counts.
    let mut with_leader = state.moving_to.clone();
    if !with_leader.contains(&state.leader) {
        with_leader.push(state.leader);
    }
    let during_move = of_voters(&with_leader);

    // The targets have a quorum, so an earlier stage without one only means that nothing more may fail.
    let lowest_earlier = before_move.unwrap_or(0).min(during_move.unwrap_or(0));
    Some(lowest_earlier.min(after_move))
}

/// The voters beyond a quorum that take part and are known to have free space. `None` if no quorum takes part.
fn margin(
    voters: &[u64],
    takes_part: impl Fn(&u64) -> bool,
    placement: &ops::DescribePlacementResponse,
) -> Option<usize> {
    let quorum = voters.len() / 2 + 1;
    let present: Vec<u64> = voters.iter().copied().filter(takes_part).collect();
    if present.len() < quorum {
        return None;
    }

    let has_space = |node: &&u64| !placement.full_nodes.contains(node) && !placement.unreported_nodes.contains(node);
    Some(present.iter().filter(has_space).count().saturating_sub(quorum))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(moving_to: &[u64], in_sync: &[u64]) -> v1::PartitionState {
        v1::PartitionState {
            leader: 1,
            replicas: vec![1, 2, 3],
            moving_to: moving_to.to_vec(),
            in_sync: in_sync.to_vec(),
            ..Default::default()
        }
    }

    #[test]
    fn the_new_replicas_of_a_move_add_no_margin_yet() {
        let margin =
            |moving_to: &[u64], in_sync: &[u64]| of_partition(&partition(moving_to, in_sync), &Default::default());
        assert_eq!(margin(&[1, 2, 3, 4, 5], &[1, 2, 3, 4]), Some(1));
        assert_eq!(margin(&[1, 2, 3, 4, 5], &[1, 2, 4, 5]), Some(0));
        assert_eq!(margin(&[4, 5, 6], &[1, 2, 3]), Some(1));
        assert_eq!(margin(&[1, 4, 5], &[1, 4, 5]), Some(0));
        assert_eq!(margin(&[], &[1]), None);
    }

    #[test]
    fn full_disks_are_no_lost_quorum() {
        for (answered, in_sync, full, outage) in [
            (vec![1, 2, 3], vec![1, 2, 3], vec![3], None),
            (vec![1, 2, 3], vec![1, 2, 3], vec![1, 2, 3], Some(Outage::NoSpace)),
            (vec![1, 2, 3], vec![1], vec![2, 3], Some(Outage::NoSpace)),
            (vec![1, 2], vec![1, 2], vec![2], Some(Outage::NoSpace)),
            (vec![1], vec![1], vec![1], Some(Outage::NoQuorum)),
            (vec![1], vec![1], vec![2, 3], Some(Outage::NoQuorum)),
        ] {
            let node = |id: u64| v1::NodeState {
                node: Some(v1::Node { id, ..Default::default() }),
                answered: answered.contains(&id),
                ..Default::default()
            };
            let cluster = v1::DescribeClusterResponse { nodes: [1, 2, 3].map(node).into(), ..Default::default() };
            let mut placement = ops::DescribePlacementResponse::default();
            placement.full_nodes = full;

            let found = Outage::of(&partition(&[], &in_sync), &cluster, &placement);
            assert_eq!(found, outage, "{answered:?} {in_sync:?} {placement:?}");
        }
    }

    #[test]
    fn a_draining_node_counts_and_a_full_or_unknown_disk_does_not() {
        let node = |id| v1::NodeState {
            node: Some(v1::Node { id, draining: id == 2, ..Default::default() }),
            answered: true,
            ..Default::default()
        };
        let cluster = v1::DescribeClusterResponse {
            nodes: [1, 2, 3].map(node).into(),
            partitions: vec![v1::TopicPartitionState { topic: "t".into(), state: Some(partition(&[], &[1, 2, 3])) }],
            ..Default::default()
        };

        for (full, unreported, catalog, partitions) in [
            (vec![], vec![], Some(1), Some(1)),
            (vec![3], vec![], Some(0), Some(0)),
            (vec![2, 3], vec![], Some(0), None),
            (vec![], vec![2, 3], Some(0), Some(0)),
        ] {
            let mut placement = ops::DescribePlacementResponse::default();
            placement.catalog_voters = vec![1, 2, 3];
            placement.full_nodes = full;
            placement.unreported_nodes = unreported;

            let tolerated = ToleratedFailures::new(&cluster, &placement);
            assert_eq!(tolerated, ToleratedFailures { catalog, partitions }, "{placement:?}");
        }
    }
}
