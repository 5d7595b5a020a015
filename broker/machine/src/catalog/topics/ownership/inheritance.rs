//! The settings in which an owned topic follows its owners: the backup, the replicas and the batch limit.
//!
//! A setting is handed down when an owner changes it, and when a link is made. So the order of creation does not
//! matter, and the rise to feature level 15 changes nothing. Of several owners the safest value counts.
//!
//! Invariants:
//! - A setting that the topic states stays. So do its retention, its cleanup and its key index.
//! - Only a topic that holds nothing but its owners' records loses a backup or replicas.
//! - The batch limit never falls, because an owner keeps the records that were published under a higher one.
//!
//! Apply only ends backups. A controller starts them, because only a node knows whether there is a bucket.

use std::collections::{BTreeSet, VecDeque};

use busbar_proto::{GroupId, NodeId, Refusal, TopicId, limits, topic_configs::BACKUP};
use serde::{Deserialize, Serialize};

use super::{Role, Tie};
use crate::catalog::{
    Applied, Backup, Catalog, Command, FeatureLevel, Load, RemoteConfig, ReplicaChange, Room, Topic, TopicKind, Topics,
    topics::times::is_default,
};

/// The room for a dead letter's own headers. Apply uses it, so it can change only with a feature level.
const LETTER_HEADER_BYTES: u32 = 4 << 10;

/// The settings that a topic has stated for itself, from feature level 15. A change to the value that it would inherit
/// takes the statement back. A backup is stated by its config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Stated {
    /// The number of replicas.
    #[serde(skip_serializing_if = "is_default")]
    pub replicas: bool,
    /// The largest batch.
    #[serde(skip_serializing_if = "is_default")]
    pub batch_limit: bool,
    /// That dead letters or replays stay for ever, also the settled ones. The settings can't tell, because such a topic
    /// has no retention by default.
    #[serde(skip_serializing_if = "is_default")]
    pub keeps_all: bool,
}

/// Where further replicas can go.
#[derive(Clone, Copy)]
pub(in crate::catalog) struct Spare<'a> {
    pub(in crate::catalog) unreachable: &'a [NodeId],
    /// The limit on each node's replicas.
    pub(in crate::catalog) max: Option<u32>,
}

impl Topics {
    /// Whether a topic's records are not uploaded, although neither it nor its owners have opted out.
    pub fn lacks_backup(&self, topic: &Topic) -> bool {
        topic.kind == TopicKind::Records
            && !topic.origin_opted_out
            && topic.config.remote.backup != Backup::Off
            && !self.should_be_remote(topic)
            && !self.have_owners_opted_out(topic)
    }

    /// Whether a topic is uploaded, or is about to be because an owner is, or an owner's owner.
    ///
    /// Flushes and backups of offsets count such a topic before its upload begins, so that a restored group does not
    /// skip records whose dead letters were never uploaded.
    pub fn should_be_remote(&self, topic: &Topic) -> bool {
        // Two topics may hold each other's dead letters, so the search must survive a cycle.
        let mut seen = BTreeSet::new();
        let mut pending = Vec::new();
        let mut current = topic;

        while !current.config.remote.is_enabled {
            if current.config.remote.backup != Backup::Off {
                pending.extend(self.followed(current, Role::is_part_of_owner).filter(|owner| seen.insert(owner.id)));
            }
            let Some(next) = pending.pop() else { return false };
            current = next;
        }
        true
    }

