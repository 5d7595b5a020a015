//! The assignors of the consumer protocol. Deterministic: they run in apply.

use std::collections::BTreeMap;

use busbar_proto::{MemberId, PartitionId, TopicId, limits};

use super::ConsumerGroup;
use crate::group::{
    PartitionKey, Topic,
    assignment::{self, TopicSubscription},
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

    /// Its name in `group.remote.assignor`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

variants!(Assignor { 0 => Uniform, 1 => Range, });

/// The target of each partition that a member subscribes to, up to [`limits::GROUP_PARTITIONS_MAX`].
pub(super) fn targets(group: &ConsumerGroup, topics: &BTreeMap<TopicId, Topic>) -> BTreeMap<PartitionKey, MemberId> {
    let subscription = |(id, topic): (&TopicId, &Topic)| {
        let subscribers = group.members.iter().filter(|(_, member)| member.subscribes(&topic.name));
        let members: Vec<MemberId> = subscribers.map(|(number, _)| *number).collect();
        (!members.is_empty()).then_some(TopicSubscription { topic: *id, partitions: 0..topic.partitions, members })
    };
    let subscriptions: Vec<_> = topics.iter().filter_map(subscription).collect();
    match group.assignor() {
        Assignor::Uniform => assignment::plan(&subscriptions, |key| {
            group.slots.get(&key).map_or((None, None), |slot| (slot.target, slot.owner))
        }),
        Assignor::Range => {
            let all = subscriptions.into_iter().flat_map(|subscription| ranges(group, subscription));
            all.take(limits::GROUP_PARTITIONS_MAX).collect()
        }
    }
}

/// Static members come first, by instance id, so that they get the same ranges in whatever order they join.
fn ranges(group: &ConsumerGroup, subscription: TopicSubscription) -> impl Iterator<Item = (PartitionKey, MemberId)> {
    let TopicSubscription { topic, partitions, mut members } = subscription;
    members.sort_by_key(|number| {
        let instance = &group.members[number].identity.instance_id;
        (instance.is_none(), instance)
    });
    let (each, extra) = (partitions.len() / members.len(), partitions.len() % members.len());
    let share = move |(index, member)| std::iter::repeat_n(member, each + usize::from(index < extra));
    let keys = partitions.map(move |partition| PartitionKey { topic, partition: PartitionId::new(partition) });
    keys.zip(members.into_iter().enumerate().flat_map(share))
}
