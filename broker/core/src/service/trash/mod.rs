//! Moves topics into the trash and purges them. The caller has checked the rights, and `restore/undelete.rs` brings
//! topics back.
//!
//! Invariant: no purge loses a waiting dead letter unless a request has named the dead-letter topic itself. A dead
//! letter is often a record's last copy, and the deletion of its source says nothing about it.

mod letters;
mod sweeper;

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, Deletion, Outcome, Role, Topic, TrashCommand, Trashed};
use busbar_proto::{Refusal, TopicId, ops, v1};

pub(super) use self::{letters::survey_unsettled, sweeper::Sweeper};
use crate::{
    cluster::{LocalNode, flush::deletion::upload_trashed},
    controller::remote::deleted_topics::expiry_ms,
};

/// How long this node waits to apply a change that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// What becomes of a deleted topic's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposal {
    Trash,
    Purge,
}

/// Deletes a topic with those that it owns and that are not `spared`, and uploads them if they have a backup.
pub(super) async fn delete(
    node: &Arc<LocalNode>,
    topic: &Topic,
    principal: &str,
    spared: Vec<TopicId>,
    disposal: Disposal,
) -> Result<v1::DeleteTopicResponse, Refusal> {
    let id = topic.id;
    let deletion = Deletion {
        name: topic.name.to_string(),
        id,
        number: rand::random(),
        principal: principal.to_owned(),
        now_ms: node.clock.unix_ms(),
        spared,
    };
    node.catalog.submit(Command::Trash(TrashCommand::Delete(deletion))).await.map(drop)?;
    let is_applied = |catalog: &Catalog| {
        catalog.topics().by_id(id).is_none() && catalog.topics().trash().get(&id).is_none_or(|it| it.was_named)
    };
    node.catalog.wait_until(APPLIED_WAIT, is_applied).await;

    let mut response = v1::DeleteTopicResponse::default();
    let family = family_of(node, id);
    let Some(first) = family.first() else { return Ok(response) };
    response.owned_topics = family.iter().skip(1).map(|it| it.topic.name.to_string()).collect();
    if first.is_root() {
        let topics: Vec<Topic> = family.iter().map(|it| it.topic.clone()).collect();
        upload_trashed(node, &topics).await;
    }

    if disposal == Disposal::Purge {
        response.set_aside = Purge::plan(node, family).await.submit(node).await?.set_aside;
    } else {
        response.in_trash_until_ms = expiry_ms(node, first.deleted_ms);
    }
    Ok(response)
}

/// A topic in the trash, and then those that were deleted with it. Empty if it is not there.
pub(super) fn family_of(node: &LocalNode, id: TopicId) -> Vec<Trashed> {
    node.catalog.read(|catalog| catalog.topics().deleted_with(id).into_iter().cloned().collect())
}

/// The purge of one deletion.
pub(super) struct Purge {
    /// From [`family_of`].
    family: Vec<Trashed>,
    set_aside: Vec<TopicId>,
    /// Whether a topic is set aside only because a leader has not responded.
    is_in_doubt: bool,
}

impl Purge {
    /// Asks the leaders which of the topics hold waiting dead letters. Those stay with their journals, which say what is
    /// dealt with.
    pub(super) async fn plan(node: &LocalNode, family: Vec<Trashed>) -> Self {
        let has_role = |id: TopicId, role: Role, owner: Option<TopicId>| {
            node.catalog.read(|catalog| {
                let mut links = catalog.topics().ownership().links_of(id).iter();
                links.any(|link| link.role == role && (owner.is_none() || link.owner == owner))
            })
        };

        let mut set_aside = Vec::new();
        let mut is_in_doubt = false;
        for Trashed { topic, was_named, .. } in &family {
            if *was_named || !has_role(topic.id, Role::DeadLetters, None) {
                continue;
            }
            // Only a derived name moves with its owner, so there is at most one journal.
            let journal = family.iter().map(|it| it.topic.id).find(|id| has_role(*id, Role::Journal, Some(topic.id)));
            let has_waiting = letters::has_waiting(node, topic, journal).await;
            is_in_doubt |= has_waiting.is_none();
            if has_waiting != Some(false) {
                set_aside.push(topic.id);
                set_aside.extend(journal);
            }
        }
        Self { family, set_aside, is_in_doubt }
    }

    /// Runs the purge, and waits until this node has applied it.
    pub(super) async fn submit(self, node: &LocalNode) -> Result<ops::PurgeDeletedResponse, Refusal> {
        let is_own = self.propose(node).await?;
        Ok(self.report(node, is_own))
    }

    /// Returns whether this call has purged the topics, since several nodes may try at once. After a lost response that
    /// is unknown, and counts as true, because a missing audit record is worse than a second one.
    async fn propose(&self, node: &LocalNode) -> Result<bool, Refusal> {
        let Some(first) = self.family.first() else { return Ok(false) };
        let id = first.topic.id;
        let command = TrashCommand::Purge { id, version: first.version, set_aside: self.set_aside.clone() };
        let (outcome, may_be_repeated) = node.catalog.submit_noting_repeats(Command::Trash(command)).await?;
        node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.topics().stored_by_id(id).is_none()).await;
        Ok(may_be_repeated || outcome != Outcome::AlreadyPurged)
    }

    /// What has become of each topic. Only the node that has purged them logs that.
    fn report(&self, node: &LocalNode, is_own: bool) -> ops::PurgeDeletedResponse {
        let mut response = ops::PurgeDeletedResponse::default();
        for Trashed { topic, .. } in &self.family {
            match node.catalog.read(|catalog| catalog.topics().by_id(topic.id).map(|kept| kept.name.to_string())) {
                Some(new_name) => {
                    if is_own {
                        tracing::warn!(topic = %topic.name, new_name, "a purged topic's dead letters are set aside");
                    }
                    response.set_aside.push(new_name);
                }
                None => response.purged.push(topic.name.to_string()),
            }
        }
        response
    }
}
