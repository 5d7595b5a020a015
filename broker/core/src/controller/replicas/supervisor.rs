//! Restarts replicas whose Raft core has failed. openraft stops a core permanently after one failed storage read or
//! write. The supervisor removes such a replica from the table, and [`super::reconcile`] reopens it from its log.
//! Repeated failures back off exponentially.
//!
//! Until then the replica leads nothing and tells publishers and subscribers so, and the other replicas elect a leader.
//! There is no restart after a failed write or sync of the log: the page cache can't be trusted then, and the process
//! exits.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{GroupId, backoff::Backoff};
use futures::future::join_all;
use parking_lot::Mutex;

use super::{rebuild, removal::remove_replica};
use crate::cluster::{LocalNode, LocalReplica};

/// Delay between two restarts of one replica.
const RESTART_BACKOFF: Backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(60);
/// The backoff resets after a replica has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(600);

/// How long a replica may take to stop. It exceeds the time that the replica gives its own tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// When each failed replica may restart.
#[derive(Debug, Default)]
struct RestartDelays(BTreeMap<GroupId, Delay>);

#[derive(Clone, Copy, Debug)]
struct Delay {
    until: Instant,
    backoff: Backoff,
}

impl RestartDelays {
    /// Returns whether the replica may restart now. If so, its next, longer delay starts.
    fn try_restart(&mut self, group: GroupId, now: Instant) -> bool {
        self.0.retain(|_, delay| now < delay.until + BACKOFF_RESET_AFTER);
        let mut backoff = match self.0.get(&group) {
            Some(delay) if now < delay.until => return false,
            Some(delay) => delay.backoff,
            None => RESTART_BACKOFF,
        };

        let until = now + backoff.next_delay();
        self.0.insert(group, Delay { until, backoff });
        true
    }
}

/// Stops failed replicas and decides when they restart. The reconciler calls [`Supervisor::check`] in each round.
pub(crate) struct Supervisor {
    node: Arc<LocalNode>,
    delays: Mutex<RestartDelays>,
    /// The last error of each replica that failed or can't be opened, so that each error is logged once.
    failures: Mutex<BTreeMap<GroupId, String>>,
}

