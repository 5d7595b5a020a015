//! The leader of each group and the nodes with nearly full disks, from the reports of this node and the others. A
//! report with a higher term wins. A leader that stops reporting is forgotten.
//!
//! Each node reports about once a second. A node's *list* is the set of Raft groups that the node leads. Once a peer
//! has confirmed that it has the whole list, that peer gets only the changes.

mod addresses;
mod table;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_machine::catalog::FeatureLevel;
use busbar_peer::Leaders as LeaderReport;
use busbar_proto::{GroupId, NodeId, Offset, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified, watch};

use self::{addresses::Addresses, table::LeaderTable};
use crate::{config::HostPort, partition::readable_end::LagBounds, raft::GroupHandle};

/// A node counts as dead when it has not reported for this long.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Nodes report every second, so the last reports of two nodes that were lost together are less than this apart.
const LOST_TOGETHER_WITHIN: Duration = Duration::from_secs(2);

/// How long a disk must have had free space before its node receives leadership transfers again.
const FREE_SPACE_STABLE_AFTER: Duration = Duration::from_secs(60);

/// A reported version is cut to this length.
const VERSION_CHARS_MAX: usize = 64;

/// The leader of each group, and the liveness and disk state of each node.
pub struct Leaders {
    state: Mutex<State>,
    version: watch::Sender<u64>,
    report_requested: Notify,
    /// The groups that this node's next report must examine. `None` stands for all.
    changed: Mutex<Option<BTreeSet<GroupId>>>,
}

#[derive(Default)]
struct State {
    table: LeaderTable,
    /// The nodes whose leaderships have expired.
    expired: BTreeSet<NodeId>,
    /// The nodes whose last report says that they have this node's whole list.
    confirmed: BTreeSet<NodeId>,
    last_report: BTreeMap<NodeId, Instant>,
    /// When this node started to expect reports from each node.
    expected: BTreeMap<NodeId, Instant>,
    /// Nodes whose disk is nearly full.
    full: BTreeSet<NodeId>,
    /// When each node's disk was last nearly full.
    last_full: BTreeMap<NodeId, Instant>,
    /// Since when each node has reported that its syncs hang.
    stalled: BTreeMap<NodeId, Instant>,
    /// The disks that healing can't relieve, by the node that has reported them.
    unrelieved_disks: BTreeMap<NodeId, Vec<String>>,
    /// Each node's version and supported level as it reported them, which may be newer than this node knows.
    builds: BTreeMap<NodeId, (String, u32)>,
    /// The version of the catalog that each node has vouched for in its last report.
    vouched: BTreeMap<NodeId, Option<u64>>,
    /// Where each node last said that it serves clients.
    addresses: BTreeMap<NodeId, Addresses>,
}

impl State {
    /// Records whether `node` has this node's whole list. Returns whether `node` had the list and has lost it.
    fn record_confirmation(&mut self, node: NodeId, has_list: bool) -> bool {
        if has_list {
            self.confirmed.insert(node);
            return false;
        }
        self.confirmed.remove(&node)
    }

    /// Records the time of a report. Returns whether `node` is new, or has returned from a silence.
    fn record_report_time(&mut self, node: NodeId, now: Instant) -> bool {
        let previous = self.last_report.insert(node, now);
        let was_late = previous.is_none_or(|previous| now.duration_since(previous) > REPORT_TIMEOUT);
        let had_expired = self.expired.remove(&node);
        was_late || had_expired
    }
}

impl Default for Leaders {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            version: watch::Sender::new(1),
            report_requested: Notify::new(),
            changed: Mutex::default(),
        }
    }
}

impl Leaders {
    /// Records a node's report, except whether its disk is full. Asks for an early report from this node if the sender
    /// has returned or has lost this node's list, or if this node has gained or lost the sender's list.
    pub(crate) fn receive(&self, node: NodeId, now: Instant, report: LeaderReport) {
        let version = report.version.chars().take(VERSION_CHARS_MAX).collect();
        let addresses = Addresses::of(&report);

        let mut state = self.state.lock();
        state.builds.insert(node, (version, report.feature_level));
        state.vouched.insert(node, report.vouched_catalog_version);
        state.unrelieved_disks.insert(node, report.unrelieved_disks.clone());
        if report.disk_stalled {
            state.stalled.entry(node).or_insert(now);
        } else {
            state.stalled.remove(&node);
        }

        let has_new_addresses = state.addresses.get(&node) != Some(&addresses);
        state.addresses.insert(node, addresses);

        let has_lost_our_list = state.record_confirmation(node, report.has_list);
        let has_returned = state.record_report_time(node, now);

        let was_their_list_complete = state.table.is_complete(node);
        let have_leaders_changed = state.table.apply(node, report, now);
        // This node's report tells the sender whether to send its whole list or only changes.
        let has_completeness_changed = state.table.is_complete(node) != was_their_list_complete;
        drop(state);

        // With a node that has returned, the groups that this one leads may have their quorum again.
        if has_returned || has_lost_our_list || has_completeness_changed {
            self.request_report();
        }
        if has_returned || have_leaders_changed || has_new_addresses {
            self.notify_watchers();
        }
    }

