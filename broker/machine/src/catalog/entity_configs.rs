//! What Kafka's tools have set for groups, brokers and clients. The settings of a group's queue are texts, and all other
//! values numbers. The proposer checks their names and ranges, so a new config needs no feature level.
//!
//! Invariants: an entity without configs is not stored. A late copy of a recent command does not undo a newer one.

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::{Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::{FeatureLevel, refusal};
use crate::capacity::{self, Usage, family, with_reserve};

/// The bytes of all entities and their configs.
const TOTAL_BYTES_MAX: usize = 1 << 20;
/// About what JSON adds to each entity and to each config's name.
const OVERHEAD_BYTES: usize = 32;
/// The commands whose retries are recognized.
const RECENT_COMMANDS_MAX: usize = 256;

/// The setting that names a queue's dead-letter topic.
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// With a topic's name after it: the dead-letter topic to which a queue's chooser was allowed to copy its records.
pub const DEAD_LETTER_APPROVAL: &str = "busbar.dead.letter.approved.";

/// What has configs. It need not exist. An empty name stands for the default of its kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Entity {
    /// A consumer group.
    Group(String),
    /// A node, by its id.
    Broker(String),
    /// The clients that have a quota.
    Clients {
        /// The clients' principal, unless all share the quota.
        user: Option<String>,
        /// The clients' `client.id`, unless all share the quota.
        client_id: Option<String>,
    },
}

/// One entity's values, by name.
pub type EntityValues = BTreeMap<String, u64>;

/// The settings of a group's queue, by name.
pub type QueueTexts = BTreeMap<String, String>;

/// Changes the configs of one entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntityChange {
    /// The entity.
    pub entity: Entity,
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// The new values. `None` removes one.
    pub values: BTreeMap<String, Option<u64>>,
    /// The same for the settings of a group's queue. They need feature level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub texts: BTreeMap<String, Option<String>>,
}

/// The configs of all entities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntityConfigs {
    /// Sorted. JSON has no map with such keys.
    entities: Vec<(Entity, EntityValues)>,
    recent_commands: VecDeque<u64>,
    /// By group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    queues: BTreeMap<String, QueueTexts>,
}

impl EntityConfigs {
    /// One value, if it is set.
    pub fn get(&self, entity: &Entity, name: &str) -> Option<u64> {
        self.entities[self.position(entity).ok()?].1.get(name).copied()
    }

    /// All values of an entity, if it has any.
    pub fn values(&self, entity: &Entity) -> Option<&EntityValues> {
        Some(&self.entities[self.position(entity).ok()?].1)
    }

    /// The settings of the groups' queues, by group.
    pub fn queues(&self) -> &BTreeMap<String, QueueTexts> {
        &self.queues
    }

    /// The entities that have numbers.
    pub fn iter(&self) -> impl Iterator<Item = &(Entity, EntityValues)> {
        self.entities.iter()
    }

    /// How full the table is.
    pub fn usage(&self) -> Usage {
        let used = self.iter().map(bytes).chain(self.queues.iter().map(queue_bytes)).sum();
        Usage { table: "config_bytes", used, limit: TOTAL_BYTES_MAX }
    }

    /// Checks that a group has configs, or may get its first. The proposer does that, because a restore must be able to
    /// fill the reserve in any order.
    ///
    /// # Errors
    /// [`Reason::LimitReached`].
    pub fn check_room_for(&self, group: &str) -> Result<(), Refusal> {
        if self.queues.contains_key(group) || self.position(&Entity::Group(group.to_owned())).is_ok() {
            return Ok(());
        }

        let wanted = family(group);
        let numbers = self.iter().filter(|(entity, _)| matches!(entity, Entity::Group(name) if family(name) == wanted));
        let texts = self.queues.iter().filter(|(name, _)| family(name) == wanted);
        let own = numbers.map(bytes).chain(texts.map(queue_bytes)).sum();
        if capacity::admits(TOTAL_BYTES_MAX, self.usage().used, own) {
            return Ok(());
        }
        Err(capacity::no_room("the settings of groups", group, "they outlast their groups, so reset unused ones"))
    }

    /// Removes a queue's settings if they equal `expected`, and returns whether they did.
    pub(super) fn forget_queue(&mut self, group: &str, expected: &QueueTexts) -> bool {
        self.queues.get(group) == Some(expected) && self.queues.remove(group).is_some()
    }