    /// The owners whose settings a topic follows, in the roles that `counts` accepts. An owner in the trash counts,
    /// because its undelete needs the topic as safe as it was.
    fn followed(&self, topic: &Topic, counts: fn(Role) -> bool) -> impl Iterator<Item = &Topic> + use<'_> {
        let links = self.ownership().links_of(topic.id).iter();
        let followed = links.filter(move |link| link.tie >= Tie::Approved && counts(link.role));
        followed.filter_map(move |link| self.stored_by_id(link.owner?))
    }

    /// Whether a topic was made for its owners' records.
    fn is_dedicated(&self, topic: &Topic) -> bool {
        self.ownership().links_of(topic.id).iter().any(|link| link.tie >= Tie::Dedicated && link.role != Role::Shadow)
    }

    /// Whether a topic may lose a backup or replicas with its owners. An owner that it does not follow may need them.
    fn may_be_weakened(&self, topic: &Topic) -> bool {
        self.is_dedicated(topic) && self.owners_of(topic.id).all(|(_, link)| link.tie >= Tie::Approved)
    }

    /// Whether a topic holds only the data of topics that have opted out of the backup. Replies carry such data too.
    fn have_owners_opted_out(&self, topic: &Topic) -> bool {
        let mut has_opt_out = false;
        let mut seen = BTreeSet::from([topic.id]);
        let mut pending = vec![topic];

        while let Some(current) = pending.pop() {
            let owners: Vec<&Topic> = self.followed(current, |role| role != Role::Shadow).collect();
            if owners.is_empty() || !self.is_dedicated(current) {
                return false;
            }
            for owner in owners {
                if owner.config.remote.is_enabled {
                    return false;
                }
                if owner.origin_opted_out || owner.config.remote.backup == Backup::Off {
                    has_opt_out = true;
                } else if seen.insert(owner.id) {
                    pending.push(owner);
                }
            }
        }
        has_opt_out
    }

    /// `first`, and all that it owns directly or not, nearest first. A shadow's target follows nothing.
    pub fn with_inheritors(&self, first: TopicId) -> Vec<TopicId> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::from([first]);
        let mut pending = VecDeque::from([first]);
        while let Some(id) = pending.pop_front() {
            found.push(id);
            let inheritors =
                self.owned_by(id).filter(|(_, link)| link.tie >= Tie::Approved && link.role != Role::Shadow);
            pending.extend(inheritors.map(|(topic, _)| topic.id).filter(|id| seen.insert(*id)));
        }
        found
    }

    /// The batch limit with which each record of a topic's owners fits; `None` if it gets no such records.
    fn inherited_batch_limit(&self, topic: &Topic) -> Option<u32> {
        let owners = self.followed(topic, |role| matches!(role, Role::DeadLetters | Role::Replays));
        let largest = owners.map(|owner| owner.config.max_batch_bytes).max()?;
        Some(largest.saturating_add(LETTER_HEADER_BYTES).min(limits::LARGE_BATCH_BYTES_MAX))
    }

    fn inherit_batch_limit(&mut self, id: TopicId) {
        let Some(topic) = self.by_id(id).filter(|it| !it.stated.batch_limit && !it.config.remote.is_restoring) else {
            return;
        };
        if let Some(bytes) = self.inherited_batch_limit(topic).filter(|bytes| *bytes > topic.config.max_batch_bytes) {
            self.edit(id, |topic| topic.config.max_batch_bytes = bytes);
        }
    }

    fn inherit_opt_out(&mut self, id: TopicId) {
        let Some(topic) = self.by_id(id) else { return };
        if self.followed(topic, |role| role != Role::Shadow).next().is_none() {
            return;
        }

        let remote = topic.config.remote;
        let opts_out = self.have_owners_opted_out(topic);
        let has_default_backup = remote.backup == Backup::On && !topic.properties.contains_key(BACKUP);
        if opts_out && has_default_backup && !remote.is_restoring && self.may_be_weakened(topic) {
            let ended = RemoteConfig {
                is_enabled: false,
                backup: Backup::Unstated,
                was_uploaded: true,
                upload_within_ms: None,
                ..remote
            };
            self.edit(id, |topic| topic.config.remote = ended);
        }
        // The topic remembers the opt-out, because it keeps the data after its owners are deleted.
        self.by_id.entry(id).and_modify(|topic| topic.origin_opted_out = opts_out);
    }

    fn edit(&mut self, id: TopicId, change: impl FnOnce(&mut Topic)) {
        if let Some(topic) = self.by_id.get_mut(&id) {
            change(topic);
            topic.changes.record_unnumbered();
        }
    }
}

impl Catalog {
    /// The most replicas of an owner that a topic follows; `None` without such an owner.
    pub fn inherited_replicas(&self, topic: &Topic) -> Option<u32> {
        self.topics.followed(topic, Role::is_part_of_owner).map(|owner| self.replicas_of(owner)).max()
    }

