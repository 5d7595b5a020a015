//! Chooses how many Raft groups new partitions get. The choice travels in the command, so apply does not depend on it.
//!
//! | partitions added | groups |
//! |---|---|
//! | a few, while the nodes have many replicas | one: other topics already spread the leaders |
//! | more than `raft.share_above_partitions` | about one for each node |
//! | otherwise, and with assigned replicas | one for each partition |
//!
//! The second row gives one group for each usable node, and at least three. That number is multiplied until no group
//! exceeds 256 partitions. On three nodes, 100 partitions get 3 groups.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use busbar_machine::catalog::{Catalog, Growth, TopicConfig};

use super::{LocalNode, placement::avoided_nodes};

/// The most partitions that get a single group by default.
const FEW_PARTITIONS: u32 = 8;

/// Makes the choices of one node.
#[derive(Default)]
pub(crate) struct Sharing {
    /// The replicas of the choices in use. Without them, topics that are created together would all see few replicas.
    pending_replicas: AtomicU64,
}

/// A chosen number of Raft groups. The groups' replicas count in other choices until this value is dropped.
pub(crate) struct Choice<'a> {
    /// `None` = one for each partition.
    pub(crate) raft_groups: Option<u32>,
    replicas: u64,
    sharing: &'a Sharing,
}

impl Sharing {
    /// The groups for `added` partitions: those that `growth` asks for, or the default.
    ///
    /// Each Raft group costs memory and heartbeats, but partitions that share a group also share its leader. `growth`
    /// is the client's request, and `assignments` are replicas that the client has placed itself.
    pub(crate) fn choose(&self, local: &LocalNode, config: &TopicConfig, growth: &Growth, added: u32) -> Choice<'_> {
        let uses_default = growth.raft_groups.is_none() && growth.assignments.is_empty();
        let share_above = local.config.raft.share_above_partitions;
        // An operator who has raised `raft.share_above_partitions` wants partitions with their own groups.
        let adds_few = uses_default && share_above <= FEW_PARTITIONS && (2..=FEW_PARTITIONS).contains(&added);
        let adds_many = uses_default && added > share_above;

        let avoided = avoided_nodes(local, config.replicas);
        let groups = if adds_few && self.has_many_replicas(local) {
            1
        } else if adds_many {
            local.catalog.read(|catalog| catalog.nodes().default_raft_groups(added, &avoided))
        } else {
            growth.raft_groups.unwrap_or(added)
        };

        let replicas_per_group = match config.replicas {
            0 => local.catalog.read(|catalog| catalog.nodes().default_replicas(&avoided)),
            wanted => wanted,
        };
        // The product saturates, because the catalog has not checked these numbers yet.
        let replicas = u64::from(groups.saturating_mul(replicas_per_group));
        self.pending_replicas.fetch_add(replicas, Relaxed);
        Choice { raft_groups: (groups != added).then_some(groups), replicas, sharing: self }
    }

    fn has_many_replicas(&self, local: &LocalNode) -> bool {
        let nodes = local.catalog.read(|catalog| catalog.nodes().iter().filter(|node| !node.draining).count());
        let replicas = local.catalog.read(Catalog::replicas_with_records) + self.pending_replicas.load(Relaxed);
        replicas >= u64::from(local.config.raft.share_from_replicas) * nodes.max(1) as u64
    }
}

impl Drop for Choice<'_> {
    fn drop(&mut self) {
        self.sharing.pending_replicas.fetch_sub(self.replicas, Relaxed);
    }
}
