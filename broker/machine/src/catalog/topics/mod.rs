//! The cluster's topics: their names and settings, and the Raft group of each partition.
//!
//! Invariants: names and ids are unique, and a delayed command neither recreates a deleted topic nor changes a newer
//! one of the same name.

mod changes;
mod companions;
mod config;
mod erased;
mod group_retention;
mod key_index;
mod leftovers;
mod ownership;
mod patterns;
mod properties;
mod remote;
mod rename;
mod times;
mod topic;
mod trash;

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::{GroupId, PartitionId, Reason, Refusal, TopicId, TopicName, limits};

pub use self::{
    changes::{Changes, ConfigChange},
    companions::{CompanionUpload, Companions},
    config::{Cleanup, Durability, MAX_BATCH_BYTES_MIN, TopicConfig},
    group_retention::SealKey,
    ownership::{Link, Linking, OWNERS_PER_COMMAND_MAX, Ownership, Role, Stated, Tie},
    properties::{ALL_REPLICAS, MATCH_PATTERNS, Properties, Reconfiguration, is_replica_list, shorten_replica_lists},
    remote::{Backup, RemoteConfig, UPLOAD_WITHIN_MS_MIN},
    rename::{NameChange, Rename, RenamedTopics},
    times::TimeConfig,
    topic::{Growth, NewTopic, Topic, TopicKind},
    trash::{Deletion, TrashCommand, Trashed},
};
pub(super) use self::{ownership::Spare, properties::bytes as property_bytes};
use super::{Applied, Changed, FeatureLevel, Outcome, PlacedSet, Room, Unchanged, ensure, refusal};
use crate::codec::DecodeError;

/// Partitions of all topics together.
pub const PARTITIONS_MAX: usize = 100_000;
/// The reserved topic whose partitions are the shards of consumer groups.
pub const GROUPS_TOPIC: &str = "__groups";
/// Names that no user's topic may have: [`GROUPS_TOPIC`], the label for further topics in metrics, and those that
/// Kafka's tools take for internal.
pub const RESERVED_NAMES: [&str; 6] =
    [GROUPS_TOPIC, "__other", "__cluster_metadata", "__consumer_offsets", "__share_group_state", "__transaction_state"];
/// Below feature level 5, all names with this prefix are reserved.
const RESERVED_PREFIX: &str = "__";
/// Number of deleted topic ids that are remembered. This is ample, because commands are delayed by seconds at most.
const DELETED_TOPICS_KEPT: usize = 1_000;

/// All topics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    ids: BTreeMap<TopicName, TopicId>,
    /// The deleted topics that still have their replicas. They are in none of the other fields.
    trash: BTreeMap<TopicId, Trashed>,
    /// Ids of the most recently deleted topics, oldest first.
    deleted: VecDeque<TopicId>,
    pub(super) companions: Companions,
    ownership: ownership::Source,
    /// Totals over `by_id`, so that a new topic visits no others.
    partition_count: usize,
    property_bytes: usize,
}

impl Topics {
    /// Every topic, by name, including internal ones.
    pub fn iter(&self) -> impl Iterator<Item = &Topic> {
        self.ids.values().filter_map(|id| self.by_id.get(id))
    }

    /// The topic of that name.
    pub fn by_name(&self, name: &str) -> Option<&Topic> {
        self.by_id(*self.ids.get(name)?)
    }

    /// The topic of that id.
    pub fn by_id(&self, id: TopicId) -> Option<&Topic> {
        self.by_id.get(&id)
    }

    /// The topic whose partitions are the shards of consumer groups, once there is one.
    pub fn groups_topic(&self) -> Option<&Topic> {
        self.by_name(GROUPS_TOPIC).filter(|topic| topic.kind == TopicKind::Groups)
    }

    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The number of partitions of all topics.
    pub fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// The topic with this name.
    ///
    /// # Errors
    /// [`Reason::UnknownTopic`].
    pub fn require(&self, name: &str) -> Result<&Topic, Refusal> {
        self.by_name(name).ok_or_else(|| self.unknown(name))
    }

    /// Like [`Self::require`], but treats internal topics as unknown, because clients may not use them.
    ///
    /// # Errors
    /// [`Reason::UnknownTopic`].
    pub fn require_records(&self, name: &str) -> Result<&Topic, Refusal> {
        let found = self.by_name(name).filter(|topic| topic.kind == TopicKind::Records);
        found.ok_or_else(|| self.unknown(name))
    }

