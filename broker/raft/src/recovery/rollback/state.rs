//! The rules of rollback detection, without I/O: the counters, and which groups are in doubt.
//!
//! A node keeps one counter for each peer. It advances the counter after a start and while its log is written, saves
//! it, and then sends it. The peer stores the highest value and sends that back. So a value that comes back higher than
//! the stored one proves a rollback.
//!
//! Invariants:
//! * Only saved values are sent, so no crash looks like a rollback.
//! * A counter advances at most once for each message from its peer. So a restored node can't overtake the value that
//!   an absent peer remembers, however long it runs and however often it restarts.

use std::collections::{BTreeMap, BTreeSet};

use busbar_peer as wire;
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, NodeId};
use busbar_storage::Position;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// After a rollback all counters jump to the next multiple of this. A peer that returns later then does not report the
/// same rollback again.
const JUMP: u64 = 1 << 32;
/// The limit of peers with counters, removed nodes included.
const PEERS_MAX: usize = 16_384;

/// How far a replica has recovered from a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The replica has everything that it ever acknowledged.
    Current,
    /// The replica does not know yet what it has lost, and asks the other voters.
    Surveying,
    /// The replica has lost nothing beyond this position, and refuses candidates whose logs end earlier.
    CatchingUp(Option<Position>),
}

/// The part of the state that is saved. The names are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    /// The value at which a new counter starts.
    pub(super) base: u64,
    /// This node's counter for each peer.
    pub(super) own: BTreeMap<u64, u64>,
    /// The highest counter received from each peer.
    pub(super) seen: BTreeMap<u64, u64>,
    /// Every group is in doubt.
    pub(super) all: bool,
    /// The groups in doubt, unless `all` is set.
    pub(super) groups: BTreeSet<u64>,
    /// The highest group id at the last rollback. The node may have had a replica of any such group.
    pub(super) newest_group: u64,
}

/// What a peer's counters require.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    Nothing,
    /// The counters must be saved now, without waiting for the periodic save.
    MustSave,
    /// The peer remembers a higher counter than this node has, which proves a rollback of this node.
    Rollback,
}

/// The term and the last entry of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogEnd {
    pub(super) term: u64,
    pub(super) last: Option<Position>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The current values, which the next save writes.
    stored: Stored,
    /// The values that this process has last saved durably.
    saved: Stored,
    /// The peers whose counters have advanced since the start and since the log was last written.
    advanced: BTreeSet<u64>,
    /// The peers that have sent a message since their counters advanced.
    heard: BTreeSet<u64>,
    /// The peers whose counters have not changed since they connected.
    connected: BTreeSet<u64>,
    /// The peers that have sent counters to this process.
    met: BTreeSet<u64>,
    /// A peer was restored between its last contact with this node and its first with this process.
    pub(super) has_restored_peer: bool,
    epoch: u64,
    /// The groups that have left [`Phase::Surveying`] since the last rollback.
    phases: BTreeMap<GroupId, Phase>,
    /// What the leaders have told about their logs in the requests that surveying replicas refused.
    pub(super) leaders: BTreeMap<GroupId, LogEnd>,
    /// When any leader first reached this node after the last rollback.
    pub(super) first_leader_at: Option<Instant>,
}

impl State {
    pub(super) fn new(stored: Stored) -> Self {
        // Nothing counts as saved: a killed process may have left these values in the page cache only.
        Self { stored, ..Self::default() }
    }

    pub(super) fn counters_for(&self, peer: NodeId) -> wire::Counters {
        let of = |counters: &BTreeMap<u64, u64>| counters.get(&peer.get()).copied().unwrap_or(0);
        wire::Counters { own: of(&self.saved.own), seen: of(&self.stored.seen) }
    }

    pub(super) fn record_connection(&mut self, peer: NodeId) {
        if self.connected.len() < PEERS_MAX {
            self.connected.insert(peer.get());
        }
    }

