//! The only writer of a Raft group's partitions: one task that turns publishes and markers into Raft entries, in order.
//!
//! Waiting publishes merge into one entry of up to [`limits::ENTRY_BYTES_TARGET`]. With few entries in flight the task
//! proposes at once and adds no latency. With many, publishes accumulate into larger entries (see [`InflightLimiter`]).
//! In a shared group, an entry has the publishes of all partitions.
//!
//! The leader assigns offsets before earlier entries have committed, so its state is *speculative*.
//!
//! Invariants:
//! * Each publish gets exactly one response, in the order of the entries.
//! * A proposal carries a term whose first entry has been applied, so base offsets depend on nothing speculative except
//!   this leader's own proposals. When one of them fails, the rest are drained before the state is rebuilt.
//! * No publish waits for a stalled partition, such as one that has lost its quorum. It would hold node budget that the
//!   other partitions need.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use busbar_machine::partition::{Applied as PartitionApplied, Sequencer, SetMachine, Slot, SlotMap};
use busbar_planted::{Bug, planted};
use busbar_proto::{
    Offset, Reason, Refusal, Term,
    batch::BatchHeader,
    latency::LatencyEstimator,
    limits,
    once::{Match, Once},
};
use tokio::time::{Instant, Sleep};

use super::{
    Claims,
    conditions::OpenLookups,
    open_entry::{OpenEntry, ProposedSection},
    request::Request,
};
use crate::{
    admission::inflight::{InflightLimiter, InflightPermit},
    env::{
        Clock, Tasks,
        clock::{deadline_after, timer_now},
    },
    raft::{Applied, Group, Leadership, LeadershipWatch, ProposeError, Proposed},
    telemetry::metrics::{PartitionMetrics, ProposedEntry},
    util::{channel::Receiver, when_woken::WhenWoken},
};

/// A partition without progress is declared stalled after one to two of these intervals.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// This many small publishes in the queue suggest that their stream has more.
const BURST_PUBLISHES: usize = 8;
const BURST_BATCH_BYTES_MAX: usize = 16 << 10;
const BURST_YIELDS_MAX: usize = 8;

/// Where a batch is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// Whether this attempt has stored nothing: an earlier one had, or it was a lookup.
    pub duplicate: bool,
    /// Only a batch with an idempotency key can be other than equal.
    pub found: Match,
    /// The time that the leader gave the batch's records, if the topic asks for that. The sequencer knows none for a
    /// duplicate.
    pub append_time_ms: Option<i64>,
}

/// The response to a publish.
pub type PublishResult = Result<Stored, Refusal>;

/// Lets the sender of a batch withdraw the batch. The sequencer checks the precondition only after reporting every
/// failure that could leave an earlier batch unstored and this one stored.
pub trait Precondition: Send + Sync {
    /// Runs just before the batch gets its offsets. `now_ms` is the time in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// The response to the publish, which is then not stored.
    fn check(&self, header: &BatchHeader, now_ms: i64) -> Result<(), Refusal>;

    /// Runs next if the batch has a sequence above 0 and its producer is unknown. Without a precondition that is a gap.
    /// If the partition `has_new_leader`, an earlier batch may be in flight to the previous leader.
    ///
    /// # Errors
    /// As [`Self::check`].
    fn check_resume(&self, header: &BatchHeader, has_new_leader: bool) -> Result<(), Refusal>;

    /// The ids that must be unused, if the batch has an idempotency key. They are looked up before the checks.
    fn once(&self) -> Option<&Once> {
        None
    }
}

/// One entry in flight.
pub(super) struct InFlight {
    proposed: Proposed,
    proposed_at: Instant,
    pub(super) sections: Vec<ProposedSection>,
    /// The length of the entry's batches.
    bytes: usize,
    sample: ProposedEntry,
    /// `None` once the waiters were failed because of a stall.
    permit: Option<InflightPermit>,
}

impl InFlight {
    fn fail(&mut self, refusal: &Refusal) {
        self.sections.iter_mut().for_each(|section| section.respond(Err(refusal)));
    }
}

/// The leader's speculative state for one term.
struct Speculation {
    term: Term,
    /// The group's running count of records after the entries in flight.
    mark: u64,
    /// The partitions that have had a publish. The others have nothing in flight.
    sequencers: SlotMap<Slot, Sequencer>,
    /// The time from proposal to outcome. Only a shared group measures it.
    latency: LatencyEstimator,
    /// The entries that a shared group has committed since no publish was in flight or queued.
    entries_since_idle: u32,
    /// Whether any sequencer may have recent keys.
    has_recent_keys: bool,
}

/// The sequencer's state.
enum Role {
    /// Another node is the leader, or there is none.
    Following,
    /// Elected, but this term's first entry is not applied yet: publishes wait in the queue.
    Preparing,
    Leading(Speculation),
    /// A proposal failed: drain the entries in flight, then rebuild the state.
    Draining,
}

