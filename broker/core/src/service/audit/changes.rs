//! The old and new values in the audit record of a change.
//!
//! Invariant: the text has a bounded length, and counts the values that it leaves out.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use busbar_machine::{
    catalog::{Catalog, Command, Properties, TopicConfig},
    group::PartitionKey,
};
use busbar_proto::{PartitionId, TopicId, ops};
use serde_json::Value;

use super::cut;
use crate::cluster::{LocalNode, known_bounds};

/// Beyond this length, further values are only counted. It has room for a reset of over a thousand partitions.
const LIST_BYTES_MAX: usize = 64 << 10;
/// Stands for a value that is not set, so that its default applies.
const UNSET: &str = "unset";

/// What a request changes, as in `retention_ms: unset -> 86400000; replicas: 1 -> 3`. Never add a secret or a part of
/// a record.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    text: String,
    left_out: usize,
}

impl Changes {
    /// Adds a value that is replaced. `None` is a value that is not set.
    pub(crate) fn replace<T: Display>(&mut self, name: &str, old: Option<T>, new: Option<T>) {
        let [old, new] = [old, new].map(|value| value.map_or_else(|| UNSET.to_owned(), |value| value.to_string()));
        self.push(&format!("{}: {} -> {}", cut(name), cut(&old), cut(&new)));
    }

    /// Adds a value that has no predecessor, or whose predecessor is not known.
    pub(crate) fn set(&mut self, name: &str, new: impl Display) {
        self.push(&format!("{}: {}", cut(name), cut(&new.to_string())));
    }

    /// The settings that `command` gives to the topic `name`, compared with those in `catalog`.
    pub(crate) fn of_topic(catalog: &Catalog, name: &str, command: &Command) -> Self {
        let mut changes = Self::default();
        match (command, catalog.topics().by_name(name)) {
            (Command::CreateTopic { partitions, config, properties, .. }, _) => {
                changes.set("partitions", partitions);
                for (setting, value) in settings(config, properties) {
                    changes.set(&setting, value);
                }
            }
            (Command::AlterTopic { change, .. }, Some(topic)) => {
                if let Ok(config) = change.apply(name, topic.config, catalog.feature_level()) {
                    let old = settings(&topic.config, &topic.properties);
                    changes.compare(&old, &settings(&config, &topic.properties));
                }
            }
            (Command::ReconfigureTopic(new), Some(topic)) => {
                changes.compare(&settings(&topic.config, &topic.properties), &settings(&new.config, &new.properties));
            }
            (Command::GrowTopic { partitions, .. }, Some(topic)) => {
                changes.replace("partitions", Some(topic.partition_count()), Some(*partitions));
            }
            (Command::ChangeReplicas(change), _) => changes.replace("replicas", Some(change.from), Some(change.to)),
            _ => {}
        }
        changes
    }

    /// What is lost with the topic `id`: its partitions, its settings, and the end offsets that this node knows. Reads
    /// the catalog, which therefore must not be locked.
    pub(crate) fn of_deleted_topic(node: &LocalNode, id: Option<TopicId>) -> Self {
        let mut changes = Self::default();
        let Some(topic) = node.catalog.read(|catalog| catalog.topics().by_id(id?).cloned()) else { return changes };
        changes.set("id", topic.id);
        changes.replace("partitions", Some(topic.partition_count()), None);
        changes.compare(&settings(&topic.config, &topic.properties), &BTreeMap::new());

        // The offsets come last, so that those of many partitions don't crowd out the settings.
        for number in 0..topic.partition_count() {
            let key = PartitionKey { topic: topic.id, partition: PartitionId::new(number) };
            if let Some(bounds) = known_bounds::bounds(node, key) {
                let name = format!("{}/{number} end offset", topic.name);
                changes.replace(&name, Some(bounds.high_watermark.get()), None);
            }
        }
        changes
    }

    /// [`Self::of_deleted_topic`] for each topic that `owner` owns, directly or through another, by name.
    pub(crate) fn of_owned_topics(node: &LocalNode, owner: Option<TopicId>) -> BTreeMap<String, Self> {
        let mut owned: BTreeMap<String, TopicId> = BTreeMap::new();
        let mut owners: Vec<TopicId> = owner.into_iter().collect();
        node.catalog.read(|catalog| {
            while let Some(next) = owners.pop() {
                for (topic, _) in catalog.topics().owned_by(next) {
                    if owned.insert(topic.name.to_string(), topic.id).is_none() {
                        owners.push(topic.id);
                    }
                }
            }
        });
        owned.into_iter().map(|(name, id)| (name, Self::of_deleted_topic(node, Some(id)))).collect()
    }

