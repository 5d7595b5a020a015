//! What a topic depends on: its [companions](super::Companions), and its *ancestors*, the topics that it was restored
//! from.
//!
//! ```text
//!   ancestor   0 ─────────── 80 ── 95      offsets 80 to 94 never reached the bucket
//!   restored   0 ─────────── 80 ─────▶     the same offsets get other records
//! ```
//! A restored topic can't keep the ancestor's id, because an id and an offset would then name two records. So the
//! catalog records the ancestor's id together with the ends below which both topics have the same records.
//!
//! Invariant: a topic's relations last while the topic exists or can be restored.

use std::collections::BTreeMap;

use busbar_proto::{Offset, PartitionId, Refusal, TopicId, TopicName};
use serde::{Deserialize, Serialize};

use super::{Applied, Catalog, CompanionUpload, Outcome, Pin, TopicConfig, TopicDescription};

/// The number of successive restores that a topic remembers.
pub const ANCESTORS_MAX: usize = 16;

/// Records a relation. Needs feature level 12, and the serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RelationCommand {
    /// Records a companion. Changes nothing unless both topics exist.
    AddCompanion {
        /// The topic that needs the companion.
        topic: TopicId,
        /// The companion's name.
        companion: TopicName,
        /// Who turns on the companion's remote storage.
        upload: CompanionUpload,
    },
    /// Gives a topic that is being restored an ancestor of the restore's source.
    AddAncestor {
        /// The new topic.
        topic: TopicId,
        /// From 1. Generation 0 is the source itself, which the catalog records when the restore ends.
        generation: usize,
        /// The ends of a large topic take several commands.
        ancestor: Ancestor,
    },
}

/// A topic that another topic was restored from, directly or through further restores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ancestor {
    /// The ancestor's id.
    pub id: TopicId,
    /// The offsets below which both topics have the same records. A partition that is not listed shares no record.
    pub ends: BTreeMap<PartitionId, Offset>,
}

/// The ancestors of each restored topic, by generation.
pub(super) type Lineages = BTreeMap<TopicId, BTreeMap<usize, Ancestor>>;

impl Catalog {
    /// A topic's ancestors, nearest first. The list is complete once the topic's restore has ended.
    pub fn ancestors(&self, topic: TopicId) -> impl Iterator<Item = &Ancestor> {
        self.lineages.get(&topic).into_iter().flat_map(BTreeMap::values)
    }

    /// The topics whose manifests may list objects of a deleted topic. Deleted topics count while they can be restored.
    ///
    /// The result is wider than the recorded descendants, because a restore below feature level 12 records no
    /// ancestor, and a missed reader would lose records.
    pub fn possible_readers_of(&self, deleted: TopicId) -> Vec<(TopicId, TopicDescription)> {
        let restorable = self.deleted_topics.restorable();
        let deleted_name = restorable.get(&deleted).map(|topic| &topic.description.name);
        // A restore never renames a topic.
        let may_descend = |name: &TopicName, config: &TopicConfig| {
            config.remote.was_restored() && deleted_name.is_none_or(|deleted_name| deleted_name == name)
        };

        let existing = self.topics.iter().filter(|topic| may_descend(&topic.name, &topic.config));
        let mut readers: Vec<_> = existing.map(|topic| (topic.id, TopicDescription::of(topic))).collect();

        let deleted_at = self.deleted_topics.version_of(deleted);
        for (&id, topic) in restorable {
            let description = &topic.description;
            // Only later deletions count, so that two deleted topics never wait for each other.
            if may_descend(&description.name, &description.config) && self.deleted_topics.version_of(id) > deleted_at {
                readers.push((id, description.clone()));
            }
        }
        readers
    }

    pub(super) fn apply_relation(&mut self, command: RelationCommand) -> Result<Applied, Refusal> {
        let is_changed = match command {
            RelationCommand::AddCompanion { topic, companion, upload } => {
                if self.topics.by_id(topic).is_some() && self.topics.by_name(companion.as_str()).is_some() {
                    self.topics.companions.add(topic, companion, upload)?
                } else {
                    false
                }
            }
            RelationCommand::AddAncestor { topic, generation, ancestor } => {
                self.add_ancestor(topic, generation, ancestor)
            }
        };
        Ok(Applied::changed_if(is_changed, Outcome::Recorded))
    }

    /// Returns whether anything has changed.
    fn add_ancestor(&mut self, topic: TopicId, generation: usize, ancestor: Ancestor) -> bool {
        // Clients cache a lineage, so a lineage must not change once the topic serves.
        if !self.restores.running().contains_key(&topic) || !(1..ANCESTORS_MAX).contains(&generation) {
            return false;
        }

        let lineage = self.lineages.entry(topic).or_default();
        let Some(known) = lineage.get_mut(&generation) else {
            lineage.insert(generation, ancestor);
            return true;
        };

        let partitions_before = known.ends.len();
        for (partition, end) in ancestor.ends {
            known.ends.entry(partition).or_insert(end);
        }
        known.ends.len() > partitions_before
    }

    /// Records the source of a restore that has just ended as the topic's nearest ancestor. From feature level 12.
    pub(super) fn complete_lineage(&mut self, topic: TopicId, pins: &BTreeMap<PartitionId, Pin>) {
        let Some(origin) = self.restores.origin(topic) else { return };

        let mut ends = BTreeMap::new();
        for (&first, pin) in pins {
            let members = self.set_of(topic, first).into_iter().flat_map(|set| set.members());
            ends.extend(members.zip(pin.offsets().map(|range| range.end)));
        }

        // A record that the restore lacks is not shared with any older ancestor either.
        let lineage = self.lineages.entry(topic).or_default();
        for (partition, end) in lineage.values_mut().flat_map(|older| &mut older.ends) {
            *end = ends.get(partition).map_or(Offset::new(0), |&restored| Offset::min(restored, *end));
        }
        lineage.insert(0, Ancestor { id: origin.topic, ends });
    }

    /// Forgets a deleted topic that has nothing left in the bucket.
    pub(super) fn forget_topic(&mut self, id: TopicId) -> Applied {
        let name = self.deleted_topics.restorable().get(&id).map(|topic| topic.description.name.clone());
        let was_known = self.deleted_topics.forget(id);
        if let Some(name) = name {
            self.release_relations(id, &name);
        }
        Applied::changed_if(was_known, Outcome::Recorded)
    }

    /// Drops the relations of a deleted topic, unless the topic can be restored.
    pub(super) fn release_relations(&mut self, id: TopicId, name: &TopicName) {
        let restorable = self.deleted_topics.restorable();
        if restorable.contains_key(&id) {
            return;
        }

        self.lineages.remove(&id);
        self.topics.companions.remove_owner(id);

        let has_namesake = self.topics.by_name(name.as_str()).is_some()
            || restorable.values().any(|topic| topic.description.name == *name);
        if !has_namesake {
            self.topics.companions.remove_companion(name);
        }
    }
}
