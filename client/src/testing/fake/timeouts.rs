//! The task that expels silent members and workers, aborts transactions that are open for too long, and deletes expired
//! keys.

use std::sync::Weak;

use futures::future::OptionFuture;
use tokio::{sync::watch, time::Instant};

use super::{Shared, State, groups::Member};

/// Runs until the cluster is dropped.
pub(super) async fn run(shared: Weak<Shared>, mut changes: watch::Receiver<u64>) {
    while let Some(next) = shared.upgrade().map(|shared| shared.state.lock().next_timeout()) {
        tokio::select! {
            Some(()) = OptionFuture::from(next.map(tokio::time::sleep_until)) => {
                if let Some(shared) = shared.upgrade() {
                    shared.edit(|state| state.time_out(Instant::now()));
                }
            }
            // `changed` also returns when the cluster is dropped.
            _ = changes.changed() => {}
        }
    }
}

impl State {
    fn next_timeout(&mut self) -> Option<Instant> {
        let key_expiry = self.time_until_key_expiry().and_then(|time| Instant::now().checked_add(time));
        let members = self.coordinator.groups.values().flat_map(|group| group.members.values());
        let workers = self.queues.values().flat_map(|queue| queue.workers.values());
        let members = members.filter_map(Member::expires_at);
        let workers = workers.map(|worker| worker.listed_until);
        members.chain(workers).chain(self.transactions.open.values().copied()).chain(key_expiry).min()
    }

    fn time_out(&mut self, now: Instant) {
        self.expire_keys();
        for name in Vec::from_iter(self.coordinator.groups.keys().cloned()) {
            let members = self.group(&name).members.iter();
            let silent = members.filter(|(_, member)| member.expires_at().is_some_and(|at| at <= now));
            let silent: Vec<u64> = silent.map(|(id, _)| *id).collect();
            if !silent.is_empty() {
                self.expel(&name, &silent);
            }
        }

        self.queues.values_mut().for_each(|queue| queue.workers.retain(|_, worker| worker.listed_until > now));
        let late = self.transactions.open.iter().filter(|(_, deadline)| **deadline <= now);
        for key in late.map(|(key, _)| *key).collect::<Vec<_>>() {
            let commits = false;
            self.decide(key, commits);
        }
    }
}
