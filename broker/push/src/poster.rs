//! The record handler of `busbar push`: posts a record to the HTTP service, and then acknowledges, retries or
//! dead-letters the record.
//!
//! The [`Judge`] decides whether the record or the service is to blame for a failure. The [`Limiter`] decides how many
//! requests may be in flight.
//!
//! Invariants: a delivery is one request, so every retry passes the group's backoff, budget and breaker. A record is
//! acknowledged only after a 2xx. While a record is posted alone, no other is taken or in flight.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    pin::pin,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{
    ClientError, ConsumeError, DeliveryAction, GroupHandle, Received, SettleError, TopicConfigs, TopicLineage,
    internal::{self, Runner, Settlement},
    ops::PushStatus,
};
use busbar_proto::{TopicId, limits};
use hyper::header::HeaderValue;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    ContentMode, Endpoint, Metrics, Options, Secrets,
    endpoint::Reply,
    judge::{Judge, Plan, Position, Verdict},
    limiter::{Limiter, overload_delay},
    lone::LoneRequests,
    message::{self, Envelope},
    outcome::Outcome,
    pause::HEAD_START,
};

/// With a very short timeout, a busy sidecar would otherwise miss the first renewal of a lease.
const FIRST_LEASE_MIN: Duration = Duration::from_secs(1);
/// The wait of a record that could not be posted alone.
const LONE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// A shorter pause is not reported.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The wait of a record whose topic's lineage can't be read.
const LINEAGE_RETRY_DELAY: Duration = Duration::from_secs(1);
const FAILURE_CHARS_MAX: usize = 200;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Poster {
    pub(crate) selection: Vec<String>,
    pub(crate) group: String,
    pub(crate) endpoint: Endpoint,
    pub(crate) metrics: Arc<Metrics>,
    content_mode: ContentMode,
    concurrency_max: u32,
    lone: LoneRequests,
    state: Mutex<State>,
    topics: TopicConfigs,
    /// The ids that each topic had before restores. Read with the topic's first record.
    lineages: tokio::sync::Mutex<BTreeMap<TopicId, TopicLineage>>,
}

struct State {
    secrets: Secrets,
    limiter: Limiter,
    judge: Judge,
    has_lone_request: bool,
    /// The last request found no connection, or the proxy found none.
    is_unreachable: bool,
    last_failure: String,
    /// When a failure was last logged, by outcome.
    warned_at: [Option<Instant>; Outcome::NAMES.len()],
}

/// A request that has ended.
struct Posted {
    attempt: u32,
    reply: Reply,
    verdict: Verdict,
}