impl Supervisor {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node, delays: Mutex::default(), failures: Mutex::default() }
    }

    /// Records a replica's error. Returns whether it differs from the last one.
    pub(crate) fn record_failure(&self, group: GroupId, error: &str) -> bool {
        self.failures.lock().insert(group, error.to_owned()).as_deref() != Some(error)
    }

    /// Forgets a replica's error. Returns whether it had one.
    pub(crate) fn clear_failure(&self, group: GroupId) -> bool {
        self.failures.lock().remove(&group).is_some()
    }

    /// Forgets the errors of all groups for which `keep` returns false.
    pub(crate) fn retain_failures(&self, keep: impl Fn(&GroupId) -> bool) {
        self.failures.lock().retain(|group, _| keep(group));
    }

    /// Stops failed replicas, and removes those whose delay has passed from the table so that they are reopened.
    pub(crate) async fn check(&self) {
        let mut failed = Vec::new();
        for replica in self.node.replicas.all() {
            let Some(cause) = replica.group().failure() else { continue };
            let group = replica.group_id();
            if self.node.engine.group(busbar_storage::GroupId(group.get())).is_err() {
                continue; // the log has failed as a whole
            }

            replica.group().trigger_election(&self.node.links);
            let is_new = self.record_failure(group, cause);
            if is_new {
                let name = self.node.display_name(group);
                tracing::error!(%group, cause, "{name}: the replica on this node failed; restarting it");
            }

            let is_due = self.delays.lock().try_restart(group, self.node.clock.now());
            if is_new || is_due {
                failed.push((replica.clone(), is_due));
            }
        }

        if !failed.is_empty() {
            join_all(failed.into_iter().map(|(replica, is_due)| self.stop_failed(replica, is_due))).await;
            self.node.leaders.request_report();
        }
    }

    /// Stops a running replica and removes it from the table so that it is reopened.
    pub(crate) async fn reopen(self: Arc<Self>, replica: LocalReplica) {
        let group = replica.group_id();
        let name = self.node.display_name(group);
        tracing::warn!(%group, "{name}: the initializing node does not respond; reopening the replica");
        stop_running(&replica).await;
        self.node.replicas.remove_if_stopped(group);
    }

    /// Spawns [`Supervisor::step_down`], unless the replica's restart delay is still running.
    pub(crate) fn request_step_down(self: &Arc<Self>, group: GroupId) {
        if self.delays.lock().try_restart(group, self.node.clock.now()) {
            self.node.tasks.spawn("step down", self.clone().step_down(group));
        }
    }

    /// Restarts a leader whose followers wait for entries that it can't read and that they have purged. The followers
    /// elect a new leader, and the replica reopens with their log start.
    async fn step_down(self: Arc<Self>, group: GroupId) {
        // Reserve the group: a log must not be truncated under a running replica, or by two tasks.
        if !self.node.replicas.reserve(group) {
            return;
        }

        let replica = self.node.replicas.get(group);
        if let Some(replica) = replica.filter(|replica| !replica.group().is_stopped()) {
            self.stop_and_advance_log_start(group, &replica).await;
        }
        self.node.replicas.release(group);
    }

    async fn stop_and_advance_log_start(&self, group: GroupId, replica: &LocalReplica) {
        let name = self.node.display_name(group);
        tracing::warn!(%group, "{name}: followers need entries that this node can't read; stepping down");

        replica.group().trigger_election(&self.node.links);
        stop_running(replica).await;
        // A witness is a peer that has purged up to the new log start. One is enough, because a step-down is requested
        // only for groups that fsync, where a quorum can't lose a committed entry.
        let witnesses = 1;
        rebuild::advance_log_start(&self.node, group, witnesses).await;
        self.node.replicas.remove_if_stopped(group);
    }

    /// Stops a failed replica, which fails all requests that wait for it. If the restart `is_due`, also removes the
    /// replica from the table, so that the reconciler reopens it.
    async fn stop_failed(&self, replica: LocalReplica, is_due: bool) {
        let group = replica.group_id();
        // A restart can't help a replica whose immutable segments have divergent entries or deleted keys. The tombstone
        // preserves the promises that the discarded replica has made as a voter.
        if is_due && replica.group().needs_rebuild() {
            let name = self.node.display_name(group);
            tracing::warn!(%group, "{name}: discarding the replica on this node; it will be copied from the leader");
            let keep_tombstone = true;
            remove_replica(&self.node, group, keep_tombstone).await; // a failed removal is retried
            return;
        }

        let checkpoint = false;
        match tokio::time::timeout(STOP_TIMEOUT, replica.stop(checkpoint)).await {
            Ok(()) if is_due => drop(self.node.replicas.remove(group)),
            Ok(()) => {}
            Err(_) => tracing::warn!(%group, "a failed replica did not stop in time; retrying"),
        }
    }
}

async fn stop_running(replica: &LocalReplica) {
    let checkpoint = false;
    while tokio::time::timeout(STOP_TIMEOUT, replica.stop(checkpoint)).await.is_err() {
        tracing::warn!(group = %replica.group_id(), "a replica did not stop in time; retrying");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Clock as _, SystemClock};

    #[test]
    fn restart_delays_double_up_to_the_cap() {
        let mut delays = RestartDelays::default();
        let group = GroupId::new(7);
        let started = SystemClock.now();
        let mut opened = Vec::new();
        for second in 0..400 {
            if delays.try_restart(group, started + Duration::from_secs(second)) {
                opened.push(second);
            }
        }
        assert_eq!(opened, [0, 1, 3, 7, 15, 31, 63, 123, 183, 243, 303, 363]);
        let much_later = started + Duration::from_secs(400) + DELAY_MAX + BACKOFF_RESET_AFTER;
        assert!(delays.try_restart(group, much_later));
        assert!(delays.try_restart(group, much_later + DELAY_MIN), "the backoff was reset");
        assert!(delays.try_restart(GroupId::new(8), started), "other replicas have their own delay");
    }
}