impl Role {
    fn stop_speculating(&mut self) {
        if matches!(self, Self::Leading(_)) {
            *self = Self::Draining;
        }
    }
}

/// Detects a lack of progress. The timer is reset only when it fires: resetting it for each entry would cost more than
/// all other work on the entry here.
struct StallDetector {
    timer: WhenWoken<Sleep>,
    /// Whether the partition made progress or was idle since the timer was set.
    has_progress: bool,
}

impl StallDetector {
    fn new() -> Self {
        Self { timer: WhenWoken::new(tokio::time::sleep(STALL_TIMEOUT)), has_progress: true }
    }

    /// Resolves after a whole interval without progress. Cancel safe.
    async fn stalled(&mut self) {
        loop {
            (&mut self.timer).await;
            self.timer.modify().reset(deadline_after(STALL_TIMEOUT));
            if !std::mem::replace(&mut self.has_progress, false) {
                return;
            }
        }
    }
}

pub(crate) struct SequencerTask {
    pub(crate) group: Arc<Group<SetMachine>>,
    /// The number of partitions in the group.
    pub(crate) set_size: u32,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) claims: Arc<dyn Claims>,
    pub(crate) lookups: Arc<OpenLookups>,
    pub(crate) inflight: InflightLimiter,
    pub(crate) metrics: PartitionMetrics,
    pub(crate) requests: Receiver<Request>,
}

impl SequencerTask {
    /// Runs until the publish queue is closed, the group stops or `tasks` is cancelled, and then responds to all
    /// remaining publishes. The future must therefore not be dropped early.
    pub(crate) async fn run(mut self, tasks: Tasks) {
        let mut cancelled = WhenWoken::new(tasks.cancelled());
        let mut leadership = self.group.watch_leadership();
        let mut applied = self.group.machine().watch();
        let mut in_flight: VecDeque<InFlight> = VecDeque::new();
        let mut role = Role::Following;

        // A dequeued publish that did not fit into the last entry.
        let mut overflow: Option<Request> = None;
        // While the partition is stalled, new publishes are refused.
        let mut stall_detector = StallDetector::new();
        let mut is_stalled = false;

        loop {
            // During a leader transfer, publishes wait until their refusal can name the next leader. An earlier refusal
            // would make the client back off for longer than the transfer takes.
            let successor_deadline = self.group.successor_deadline();
            self.update_role(&mut role, &leadership, &in_flight);
            if let Role::Leading(Speculation { sequencers, has_recent_keys, .. }) = &mut role
                && *has_recent_keys
            {
                *has_recent_keys = self.lookups.forget_unneeded(sequencers);
            }
            // Only a leader keeps its entries in the page cache when they move to segments.
            self.group.log().expect_readers(!matches!(role, Role::Following));
            let pipeline_at = self.pipeline_at(&role, &in_flight);

            let may_take = successor_deadline.is_none() && self.is_ready(&role, &in_flight, pipeline_at, is_stalled);

            // An idle partition is not stalled.
            let has_pending_work = !in_flight.is_empty() || matches!(role, Role::Preparing);
            if !has_pending_work {
                is_stalled = false;
                stall_detector.has_progress = true;
            }

            // The overflow goes before the queue, to keep the order of publishes.
            if may_take && let Some(request) = overflow.take() {
                overflow = self.take(request, &mut role, &mut in_flight, &leadership).await;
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
                // A new leader waits for the first entry of its term.
                changed = applied.changed(), if matches!(role, Role::Preparing) => if changed.is_err() { break },
                request = self.requests.recv(), if may_take => match request {
                    // A leader transfer has begun during the wait, so the request is held back.
                    Some(request) if self.group.successor_deadline().is_some() => overflow = Some(request),
                    Some(request) => {
                        if self.set_size > 1 && request.bytes() <= BURST_BATCH_BYTES_MAX {
                            wait_for_burst(&self.requests, request.bytes()).await;
                        }
                        overflow = self.take(request, &mut role, &mut in_flight, &leadership).await;
                    }
                    None => break,
                },
                // Look again when the transfer times out, or when a further entry may be pipelined.
                () = sleep_until(successor_deadline.or(pipeline_at)), if !may_take => {}
                () = stall_detector.stalled(), if has_pending_work && !is_stalled => {
                    is_stalled = true;
                    self.fail_waiters(&mut role, &mut in_flight);
                }
            }
        }
        self.close(overflow, in_flight).await;
    }

    /// Whether the next request can be dealt with now: a leader proposes it, and every other role refuses it. A node
    /// that is about to lead lets requests wait, unless the partition is stalled.
    fn is_ready(
        &self,
        role: &Role,
        in_flight: &VecDeque<InFlight>,
        pipeline_at: Option<Instant>,
        is_stalled: bool,
    ) -> bool {
        match role {
            Role::Following => true,
            Role::Leading(_) => self.has_capacity(in_flight) || pipeline_at.is_some_and(|at| at <= timer_now()),
            Role::Preparing | Role::Draining => is_stalled,
        }
    }

