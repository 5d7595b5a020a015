//! The leader of each group and the nodes with nearly full disks, from the reports of this node and the others. A
//! report with a higher term wins. A leader that stops reporting is forgotten.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_machine::catalog::FeatureLevel;
use busbar_peer::{Leaders as LeaderReport, leaders::Led};
use busbar_proto::{GroupId, NodeId, Offset, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified, watch};

use crate::{
    config::{HostPort, Setting as _},
    raft::GroupHandle,
};

/// A node counts as dead when it has not reported for this long.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a disk must have had free space before its node receives leadership transfers again.
const FREE_SPACE_STABLE_AFTER: Duration = Duration::from_secs(60);

/// A reported version is cut to this length.
const VERSION_CHARS_MAX: usize = 64;

/// Log starts and high watermarks. Only the partitions of a shared group are reported with their numbers.
type ReportedBounds = BTreeMap<(GroupId, Option<PartitionId>), (Offset, Offset)>;

/// The leader of each group, and the liveness and disk state of each node.
pub struct Leaders {
    state: Mutex<State>,
    version: watch::Sender<u64>,
    report_requested: Notify,
}

#[derive(Default)]
struct State {
    led: BTreeMap<GroupId, (Term, NodeId)>,
    last_report: BTreeMap<NodeId, Instant>,
    /// When this node started to expect reports from each node.
    expected: BTreeMap<NodeId, Instant>,
    /// Nodes whose disk is nearly full.
    full: BTreeSet<NodeId>,
    /// When each node's disk was last nearly full.
    last_full: BTreeMap<NodeId, Instant>,
    supported_levels: BTreeMap<NodeId, FeatureLevel>,
    /// Each node's version and supported level as it reported them, which may be newer than this node knows.
    builds: BTreeMap<NodeId, (String, u32)>,
    /// The nodes that serve Kafka clients, and where.
    kafka_addresses: BTreeMap<NodeId, HostPort>,
    /// The log start and high watermark of the partitions that each node leads.
    bounds: BTreeMap<NodeId, ReportedBounds>,
    /// The replicas that are in sync in the groups that each node leads.
    in_sync: BTreeMap<NodeId, BTreeMap<GroupId, Vec<u64>>>,
}

impl Default for Leaders {
    fn default() -> Self {
        Self { state: Mutex::default(), version: watch::Sender::new(1), report_requested: Notify::new() }
    }
}

impl Leaders {
    /// Records a node's complete list of the groups that it leads.
    pub(crate) fn report(&self, node: NodeId, now: Instant, groups: impl IntoIterator<Item = (GroupId, Term)>) {
        let mut state = self.state.lock();
        let has_returned =
            state.last_report.insert(node, now).is_none_or(|last| now.duration_since(last) > REPORT_TIMEOUT);
        if has_returned {
            // The groups that this node leads may have their quorum again.
            self.request_report();
        }
        let mut changed = has_returned;
        let mut reported = BTreeSet::new();
        for (group, term) in groups {
            reported.insert(group);
            let known = state.led.get(&group).copied();
            if known.is_none_or(|(known_term, leader)| term > known_term || (term == known_term && leader != node)) {
                state.led.insert(group, (term, node));
                changed = true;
            }
        }
        let before = state.led.len();
        state.led.retain(|group, (_, leader)| *leader != node || reported.contains(group));
        changed |= state.led.len() != before;
        drop(state);
        if changed {
            self.notify_watchers();
        }
    }

    /// Records the parts of a report that do not affect leadership.
    pub(crate) fn record_details(&self, node: NodeId, report: &LeaderReport) {
        let version = report.version.chars().take(VERSION_CHARS_MAX).collect();
        let bounds = reported_bounds(&report.led);
        let in_sync = report.led.iter().map(|led| (GroupId::new(led.group), led.in_sync.clone())).collect();
        let mut state = self.state.lock();
        state.builds.insert(node, (version, report.feature_level.max(1)));
        state.bounds.insert(node, bounds);
        state.in_sync.insert(node, in_sync);
        match HostPort::from_text(&report.kafka_address) {
            Ok(address) => state.kafka_addresses.insert(node, address),
            Err(_) => state.kafka_addresses.remove(&node),
        };
    }

    /// The address for Kafka clients that a node last reported.
    pub(crate) fn kafka_address(&self, node: NodeId) -> Option<HostPort> {
        self.state.lock().kafka_addresses.get(&node).cloned()
    }

    /// The version and the supported level that a node last reported. The first release reports no version.
    pub(crate) fn build_of(&self, node: NodeId) -> Option<(String, u32)> {
        self.state.lock().builds.get(&node).cloned()
    }

