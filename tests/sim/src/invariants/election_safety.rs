//! Election safety: a term has at most one leader. From the Raft paper, figure 3.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, NodeId, Term};

use super::{GroupView, Invariant};

#[derive(Default)]
pub(super) struct ElectionSafety(BTreeMap<(GroupId, Term), NodeId>);

impl Invariant for ElectionSafety {
    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let group = seen.group.id();
        let leadership = seen.leadership;
        if !leadership.is_self {
            return Ok(());
        }
        let leader = *self.0.entry((group, leadership.term)).or_insert(seen.node);
        if leader == seen.node {
            return Ok(());
        }
        Err(format!("group {group} has two leaders in term {}: nodes {leader} and {}", leadership.term, seen.node))
    }
}
