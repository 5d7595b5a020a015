//! The assignors of the consumer protocol. Deterministic: they run in apply.
//!
//! A canary splits each topic into two *sides*: the canary's partitions and all others.

use std::collections::BTreeMap;

use busbar_proto::{MemberId, PartitionId, TopicId, TopicName, limits};

use super::{Bounds, ConsumerGroup};
use crate::group::{
    PartitionKey,
    assignment::{self, TopicSubscription},
    canary,
};

/// A way to assign partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignor {
    /// Sticky, and balanced over all topics, as for native groups.
    Uniform,
    /// Each member gets a range of each topic. Topics with the same partition count and subscribers are divided alike,
    /// so that a member can join them by key.
    Range,
}

impl Assignor {
    /// All assignors.
    pub const ALL: [Self; 2] = [Self::Uniform, Self::Range];

    /// The assignor's name in `group.remote.assignor`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

variants!(Assignor { 0 => Uniform, 1 => Range, });

/// The target of each partition that a member subscribes to, up to [`limits::GROUP_PARTITIONS_MAX`].
pub(super) fn targets(group: &ConsumerGroup, bounds: Bounds<'_>) -> BTreeMap<PartitionKey, MemberId> {
    let mut subscribers: BTreeMap<&TopicName, Vec<(MemberId, &str)>> = BTreeMap::new();
    for (number, member) in group.members.iter() {
        let version = member.client.version();
        member.subscription().for_each(|name| subscribers.entry(name).or_default().push((*number, version)));
    }

    let mut partitions_left = limits::GROUP_PARTITIONS_MAX as u32;
    let followed_canary = if group.follows_canary { bounds.canary } else { None };
    let mut sides = Vec::new();
    for (id, topic) in bounds.topics {
        let Some(readers) = subscribers.remove(&topic.name) else { continue };
        let count = topic.partitions.min(partitions_left);
        partitions_left -= count;
        for (partitions, members) in canary::divide(followed_canary, count, readers.into_iter()) {
            sides.push(TopicSubscription { topic: *id, partitions, members });
        }
    }

    let subscriptions = sides.into_iter().filter(|side| !side.members.is_empty());
    match group.assignor() {
        Assignor::Uniform => uniform(group, subscriptions),
        Assignor::Range => subscriptions.flat_map(|subscription| ranges(group, subscription)).collect(),
    }
}

/// Topics with the same subscribers are planned as one, because each move of the planner looks at every topic, and a
/// regular expression may match thousands. Their partitions alternate, so a new member gets some of each topic.
fn uniform(
    group: &ConsumerGroup,
    subscriptions: impl Iterator<Item = TopicSubscription>,
) -> BTreeMap<PartitionKey, MemberId> {
    let mut by_members: BTreeMap<Vec<MemberId>, Vec<PartitionKey>> = BTreeMap::new();
    for TopicSubscription { topic, partitions, members } in subscriptions {
        let keys = partitions.map(|partition| PartitionKey { topic, partition: PartitionId::new(partition) });
        by_members.entry(members).or_default().extend(keys);
    }

    // Make up one merged topic for each list of members. Its partition `n` stands for `originals[topic][n]`.
    let mut merged = Vec::new();
    let mut originals = BTreeMap::new();
    for (members, mut keys) in by_members.into_iter().filter(|(_, keys)| !keys.is_empty()) {
        // Partition 0 of every topic comes first, then partition 1, and so on.
        keys.sort_by_key(|key| key.partition);
        // A real id would not be unique: the two sides of a canary share their topics.
        let topic = TopicId::from_bytes((merged.len() as u128).to_be_bytes());
        merged.push(TopicSubscription { topic, partitions: 0..keys.len() as u32, members });
        originals.insert(topic, keys);
    }

    // Plan the merged topics, and translate the result back to real partitions.
    let original = |key: PartitionKey| originals[&key.topic][key.partition.get() as usize];
    let current = |key| group.slots.get(&original(key)).map_or((None, None), |slot| (slot.target, slot.owner));
    assignment::plan(&merged, current).into_iter().map(|(key, member)| (original(key), member)).collect()
}

/// Static members come first, by instance id, so that they get the same ranges in whatever order they join.
fn ranges(group: &ConsumerGroup, subscription: TopicSubscription) -> impl Iterator<Item = (PartitionKey, MemberId)> {
    let TopicSubscription { topic, partitions, mut members } = subscription;
    members.sort_by_cached_key(|number| {
        let instance = &group.members[number].identity.instance_id;
        (instance.is_none(), instance)
    });

    // The first `extra` members get one partition more than the others.
    let each = partitions.len() / members.len();
    let extra = partitions.len() % members.len();
    let share = move |(index, member)| std::iter::repeat_n(member, each + usize::from(index < extra));
    let keys = partitions.map(move |partition| PartitionKey { topic, partition: PartitionId::new(partition) });
    keys.zip(members.into_iter().enumerate().flat_map(share))
}
