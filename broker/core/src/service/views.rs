//! Nodes, topics and topic settings as the `v1` structs that metadata and administrative responses contain. A
//! protocol-neutral read model would only be a copy of these structs.

use busbar_machine::catalog::{Catalog, Cleanup, Durability, Topic, TopicConfig};
use busbar_proto::{GroupId, PartitionId, topic_configs::TIMERS, v1};
use bytes::Bytes;

use crate::cluster::LocalNode;

/// The nodes, with their addresses for the gRPC clients of `listener`. The address is empty if a node has not reported
/// that listener: clients then wait for one, whereas another listener's may lead them to a stranger.
pub(crate) fn nodes(local: &LocalNode, catalog: &Catalog, listener: Option<&str>) -> Vec<v1::Node> {
    let now = local.clock.now();
    let node = |node: &busbar_machine::catalog::Node| v1::Node {
        id: node.id.get(),
        address: match listener {
            Some(name) => local.leaders.grpc_address(node.id, name).map(|it| it.to_string()).unwrap_or_default(),
            None => node.address.clone(),
        },
        alive: node.id == local.id() || local.leaders.is_alive(node.id, now),
        draining: node.draining,
    };
    catalog.nodes().iter().map(node).collect()
}

pub(crate) fn topic(local: &LocalNode, catalog: &Catalog, topic: &Topic) -> v1::Topic {
    let mut partitions = vec![v1::Partition::default(); topic.partitions.len()];
    for set in catalog.placement().sets_of(topic) {
        let (leader, epoch) = leader_and_epoch(local, set.group);
        for partition in set.members().map(PartitionId::get) {
            let replicas = set.replicas.iter().map(|node| node.get()).collect();
            partitions[partition as usize] = v1::Partition { partition, leader, epoch, replicas };
        }
    }

    v1::Topic {
        name: topic.name.as_str().to_owned(),
        id: Bytes::copy_from_slice(topic.id.as_bytes()),
        partitions,
        config: Some(topic_config(&catalog.config_of(topic))),
        changes: topic.changes.count(),
        earlier_partition_counts: topic.earlier_counts.clone(),
        key_index: topic.config.key_index,
        enables_timers: enables_timers(topic),
        group_retention: group_retention(topic),
    }
}

pub(crate) fn group_retention(topic: &Topic) -> Option<v1::GroupRetention> {
    let min_age_ms = topic.config.retention_min_age_ms?;
    Some(v1::GroupRetention { groups: topic.retention_groups().map(str::to_owned).collect(), min_age_ms })
}

/// Whether the topic has the config [`TIMERS`].
pub(crate) fn enables_timers(topic: &Topic) -> bool {
    topic.properties.get(TIMERS).is_some_and(|value| value == "true")
}

/// Whether [`topic()`] would return `view` again. It allocates nothing, and compares one partition of each Raft group.
///
/// After a change of the metadata, the node checks every watched topic this way, and wakes only the watchers of those
/// that differ. `set.partition` is the first partition of a Raft group.
pub(crate) fn is_current(local: &LocalNode, catalog: &Catalog, topic: &Topic, view: &v1::Topic) -> bool {
    let v1::Topic {
        name: _,
        id,
        partitions,
        config,
        changes,
        earlier_partition_counts,
        key_index: _,
        enables_timers: has_config,
        // `changes` covers it.
        group_retention: _,
    } = view;
    let is_same_topic = id[..] == topic.id.as_bytes()[..]
        && partitions.len() == topic.partitions.len()
        && earlier_partition_counts.len() == topic.earlier_counts.len()
        && *has_config == enables_timers(topic)
        && *changes == topic.changes.count()
        && *config == Some(topic_config(&catalog.config_of(topic)));
    if !is_same_topic {
        return false;
    }

    // The partitions of a set share one Raft group, and so their leader and their replicas.
    catalog.placement().sets_of(topic).all(|set| {
        let shown = &partitions[set.partition.get() as usize];
        let (leader, epoch) = leader_and_epoch(local, set.group);
        let replicas = set.replicas.iter().map(|node| node.get());
        shown.leader == leader && shown.epoch == epoch && replicas.eq(shown.replicas.iter().copied())
    })
}

/// The leader's node id and its Raft term, or zeros if no leader is known.
fn leader_and_epoch(local: &LocalNode, group: GroupId) -> (u64, u64) {
    local.leaders.leader(group).map_or((0, 0), |(node, term)| (node.get(), term.get()))
}

pub fn topic_config(config: &TopicConfig) -> v1::TopicConfig {
    let durability = match config.durability {
        Durability::Fsync => v1::Durability::Fsync,
        Durability::Replicated => v1::Durability::Replicated,
    };
    let cleanup = match config.cleanup {
        Cleanup::Delete => v1::Cleanup::Delete,
        Cleanup::Compact => v1::Cleanup::Compact,
        Cleanup::Both => v1::Cleanup::Both,
    };

    v1::TopicConfig {
        replicas: config.replicas,
        durability: durability.into(),
        retention_bytes: config.retention_bytes.unwrap_or(0),
        retention_ms: config.retention_ms.unwrap_or(0),
        max_batch_bytes: config.max_batch_bytes,
        cleanup: cleanup.into(),
    }
}
