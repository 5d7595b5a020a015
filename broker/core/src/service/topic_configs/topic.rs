//! One topic's configs as Kafka clients see them, and their translation to and from Busbar's settings. Pure.
//!
//! The settings are the typed `TopicConfig` by which the broker acts. The properties, or overrides, are the texts that
//! Kafka clients have set.
//!
//! Invariant: the settings are the truth. A stored property is shown only while it agrees with them, so a change
//! through the native API shows here too.

use std::collections::BTreeSet;

use busbar_machine::catalog::{
    ALL_REPLICAS, Backup, Cleanup, Durability, Properties, TimeConfig, Topic, TopicConfig, is_replica_list,
    shorten_replica_lists,
};
use busbar_proto::{
    GroupName, Reason, Refusal, limits,
    topic_configs::{RETENTION_GROUPS_MAX, RETENTION_MIN_AGE_MS_DEFAULT},
};

use super::{
    IGNORED_CONFIGS,
    keys::{
        BACKUP, CLEANUP_POLICY, DELETE_RETENTION_MS, KEEP_LAST_RECORD, KEY_INDEX, KEYS, Key, Kind,
        LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, LOG_APPEND_TIME, MAX_COMPACTION_LAG_MS, MAX_MESSAGE_BYTES,
        MIN_COMPACTION_LAG_MS, RECORD_TIME, REMOTE_STORAGE, RETENTION_BY, RETENTION_BYTES, RETENTION_GROUPS,
        RETENTION_MIN_AGE_MS, RETENTION_MS, Support, TIMESTAMP_AFTER_MAX_MS, TIMESTAMP_BEFORE_MAX_MS,
        TIMESTAMP_DIFFERENCE_MAX_MS, TIMESTAMP_TYPE, UPLOAD_WITHIN_MS, items,
    },
    remote,
};
use crate::{config::Config, service::validate::quoted};

/// The longest stored value, apart from lists of throttled replicas.
const VALUE_BYTES_MAX: usize = 1 << 10;
/// A longer list of throttled replicas can't be stored, so it is not parsed.
const LIST_BYTES_MAX: usize = 64 << 10;

/// The configs that are set for one topic.
pub struct TopicConfigs<'a> {
    node: &'a Config,
    /// Supplies the replica count and the durability, which no config changes.
    base: TopicConfig,
    overrides: Properties,
    /// The overrides before any change.
    unchanged: Properties,
}

impl<'a> TopicConfigs<'a> {
    /// The configs of a new topic.
    pub fn new(node: &'a Config, config: TopicConfig) -> Self {
        Self::agreeing(node, config, Properties::new())
    }

    pub fn of(node: &'a Config, topic: &Topic) -> Self {
        Self::agreeing(node, topic.config, topic.properties.clone())
    }

    /// Makes the stored `overrides` agree with the settings in `base`, which the native API may have changed since. An
    /// override keeps its text if it amounts to the actual setting, and is otherwise replaced or removed.
    fn agreeing(node: &'a Config, base: TopicConfig, mut overrides: Properties) -> Self {
        // An empty policy deletes nothing, so it no longer holds once the native API has set a retention.
        let has_retention = base.retention_bytes.is_some() || base.retention_ms.is_some();
        if has_retention && overrides.get(CLEANUP_POLICY).is_some_and(|policy| policy.is_empty()) {
            overrides.remove(CLEANUP_POLICY);
        }

        // Without this override, the settings keep the index all the same, so the comparison below would not add it.
        if base.key_index {
            overrides.insert(KEY_INDEX.to_owned(), true.to_string());
        }

        let mut configs = Self { node, base, overrides, unchanged: Properties::new() };
        // Different texts can mean the same. So turn the overrides into settings, and compare the canonical texts of
        // those with the canonical texts of `base`. Both lists have the same names in the same order.
        let implied_by_overrides = as_configs(&configs.settings().unwrap_or_default());
        for ((name, actual), (_, implied)) in as_configs(&base).into_iter().zip(implied_by_overrides) {
            if actual == implied {
                continue;
            }
            if let Some(value) = actual {
                configs.overrides.insert(name.to_owned(), value);
            } else {
                configs.overrides.remove(name);
            }
        }

        configs.unchanged = configs.overrides.clone();
        configs
    }

