//! Creates and adapts the topics that the broker keeps beside an origin: dead letters, and a group's replays.
//! The caller has checked the rights.

use std::time::Duration;

use busbar_delivery::dead_letter::batch_limit_for;
use busbar_machine::catalog::{
    Catalog, Command, ConfigChange, Growth, Outcome, RelationCommand, Role, Tie, Topic, TopicConfig,
};
use busbar_proto::{Reason, Refusal, TopicId};

use super::{pattern_exclusion::has_had_records, topic_configs::with_default_backup};
use crate::cluster::{LocalNode, placement::avoided_nodes, sharing::Sharing};

/// How long a change may take to reach this node's catalog.
const APPLIED_WAIT: Duration = Duration::from_secs(5);

/// Creates a topic as a client would: with the layout of its origin, and without retention. Returns false if another
/// request was first.
pub(super) async fn create(node: &LocalNode, origin: &Topic, name: &str) -> Result<bool, Refusal> {
    let TopicConfig { replicas, durability, max_batch_bytes, .. } =
        node.catalog.read(|catalog| catalog.config_of(origin));
    let config = TopicConfig {
        replicas,
        durability,
        max_batch_bytes: batch_limit_for(max_batch_bytes),
        retention_ms: None,
        retention_bytes: None,
        ..TopicConfig::default()
    };

    let config =
        node.catalog.read(|catalog| with_default_backup(&node.config, catalog, (name, &Default::default()), config));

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

/// The topics that hold records of `origin` as dead letters or replays, and state no batch limit of their own. A chosen
/// dead-letter topic may be another team's, so it counts only if its chooser or the caller may alter it.
pub(super) fn copies_of(catalog: &Catalog, origin: &Topic, may_alter: impl Fn(&str) -> bool) -> Vec<Topic> {
    let owned = catalog.topics().owned_by(origin.id);
    let copies = owned.filter(|(_, link)| matches!(link.role, Role::DeadLetters | Role::Replays));
    let following = copies.filter(|(topic, link)| match link.tie {
        Tie::Unapproved => may_alter(topic.name.as_str()),
        Tie::Approved | Tie::Dedicated | Tie::Former | Tie::Derived => !topic.stated.batch_limit,
    });
    following.map(|(topic, _)| topic.clone()).collect()
}

/// The change that makes room in `topic` for the largest record of an origin with this batch limit, if it lacks room.
pub(super) fn room_for(topic: &Topic, origin_batch_bytes: u32) -> Option<ConfigChange> {
    let needed = batch_limit_for(origin_batch_bytes);
    (topic.config.max_batch_bytes < needed)
        .then(|| ConfigChange { max_batch_bytes: Some(needed), ..ConfigChange::default() })
}

/// Makes the change of [`room_for`].
pub(super) async fn raise_batch_limit(node: &LocalNode, topic: &Topic, origin_batch_bytes: u32) -> Result<(), Refusal> {
    let Some(change) = room_for(topic, origin_batch_bytes) else { return Ok(()) };
    let bytes = change.max_batch_bytes;
    alter(node, topic, change).await?;
    tracing::info!(topic = %topic.name, bytes, "raised the batch limit with that of the topic's origin");
    Ok(())
}

/// Changes a topic's settings, and waits until this node has them.
pub(super) async fn alter(node: &LocalNode, topic: &Topic, change: ConfigChange) -> Result<(), Refusal> {
    let id = topic.id;
    let command = Command::AlterTopic { name: topic.name.to_string(), id: Some(id), number: rand::random(), change };
    if let Outcome::TopicAltered { changes, .. } = node.catalog.submit(command).await? {
        let is_applied = |catalog: &Catalog| catalog.topics().by_id(id).is_none_or(|it| it.changes.count() >= changes);
        node.catalog.wait_until(APPLIED_WAIT, is_applied).await;
    }
    Ok(())
}

/// Runs before a topic is created. Its creation sets aside what a deleted topic of that name has left behind, so this
/// exempts the topics without a record: nearly every topic has an empty dead-letter topic, and those would pile up.
///
/// # Errors
/// A leftover has records, and another topic's dead letters go there. Its group or queue would stall without it.
pub(super) async fn keep_empty_leftovers(node: &LocalNode, name: &str) -> Result<(), Refusal> {
    let leftovers: Vec<Topic> =
        node.catalog.read(|catalog| catalog.topics().leftovers_of(name).into_iter().cloned().collect());
    for topic in &leftovers {
        // After any failure the topic is set aside, which loses nothing and shows nothing.
        let is_empty = matches!(has_had_records(node, topic).await, Ok(false));
        if !is_empty && node.catalog.read(|catalog| serves_another(catalog, topic, &leftovers)) {
            let message = format!(
                "a new topic '{name}' would set '{0}' aside, which also takes another topic's dead letters: replay \
                 those, choose another dead-letter topic for them, and delete '{0}'",
                topic.name
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        let command = Command::Relation(RelationCommand::KeepLeftover { topic: topic.id });
        if !is_empty || node.catalog.submit(command).await.is_err() {
            tracing::info!(topic = %topic.name, "a new topic '{name}' sets aside what the deleted one has left behind");
        }
    }
    Ok(())
}

/// Whether `leftover` was chosen by a topic that exists, and is not among the `leftovers` itself.
fn serves_another(catalog: &Catalog, leftover: &Topic, leftovers: &[Topic]) -> bool {
    let is_another = |owner: &Topic| leftovers.iter().all(|topic| topic.id != owner.id);
    catalog.topics().owners_of(leftover.id).any(|(owner, link)| link.tie != Tie::Derived && is_another(owner))
}