    fn has_capacity(&self, in_flight: &VecDeque<InFlight>) -> bool {
        let last_bytes = in_flight.back().map_or(0, |last| last.bytes);
        match self.set_size {
            1 => self.inflight.has_capacity(in_flight.len()),
            _ => self.inflight.has_shared_capacity(in_flight.len(), last_bytes, self.group.log().is_beside_backlog()),
        }
    }

    /// When a shared group may propose without waiting for its entries in flight, if distance is what delays them.
    fn pipeline_at(&self, role: &Role, in_flight: &VecDeque<InFlight>) -> Option<Instant> {
        let Role::Leading(speculation) = role else { return None };
        let newest = in_flight.back()?;
        let round_trip = speculation.latency.unloaded_round_trip()?;
        let interval =
            self.inflight.pipelining_interval(in_flight.len(), round_trip, speculation.entries_since_idle)?;

        Some(newest.proposed_at + interval)
    }

    fn update_role(&self, role: &mut Role, leadership: &LeadershipWatch, in_flight: &VecDeque<InFlight>) {
        let Leadership { is_self, term, .. } = leadership.current();
        if !is_self {
            *role = Role::Following;
            return;
        }
        if matches!(role, Role::Leading(speculation) if speculation.term == term) {
            return;
        }

        // Entries of an earlier term must be resolved before offsets are stamped again.
        let ready = in_flight.is_empty() && self.group.machine().applied().at.term == term;
        *role = if ready {
            Role::Leading(Speculation {
                term,
                mark: self.group.mark(),
                sequencers: SlotMap::default(),
                latency: LatencyEstimator::default(),
                entries_since_idle: 0,
                has_recent_keys: false,
            })
        } else if in_flight.is_empty() {
            Role::Preparing
        } else {
            Role::Draining
        };
    }

    /// Proposes `first` and other queued publishes as one entry. Returns a publish that did not fit.
    async fn take(
        &mut self,
        first: Request,
        role: &mut Role,
        in_flight: &mut VecDeque<InFlight>,
        leadership: &LeadershipWatch,
    ) -> Option<Request> {
        let Role::Leading(Speculation { term, mark, sequencers, has_recent_keys, .. }) = role else {
            first.refuse(not_leader(leadership.current()));
            return None;
        };

        let term = *term;
        let now_ms = self.clock.unix_ms();
        if sequencers.is_empty() {
            *mark = self.group.mark(); // a restore has appended without the sequencer
        }

        // Every leader after the first counts as new, without a time limit: a client may wait for the previous leader
        // as long as it likes.
        let is_new_leader = term.get() > 1;
        let new_sequencer = |slot: Slot| self.group.machine().read().sequencer(slot, self.set_size, term);

        let mut entry = OpenEntry::default();
        let mut next = Some(first);
        let mut overflow = None;
        while let Some(request) = next.take() {
            if entry.body_bytes > 0 && entry.body_bytes + request.bytes() > limits::ENTRY_BYTES_TARGET {
                overflow = Some(request);
                break;
            }

            match request {
                Request::Publish(publish) => {
                    *has_recent_keys |= publish.keyed.is_some();
                    let replaced_by =
                        self.claims.replaced_by(publish.header.producer_id, publish.header.producer_epoch);
                    let sequencer = sequencers.get_or_insert_with(publish.slot, || new_sequencer(publish.slot));
                    entry.admit(sequencer, publish, (now_ms, replaced_by, is_new_leader), in_flight);
                }
                Request::Markers(markers) => {
                    for (slot, marker, respond) in markers {
                        let sequencer = sequencers.get_or_insert_with(slot, || new_sequencer(slot));
                        entry.admit_marker(sequencer, (slot, marker, respond), now_ms, in_flight);
                    }
                }
                Request::Expiries(expiries, respond, permits) => {
                    *has_recent_keys = true;
                    let slot = expiries.slot();
                    let sequencer = sequencers.get_or_insert_with(slot, || new_sequencer(slot));
                    entry.admit_expiries(sequencer, (expiries, respond, permits), (now_ms, &self.metrics), in_flight);
                }
            }
            next = self.requests.try_recv().ok();
        }

        *mark = mark.saturating_add(entry.records);
        let bytes = entry.batch_bytes;
        let Some((proposal, mut sections)) = entry.seal(sequencers, self.set_size, *mark, now_ms) else {
            return overflow;
        };

        let sample = self.metrics.start_entry(bytes);
        match self.group.propose_in(proposal, term).await {
            Ok(proposed) => {
                // `AckOnLeader` is a deliberate bug for the simulator's self-test.
                if planted(Bug::AckOnLeader) {
                    sections.iter_mut().for_each(|section| section.respond(Ok(())));
                }
                in_flight.push_back(InFlight {
                    proposed,
                    proposed_at: timer_now(),
                    sections,
                    bytes,
                    sample,
                    permit: Some(self.inflight.acquire()),
                });
            }
            Err(error) => {
                let refusal = refusal(&error, leadership.current());
                sections.iter_mut().for_each(|section| section.respond(Err(&refusal)));
                *role = Role::Draining;
            }
        }
        overflow
    }