    pub fn overrides(&self) -> &Properties {
        &self.overrides
    }

    /// The topic's settings before any change.
    pub(super) fn base(&self) -> &TopicConfig {
        &self.base
    }

    /// Sets these configs for a Kafka client, and removes all others.
    pub fn replace<'e>(
        &mut self,
        mut entries: impl Iterator<Item = (&'e str, Option<&'e str>)>,
    ) -> Result<(), Refusal> {
        self.overrides.clear();
        entries.try_for_each(|(name, value)| {
            self.set_or_cap(name, value.ok_or_else(|| invalid(format!("config {} has no value", quoted(name))))?)
        })
    }

    /// Gives a config that is no longer set the value that it had before any change.
    pub(super) fn keep(&mut self, name: &str) {
        if let Some(value) = self.unchanged.get(name) {
            self.overrides.entry(name.to_owned()).or_insert_with(|| value.clone());
        }
    }

    /// Sets one config, unless Busbar could not keep what it promises.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), Refusal> {
        if name == MAX_MESSAGE_BYTES && exceeds_batch_cap(value) {
            let max = limits::LARGE_BATCH_BYTES_MAX;
            return Err(invalid(format!("{name} is {}: it may be at most {max} (64 MiB)", quoted(value))));
        }
        self.set_or_cap(name, value)
    }

    /// Like [`Self::set`], but a batch limit that is too high is stored, and acts as the highest. Kafka's topics often
    /// have such a limit, and MirrorMaker copies no topic while one is refused.
    pub fn set_or_cap(&mut self, name: &str, value: &str) -> Result<(), Refusal> {
        // Tools send back all that they have read.
        if name == IGNORED_CONFIGS {
            return Ok(());
        }

        let key = find(name)?;
        let value = if is_replica_list(name) && value.len() > LIST_BYTES_MAX { ALL_REPLICAS } else { value };
        if value.len() > VALUE_BYTES_MAX && !is_replica_list(name) {
            return Err(invalid(format!("the value of {name} has more than {VALUE_BYTES_MAX} bytes")));
        }

        let normalized = key.kind.normalize(value);
        let value =
            normalized.map_err(|wanted| invalid(format!("{name} is {}: it must be {wanted}", quoted(value))))?;

        self.check_honoured(key, &value)?;
        self.overrides.insert(name.to_owned(), value);
        if !Topic::has_room_for(&self.overrides) {
            shorten_replica_lists(&mut self.overrides);
        }
        Ok(())
    }

    /// The warning for a change to a batch limit that is capped.
    pub fn cap_warning(&self) -> Option<String> {
        let value = self.overrides.get(MAX_MESSAGE_BYTES).filter(|value| exceeds_batch_cap(value))?;
        let is_changed = self.unchanged.get(MAX_MESSAGE_BYTES) != Some(value);
        is_changed
            .then(|| format!("{MAX_MESSAGE_BYTES} is {value}, and is capped at {}", limits::LARGE_BATCH_BYTES_MAX))
    }

    fn check_honoured(&self, key: &Key, value: &str) -> Result<(), Refusal> {
        let default = self.default_of(key);
        let replicas = self.base.replicas;
        let is_honoured = match key.support {
            Support::Applied | Support::Ignored => true,
            // Kafka also asks for no more replicas than there are.
            Support::Quorum => value.parse().is_ok_and(|wanted: u32| wanted.min(replicas) <= replicas / 2 + 1),
            Support::Fsync => self.base.durability == Durability::Fsync,
        };
        if is_honoured || value == default {
            return Ok(());
        }

        let Key { name, note, .. } = key;
        let shown = quoted(value);
        Err(invalid(format!("Busbar can't honour {name} = {shown}: {note}. Leave it out, or use {default}")))
    }

    /// The configs that [`Self::set`] would refuse now, because the topic's number of replicas has changed.
    pub(crate) fn unhonoured(&self) -> Vec<(&'static Key, Refusal)> {
        let refusal_of = |key: &Key| self.check_honoured(key, self.overrides.get(key.name)?).err();
        KEYS.iter().filter_map(|key| Some((key, refusal_of(key)?))).collect()
    }

    pub fn reset(&mut self, name: &str) -> Result<(), Refusal> {
        if name == KEY_INDEX && self.base.key_index {
            return Err(invalid(format!(
                "{name} can't be reset: a topic keeps the key index that it was created with"
            )));
        }
        if self.overrides.remove(name).is_some() || name == IGNORED_CONFIGS { Ok(()) } else { find(name).map(drop) }
    }

    /// Adds `changed` to a list, or removes it.
    pub fn edit_list(&mut self, name: &str, changed: &str, is_added: bool) -> Result<(), Refusal> {
        let key = find(name)?;
        if !matches!(key.kind, Kind::List) || (changed.len() > VALUE_BYTES_MAX && !is_replica_list(name)) {
            return Err(invalid(format!("{name} is not a list, or the change has more than {VALUE_BYTES_MAX} bytes")));
        }

        let before = self.overrides.get(name).cloned().unwrap_or_else(|| key.default(self.node, &self.base));
        if is_replica_list(name) && is_added && (before == ALL_REPLICAS || changed.len() > LIST_BYTES_MAX) {
            return self.set(name, ALL_REPLICAS);
        }

        let mut list: Vec<&str> = items(&before).collect();
        let mut members: BTreeSet<&str> = list.iter().copied().collect();
        for item in items(changed) {
            if !is_added {
                members.remove(item);
            } else if members.insert(item) {
                list.push(item);
            }
        }
        list.retain(|item| members.contains(item));
        self.set(name, &list.join(","))
    }

    /// The settings that the configs amount to, if the changes are allowed.
    pub fn checked_settings(&self) -> Result<TopicConfig, Refusal> {
        let settings = self.settings()?;
        remote::check(self.node, (&self.unchanged, &self.overrides), &settings)?;
        Ok(settings)
    }

    /// Translates the overrides into settings. What no config expresses stays as in `base`.
    pub(super) fn settings(&self) -> Result<TopicConfig, Refusal> {
        let policy = self.overrides.get(CLEANUP_POLICY).map_or("delete", String::as_str);
        let cleanup = cleanup(policy)?;
        let deletes = self.deletes();
        // As in Kafka, retention may be set on a topic that does not delete, and has no effect there.
        let retention = |name| if deletes { self.number(name).map(|limit| limit.max(1)) } else { None };
        let max_batch_bytes = match self.number(MAX_MESSAGE_BYTES) {
            Some(bytes) => bytes.clamp(1, limits::LARGE_BATCH_BYTES_MAX.into()) as u32,
            None => limits::BATCH_BYTES_DEFAULT,
        };
        let keeps_last_record = self.overrides.get(KEEP_LAST_RECORD).map(|value| value == "true");

        let config = TopicConfig {
            cleanup,
            retention_bytes: retention(RETENTION_BYTES),
            retention_ms: retention(RETENTION_MS),
            retention_min_age_ms: self.min_age_ms(cleanup)?,
            max_batch_bytes,
            delete_retention_ms: self.number(DELETE_RETENTION_MS),
            times: self.time_settings(),
            keeps_last_record: keeps_last_record.or(self.base.keeps_last_record),
            remote: remote::settings(self.node, &self.overrides, self.base.remote),
            // AlterConfigs leaves out what its tool does not know.
            key_index: self.overrides.get(KEY_INDEX).map_or(self.base.key_index, |value| value == "true"),
            ..self.base
        };
        config.validate()?;
        Ok(config)
    }

    fn retention_groups(&self) -> Vec<&str> {
        self.overrides.get(RETENTION_GROUPS).map(|list| items(list).collect()).unwrap_or_default()
    }

    /// The minimum age, if the topic names groups.
    fn min_age_ms(&self, cleanup: Cleanup) -> Result<Option<u64>, Refusal> {
        let groups = self.retention_groups();
        if groups.is_empty() {
            return Ok(None);
        }
        if groups.len() > RETENTION_GROUPS_MAX {
            return Err(invalid(format!("{RETENTION_GROUPS} may name at most {RETENTION_GROUPS_MAX} groups")));
        }
        if let Some(name) = groups.iter().find(|name| GroupName::from_free_text(name).is_err()) {
            return Err(invalid(format!("{RETENTION_GROUPS} has {}, which is no group's name", quoted(name))));
        }
        if cleanup == Cleanup::Delete && !self.deletes() {
            return Err(invalid(format!("{RETENTION_GROUPS} needs {CLEANUP_POLICY} delete")));
        }
        Ok(Some(self.number(RETENTION_MIN_AGE_MS).unwrap_or(RETENTION_MIN_AGE_MS_DEFAULT)))
    }

    fn time_settings(&self) -> TimeConfig {
        // Kafka writes "never" as `i64::MAX`.
        let finite = |name| self.number(name).filter(|&ms| ms < i64::MAX.unsigned_abs());
        let is_set_to = |name: &str, wanted: &str| self.overrides.get(name).is_some_and(|value| value == wanted);
        let difference_max_ms = finite(TIMESTAMP_DIFFERENCE_MAX_MS);

        TimeConfig {
            stamps_append_time: is_set_to(TIMESTAMP_TYPE, LOG_APPEND_TIME),
            retains_by_record_time: is_set_to(RETENTION_BY, RECORD_TIME),
            timestamp_before_max_ms: finite(TIMESTAMP_BEFORE_MAX_MS).or(difference_max_ms),
            timestamp_after_max_ms: finite(TIMESTAMP_AFTER_MAX_MS).or(difference_max_ms),
            min_compaction_lag_ms: self.number(MIN_COMPACTION_LAG_MS).filter(|&ms| ms > 0),
            max_compaction_lag_ms: finite(MAX_COMPACTION_LAG_MS),
        }
    }

    /// The number in an override. `None` if it is not set, or is negative, which means no limit.
    fn number(&self, name: &str) -> Option<u64> {
        self.overrides.get(name)?.parse().ok()
    }

    pub fn has_no_effect(&self, key: &Key) -> bool {
        let uploads = remote::settings(self.node, &self.overrides, self.base.remote);
        let lacks_groups = key.name == RETENTION_MIN_AGE_MS && self.retention_groups().is_empty();
        key.support == Support::Ignored || lacks_groups || remote::has_no_effect(key.name, &uploads)
    }

    /// The names of the configs whose values are not in force, as a list.
    pub fn ignored(&self) -> Option<String> {
        let is_ignored = |key: &Key, value: &str| match key.name {
            MAX_MESSAGE_BYTES => exceeds_batch_cap(value),
            _ => self.has_no_effect(key) && value != key.default(self.node, &self.base),
        };
        let ignored = KEYS.iter().filter(|key| self.overrides.get(key.name).is_some_and(|it| is_ignored(key, it)));
        Some(ignored.map(|key| key.name).collect::<Vec<_>>().join(",")).filter(|names| !names.is_empty())
    }

    /// The value in force if the topic does not set this config.
    pub fn default_of(&self, key: &Key) -> String {
        key.default(self.node, &self.base)
    }

    /// Whether retention applies.
    pub(crate) fn deletes(&self) -> bool {
        self.overrides.get(CLEANUP_POLICY).is_none_or(|policy| items(policy).any(|item| item == "delete"))
    }
}

