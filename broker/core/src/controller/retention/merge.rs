//! Periodic merging of small segments, in all logs on this node.
//!
//! Invariant: one log is merged at a time, and no pass starts while the disk is low, because a merge frees little.
//! A failed merge is retried only after a delay, so that a bad disk is not read continuously.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{cluster::LocalNode, controller::replicas::repair::open_logs};

/// Delay before a failed merge is retried.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Keeps the number of each log's files in proportion to its size.
pub(crate) struct MergeController {
    node: Arc<LocalNode>,
}

impl MergeController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let mut failed = BTreeMap::new();
        loop {
            tokio::time::sleep(self.node.config.retention.check_interval_ms.duration()).await;
            if self.node.engine.is_disk_low() {
                continue;
            }

            let now = self.node.clock.now();
            failed.retain(|_, at| now.duration_since(*at) < RETRY_DELAY);
            for (group, log) in open_logs(&self.node) {
                if failed.contains_key(&group) {
                    continue;
                }

                match log.merge_segments().await {
                    Ok(0) => {}
                    Ok(removed) => tracing::debug!(%group, removed, "merged small segments"),
                    Err(error) => {
                        tracing::warn!(%group, %error, "can't merge small segments; retrying later");
                        failed.insert(group, self.node.clock.now());
                    }
                }
            }
        }
    }
}