    /// Handles a peer's counters. `theirs.own` is the peer's counter for this node, and `theirs.seen` is the highest
    /// counter that the peer has received from this node.
    pub(super) fn receive(&mut self, peer: NodeId, theirs: wire::Counters) -> Received {
        let peer = peer.get();
        let stored = &mut self.stored;
        if stored.own.len() >= PEERS_MAX && !stored.own.contains_key(&peer) {
            return Received::Nothing;
        }

        let own_counter = *stored.own.entry(peer).or_insert(stored.base);
        let highest_received = stored.seen.entry(peer).or_default();
        let received_before = *highest_received;
        *highest_received = received_before.max(theirs.own);
        self.detect_restored_peer(peer, received_before, theirs.own);

        // Two changes are saved at once. One is the first rise of the peer's counter on a connection.
        let mut is_first_rise = false;
        if theirs.own > received_before {
            is_first_rise = self.connected.remove(&peer);
        }
        // The other is an advance of this node's counter that has only waited for a message from the peer.
        let is_newly_heard = self.heard.insert(peer);
        let may_advance = is_newly_heard && !self.advanced.contains(&peer);

        if theirs.seen > own_counter {
            let is_recorded = self.record_rollback(theirs.seen);
            if is_recorded {
                return Received::Rollback;
            }
        }
        if is_first_rise || may_advance { Received::MustSave } else { Received::Nothing }
    }

    /// Notes whether `peer` was restored while this node was down. Only the first `counter` after a start shows that.
    fn detect_restored_peer(&mut self, peer: u64, received_before: u64, counter: u64) {
        if counter == 0 {
            return; // the peer has not saved its counters yet
        }

        let is_first_report = self.met.insert(peer);
        if is_first_report {
            // A restored peer's counter is lower than before, or has jumped if the peer has detected its rollback.
            let went_back = counter < received_before;
            let has_jumped = received_before > 0 && counter / JUMP > received_before / JUMP;
            self.has_restored_peer |= went_back || has_jumped;
        }
    }

    /// Puts every group in doubt. `remembered` is this node's counter as a peer remembers it, or 0 if unknown. Returns
    /// false only under the planted bug that ignores rollbacks.
    pub(super) fn record_rollback(&mut self, remembered: u64) -> bool {
        // The planted bug is deliberate, for the simulator's self-test.
        if planted(Bug::TrustRestoredLog) {
            return false;
        }

        let stored = &mut self.stored;
        let highest = stored.own.values().fold(stored.base.max(remembered), |highest, own| highest.max(*own));
        stored.base = (highest / JUMP + 1).saturating_mul(JUMP);
        stored.own.values_mut().for_each(|own| *own = stored.base);

        stored.all = true;
        stored.groups.clear();
        self.epoch += 1;
        self.phases.clear();
        self.leaders.clear();
        self.first_leader_at = None;
        true
    }

    pub(super) fn record_log_write(&mut self) {
        self.advanced.clear();
    }

    /// Advances the counters that are due. Returns the state to save, if it has changed.
    pub(super) fn prepare_save(&mut self) -> Option<Stored> {
        for (peer, own) in &mut self.stored.own {
            if !self.advanced.contains(peer) && self.heard.remove(peer) {
                self.advanced.insert(*peer);
                *own = own.saturating_add(1);
            }
        }
        (self.stored != self.saved).then(|| self.stored.clone())
    }

