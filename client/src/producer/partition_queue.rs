//! One partition of a producer: its batcher, its window and its leader. Everything here runs under the partition's lock
//! and is short: nothing waits, no waker is called, and finished batches are returned to the caller.
//!
//! A batch that is given up can leave a gap in the sequence numbers. The window then needs a new identity, under which
//! the remaining batches are numbered from 0. A batch is *uncertain* if an attempt without a definite response may have
//! stored it; under a new number, the broker would not recognize such a batch as a duplicate.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    NodeId, Offset, PartitionId, ProducerEpoch, Reason, Refusal, Sequence, latency::LatencyEstimator, policy::PolicyRef,
};
use tokio::time::Instant;

use crate::{
    cluster::topic::Route,
    policy_effect::PolicyAction,
    producer::{
        attempt_log::ReportContext,
        batcher::{BLOCKED, Batcher, BatcherOptions},
        completion::{Completion, Stored},
        failure::Failures,
        identity::LastStored,
        outcome::{AbortReason, FinishedBatch},
        pacer::Rate,
        policy::Settings,
        publish_stream::PublishStream,
        sealed::SealedBatch,
        send_slots::SlotState,
        send_state::SendState,
        sender::Sender,
        unseen::UnseenFailures,
        window::{AttemptId, Deadlines, Entry, Identity, RefusalAction, SendWindow, StreamId},
    },
    resilience::{
        breaker::{Breaker, Failure},
        broker_health::{BlockReason, HealthSignal, partition_signal},
        full_disk::FullDisk,
    },
};

/// Attempts after which an unknown-topic refusal is final. Until then the node may be catching up.
const UNKNOWN_TOPIC_ATTEMPTS: u16 = 3;
/// How long a leader may take to learn that the topic's batch limit was raised.
const LIMIT_PROPAGATION_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct PartitionQueue {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: PartitionId,
    /// The producer has a name, so another instance may fence it.
    pub(crate) named: bool,
    transactional: bool,
    pub(crate) settings: Arc<Settings>,
    pub(crate) batcher: Batcher,
    /// When the open batch stops lingering, as listed in [`super::lingers`].
    pub(crate) linger_end: Option<Instant>,
    /// When the producer learned that the batch limit was raised, if it ever was.
    limit_raised_at: Option<Instant>,
    pub(crate) window: SendWindow<SealedBatch>,
    /// The latency of acknowledgements from the current leader.
    pub(crate) latency: LatencyEstimator,
    pub(crate) slot: SlotState,
    /// The first partition of this partition's Raft group, or this partition while the group is unknown.
    pub(crate) group: PartitionId,
    /// The last known leader; kept while none is known.
    pub(crate) leader: Option<NodeId>,
    pub(crate) stream: Option<Arc<PublishStream>>,
    /// The newest leader epoch that the producer has seen.
    pub(crate) epoch: u64,
    /// `None` if circuit breakers are off.
    pub(crate) breaker: Option<Breaker>,
    /// What blocks sending, and since when.
    pub(crate) parked: Option<(BlockReason, Instant)>,
    /// The policies that have held the partition back since its last acknowledgement.
    pub(crate) held_by: Vec<(PolicyRef, PolicyAction)>,
    /// The partition makes no progress. Set when it is blocked or overdue, and cleared by an acknowledgement.
    pub(crate) stuck: bool,
    /// What the buffer pool and the partitioner were last told of `stuck`.
    pub(crate) counted_as_stuck: bool,
    /// This partition's part of the buffer pool's stuck total.
    pub(crate) counted_bytes: u64,
    /// The last failure, for the error of a batch that fails in the end.
    pub(crate) last: Option<Refusal>,
    /// The identity to switch to once the partition has fenced the older epochs.
    pub(crate) next_identity: Option<Identity>,
    /// The request that fences the older epochs is in progress.
    pub(crate) is_fencing: bool,
    /// Where failed batches are noted; `None` if they are reported in another way.
    pub(crate) unseen: Option<Arc<UnseenFailures>>,
    /// The client's rule for a full disk.
    pub(crate) full_disk: FullDisk,
    /// Who has sent the newest record.
    pub(crate) last_sender: Option<Sender>,
}

/// The time and a random number: all the outside input that a queue operation needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    pub(crate) now: Instant,
    pub(crate) random: u64,
}

