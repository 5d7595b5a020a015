//! Reaction to nearly full disks. Each node reports its disk state, and each partition's leader acts on all reports.
//!
//! ```text
//!   leader's disk full, a quorum has space     leadership moves to a replica with space
//!   leader's disk full, no quorum has space    the leader refuses publishes
//!   leader has space, but no quorum has        the leader refuses publishes too: the full disks would have to store
//!                                              them, and a completely full disk can't even write a vote or a deletion
//! ```
//! Invariants: leadership never moves to a node whose disk was full recently, and a partition that has just moved for
//! this reason does not move again at once.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{GroupId, NodeId};
use parking_lot::Mutex;

use super::lag::can_lead;
use crate::{cluster::LocalNode, partition::PartitionSet};

/// How long a node with a full disk keeps its leaderships. Other disks may fill at the same time, and their reports
/// take a while.
const FULL_GRACE: Duration = Duration::from_secs(2);
/// The minimum time between two leadership transfers of one partition because of full disks.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(10);
/// Time between two scans of the local partitions while a disk is full. There may be thousands of them.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of transfers in one scan.
const TRANSFERS_PER_SCAN: usize = 64;

/// Recent scans and transfers.
#[derive(Debug, Default)]
struct State {
    /// When this node's disk became nearly full.
    full_since: Option<Instant>,
    /// The time of the last scan, and whether any disk was full then.
    last_scan: Option<(Instant, bool)>,
    /// When each partition's leadership last came from a node with a full disk, or left this node.
    last_transfer: BTreeMap<GroupId, Instant>,
}

impl State {
    /// Records the state of this node's disk. Returns whether leaderships may be transferred now.
    fn record_disk_state(&mut self, is_full: bool, now: Instant) -> bool {
        self.last_transfer.retain(|_, at| now.saturating_duration_since(*at) < TRANSFER_COOLDOWN);
        if !is_full {
            self.full_since = None;
            return false;
        }
        let full_since = *self.full_since.get_or_insert(now);
        now.saturating_duration_since(full_since) >= FULL_GRACE
    }

    /// Records a transfer of `group`. Returns false if it is still in its cooldown.
    fn try_start_transfer(&mut self, group: GroupId, now: Instant) -> bool {
        match self.last_transfer.entry(group) {
            Entry::Occupied(_) => false,
            Entry::Vacant(new) => {
                new.insert(now);
                true
            }
        }
    }

    /// Whether to scan now. Scans run while any disk is full, and once more afterwards.
    fn scan_is_due(&mut self, is_any_full: bool, now: Instant) -> bool {
        let is_due = match self.last_scan {
            Some((at, was_any_full)) => {
                (is_any_full || was_any_full) && now.saturating_duration_since(at) >= SCAN_INTERVAL
            }
            None => is_any_full,
        };
        if is_due {
            self.last_scan = Some((now, is_any_full));
        }
        is_due
    }
}

/// A voting follower of a partition that this node leads.
#[derive(Clone, Copy, Debug)]
struct Voter {
    node: NodeId,
    /// The voter's disk is nearly full.
    is_full: bool,
    is_alive: bool,
    /// The voter has caught up, and its disk has had free space for a while.
    can_lead: bool,
}

/// What to do with a partition that this node leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Change nothing: the leader's own disk decides whether publishes are accepted.
    Keep,
    /// Refuse publishes.
    Refuse,
    /// Transfer leadership to this node.
    Transfer(NodeId),
}

impl Action {
    /// Applies the table in the module's header. `voters` excludes the leader. `seed` spreads partitions over the
    /// possible targets.
    fn choose(is_own_full: bool, voters: &[Voter], seed: u64) -> Self {
        let has_space = |voter: &&Voter| voter.is_alive && !voter.is_full;
        let with_space = voters.iter().filter(has_space).count() + usize::from(!is_own_full);
        let group_size = voters.len() + 1;
        let quorum_has_space = with_space * 2 > group_size;
        if !is_own_full {
            // A quorum that lacks only dead voters is not a matter of disk space.
            let needs_full_disk = !quorum_has_space && voters.iter().any(|voter| voter.is_full);
            return if needs_full_disk { Self::Refuse } else { Self::Keep };
        }

        let targets: Vec<NodeId> =
            voters.iter().filter(has_space).filter(|voter| voter.can_lead).map(|voter| voter.node).collect();
        if !quorum_has_space || targets.is_empty() {
            return Self::Keep; // the leader's own full disk refuses the publishes
        }
        let chosen = (seed % targets.len() as u64) as usize;
        Self::Transfer(targets[chosen])
    }
}

/// Transfers leaderships away from this node, or refuses publishes, while disks are nearly full.
pub(crate) struct DiskPressure {
    node: Arc<LocalNode>,
    state: Mutex<State>,
}

