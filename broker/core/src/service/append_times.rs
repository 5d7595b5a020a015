//! Finds the append time of a duplicate batch, for topics that stamp records with the leader's time. The time is read
//! from the log: duplicates are rare, and keeping times in the producer table would enlarge every checkpoint.

use std::{sync::Arc, time::Duration};

use busbar_proto::{PartitionId, TopicId};
use tokio::sync::Semaphore;

use crate::{
    cluster::LocalNode,
    partition::{PublishResult, Stored},
};

/// The most concurrent reads on a node. Each read holds a whole log entry in memory.
const READS_MAX: usize = 2;
/// After this, the batch is acknowledged without its time.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct AppendTimes {
    node: Arc<LocalNode>,
    reads: Semaphore,
}

impl AppendTimes {
    pub(super) fn new(node: Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self { node, reads: Semaphore::new(READS_MAX) })
    }

    /// Passes `result` to `respond`: at once, unless it lacks an append time.
    pub(super) fn complete(
        self: Arc<Self>,
        (topic, partition): (TopicId, PartitionId),
        result: PublishResult,
        respond: impl FnOnce(PublishResult) + Send + 'static,
    ) {
        let Ok(stored @ Stored { duplicate: true, .. }) = result else { return respond(result) };
        let replica = self.node.replica(topic, partition).ok().filter(|it| it.config().times.stamps_append_time);
        let Some(replica) = replica else { return respond(result) };

        let tasks = self.node.tasks.clone();
        tasks.spawn_until_done(async move {
            let read = async {
                let _permit = self.reads.acquire().await.ok()?;
                replica.append_time_at(stored.base_offset).await
            };
            let append_time_ms = tokio::time::timeout(READ_TIMEOUT, read).await.ok().flatten();
            respond(Ok(Stored { append_time_ms, ..stored }));
        });
    }
}
