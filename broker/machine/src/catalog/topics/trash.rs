//! The trash: deleted topics that keep their replicas for a time, so that an undelete is exact. From feature level 15.
//!
//! ```text
//!   exists ── Delete ──▶ in the trash ─┬─ Undelete ──▶ exists, with the same id
//!                                      └─ Purge ─────▶ gone; its waiting dead letters are set aside
//! ```
//! A deleted topic with a backup is also among the [`DeletedTopics`](crate::catalog::DeletedTopics) from the start. So
//! the bucket can bring it back after an early purge.
//!
//! Invariants:
//! - A topic in the trash is in neither index of [`Topics`]. So no ordinary lookup finds it, and its name is free.
//! - It counts against no limit. The nodes purge the oldest while it would: see [`Catalog::trash_beyond_limits`].

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{GroupId, NodeId, Reason, Refusal, TopicId, TopicName, derived::name_before_suffix, limits};
use serde::{Deserialize, Serialize};

use super::{NameChange, PARTITIONS_MAX, Spare, Topic, Topics, check_not_reserved, parse_name, properties};
use crate::catalog::{Applied, Catalog, Changed, Outcome, PlacedSet, Room, Unchanged, refusal};

/// The most topics in the trash. The bucket keeps as many deleted topics.
const TRASH_TOPICS_MAX: usize = limits::TOPICS_MAX / 2;

/// A change of the trash. Each may be repeated or late. The serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TrashCommand {
    /// Moves a topic into the trash, with the topics that [move with it](Topics::moving_with). For one of those that is
    /// in the trash already, records that its own deletion was asked for.
    Delete(Deletion),
    /// Takes a topic out of the trash, with those that were deleted with it.
    Undelete {
        /// The topic's id.
        id: TopicId,
        /// See [`Trashed::version`].
        version: u64,
        /// The name that it gets; checked when it is applied.
        name: String,
        /// The nodes that get no replica, if the topic needs more to match its owners.
        unreachable: Vec<NodeId>,
        /// The limit on each node's replicas.
        node_replicas_max: u32,
    },
    /// Removes a topic in the trash for good, with those that were deleted with it.
    Purge {
        /// The topic's id.
        id: TopicId,
        /// See [`Trashed::version`].
        version: u64,
        /// Those of the topics that stay, under names that only administrators can use.
        set_aside: Vec<TopicId>,
    },
}

/// The deletion of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deletion {
    /// The topic's name.
    pub name: String,
    /// The topic's id.
    pub id: TopicId,
    /// A random number from the proposer. A command with the same number is a retry.
    pub number: u64,
    /// Who deletes it.
    pub principal: String,
    /// The proposer's clock, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// The owned topics that stay, because the principal may not delete them.
    pub spared: Vec<TopicId>,
}

/// A topic in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trashed {
    /// The topic, under its last name.
    pub topic: Topic,
    /// The topic that the deletion named: this one, or an owner.
    pub deleted_with: TopicId,
    /// The first version of the catalog that lacks the topic. It tells two deletions of one topic apart.
    pub version: u64,
    /// When it was deleted, in milliseconds since the Unix epoch.
    pub deleted_ms: i64,
    /// The principal that deleted it.
    pub deleted_by: String,
    /// Whether a request has named this topic itself. Otherwise nobody has asked to delete its dead letters.
    pub was_named: bool,
    /// Whether another topic has got its name since, or that of the topic that it was deleted with.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_superseded: bool,
}

impl Trashed {
    /// Whether the topic was not just deleted with an owner.
    pub fn is_root(&self) -> bool {
        self.deleted_with == self.topic.id
    }
}

impl Topics {
    /// The topics in the trash, by id.
    pub fn trash(&self) -> &BTreeMap<TopicId, Trashed> {
        &self.trash
    }

    /// The topics in the trash that were not just deleted with an owner, oldest first.
    pub fn deletions(&self) -> Vec<&Trashed> {
        let mut roots: Vec<&Trashed> = self.trash.values().filter(|trashed| trashed.is_root()).collect();
        roots.sort_by_key(|trashed| trashed.version);
        roots
    }

    /// A topic in the trash, and then those that were deleted with it, by name.
    pub fn deleted_with(&self, id: TopicId) -> Vec<&Trashed> {
        let mut family: Vec<&Trashed> =
            self.trash.values().filter(|trashed| trashed.topic.id == id || trashed.deleted_with == id).collect();
        // A derived name begins with its owner's.
        family.sort_by(|a, b| a.topic.name.cmp(&b.topic.name));
        family
    }

