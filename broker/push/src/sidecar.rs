//! The loop that takes records from the group, posts them and settles them.
//!
//! Invariants: a record is taken only when its request can start. A delivery is one request, so every retry passes the
//! group's backoff, budget and breaker. A record is acknowledged only after a 2xx.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{
    BreakerState, ClientError, DeliveryAction, GroupBuilder, GroupConsumer, GroupError, Received, SettleError,
    ops::PushStatus,
};
use busbar_proto::backoff::Backoff;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, MissedTickBehavior};

use crate::{
    Endpoint, Metrics, Secrets,
    endpoint::{HEALTH_TIMEOUT, Reply},
    limiter::{Limiter, Permit},
    message,
    outage::{OutageDetector, Sequence},
    outcome::Outcome,
};

const TICK: Duration = Duration::from_millis(500);
/// How much longer than its requests a lease lasts, so that their result settles the record.
const LEASE_MARGIN: Duration = Duration::from_secs(5);
/// The wait of a record that met an overload. It grows, so that one that always does leaves room for others.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_secs(1));
const FAILURE_CHARS_MAX: usize = 200;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What a [`Sidecar`] needs beside its group.
pub struct Options {
    /// The topic to read.
    pub topic: String,
    /// Where its records go.
    pub endpoint: Endpoint,
    /// What authenticates the requests.
    pub secrets: Secrets,
    /// The most requests in flight.
    pub concurrency_max: u32,
    /// How long a shutdown waits for them.
    pub drain_timeout: Duration,
    /// Where it counts.
    pub metrics: Arc<Metrics>,
}

/// A member of a consumer group whose handler is an HTTP service.
pub struct Sidecar {
    consumer: GroupConsumer,
    topic: String,
    endpoint: Arc<Endpoint>,
    secrets: Secrets,
    drain_timeout: Duration,
    metrics: Arc<Metrics>,
    limiter: Limiter,
    outages: OutageDetector,
    last_failure: String,
    /// When a failure was last logged, by outcome.
    warned_at: [Option<Instant>; 6],
}

/// A request that has ended.
struct Posted {
    record: Received,
    permit: Permit,
    started: Sequence,
    reply: Reply,
    is_healthy: Option<bool>,
}

impl Sidecar {
    /// Joins the group. Its lease is the timeout of a request.
    pub async fn join(group: GroupBuilder, options: Options) -> Result<Self, ClientError> {
        let Options { topic, endpoint, secrets, concurrency_max, drain_timeout, metrics } = options;
        let counted = metrics.clone();
        let group = group.topics([topic.as_str()]).for_push().on_event(move |event| counted.count(event));
        // Every request has a timeout, and until then no other member may post its key.
        let consumer = group.rebalance_timeout(Duration::MAX).build().await?;
        tracing::info!("pushing topic {topic} to {} for group {}", endpoint.address(), consumer.group());
        let (endpoint, limiter) = (Arc::new(endpoint), Limiter::new(concurrency_max));
        let (outages, last_failure, warned_at) = Default::default();
        Ok(Self {
            consumer,
            topic,
            endpoint,
            secrets,
            drain_timeout,
            metrics,
            limiter,
            outages,
            last_failure,
            warned_at,
        })
    }

