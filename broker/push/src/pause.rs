//! The pause that a service asks for with `Retry-After`. Pure: the caller supplies the time.
//!
//! The header is often a fixed guess, or is about one tenant. So during a long pause, another record is posted now and
//! then as a probe, and an accepted probe ends the pause. The refused record itself always waits for the whole time.

use std::time::Duration;

use tokio::time::Instant;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long other records go first after a pause that a retry has caused.
pub(crate) const HEAD_START: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    since: Instant,
    until: Instant,
    probe_at: Instant,
    head_start_until: Option<Instant>,
}

impl Pause {
    pub(crate) fn new(length: Duration, now: Instant) -> Self {
        Self { since: now, until: now + length, probe_at: now + PROBE_INTERVAL, head_start_until: None }
    }

    pub(crate) fn left(&self, now: Instant) -> Duration {
        self.until.saturating_duration_since(now)
    }

    /// How long no request may start.
    pub(crate) fn wait(&self, now: Instant) -> Duration {
        self.until.min(self.probe_at).saturating_duration_since(now)
    }

    pub(crate) fn took_record(&mut self, now: Instant) {
        self.probe_at = now + PROBE_INTERVAL;
    }

    pub(crate) fn is_probe(&self, sent_at: Instant) -> bool {
        (self.since + PROBE_INTERVAL..self.until).contains(&sent_at)
    }

    pub(crate) fn extend(&mut self, until: Instant) {
        self.until = self.until.max(until);
    }

    /// Retries usually go first, so a few records that always get 429 could renew the pause for ever.
    pub(crate) fn give_head_start(&mut self, now: Instant) {
        self.head_start_until = Some(now + self.wait(now) + HEAD_START);
    }

    pub(crate) fn has_head_start(&self, now: Instant) -> bool {
        self.head_start_until.is_some_and(|until| now < until)
    }
}