    /// Whether this node has the whole list of the groups that `node` leads.
    pub(crate) fn has_list_of(&self, node: NodeId) -> bool {
        self.state.lock().table.is_complete(node)
    }

    /// Whether `node` has recently reported that it has this node's whole list.
    pub(crate) fn has_confirmed(&self, node: NodeId, now: Instant) -> bool {
        self.is_alive(node, now) && self.state.lock().confirmed.contains(&node)
    }

    /// Makes [`Self::has_confirmed`] false until the node's next report.
    pub(crate) fn forget_confirmation(&self, node: NodeId) {
        self.state.lock().confirmed.remove(&node);
    }

    /// The address for the Kafka clients of a listener that a node last reported.
    pub(crate) fn kafka_address(&self, node: NodeId, listener: Option<&str>) -> Option<HostPort> {
        self.state.lock().addresses.get(&node)?.kafka(listener).cloned()
    }

    /// The address for the gRPC clients of a named listener that a node last reported.
    pub(crate) fn grpc_address(&self, node: NodeId, listener: &str) -> Option<HostPort> {
        self.state.lock().addresses.get(&node)?.grpc(listener).cloned()
    }

    /// The version and the supported level that a node last reported.
    pub(crate) fn build_of(&self, node: NodeId) -> Option<(String, u32)> {
        self.state.lock().builds.get(&node).cloned()
    }

    /// A partition's bounds, as its leader last reported them. `None` if it has never had a
    /// record. Only a node with a replica of a consumer group shard is kept up to date.
    pub(crate) fn bounds(&self, group: GroupId, partition: PartitionId) -> Option<LagBounds> {
        let state = self.state.lock();
        let led = state.table.reported(group)?;
        let (start, end, unreadable, unstable) = match led.partitions.iter().find(|it| it.partition == partition.get())
        {
            Some(shared) => (shared.log_start, shared.high_watermark, shared.unreadable, shared.unstable),
            None => (led.log_start, led.high_watermark, led.unreadable, led.unstable),
        };

        (end > 0).then(|| LagBounds {
            log_start: Offset::new(start),
            readable_end: Offset::new(end.saturating_sub(unreadable)),
            last_stable: Offset::new(end.saturating_sub(unstable)),
            high_watermark: Offset::new(end),
        })
    }

    /// Whether a replica is in sync, as its leader last reported. `None` without a leader.
    pub(crate) fn is_in_sync(&self, group: GroupId, replica: NodeId) -> Option<bool> {
        Some(self.state.lock().table.reported(group)?.in_sync.contains(&replica.get()))
    }

    /// The replicas that a group's leader last reported as in sync. `None` without a leader.
    pub(crate) fn in_sync(&self, group: GroupId) -> Option<Vec<NodeId>> {
        Some(self.state.lock().table.reported(group)?.in_sync.iter().copied().map(NodeId::new).collect())
    }

    /// Whether this node leads a group in which a quorum of the voters is not silent.
    pub(crate) fn leads_with_quorum(&self, group: &GroupHandle, now: Instant) -> bool {
        group.leadership().is_self && group.watch_leadership().receives_records(|node| !self.is_silent(node, now))
    }

    /// Forgets the leaderships and disk state of nodes that have stopped reporting. Clients then look the leader up
    /// again.
    pub(crate) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        let State { table, last_report, full, expired, .. } = &mut *state;
        let is_alive = |node: &NodeId| {
            last_report.get(node).is_some_and(|last| now.saturating_duration_since(*last) <= REPORT_TIMEOUT)
        };
        full.retain(is_alive);

        let mut changed = false;
        for node in last_report.keys() {
            if !is_alive(node) && expired.insert(*node) {
                table.suspend(*node, now);
                changed = true;
            }
        }
        drop(state);

