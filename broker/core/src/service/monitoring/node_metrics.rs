//! The metrics of this node's own work: topics, latency, storage, admission and connections.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_proto::Reason;

use super::traffic::stored;
use crate::{
    cluster::LocalNode,
    service::topic_configs::has_capped_batch_limit,
    telemetry::{
        exposition::{Exposition, Labels},
        histogram::HistogramSnapshot,
        metrics::{ConnectionStats, KeyOutcome, TOPICS_MAX, TopicCounters, Traffic},
    },
};

/// The label of the counters that topics share. No topic has this name, because the prefix is reserved.
pub(super) const OTHER_TOPICS: &str = "__other";
/// These reasons always have a series, so that a sum over errors is 0 rather than empty.
const COMMON_PUBLISH_ERRORS: &[Reason] = &[Reason::NoLeader, Reason::Overloaded, Reason::DiskFull];
const COMMON_READ_ERRORS: &[Reason] = &[Reason::NoLeader, Reason::StorageCorrupt];

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    export_topics(node, out);
    export_topic_sizes(node, out);
    export_storage(node, out);
    export_key_indexes(node, out);
    export_repair(node, out);

    let capped =
        node.catalog.read(|catalog| catalog.topics().iter().filter(|topic| has_capped_batch_limit(topic)).count());
    let help = "The cluster's topics whose `max.message.bytes` is capped at 64 MiB.";
    out.gauge("busbar_batch_limit_capped_topics", help, capped);

    let memory = node.config.memory().map_or(0, |memory| memory.get());
    let help = "The value of `limits.memory_bytes`, as set or derived from the cgroup; 0 without a limit.";
    out.gauge("busbar_memory_limit_bytes", help, memory);
    let limit = node.config.limits.node_in_flight_bytes.as_usize();
    let admitted = limit.saturating_sub(node.admission.node_budget.available_permits());
    out.gauge("busbar_admission_in_flight_bytes", "Bytes of admitted publishes without a response.", admitted);
    let help = "The value of `limits.node_in_flight_bytes`. At the limit, publishes wait and then get `OVERLOADED`.";
    out.gauge("busbar_admission_limit_bytes", help, limit);
    let help = "Raft entries with records that are proposed and not applied.";
    out.gauge("busbar_admission_in_flight_entries", help, node.admission.inflight.count());
}

fn export_topics(node: &LocalNode, out: &mut Exposition) {
    let counters = node.metrics.topics();
    let mut topics: Vec<(String, Arc<TopicCounters>)> = node.catalog.read(|catalog| {
        let named = |(id, counters)| Some((catalog.topics().by_id(id)?.name.to_string(), counters));
        counters.into_iter().filter_map(named).collect()
    });
    topics.push((OTHER_TOPICS.to_owned(), node.metrics.other_topics.clone()));
    let published: Vec<_> = topics.iter().map(|(name, topic)| (name.as_str(), &topic.published)).collect();
    let read: Vec<_> = topics.iter().map(|(name, topic)| (name.as_str(), &topic.read)).collect();

    let help = "Records that this node stored as a leader, without duplicates.";
    out.counters("busbar_published_records_total", help, totals(&published, Traffic::records));
    let help = "Bytes of the batches that this node stored as a leader, after compression.";
    out.counters("busbar_published_bytes_total", help, totals(&published, Traffic::bytes));
    let help = "Batches that this node responded to with an error. Producers retry most of them.";
    out.counters("busbar_publish_errors_total", help, errors(&published, COMMON_PUBLISH_ERRORS));

    let help = "Records that this node sent to subscriptions and reads by key, once for each.";
    out.counters("busbar_read_records_total", help, totals(&read, Traffic::records));
    let help = "Bytes of the batches that this node sent to subscriptions and reads by key.";
    out.counters("busbar_read_bytes_total", help, totals(&read, Traffic::bytes));
    let followed: Vec<_> = topics.iter().map(|(name, topic)| (name.as_str(), &topic.follower_read)).collect();
    let help = "The part of the read bytes that this node sent as a follower.";
    out.counters("busbar_follower_read_bytes_total", help, totals(&followed, Traffic::bytes));
    let help = "Subscriptions and reads by key that this node refused or ended with an error.";
    out.counters("busbar_read_errors_total", help, errors(&read, COMMON_READ_ERRORS));

    let help = "Writes of `publish_if`, keys of `get` and pages of `history`, by outcome.";
    out.counters("busbar_key_operations_total", help, key_operations(&topics));
    let help = "Keys that this node has deleted as a leader, because they had expired.";
    out.counters("busbar_key_expiries_total", help, key_expiries(&topics));
    let help = "Time of a successful read by key, including the confirmation of leadership and waits for rate limits.";
    out.histogram("busbar_key_read_duration_seconds", help, node.metrics.key_read_duration.snapshot());

    let help = "Time from the admission of a batch to its acknowledgement, including waits for budgets.";
    out.histogram("busbar_publish_duration_seconds", help, node.metrics.publish_duration.snapshot());
    let help = "Time from the proposal of an entry with records until a quorum has it and it is applied.";
    out.histogram("busbar_replication_duration_seconds", help, node.metrics.replication_duration.snapshot());
}

