//! *Hooks*: async functions of the application that a member awaits before it reads or releases a partition.

use std::{fmt, sync::Arc, time::Duration};

use busbar_proto::TopicId;
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};

use super::{
    member::Member,
    partition::AssignedPartition,
    worker::{contained::Contained, handler::HandlerError},
};
use crate::runtime::task::Kind;

/// The partition that a hook is called for; see [`GroupBuilder::offsets_from`](crate::GroupBuilder::offsets_from) and
/// [`GroupBuilder::before_revoke`](crate::GroupBuilder::before_revoke).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionClaim {
    /// The key of the partition's stored offset: `GROUP/TOPIC/PARTITION/TOPIC_ID`. The id keeps a new topic from
    /// inheriting the offsets of a deleted one with its name.
    pub key: String,
    /// The topic. For `offsets_from`, it may be a replay topic of the group, which has offsets of its own.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// A fencing token; see [`Received::claim`](crate::Received::claim). Signed like SQL's numbers, and never negative.
    pub claim: i64,
}

impl PartitionClaim {
    /// `topic_id` is the topic's id, now or before a restore.
    pub(super) fn new(group: &str, owned: &AssignedPartition, topic_id: TopicId) -> Self {
        let topic = owned.topic.to_string();
        let partition = owned.claim.partition.get();
        let key = format!("{group}/{topic}/{partition}/{topic_id}");
        Self { key, topic, partition, claim: owned.claim.number.cast_signed() }
    }
}

type HookFunction<T> = dyn Fn(PartitionClaim) -> BoxFuture<'static, Result<T, HandlerError>> + Send + Sync;

#[derive(Clone)]
pub(super) struct Hook<T>(Arc<HookFunction<T>>);

impl<T: 'static> Hook<T> {
    pub(super) fn new<F, E>(hook: impl Fn(PartitionClaim) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        Self(Arc::new(move |partition| hook(partition).err_into().boxed()))
    }

    /// Returns the hook's error, panic or timeout as a text.
    pub(super) async fn call(&self, partition: PartitionClaim, timeout: Duration) -> Result<T, String> {
        let calling = Contained::call(|| (self.0)(partition)).finish();
        match crate::time::timeout(timeout, calling).await {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(Ok(Err(error)) | Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("the hook was cancelled after {timeout:?}")),
        }
    }
}

impl<T> fmt::Debug for Hook<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hook")
    }
}

/// Starts the hook `before_revoke`, if a revoked partition now waits only for that.
pub(super) fn start_before_revoke(member: &Arc<Member>, owned: &Arc<AssignedPartition>) {
    let Some(hook) = member.options.before_revoke.clone() else { return };
    let Some(timeout) = owned.begin_revoke_hook(member.cluster.env.now()) else { return };

    let tasks = &member.tasks;
    let member = member.clone();
    let owned = owned.clone();
    tasks.spawn(Kind::GroupHook, async move {
        let partition = PartitionClaim::new(&member.options.group, &owned, owned.claim.topic);
        let key = partition.key.clone();
        let ended = owned.closed.run_until_cancelled(hook.call(partition, timeout)).await;
        if let Err(error) = ended.unwrap_or_else(|| Err("the partition is gone".to_owned())) {
            member.counters.hook_failures.add(1);
            tracing::warn!(key, error, "before_revoke has failed, and the partition moves on");
        }

        owned.end_revoke_hook();
        member.wake_committer.notify_one();
        // The partition may have been assigned to this member again.
        member.inbox.wake();
    });
}
