//! Which peers are alive, judged once for the whole node instead of once in each raft group: every node sends every peer a
//! *beat* on the control lane, and one that has been silent for longer than the patience is suspect. Pure: the time is
//! given.
//!
//! A cluster that has more to do than it can is slow, not dead, and electing leaders for thousands of groups makes it slower.
//! So the patience learns: whoever is heard again after it was suspected, as the same process, was suspected too early, and
//! has twice the patience from then on, up to [`TIMEOUT_FACTOR_MAX`] times; that is forgotten as slowly as it was learned
//! fast. And time in which this node itself did not get to run is nobody's silence ([`Liveness::last_check`]).
//!
//! Invariants: a node is suspected only for silence, never for what it says; one that was never heard has the patience from
//! this table's beginning on; a suspicion ends with the next word.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_proto::NodeId;
use parking_lot::Mutex;

/// Tells two runs of one node apart; made anew by each process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot(u64);

impl Boot {
    /// Of this value.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// The value.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// What a hello says of the node that sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelloKind {
    /// Its first one here.
    First,
    /// The same run of the process connects again.
    Reconnected,
    /// The process was started anew: whatever it led it leads no more.
    Restarted,
}

/// The largest patience, in units of the smallest.
pub const TIMEOUT_FACTOR_MAX: u32 = 8;
/// A lesson is half forgotten after so long without another.
const FACTOR_HALF_LIFE: Duration = Duration::from_secs(30);
/// Looks that are late by more than this much were held up.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
struct Peer {
    last_seen: Instant,
    boot: Option<Boot>,
    /// How many times the patience it has, and since when.
    factor: u32,
    factor_changed: Instant,
}

impl Peer {
    fn new(now: Instant) -> Self {
        Self { last_seen: now, boot: None, factor: 1, factor_changed: now }
    }

    /// A word from it: was it suspected although it lived?
    fn record_message(&mut self, timeout: Duration, now: Instant) {
        if now.saturating_duration_since(self.last_seen) > timeout * self.factor {
            (self.factor, self.factor_changed) = ((self.factor * 2).min(TIMEOUT_FACTOR_MAX), now);
        } else if self.factor > 1 && now.saturating_duration_since(self.factor_changed) > FACTOR_HALF_LIFE {
            (self.factor, self.factor_changed) = (self.factor / 2, now);
        }
        self.last_seen = self.last_seen.max(now);
    }
}

/// See the module.
#[derive(Debug)]
pub struct Liveness {
    timeout: Duration,
    since: Instant,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    last_check: Mutex<Instant>,
}

impl Liveness {
    /// Nobody heard yet. `timeout`: the longest silence of a node that lives.
    pub fn new(timeout: Duration, now: Instant) -> Self {
        Self { timeout, since: now, peers: Mutex::default(), last_check: Mutex::new(now) }
    }

    /// A word from a peer.
    pub fn record_message(&self, node: NodeId, now: Instant) {
        self.peers.lock().entry(node).or_insert_with(|| Peer::new(now)).record_message(self.timeout, now);
    }

    /// This node looks for silent ones, as it does every `interval`. When it comes late it was held up, and so was what it
    /// would have heard: that time does not count.
    pub fn record_check(&self, interval: Duration, now: Instant) {
        let before = std::mem::replace(&mut *self.last_check.lock(), now);
        let late = now.saturating_duration_since(before).saturating_sub(interval);
        if late > STALL_THRESHOLD {
            self.peers.lock().values_mut().for_each(|peer| peer.last_seen = (peer.last_seen + late).min(now));
        }
    }

    /// A peer has connected.
    pub fn record_hello(&self, node: NodeId, boot: Boot, now: Instant) -> HelloKind {
        let mut peers = self.peers.lock();
        let peer = peers.entry(node).or_insert_with(|| Peer::new(now));
        match peer.boot.replace(boot) {
            None => {
                peer.last_seen = now;
                HelloKind::First
            }
            Some(known) if known == boot => {
                peer.record_message(self.timeout, now);
                HelloKind::Reconnected
            }
            Some(_) => {
                *peer = Peer { boot: Some(boot), ..Peer::new(now) };
                HelloKind::Restarted
            }
        }
    }

