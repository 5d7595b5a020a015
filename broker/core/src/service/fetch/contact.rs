//! Tells waiting subscriptions when to check that their replica still receives records. One task looks at all of them,
//! so an idle subscription has no timer, and wakes only if it may have to end.

use std::sync::{Arc, Weak};

use busbar_proto::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cursor::CONTACT_CHECK_INTERVAL;
use crate::{cluster::LocalNode, env::clock::deadline_after, partition::sequencer::no_leader, raft::LeadershipWatch};

/// The open subscriptions of a node.
pub(super) struct ContactMonitor<L = LeadershipWatch> {
    watches: Mutex<Vec<Weak<ContactWatch<L>>>>,
}

/// One subscription's place in the monitor, until it is dropped.
pub(super) struct ContactWatch<L = LeadershipWatch> {
    pub(super) leadership: L,
    due: Notify,
}

impl ContactMonitor {
    pub(super) fn start(node: &Arc<LocalNode>) -> Arc<Self> {
        let monitor = Arc::new(Self { watches: Mutex::default() });
        node.tasks.spawn("subscription contact", monitor.clone().run(node.clone()));
        monitor
    }

    async fn run(self: Arc<Self>, node: Arc<LocalNode>) {
        loop {
            tokio::time::sleep(CONTACT_CHECK_INTERVAL).await;
            // A limit on connections ends idle subscriptions too, and each has to look that up itself.
            let has_limits = node.admission.quotas.is_active();
            self.wake(|leadership| has_limits || require_contact(&node, leadership).is_err());
        }
    }
}

impl<L> ContactMonitor<L> {
    pub(super) fn watch(&self, leadership: L) -> Arc<ContactWatch<L>> {
        let watch = Arc::new(ContactWatch { leadership, due: Notify::new() });
        self.watches.lock().push(Arc::downgrade(&watch));
        watch
    }

    /// Wakes the subscriptions that `is_due` selects, and forgets those that have ended.
    fn wake(&self, is_due: impl Fn(&L) -> bool) {
        let open: Vec<_> = {
            let mut watches = self.watches.lock();
            watches.retain(|watch| watch.strong_count() > 0);
            watches.iter().filter_map(Weak::upgrade).collect()
        };
        for watch in open.iter().filter(|watch| is_due(&watch.leadership)) {
            watch.due.notify_one();
        }
    }
}

impl<L> ContactWatch<L> {
    /// Waits until a check is due, but at least one interval: a replica that has just received records may be in the
    /// middle of an election. Cancel safe, because the monitor's next round finds the same cause.
    pub(super) async fn check_due(&self) {
        let not_before = deadline_after(CONTACT_CHECK_INTERVAL);
        self.due.notified().await;
        tokio::time::sleep_until(not_before).await;
    }
}

/// A follower without a leader, or a leader without a quorum, receives no new records. Its subscribers should move to
/// another replica.
pub(super) fn require_contact(local: &LocalNode, leadership: &LeadershipWatch) -> Result<(), Refusal> {
    let is_alive = |node| local.leaders.is_alive(node, local.clock.now());
    if leadership.receives_records(is_alive) { Ok(()) } else { Err(no_leader()) }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn of_a_thousand_subscriptions_only_the_one_without_contact_wakes() {
        let monitor = ContactMonitor::<u32> { watches: Mutex::default() };
        let watches: Vec<_> = (0..1_000).map(|number| monitor.watch(number)).collect();

        monitor.wake(|number| *number == 7);
        let waits = watches.iter().map(|watch| timeout(CONTACT_CHECK_INTERVAL * 100, watch.check_due()));
        let results = join_all(waits).await;
        let woken: Vec<usize> = (0..results.len()).filter(|at| results[*at].is_ok()).collect();
        assert_eq!(woken, [7]);

        monitor.wake(|_| true);
        assert!(timeout(CONTACT_CHECK_INTERVAL / 2, watches[0].check_due()).await.is_err());

        drop(watches);
        monitor.wake(|_| true);
        assert!(monitor.watches.lock().is_empty());
    }
}
