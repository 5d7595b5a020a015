//! The *leftovers* of a deleted topic: its dead letters, their journal and its replay topics. From feature level 14.
//!
//! Rights on them follow from the topic's name, so the name's next owner could read them. A reuse of the name therefore
//! *sets them aside*: they get a name that only administrators can use. They keep their ids, and so their records.
//! An undelete brings them back, under the name that it gives the topic.
//!
//! From level 15 they go into the trash with their topic. Only one that has another owner is still left over.

use std::{collections::BTreeSet, iter::successors, ops::Bound};

use busbar_proto::{
    TopicId, TopicName,
    derived::{DerivedTopic, SET_ASIDE_PREFIX},
};

use super::{Tie, Topic, Topics};
use crate::catalog::{Catalog, FeatureLevel};

/// A longer name is shortened, to leave room for the prefix and the suffixes.
const ORIGIN_BYTES_MAX: usize = 180;

impl Topics {
    /// The topics that a new topic of this name would set aside.
    pub fn leftovers_of(&self, name: &str) -> Vec<&Topic> {
        let is_marked = |name: &str| self.by_name(name).is_some_and(|topic| topic.left_over_from.is_some());
        // A journal may be younger than the deletion, and must stay with its dead letters.
        self.family_of(name).into_iter().filter(|topic| derivation(topic.name.as_str()).any(is_marked)).collect()
    }

    /// The dead-letter topics and journals of deleted topics, which no right on the origin's name lets anyone read.
    /// A topic that may never have had an origin is not among them, nor is one that still serves another topic.
    pub fn closed_leftovers(&self) -> BTreeSet<TopicName> {
        self.iter().filter(|topic| self.is_closed_leftover(topic)).map(|topic| topic.name.clone()).collect()
    }

    pub(super) fn is_closed_leftover(&self, topic: &Topic) -> bool {
        let is_in_use = |name: &str| {
            let Some(topic) = self.by_name(name) else { return false };
            self.owners_of(topic.id).any(|(owner, link)| link.tie != Tie::Derived && owner.left_over_from.is_none())
        };
        let name = topic.name.as_str();
        // Running members keep reading their replay topics, and need them after an undelete.
        topic.left_over_from.is_some_and(|from| from != topic.id)
            && !matches!(DerivedTopic::of(name), Some(DerivedTopic::Replays { .. }))
            && !derivation(name).any(is_in_use)
    }

    /// The leftovers that an undelete of `deleted` as `name` renames, with their new names. They stay together where
    /// they are if a name is invalid, or is that of a topic which the undelete does not set aside.
    pub fn returning_leftovers(&self, deleted: TopicId, name: &str) -> Vec<(TopicId, TopicName)> {
        let marked = self.iter().filter(|topic| topic.left_over_from == Some(deleted));
        // A name that is made of the topic's id does not tell what the topic was.
        let has_suffix = |topic: &&Topic| root_of(topic.name.as_str()) != format!("{SET_ASIDE_PREFIX}{}", topic.id);
        let roots: BTreeSet<&str> = marked.filter(has_suffix).map(|topic| root_of(topic.name.as_str())).collect();
        let Some(root) = roots.into_iter().find(|root| *root != name) else { return Vec::new() };

        let is_foreign = |topic: &Topic| topic.left_over_from.is_some_and(|from| from != deleted && from != topic.id);
        let renamed = |topic: &Topic| {
            let new_name: TopicName = format!("{name}{}", &topic.name.as_str()[root.len()..]).parse().ok()?;
            self.by_name(new_name.as_str()).is_none_or(is_foreign).then_some((topic.id, new_name))
        };
        let all: Option<Vec<_>> = self.leftovers_of(root).into_iter().map(renamed).collect();
        all.unwrap_or_default()
    }

    /// The topics that hold records of the ordinary topic `name`, or a journal of those.
    fn family_of(&self, name: &str) -> Vec<&Topic> {
        self.named_after(name).into_iter().filter(|topic| root_of(topic.name.as_str()) == name).collect()
    }

    /// The topics whose names begin with `name` and a dot.
    pub(super) fn named_after(&self, name: &str) -> Vec<&Topic> {
        let prefix = format!("{name}.");
        let following = self.ids.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let named = following.take_while(|(other, _)| other.as_str().starts_with(&prefix));
        named.filter_map(|(_, id)| self.by_id(*id)).collect()
    }

    /// A free name that only administrators can use, for the topic `id`, whose name `before` is derived from `origin`.
    pub(super) fn set_aside_name(
        &self,
        version: u64,
        origin: &str,
        id: TopicId,
        before: &TopicName,
    ) -> Option<TopicName> {
        let stem = &origin[..origin.floor_char_boundary(ORIGIN_BYTES_MAX)];
        let suffix = before.as_str().strip_prefix(origin).unwrap_or_default();
        // The version tells the generations of a name apart, and gives a journal the prefix of its dead letters.
        let usual = format!("{SET_ASIDE_PREFIX}{version}.{stem}{suffix}");
        let by_id = DerivedTopic::dead_letters_of(&format!("{SET_ASIDE_PREFIX}{id}"));
        let mut names = [usual, by_id].into_iter().filter_map(|name| name.parse::<TopicName>().ok());
        names.find(|name| self.by_name(name.as_str()).is_none())
    }

