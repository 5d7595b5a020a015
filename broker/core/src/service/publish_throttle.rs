//! Applies rate limits to one stream of publishes. A batch over a limit waits here, before it takes any budget that
//! other clients need.
//!
//! A batch pays by taking its records and bytes from the topic's rate limits (the `Meter`).
//!
//! ```text
//!   offer ──▶ paid at once ─────────────────────────────────────────────────▶ admitted
//!     └─▶ its topic's queue ──▶ first in the queue: pays ──▶ `next` ──▶ admitted, or refused before the client gives up
//! ```
//! The stream is read on while batches wait. Otherwise they would block the stream's other topics, and fill the
//! flow-control window that it shares with the connection's other streams.
//!
//! Invariant: the batches of a topic are admitted in the order in which they were offered.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use busbar_proto::{
    PartitionId, Reason, Refusal, TopicId,
    batch::{BatchHeader, ChunkedBatch, HEADER_BYTES},
    limits,
    policy::Scope,
};
use bytes::Bytes;
use tokio::sync::Notify;

use super::RequestContext;
use crate::{
    admission::quotas::{Cost, Meter, Payment, Quotas, Resource},
    cluster::LocalNode,
    partition::{PublishBatch, PublishResult},
};

/// A stream is not read while this many of its batches wait, or this many bytes: a producer's default buffer.
const STREAM_BATCHES_MAX: usize = 1024;
const STREAM_BYTES_MAX: usize = 32 << 20;
/// With this fraction (1/n) of the node's budget waiting, a stream is not read while any of its batches waits.
const READ_AHEAD_DIVISOR: usize = 4;
/// The most topics whose limits a stream remembers.
const METERS_MAX: usize = 1024;
/// A producer takes a stream that is silent for 10 s for broken. So one of its batches is refused after this time.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// A waiting batch is refused this long before its deadline, so that the client learns that it is not stored, and why.
const DEADLINE_MARGIN: Duration = Duration::from_millis(200);
/// A stream that was running without a limit gets this long after a new one. Its producer needs the time to empty a
/// buffer that it filled at full speed, whose records would otherwise time out.
const NEW_LIMIT_GRACE: Duration = Duration::from_millis(700);
/// How often deadlines are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const STILL_WAITING: &str = "the batch still has to wait; send it again";

/// A batch, and the listener's means to respond to it.
pub struct Publish<R> {
    pub topic: TopicId,
    pub partition: PartitionId,
    pub batch: PublishBatch,
    pub reply: R,
}

/// A publish that waits no longer: admitted with its receipt, or refused.
pub type Released<R> = (Publish<R>, Result<Receipt, Refusal>);

/// What an admitted batch has paid.
#[derive(Default)]
pub struct Receipt(Option<Payment>);

impl Receipt {
    /// The receipt of a batch that is admitted without paying.
    fn free() -> Self {
        Self(None)
    }

    /// Keeps the payment if this attempt may have stored the batch. Otherwise it counts towards the producer's next.
    pub fn settle(self, result: &PublishResult) {
        let may_be_stored = match result {
            Ok(stored) => !stored.duplicate,
            Err(refusal) => !refusal.reason.has_no_side_effects(),
        };
        if let Some(payment) = self.0.filter(|_| may_be_stored) {
            payment.spend();
        }
    }
}

/// The rate limits of one stream.
pub struct PublishThrottle<R> {
    limits: StreamLimits,
    /// Only topics with waiting batches.
    queues: BTreeMap<TopicId, VecDeque<Waiting<R>>>,
    batches: usize,
    bytes: usize,
    /// With this many bytes waiting on the node, further batches that would wait are refused.
    node_bytes_max: usize,
    /// When a batch last left the queues, or the first one entered.
    silent_since: Instant,
    check_at: Instant,
    refused: VecDeque<(Publish<R>, Refusal)>,
}

struct Waiting<R> {
    publish: Publish<R>,
    /// Only the first batch of a queue pays.
    payment: Option<Payment>,
    held: HeldBytes,
    /// How long the batch may stay at the front of its queue, counted from `first_since`.
    wait_max: Option<Duration>,
    first_since: Instant,
}

/// Counts in the node's total of waiting bytes until it is dropped.
struct HeldBytes(Arc<Quotas>, usize);

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.0.waiting_bytes.fetch_sub(self.1, Relaxed);
    }
}

