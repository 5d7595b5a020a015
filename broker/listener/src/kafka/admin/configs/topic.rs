//! One topic's configs as Kafka clients see them, and their translation to and from Busbar's settings. Pure.
//!
//! Invariant: the settings are the truth. A stored property is shown only while it agrees with them, so a change
//! through the native API shows here too.

use busbar_broker::config::Config;
use busbar_machine::catalog::{Cleanup, Durability, Properties, Topic, TopicConfig};
use busbar_proto::{Reason, Refusal, limits};

use super::{
    Entry, Source,
    keys::{
        CLEANUP_POLICY, DELETE_RETENTION_MS, KEYS, Key, Kind, MAX_MESSAGE_BYTES, RETENTION_BYTES, RETENTION_MS,
        Support, items,
    },
};
use crate::kafka::admin::quoted;

/// A read-only config that lists those which are set and have no effect. Tools show it beside them.
const IGNORED_CONFIGS: &str = "busbar.ignored.configs";
/// The longest value. Lists of throttled replicas are the only long ones.
const VALUE_BYTES_MAX: usize = 1 << 10;

/// The configs that are set for one topic.
pub(in crate::kafka::admin) struct TopicConfigs<'a> {
    node: &'a Config,
    /// Supplies the replica count and the durability, which no config changes.
    base: TopicConfig,
    overrides: Properties,
}

impl<'a> TopicConfigs<'a> {
    /// Those of a new topic.
    pub(in crate::kafka::admin) fn new(node: &'a Config, replicas: u32) -> Self {
        Self { node, base: TopicConfig { replicas, ..TopicConfig::default() }, overrides: Properties::new() }
    }

    pub(super) fn of(node: &'a Config, topic: &Topic) -> Self {
        let mut configs = Self { node, base: topic.config, overrides: topic.properties.clone() };
        let stated = as_configs(&configs.settings().unwrap_or_default());
        for ((name, actual), (_, stated)) in as_configs(&topic.config).into_iter().zip(stated) {
            match actual {
                _ if actual == stated => None,
                Some(value) => configs.overrides.insert(name.to_owned(), value),
                None => configs.overrides.remove(name),
            };
        }
        configs
    }

    pub(in crate::kafka::admin) fn overrides(&self) -> &Properties {
        &self.overrides
    }

