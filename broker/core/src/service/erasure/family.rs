//! The topics that an erasure covers: the one that the request names, and all that it owns, directly or not. The trash
//! is included. Journals are left out, because they hold only offsets.

use std::collections::{BTreeSet, VecDeque};

use busbar_machine::catalog::{Catalog, Link, Role, Tie, Topic};
use busbar_proto::TopicId;

pub(super) struct Family {
    pub(super) root: TopicId,
    /// Each topic comes after an owner.
    pub(super) members: Vec<Member>,
    /// The topics that have no replicas any more.
    pub(super) purged: Vec<TopicId>,
}

pub(super) struct Member {
    pub(super) topic: Topic,
    /// `None` for the topic that the request names.
    pub(super) role: Option<Role>,
    pub(super) is_in_trash: bool,
    /// Whether all its records come from the named topic, so that a key there stands for the same subject.
    pub(super) is_exclusive: bool,
}

impl Family {
    /// `further` has topics that count although no link may lead to them, as after a purge or a restore of `root`.
    pub(super) fn of(catalog: &Catalog, root: TopicId, further: &[TopicId]) -> Self {
        let topics = catalog.topics();
        let ownership = topics.ownership();
        let role_of = |id: TopicId| ownership.links_of(id).first().map(|link| link.role);
        let mut starts: Vec<(TopicId, Option<Role>)> = further.iter().map(|id| (*id, role_of(*id))).collect();
        starts.sort_by_key(|(_, role)| *role);

        let mut family = Self { root, members: Vec::new(), purged: Vec::new() };
        let mut exclusive = BTreeSet::from([root]);
        let mut seen = BTreeSet::new();
        for start in [(root, None)].into_iter().chain(starts) {
            let mut pending = VecDeque::from([start]);
            while let Some((id, role)) = pending.pop_front() {
                if !seen.insert(id) {
                    continue;
                }
                // An owner that is gone counts as another one, because its records are still there.
                let is_own =
                    |link: &Link| link.tie >= Tie::Dedicated && link.owner.is_some_and(|it| exclusive.contains(&it));
                let is_exclusive = role.is_none() || ownership.links_of(id).iter().all(is_own);
                if is_exclusive {
                    exclusive.insert(id);
                }

                match topics.stored_by_id(id) {
                    Some(topic) => {
                        let is_in_trash = topics.by_id(id).is_none();
                        family.members.push(Member { topic: topic.clone(), role, is_in_trash, is_exclusive });
                    }
                    None => family.purged.push(id),
                }
                let owned = ownership.owned_by(id).filter(|(_, link)| link.role != Role::Journal);
                pending.extend(owned.map(|(topic, link)| (topic, Some(link.role))));
            }
        }
        family
    }
}

/// A topic's name, and the former ones, which older records may have in their headers.
pub(super) fn names_of(topic: &Topic) -> impl Iterator<Item = &str> {
    [&topic.name].into_iter().chain(&topic.former_names).map(|name| name.as_str())
}
