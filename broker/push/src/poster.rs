//! What the client's worker does with a record: posts it, and settles it by the judge's verdict.
//!
//! Invariants: a delivery is one request, so every retry passes the group's backoff, budget and breaker. A record is
//! acknowledged only after a 2xx. While a record is posted alone, no other is taken or in flight.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{
    ClientError, ConsumeError, DeliveryAction, GroupHandle, Received, Runner, SettleError, TopicConfigs, TopicLineage,
    ops::PushStatus,
};
use busbar_proto::{TopicId, backoff::Backoff};
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::{sync::RwLock, time::Instant};

use crate::{
    ContentMode, Endpoint, Metrics, Options, Secrets,
    endpoint::{HEALTH_TIMEOUT, Reply},
    judge::{Judge, Plan, Position, Verdict},
    limiter::Limiter,
    message::{self, Envelope},
    outcome::Outcome,
};

/// How much longer than its timeout a request's lease lasts, so that its result settles the record. A health check may
/// come before and after it, and each may wait for another.
const LEASE_MARGIN: Duration = HEALTH_TIMEOUT.saturating_mul(4).saturating_add(Duration::from_secs(2));
/// The wait of a record that met an overload. It grows, so that one that always does leaves room for others.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_secs(1));
/// After a `Retry-After`, other records come first for this long. A few that always get 429 could renew the pause for ever.
const HEAD_START: Duration = Duration::from_millis(100);
/// A shorter pause is not reported.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The wait of a record whose topic's lineage can't be read.
const LINEAGE_RETRY_DELAY: Duration = Duration::from_secs(1);
const FAILURE_CHARS_MAX: usize = 200;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Poster {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) endpoint: Endpoint,
    pub(crate) metrics: Arc<Metrics>,
    content_mode: ContentMode,
    concurrency_max: u32,
    /// Each request has it for reading, and one that is posted alone for writing.
    turn: RwLock<()>,
    state: Mutex<State>,
    topics: TopicConfigs,
    /// Read with the first record, and again when the topic's id changes.
    lineage: tokio::sync::Mutex<Option<TopicLineage>>,
}

struct State {
    secrets: Secrets,
    limiter: Limiter,
    judge: Judge,
    has_lone_request: bool,
    head_start_until: Option<Instant>,
    last_failure: String,
    /// When a failure was last logged, by outcome.
    warned_at: [Option<Instant>; Outcome::NAMES.len()],
}

impl Poster {
    pub(crate) fn new(group: &str, topics: TopicConfigs, options: Options) -> Self {
        let Options { topic, endpoint, secrets, content_mode, concurrency_max, refusals_max, metrics, .. } = options;
        let state = Mutex::new(State {
            secrets,
            limiter: Limiter::new(concurrency_max),
            judge: Judge::new(refusals_max),
            has_lone_request: false,
            head_start_until: None,
            last_failure: String::new(),
            warned_at: Default::default(),
        });
        let group = group.to_owned();
        Self {
            topic,
            group,
            endpoint,
            metrics,
            content_mode,
            concurrency_max,
            turn: RwLock::default(),
            state,
            topics,
            lineage: tokio::sync::Mutex::default(),
        }
    }

    /// Forgets the requests that a drain has dropped.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.limiter = Limiter::new(self.concurrency_max);
        state.has_lone_request = false;
    }

    pub(crate) fn reload_secrets(&self) {
        self.state.lock().secrets.reload();
    }

    pub(crate) fn authorization(&self) -> Option<HeaderValue> {
        self.state.lock().secrets.authorization.clone()
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.state.lock().limiter.in_flight()
    }

    pub(crate) fn status(&self, worker: &GroupHandle) -> PushStatus {
        let is_open = worker.is_breaker_open(&self.topic);
        // The breaker stays open after its last record has become a dead letter.
        let has_records = worker.has_pending_records();
        let state = self.state.lock();
        let is_overloaded = state.limiter.is_exhausted() || state.limiter.pause_left(Instant::now()) > PAUSE_MIN;
        let mut status = PushStatus::default();
        status.members = 1;
        status.concurrency = state.limiter.limit();
        if has_records && (is_open || is_overloaded) {
            status.paused = 1;
            status.failure = state.last_failure.chars().take(FAILURE_CHARS_MAX).collect();
        }
        status
    }

    /// The id that the topic had when the record was published. Services deduplicate by the event's id, so a record
    /// that comes again after a restore must keep that id.
    async fn original_topic_id(&self, record: &Received) -> Result<TopicId, ClientError> {
        let mut cached = self.lineage.lock().await;
        let lineage = match cached.take().filter(|lineage| lineage.id() == record.topic_id()) {
            Some(lineage) => lineage,
            None => self.topics.lineage(record.topic_id()).await?,
        };

        let topic_id = lineage.id_at(record.partition(), record.offset());
        *cached = Some(lineage);
        Ok(topic_id)
    }

    async fn post_in_turn(&self, record: Received, plan: Plan) -> Result<(), SettleError> {
        let must_yield = self.state.lock().head_start_until.is_some_and(|until| Instant::now() < until);
        if plan.was_overloaded && must_yield {
            return record.release(HEAD_START, "other records come first after a pause");
        }
        let topic_id = match self.original_topic_id(&record).await {
            Ok(topic_id) => topic_id,
            Err(error) => {
                tracing::warn!(%error, "a record waits, because its event id is not known yet");
                return record.release(LINEAGE_RETRY_DELAY, "the topic's earlier ids can't be read");
            }
        };
        // A rebalance also waits for an extended lease, so no other member posts this key meanwhile.
        let lease = record.settings().lease + LEASE_MARGIN;
        if !plan.is_alone {
            record.extend(lease)?;
            let _turn = self.turn.read().await;
            return self.post(record, topic_id, plan).await;
        }
        // It first waits for the requests in flight.
        record.extend(2 * lease)?;
        let _turn = self.turn.write().await;
        self.post(record, topic_id, plan).await
    }

    async fn post(&self, record: Received, topic_id: TopicId, plan: Plan) -> Result<(), SettleError> {
        let was_healthy = if plan.checks_first {
            self.endpoint.check_health(self.authorization()).await.map(|result| result.is_ok())
        } else {
            None
        };
        // A queue's deliveries include leases that were given back unposted. They still bound what an old history adds.
        let attempt = record.attempt().saturating_add(plan.uncounted).min(record.deliveries());
        self.metrics.retries.inc_by((attempt > 1).into());
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let envelope = Envelope { group: &self.group, topic_id, mode: self.content_mode, attempt, now };
        let (headers, body) = message::build(&record, envelope, &self.state.lock().secrets);
        let timeout = record.settings().lease;
        let request = self.state.lock().judge.start(position(&record), is_probe(&record), was_healthy);
        let permit = self.state.lock().limiter.start(timeout, Instant::now());

        let mut reply = self.endpoint.post(headers, body, timeout).await;
        self.metrics.requests[reply.outcome.index()].inc();
        self.metrics.durations.observe(permit.sent_at.elapsed().as_secs_f64());
        let is_healthy = self.endpoint.check_after(&mut reply, self.authorization()).await;

        let mut state = self.state.lock();
        let verdict = state.judge.finish(request, reply.outcome, is_healthy);
        state.limiter.finish(permit, verdict.as_load(reply.outcome), Instant::now());
        if verdict != Verdict::Done {
            state.note_failure(&record, &reply, verdict, is_healthy);
        }
        state.settle(record, attempt, reply, verdict)
    }
}

