//! Retention: advances the log start of partitions and purges the logs of partitions, shards and the catalog.

use std::{sync::Arc, time::Duration};

use busbar_proto::{LogIndex, Offset};

use crate::{
    cluster::{LocalNode, LocalReplica},
    partition::Replica,
};

/// Catalog entries that are kept for lagging nodes. A checkpoint replaces older ones.
const CATALOG_ENTRIES_KEPT: u64 = 10_000;

/// The timeout of one partition's retention. A proposal waits indefinitely for a quorum and would block all other
/// partitions.
const TRIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies retention to each local replica in turn.
pub(crate) struct RetentionController {
    node: Arc<LocalNode>,
}

impl RetentionController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let interval = Duration::from_millis(self.node.config.retention.check_interval_ms.get());
        loop {
            tokio::time::sleep(interval).await;
            for replica in self.node.replicas.all() {
                let trimmed = async {
                    match &replica {
                        LocalReplica::Partition(replica) => self.trim(replica).await,
                        LocalReplica::Shard(shard) => shard.trim().await.map_err(|error| error.to_string()),
                    }
                };
                let trimmed = tokio::time::timeout(TRIM_TIMEOUT, trimmed).await;
                let timed_out =
                    |_| Err(format!("timed out after {TRIM_TIMEOUT:?}: is a quorum of its replicas running?"));
                if let Err(error) = trimmed.unwrap_or_else(timed_out) {
                    tracing::warn!(group = %replica.group_id(), error, "retention failed");
                }
            }
            let catalog = self.node.catalog.group();
            let covered = catalog.shared().applied().at.index.get().saturating_sub(CATALOG_ENTRIES_KEPT);
            if let Err(error) = catalog.allow_purge_to(LogIndex::new(covered)).await {
                tracing::warn!(%error, "the catalog's log could not be purged");
            }
        }
    }

    /// The leader advances the log start. Every replica then purges its log up to there.
    async fn trim(&self, replica: &Replica) -> Result<(), String> {
        let now_ms = self.node.clock.unix_ms();
        if replica.group().leadership().is_self
            && let Some(start) = replica.retention().new_log_start(replica.config(), now_ms).await
        {
            replica.trim(start).await.map_err(|error| error.to_string())?;
        }
        // Read this before the search, so that entries written meanwhile are not purged.
        let applied = replica.group().shared().applied().at.index;
        let (log_start, _) = replica.bounds();
        if log_start > Offset::ZERO {
            let first = replica.retention().first_needed().await.map_err(|error| error.to_string())?;
            if let Some(covered) = purgeable(applied, first) {
                replica.group().allow_purge_to(covered).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }
}

/// The last index that may be purged: before `first`, the first entry with a retained record, and never beyond the
/// applied index. Later entries may still be replaced.
fn purgeable(applied: LogIndex, first: Option<LogIndex>) -> Option<LogIndex> {
    first.map_or(Some(applied), |first| first.prev().map(|last| last.min(applied)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_purged_up_to_its_start_and_not_beyond_the_applied_index() {
        for (applied, first, want, why) in [
            (9, Some(4), Some(3), "entry 4 has a retained record"),
            (9, None, Some(9), "no record is retained, and entry 10 is not known yet"),
            (9, Some(12), Some(9), "entries 10 and 11 may be replaced by some with records"),
            (9, Some(0), None, "nothing may be purged"),
        ] {
            let got = purgeable(LogIndex::new(applied), first.map(LogIndex::new));
            assert_eq!(got, want.map(LogIndex::new), "{why}");
        }
    }
}
