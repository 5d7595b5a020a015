//! The topics that were restored from another cluster's bucket, and the progress of those that still are.
//!
//! A *pin* fixes the manifest and the offsets that one Raft group is restored to. A topic's *lineage* lists the topics
//! that it was restored from.
//!
//! ```text
//!   Start ──▶ Pin ─┬─▶ FinishSet, from the leader of each Raft group ─┬─▶ the topic serves clients
//!                  └─▶ FinishShard, from the leader of each shard ────┘
//! ```
//! Invariant: a topic has a [`Progress`] exactly while its settings say `is_restoring`. That never begins again.

mod command;

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{
    NodeId, Offset, PartitionId, ProducerId, Reason, Refusal, TopicId, TopicName, limits::PARTITIONS_PER_SET_MAX,
};
use serde::{Deserialize, Serialize};

pub use self::command::{ObjectCheck, OffsetPin, Origin, Pin, RestoreCommand, RestoredTopic, TopicDescription};
use super::{
    ANCESTORS_MAX, Ancestor, Applied, Catalog, Changed, FeatureLevel, Growth, NewTopic, Outcome, RelationCommand,
    Topic, TopicConfig, Topics, Unchanged, refusal, topics,
};

/// The most that is kept of a failure's cause.
pub const RESTORE_CAUSE_BYTES_MAX: usize = 1024;

/// The restored topics that still exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restores {
    origins: BTreeMap<TopicId, Origin>,
    running: BTreeMap<TopicId, Progress>,
    producer_floor: Option<ProducerId>,
    /// The ids of the clusters whose settings are restored.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    with_settings: BTreeSet<String>,
    /// The pins of the restores that have finished, from feature level 12. A topic's high watermarks can't replace
    /// the pins, because clients may have published since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    finished_pins: BTreeMap<TopicId, BTreeMap<PartitionId, Pin>>,
    /// The topics that lack records which their source had lost, from feature level 9.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    with_gaps: BTreeSet<TopicId>,
    /// See [`RestoredTopic::findings`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    findings: BTreeMap<TopicId, Vec<String>>,
}

/// What is left of a topic's restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    /// By the first partition of each Raft group.
    pub pins: BTreeMap<PartitionId, Pin>,
    /// The first partitions of the Raft groups that lack their records.
    pub sets_left: BTreeSet<PartitionId>,
    /// The shards that lack their groups' offsets.
    pub shards_left: BTreeSet<PartitionId>,
    /// See [`RestoredTopic::offset_backups`]. A node that finds fewer does not see all of the source.
    pub offset_backups: u32,
    /// See [`RestoredTopic::offset_pins`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offset_pins: Vec<OffsetPin>,
    /// The cause of the latest failure, until the next step succeeds.
    pub failure: Option<String>,
}

impl Progress {
    /// Whether every Raft group has a pin.
    pub fn is_pinned(&self) -> bool {
        self.sets_left.iter().all(|first| self.pins.contains_key(first))
    }
}

impl Restores {
    /// What a topic is a copy of, if it was restored.
    pub fn origin(&self, topic: TopicId) -> Option<&Origin> {
        self.origins.get(&topic)
    }

    /// The restores that are not complete, by new topic.
    pub fn running(&self) -> &BTreeMap<TopicId, Progress> {
        &self.running
    }

    /// What a topic's Raft groups are restored to, by first partition. `None` if the topic was created without records,
    /// or the restore finished below feature level 12.
    pub fn pins(&self, topic: TopicId) -> Option<&BTreeMap<PartitionId, Pin>> {
        self.running.get(&topic).map(|progress| &progress.pins).or_else(|| self.finished_pins.get(&topic))
    }

    /// Producer ids below this may be in restored batches. A node gives up those that it had taken before.
    pub fn producer_floor(&self) -> Option<ProducerId> {
        self.producer_floor
    }

    /// Whether the users, rules, configs and policies of this cluster have been restored.
    pub fn has_settings_of(&self, cluster: &str) -> bool {
        self.with_settings.contains(cluster)
    }

    /// Whether a topic was restored without some records, which its source had lost.
    pub fn has_gaps(&self, topic: TopicId) -> bool {
        self.with_gaps.contains(&topic)
    }

    /// What was missing or damaged in the source when a topic's restore began.
    pub fn findings(&self, topic: TopicId) -> &[String] {
        self.findings.get(&topic).map(Vec::as_slice).unwrap_or_default()
    }

    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Whether decoded restores satisfy the invariants.
    pub(super) fn is_valid(&self, topics: &Topics) -> bool {
        self.origins.keys().all(|id| topics.stored_by_id(*id).is_some())
            && self.running.keys().all(|id| self.origins.contains_key(id))
            && topics.iter().all(|topic| topic.config.remote.is_restoring == self.running.contains_key(&topic.id))
    }