/// The configs that say the same as `config`; `None` for a default.
fn as_configs(config: &TopicConfig) -> [(&'static str, Option<String>); 17] {
    let times = &config.times;
    let remote = &config.remote;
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
        (RETENTION_MIN_AGE_MS, text(config.retention_min_age_ms)),
        (RETENTION_BY, times.retains_by_record_time.then(|| RECORD_TIME.to_owned())),
        (TIMESTAMP_TYPE, times.stamps_append_time.then(|| LOG_APPEND_TIME.to_owned())),
        (TIMESTAMP_BEFORE_MAX_MS, text(times.timestamp_before_max_ms)),
        (TIMESTAMP_AFTER_MAX_MS, text(times.timestamp_after_max_ms)),
        (MIN_COMPACTION_LAG_MS, text(times.min_compaction_lag_ms)),
        (MAX_COMPACTION_LAG_MS, text(times.max_compaction_lag_ms)),
        (BACKUP, (remote.backup == Backup::Off).then(|| "false".to_owned())),
        (REMOTE_STORAGE, remote.has_remote_storage().then(|| "true".to_owned())),
        (LOCAL_RETENTION_BYTES, text(remote.local_retention_bytes)),
        (LOCAL_RETENTION_MS, text(remote.local_retention_ms)),
        (UPLOAD_WITHIN_MS, text(remote.upload_within_ms)),
    ]
}

