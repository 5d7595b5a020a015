//! Logs that a worker can't lease from some of its partitions, once for each outage, and that it can again.

use std::fmt::Display;

use tokio::time::Instant;

use crate::group::member::session::OUTAGE_MIN;

#[derive(Debug, Default)]
pub(super) struct Outage {
    since: Option<Instant>,
    has_warned: bool,
}

impl Outage {
    /// Warns if the failures have lasted longer than an election takes.
    pub(super) fn note(&mut self, queue: &str, cause: impl Display, now: Instant) {
        let since = *self.since.get_or_insert(now);
        if now >= since + OUTAGE_MIN && !self.has_warned {
            self.has_warned = true;
            tracing::warn!(group = queue, %cause, "a partition of the queue has no leader that responds; retrying");
        }
    }

    pub(super) fn end(&mut self, queue: &str) {
        if std::mem::take(self).has_warned {
            tracing::info!(group = queue, "the queue's partitions respond again");
        }
    }
}
