//! Which topics own which. An *owned* topic holds its *owner's* dead letters, replays, replies or shadow copies, or a
//! journal of those.
//!
//! ```text
//!   orders ──dead letters──▶ orders.dlq ──journal──▶ orders.dlq.replays     derived names: they move with `orders`
//!   jobs   ──dead letters──▶ failed ◀──dead letters── mails                 chosen and shared: `failed` stays
//! ```
//! From feature level 15 the table is stored, and a name is parsed only when a topic gets it. Below that level the
//! table is inferred from names and [`Companions`](super::Companions). So its readers need not know the level.
//!
//! | module | job |
//! |---|---|
//! | `table` | the rows |
//! | `names` | the rows that follow from names, and the migration |
//! | `inheritance` | the settings that follow an owner's |
//!
//! Invariants:
//! - Rows hold ids, so they last through a rename and the trash.
//! - A topic has at most one [`Tie::Derived`] link.
//! - Only that link carries rights. No choice opens a topic to anyone.

mod inheritance;
mod names;
mod table;

use std::{collections::BTreeSet, sync::OnceLock};

use busbar_proto::{NodeId, Reason, Refusal, TopicId, TopicName, derived::DerivedTopic};
use serde::{Deserialize, Serialize};

pub(in crate::catalog) use self::inheritance::Spare;
pub use self::{
    inheritance::Stated,
    table::{Link, Ownership, Role, Tie},
};
use super::{Topic, Topics};
use crate::catalog::{Catalog, refusal};

/// The owners that one [`Linking`] may name, so that the command stays small.
pub const OWNERS_PER_COMMAND_MAX: usize = 512;

/// Links a chosen topic to its owners. The serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Linking {
    /// The owned topic.
    pub topic: TopicId,
    /// Empty if the chooser does not know an owner yet.
    pub owners: Vec<TopicId>,
    /// What the topic holds.
    pub role: Role,
    /// What the chooser may do to the topic. Only a name makes a tie [`Tie::Derived`].
    pub tie: Tie,
    /// The nodes that get no replica, if the topic needs more to match its owners.
    pub unreachable: Vec<NodeId>,
    /// The limit on each node's replicas.
    pub node_replicas_max: u32,
}

/// Where the table comes from.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// Below feature level 15. The first query after a change infers the table, so a replay of the log pays nothing.
    Inferred(OnceLock<Ownership>),
    Stored(Ownership),
}

impl Default for Source {
    fn default() -> Self {
        Self::Inferred(OnceLock::new())
    }
}

/// An inferred table is only a cache, so it makes no difference between two catalogs.
impl PartialEq for Source {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Stored(own), Self::Stored(other)) => own == other,
            (Self::Inferred(_), Self::Inferred(_)) => true,
            _ => false,
        }
    }
}

impl Eq for Source {}

impl Topics {
    /// The table, by ids. It also has the rows of deleted topics that can come back.
    pub fn ownership(&self) -> &Ownership {
        match &self.ownership {
            Source::Stored(table) => table,
            Source::Inferred(cache) => cache.get_or_init(|| self.infer_ownership()),
        }
    }

    /// The existing owners of a topic.
    pub fn owners_of(&self, topic: TopicId) -> impl Iterator<Item = (&Topic, Link)> {
        self.ownership().links_of(topic).iter().filter_map(|link| Some((self.by_id(link.owner?)?, *link)))
    }

    /// The existing topics that a topic owns directly.
    pub fn owned_by(&self, owner: TopicId) -> impl Iterator<Item = (&Topic, Link)> {
        self.ownership().owned_by(owner).filter_map(|(id, link)| Some((self.by_id(id)?, link)))
    }

    /// The dead-letter topic whose replays and discards the topic `name` records, if it is such a journal.
    pub fn journaled_by(&self, name: &str) -> Option<&Topic> {
        let journals = self.owners_of(self.by_name(name)?.id).filter(|(_, link)| link.role == Role::Journal);
        journals.map(|(owner, _)| owner).find(|owner| self.ownership().has_role(owner.id, Role::DeadLetters))
    }

    /// Whether a topic has another owner than `owner`. For dead letters an owner in the trash counts too, because its
    /// undelete needs them.
    pub fn is_shared(&self, topic: TopicId, owner: TopicId) -> bool {
        self.ownership().links_of(topic).iter().any(|link| {
            let Some(other) = link.owner.filter(|other| *other != owner) else { return false };
            self.by_id(other).is_some() || (link.role == Role::DeadLetters && self.trash().contains_key(&other))
        })
    }

