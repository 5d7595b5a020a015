//! The links that follow from names: for a topic that gets a name, and for the state of releases before 0.8.0.
//!
//! Apply runs this code, so its results are part of the stored format.

use busbar_proto::{
    Refusal, TopicId, TopicName,
    derived::{DerivedTopic, name_before_suffix, origin_of_journal},
};

use super::{Link, Linking, Ownership, Role, Source, Tie};
use crate::catalog::{Catalog, CompanionUpload, Topic, Topics};

/// Begins the key of a queue's setting that names a source. The value is the dead-letter topic of that source.
const QUEUE_APPROVAL: &str = "busbar.dead.letter.approved.";

impl Role {
    /// The role that a topic of this name would get, and the name of its owner. For a topic that does not exist yet.
    pub fn of_name(name: &str) -> Option<(Self, &str)> {
        let owner = name_before_suffix(name)?;
        let role = match DerivedTopic::of(name) {
            Some(DerivedTopic::DeadLetters { .. }) => Self::DeadLetters,
            Some(DerivedTopic::Journal { .. }) => Self::Journal,
            Some(DerivedTopic::Replays { .. }) => Self::Replays,
            Some(DerivedTopic::Replies { .. }) | None => Self::Replies,
        };
        Some((role, owner))
    }

    /// The role of a companion, for which releases before 0.8.0 state none. A shadow follower's journal is named
    /// `TARGET.from.SOURCE`.
    pub fn of_companion(owner: &str, companion: &str) -> Self {
        let is_of_follower = companion.strip_prefix(owner).is_some_and(|suffix| suffix.starts_with(".from."));
        if is_of_follower || origin_of_journal(companion) == Some(owner) { Self::Journal } else { Self::DeadLetters }
    }
}

/// The link that a choice makes. The journal of a chosen dead-letter topic is found by its name, so it must move with
/// that topic.
pub(super) fn chosen_link(owner: &Topic, topic: &Topic, role: Role, tie: Tie) -> Link {
    let is_journal = role == Role::Journal && origin_of_journal(topic.name.as_str()) == Some(owner.name.as_str());
    let tie = if is_journal && tie >= Tie::Approved { Tie::Derived } else { tie };
    Link { owner: Some(owner.id), role, tie }
}

/// The tie of a companion. Before 0.8.0, a topic that was empty when it was chosen got the config against patterns.
fn tie_of_companion(companion: &Topic, upload: CompanionUpload) -> Tie {
    match upload {
        CompanionUpload::Manual => Tie::Unapproved,
        CompanionUpload::Automatic if companion.matches_patterns() == Some(false) => Tie::Dedicated,
        CompanionUpload::Automatic => Tie::Approved,
    }
}

impl Topics {
    /// The table that names and companions amount to.
    pub(super) fn infer_ownership(&self) -> Ownership {
        let mut table = Ownership::default();
        for topic in self.iter() {
            if let Some(link) = self.link_by_name(topic, topic.lacks_origin) {
                table.add(topic.id, link);
            }
            for owner in self.companions.owners(&topic.name) {
                let upload = self.companions.upload(owner, &topic.name);
                table.add(topic.id, self.link_of_companion(owner, topic, upload));
            }
        }
        table
    }

    /// Brings the links up to date after these topics have all got their new names. Does nothing below feature level 15.
    pub(in crate::catalog) fn relink(&mut self, renamed: &[TopicId]) {
        let Source::Stored(table) = &self.ownership else { return };
        let owned = renamed.iter().flat_map(|id| table.owned_by(*id)).map(|(topic, _)| topic);
        let has_outgrown_name = |id: &TopicId| {
            let Some(topic) = self.by_id(*id) else { return false };
            let name = topic.name.as_str();
            let origin = name_before_suffix(name).or_else(|| origin_of_journal(name));
            self.owners_of(*id).any(|(owner, link)| link.tie == Tie::Derived && origin != Some(owner.name.as_str()))
        };
        let outgrown: Vec<TopicId> = renamed.iter().copied().chain(owned).filter(has_outgrown_name).collect();

        for id in outgrown {
            if let Source::Stored(table) = &mut self.ownership {
                table.end_derivation(id);
            }
            // A shared topic keeps its name, and the next topic of its owner's old name must not take over its records.
            if self.by_id(id).is_some_and(|topic| topic.left_over_from.is_none()) {
                self.mark_if_orphaned(id);
            }
        }
        for id in renamed {
            self.link_named(*id, true);
        }
    }

    /// Lets the rights on a topic go by its name again. For a topic that has just been given another name.
    pub(in crate::catalog) fn forget_former_name(&mut self, id: TopicId) {
        if let Source::Stored(table) = &mut self.ownership {
            table.forget_former_name(id);
        }
    }