    fn set_left_over_from(&mut self, id: TopicId, deleted: Option<TopicId>) {
        self.by_id.entry(id).and_modify(|topic| topic.left_over_from = deleted);
    }

    /// Lets the next topic of its origin's name take a leftover over. Returns whether anything has changed.
    pub(in crate::catalog) fn keep_leftover(&mut self, id: TopicId) -> bool {
        let is_marked = self.by_id(id).is_some_and(|topic| topic.left_over_from.is_some());
        self.set_left_over_from(id, None);
        self.by_id.entry(id).and_modify(|topic| topic.origin_opted_out = false);
        is_marked
    }

    /// Marks a topic whose origin is missing, and may have been deleted where no mark was made.
    pub(in crate::catalog) fn mark_if_orphaned(&mut self, id: TopicId) {
        let is_orphaned = self.by_id(id).is_some_and(|topic| self.by_name(root_of(topic.name.as_str())).is_none());
        if is_orphaned {
            self.set_left_over_from(id, Some(id));
        }
    }

    /// Runs once, when the cluster reaches feature level 14.
    pub(in crate::catalog) fn mark_orphans(&mut self) {
        for id in Vec::from_iter(self.by_id.keys().copied()) {
            self.mark_if_orphaned(id);
        }
    }

    fn rename(&mut self, id: TopicId, name: TopicName) {
        let Some(topic) = self.by_id.get_mut(&id) else { return };
        let before = std::mem::replace(&mut topic.name, name.clone());
        topic.changes.record_unnumbered();

        self.ids.remove(&before);
        self.ids.insert(name, id);
        self.companions.remove_companion(&before);
    }
}

impl Catalog {
    /// Marks the leftovers of a topic that is being deleted.
    pub(in crate::catalog) fn mark_leftovers(&mut self, deleted: TopicId, name: &TopicName, opts_out: bool) {
        if self.feature_level < FeatureLevel::V14 {
            return;
        }

        let family: Vec<TopicId> = self.topics.family_of(name.as_str()).iter().map(|topic| topic.id).collect();
        for id in family {
            self.topics.set_left_over_from(id, Some(deleted));
            self.topics.by_id.entry(id).and_modify(|topic| topic.origin_opted_out = opts_out);
        }
        // Replies are no leftovers, and neither is the journal of deleted dead letters.
        self.topics.set_origin_opted_out(name.as_str(), opts_out);
    }

    /// Unmarks a leftover that was in the trash while its origin came back. The mark would keep its readers out.
    pub(super) fn keep_if_origin_is_back(&mut self, id: TopicId) {
        let Some(topic) = self.topics.by_id(id) else { return };
        let Some(from) = topic.left_over_from.filter(|from| *from != id) else { return };
        let Some(origin) = self.topics.by_name(root_of(topic.name.as_str())) else { return };
        if origin.id == from || self.restores.origin(origin.id).is_some_and(|source| source.topic == from) {
            self.topics.keep_leftover(id);
        }
    }

    /// Sets the leftovers aside before a topic of this name is stored. A topic that is restored from the topic `source`
    /// keeps them, unless they are known to be another topic's, and gets its own back.
    pub(in crate::catalog) fn set_leftovers_aside(&mut self, name: &TopicName, source: Option<TopicId>) {
        let origin = name.as_str();
        let returning = source.map(|source| self.topics.returning_leftovers(source, origin)).unwrap_or_default();
        if let Some(source) = source {
            let is_own = |topic: &&Topic| {
                // A shared topic that has stayed behind in a rename holds the records of the renamed topic.
                let link = self.topics.ownership().link_of_name(topic.id);
                let is_of_another = link.is_some_and(|link| link.tie == Tie::Former && link.owner != Some(source));
                topic.left_over_from.is_some_and(|from| from == source || (from == topic.id && !is_of_another))
            };
            let family = self.topics.family_of(origin);
            for id in Vec::from_iter(family.into_iter().filter(is_own).map(|topic| topic.id)) {
                self.topics.keep_leftover(id);
            }
        }

        let leftovers = self.topics.leftovers_of(origin);
        let leftovers = Vec::from_iter(leftovers.into_iter().map(|topic| (topic.id, topic.name.clone())));
        for (id, before) in leftovers {
            if let Some(name) = self.topics.set_aside_name(self.version, origin, id, &before) {
                self.topics.rename(id, name);
            }
        }
        for (id, name) in returning {
            if self.topics.by_name(name.as_str()).is_none() {
                self.topics.rename(id, name);
                self.topics.keep_leftover(id);
            }
        }
        // What stays follows the new topic.
        self.topics.set_origin_opted_out(origin, false);
    }
}

/// A name, and then each name from which it is derived. Replies hold no record of their origin, so they don't count.
fn derivation(name: &str) -> impl Iterator<Item = &str> {
    successors(Some(name), |&name| match DerivedTopic::of(name)? {
        DerivedTopic::Replies { .. } => None,
        derived => Some(derived.origin()),
    })
}

fn root_of(name: &str) -> &str {
    derivation(name).last().unwrap_or(name)
}
