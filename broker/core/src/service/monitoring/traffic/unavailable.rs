//! The records that wait because their handlers have reported a dependency as unavailable. A group's members report
//! their numbers to the coordinator, and a queue's are known to the leaders of its partitions.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{GroupName, MemberId, TopicId, ops};
use parking_lot::Mutex;

use crate::{cluster::LocalNode, service::monitoring::group_metrics::SERIES_MAX, telemetry::exposition::Exposition};

/// Members report each second. One that is silent for this long has left.
const AGE_MAX: Duration = Duration::from_secs(5);
const REPORTS_MAX: usize = 10_000;
const REASON_BYTES_MAX: usize = 1 << 10;

struct Report {
    at: Instant,
    records: u64,
    reason: Arc<str>,
}

/// The last report of each member that has such records.
#[derive(Default)]
pub(super) struct UnavailableReports(Mutex<BTreeMap<(GroupName, TopicId, MemberId), Report>>);

impl UnavailableReports {
    pub(super) fn insert(&self, key: (GroupName, TopicId, MemberId), failures: &ops::TopicFailures, now: Instant) {
        let mut reports = self.0.lock();
        reports.remove(&key);

        if failures.unavailable_records > 0 && reports.len() < REPORTS_MAX {
            let reason = &failures.unavailable_reason;
            let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into();
            reports.insert(key, Report { at: now, records: failures.unavailable_records, reason });
        }
    }

    pub(super) fn remove_old(&self, now: Instant) {
        self.0.lock().retain(|_, report| now < report.at + AGE_MAX);
    }

    /// The sums that this node knows of, for each group and topic.
    pub(super) fn list(&self, node: &LocalNode) -> Vec<ops::UnavailableRecords> {
        let mut sums: BTreeMap<(GroupName, TopicId), (u64, Arc<str>)> = BTreeMap::new();
        let mut add = |group: &GroupName, topic: TopicId, records: u64, reason: Arc<str>| {
            let (sum, _) = sums.entry((group.clone(), topic)).or_insert((0, reason));
            *sum = sum.saturating_add(records);
        };

        for ((group, topic, _), report) in self.0.lock().iter() {
            add(group, *topic, report.records, report.reason.clone());
        }
        for queue in node.queues.all() {
            for (handle, partition) in queue.state.lock().open_partitions().0 {
                if let Some((records, reason)) = partition.backlog.unavailable() {
                    add(&queue.name, handle.key.topic, records, reason);
                }
            }
        }

        let mut listed = Vec::new();
        for ((group, topic), (records, reason)) in sums {
            let name = node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.name.to_string()));
            let Some(name) = name else { continue };

            let mut wire = ops::UnavailableRecords::default();
            wire.group = group.to_string();
            wire.topic = name;
            wire.records = records;
            wire.reason = reason.to_string();
            listed.push(wire);
        }
        listed
    }

    pub(super) fn export(&self, node: &LocalNode, out: &mut Exposition) {
        let series = |it: ops::UnavailableRecords| (vec![("group", it.group), ("topic", it.topic)], it.records);
        let help = "Records that wait because their handler has reported a dependency as unavailable; absent without \
                    any. Sum this over the nodes.";
        out.gauges("busbar_group_unavailable_records", help, self.list(node).into_iter().take(SERIES_MAX).map(series));
    }
}
