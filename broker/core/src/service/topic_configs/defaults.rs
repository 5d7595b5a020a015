//! The cluster's defaults for new topics. They are stored as configs of all brokers. Pure.
//!
//! Invariant: a default is copied into a topic at its creation, or when a Kafka client resets the config. So a change
//! of a default touches no existing topic.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::catalog::{
    Backup, Catalog, ConfigChange, Entity, EntityConfigs, MAX_BATCH_BYTES_MIN, Role, Topic, TopicConfig,
};
use busbar_proto::{Reason, Refusal, TopicName, limits, topic_configs::means_forever};

use super::{
    TopicConfigs,
    keys::{
        BACKUP, Kind, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, MAX_MESSAGE_BYTES, REMOTE_STORAGE, RETENTION_BYTES,
        RETENTION_GROUPS, RETENTION_MIN_AGE_MS, RETENTION_MS,
    },
    remote,
};
use crate::{config::Config, queue::settings::is_chosen_for_dead_letters, service::validate::quoted};

/// Stands for the number of replicas, which is no config of a topic.
pub const REPLICAS: &str = "replicas";
/// Where the defaults are stored.
pub const ALL_BROKERS: Entity = Entity::Broker(String::new());

/// One default.
pub struct DefaultKey {
    /// The broker config that sets it.
    pub name: &'static str,
    /// The topic config that it supplies.
    pub config: &'static str,
    pub kind: Kind,
}

/// Local retention is last, because it depends on the others.
pub const DEFAULT_KEYS: &[DefaultKey] = &[
    DefaultKey { name: "default.replication.factor", config: REPLICAS, kind: Kind::Int(1) },
    DefaultKey { name: "log.retention.ms", config: RETENTION_MS, kind: Kind::Long(-1) },
    DefaultKey { name: "log.retention.bytes", config: RETENTION_BYTES, kind: Kind::Long(-1) },
    DefaultKey { name: "message.max.bytes", config: MAX_MESSAGE_BYTES, kind: Kind::Int(MAX_BATCH_BYTES_MIN as i32) },
    DefaultKey { name: "busbar.remote.storage.enable", config: REMOTE_STORAGE, kind: Kind::Boolean },
    DefaultKey { name: "log.local.retention.ms", config: LOCAL_RETENTION_MS, kind: Kind::Long(-2) },
    DefaultKey { name: "log.local.retention.bytes", config: LOCAL_RETENTION_BYTES, kind: Kind::Long(-2) },
];

impl DefaultKey {
    pub fn find(name: &str) -> Option<&'static Self> {
        DEFAULT_KEYS.iter().find(|key| key.name == name)
    }

    /// The stored form of a value: 0 or 1 for a flag, and two's complement for a negative number.
    ///
    /// # Errors
    /// No topic could be created with it.
    pub fn encode(&self, node: &Config, text: &str) -> Result<u64, Refusal> {
        let invalid = |wanted: String| {
            Refusal::new(Reason::InvalidArgument, format!("{} is {}: it must be {wanted}", self.name, quoted(text)))
        };
        let value = self.kind.normalize(text).map_err(invalid)?;
        let number: i64 = value.parse().unwrap_or(i64::from(value == "true"));

        let max: i64 = match self.config {
            REPLICAS => limits::REPLICAS_MAX.into(),
            MAX_MESSAGE_BYTES => limits::LARGE_BATCH_BYTES_MAX.into(),
            _ => i64::MAX,
        };
        match (self.config, number) {
            (REMOTE_STORAGE, 1) => remote::check_available(node).map(|()| 1),
            // To Busbar's flags 0 is forever, and to Kafka no time at all.
            (RETENTION_MS | RETENTION_BYTES, 0) => Err(invalid("above 0, or -1 for no limit".to_owned())),
            _ if number > max => Err(invalid(format!("at most {max}"))),
            _ => Ok(number as u64),
        }
    }
}

/// The defaults as one version of the catalog has them.
pub struct TopicDefaults {
    configs: Arc<EntityConfigs>,
    /// The existing topic that these defaults are for, if it holds dead letters, replays or a journal.
    owned: Option<TopicName>,
}

impl TopicDefaults {
    pub fn of(catalog: &Catalog) -> Self {
        Self { configs: catalog.entity_configs().clone(), owned: None }
    }

    /// Like [`Self::of`], for a topic that may exist, and may have been chosen for dead letters.
    pub(crate) fn for_topic(catalog: &Catalog, name: &str) -> Self {
        let topics = catalog.topics();
        let is_owned =
            |topic: &&Topic| topics.ownership().links_of(topic.id).iter().any(|link| link.role.is_part_of_owner());
        Self { owned: topics.by_name(name).filter(is_owned).map(|topic| topic.name.clone()), ..Self::of(catalog) }
    }

    /// A default, if it is set.
    pub fn get(&self, key: &DefaultKey) -> Option<String> {
        let stored = self.configs.get(&ALL_BROKERS, key.name)?;
        Some(if matches!(key.kind, Kind::Boolean) { (stored != 0).to_string() } else { (stored as i64).to_string() })
    }

    /// The defaults that are set, by the name of the topic's config.
    pub(crate) fn by_config(&self) -> BTreeMap<String, String> {
        DEFAULT_KEYS.iter().filter_map(|key| Some((key.config.to_owned(), self.get(key)?))).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.by_config().is_empty()
    }

    pub fn replicas(&self) -> Option<u32> {
        self.by_config().get(REPLICAS)?.parse().ok()
    }