impl DiskPressure {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node, state: Mutex::default() }
    }

    /// Records a leadership transfer of `group`. Returns false if its last one was too recent.
    pub(crate) fn try_start_transfer(&self, group: GroupId, now: Instant) -> bool {
        self.state.lock().try_start_transfer(group, now)
    }

    /// Checks the disks and acts on the partitions that this node leads.
    pub(crate) async fn check(&self) {
        let now = self.node.clock.now();
        let is_full = self.node.admission.disk.is_low();
        if self.node.leaders.record_disk_state(self.node.id(), now, is_full) {
            self.node.leaders.request_report(); // notify the other nodes at once
        }

        let full = self.node.leaders.full_disks();
        let (may_transfer, scan_is_due) = {
            let mut state = self.state.lock();
            (state.record_disk_state(is_full, now), state.scan_is_due(!full.is_empty(), now))
        };
        if !scan_is_due {
            return;
        }

        let mut leaving = Vec::new();
        for replica in self.node.replicas.sets() {
            let leads = !full.is_empty() && replica.group().leadership().is_self;
            let action = if leads { self.action(&replica, &full, now) } else { Action::Keep };
            replica.set_quorum_disk_low(action == Action::Refuse);
            if let Action::Transfer(new_leader) = action {
                leaving.push((replica, new_leader));
            }
        }

        if may_transfer && !leaving.is_empty() {
            self.transfer(leaving, now).await;
        }
    }

    fn action(&self, replica: &PartitionSet, full: &BTreeSet<NodeId>, now: Instant) -> Action {
        let own = self.node.id();
        let group = replica.group();
        let (members, _) = group.members();
        let lags = group.lags();
        let voter = |node: NodeId| Voter {
            node,
            is_full: full.contains(&node),
            is_alive: self.node.leaders.is_alive(node, now),
            can_lead: self.node.leaders.has_stable_free_space(node, now)
                && self.node.links.is_up(node)
                && lags.iter().any(|lag| lag.node == node && can_lead(lag)),
        };
        let voters: Vec<Voter> = members.into_iter().filter(|node| *node != own).map(voter).collect();
        Action::choose(full.contains(&own), &voters, group.id().get())
    }

    /// Transfers awake partitions first.
    async fn transfer(&self, mut leaving: Vec<(Arc<PartitionSet>, NodeId)>, now: Instant) {
        {
            let state = self.state.lock();
            leaving.retain(|(replica, _)| !state.last_transfer.contains_key(&replica.group_id()));
        }
        // A move can copy for hours, and the next leader continues the move. Only a change of voters delays a transfer,
        // because the new leader may be about to lose its vote.
        leaving.retain(|(replica, _)| !replica.group().is_joint_consensus());
        leaving.sort_by_key(|(replica, _)| replica.group().is_asleep());
        leaving.truncate(TRANSFERS_PER_SCAN);

        for (replica, new_leader) in leaving {
            self.state.lock().last_transfer.insert(replica.group_id(), now);
            let name = self.node.display_name(replica.group_id());
            match replica.group().transfer_leader(new_leader).await {
                Ok(()) => {
                    tracing::info!(%new_leader, "{name}: the disk is nearly full: transferring leadership")
                }
                Err(error) => tracing::debug!(%error, "leadership transfer failed"),
            }
        }
    }

    /// Records that this node became a group's leader after `previous`. Starts the cooldown if that node's disk is
    /// full.
    pub(crate) fn record_election(&self, group: GroupId, previous: Option<NodeId>) {
        if previous
            .is_some_and(|previous| previous != self.node.id() && self.node.leaders.full_disks().contains(&previous))
        {
            self.state.lock().last_transfer.insert(group, self.node.clock.now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock, SystemClock};

    const TRANSFER: Action = Action::Transfer(NodeId::new(2));

    #[test]
    fn publishes_need_a_quorum_with_free_space() {
        let voter =
            |node, (is_full, is_alive, can_lead)| Voter { node: NodeId::new(node), is_full, is_alive, can_lead };
        let fine = (false, true, true);
        let full = (true, true, false);
        let dead = (false, false, false);
        let recently_full = (false, true, false);
        for (own_full, others, want, what) in [
            (false, vec![fine, fine], Action::Keep, "all disks have space"),
            (false, vec![fine, full], Action::Keep, "two of three are a quorum"),
            (false, vec![full, full], Action::Refuse, "one full disk would have to store it"),
            (false, vec![dead, full], Action::Refuse, "the full disk would have to store it"),
            (false, vec![dead, dead], Action::Keep, "no disk is full"),
            (false, vec![], Action::Keep, "there is one replica"),
            (true, vec![fine, fine], TRANSFER, "the others have space"),
            (true, vec![fine, recently_full], TRANSFER, "one of them can lead"),
            (true, vec![recently_full, recently_full], Action::Keep, "their disks were full recently"),
            (true, vec![fine, full], Action::Keep, "a quorum would include a full disk"),
            (true, vec![fine], Action::Keep, "of two, both are needed"),
            (true, vec![], Action::Keep, "there is no other replica"),
        ] {
            let voters: Vec<Voter> = (2..).zip(others).map(|(node, how)| voter(node, how)).collect();
            assert_eq!(Action::choose(own_full, &voters, 0), want, "{what}");
        }
        let many: Vec<Voter> = (2..4).map(|node| voter(node, fine)).collect();
        assert_ne!(
            Action::choose(true, &many, 6),
            Action::choose(true, &many, 7),
            "transfers are spread over the targets"
        );
    }

    #[test]
    fn transfers_start_after_the_grace_period() {
        let mut state = State::default();
        let zero = SystemClock.now();
        for (ms, is_full, want) in
            [(0, true, false), (1_000, true, false), (2_000, true, true), (2_300, false, false), (4_500, true, false)]
        {
            assert_eq!(state.record_disk_state(is_full, zero + Duration::from_millis(ms)), want, "{ms} ms");
        }
    }

    #[test]
    fn partitions_are_scanned_while_a_disk_is_full_and_once_more() {
        let mut state = State::default();
        let zero = SystemClock.now();
        for (ms, is_any_full, want) in [
            (0, false, false),
            (100, true, true),
            (400, true, false),
            (1_100, true, true),
            (1_400, false, false),
            (2_100, false, true),
            (9_000, false, false),
            (9_300, true, true),
        ] {
            assert_eq!(state.scan_is_due(is_any_full, zero + Duration::from_millis(ms)), want, "{ms} ms");
        }
    }
}
