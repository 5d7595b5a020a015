//! Log matching: a term and an index identify one entry and its predecessor, on every node and whether committed or
//! not. By induction, two logs that share an entry are equal up to it. From the Raft paper, figure 3.
//!
//! Only cached entries are checked, because disk reads would change the run. Where compaction, retention or
//! an erasure can remove batches from an entry, only what they keep is compared.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::partition::{EntryHead, Section, SetHead};
use busbar_proto::GroupId;
use busbar_storage::{Entry, ReadMode};
use twox_hash::XxHash3_128;

use super::{GroupOnNode, GroupView, Invariant, NodeView, forget_oldest};

#[derive(Default)]
pub(super) struct LogMatching {
    groups: BTreeMap<GroupId, Entries>,
    /// The commit index at the last check. Earlier entries cannot have been replaced since.
    checked_up_to: BTreeMap<GroupOnNode, u64>,
    /// The groups whose entries may be rewritten.
    rewritten: BTreeSet<GroupId>,
}

/// By index and term: a hash of the payload and, once seen, the term of the previous entry.
#[derive(Default)]
struct Entries(BTreeMap<(u64, u64), (u128, Option<u64>)>);

impl Entries {
    /// Records consecutive entries of one log. Returns the first that differs from what was seen before.
    fn mismatch<'a>(&mut self, run: &'a [Entry]) -> Option<&'a Entry> {
        forget_oldest(&mut self.0);
        let mut before = None;
        run.iter().find(|entry| {
            let hash = XxHash3_128::oneshot(&entry.payload);
            let follows = before.replace(entry.term);
            let (known, followed) = self.0.entry((entry.index, entry.term)).or_insert((hash, None));
            *known != hash || follows.is_some_and(|term| *followed.get_or_insert(term) != term)
        })
    }
}

/// Replaces an entry's batches with their placeholders.
fn remove_batches(entry: &mut Entry) {
    let Some(head) = entry.payload.get(..entry.head_len as usize) else { return };
    if let Ok(SetHead { set_size, sections }) = SetHead::decode(head) {
        entry.payload = SetHead { set_size, sections: sections.iter().map(Section::removed).collect() }.encode();
    } else if let Ok(EntryHead::Batches { epoch, stamped_ms, batches }) = EntryHead::decode(head) {
        let batches = batches.into_iter().map(|batch| batch.compacted()).collect();
        entry.payload = EntryHead::Batches { epoch, stamped_ms, batches }.encode();
    }
}

impl Invariant for LogMatching {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        for set in seen.sets {
            let config = set.config();
            let has_retention =
                config.retention_bytes.is_some() || config.retention_ms.is_some() || seen.machine.has_bucket();
            // Erasure removes the deleted batches of the first entry, also in a group of one partition.
            let is_trimmed = set.replicas().iter().any(|replica| replica.read_state(|it| it.log_start().get() > 0));
            let is_rewritten = config.may_have_gaps() || is_trimmed || set.is_shared() && has_retention;
            if is_rewritten && self.rewritten.insert(set.group_id()) {
                // The hashes from before a change of the retention include the batches.
                self.groups.remove(&set.group_id());
            }
        }
        Ok(())
    }

    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let group = seen.group.id();
        let node = seen.node;
        let log = seen.group.log();
        let committed = seen.progress.committed.map_or(0, |at| at.index.get());
        let from = self.checked_up_to.insert((group, node), committed).unwrap_or(0);
        let end = log.state().last.map_or(0, |last| last.index + 1);
        let run = (from..end).find_map(|from| log.try_read_cached(from, end, usize::MAX, ReadMode::Full));
        let mut run = run.unwrap_or_default();
        if self.rewritten.contains(&group) {
            run.iter_mut().for_each(remove_batches);
        }
        match self.groups.entry(group).or_default().mismatch(&run) {
            Some(Entry { term, index, .. }) => {
                Err(format!("group {group} on node {node} has a different log up to entry {index} of term {term}"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_one_payload_and_one_predecessor() {
        let log = |entries: [(u64, &'static str); 2]| -> Vec<Entry> {
            let entry = |(index, (term, text)): (u64, (u64, &'static str))| Entry {
                term,
                index,
                kind: 1,
                mark: 0,
                time_ms: 0,
                head_len: 0,
                payload: text.into(),
            };
            (0..).zip(entries).map(entry).collect()
        };
        let cases = [
            ([(1, "a"), (3, "b")], None),
            ([(1, "a"), (2, "of another leader")], None),
            ([(1, "a"), (3, "other content")], Some(1)),
            ([(2, "another past"), (3, "b")], Some(1)),
        ];
        for (other, want) in cases {
            let mut known = Entries::default();
            assert_eq!(known.mismatch(&log([(1, "a"), (3, "b")])), None);
            assert_eq!(known.mismatch(&log(other)).map(|entry| entry.index), want, "{other:?}");
        }
    }
}