    pub(super) fn remove(&mut self, topic: TopicId) {
        self.origins.remove(&topic);
        self.running.remove(&topic);
        self.finished_pins.remove(&topic);
        self.with_gaps.remove(&topic);
        self.findings.remove(&topic);
    }
}

/// The steps of a restore.
impl Catalog {
    pub(super) fn apply_restore(&mut self, command: RestoreCommand) -> Result<Applied, Refusal> {
        let is_changed = match command {
            RestoreCommand::Start(wanted) => return self.start_restore(*wanted),
            RestoreCommand::Pin { topic, pins } => self.pin(topic, pins)?,
            RestoreCommand::FinishSet { topic, first } => {
                self.advance(topic, |progress| progress.pins.contains_key(&first) && progress.sets_left.remove(&first))
            }
            RestoreCommand::FinishShard { shard, topics } => {
                let mut has_advanced = false;
                for topic in topics {
                    has_advanced |= self.advance(topic, |progress| progress.shards_left.remove(&shard));
                }
                has_advanced
            }
            RestoreCommand::FinishSettings { cluster } => self.restores.with_settings.insert(cluster),
            RestoreCommand::Fail { topic, cause } => self.record_restore_failure(topic, cause),
        };
        Ok(Applied::changed_if(is_changed, Outcome::Recorded))
    }

    /// Returns whether the recorded cause has changed.
    fn record_restore_failure(&mut self, topic: TopicId, mut cause: String) -> bool {
        let Some(progress) = self.restores.running.get_mut(&topic) else { return false };
        cause.truncate(cause.floor_char_boundary(RESTORE_CAUSE_BYTES_MAX));
        let is_changed = progress.failure.as_ref() != Some(&cause);
        progress.failure = Some(cause);
        is_changed
    }

    /// Creates the topic that a restore fills and, if the source has records, lists the steps that are left.
    fn start_restore(&mut self, wanted: RestoredTopic) -> Result<Applied, Refusal> {
        let RestoredTopic { name, id, origin, config, properties, layout, offset_backups, unreachable, .. } = wanted;
        // A retry finds the topic that its first run has created.
        if let Some(known) = self.topics.by_name(&name)
            && let Some(known_origin) = self.restores.origin(known.id)
            && known_origin.is_same(&origin)
        {
            return Ok(Unchanged(Outcome::TopicCreated { id: known.id }));
        }

        // Check the topic at its final size, before anything changes.
        let name = topics::parse_name(&name)?;
        let (partitions, raft_groups) = check_layout(&layout)?;
        let whole = NewTopic { partitions, config, properties, raft_groups: Some(raft_groups), ..NewTopic::default() };
        let room = super::Room::widest(self.feature_level);
        let topic = self.check_creation_in(room, &name, id, &whole, &unreachable, Some(wanted.node_replicas_max))?;
        self.set_leftovers_aside(&name, Some(origin.topic));
        let topic = self.place_like_source(Topic { properties: whole.properties, ..topic }, layout, &unreachable);
        if self.feature_level >= FeatureLevel::V14 {
            self.topics.mark_if_orphaned(id);
        }

        if config.remote.is_restoring {
            let sets_left = self.placement.sets_of(&topic).map(|set| set.partition).collect();
            let has_offsets = offset_backups > 0;
            let shards = if has_offsets { self.topics.groups_topic().map_or(0, Topic::partition_count) } else { 0 };
            let shards_left = (0..shards).map(PartitionId::new).collect();
            let offset_pins = wanted.offset_pins;
            let progress =
                Progress { pins: BTreeMap::new(), sets_left, shards_left, offset_backups, offset_pins, failure: None };
            self.restores.running.insert(id, progress);

            // No new producer may get an id that a restored batch has.
            if self.restores.producer_floor.is_none_or(|floor| floor < wanted.producer_floor) {
                self.restores.producer_floor = Some(wanted.producer_floor);
            }
            self.producers.skip_to(wanted.producer_floor);
        }
        if !wanted.findings.is_empty() {
            self.restores.findings.insert(id, wanted.findings);
        }

        self.restores.origins.insert(id, origin);
        Ok(Changed(Outcome::TopicCreated { id }))
    }