    /// Lets a topic that has just been created inherit, and the topics that it has come to own.
    pub(in crate::catalog) fn inherit_at_creation(&mut self, id: TopicId, spare: Spare<'_>) {
        let Some(topic) = self.topics.by_id(id).filter(|_| self.feature_level >= FeatureLevel::V15) else { return };

        // A creation does not say which values are defaults. But no default is below these.
        let least_replicas = self.inherited_replicas(topic).unwrap_or_else(|| self.nodes.default_replicas(&[]));
        let least_bytes = self.topics.inherited_batch_limit(topic).unwrap_or(limits::BATCH_BYTES_DEFAULT);
        let bytes = topic.config.max_batch_bytes;
        let stated = Stated {
            replicas: topic.config.replicas < least_replicas,
            batch_limit: bytes < least_bytes && bytes != limits::BATCH_BYTES_DEFAULT,
            keeps_all: false,
        };
        self.topics.by_id.entry(id).and_modify(|topic| topic.stated = stated);
        self.inherit_all(id, spare);
    }

    /// Lets a topic with a new link inherit, and all that it owns.
    pub(in crate::catalog) fn inherit_all(&mut self, first: TopicId, spare: Spare<'_>) {
        for id in self.topics.with_inheritors(first) {
            self.topics.inherit_opt_out(id);
            self.topics.inherit_batch_limit(id);
            self.inherit_replicas(id, None, spare);
        }
    }

