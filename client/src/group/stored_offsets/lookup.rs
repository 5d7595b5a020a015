//! Asks the application's hook for a partition's stored offset, until it answers or the member loses the partition.

use std::{sync::Arc, time::Duration};

use busbar_delivery::state::State;
use busbar_proto::{Offset, TopicId, backoff::Backoff};

use super::{
    resume::{Resumed, resume},
    tracker::Tracker,
};
use crate::{
    admin::{TopicLineage, transactions::Transactions},
    group::{
        hook::{Hook, PartitionClaim},
        member::Member,
        partition::AssignedPartition,
    },
    runtime::task::Kind,
};

/// A call that takes longer is cancelled and repeated, because its connection may be dead.
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
const HOOK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// Slows the restarts of a partition whose handler acknowledges records without storing their offsets.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// What the database says about a partition that is being opened.
#[derive(Clone, Copy, Debug, Default)]
struct Answer {
    /// The offset under the partition's key.
    stored: Option<Offset>,
    /// `stored`, or else the offset that is carried over from before a restore of the topic.
    start: Option<Offset>,
}

/// The calls of the hook for one partition.
#[derive(Clone)]
pub(in crate::group) struct Lookup {
    member: Arc<Member>,
    owned: Arc<AssignedPartition>,
    hook: Hook<Option<i64>>,
    answer: Answer,
}

impl Lookup {
    /// Waits for the partition's stored offset. `None` if the member has none, or has lost the partition.
    pub(in crate::group) async fn first(member: &Arc<Member>, owned: &Arc<AssignedPartition>) -> Option<Self> {
        let hook = member.options.offsets_from.clone()?;
        let mut lookup = Self { member: member.clone(), owned: owned.clone(), hook, answer: Answer::default() };
        lookup.answer = owned.closed.run_until_cancelled(lookup.retry(|| lookup.find_start())).await?;
        Some(lookup)
    }

    /// Applies the answer to the state of the last commit, and returns the offset to start at. From now on the
    /// partition tracks its stored offset.
    pub(in crate::group) fn resume(&self, committed: Offset, state: &mut State, has_commit: bool) -> Offset {
        let Self { member, owned, answer, .. } = self;
        let Resumed { offset, mark, is_override } = resume(answer.start, committed, state);
        if is_override && has_commit {
            member.counters.offset_overrides.add(1);
            let key = self.claim_in(owned.claim.topic).key;
            tracing::warn!(key, %committed, %offset, "the application's stored offset overrides the group's commit");
        }

        let tracker = Arc::new(Tracker::new(self.claim_in(owned.claim.topic), answer.stored, mark));
        owned.track(tracker.clone());

        let lookup = self.clone();
        let checking = async move { lookup.check_after_failures(&tracker).await };
        let until_closed = owned.closed.clone().run_until_cancelled_owned(checking);
        member.tasks.spawn(Kind::GroupHook, async move { until_closed.await.unwrap_or_default() });
        offset
    }

    /// Asks the hook after each failed delivery. Restarts the partition if the database has another offset.
    async fn check_after_failures(&self, tracker: &Tracker) {
        let topic_id = self.owned.claim.topic;
        let stored = loop {
            tracker.failed().await;
            let stored = self.retry(|| self.ask(topic_id)).await;
            if !tracker.confirm(stored) {
                break stored;
            }
            self.member.inbox.wake();
        };

        tracing::warn!(
            key = self.claim_in(topic_id).key,
            stored = stored.map(Offset::get),
            "the stored offset is not the expected one, so the partition restarts: the database was restored or \
             edited, a failed delivery has committed, or a record was acknowledged without its OffsetUpdate"
        );
        crate::time::sleep(RESTART_PAUSE).await;
        self.member.abandon(&self.owned);
    }

    async fn find_start(&self) -> Result<Answer, String> {
        let topic_id = self.owned.claim.topic;
        let stored = self.ask(topic_id).await?;
        match stored {
            Some(offset) => self.require_in_log(offset).await.map(|()| Answer { stored, start: stored }),
            None => Ok(Answer { stored, start: self.carried_over().await? }),
        }
    }

    /// The offset that was stored for the topic that this one is restored from, as far as their records are the same.
    async fn carried_over(&self) -> Result<Option<Offset>, String> {
        let claim = self.owned.claim;
        let lineage = TopicLineage::fetch(&self.member.cluster, claim.topic).await;
        let lineage = lineage.map_err(|error| error.to_string())?;

        let earlier_ids: Vec<TopicId> = lineage.ids().skip(1).collect();
        for id in earlier_ids {
            if let Some(stored) = self.ask(id).await? {
                return Ok(Some(stored.min(Offset::new(lineage.shared_end(id, claim.partition.get())))));
            }
        }
        Ok(None)
    }

    /// A member that started beyond the log's end would pass the records up to there in silence.
    async fn require_in_log(&self, stored: Offset) -> Result<(), String> {
        let cluster = &self.member.cluster;
        let claim = self.owned.claim;
        let transactions = Transactions::new(cluster.clone());
        let bounds =
            transactions.stable_offsets_within(cluster.request_timeout, claim.topic, claim.partition.get(), None).await;

        let end = bounds.map_err(|error| error.to_string())?.high_watermark;
        if stored.get() > end {
            return Err(format!("the stored offset {stored} is beyond the partition's end, {end}; correct it"));
        }
        Ok(())
    }

    async fn ask(&self, topic_id: TopicId) -> Result<Option<Offset>, String> {
        let Some(stored) = self.hook.call(self.claim_in(topic_id), HOOK_TIMEOUT).await? else { return Ok(None) };
        let offset = u64::try_from(stored).map_err(|_| format!("the stored offset {stored} is negative"))?;
        Ok(Some(Offset::new(offset)))
    }

    fn claim_in(&self, topic_id: TopicId) -> PartitionClaim {
        PartitionClaim::new(&self.member.options.group, &self.owned, topic_id)
    }

    /// Repeats `attempt` until it succeeds. A long outage logs the member's failures ever more rarely.
    async fn retry<T, F: Future<Output = Result<T, String>>>(&self, attempt: impl Fn() -> F) -> T {
        let mut backoff = HOOK_BACKOFF;
        let mut last_error = String::new();
        loop {
            let error = match attempt().await {
                Ok(answer) => return answer,
                Err(error) => error,
            };

            let is_due = self.member.counters.hook_failures.add_noting(1).is_some();
            if is_due || error != last_error {
                let key = self.claim_in(self.owned.claim.topic).key;
                tracing::warn!(key, error, "the partition waits for its stored offset");
            }
            last_error = error;
            crate::time::sleep(backoff.next_jittered(self.member.cluster.env.random(), None)).await;
        }
    }
}
