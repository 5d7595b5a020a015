//! Keeps an outage from using up the deliveries of a whole backlog. Pure.
//!
//! Jobs in a backoff don't hold up others, so in an outage each job would fail until it is given up. Therefore a job's
//! first failure counts only if it gets a token from a bucket that successes refill. Without one, the job is tried again
//! as often as it takes.

use std::time::Duration;

use tokio::time::Instant;

/// The tokens of a topic, which its partitions share out.
const TOKENS_MAX: u64 = 2_000;
const PARTITION_TOKENS_MIN: u64 = 100;
/// So a queue keeps up in which nine of ten jobs are bad.
const TOKENS_PER_SUCCESS: u64 = 10;
/// In this time a bucket fills without any success, so that a backlog of nothing but bad jobs still drains.
const REFILL_TIME: Duration = Duration::from_secs(2_000);

#[derive(Debug)]
pub(crate) struct Outage {
    tokens: u64,
    tokens_max: u64,
    refilled_at: Instant,
}

impl Outage {
    /// For one partition of a topic that has `partitions`.
    pub(crate) fn new(partitions: u32, now: Instant) -> Self {
        let tokens_max = (TOKENS_MAX / u64::from(partitions.max(1))).max(PARTITION_TOKENS_MIN);
        Self { tokens: tokens_max, tokens_max, refilled_at: now }
    }

    pub(super) fn succeeded(&mut self) {
        self.add(TOKENS_PER_SUCCESS);
    }

    /// Returns whether there was a token.
    pub(super) fn take_token(&mut self, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        let earned = elapsed.as_secs().saturating_mul(self.tokens_max) / REFILL_TIME.as_secs();
        if earned > 0 {
            self.add(earned);
            self.refilled_at = now;
        }
        let has_token = self.tokens > 0;
        self.tokens -= u64::from(has_token);
        has_token
    }

    fn add(&mut self, tokens: u64) {
        self.tokens = self.tokens.saturating_add(tokens).min(self.tokens_max);
    }
}