/// Whether the topic's `max.message.bytes` is above the highest batch limit, and so acts as that limit.
pub(crate) fn has_capped_batch_limit(topic: &Topic) -> bool {
    // The stored property is outdated if the native API has lowered the limit since.
    topic.config.max_batch_bytes == limits::LARGE_BATCH_BYTES_MAX
        && topic.properties.get(MAX_MESSAGE_BYTES).is_some_and(|value| exceeds_batch_cap(value))
}

fn exceeds_batch_cap(value: &str) -> bool {
    value.trim().parse().is_ok_and(|bytes: u32| bytes > limits::LARGE_BATCH_BYTES_MAX)
}

fn cleanup(policy: &str) -> Result<Cleanup, Refusal> {
    if !items(policy).all(|item| matches!(item, "compact" | "delete")) {
        return Err(invalid(format!("{CLEANUP_POLICY} is {}: it may list compact and delete", quoted(policy))));
    }

    let has = |wanted| items(policy).any(|item| item == wanted);
    if !has("compact") {
        return Ok(Cleanup::Delete);
    }
    Ok(if has("delete") { Cleanup::Both } else { Cleanup::Compact })
}

fn find(name: &str) -> Result<&'static Key, Refusal> {
    Key::find(name).ok_or_else(|| invalid(format!("there is no topic config {}", quoted(name))))
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The settings and the ignored names. Also checks that the configs are shown again as they were set.
    fn set(text: &str) -> Result<(TopicConfig, Option<String>), Refusal> {
        let node = Config::default();
        let mut configs = TopicConfigs::new(&node, TopicConfig::default());
        text.split(' ')
            .filter_map(|pair| pair.split_once('='))
            .try_for_each(|(name, value)| configs.set(name, value))?;
        let settings = configs.settings()?;
        assert_eq!(TopicConfigs::agreeing(&node, settings, configs.overrides.clone()).overrides, configs.overrides);
        assert_eq!(TopicConfigs::new(&node, settings).settings(), Ok(settings));
        Ok((settings, configs.ignored()))
    }

    #[test]
    fn each_time_config_has_its_setting() {
        let text = "message.timestamp.type=LogAppendTime busbar.retention.by=record_time min.compaction.lag.ms=3 \
                    max.compaction.lag.ms=4 message.timestamp.before.max.ms=0 message.timestamp.after.max.ms=2";
        let times = TimeConfig {
            stamps_append_time: true,
            retains_by_record_time: true,
            timestamp_before_max_ms: Some(0),
            timestamp_after_max_ms: Some(2),
            min_compaction_lag_ms: Some(3),
            max_compaction_lag_ms: Some(4),
        };
        assert_eq!(set(text), Ok((TopicConfig { times, ..TopicConfig::default() }, None)));
        assert!(set("min.compaction.lag.ms=5 max.compaction.lag.ms=4").is_err());
    }

    #[test]
    fn the_configs_of_kafka_2_and_3_are_accepted() {
        let text = "message.format.version=2.8-IV1 message.downconversion.enable=true \
                    message.timestamp.difference.max.ms=5 message.timestamp.after.max.ms=2";
        let (config, ignored) = set(text).unwrap();

        assert_eq!(config.times.timestamp_before_max_ms, Some(5));
        assert_eq!(config.times.timestamp_after_max_ms, Some(2));
        assert_eq!(ignored.as_deref(), Some("message.format.version"));
    }

    #[test]
    fn the_configs_of_kafka_4_4_are_accepted_but_not_listed_by_default() {
        for (name, value) in [
            ("errors.deadletterqueue.group.enable", "true"),
            ("max.decompressed.message.bytes", "2147483639"),
            ("remote.copy.lag.bytes", "5"),
            ("remote.copy.lag.ms", "5"),
        ] {
            assert_eq!(set(&format!("{name}={value}")).unwrap().1.as_deref(), Some(name));
            assert!(!Key::find(name).unwrap().is_in_kafka_4(), "{name}");
        }
    }

    #[test]
    fn a_batch_limit_is_kept_or_refused() {
        for (bytes, want) in [(0, Some(1)), (100, Some(100)), (64 << 20, Some(64 << 20)), ((64 << 20) + 1, None)] {
            let settings = set(&format!("max.message.bytes={bytes}"));
            assert_eq!(settings.ok().map(|(config, _)| config.max_batch_bytes), want);
        }
    }

    #[test]
    fn lists_of_throttled_replicas_always_fit() {
        let names = ["leader", "follower"].map(|side| format!("{side}.replication.throttled.replicas"));
        let node = Config::default();
        // With 5,000 partitions each list fits, but not both.
        for (partitions, is_kept) in [(3000, true), (5000, false), (10_000, false)] {
            let list = (0..partitions).map(|partition| format!("{partition}:1")).collect::<Vec<_>>().join(",");
            let mut configs = TopicConfigs::new(&node, TopicConfig::default());
            configs.set(&names[0], &list).unwrap();
            configs.edit_list(&names[1], &list, true).unwrap();
            configs.edit_list(&names[1], "0:1", true).unwrap();
            for name in &names {
                assert_eq!(configs.overrides[name], if is_kept { &list } else { ALL_REPLICAS });
            }
        }
    }

    #[test]
    fn a_key_index_is_shown_and_outlasts_an_omission() {
        let indexed = TopicConfig { key_index: true, ..TopicConfig::default() };
        assert_eq!(set("busbar.key.index=true"), Ok((indexed, None)));

        let node = Config::default();
        let mut configs = TopicConfigs::new(&node, indexed);
        assert_eq!(configs.overrides[KEY_INDEX], "true");
        assert!(configs.reset(KEY_INDEX).is_err());
        configs.replace(std::iter::empty()).unwrap();
        assert_eq!(configs.checked_settings(), Ok(indexed));

        configs.set(LOCAL_RETENTION_MS, "5").unwrap();
        assert_eq!(configs.checked_settings().unwrap_err().message, TopicConfig::KEY_INDEX_NEEDS_LOCAL_RECORDS);
    }

    #[test]
    fn named_groups_have_a_minimum_age_and_need_a_plain_topic() {
        let node = Config::default();
        let settings = |pairs: &[(&str, &str)]| {
            let mut configs = TopicConfigs::new(&node, TopicConfig::default());
            pairs.iter().try_for_each(|(name, value)| configs.set(name, value))?;
            configs.checked_settings()
        };
        let groups = (RETENTION_GROUPS, "billing, audit");
        let limited = settings(&[groups, (RETENTION_BYTES, "5")]).unwrap();
        assert_eq!(limited.retention_min_age_ms, Some(86_400_000));
        assert_eq!(limited.retention_at(0).bytes, None);
        assert_eq!(limited.refusing_bytes(), Some(5));
        assert_eq!(settings(&[groups, (RETENTION_MIN_AGE_MS, "0")]).unwrap().retention_min_age_ms, Some(0));
        assert_eq!(settings(&[(RETENTION_GROUPS, ""), (RETENTION_MIN_AGE_MS, "0")]), Ok(TopicConfig::default()));

        let many = vec!["g"; RETENTION_GROUPS_MAX + 1].join(",");
        for (other, fault) in [
            ((CLEANUP_POLICY, "compact"), "compaction or a key index"),
            ((CLEANUP_POLICY, "compact,delete"), "compaction or a key index"),
            ((KEY_INDEX, "true"), "compaction or a key index"),
            ((CLEANUP_POLICY, ""), "needs cleanup.policy delete"),
            ((RETENTION_GROUPS, "a\u{7}"), "no group's name"),
            ((RETENTION_GROUPS, many.as_str()), "at most 32"),
        ] {
            let refusal = settings(&[groups, other]).unwrap_err();
            assert!(refusal.message.contains(fault), "{refusal}");
        }
    }

    #[test]
    fn an_empty_cleanup_policy_keeps_everything() {
        assert_eq!(set("cleanup.policy= retention.ms=5"), Ok((TopicConfig::default(), None)));
    }
}