    pub(super) fn record_saved(&mut self, saved: Stored) {
        self.saved = saved;
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn is_active(&self) -> bool {
        self.stored.all || !self.stored.groups.is_empty()
    }

    pub(super) fn doubts_all_groups(&self) -> bool {
        self.stored.all
    }

    pub(super) fn phase(&self, group: GroupId) -> Phase {
        if !self.stored.all && !self.stored.groups.contains(&group.get()) {
            return Phase::Current;
        }
        self.phases.get(&group).copied().unwrap_or(Phase::Surveying)
    }

    /// Sets the phase of `group`. Returns false, and does nothing, if `epoch` is not the current epoch.
    pub(super) fn set_phase(&mut self, epoch: u64, group: GroupId, phase: Phase) -> bool {
        if epoch != self.epoch {
            return false;
        }

        self.leaders.remove(&group);
        if phase == Phase::Current && self.stored.groups.remove(&group.get()) {
            self.phases.remove(&group);
        } else {
            self.phases.insert(group, phase);
        }
        true
    }

    /// Records that a replica starts without entries. Returns whether that newly puts the replica in doubt. The node
    /// may have had a replica of the group in the time that the rollback erased, and has then lost the replica
    /// tombstone too.
    pub(super) fn record_empty_replica(&mut self, group: GroupId) -> bool {
        if self.stored.all {
            // The group is in doubt already, and starts its survey again.
            self.phases.remove(&group);
            return false;
        }

        let may_have_had_replica = group != GroupId::CATALOG && group.get() <= self.stored.newest_group;
        if !may_have_had_replica {
            return false;
        }
        self.phases.remove(&group);
        self.stored.groups.insert(group.get())
    }

    pub(super) fn limit_to(&mut self, epoch: u64, newest: GroupId, local: impl IntoIterator<Item = GroupId>) {
        if epoch != self.epoch || !self.stored.all {
            return;
        }

        let in_doubt = local.into_iter().filter(|group| self.phase(*group) != Phase::Current);
        self.stored.groups = in_doubt.map(GroupId::get).collect();
        self.stored.newest_group = newest.get().max(self.stored.newest_group);
        self.stored.all = false;
        self.phases.retain(|_, phase| *phase != Phase::Current);
    }

    pub(super) fn end_doubt(&mut self) {
        self.stored.all = false;
        self.stored.groups.clear();
        self.phases.clear();
        self.epoch += 1;
    }

    pub(super) fn retain(&mut self, is_local: impl Fn(GroupId) -> bool) {
        self.stored.groups.retain(|group| is_local(GroupId::new(*group)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);

    /// A node and what its disk holds.
    struct Node {
        id: NodeId,
        state: State,
        disk: Stored,
    }

    impl Node {
        fn start(id: u64, disk: Stored) -> Self {
            Self { id: NodeId::new(id), state: State::new(disk.clone()), disk }
        }

        fn restart(&mut self) {
            *self = Self::start(self.id.get(), self.disk.clone());
        }

        /// Writes to the log and saves the counters.
        fn work(&mut self) {
            self.state.record_log_write();
            if let Some(stored) = self.state.prepare_save() {
                self.disk = stored.clone();
                self.state.record_saved(stored);
            }
        }

        fn hears(&mut self, peer: &Self) -> bool {
            self.state.receive(peer.id, peer.state.counters_for(self.id)) == Received::Rollback
        }
    }

    fn nodes() -> [Node; 3] {
        [1, 2, 3].map(|id| Node::start(id, Stored::default()))
    }

    fn run_together(one: &mut Node, other: &mut Node) {
        for _ in 0..3 {
            assert!(!one.hears(other));
            assert!(!other.hears(one));
            one.work();
            other.work();
        }
    }

    #[test]
    fn crashes_and_failed_saves_are_no_rollback() {
        let [mut one, mut two, _] = nodes();
        run_together(&mut one, &mut two);
        for _ in 0..3 {
            assert!(!one.hears(&two));
            one.state.record_log_write();
            assert!(one.state.prepare_save().is_some(), "this save fails");
            assert!(!two.hears(&one));
        }
        one.restart();
        run_together(&mut one, &mut two);
        two.restart();
        run_together(&mut one, &mut two);
    }

    #[test]
    fn a_restored_node_does_not_overtake_an_absent_peer() {
        let [mut one, mut two, mut three] = nodes();
        run_together(&mut one, &mut two);
        run_together(&mut one, &mut three);
        let copy = one.disk.clone();
        run_together(&mut one, &mut two);
        one = Node::start(1, copy);
        for _ in 0..20 {
            run_together(&mut one, &mut three);
            one.restart();
        }
        assert!(one.hears(&two));
        assert_eq!(one.state.phase(GROUP), Phase::Surveying);
    }

    #[test]
    fn a_rollback_is_reported_once_and_the_same_copy_is_detected_again() {
        let [mut one, mut two, mut three] = nodes();
        let copy = one.disk.clone();
        run_together(&mut one, &mut two);
        run_together(&mut one, &mut three);
        for _ in 0..2 {
            one = Node::start(1, copy.clone());
            assert!(one.hears(&two));
            run_together(&mut one, &mut two);
            run_together(&mut one, &mut three);
        }
    }

    #[test]
    fn doubt_survives_a_restart_until_the_group_has_caught_up() {
        let [mut one, ..] = nodes();
        let done = GroupId::new(8);
        let gone = GroupId::new(9);
        let new = GroupId::new(10);
        one.state.record_rollback(0);
        assert!(!one.state.set_phase(0, GROUP, Phase::Current), "concluded before the rollback");
        assert!(one.state.set_phase(1, GROUP, Phase::CatchingUp(None)));
        assert!(one.state.set_phase(1, done, Phase::Current));
        one.state.limit_to(1, gone, [GROUP, done]);
        one.work();
        one.restart();
        assert_eq!([GROUP, done].map(|group| one.state.phase(group)), [Phase::Surveying, Phase::Current]);
        one.state.set_phase(0, GROUP, Phase::Current);
        assert!(!one.state.is_active());
        assert_eq!([gone, new].map(|group| one.state.record_empty_replica(group)), [true, false]);
        assert_eq!([gone, new].map(|group| one.state.phase(group)), [Phase::Surveying, Phase::Current]);
    }
}
