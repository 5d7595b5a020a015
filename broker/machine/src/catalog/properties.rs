//! A topic's properties: the configs that Kafka clients have set, as text. The catalog only stores them. What Busbar
//! acts on is also in the topic's [`TopicConfig`], which wins.
//!
//! Invariant: properties are bounded for each topic and in total, because the catalog's snapshot travels in one message.

use std::collections::BTreeMap;

use busbar_proto::{Reason, Refusal, TopicId};
use serde::{Deserialize, Serialize};

use super::{Catalog, Outcome, Partition, Topic, TopicConfig, refusal};

/// The bytes of one topic's properties.
const TOPIC_BYTES_MAX: usize = 2 << 10;
/// The bytes of all topics' properties.
const TOTAL_BYTES_MAX: usize = 2 << 20;
/// What JSON adds to each property.
const PUNCTUATION_BYTES: usize = 6;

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

impl Catalog {
    pub(super) fn reconfigure_topic(&mut self, wanted: Reconfiguration) -> Result<Outcome, Refusal> {
        let topic = self.require_user_topic(&wanted.name, Some(wanted.id))?;
        let (id, changes) = (topic.id, topic.changes.count());
        if topic.changes.includes(wanted.number) {
            return Ok(Outcome::TopicAltered { id, changes });
        }
        if changes != wanted.after_changes {
            return Ok(Outcome::TopicChangedMeanwhile { changes });
        }
        self.check_reconfiguration(topic, &wanted.config, &wanted.properties)?;
        let Some(topic) = self.topics.get_mut(&id) else { unreachable!("topic {id} was just looked up") };
        (topic.config, topic.properties) = (wanted.config, wanted.properties);
        topic.changes.record(wanted.number);
        self.version += 1;
        Ok(Outcome::TopicAltered { id, changes: changes + 1 })
    }

    /// Checks that `topic` may get these settings and properties.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`]; [`Reason::LimitReached`] if all topics together would have too many properties.
    pub fn check_reconfiguration(
        &self,
        topic: &Topic,
        config: &TopicConfig,
        properties: &Properties,
    ) -> Result<(), Refusal> {
        let (name, before) = (&topic.name, &topic.config);
        let invalid = |fault: &str| Err(refusal(Reason::InvalidArgument, format!("topic '{name}' {fault}")));
        if (config.replicas, config.durability) != (before.replicas, before.durability) {
            return invalid("keeps the replica count and the durability that it was created with");
        }
        if config.cleanup.compacts() && !topic.earlier_counts.is_empty() {
            return invalid("has grown and can't be compacted, because a key may have records in two partitions");
        }
        if config.cleanup.compacts() && self.sets_of(topic).any(Partition::is_shared) {
            return invalid("can't be compacted, because its partitions share Raft groups: create a compacted topic");
        }
        config.validate()?;
        self.check_properties(properties, &topic.properties)
    }

    /// Checks that `new` may take the place of `old`.
    pub(super) fn check_properties(&self, new: &Properties, old: &Properties) -> Result<(), Refusal> {
        if !are_valid(new) {
            let message = format!(
                "a topic's configs may have {TOPIC_BYTES_MAX} bytes of printable ASCII, without quotes and backslashes"
            );
            return Err(refusal(Reason::InvalidArgument, message));
        }
        let added = bytes(new).saturating_sub(bytes(old));
        let total = || self.topics.values().map(|topic| bytes(&topic.properties)).sum::<usize>();
        if added > 0 && total() + added > TOTAL_BYTES_MAX {
            let message = format!("the configs of all topics would exceed {TOTAL_BYTES_MAX} bytes: set fewer");
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }
}

/// Only characters that JSON does not escape are allowed, so that `bytes` is the stored size.
pub(super) fn are_valid(properties: &Properties) -> bool {
    let is_plain = |text: &str| text.bytes().all(|byte| matches!(byte, b' '..=b'~') && !b"\"\\".contains(&byte));
    bytes(properties) <= TOPIC_BYTES_MAX && properties.iter().all(|(name, value)| is_plain(name) && is_plain(value))
}

fn bytes(properties: &Properties) -> usize {
    properties.iter().map(|(name, value)| name.len() + value.len() + PUNCTUATION_BYTES).sum()
}