    /// The newest topic in the trash that `is_named` selects, if it has only been deleted with an owner. Once the owner's
    /// name has had another topic, a request means that topic's dead letters, and must not reach the earlier ones.
    pub fn deleted_only_with_owner(&self, is_named: impl Fn(&Topic) -> bool) -> Option<&Topic> {
        let found = self.trash.values().filter(|it| is_named(&it.topic)).max_by_key(|it| it.version)?;
        (!found.was_named && !found.is_superseded).then_some(&found.topic)
    }

    /// Records in the trash that the topic `id` has just got its name. That must outlast the topic and its name.
    pub(super) fn supersede_namesakes(&mut self, id: TopicId) {
        let Some(topic) = self.by_id(id) else { return };
        let namesakes: BTreeSet<TopicId> =
            self.trash.values().filter(|it| it.topic.name == topic.name).map(|it| it.topic.id).collect();
        for trashed in self.trash.values_mut() {
            trashed.is_superseded |= namesakes.contains(&trashed.topic.id) || namesakes.contains(&trashed.deleted_with);
        }
    }

    /// Like [`Self::by_id`], but also finds a topic in the trash. For the upkeep of replicas, never for a client.
    pub fn stored_by_id(&self, id: TopicId) -> Option<&Topic> {
        self.by_id(id).or_else(|| Some(&self.trash.get(&id)?.topic))
    }

    /// Like [`Self::iter`], followed by the topics in the trash. For the upkeep of replicas, never for a client.
    pub fn iter_stored(&self) -> impl Iterator<Item = &Topic> {
        self.iter().chain(self.trash.values().map(|trashed| &trashed.topic))
    }

    /// The topic that has taken the name of the owner from which the name of `topic` is derived. A restored topic does
    /// not count, because it may be that owner under a new id.
    fn successor_of_owner(&self, topic: &Topic) -> Option<&Topic> {
        let origin = self.by_name(name_before_suffix(topic.name.as_str())?)?;
        let link = self.ownership().link_of_name(topic.id)?;
        let is_foreign = link.role.is_part_of_owner() && link.owner != Some(origin.id);
        (is_foreign && !origin.config.remote.was_restored()).then_some(origin)
    }
}

/// Queries.
impl Catalog {
    /// Whether a Raft group belongs to a topic in the trash.
    pub fn is_in_trash(&self, group: GroupId) -> bool {
        self.placement.set(group).is_some_and(|set| self.topics.trash.contains_key(&set.topic))
    }

    /// The sets of the topics that are not in the trash.
    pub fn live_sets(&self) -> impl Iterator<Item = &PlacedSet> {
        self.placement.sets().filter(|set| !self.topics.trash.contains_key(&set.topic))
    }

    /// The sets of the topics in the trash.
    pub fn trashed_sets(&self) -> impl Iterator<Item = &PlacedSet> {
        self.topics.trash.values().flat_map(|trashed| self.placement.sets_of(&trashed.topic))
    }

    /// The oldest deletions that must be purged, so that all topics together are within the cluster's limits.
    pub fn trash_beyond_limits(&self, node_replicas_max: u32) -> Vec<TopicId> {
        // Each array has the topics in the trash, and then all topics, partitions, replicas and bytes of configs.
        let size_of = |topic: &Topic| {
            let replicas = self.placement.sets_of(topic).map(|set| set.target().len()).sum();
            [1, 1, topic.partitions.len(), replicas, properties::bytes(&topic.properties)]
        };
        let mut sizes = BTreeMap::<(u64, TopicId), Vec<[usize; 5]>>::new();
        for trashed in self.topics.trash.values() {
            sizes.entry((trashed.version, trashed.deleted_with)).or_default().push(size_of(&trashed.topic));
        }

        let nodes = self.nodes.eligible(&[]).len().max(1);
        let configs = self.topics.property_usage();
        let replicas_max = nodes.saturating_mul(node_replicas_max as usize);
        let limits = [TRASH_TOPICS_MAX, limits::TOPICS_MAX, PARTITIONS_MAX, replicas_max, configs.limit];
        let live_replicas = self.live_sets().map(|set| set.target().len()).sum();
        let mut used = [0, self.topics.count(), self.topics.partition_count(), live_replicas, configs.used];

        // The newest deletions get the room that is left.
        let mut surplus = Vec::new();
        for ((_, id), family) in sizes.into_iter().rev() {
            for size in family {
                used.iter_mut().zip(size).for_each(|(used, added)| *used += added);
            }
            if used.iter().zip(limits).any(|(used, limit)| *used > limit) {
                surplus.push(id);
            }
        }
        surplus.reverse();
        surplus
    }

