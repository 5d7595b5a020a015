//! Limits how many of the partitions that this node leads are copied to new replicas at once. A drain records all its
//! moves together, and they wait here.
//!
//! Invariant: a copy that can't make progress does not count, so a lost target never holds up other moves.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_proto::GroupId;

/// How long a new replica may take to open and respond before its copy stops counting.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// A move that has replicas to add.
#[derive(Clone, Copy, Debug)]
pub(super) struct WantedCopy {
    pub(super) group: GroupId,
    pub(super) targets: Targets,
    /// A new replica is a learner already, perhaps added by an earlier leader.
    pub(super) has_begun: bool,
    /// The node of a voter is down, so this copy goes first.
    pub(super) is_urgent: bool,
}

/// The worst state of a move's new replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Targets {
    Responding,
    /// The node is up, and the replica does not respond, or not yet.
    Silent,
    DiskFull,
    Down,
}

/// The copies that may run, and since when.
#[derive(Debug, Default)]
pub(super) struct CopySlots {
    running: BTreeMap<GroupId, Instant>,
}

impl CopySlots {
    /// Frees the slots of copies that are no longer wanted, and gives free slots to waiting copies. Urgent copies go
    /// first, and copies to full disks last.
    pub(super) fn assign(&mut self, wanted: &[WantedCopy], slots: usize, now: Instant) {
        let groups: BTreeSet<GroupId> = wanted.iter().map(|copy| copy.group).collect();
        self.running.retain(|group, _| groups.contains(group));
        for copy in wanted.iter().filter(|copy| copy.has_begun) {
            self.running.entry(copy.group).or_insert(now);
        }

        let occupied = wanted.iter().filter(|copy| self.occupies_slot(copy, now)).count();
        let free = slots.saturating_sub(occupied);

        let mut waiting: Vec<&WantedCopy> =
            wanted.iter().filter(|copy| copy.targets != Targets::Down && !self.may_copy(copy.group)).collect();
        waiting.sort_by_key(|copy| (copy.targets == Targets::DiskFull, !copy.is_urgent));
        self.running.extend(waiting.into_iter().take(free).map(|copy| (copy.group, now)));
    }

    /// Whether a copy is running and can make progress.
    fn occupies_slot(&self, copy: &WantedCopy, now: Instant) -> bool {
        let Some(since) = self.running.get(&copy.group) else { return false };
        match copy.targets {
            Targets::Responding => true,
            Targets::Silent => now.saturating_duration_since(*since) < OPEN_TIMEOUT,
            Targets::DiskFull | Targets::Down => false,
        }
    }

    /// Whether the group may add learners.
    pub(super) fn may_copy(&self, group: GroupId) -> bool {
        self.running.contains_key(&group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock, SystemClock};

    fn copies(count: u64) -> Vec<WantedCopy> {
        let copy = |group| WantedCopy { group, targets: Targets::Silent, has_begun: false, is_urgent: false };
        (1..=count).map(GroupId::new).map(copy).collect()
    }

    fn assign(slots: &mut CopySlots, wanted: &[WantedCopy], now: Instant) -> Vec<u64> {
        slots.assign(wanted, 2, now);
        slots.running.keys().map(|group| group.get()).collect()
    }

    #[test]
    fn copies_wait_for_a_slot_and_urgent_ones_go_first() {
        let mut slots = CopySlots::default();
        let mut wanted = copies(5);
        let now = SystemClock.now();
        wanted[3].has_begun = true;
        assert_eq!(assign(&mut slots, &wanted, now), [1, 4], "a copy of an earlier leader counts");
        wanted[4].is_urgent = true;
        assert_eq!(assign(&mut slots, &wanted, now), [1, 4]);
        assert_eq!(assign(&mut slots, &wanted[1..], now), [4, 5]);
    }

    #[test]
    fn copies_without_progress_hold_up_no_others() {
        let mut slots = CopySlots::default();
        let mut wanted = copies(6);
        let now = SystemClock.now();
        wanted[0].targets = Targets::Down;
        assert_eq!(assign(&mut slots, &wanted, now), [2, 3]);
        wanted[1].targets = Targets::Down;
        assert_eq!(assign(&mut slots, &wanted, now), [2, 3, 4]);
        wanted[2].targets = Targets::Responding;
        assert_eq!(assign(&mut slots, &wanted, now + OPEN_TIMEOUT), [2, 3, 4, 5], "4 has never responded");
    }
}