    /// A partition's log start and high watermark, as its leader last reported them. `None` if it has never had a
    /// record.
    pub(crate) fn bounds(&self, group: GroupId, partition: PartitionId) -> Option<(Offset, Offset)> {
        let state = self.state.lock();
        let reported = state.bounds.get(&state.led.get(&group)?.1)?;
        reported.get(&(group, None)).or_else(|| reported.get(&(group, Some(partition)))).copied()
    }

    /// Whether a replica is in sync, as its leader last reported. `None` without a leader. Under a leader that is too
    /// old to report this, every replica is.
    pub(crate) fn is_in_sync(&self, group: GroupId, replica: NodeId) -> Option<bool> {
        let state = self.state.lock();
        let reported = state.in_sync.get(&state.led.get(&group)?.1)?.get(&group)?;
        Some(reported.is_empty() || reported.contains(&replica.get()))
    }

    /// Whether this node leads a group in which a quorum of the voters is not silent.
    pub(crate) fn leads_with_quorum(&self, group: &GroupHandle, now: Instant) -> bool {
        group.leadership().is_self && group.watch_leadership().receives_records(|node| !self.is_silent(node, now))
    }

    /// Forgets the leaderships and disk state of nodes that have stopped reporting. Clients then look the leader up
    /// again.
    pub(crate) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        let State { led, last_report, full, bounds, in_sync, .. } = &mut *state;
        let before = led.len();
        let is_alive = |node: &NodeId| {
            last_report.get(node).is_some_and(|last| now.saturating_duration_since(*last) <= REPORT_TIMEOUT)
        };
        led.retain(|_, led| is_alive(&led.1));
        full.retain(is_alive);
        in_sync.retain(|node, _| is_alive(node));
        bounds.retain(|node, _| is_alive(node));
        let changed = led.len() != before;
        drop(state);
        if changed {
            self.notify_watchers();
        }
    }

    /// The leader of a group and its term.
    pub(crate) fn leader(&self, group: GroupId) -> Option<(NodeId, Term)> {
        self.state.lock().led.get(&group).map(|&(term, node)| (node, term))
    }

    /// The groups that a node leads.
    pub(crate) fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        self.state.lock().led.iter().filter(|(_, (_, leader))| *leader == node).map(|(group, _)| *group).collect()
    }

    /// Whether a node has reported recently.
    pub(crate) fn is_alive(&self, node: NodeId, now: Instant) -> bool {
        self.state.lock().last_report.get(&node).is_some_and(|last| now.duration_since(*last) <= REPORT_TIMEOUT)
    }

    /// Records the highest feature level that a node supports.
    pub(crate) fn record_supported_level(&self, node: NodeId, level: FeatureLevel) {
        self.state.lock().supported_levels.insert(node, level);
    }

    /// The highest feature level that a node supports. `None` without a recent report: the node may come back as an
    /// older version.
    pub(crate) fn supported_level(&self, node: NodeId, now: Instant) -> Option<FeatureLevel> {
        let level = self.state.lock().supported_levels.get(&node).copied();
        level.filter(|_| self.is_alive(node, now))
    }

    /// Records whether a node's disk is nearly full. Returns whether that is a change.
    pub(crate) fn record_disk_state(&self, node: NodeId, now: Instant, is_full: bool) -> bool {
        let mut state = self.state.lock();
        if !is_full {
            return state.full.remove(&node);
        }
        state.last_full.insert(node, now);
        state.full.insert(node)
    }

    /// Nodes whose disk is nearly full.
    pub(crate) fn full_disks(&self) -> BTreeSet<NodeId> {
        self.state.lock().full.clone()
    }

    /// Whether a node's disk has had free space long enough for it to receive leaderships. Without this delay they
    /// would move back and forth while a disk is at its limit.
    pub(crate) fn has_stable_free_space(&self, node: NodeId, now: Instant) -> bool {
        let state = self.state.lock();
        state.last_full.get(&node).is_none_or(|last| now.saturating_duration_since(*last) > FREE_SPACE_STABLE_AFTER)
    }

    /// Starts to expect reports from these nodes.
    pub(crate) fn expect(&self, now: Instant, nodes: impl IntoIterator<Item = NodeId>) {
        let mut state = self.state.lock();
        for node in nodes {
            state.expected.entry(node).or_insert(now);
        }
    }

    /// Whether a node's report is overdue. A node that this one has only just learned of is neither alive nor silent.
    pub(crate) fn is_silent(&self, node: NodeId, now: Instant) -> bool {
        let state = self.state.lock();
        let since = state.last_report.get(&node).or_else(|| state.expected.get(&node));
        since.is_some_and(|since| now.duration_since(*since) > REPORT_TIMEOUT)
    }

    /// Notifies watchers that the client metadata has changed.
    pub(crate) fn notify_watchers(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    /// Watches the metadata version.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Asks for an early report from this node, because its leaderships or its disk state changed.
    pub(crate) fn request_report(&self) {
        self.report_requested.notify_one();
    }

    /// Waits for [`Leaders::request_report`].
    pub(crate) fn report_requested(&self) -> Notified<'_> {
        self.report_requested.notified()
    }
}