    /// The topics that are renamed and deleted with `owner`: those with a derived name that are not shared, and
    /// theirs in turn. Each comes after its own owner.
    pub fn moving_with(&self, owner: TopicId) -> Vec<TopicId> {
        let mut moving = Vec::new();
        let mut pending = vec![owner];
        while let Some(current) = pending.pop() {
            for (topic, link) in self.owned_by(current) {
                let is_shared = self.is_shared(topic.id, current);
                if link.tie == Tie::Derived && !is_shared && topic.id != owner && !moving.contains(&topic.id) {
                    moving.push(topic.id);
                    pending.push(topic.id);
                }
            }
        }
        moving
    }

    /// The dead-letter topics, journals and replay topics that have no derived link to the origin that their names stand
    /// for, although that origin exists or has existed. Empty below feature level 15, where the table follows names.
    pub fn ended_derivations(&self) -> BTreeSet<TopicName> {
        let Source::Stored(table) = &self.ownership else { return BTreeSet::new() };
        let has_ended = |topic: &&Topic| {
            // Replies hold no record of their origin, and only their own principal reads them.
            let derived = DerivedTopic::of(topic.name.as_str());
            let Some(derived) = derived.filter(|it| !matches!(it, DerivedTopic::Replies { .. })) else { return false };
            let link = table.link_of_name(topic.id);
            match self.by_name(derived.origin()) {
                Some(origin) => link.is_none_or(|link| (link.owner, link.tie) != (Some(origin.id), Tie::Derived)),
                None => link.is_some_and(|link| link.tie == Tie::Former),
            }
        };
        self.iter().filter(has_ended).map(|topic| topic.name.clone()).collect()
    }

    /// Drops the rows of a topic that is gone for good. What it has owned keeps its role, without an owner.
    pub(in crate::catalog) fn forget_ownership(&mut self, id: TopicId) {
        if let Source::Stored(table) = &mut self.ownership {
            table.forget(id);
        }
    }

    /// Runs after each change of the catalog.
    pub(in crate::catalog) fn forget_inferred_ownership(&mut self) {
        if let Source::Inferred(cache) = &mut self.ownership {
            cache.take();
        }
    }

    /// The table for a snapshot, which is empty below feature level 15.
    pub(in crate::catalog) fn stored_ownership(&self) -> Ownership {
        match &self.ownership {
            Source::Stored(table) => table.clone(),
            Source::Inferred(_) => Ownership::default(),
        }
    }

    pub(in crate::catalog) fn store_ownership(&mut self, table: Ownership) {
        self.ownership = Source::Stored(table);
    }
}

impl Catalog {
    /// Links a topic to those of its owners that exist. Returns whether anything has changed.
    pub(in crate::catalog) fn link(&mut self, wanted: &Linking) -> Result<bool, Refusal> {
        let Linking { topic, role, tie, .. } = *wanted;
        if tie == Tie::Derived || wanted.owners.len() > OWNERS_PER_COMMAND_MAX {
            let message = format!("a link is a choice, of at most {OWNERS_PER_COMMAND_MAX} owners at once");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        let Some(owned) = self.topics.by_id(topic) else { return Ok(false) };

        let owners = wanted.owners.iter().filter(|id| **id != topic).filter_map(|id| self.topics.by_id(*id));
        let mut links: Vec<Link> = owners.map(|owner| names::chosen_link(owner, owned, role, tie)).collect();
        if wanted.owners.is_empty() {
            links.push(Link { owner: None, role, tie });
        }
        links.retain(|link| !self.topics.ownership().has(topic, *link));
        self.topics.ownership().check_room(owned, &links)?;

        // A leftover is readable while it serves another topic. So a user with rights on the deleted topic's name could
        // open it by linking it.
        let mut new_owners = links.iter().filter_map(|link| self.topics.by_id(link.owner?));
        let would_open =
            new_owners.any(|owner| owner.left_over_from.is_none()) && self.topics.is_closed_leftover(owned);

        // A restored topic has got a derived link from its name, without an owner or to an unrelated topic. That link
        // would overrule the former one, and open the topic to the rights on a name that its owner has given up.
        let of_name = self.topics.ownership().link_of_name(topic);
        let is_foreign = |link: Link| link.owner.is_none_or(|owner| !wanted.owners.contains(&owner));
        let has_stayed_behind =
            tie == Tie::Former && of_name.is_some_and(|link| link.tie == Tie::Derived && is_foreign(link));

        let Source::Stored(table) = &mut self.topics.ownership else { return Ok(false) };
        if would_open || has_stayed_behind {
            table.end_derivation(topic);
        }
        for link in &links {
            table.add(topic, *link);
        }
        if !links.is_empty() {
            self.inherit_all(topic, Spare { unreachable: &wanted.unreachable, max: Some(wanted.node_replicas_max) });
        }
        Ok(has_stayed_behind || !links.is_empty())
    }
}
