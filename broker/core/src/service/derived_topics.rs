//! Creates and grows the topics that the broker keeps beside an origin: a queue's dead letters, and a group's replays.
//! The caller has checked the rights.

use std::time::Duration;

use busbar_delivery::dead_letter::METADATA_BYTES;
use busbar_machine::catalog::{Catalog, Command, Growth, Topic, TopicConfig};
use busbar_proto::{Reason, Refusal, TopicId, limits};

use crate::cluster::{LocalNode, placement::avoided_nodes, sharing::Sharing};

/// How long a change may take to reach this node's catalog.
const APPLIED_WAIT: Duration = Duration::from_secs(5);

/// Creates a topic as a client would: with the layout of its origin, and without retention. Returns false if another
/// request was first.
pub(super) async fn create(node: &LocalNode, origin: &Topic, name: &str) -> Result<bool, Refusal> {
    let TopicConfig { replicas, durability, max_batch_bytes, .. } =
        node.catalog.read(|catalog| catalog.config_of(origin));
    let is_large = max_batch_bytes > limits::BATCH_BYTES_MAX;
    let allowed = if is_large { limits::LARGE_BATCH_BYTES_MAX } else { limits::BATCH_BYTES_MAX };
    let config = TopicConfig {
        replicas,
        durability,
        max_batch_bytes: (max_batch_bytes + METADATA_BYTES as u32).min(allowed),
        retention_ms: None,
        retention_bytes: None,
        ..TopicConfig::default()
    };

    let partitions = origin.partition_count();
    let growth = Growth { partitions, ..Growth::default() };
    let raft_groups = Sharing::default().choose(node, &config, &growth, partitions).raft_groups;
    let command = Command::CreateTopic {
        name: name.to_owned(),
        id: TopicId::from_bytes(rand::random()),
        partitions,
        config,
        unreachable: avoided_nodes(node, replicas),
        node_replicas_max: Some(node.config.limits.replicas_max),
        properties: Default::default(),
        assignments: Default::default(),
        raft_groups,
    };

    let is_new = match node.catalog.submit(command).await {
        Ok(_) => true,
        Err(refusal) if refusal.reason == Reason::TopicExists => false,
        Err(refusal) => return Err(refusal),
    };

    node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topics().by_name(name).is_some()).await;
    Ok(is_new)
}

/// Adds partitions to a topic that has fewer than `partitions`.
pub(super) async fn grow(node: &LocalNode, topic: &Topic, partitions: u32) -> Result<(), Refusal> {
    let added = partitions.saturating_sub(topic.partition_count());
    if added == 0 {
        return Ok(());
    }

    let config = node.catalog.read(|catalog| catalog.config_of(topic));
    let growth = Growth { partitions, ..Growth::default() };
    let raft_groups = Sharing::default().choose(node, &config, &growth, added).raft_groups;
    let command = Command::GrowTopic {
        id: Some(topic.id),
        name: topic.name.to_string(),
        partitions,
        unreachable: avoided_nodes(node, config.replicas),
        node_replicas_max: node.config.limits.replicas_max,
        assignments: Default::default(),
        raft_groups,
    };
    node.catalog.submit(command).await.map(drop)?;

    let is_grown =
        |catalog: &Catalog| catalog.topics().by_id(topic.id).is_some_and(|it| it.partition_count() >= partitions);
    node.catalog.wait_until(APPLIED_WAIT, is_grown).await;
    Ok(())
}
