//! The warning that deduplication can miss records without a key. A group compares identities within a partition, and a
//! producer spreads keyless records over all partitions.

use std::sync::Once;

use crate::cluster::watch::TopicWatch;

/// Shared by a member's partitions, so that the member warns once.
#[derive(Debug)]
pub(in crate::group) struct KeylessWarning {
    group: String,
    logged: Once,
}

impl KeylessWarning {
    pub(in crate::group) fn new(group: String) -> Self {
        Self { group, logged: Once::new() }
    }

    /// Notes a record that has an identity and no key.
    pub(in crate::group) fn note(&self, topic: &TopicWatch) {
        // The count is read for each record, because a topic can grow.
        if self.logged.is_completed() || topic.view().partitions() == 1 {
            return;
        }

        self.logged.call_once(|| {
            tracing::warn!(
                group = self.group,
                topic = %topic.name,
                "dedup misses duplicates that land in different partitions, and records of this topic have no key; \
                 give each record a key, such as its id"
            );
        });
    }
}
