//! Replicas whose raft core has ended: openraft ends one for good when a single read or write of its storage fails. They are
//! taken out here, so that they are missing and opened again like all others that are ([`super::reconcile`]), with what is
//! in the log. One that ends again and again is opened after longer and longer pauses.
//!
//! Meanwhile it leads nothing, and says so to whoever publishes or reads; the other replicas elect. Never after a failed
//! write or sync of the log: what the kernel holds can't be trusted then, and the process ends.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::GroupId;
use futures::future::join_all;

use super::{broker::Broker, hosted::Hosted};

/// Between two openings of one replica, at first and at most.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A replica that has run for so long has the shortest pause again.
const STEADY_AFTER: Duration = Duration::from_secs(600);
/// How long one may take to stop: more than it gives its own tasks.
const STOP_MAX: Duration = Duration::from_secs(8);

/// When replicas that have ended may be opened again.
#[derive(Debug, Default)]
pub(super) struct Pauses(BTreeMap<GroupId, Pause>);

#[derive(Clone, Copy, Debug)]
struct Pause {
    until: Instant,
    length: Duration,
}

impl Pauses {
    /// Whether a replica's pause is over. Then it is opened, and the next pause begins, a longer one.
    pub(super) fn take_turn(&mut self, group: GroupId, now: Instant) -> bool {
        self.0.retain(|_, pause| now < pause.until + STEADY_AFTER);
        let length = match self.0.get(&group) {
            Some(pause) if now < pause.until => return false,
            Some(pause) => (pause.length * 2).min(PAUSE_MAX),
            None => PAUSE,
        };
        self.0.insert(group, Pause { until: now + length, length });
        true
    }
}

impl Broker {
    /// Stops the replicas that have ended by themselves, and takes out those whose pauses are over.
    pub(super) async fn take_out_ended(&self) {
        let mut ended = Vec::new();
        for replica in self.local() {
            let Some(why) = replica.group().failure() else { continue };
            let group = replica.group_id();
            if self.parts.engine.group(busbar_storage::GroupId(group.get())).is_err() {
                continue; // the log has failed as a whole
            }
            replica.group().trigger_election(&self.parts.links);
            let is_news = self.held_back.lock().insert(group, why.to_owned()).as_deref() != Some(why);
            if is_news {
                tracing::error!(%group, why, "{}: the replica here has ended; opening it again", self.name_of(group));
            }
            let is_due = self.pauses.lock().take_turn(group, self.clock().now());
            if is_news || is_due {
                ended.push((replica.clone(), is_due));
            }
        }
        if !ended.is_empty() {
            join_all(ended.into_iter().map(|(replica, is_due)| self.stop_ended(replica, is_due))).await;
            self.leads_changed.notify_one();
        }
    }

    /// Stops a replica that has not ended, and takes it out, so that it is opened anew.
    pub(super) async fn open_again(self: Arc<Self>, replica: Hosted) {
        let group = replica.group_id();
        tracing::warn!(%group, "{}: nothing comes from who was to found it; opening it again", self.name_of(group));
        stop_running(&replica).await;
        self.take_out_stopped(group);
    }

    /// A leader that keeps its followers waiting for what it can't read, and they have removed: lets them elect, and has it opened
    /// anew, beginning where they do.
    pub(super) async fn begin_with_others(self: Arc<Self>, group: GroupId) {
        // Nobody opens it meanwhile, or does the same: a log must not be cut under a running replica.
        if !self.opening.lock().insert(group) {
            return;
        }
        let replica = self.replicas.read().get(&group).cloned();
        if let Some(replica) = replica.filter(|replica| !replica.group().is_stopped()) {
            self.begin_anew_with_others(group, &replica).await;
        }
        self.opening.lock().remove(&group);
    }

    async fn begin_anew_with_others(&self, group: GroupId, replica: &Hosted) {
        tracing::warn!(%group, "{}: others wait for a part of the log that can't be read here; another replica is to lead", self.name_of(group));
        replica.group().trigger_election(&self.parts.links);
        stop_running(replica).await;
        self.begins_later(group).await;
        self.take_out_stopped(group);
    }

    fn take_out_stopped(&self, group: GroupId) {
        let mut replicas = self.replicas.write();
        if replicas.get(&group).is_some_and(|known| known.group().is_stopped()) {
            replicas.remove(&group);
        }
    }

    /// Stopped, it answers all who wait for it.
    async fn stop_ended(&self, replica: Hosted, is_due: bool) {
        let group = replica.group_id();
        if is_due && replica.group().needs_rebuild() {
            tracing::warn!(%group, "{}: the replica here is given up as a whole, and copied anew", self.name_of(group));
            self.remove_replica(group, true).await; // what stays of it is tried again
            return;
        }
        match tokio::time::timeout(STOP_MAX, replica.stop(false)).await {
            Ok(()) if is_due => drop(self.replicas.write().remove(&group)),
            Ok(()) => {}
            Err(_) => tracing::warn!(%group, "a replica that has ended does not stop in time; trying again"),
        }
    }
}

async fn stop_running(replica: &Hosted) {
    while tokio::time::timeout(STOP_MAX, replica.stop(false)).await.is_err() {
        tracing::warn!(group = %replica.group_id(), "a replica does not stop in time; trying again");
    }
}

#[cfg(test)]
mod tests;