impl<R> PublishThrottle<R> {
    pub(super) fn new(node: Arc<LocalNode>, context: RequestContext) -> Self {
        let now = node.clock.now();
        let node_bytes_max = node.config.budgets().throttled;
        let (meters, wake, was_unlimited, grace) = Default::default();
        let limits = StreamLimits { node, context, meters, wake, was_unlimited, grace };
        let (queues, refused) = Default::default();
        Self { limits, queues, batches: 0, bytes: 0, node_bytes_max, silent_since: now, check_at: now, refused }
    }

    /// Whether [`Self::next`] has nothing to return.
    pub fn is_empty(&self) -> bool {
        self.batches == 0 && self.refused.is_empty()
    }

    /// Whether the stream must not be read until a batch is released.
    pub fn is_full(&self) -> bool {
        let on_node = self.limits.quotas().waiting_bytes.load(Relaxed);
        self.batches + self.refused.len() >= STREAM_BATCHES_MAX
            || self.bytes >= STREAM_BYTES_MAX
            || (self.batches > 0 && on_node >= self.node_bytes_max / READ_AHEAD_DIVISOR)
    }

    /// Returns the publish unless it has to wait. The publish must be authorized already, or it could use up the limits
    /// of other clients.
    pub fn offer(&mut self, publish: Publish<R>) -> Option<Released<R>> {
        self.offer_within(publish, None)
    }

    /// Like [`Self::offer`], for a batch without a deadline. It is refused after it has been the first of its topic for
    /// `wait_max`, and with it the later batches of its partition that may not overtake it.
    pub fn offer_within(&mut self, mut publish: Publish<R>, wait_max: Option<Duration>) -> Option<Released<R>> {
        if self.is_empty() && !self.limits.quotas().is_active() {
            if !self.limits.meters.is_empty() {
                self.limits.meters.clear();
            }
            self.limits.was_unlimited = true;
            return Some((publish, Ok(Receipt::free())));
        }

        let mut payment = None;
        if !self.has_earlier_batch(publish.topic)
            && let Some(decision) = self.limits.decide(&publish, &mut payment)
        {
            return Some((publish, decision));
        }

        // The batch has to wait, if the node has room for it.
        let quotas = self.limits.quotas();
        let bytes = detach(&mut publish.batch);
        let on_node = quotas.waiting_bytes.fetch_add(bytes, Relaxed);
        let held = HeldBytes(quotas.clone(), bytes);
        if on_node >= self.node_bytes_max {
            let refusal = self.limits.refusal(&publish, "too many batches wait on this node");
            return Some((publish, Err(refusal.retry_after(DEADLINE_MARGIN))));
        }

        if self.batches == 0 {
            self.silent_since = self.limits.node.clock.now();
        }
        self.batches += 1;
        self.bytes += bytes;
        let first_since = self.limits.node.clock.now();
        self.queues.entry(publish.topic).or_default().push_back(Waiting {
            publish,
            payment,
            held,
            wait_max,
            first_since,
        });
        None
    }

    /// Whether [`Self::next`] has yet to return a waiting or refused batch of `topic`, which no new batch may overtake.
    fn has_earlier_batch(&self, topic: TopicId) -> bool {
        self.queues.contains_key(&topic) || self.refused.iter().any(|(refused, _)| refused.topic == topic)
    }

    /// Waits until a batch is paid or refused. Cancel safe.
    pub async fn next(&mut self) -> Released<R> {
        loop {
            if let Some(released) = self.release() {
                return released;
            }
            let _timed_out = tokio::time::timeout(CHECK_INTERVAL, self.limits.wake.notified()).await;
        }
    }

    fn release(&mut self) -> Option<Released<R>> {
        let now = self.limits.node.clock.now();
        if now >= self.check_at && self.refused.is_empty() {
            self.check_at = now + CHECK_INTERVAL;
            self.refuse_overdue(now);
        }

        if let Some((publish, refusal)) = self.refused.pop_front() {
            return Some((publish, Err(refusal)));
        }

        let (topic, decision) = self.queues.iter_mut().find_map(|(topic, queue)| {
            let Waiting { publish, payment, .. } = queue.front_mut()?;
            Some((*topic, self.limits.decide(publish, payment)?))
        })?;
        Some((self.remove(topic, 0, now)?, decision))
    }

