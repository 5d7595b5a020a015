//! Changes the name of a topic, and of the topics that move with it. From feature level 15.
//!
//! A topic keeps its id, and so all that its partitions and the groups' shards store. This file carries along what the
//! catalog itself stores by name: the producers of outbox relays and replays, and the queues' dead-letter settings.
//! Rules and policies stay as they are, because an administrator has written them for names.
//!
//! Invariant: all names change in one command, or none does.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{
    Reason, Refusal, TopicId, TopicName,
    derived::{ReplayProducer, name_before_suffix, origin_of_journal},
    limits,
};
use serde::{Deserialize, Serialize};

use super::{Role, Topic, Topics, check_not_reserved, parse_name};
use crate::catalog::{Applied, Catalog, Changed, FeatureLevel, Outcome, Unchanged, refusal};

/// How many earlier names a topic remembers.
const FORMER_NAMES_MAX: usize = 4;

/// Renames a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// The topic's id.
    pub id: TopicId,
    /// The name that the topic must have.
    pub from: String,
    /// The new name; checked when it is applied.
    pub to: String,
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// See [`Topic::log_starts_at_rename`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_starts: Vec<u64>,
}

/// One topic's old and new name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameChange {
    /// The topic's id.
    pub id: TopicId,
    /// The old name.
    pub from: TopicName,
    /// The new name.
    pub to: TopicName,
}

/// The current names of the topics that were renamed. Compare two values to notice a rename.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenamedTopics(Vec<(TopicId, TopicName)>);

impl NameChange {
    /// The changes that give `topic` the name `to`, with `topic` first. The name of each of the `movers` is derived from
    /// that of `topic`, and keeps its suffix. This does not check whether the new names are free.
    ///
    /// # Errors
    /// [`Reason::InvalidName`] if a name would be too long.
    pub fn of_family<'a>(
        topic: &'a Topic,
        movers: impl IntoIterator<Item = &'a Topic>,
        to: &TopicName,
    ) -> Result<Vec<Self>, Refusal> {
        let mut changes = Vec::new();
        for member in std::iter::once(topic).chain(movers) {
            let Some(suffix) = member.name.as_str().strip_prefix(topic.name.as_str()) else { continue };
            let Ok(new_name) = format!("{to}{suffix}").parse() else {
                let most = limits::TOPIC_NAME_BYTES_MAX;
                let message =
                    format!("the new name of '{}' would exceed {most} bytes: choose a shorter one", member.name);
                return Err(refusal(Reason::InvalidName, message));
            };
            changes.push(Self { id: member.id, from: member.name.clone(), to: new_name });
        }
        Ok(changes)
    }
}

impl Topic {
    /// The error for a request by a name that the topic has given up.
    pub fn not_under(&self, former: &str) -> Refusal {
        refusal(Reason::UnknownTopic, format!("there is no topic '{former}': it was renamed to '{}'", self.name))
    }

    /// Replaces the name, and remembers the old one. The caller updates the index of names.
    pub(in crate::catalog) fn take_name(&mut self, name: TopicName) {
        if name == self.name {
            return;
        }
        self.former_names.retain(|former| *former != name);
        let before = std::mem::replace(&mut self.name, name);
        self.former_names.insert(0, before);
        self.former_names.truncate(FORMER_NAMES_MAX);
        self.was_renamed = true;
        self.changes.record_unnumbered();
    }
}

impl Topics {
    /// The topic that last gave up this name in a rename, even if the name is in use again.
    pub fn renamed_from(&self, name: &str) -> Option<&Topic> {
        self.by_id.values().find(|topic| topic.former_names.iter().any(|former| former.as_str() == name))
    }

    /// The topics that have had another name. What is derived from a name and cached by id is outdated when this changes.
    pub fn renamed(&self) -> RenamedTopics {
        let renamed = self.by_id.values().filter(|topic| topic.was_renamed);
        RenamedTopics(renamed.map(|topic| (topic.id, topic.name.clone())).collect())
    }

    /// Changes the names of existing topics. The new names must be free.
    fn change_names(&mut self, changes: &[NameChange]) {
        for topic in self.by_id.values_mut() {
            topic.former_names.retain(|former| changes.iter().all(|change| change.from != *former));
        }
        for NameChange { id, from, to } in changes {
            let Some(topic) = self.by_id.get_mut(id) else { continue };
            topic.take_name(to.clone());
            self.ids.remove(from);
            self.ids.insert(to.clone(), *id);
        }
    }

    /// A topic whose name is derived from `name`, and that a topic of this name would therefore take for its own.
    fn named_like_owned_by(&self, name: &TopicName) -> Option<&Topic> {
        let is_derived = |topic: &&Topic| name_before_suffix(topic.name.as_str()) == Some(name.as_str());
        self.named_after(name.as_str()).into_iter().find(is_derived)
    }

    fn movers_of(&self, topic: &Topic) -> Vec<&Topic> {
        self.moving_with(topic.id).into_iter().filter_map(|id| self.by_id(id)).collect()
    }
}

impl Catalog {
    /// Checks a rename without applying it. Returns the changes of names, with that of the topic itself first.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn check_rename(&self, wanted: &Rename) -> Result<Vec<NameChange>, Refusal> {
        self.feature_level.require(FeatureLevel::V15)?;
        let topic = self.topics.require_user(&wanted.from, Some(wanted.id))?;
        let to = parse_name(&wanted.to)?;
        check_not_reserved(&to, self.feature_level)?;
        self.check_stands_alone(topic, &to)?;

