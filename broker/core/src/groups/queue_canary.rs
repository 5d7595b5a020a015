//! What a shard's leader knows about the versions of a queue's workers. Only the partitions' leaders see the requests,
//! and an HTTP worker never joins, so this knowledge comes from the leaders' reports. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use busbar_machine::group::queue::{CanaryReport, Queue};
use busbar_proto::TopicId;
use twox_hash::XxHash64;

use super::canary::Cause;

/// Nodes report every second, so this outlasts two lost reports.
const REPORT_LIFETIME: Duration = Duration::from_secs(4);

/// The number by which the partitions' leaders know the worker with this id.
pub(crate) fn worker_number(id: &str) -> u64 {
    XxHash64::oneshot(0, id.as_bytes())
}

/// Each map has the time at which an entry's last report expires.
#[derive(Debug, Default)]
pub(crate) struct QueueCanary {
    version: String,
    workers: BTreeMap<u64, Instant>,
    canary_topics: BTreeMap<TopicId, Instant>,
    stable_topics: BTreeMap<TopicId, Instant>,
    /// A stall or a crash for which the canary is not being rolled back yet.
    cause: Option<Cause>,
}

impl QueueCanary {
    pub(crate) fn record(&mut self, report: CanaryReport, queue: &Queue, now: Instant) {
        if self.version != report.version {
            *self = Self { version: report.version, ..Self::default() };
        }

        // A listed worker is remembered, because a crash shows only when its session expires.
        let listed: BTreeSet<u64> = queue.workers().keys().map(|id| worker_number(id)).collect();
        self.workers.retain(|worker, until| now < *until || listed.contains(worker));
        self.canary_topics.retain(|_, until| now < *until);
        self.stable_topics.retain(|_, until| now < *until);

        let until = now + REPORT_LIFETIME;
        self.workers.extend(report.workers.into_iter().map(|worker| (worker, until)));
        self.canary_topics.extend(report.canary_topics.into_iter().map(|topic| (topic, until)));
        self.stable_topics.extend(report.stable_topics.into_iter().map(|topic| (topic, until)));
        if report.is_stalled {
            self.cause = Some(Cause::Stall);
        }
    }

    pub(crate) fn note_expired_session(&mut self, id: &str) {
        if self.workers.remove(&worker_number(id)).is_some() {
            self.cause = Some(Cause::Crash);
        }
    }

    /// Takes the pending stall or crash, unless an earlier canary than `version` has caused it.
    pub(crate) fn take_cause(&mut self, version: &str) -> Option<Cause> {
        self.cause.take().filter(|_| self.version == version)
    }

    /// The canary's workers. Workers without an id can't be told apart, so they only raise the count to one.
    pub(crate) fn worker_count(&self, now: Instant) -> usize {
        current(&self.workers, now).len().max(usize::from(!self.canary_topics(now).is_empty()))
    }

    pub(crate) fn canary_topics(&self, now: Instant) -> BTreeSet<TopicId> {
        current(&self.canary_topics, now)
    }

    pub(crate) fn stable_topics(&self, now: Instant) -> BTreeSet<TopicId> {
        current(&self.stable_topics, now)
    }
}

fn current<T: Copy + Ord>(reported: &BTreeMap<T, Instant>, now: Instant) -> BTreeSet<T> {
    reported.iter().filter(|(_, until)| now < **until).map(|(item, _)| *item).collect()
}