    /// The error for an unknown topic, with a suggestion if a name is close.
    pub fn unknown(&self, name: &str) -> Refusal {
        self.unknown_among(name, |_| true)
    }

    /// Like [`Self::unknown`], but suggests only a name for which `is_visible` holds.
    pub fn unknown_among(&self, name: &str, is_visible: impl Fn(&str) -> bool) -> Refusal {
        let shown: String = name.chars().take(busbar_proto::limits::TOPIC_NAME_BYTES_MAX).collect();
        if let Some(renamed) = self.renamed_from(name).filter(|topic| is_visible(topic.name.as_str())) {
            return renamed.not_under(name);
        }
        let advice = match self.closest_name_among(&shown, is_visible) {
            Some(closest) => format!("did you mean '{closest}'?"),
            None => "list the topics, or create it".to_owned(),
        };
        refusal(Reason::UnknownTopic, format!("there is no topic '{shown}': {advice}"))
    }

    /// The name of the topic that was probably meant: at most a third of the characters differ.
    pub fn closest_name(&self, name: &str) -> Option<&str> {
        self.closest_name_among(name, |_| true)
    }

    /// Checks that `topic` may get these settings and properties.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`]; [`Reason::LimitReached`] if all topics together would have too many properties.
    pub(super) fn check_reconfiguration(
        &self,
        topic: &Topic,
        config: &TopicConfig,
        properties: &Properties,
        level: FeatureLevel,
    ) -> Result<(), Refusal> {
        let name = &topic.name;
        let before = &topic.config;
        let invalid = |fault: &str| Err(refusal(Reason::InvalidArgument, format!("topic '{name}' {fault}")));
        if (config.replicas, config.durability) != (before.replicas, before.durability) {
            return invalid("keeps the replica count and the durability that it was created with");
        }
        if let Some(fault) = before.key_index_change_fault(config).or_else(|| before.remote_change_fault(config)) {
            return invalid(fault);
        }

        let is_simple = topic.earlier_counts.is_empty() && topic.groups().count() == topic.partitions.len();
        if config.cleanup.compacts() && !is_simple && level < FeatureLevel::V5 {
            return invalid(
                "can be compacted only from feature level 5, because it has grown or its partitions share Raft groups: \
                 upgrade all nodes",
            );
        }

        config.validate()?;
        if config.follows_groups() {
            level.require(FeatureLevel::V15)?;
        }
        properties::check(self, properties, &topic.properties, level, Room::Limit)
    }

    /// The topics of a snapshot. They have no partitions until [`Self::restore_partitions`].
    pub(super) fn restore(
        topics: Vec<Topic>,
        trashed: Vec<Trashed>,
        deleted: VecDeque<TopicId>,
    ) -> Result<Self, DecodeError> {
        let mut by_id = BTreeMap::new();
        let mut ids = BTreeMap::new();
        for topic in topics {
            let id = topic.id;
            let name = &topic.name;
            ensure(ids.insert(name.clone(), id).is_none(), "topic name", name)?;
            ensure(topic.config.replicas > 0 && topic.config.validate().is_ok(), "configuration of topic", name)?;
            ensure(properties::are_valid(&topic.properties, FeatureLevel::LATEST), "properties of topic", name)?;
            ensure(topic.changes.is_valid(), "changes of topic", name)?;
            ensure(by_id.insert(id, topic).is_none(), "topic id", id)?;
        }

        let mut trash = BTreeMap::new();
        for trashed in trashed {
            let Topic { id, config, .. } = trashed.topic;
            ensure(config.replicas > 0 && config.validate().is_ok(), "configuration of deleted topic", id)?;
            ensure(!by_id.contains_key(&id) && trash.insert(id, trashed).is_none(), "topic id", id)?;
        }
        let have_roots = trash.values().all(|it: &Trashed| trash.get(&it.deleted_with).is_some_and(Trashed::is_root));
        ensure(have_roots, "trash", "a topic lacks the one that it was deleted with")?;

        let are_gone = deleted.iter().all(|id| !by_id.contains_key(id) && !trash.contains_key(id));
        ensure(are_gone && deleted.len() <= DELETED_TOPICS_KEPT, "deleted topics", deleted.len())?;
        Ok(Self { by_id, ids, trash, deleted, ..Self::default() })
    }