    /// Checks an undelete without applying it. Returns the names of the topics that come back, with that of `id` first.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn check_undelete(&self, id: TopicId, version: u64, name: &str) -> Result<Vec<NameChange>, Refusal> {
        let Some(root) = self.topics.trash.get(&id).filter(|root| root.version == version && root.is_root()) else {
            return Err(refusal(Reason::UnknownTopic, format!("topic {id} is no longer in the trash")));
        };
        let name = parse_name(name)?;
        check_not_reserved(&name, self.feature_level)?;
        let family: Vec<&Topic> = self.topics.deleted_with(id).into_iter().map(|trashed| &trashed.topic).collect();
        let changes = NameChange::of_family(&root.topic, family.iter().copied().filter(|it| it.id != id), &name)?;

        // What an earlier topic of this name has left behind makes way.
        let leftovers = self.topics.leftovers_of(name.as_str());
        let makes_way = |other: &Topic| {
            leftovers.iter().any(|it| it.id == other.id) && other.left_over_from.is_some_and(|from| from != other.id)
        };
        for NameChange { to, .. } in &changes {
            if self.topics.by_name(to.as_str()).is_some_and(|other| !makes_way(other)) {
                let message = format!("topic '{to}' exists: delete it, or undelete under another name with --as");
                return Err(refusal(Reason::TopicExists, message));
            }
        }

        // Rights follow derived names, so the successor's readers would get the records of an earlier topic.
        if let Some(successor) = self.topics.successor_of_owner(&root.topic).filter(|_| root.topic.name == name) {
            let message = format!(
                "topic '{}' exists, but '{name}' belongs to an earlier topic of that name: undelete under another name \
                 with --as",
                successor.name
            );
            return Err(refusal(Reason::TopicExists, message));
        }

        let partitions: usize = family.iter().map(|topic| topic.partitions.len()).sum();
        if self.topics.count() + family.len() > Room::Reserve.of(limits::TOPICS_MAX)
            || self.topics.partition_count() + partitions > Room::Reserve.of(PARTITIONS_MAX)
        {
            let message = "the cluster has its maximum of topics or partitions: delete some that are no longer needed";
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(changes)
    }
}

/// Commands.
impl Catalog {
    pub(in crate::catalog) fn apply_to_trash(&mut self, command: TrashCommand) -> Result<Applied, Refusal> {
        match command {
            TrashCommand::Delete(deletion) => self.move_to_trash(deletion),
            TrashCommand::Undelete { id, version, name, unreachable, node_replicas_max } => {
                self.undelete(id, version, &name, Spare { unreachable: &unreachable, max: Some(node_replicas_max) })
            }
            TrashCommand::Purge { id, version, set_aside } => self.purge(id, version, &set_aside),
        }
    }

    fn move_to_trash(&mut self, deletion: Deletion) -> Result<Applied, Refusal> {
        let Deletion { name, id, number, principal, now_ms, spared } = deletion;
        let outcome = Outcome::TopicDeleted { id };
        if let Some(trashed) = self.topics.trash.get_mut(&id) {
            let was_named = std::mem::replace(&mut trashed.was_named, true);
            return Ok(Applied::changed_if(!was_named, outcome));
        }
        // A late retry must not delete the topic again after its undelete.
        if self.topics.is_deleted(id) || self.topics.by_id(id).is_some_and(|topic| topic.changes.includes(number)) {
            return Ok(Unchanged(outcome));
        }

        let topic = self.topics.require_user(&name, Some(id))?;
        // A restore can't pause, and its source has all that the topic would lose.
        if topic.config.remote.is_restoring {
            return self.delete_topic_by(&name, id, principal);
        }

        let name = topic.name.clone();
        let opts_out = topic.origin_opted_out || topic.config.remote.backup == super::Backup::Off;
        let mut family = vec![self.resolved(topic)];
        for owned in self.topics.moving_with(id).into_iter().filter_map(|owned| self.topics.by_id(owned)) {
            let is_owner_deleted =
                self.topics.owners_of(owned.id).all(|(owner, _)| family.iter().any(|it| it.id == owner.id));
            if is_owner_deleted && !spared.contains(&owned.id) && !owned.config.remote.is_restoring {
                family.push(self.resolved(owned));
            }
        }
        family.iter().try_for_each(|topic| self.policies.check_topic_deletion(topic.name.as_str()))?;
        self.deleted_topics.check_room(&family)?;

        let version = self.version + 1;
        self.topics.record_change(id, number);
        for resolved in &family {
            let member = resolved.id;
            self.deleted_topics.insert(resolved, version, self.feature_level);
            self.deleted_topics.note_deleter(member, version, principal.clone());
            self.deleted_topics.restorable.entry(member).and_modify(|topic| {
                topic.deleted_ms = Some(now_ms);
                // A restore from the bucket must not give an owned topic to another topic of its owner's name.
                topic.left_over_from = if member == id { topic.left_over_from } else { Some(id) };
            });

            let Some(topic) = self.topics.take_out(member) else { continue };
            let trashed = Trashed {
                topic,
                deleted_with: id,
                version,
                deleted_ms: now_ms,
                deleted_by: principal.clone(),
                was_named: member == id,
                is_superseded: false,
            };
            self.topics.trash.insert(member, trashed);
        }
        // A topic with a derived name stays if it has another owner. The name's next topic must not take it over.
        self.mark_leftovers(id, &name, opts_out);
        Ok(Changed(outcome))
    }