fn reported_bounds(led: &[Led]) -> ReportedBounds {
    let of_groups = led.iter().flat_map(|led| {
        let group = GroupId::new(led.group);
        let shared =
            led.partitions.iter().map(|it| (Some(PartitionId::new(it.partition)), it.log_start, it.high_watermark));
        let with_records = [(None, led.log_start, led.high_watermark)].into_iter().chain(shared).filter(|it| it.2 > 0);
        with_records.map(move |(partition, start, end)| ((group, partition), (Offset::new(start), Offset::new(end))))
    });
    of_groups.collect()
}

#[cfg(test)]
mod tests {
    use busbar_peer::leaders::Bounds;

    use super::*;
    use crate::env::{Clock, SystemClock};

    #[test]
    fn each_partition_of_a_shared_group_has_its_own_bounds() {
        let (leaders, one) = (Leaders::default(), NodeId::new(1));
        let partitions = vec![Bounds { partition: 3, log_start: 4, high_watermark: 5 }];
        let led = vec![
            Led { group: 7, term: 1, log_start: 1, high_watermark: 2, ..Led::default() },
            Led { group: 8, term: 1, partitions, ..Led::default() },
        ];
        leaders.record_details(one, &LeaderReport { led, ..LeaderReport::default() });
        leaders.report(one, SystemClock.now(), [7, 8].map(|group| (GroupId::new(group), Term::new(1))));
        let bounds = |group, partition| {
            leaders
                .bounds(GroupId::new(group), PartitionId::new(partition))
                .map(|(start, end)| (start.get(), end.get()))
        };
        assert_eq!([bounds(7, 9), bounds(8, 3), bounds(8, 0)], [Some((1, 2)), Some((4, 5)), None]);
    }

    #[test]
    fn a_higher_term_wins_and_silent_leaders_expire() {
        let (leaders, now) = (Leaders::default(), SystemClock.now());
        let (one, two, group) = (NodeId::new(1), NodeId::new(2), GroupId::new(7));
        leaders.report(one, now, [(group, Term::new(3))]);
        leaders.report(two, now, [(group, Term::new(2))]);
        assert_eq!(leaders.leader(group), Some((one, Term::new(3))));
        leaders.report(two, now, [(group, Term::new(4))]);
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))));
        leaders.report(one, now, []);
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))), "a follower's report changes nothing");
        let later = now + REPORT_TIMEOUT * 2;
        leaders.report(one, later, []);
        leaders.expire(later);
        assert_eq!(leaders.leader(group), None);
        assert!(leaders.is_alive(one, later) && !leaders.is_alive(two, later));
    }

    #[test]
    fn a_disk_that_was_full_is_trusted_after_a_while() {
        let (leaders, now, one) = (Leaders::default(), SystemClock.now(), NodeId::new(1));
        assert!(
            leaders.has_stable_free_space(one, now) && !leaders.record_disk_state(one, now, false),
            "that is not a change"
        );
        assert!(leaders.record_disk_state(one, now, true) && !leaders.record_disk_state(one, now, true));
        assert_eq!(leaders.full_disks(), BTreeSet::from([one]));
        assert!(leaders.record_disk_state(one, now, false) && leaders.full_disks().is_empty());
        assert!(
            !leaders.has_stable_free_space(one, now + FREE_SPACE_STABLE_AFTER)
                && leaders.has_stable_free_space(one, now + FREE_SPACE_STABLE_AFTER * 2)
        );
        leaders.report(one, now, []);
        leaders.record_disk_state(one, now, true);
        leaders.expire(now + REPORT_TIMEOUT * 2);
        assert!(leaders.full_disks().is_empty(), "the disk state of a silent node is unknown");
    }

    #[test]
    fn a_node_is_silent_only_after_it_had_time_to_report() {
        let (leaders, now, one) = (Leaders::default(), SystemClock.now(), NodeId::new(1));
        assert!(!leaders.is_silent(one, now), "no report is expected");
        leaders.expect(now, [one]);
        let later = now + REPORT_TIMEOUT * 2;
        leaders.expect(later, [one]);
        assert!(!leaders.is_silent(one, now) && !leaders.is_alive(one, now));
        assert!(leaders.is_silent(one, later), "expecting it again does not restart the timer");
        leaders.report(one, later, []);
        assert!(!leaders.is_silent(one, later));
    }
}
