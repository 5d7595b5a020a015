//! The partition's only writer: one task that turns publishes into Raft entries, in order.
//!
//! It combines waiting publishes into one entry of up to [`limits::ENTRY_BYTES_TARGET`]. With few entries in flight it
//! proposes at once and adds no latency. With many, publishes accumulate into larger entries (see [`InflightLimiter`]).
//! Offsets and duplicates are decided by the pure [`busbar_machine::partition::Sequencer`].
//!
//! Invariants:
//! * Each publish gets exactly one response, in the order of the entries.
//! * A proposal carries a term whose first entry has been applied, so base offsets depend on nothing speculative except
//!   this leader's own proposals. When one of them fails, the rest are drained before the state is rebuilt.
//! * No publish waits for a stalled partition, such as one that has lost its quorum. It would hold node budget that the
//!   other partitions need.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use busbar_machine::partition::{Admission, Applied as PartitionApplied, EnvelopeLengths, PartitionMachine, Sequencer};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, ProducerEpoch, Reason, Refusal,
    batch::{self, BatchHeader, ChunkedBatch},
    limits,
};
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::{sync::OwnedSemaphorePermit, time::Sleep};

use super::Claims;
use crate::{
    admission::inflight::{InflightLimiter, InflightPermit},
    env::{Clock, Tasks, clock::deadline_after},
    raft::{Applied, Group, Leadership, LeadershipWatch, Proposal, ProposeError, Proposed},
    telemetry::metrics::{PartitionMetrics, ProposedEntry},
    util::channel::Receiver,
};

/// A partition without progress is declared stalled after one to two of these intervals.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a batch is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Whether an earlier attempt had already stored the batch.
    pub duplicate: bool,
}

/// The response to a publish.
pub type PublishResult = Result<Stored, Refusal>;

/// Lets the sender of a batch withdraw it. The sequencer checks it when it has reported every failure that could leave
/// an earlier batch unstored and this one stored.
pub trait Precondition: Send + Sync {
    /// Runs just before the batch gets its offsets. `now_ms` is the time in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// The response to the publish, which is then not stored.
    fn check(&self, header: &BatchHeader, now_ms: i64) -> Result<(), Refusal>;
}

/// A verified and admitted batch, queued for the sequencer.
pub struct Publish {
    /// The verified header. If the leader has read the records, it has their maximum timestamp.
    pub header: BatchHeader,
    /// The whole batch.
    pub batch: ChunkedBatch,
    /// The producer's digest of the record headers, stored after the batches; valid or empty.
    pub digest: Bytes,
    /// The producer's digest of the record keys, stored after the header digests; valid or empty.
    pub keys: Bytes,
    /// The batch is refused after this time, in milliseconds since the Unix epoch.
    pub deadline_unix_ms: Option<i64>,
    /// The batch is refused unless this holds.
    pub precondition: Option<Arc<dyn Precondition>>,
    /// Called once with the outcome.
    pub respond: Box<dyn FnOnce(PublishResult) + Send>,
    /// The bytes taken from the partition's and the node's budget, released on drop.
    pub permits: [OwnedSemaphorePermit; 2],
}

struct Waiter {
    stored: Stored,
    respond: Box<dyn FnOnce(PublishResult) + Send>,
    _permits: [OwnedSemaphorePermit; 2],
}

/// A batch of the entry being assembled.
struct Accepted {
    base_offset: Offset,
    batch: ChunkedBatch,
    digest: Bytes,
    keys: Bytes,
}

/// One entry in flight.
struct InFlight {
    proposed: Proposed,
    next_offset: Offset,
    waiters: Vec<Waiter>,
    sample: ProposedEntry,
    /// `None` once the waiters were failed because of a stall.
    permit: Option<InflightPermit>,
}

/// The sequencer's state.
#[allow(clippy::large_enum_variant, reason = "a partition has one, and it is not moved")]
enum Role {
    /// Another node is the leader, or there is none.
    Following,
    /// Elected, but this term's first entry is not applied yet: publishes wait in the queue.
    Preparing,
    Leading(Sequencer),
    /// A proposal failed: drain the entries in flight, then rebuild the state.
    Draining,
}

/// Detects a lack of progress. The timer is reset only when it fires: resetting it for each entry would cost more than
/// all other work on the entry here.
struct StallDetector {
    timer: Pin<Box<Sleep>>,
    /// Whether the partition made progress or was idle since the timer was set.
    has_progress: bool,
}

impl StallDetector {
    fn new() -> Self {
        Self { timer: Box::pin(tokio::time::sleep(STALL_TIMEOUT)), has_progress: true }
    }