    /// Refuses the batches that their client would otherwise give up without knowing the outcome. A client that sends
    /// no deadlines just waits.
    fn refuse_overdue(&mut self, now: Instant) {
        let now_ms = self.limits.node.clock.unix_ms();
        let mut overdue = Vec::new();
        let mut last_with_deadline = None;
        for (topic, queue) in &self.queues {
            let mut refused_partition = None;
            for (at, Waiting { publish, wait_max, first_since, .. }) in queue.iter().enumerate() {
                let was_first_for_too_long = at == 0 && wait_max.is_some_and(|wait| now >= *first_since + wait);
                // The partition would refuse such a batch after its own wait, for a gap in the sequence. librdkafka then
                // stops sending to all nodes, until each has responded to all of its requests.
                let would_overtake =
                    refused_partition == Some(publish.partition) && publish.batch.precondition.is_some();
                if was_first_for_too_long || would_overtake {
                    refused_partition = Some(publish.partition);
                    overdue.push((*topic, at, self.limits.refusal(publish, STILL_WAITING)));
                    continue;
                }

                let Some(deadline_ms) = publish.batch.deadline_unix_ms else { continue };
                last_with_deadline = Some((*topic, at, publish));
                if deadline_ms <= now_ms + DEADLINE_MARGIN.as_millis() as i64 {
                    overdue.push((*topic, at, self.deadline_refusal(publish, deadline_ms, now_ms)));
                }
            }
        }

        // If the stream has been silent for too long, refuse one batch as a sign of life. Refusing the last batch
        // leaves no sequence gap.
        if let Some((topic, at, publish)) = last_with_deadline
            && overdue.is_empty()
            && now >= self.silent_since + SILENCE_MAX
        {
            overdue.push((topic, at, self.limits.refusal(publish, STILL_WAITING)));
        }

        // Remove from the back, so that the positions stay valid.
        for (topic, at, refusal) in overdue.into_iter().rev() {
            if let Some(publish) = self.remove(topic, at, now) {
                self.refused.push_front((publish, refusal));
            }
        }
    }

    /// The refusal of a batch whose deadline is near or past.
    fn deadline_refusal(&self, publish: &Publish<R>, deadline_ms: i64, now_ms: i64) -> Refusal {
        let refusal = self.limits.refusal(publish, "the batch's deadline came first; send less");
        // An early `DeadlineExceeded` tells a client that its clock is behind this node's.
        let reason = if deadline_ms < now_ms { Reason::DeadlineExceeded } else { refusal.reason };
        Refusal { reason, ..refusal.retry_after(DEADLINE_MARGIN) }
    }

    fn remove(&mut self, topic: TopicId, at: usize, now: Instant) -> Option<Publish<R>> {
        let queue = self.queues.get_mut(&topic)?;
        let Waiting { publish, held, .. } = queue.remove(at)?;
        if let Some(next) = queue.front_mut().filter(|_| at == 0) {
            next.first_since = now;
        }
        if queue.is_empty() {
            self.queues.remove(&topic);
        }

        self.batches -= 1;
        self.bytes -= held.1;
        self.silent_since = now;
        Some(publish)
    }
}

/// The limits of the topics that a stream publishes to.
struct StreamLimits {
    node: Arc<LocalNode>,
    context: RequestContext,
    meters: BTreeMap<TopicId, Meter>,
    wake: Arc<Notify>,
    /// The stream has published while no policy had a limit.
    was_unlimited: bool,
    /// The last topic that got its first limit while the stream ran, and when the limit starts.
    grace: Option<(TopicId, Instant)>,
}

impl StreamLimits {
    fn quotas(&self) -> &Arc<Quotas> {
        &self.node.admission.quotas
    }

    /// Starts or continues a batch's payment. `None` while the batch has to wait; the caller then keeps `payment` for
    /// the next call.
    fn decide<R>(&mut self, publish: &Publish<R>, payment: &mut Option<Payment>) -> Option<Result<Receipt, Refusal>> {
        if !self.meters.get(&publish.topic).is_some_and(|meter| meter.is_current(self.quotas())) {
            // The limits may have changed, so a payment that has begun starts again under the new ones.
            *payment = None;
            if let Err(refusal) = self.look_up(publish.topic) {
                return Some(Err(refusal));
            }
        }

        if self.is_in_grace(publish.topic) {
            return Some(Ok(Receipt::free()));
        }
        let Some(meter) = self.meters.get(&publish.topic).filter(|meter| meter.has_rates()) else {
            return Some(Ok(Receipt::free()));
        };
        let batch = &publish.batch.batch;
        // The partition refuses a batch without a valid header.
        let Some(header) = header_of(batch) else { return Some(Ok(Receipt::free())) };

        let is_first_try = payment.is_none();
        let producer = header.producer_id.get().cast_unsigned();
        let started = payment.get_or_insert_with(|| meter.pay(self.quotas(), producer, cost(batch), &self.wake));
        if started.is_complete() {
            return Some(Ok(Receipt(payment.take())));
        }

        // A corrupt, duplicate or misdirected batch need not wait, because the partition responds without storing it.
        // The batch's bytes do not change, so they are verified only once.
        let is_corrupt = is_first_try && batch.verify_transactional(limits::LARGE_BATCH_BYTES_MAX as usize).is_err();
        if is_corrupt || !self.would_store(publish, &header) {
            return Some(Ok(Receipt::free()));
        }
        None
    }