        let movers = self.topics.movers_of(topic);
        std::iter::once(topic).chain(movers.iter().copied()).try_for_each(Topic::require_restored)?;
        let changes = NameChange::of_family(topic, movers, &to)?;
        for change in &changes {
            self.policies.check_topic_deletion(change.from.as_str())?;
            self.check_name_is_free(&change.to)?;
        }
        Ok(changes)
    }

    /// Rights on dead letters and replies follow from their names, so a rename neither makes nor breaks such a name.
    fn check_stands_alone(&self, topic: &Topic, to: &TopicName) -> Result<(), Refusal> {
        let name = &topic.name;
        let mut owners = self.topics.owners_of(topic.id).map(|(owner, _)| owner);
        if let Some(owner) = owners.find(|owner| self.topics.moving_with(owner.id).contains(&topic.id)) {
            let message = format!("topic '{name}' belongs to '{}', and is renamed only with that topic", owner.name);
            return Err(refusal(Reason::FailedPrecondition, message));
        }
        let holds_letters = |origin: &&str| {
            self.topics.by_name(origin).is_some_and(|it| self.topics.ownership().has_role(it.id, Role::DeadLetters))
        };
        let journaled = origin_of_journal(to.as_str()).filter(holds_letters);
        if let Some(origin) = name_before_suffix(to.as_str()).or(journaled) {
            let message = format!("the name '{to}' is for a topic that belongs to '{origin}': choose another name");
            return Err(refusal(Reason::InvalidName, message));
        }
        Ok(())
    }

    fn check_name_is_free(&self, name: &TopicName) -> Result<(), Refusal> {
        if self.topics.ids.contains_key(name) {
            return Err(refusal(Reason::TopicExists, format!("topic '{name}' exists: choose another name")));
        }
        let Some(other) = self.topics.named_like_owned_by(name) else { return Ok(()) };
        let message = format!(
            "topic '{}' exists, and would be taken for a part of '{name}': rename or delete it first",
            other.name
        );
        Err(refusal(Reason::TopicExists, message))
    }

    pub(in crate::catalog) fn rename_topic(&mut self, wanted: &Rename) -> Result<Applied, Refusal> {
        let id = wanted.id;
        let is_retry = self.topics.by_id(id).is_some_and(|topic| topic.changes.includes(wanted.number));
        if !is_retry {
            let changes = self.check_rename(wanted)?;
            self.topics.change_names(&changes);
            self.topics.by_id.entry(id).and_modify(|topic| topic.log_starts_at_rename.clone_from(&wanted.log_starts));
            self.topics.record_change(id, wanted.number);
            self.follow_names(&changes);
        }

        let changes = self.topics.by_id(id).map_or(0, |topic| topic.changes.count());
        let outcome = Outcome::TopicAltered { id, changes };
        Ok(if is_retry { Unchanged(outcome) } else { Changed(outcome) })
    }

    /// Moves what the catalog stores under the old names of topics that have their new names already. What is stored
    /// under a name that another topic has taken meanwhile stays with that topic.
    pub(in crate::catalog) fn follow_names(&mut self, changes: &[NameChange]) {
        self.topics.relink(&Vec::from_iter(changes.iter().map(|change| change.id)));
        for change in changes.iter().filter(|change| change.from != change.to) {
            self.topics.forget_former_name(change.id);
        }

        let freed = changes.iter().filter(|change| !self.topics.ids.contains_key(&change.from));
        let names: BTreeMap<&str, &str> = freed.map(|change| (change.from.as_str(), change.to.as_str())).collect();

        let producers = self.producers.named().map(|producer| producer.name.as_str());
        let moved =
            producers.filter_map(|name| Some((name.to_owned(), self.producer_name_after(name, &names, changes)?)));
        for (from, to) in Vec::from_iter(moved) {
            self.producers.rename(&from, to);
        }
        // A queue reads by name. So if the owner's name has another topic, the queue's settings are for that one.
        if changes.first().is_some_and(|owner| names.contains_key(owner.from.as_str())) {
            Arc::make_mut(&mut self.entity_configs).follow_topic_names(&names);
        }
    }

    /// The new name of a producer of a replay or an outbox relay; `None` if it keeps its name. A partition knows a
    /// producer by its id, so under the new name it finds what it has stored.
    fn producer_name_after(&self, name: &str, names: &BTreeMap<&str, &str>, changes: &[NameChange]) -> Option<String> {
        if let Some(ReplayProducer { dead_letters, target }) = ReplayProducer::of(name) {
            // A replay of dead letters that move means their own origin, even if another topic has its name now.
            let has_moved = names.contains_key(dead_letters);
            let change = changes.iter().find(|change| Some(change.from.as_str()) == target);
            let change = change.filter(|change| has_moved || names.contains_key(change.from.as_str()));
            let target = change.map(|change| change.to.as_str()).or(target);
            let dead_letters = names.get(dead_letters).copied().unwrap_or(dead_letters);
            return Some(ReplayProducer { dead_letters, target }.name()).filter(|after| after != name);
        }

        // An application may have chosen a name of the same form, and will claim that name again. Only a relay also
        // holds the name `RELAY.`.
        let (relay, topic) = name.split_once('.')?;
        let topic = names.get(topic)?;
        self.producers.has_name(&format!("{relay}.")).then(|| format!("{relay}.{topic}"))
    }
}
