//! Keeps a chosen topic out of all patterns by setting its config [`MATCH_PATTERNS`] to `false`. That takes the place of
//! a [link](super::linking) below feature level 15, and for the clients of 0.7.0.
//!
//! Invariant: it excludes only a topic that the chooser may alter and that has never had a record, and never changes a
//! config that is set.

use std::time::Duration;

use busbar_machine::{
    catalog::{Catalog, Command, MATCH_PATTERNS, Outcome, Reconfiguration, Topic, TopicKind},
    group::PartitionKey,
};
use busbar_macros::boxed;
use busbar_proto::{Offset, PartitionId, Reason, Refusal};

use super::{elections, replica_states, topic_matching::PAUSE};
use crate::cluster::{LocalNode, known_bounds};

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(5);
/// How often the change starts over because another change of the topic came first.
const ATTEMPTS_MAX: usize = 4;

/// The result of [`exclude_if_empty`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exclusion {
    Made,
    /// The config is set already, or no pattern can match the topic anyway.
    Needless,
    /// Patterns go on matching the topic.
    HasRecords,
    /// The topic is someone else's, and patterns go on matching it.
    NotAllowed,
}

/// Excludes a topic from patterns, unless it has had a record. `may_alter` is whether its chooser has that right.
#[boxed]
pub(super) async fn exclude_if_empty(node: &LocalNode, name: &str, may_alter: bool) -> Result<Exclusion, Refusal> {
    for _ in 0..ATTEMPTS_MAX {
        let Some(topic) = node.catalog.read(|catalog| undecided(catalog, name)) else { return Ok(Exclusion::Needless) };
        if !may_alter {
            return Ok(Exclusion::NotAllowed);
        }
        if has_had_records(node, &topic).await? {
            return Ok(Exclusion::HasRecords);
        }

        if store(node, &topic).await? {
            tracing::info!(
                topic = name,
                "set {MATCH_PATTERNS}=false on a topic for dead letters, replies or a journal"
            );
            // Readers may have matched the empty topic. Give them time to drop it before the caller's first record.
            tokio::time::sleep(PAUSE * 2).await;
            return Ok(Exclusion::Made);
        }
    }
    Err(Refusal::new(Reason::Overloaded, format!("others keep changing topic '{name}': try again")))
}

/// The topic, if a pattern can match it and nobody has chosen whether one should.
fn undecided(catalog: &Catalog, name: &str) -> Option<Topic> {
    let topic = catalog.topics().by_name(name)?;
    let can_match = !catalog.hides_from_patterns(topic);
    (can_match && topic.kind == TopicKind::Records && topic.matches_patterns().is_none()).then(|| topic.clone())
}

pub(super) async fn has_had_records(node: &LocalNode, topic: &Topic) -> Result<bool, Refusal> {
    // A queue asks before each dead letter, so what this node knows must do for a topic with records.
    let has_known_record = |partition: u32| {
        let key = PartitionKey { topic: topic.id, partition: PartitionId::new(partition) };
        known_bounds::bounds(node, key).is_some_and(|bounds| bounds.high_watermark > Offset::ZERO)
    };
    if topic.config.remote.is_restoring || (0..topic.partition_count()).any(has_known_record) {
        return Ok(true);
    }

    let ask = || async {
        let states = replica_states::gather(node, Some(topic.id)).await.states;
        let has_records = states.values().any(|state| state.high_watermark > 0);
        // A follower may lag, so only a leader can tell that its partition is empty.
        let leaders = states.values().filter(|state| state.is_leader).count();
        (has_records || leaders >= topic.partition_count() as usize).then_some(has_records)
    };
    let answer = elections::ask_leaders(node, ask, Option::is_some).await;
    answer.ok_or_else(|| Refusal::new(Reason::NoLeader, format!("a partition of topic '{}' has no leader", topic.name)))
}

/// Returns false if another change of the topic came first. Either way, waits until this node has the newest change.
async fn store(node: &LocalNode, topic: &Topic) -> Result<bool, Refusal> {
    let id = topic.id;
    let command = Command::ReconfigureTopic(Reconfiguration {
        name: topic.name.to_string(),
        id,
        number: rand::random(),
        after_changes: topic.changes.count(),
        config: topic.config,
        properties: topic.properties_without_patterns(),
    });
    let outcome = node.catalog.submit(command).await?;

    let is_applied =
        |catalog: &Catalog| catalog.topics().by_id(id).is_none_or(|it| it.changes.count() > topic.changes.count());
    node.catalog.wait_until(APPLIED_WAIT, is_applied).await;
    Ok(matches!(outcome, Outcome::TopicAltered { .. }))
}