    fn undelete(&mut self, id: TopicId, version: u64, name: &str, spare: Spare<'_>) -> Result<Applied, Refusal> {
        let outcome = Outcome::TopicCreated { id };
        if self.topics.by_id(id).is_some_and(|topic| topic.name.as_str() == name) {
            return Ok(Unchanged(outcome));
        }

        let changes = self.check_undelete(id, version, name)?;
        self.set_leftovers_aside(&parse_name(name)?, Some(id));
        // Only if a leftover could not be given another name. A panic would stop every node.
        if changes.iter().any(|change| self.topics.ids.contains_key(&change.to)) {
            let message = format!("a topic that '{name}' needs the name of exists: undelete under another name");
            return Ok(Changed(refusal(Reason::TopicExists, message).into()));
        }

        for NameChange { id, to, .. } in &changes {
            self.take_from_trash(*id, to.clone());
        }
        // Dead letters may come back without their owner. The next topic of the owner's name must not take them over.
        let is_derived = self.topics.ownership().link_of_name(id).is_some();
        if is_derived && self.topics.by_id(id).is_some_and(|topic| topic.left_over_from.is_none()) {
            self.topics.mark_if_orphaned(id);
        }
        self.follow_names(&changes);
        for change in &changes {
            self.keep_if_origin_is_back(change.id);
        }
        // An owner hands its changes down only to the topics that exist.
        if self.topics.owners_of(id).next().is_some() {
            self.inherit_all(id, spare);
        }
        Ok(Changed(outcome))
    }

    fn purge(&mut self, id: TopicId, version: u64, set_aside: &[TopicId]) -> Result<Applied, Refusal> {
        let outcome = Outcome::TopicDeleted { id };
        let Some(root) = self.topics.trash.get(&id).filter(|root| root.version == version) else {
            if self.topics.stored_by_id(id).is_none() {
                return Ok(Unchanged(Outcome::AlreadyPurged));
            }
            return Err(refusal(Reason::FailedPrecondition, format!("topic {id} was undeleted meanwhile")));
        };

        let origin = root.topic.name.clone();
        let members: BTreeSet<TopicId> = self.topics.deleted_with(id).iter().map(|it| it.topic.id).collect();
        let mut kept = Vec::new();
        for member in members {
            let Some(name) = self.topics.trash.get(&member).map(|trashed| trashed.topic.name.clone()) else { continue };
            let new_name = self.topics.set_aside_name(self.version, origin.as_str(), member, &name);
            if let Some(new_name) = new_name.filter(|_| member != id && set_aside.contains(&member)) {
                self.take_from_trash(member, new_name);
                // A restore of the owner from the bucket brings the topic back.
                self.topics.by_id.entry(member).and_modify(|topic| topic.left_over_from = Some(id));
                kept.push(member);
            } else if let Some(Trashed { topic, .. }) = self.topics.trash.remove(&member) {
                self.placement.remove_sets(&topic);
                self.restores.remove(member);
                self.topics.remove(member);
                self.release_relations(member, &name);
            }
        }
        self.topics.relink(&kept);
        if !kept.is_empty() {
            self.drain_set_aside();
        }
        Ok(Changed(outcome))
    }

    /// Lets a topic in the trash exist again. The name must be free.
    fn take_from_trash(&mut self, id: TopicId, name: TopicName) {
        let Some(Trashed { mut topic, .. }) = self.topics.trash.remove(&id) else { return };
        if topic.name != name {
            // Unlike a rename, this leaves no former name: a request by that name is for a deleted topic.
            topic.name = name;
            topic.was_renamed = true;
            topic.changes.record_unnumbered();
        }
        self.deleted_topics.forget(id);
        self.topics.store(topic);
    }
}