    /// The versions of a policy before and after a change, and the fields in which they differ.
    pub(crate) fn of_policy(change: &ops::PolicyChange) -> Self {
        let versions = [change.before.as_ref(), change.after.as_ref()];
        let [old_number, new_number] = versions.map(|version| version.map(|version| version.version));
        let [old, new] = versions.map(|version| {
            let mut fields = BTreeMap::new();
            let document = version.and_then(|version| serde_json::from_str::<Value>(&version.document).ok());
            flatten("", document.unwrap_or_default(), &mut fields);
            // The name is the record's resource.
            fields.remove("name");
            fields
        });

        let mut changes = Self::default();
        changes.replace("version", old_number, new_number);
        changes.compare(&old, &new);
        changes
    }

    /// `None` if nothing was added.
    pub(super) fn text(&self) -> Option<String> {
        match self.left_out {
            0 => (!self.text.is_empty()).then(|| self.text.clone()),
            left_out => Some(format!("{}; and {left_out} more", self.text)),
        }
    }

    /// Adds each value that differs.
    fn compare(&mut self, old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) {
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        for name in names {
            if old.get(name) != new.get(name) {
                self.replace(name, old.get(name), new.get(name));
            }
        }
    }

    fn push(&mut self, entry: &str) {
        if self.text.len() >= LIST_BYTES_MAX {
            self.left_out += 1;
            return;
        }
        if !self.text.is_empty() {
            self.text.push_str("; ");
        }
        self.text.push_str(entry);
    }
}

/// The name of a topic, or its id if the catalog has no such topic.
pub(crate) fn topic_name(catalog: &Catalog, id: TopicId) -> String {
    catalog.topics().by_id(id).map_or_else(|| id.to_string(), |topic| topic.name.to_string())
}

/// A topic's settings by name. They come from the stored form, so that a new setting can't be forgotten here.
fn settings(config: &TopicConfig, properties: &Properties) -> BTreeMap<String, String> {
    let mut settings = properties.clone();
    let without_secret = TopicConfig { seal_key: None, ..*config };
    flatten("", serde_json::to_value(without_secret).unwrap_or_default(), &mut settings);
    settings
}

fn flatten(path: &str, value: Value, out: &mut BTreeMap<String, String>) {
    let text = match value {
        Value::Null => return,
        Value::Object(fields) => {
            for (name, field) in fields {
                let inner = if path.is_empty() { name } else { format!("{path}.{name}") };
                flatten(&inner, field, out);
            }
            return;
        }
        Value::String(text) => text,
        other => other.to_string(),
    };
    out.insert(path.to_owned(), text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settings_that_differ_are_listed() {
        let old = TopicConfig { retention_bytes: Some(5), ..TopicConfig::default() };
        let mut new = TopicConfig { retention_ms: Some(1000), ..TopicConfig::default() };
        new.times.stamps_append_time = true;
        let owner = |team: &str| Properties::from([("owner".to_owned(), team.to_owned())]);

        let mut changes = Changes::default();
        changes.compare(&settings(&old, &owner("a")), &settings(&old, &owner("a")));
        assert_eq!(changes.text(), None);

        changes.compare(&settings(&old, &owner("a")), &settings(&new, &owner("b")));
        let expected = "owner: a -> b; retention_bytes: 5 -> unset; retention_ms: unset -> 1000; \
                        times.stamps_append_time: unset -> true";
        assert_eq!(changes.text().as_deref(), Some(expected));
    }

    #[test]
    fn a_long_list_is_bounded_and_counts_the_rest() {
        let mut changes = Changes::default();
        for _ in 0..1000 {
            changes.set("name", "x".repeat(5000));
        }
        let text = changes.text().unwrap();
        assert!(text.len() < 2 * LIST_BYTES_MAX);
        assert!(text.ends_with(&format!("; and {} more", 1000 - text.matches("name: ").count())));
    }
}
