//! Conditional publishes. The writes of a request are independent, and share their lookups and read indexes.
//!
//! ```text
//!   rights ─▶ rate limits ─▶ lookup ─▶ sequencer ─▶ stored, duplicate or refused
//!                                        ▲   └─▶ unmet ─▶ read index ─▶ lookup ─▶ mismatch
//!                                        └───────── the conditions hold ───┘
//! ```
//! Invariant: a mismatch names a version that a linearizable read has returned during the call. The sequencer's finding
//! is not enough: the conflicting record may still fail, and the leader may have been replaced.

use std::sync::Arc;

use busbar_machine::{
    catalog::Access,
    partition::{Conditions, KeyCheck},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId, batch::ChunkedBatch, compaction::KeyHash, keys::Version, limits,
    partition_of_key, v1,
};
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::{confirm_leadership, require_key_index};
use crate::{
    partition::{PublishBatch, PublishResult, Replica, Stored, check_deadline, conditions::PreparedConditions},
    service::{
        RequestContext,
        authorization::PublishGuard,
        monitoring::traffic::BatchCount,
        publish::PublishHandler,
        publish_throttle::{Publish, PublishThrottle, Released, header_of},
        validate,
    },
    telemetry::metrics::KeyOutcome,
};

/// How often a write goes to the sequencer before it is refused as busy.
const ROUNDS_MAX: usize = 8;
/// Added to a client's time of doubt, for the request's way here and for the leaders' clocks.
const DOUBT_MARGIN_MS: u64 = 30_000;
/// Stands for a version of another incarnation. No record can have this offset.
const FOREIGN_VERSION: Offset = Offset::new(u64::MAX);

/// What a key's version must be.
#[derive(Clone, Debug)]
pub struct Condition {
    /// A key of the write's partition, which the write need not have.
    pub key: Bytes,
    /// `None` if the key must be absent.
    pub version: Option<Version>,
}

/// A batch that is stored only if all its conditions hold.
#[derive(Clone, Debug)]
pub struct ConditionalWrite {
    /// The whole batch, not verified.
    pub batch: Bytes,
    /// The producer's digest of the record headers, not verified.
    pub digest: Bytes,
    /// The producer's digest of the record keys, not verified. The leader reads the keys itself.
    pub keys: Bytes,
    /// How many of the records a split selects, as the producer states it.
    pub unsplit_records: u32,
    /// Empty for a plain put.
    pub conditions: Vec<Condition>,
    /// The idempotency key of the batch.
    pub once: Option<v1::Once>,
    /// Above 0 if an earlier attempt may have been stored, at most this long ago.
    pub doubt_ms: u32,
}

/// The result of one write. Only a stored batch uses up sequences of its producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The batch is stored, by this attempt or an earlier one.
    Stored(Stored),
    /// This attempt has stored nothing.
    Mismatch {
        /// The position of the first false condition.
        condition: usize,
        /// The version of its key; `None` if the key is absent.
        current: Option<Version>,
    },
    /// As for a plain publish.
    Refused(Refusal),
}

/// What stays with a write while it waits for the rate limits.
struct Ticket {
    position: usize,
    checks: Vec<KeyCheck>,
    /// The key of each check.
    keys: Vec<Bytes>,
    count: BatchCount,
    /// See [`ConditionalWrite::doubt_ms`]. Set only if an eviction of the producer would make the batch look new.
    doubt_ms: Option<u32>,
}

/// A write that has passed the rate limits.
struct Write {
    position: usize,
    batch: PublishBatch,
    checks: Vec<KeyCheck>,
    /// The key of each check.
    keys: Vec<Bytes>,
    /// Counts the write, and settles its payment. A mismatch is no failure, and is not counted.
    settle: Box<dyn FnOnce(&PublishResult) + Send>,
}

