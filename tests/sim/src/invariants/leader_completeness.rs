//! Leader completeness: a leader has all entries committed in earlier terms. From the Raft paper, figure 3.

use std::collections::BTreeMap;

use busbar_proto::{GroupId, LogPosition, Term};
use busbar_storage::ReadMode;

use super::{GroupView, Invariant};

/// The last entry that the leader of each term knew as committed.
#[derive(Default)]
pub(super) struct LeaderCompleteness(BTreeMap<GroupId, BTreeMap<Term, LogPosition>>);

impl Invariant for LeaderCompleteness {
    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let group = seen.group.id();
        let node = seen.node;
        let term = seen.leadership.term;
        if !seen.leadership.is_self {
            return Ok(());
        }
        let by_term = self.0.entry(group).or_default();
        by_term.extend(seen.progress.committed.map(|at| (term, at)));
        // Take the maximum over all earlier terms: a leader that has just restarted knows too low a commit index.
        let Some(needed) = by_term.range(..term).map(|(_, at)| *at).max() else { return Ok(()) };
        let index = needed.index.get();
        let held = seen.group.log().try_read_cached(index, index + 1, 0, ReadMode::Full).unwrap_or_default();
        let reaches = seen.progress.last.is_some_and(|last| last.index >= needed.index);
        if reaches && held.iter().all(|entry| entry.term == needed.term.get()) {
            return Ok(());
        }
        Err(format!("node {node} leads group {group} in term {term} without entry {needed}, which is committed"))
    }
}