    /// Whether a node has been silent for longer than the patience.
    pub fn is_suspect(&self, node: NodeId, now: Instant) -> bool {
        let (last_seen, factor) =
            self.peers.lock().get(&node).map_or((self.since, 1), |peer| (peer.last_seen, peer.factor));
        now.saturating_duration_since(last_seen) > self.timeout * factor
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    const TIMEOUT: Duration = Duration::from_millis(400);
    const NODE: NodeId = NodeId::new(2);

    #[test]
    fn silence_starts_a_suspicion_and_a_message_ends_it() {
        let start = SystemClock.now();
        let liveness = Liveness::new(TIMEOUT, start);
        assert!(!liveness.is_suspect(NODE, start + TIMEOUT), "it may not have had the time yet");
        assert!(liveness.is_suspect(NODE, start + TIMEOUT * 2));
        let later = start + TIMEOUT * 3;
        liveness.record_message(NODE, later);
        assert!(!liveness.is_suspect(NODE, later + TIMEOUT));
        assert!(liveness.is_suspect(NODE, later + TIMEOUT + Duration::from_millis(1)));
        assert!(!liveness.is_suspect(NODE, start), "a clock that was read earlier");
    }

    #[test]
    fn the_timeout_grows_fast_and_shrinks_slowly() {
        let start = SystemClock.now();
        let liveness = Liveness::new(TIMEOUT, start);
        let kind = liveness.record_hello(NODE, Boot::new(7), start);
        assert_eq!(kind, HelloKind::First);
        let (mut now, mut silence) = (start, TIMEOUT);
        for _ in 0..3 {
            now += silence + Duration::from_millis(1);
            assert!(liveness.is_suspect(NODE, now));
            liveness.record_message(NODE, now);
            silence *= 2;
            assert!(!liveness.is_suspect(NODE, now + silence), "it has twice the patience now");
        }
        now += silence * 2;
        liveness.record_message(NODE, now);
        assert!(liveness.is_suspect(NODE, now + TIMEOUT * TIMEOUT_FACTOR_MAX + STALL_THRESHOLD), "there is a most");
        for _ in 0..3 {
            for _ in 0..400 {
                now += Duration::from_millis(100);
                liveness.record_message(NODE, now);
            }
        }
        assert!(liveness.is_suspect(NODE, now + TIMEOUT + STALL_THRESHOLD), "all is forgotten");
        // One that was dead and comes back as a new process was no lesson.
        now += TIMEOUT * 3;
        assert_eq!(liveness.record_hello(NODE, Boot::new(8), now), HelloKind::Restarted);
        assert!(liveness.is_suspect(NODE, now + TIMEOUT + STALL_THRESHOLD));
    }

    #[test]
    fn a_local_stall_does_not_count_as_silence_of_a_peer() {
        let start = SystemClock.now();
        let interval = Duration::from_millis(100);
        let liveness = Liveness::new(TIMEOUT, start);
        liveness.record_message(NODE, start);
        let mut now = start;
        for _ in 0..3 {
            now += interval;
            liveness.record_check(interval, now);
        }
        now += TIMEOUT * 5;
        liveness.record_check(interval, now);
        assert!(!liveness.is_suspect(NODE, now), "it was held up itself");
        for _ in 0..4 {
            now += interval;
            liveness.record_check(interval, now);
        }
        assert!(liveness.is_suspect(NODE, now), "what came before that counts on");
    }

    #[test]
    fn a_restart_is_distinguished_from_a_reconnect() {
        let now = SystemClock.now();
        let liveness = Liveness::new(TIMEOUT, now);
        liveness.record_message(NODE, now);
        assert_eq!(liveness.record_hello(NODE, Boot::new(7), now), HelloKind::First);
        assert_eq!(liveness.record_hello(NODE, Boot::new(7), now), HelloKind::Reconnected);
        assert_eq!(liveness.record_hello(NODE, Boot::new(8), now), HelloKind::Restarted);
        assert!(!liveness.is_suspect(NODE, now + TIMEOUT));
    }
}
