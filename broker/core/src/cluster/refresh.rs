//! A refresh that callers share, such as a round of the read barrier or a reload of keys. Any client can cause one, so
//! refreshes run one at a time, with a pause between them.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use tokio::sync::{Notify, watch};

/// The requests for one kind of refresh, and its results.
#[derive(Default)]
pub(crate) struct Refresh {
    requested: Notify,
    /// The number of refreshes that have started.
    started: AtomicU64,
    /// The number of the last finished refresh, and whether that refresh succeeded.
    finished: watch::Sender<(u64, bool)>,
}

impl Refresh {
    /// Requests a refresh without waiting for it.
    pub(crate) fn request(&self) {
        self.requested.notify_one();
    }

    /// Waits at most `limit` for a refresh that starts after this call. Returns whether it succeeded. Cancel safe.
    pub(crate) async fn wait(&self, limit: Duration) -> bool {
        let started = self.started.load(SeqCst);
        let mut finished = self.finished.subscribe();
        self.request();

        let later_refresh = finished.wait_for(|(number, _)| *number > started);
        let Ok(Ok(outcome)) = tokio::time::timeout(limit, later_refresh).await else { return false };
        let (_, has_succeeded) = *outcome;
        has_succeeded
    }

    /// Runs `work` on request, and after `idle_max` without a request. Pauses for `pause` after each run.
    pub(crate) async fn serve<F: Future<Output = bool>>(
        &self,
        pause: Duration,
        idle_max: Option<Duration>,
        work: impl Fn() -> F,
    ) {
        loop {
            match idle_max {
                Some(idle_max) => drop(tokio::time::timeout(idle_max, self.requested.notified()).await),
                None => self.requested.notified().await,
            }

            let number = self.started.fetch_add(1, SeqCst) + 1;
            let has_succeeded = work().await;
            self.finished.send_replace((number, has_succeeded));
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_refresh_that_started_after_them() {
        let refresh = Refresh::default();
        let zero = Instant::now();
        let work = || async {
            sleep(SECOND).await;
            true
        };
        let callers = async {
            refresh.request();
            sleep(SECOND / 2).await;
            assert!(join_all((0..1_000).map(|_| refresh.wait(SECOND * 60))).await.into_iter().all(|done| done));
            assert_eq!((refresh.started.load(SeqCst), zero.elapsed().as_secs()), (2, 12));
            assert!(!refresh.wait(SECOND).await, "the pause is longer than the limit");
        };
        tokio::select! { () = refresh.serve(SECOND * 10, None, work) => unreachable!(), () = callers => {} }
    }
}