    /// Runs a command that changes the settings of the topic `name`, and hands down those that it has changed.
    pub(in crate::catalog) fn change_and_hand_down(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Topics, FeatureLevel) -> Result<Applied, Refusal>,
    ) -> Result<Applied, Refusal> {
        let topics = &mut self.topics;
        let before = topics.by_name(name).map(|topic| topic.config);
        let applied = change(topics, self.feature_level)?;
        let Some((topic, before)) = topics.by_name(name).zip(before) else { return Ok(applied) };
        if self.feature_level < FeatureLevel::V15 {
            return Ok(applied);
        }

        let Topic { id, config, .. } = *topic;
        let is_own_limit = topics.inherited_batch_limit(topic) != Some(config.max_batch_bytes);
        let has_new_limit = config.max_batch_bytes != before.max_batch_bytes;
        let has_new_backup =
            (config.remote.is_enabled, config.remote.backup) != (before.remote.is_enabled, before.remote.backup);
        if has_new_limit {
            topics.by_id.entry(id).and_modify(|topic| topic.stated.batch_limit = is_own_limit);
        }
        for inheritor in topics.with_inheritors(id).into_iter().skip(1) {
            if has_new_limit {
                topics.inherit_batch_limit(inheritor);
            }
            if has_new_backup {
                topics.inherit_opt_out(inheritor);
            }
        }
        Ok(applied)
    }

    /// Runs after `change` has been applied to a topic that had `before` replicas.
    pub(in crate::catalog) fn hand_down_replicas(&mut self, change: &ReplicaChange, before: u32) {
        let id = change.id;
        let Some(topic) = self.topics.by_id(id).filter(|_| self.feature_level >= FeatureLevel::V15) else { return };
        let is_own = self.inherited_replicas(topic) != Some(change.to);
        self.topics.by_id.entry(id).and_modify(|topic| topic.stated.replicas = is_own);

        let spare = Spare { unreachable: &change.unreachable, max: Some(change.node_replicas_max) };
        for inheritor in
            self.topics.with_inheritors(id).into_iter().skip(1).filter(|inheritor| !change.kept.contains(inheritor))
        {
            self.inherit_replicas(inheritor, Some(before), spare);
        }
    }

    /// Checks that the nodes have room for the replicas that the owned topics get if `command` moves a set of the topic
    /// `name` to this many `replicas`. A move has no field for the limit, so its proposer rehearses it.
    ///
    /// # Errors
    /// The nodes would have more than `node_replicas_max` replicas on average.
    pub fn check_room_to_hand_down(
        &self,
        name: &str,
        replicas: usize,
        command: &Command,
        node_replicas_max: u32,
    ) -> Result<(), Refusal> {
        let Some(owner) = self.topics.by_name(name).filter(|it| replicas > self.replicas_of(it) as usize) else {
            return Ok(());
        };

        let mut after = self.clone();
        // A refused move adds nothing, and the proposer gets its refusal later.
        let _ = after.apply(command.clone());
        let added_to = |id: &TopicId| {
            let [old, new] = [self, &after].map(|catalog| {
                let sets = catalog.topics.by_id(*id).into_iter().flat_map(|topic| catalog.placement.sets_of(topic));
                sets.map(|set| set.target().len() as u64).sum::<u64>()
            });
            new.saturating_sub(old)
        };
        let handed_down: u64 = self.topics.with_inheritors(owner.id).iter().skip(1).map(added_to).sum();
        if handed_down == 0 {
            return Ok(());
        }

        let added = handed_down + added_to(&owner.id);
        let checked =
            Load::new(self, self.nodes.eligible(&[])).check_room(&owner.name, added, node_replicas_max, Room::Limit);
        checked.map_err(|refusal| {
            let message = format!("with the topics that it owns, {}", refusal.message);
            Refusal::new(refusal.reason, message)
        })
    }

    /// Runs a command that starts or cancels the move of one set. If that changes its topic's number of replicas, the
    /// owned topics follow.
    pub(in crate::catalog) fn move_and_hand_down(
        &mut self,
        group: GroupId,
        change: impl FnOnce(&mut Self) -> Result<Applied, Refusal>,
    ) -> Result<Applied, Refusal> {
        let state_of = |catalog: &Self| {
            let set = catalog.placement.set(group).filter(|_| catalog.feature_level >= FeatureLevel::V15)?;
            let topic = catalog.topics.by_id(set.topic)?;
            Some((topic.id, catalog.replicas_of(topic), set.target().to_vec()))
        };
        let state_before = state_of(self);
        let applied = change(self)?;
        let Some(((id, before, old_nodes), (_, after, new_nodes))) = state_before.zip(state_of(self)) else {
            return Ok(applied);
        };
        if after == before {
            return Ok(applied);
        }

        // The command does not say which nodes are running. So replicas go only to the nodes that the operator has
        // chosen, and first leave those that the operator has given up.
        let candidates = if after > before { Vec::from_iter(self.nodes.ids()) } else { old_nodes };
        let avoided = Vec::from_iter(candidates.into_iter().filter(|node| !new_nodes.contains(node)));
        for inheritor in self.topics.with_inheritors(id).into_iter().skip(1) {
            // The proposer has checked the limit: see `check_room_to_hand_down`. A cancellation only restores replicas.
            self.inherit_replicas(inheritor, Some(before), Spare { unreachable: &avoided, max: None });
        }
        Ok(applied)
    }

    /// Starts the moves that give a topic its owners' number of replicas. It loses replicas only if it has as many as
    /// an owner had `before`, because any other number was its own choice.
    fn inherit_replicas(&mut self, id: TopicId, before: Option<u32>, spare: Spare<'_>) {
        let Some(topic) = self.topics.by_id(id).filter(|topic| !topic.stated.replicas) else { return };
        let current = self.replicas_of(topic);
        let may_shrink = before == Some(current) && self.topics.may_be_weakened(topic);
        let Some(to) = self.inherited_replicas(topic).filter(|to| *to > current || (*to < current && may_shrink))
        else {
            return;
        };

        let change = ReplicaChange {
            name: topic.name.to_string(),
            id,
            number: 0,
            from: topic.config.replicas,
            to,
            unreachable: spare.unreachable.to_vec(),
            node_replicas_max: spare.max.unwrap_or(u32::MAX),
            kept: Vec::new(),
        };
        // A lack of nodes must not refuse a link, or dead letters would wait. Settings warn of the missing replicas.
        let Ok(targets) = self.plan_replicas(topic, &change) else { return };
        self.placement.forget_wanted_replicas(topic);
        self.placement.start_moves(targets);
        self.topics.edit(id, |topic| topic.config.replicas = to);
    }
}