    /// Sets these configs, and resets all others.
    pub(in crate::kafka::admin) fn replace<'e>(
        &mut self,
        mut entries: impl Iterator<Item = (&'e str, Option<&'e str>)>,
    ) -> Result<(), Refusal> {
        self.overrides.clear();
        entries.try_for_each(|(name, value)| {
            self.set(name, value.ok_or_else(|| invalid(format!("config {} has no value", quoted(name))))?)
        })
    }

    /// Sets one config, unless Busbar could not keep what it promises.
    pub(super) fn set(&mut self, name: &str, value: &str) -> Result<(), Refusal> {
        // Tools send back all that they have read.
        if name == IGNORED_CONFIGS {
            return Ok(());
        }
        let key = find(name)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(invalid(format!("the value of {name} has more than {VALUE_BYTES_MAX} bytes")));
        }
        let normalized = key.kind.normalize(value);
        let value =
            normalized.map_err(|wanted| invalid(format!("{name} is {}: it must be {wanted}", quoted(value))))?;
        let (default, replicas) = (key.default(self.node, &self.base), self.base.replicas);
        let is_honoured = match key.support {
            Support::Applied | Support::Ignored => true,
            // Kafka also asks for no more replicas than there are.
            Support::Quorum => value.parse().is_ok_and(|wanted: u32| wanted.min(replicas) <= replicas / 2 + 1),
            Support::Fsync => self.base.durability == Durability::Fsync,
            Support::Fixed => false,
        };
        if !is_honoured && value != default {
            let (shown, note) = (quoted(&value), key.note);
            return Err(invalid(format!(
                "Busbar can't honour {name} = {shown}: {note}. Leave it out, or use {default}"
            )));
        }
        self.overrides.insert(name.to_owned(), value);
        Ok(())
    }

    pub(super) fn reset(&mut self, name: &str) -> Result<(), Refusal> {
        if self.overrides.remove(name).is_some() || name == IGNORED_CONFIGS { Ok(()) } else { find(name).map(drop) }
    }

    /// Adds `changed` to a list, or removes it.
    pub(super) fn edit_list(&mut self, name: &str, changed: &str, is_added: bool) -> Result<(), Refusal> {
        let key = find(name)?;
        if !matches!(key.kind, Kind::List) || changed.len() > VALUE_BYTES_MAX {
            return Err(invalid(format!("{name} is not a list, or the change has more than {VALUE_BYTES_MAX} bytes")));
        }
        let before = self.overrides.get(name).cloned().unwrap_or_else(|| key.default(self.node, &self.base));
        let mut list: Vec<&str> = items(&before).collect();
        for item in items(changed) {
            match is_added {
                true if list.contains(&item) => {}
                true => list.push(item),
                false => list.retain(|known| *known != item),
            }
        }
        self.set(name, &list.join(","))
    }

    /// The settings that the configs amount to.
    pub(in crate::kafka::admin) fn settings(&self) -> Result<TopicConfig, Refusal> {
        let cleanup = cleanup(self.overrides.get(CLEANUP_POLICY).map_or("delete", String::as_str))?;
        // A negative number is no limit.
        let number = |name| self.overrides.get(name).and_then(|value| value.parse::<u64>().ok());
        // As in Kafka, retention may be set on a topic that only compacts, and has no effect there.
        let retention = |name| number(name).filter(|_| cleanup != Cleanup::Compact).map(|limit| limit.max(1));
        let batch_bytes = number(MAX_MESSAGE_BYTES).map(|bytes| bytes.min(limits::BATCH_BYTES_MAX.into()) as u32);
        let config = TopicConfig {
            cleanup,
            retention_bytes: retention(RETENTION_BYTES),
            retention_ms: retention(RETENTION_MS),
            max_batch_bytes: batch_bytes.unwrap_or(limits::BATCH_BYTES_DEFAULT),
            delete_retention_ms: number(DELETE_RETENTION_MS),
            ..self.base
        };
        config.validate().map_err(|refusal| invalid(refusal.message.replace("max_batch_bytes", MAX_MESSAGE_BYTES)))?;
        Ok(config)
    }

    /// The names of the configs whose values are not in force, as a list.
    pub(super) fn ignored(&self) -> Option<String> {
        let is_ignored = |key: &Key, value: &str| match key.name {
            MAX_MESSAGE_BYTES => value.parse().is_ok_and(|bytes: u32| bytes > limits::BATCH_BYTES_MAX),
            _ => key.support == Support::Ignored && value != key.default(self.node, &self.base),
        };
        let ignored = KEYS.iter().filter(|key| self.overrides.get(key.name).is_some_and(|it| is_ignored(key, it)));
        Some(ignored.map(|key| key.name).collect::<Vec<_>>().join(",")).filter(|names| !names.is_empty())
    }

    /// Every config, set or not.
    pub(in crate::kafka::admin) fn entries(&self) -> impl Iterator<Item = Entry> {
        // Not a config of the topic, so that tools which copy those leave it out; not a default, so that they show it.
        let ignored = self.ignored().map(|names| Entry {
            note: "the configs of this topic whose values are not in force",
            ..Entry::read_only(IGNORED_CONFIGS, Kind::List, Some(names))
        });
        ignored.into_iter().chain(KEYS.iter().map(|key| {
            let (set, default) = (self.overrides.get(key.name), key.default(self.node, &self.base));
            Entry {
                name: key.name,
                kind: key.kind,
                source: if set.is_some() { Source::Topic } else { Source::Default },
                value: Some(set.unwrap_or(&default).clone()),
                inherited: Some((key.broker_name, default)).filter(|(name, _)| !name.is_empty()),
                is_read_only: false,
                is_ignored: key.support == Support::Ignored,
                note: key.note,
            }
        }))
    }
}

/// The configs that say the same as `config`; `None` for a default.
fn as_configs(config: &TopicConfig) -> [(&'static str, Option<String>); 5] {
    let text = |number: Option<u64>| number.map(|number| number.min(i64::MAX as u64).to_string());
    let policy = match config.cleanup {
        Cleanup::Delete => None,
        Cleanup::Compact => Some("compact".to_owned()),
        Cleanup::Both => Some("compact,delete".to_owned()),
    };
    let batch_bytes = Some(config.max_batch_bytes).filter(|&bytes| bytes != limits::BATCH_BYTES_DEFAULT);
    [
        (CLEANUP_POLICY, policy),
        (DELETE_RETENTION_MS, text(config.delete_retention_ms)),
        (MAX_MESSAGE_BYTES, text(batch_bytes.map(u64::from))),
        (RETENTION_BYTES, text(config.retention_bytes)),
        (RETENTION_MS, text(config.retention_ms)),
    ]
}

fn cleanup(policy: &str) -> Result<Cleanup, Refusal> {
    let has = |wanted| items(policy).any(|item| item == wanted);
    match (items(policy).all(|item| matches!(item, "compact" | "delete")), has("compact"), has("delete")) {
        (true, true, true) => Ok(Cleanup::Both),
        (true, true, false) => Ok(Cleanup::Compact),
        (true, false, true) => Ok(Cleanup::Delete),
        _ => Err(invalid(format!("{CLEANUP_POLICY} is {}: it must list compact, delete or both", quoted(policy)))),
    }
}

fn find(name: &str) -> Result<&'static Key, Refusal> {
    Key::find(name).ok_or_else(|| invalid(format!("there is no topic config {}", quoted(name))))
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}