    /// Repeats each growth of the source, so that the same partitions share a Raft group as in the bucket. Returns the
    /// stored topic.
    fn place_like_source(&mut self, mut topic: Topic, layout: Vec<(u32, u32)>, unreachable: &[NodeId]) -> Topic {
        for (partitions, raft_groups) in layout {
            let partitions_before = topic.partition_count();
            if partitions_before > 0 {
                topic.earlier_counts.push(partitions_before);
            }
            let growth = Growth { partitions, raft_groups: Some(raft_groups), ..Growth::default() };
            self.place_topic(topic.clone(), growth, unreachable);
            topic = self.topics.by_id(topic.id).cloned().unwrap_or(topic);
        }
        topic
    }

    /// Stores the pins of the Raft groups that have none yet, by first partition. Returns whether any pin was new.
    fn pin(&mut self, topic: TopicId, pins: BTreeMap<PartitionId, Pin>) -> Result<bool, Refusal> {
        let fits = |(first, pin): (&PartitionId, &Pin)| {
            let set = self.set_of(topic, *first).filter(|set| set.partition == *first);
            set.is_some_and(|set| set.members().len() == pin.offsets().len())
                && pin.offsets().all(|range| range.start <= range.end && i64::try_from(range.end.get()).is_ok())
        };
        let are_valid = pins.iter().all(fits);
        let Some(progress) = self.restores.running.get_mut(&topic) else { return Ok(false) };
        if !are_valid {
            return Err(refusal(Reason::InvalidArgument, "a manifest's offsets do not fit the topic's partitions"));
        }

        let before = progress.pins.len();
        for (first, pin) in pins {
            progress.pins.entry(first).or_insert(pin);
        }

        let is_changed = progress.pins.len() > before;
        let has_gaps = progress.pins.values().any(|pin| pin.gaps.is_some() || pin.manifest().is_none());
        if is_changed && has_gaps && self.feature_level >= FeatureLevel::V9 {
            self.restores.with_gaps.insert(topic);
        }
        Ok(is_changed)
    }

    /// Records a step, and ends the restore after its last one. `step` returns whether it is new.
    fn advance(&mut self, topic: TopicId, step: impl FnOnce(&mut Progress) -> bool) -> bool {
        let Some(progress) = self.restores.running.get_mut(&topic) else { return false };
        if !step(progress) {
            return false;
        }

        progress.failure = None;
        if progress.sets_left.is_empty() && progress.shards_left.is_empty() {
            if self.feature_level >= FeatureLevel::V12 {
                let pins = std::mem::take(&mut progress.pins);
                self.complete_lineage(topic, &pins);
                self.restores.finished_pins.insert(topic, pins);
            }
            self.restores.running.remove(&topic);
            self.topics.finish_restore(topic);
        }
        true
    }
}

/// Checks that each growth adds partitions, and Raft groups that can hold those. Returns the total numbers of
/// partitions and of Raft groups.
fn check_layout(layout: &[(u32, u32)]) -> Result<(u32, u32), Refusal> {
    let mut partitions = 0;
    let mut raft_groups = 0;
    for &(partitions_after, added_groups) in layout {
        let added_partitions = partitions_after.saturating_sub(partitions);
        let possible_groups = added_partitions.div_ceil(PARTITIONS_PER_SET_MAX)..=added_partitions;
        if added_partitions == 0 || !possible_groups.contains(&added_groups) {
            return Err(refusal(Reason::InvalidArgument, "the partitions of the topic do not fit its Raft groups"));
        }
        partitions = partitions_after;
        raft_groups += added_groups;
    }
    Ok((partitions, raft_groups))
}

/// A topic's ancestors and companions, which `relations.rs` describes.
impl Catalog {
    /// A topic's ancestors, nearest first. The list is complete once the topic's restore has ended.
    pub fn ancestors(&self, topic: TopicId) -> impl Iterator<Item = &Ancestor> {
        self.lineages.get(&topic).into_iter().flat_map(BTreeMap::values)
    }

    /// The topics whose manifests may list objects of a deleted topic. Deleted topics count while they can be restored.
    ///
    /// The result is wider than the recorded descendants, because a restore below feature level 12 records no
    /// ancestor, and a missed reader would lose records.
    ///
    /// A restored topic may go on reading its source's objects in the bucket. So the cleanup of a deleted topic's
    /// directory checks the manifests of these topics first.
    pub fn possible_readers_of(&self, deleted: TopicId) -> Vec<(TopicId, TopicDescription)> {
        let restorable = self.deleted_topics.restorable();
        let deleted_name = restorable.get(&deleted).map(|topic| &topic.description.name);
        // A restored topic has its source's name, unless it is set aside or renamed, or is a recorded descendant.
        let may_descend = |id: TopicId, name: &TopicName, config: &TopicConfig, was_renamed: bool| {
            let is_renamed = was_renamed
                || name.as_str().starts_with(busbar_proto::derived::SET_ASIDE_PREFIX)
                || self.restores.origin(id).is_some_and(|origin| origin.topic == deleted)
                || self.ancestors(id).any(|ancestor| ancestor.id == deleted);
            config.remote.was_restored() && (is_renamed || deleted_name.is_none_or(|deleted_name| deleted_name == name))
        };

        let existing = self.topics.iter_stored().filter(|it| may_descend(it.id, &it.name, &it.config, it.was_renamed));
        let mut readers: Vec<_> = existing.map(|topic| (topic.id, TopicDescription::of(topic))).collect();

        let deleted_at = self.deleted_topics.version_of(deleted);
        for (&id, topic) in restorable {
            let description = &topic.description;
            // Only later deletions count, so that two deleted topics never wait for each other.
            if may_descend(id, &description.name, &description.config, topic.was_renamed)
                && self.deleted_topics.version_of(id) > deleted_at
            {
                readers.push((id, description.clone()));
            }
        }
        readers
    }

