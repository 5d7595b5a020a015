//! The metadata of one topic: its id, its limits and each partition's leader. Pure. Updates are merged as they arrive
//! from nodes that may lag behind one another.
//!
//! Invariant: the partition count, a partition's epoch and the version of the settings never decrease, so stale
//! metadata never replaces newer metadata.

use std::time::Duration;

use busbar_proto::{NodeId, PartitionId, TopicId, limits, v1};

/// The least credit for a partition of a matched topic. A batch's size for each of thousands would be gigabytes.
const MATCHED_CREDIT_BYTES_MIN: usize = 64 << 10;

/// The latest known metadata of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicView {
    pub(crate) id: TopicId,
    pub(crate) batch_bytes_max: usize,
    /// The topic is compacted, so each record needs a key.
    pub(crate) compacted: bool,
    enables_timers: bool,
    /// The topic has a key index, so each record needs a key, and belongs in that key's partition.
    pub(crate) key_index: bool,
    /// `None` if records are not removed by age.
    pub(crate) retention: Option<Duration>,
    /// The topic deletes the records that its groups have finished, so a dead letter needs a seal.
    pub(crate) follows_groups: bool,
    /// The partition counts before each growth.
    pub(crate) earlier_counts: Vec<u32>,
    /// The version of the settings: how often they were changed.
    changes: u64,
    /// By partition number.
    leaders: Vec<Leader>,
    /// The replicas, by partition number.
    replicas: Vec<Vec<NodeId>>,
    /// The topic was deleted or renamed, even if another topic now has its name. A matched topic is also gone once it no longer
    /// matches.
    pub(crate) gone: bool,
    /// A pattern has selected the topic, so it is no error if the topic goes.
    pub(crate) is_matched: bool,
}

/// The node to send a partition's requests to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) leader: NodeId,
    /// The leader's epoch in the metadata. A larger one means a later election.
    pub(crate) epoch: u64,
    /// The leader comes from a refusal's hint, not from metadata. Two nodes that name each other must not cause a busy
    /// loop, so a hint skips the backoff only a few times in a row.
    pub(crate) hinted: bool,
}

impl Route {
    /// Consecutive failures after which a hint does not skip the backoff.
    const HINTS_AT_ONCE: u32 = 3;

    pub(crate) fn may_skip_backoff(self, failures: u32) -> bool {
        !self.hinted || failures <= Self::HINTS_AT_ONCE
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Leader {
    node: Option<NodeId>,
    epoch: u64,
    /// The previous leader named this leader in a refusal, before the metadata did. Metadata of the same epoch does not
    /// replace the hint.
    hinted: bool,
}

impl TopicView {
    /// The view from a first response; `None` if its id or partition count is invalid.
    pub(crate) fn new(topic: &v1::Topic) -> Option<Self> {
        let id = TopicId::from_slice(&topic.id)?;
        if topic.partitions.is_empty() || topic.partitions.len() > limits::PARTITIONS_PER_TOPIC_MAX as usize {
            return None;
        }
        let leaders = vec![Leader::default(); topic.partitions.len()];
        let replicas = vec![Vec::new(); topic.partitions.len()];
        let batch_bytes_max = limits::BATCH_BYTES_DEFAULT as usize;
        let mut view = Self {
            id,
            batch_bytes_max,
            compacted: false,
            enables_timers: false,
            key_index: topic.key_index,
            retention: None,
            follows_groups: false,
            earlier_counts: Vec::new(),
            changes: 0,
            leaders,
            replicas,
            gone: false,
            is_matched: false,
        };
        view.merge(topic);
        Some(view)
    }

    /// Whether a later record with its key replaces a record that is not due yet.
    pub(crate) fn has_timers(&self) -> bool {
        self.key_index && self.compacted
    }

    /// Whether groups and queues drop replaced timers. An open copy of a topic with timers is not compacted yet, but
    /// they do so there too.
    pub(crate) fn checks_timers(&self) -> bool {
        self.key_index && (self.compacted || self.enables_timers)
    }

    /// Whether the settings were changed after the topic was created.
    pub(crate) fn is_changed(&self) -> bool {
        self.changes > 0
    }

    /// The least flow-control credit for a partition: the size of one batch, up to `BATCH_BYTES_MAX`. A broker sends a
    /// larger batch as soon as the consumer has any credit.
    pub(crate) fn credit_bytes_min(&self) -> usize {
        let most = if self.is_matched { MATCHED_CREDIT_BYTES_MIN } else { limits::BATCH_BYTES_MAX as usize };
        self.batch_bytes_max.min(most)
    }

    /// Whether a pattern has matched the topic, and no longer does.
    pub(crate) fn has_left_set(&self) -> bool {
        self.is_matched && self.gone
    }

    pub(crate) fn partitions(&self) -> u32 {
        self.leaders.len() as u32
    }

    pub(crate) fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.route(partition).map(|route| route.leader)
    }

    /// The partition's leader, and whether it is only a hint.
    pub(crate) fn route(&self, partition: PartitionId) -> Option<Route> {
        let known = self.leaders.get(partition.get() as usize).filter(|_| !self.gone)?;
        known.node.map(|leader| Route { leader, epoch: known.epoch, hinted: known.hinted })
    }

    /// The last known replicas of a partition. A node that has dropped its replica refuses requests.
    pub(crate) fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        self.replicas.get(partition.get() as usize).map_or(&[], Vec::as_slice)
    }