impl Write {
    fn finish(self, result: PublishResult) -> (usize, WriteOutcome) {
        (self.settle)(&result);
        (self.position, result.map_or_else(WriteOutcome::Refused, WriteOutcome::Stored))
    }
}

/// The writes of one round, with the versions of their keys.
struct Round {
    writes: Vec<(Write, Option<PreparedConditions>)>,
    /// Why the versions are not known. The sequencer can still find duplicates, and store writes without conditions.
    lookup_error: Option<Refusal>,
}

/// One request.
struct Call<'a> {
    handler: &'a PublishHandler,
    context: &'a RequestContext,
    replica: Arc<Replica>,
    incarnation: u64,
    /// With the position of each write, in the order of completion.
    outcomes: Vec<(usize, WriteOutcome)>,
}

impl PublishHandler {
    /// Stores each write whose conditions hold. Returns the topic's incarnation, and an outcome for each write. Checks
    /// all rights. Not cancel safe: a cancelled call may have queued writes.
    ///
    /// # Errors
    /// No write was stored: the caller may not publish, the topic has no key index, or this node is not the leader.
    pub async fn publish_if(
        &self,
        context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        writes: Vec<ConditionalWrite>,
        deadline_unix_ms: Option<i64>,
    ) -> Result<(u64, Vec<WriteOutcome>), Refusal> {
        if writes.len() > limits::KEYS_PER_REQUEST_MAX {
            let message = format!("a request may have at most {} writes", limits::KEYS_PER_REQUEST_MAX);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        let mut meter = self.traffic.native_meter(context);
        let mut call = match Call::open(self, context, topic, partition).await {
            Ok(call) => call,
            Err(refusal) => {
                writes.into_iter().for_each(|write| meter.count(topic, &write.batch.into()).refuse(refusal.label()));
                return Err(refusal);
            }
        };

        let has_conditions = writes.iter().any(|write| !write.conditions.is_empty());
        let may_read = call.require_read(has_conditions).await;
        let guard = PublishGuard::new(self.authorizer.clone(), context.clone());
        let mut throttle = PublishThrottle::new(self.node.clone(), context.clone());
        let mut released = Vec::with_capacity(writes.len());
        for (position, write) in writes.into_iter().enumerate() {
            let mut count = meter.count(topic, &write.batch.clone().into());
            count.set_unsplit(self.stated_unsplit(context, topic, write.unsplit_records));
            let may_repeat = write.doubt_ms > 0 && write.once.is_none();
            let is_first =
                may_repeat && header_of(&write.batch.clone().into()).is_some_and(|it| it.base_sequence.get() == 0);
            let doubt_ms = is_first.then_some(write.doubt_ms);
            let keys = write.conditions.iter().map(|condition| condition.key.clone()).collect();
            match call.accept(write, deadline_unix_ms, &guard, &may_read).await {
                Ok((batch, checks)) => {
                    let reply = Ticket { position, checks, keys, count, doubt_ms };
                    released.extend(throttle.offer(Publish { topic, partition, batch, reply }));
                }
                Err(refusal) => call.refuse_early(position, count, refusal),
            }
        }

        call.store(released).await;
        while !throttle.is_empty() {
            let mut released = vec![throttle.next().await];
            while let Some(next) = throttle.next().now_or_never() {
                released.push(next);
            }
            call.store_delayed(released).await;
        }

        let counters = self.node.metrics.topic(topic);
        for (_, outcome) in &call.outcomes {
            let outcome = match outcome {
                WriteOutcome::Stored(_) => KeyOutcome::Stored,
                WriteOutcome::Mismatch { .. } => KeyOutcome::Mismatch,
                WriteOutcome::Refused(_) => KeyOutcome::Refused,
            };
            counters.add_key_outcomes(outcome, 1);
        }

        call.outcomes.sort_unstable_by_key(|(position, _)| *position);
        Ok((call.incarnation, call.outcomes.into_iter().map(|(_, outcome)| outcome).collect()))
    }
}

impl<'a> Call<'a> {
    async fn open(
        handler: &'a PublishHandler,
        context: &'a RequestContext,
        topic: TopicId,
        partition: PartitionId,
    ) -> Result<Self, Refusal> {
        handler.authorizer.require_topic(context, topic, |name| Access::Publish(name)).await?;

        let leading = handler.node.replica(topic, partition).and_then(|replica| {
            require_key_index(&handler.node, &replica)?;
            replica.require_leading()?;
            Ok(replica)
        });
        let replica = leading.inspect_err(|refusal| handler.count_refusal(topic, refusal.reason))?;
        let incarnation = handler.node.catalog.read(|catalog| catalog.incarnation_of(topic));
        Ok(Self { handler, context, replica, incarnation, outcomes: Vec::new() })
    }

