//! What an erasure changes in a topic, also in the trash.

use busbar_proto::{TopicId, topic_configs::HISTORY_TRUNCATED};

use super::{Properties, Topic, Topics};

impl Topics {
    /// Makes [`TopicConfig::may_have_gaps`](super::TopicConfig::may_have_gaps) true for good.
    pub(in crate::catalog) fn allow_gaps(&mut self, id: TopicId) {
        if let Some(topic) = self.stored_by_id_mut(id) {
            topic.config.was_compacted = true;
        }
    }

    /// Marks the histories of all keys as truncated, and returns the new properties. `None` if those have no room.
    pub(in crate::catalog) fn truncate_histories(&mut self, id: TopicId) -> Option<Properties> {
        let topic = self.stored_by_id_mut(id)?;
        let mut properties = topic.properties.clone();
        properties.insert(HISTORY_TRUNCATED.to_owned(), true.to_string());
        if !Topic::has_room_for(&properties) {
            return None;
        }

        topic.properties = properties;
        // A reconfiguration that has read the old properties must not write them back.
        topic.changes.record_unnumbered();
        let lasting = topic.lasting_properties();
        self.recount();
        Some(lasting)
    }

    fn stored_by_id_mut(&mut self, id: TopicId) -> Option<&mut Topic> {
        self.by_id.get_mut(&id).or_else(|| self.trash.get_mut(&id).map(|trashed| &mut trashed.topic))
    }
}
