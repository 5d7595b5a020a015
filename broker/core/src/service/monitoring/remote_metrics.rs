//! The metrics of remote storage: how far the bucket lags behind the groups that this node leads, and its requests.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use busbar_proto::TopicId;

use super::{group_metrics::SERIES_MAX, node_metrics::OTHER_TOPICS};
use crate::{
    cluster::LocalNode,
    partition::remote::{RemoteJob, lost_records},
    remote::{Operation, RequestCounts},
    service::remote_status,
    telemetry::exposition::Exposition,
};

/// A topic's groups that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Uploads {
    lag_ms: u64,
    within_ms: u64,
    bytes: u64,
}

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    export_groups(node, out);
    let help = "The value of `remote.upload_within_ms`, which is the bound on the backup lag.";
    out.gauge("busbar_remote_default_upload_within_seconds", help, seconds(node.config.remote.upload_within_ms.get()));

    let each = |count: fn(&RequestCounts) -> &AtomicU64| {
        Operation::ALL
            .map(|it| (vec![("operation", it.name().to_owned())], count(node.remote.counts(it)).load(Relaxed)))
    };
    let help = "Requests to buckets that have ended: `get`, `put`, `list` or `delete`.";
    out.counters("busbar_remote_requests_total", help, each(|it| &it.requests));
    let help = "Requests to buckets that have failed.";
    out.counters("busbar_remote_request_errors_total", help, each(|it| &it.failures));
    let help = "Bytes of objects in requests to buckets.";
    out.counters("busbar_remote_transferred_bytes_total", help, each(|it| &it.bytes));

    let help = "Reads that found an object in the bucket damaged or missing.";
    out.counter("busbar_remote_damaged_reads_total", help, node.remote.damaged.load(Relaxed));
    let help = "Objects, manifests and backups that this node has found missing or damaged, without a reader.";
    out.counter("busbar_remote_lost_objects_total", help, node.remote.lost_objects.load(Relaxed));
    let lost = remote_status::led_sets(node).flat_map(|set| lost_records(&set));
    let lost: u64 = lost.map(|(_, offsets)| offsets.end.distance_from(offsets.start)).sum();
    out.gauge("busbar_remote_lost_offsets", "Retained offsets that neither the bucket nor their leader has.", lost);

    let has_other = node.catalog.read(|catalog| catalog.bucket().other_history.is_some());
    let help = "1 while the cluster leaves its bucket alone, because another history has written there.";
    out.gauge("busbar_remote_other_history", help, u64::from(has_other));
    let help = "Restores that this node has started, and that lack something or leave something out.";
    out.counter("busbar_remote_incomplete_restores_total", help, node.remote.incomplete_restores.load(Relaxed));
    let help = "Deletions of topics and requested uploads for which this node could not confirm the last upload.";
    out.counter("busbar_remote_incomplete_flushes_total", help, node.remote.flushes.incomplete.load(Relaxed));
    let help = "Times that a queue has put off jobs, because the bucket did not deliver their records.";
    out.counter("busbar_remote_deferred_queue_reads_total", help, node.remote.deferred_queue_reads.load(Relaxed));
    let help = "Times that deleted records stayed in the bucket, because their batch could not be rewritten. One batch \
                may count several times.";
    out.counter("busbar_remote_thinning_failures_total", help, node.remote.thinning_failures.load(Relaxed));
}

/// Sums up the uploads of the Raft groups ("sets" of partitions) that this node leads, by topic and by failing job.
fn export_groups(node: &LocalNode, out: &mut Exposition) {
    let now_ms = node.clock.unix_ms();
    let mut by_id = BTreeMap::<TopicId, Uploads>::new();
    let mut failing = BTreeMap::from(RemoteJob::ALL.map(|job| (job, 0_usize)));
    let mut reading_source = 0_usize;
    for set in remote_status::led_sets(node) {
        let topic = by_id.entry(set.topic()).or_default();
        topic.within_ms = remote_status::upload_within_ms(node, &set.config());
        reading_source += usize::from(set.remote().reads_source(&set.config()));
        let status = set.remote().status.lock();
        topic.lag_ms = topic.lag_ms.max(status.lag_ms(now_ms));
        topic.bytes += status.bytes;
        for job in status.failures.keys() {
            *failing.entry(*job).or_default() += 1;
        }
    }

    let named = node.catalog.read(|catalog| {
        let named = |(id, uploads)| Some((catalog.topics().by_id(id)?.name.to_string(), uploads));
        by_id.into_iter().filter_map(named).collect()
    });
    let topics = bounded(named, SERIES_MAX);

    let labelled = || topics.iter().map(|(name, uploads)| (vec![("topic", name.clone())], uploads));
    let help = "How long the oldest record that is not in the bucket has waited, even behind an open transaction; 0 \
                without one. A restore would lose this much.";
    out.gauges("busbar_remote_upload_lag_seconds", help, labelled().map(|(topic, it)| (topic, seconds(it.lag_ms))));
    let help = "The time within which the topic's records should be in the bucket.";
    let bounds = labelled().map(|(topic, it)| (topic, seconds(it.within_ms)));
    out.gauges("busbar_remote_upload_within_seconds", help, bounds);
    let help = "Bytes of records in the bucket, of the Raft groups that this node leads.";
    out.gauges("busbar_remote_stored_bytes", help, labelled().map(|(topic, it)| (topic, it.bytes)));

    let failing = failing.into_iter().map(|(job, count)| (vec![("task", job.name().to_owned())], count));
    let help = "Raft groups whose last attempt at a task has failed: `upload`, `rewrite` (erasure, and copying after a \
                restore), `retention`, `sweep`, `repair`, `restore` or `shared_bucket` (the check that all nodes use \
                one bucket).";
    out.gauges("busbar_remote_failing_groups", help, failing);
    let help = "Raft groups that still read from the bucket that they were restored from.";
    out.gauge("busbar_remote_groups_reading_source", help, reading_source);
}

/// Keeps the `most` topics that are furthest beyond their bounds. The others share a series, with their worst lag.
fn bounded(mut topics: Vec<(String, Uploads)>, most: usize) -> Vec<(String, Uploads)> {
    topics.sort_by_key(|(_, it)| Reverse(i128::from(it.lag_ms) - i128::from(it.within_ms)));
    let others = topics.split_off(most.min(topics.len()));
    let bytes = others.iter().map(|(_, it)| it.bytes).sum();
    if let Some((_, worst)) = others.first() {
        topics.push((OTHER_TOPICS.to_owned(), Uploads { bytes, ..*worst }));
    }
    topics
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topics_that_are_least_late_share_a_series() {
        let topic = |name: &str, lag_ms, within_ms, bytes| (name.to_owned(), Uploads { lag_ms, within_ms, bytes });
        let topics = vec![topic("slow", 50, 60, 1), topic("late", 9, 1, 2), topic("idle", 0, 5, 4)];
        assert_eq!(bounded(topics.clone(), 1), [topic("late", 9, 1, 2), topic(OTHER_TOPICS, 0, 5, 5)]);
        assert_eq!(bounded(topics, 3).len(), 3);
    }
}
