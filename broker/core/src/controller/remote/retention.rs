//! Retention of the records that are only in the bucket. This job advances the log starts, and the uploader then drops
//! the records from the manifest.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{remote::ObjectId, retention::Limits};
use busbar_proto::Offset;

use super::{RemoteError, committed_id, longest_wait, report_result};
use crate::{
    cluster::LocalNode,
    env::clock::Downtime,
    partition::{
        PartitionSet, Replica, expiry,
        remote::{RemoteJob, bytes_below, start_by_age, start_by_size},
        retention_hold, sequencer,
        size_limit::InBucket,
    },
    remote::Tree,
};

/// Ages are checked this many times within a topic's retention time, and at least once an hour.
const AGE_CHECKS: u64 = 20;
const AGE_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// How long one group's records are read for retention by record time. The next check goes on from there.
const READ_TIME: Duration = Duration::from_secs(30);

/// Advances the log starts that are below the local starts. The retention controller does the rest.
///
/// Each check costs requests. So sizes are checked only after a change, and ages at an interval.
pub(super) async fn expire(node: &LocalNode, set: &Arc<PartitionSet>) {
    // The manifest and the limits of the last complete check.
    let mut checked_id: Option<ObjectId> = None;
    let mut checked_limits: Option<Limits> = None;
    let mut ages_checked_at: Option<Instant> = None;
    let mut measured = None;
    loop {
        tokio::time::sleep(node.config.retention.check_interval_ms.duration()).await;
        let Some(id) = committed_id(set) else { continue };

        let limits = set.config().retention_at(node.clock.unix_ms());
        let now = node.clock.now();

        // New limits are all due. Of unchanged limits, leave out those that need no check yet.
        let mut due = limits;
        if checked_limits == Some(limits) {
            if checked_id == Some(id) {
                due.bytes = None;
            }
            if let Some(keep_ms) = limits.ms
                && let Some(checked_at) = ages_checked_at
                && now < checked_at + age_interval(node, keep_ms)
            {
                due.ms = None;
            }
        }

        let measurement = measure(node, set, id, &mut measured).await;
        let result = trim(node, set, id, due).await.and_then(|is_complete| measurement.map(|()| is_complete));
        let is_complete = matches!(result, Ok(true));
        report_result(node, set, RemoteJob::Retention, &result.map(drop));
        if is_complete {
            checked_id = Some(id);
            checked_limits = Some(limits);
            if due.ms.is_some() {
                ages_checked_at = Some(now);
            }
        }
    }
}

/// What a measurement depends on.
#[derive(PartialEq, Eq)]
struct Measured {
    manifest: ObjectId,
    min_age_ms: u64,
    remote_only: Vec<Range<Offset>>,
}

/// For a topic whose retention follows groups, notes the size and the age of what is only in the bucket. The retention
/// controller and the size limit act on that, because neither may wait for the bucket.
async fn measure(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    manifest: ObjectId,
    last: &mut Option<(Measured, Instant)>,
) -> Result<(), RemoteError> {
    let Some(min_age_ms) = set.config().retention_min_age_ms else { return Ok(()) };
    let replicas = set.replicas();
    let measured = Measured { manifest, min_age_ms, remote_only: replicas.iter().map(|it| it.remote_only()).collect() };
    let now = node.clock.now();
    let interval = age_interval(node, min_age_ms);
    if last.as_ref().is_some_and(|(before, at)| *before == measured && now < *at + interval) {
        return Ok(());
    }

    let before_ms = node.clock.older_than(min_age_ms, Downtime::Counts);
    for (replica, offsets) in replicas.iter().zip(&measured.remote_only) {
        let mut in_bucket = InBucket::default();
        if !offsets.is_empty() {
            let tree = set.remote().tree(manifest).await?;
            let partition = replica.partition();
            let deleted_bytes = bytes_below(&tree, partition, offsets.start).await?;
            let bytes = bytes_below(&tree, partition, offsets.end).await?.saturating_sub(deleted_bytes);
            let aged_below = start_by_age(&tree, partition, before_ms, interval.as_millis() as u64).await?;
            in_bucket = InBucket { bytes, min_age_ms, aged_below };
        }
        replica.log().fill.set_in_bucket(in_bucket);
    }
    *last = Some((measured, now));
    Ok(())
}

fn age_interval(node: &LocalNode, keep_ms: u64) -> Duration {
    Duration::from_millis(keep_ms / AGE_CHECKS).min(AGE_INTERVAL_MAX).min(longest_wait(node))
}

/// Advances the log starts to meet `limits`. Returns false if a transaction, open or just ended, holds expired records.
async fn trim(
    node: &LocalNode,
    set: &Arc<PartitionSet>,
    manifest: ObjectId,
    limits: Limits,
) -> Result<bool, RemoteError> {
    if limits == Limits::default() {
        return Ok(true);
    }

    let grace = node.config.retention.after_transaction_ms.duration();
    let mut is_complete = true;
    let mut starts = Vec::new();
    for replica in set.replicas().iter().filter(|replica| !replica.remote_only().is_empty()) {
        let tree = set.remote().tree(manifest).await?;
        let mut start = Offset::ZERO;
        if let Some(keep_bytes) = limits.bytes {
            start = start_by_size(&tree, replica.partition(), keep_bytes).await?;
        }
        if let Some(keep_ms) = limits.ms {
            start = start.max(by_age(node, replica, &tree, keep_ms).await?);
        }

        // Readers of committed records can't pass an open transaction. So `start_max` keeps the records from such a
        // transaction on, also for a grace period after the transaction ends.
        let start_max = retention_hold::log_start_max(replica, node.clock.now(), grace);
        is_complete &= start <= start_max;
        start = start.min(start_max);
        if start > replica.bounds().0 {
            starts.push((replica.partition(), start));
        }
    }

    set.trim(&starts).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?;
    Ok(is_complete)
}

async fn by_age(node: &LocalNode, replica: &Arc<Replica>, tree: &Tree, keep_ms: u64) -> Result<Offset, RemoteError> {
    let before_ms = node.clock.older_than(keep_ms, Downtime::Counts);
    let slack_ms = age_interval(node, keep_ms).as_millis() as u64;
    let start = start_by_age(tree, replica.partition(), before_ms, slack_ms).await?;
    if !replica.config().times.retains_by_record_time {
        return Ok(start);
    }

    let until = node.clock.now() + READ_TIME;
    let by_append_time = Some(start).filter(|start| *start > replica.bounds().0);
    let found = expiry::start_by_record_time(replica, before_ms, by_append_time, || node.clock.now() < until).await?;
    Ok(found.unwrap_or_default())
}
