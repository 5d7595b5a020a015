//! One node's part of a rate limit: a bucket whose rate follows the node's share.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    Counters, QuotaKey,
    allocation::{Regulator, Usage, WHOLE},
    bucket::Bucket,
};

/// Shared by all streams that the limit applies to.
#[derive(Debug)]
pub(super) struct RateLimiter {
    pub(super) key: QuotaKey,
    /// Tokens per second in the whole cluster.
    pub(super) limit: f64,
    pub(super) bucket: Mutex<Bucket<Arc<Notify>>>,
    pub(super) counters: Arc<Counters>,
}

/// A limiter and the state that decides its rate.
#[derive(Debug)]
pub(super) struct RateShare {
    pub(super) limiter: Arc<RateLimiter>,
    pub(super) regulator: Regulator,
    updated_at: Instant,
    /// When a stream last held the limiter.
    held_at: Instant,
}

/// An unused limiter is kept this long, with the credit of its flows.
const IDLE_KEPT: Duration = Duration::from_secs(20);

impl RateShare {
    /// `own` is this node's index in `demands`.
    pub(super) fn new(
        key: QuotaKey,
        limit: f64,
        counters: Arc<Counters>,
        (demands, own): (Vec<u64>, usize),
        now: Instant,
    ) -> Self {
        let regulator = Regulator::new(limit);
        let bucket = Mutex::new(Bucket::new(regulator.rate(&demands, &[], own), now));
        Self {
            limiter: Arc::new(RateLimiter { key, limit, bucket, counters }),
            regulator,
            updated_at: now,
            held_at: now,
        }
    }

    /// Ends a report interval: returns its usage and this node's demand, and sets the rate for the next one.
    ///
    /// A limit holds for the whole cluster. The nodes exchange their *demands*, the parts of the limit that they want,
    /// and each computes its own share from all of them. A demand of `WHOLE` asks for the entire limit. `demands` has
    /// one entry for each node, and the entry at `own` is replaced with this node's new measurement. The same holds for
    /// `needs`, which has each node's [`Regulator::need`].
    pub(super) fn update(
        &mut self,
        (mut demands, own): (Vec<u64>, usize),
        mut needs: Vec<u32>,
        now: Instant,
    ) -> (Usage, u64) {
        let elapsed = now.saturating_duration_since(self.updated_at).max(Duration::from_millis(1));
        self.updated_at = now;
        if Arc::strong_count(&self.limiter) > 1 {
            self.held_at = now;
        }

        let mut bucket = self.limiter.bucket.lock();
        let usage = bucket.take_usage(now);
        demands[own] = self.regulator.record_own(usage, elapsed.as_secs_f64());

        // Under a low limit, recent usage is zero between two requests. With only an idle node's share, the next token
        // would be minutes late for a client that keeps to the limit.
        if self.regulator.limit < 1.0 && !bucket.has_spare_token() {
            demands[own] = demands[own].max(WHOLE);
        }

        needs.resize(demands.len(), 0);
        needs[own] = self.regulator.need(usage);
        bucket.set_rate(self.regulator.rate(&demands, &needs, own), now);
        (usage, demands[own])
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        // A new limiter starts with a token, so this one stays until a low limit would have supplied that token.
        let idle = now.saturating_duration_since(self.held_at);
        idle > IDLE_KEPT && idle.as_secs_f64() * self.regulator.limit >= 1.0
    }
}
