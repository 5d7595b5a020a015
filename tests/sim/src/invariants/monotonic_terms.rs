//! A node's term never decreases, even across crashes; otherwise it could vote twice in a term. From the Raft paper,
//! section 5.1.

use std::collections::BTreeMap;

use busbar_proto::Term;

use super::{GroupOnNode, GroupView, Invariant};

#[derive(Default)]
pub(super) struct MonotonicTerms(BTreeMap<GroupOnNode, Term>);

impl Invariant for MonotonicTerms {
    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let (group, term) = (seen.group.id(), seen.leadership.term);
        let highest = self.0.entry((group, seen.node)).or_insert(term);
        if term < *highest {
            return Err(format!("node {} was in term {highest} of group {group} and is in {term} now", seen.node));
        }
        *highest = term;
        Ok(())
    }
}
