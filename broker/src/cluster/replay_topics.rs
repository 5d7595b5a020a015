//! Deletes the replay topics of groups that are gone. A new group of the same name would get their records again.

use std::sync::Arc;

use busbar_machine::catalog::FeatureLevel;
use busbar_proto::{GroupName, Reason, Refusal, TopicId, replay_topic::ReplayTopic};

use super::{LocalNode, flush::deletion::upload_and_delete};

/// Deletes the replay topics of `groups`, which the caller has just deleted. One failure does not stop the others.
pub(crate) async fn delete_of(node: &Arc<LocalNode>, groups: &[GroupName]) -> Result<(), Refusal> {
    let topics: Vec<(String, TopicId)> = node.catalog.read(|catalog| {
        // Below this level, a topic of such a name is a user's own.
        if catalog.feature_level() < FeatureLevel::V13 {
            return Vec::new();
        }

        let is_gone = |replays: ReplayTopic<'_>| groups.iter().any(|group| group.as_str() == replays.group);
        let topics = catalog.topics().iter().filter(|topic| ReplayTopic::of(topic.name.as_str()).is_some_and(is_gone));
        topics.map(|topic| (topic.name.to_string(), topic.id)).collect()
    });

    let mut result = Ok(());
    for (topic, id) in topics {
        match upload_and_delete(node, &topic, Some(id)).await {
            Ok(()) => tracing::info!(topic, "deleted a replay topic with its group"),
            Err(refusal) if refusal.reason == Reason::UnknownTopic => {}
            Err(refusal) => {
                let message = format!(
                    "the group is deleted, but not its replay topic '{topic}': delete that, or a new group of the same \
                     name gets the replays again ({refusal})"
                );
                tracing::warn!("{message}");
                // A retry would find no group, so the reason must not invite one.
                result = Err(Refusal::new(Reason::FailedPrecondition, message));
            }
        }
    }
    result
}
