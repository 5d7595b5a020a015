//! Periodic compaction of the partitions that are due.
//!
//! Invariant: one Raft group is compacted at a time, so memory and disk use stay as configured for any number of
//! partitions. A failed compaction is retried after a growing delay, so that a bad disk is not read continuously.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::backoff::Backoff;
use tokio::sync::Notify;

use crate::{
    cluster::LocalNode,
    env::clock::Downtime,
    partition::{PartitionSet, compactor::CompactionOptions},
};

/// The longest delay before a failed compaction is retried. The first is the check interval.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// Compacts the partitions on this node that are due, one at a time.
pub(crate) struct CompactionController {
    node: Arc<LocalNode>,
    /// Notified when erasure has sealed segments, so that the next check starts at once.
    sealed: Arc<Notify>,
}

impl CompactionController {
    pub(crate) fn new(node: Arc<LocalNode>, sealed: Arc<Notify>) -> Self {
        Self { node, sealed }
    }

    pub(crate) async fn run(self) {
        let interval = self.node.config.compaction.check_interval_ms.duration();
        // For each group whose last run has failed: when it may be retried, and the later delays.
        let mut failed = BTreeMap::new();
        loop {
            let _ = tokio::time::timeout(interval, self.sealed.notified()).await;
            let now = self.node.clock.now();
            failed.retain(|_, (retry_at, _)| now < *retry_at + RETRY_DELAY_MAX);

            for replica in compacted_replicas(&self.node) {
                let group = replica.group_id();
                let options = compaction_options(&self.node, &replica);
                let now_ms = tombstone_time_ms(&self.node, &options);
                let must_wait = failed.get(&group).is_some_and(|(retry_at, _)| now < *retry_at);
                if must_wait || !replica.compactor().needs_compaction(&options, now_ms).await {
                    continue;
                }

                let earlier = failed.remove(&group).map(|(_, backoff)| backoff);
                let compacted = replica.compact(&options, now_ms).await;
                // A run that has failed may have rewritten some segments too.
                if !compacted.as_ref().is_ok_and(|stats| stats.entries == 0) {
                    replica.replicas().iter().for_each(|partition| partition.due_index().note_compaction());
                }
                match compacted {
                    Ok(stats) => tracing::info!(%group, ?stats, "compacted"),
                    Err(error) => {
                        tracing::warn!(%group, %error, "compaction failed; retrying later");
                        let mut backoff = earlier.unwrap_or(Backoff::new(interval, RETRY_DELAY_MAX));
                        failed.insert(group, (self.node.clock.now() + backoff.next_delay(), backoff));
                        // `needs_compaction` has consumed any request for a run, such as erasure's, so renew the
                        // request.
                        replica.compactor().request_run();
                    }
                }
            }
        }
    }
}

pub(crate) fn compaction_options(local: &LocalNode, replica: &PartitionSet) -> CompactionOptions {
    let config = &local.config.compaction;
    let topic = replica.config();
    let older_than = |lag_ms| local.clock.older_than(lag_ms, Downtime::Counts);
    CompactionOptions {
        dirty_percent: config.dirty_percent,
        memory_bytes: config.memory_bytes.as_usize(),
        bytes_per_second: config.bytes_per_second.get(),
        delete_retention_ms: topic.delete_retention_ms.unwrap_or(config.delete_retention_ms.get()),
        keeps_last_record: config.keep_last_record && topic.keeps_last_record == Some(true),
        protected_after_ms: topic.times.min_compaction_lag_ms.map(older_than),
        overdue_before_ms: topic.times.max_compaction_lag_ms.map(older_than),
    }
}

/// The time at which the age of tombstones is measured. It leaves out the time that this node has not seen pass.
pub(crate) fn tombstone_time_ms(local: &LocalNode, options: &CompactionOptions) -> i64 {
    let keep_ms = options.delete_retention_ms;
    local.clock.older_than(keep_ms, Downtime::Ignored).saturating_add_unsigned(keep_ms)
}

/// The local replicas of compacted topics.
pub(crate) fn compacted_replicas(local: &LocalNode) -> Vec<Arc<PartitionSet>> {
    local.replicas.sets().into_iter().filter(|replica| replica.config().cleanup.compacts()).collect()
}
