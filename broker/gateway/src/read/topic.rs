//! What one caller's reads of one topic share, so that a short read costs little more than its records.
//!
//! Invariant: [`ReadTopic::describe`] returns a description that was requested after the call. So a read sees every
//! earlier publish, trim and revocation, as if it had asked by itself.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use busbar_client::{Client, ClientError, Reason, Staleness, internal::SharedTopic, v1};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::params::Offsets;
use crate::problem::Problem;

/// After this time a read asks by itself. Otherwise the timeouts of a slow cluster would add up.
const SHARE_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long a description counts as recent. For that long, a reader of a backlog may pass over a partition that had no
/// records.
const RECENT_FOR: Duration = Duration::from_secs(1);

/// A topic, and the last stable offsets of its partitions.
pub(super) type Description = (v1::DescribeTopicResponse, Offsets);

/// Cheap to clone. A read holds a clone, and not the cache's value, so that long streams can't fill the cache.
#[derive(Clone)]
pub(crate) struct ReadTopic {
    pub(super) client: Client,
    pub(super) name: String,
    pub(super) consumers: Arc<SharedTopic>,
    descriptions: Arc<SharedCalls<Arc<Description>>>,
    /// `None` if the last request for a description has failed.
    last_described: Arc<parking_lot::Mutex<Option<Described>>>,
}

struct Described {
    at: Instant,
    description: Arc<Description>,
}

/// Runs one call at a time. The callers that arrive meanwhile share the result of the next.
struct SharedCalls<T> {
    begun: AtomicU64,
    /// The number and the result of the last call that has succeeded. Locked during a call.
    last: Mutex<Option<(u64, T)>>,
}

impl ReadTopic {
    pub(super) fn new(client: Client, name: String) -> Self {
        let descriptions = Arc::new(SharedCalls::new());
        Self { client, name, consumers: Arc::default(), descriptions, last_described: Arc::default() }
    }

    pub(super) async fn describe(&self) -> Result<Arc<Description>, Problem> {
        let at = Instant::now();
        let described = self.descriptions.run(self.request_description()).await;
        *self.last_described.lock() = described.as_ref().ok().map(|it| Described { at, description: it.clone() });
        described
    }

    /// The description that an earlier read has got. The topic may have changed in any way since.
    pub(super) fn recent_description(&self) -> Option<Arc<Description>> {
        let last = self.last_described.lock();
        last.as_ref().filter(|last| last.at.elapsed() < RECENT_FOR).map(|last| last.description.clone())
    }

    /// Records stay readable while the catalog (the metadata Raft group) has no quorum, so a stale answer is accepted,
    /// unless it says that the topic is unknown.
    async fn request_description(&self) -> Result<Arc<Description>, Problem> {
        let admin = self.client.admin().transactions();
        let described = match Staleness::allow(admin.describe_stable(&self.name)).await {
            // After a crash, a node learns only from a quorum that its newest topics were committed.
            Err(ClientError::Refused(refusal)) if refusal.reason == Reason::UnknownTopic => {
                admin.describe_stable(&self.name).await?
            }
            described => described?,
        };
        Ok(Arc::new(described))
    }
}

impl<T: Clone> SharedCalls<T> {
    fn new() -> Self {
        Self { begun: AtomicU64::new(0), last: Mutex::new(None) }
    }

    /// The result of `call`, or of another call that has begun after this one arrived. Cancel safe.
    async fn run(&self, call: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        let begun_before = self.begun.load(SeqCst);
        let mut last = timeout(SHARE_WAIT_MAX, self.last.lock()).await.ok();
        if let Some(Some((number, result))) = last.as_deref()
            && *number > begun_before
        {
            return Ok(result.clone());
        }

        let number = self.begun.fetch_add(1, SeqCst) + 1;
        let result = call.await?;
        if let Some(last) = last.as_deref_mut() {
            *last = Some((number, result.clone()));
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::try_join_all;

    use super::*;

    /// The number of the call whose result each of four concurrent callers gets.
    async fn results(calls: &SharedCalls<u64>, count: &AtomicU64, latency: Duration) -> Vec<u64> {
        let call = || async move {
            let number = count.fetch_add(1, SeqCst) + 1;
            tokio::time::sleep(latency).await;
            Ok::<u64, Problem>(number)
        };
        try_join_all((0..4).map(|_| calls.run(call()))).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_only_a_call_that_begins_after_them_and_wait_for_no_slow_one() {
        let calls = SharedCalls::new();
        let count = AtomicU64::new(0);
        assert_eq!(results(&calls, &count, SHARE_WAIT_MAX / 10).await, [1, 2, 2, 2]);
        assert_eq!(results(&calls, &count, SHARE_WAIT_MAX / 10).await, [3, 4, 4, 4]);
        assert_eq!(results(&calls, &count, SHARE_WAIT_MAX * 10).await, [5, 6, 7, 8]);
    }
}
