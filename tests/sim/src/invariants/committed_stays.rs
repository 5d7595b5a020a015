//! What is committed never changes: an index that two nodes call committed was written in the same term, whenever each of
//! them was asked. Log matching makes terms enough. From the raft paper, state machine safety.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, LogIndex, LogPosition, NodeId, Term};

use super::{Invariant, Seen, forget_oldest};

#[derive(Default)]
pub(super) struct CommittedStays(BTreeMap<GroupId, BTreeMap<LogIndex, (Term, NodeId)>>);

impl Invariant for CommittedStays {
    fn group(&mut self, seen: &Seen<'_>) -> Result<(), String> {
        let known = self.0.entry(seen.group.id()).or_default();
        for LogPosition { term, index } in [seen.progress.committed, seen.progress.applied].into_iter().flatten() {
            let (first, told_by) = *known.entry(index).or_insert((term, seen.node));
            if first != term {
                return Err(format!(
                    "index {index} of group {} is committed with term {first} for node {told_by} and {term} for node {}",
                    seen.group.id(),
                    seen.node
                ));
            }
        }
        forget_oldest(known);
        Ok(())
    }
}