    /// Resolves after a whole interval without progress. Cancel safe.
    async fn stalled(&mut self) {
        loop {
            self.timer.as_mut().await;
            self.timer.as_mut().reset(deadline_after(STALL_TIMEOUT));
            if !std::mem::replace(&mut self.has_progress, false) {
                return;
            }
        }
    }
}

pub(crate) struct SequencerTask {
    pub(crate) group: Arc<Group<PartitionMachine>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) claims: Arc<dyn Claims>,
    pub(crate) inflight: InflightLimiter,
    pub(crate) metrics: PartitionMetrics,
    pub(crate) publishes: Receiver<Publish>,
}

impl SequencerTask {
    /// Runs until the publish queue is closed, the group stops or `tasks` is cancelled, and then responds to all
    /// remaining publishes. The future must therefore not be dropped early.
    pub(crate) async fn run(mut self, tasks: Tasks) {
        let cancelled = tasks.cancelled();
        tokio::pin!(cancelled);
        let mut leadership = self.group.watch_leadership();
        let mut applied = self.group.shared().watch();
        let mut in_flight: VecDeque<InFlight> = VecDeque::new();
        let mut role = Role::Following;
        // A dequeued publish that did not fit into the last entry.
        let mut overflow: Option<Publish> = None;
        // While the partition is stalled, new publishes are refused.
        let (mut stall_detector, mut is_stalled) = (StallDetector::new(), false);
        loop {
            self.update_role(&mut role, &leadership, &in_flight);
            let may_take = match &role {
                Role::Following => true,
                Role::Leading(_) => self.inflight.has_capacity(in_flight.len()),
                Role::Preparing | Role::Draining => is_stalled,
            };
            let has_pending_work = !in_flight.is_empty() || matches!(role, Role::Preparing);
            is_stalled &= has_pending_work;
            stall_detector.has_progress |= !has_pending_work;
            if may_take && let Some(publish) = overflow.take() {
                overflow = self.take(publish, &mut role, &mut in_flight, &leadership).await;
                continue;
            }
            tokio::select! {
                biased;
                outcome = oldest_outcome(&mut in_flight), if !in_flight.is_empty() => {
                    stall_detector.has_progress = true;
                    self.on_outcome(outcome, &mut role, &mut in_flight, &leadership);
                }
                alive = leadership.changed() => if !alive { break },
                () = &mut cancelled => break,
                changed = applied.changed(), if matches!(role, Role::Preparing) => if changed.is_err() { break },
                publish = self.publishes.recv(), if may_take => match publish {
                    Some(publish) => overflow = self.take(publish, &mut role, &mut in_flight, &leadership).await,
                    None => break,
                },
                () = stall_detector.stalled(), if has_pending_work && !is_stalled => {
                    is_stalled = true;
                    self.fail_waiters(&mut role, &mut in_flight);
                }
            }
        }
        self.close(overflow, in_flight).await;
    }

    fn update_role(&self, role: &mut Role, leadership: &LeadershipWatch, in_flight: &VecDeque<InFlight>) {
        let now = leadership.current();
        let term = match role {
            _ if !now.is_self => {
                *role = Role::Following;
                return;
            }
            Role::Leading(sequencer) if sequencer.term() == now.term => return,
            _ => now.term,
        };
        // Entries of an earlier term must be resolved before offsets are stamped again.
        let ready = in_flight.is_empty() && self.group.shared().applied().at.term == term;
        *role = if ready {
            Role::Leading(Sequencer::new(&self.group.shared().read(), term))
        } else if in_flight.is_empty() {
            Role::Preparing
        } else {
            Role::Draining
        };
    }

