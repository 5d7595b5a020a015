//! The groups that each node reports to lead, and the leader of each group that follows from them.
//!
//! Invariants:
//! - Each group in a node's list is either led by that node or among its `candidates`.
//! - A report costs time for what it lists and for its sender's candidates, never for the groups of other nodes.
//! - A group's term does not go back, unless a lower one is still claimed [`STALE_CLAIM_TIME`] after the last leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_peer::{Leaders as LeaderReport, leaders::Led};
use busbar_proto::{GroupId, NodeId, Term};

/// A replaced leader stops claiming its group well within this time. A lower term that lasts is of replicas that were
/// restored from older copies, and clients must find its leader.
pub(super) const STALE_CLAIM_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct LeaderTable {
    lists: BTreeMap<NodeId, List>,
    leaders: BTreeMap<GroupId, (NodeId, Term)>,
    /// For each group that has lost its leader, that leader's term and the time of the loss.
    vacant: BTreeMap<GroupId, (Term, Instant)>,
    /// The nodes that have lost a group to a higher term since their last report.
    displaced: BTreeSet<NodeId>,
}

/// What one node has reported.
#[derive(Default)]
struct List {
    groups: BTreeMap<GroupId, Led>,
    /// The groups that the node claims to lead, but for which the claim is not accepted: another node's claim has won,
    /// or the node is silent. Each report of the node tries these claims again.
    candidates: BTreeSet<GroupId>,
    /// The number of the last report. `None` from a missed report until the next whole one.
    number: Option<u64>,
}

impl LeaderTable {
    /// Applies a report, which has either the whole list of `node` or the changes since an earlier report. Returns
    /// whether a leader has changed. Changes after a missed report are applied too, but the list counts as incomplete.
    pub(super) fn apply(&mut self, node: NodeId, report: LeaderReport, now: Instant) -> bool {
        self.displaced.remove(&node);
        let mut list = self.lists.remove(&node).unwrap_or_default();
        let is_complete = report.changes_since.is_none() || report.changes_since == list.number;
        list.number = is_complete.then_some(report.number);

        let dropped: Vec<GroupId> = if report.changes_since.is_some() {
            report.dropped.into_iter().map(GroupId::new).collect()
        } else {
            let listed: BTreeSet<u64> = report.led.iter().map(|led| led.group).collect();
            list.groups.keys().copied().filter(|group| !listed.contains(&group.get())).collect()
        };
        let mut has_changed = false;
        for group in dropped {
            list.groups.remove(&group);
            has_changed |= self.unset(group, node, now);
        }

        for led in report.led {
            let group = GroupId::new(led.group);
            let term = led.term;
            let previous = list.groups.insert(group, led);
            let is_new_claim = previous.is_none_or(|previous| previous.term != term);
            if is_new_claim {
                has_changed |= self.unset(group, node, now);
                list.candidates.insert(group);
            }
        }
        has_changed |= self.accept_claims(node, &mut list, now);

        self.lists.insert(node, list);
        has_changed
    }

    /// Makes `node` the leader of each of its candidates, unless a higher term is known. Returns whether any claim was
    /// accepted.
    fn accept_claims(&mut self, node: NodeId, list: &mut List, now: Instant) -> bool {
        let mut has_accepted = false;
        for group in std::mem::take(&mut list.candidates) {
            // The node may have dropped the group since its claim.
            let Some(led) = list.groups.get(&group) else { continue };
            if self.try_set(group, node, Term::new(led.term), now) {
                has_accepted = true;
            } else {
                list.candidates.insert(group);
            }
        }
        has_accepted
    }

    /// Makes a silent node lead nothing. Its list stays, because its next report may have only changes.
    pub(super) fn suspend(&mut self, node: NodeId, now: Instant) {
        let Some(mut list) = self.lists.remove(&node) else { return };
        for &group in list.groups.keys() {
            let was_leader = self.unset(group, node, now);
            if was_leader {
                list.candidates.insert(group);
            }
        }
        self.lists.insert(node, list);
    }

    /// Deletes the list of a node.
    pub(super) fn remove(&mut self, node: NodeId, now: Instant) {
        self.suspend(node, now);
        self.displaced.remove(&node);
        self.lists.remove(&node);
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<(NodeId, Term)> {
        self.leaders.get(&group).copied()
    }

    /// The term of a group's leader, or of its last one.
    pub(super) fn last_term(&self, group: GroupId) -> Option<Term> {
        self.leader(group).map(|(_, term)| term).or_else(|| Some(self.vacant.get(&group)?.0))
    }

    /// Forgets the last terms of the groups that do not exist.
    pub(super) fn forget_terms(&mut self, exists: impl Fn(GroupId) -> bool) {
        self.vacant.retain(|group, _| exists(*group));
    }

    pub(super) fn displaced(&self) -> &BTreeSet<NodeId> {
        &self.displaced
    }

    /// What a group's leader has reported about it.
    pub(super) fn reported(&self, group: GroupId) -> Option<&Led> {
        self.lists.get(&self.leader(group)?.0)?.groups.get(&group)
    }

    pub(super) fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        let Some(list) = self.lists.get(&node) else { return Vec::new() };
        list.groups.keys().copied().filter(|group| !list.candidates.contains(group)).collect()
    }

    /// Whether there is a whole report from the node, and no later one is known to be missing.
    pub(super) fn is_complete(&self, node: NodeId) -> bool {
        self.lists.get(&node).is_some_and(|list| list.number.is_some())
    }

    /// Makes `node` the leader unless a higher term is known. A displaced leader stays a candidate.
    fn try_set(&mut self, group: GroupId, node: NodeId, term: Term, now: Instant) -> bool {
        let is_stale = |&(last, lost_at): &(Term, Instant)| last > term && now < lost_at + STALE_CLAIM_TIME;
        if self.vacant.get(&group).is_some_and(is_stale) {
            return false;
        }

        if let Some((other, other_term)) = self.leader(group).filter(|(leader, _)| *leader != node) {
            if other_term > term {
                return false;
            }
            self.lists.entry(other).or_default().candidates.insert(group);
            self.displaced.insert(other);
        }
        self.vacant.remove(&group);
        self.leaders.insert(group, (node, term));
        true
    }

    /// Returns whether `node` was the leader.
    fn unset(&mut self, group: GroupId, node: NodeId, now: Instant) -> bool {
        let Some((_, term)) = self.leader(group).filter(|(leader, _)| *leader == node) else { return false };
        self.leaders.remove(&group);
        self.vacant.insert(group, (term, now));
        true
    }
}