impl Poster {
    pub(crate) fn new(group: &str, topics: TopicConfigs, options: Options) -> Self {
        let Options { selection, endpoint, secrets, content_mode, concurrency_max, refusals_max, metrics, .. } =
            options;
        let state = Mutex::new(State {
            secrets,
            limiter: Limiter::new(concurrency_max),
            judge: Judge::new(refusals_max),
            has_lone_request: false,
            is_unreachable: false,
            last_failure: String::new(),
            warned_at: Default::default(),
        });

        let group = group.to_owned();
        Self {
            selection,
            group,
            endpoint,
            metrics,
            content_mode,
            concurrency_max,
            lone: LoneRequests::default(),
            state,
            topics,
            lineages: tokio::sync::Mutex::default(),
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

    pub(crate) fn is_unreachable(&self) -> bool {
        self.state.lock().is_unreachable
    }

    pub(crate) fn status(&self, worker: &GroupHandle) -> PushStatus {
        let is_open = internal::is_breaker_open(worker);
        // The breaker stays open after its last record has become a dead letter.
        let has_records = internal::has_pending_records(worker);
        let state = self.state.lock();
        let is_overloaded = state.limiter.is_exhausted() || state.limiter.asked_pause_left(Instant::now()) > PAUSE_MIN;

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
        let mut cached = self.lineages.lock().await;
        // Only deleted topics can make it this long.
        if cached.len() > limits::TOPICS_MAX {
            cached.clear();
        }

        let lineage = match cached.entry(internal::topic_id(record)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(self.topics.lineage(internal::topic_id(record)).await?),
        };
        let (_, partition, offset) = record.stored_at();
        Ok(lineage.id_at(partition, offset))
    }

    /// Posts a record while renewing the record's lease. A rebalance waits for a renewed lease, so no other member
    /// posts the record's key meanwhile.
    async fn post_with_renewal(&self, record: Received, plan: Plan) -> Result<(), SettleError> {
        record.extend(FIRST_LEASE_MIN)?;
        internal::set_unstarted(&record, true);
        let renewal = internal::renew_until_settled(&record);

        let mut post = pin!(self.post_in_turn(record, plan));
        tokio::select! {
            biased;
            settled = &mut post => settled,
            // The service works on although the lease is lost, so the request keeps its place in the limit.
            _ = renewal => post.await,
        }
    }

    async fn post_in_turn(&self, record: Received, plan: Plan) -> Result<(), SettleError> {
        let topic_id = match self.original_topic_id(&record).await {
            Ok(topic_id) => topic_id,
            Err(error) => {
                tracing::warn!(%error, "a record waits, because its event id is not known yet");
                return record.release(LINEAGE_RETRY_DELAY, "the topic's earlier ids can't be read");
            }
        };

        let posted = {
            let request = pin!(self.post(&record, topic_id, plan));
            if plan.is_alone {
                self.lone.alone(request).await.flatten()
            } else {
                self.lone.beside_others(request).await
            }
        };
        match posted {
            Some(posted) => self.state.lock().settle(record, posted),
            None if internal::is_removed(&record) => {
                record.release(Duration::ZERO, "the record may have been trimmed or erased")
            }
            None => record.release(LONE_RETRY_DELAY, "the record waits for its turn to be posted alone"),
        }
    }

    /// Sends one request for the record, and reports its result to the judge and the limiter. Health checks before and
    /// after the request help the judge to tell a bad record from an outage. `None` if the record was removed, or its timer cancelled, while it
    /// waited for its turn or for the health check.
    async fn post(&self, record: &Received, topic_id: TopicId, plan: Plan) -> Option<Posted> {
        let was_healthy = if plan.checks_first {
            self.endpoint.check_health(self.authorization()).await.map(|result| result.is_ok())
        } else {
            None
        };

        if internal::is_replaced_timer(record).await || internal::is_removed(record) {
            return None;
        }
        internal::set_unstarted(record, false);

        // The service is told the number of this request: the counted attempts, plus those that used up no delivery.
        // `deliveries` alone is too high in a queue, where it includes leases that were given back unposted. The number
        // still serves as a cap, because `plan.uncounted` may come from an outdated history.
        let attempt = record.attempt().saturating_add(plan.uncounted).min(record.deliveries());
        if attempt > 1 {
            self.metrics.retries.inc();
        }

        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let envelope = Envelope { group: &self.group, topic_id, mode: self.content_mode, attempt, now };
        let (headers, body) = message::build(record, envelope, &self.state.lock().secrets);
        let timeout = record.settings().lease;
        let request = self.state.lock().judge.start(position(record), is_probe(record), was_healthy);
        let permit = self.state.lock().limiter.start(timeout, Instant::now());

        let mut reply = self.endpoint.post(headers, body, timeout).await;
        self.metrics.durations.observe(permit.sent_at.elapsed().as_secs_f64());
        let is_healthy = self.endpoint.check_after(&mut reply, self.authorization()).await;
        self.metrics.requests[reply.outcome.index()].inc();

        let mut state = self.state.lock();
        let verdict = state.judge.finish(request, reply.outcome, is_healthy);
        state.limiter.finish(permit, verdict.as_load(reply.outcome), Instant::now());
        if verdict == Verdict::Overload
            && let Some(length) = reply.retry_after
        {
            state.limiter.retry_after(length, plan, Instant::now());
        }

        state.is_unreachable = self.endpoint.is_unreachable(&reply);
        if verdict != Verdict::Done {
            state.note_failure(record, &reply, verdict, is_healthy);
        }
        Some(Posted { attempt, reply, verdict })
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
        let is_admitted = state.limiter.admit(plan, Instant::now());

        async move {
            let settled = if is_admitted {
                self.post_with_renewal(record, plan).await
            } else {
                record.release(HEAD_START, "other records come first after a pause")
            };
            if let Err(late) = settled {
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

    /// Acknowledges, dead-letters or schedules a retry of the record, as the verdict says.
    ///
    /// A retry has two separate effects. Using up a delivery moves a bad record towards the dead-letter topic. Telling
    /// the breaker can pause all records, which is right only in an outage. An overload uses up no delivery, and is
    /// reported as a failure only once sending less has not helped.
    fn settle(&mut self, record: Received, posted: Posted) -> Result<(), SettleError> {
        let Posted { attempt, reply, verdict } = posted;
        let Reply { reason, retry_after, .. } = reply;
        let reason: Arc<str> = reason.into();
        // `Throttled` is a retry with neither effect, and `Nack` has both. `NackUncounted` only tells the breaker.
        // `NackPastBreaker` only uses up a delivery, if `counts`.
        let delay = overload_delay(attempt, retry_after);

        match verdict {
            Verdict::Done => record.ack(),
            Verdict::Throttled => internal::settle(record, Settlement::Throttled { after: delay, reason }),
            Verdict::DeadLetter => record.reject(reason),
            Verdict::Overload => {
                // After a `Retry-After` the record is due when the pause ends, or new records would use up the allowance.
                let wait = if retry_after.is_some() { delay } else { self.limiter.pause_left(Instant::now()) + delay };
                if self.limiter.is_exhausted() {
                    internal::settle(record, Settlement::NackUncounted { after: Some(wait), reason })
                } else {
                    internal::settle(record, Settlement::Throttled { after: wait, reason })
                }
            }
            Verdict::Retry { counts, suggests_outage } => {
                let settings = record.settings();
                let has_delivery_limit = settings.max_deliveries > 0;
                let is_last_delivery = has_delivery_limit && record.attempt() >= settings.max_deliveries;
                if counts && is_last_delivery {
                    self.judge.forget(position(&record));
                }

                // A breaker policy says after how many failures to pause. So with such a policy, the breaker also hears
                // of every failure that is not blamed on the record.
                let tells_breaker = suggests_outage || (!counts && settings.breaker_policy.is_some());
                if tells_breaker && is_probe(&record) {
                    // The outage goes on, so the requests must start slowly once it is over.
                    self.limiter.restart();
                }

                if !tells_breaker {
                    internal::settle(record, Settlement::NackPastBreaker { after: retry_after, reason, counts })
                } else if counts {
                    internal::settle(record, Settlement::Nack { after: retry_after, reason })
                } else {
                    internal::settle(record, Settlement::NackUncounted { after: retry_after, reason })
                }
            }
        }
    }
}

fn position(record: &Received) -> Position {
    // A pattern's topics have the same partitions and offsets. Their ids are random, which sets them apart.
    let topic = u128::from_be_bytes(*internal::topic_id(record).as_bytes()) as u32;
    (topic.wrapping_add(record.partition()), record.offset())
}

fn is_probe(record: &Received) -> bool {
    record.events().iter().any(|event| event.action == DeliveryAction::Probe)
}