    /// Responds to the publishes of the oldest entry in flight. After a failure, the offsets of later entries may be
    /// wrong, so the sequencer stops proposing until those entries are drained.
    fn on_outcome(
        &self,
        outcome: Result<(busbar_proto::LogPosition, Applied), ProposeError>,
        role: &mut Role,
        in_flight: &mut VecDeque<InFlight>,
        leadership: &LeadershipWatch,
    ) {
        let Some(mut entry) = in_flight.pop_front() else { return };
        let (at, results) = match outcome {
            Ok((at, Applied::Partition(applied))) => (at, applied.sections),
            Ok((at, other)) => unreachable!("entry {at} has records, and was applied as {other:?}"),
            Err(error) => {
                role.stop_speculating();
                return entry.fail(&refusal(&error, leadership.current()));
            }
        };

        assert!(results.len() == entry.sections.len(), "entry {at} was not applied as it was proposed");

        if self.set_size > 1
            && let Role::Leading(speculation) = role
        {
            let now = timer_now();
            speculation.latency.record(now - entry.proposed_at, now.into_std());

            let is_idle = in_flight.is_empty() && self.requests.queued() == 0;
            speculation.entries_since_idle = if is_idle { 0 } else { speculation.entries_since_idle.saturating_add(1) };
        }

        let stored = |result: &PartitionApplied| match *result {
            PartitionApplied::Stored { base_offset, next_offset, .. } => Some(next_offset.distance_from(base_offset)),
            _ => None,
        };

        if let Some(records) = results.iter().filter_map(stored).reduce(u64::saturating_add) {
            self.metrics.record_stored(entry.sample, records);
        }

        for (section, result) in entry.sections.iter_mut().zip(results) {
            let PartitionApplied::Stored { next_offset, .. } = result else {
                tracing::warn!(group = %self.group.id(), %at, ?result, "an entry was rejected; producers may retry");
                role.stop_speculating();
                let refusal = Refusal::new(Reason::NotLeader, "an earlier publish to this partition failed: retry");
                section.respond(Err(&refusal.led_by(leadership.current().leader)));
                continue;
            };

            assert!(next_offset == section.next_offset, "entry {at} ended at {next_offset}, not where it was stamped");
            if let Role::Leading(speculation) = role
                && let Some(sequencer) = speculation.sequencers.get_mut(section.slot)
            {
                sequencer.committed(at, next_offset);
            }
            section.respond(Ok(()));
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
            entry.fail(&refusal(&ProposeError::Unknown, Leadership::default()));
        }
        role.stop_speculating();
    }

    async fn close(&mut self, overflow: Option<Request>, mut in_flight: VecDeque<InFlight>) {
        self.requests.close();
        let stopping = || Refusal::new(Reason::ShuttingDown, "this node is stopping or the partition has moved: retry");
        if let Some(request) = overflow {
            request.refuse(stopping());
        }
        while let Ok(request) = self.requests.try_recv() {
            request.refuse(stopping());
        }
        // This node may never learn their outcome, and the error says so.
        in_flight.iter_mut().for_each(|entry| entry.fail(&refusal(&ProposeError::Unknown, Leadership::default())));
    }
}

/// Lets other tasks queue the rest of a burst, up to about an entry. Tokio interrupts a stream every few dozen
/// publishes. Each such piece would become an entry, or wait a round trip behind a small one.
async fn wait_for_burst(publishes: &Receiver<Request>, bytes_each: usize) {
    let mut before = 0;
    for _ in 0..BURST_YIELDS_MAX {
        let queued = publishes.queued();
        if queued < before + BURST_PUBLISHES || queued * bytes_each >= limits::ENTRY_BYTES_TARGET {
            return;
        }
        before = queued;
        tokio::task::yield_now().await;
    }
}

/// Never resolves without a deadline. Cancel safe.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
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

/// See [`super::PartitionSet::require_leading`].
pub(super) fn require_leading(group: &Group<SetMachine>) -> Result<(), Refusal> {
    let leadership = group.leadership();
    if !leadership.is_self {
        return Err(not_leader(leadership));
    }
    if group.machine().applied().at.term != leadership.term {
        return Err(no_leader());
    }
    group.require_one_history()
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
