//! Who leads which group, and whose disk is nearly full, as far as this node has heard: from its own replicas and from the other
//! nodes' reports. A report of a higher term wins; a leader that stays silent is forgotten.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_proto::{GroupId, NodeId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;

/// A node is taken for dead when it has not reported for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A disk that was nearly full has had room for so long when its node may lead again what others can lead.
const ROOM_FOR: Duration = Duration::from_secs(60);

/// See the module.
pub struct Leaders {
    state: Mutex<State>,
    version: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    led: BTreeMap<GroupId, (Term, NodeId)>,
    heard: BTreeMap<NodeId, Instant>,
    /// Since when reports of a node are waited for.
    expected: BTreeMap<NodeId, Instant>,
    /// Nodes whose disk is nearly full.
    full: BTreeSet<NodeId>,
    /// When a node's disk was last.
    was_full: BTreeMap<NodeId, Instant>,
}

impl Default for Leaders {
    fn default() -> Self {
        Self { state: Mutex::default(), version: watch::Sender::new(1) }
    }
}

impl Leaders {
    /// Takes a node's full report of the groups it leads.
    pub fn report(&self, node: NodeId, now: Instant, groups: impl IntoIterator<Item = (GroupId, Term)>) {
        let mut state = self.state.lock();
        let mut changed = state.heard.insert(node, now).is_none_or(|last| now.duration_since(last) > SILENCE_MAX);
        let mut still = BTreeSet::new();
        for (group, term) in groups {
            still.insert(group);
            let known = state.led.get(&group).copied();
            if known.is_none_or(|(known_term, leader)| term > known_term || (term == known_term && leader != node)) {
                state.led.insert(group, (term, node));
                changed = true;
            }
        }
        let before = state.led.len();
        state.led.retain(|group, (_, leader)| *leader != node || still.contains(group));
        changed |= state.led.len() != before;
        drop(state);
        if changed {
            self.bump();
        }
    }

    /// Forgets what nodes led that have been silent too long; the client then asks again.
    pub fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        let State { led, heard, full, .. } = &mut *state;
        let before = led.len();
        let is_there =
            |node: &NodeId| heard.get(node).is_some_and(|last| now.saturating_duration_since(*last) <= SILENCE_MAX);
        led.retain(|_, led| is_there(&led.1));
        full.retain(is_there);
        let changed = led.len() != before;
        drop(state);
        if changed {
            self.bump();
        }
    }

    /// The leader of a group and its term.
    pub fn leader(&self, group: GroupId) -> Option<(NodeId, Term)> {
        self.state.lock().led.get(&group).map(|&(term, node)| (node, term))
    }

    /// The groups that a node leads.
    pub fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        self.state.lock().led.iter().filter(|(_, (_, leader))| *leader == node).map(|(group, _)| *group).collect()
    }

    /// Whether a node has reported lately.
    pub fn is_alive(&self, node: NodeId, now: Instant) -> bool {
        self.state.lock().heard.get(&node).is_some_and(|last| now.duration_since(*last) <= SILENCE_MAX)
    }

    /// Takes a node's word on whether its disk is nearly full; whether that is news.
    pub fn note_disk(&self, node: NodeId, now: Instant, is_full: bool) -> bool {
        let mut state = self.state.lock();
        if !is_full {
            return state.full.remove(&node);
        }
        state.was_full.insert(node, now);
        state.full.insert(node)
    }

    /// Nodes whose disk is nearly full.
    pub fn full_disks(&self) -> BTreeSet<NodeId> {
        self.state.lock().full.clone()
    }

    /// Whether a node's disk has had room for so long that it may be given something to lead. Without the pause that would go
    /// back and forth as long as a disk is at its limit.
    pub fn has_had_room(&self, node: NodeId, now: Instant) -> bool {
        let state = self.state.lock();
        state.was_full.get(&node).is_none_or(|last| now.saturating_duration_since(*last) > ROOM_FOR)
    }

    /// From now on reports of these nodes are waited for.
    pub fn expect(&self, now: Instant, nodes: impl IntoIterator<Item = NodeId>) {
        let mut state = self.state.lock();
        for node in nodes {
            state.expected.entry(node).or_insert(now);
        }
    }

    /// Whether a node has had the time to report and has not: a node that came, or that we learned of, a moment ago is
    /// neither alive nor silent.
    pub fn is_silent(&self, node: NodeId, now: Instant) -> bool {
        let state = self.state.lock();
        let since = state.heard.get(&node).or_else(|| state.expected.get(&node));
        since.is_some_and(|since| now.duration_since(*since) > SILENCE_MAX)
    }

    /// Tells watchers that something that clients are told has changed.
    pub fn bump(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    /// Follows changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock, SystemClock};

    #[test]
    fn a_higher_term_wins_and_silence_is_forgotten() {
        let (leaders, now) = (Leaders::default(), SystemClock.now());
        let (one, two, group) = (NodeId::new(1), NodeId::new(2), GroupId::new(7));
        leaders.report(one, now, [(group, Term::new(3))]);
        leaders.report(two, now, [(group, Term::new(2))]);
        assert_eq!(leaders.leader(group), Some((one, Term::new(3))));
        leaders.report(two, now, [(group, Term::new(4))]);
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))));
        leaders.report(one, now, []);
        assert_eq!(leaders.leader(group), Some((two, Term::new(4))), "a follower's report changes nothing");
        let later = now + SILENCE_MAX * 2;
        leaders.report(one, later, []);
        leaders.expire(later);
        assert_eq!(leaders.leader(group), None);
        assert!(leaders.is_alive(one, later) && !leaders.is_alive(two, later));
    }

    #[test]
    fn a_disk_that_was_full_is_trusted_after_a_while() {
        let (leaders, now, one) = (Leaders::default(), SystemClock.now(), NodeId::new(1));
        assert!(leaders.has_had_room(one, now) && !leaders.note_disk(one, now, false), "that is no news");
        assert!(leaders.note_disk(one, now, true) && !leaders.note_disk(one, now, true));
        assert_eq!(leaders.full_disks(), BTreeSet::from([one]));
        assert!(leaders.note_disk(one, now, false) && leaders.full_disks().is_empty());
        assert!(!leaders.has_had_room(one, now + ROOM_FOR) && leaders.has_had_room(one, now + ROOM_FOR * 2));
        leaders.report(one, now, []);
        leaders.note_disk(one, now, true);
        leaders.expire(now + SILENCE_MAX * 2);
        assert!(leaders.full_disks().is_empty(), "who knows how it is by now");
    }

    #[test]
    fn a_node_is_silent_only_after_it_had_time_to_report() {
        let (leaders, now, one) = (Leaders::default(), SystemClock.now(), NodeId::new(1));
        assert!(!leaders.is_silent(one, now), "nobody waits for it");
        leaders.expect(now, [one]);
        let later = now + SILENCE_MAX * 2;
        leaders.expect(later, [one]);
        assert!(!leaders.is_silent(one, now) && !leaders.is_alive(one, now));
        assert!(leaders.is_silent(one, later), "waiting again does not begin anew");
        leaders.report(one, later, []);
        assert!(!leaders.is_silent(one, later));
    }
}