    /// Whether the metadata describes this topic, and not another with the same name.
    pub(crate) fn is_of(&self, topic: &v1::Topic) -> bool {
        TopicId::from_slice(&topic.id) == Some(self.id)
    }

    /// Marks the topic as deleted. Returns whether that is a change.
    pub(crate) fn mark_deleted(&mut self) -> bool {
        !std::mem::replace(&mut self.gone, true)
    }

    /// Merges newer metadata and returns whether anything changed. Ignores another topic with the same name.
    pub(crate) fn merge(&mut self, topic: &v1::Topic) -> bool {
        let before = self.clone();
        if !self.is_of(topic) {
            return false;
        }

        self.merge_settings(topic);
        self.merge_partitions(topic);
        *self != before
    }

    /// Adopts the settings, unless they are older than the known ones.
    fn merge_settings(&mut self, topic: &v1::Topic) {
        if topic.changes >= self.changes
            && let Some(config) = &topic.config
        {
            self.changes = topic.changes;
            self.enables_timers = topic.enables_timers;
            self.follows_groups = topic.group_retention.is_some();
            if config.max_batch_bytes > 0 {
                self.batch_bytes_max = config.max_batch_bytes.min(limits::LARGE_BATCH_BYTES_MAX) as usize;
            }

            self.compacted = matches!(config.cleanup(), v1::Cleanup::Compact | v1::Cleanup::Both);
            let removes_by_age = config.retention_ms > 0 && config.cleanup() != v1::Cleanup::Compact;
            self.retention = removes_by_age.then(|| Duration::from_millis(config.retention_ms));
        }
    }

    /// Adds new partitions, and adopts each partition's replicas and any newer leader.
    fn merge_partitions(&mut self, topic: &v1::Topic) {
        // A topic never shrinks, so a shorter list comes from a node that lags.
        let count = topic.partitions.len().clamp(self.leaders.len(), limits::PARTITIONS_PER_TOPIC_MAX as usize);
        self.leaders.resize(count, Leader::default());
        self.replicas.resize(count, Vec::new());

        let earlier = &topic.earlier_partition_counts;
        let ascending = [0].into_iter().chain(earlier.iter().copied()).chain([self.partitions()]);
        if earlier.len() > self.earlier_counts.len() && ascending.is_sorted_by(|before, after| before < after) {
            self.earlier_counts.clone_from(earlier);
        }

        for update in &topic.partitions {
            let Some(known) = self.leaders.get_mut(update.partition as usize) else { continue };
            if let Some(replicas) = self.replicas.get_mut(update.partition as usize) {
                let named = update.replicas.iter().take(limits::REPLICAS_MAX as usize);
                *replicas = named.map(|&node| NodeId::new(node)).collect();
            }

            // If the responding node knows no leader, the known leader may still lead, and is kept.
            let names_leader = update.leader > 0;
            // A hint names the successor of the known epoch's leader, so only a later epoch overrides a hint.
            let is_current = if known.hinted { update.epoch > known.epoch } else { update.epoch >= known.epoch };
            if names_leader && is_current {
                *known = Leader { node: Some(NodeId::new(update.leader)), epoch: update.epoch, hinted: false };
            }
        }
    }

