//! State machine safety, from the Raft paper: a committed index has the same term on all nodes and at all times.
//! Because of log matching, comparing terms is enough.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Term};

use super::{GroupView, Invariant, forget_oldest};

#[derive(Default)]
pub(super) struct StateMachineSafety(BTreeMap<GroupId, BTreeMap<LogIndex, (Term, NodeId)>>);

impl Invariant for StateMachineSafety {
    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let known = self.0.entry(seen.group.id()).or_default();
        for LogPosition { term, index } in [seen.progress.committed, seen.progress.applied].into_iter().flatten() {
            let (first, seen_on) = *known.entry(index).or_insert((term, seen.node));
            if first != term {
                return Err(format!(
                    "index {index} of group {} is committed with term {first} for node {seen_on} and {term} for node {}",
                    seen.group.id(),
                    seen.node
                ));
            }
        }
        forget_oldest(known);
        Ok(())
    }
}
