//! What feature levels 12 to 14 store in place of the [ownership table](super::Ownership): a topic's *companions*, which
//! are its chosen dead-letter topics and journals, by name. Topics with a derived name have no entry.
//!
//! Apply needs this to replay a log. So does a restore, of an older backup or of a topic that was deleted below level 15.
//! All other code reads the ownership table.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{Reason, Refusal, TopicId, TopicName, derived::origin_of_replies, limits};
use serde::{Deserialize, Serialize};

use super::{Backup, RemoteConfig, Topic, Topics};
use crate::catalog::{DerivedTopic, refusal};

/// The recorded companions of one topic.
const PER_TOPIC_MAX: usize = 256;
/// The recorded companions of all topics together.
const TOTAL_MAX: usize = 2 * limits::TOPICS_MAX;

/// Who turns on a companion's remote storage. Remote storage can't be turned off, so that step needs a right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompanionUpload {
    /// An operator, because the principal that chose the companion may not alter the companion.
    Manual,
    /// The cluster, as soon as the owning topic has remote storage.
    Automatic,
}

type ByOwner = BTreeMap<TopicId, BTreeMap<TopicName, CompanionUpload>>;

/// The recorded companions of existing topics and of deleted topics that can be restored. From feature level 12.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ByOwner", into = "ByOwner")]
pub struct Companions {
    by_owner: ByOwner,
    /// The reverse index of `by_owner`.
    owners: BTreeMap<TopicName, BTreeSet<TopicId>>,
}

impl Companions {
    /// The name of the topic that has `companion` as a companion by default.
    pub fn default_owner(companion: &str) -> Option<&str> {
        match DerivedTopic::of(companion)? {
            DerivedTopic::DeadLetters { origin }
            | DerivedTopic::Journal { origin }
            | DerivedTopic::Replays { origin, .. } => Some(origin),
            DerivedTopic::Replies { .. } => None,
        }
    }

    /// The recorded companions of a topic.
    pub fn of(&self, owner: TopicId) -> impl Iterator<Item = (&TopicName, CompanionUpload)> {
        self.by_owner.get(&owner).into_iter().flatten().map(|(name, upload)| (name, *upload))
    }

    /// The topics of which a topic is a recorded companion.
    pub(super) fn owners(&self, companion: &TopicName) -> impl Iterator<Item = TopicId> {
        self.owners.get(companion).into_iter().flatten().copied()
    }

    pub(super) fn upload(&self, owner: TopicId, companion: &TopicName) -> CompanionUpload {
        let is_automatic = self.has(owner, companion, CompanionUpload::Automatic);
        if is_automatic { CompanionUpload::Automatic } else { CompanionUpload::Manual }
    }

    /// Whether a topic is a recorded companion of any other.
    pub(super) fn contains(&self, name: &TopicName) -> bool {
        self.owners.contains_key(name)
    }

    /// Whether recording this companion would change nothing. An automatic upload never becomes manual again.
    fn has(&self, owner: TopicId, companion: &TopicName, upload: CompanionUpload) -> bool {
        let recorded = self.by_owner.get(&owner).and_then(|companions| companions.get(companion));
        recorded.is_some_and(|recorded| *recorded >= upload)
    }

    /// Checks that the table has room for this companion.
    ///
    /// # Errors
    /// [`Reason::LimitReached`].
    fn check_room(&self, owner: TopicId, companion: &TopicName) -> Result<(), Refusal> {
        let total: usize = self.by_owner.values().map(BTreeMap::len).sum();
        let has_room = self.of(owner).count() < PER_TOPIC_MAX && total < TOTAL_MAX;
        if has_room || self.has(owner, companion, CompanionUpload::Manual) {
            return Ok(());
        }

        let message = format!(
            "topic '{companion}' can't be recorded for restores: a topic has at most {PER_TOPIC_MAX} dead-letter \
             topics and journals, and a cluster {TOTAL_MAX}. Delete unused ones"
        );
        Err(refusal(Reason::LimitReached, message))
    }

    /// Returns whether anything has changed.
    pub(in crate::catalog) fn add(
        &mut self,
        owner: TopicId,
        companion: TopicName,
        upload: CompanionUpload,
    ) -> Result<bool, Refusal> {
        if self.has(owner, &companion, upload) {
            return Ok(false);
        }
        self.check_room(owner, &companion)?;

        self.owners.entry(companion.clone()).or_default().insert(owner);
        self.by_owner.entry(owner).or_default().insert(companion, upload);
        Ok(true)
    }

    pub(in crate::catalog) fn remove_owner(&mut self, owner: TopicId) {
        for companion in self.by_owner.remove(&owner).unwrap_or_default().keys() {
            let Some(owners) = self.owners.get_mut(companion) else { continue };
            owners.remove(&owner);
            if owners.is_empty() {
                self.owners.remove(companion);
            }
        }
    }

    pub(in crate::catalog) fn remove_companion(&mut self, companion: &TopicName) {
        for owner in self.owners.remove(companion).unwrap_or_default() {
            let Some(companions) = self.by_owner.get_mut(&owner) else { continue };
            companions.remove(companion);
            if companions.is_empty() {
                self.by_owner.remove(&owner);
            }
        }
    }

    pub(in crate::catalog) fn is_unused(&self) -> bool {
        self.by_owner.is_empty()
    }
}

impl From<ByOwner> for Companions {
    fn from(by_owner: ByOwner) -> Self {
        let mut owners = BTreeMap::<TopicName, BTreeSet<TopicId>>::new();
        for (owner, companions) in &by_owner {
            for companion in companions.keys() {
                owners.entry(companion.clone()).or_default().insert(*owner);
            }
        }
        Self { by_owner, owners }
    }
}

impl From<Companions> for ByOwner {
    fn from(companions: Companions) -> Self {
        companions.by_owner
    }
}

impl Topics {
    /// The recorded companions.
    pub fn companions(&self) -> &Companions {
        &self.companions
    }

    /// Whether a new topic with this name and these settings is meant to have no backup. Dead letters and replies follow
    /// their origin, because they carry its data.
    pub fn opts_out(&self, name: &str, remote: &RemoteConfig) -> bool {
        if remote.is_enabled || remote.backup == Backup::Off {
            return !remote.is_enabled;
        }
        let origin = backup_origin(name).and_then(|origin| self.by_name(origin));
        origin
            .is_some_and(|origin| origin.origin_opted_out || self.opts_out(origin.name.as_str(), &origin.config.remote))
    }

    /// Has the topics that follow the backup of `origin` remember whether a deleted topic of that name had opted out.
    pub(super) fn set_origin_opted_out(&mut self, origin: &str, opted_out: bool) {
        let follows = |topic: &Topic| backup_origin(topic.name.as_str()) == Some(origin);
        let changed = self.named_after(origin).into_iter().filter(|topic| topic.origin_opted_out != opted_out);
        for id in Vec::from_iter(changed.filter(|topic| follows(topic)).map(|topic| topic.id)) {
            self.by_id.entry(id).and_modify(|topic| topic.origin_opted_out = opted_out);
        }
    }
}

/// The topic whose opt-out of the backup holds for a topic of this name.
fn backup_origin(name: &str) -> Option<&str> {
    DerivedTopic::of(name).map(DerivedTopic::origin).or_else(|| origin_of_replies(name))
}