/// Only the largest topics get a label of their own, which bounds the number of series.
fn export_topic_sizes(node: &LocalNode, out: &mut Exposition) {
    let usages = stored::by_topic(node, |_| true);
    let mut sizes: Vec<(String, u64)> = node.catalog.read(|catalog| {
        let name_of = |id| Some(catalog.topics().by_id(id)?.name.to_string());
        usages.iter().filter_map(|(id, usage)| Some((name_of(*id)?, usage.replica_bytes))).collect()
    });

    if sizes.len() > TOPICS_MAX {
        sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let other_bytes = sizes.drain(TOPICS_MAX..).map(|(_, bytes)| bytes).sum();
        sizes.push((OTHER_TOPICS.to_owned(), other_bytes));
    }

    let series = sizes.into_iter().map(|(name, bytes)| (vec![("topic", name)], bytes));
    out.gauges("busbar_topic_size_bytes", "Bytes of the logs of a topic's replicas on this node.", series);
}

fn totals(topics: &[(&str, &Traffic)], total: fn(&Traffic) -> u64) -> Vec<(Labels, u64)> {
    let used = topics.iter().filter(|(name, traffic)| *name != OTHER_TOPICS || total(traffic) > 0);
    used.map(|(name, traffic)| (vec![("topic", (*name).to_owned())], total(traffic))).collect()
}

/// A topic has a series only for the outcomes that have occurred. [`OTHER_TOPICS`] has all, so that no sum is empty.
fn key_operations(topics: &[(String, Arc<TopicCounters>)]) -> Vec<(Labels, u64)> {
    let mut series = Vec::new();
    for (name, counters) in topics {
        for (outcome, operation, label) in KeyOutcome::ALL {
            let count = counters.key_outcomes(outcome);
            if count > 0 || name == OTHER_TOPICS {
                let labels =
                    vec![("topic", name.clone()), ("operation", operation.to_owned()), ("outcome", label.to_owned())];
                series.push((labels, count));
            }
        }
    }
    series
}

/// A topic has a series only once a key has expired. [`OTHER_TOPICS`] always has one, so that no sum is empty.
fn key_expiries(topics: &[(String, Arc<TopicCounters>)]) -> Vec<(Labels, u64)> {
    let counts = topics.iter().map(|(name, counters)| (name, counters.expired_keys.load(Relaxed)));
    let shown = counts.filter(|(name, count)| *count > 0 || *name == OTHER_TOPICS);
    shown.map(|(name, count)| (vec![("topic", name.clone())], count)).collect()
}

/// One series for each topic and reason. The `common` reasons have one under [`OTHER_TOPICS`] even without an error.
fn errors(topics: &[(&str, &Traffic)], common: &[Reason]) -> Vec<(Labels, u64)> {
    let mut series = Vec::new();
    for (name, traffic) in topics {
        let mut counts = traffic.errors();
        if *name == OTHER_TOPICS {
            for reason in common {
                counts.entry(reason.as_str()).or_default();
            }
        }
        let labels = |reason: &str| vec![("topic", (*name).to_owned()), ("reason", reason.to_owned())];
        series.extend(counts.into_iter().map(|(reason, count)| (labels(reason), count)));
    }
    series
}

fn export_key_indexes(node: &LocalNode, out: &mut Exposition) {
    let sets = node.replicas.sets();
    let indexes = || sets.iter().filter_map(|set| set.key_index());

    let help = "Applied records that this node's key indexes do not have yet.";
    out.gauge("busbar_key_index_lag_records", help, indexes().map(|index| index.lag_records()).sum::<u64>());
    let help = "Key indexes and due indexes that are being built, or are stuck. The log names the cause.";
    let of_keys = indexes().filter(|index| !index.is_running()).count();
    let of_due_times: usize = sets.iter().map(|set| set.unavailable_due_indexes()).sum();
    out.gauge("busbar_key_indexes_unavailable", help, (of_keys + of_due_times) as u64);
    let help = "Key indexes that were built from a log that already had records.";
    out.counter("busbar_key_index_rebuilds_total", help, node.key_store.rebuilds());
    let help = "The size of the key indexes and due indexes on the disk, without their newest rows.";
    out.gauge("busbar_key_index_bytes", help, sets.iter().map(|set| set.key_index_bytes()).sum::<u64>());
}

