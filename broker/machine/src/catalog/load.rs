//! Chooses the nodes for new replicas by their load.
//!
//! A new partition's leader goes to the node with the fewest leaders of this topic, then the fewest leaders overall,
//! then the fewest replicas. The other replicas are placed likewise by replica counts. Each topic therefore uses all
//! nodes evenly, even if a new node is emptier than the rest, and remainders even out across topics. Ties go to the
//! lowest id, so placement is deterministic. Racks come before all counts: each further replica goes to a rack that has
//! the fewest replicas of the partition. A partition set is placed and counted like one partition.
//!
//! This code runs in `apply`, so a change to its results needs a new feature level.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use busbar_proto::{NodeId, Reason, Refusal, TopicId, TopicName};

use super::{Catalog, PlacedSet, Racks, Room, refusal};

/// The leader and replica counts of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NodeLoad {
    topic_leaders: u32,
    leaders: u32,
    topic_replicas: u32,
    replicas: u32,
}

/// The load of every eligible node, as it will be after the moves in progress.
#[derive(Clone, Debug)]
pub(super) struct Load {
    counts_by_node: BTreeMap<NodeId, NodeLoad>,
    racks: Racks,
    /// How many of the replicas are in the trash, which gives way to new ones.
    trashed_replicas: u64,
}

impl Load {
    /// Computes the load that the catalog's partitions put on `nodes`. The per-topic counts start at zero.
    pub(super) fn new(catalog: &Catalog, nodes: BTreeSet<NodeId>) -> Self {
        let load_of = |node| {
            let counts = catalog.placement().counts_of(node);
            (node, NodeLoad { replicas: counts.replicas, leaders: counts.leaders, ..NodeLoad::default() })
        };
        let trashed = catalog.trashed_sets().flat_map(PlacedSet::target).filter(|node| nodes.contains(node));
        let trashed_replicas = trashed.count() as u64;
        let counts_by_node = nodes.into_iter().map(load_of).collect();
        Self { counts_by_node, racks: catalog.nodes().racks(), trashed_replicas }
    }

    /// Like [`Self::new`], for more partitions of `topic`. The per-topic counts start from those that it has.
    pub(super) fn for_topic(catalog: &Catalog, nodes: BTreeSet<NodeId>, topic: TopicId) -> Self {
        let mut load = Self::new(catalog, nodes);
        for partition in catalog.topics().by_id(topic).into_iter().flat_map(|topic| catalog.placement().sets_of(topic))
        {
            for (rank, node) in partition.target().iter().enumerate() {
                if let Some(counts) = load.counts_by_node.get_mut(node) {
                    counts.topic_replicas += 1;
                    counts.topic_leaders += u32::from(rank == 0);
                }
            }
        }
        load
    }

    /// Each replica of a Raft group costs memory on its node, so their average number per node is limited.
    pub(super) fn check_room(&self, name: &TopicName, more: u64, max: u32, room: Room) -> Result<(), Refusal> {
        let capacity = u64::from(max) * self.counts_by_node.len() as u64;
        let stored: u64 = self.counts_by_node.values().map(|counts| u64::from(counts.replicas)).sum();
        let taken = stored.saturating_sub(self.trashed_replicas);
        if taken + more <= room.of(capacity as usize) as u64 {
            return Ok(());
        }

        let message = format!(
            "topic '{name}' needs {more} replicas, but the nodes have {taken} of {capacity} already \
             (limits.replicas_max is {max} a node): use fewer partitions or Raft groups, add nodes, or delete \
             unneeded topics"
        );
        Err(refusal(Reason::LimitReached, message))
    }

    /// Whether `node` may get replicas.
    pub(super) fn is_eligible(&self, node: NodeId) -> bool {
        self.counts_by_node.contains_key(&node)
    }

    /// Chooses up to `count` replicas for the topic's next partition, leader first.
    pub(super) fn place(&mut self, count: usize) -> Vec<NodeId> {
        let leader = self
            .counts_by_node
            .iter_mut()
            .min_by_key(|(_, counts)| (counts.topic_leaders, counts.leaders, counts.topic_replicas, counts.replicas));
        let Some((&leader, counts)) = leader else { return Vec::new() };

        counts.topic_leaders += 1;
        counts.leaders += 1;
        counts.topic_replicas += 1;
        counts.replicas += 1;
        self.extend(vec![leader], count)
    }

    /// Adds followers to `replicas` until there are `count`, or no node is left.
    pub(super) fn extend(&mut self, mut replicas: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        while replicas.len() < count {
            let candidates = self.counts_by_node.iter_mut().filter(|(node, _)| !replicas.contains(node));
            // Prefer nodes with more leaders: a node with fewer will get the next leader, and a replica with it.
            let next = candidates.min_by_key(|(node, counts)| {
                let in_rack = self.racks.count_in_rack_of(**node, &replicas);
                (
                    in_rack,
                    counts.topic_replicas,
                    counts.replicas,
                    Reverse(counts.topic_leaders),
                    Reverse(counts.leaders),
                )
            });
            let Some((&node, counts)) = next else { break };
            counts.topic_replicas += 1;
            counts.replicas += 1;
            replicas.push(node);
        }
        replicas
    }

