//! Which replicas of the groups that this node leads are in sync. Descriptions, metrics, Kafka's ISR and readiness all
//! use this definition.
//!
//! A follower is in sync if it responds, and has every committed entry. Under load the commit index keeps moving, so
//! the leader notes the current index as the follower's *target*, and reaching the target within [`LAG_MAX`] counts
//! too. Each report of this node to its peers, about once a second, checks the groups that are not asleep (idle,
//! without heartbeats).
//!
//! Invariant: nothing carries over to another term or connection, so a restarted follower starts out of sync.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use busbar_proto::{GroupId, LogIndex, NodeId, Term};
use parking_lot::Mutex;

use super::{LocalNode, leaders::REPORT_TIMEOUT};
use crate::raft::{GroupHandle, Lag, network::link::Lane};

/// The time in which a follower must reach its target.
const LAG_MAX: Duration = Duration::from_secs(2);
/// More joining followers than this take a while, and are left to the periodic reports.
const JOINING_MAX: usize = 256;

/// The followers of the groups that this node leads.
#[derive(Default)]
pub struct Followers(Mutex<BTreeMap<(GroupId, NodeId), Follower>>);

impl Followers {
    /// Forgets the followers that no report has checked since `start`. In-sync followers of the groups in `asleep`
    /// stay, and count as responding. `asleep` must be sorted.
    pub(crate) fn finish_round(&self, start: Instant, asleep: &[GroupId]) {
        self.0.lock().retain(|(group, _), follower| {
            if follower.is_in_sync && asleep.binary_search(group).is_ok() {
                follower.responded_at = follower.responded_at.max(Some(start));
                return true;
            }
            follower.checked_at >= start
        });
    }

    /// The groups with a joining follower: one that has a new leader or connection, and is not in sync yet. Most such
    /// followers are in sync a moment later. Empty if there are more than [`JOINING_MAX`].
    pub(crate) fn joining(&self) -> Vec<GroupId> {
        let is_new = |follower: &Follower| follower.checked_at.saturating_duration_since(follower.since) < LAG_MAX;
        let followers = self.0.lock();
        let joining = followers.iter().filter(|(_, it)| !it.is_in_sync && is_new(it));
        let groups: Vec<GroupId> = joining.map(|((group, _), _)| *group).take(JOINING_MAX + 1).collect();
        if groups.len() > JOINING_MAX { Vec::new() } else { groups }
    }
}

/// The replicas that are in sync, in the order of their ids, in a group that this node leads and that has these `lags`.
pub(crate) fn replicas(local: &LocalNode, group: &GroupHandle, lags: &[Lag]) -> Vec<u64> {
    let term = group.leadership().term;
    let progress = group.progress();
    let now = local.clock.now();
    // A new leader does not know the commit index until it has committed an entry.
    let committed = progress.committed.filter(|at| at.term == term).or(progress.last).map(|at| at.index);

    let mut in_sync = vec![local.id().get()];
    for lag in lags.iter().filter(|lag| local.leaders.is_alive(lag.node, now)) {
        let Some(connection) = local.links.get(lag.node, Lane::Control).connection() else { continue };
        let new = Follower::new((term, connection), now);
        let mut followers = local.followers.0.lock();
        let follower = followers.entry((group.id(), lag.node)).or_insert(new);
        if follower.session != new.session {
            *follower = new;
        }

        if follower.check(lag, committed, now) {
            in_sync.push(lag.node.get());
        }
    }

    in_sync.sort_unstable();
    in_sync
}

#[derive(Clone, Copy)]
struct Follower {
    /// The leader's term and the number of its connection.
    session: (Term, u64),
    since: Instant,
    checked_at: Instant,
    /// Remembered, because the last response in a group that has just woken is from before its sleep.
    responded_at: Option<Instant>,
    /// `None` while the follower is silent, or has every committed entry.
    target: Option<Target>,
    is_in_sync: bool,
}

/// A commit index that a follower lacked.
#[derive(Clone, Copy)]
struct Target {
    index: Option<LogIndex>,
    noted_at: Instant,
}

impl Follower {
    fn new(session: (Term, u64), now: Instant) -> Self {
        Self { session, since: now, checked_at: now, responded_at: None, target: None, is_in_sync: false }
    }

    /// Updates and returns whether the follower is in sync.
    fn check(&mut self, lag: &Lag, committed: Option<LogIndex>, now: Instant) -> bool {
        self.checked_at = self.checked_at.max(now);
        self.record_response(lag, now);

        // A live node is not enough: its replica may have failed to open.
        let is_silent = self.responded_at.is_none_or(|at| now.saturating_duration_since(at) > REPORT_TIMEOUT);
        if is_silent {
            self.is_in_sync = false;
            self.target = None;
        } else if lag.matched >= committed {
            self.is_in_sync = true;
            self.target = None;
        } else {
            self.check_target(lag, committed, now);
        }
        self.is_in_sync
    }

    /// Keeps the latest known time at which the follower responded.
    fn record_response(&mut self, lag: &Lag, now: Instant) {
        let Some(since_response) = lag.since_response else {
            // The leader counts no response, as after the follower was restored from a copy. Earlier ones are void.
            self.responded_at = None;
            return;
        };
        let reported_at = now.checked_sub(since_response);
        self.responded_at = self.responded_at.max(reported_at);
    }

    /// Judges a follower that trails the commit index by its target. Sets a new target once that is reached or missed.
    fn check_target(&mut self, lag: &Lag, committed: Option<LogIndex>, now: Instant) {
        if let Some(target) = self.target {
            let is_in_time = now.saturating_duration_since(target.noted_at) <= LAG_MAX;
            if lag.matched >= target.index {
                // A late check can't tell when the target was reached, so the follower then keeps its state.
                if is_in_time {
                    self.is_in_sync = true;
                }
            } else if is_in_time {
                return; // the follower may still reach this target
            } else {
                self.is_in_sync = false;
            }
        }
        self.target = Some(Target { index: committed, noted_at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn a_follower_is_in_sync_while_it_keeps_up_with_the_commit_index() {
        let start = SystemClock.now();
        let mut follower = Follower::new((Term::new(1), 1), start);
        for (second, matched, committed, silent_seconds, wanted, what) in [
            (0, 10, 400, Some(0), false, "has just returned"),
            (1, 399, 400, Some(0), false, "lacks one entry"),
            (4, 400, 9_000, Some(0), false, "took too long for its target"),
            (5, 9_000, 20_000, Some(0), true, "is a second behind a busy leader"),
            (6, 9_001, 20_000, Some(0), true, "still has time"),
            (8, 19_999, 20_000, Some(0), false, "has missed its target"),
            (90, 20_000, 20_000, Some(0), true, "has everything"),
            (91, 20_000, 20_001, Some(60), true, "has just been woken"),
            (94, 20_001, 20_001, Some(63), false, "does not respond"),
            (95, 20_001, 20_001, Some(0), true, "responds again"),
            (96, 20_001, 20_001, None, false, "was restored from a copy"),
        ] {
            let matched = Some(LogIndex::new(matched));
            let since_response = silent_seconds.map(Duration::from_secs);
            let lag = Lag { node: NodeId::new(2), matched, entries: 0, since_response };
            let is_in_sync = follower.check(&lag, Some(LogIndex::new(committed)), start + Duration::from_secs(second));
            assert_eq!(is_in_sync, wanted, "a follower that {what}");
        }
    }
}