    /// Proposes `first` and other queued publishes as one entry. Returns a publish that did not fit.
    async fn take(
        &mut self,
        first: Publish,
        role: &mut Role,
        in_flight: &mut VecDeque<InFlight>,
        leadership: &LeadershipWatch,
    ) -> Option<Publish> {
        let Role::Leading(sequencer) = role else {
            (first.respond)(Err(not_leader(leadership.current())));
            return None;
        };
        let now_ms = self.clock.unix_ms();
        let mut body = Vec::new();
        let mut body_bytes = 0;
        let mut waiters = Vec::new();
        let mut next = Some(first);
        let mut overflow = None;
        while let Some(publish) = next.take() {
            let bytes = publish.batch.len() + publish.digest.len() + publish.keys.len();
            if !waiters.is_empty() && body_bytes + bytes > limits::ENTRY_BYTES_TARGET {
                overflow = Some(publish);
                break;
            }
            let BatchHeader { producer_id, producer_epoch, .. } = publish.header;
            let replaced_by = self.claims.replaced_by(producer_id, producer_epoch);
            if let Some(accepted) = admit(sequencer, publish, (now_ms, replaced_by), in_flight, &mut waiters) {
                body_bytes += bytes;
                body.push(accepted);
            }
            next = self.publishes.try_recv().ok();
        }
        let Some(head) = sequencer.seal(now_ms) else { return overflow };
        let time_ms = head.max_timestamp_ms().unwrap_or(now_ms);
        let next_offset = head.end_offset().unwrap_or_default();
        let proposal = assemble(&head.encode(), &body, body_bytes, sequencer.leader_epoch(), next_offset, time_ms);
        let term = sequencer.term();
        let sample = self.metrics.start_entry(body.iter().map(|accepted| accepted.batch.len()).sum());
        match self.group.propose_in(proposal, term).await {
            Ok(proposed) => {
                if planted(Bug::AckOnLeader) {
                    waiters.drain(..).for_each(|waiter| (waiter.respond)(Ok(waiter.stored)));
                }
                let permit = Some(self.inflight.acquire());
                in_flight.push_back(InFlight { proposed, next_offset, waiters, sample, permit });
            }
            Err(error) => {
                let refusal = refusal(&error, leadership.current());
                waiters.into_iter().for_each(|waiter| (waiter.respond)(Err(refusal.clone())));
                *role = Role::Draining;
            }
        }
        overflow
    }

    fn on_outcome(
        &self,
        outcome: Result<(busbar_proto::LogPosition, Applied), ProposeError>,
        role: &mut Role,
        in_flight: &mut VecDeque<InFlight>,
        leadership: &LeadershipWatch,
    ) {
        let Some(entry) = in_flight.pop_front() else { return };
        let result = match outcome {
            Ok((at, Applied::Partition(PartitionApplied::Stored { base_offset, next_offset, .. }))) => {
                assert!(
                    next_offset == entry.next_offset,
                    "entry {at} ended at {next_offset}, not where it was stamped"
                );
                self.metrics.record_stored(entry.sample, next_offset.distance_from(base_offset));
                if let Role::Leading(sequencer) = role {
                    sequencer.committed(at, next_offset);
                }
                Ok(())
            }
            Ok((at, other)) => {
                tracing::warn!(group = %self.group.id(), %at, ?other, "an entry was rejected; producers may retry");
                Err(Refusal::new(Reason::NotLeader, "an earlier publish to this partition failed: retry")
                    .led_by(leadership.current().leader))
            }
            Err(error) => Err(refusal(&error, leadership.current())),
        };
        if result.is_err() && matches!(role, Role::Leading(_)) {
            *role = Role::Draining;
        }
        for waiter in entry.waiters {
            (waiter.respond)(result.clone().map(|()| waiter.stored));
        }
    }

    /// Fails the waiters of all entries in flight, because the stall may last indefinitely. The entries may still
    /// commit; a retry then returns their offsets.
    fn fail_waiters(&self, role: &mut Role, in_flight: &mut VecDeque<InFlight>) {
        if !in_flight.is_empty() {
            let group = self.group.id();
            tracing::warn!(%group, "nothing was stored for {STALL_TIMEOUT:?}: check that a quorum of replicas is up");
        }
        for entry in in_flight.iter_mut() {
            // The entry may stay until another node is back, and causes no work until then.
            entry.permit = None;
            for waiter in entry.waiters.drain(..) {
                (waiter.respond)(Err(refusal(&ProposeError::Unknown, Leadership::default())));
            }
        }
        if matches!(role, Role::Leading(_)) {
            *role = Role::Draining;
        }
    }

    async fn close(&mut self, overflow: Option<Publish>, mut in_flight: VecDeque<InFlight>) {
        self.publishes.close();
        let stopping = || Refusal::new(Reason::ShuttingDown, "this node is stopping or the partition has moved: retry");
        if let Some(publish) = overflow {
            (publish.respond)(Err(stopping()));
        }
        while let Ok(publish) = self.publishes.try_recv() {
            (publish.respond)(Err(stopping()));
        }
        // This node may never learn their outcome, and the error says so.
        for entry in in_flight.drain(..) {
            for waiter in entry.waiters {
                (waiter.respond)(Err(refusal(&ProposeError::Unknown, Leadership::default())));
            }
        }
    }
}