    /// Links a topic that has just been stored. Does nothing below feature level 15.
    pub(in crate::catalog) fn link_new_topic(&mut self, id: TopicId) {
        let Source::Stored(_) = &self.ownership else { return };
        let Some(topic) = self.by_id.get_mut(&id) else { return };
        // The flag stays unset from here on, because the table has all that it says.
        let lacks_origin = std::mem::take(&mut topic.lacks_origin);
        self.link_named(id, lacks_origin);
    }

    /// Links a topic to the owner that its name stands for, and to the topics whose names are derived from its own.
    fn link_named(&mut self, id: TopicId, lacks_origin: bool) {
        self.supersede_namesakes(id);
        let Some(topic) = self.by_id(id) else { return };
        let name = topic.name.as_str();
        let has_origin = name_before_suffix(name).is_some_and(|origin| self.by_name(origin).is_some());
        let own = self.link_by_name(topic, lacks_origin && !has_origin);
        let mut rows = Vec::from_iter(own.map(|link| (id, link)));

        for other in self.named_after(name) {
            if name_before_suffix(other.name.as_str()) == Some(name) {
                let was_derived = self.ownership().links_of(other.id).iter().any(|link| link.tie == Tie::Derived);
                rows.extend(self.link_by_name(other, !was_derived).map(|link| (other.id, link)));
            }
        }

        if let Source::Stored(table) = &mut self.ownership {
            for (owned, link) in rows {
                table.add(owned, link);
            }
        }
    }

    /// The link that a topic's name stands for. With `lacks_origin`, the topic was created before any such owner.
    fn link_by_name(&self, topic: &Topic, lacks_origin: bool) -> Option<Link> {
        let name = topic.name.as_str();
        let (role, origin) = Role::of_name(name)?;
        // `T.replies` gives no rights, so one that is older than `T` may be another team's ordinary topic.
        if lacks_origin && DerivedTopic::of(name).is_none() {
            return None;
        }

        Some(match self.by_name(origin) {
            Some(owner) => Link { owner: Some(owner.id), role, tie: Tie::Derived },
            None if lacks_origin => Link { owner: None, role, tie: Tie::Unapproved },
            None => Link { owner: None, role, tie: Tie::Derived },
        })
    }

    fn link_of_companion(&self, owner: TopicId, companion: &Topic, upload: CompanionUpload) -> Link {
        let tie = tie_of_companion(companion, upload);
        let name = companion.name.as_str();
        if let Some(owner) = self.by_id(owner) {
            return chosen_link(owner, companion, Role::of_companion(owner.name.as_str(), name), tie);
        }
        // The owner is deleted, and can be restored.
        let role = if origin_of_journal(name).is_some() { Role::Journal } else { Role::DeadLetters };
        Link { owner: Some(owner), role, tie }
    }
}

impl Catalog {
    /// Stores the table. Runs once, when the cluster reaches feature level 15, and changes no topic's settings.
    pub(in crate::catalog) fn migrate_ownership(&mut self) {
        let mut table = self.topics.infer_ownership();
        // A queue that has not run since feature level 12 has recorded no companion.
        for (key, target) in self.entity_configs.queues().values().flatten() {
            let source = key.strip_prefix(QUEUE_APPROVAL).and_then(|name| self.topics.by_name(name));
            if let Some((source, target)) = source.zip(self.topics.by_name(target)) {
                table.add(target.id, Link { owner: Some(source.id), role: Role::DeadLetters, tie: Tie::Unapproved });
            }
        }

        // The entries for deleted companions stay until those expire, because they have a name and no id.
        let Topics { by_id, companions, .. } = &mut self.topics;
        for topic in by_id.values_mut() {
            topic.lacks_origin = false;
            companions.remove_companion(&topic.name);
        }
        self.topics.store_ownership(table);
    }

    /// Applies the command of the previous releases as a link. It may have been proposed just before the level rose.
    pub(in crate::catalog) fn link_companion(
        &mut self,
        owner: TopicId,
        companion: &TopicName,
        upload: CompanionUpload,
    ) -> Result<bool, Refusal> {
        let Some((owner, topic)) = self.topics.by_id(owner).zip(self.topics.by_name(companion.as_str())) else {
            return Ok(false);
        };
        let wanted = Linking {
            topic: topic.id,
            owners: vec![owner.id],
            role: Role::of_companion(owner.name.as_str(), companion.as_str()),
            tie: tie_of_companion(topic, upload),
            unreachable: Vec::new(),
            // The command does not say which nodes are running, so it adds no replica.
            node_replicas_max: 0,
        };
        self.link(&wanted)
    }
}