    /// Whether the topic's limit is too new to apply; see [`NEW_LIMIT_GRACE`].
    fn is_in_grace(&self, topic: TopicId) -> bool {
        self.grace.is_some_and(|(newly_limited, until)| newly_limited == topic && self.node.clock.now() < until)
    }

    /// Updates a topic's meter. An unknown topic gets none; its batches are refused later.
    fn look_up(&mut self, topic: TopicId) -> Result<(), Refusal> {
        // Kept until the new meter exists, so that the connection keeps its slots.
        let outdated = self.meters.remove(&topic);
        let name = self.node.catalog.read(|catalog| catalog.topics().by_id(topic).map(|topic| topic.name.clone()));
        let Some(name) = name else {
            return Ok(());
        };

        let scope = Scope::new(name.as_str(), self.context.caller.principal(), None);
        let mut meter = self.quotas().meter(scope, Resource::PUBLISH, self.context.remote_address.as_ref())?;
        self.quotas().add_client_quota(&mut meter, self.context.kafka_client(), Resource::PublishBytes);
        if meter.has_rates() && outdated.map_or(self.was_unlimited, |outdated| !outdated.has_rates()) {
            self.grace = self.quotas().changed_at().map(|changed_at| (topic, changed_at + NEW_LIMIT_GRACE));
        }

        if self.meters.len() >= METERS_MAX {
            self.meters.pop_first();
        }
        self.meters.insert(topic, meter);
        Ok(())
    }

    /// False if another node leads the partition, or if the batch is a retry of one that is stored.
    fn would_store<R>(&self, publish: &Publish<R>, header: &BatchHeader) -> bool {
        let Ok(replica) = self.node.replica(publish.topic, publish.partition) else { return false };
        let leadership = replica.group().leadership();
        let set = replica.group().machine().read();
        let machine = set.partition(replica.slot());
        let producer = machine.producer(header.producer_id).filter(|known| known.epoch() == header.producer_epoch);
        let mut recent = producer.into_iter().flat_map(|producer| producer.recent());
        (leadership.is_self || leadership.leader.is_none())
            && !recent.any(|batch| batch.base_sequence == header.base_sequence)
    }

    fn refusal<R>(&self, publish: &Publish<R>, why: &str) -> Refusal {
        self.meters.get(&publish.topic).unwrap_or(&Meter::default()).refusal(cost(&publish.batch.batch), why)
    }
}

/// Copies a batch that has to wait, and returns the bytes that it then holds. Its chunks would keep their read buffers
/// alive, which may be far larger.
fn detach(PublishBatch { batch, digest, keys, .. }: &mut PublishBatch) -> usize {
    let mut whole = Vec::<u8>::with_capacity(batch.len());
    batch.put_to(&mut whole);
    *batch = Bytes::from(whole).into();
    *digest = Bytes::copy_from_slice(digest);
    *keys = Bytes::copy_from_slice(keys);
    batch.len() + digest.len() + keys.len()
}

/// The header of a batch that is not verified yet. `None` only if verification would fail.
pub(super) fn header_of(batch: &ChunkedBatch) -> Option<BatchHeader> {
    let mut head = [0; HEADER_BYTES];
    let mut filled = 0;
    for chunk in batch.iter() {
        let bytes = chunk.len().min(HEADER_BYTES - filled);
        head[filled..filled + bytes].copy_from_slice(&chunk[..bytes]);
        filled += bytes;
    }

    // The partition ignores the fields that it stamps, so they must not make the header invalid here.
    busbar_proto::batch::stamp(&mut head, busbar_proto::Offset::ZERO, 0);
    BatchHeader::parse(&head[..filled]).ok()
}

fn cost(batch: &ChunkedBatch) -> Cost {
    Cost { records: header_of(batch).map_or(0, |header| header.record_count.into()), bytes: batch.len() as u64 }
}
