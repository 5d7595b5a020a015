//! A leader's work on the bucket that needs no writer: retention of what is only there, and sweeps.
//!
//! Each waits at most an eighth of `retention.erase_within_ms`. With the rewrite, which runs twice in that time, an
//! expired record leaves the bucket within it.

use std::{sync::Arc, time::Duration};

use busbar_proto::Offset;

use super::{RemoteError, committed_id, report_result};
use crate::{
    cluster::LocalNode,
    env::{BucketError, clock::Downtime},
    partition::{
        PartitionSet, Replica, expiry,
        remote::{RemoteJob, start_by_age, start_by_size},
        sequencer,
    },
    remote::{self, Tree},
};

/// Ages are checked this many times within a topic's retention time, and at least once an hour.
const AGE_CHECKS: u64 = 20;
const AGE_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// How long one group's records are read for retention by record time. The next check goes on from there.
const READ_TIME: Duration = Duration::from_secs(30);
/// A sweep lists all objects, so the next one waits this long for each.
const SWEEP_PAUSE_PER_OBJECT: Duration = Duration::from_millis(100);

pub(super) fn longest_wait(node: &LocalNode) -> Duration {
    node.config.retention.erase_within_ms.duration() / 8
}

/// Advances the log starts that are below the local starts. The retention controller does the rest.
pub(super) async fn expire(node: &LocalNode, set: &Arc<PartitionSet>) {
    let (mut checked, mut ages_checked_at) = (None, None);
    loop {
        tokio::time::sleep(node.config.retention.check_interval_ms.duration()).await;
        let (limits, now) = (set.config().retention_at(node.clock.unix_ms()), node.clock.now());
        let Some(id) = committed_id(set) else { continue };
        let interval =
            limits.ms.map(|ms| Duration::from_millis(ms / AGE_CHECKS).min(AGE_INTERVAL_MAX).min(longest_wait(node)));
        let is_changed = checked.is_none_or(|(_, before)| before != limits);
        let slack = interval.filter(|interval| is_changed || ages_checked_at.is_none_or(|at| now >= at + *interval));
        let keep_bytes = limits.bytes.filter(|_| checked != Some((id, limits)));
        let mut replicas = set.replicas();
        replicas.retain(|replica| !replica.remote_only().is_empty());
        let trimmed = async {
            let mut starts = Vec::new();
            for replica in replicas.iter().filter(|_| keep_bytes.is_some() || slack.is_some()) {
                let (tree, mut start) = (set.remote().tree(id).await?, Offset::ZERO);
                if let Some(keep_bytes) = keep_bytes {
                    start = start_by_size(&tree, replica.partition(), keep_bytes).await?;
                }
                if let Some((keep_ms, slack)) = limits.ms.zip(slack) {
                    start = start.max(by_age(node, replica, &tree, keep_ms, slack).await?);
                }
                starts.extend((start > replica.bounds().0).then_some((replica.partition(), start)));
            }
            Ok(set.trim(&starts).await.map_err(|error| sequencer::refusal(&error, set.group().leadership()))?)
        };
        if report_result(node, set, RemoteJob::Retention, &trimmed.await) {
            (checked, ages_checked_at) = (Some((id, limits)), slack.map(|_| now).or(ages_checked_at));
        }
    }
}

async fn by_age(
    node: &LocalNode,
    replica: &Arc<Replica>,
    tree: &Tree,
    keep_ms: u64,
    slack: Duration,
) -> Result<Offset, RemoteError> {
    let before_ms = node.clock.older_than(keep_ms, Downtime::Counts);
    let start = start_by_age(tree, replica.partition(), before_ms, slack.as_millis() as u64).await?;
    if !replica.config().times.retains_by_record_time {
        return Ok(start);
    }
    let until = node.clock.now() + READ_TIME;
    let by_append_time = Some(start).filter(|start| *start > replica.bounds().0);
    let found = expiry::start_by_record_time(replica, before_ms, by_append_time, || node.clock.now() < until).await?;
    Ok(found.unwrap_or_default())
}

/// Sweeps around the manifest that was the committed one a delay ago. Without new manifests it sweeps seldom, for
/// uploads that have arrived late.
pub(super) async fn sweep(node: &LocalNode, set: &Arc<PartitionSet>) {
    let delay = node.config.remote.delete_delay_ms.duration().min(longest_wait(node));
    let (mut pause, mut swept) = (delay, None);
    loop {
        let id = committed_id(set);
        tokio::time::sleep(pause).await;
        let now = node.clock.now();
        let is_recent = |id| swept.is_some_and(|(last, at)| last == id && now < at + 4 * longest_wait(node));
        let Some(id) = id.filter(|id| !is_recent(*id)) else { continue };
        let result = match Tree::open(set.remote().dir(), remote::MANIFESTS, id).await {
            Ok(tree) => remote::sweep(&tree).await,
            // The leader of a history that was lost has swept it.
            Err(BucketError::Missing(_)) if committed_id(set) != Some(id) => continue,
            Err(error) => Err(error),
        };
        if let Ok(objects) = result {
            let scaled = SWEEP_PAUSE_PER_OBJECT.saturating_mul((objects / 1000 * 1000).try_into().unwrap_or(u32::MAX));
            (pause, swept) = (scaled.clamp(delay, longest_wait(node)), Some((id, now)));
        }
        report_result(node, set, RemoteJob::Sweep, &result.map_err(RemoteError::from));
    }
}