fn export_storage(node: &LocalNode, out: &mut Exposition) {
    let stats = node.engine.stats();
    let syncs = HistogramSnapshot { counts: stats.syncs_by_duration, sum_us: stats.sync_us_total };
    let help = "Time of a durable flush of the journal, which all partitions share.";
    out.histogram("busbar_fsync_duration_seconds", help, syncs);

    out.gauge("busbar_disk_free_bytes", "Free space on the log's file system.", node.engine.free_disk_bytes());
    let reserve = node.config.log.reserve_disk_bytes.get();
    let help = "The value of `log.reserve_disk_bytes`. With less free space, publishes are refused.";
    out.gauge("busbar_disk_reserve_bytes", help, reserve);
    let written =
        [("journal", stats.journal_bytes), ("segments", stats.retired_bytes), ("compaction", stats.rewritten_bytes)];
    let written = written.map(|(kind, bytes)| (vec![("kind", kind.to_owned())], bytes));
    let help = "Bytes written to the `journal`, copied to `segments`, or rewritten by `compaction` and merges.";
    out.counters("busbar_disk_written_bytes_total", help, written);

    out.gauge("busbar_journal_files", "Journal files, including spare ones.", stats.files);
    out.gauge("busbar_journal_queue_bytes", "Bytes that wait to be written to the journal.", stats.queue_bytes);
    let help = "Times that the journal waited for a free file, because the disk is slow or full.";
    out.counter("busbar_journal_stalls_total", help, stats.stalls);
    let help = "Journal writes that ended early, so that lightly loaded topics wait less beside a bulk load.";
    out.counter("busbar_journal_short_batches_total", help, stats.short_batches);
    out.gauge("busbar_tail_cache_bytes", "Bytes of recent entries in memory.", stats.cache_bytes);

    let help = "Erasure runs that left deleted records on the disk. The log names the cause.";
    out.counter("busbar_incomplete_erasures_total", help, node.metrics.incomplete_erasures.load(Relaxed));
    let help =
        "Unfinished records that a reset or a skip has passed over. The coordinator's log names the group or queue.";
    out.counter("busbar_reset_skipped_records_total", help, node.metrics.reset_skipped_records.load(Relaxed));
    let sent = node.metrics.sendfile_bytes.load(Relaxed);
    out.counter(
        "busbar_sendfile_bytes_total",
        "Bytes sent to Kafka clients from the page cache, without a copy.",
        sent,
    );
    let help = "Bytes of backlogs that were read from the disk with direct I/O.";
    out.counter("busbar_direct_read_bytes_total", help, node.engine.stats().direct_read_bytes);
}

fn export_repair(node: &LocalNode, out: &mut Exposition) {
    let replicas = node.replicas.all();
    let logs = replicas.iter().map(|replica| replica.group().log()).chain([node.catalog.group().log()]);
    let mut damaged = 0_usize;
    let mut unrepaired = 0_u64;
    for log in logs {
        damaged += log.damaged().len();
        unrepaired += log.missing().iter().map(|entries| entries.end - entries.start).sum::<u64>();
    }

    out.gauge("busbar_damaged_entries", "Journal entries that are known to be damaged.", damaged);
    let help = "Damaged entries of which no replica supplied a copy. They can't be read on this node.";
    out.gauge("busbar_unrepaired_entries", help, unrepaired);
    let help = "Damaged entries that were replaced by another replica's copy.";
    out.counter("busbar_repaired_entries_total", help, node.engine.stats().repaired);
}

pub(super) fn export_connections(stats: ConnectionStats, out: &mut Exposition) {
    out.gauge("busbar_connections", "Open connections on the client port.", stats.open);
    let help = "The value of `limits.connections_max`, or less if the limit of open files is lower.";
    out.gauge("busbar_connections_limit", help, stats.limit);
    out.counter("busbar_connections_accepted_total", "Connections that got a slot.", stats.accepted);
    out.counter("busbar_connections_rejected_total", "Connections closed because no slot was free.", stats.rejected);
    out.counter("busbar_connections_evicted_total", "Connections closed to free a slot or memory.", stats.evicted);
    out.gauge("busbar_requests_in_flight", "Open calls and streams on the client port.", stats.requests);

    let pools = [("requests", stats.unfinished_bytes), ("responses", stats.untaken_bytes)];
    let pools = pools.map(|(kind, bytes)| (vec![("kind", kind.to_owned())], bytes));
    let help = "Memory for partial `requests` and unsent `responses`.";
    out.gauges("busbar_connection_buffer_bytes", help, pools);
    out.gauge("busbar_connection_window_bytes", "HTTP/2 windows granted from the node's budget.", stats.window_bytes);
    let help = "HTTP/2 windows shrunk because other connections needed the budget.";
    out.counter("busbar_connection_windows_reclaimed_total", help, stats.windows_reclaimed);
}
