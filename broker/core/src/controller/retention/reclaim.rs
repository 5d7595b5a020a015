//! Keeps the logs of shared groups within about twice the size of their retained records.
//!
//! A purge of such a log stops at the oldest record that any partition retains, so later deleted sections are freed by
//! rewriting segments.
//!
//! Invariant: one group is rewritten at a time. A failed pass is retried only after a delay, so that a bad disk is not
//! read continuously.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, log::Retained},
};

/// Delay before a failed pass is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Reclaims the space of deleted sections on this node.
pub(crate) struct ReclaimController {
    node: Arc<LocalNode>,
}

impl ReclaimController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let mut failed = BTreeMap::new();
        loop {
            tokio::time::sleep(self.node.config.retention.check_interval_ms.duration()).await;
            let now = self.node.clock.now();
            failed.retain(|_, at| now.duration_since(*at) < RETRY_DELAY);

            for set in self.node.replicas.sets() {
                let group = set.group_id();
                if failed.contains_key(&group) || !set.reclaimer().observe().await {
                    continue;
                }

                match reclaim(&set).await {
                    Ok(0) => {}
                    Ok(bytes) => tracing::info!(%group, bytes, "reclaimed the space of deleted records"),
                    Err(_) if set.group().is_stopped() => {}
                    Err(error) => {
                        tracing::warn!(%group, %error, "can't reclaim the space of deleted records; retrying later");
                        failed.insert(group, self.node.clock.now());
                    }
                }
            }
        }
    }
}

async fn reclaim(set: &Arc<PartitionSet>) -> io::Result<u64> {
    let purge_end = set.purgeable().await?.and_then(|covered| set.group().purge_end(covered));
    let mut bytes = 0;
    for replica in set.replicas() {
        bytes += replica.size_bytes().await;
    }
    set.reclaimer().reclaim(Retained { bytes, purge_end }).await
}