/// The options of a partition queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueOptions {
    pub(crate) batching: BatcherOptions,
    pub(crate) in_flight_max: usize,
    pub(crate) settings: Arc<Settings>,
    /// The identity that a named producer has claimed. The instance's first epoch stays valid for new partitions.
    pub(crate) claimed: Option<Identity>,
    /// The batches belong to transactions, and `claimed` is the identity of the current one.
    pub(crate) transactional: bool,
    /// The topic's batch limit has been changed, possibly a moment ago.
    pub(crate) limit_changed: bool,
    pub(crate) now: Instant,
}

impl PartitionQueue {
    pub(crate) fn new(topic: Arc<str>, partition: PartitionId, options: QueueOptions) -> Self {
        let QueueOptions { batching, in_flight_max, settings, claimed, transactional, limit_changed, now } = options;
        let mut window = SendWindow::new(in_flight_max, settings.backoff);
        let mut batcher = Batcher::new(batching);
        batcher.set_timeout(settings.delivery_timeout, settings.timeouts_by.as_ref());

        if let Some(identity) = claimed {
            window.identify(identity);
        }

        Self {
            topic,
            partition,
            named: claimed.is_some() && !transactional,
            transactional,
            batcher,
            limit_raised_at: limit_changed.then_some(now),
            window,
            latency: LatencyEstimator::default(),
            slot: SlotState::Idle,
            linger_end: None,
            group: partition,
            leader: None,
            epoch: 0,
            breaker: settings.circuit_breaker().map(|policy| Breaker::new(policy, now)),
            settings,
            parked: None,
            held_by: Vec::new(),
            stuck: false,
            counted_as_stuck: false,
            last_sender: None,
            counted_bytes: 0,
            stream: None,
            last: None,
            next_identity: None,
            is_fencing: false,
            unseen: None,
            full_disk: FullDisk::default(),
        }
    }

    /// Adopts the settings after a change of policies. A shorter timeout also applies to the unfinished batches.
    pub(crate) fn apply(&mut self, settings: &Arc<Settings>, now: Instant) {
        let before = std::mem::replace(&mut self.settings, settings.clone());
        let timeout = settings.delivery_timeout;
        let by = settings.timeouts_by.as_ref();
        let faults_changed = before.faults_by() != settings.faults_by();
        self.batcher.set_timeout(timeout, by);

        for entry in self.window.entries_mut() {
            if entry.shorten(entry.batch.attempt_log.begun() + timeout) {
                entry.batch.effects.deadline_by = by.cloned();
            }

            // An injected delay ends with the policy that injected it.
            if faults_changed {
                entry.batch.delayed_until = None;
            }
        }

        if before.backoff != settings.backoff {
            self.window.set_backoff(settings.backoff, now);
        }

        if !Arc::ptr_eq(&before.broker_health, &settings.broker_health) {
            self.breaker = settings.circuit_breaker().map(|policy| Breaker::new(policy, now));
        }

        self.held_by.clear();
    }

    /// Records that a policy holds back the batches that are not in flight.
    pub(crate) fn hold(&mut self, policy: &PolicyRef, action: PolicyAction) {
        self.window.waiting_mut().for_each(|entry| entry.batch.effects.on_batch(policy, action));
        if !self.held_by.iter().any(|(known, its_action)| (known, *its_action) == (policy, action)) {
            self.held_by.push((policy.clone(), action));
        }
    }

    /// Adopts the current leader. Batches in flight to another node are resent.
    pub(crate) fn follow(&mut self, route: Option<Route>, now: Instant) {
        let Some(route) = route else { return };
        let elected = route.epoch > self.epoch;
        self.epoch = self.epoch.max(route.epoch);
        if elected && let Some(breaker) = &mut self.breaker {
            // Failures before the election say nothing about the new leader.
            breaker.reset(now);
        }

        if self.leader == Some(route.leader) {
            if elected {
                self.window.skip_backoff(route);
            }

            return;
        }

        self.leader = Some(route.leader);
        self.stream = None;
        self.latency = LatencyEstimator::default();
        let moved = || format!("node {} is the new leader", route.leader);
        self.window.entries_mut().for_each(|entry| entry.batch.attempt_log.no_response_with(moved, now));
        self.window.leader_moved(route, now);
    }

    /// Sets the batch size limits.
    pub(crate) fn limit(&mut self, batch_bytes: usize, batch_bytes_max: usize, now: Instant) {
        if self.batcher.limit(batch_bytes, batch_bytes_max) {
            self.limit_raised_at = Some(now);
        }
    }

