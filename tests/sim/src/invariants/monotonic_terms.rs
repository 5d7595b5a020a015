//! A node's term never decreases, even across crashes; otherwise it could vote twice in a term. From the Raft paper,
//! section 5.1. A restore takes the term back, and the replica must not lead before it has that term again.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{NodeId, Term};

use super::{GroupOnNode, GroupView, Invariant};

#[derive(Default)]
pub(super) struct MonotonicTerms {
    highest: BTreeMap<GroupOnNode, Term>,
    /// The replicas that were restored and are still in an earlier term.
    restored: BTreeSet<GroupOnNode>,
}

impl Invariant for MonotonicTerms {
    fn restored(&mut self, node: NodeId) {
        self.restored.extend(self.highest.keys().filter(|(_, known)| *known == node));
    }

    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let group = seen.group.id();
        let term = seen.leadership.term;
        let highest = self.highest.entry((group, seen.node)).or_insert(term);
        if term >= *highest {
            self.restored.remove(&(group, seen.node));
        } else if self.restored.contains(&(group, seen.node)) && !seen.leadership.is_self {
            return Ok(());
        }
        if term < *highest {
            return Err(format!("node {} was in term {highest} of group {group} and is in {term} now", seen.node));
        }
        *highest = term;
        Ok(())
    }
}
