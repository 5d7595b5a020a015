//! Tracks the assignments and committed offsets of consumer groups.
//!
//! ```text
//!   member 5  [ generation 1 ........ commits 40, accepted ]        commits 50: must be rejected
//!   member 6                                     [ generation 2: starts at 40 or later
//! ```
//! A generation is in force once any member is assigned the partition under it. A commit that starts later under an
//! older generation must be rejected. An accepted commit binds all later generations.

use std::{collections::HashMap, sync::Arc};

use crate::{partition::Progress, ranges::Ranges};

/// The state of all groups. Partitions are identified by the checker's index.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    members: HashMap<u32, Member>,
    partitions: HashMap<(Arc<str>, usize), GroupPartition>,
    /// Commits without an outcome yet, with the generation that was in force when they started.
    pending_commits: HashMap<(u32, usize), u64>,
}

#[derive(Debug)]
struct Member {
    group: Arc<str>,
    /// The generation of each assigned partition.
    assigned: HashMap<usize, u64>,
}

/// One group's state for one partition.
#[derive(Debug, Default)]
struct GroupPartition {
    in_force: u64,
    /// The committed offset and the generation that committed it.
    committed: (u64, u64),
    /// The offsets delivered to any member, or removed by retention before delivery.
    delivered: Ranges,
    /// The committed offset when the log start was last reported.
    committed_at_last_trim: u64,
}

impl Groups {
    pub(crate) fn assign(&mut self, process: u32, group: Option<&Arc<str>>, partitions: &[(usize, u64)]) {
        let Some(group) = group else {
            self.members.remove(&process);
            return;
        };
        for (partition, generation) in partitions {
            let state = self.partitions.entry((group.clone(), *partition)).or_default();
            state.in_force = state.in_force.max(*generation);
        }
        self.members.insert(process, Member { group: group.clone(), assigned: partitions.iter().copied().collect() });
    }

    pub(crate) fn commit_invoked(&mut self, process: u32, partition: usize) {
        let in_force = self.state(process, partition).map_or(0, |state| state.in_force);
        self.pending_commits.insert((process, partition), in_force);
    }

    /// Records an accepted commit. Returns the generation that should have fenced it, if any.
    pub(crate) fn commit_accepted(&mut self, process: u32, partition: usize, offset: u64, own: u64) -> Option<u64> {
        let in_force = self.pending_commits.remove(&(process, partition)).filter(|in_force| own < *in_force);
        if let Some(state) = self.state(process, partition).filter(|_| in_force.is_none()) {
            state.committed = state.committed.max((offset, own));
        }
        in_force
    }

    /// Records a delivery to a member. Returns the committed offset that binds this member, if any.
    pub(crate) fn delivered(&mut self, process: u32, partition: usize, records: &[(u64, u64)]) -> Option<u64> {
        let own = *self.members.get(&process)?.assigned.get(&partition)?;
        let state = self.state(process, partition)?;
        records.iter().for_each(|(offset, _)| state.delivered.add(*offset));
        let (offset, generation) = state.committed;
        // A previous owner that does not know yet that it lost the partition may still receive any record.
        (own >= generation).then_some(offset)
    }

    /// Records the input of a transaction that may have committed. It counts as a delivery.
    pub(crate) fn processed(&mut self, group: &Arc<str>, partition: usize, offset: u64) {
        self.partitions.entry((group.clone(), partition)).or_default().delivered.add(offset);
    }

    /// Records a new log start. Records below it need not be delivered if they were uncommitted at the previous report.
    /// A record that the group had already skipped by then remains an anomaly.
    pub(crate) fn trimmed(&mut self, partition: usize, start: u64) {
        let state = self.partitions.iter_mut().filter(|((_, number), _)| *number == partition);
        for (_, state) in state {
            let Some(first) = state.delivered.first() else { continue };
            state.delivered.add_all(state.committed_at_last_trim.max(first), start);
            state.committed_at_last_trim = state.committed.0;
        }
    }

    /// The progress of each group in each partition.
    pub(crate) fn finish(self) -> impl Iterator<Item = (usize, Progress)> {
        self.partitions.into_iter().map(|((group, partition), state)| {
            (partition, Progress { group, committed: state.committed.0, delivered: state.delivered })
        })
    }

    fn state(&mut self, process: u32, partition: usize) -> Option<&mut GroupPartition> {
        let group = self.members.get(&process)?.group.clone();
        self.partitions.get_mut(&(group, partition))
    }
}