    /// The next batch to send on the stream. It counts as in flight from now on.
    pub(crate) fn send(&mut self, stream: StreamId, node: NodeId, now: Instant) -> Option<&mut Entry<SealedBatch>> {
        self.unpark(now);
        let entry = self.window.send(stream, now)?;
        entry.batch.attempt_log.sent(stream, node, now);
        entry.batch.send_state = SendState::default();
        if let Some(policy) = self.settings.retries_by.as_ref().filter(|_| entry.attempts > 1) {
            entry.batch.effects.on_batch(policy, PolicyAction::Retry);
        }
        Some(entry)
    }

    /// The node for the next batch, if there is one, and whether the batch was sent to that node before.
    pub(crate) fn destination(&self, now: Instant) -> Option<(NodeId, bool)> {
        let node = self.leader?;
        let entry = self.window.next_waiting(now)?;
        Some((node, entry.batch.attempt_log.was_sent_to(node)))
    }

    /// Marks the partition as blocked. Returns `true` if it was not blocked before.
    pub(crate) fn park(&mut self, blocked_by: BlockReason, now: Instant) -> bool {
        if let Some((policy, action)) = self.settings.blocker(blocked_by) {
            self.hold(&policy, action);
        }
        let since = self.parked.map_or(now, |(_, since)| since);
        self.parked.replace((blocked_by, since)).is_none()
    }

    fn unpark(&mut self, now: Instant) {
        if let Some((_, since)) = self.parked.take() {
            self.window.waiting_mut().for_each(|entry| entry.batch.attempt_log.parked(since, now));
        }
    }

    /// Handles a broken stream. If batches were in flight on it, returns how many of them were retries never sent.
    ///
    /// The caller refunds those retries to the node's retry budget.
    pub(crate) fn stream_lost(&mut self, stream: StreamId, cause: &Refusal, clock: Clock) -> Option<usize> {
        let Clock { now, random } = clock;
        let unsent = |entry: &&Entry<SealedBatch>| {
            entry.batch.attempt_log.is_retry(Some(stream)) && !entry.batch.send_state.was_sent()
        };

        let unsent = self.window.entries().filter(unsent).count();
        self.window.entries_mut().for_each(|entry| entry.batch.attempt_log.stream_lost(stream, &cause.message, now));
        let lost = self.window.stream_lost(stream, now, random);
        if lost {
            self.last = Some(cause.clone());
        }
        lost.then_some(unsent)
    }

    /// Records that the node refused a stream before it read any request.
    pub(crate) fn stream_refused(&mut self, stream: StreamId, cause: &Refusal, now: Instant) {
        for entry in self.window.entries_mut().filter(|entry| entry.is_on(stream)) {
            entry.batch.attempt_log.refused(cause, now);
            std::mem::take(&mut entry.batch.send_state).cancel();
        }
    }

    /// Bumps the epoch if the window needs a new identity. A named producer gets its epochs from the cluster instead.
    pub(crate) fn renew(&mut self) {
        if !self.window.needs_identity() || self.transactional {
            return;
        }

        if let Some(pending) = self.next_identity {
            // A switch is under way. It may need no fencing any more, if the uncertain batches have left the window.
            self.switch_identity(pending);
        } else if !self.named
            && let Some(bumped) = self.window.identity().and_then(Identity::renewed)
        {
            self.switch_identity(bumped);
        }
    }

    /// Switches to a new identity. Once anything is stored under the new epoch, the broker refuses requests still in
    /// transit under the old one, so they cannot be duplicated or reordered. If such a request could be a copy of a
    /// batch to resend, the old epoch is fenced first, and [`Self::finish_epoch_bump`] completes the switch.
    pub(crate) fn switch_identity(&mut self, next: Identity) {
        let is_renewal = self.window.identity().is_some_and(|identity| identity.id == next.id);
        let must_fence_first = is_renewal && self.window.has_uncertain_entries();
        if must_fence_first {
            self.next_identity = Some(next);
        } else {
            self.next_identity = None;
            self.window.identify(next);
        }
    }

    /// Switches to `next_identity` after the partition has fenced all earlier epochs. `last` is the producer's last
    /// stored record. Returns the batches that turn out to be stored.
    pub(crate) fn finish_epoch_bump(
        &mut self,
        next_identity: Identity,
        last: Option<LastStored>,
        clock: Clock,
    ) -> Vec<FinishedBatch> {
        if !self.window.needs_identity() || self.next_identity != Some(next_identity) {
            return Vec::new();
        }

        // Resending a stored batch under the new epoch would duplicate it. Its offset is unknown, so the batch can't be
        // acknowledged either, and ends with an error.
        let mut finished = Vec::new();
        if let Some(LastStored { epoch, sequence, .. }) = last {
            let stored = self.window.take_stored(ProducerEpoch::new(epoch), Sequence::new(sequence));
            for entry in stored {
                let refusal = Refusal::new(
                    Reason::SequenceTooOld,
                    "an attempt without a response stored it at an unknown offset",
                );
                finished.push(Failures { queue: self, clock }.refused(entry, refusal));
            }
        }

        self.next_identity = None;
        self.window.identify(next_identity);
        finished
    }

