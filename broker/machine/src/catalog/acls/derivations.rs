//! What a decision needs from the ownership table. A node keeps a copy, because it decides without the catalog's lock.
//!
//! A right on an origin implies one on an existing topic only through the table's derived link. A topic that does not
//! exist yet, or whose origin does not, goes by its name. For nearly all topics the link and the name agree, so only the
//! others are listed here. The copy is therefore small, and an ordinary creation invalidates no cached decision.

use std::collections::BTreeSet;

use busbar_proto::TopicName;

use super::{Access, Operation};
use crate::catalog::Topics;

/// The existing topics with a derived name for which a right on the origin's name is not enough.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Derivations {
    /// See [`Topics::ended_derivations`].
    ended: BTreeSet<TopicName>,
    /// See [`Topics::closed_leftovers`].
    closed: BTreeSet<TopicName>,
}

impl Derivations {
    /// Visits every topic.
    pub fn of(topics: &Topics) -> Self {
        Self { ended: topics.ended_derivations(), closed: topics.closed_leftovers() }
    }

    /// Why a right on the origin's name does not allow `access`, if the name suggests that it does.
    pub fn cause_of_denial(&self, access: Access<'_>) -> Option<&'static str> {
        if self.closed_leftover(access).is_some() {
            return Some("its origin is deleted, so it needs an administrator or a rule with its exact name");
        }
        let cause = "it has outlived its origin's name, so it needs an administrator or a rule with its exact name";
        self.has_ended(topic_read(access)?).then_some(cause)
    }

    /// Whether the table has no derived link from a topic to the origin that its name stands for.
    pub(super) fn has_ended(&self, topic: &str) -> bool {
        self.ended.contains(topic)
    }

    /// The topic that `access` reads, if it has the dead letters of a deleted topic.
    pub(super) fn closed_leftover<'a>(&self, access: Access<'a>) -> Option<&'a str> {
        topic_read(access).filter(|topic| self.closed.contains(*topic))
    }
}

fn topic_read(access: Access<'_>) -> Option<&str> {
    match access {
        Access::Subscribe(topic) | Access::ReadBack(topic) | Access::OnTopic(Operation::Read, topic) => Some(topic),
        _ => None,
    }
}
