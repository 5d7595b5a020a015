//! The rows of the ownership table: an owner's id, a role, and the owned topic's id. The serde names are stored data.
//!
//! Invariant: a topic keeps its roles after its owners are gone, because it still holds their records.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{Reason, Refusal, TopicId, limits};
use serde::{Deserialize, Serialize};

use crate::catalog::{Topic, refusal};

/// The chosen topics of one owner.
const CHOSEN_PER_OWNER_MAX: usize = 256;
/// The chosen links of all topics together. The catalog's snapshot travels in one message.
const CHOSEN_MAX: usize = 2 * limits::TOPICS_MAX;

/// What an owned topic holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The owner's records that a group has given up.
    DeadLetters,
    /// Which of the owner's records a replay has settled, or a shadow follower has copied there.
    Journal,
    /// The owner's records that were replayed to one group.
    Replays,
    /// The replies to the owner's requests.
    Replies,
    /// Copies of the owner's records, for a trial.
    Shadow,
}

impl Role {
    /// Whether the owner's backup is incomplete without the topic. A restored group is past the records that became
    /// dead letters, and a lost journal would have them replayed again.
    pub fn is_part_of_owner(self) -> bool {
        matches!(self, Self::DeadLetters | Self::Journal | Self::Replays)
    }
}

/// How closely a topic is tied to an owner, from the loosest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tie {
    /// No principal that may alter the topic has chosen it, so the link changes nothing about the topic.
    Unapproved,
    /// Such a principal has chosen the topic, which may have records of its own. So it only gains backup, replicas and
    /// room.
    Approved,
    /// The topic was also empty then. So patterns leave it out, and it may lose a backup and replicas with its owners.
    Dedicated,
    /// Its name was derived from the owner's, and has stayed behind. So no right on that name opens it.
    Former,
    /// Its name is derived from the owner's. So rights follow the owner's, and it moves with a sole owner.
    Derived,
}

/// One row, without the owned topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// `None` if the owner is gone for good, or is not known yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<TopicId>,
    /// What the owned topic holds.
    pub role: Role,
    /// What follows from the link.
    pub tie: Tie,
}

type Rows = BTreeMap<TopicId, Vec<Link>>;

/// The ownership table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Rows", into = "Rows")]
pub struct Ownership {
    /// By owned topic. Invariant: a list is sorted and not empty, and has one link for each owner and role.
    rows: Rows,
    /// Each owner with each topic that it owns.
    index: BTreeSet<(TopicId, TopicId)>,
}

impl Ownership {
    /// Every row, with its owned topic.
    pub fn iter(&self) -> impl Iterator<Item = (TopicId, Link)> {
        self.rows.iter().flat_map(|(topic, links)| links.iter().map(|link| (*topic, *link)))
    }

    /// The links of an owned topic.
    pub fn links_of(&self, topic: TopicId) -> &[Link] {
        self.rows.get(&topic).map(Vec::as_slice).unwrap_or_default()
    }

    /// The link to the owner that a topic is named after, or else to one that it was named after.
    pub fn link_of_name(&self, topic: TopicId) -> Option<Link> {
        self.links_of(topic).iter().copied().filter(|link| link.tie >= Tie::Former).max_by_key(|link| link.tie)
    }

    /// The topics that a topic owns directly.
    pub fn owned_by(&self, owner: TopicId) -> impl Iterator<Item = (TopicId, Link)> {
        let following = self.index.range((owner, TopicId::from_bytes([0; 16]))..);
        following.take_while(move |(it, _)| *it == owner).flat_map(move |&(_, topic)| {
            let links = self.links_of(topic).iter().filter(move |link| link.owner == Some(owner));
            links.map(move |link| (topic, *link))
        })
    }

    /// Whether a topic has this role for any owner, also for one that is gone.
    pub fn has_role(&self, topic: TopicId, role: Role) -> bool {
        self.links_of(topic).iter().any(|link| link.role == role)
    }