    /// Handles a `NOT_LEADER` refusal and its optional hint. Returns whether the leader changed.
    pub(crate) fn hint(&mut self, partition: PartitionId, refused_by: NodeId, leader: Option<NodeId>) -> bool {
        let Some(known) = self.leaders.get_mut(partition.get() as usize) else { return false };
        match leader {
            Some(leader) if known.node == Some(refused_by) && leader != refused_by => {
                known.node = Some(leader);
                known.hinted = true;
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P0: PartitionId = PartitionId::new(0);

    fn topic(leader: u64, epoch: u64) -> v1::Topic {
        let partition = v1::Partition { partition: 0, leader, epoch, replicas: vec![] };
        v1::Topic { name: "t".into(), id: vec![7; 16].into(), partitions: vec![partition], ..Default::default() }
    }

    fn node(id: u64) -> Option<NodeId> {
        Some(NodeId::new(id))
    }

    #[test]
    fn stale_metadata_does_not_undo_newer_metadata() {
        let mut view = TopicView::new(&topic(1, 5)).expect("a view");
        for (leader, epoch, want) in [(2, 4, 1), (2, 5, 2), (3, 7, 3), (1, 6, 3), (0, 7, 3), (0, 9, 3), (2, 8, 2)] {
            view.merge(&topic(leader, epoch));
            assert_eq!(view.leader(P0), node(want), "after leader {leader} epoch {epoch}");
        }
    }

    #[test]
    fn partitions_are_added_and_never_removed() {
        let mut grown = topic(1, 5);
        grown.partitions.push(v1::Partition { partition: 1, leader: 2, epoch: 1, replicas: vec![2] });
        let mut view = TopicView::new(&topic(1, 5)).expect("a view");
        assert!(view.merge(&grown));
        assert!(!view.merge(&topic(1, 5)));
        assert_eq!((view.partitions(), view.leader(PartitionId::new(1))), (2, node(2)));
    }

    #[test]
    fn the_settings_that_were_changed_last_count() {
        let topic_with = |changes, max_batch_bytes| {
            let config = Some(v1::TopicConfig { max_batch_bytes, ..Default::default() });
            v1::Topic { config, changes, ..topic(1, 5) }
        };
        let mut view = TopicView::new(&topic_with(1, 4_000)).expect("a view");
        for (changes, max_batch_bytes, want) in [(2, 8_000, 8_000), (1, 4_000, 8_000), (4, 2_000, 2_000)] {
            view.merge(&topic_with(changes, max_batch_bytes));
            assert_eq!(view.batch_bytes_max, want, "after {changes} changes");
        }
    }

    #[test]
    fn a_hint_holds_until_a_newer_epoch() {
        let mut view = TopicView::new(&topic(1, 5)).expect("a view");
        assert!(!view.hint(P0, NodeId::new(2), node(3)), "only the known leader may hint");
        assert!(!view.hint(P0, NodeId::new(1), None));
        assert!(view.hint(P0, NodeId::new(1), node(2)));
        assert!(!view.merge(&topic(1, 5)), "metadata of the same epoch does not replace a hint");
        assert_eq!(view.leader(P0), node(2));
        assert!(view.merge(&topic(3, 6)));
        assert_eq!(view.leader(P0), node(3));
    }

    #[test]
    fn a_topic_with_the_same_name_is_another_topic() {
        let mut view = TopicView::new(&topic(1, 5)).expect("a view");
        assert!(!view.merge(&v1::Topic { id: vec![8; 16].into(), ..topic(2, 9) }));
        assert_eq!(view.leader(P0), node(1));
        assert!(view.mark_deleted());
        assert!(!view.mark_deleted());
        assert_eq!(view.leader(P0), None);
    }

    #[test]
    fn invalid_metadata_is_refused() {
        assert_eq!(TopicView::new(&v1::Topic { id: vec![7; 3].into(), ..topic(1, 1) }), None);
        assert_eq!(TopicView::new(&v1::Topic { partitions: vec![], ..topic(1, 1) }), None);
    }
}
