//! The progress of the groups that this node coordinates, in each partition. The metrics, `busbar top`, `busbar group
//! list` and the console all add up these figures.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::group::{Committed, Group, GroupShard, Loss, PartitionKey};
use busbar_proto::{GroupName, TopicName};

use super::group_metrics::SERIES_MAX;
use crate::{
    cluster::{LocalNode, losses},
    partition::readable_end::LagBounds,
    service::groups::{
        lag::{self, Backlog, Unfinished},
        surveys,
    },
};

/// The idle groups of a shard that background tasks track. Abandoned groups would otherwise take most of the work.
pub(super) const IDLE_TRACKED_MAX: usize = 250;

/// A group's progress in one partition.
pub(super) struct PartitionProgress {
    pub(super) key: PartitionKey,
    pub(super) committed: Option<Committed>,
    pub(super) has_leader: bool,
    /// `None` if no record of the partition is known.
    pub(super) bounds: Option<LagBounds>,
    /// `None` for a Kafka consumer group, which ignores delivery times.
    pub(super) unfinished: Option<Unfinished>,
    pub(super) backlog: Backlog,
    /// The unfinished records that a trim or retention has removed. `None` for a queue, which counts them itself.
    pub(super) removed: Option<u64>,
}

/// A copy of what a group reads, because a shard can't apply commands while it is locked.
struct Positions {
    commits: BTreeMap<PartitionKey, Option<Committed>>,
    /// `None` for a queue.
    losses: Option<BTreeMap<PartitionKey, Box<Loss>>>,
    /// The topics that are assigned to Kafka members. `None` unless the group is a Kafka group.
    kafka_topics: Option<BTreeSet<TopicName>>,
}

impl Positions {
    fn copy(machine: &GroupShard, group: &Group) -> Self {
        let commits = group.partitions().iter().map(|(key, position)| (*key, position.committed.clone())).collect();
        let kafka_topics = group.kafka().map(|kafka| {
            let assigned = kafka.members(machine.topics()).into_iter().flat_map(|member| member.partitions);
            assigned.filter(|(_, partitions)| !partitions.is_empty()).map(|(topic, _)| topic).collect()
        });
        let losses = group.partitions().iter().filter_map(|(key, position)| Some((*key, position.loss.clone()?)));
        let losses = group.queue().is_none().then(|| losses.collect());
        Self { commits, losses, kafka_topics }
    }

    /// The partitions that count towards the group's lag.
    fn partitions(&self, node: &LocalNode) -> BTreeSet<PartitionKey> {
        let mut keys: BTreeSet<PartitionKey> = self.commits.keys().copied().collect();
        let missing = node.catalog.read(|catalog| {
            let names = self.kafka_topics.iter().flatten();
            let assigned = names.filter_map(|name| Some(catalog.topics().by_name(name.as_str())?.id));
            lag::missing_partitions(catalog, &keys, assigned)
        });
        keys.extend(missing);
        keys
    }
}

/// The groups whose progress is wanted.
#[derive(Clone, Copy)]
pub(super) enum GroupFilter<'a> {
    All,
    /// All active groups, and [`IDLE_TRACKED_MAX`] idle groups of each shard.
    Tracked,
    /// All active groups, and as many idle groups of each shard as the metrics can show.
    Exported,
    Named(&'a str),
}

impl GroupFilter<'_> {
    pub(super) fn allows_name(self, group: &GroupName) -> bool {
        match self {
            Self::All | Self::Tracked | Self::Exported => true,
            Self::Named(name) => name == group.as_str(),
        }
    }

    fn select(self, machine: &GroupShard) -> Vec<(&GroupName, &Group)> {
        match self {
            Self::All | Self::Named(_) => machine.groups().filter(|(name, _)| self.allows_name(name)).collect(),
            Self::Tracked => machine.recent_groups(IDLE_TRACKED_MAX).collect(),
            Self::Exported => machine.sample_groups(SERIES_MAX).groups,
        }
    }
}

/// Passes each coordinated group that `filter` selects to `visit`.
pub(super) fn for_each_group(
    node: &LocalNode,
    filter: GroupFilter<'_>,
    mut visit: impl FnMut(&GroupName, Vec<PartitionProgress>),
) {
    let now = node.clock.now();
    let now_ms = node.clock.unix_ms();
    let has_surveys = surveys::are_available(node);
    // Many groups read the same partitions, so each partition's bounds and leader are looked up only once.
    let mut looked_up = BTreeMap::new();

    for shard in node.replicas.shards() {
        if shard.require_leading().is_err() || !node.leaders.leads_with_quorum(shard.group(), now) {
            continue;
        }

        let machine = shard.read();
        let selected = filter.select(&machine).into_iter();
        let groups: Vec<_> = selected.map(|(name, group)| (name.clone(), Positions::copy(&machine, group))).collect();
        drop(machine);

        for (name, mut positions) in groups {
            let mut partitions = Vec::new();
            for key in positions.partitions(node) {
                let look_up = || (lag::bounds(node, key), lag::leader(node, key).is_some());
                let (bounds, has_leader) = *looked_up.entry(key).or_insert_with(look_up);

                let committed = positions.commits.remove(&key).flatten();
                let unfinished = bounds.map(|bounds| Unfinished::of(committed.as_ref(), bounds)).unwrap_or_default();
                let is_kafka_group = positions.kafka_topics.is_some();
                let backlog = if is_kafka_group || unfinished.is_empty() {
                    unfinished.unsurveyed(now_ms)
                } else if has_surveys {
                    node.surveyed.get(&name, key, now).unwrap_or_else(|| unfinished.unsurveyed(now_ms))
                } else {
                    node.due_times.with(key, |times| unfinished.backlog(times, now_ms))
                };
                let unfinished = (!is_kafka_group).then_some(unfinished);
                let removed = positions.losses.as_mut().map(|recorded| {
                    let recorded = recorded.remove(&key).map(|loss| *loss).unwrap_or_default();
                    losses::count(&recorded, committed.as_ref(), bounds)
                });
                partitions.push(PartitionProgress { key, committed, has_leader, bounds, unfinished, backlog, removed });
            }
            visit(&name, partitions);
        }
    }
}
