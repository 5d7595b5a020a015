//! The topic changes that a consumer group shard must apply to match the catalog.
//!
//! A shard's state machine can't read the catalog, so the shard keeps a copy of the names and partition counts of the
//! topics that it uses.

use std::collections::BTreeSet;

use busbar_machine::{
    catalog::{Catalog, TopicKind},
    group::{GroupShard, TopicInfo, TopicView},
};
use busbar_proto::{TopicId, TopicName};

/// The changes that a shard must apply for the given topics and for those that it already knows. `None` while the local
/// catalog is older than the version that the shard has seen.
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
    let wanted: BTreeSet<TopicId> = in_shard.keys().copied().chain(named).chain(ids).collect();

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
            updates.gone.push(id);
        }
    }
    Some(updates)
}
