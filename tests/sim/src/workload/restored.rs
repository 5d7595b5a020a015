//! The operator at the end of a run with remote storage, who deletes the topics, or restores them in a second cluster and
//! reads them.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, StartAt};
use busbar_proto::batch::RecordView;
use tokio::time::sleep;

use super::{Target, Workload, policies};
use crate::remote::{SimBucket, URL};

const RETRY_DELAY: Duration = Duration::from_millis(250);

impl Workload {
    /// The same workload for clients that know nothing of the first cluster.
    #[must_use]
    pub fn for_new_cluster(&self) -> Self {
        Self { cluster_id: Arc::default(), ..self.clone() }
    }
}

/// Deletes all topics, because those without remote storage have a backup. This goes on until the run ends, because the
/// trash sets dead letters aside as a new topic when their own deletion has failed.
pub async fn delete_topics(workload: Workload) {
    let admin = workload.client().await.admin();
    loop {
        // The target of a split or shadow can't be deleted. Without the policy, this fails.
        let _ = admin.policies().delete(policies::NAME).await;
        for topic in admin.list_topics().await.unwrap_or_default() {
            let deleted = admin.delete_topic(&topic.name).await;
            tracing::debug!(topic.name, ?deleted, "a deletion has ended");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Repeats the restore until all topics serve clients. Returns the time up to which the restore says it is complete.
pub async fn restore(workload: Workload) -> i64 {
    let restores = workload.client().await.admin().restores();
    let mut request = busbar_proto::ops::RestoreRequest::default();
    request.url = URL.to_owned();
    let complete_until_ms = loop {
        match restores.start(&request).await {
            Ok(report) if report.is_complete => {
                assert!(report.complete_until_ms > 0, "a complete restore has no time");
                break report.complete_until_ms;
            }
            other => tracing::debug!(?other, "the restore has not begun yet"),
        }
        sleep(RETRY_DELAY).await;
    };
    while !restores.list().await.is_ok_and(|running| running.is_empty()) {
        sleep(RETRY_DELAY).await;
    }
    complete_until_ms
}

/// Compares the restored partitions with what the first cluster has left in the bucket, and with what that cluster
/// acknowledged before `complete_until_ms`.
///
/// # Errors
/// A partition differs, or can't be read.
pub async fn check_restored(workload: Workload, bucket: SimBucket, complete_until_ms: i64) -> anyhow::Result<()> {
    let client = workload.client().await;
    for target in workload.load.remote_topics() {
        for partition in 0..client.admin().describe_topic(target.name).await?.partitions.len() as u32 {
            let checked = check_partition(&client, &bucket, target, partition).await;
            let end = checked.with_context(|| format!("the restored {}-{partition}", target.name))?;

            let promised = workload.history.last_acknowledged_before(target.number + partition, complete_until_ms);
            if let Some(offset) = promised {
                let name = target.name;
                ensure!(offset < end, "{name}-{partition} lacks offset {offset}, from before the restore's time");
                bucket.audit().count("restore-times-checked");
            }
        }
    }
    Ok(())
}

/// Returns the partition's end.
async fn check_partition(client: &Client, bucket: &SimBucket, target: Target, partition: u32) -> anyhow::Result<u64> {
    let (offsets, batches, expires) = bucket.audit().restorable(target.number, partition);
    let mut consumer = client.consumer(target.name).partitions([partition]).from(StartAt::Earliest).build().await?;
    // Compaction goes on, and may remove a tombstone for a later one.
    let is_wanted = |record: &&RecordView| record.offset >= offsets.start && record.value.is_some();
    let wanted: Vec<&RecordView> = batches.iter().flat_map(|batch| &batch.records).filter(is_wanted).collect();
    let mut wanted = wanted.into_iter().peekable();
    let mut skipped = None;
    while wanted.peek().is_some() {
        let record = consumer.next().await?.context("it ends early")?;
        if record.is_null() {
            continue;
        }
        while let Some(passed) = wanted.next_if(|wanted| wanted.offset.get() < record.offset()) {
            skipped = Some(passed.offset.get());
        }
        let is_equal = wanted.next().is_some_and(|wanted| {
            (wanted.offset.get(), wanted.timestamp_ms) == (record.offset(), record.timestamp_ms())
                && wanted.value.as_deref() == Some(&record.value()[..])
        });
        ensure!(is_equal, "it has another record at offset {}", record.offset());
    }
    let topic = client.admin().describe_topic(target.name).await?;
    let state = topic.partitions.iter().find(|state| state.partition == partition).context("it is unknown")?;
    let start = state.log_start;
    let end = state.high_watermark;
    let is_start_right = start == offsets.start.get() || (expires && start > offsets.start.get());
    ensure!(is_start_right, "wrong start: it has {start} to {end}, and the bucket {offsets:?}");
    ensure!(end == offsets.end.get(), "wrong end: it has {start} to {end}, and the bucket {offsets:?}");
    ensure!(skipped.is_none_or(|offset| offset < start), "it lacks offset {skipped:?}");
    Ok(end)
}