    /// Moves the oldest batch into the window. Requires [`Self::may_fill`].
    pub(crate) fn admit_oldest(&mut self, delayed_until: Option<Instant>) {
        let Some(pending) = self.batcher.take() else { return };
        let deadlines = Deadlines { delivery: pending.deadline, send_before: pending.send_before };
        let records = pending.builder.record_count();
        self.window.admit(records, deadlines, |producer| SealedBatch {
            delayed_until,
            ..SealedBatch::seal(pending, producer, self.transactional)
        });
    }

    /// Whether a batch is due and the window has capacity for it. The time is rarely needed, and reading it costs
    /// as much as appending a small record.
    pub(crate) fn may_fill(&self, now: impl FnOnce() -> Instant) -> bool {
        self.window.may_admit() && self.batcher.is_ready(self.ahead(), now)
    }

    /// The number of batches that the open one waits for; [`BLOCKED`] while it waits for the window or a send slot.
    pub(crate) fn ahead(&self) -> usize {
        let waits = !self.window.may_admit() || matches!(self.slot, SlotState::Waiting(_));
        if waits {
            return BLOCKED;
        }

        // Under a rate limit, a large batch waits for no other batch: if it grew further, the broker would delay it.
        let is_large =
            |rate: &Rate| self.batcher.open_size().is_some_and(|(records, bytes)| rate.is_batch_large(records, bytes));
        if self.settings.rates.iter().any(is_large) { 0 } else { self.window.len() }
    }

    /// Whether unfinished batches are waiting for an identity.
    pub(crate) fn wants_identity(&self) -> bool {
        self.window.needs_identity() && !self.is_empty()
    }

    /// Whether the queue still waits to switch to this identity. It may have moved on to a later one.
    pub(crate) fn waits_for(&self, next_identity: Identity) -> bool {
        self.next_identity == Some(next_identity) && self.wants_identity()
    }

    /// Updates `stuck`. A response that is overdue by `timeout` counts as missing.
    ///
    /// Stuck partitions may hold only a share of the producer's buffer, and keyless records avoid them.
    pub(crate) fn update_stuck(&mut self, now: Instant, timeout: Duration) {
        let waits_to_try_again = !self.window.is_steady() && !self.window.needs_identity();
        let held_back =
            self.parked.is_some() || self.leader.is_none() || waits_to_try_again || self.next_identity.is_some();
        let no_response = self.window.is_overdue(now, timeout);
        self.stuck = !self.is_empty() && (self.stuck || held_back || no_response);
    }

    /// Buffer space that the partition's unfinished records hold.
    pub(crate) fn held_bytes(&self) -> usize {
        self.batcher.held_bytes() + self.window.entries().map(|entry| entry.batch.held_bytes).sum::<usize>()
    }

    /// Whether nothing is unfinished.
    pub(crate) fn is_empty(&self) -> bool {
        self.batcher.is_empty() && self.window.len() == 0
    }

    pub(crate) fn acknowledged(
        &mut self,
        attempt: AttemptId,
        base: Offset,
        duplicate: bool,
        clock: Clock,
    ) -> Option<FinishedBatch> {
        if let Some(breaker) = &mut self.breaker {
            breaker.succeeded(clock.now);
        }

        let entry = self.window.acknowledged(attempt, clock.now)?;
        self.last = None;
        self.stuck = false;
        self.held_by.clear();

        let SealedBatch { completion, held_bytes, records, attempt_log, effects, .. } = entry.batch;
        let (effects, records) = effects.finish(records);
        let retried = attempt_log.is_retry(None);
        let report = attempt_log.stored(duplicate, ReportContext { effects, ..self.report_context(clock) });
        let partition = self.partition;
        let latency = report.attempts().last().map(|last| last.took);

        // The response to a duplicate waits for no replica, and would make the path look shorter.
        if let Some(latency) = latency.filter(|_| !duplicate) {
            self.latency.record(latency, clock.now.into_std());
        }

        let stored = Stored { partition, base, duplicate, report };
        Some(FinishedBatch { partition, latency, retried, completion, outcome: Ok(stored), held_bytes, records })
    }