    /// Whether adding this link would change nothing. A choice never loosens a tie.
    pub fn has(&self, topic: TopicId, link: Link) -> bool {
        self.links_of(topic).iter().any(|it| it.owner == link.owner && it.role == link.role && it.tie >= link.tie)
    }

    /// Checks that the table has room for these chosen links of `topic`.
    ///
    /// # Errors
    /// [`Reason::LimitReached`].
    pub fn check_room(&self, topic: &Topic, links: &[Link]) -> Result<(), Refusal> {
        let is_new = |link: &&Link| !self.has(topic.id, Link { tie: Tie::Unapproved, ..**link });
        let added: Vec<&Link> = links.iter().filter(is_new).collect();
        if added.is_empty() {
            return Ok(());
        }

        let is_chosen = |row: &(TopicId, Link)| row.1.tie != Tie::Derived;
        let is_full = |owner: TopicId| self.owned_by(owner).filter(is_chosen).count() >= CHOSEN_PER_OWNER_MAX;
        let total = self.iter().filter(is_chosen).count() + added.len();
        if total <= CHOSEN_MAX && !added.iter().filter_map(|link| link.owner).any(is_full) {
            return Ok(());
        }
        let message = format!(
            "topic '{}' can't be linked to its owner: a topic owns at most {CHOSEN_PER_OWNER_MAX} chosen topics, and \
             a cluster has {CHOSEN_MAX} such links. Delete unused ones",
            topic.name
        );
        Err(refusal(Reason::LimitReached, message))
    }

    pub(in crate::catalog) fn is_unused(&self) -> bool {
        self.rows.is_empty()
    }

    /// Adds a link, or tightens its tie. A new derived link takes the place of the previous one.
    pub(super) fn add(&mut self, topic: TopicId, link: Link) {
        if self.has(topic, link) {
            return;
        }
        if link.tie == Tie::Derived {
            self.end_derivation(topic);
        }

        let links = self.rows.entry(topic).or_default();
        links.retain(|it| (it.owner, it.role) != (link.owner, link.role));
        if link.tie == Tie::Derived {
            // The new link says all that a link without an owner has said.
            links.retain(|it| (it.owner, it.role) != (None, link.role));
        }
        links.insert(links.partition_point(|it| *it < link), link);
        self.index.extend(link.owner.map(|owner| (owner, topic)));
    }

    /// Notes that a topic's name is no longer derived from its owner's. It still holds only that owner's records.
    pub(super) fn end_derivation(&mut self, topic: TopicId) {
        for link in self.rows.get_mut(&topic).into_iter().flatten() {
            link.tie = link.tie.min(Tie::Former);
        }
    }

    /// Notes that a topic has got a name of somebody's choice, for which the rights are meant to hold.
    pub(super) fn forget_former_name(&mut self, topic: TopicId) {
        for link in self.rows.get_mut(&topic).into_iter().flatten().filter(|link| link.tie == Tie::Former) {
            link.tie = Tie::Dedicated;
        }
    }

    pub(super) fn forget(&mut self, id: TopicId) {
        for owner in self.rows.remove(&id).into_iter().flatten().filter_map(|link| link.owner) {
            self.index.remove(&(owner, id));
        }
        for (topic, link) in Vec::from_iter(self.owned_by(id)) {
            self.index.remove(&(id, topic));
            self.rows.entry(topic).or_default().retain(|it| *it != link);
            self.add(topic, Link { owner: None, ..link });
        }
    }
}

impl From<Rows> for Ownership {
    fn from(rows: Rows) -> Self {
        let mut table = Self { rows, index: BTreeSet::new() };
        table.index = table.iter().filter_map(|(topic, link)| Some((link.owner?, topic))).collect();
        table
    }
}

impl From<Ownership> for Rows {
    fn from(table: Ownership) -> Self {
        table.rows
    }
}