    /// At most `count` of a set's target nodes. The first to go are the ineligible ones, those without the log, and
    /// those that share a rack. Otherwise the preferred leader stays.
    pub(super) fn reduce(&mut self, set: &PlacedSet, count: usize) -> Vec<NodeId> {
        let mut staying = set.target().to_vec();
        while staying.len() > count {
            let leaving = (0..staying.len()).max_by_key(|&rank| {
                let node = staying[rank];
                let counts = self.counts_by_node.get(&node);
                let is_ineligible = counts.is_none();
                let lacks_log = !set.replicas.contains(&node);
                let replicas_in_rack = self.racks.count_in_rack_of(node, &staying);
                let is_follower = rank > 0;
                let load = counts.map_or((0, 0), |counts| (counts.topic_replicas, counts.replicas));
                // The reasons to leave, the strongest first. Each later one only breaks a tie.
                (is_ineligible, lacks_log, replicas_in_rack, is_follower, load)
            });
            let Some(rank) = leaving else { break };
            let node = staying.remove(rank);
            if let Some(counts) = self.counts_by_node.get_mut(&node) {
                counts.topic_replicas = counts.topic_replicas.saturating_sub(1);
                counts.replicas = counts.replicas.saturating_sub(1);
            }
        }
        staying
    }

    /// Replaces `leaving` in `replicas` with the least loaded node and counts the result; `None` if there is no such
    /// node. If `leaving` was the preferred leader, the replica with the fewest leaders takes that role, so that its
    /// leaderships are spread.
    pub(super) fn replace(&mut self, replicas: &[NodeId], leaving: NodeId) -> Option<Vec<NodeId>> {
        let candidates = self.counts_by_node.iter().filter(|(node, _)| **node != leaving && !replicas.contains(node));
        let mut planned: Vec<NodeId> = replicas.iter().copied().filter(|&node| node != leaving).collect();
        let (&joining, _) = candidates.min_by_key(|(node, counts)| {
            (self.racks.count_in_rack_of(**node, &planned), counts.replicas, counts.leaders)
        })?;
        planned.push(joining);
        if let Some(counts) = self.counts_by_node.get_mut(&joining) {
            counts.replicas += 1;
        }
        if replicas.first() == Some(&leaving) {
            // Ineligible nodes (draining or unreachable) have no entry and sort last.
            let leads = |node: &NodeId| self.counts_by_node.get(node).map_or(u32::MAX, |counts| counts.leaders);
            planned.sort_by_key(leads);
            if let Some(counts) = planned.first().and_then(|leader| self.counts_by_node.get_mut(leader)) {
                counts.leaders += 1;
            }
        }
        Some(planned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u64) -> BTreeSet<NodeId> {
        (1..=count).map(NodeId::new).collect()
    }

    fn spread(load: &Load, of: fn(&NodeLoad) -> u32) -> u32 {
        let all: Vec<u32> = load.counts_by_node.values().map(of).collect();
        all.iter().max().unwrap() - all.iter().min().unwrap()
    }

    /// Resets the per-topic counts and keeps the totals.
    fn begin_topic(load: &mut Load) {
        for counts in load.counts_by_node.values_mut() {
            counts.topic_leaders = 0;
            counts.topic_replicas = 0;
        }
    }

    #[test]
    fn leaders_and_replicas_are_even_after_every_partition() {
        for node_count in 1..=9 {
            for replicas in 1..=node_count.min(7) as usize {
                for partitions_per_topic in [1, 2, 3, 5, 8, 13, 64] {
                    let mut load = Load::new(&Catalog::new(), nodes(node_count));
                    for partition in 0..130 {
                        if partition % partitions_per_topic == 0 {
                            begin_topic(&mut load);
                        }
                        assert_eq!(load.place(replicas).len(), replicas);
                        let case = format!(
                            "{node_count} nodes, {replicas} replicas, {partitions_per_topic} a topic, {partition}"
                        );
                        assert!(spread(&load, |counts| counts.leaders) <= 1, "leaders: {case} {load:?}");
                        assert!(spread(&load, |counts| counts.topic_leaders) <= 1, "topic leaders: {case} {load:?}");
                        assert!(spread(&load, |counts| counts.replicas) <= 2, "replicas: {case} {load:?}");
                        assert!(spread(&load, |counts| counts.topic_replicas) <= 2, "topic replicas: {case} {load:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn replicas_of_a_drained_node_spread_over_the_others() {
        let mut load = Load::new(&Catalog::new(), nodes(4));
        let placed: Vec<Vec<NodeId>> = (0..60).map(|_| load.place(3)).collect();
        let leaving = NodeId::new(2);
        let mut rest = nodes(5);
        rest.remove(&leaving);
        load.counts_by_node.retain(|node, _| *node != leaving);
        load.counts_by_node.insert(NodeId::new(5), NodeLoad::default());
        for replicas in placed.iter().filter(|replicas| replicas.contains(&leaving)) {
            let planned = load.replace(replicas, leaving).unwrap();
            assert_eq!(planned.iter().collect::<BTreeSet<_>>().len(), 3);
            assert!(planned.iter().all(|node| rest.contains(node)));
        }
        assert!(spread(&load, |counts| counts.leaders) <= 1, "{load:?}");
        assert!(spread(&load, |counts| counts.replicas) <= 1, "{load:?}");
        assert_eq!(
            Load::new(&Catalog::new(), nodes(3)).replace(&[1, 2, 3].map(NodeId::new), leaving),
            None,
            "no node is left"
        );
    }
}