    /// Rebuilds each topic's list of Raft groups from a snapshot's *sets*: the partitions that share a group.
    ///
    /// Each partition of a topic must be in exactly one set, and a topic's groups ascend with their first partitions.
    pub(super) fn restore_partitions<'a>(
        &mut self,
        sets: impl Iterator<Item = &'a PlacedSet>,
    ) -> Result<(), DecodeError> {
        let mut by_topic: BTreeMap<TopicId, Vec<(PartitionId, GroupId, bool)>> = BTreeMap::new();
        for set in sets {
            let partitions = by_topic.entry(set.topic).or_default();
            for partition in set.members() {
                let starts_set = partition == set.partition;
                partitions.push((partition, set.group, starts_set));
            }
        }

        for topic in self.by_id.values_mut().chain(self.trash.values_mut().map(|trashed| &mut trashed.topic)) {
            let mut partitions = by_topic.remove(&topic.id).unwrap_or_default();
            partitions.sort_unstable();

            // The catalog's own group has a lower id than any set.
            let mut highest_group = GroupId::CATALOG;
            for (expected, (partition, group, starts_set)) in (0..).zip(partitions) {
                let is_group_in_order = if starts_set { group > highest_group } else { group <= highest_group };
                ensure(partition.get() == expected && is_group_in_order, "partition number of group", group)?;
                highest_group = highest_group.max(group);
                topic.partitions.push(group);
            }
            ensure(!topic.partitions.is_empty(), "topic without partitions", &topic.name)?;
            ensure(topic.has_valid_counts(), "earlier partition counts of topic", &topic.name)?;
        }

        self.recount();
        Ok(())
    }

    /// The arguments of [`Self::restore`].
    pub(super) fn stored(&self) -> (Vec<Topic>, VecDeque<TopicId>) {
        (self.by_id.values().cloned().collect(), self.deleted.clone())
    }

    pub(super) fn is_deleted(&self, id: TopicId) -> bool {
        self.deleted.contains(&id)
    }

    /// Looks up the user topic to delete or alter. `expected` keeps a retried or delayed command from affecting a newer
    /// topic with the same name.
    pub(super) fn require_user(&self, name: &str, expected: Option<TopicId>) -> Result<&Topic, Refusal> {
        let topic = self.require(name)?;
        if topic.kind != TopicKind::Records {
            let message =
                format!("topic '{name}' is internal: it holds the consumer groups and can't be changed or deleted");
            return Err(refusal(Reason::InvalidName, message));
        }
        if expected.is_some_and(|expected| expected != topic.id) {
            let message = format!("topic '{name}' was deleted and created again: the new topic is left unchanged");
            return Err(refusal(Reason::UnknownTopic, message));
        }
        Ok(topic)
    }

    /// Checks what does not depend on the nodes.
    pub(super) fn check_creation(
        &self,
        name: &TopicName,
        id: TopicId,
        wanted: &NewTopic,
        level: FeatureLevel,
        room: Room,
    ) -> Result<(), Refusal> {
        if self.ids.contains_key(name) {
            return Err(refusal(Reason::TopicExists, format!("topic '{name}' exists: choose another name")));
        }
        self.check_new(name, id, wanted.partitions, room)?;
        wanted.config.validate()?;
        if wanted.config.key_index {
            level.require(FeatureLevel::V14)?;
        }
        if wanted.config.follows_groups() {
            level.require(FeatureLevel::V15)?;
        }
        properties::check(self, &wanted.properties, &Properties::new(), level, room)
    }

    /// Like [`Self::check_creation`], for the topic of the shards. Returns its name.
    pub(super) fn check_shards(&self, id: TopicId, shards: u32, room: Room) -> Result<TopicName, Refusal> {
        let name = parse_name(GROUPS_TOPIC)?;
        if self.ids.contains_key(&name) {
            let message = format!(
                "topic '{name}' was created by a user, but the cluster needs that name: copy its records, then delete it"
            );
            return Err(refusal(Reason::TopicExists, message));
        }
        self.check_new(&name, id, shards, room).map(|()| name)
    }

    /// Like [`Self::check_creation`], for growth to `partitions`.
    pub(super) fn check_growth(
        &self,
        topic: &Topic,
        partitions: u32,
        level: FeatureLevel,
        room: Room,
    ) -> Result<(), Refusal> {
        topic.require_restored()?;
        topic.check_keys_stay(partitions)?;
        topic.check_may_grow(partitions, level)?;
        check_partition_count(&topic.name, partitions)?;
        self.check_partitions_left(&topic.name, partitions - topic.partition_count(), room)
    }

    /// Stores a new or grown topic that has passed its check.
    pub(super) fn store(&mut self, topic: Topic) {
        self.ids.insert(topic.name.clone(), topic.id);
        self.partition_count += topic.partitions.len();
        self.property_bytes += properties::bytes(&topic.properties);
        if let Some(replaced) = self.by_id.insert(topic.id, topic) {
            self.subtract(&replaced);
        }
    }

    pub(super) fn remove(&mut self, id: TopicId) {
        self.take_out(id);
        self.deleted.push_back(id);
        if self.deleted.len() > DELETED_TOPICS_KEPT {
            self.deleted.pop_front();
        }
    }

    pub(super) fn alter(
        &mut self,
        name: &str,
        expected_id: Option<TopicId>,
        number: u64,
        change: ConfigChange,
        level: FeatureLevel,
    ) -> Result<Applied, Refusal> {
        let topic = self.require_user(name, expected_id)?;
        let id = topic.id;
        if topic.changes.includes(number) {
            return Ok(Unchanged(Outcome::TopicAltered { id, changes: topic.changes.count() }));
        }

        topic.require_restored()?;
        let config = change.apply(name, topic.config, level)?;
        // A default retention is lifted before the topic gets such a link, so that states nothing.
        let is_chosen = |link: &Link| link.role.is_part_of_owner() && link.tie >= Tie::Approved;
        let states_forever = level >= FeatureLevel::V15
            && change.retention_ms == Some(0)
            && self.ownership().links_of(id).iter().any(is_chosen);
        let Some(topic) = self.by_id.get_mut(&id) else { unreachable!("topic '{name}' was just looked up") };
        topic.stated.keeps_all |= states_forever;
        topic.config = config;
        topic.changes.record(number);
        Ok(Changed(Outcome::TopicAltered { id, changes: topic.changes.count() }))
    }

    /// Replaces a topic's settings and properties, unless the command is a retry or another change has come first.
    pub(super) fn reconfigure(&mut self, wanted: Reconfiguration, level: FeatureLevel) -> Result<Applied, Refusal> {
        let topic = self.require_user(&wanted.name, Some(wanted.id))?;
        let id = topic.id;
        let changes = topic.changes.count();
        if topic.changes.includes(wanted.number) {
            return Ok(Unchanged(Outcome::TopicAltered { id, changes }));
        }
        if changes != wanted.after_changes {
            return Ok(Unchanged(Outcome::TopicChangedMeanwhile { changes }));
        }

        self.check_reconfiguration(topic, &wanted.config, &wanted.properties, level)?;

        // The state of a restore and the `was_` flags belong to the catalog, so the proposer's values are ignored.
        let ends_compaction =
            level >= FeatureLevel::V5 && topic.config.cleanup.compacts() && !wanted.config.cleanup.compacts();
        let RemoteConfig { is_enabled, was_uploaded, is_restoring, expires_from_ms, .. } = topic.config.remote;
        let was_uploaded = was_uploaded || (is_enabled && !wanted.config.remote.is_enabled);
        let remote = RemoteConfig { was_uploaded, is_restoring, expires_from_ms, ..wanted.config.remote };
        let config =
            TopicConfig { was_compacted: topic.config.was_compacted || ends_compaction, remote, ..wanted.config };
        let Some(topic) = self.by_id.get_mut(&id) else { unreachable!("topic {id} was just looked up") };

        self.property_bytes += properties::bytes(&wanted.properties);
        self.property_bytes -= properties::bytes(&topic.properties);
        topic.config = config;
        topic.properties = wanted.properties;
        topic.changes.record(wanted.number);
        Ok(Changed(Outcome::TopicAltered { id, changes: changes + 1 }))
    }

    /// Runs once, when the cluster reaches feature level 5.
    pub(super) fn apply_deferred_properties(&mut self) {
        self.by_id.values_mut().for_each(properties::apply_deferred);
        self.recount();
    }

    pub(super) fn finish_restore(&mut self, id: TopicId) {
        self.by_id.entry(id).and_modify(|topic| topic.config.remote.is_restoring = false);
    }

    pub(super) fn set_replicas(&mut self, id: TopicId, replicas: u32) {
        self.by_id.entry(id).and_modify(|topic| topic.config.replicas = replicas);
    }

    pub(super) fn record_change(&mut self, id: TopicId, number: u64) {
        self.by_id.entry(id).and_modify(|topic| topic.changes.record(number));
    }

    /// Undoes [`Self::store`].
    fn take_out(&mut self, id: TopicId) -> Option<Topic> {
        let topic = self.by_id.remove(&id)?;
        self.ids.remove(&topic.name);
        self.subtract(&topic);
        Some(topic)
    }

    fn subtract(&mut self, topic: &Topic) {
        self.partition_count -= topic.partitions.len();
        self.property_bytes -= properties::bytes(&topic.properties);
    }

    fn recount(&mut self) {
        self.partition_count = self.by_id.values().map(|topic| topic.partitions.len()).sum();
        self.property_bytes = self.by_id.values().map(|topic| properties::bytes(&topic.properties)).sum();
    }

    fn closest_name_among(&self, name: &str, is_visible: impl Fn(&str) -> bool) -> Option<&str> {
        let differences_max = (name.chars().count() / 3).max(1);
        let names = self.iter().filter(|topic| topic.kind == TopicKind::Records).map(|topic| topic.name.as_str());
        let near = names.filter(|known| {
            // A cheap filter: the difference in length alone can rule a name out.
            known.len().abs_diff(name.len()) <= differences_max * 4
        });
        near.map(|known| (strsim::osa_distance(&known.to_lowercase(), &name.to_lowercase()), known))
            .filter(|&(differences, known)| differences <= differences_max && is_visible(known))
            .min()
            .map(|(_, known)| known)
    }

    fn check_new(&self, name: &TopicName, id: TopicId, partitions: u32, room: Room) -> Result<(), Refusal> {
        // A delayed duplicate of the command must not recreate a deleted topic.
        if self.deleted.contains(&id) || self.trash.contains_key(&id) {
            let message = format!("topic '{name}' was already created and then deleted: create it again");
            return Err(refusal(Reason::UnknownTopic, message));
        }
        if let Some(other) = self.by_id.get(&id) {
            let message = format!("the id generated for '{name}' already belongs to '{}': try again", other.name);
            return Err(refusal(Reason::InvalidArgument, message));
        }

        check_partition_count(name, partitions)?;
        if self.by_id.len() >= room.of(limits::TOPICS_MAX) {
            let message = format!(
                "the cluster has the maximum of {} topics: delete one that is no longer needed",
                limits::TOPICS_MAX
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        self.check_partitions_left(name, partitions, room)
    }

    fn check_partitions_left(&self, name: &TopicName, partitions: u32, room: Room) -> Result<(), Refusal> {
        let left = room.of(PARTITIONS_MAX).saturating_sub(self.partition_count());
        if partitions as usize > left {
            let message = format!(
                "topic '{name}' needs {partitions} partitions, but only {left} of the cluster's {PARTITIONS_MAX} are \
                 left: use fewer, or delete topics that are no longer needed"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }
}

pub(super) fn parse_name(name: &str) -> Result<TopicName, Refusal> {
    name.parse().map_err(|error| refusal(Reason::InvalidName, format!("topic name refused: {error}")))
}

/// Whether the name is free only from feature level 5.
fn was_reserved(name: &str) -> bool {
    name.starts_with(RESERVED_PREFIX) && !RESERVED_NAMES.contains(&name)
}

pub(super) fn check_not_reserved(name: &TopicName, level: FeatureLevel) -> Result<(), Refusal> {
    let rule = match name.as_str() {
        name if RESERVED_NAMES.contains(&name) => "it is reserved",
        name if was_reserved(name) && level < FeatureLevel::V5 => "names that begin with __ are reserved below level 5",
        _ => return Ok(()),
    };
    Err(refusal(Reason::InvalidName, format!("topic name '{name}' refused: {rule}")))
}

fn check_partition_count(name: &TopicName, partitions: u32) -> Result<(), Refusal> {
    let most = limits::PARTITIONS_PER_TOPIC_MAX;
    if (1..=most).contains(&partitions) {
        return Ok(());
    }
    let message = format!("topic '{name}' can't have {partitions} partitions: it may have 1 to {most}");
    Err(refusal(Reason::InvalidArgument, message))
}
