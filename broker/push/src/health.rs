//! Shows the health of the sidecar's group member in the log and in a metric.

use std::time::Duration;

use busbar_client::{Health, HealthStatus};
use tokio::time::Instant;

use crate::Metrics;

/// A status that passes sooner, as in an election or a rebalance, is not logged.
const LOG_AFTER: Duration = Duration::from_secs(3);

/// The report for one membership. Dropping it clears the metric.
pub(crate) struct HealthReport<'a> {
    metrics: &'a Metrics,
    current: Option<HealthStatus>,
    since: Instant,
    logged: HealthStatus,
}

impl<'a> HealthReport<'a> {
    pub(crate) fn new(metrics: &'a Metrics) -> Self {
        Self { metrics, current: None, since: Instant::now(), logged: HealthStatus::Healthy }
    }

    pub(crate) fn update(&mut self, health: &Health) {
        let status = health.status;
        if self.current != Some(status) {
            self.metrics.change_health(self.current, Some(status));
            self.current = Some(status);
            self.since = Instant::now();
        }

        // Pauses and the service's failures have lines of their own.
        let is_logged_elsewhere = matches!(status, HealthStatus::Paused | HealthStatus::Failing);
        if is_logged_elsewhere || status == self.logged || self.since.elapsed() < LOG_AFTER {
            return;
        }

        self.logged = status;
        if health.is_healthy() {
            tracing::info!("the sidecar gets its records again");
        } else {
            tracing::warn!("the sidecar can't get all its records: {health}");
        }
    }
}

impl Drop for HealthReport<'_> {
    fn drop(&mut self) {
        self.metrics.change_health(self.current, None);
    }
}
