//! A Kafka group's members and their partitions in the native description of a group.

use std::collections::BTreeMap;

use busbar_machine::group::{Group, GroupShard};
use busbar_proto::{GroupName, MemberId, TopicName, v1};
use bytes::Bytes;

use super::kafka::admin::printable;
use crate::{cluster::LocalNode, groups::Shard};

/// The member that each partition has been assigned to last.
pub(super) type Owners = BTreeMap<(TopicName, u32), MemberId>;

/// Adds the group's Kafka members to its description, and returns their partitions.
pub(super) fn add_members(
    node: &LocalNode,
    (shard, machine): (&Shard, &GroupShard),
    (name, group): (&GroupName, &Group),
    response: &mut v1::DescribeGroupResponse,
) -> Owners {
    let mut owners = Owners::new();
    let Some(kafka) = group.kafka() else { return owners };

    let now = node.clock.now();
    let timers = shard.kafka_timers().lock();
    response.generation = generation(group);
    for member in kafka.members(machine.topics()) {
        let id = &member.identity.member_id;
        let instance = member.identity.instance_id.as_ref();
        let silence = timers.last_seen(name, id).map(|seen| now.saturating_duration_since(seen)).unwrap_or_default();
        let default_timeout_ms = node.config.kafka.consumer_session_timeout_ms.get();
        response.members.push(v1::describe_group_response::Member {
            member_id: member.number.get(),
            member_name: printable(instance.unwrap_or(id)),
            topics: member.topics.iter().map(ToString::to_string).collect(),
            session_timeout_ms: member.session_timeout_ms.map_or(default_timeout_ms, u64::from),
            silent_ms: silence.as_millis().try_into().unwrap_or(u64::MAX),
        });
        for (topic, partitions) in member.partitions {
            owners.extend(partitions.into_iter().map(|partition| ((topic.clone(), partition), member.number)));
        }
    }
    owners
}

/// Names each partition's owner, and adds the owned partitions that have no offset yet.
pub(super) fn add_owners(node: &LocalNode, mut owners: Owners, response: &mut v1::DescribeGroupResponse) {
    if owners.is_empty() {
        return;
    }

    for partition in &mut response.partitions {
        let owner = partition.topic.parse().ok().and_then(|topic| owners.remove(&(topic, partition.partition)));
        partition.member_id = owner.map_or(0, MemberId::get);
    }

    node.catalog.read(|catalog| {
        let room = busbar_proto::limits::GROUP_PARTITIONS_MAX.saturating_sub(response.partitions.len());
        // A classic group's leader may assign anything.
        let existing = owners.into_iter().filter_map(|((name, partition), owner)| {
            let topic = catalog.topics().by_name(name.as_str()).filter(|topic| partition < topic.partition_count())?;
            let topic_id = Bytes::copy_from_slice(topic.id.as_bytes());
            let topic = name.to_string();
            let member_id = owner.get();
            Some(v1::describe_group_response::Partition { topic_id, topic, partition, member_id, ..Default::default() })
        });
        response.partitions.extend(existing.take(room));
    });

    response.partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// The generation as the group's members know it.
pub(super) fn generation(group: &Group) -> u64 {
    group.kafka().map_or(group.generation().get(), |kafka| kafka.generation().try_into().unwrap_or(0))
}
