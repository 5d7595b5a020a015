//! One partition assigned to this member: its reader, its lifecycle stage, and its window. To *settle* a delivery is to
//! ack, nack or reject it.
//!
//! ```text
//!  [ opening ] --open--> [ active ] --revoke--> [ revoking ] --seal--> [ sealed ] --close--> [ closed ]
//!                            ^----- keep -------------'--------------------'
//! ```
//! Invariants: records are delivered only while the partition is active. They can be settled until it is sealed, so the
//! last commit covers every settlement. Refused commits are retried with backoff.

mod buffered;
pub(super) mod dedup;
mod due;
mod erasures;
pub(super) mod keyless_warning;
mod loss;
pub(super) mod options;
pub(super) mod probe;
pub(super) mod reader;
pub(super) mod solo;
pub(super) mod timers;
pub(super) mod twin;

use std::{
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use busbar_delivery::{
    age_limit::AgeLimit,
    window::{Clock, DeliveryId, Snapshot, Stale, Successors, Window},
};
use busbar_proto::{
    Offset,
    backoff::Backoff,
    ops::{RecordInspection, RecordStage},
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::{
    options::ReadOptions,
    reader::{BufferedRecord, PartitionReader},
    solo::SoloAccess,
    twin::Twin,
};
use super::{
    control::{DeliveryEvent, Settlement, TopicControl, Turn},
    error::SettleError,
    member::assignment_diff::Claim,
    removed::RemovedRecords,
    stored_offsets::Tracker,
};
use crate::{
    cluster::watch::TopicWatch,
    consumer::{ConsumedRecord, Core, FetchedBatch, LogStart, ReportedErasures, opening::AssignmentEpoch},
    error::ConsumeError,
};

/// The backoff between commits that are refused with a non-retryable error.
const REFUSED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// The minimum delay after a refused commit.
const REFUSED_DELAY_MIN: Duration = Duration::from_secs(1);

/// How long a revoked partition waits for the application to settle its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RevokeTimeouts {
    /// For any record.
    pub(super) settle: Duration,
    /// For a record whose lease was extended and has not expired.
    pub(super) renewed: Duration,
}

impl RevokeTimeouts {
    /// When a partition that was revoked at `since` is released with unsettled records.
    fn deadline(self, since: Instant, renewed_until: Option<Instant>) -> Instant {
        let usual_deadline = since + self.settle;
        let renewal_limit = since + self.renewed;
        match renewed_until {
            Some(lease_end) => usual_deadline.max(lease_end.min(renewal_limit)),
            None => usual_deadline,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Active,
    Revoking { since: Instant, timeouts: RevokeTimeouts, sealed: bool },
    Closed,
}

impl Stage {
    /// When the committer must check the partition without being woken: the partition is being revoked, or it has a
    /// refused commit to retry. `release_at` is [`Inner::release_at`].
    fn check_at(
        self,
        now: Instant,
        release_at: Option<Instant>,
        dirty: bool,
        retry_at: Option<Instant>,
    ) -> Option<Instant> {
        match self {
            Self::Revoking { .. } => {
                let last_commit_at = release_at.unwrap_or(now);
                match retry_at {
                    Some(retry_at) => Some(last_commit_at.max(retry_at)),
                    None => Some(last_commit_at),
                }
            }
            Self::Active if dirty => retry_at,
            Self::Active | Self::Closed => None,
        }
    }
}

/// The application's hook `before_revoke`, which runs after the last settlement and before the partition is sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RevokeHook {
    Absent,
    NotStarted,
    Running { until: Instant },
    Ended,
}

#[derive(Debug)]
struct Inner {
    stage: Stage,
    revoke_hook: RevokeHook,
    reader: Option<PartitionReader>,
    /// Counts consecutive refused commits. `retry_at` is the earliest time for the next attempt.
    refused: Backoff,
    retry_at: Option<Instant>,
}

impl Inner {
    /// When the partition is released at the latest, if its revocation waits for unsettled records or the hook.
    fn release_at(&self) -> Option<Instant> {
        let Stage::Revoking { since, timeouts, sealed: false } = self.stage else { return None };
        if let RevokeHook::Running { until } = self.revoke_hook {
            return Some(until);
        }

        let PartitionReader { window, dispatcher, .. } = self.reader.as_ref()?;
        (window.unsettled() > 0 || dispatcher.duplicate_lease_end().is_some())
            .then(|| timeouts.deadline(since, window.renewed_until()))
    }

    /// The reader, as long as deliveries can be settled.
    fn unsealed(&mut self) -> Option<&mut PartitionReader> {
        let sealed = matches!(self.stage, Stage::Closed | Stage::Revoking { sealed: true, .. });
        self.reader.as_mut().filter(|_| !sealed)
    }
}

/// A partition, from its assignment until it is released or lost.
#[derive(Debug)]
pub(crate) struct AssignedPartition {
    pub(super) assignment_epoch: AssignmentEpoch,
    pub(super) claim: Claim,
    pub(super) topic: Arc<str>,
    /// For a partition of the group's replay topic: the original topic.
    pub(super) origin: Option<Arc<str>>,
    twin: Twin,
    pub(super) control: Arc<TopicControl>,
    pub(super) log_start: LogStart,
    pub(super) erasures: ReportedErasures,
    /// Cancelled when the partition is released or lost.
    pub(super) closed: CancellationToken,
    /// Set before the partition opens, if the application stores its offset.
    tracker: OnceLock<Arc<Tracker>>,
    /// Whether the application was last told that the member has the partition.
    pub(super) is_announced: AtomicBool,
    inner: Mutex<Inner>,
}

/// The result of asking a partition for a record.
#[derive(Debug)]
pub(super) enum Next {
    Record(DeliveryId, Arc<ConsumedRecord>, Vec<DeliveryEvent>),
    /// The topic's breaker allows one probe, which any of its partitions may deliver.
    ProbeDue,
    Error(ConsumeError),
    /// A trim or retention removed records. The partition may have more to deliver.
    Removed(RemovedRecords),
    /// No record is available until the next wakeup, or until this time.
    Nothing(Option<Instant>),
}

/// Changes in a partition that the member's tasks and counters must learn of.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PartitionEvents {
    /// There is something to commit.
    pub(super) dirty: bool,
    /// A delivery is waiting for that commit.
    pub(super) urgent: bool,
    /// Records are waiting to be dead-lettered.
    pub(super) pending_dlq: bool,
    /// Leases that expired.
    pub(super) leases: u64,
    /// Records that the filter does not match.
    pub(super) filtered: u64,
    /// Time headers that could not be parsed.
    pub(super) malformed: u64,
    /// Records dropped as duplicates.
    pub(super) duplicates: u64,
    /// Records dropped because they expired.
    pub(super) expired: u64,
    /// Timers dropped because they were replaced or cancelled.
    pub(super) replaced: u64,
    /// Records dropped because a trim or retention removed them.
    pub(super) removed: u64,
    /// Reads of due records that were put off.
    pub(super) deferred_rescans: u64,
}

/// A commit that is due for a partition.
#[derive(Debug)]
pub(super) struct DueCommit {
    /// `None` if the partition was never opened.
    pub(super) snapshot: Option<Snapshot>,
    /// The partition is released after this commit.
    pub(super) last: bool,
}

impl AssignedPartition {
    pub(super) fn new(
        assignment_epoch: AssignmentEpoch,
        claim: Claim,
        topic: Arc<str>,
        origin: Option<Arc<str>>,
        control: Arc<TopicControl>,
        has_revoke_hook: bool,
    ) -> Self {
        let revoke_hook = if has_revoke_hook { RevokeHook::NotStarted } else { RevokeHook::Absent };
        let inner = Inner { stage: Stage::Active, revoke_hook, reader: None, refused: REFUSED_BACKOFF, retry_at: None };
        let closed = CancellationToken::new();
        Self {
            assignment_epoch,
            claim,
            topic,
            origin,
            twin: Twin::default(),
            control,
            log_start: LogStart::default(),
            erasures: ReportedErasures::default(),
            closed,
            tracker: OnceLock::new(),
            is_announced: AtomicBool::new(false),
            inner: Mutex::new(inner),
        }
    }

    pub(super) fn track(&self, tracker: Arc<Tracker>) {
        self.tracker.get_or_init(|| tracker);
    }

    pub(super) fn tracker(&self) -> Option<&Tracker> {
        self.tracker.get().map(Arc::as_ref)
    }

    /// After a failed delivery, waits until the stored offset is confirmed or the partition is closed.
    pub(super) async fn confirm_stored_offset(&self) {
        if let Some(tracker) = self.tracker()
            && self.with_window(|window| self.doubts_stored_offset(window)) == Some(true)
        {
            self.closed.run_until_cancelled(tracker.confirmed()).await;
        }
    }

    fn doubts_stored_offset(&self, window: &Window<BufferedRecord>) -> bool {
        self.tracker().is_some_and(|tracker| tracker.is_in_doubt(|id| window.is_leased(id.offset, id.delivery)))
    }

    /// The topic that the application sees, and whose policies and dead letters apply.
    pub(super) fn source(&self) -> &Arc<str> {
        self.origin.as_ref().unwrap_or(&self.topic)
    }

    /// The id of [`Self::source`]. A partition of a replay topic knows it only while the member has its twin.
    pub(super) fn source_id(&self) -> Option<busbar_proto::TopicId> {
        if self.origin.is_some() { self.twin_in_origin().map(|twin| twin.claim.topic) } else { Some(self.claim.topic) }
    }

    /// The topic that this partition is read from, if the dead letters of [`Self::source`] need a seal.
    pub(super) fn topic_if_sealed(&self) -> Option<Arc<TopicWatch>> {
        let topic_of = |owned: &Self| owned.inner.lock().reader.as_ref().map(|reader| reader.core.topic.clone());
        let source = if self.origin.is_some() { topic_of(&*self.twin_in_origin()?) } else { topic_of(self) };
        let needs_seal = source?.view().follows_groups;
        topic_of(self).filter(|_| needs_seal)
    }

    /// The fencing token for the application. A replay is shown in its twin's partition, so it has that claim.
    pub(super) fn shown_claim(&self) -> u64 {
        self.twin_in_origin().map_or(self.claim.number, |twin| twin.claim.number)
    }

    fn twin_in_origin(&self) -> Option<Arc<Self>> {
        self.origin.as_ref().and_then(|_| self.twin.get())
    }

    fn twin_with_replays(&self) -> Option<Arc<Self>> {
        self.twin.get().filter(|_| self.origin.is_none())
    }

    fn is_delivering(&self) -> bool {
        let inner = self.inner.lock();
        inner.stage == Stage::Active && inner.reader.is_some()
    }

    /// Installs the window and calls `begin` to start fetching at its offset. Returns false if the partition is already
    /// closed.
    pub(super) fn open(
        &self,
        core: Arc<Core>,
        window: Window<BufferedRecord>,
        options: ReadOptions,
        solo: SoloAccess,
        begin: impl FnOnce(&Core, Offset),
    ) -> bool {
        let mut inner = self.inner.lock();
        if inner.stage == Stage::Closed {
            return false;
        }

        // Under the lock, so that a concurrent close finds the subscription that it must remove.
        begin(&core, window.next_offset());
        inner.reader = Some(PartitionReader::new(self, core, window, options, solo));
        true
    }

    /// Adopts the current settings of the topic.
    pub(super) fn refresh_settings(&self) {
        if let Some(reader) = &mut self.inner.lock().reader {
            reader.dispatcher.refresh(&mut reader.window);
        }
    }

    /// The state of a record, if the partition is open.
    pub(super) fn inspect(&self, offset: Offset, clock: &Clock) -> Option<RecordInspection> {
        self.inner.lock().reader.as_ref().map(|reader| reader.inspect(offset, clock))
    }

    /// Queues a fetched batch.
    pub(super) fn put(&self, fetched: FetchedBatch) {
        if let Some(reader) = &mut self.inner.lock().reader {
            reader.put(self.claim.partition, fetched);
        }
    }

    /// Resumes fetching after an error that is reported to the application. Returns false if the partition is not open
    /// or its topic was deleted; the coordinator revokes the partitions of a deleted topic.
    pub(super) fn resume(&self) -> bool {
        let inner = self.inner.lock();
        let Some(reader) = inner.reader.as_ref().filter(|reader| !reader.core.topic.view().gone) else { return false };
        reader.core.resume(self.claim.partition);
        true
    }

    /// Returns the next record for the application.
    pub(super) fn next(&self, turn: Turn, clock: &Clock) -> (Next, PartitionEvents) {
        let mut lacks_twin = false;
        if self.origin.is_some() {
            self.twin.forget_wanted_key();
            lacks_twin = self.twin_in_origin().is_none_or(|twin| !twin.is_delivering());
        }

        let mut inner = self.inner.lock();
        // A hook may outlast a revocation that was cancelled.
        let active =
            inner.stage == Stage::Active && !matches!(inner.revoke_hook, RevokeHook::Running { .. }) && !lacks_twin;
        let Some(reader) = &mut inner.reader else { return (Next::Nothing(None), PartitionEvents::default()) };

        let expired = reader.tick(clock);
        if !active || self.doubts_stored_offset(&reader.window) {
            let nothing = Next::Nothing(reader.wake_at(clock));
            return (reader.park_if_stuck(self, nothing, clock), reader.take_events(expired));
        }

        let next = reader.next(self, turn, clock);
        let next = reader.park_if_stuck(self, next, clock);
        if let (Some(tracker), Next::Record(delivery_id, ..)) = (self.tracker(), &next) {
            tracker.delivered(*delivery_id);
        }
        (next, reader.take_events(expired))
    }

    /// Delivers up to `limit` successors of a running delivery; see [`Window::deliver_successors`]. Also returns whether
    /// the key has a record that can't follow.
    pub(super) fn successors(
        &self,
        last: DeliveryId,
        limit: usize,
        clock: &Clock,
    ) -> (Vec<Next>, bool, PartitionEvents) {
        let mut inner = self.inner.lock();
        let is_active = inner.stage == Stage::Active;
        let Some(reader) = inner.reader.as_mut().filter(|it| is_active && it.dispatcher.admits_successors(clock))
        else {
            return (Vec::new(), true, PartitionEvents::default());
        };

        if !reader.check_erasures(self, clock) {
            return (Vec::new(), true, reader.take_events(0));
        }

        let Successors { deliveries, holds_up_key } = reader.window.deliver_successors(last, limit, clock);
        let records = deliveries.into_iter().filter_map(|id| reader.hand_over(id, Turn::Regular, clock)).collect();
        (records, holds_up_key, reader.take_events(0))
    }

    /// Settles a delivery.
    pub(super) fn settle(
        &self,
        delivery_id: DeliveryId,
        clock: &Clock,
        settlement: Settlement,
    ) -> (Result<(), SettleError>, PartitionEvents) {
        let mut inner = self.inner.lock();
        let Some(reader) = inner.unsealed() else {
            return (Err(self.revoked(delivery_id)), PartitionEvents::default());
        };

        let expired = reader.tick(clock);
        let is_ack = matches!(settlement, Settlement::Ack);
        if !is_ack {
            reader.window.set_age_limit(AgeLimit(reader.core.topic.view().retention));
        }
        let result = reader.dispatcher.settle(&mut reader.window, delivery_id, settlement, clock);
        let is_skipped = reader.skipped_in_flight.remove(&delivery_id.offset);
        let result = result.map_err(|Stale| self.stale(delivery_id, is_skipped));
        if let Some(tracker) = self.tracker().filter(|_| is_ack && result.is_ok()) {
            tracker.acked(delivery_id.offset);
        }

        // A record that stays in the window may wait long, and so may the records with its key. They are copied out of
        // their batches, which would otherwise keep the broker from sending more.
        for offset in reader.window.postponed_with(delivery_id.offset).into_iter().chain([delivery_id.offset]) {
            reader.window.replace(offset, BufferedRecord::detach);
        }
        (result, reader.take_events(expired))
    }

    /// Renews a lease.
    pub(super) fn extend(
        &self,
        delivery_id: DeliveryId,
        by: Duration,
        clock: &Clock,
    ) -> (Result<(), SettleError>, PartitionEvents) {
        let mut inner = self.inner.lock();
        let Some(reader) = inner.unsealed() else {
            return (Err(self.revoked(delivery_id)), PartitionEvents::default());
        };

        let expired = reader.tick(clock);
        let result = reader.dispatcher.extend(&mut reader.window, delivery_id, by, clock.now);
        let is_skipped = reader.skipped_in_flight.contains(&delivery_id.offset);
        (result.map_err(|Stale| self.stale(delivery_id, is_skipped)), reader.take_events(expired))
    }

    /// Finishes a record for an operator, and asks for a commit. `None` if the partition can't do that.
    pub(super) fn skip(&self, offset: Offset, clock: &Clock) -> Option<PartitionEvents> {
        let mut inner = self.inner.lock();
        let reader = inner.unsealed()?;
        let is_in_flight = reader.window.inspect(offset, clock).stage() == RecordStage::InFlight;
        if !reader.window.skip(offset, clock) {
            return None;
        }

        if is_in_flight {
            reader.skipped_in_flight.insert(offset);
            self.control.cancel_probe(|probe| probe == (self.claim.partition, offset));
        }
        reader.dispatcher.drop_duplicates(&mut reader.window);
        Some(PartitionEvents { urgent: true, ..reader.take_events(0) })
    }

    /// Whether a trim or retention has removed a record of the window from the log, or an erasure may have.
    pub(super) fn is_removed(&self, offset: Offset) -> bool {
        let may_be_erased = |reader: &PartitionReader| reader.erasures.suspects(offset, &self.erasures);
        offset < self.log_start.get()
            || (self.erasures.changes() > 0 && self.inner.lock().reader.as_ref().is_some_and(may_be_erased))
    }

    pub(super) fn revoked(&self, delivery_id: DeliveryId) -> SettleError {
        let topic = self.topic.to_string();
        let partition = self.claim.partition.get();
        SettleError::Revoked { topic, partition, offset: delivery_id.offset.get() }
    }

    fn stale(&self, delivery_id: DeliveryId, is_skipped: bool) -> SettleError {
        let topic = self.topic.to_string();
        let partition = self.claim.partition.get();
        let offset = delivery_id.offset.get();
        if is_skipped {
            SettleError::Skipped { topic, partition, offset }
        } else {
            SettleError::Expired { topic, partition, offset, delivery: delivery_id.attempt }
        }
    }

    /// Runs `access` on the window, if the partition is open.
    pub(super) fn with_window<T>(&self, access: impl FnOnce(&mut Window<BufferedRecord>) -> T) -> Option<T> {
        self.inner.lock().reader.as_mut().map(|reader| access(&mut reader.window))
    }

    /// Gives up the removed and the erased records, for a caller that can't wait for the application to ask for a record.
    pub(super) fn drop_removed(&self, clock: &Clock) -> PartitionEvents {
        let mut inner = self.inner.lock();
        let Some(reader) = &mut inner.reader else { return PartitionEvents::default() };
        reader.check_erasures(self, clock);
        reader.truncate(self.log_start.get(), clock);
        reader.take_events(0)
    }

    /// Marks a record as done after its dead letter was stored or dropped by policy.
    pub(super) fn dead_lettered(&self, offset: Offset, clock: &Clock) -> PartitionEvents {
        let mut inner = self.inner.lock();
        let Some(reader) = &mut inner.reader else { return PartitionEvents::default() };
        reader.window.dead_lettered(offset, clock);
        reader.take_events(0)
    }

    pub(super) fn is_opening(&self) -> bool {
        let inner = self.inner.lock();
        inner.stage == Stage::Active && inner.reader.is_none()
    }

    /// Whether a record may be on its way: it is not fetched yet, or waits for the commit that must precede a delivery.
    pub(super) fn awaits_fetch(&self) -> bool {
        let inner = self.inner.lock();
        inner.stage == Stage::Active && inner.reader.as_ref().is_none_or(|it| it.awaits_fetch(self.claim.partition))
    }

    /// Why the open partition can't be read, as the rest of a sentence about it.
    pub(super) fn read_problem(&self) -> Option<&'static str> {
        self.inner.lock().reader.as_ref()?.problem(self.claim.partition)
    }

    /// Whether records are in flight, or wait for nothing but the application or a commit.
    pub(super) fn has_work(&self) -> bool {
        self.inner.lock().reader.as_ref().is_some_and(|reader| reader.has_work(self.claim.partition))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.inner.lock().stage == Stage::Closed
    }

    /// Stops deliveries. The application may settle the records that it holds within `timeouts`.
    pub(super) fn revoke(&self, now: Instant, timeouts: RevokeTimeouts) -> bool {
        // The replays go first, so that this partition's last commit waits for them.
        if let Some(replays) = self.twin_with_replays() {
            replays.revoke(now, timeouts);
        }

        let mut inner = self.inner.lock();
        let was_active = inner.stage == Stage::Active;
        if was_active {
            inner.stage = Stage::Revoking { since: now, timeouts, sealed: false };
            // Other members are waiting, so the last commit skips the backoff of earlier refused commits.
            inner.retry_at = None;
        }
        was_active
    }

    /// Cancels a revocation because the partition is assigned to this member again.
    pub(super) fn keep(&self) {
        let mut inner = self.inner.lock();
        if matches!(inner.stage, Stage::Revoking { .. }) {
            inner.stage = Stage::Active;
        }
        if inner.revoke_hook == RevokeHook::Ended {
            inner.revoke_hook = RevokeHook::NotStarted;
        }
    }

    /// Notes that the hook `before_revoke` starts, if it is due, and returns the time that it has.
    pub(super) fn begin_revoke_hook(&self, now: Instant) -> Option<Duration> {
        let replays_release_at = self.replays_release_at();
        let mut inner = self.inner.lock();
        let Stage::Revoking { timeouts, .. } = inner.stage else { return None };
        let is_waiting = inner.release_at().max(replays_release_at).is_some_and(|at| at > now);
        if is_waiting || inner.revoke_hook != RevokeHook::NotStarted || inner.reader.is_none() {
            return None;
        }

        let timeout = timeouts.renewed.max(timeouts.settle);
        inner.revoke_hook = RevokeHook::Running { until: now + timeout };
        Some(timeout)
    }

    pub(super) fn end_revoke_hook(&self) {
        let mut inner = self.inner.lock();
        inner.revoke_hook = if inner.stage == Stage::Active { RevokeHook::NotStarted } else { RevokeHook::Ended };
    }

    /// Returns the commit that is due now, if any.
    ///
    /// A revoked partition makes ordinary commits while it waits for the application. Once all records are settled or
    /// the wait has timed out, the partition is sealed, so that no settlement can follow the last snapshot and be lost.
    pub(super) fn due(&self, now: Instant) -> Option<DueCommit> {
        let replays_release_at = self.replays_release_at();
        let mut inner = self.inner.lock();
        let is_waiting = inner.release_at().max(replays_release_at).is_some_and(|at| at > now)
            || inner.revoke_hook == RevokeHook::NotStarted;
        let Inner { stage, reader, retry_at, .. } = &mut *inner;
        if retry_at.is_some_and(|at| at > now) {
            return None;
        }

        match stage {
            Stage::Closed => return None,
            Stage::Active => {}
            Stage::Revoking { sealed, .. } => {
                let Some(reader) = reader else { return Some(DueCommit { snapshot: None, last: true }) };
                if !is_waiting {
                    *sealed = true;
                    return Some(DueCommit { snapshot: Some(reader.window.last_snapshot(now)), last: true });
                }
            }
        }

        let window = &mut reader.as_mut()?.window;
        window.is_dirty().then(|| DueCommit { snapshot: Some(window.snapshot(now)), last: false })
    }

    /// When the committer must check this partition without being woken.
    pub(super) fn check_at(&self, now: Instant) -> Option<Instant> {
        let replays_release_at = self.replays_release_at();
        let inner = self.inner.lock();
        let dirty = inner.reader.as_ref().is_some_and(|reader| reader.window.is_dirty());
        inner.stage.check_at(now, inner.release_at().max(replays_release_at), dirty, inner.retry_at)
    }

    fn replays_release_at(&self) -> Option<Instant> {
        self.twin_with_replays()?.release_at()
    }

    /// When the partition is released at the latest, if its revocation waits for unsettled records.
    pub(super) fn release_at(&self) -> Option<Instant> {
        self.inner.lock().release_at()
    }

    /// Whether the partition is being revoked.
    pub(super) fn is_revoking(&self) -> bool {
        matches!(self.inner.lock().stage, Stage::Revoking { .. })
    }

    /// Delays the next commit after one was refused although the member owns the partition. Returns the number of
    /// consecutive refusals.
    pub(super) fn commit_refused(&self, now: Instant, random: u64, retry_after: Option<Duration>) -> u32 {
        let mut inner = self.inner.lock();
        let delay = inner.refused.next_jittered(random, Some(retry_after.unwrap_or_default().max(REFUSED_DELAY_MIN)));
        inner.retry_at = Some(now + delay);
        inner.refused.failures()
    }

    /// Records that a snapshot is committed. Also returns whether earlier commits had been refused.
    pub(super) fn committed(&self, snapshot: &Snapshot) -> (PartitionEvents, bool) {
        let mut inner = self.inner.lock();
        let was_refused = inner.refused.failures() > 0;
        inner.refused.reset();
        inner.retry_at = None;

        let Some(reader) = &mut inner.reader else { return (PartitionEvents::default(), was_refused) };
        reader.window.committed(snapshot);
        (reader.take_events(0), was_refused)
    }

    /// Closes the partition after its last commit, if it is still being revoked. Returns when the revocation started.
    pub(super) fn close_sealed(&self) -> Option<Instant> {
        let mut inner = self.inner.lock();
        let Stage::Revoking { since, sealed, .. } = inner.stage else { return None };
        // A partition that was never opened has no last commit to wait for.
        if !sealed && inner.reader.is_some() {
            return None;
        }
        self.clear(&mut inner);
        Some(since)
    }

    /// Closes the partition and drops its state. Returns false if it was already closed.
    pub(super) fn close(&self) -> bool {
        let mut inner = self.inner.lock();
        let was_closed = inner.stage == Stage::Closed;
        self.clear(&mut inner);
        !was_closed
    }

    fn clear(&self, inner: &mut Inner) {
        inner.stage = Stage::Closed;
        self.closed.cancel();
        if let Some(reader) = inner.reader.take() {
            reader.core.remove(self.claim.partition, self.assignment_epoch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_commits_are_retried_only_while_there_is_something_to_commit() {
        let now = Instant::now();
        let soon = now + Duration::from_secs(1);
        let later = now + Duration::from_secs(2);
        let timeouts = RevokeTimeouts { settle: Duration::ZERO, renewed: Duration::ZERO };
        let revoking = Stage::Revoking { since: now, timeouts, sealed: false };
        for (stage, release_at, dirty, retry_at, want) in [
            (Stage::Active, None, true, None, None),
            (Stage::Active, None, true, Some(now), Some(now)),
            // Otherwise the committer would find nothing to do and spin.
            (Stage::Active, None, false, Some(now), None),
            (revoking, Some(soon), false, None, Some(soon)),
            (revoking, None, false, None, Some(now)),
            (revoking, None, true, Some(later), Some(later)),
            (Stage::Closed, None, true, Some(now), None),
        ] {
            assert_eq!(stage.check_at(now, release_at, dirty, retry_at), want, "{stage:?}, {release_at:?}, {dirty}");
        }
    }

    #[test]
    fn a_renewed_lease_postpones_the_release_up_to_a_limit() {
        let since = Instant::now();
        let at = |seconds| since + Duration::from_secs(seconds);
        for (settle, renewed, renewed_until, want) in [
            (10, 300, None, 10),
            (10, 300, Some(5), 10),
            (10, 300, Some(40), 40),
            (10, 300, Some(900), 300),
            (10, 0, Some(40), 10),
        ] {
            let timeouts =
                RevokeTimeouts { settle: Duration::from_secs(settle), renewed: Duration::from_secs(renewed) };
            assert_eq!(timeouts.deadline(since, renewed_until.map(at)), at(want), "{timeouts:?}, {renewed_until:?}");
        }
    }
}