    /// Pushes until `stop` completes. Then waits for the requests in flight, commits, and leaves the group.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), GroupError> {
        let (mut stop, mut requests, mut ticks) = (pin!(stop), FuturesUnordered::new(), tokio::time::interval(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.metrics.ready.set(1);
        let ended = loop {
            let now = Instant::now();
            let (may_start, pause) = (self.limiter.may_start(now), self.limiter.pause_left(now));
            tokio::select! {
                biased;
                () = &mut stop => break Ok(()),
                _ = ticks.tick() => self.on_tick(),
                Some(posted) = requests.next() => self.on_posted(posted),
                next = self.consumer.next(), if may_start => match next {
                    Ok(Some(record)) => requests.extend(self.post(record)),
                    Ok(None) => break Ok(()),
                    // The other partitions are still read.
                    Err(error @ GroupError::Consume(_)) => {
                        tracing::warn!("{error}");
                        self.limiter.pause(Instant::now() + TICK / 5);
                    }
                    Err(error) => break Err(error),
                },
                () = tokio::time::sleep_until(now + pause), if !pause.is_zero() => {}
            }
        };
        self.metrics.ready.set(0);
        tracing::info!(in_flight = requests.len(), "draining");
        let deadline = Instant::now() + self.drain_timeout;
        while let Ok(Some(posted)) = tokio::time::timeout_at(deadline, requests.next()).await {
            self.on_posted(posted);
        }
        // Releases the records that have no response yet.
        drop(requests);
        ended.and(self.consumer.close().await)
    }

    /// `None` if the record has just gone to another member.
    fn post(&mut self, record: Received) -> Option<impl Future<Output = Posted> + use<>> {
        let timeout = record.settings().lease;
        // A rebalance also waits for an extended lease, so no other member posts this key meanwhile.
        record.extend(timeout + HEALTH_TIMEOUT + LEASE_MARGIN).ok()?;
        if is_probe(&record) {
            self.limiter.restart();
        }
        self.metrics.retries.inc_by((record.deliveries() > 1).into());
        let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default();
        let (headers, body) = message::build(&record, self.consumer.group(), &self.secrets, unix_time);
        let (permit, started) = (self.limiter.start(timeout, Instant::now()), self.outages.advance());
        let endpoint = self.endpoint.clone();
        Some(async move {
            let (reply, is_healthy) = endpoint.post(headers, body, timeout).await;
            Posted { record, permit, started, reply, is_healthy }
        })
    }

    fn on_posted(&mut self, posted: Posted) {
        let (now, Posted { record, permit, reply, is_healthy, .. }) = (Instant::now(), &posted);
        self.limiter.finish(*permit, reply.outcome, now);
        self.metrics.requests[reply.outcome as usize].inc();
        self.metrics.durations.observe((now - permit.sent_at).as_secs_f64());
        if reply.outcome != Outcome::Accepted {
            self.last_failure.clone_from(&reply.reason);
            let warned_at = &mut self.warned_at[reply.outcome as usize];
            if warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now) {
                *warned_at = Some(now);
                let is_undecided = reply.outcome == Outcome::Failed && is_healthy.is_none() && is_probe(record);
                let advice = if is_undecided {
                    "; taken for an outage until another record or --health-path succeeds"
                } else {
                    ""
                };
                tracing::warn!("{}/{}/{}: {}{advice}", self.topic, record.partition(), record.offset(), reply.reason);
            }
        }
        if let Err(late) = self.settle(posted, now) {
            tracing::info!("{late}");
        }
    }

    fn settle(&mut self, posted: Posted, now: Instant) -> Result<(), SettleError> {
        let Posted { record, started, reply: Reply { outcome, reason, retry_after }, is_healthy, .. } = posted;
        let position = (record.partition(), record.offset());
        match outcome {
            Outcome::Accepted => {
                self.outages.accepted(position, started);
                record.ack()
            }
            Outcome::Refused => {
                self.outages.forget(position);
                record.reject(reason)
            }
            Outcome::Failed | Outcome::TimedOut => match self.outages.failed(position, started, is_healthy) {
                true => record.nack_because(retry_after, reason),
                false => record.nack_uncounted(retry_after, reason),
            },
            Outcome::Unavailable => {
                // The group's backoff grows only with deliveries that count.
                let (repeats, settings) = (self.outages.unavailable(position, started), record.settings());
                let backoff = Backoff::new(settings.backoff, settings.backoff_max).after(repeats).delay();
                record.nack_uncounted(retry_after.or((repeats > 0).then_some(backoff)), reason)
            }
            Outcome::Overloaded => {
                self.limiter.pause(now + retry_after.unwrap_or_default());
                let wait = self.limiter.pause_left(now) + OVERLOAD_BACKOFF.after(record.deliveries() - 1).delay();
                if self.limiter.is_exhausted() {
                    record.nack_uncounted(wait, reason)
                } else {
                    record.release(wait, reason)
                }
            }
        }
    }

    fn on_tick(&mut self) {
        self.secrets.reload();
        self.endpoint.close_idle();
        let is_held = self.consumer.breaker_state(&self.topic) != Some(BreakerState::Closed)
            || self.limiter.is_exhausted()
            || self.limiter.pause_left(Instant::now()) > TICK;
        // The breaker stays open after its last record has become a dead letter.
        let is_paused = is_held && self.consumer.has_pending_records();
        let mut status = PushStatus::default();
        (status.members, status.paused, status.concurrency) = (1, is_paused.into(), self.limiter.limit());
        status.failure =
            if is_paused { self.last_failure.chars().take(FAILURE_CHARS_MAX).collect() } else { String::new() };
        self.consumer.set_push_status(status);
        let metrics = &self.metrics;
        metrics.paused.set(is_paused.into());
        metrics.limit.set(self.limiter.limit().into());
        metrics.in_flight.set(self.limiter.in_flight().into());
        metrics.dead_letters.inc_by(self.consumer.stats().dead_lettered.saturating_sub(metrics.dead_letters.get()));
    }
}

fn is_probe(record: &Received) -> bool {
    record.events().iter().any(|event| event.action == DeliveryAction::Probe)
}