        if changed {
            self.notify_watchers();
        }
    }

    /// The leader of a group and its term.
    pub(crate) fn leader(&self, group: GroupId) -> Option<(NodeId, Term)> {
        self.state.lock().table.leader(group)
    }

    /// The term of a group's leader or, while it has none, of its last one.
    pub(crate) fn last_term(&self, group: GroupId) -> Option<Term> {
        self.state.lock().table.last_term(group)
    }

    /// Forgets the last terms of the groups that do not exist.
    pub(crate) fn forget_terms(&self, exists: impl Fn(GroupId) -> bool) {
        self.state.lock().table.forget_terms(exists);
    }

    /// The nodes that have lost a group to a higher term since their last report. After a transfer, such a node
    /// reports at once. After a failover, it does not.
    pub(crate) fn displaced(&self) -> BTreeSet<NodeId> {
        self.state.lock().table.displaced().clone()
    }

    /// The groups that a node leads.
    pub(crate) fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        self.state.lock().table.led_by(node)
    }

    /// Whether a node has reported recently.
    pub(crate) fn is_alive(&self, node: NodeId, now: Instant) -> bool {
        self.state.lock().last_report.get(&node).is_some_and(|last| now.duration_since(*last) <= REPORT_TIMEOUT)
    }

    /// Whether a node has reported after `time`.
    pub(crate) fn has_reported_since(&self, node: NodeId, time: Instant) -> bool {
        self.state.lock().last_report.get(&node).is_some_and(|last| *last > time)
    }

    /// The newest version of the catalog that a live node vouches for.
    pub(crate) fn vouched_catalog_version(&self, now: Instant) -> Option<u64> {
        let vouched = self.state.lock().vouched.clone();
        vouched.into_iter().filter(|(node, _)| self.is_alive(*node, now)).filter_map(|(_, version)| version).max()
    }

    /// Whether `peer` has gone on reporting after `node` has stopped.
    ///
    /// Client metadata uses this to tell a failed node from this node's own isolation, in which all peers fall silent
    /// at about the same time.
    pub(crate) fn has_outlasted(&self, peer: NodeId, node: NodeId) -> bool {
        let state = self.state.lock();
        let Some(peer_last) = state.last_report.get(&peer) else { return false };
        let Some(node_last) = state.last_report.get(&node) else { return true };
        *peer_last > *node_last + LOST_TOGETHER_WITHIN
    }

    /// The highest feature level that a node supports. `None` without a recent report: the node may come back as an
    /// older version.
    pub(crate) fn supported_level(&self, node: NodeId, now: Instant) -> Option<FeatureLevel> {
        let level = self.state.lock().builds.get(&node).map(|(_, level)| FeatureLevel::shared_with(*level));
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

    /// Whether a node's disk has had free space long enough for the node to receive leaderships. Without this delay,
    /// leaderships would move back and forth while a disk is at its limit.
    pub(crate) fn has_stable_free_space(&self, node: NodeId, now: Instant) -> bool {
        let state = self.state.lock();
        state.last_full.get(&node).is_none_or(|last| now.saturating_duration_since(*last) > FREE_SPACE_STABLE_AFTER)
    }

    /// Starts to expect reports from these nodes, and deletes the lists of other nodes that have stopped reporting.
    pub(crate) fn expect(&self, now: Instant, nodes: &[NodeId]) {
        let mut state = self.state.lock();
        let State { expected, expired, table, .. } = &mut *state;
        for node in nodes {
            expected.entry(*node).or_insert(now);
        }
        expired.iter().filter(|node| !nodes.contains(node)).for_each(|node| table.remove(*node, now));
    }

    /// The nodes for which [`Self::is_silent`] holds.
    pub(crate) fn silent_nodes(&self, now: Instant) -> Vec<NodeId> {
        let state = self.state.lock();
        let unheard = state.expected.iter().filter(|(node, _)| !state.last_report.contains_key(*node));
        let all = state.last_report.iter().chain(unheard);
        all.filter(|(_, since)| now.duration_since(**since) > REPORT_TIMEOUT).map(|(node, _)| *node).collect()
    }

    /// Whether a node's report is overdue. A node that this one has only just learned of is neither alive nor silent.
    pub(crate) fn is_silent(&self, node: NodeId, now: Instant) -> bool {
        self.silence(node, now) > REPORT_TIMEOUT
    }

    /// The time since a node's last report, or since this node began to expect one.
    pub(crate) fn silence(&self, node: NodeId, now: Instant) -> Duration {
        let state = self.state.lock();
        let since = state.last_report.get(&node).or_else(|| state.expected.get(&node));
        since.map_or(Duration::ZERO, |since| now.duration_since(*since))
    }

    pub(crate) fn unrelieved_disks(&self, reporter: NodeId) -> Vec<String> {
        self.state.lock().unrelieved_disks.get(&reporter).cloned().unwrap_or_default()
    }

    /// The nodes whose syncs have hung for at least this long.
    pub(crate) fn stalled_for(&self, time: Duration, now: Instant) -> Vec<NodeId> {
        let state = self.state.lock();
        state.stalled.iter().filter(|(_, since)| now.duration_since(**since) >= time).map(|(node, _)| *node).collect()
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
        *self.changed.lock() = None;
        self.request_changes();
    }

    /// Asks for an early report on the groups of [`Leaders::mark_changed`].
    pub(crate) fn request_changes(&self) {
        self.report_requested.notify_one();
    }

    /// Makes the next report examine a group.
    pub(crate) fn mark_changed(&self, group: GroupId) {
        if let Some(changed) = self.changed.lock().as_mut() {
            changed.insert(group);
        }
    }

    /// The groups to examine since the last call, or `None` for all.
    pub(crate) fn take_changed(&self) -> Option<BTreeSet<GroupId>> {
        self.changed.lock().replace(BTreeSet::new())
    }

    /// Waits for [`Leaders::request_report`].
    pub(crate) fn report_requested(&self) -> Notified<'_> {
        self.report_requested.notified()
    }
}

