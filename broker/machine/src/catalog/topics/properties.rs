//! A topic's properties: the configs that Kafka clients have set, as text. What Busbar acts on is also in the
//! topic's [`TopicConfig`], which wins. [`MATCH_PATTERNS`] and a retention's groups have no setting there.
//!
//! Invariant: properties are bounded for each topic and in total, because the catalog's snapshot travels in one message.

use std::collections::BTreeMap;

use busbar_proto::{Reason, Refusal, TopicId, limits};
use serde::{Deserialize, Serialize};

use super::{Room, Topic, TopicConfig, Topics, refusal};
use crate::{capacity::Usage, catalog::FeatureLevel};

/// The bytes of one topic's properties.
const TOPIC_BYTES_MAX: usize = 2 << 10;
/// The same with its lists of throttled replicas, from feature level 11. They must fit in one command.
const WITH_LISTS_BYTES_MAX: usize = 48 << 10;
/// The bytes of all topics' properties.
const TOTAL_BYTES_MAX: usize = 2 << 20;
/// What JSON adds to each property.
const PUNCTUATION_BYTES: usize = 6;

/// Stands for a list of throttled replicas that is too long to store. The move rate applies to all of them anyway.
pub const ALL_REPLICAS: &str = "*";

/// The property that says whether readers' patterns match a topic, whatever its suffix. From feature level 13.
pub const MATCH_PATTERNS: &str = busbar_proto::topic_configs::MATCH_PATTERNS;

/// Values by name.
pub type Properties = BTreeMap<String, String>;

/// Replaces a topic's settings and properties, if they are still those that the proposer has read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reconfiguration {
    /// The topic's name.
    pub name: String,
    /// The topic's id.
    pub id: TopicId,
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// The topic's count of changes when the proposer read it.
    pub after_changes: u64,
    /// The new settings. Replicas and durability must stay.
    pub config: TopicConfig,
    /// The new properties.
    pub properties: Properties,
}

impl Topic {
    /// Whether patterns may match the topic; `None` until that is chosen.
    pub fn matches_patterns(&self) -> Option<bool> {
        self.properties.get(MATCH_PATTERNS).map(|value| value != "false")
    }

    /// The topic's properties, changed so that no pattern matches the topic.
    pub fn properties_without_patterns(&self) -> Properties {
        let mut properties = self.properties.clone();
        properties.insert(MATCH_PATTERNS.to_owned(), false.to_string());
        properties
    }

    /// Whether one topic may have so many bytes of properties.
    pub fn has_room_for(properties: &Properties) -> bool {
        let size = bytes(properties);
        let lists = properties.iter().filter(|(name, _)| is_replica_list(name));
        let saved_by_shortening: usize = lists.map(|(_, list)| list.len().saturating_sub(ALL_REPLICAS.len())).sum();
        size <= WITH_LISTS_BYTES_MAX && size - saved_by_shortening <= TOPIC_BYTES_MAX
    }

    /// The topic's properties without long lists of throttled replicas, which matter only during a move.
    pub(in crate::catalog) fn lasting_properties(&self) -> Properties {
        let mut properties = self.properties.clone();
        if bytes(&properties) > TOPIC_BYTES_MAX {
            shorten_replica_lists(&mut properties);
        }
        properties
    }
}

/// Whether a property lists throttled replicas. It has no effect, but Cruise Control waits until it reads it back.
pub fn is_replica_list(name: &str) -> bool {
    name.ends_with(".replication.throttled.replicas")
}

/// Replaces the lists of throttled replicas with [`ALL_REPLICAS`].
pub fn shorten_replica_lists(properties: &mut Properties) {
    for (name, list) in properties {
        if is_replica_list(name) && !list.is_empty() {
            ALL_REPLICAS.clone_into(list);
        }
    }
}

impl Topics {
    pub(in crate::catalog) fn property_usage(&self) -> Usage {
        Usage { table: "topic_config_bytes", used: self.property_bytes, limit: TOTAL_BYTES_MAX }
    }

    /// Runs once, when the cluster reaches feature level 13. No pattern is in use yet, so no reader loses a topic.
    pub(in crate::catalog) fn exclude_companions_from_patterns(&mut self) {
        for topic in self.by_id.values_mut().filter(|topic| self.companions.contains(&topic.name)) {
            let properties = topic.properties_without_patterns();
            if Topic::has_room_for(&properties) {
                topic.properties = properties;
                topic.changes.record_unnumbered();
            }
        }
        self.recount();
    }
}

/// Checks that `new` may take the place of `old`.
pub(super) fn check(
    topics: &Topics,
    new: &Properties,
    old: &Properties,
    level: FeatureLevel,
    room: Room,
) -> Result<(), Refusal> {
    if !are_valid(new, level) {
        let message = format!(
            "a topic's configs may have {TOPIC_BYTES_MAX} bytes of printable ASCII, without quotes and backslashes"
        );
        return Err(refusal(Reason::InvalidArgument, message));
    }

    let added = bytes(new).saturating_sub(bytes(old));
    // Long lists leave half of the room to the configs that have an effect.
    let limit = if bytes(new) > TOPIC_BYTES_MAX { TOTAL_BYTES_MAX / 2 } else { room.of(TOTAL_BYTES_MAX) };
    if added > 0 && topics.property_bytes + added > limit {
        let message = format!("the configs of all topics would exceed {limit} bytes: set fewer");
        return Err(refusal(Reason::LimitReached, message));
    }
    Ok(())
}

/// Turns the properties that are stored but ignored below feature level 5 into settings.
pub(super) fn apply_deferred(topic: &mut Topic) {
    let before = topic.config;
    let lag_ms = topic.properties.get("max.compaction.lag.ms").and_then(|value| value.parse::<u64>().ok());
    if let Some(lag_ms) = lag_ms.filter(|&ms| ms < i64::MAX.unsigned_abs()) {
        topic.config.times.max_compaction_lag_ms = Some(lag_ms);
    }

    // Any other limit was set later, through the native API.
    if before.max_batch_bytes == limits::BATCH_BYTES_MAX
        && let Some(value) = topic.properties.get_mut("max.message.bytes")
        && let Some(bytes) = value.parse::<u32>().ok().filter(|&bytes| bytes > before.max_batch_bytes)
    {
        topic.config.max_batch_bytes = bytes.min(limits::LARGE_BATCH_BYTES_MAX);
        *value = topic.config.max_batch_bytes.to_string();
    }
    if topic.config != before {
        topic.changes.record_unnumbered();
    }
}

/// Only characters that JSON does not escape are allowed, so that `bytes` is the stored size.
pub(super) fn are_valid(properties: &Properties, level: FeatureLevel) -> bool {
    let is_plain = |text: &str| text.bytes().all(|byte| matches!(byte, b' '..=b'~') && !b"\"\\".contains(&byte));
    let fits =
        if level >= FeatureLevel::V11 { Topic::has_room_for(properties) } else { bytes(properties) <= TOPIC_BYTES_MAX };
    fits && properties.iter().all(|(name, value)| is_plain(name) && is_plain(value))
}

pub(in crate::catalog) fn bytes(properties: &Properties) -> usize {
    properties.iter().map(|(name, value)| name.len() + value.len() + PUNCTUATION_BYTES).sum()
}