    pub(super) fn apply_relation(&mut self, command: RelationCommand) -> Result<Applied, Refusal> {
        let is_changed = match command {
            RelationCommand::Link(wanted) => self.link(&wanted)?,
            RelationCommand::AddCompanion { topic, companion, upload } if self.feature_level >= FeatureLevel::V15 => {
                self.link_companion(topic, &companion, upload)?
            }
            RelationCommand::AddCompanion { topic, companion, upload } => {
                if self.topics.by_id(topic).is_some() && self.topics.by_name(companion.as_str()).is_some() {
                    self.topics.companions.add(topic, companion, upload)?
                } else {
                    false
                }
            }
            RelationCommand::KeepLeftover { topic } => self.topics.keep_leftover(topic),
            RelationCommand::AddAncestor { topic, generation, ancestor } => {
                self.add_ancestor(topic, generation, ancestor)
            }
        };
        Ok(Applied::changed_if(is_changed, Outcome::Recorded))
    }

    /// Returns whether anything has changed.
    fn add_ancestor(&mut self, topic: TopicId, generation: usize, ancestor: Ancestor) -> bool {
        // Clients cache a lineage, so a lineage must not change once the topic serves.
        if !self.restores.running().contains_key(&topic) || !(1..ANCESTORS_MAX).contains(&generation) {
            return false;
        }

        let lineage = self.lineages.entry(topic).or_default();
        let Some(known) = lineage.get_mut(&generation) else {
            lineage.insert(generation, ancestor);
            return true;
        };

        let partitions_before = known.ends.len();
        for (partition, end) in ancestor.ends {
            known.ends.entry(partition).or_insert(end);
        }
        known.ends.len() > partitions_before
    }

    /// Records the source of a restore that has just ended as the topic's nearest ancestor. From feature level 12.
    pub(super) fn complete_lineage(&mut self, topic: TopicId, pins: &BTreeMap<PartitionId, Pin>) {
        let Some(origin) = self.restores.origin(topic) else { return };

        let mut ends = BTreeMap::new();
        for (&first, pin) in pins {
            let members = self.set_of(topic, first).into_iter().flat_map(|set| set.members());
            ends.extend(members.zip(pin.offsets().map(|range| range.end)));
        }

        // A record that the restore lacks is not shared with any older ancestor either.
        let lineage = self.lineages.entry(topic).or_default();
        for (partition, end) in lineage.values_mut().flat_map(|older| &mut older.ends) {
            *end = ends.get(partition).map_or(Offset::new(0), |&restored| Offset::min(restored, *end));
        }
        lineage.insert(0, Ancestor { id: origin.topic, ends });
    }

    /// Forgets a deleted topic that has nothing left in the bucket.
    pub(super) fn forget_topic(&mut self, id: TopicId) -> Applied {
        let name = self.deleted_topics.restorable().get(&id).map(|topic| topic.description.name.clone());
        let was_known = self.deleted_topics.forget(id);
        if let Some(name) = name {
            self.release_relations(id, &name);
        }
        Applied::changed_if(was_known, Outcome::Recorded)
    }

    /// Drops the relations of a deleted topic, unless the topic can be restored.
    pub(super) fn release_relations(&mut self, id: TopicId, name: &TopicName) {
        let restorable = self.deleted_topics.restorable();
        if restorable.contains_key(&id) {
            return;
        }

        self.lineages.remove(&id);
        self.erasures.forget_topic(id);
        self.topics.forget_ownership(id);
        self.topics.companions.remove_owner(id);

        let has_namesake = self.topics.by_name(name.as_str()).is_some()
            || restorable.values().any(|topic| topic.description.name == *name);
        if !has_namesake {
            self.topics.companions.remove_companion(name);
        }
    }
}