    /// Replaces the old names of topics in the queues' settings. Otherwise a queue would create its dead-letter topic
    /// again, and the next topic of an old name would inherit an approval.
    pub(super) fn follow_topic_names(&mut self, names: &BTreeMap<&str, &str>) {
        let after = |name: &str| names.get(name).copied().unwrap_or(name).to_owned();
        for texts in self.queues.values_mut() {
            if let Some(target) = texts.get_mut(DEAD_LETTER_TOPIC) {
                *target = after(target);
            }

            let approvals = Vec::from_iter(texts.extract_if(.., |key, _| key.starts_with(DEAD_LETTER_APPROVAL)));
            for (key, target) in approvals {
                let source = &key[DEAD_LETTER_APPROVAL.len()..];
                // An approval under a new name is left from a deleted topic.
                if !names.values().any(|new| *new == source) {
                    texts.insert(format!("{DEAD_LETTER_APPROVAL}{}", after(source)), after(&target));
                }
            }
        }
        self.queues.retain(|_, texts| !texts.is_empty());
    }

    /// The entity's index in `entities`, or as the error the index at which to insert it.
    fn position(&self, entity: &Entity) -> Result<usize, usize> {
        self.entities.binary_search_by(|(known, _)| known.cmp(entity))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.entities.is_empty() && self.queues.is_empty() && self.recent_commands.is_empty()
    }

    /// Whether decoded configs satisfy the invariants.
    pub(super) fn is_valid(&self) -> bool {
        self.entities.is_sorted_by(|a, b| a.0 < b.0) && self.iter().all(|(_, values)| !values.is_empty())
    }

    /// Changes an entity's numbers and queue settings, and returns whether the command is new. The new values are
    /// computed on copies, so that a command which exceeds the size limit changes nothing.
    pub(super) fn apply(&mut self, change: EntityChange, level: FeatureLevel) -> Result<bool, Refusal> {
        let EntityChange { entity, number, values, texts } = change;
        if self.recent_commands.contains(&number) {
            return Ok(false);
        }

        let position = self.position(&entity);
        let old_values = position.ok().map(|at| &self.entities[at].1);
        let new_values = with_changes(old_values, values);

        // Only a group has a queue.
        let group = if let Entity::Group(name) = &entity { Some(name.clone()) } else { None };
        let old_queue = group.as_ref().and_then(|name| self.queues.get(name));
        let queue = with_changes(old_queue, texts);

        let bytes_of_others = self.bytes_without(&entity, group.as_ref());
        // An entity without values is not stored.
        let entry = if new_values.is_empty() { None } else { Some((entity, new_values)) };
        let bytes_of_entry = entry.as_ref().map_or(0, bytes);
        let bytes_of_queue = group.as_ref().map_or(0, |name| queue_bytes((name, &queue)));
        let limit = if level >= FeatureLevel::V11 { with_reserve(TOTAL_BYTES_MAX) } else { TOTAL_BYTES_MAX };
        if bytes_of_others + bytes_of_entry + bytes_of_queue > limit {
            let message = "the quotas and the configs of groups and brokers would exceed 1 MiB: remove some";
            return Err(refusal(Reason::LimitReached, message));
        }

        match (position, entry) {
            (Ok(at), Some(entry)) => self.entities[at] = entry,
            (Ok(at), None) => drop(self.entities.remove(at)),
            (Err(at), Some(entry)) => self.entities.insert(at, entry),
            (Err(_), None) => {}
        }
        match group {
            Some(name) if queue.is_empty() => drop(self.queues.remove(&name)),
            Some(name) => drop(self.queues.insert(name, queue)),
            None => {}
        }

        self.recent_commands.push_front(number);
        self.recent_commands.truncate(RECENT_COMMANDS_MAX);
        Ok(true)
    }

    /// The table's bytes, without the values of `entity` and the queue settings of `group`.
    fn bytes_without(&self, entity: &Entity, group: Option<&String>) -> usize {
        let of_entities: usize = self.iter().filter(|(other, _)| other != entity).map(bytes).sum();
        let of_queues: usize = self.queues.iter().filter(|(name, _)| Some(*name) != group).map(queue_bytes).sum();
        of_entities + of_queues
    }
}

/// A copy of the `old` configs with the changes applied. A change to `None` removes a config.
fn with_changes<T: Clone>(
    old: Option<&BTreeMap<String, T>>,
    changes: BTreeMap<String, Option<T>>,
) -> BTreeMap<String, T> {
    let mut configs = old.cloned().unwrap_or_default();
    for (name, change) in changes {
        match change {
            Some(value) => configs.insert(name, value),
            None => configs.remove(&name),
        };
    }
    configs
}

fn bytes((entity, values): &(Entity, EntityValues)) -> usize {
    let names = match entity {
        Entity::Group(name) | Entity::Broker(name) => name.len(),
        Entity::Clients { user, client_id } => user.iter().chain(client_id).map(String::len).sum(),
    };
    OVERHEAD_BYTES + names + values.keys().map(|name| OVERHEAD_BYTES + name.len()).sum::<usize>()
}

fn queue_bytes((group, texts): (&String, &QueueTexts)) -> usize {
    let bytes: usize = texts.iter().map(|(name, text)| OVERHEAD_BYTES + name.len() + text.len()).sum();
    if texts.is_empty() { 0 } else { OVERHEAD_BYTES + group.len() + bytes }
}
