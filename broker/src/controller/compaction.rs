//! Periodic compaction of the partitions that are due.
//!
//! Invariant: one Raft group is compacted at a time, so memory and disk use stay as configured for any number of
//! partitions. A failed compaction is retried only after a delay, so that a bad disk is not read continuously.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::FeatureLevel;
use tokio::sync::Notify;

use crate::{
    cluster::LocalNode,
    env::clock::Downtime,
    partition::{PartitionSet, compactor::CompactionOptions},
};

/// Delay before a failed compaction is retried.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Compacts the partitions on this node that are due, one at a time.
pub(crate) struct CompactionController {
    node: Arc<LocalNode>,
    /// Erasure has sealed segments, so the next check does not wait.
    sealed: Arc<Notify>,
}

impl CompactionController {
    pub(crate) fn new(node: Arc<LocalNode>, sealed: Arc<Notify>) -> Self {
        Self { node, sealed }
    }

    pub(crate) async fn run(self) {
        let mut failed = BTreeMap::new();
        loop {
            let interval = self.node.config.compaction.check_interval_ms.duration();
            let _ = tokio::time::timeout(interval, self.sealed.notified()).await;
            let now = self.node.clock.now();
            failed.retain(|_, at| now.duration_since(*at) < RETRY_DELAY);
            for replica in compacted_replicas(&self.node) {
                let group = replica.group_id();
                let options = compaction_options(&self.node, &replica);
                let now_ms = tombstone_time_ms(&self.node, &options);
                if failed.contains_key(&group) || !replica.compactor().needs_compaction(&options, now_ms).await {
                    continue;
                }
                match replica.compact(&options, now_ms).await {
                    Ok(stats) => tracing::info!(%group, ?stats, "compacted"),
                    Err(error) => {
                        tracing::warn!(%group, %error, "compaction failed; retrying later");
                        failed.insert(group, self.node.clock.now());
                    }
                }
            }
        }
    }
}

pub(crate) fn compaction_options(local: &LocalNode, replica: &PartitionSet) -> CompactionOptions {
    let (config, topic) = (&local.config.compaction, replica.config());
    let older_than = |lag_ms| local.clock.older_than(lag_ms, Downtime::Counts);
    CompactionOptions {
        dirty_percent: config.dirty_percent,
        memory_bytes: config.memory_bytes.as_usize(),
        bytes_per_second: config.bytes_per_second.get(),
        delete_retention_ms: topic.delete_retention_ms.unwrap_or(config.delete_retention_ms.get()),
        thins: local.catalog.read(|catalog| catalog.feature_level()) >= FeatureLevel::V3,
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
