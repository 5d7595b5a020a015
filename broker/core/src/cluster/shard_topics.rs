//! The topic changes that a consumer group shard must apply to match the catalog.
//!
//! A shard's state machine can't read the catalog, so the shard keeps a copy of the names and partition counts of the
//! topics that it uses.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::{
    catalog::{Catalog, TopicKind},
    group::{Command, GroupShard, TopicInfo, TopicView},
};
use busbar_proto::{GroupName, Refusal, TopicId, TopicName};

use super::LocalNode;
use crate::groups::{Shard, shard::no_leader};

/// How long a read of offsets waits to learn of an undelete.
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);

/// The changes that a shard must apply for the given topics and for those that it already knows. `None` while the local
/// catalog is older than the version that the shard has seen, and while the shard would drop offsets that it must hide.
///
/// The shard's leader puts the result into a command, so that all replicas apply the same view. An earlier leader may
/// have had a newer catalog. With an older one, a topic that was just created would be reported as gone.
pub(crate) fn topic_updates<'a>(
    catalog: &Catalog,
    shard: &GroupShard,
    names: impl IntoIterator<Item = &'a TopicName>,
    ids: impl IntoIterator<Item = TopicId>,
) -> Option<TopicView> {
    if catalog.version() < shard.catalog_version() {
        return None;
    }

    let mut updates = TopicView { catalog_version: catalog.version(), ..TopicView::default() };
    let in_shard = shard.topics();
    let named = names.into_iter().filter_map(|name| catalog.topics().by_name(name.as_str())).map(|topic| topic.id);
    let undeleted = shard.hidden_topics().keys().copied().filter(|id| catalog.topics().by_id(*id).is_some());
    let wanted: BTreeSet<TopicId> = in_shard.keys().copied().chain(undeleted).chain(named).chain(ids).collect();

    for id in wanted {
        if let Some(topic) = catalog.topics().by_id(id)
            && topic.kind == TopicKind::Records
            && let Ok(partitions) = u32::try_from(topic.partitions.len())
        {
            let is_current =
                in_shard.get(&id).is_some_and(|old| old.name == topic.name && old.partitions == partitions);
            if !is_current {
                updates.known.push(TopicInfo { id, name: topic.name.clone(), partitions });
            }
        } else if in_shard.contains_key(&id) {
            // The shard's coordinator is about to raise its level.
            if !shard.limits().has_level_15 && catalog.topics().trash().contains_key(&id) {
                return None;
            }
            updates.gone.push(id);
        }
    }
    Some(updates)
}

/// The command that drops a shard's hidden offsets in the topics that are purged, if there are any.
pub(crate) fn forget_purged(catalog: &Catalog, shard: &GroupShard) -> Option<Command> {
    // An older catalog may not know the topic yet.
    let is_purged =
        |id: &TopicId| catalog.version() >= shard.catalog_version() && catalog.topics().stored_by_id(*id).is_none();
    let purged: Vec<TopicId> = shard.hidden_topics().keys().copied().filter(is_purged).collect();
    (!purged.is_empty()).then_some(Command::ForgetTopics(purged))
}

/// Gives a group its offsets in undeleted topics back before they are read. The coordinator would do that a moment
/// later, but a client that is told of no offset skips or repeats records.
pub(crate) async fn show_undeleted(node: &LocalNode, shard: &Shard, name: &GroupName) -> Result<(), Refusal> {
    let hidden: Vec<TopicId> = shard.read().group(name).into_iter().flat_map(|group| group.hidden_topics()).collect();
    if hidden.is_empty() {
        return Ok(());
    }

    // Without a quorum of the catalog nothing is undeleted, and groups must go on.
    node.catalog.catch_up_within(CATCH_UP_WAIT).await;
    if node.catalog.read(|catalog| hidden.iter().all(|id| catalog.topics().by_id(*id).is_none())) {
        return Ok(());
    }
    let updates = node.catalog.read(|catalog| topic_updates(catalog, &shard.read(), [], [])).ok_or_else(no_leader)?;
    shard.propose(&Command::UpdateTopics(updates)).await.map(drop)
}