#[cfg(test)]
mod tests {
    use busbar_peer::leaders::{Bounds, Led, NamedListener};

    use super::*;
    use crate::env::{Clock, SystemClock};

    fn report(groups: &[(GroupId, Term)]) -> LeaderReport {
        let led = groups.iter().map(|(group, term)| Led { group: group.get(), term: term.get(), ..Led::default() });
        LeaderReport { led: led.collect(), ..LeaderReport::default() }
    }

    #[test]
    fn watchers_hear_of_a_new_address_once() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let node = NodeId::new(1);
        let versions = ["a:1", "a:1", "b:1"].map(|address| {
            let listener = NamedListener { name: "n".to_owned(), address: address.to_owned(), ..Default::default() };
            leaders.receive(node, now, LeaderReport { listeners: vec![listener], ..report(&[]) });
            *leaders.watch().borrow()
        });
        assert_eq!((versions, leaders.grpc_address(node, "n")), ([2, 2, 3], Some(HostPort::new("b", 1))));
    }

    #[test]
    fn a_stall_counts_from_its_first_report_until_a_sync_completes() {
        let leaders = Leaders::default();
        let start = SystemClock.now();
        let counts = [(0, true), (10, true), (11, false), (12, true)].map(|(seconds, disk_stalled)| {
            let now = start + Duration::from_secs(seconds);
            leaders.receive(NodeId::new(1), now, LeaderReport { disk_stalled, ..report(&[]) });
            leaders.stalled_for(Duration::from_secs(10), now).len()
        });
        assert_eq!(counts, [0, 1, 0, 0]);
    }

    #[test]
    fn a_lower_term_counts_again_only_if_its_claim_lasts() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let one = NodeId::new(1);
        let two = NodeId::new(2);
        let group = GroupId::new(7);
        leaders.receive(one, now, report(&[(group, Term::new(3))]));
        leaders.receive(two, now, report(&[(group, Term::new(4))]));
        leaders.receive(two, now, report(&[]));
        let repeat_at = |now| leaders.receive(one, now, LeaderReport { changes_since: Some(0), ..report(&[]) });

        repeat_at(now + table::STALE_CLAIM_TIME / 2);
        assert_eq!((leaders.leader(group), leaders.led_by(one)), (None, vec![]));
        assert_eq!(leaders.last_term(group), Some(Term::new(4)));

        repeat_at(now + table::STALE_CLAIM_TIME);
        assert_eq!((leaders.leader(group), leaders.led_by(one)), (Some((one, Term::new(3))), vec![group]));
    }

    #[test]
    fn a_term_outlasts_its_leader_until_the_group_is_deleted() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let one = NodeId::new(1);
        let [dropped, expired] = [7, 8].map(GroupId::new);
        leaders.receive(one, now, report(&[(dropped, Term::new(3)), (expired, Term::new(5))]));
        leaders.receive(one, now, report(&[(expired, Term::new(5))]));
        leaders.expire(now + REPORT_TIMEOUT * 2);

        let terms = || [dropped, expired].map(|group| leaders.last_term(group).map(Term::get));
        assert_eq!((leaders.led_by(one), terms()), (vec![], [Some(3), Some(5)]));
        leaders.forget_terms(|group| group == expired);
        assert_eq!(terms(), [None, Some(5)]);
    }

    #[test]
    fn a_replaced_leader_is_displaced_until_it_reports() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let [one, two] = [1, 2].map(NodeId::new);
        let group = GroupId::new(7);
        leaders.receive(one, now, report(&[(group, Term::new(3))]));
        leaders.receive(two, now, report(&[(group, Term::new(4))]));
        assert_eq!(leaders.displaced(), BTreeSet::from([one]));
        leaders.receive(one, now, report(&[]));
        assert!(leaders.displaced().is_empty());

        leaders.receive(two, now, report(&[]));
        leaders.receive(one, now, report(&[(group, Term::new(5))]));
        assert!(leaders.displaced().is_empty(), "the old leader has reported first");
    }

    #[test]
    fn each_partition_of_a_shared_group_has_its_own_bounds() {
        let leaders = Leaders::default();
        let one = NodeId::new(1);
        let partitions = vec![Bounds { partition: 3, log_start: 4, high_watermark: 7, unreadable: 2, unstable: 0 }];
        let led = vec![
            Led { group: 7, term: 1, log_start: 1, high_watermark: 2, ..Led::default() },
            Led { group: 8, term: 1, partitions, ..Led::default() },
        ];
        leaders.receive(one, SystemClock.now(), LeaderReport { led, ..LeaderReport::default() });
        let bounds = |group, partition| {
            leaders
                .bounds(GroupId::new(group), PartitionId::new(partition))
                .map(|it| (it.log_start.get(), it.readable_end.get()))
        };
        assert_eq!([bounds(7, 9), bounds(8, 3), bounds(8, 0)], [Some((1, 2)), Some((4, 5)), None]);
    }

    #[test]
    fn a_higher_term_wins_and_silent_leaders_expire() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let one = NodeId::new(1);
        let two = NodeId::new(2);
        let group = GroupId::new(7);
        leaders.receive(one, now, report(&[(group, Term::new(3))]));
        leaders.receive(two, now, report(&[(group, Term::new(2))]));
        assert_eq!(leaders.leader(group), Some((one, Term::new(3))));
        leaders.receive(two, now, report(&[(group, Term::new(4))]));
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))));
        leaders.receive(one, now, report(&[]));
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))), "a follower's report changes nothing");
        let later = now + REPORT_TIMEOUT * 2;
        leaders.receive(one, later, report(&[]));
        leaders.expire(later);
        assert_eq!(leaders.leader(group), None);
        assert!(leaders.is_alive(one, later));
        assert!(!leaders.is_alive(two, later));
    }

    #[test]
    fn a_node_outlasts_another_only_by_more_than_the_time_between_reports() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let [one, two] = [1, 2].map(NodeId::new);
        leaders.receive(one, now, report(&[]));
        assert!(leaders.has_outlasted(one, two));
        assert!(!leaders.has_outlasted(two, one));
        leaders.receive(two, now + Duration::from_secs(1), report(&[]));
        assert!(!leaders.has_outlasted(one, two));
        assert!(!leaders.has_outlasted(two, one));
        leaders.receive(two, now + REPORT_TIMEOUT, report(&[]));
        assert!(leaders.has_outlasted(two, one));
    }

    #[test]
    fn a_disk_that_was_full_is_trusted_after_a_while() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let one = NodeId::new(1);
        assert!(leaders.has_stable_free_space(one, now), "that is not a change");
        assert!(!leaders.record_disk_state(one, now, false), "that is not a change");
        assert!(leaders.record_disk_state(one, now, true));
        assert!(!leaders.record_disk_state(one, now, true));
        assert_eq!(leaders.full_disks(), BTreeSet::from([one]));
        assert!(leaders.record_disk_state(one, now, false));
        assert!(leaders.full_disks().is_empty());
        assert!(!leaders.has_stable_free_space(one, now + FREE_SPACE_STABLE_AFTER));
        assert!(leaders.has_stable_free_space(one, now + FREE_SPACE_STABLE_AFTER * 2));
        leaders.receive(one, now, report(&[]));
        leaders.record_disk_state(one, now, true);
        leaders.expire(now + REPORT_TIMEOUT * 2);
        assert!(leaders.full_disks().is_empty(), "the disk state of a silent node is unknown");
    }

    #[test]
    fn a_node_is_silent_only_after_it_had_time_to_report() {
        let leaders = Leaders::default();
        let now = SystemClock.now();
        let one = NodeId::new(1);
        assert!(!leaders.is_silent(one, now), "no report is expected");
        leaders.expect(now, &[one]);
        let later = now + REPORT_TIMEOUT * 2;
        leaders.expect(later, &[one]);
        assert!(!leaders.is_silent(one, now));
        assert!(!leaders.is_alive(one, now));
        assert!(leaders.is_silent(one, later), "expecting it again does not restart the timer");
        leaders.receive(one, later, report(&[]));
        assert!(!leaders.is_silent(one, later));
    }
}