    /// The change that lifts those retention limits of a topic that equal their defaults; `None` if it has none.
    pub(crate) fn lifted_retention(&self, config: &TopicConfig) -> Option<ConfigChange> {
        let defaults = self.by_config();
        // In a change, 0 is no limit.
        let lifted = |name: &str, limit: Option<u64>| (*defaults.get(name)? == limit?.to_string()).then_some(0);
        let change = ConfigChange {
            retention_bytes: lifted(RETENTION_BYTES, config.retention_bytes),
            retention_ms: lifted(RETENTION_MS, config.retention_ms),
            max_batch_bytes: None,
        };
        (change != ConfigChange::default()).then_some(change)
    }

    /// Adds the defaults to the configs of a new topic. A default is skipped if the config is set or named in `stated`,
    /// if the default is negative (no limit), or if it does not suit the topic.
    pub fn fill(&self, topic: &str, configs: &mut TopicConfigs<'_>, stated: &[String]) -> Result<(), Refusal> {
        let is_stated = |name: &str| stated.iter().any(|it| it == name);
        // The native API states "forever" by naming the config and leaving it unset.
        let is_forever = is_stated(RETENTION_MS) && !configs.overrides().contains_key(RETENTION_MS);
        self.fill_with(topic, configs, |name, default| {
            let is_lifted = is_forever && name == RETENTION_BYTES;
            (!is_stated(name) && !is_lifted).then_some(default)
        })
    }

    /// Gives the configs that a request has `deleted` their defaults, which may shorten the retention.
    pub fn fill_deleted(&self, topic: &str, configs: &mut TopicConfigs<'_>, deleted: &[&str]) -> Result<(), Refusal> {
        self.fill_with(topic, configs, |name, default| deleted.contains(&name).then_some(default))
    }

    /// Gives the configs that AlterConfigs has left out their defaults. Tools leave out what they don't know, so an
    /// omission does nothing irreversible: a longer retention stays, and no upload is turned on.
    pub fn fill_omitted(&self, topic: &str, configs: &mut TopicConfigs<'_>) -> Result<(), Refusal> {
        let before = *configs.base();
        if before.remote.backup == Backup::Off && !configs.overrides().contains_key(BACKUP) {
            configs.set(BACKUP, "false")?;
        }
        // Without its groups, the topic's size limit would delete unfinished records.
        configs.keep(RETENTION_GROUPS);
        configs.keep(RETENTION_MIN_AGE_MS);
        self.fill_with(topic, configs, |name, default| {
            let limit_before = match name {
                RETENTION_MS => before.retention_ms,
                RETENTION_BYTES => before.retention_bytes,
                LOCAL_RETENTION_MS => before.remote.local_retention_ms,
                LOCAL_RETENTION_BYTES => before.remote.local_retention_bytes,
                REMOTE_STORAGE => return before.remote.has_remote_storage().then_some(default),
                _ => return Some(default),
            };
            // A topic that had no limit gets none.
            let longer = limit_before?.max(default.parse().ok()?);
            // The native API takes higher limits than a config can express.
            Some(longer.min(i64::MAX.unsigned_abs()).to_string())
        })
    }

    /// Sets each unset config to the value that `choose` returns for its name and default, if the value suits the topic.
    fn fill_with(
        &self,
        topic: &str,
        configs: &mut TopicConfigs<'_>,
        choose: impl Fn(&str, String) -> Option<String>,
    ) -> Result<(), Refusal> {
        // A limit by size would delete the records of a topic that is to keep them forever.
        let is_forever = configs.overrides().get(RETENTION_MS).is_some_and(|value| means_forever(value));
        for key in DEFAULT_KEYS {
            if configs.overrides().contains_key(key.config) || (is_forever && key.config == RETENTION_BYTES) {
                continue;
            }
            let Some(default) = self.get(key) else { continue };
            // A negative default is no limit, which an unset config means already.
            if default.starts_with('-') {
                continue;
            }

            let Some(value) = choose(key.config, default) else { continue };
            if self.suits(topic, configs, key, &value)? {
                configs.set(key.config, &value)?;
            }
        }
        Ok(())
    }

    /// Whether a default is valid and harmless for a topic with these configs.
    fn suits(&self, topic: &str, configs: &TopicConfigs<'_>, key: &DefaultKey, value: &str) -> Result<bool, Refusal> {
        let number: u64 = value.parse().unwrap_or_default();
        let settings = configs.settings()?;
        // A compacted topic stays whole on the nodes' disks, and so does one with a key index.
        let is_tiered = settings.moves_records_to_bucket();

        Ok(match key.config {
            // An expired key would look absent, and its history would lose its start.
            RETENTION_MS | RETENTION_BYTES if settings.key_index => false,
            // Only a limit that is stated for the topic may win over an unfinished record, or refuse publishes.
            RETENTION_MS | RETENTION_BYTES if settings.follows_groups() => false,
            // A dead letter is often the last copy of its record, so it must not expire by default.
            RETENTION_MS | RETENTION_BYTES => configs.deletes() && !self.is_for_dead_letters(topic),
            // A dead letter must also fit, so a default may only raise the limit of its topic.
            MAX_MESSAGE_BYTES => number > u64::from(settings.max_batch_bytes) || !self.is_for_dead_letters(topic),
            REMOTE_STORAGE => value == "true" && settings.remote.backup != Backup::Off,
            LOCAL_RETENTION_MS => is_tiered && settings.retention_ms.is_none_or(|total| number <= total),
            LOCAL_RETENTION_BYTES => is_tiered && settings.retention_bytes.is_none_or(|total| number <= total),
            // The number of replicas is no config.
            _ => false,
        })
    }

    /// Whether a topic holds dead letters, their replays, or the journal of those.
    fn is_for_dead_letters(&self, topic: &str) -> bool {
        self.owned.as_ref().is_some_and(|owned| owned.as_str() == topic)
            || Role::of_name(topic).is_some_and(|(role, _)| role.is_part_of_owner())
            || is_chosen_for_dead_letters(&self.configs, topic)
    }
}
