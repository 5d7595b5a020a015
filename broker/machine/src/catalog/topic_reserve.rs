//! Who may use the reserves of topics, partitions, replicas and topics' configs ([`crate::capacity`]).
//!
//! This code runs in `apply`, so a change to its results needs a new feature level.

use busbar_proto::{NodeId, limits};

use super::{Catalog, DerivedTopic, FeatureLevel, Growth, PARTITIONS_MAX, Topic, topics::property_bytes};
use crate::capacity::{Usage, family, with_reserve};

/// How far a command may fill the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Limit,
    Reserve,
}

impl Room {
    /// For what is not an application's choice: the shards, and a restore, which must work in any order.
    pub(super) fn widest(level: FeatureLevel) -> Self {
        if level >= FeatureLevel::V11 { Self::Reserve } else { Self::Limit }
    }

    pub(super) fn of(self, limit: usize) -> usize {
        if self == Self::Reserve { with_reserve(limit) } else { limit }
    }
}

/// What a creation or a growth adds. The numbers are not checked yet.
pub(super) struct Demand {
    pub(super) topics: usize,
    pub(super) config_bytes: usize,
    pub(super) partitions: usize,
    pub(super) replicas: usize,
}

impl Demand {
    /// Of a topic with so many `partitions`, and `replicas` of each.
    pub(super) fn of_growth(partitions: u32, replicas: u32, growth: &Growth) -> Self {
        let added = growth.partitions.saturating_sub(partitions);
        let replicas = growth.raft_groups.unwrap_or(added).saturating_mul(replicas);
        Self { topics: 0, config_bytes: 0, partitions: added as usize, replicas: replicas as usize }
    }
}

impl Catalog {
    /// The reserve, if in each table that would overflow, the name's family then holds no more than is left of it now.
    pub(super) fn room_for(&self, name: &str, more: &Demand, unreachable: &[NodeId], node_max: Option<u32>) -> Room {
        if Room::widest(self.feature_level) == Room::Limit {
            return Room::Limit;
        }
        let own = owner(name);
        let fits = |limit: usize, used: usize, added: usize, share: &dyn Fn(&Topic) -> usize| {
            if added == 0 || used.saturating_add(added) <= limit {
                return true;
            }
            let left = with_reserve(limit).saturating_sub(used.max(limit));
            let related = self.topics.iter().filter(|topic| owner(topic.name.as_str()) == own);
            std::iter::once(added).chain(related.map(share)).try_fold(left, usize::checked_sub).is_some()
        };
        let nodes = self.nodes.eligible(unreachable);
        let replicas: usize = nodes.iter().map(|node| self.placement.counts_of(*node).replicas as usize).sum();
        let replicas_max = node_max.map_or(usize::MAX, |max| nodes.len().saturating_mul(max as usize));
        let replicas_of = |topic: &Topic| self.placement.sets_of(topic).map(|set| set.target().len()).sum::<usize>();
        let Usage { used: bytes, limit: bytes_max, .. } = self.topics.property_usage();
        let is_admitted = fits(limits::TOPICS_MAX, self.topics.count(), more.topics, &|_| 1)
            && fits(PARTITIONS_MAX, self.topics.partition_count(), more.partitions, &|topic| topic.partitions.len())
            && fits(replicas_max, replicas, more.replicas, &replicas_of)
            && fits(bytes_max, bytes, more.config_bytes, &|topic| property_bytes(&topic.properties));
        if is_admitted { Room::Reserve } else { Room::Limit }
    }
}

/// A family's derived topics count apart, so that even the one that has filled a table can store dead letters.
fn owner(name: &str) -> (&str, bool) {
    (family(name), DerivedTopic::of(name).is_some())
}
