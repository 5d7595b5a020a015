//! Logs that a worker can't lease from some of its partitions, once for each cause, and that it can again.

use tokio::time::Instant;

use crate::{cluster::recent_causes::RecentCauses, group::member::session::OUTAGE_MIN};

#[derive(Debug, Default)]
pub(super) struct Outage {
    since: Option<Instant>,
    pub(super) last_cause: Option<String>,
    logged: RecentCauses,
}

impl Outage {
    /// Warns if the failures have lasted longer than an election takes.
    pub(super) fn note(&mut self, queue: &str, cause: String, now: Instant) {
        let since = *self.since.get_or_insert(now);
        if now >= since + OUTAGE_MIN && self.logged.is_new(&cause, now) {
            tracing::warn!(group = queue, %cause, "a partition of the queue has no leader that responds; retrying");
        }
        self.last_cause = Some(cause);
    }

    pub(super) fn end(&mut self, queue: &str) {
        if std::mem::take(self).logged.end() {
            tracing::info!(group = queue, "the queue's partitions respond again");
        }
    }
}