impl Runner for Poster {
    fn wait(&self, running: usize) -> Option<Duration> {
        let state = self.state.lock();
        state.limiter.wait(running, Instant::now()).filter(|_| !state.has_lone_request)
    }

    // Not an `async fn`, because the next `wait` may come before the future is polled.
    fn handle(&self, record: Received) -> impl Future<Output = ()> + Send {
        let mut state = self.state.lock();
        let plan = state.judge.plan(position(&record));
        state.has_lone_request = plan.is_alone;
        async move {
            if let Err(late) = self.post_in_turn(record, plan).await {
                tracing::info!("{late}");
            }
            if plan.is_alone {
                self.state.lock().has_lone_request = false;
            }
        }
    }

    fn is_fatal(&self, _: &ConsumeError) -> bool {
        false
    }
}

impl State {
    fn note_failure(&mut self, record: &Received, reply: &Reply, verdict: Verdict, is_healthy: Option<bool>) {
        self.last_failure.clone_from(&reply.reason);
        let is_undecided = matches!(verdict, Verdict::Retry { counts: false, .. }) && is_healthy != Some(false);
        let advice = match reply.outcome {
            Outcome::Refused if is_undecided && self.judge.doubts_refusals() => {
                "; taken for an outage after --max-refusals in a row, until another record succeeds"
            }
            Outcome::Failed if is_undecided && is_healthy.is_none() && is_probe(record) => {
                "; taken for an outage until another record or --health-path succeeds"
            }
            _ => "",
        };
        let now = Instant::now();
        let warned_at = &mut self.warned_at[reply.outcome.index()];
        if warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now) {
            *warned_at = Some(now);
            tracing::warn!("{}/{}/{}: {}{advice}", record.topic(), record.partition(), record.offset(), reply.reason);
        }
    }

    fn settle(&mut self, record: Received, attempt: u32, reply: Reply, verdict: Verdict) -> Result<(), SettleError> {
        let Reply { reason, retry_after, .. } = reply;
        let backoff = OVERLOAD_BACKOFF.after(attempt.saturating_sub(1)).delay();
        match verdict {
            Verdict::Done => record.ack(),
            Verdict::Throttled => record.release(retry_after.unwrap_or_default() + backoff, reason),
            Verdict::DeadLetter => record.reject(reason),
            Verdict::Overload => {
                let now = Instant::now();
                if let Some(retry_after) = retry_after.filter(|pause| !pause.is_zero()) {
                    self.limiter.pause(now + retry_after);
                    self.head_start_until = Some(now + self.limiter.pause_left(now) + HEAD_START);
                }
                let wait = self.limiter.pause_left(now) + backoff;
                if self.limiter.is_exhausted() {
                    record.nack_uncounted(wait, reason)
                } else {
                    record.release(wait, reason)
                }
            }
            Verdict::Retry { counts, suggests_outage } => {
                let settings = record.settings();
                if counts && (1..=record.attempt()).contains(&settings.max_deliveries) {
                    self.judge.forget(position(&record));
                }
                // A policy says after how many failures to pause, so only those of bad records are kept from it.
                let tells_breaker = suggests_outage || (!counts && settings.breaker_policy.is_some());
                if tells_breaker && is_probe(&record) {
                    self.limiter.restart();
                }
                match (tells_breaker, counts) {
                    (true, true) => record.nack_because(retry_after, reason),
                    (true, false) => record.nack_uncounted(retry_after, reason),
                    (false, _) => record.nack_past_breaker(retry_after, reason, counts),
                }
            }
        }
    }
}

fn position(record: &Received) -> Position {
    (record.partition(), record.offset())
}

fn is_probe(record: &Received) -> bool {
    record.events().iter().any(|event| event.action == DeliveryAction::Probe)
}
