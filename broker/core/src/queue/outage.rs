//! Which failures of a queue's partition use up a delivery during an outage. The caller supplies the time.
//!
//! A job is given up after a number of failed deliveries, and an outage of a service that the workers need would use
//! those up. The topic's [`Detector`], which the partitions on this node share, recognizes a short outage.
//!
//! The *backlog guard* bounds the cost of any other outage. Jobs in a backoff don't hold up others, so each job would
//! fail until it is given up. Therefore a job's first failure counts only if it gets a token from a bucket that
//! successes refill. Without one, the job is tried again as often as it takes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use busbar_delivery::{
    outage::{Ack, Detector, Nack, Rule},
    window::Clock,
};
use busbar_proto::TopicId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// With fewer failing or waiting jobs in the topic, a nack that blames its record starts no outage. Push has judged
/// such a record already, and Kafka's applications act on the delivery count.
const DOUBTED_JOBS_MIN: usize = 3;
/// The tokens of a topic, which its partitions share out.
const TOKENS_MAX: u64 = 2_000;
const PARTITION_TOKENS_MIN: u64 = 100;
/// With this refill, a queue keeps up even if nine of ten jobs are bad.
const TOKENS_PER_SUCCESS: u64 = 10;
/// In this time a bucket fills without any success, so that a backlog of nothing but bad jobs still drains.
const REFILL_TIME: Duration = Duration::from_secs(2_000);

/// The detectors of a queue's topics on this node. Each lasts while a partition of its topic is open.
#[derive(Debug, Default)]
pub(super) struct Detectors(BTreeMap<TopicId, Weak<Mutex<Detector>>>);

impl Detectors {
    pub(super) fn of(&mut self, topic: TopicId) -> Arc<Mutex<Detector>> {
        self.0.retain(|_, detector| detector.strong_count() > 0);

        let detector = self.0.get(&topic).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(topic, Arc::downgrade(&detector));
        detector
    }
}

/// What the partition's task has yet to log and count.
#[derive(Debug, Default)]
pub(crate) struct OutageReport {
    pub(crate) has_begun: bool,
    pub(crate) spared_failures: u64,
    /// The latest reason with which a worker has reported a dependency as unavailable.
    pub(crate) unavailable: Option<Arc<str>>,
}

#[derive(Debug)]
pub(crate) struct Outage {
    detector: Arc<Mutex<Detector>>,
    guard: BacklogGuard,
    /// The topic's failing or waiting jobs on this node, at the latest nack.
    pub(super) topic_jobs: usize,
    pub(crate) report: OutageReport,
}

impl Outage {
    /// For one partition of a topic that has `partitions` on all nodes.
    pub(super) fn new(partitions: u32, detector: Arc<Mutex<Detector>>, now: Instant) -> Self {
        Self { detector, guard: BacklogGuard::new(partitions, now), topic_jobs: 0, report: OutageReport::default() }
    }

    /// Whether a nack that blames its record may still be part of an outage.
    pub(super) fn doubts_worker(&self, rule: Rule, clock: &Clock) -> bool {
        self.topic_jobs >= DOUBTED_JOBS_MIN || rule.has_breaker() || self.detector.lock().is_sparing(clock.now)
    }

    pub(super) fn set_paused(&self, is_paused: bool, clock: &Clock) {
        self.detector.lock().set_paused(is_paused, clock);
    }

    pub(super) fn succeeded(&mut self, ack: Ack, clock: &Clock) {
        self.detector.lock().succeeded(ack, clock);
        self.guard.add(TOKENS_PER_SUCCESS);
    }

    /// Tells the detector of a nack. Returns the backoff if the nack uses up no delivery.
    pub(super) fn spare_in_grace(&mut self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Duration> {
        let spared = self.detector.lock().failed(nack, rule, clock)?;

        self.report.has_begun |= spared.is_first;
        self.report.spared_failures += 1;
        Some(spared.backoff)
    }

    /// Tells the backlog guard of a failure. Returns the backoff if the failure uses up no delivery.
    pub(super) fn spare_backlog(&mut self, nack: &Nack, clock: &Clock) -> Option<Duration> {
        if nack.attempt > 1 || self.guard.take_token(clock.now) {
            return None;
        }

        self.report.spared_failures += 1;
        Some(nack.uncounted_backoff(clock.random))
    }
}

#[derive(Debug)]
struct BacklogGuard {
    tokens: u64,
    tokens_max: u64,
    refilled_at: Instant,
}

impl BacklogGuard {
    /// For one partition of a topic that has `partitions`.
    fn new(partitions: u32, now: Instant) -> Self {
        let tokens_max = (TOKENS_MAX / u64::from(partitions.max(1))).max(PARTITION_TOKENS_MIN);
        Self { tokens: tokens_max, tokens_max, refilled_at: now }
    }

    /// Returns whether there was a token.
    fn take_token(&mut self, now: Instant) -> bool {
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
