//! Retention: advances the log start of partitions and purges the logs of partitions, shards and the catalog.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use busbar_machine::transaction::{Change, Reply, TransactionRef};
use busbar_proto::{LogIndex, Offset};
use futures::StreamExt as _;

use super::{future_times::FutureTimes, named_groups};
use crate::{
    cluster::{LocalNode, LocalReplica},
    controller::transactions,
    env::clock::Downtime,
    partition::{PartitionSet, Replica, expiry, retention_hold},
};

/// Catalog entries that are kept for lagging nodes. A checkpoint replaces older ones.
const CATALOG_ENTRIES_KEPT: u64 = 10_000;

/// The timeout of one group's retention. A proposal waits indefinitely for a quorum and would block all other groups.
const TRIM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one group's records are read for retention by record time. The next pass goes on from there.
const READ_TIME: Duration = Duration::from_secs(3);

/// Replicas that are checked at once. The records of thousands of partitions may expire in the same pass.
const CONCURRENT_TRIMS: usize = 16;

/// Applies retention to each local replica.
pub(crate) struct RetentionController {
    node: Arc<LocalNode>,
    future_times: FutureTimes,
}

impl RetentionController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { future_times: FutureTimes::load(node.clone()), node }
    }

    pub(crate) async fn run(self) {
        loop {
            let interval = self.node.config.retention.check_interval_ms.duration();
            let _ = tokio::time::timeout(interval, self.node.catalog.storage_quotas.needs_retention.notified()).await;
            let store = self.node.store.clone();
            let _ = self.node.tasks.spawn_blocking(move || store.maintain()).await;

            self.future_times.update().await;
            let replicas = futures::stream::iter(self.node.replicas.all());
            replicas.for_each_concurrent(CONCURRENT_TRIMS, |replica| self.check(replica)).await;

            let catalog = self.node.catalog.group();
            let covered = catalog.machine().applied().at.index.get().saturating_sub(CATALOG_ENTRIES_KEPT);
            if let Err(error) = catalog.allow_purge_to(LogIndex::new(covered)).await {
                tracing::warn!(%error, "the catalog's log could not be purged");
            }
        }
    }

    async fn check(&self, replica: LocalReplica) {
        let trimmed = async {
            match &replica {
                LocalReplica::Set(set) => self.trim(set).await,
                LocalReplica::Shard(shard) => shard.trim().await.map_err(|error| error.to_string()),
            }
        };
        let trimmed = tokio::time::timeout(TRIM_TIMEOUT, trimmed).await;
        let timed_out = |_| Err(format!("timed out after {TRIM_TIMEOUT:?}: is a quorum of its replicas running?"));
        if let Err(error) = trimmed.unwrap_or_else(timed_out) {
            tracing::warn!(group = %replica.group_id(), error, "retention failed");
        }
    }

    /// The leader advances the log starts, all in one entry. Every replica then purges what no partition needs.
    ///
    /// The log start never passes an open transaction. On a full disk, the leader asks to abort the transactions in the
    /// way.
    async fn trim(&self, set: &Arc<PartitionSet>) -> Result<(), String> {
        let grace = self.node.config.retention.after_transaction_ms.duration();
        let replicas = set.replicas();
        for replica in &replicas {
            // Readers get `grace` to read the records that an ended transaction had held back. For that,
            // `log_start_max` needs the history of the last stable offset. Followers note it too, as they may lead
            // next.
            retention_hold::note(replica, self.node.clock.now(), grace);
        }

        let mut blocking = BTreeSet::new();
        if set.group().leadership().is_self {
            let read_until = self.node.clock.now() + READ_TIME;
            let mut by_limits = Vec::new();
            for replica in &replicas {
                by_limits.push(self.new_log_start(set, replica, read_until).await);
            }
            // The groups are asked last, so that a reset has only moments in which to come too late.
            let by_groups = Box::pin(named_groups::log_starts(&self.node, &self.future_times, set)).await;

            let mut starts = Vec::new();
            for (replica, by_limit) in replicas.iter().zip(by_limits) {
                let Some(wanted) = by_limit.max(by_groups.get(&replica.partition()).copied()) else { continue };
                let start = wanted.min(retention_hold::log_start_max(replica, self.node.clock.now(), grace));
                if start > replica.bounds().0 {
                    starts.push((replica.partition(), start));
                }
                blocking.extend(open_below(replica, wanted));
            }
            set.trim(&starts).await.map_err(|error| error.to_string())?;
        }

        if let Some(covered) = set.purgeable().await.map_err(|error| error.to_string())? {
            set.group().allow_purge_to(covered).await.map_err(|error| error.to_string())?;
        }

        if !blocking.is_empty() && set.check_disk().is_err() {
            futures::stream::iter(blocking).for_each_concurrent(CONCURRENT_TRIMS, |it| self.abort(set, it)).await;
        }
        Ok(())
    }

    /// Aborts a transaction that keeps retention from freeing a full disk. Only the coordinator may decide that,
    /// because the transaction may have committed. The next pass retries a failure.
    async fn abort(&self, set: &PartitionSet, transaction: TransactionRef) {
        let abort = Change::Abort { serial: transaction.serial, is_overdue: false };
        let partition = self.node.display_name(set.group_id());
        match transactions::change(&self.node, transaction.shard, abort).await {
            Ok(Reply::Changed(true)) => {
                self.node.metrics.retention_aborts.fetch_add(1, Relaxed);
                tracing::warn!(partition, %transaction, "aborted a transaction that blocks retention on a full disk");
            }
            Ok(_) => {}
            Err(refusal) => {
                tracing::warn!(partition, %transaction, %refusal, "can't abort a transaction that blocks retention");
            }
        }
    }

    /// The higher of the log starts that the limits of size and of age ask for; `None` if neither removes anything.
    async fn new_log_start(&self, set: &PartitionSet, replica: &Arc<Replica>, read_until: Instant) -> Option<Offset> {
        let config = replica.config();
        let limits = config.retention_at(self.node.clock.unix_ms());
        let mut start = None;
        if let Some(keep_bytes) = limits.bytes {
            start = replica.log().start_for_limit(keep_bytes, set.quota_needs_space()).await;
        }

        if let Some(keep_ms) = limits.ms {
            let before_ms = self.node.clock.older_than(keep_ms, Downtime::Counts);
            let mut by_age = replica.log().start_by_age(before_ms).await;
            by_age = by_age.max(self.future_times.start_by_age(replica, before_ms).await);
            if config.times.retains_by_record_time {
                by_age = self.start_by_record_time(replica, before_ms, by_age, read_until).await;
            }
            start = start.max(by_age);
        }
        start
    }

    /// The log start by the records' own timestamps; `None` if this pass removes nothing.
    async fn start_by_record_time(
        &self,
        replica: &Arc<Replica>,
        before_ms: i64,
        by_append_time: Option<Offset>,
        read_until: Instant,
    ) -> Option<Offset> {
        // If the oldest records are only in the bucket, the retention of remote storage reads them.
        if !replica.remote_only().is_empty() {
            return None;
        }

        let has_time = || self.node.clock.now() < read_until;
        let found = expiry::start_by_record_time(replica, before_ms, by_append_time, has_time).await;
        found.unwrap_or_else(|refusal| {
            tracing::warn!(group = %replica.group_id(), %refusal, "retention can't read the records' times");
            None
        })
    }
}

/// The open transactions with a record below `offset`.
fn open_below(replica: &Replica, offset: Offset) -> Vec<TransactionRef> {
    replica.read_state(|state| {
        state.open_transactions().take_while(|open| open.first_offset < offset).map(|open| open.transaction).collect()
    })
}
