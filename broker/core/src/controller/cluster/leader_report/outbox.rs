//! What each node gets in a round of reports: all groups that this node leads, their changes, or nothing.
//!
//! ```text
//!   this node   whole ─▶ changes ─▶ (lost) ─▶ changes ──────────────────────▶ whole ─▶ changes
//!   the peer          has_list                       sees the gap: no has_list      has_list
//! ```
//! Invariant: only a node that has confirmed this node's list since their connection began gets changes.

use std::{collections::BTreeMap, time::Instant};

use busbar_peer::{Leaders as LeaderReport, leaders::Led};
use busbar_proto::{GroupId, NodeId};

use crate::cluster::leaders::Leaders;

/// The groups that this node leads, and what it has sent about them.
pub(super) struct Outbox {
    groups: BTreeMap<GroupId, Led>,
    /// The number of this round.
    number: u64,
    /// The groups that have changed in this round, and whether only their bounds have.
    changed: Vec<(GroupId, bool)>,
    dropped: Vec<u64>,
    sent: BTreeMap<NodeId, Sent>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Recipient {
    pub(super) node: NodeId,
    /// The number of the connection to `node`.
    pub(super) connection: u64,
    /// Whether `node` may coordinate consumer groups. Only such a node gets changes of the partitions' offsets
    /// (bounds).
    pub(super) needs_bounds: bool,
}

/// What all reports of a round share.
pub(super) struct Round {
    /// This node's details, without groups.
    pub(super) header: LeaderReport,
    /// Whether each node gets a report even without news, to show that this one is alive.
    pub(super) is_periodic: bool,
    pub(super) now: Instant,
}

/// The last report to one node.
struct Sent {
    to: Recipient,
    header: LeaderReport,
    number: u64,
}

impl Outbox {
    /// `first_number` must be random, so that no report seems to follow one of an earlier process.
    pub(super) fn new(first_number: u64) -> Self {
        let (groups, changed, dropped, sent) = Default::default();
        Self { groups, number: first_number, changed, dropped, sent }
    }

    /// Records the state of a group that this node leads, at most once in a round.
    pub(super) fn set(&mut self, led: Led) {
        let group = GroupId::new(led.group);
        let before = self.groups.get(&group);
        if before != Some(&led) {
            let only_bounds = before.is_some_and(|old| old.term == led.term && old.in_sync == led.in_sync);
            self.changed.push((group, only_bounds));
            self.groups.insert(group, led);
        }
    }

    /// Records that this node does not lead a group.
    pub(super) fn remove(&mut self, group: GroupId) {
        self.dropped.extend(self.groups.remove(&group).map(|led| led.group));
    }

    /// Drops the groups that are not in `led`, which must be sorted.
    pub(super) fn keep_only(&mut self, led: &[GroupId]) {
        self.groups.retain(|group, _| {
            let is_led = led.binary_search(group).is_ok();
            if !is_led {
                self.dropped.push(group.get());
            }
            is_led
        });
    }

    /// Ends a round, and returns the reports to send. Between periodic rounds, a node that is up to date gets none. A
    /// node that is not among the `recipients` misses this round's changes, so its next report is whole.
    pub(super) fn flush(
        &mut self,
        round: &Round,
        recipients: &[Recipient],
        leaders: &Leaders,
    ) -> Vec<(NodeId, LeaderReport)> {
        let mut sent_before = std::mem::take(&mut self.sent);
        let mut reports = Vec::new();
        for &to in recipients {
            let base = Self::base_for_changes(sent_before.remove(&to.node), to, leaders, round.now);
            let header = LeaderReport { has_list: leaders.has_list_of(to.node), ..round.header.clone() };
            let report = self.report(header.clone(), base.as_ref());

            let must_send = round.is_periodic || !report.led.is_empty() || !report.dropped.is_empty();
            if !must_send
                && let Some(base) = base
                && base.header == header
            {
                // The node is up to date, so its last report stays the base.
                self.sent.insert(to.node, base);
            } else {
                reports.push((to.node, report));
                self.sent.insert(to.node, Sent { to, header, number: self.number });
            }
        }

        self.changed.clear();
        self.dropped.clear();
        self.number = self.number.wrapping_add(1);
        reports
    }

    /// The `last` report to a node, if the next one may list only the changes since. `None` calls for the whole list.
    fn base_for_changes(last: Option<Sent>, to: Recipient, leaders: &Leaders, now: Instant) -> Option<Sent> {
        let is_same_recipient = last.as_ref().is_some_and(|last| last.to == to);
        if !is_same_recipient {
            // The node may have restarted.
            leaders.forget_confirmation(to.node);
            return None;
        }
        if leaders.has_confirmed(to.node, now) { last } else { None }
    }

    /// A report with the changes since `last`, or with all groups if that is `None`.
    fn report(&self, header: LeaderReport, last: Option<&Sent>) -> LeaderReport {
        let header = LeaderReport { number: self.number, ..header };
        let Some(last) = last else { return LeaderReport { led: self.groups.values().cloned().collect(), ..header } };
        let changed = self.changed.iter().filter(|(_, only_bounds)| last.to.needs_bounds || !*only_bounds);
        let led = changed.filter_map(|(group, _)| self.groups.get(group).cloned()).collect();
        LeaderReport { led, dropped: self.dropped.clone(), changes_since: Some(last.number), ..header }
    }
}
