//! The deleted topics that may still have objects in the bucket.
//!
//! Invariant: a topic's directory is deleted only while its id is here. That the catalog does not know a directory
//! proves nothing, because a recovery may have lost the topic.

use std::collections::BTreeMap;

use busbar_proto::{Reason, Refusal, TopicId, limits};
use serde::{Deserialize, Serialize};

use super::{Topic, refusal};

/// Each with the first version of the catalog that lacks it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DeletedTopics(BTreeMap<TopicId, u64>);

impl DeletedTopics {
    /// The topics, each with the first version of the catalog that lacks it.
    pub fn iter(&self) -> impl Iterator<Item = (TopicId, u64)> {
        self.0.iter().map(|(id, version)| (*id, *version))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.0.is_empty()
    }

    /// Remembers a topic that is about to be deleted, if it has remote storage.
    pub(super) fn add(&mut self, topic: &Topic, version: u64) -> Result<(), Refusal> {
        if !topic.config.remote.is_enabled {
            return Ok(());
        }
        if self.0.len() >= limits::TOPICS_MAX {
            let message = format!(
                "{} deleted topics are not yet deleted in the bucket: check that the nodes reach it, and retry later",
                self.0.len()
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        self.0.insert(topic.id, version);
        Ok(())
    }

    /// Returns whether it was there.
    pub(super) fn forget(&mut self, id: TopicId) -> bool {
        self.0.remove(&id).is_some()
    }
}
