//! Which topics are hidden from readers' patterns.
//!
//! Invariants:
//! - A hidden topic stays hidden when its owner is deleted, until its config says otherwise. So no reader of a pattern
//!   starts to get old dead letters or replies.
//! - No link hides a topic that had records when it was chosen, because its readers would lose those.

use std::{collections::BTreeSet, ops::Bound};

use busbar_proto::derived::{concerns_dead_letters, follows_later_origin, name_before_suffix};

use super::{Link, Role, Tie, Topic};
use crate::catalog::{Catalog, FeatureLevel};

impl Catalog {
    /// Whether patterns leave a topic out: by its config, or else because it was made for another topic.
    pub fn hides_from_patterns(&self, topic: &Topic) -> bool {
        let links = self.topics.ownership().links_of(topic.id);
        let is_owned = links.iter().any(|link| link.tie >= Tie::Dedicated && link.role != Role::Shadow);
        match topic.matches_patterns() {
            Some(false) => true,
            // Below this level, other nodes go by the suffix alone.
            Some(true) if self.feature_level >= FeatureLevel::V14 => false,
            Some(true) | None => is_owned,
        }
    }

    /// Whether a topic holds only copies of other topics' records, and its config does not offer it to patterns.
    pub fn holds_only_copies(&self, topic: &Topic) -> bool {
        self.links_of_copies(topic).next().is_some()
    }

    /// Whether a topic [holds only copies](Self::holds_only_copies), and a reader gets some of the originals too.
    /// `is_read` says whether the reader selects a topic.
    pub fn repeats_records(&self, topic: &Topic, is_read: impl Fn(&Topic) -> bool) -> bool {
        if !self.holds_only_copies(topic) {
            return false;
        }

        // The original may be several steps away, as for the dead letters of a shadow's target.
        let mut seen = BTreeSet::new();
        let mut pending = vec![topic];
        while let Some(copy) = pending.pop() {
            for owner in self.links_of_copies(copy).filter_map(|link| self.topics.by_id(link.owner?)) {
                // Of two topics that copy each other, neither gives way.
                if owner.id == topic.id {
                    return false;
                }
                if seen.insert(owner.id) {
                    pending.push(owner);
                }
            }
        }
        seen.into_iter().filter_map(|id| self.topics.by_id(id)).chain(self.shadowed_into(topic)).any(is_read)
    }

    /// The topics that the policies in force copy to `target`. Those that are younger than the policy have no link.
    fn shadowed_into(&self, target: &Topic) -> Vec<&Topic> {
        let mut sources = Vec::new();
        for active in self.policies.active().policies() {
            if active.policy.shadow.as_ref().is_some_and(|shadow| shadow.topic == target.name.as_str()) {
                sources.extend(self.topics.iter().filter(|topic| active.policy.shadows(topic.name.as_str())));
            }
        }
        sources
    }

    fn links_of_copies(&self, topic: &Topic) -> impl Iterator<Item = &Link> + use<'_> {
        let links = self.topics.ownership().links_of(topic.id);
        let is_dedicated = links.iter().any(|link| link.tie >= Tie::Dedicated);
        // Below this level, other nodes would offer the topic, and a client that asks each in turn would flap.
        let holds_nothing_else = self.feature_level >= FeatureLevel::V15
            && topic.matches_patterns().map_or(is_dedicated, |matches| !matches);
        let has_copies = |link: &Link| matches!(link.role, Role::DeadLetters | Role::Replays | Role::Shadow);
        links.iter().filter(move |link| holds_nothing_else && has_copies(link))
    }

    /// Notes whether a topic that is about to be stored has an origin, and of which topics it is the origin.
    pub(in crate::catalog) fn note_origins(&mut self, new: &mut Topic) {
        if self.feature_level < FeatureLevel::V14 {
            return;
        }

        let name = new.name.as_str();
        let is_known = |origin: &str| {
            let mut deleted = self.deleted_topics.restorable().values();
            self.topics.by_name(origin).is_some() || deleted.any(|it| it.description.name.as_str() == origin)
        };
        // A backup does not say whether dead letters have outlived their origin.
        let has_old_letters = new.config.remote.is_restoring && concerns_dead_letters(name);
        new.lacks_origin = name_before_suffix(name).is_some_and(|origin| !has_old_letters && !is_known(origin));

        let prefix = format!("{name}.");
        let following = self.topics.ids.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        for (other, id) in following.take_while(|(other, _)| other.as_str().starts_with(&prefix)) {
            if follows_later_origin(other.as_str(), name) {
                self.topics.by_id.entry(*id).and_modify(|derived| derived.lacks_origin = false);
            }
        }
    }
}