/// The outcome of the oldest entry in flight. Cancel safe.
async fn oldest_outcome(
    in_flight: &mut VecDeque<InFlight>,
) -> Result<(busbar_proto::LogPosition, Applied), ProposeError> {
    match in_flight.front_mut() {
        Some(entry) => entry.proposed.outcome().await,
        None => std::future::pending().await,
    }
}

/// Checks one publish and returns the bytes to store if it is accepted. Otherwise it has had its response, or waits for
/// the entry that it duplicates.
fn admit(
    sequencer: &mut Sequencer,
    publish: Publish,
    (now_ms, replaced_by): (i64, Option<ProducerEpoch>),
    in_flight: &mut VecDeque<InFlight>,
    waiters: &mut Vec<Waiter>,
) -> Option<Accepted> {
    let Publish { header, batch, digest, keys, deadline_unix_ms, precondition, respond, permits } = publish;
    if deadline_unix_ms.is_some_and(|deadline| deadline < now_ms) {
        respond(Err(Refusal::new(Reason::DeadlineExceeded, "the publish's deadline passed before it was stored")));
        return None;
    }
    if let Some(Err(refusal)) = precondition.map(|precondition| precondition.check(&header, now_ms)) {
        respond(Err(refusal));
        return None;
    }
    let waiter = |base_offset, duplicate, respond| Waiter {
        stored: Stored { base_offset, duplicate },
        respond,
        _permits: permits,
    };
    let length = |bytes: &Bytes| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let envelope = EnvelopeLengths { digest_bytes: length(&digest), key_bytes: length(&keys) };
    match sequencer.admit_unless(&header, envelope, replaced_by) {
        Admission::Accept { base_offset } => {
            waiters.push(waiter(base_offset, false, respond));
            Some(Accepted { base_offset, batch, digest, keys })
        }
        Admission::DuplicateStored { base_offset } => {
            respond(Ok(Stored { base_offset, duplicate: true }));
            None
        }
        Admission::DuplicateInFlight { base_offset } => {
            let waiter = waiter(base_offset, true, respond);
            match in_flight.iter_mut().find(|entry| base_offset < entry.next_offset) {
                Some(entry) => entry.waiters.push(waiter),
                None => waiters.push(waiter), // it is in the entry being assembled
            }
            None
        }
        Admission::Reject(refusal) => {
            respond(Err(refusal));
            None
        }
    }
}

/// Builds one payload from the entry head, the stamped batches and their digests. Apart from small chunks of a late
/// message, this is the leader's only copy of the records between the client connection and the journal.
fn assemble(
    head: &[u8],
    body: &[Accepted],
    body_bytes: usize,
    leader_epoch: i32,
    end: Offset,
    time_ms: i64,
) -> Proposal {
    let mut payload = BytesMut::with_capacity(head.len() + body_bytes);
    payload.put_slice(head);
    for Accepted { base_offset, batch, .. } in body {
        let start = payload.len();
        batch.put_to(&mut payload);
        batch::stamp(&mut payload[start..], *base_offset, leader_epoch);
    }
    body.iter().for_each(|accepted| payload.put_slice(&accepted.digest));
    body.iter().for_each(|accepted| payload.put_slice(&accepted.keys));
    let head_len = u32::try_from(head.len()).unwrap_or(u32::MAX);
    Proposal { mark: end.get(), time_ms, head_len, payload: payload.freeze() }
}

/// The error for a publish to a node that is not the leader.
pub(crate) fn not_leader(now: Leadership) -> Refusal {
    match now.leader.filter(|_| !now.is_self) {
        Some(leader) => {
            Refusal::new(Reason::NotLeader, format!("node {leader} leads this partition")).led_by(Some(leader))
        }
        None => no_leader(),
    }
}

/// The error for a request while there is no leader.
pub(crate) fn no_leader() -> Refusal {
    Refusal::new(Reason::NoLeader, "the partition has no leader now; an election takes about a second: retry")
        .retry_after(Duration::from_millis(50))
}

/// The error for a failed proposal.
pub(crate) fn refusal(error: &ProposeError, now: Leadership) -> Refusal {
    match error {
        ProposeError::NotLeader { leader } => not_leader(Leadership { leader: leader.or(now.leader), ..now }),
        ProposeError::NoQuorum => no_leader(),
        ProposeError::Unknown => Refusal::new(
            Reason::OutcomeUnknown,
            "leadership was lost before the outcome was known: an idempotent producer may retry",
        ),
        ProposeError::Stopped(why) => {
            Refusal::new(Reason::OutcomeUnknown, format!("the partition stopped on this node: {why}"))
        }
    }
}
