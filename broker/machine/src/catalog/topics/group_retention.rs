//! The settings of a topic that keeps each record until the groups that it names have finished it.
//!
//! The names are a property of the topic, and the settings have the minimum age.
//!
//! Invariants: such a topic deletes nothing by size. If its settings have a minimum age and no group is named, it
//! keeps everything.

use std::fmt;

use busbar_proto::topic_configs::RETENTION_GROUPS;
use serde::{Deserialize, Serialize};

use super::{Topic, TopicConfig};

/// The secret with which a topic's records are sealed for their dead letters. No client may learn it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealKey(pub [u8; 16]);

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey")
    }
}

impl TopicConfig {
    /// Whether the topic keeps each record until groups have finished it.
    pub fn follows_groups(&self) -> bool {
        self.retention_min_age_ms.is_some()
    }

    /// The size of a partition beyond which its oldest records are deleted.
    pub fn deleting_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| !self.follows_groups())
    }

    /// The size from which a partition refuses publishes.
    pub fn refusing_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| self.follows_groups())
    }

    /// The age from which finished records are deleted at `now_ms`; `None` if none are.
    pub fn min_age_at(&self, now_ms: i64) -> Option<u64> {
        self.retention_min_age_ms.filter(|_| self.remote.expires_at(now_ms))
    }

    /// The setting that does not go with named groups.
    pub(super) fn group_retention_fault(&self) -> Option<&'static str> {
        (self.follows_groups() && (self.cleanup.compacts() || self.key_index)).then_some(
            "a retention that follows groups can't be combined with compaction or a key index: it would delete the \
             current value of a key once the groups have read it",
        )
    }
}

impl Topic {
    /// The groups that must have finished a record before it is deleted.
    pub fn retention_groups(&self) -> impl Iterator<Item = &str> {
        let list = self.properties.get(RETENTION_GROUPS).filter(|_| self.config.follows_groups());
        list.into_iter().flat_map(|list| list.split(',')).filter(|name| !name.is_empty())
    }
}
