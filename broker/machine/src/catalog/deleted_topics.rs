//! The deleted topics that may still have objects in the bucket.
//!
//! Invariant: a topic's directory is deleted only while its id is here. That the catalog does not know a directory
//! proves nothing, because a recovery may have lost the topic.

use std::collections::BTreeMap;

use busbar_proto::{Reason, Refusal, TopicId, limits};
use serde::{Deserialize, Serialize};

use super::{FeatureLevel, Topic, TopicDescription, refusal};

/// The deleted topics that had remote storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedTopics {
    /// Each topic with the first version of the catalog that lacks it.
    pub(super) versions: BTreeMap<TopicId, u64>,
    /// The topics that were deleted from feature level 9 on.
    pub(super) restorable: BTreeMap<TopicId, RestorableTopic>,
}

/// What a restore needs of a deleted topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorableTopic {
    /// The topic.
    pub description: TopicDescription,
    /// When the catalog's leader noticed the deletion, in milliseconds since the Unix epoch.
    pub deleted_ms: Option<i64>,
    /// Whether the bucket is known to have all records from before the deletion was asked for.
    pub is_uploaded: bool,
    /// The principal that deleted it. `None` below feature level 14, and if it went with its group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_by: Option<String>,
    /// See [`Topic::left_over_from`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_over_from: Option<TopicId>,
    /// See [`Topic::was_renamed`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_renamed: bool,
}

impl DeletedTopics {
    /// The topics, each with the first version of the catalog that lacks it.
    pub fn iter(&self) -> impl Iterator<Item = (TopicId, u64)> {
        self.versions.iter().map(|(id, version)| (*id, *version))
    }

    /// The first version of the catalog that lacks a topic.
    pub fn version_of(&self, id: TopicId) -> Option<u64> {
        self.versions.get(&id).copied()
    }

    /// The deleted topics that a restore can bring back.
    pub fn restorable(&self) -> &BTreeMap<TopicId, RestorableTopic> {
        &self.restorable
    }

    /// Remembers a topic that is about to be deleted, if the bucket may have its records.
    pub(super) fn add(&mut self, topic: &Topic, version: u64, level: FeatureLevel) -> Result<(), Refusal> {
        self.check_room(std::slice::from_ref(topic))?;
        self.insert(topic, version, level);
        Ok(())
    }

    /// Checks that these topics can be remembered.
    pub(super) fn check_room(&self, topics: &[Topic]) -> Result<(), Refusal> {
        let added = topics.iter().filter(|topic| may_have_objects(topic)).count();
        if added > 0 && self.versions.len() + added > limits::TOPICS_MAX {
            let message = format!(
                "{} deleted topics are not yet deleted in the bucket: check that the nodes reach it, and retry later",
                self.versions.len()
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }

    /// [`Self::add`] after its check.
    pub(super) fn insert(&mut self, topic: &Topic, version: u64, level: FeatureLevel) {
        if !may_have_objects(topic) {
            return;
        }

        self.versions.insert(topic.id, version);
        if level >= FeatureLevel::V9 && topic.config.remote.is_enabled && !topic.config.remote.is_restoring {
            let description = TopicDescription::of(topic);
            self.restorable.insert(
                topic.id,
                RestorableTopic {
                    description,
                    deleted_ms: None,
                    is_uploaded: false,
                    deleted_by: None,
                    left_over_from: topic.left_over_from,
                    was_renamed: topic.was_renamed,
                },
            );
        }
    }

    /// Records who has deleted a topic. A retry by someone else changes nothing.
    pub(super) fn note_deleter(&mut self, id: TopicId, version: u64, principal: String) {
        if self.version_of(id) == Some(version) {
            self.restorable.entry(id).and_modify(|topic| topic.deleted_by = Some(principal));
        }
    }

    /// Gives this time to the deletions that have none. Returns whether there were any.
    pub(super) fn date(&mut self, now_ms: i64) -> bool {
        let mut is_changed = false;
        for topic in self.restorable.values_mut().filter(|topic| topic.deleted_ms.is_none()) {
            topic.deleted_ms = Some(now_ms);
            is_changed = true;
        }
        is_changed
    }

    /// Records that the bucket has all records of a topic. Returns whether anything has changed.
    pub(super) fn note_uploaded(&mut self, id: TopicId) -> bool {
        let Some(topic) = self.restorable.get_mut(&id) else { return false };
        let was_uploaded = topic.is_uploaded;
        topic.is_uploaded = true;
        !was_uploaded
    }

    /// Release 0.4.0 noted a topic as uploaded without stopping publishes. From feature level 12, a restore takes that
    /// note as proof that the bucket has every record, so the earlier notes are dropped.
    pub(super) fn distrust_uploads(&mut self) {
        for topic in self.restorable.values_mut() {
            topic.is_uploaded = false;
        }
    }

    /// Removes a topic, and returns whether the topic was listed.
    pub(super) fn forget(&mut self, id: TopicId) -> bool {
        self.restorable.remove(&id);
        self.versions.remove(&id).is_some()
    }
}

fn may_have_objects(topic: &Topic) -> bool {
    topic.config.remote.is_enabled || topic.config.remote.was_uploaded
}