    /// A condition reveals its key's version, so it needs the right to read.
    async fn require_read(&self, has_conditions: bool) -> Result<(), Refusal> {
        if has_conditions {
            let topic = self.replica.topic();
            let allowed = self.handler.authorizer.require_topic(self.context, topic, |name| Access::Subscribe(name));
            if let Err(mut refusal) = allowed.await {
                if refusal.error_code() == Some(busbar_proto::ErrorCode::PermissionDenied) {
                    refusal.message.push_str("; a publish with a condition needs the right to read");
                }
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Validates and authorizes a write.
    async fn accept(
        &self,
        write: ConditionalWrite,
        deadline_unix_ms: Option<i64>,
        guard: &PublishGuard,
        may_read: &Result<(), Refusal>,
    ) -> Result<(PublishBatch, Vec<KeyCheck>), Refusal> {
        let ConditionalWrite { batch, digest, keys, conditions, once, .. } = write;
        validate::digests(&digest, &keys)?;
        let checks = self.checks(&conditions)?;
        if !checks.is_empty() {
            may_read.clone()?;
        }

        let mut batch = ChunkedBatch::from(batch);
        guard.bind_producer(&mut batch);
        let mut batch = PublishBatch {
            batch,
            digest,
            keys,
            scan: None,
            deadline_unix_ms,
            blocks_other_partitions: false,
            precondition: None,
            transaction: None,
        };
        if let Some(once) = once {
            self.handler.identify_by_key(self.context, self.replica.topic(), &once, &mut batch)?;
        }
        guard.require_producer(&batch.batch).await?;
        Ok((batch, checks))
    }

    fn checks(&self, conditions: &[Condition]) -> Result<Vec<KeyCheck>, Refusal> {
        if conditions.len() > limits::KEY_CONDITIONS_MAX {
            let message = format!("a write may have at most {} conditions", limits::KEY_CONDITIONS_MAX);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        let check = |(at, Condition { key, version }): (usize, &Condition)| {
            // In another partition than its own, every key would look absent.
            let own = partition_of_key(key, self.replica.set().topic_partitions());
            let partition = self.replica.partition();
            if own != partition {
                let message = format!(
                    "the key of condition {at} is in partition {own}, and the write in partition {partition}: all \
                     keys of a write must share a partition"
                );
                return Err(Refusal::new(Reason::InvalidArgument, message));
            }

            // The sequencer looks for a duplicate first, so a foreign version is not refused here.
            let offset = |version: Version| {
                if version.incarnation() == self.incarnation { Offset::new(version.offset()) } else { FOREIGN_VERSION }
            };
            Ok(KeyCheck { key: KeyHash::of(key), expected: version.map(offset), looked_up: None })
        };
        conditions.iter().enumerate().map(check).collect()
    }

    fn refuse_early(&mut self, position: usize, count: BatchCount, refusal: Refusal) {
        count.finish(&Err(refusal.clone()));
        self.outcomes.push((position, WriteOutcome::Refused(refusal)));
    }

    fn refuse_all(&mut self, writes: Vec<Write>, refusal: &Refusal) {
        self.outcomes.extend(writes.into_iter().map(|write| write.finish(Err(refusal.clone()))));
    }

    /// Stores writes that have waited for a rate limit, unless a right was revoked meanwhile.
    async fn store_delayed(&mut self, mut released: Vec<Released<Ticket>>) {
        let topic = self.replica.topic();
        let may_publish =
            self.handler.authorizer.require_topic(self.context, topic, |name| Access::Publish(name)).await;
        let may_publish = may_publish.map(drop);
        let has_conditions = released.iter().any(|(publish, _)| !publish.reply.checks.is_empty());
        let may_read = self.require_read(has_conditions).await;

        for (Publish { reply: ticket, .. }, decision) in &mut released {
            ticket.count.set_delayed();
            let may_check = if ticket.checks.is_empty() { Ok(()) } else { may_read.clone() };
            if let Err(denial) = may_publish.clone().and(may_check) {
                *decision = Err(denial);
            }
        }
        self.store(released).await;
    }

    /// Refuses the retries at sequence 0 if their producers may be evicted. Such a retry would be stored again, or get a
    /// mismatch with its own record. A later sequence is refused as a gap.
    fn refuse_undetectable_retries(&self, released: &mut [Released<Ticket>]) {
        let longest_ms = released.iter().filter_map(|(publish, _)| publish.reply.doubt_ms).max();
        if !longest_ms.is_some_and(|ms| self.replica.may_evict_producers_within(u64::from(ms) + DOUBT_MARGIN_MS)) {
            return;
        }

        for (publish, decision) in released {
            if publish.reply.doubt_ms.is_some() {
                let message = "the partition has too many active producers to recognize a retry: reuse clients";
                *decision = Err(Refusal::new(Reason::SequenceTooOld, message));
            }
        }
    }

    /// Finds the outcomes of writes that have left the rate limits.
    async fn store(&mut self, mut released: Vec<Released<Ticket>>) {
        self.refuse_undetectable_retries(&mut released);
        let mut writes = Vec::with_capacity(released.len());
        for (Publish { topic, batch, reply: Ticket { position, checks, keys, count, .. }, .. }, decision) in released {
            match decision {
                Ok(receipt) => {
                    let record = self.handler.recorder(topic);
                    let settle = Box::new(move |result: &PublishResult| {
                        record(result);
                        receipt.settle(result);
                        count.finish(result);
                    });
                    writes.push(Write { position, batch, checks, keys, settle });
                }
                Err(refusal) => self.refuse_early(position, count, refusal),
            }
        }

        let mut round = self.look_up(writes).await;
        for _ in 0..ROUNDS_MAX {
            let unmet = self.submit(round.writes).await;
            if unmet.is_empty() {
                return;
            }
            if let Some(refusal) = round.lookup_error {
                return self.refuse_all(unmet, &refusal);
            }

            // The planted bug is deliberate, for the simulator's self-test.
            if !planted(Bug::UnconfirmedMismatch)
                && let Err(refusal) = confirm_leadership(&self.replica).await
            {
                return self.refuse_all(unmet, &refusal);
            }
            round = self.look_up(unmet).await;
            if round.lookup_error.is_none() {
                round.writes.retain(|(write, _)| !self.report_mismatch(write));
            }
        }

        let busy = Refusal::new(Reason::Overloaded, "the keys are too busy to check the conditions: retry");
        self.refuse_all(round.writes.into_iter().map(|(write, _)| write).collect(), &busy);
    }

    /// Reads the versions for all conditions with one lookup. Keys that have expired are deleted first.
    async fn look_up(&self, mut writes: Vec<Write>) -> Round {
        let keys: Vec<Bytes> = writes.iter().flat_map(|write| &write.keys).cloned().collect();
        if keys.is_empty() {
            return Round { writes: writes.into_iter().map(|write| (write, None)).collect(), lookup_error: None };
        }

        let lookup = self.replica.open_lookup();
        let found = self.replica.locate_unexpired(&keys).await;
        // Without a result, the lookup covers no record.
        let (as_of, records, lookup_error) = match found {
            Ok((as_of, records)) => (as_of, records, None),
            Err(refusal) => (Offset::ZERO, vec![None; keys.len()], Some(refusal)),
        };
        for (check, record) in writes.iter_mut().flat_map(|write| &mut write.checks).zip(records) {
            check.looked_up = record.map(|record| record.offset);
        }

        let (log_start, _) = self.replica.bounds();
        let prepare = |write: Write| {
            let mut conditions = Conditions { as_of, log_start, checks: write.checks.clone() };
            if lookup_error.is_some() {
                // The sequencer may know a recent version, but only a lookup tells whether that has expired.
                conditions
                    .checks
                    .iter_mut()
                    .for_each(|check| check.expected = check.expected.and(Some(FOREIGN_VERSION)));
            }
            let prepared =
                (!write.checks.is_empty()).then(|| PreparedConditions { conditions, _lookup: lookup.clone() });
            (write, prepared)
        };
        let writes = writes.into_iter().map(prepare).collect();
        Round { writes, lookup_error }
    }

    /// Passes the writes to the sequencer, and waits for its responses. Returns the writes whose conditions were not
    /// met, once the records in flight that conflict with them have their outcomes.
    async fn submit(&mut self, writes: Vec<(Write, Option<PreparedConditions>)>) -> Vec<Write> {
        let mut responses = Vec::with_capacity(writes.len());
        let mut request_bytes = 0;
        for (write, conditions) in writes {
            // Each write may wait for admission, so a long request could go on for minutes after its caller gave up.
            if let Err(refusal) = check_deadline(write.batch.deadline_unix_ms, self.handler.node.clock.unix_ms()) {
                self.outcomes.push(write.finish(Err(refusal)));
                continue;
            }

            let batch = write.batch.clone();
            request_bytes += batch.batch.len();
            let fair_permit = self.handler.admit(batch.batch.len(), request_bytes).await;

            let (sender, response) = oneshot::channel();
            responses.push((write.position, response));
            // The write is settled here, so that a caller that hangs up still pays for what is stored.
            let respond = move |result: PublishResult| {
                drop(fair_permit);
                let is_unmet = result.as_ref().is_err_and(|refusal| refusal.reason == Reason::ConditionFailed);
                drop(sender.send(if is_unmet { Err(write) } else { Ok(write.finish(result)) }));
            };
            self.replica.publish_if(batch, conditions, Box::new(respond)).await;
        }

        let mut unmet = Vec::new();
        for (position, response) in responses {
            match response.await {
                Ok(Ok(outcome)) => self.outcomes.push(outcome),
                Ok(Err(write)) => unmet.push(write),
                Err(_) => {
                    let stopped = Refusal::new(Reason::OutcomeUnknown, "the partition has stopped");
                    self.outcomes.push((position, WriteOutcome::Refused(stopped)));
                }
            }
        }
        unmet
    }

    /// Ends a write with a mismatch if its confirmed lookup shows one, and returns whether it did.
    fn report_mismatch(&mut self, write: &Write) -> bool {
        let first_false = write.checks.iter().position(|check| check.looked_up != check.expected);
        let Some(condition) = first_false.or(planted(Bug::UnconfirmedMismatch).then_some(0)) else { return false };

        // Another copy of the write may have been stored since the sequencer's check, and be the cause of the mismatch.
        let is_stored = header_of(&write.batch.batch).is_some_and(|header| self.replica.has_stored(&header));
        if is_stored && !planted(Bug::ConditionBeforeDuplicate) {
            return false;
        }

        let current = write.checks[condition].looked_up.map(|offset| Version::new(offset.get(), self.incarnation));
        self.outcomes.push((write.position, WriteOutcome::Mismatch { condition, current }));
        true
    }
}