    /// Handles the refusal of an attempt, and returns the batch if it has failed for good.
    pub(crate) fn refused(&mut self, attempt: AttemptId, refusal: Refusal, clock: Clock) -> Option<FinishedBatch> {
        let Clock { now, random } = clock;
        self.update_breaker(&refusal, clock);
        let action = self.action_for(attempt, &refusal, now);

        if let Some(entry) = self.window.entries_mut().find(|entry| entry.attempt_id() == attempt) {
            entry.batch.attempt_log.refused(&refusal, now);
        }

        let failed = self.window.refused(attempt, action, now, random);
        let finished = failed.map(|entry| Failures { queue: self, clock }.refused(entry, refusal.clone()));
        // A gap only follows from the refusal of an earlier batch, which names the cause.
        if refusal.reason != Reason::SequenceGap || self.last.is_none() {
            self.last = Some(refusal);
        }
        finished
    }

    /// Tells the partition's circuit breaker of a refusal. Hard failures of batches that were in flight together count
    /// once. A soft failure affects only the failure rate, and always counts.
    fn update_breaker(&mut self, refusal: &Refusal, clock: Clock) {
        let is_first_failure = self.is_first_failure();
        let Some(breaker) = &mut self.breaker else { return };
        match partition_signal(refusal) {
            HealthSignal::Healthy => {
                breaker.succeeded(clock.now);
            }
            HealthSignal::Failed(failure) if is_first_failure || failure == Failure::Soft => {
                breaker.failed(failure, clock.now, clock.random);
            }
            HealthSignal::Failed(_) | HealthSignal::Neutral => {}
        }
    }

    /// What the window is to do about a refusal. Some refusals that are normally final may have come too early, and
    /// are retried.
    fn action_for(&self, attempt: AttemptId, refusal: &Refusal, now: Instant) -> RefusalAction {
        if self.full_disk.gives_up(refusal, attempt.attempt.into()) {
            return RefusalAction::Final { maybe_stored: false };
        }

        let may_be_premature = match refusal.reason {
            // The leader may not have heard of a new topic or a raised batch limit yet.
            Reason::UnknownTopic | Reason::UnknownPartition => attempt.attempt <= UNKNOWN_TOPIC_ATTEMPTS,
            Reason::BatchTooLarge => self.limit_raised_at.is_some_and(|since| now < since + LIMIT_PROPAGATION_TIME),
            // The deadline passed by the broker's clock. The local clock decides when to give up.
            Reason::DeadlineExceeded => true,
            _ => false,
        };

        if may_be_premature {
            RefusalAction::Retry { maybe_stored: false, retry_after: refusal.retry_after }
        } else {
            RefusalAction::of(refusal)
        }
    }

    /// Fails the batches whose deadline has passed, oldest first.
    pub(crate) fn expired(&mut self, clock: Clock, finish: &mut Vec<FinishedBatch>) {
        let entries = self.window.expired(clock.now);
        let unsent = self.batcher.expired(clock.now);
        let failures = Failures { queue: self, clock };
        finish.extend(entries.into_iter().map(|entry| failures.expired(entry)));
        finish.extend(unsent.into_iter().map(|pending| failures.expired_unsent(pending)));
    }

    /// Fails all unfinished batches. The queue can take more records afterwards.
    pub(crate) fn abort(&mut self, reason: &AbortReason, clock: Clock, finish: &mut Vec<FinishedBatch>) {
        let entries = self.window.give_up(clock.now, |_| true);
        let unsent: Vec<_> = std::iter::from_fn(|| self.batcher.take()).collect();
        let failures = Failures { queue: self, clock };

        for entry in entries {
            let uncertain = entry.is_uncertain();
            finish.push(failures.sealed(entry, |report| reason.error(uncertain, report)));
        }

        for pending in unsent {
            let uncertain = false;
            finish.push(failures.unsent(pending, |report| reason.error(uncertain, report)));
        }
    }

    /// The completions of all unfinished batches.
    pub(crate) fn completions(&self) -> impl Iterator<Item = &Arc<Completion>> {
        self.window.entries().map(|entry| &entry.batch.completion).chain(self.batcher.completions())
    }

    /// Whether a failure now would be the first since the last backoff. Batches in flight that fail together count as
    /// one failure.
    pub(crate) fn is_first_failure(&self) -> bool {
        self.window.is_steady()
    }

    pub(crate) fn report_context(&self, clock: Clock) -> ReportContext {
        ReportContext::new(self.topic.clone(), self.partition.get(), clock.now)
    }
}

#[cfg(test)]
mod tests;
