//! Tasks that run while this node leads a Raft group in one term, and the log of a step that is retried.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use busbar_proto::{GroupId, Term};
use futures::future::BoxFuture;

use super::delete_delay;
use crate::{
    cluster::LocalNode,
    env::Tasks,
    remote::{Duty, RemoteStore},
};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// A flush must not flood a failing bucket with requests.
const HURRIED_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Waits for `delay` after a failure, or less once a flush has `hurried` the job: the bucket may work again.
pub(super) async fn wait_to_retry(delay: Duration, hurried: impl Future<Output = ()>) {
    let shortened = async {
        tokio::time::sleep(HURRIED_RETRY_DELAY).await;
        hurried.await;
    };
    let _ = tokio::time::timeout(delay, shortened).await;
}

/// At most one task for each leadership.
#[derive(Default)]
pub(super) struct Jobs(BTreeMap<(GroupId, Term), Tasks>);

impl Jobs {
    /// Starts the tasks that are `due` and new, and cancels those that are not due.
    pub(super) fn update<T>(
        &mut self,
        node: &LocalNode,
        due: BTreeMap<(GroupId, Term), T>,
        start: impl Fn(T) -> BoxFuture<'static, ()>,
    ) {
        for (_, until) in self.0.extract_if(.., |key, _| !due.contains_key(key)) {
            until.cancel();
        }

        for (key, work) in due {
            self.0.entry(key).or_insert_with(|| {
                let until = node.tasks.child();
                let job = start(work);
                let handle = until.clone();
                node.tasks.spawn("remote storage", async move {
                    tokio::select! {
                        biased;
                        () = until.cancelled() => {}
                        () = job => {}
                    }
                });
                handle
            });
        }
    }
}

/// Counts the failures of a step in a row. Only the first one and the recovery are logged.
pub(super) struct Retries {
    what: String,
    pub(super) failures: u32,
    /// The last failure's text, and whether it differs from the one before.
    cause: String,
    pub(super) has_new_cause: bool,
    delay_max: Duration,
    /// Where the cluster's status finds the failure, for as long as the step fails and its job runs.
    shown: Option<(Arc<RemoteStore>, Duty)>,
}

impl Retries {
    pub(super) fn of(what: String) -> Self {
        Self { what, failures: 0, cause: String::new(), has_new_cause: false, delay_max: RETRY_DELAY_MAX, shown: None }
    }

    /// Like [`Self::of`], for a step whose failure the cluster's status shows.
    pub(super) fn shown(node: &LocalNode, duty: Duty, what: String) -> Self {
        let mut retries = Self::of(what);
        retries.shown = Some((node.remote.clone(), duty));
        if duty == Duty::Deletion {
            // A locked bucket refuses a deletion for weeks, and each attempt lists all that has piled up.
            retries.delay_max = delete_delay(node).max(RETRY_DELAY_MAX);
        }
        retries
    }

    /// Returns how long to wait before the next attempt.
    pub(super) fn failed(&mut self, error: &dyn Display) -> Duration {
        if self.failures == 0 {
            tracing::warn!(%error, "{} has failed; retrying", self.what);
        }

        let earlier = std::mem::replace(&mut self.cause, error.to_string());
        self.has_new_cause = self.failures == 0 || earlier != self.cause;
        self.failures = self.failures.saturating_add(1);
        if let Some((store, duty)) = &self.shown {
            store.failing_jobs.insert(*duty, &self.what, self.cause.clone());
        }
        RETRY_DELAY_MIN.saturating_mul(2_u32.saturating_pow(self.failures - 1)).min(self.delay_max)
    }

    pub(super) fn succeeded(&mut self) {
        if std::mem::take(&mut self.failures) > 0 {
            tracing::info!("{} works again", self.what);
            self.stop_showing();
        }
    }

    fn stop_showing(&self) {
        if let Some((store, duty)) = &self.shown {
            store.failing_jobs.remove(*duty, &self.what);
        }
    }
}

impl Drop for Retries {
    fn drop(&mut self) {
        self.stop_showing();
    }
}
