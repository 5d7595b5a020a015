//! One partition of a consumer: its position, its stream and its credit. Pure: the caller supplies time and randomness.
//!
//! The *window* limits the sum of the credit and the partition's bytes in the inbox.
//!
//! ```text
//!             subscribe              opened                batches
//!  [ idle ] -----------> [ opening ] -------> [ open ] ---------------> inbox
//!     ^                       |                   |
//!     +--- [ backing off ] <--'-------------------+   ended, stream lost, gap, corrupt
//!     '----- [ halted ] <-------------------------'   ... too often: until next() has returned the error
//! ```
//! Invariants:
//! - `next` is the offset after the last record put into the inbox. Between seeks, batches are accepted in order and
//!   each record once. No record is omitted unless the log start moved past it (counted in `skipped`).
//! - held + granted <= window, for the bytes in the inbox and those that may still arrive. Batches are never split, so
//!   a broker may overdraw by one message; both sides carry that debt in `granted`.

use std::time::Duration;

use busbar_proto::{
    NodeId, Offset, PartitionId, Reason, Refusal,
    backoff::Backoff,
    batch::{BatchError, BatchHeader, split, verify_stored},
    limits,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    erasures::ReportedErasures,
    log_start::LogStart,
    opening::{AssignmentEpoch, Opening, StreamId, SubscriptionId},
    shared_credit::{Share, SharedCredit},
    start::{OnLoss, StartAt},
};
use crate::{cluster::topic::Route, record::FetchedBatch, resilience::RETRY_BACKOFF};

/// Consecutive failures at one position before the error is reported to the application.
const ERRORS_IN_A_ROW_MAX: u32 = 8;
/// The timeout for the response to an open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Opening {
        stream: StreamId,
        since: Instant,
    },
    Open {
        stream: StreamId,
    },
    BackingOff {
        until: Instant,
    },
    /// An error was reported; the subscription waits until the application reads on. A subscription also halts while a
    /// large batch waits for room in the fetch budget.
    Halted,
    /// The partition was removed, or another subscription reads it.
    Closed,
}

/// The batches of one message, verified but not yet accepted.
pub(crate) type Checked = Vec<(BatchHeader, Bytes)>;

/// Batches for the inbox, each with its first wanted offset.
pub(crate) type Accepted = Vec<(Bytes, Offset)>;

/// Why a message was rejected. The subscription is then reopened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("a batch begins at offset {found}, expected {expected}")]
    Gap { expected: Offset, found: Offset },
    #[error("{0}")]
    Batch(#[from] BatchError),
    #[error("received {bytes} bytes with a credit of only {credit}")]
    OverCredit { bytes: u64, credit: i64 },
    #[error("records arrived before the subscription was opened")]
    NotOpen,
    #[error("the broker skipped records up to {next}, beyond the high watermark {end}")]
    BeyondEnd { next: Offset, end: Offset },
}

#[derive(Debug)]
pub(crate) struct Subscription {
    partition: PartitionId,
    assignment_epoch: AssignmentEpoch,
    on_loss: OnLoss,
    window: u64,
    /// The next position to fetch; an offset once it is known.
    next: StartAt,
    phase: Phase,
    /// The id of the last opening, by which the messages of earlier ones are recognised.
    id: SubscriptionId,
    /// The node last chosen to read from: the leader, unless any replica may be read.
    leader: Option<NodeId>,
    /// Bytes that the broker may still send; negative when its last batch was larger than what was left.
    granted: i64,
    /// Bytes in the inbox.
    held: u64,
    high_watermark: Option<Offset>,
    /// The position, if the broker's last message said that nothing follows. An open transaction keeps it below the
    /// high watermark.
    caught_up_at: Option<Offset>,
    /// The last position since a seek at which the broker had to wait for remote storage, or was overloaded.
    stalled_at: Option<StartAt>,
    /// The high watermark when the subscription first opened.
    first_end: Option<Offset>,
    /// The subscription starts at whatever is the oldest record, or the oldest since a time, and has got no batch yet.
    is_unstarted: bool,
    skipped: u64,
    backoff: Backoff,
    errors_in_a_row: u32,
    /// The refusals with `OVERLOADED` since the position last advanced.
    overloads: u32,
    /// The replica last read lags behind the position, so the leader is read next.
    lagged: bool,
    /// Set for a group's member, which drops the fetched records that a trim or retention has removed.
    log_start: Option<LogStart>,
    /// Set for a group's member too.
    erasures: Option<ReportedErasures>,
    /// The topic's count of erasures in the last report.
    erasure_count: Option<u64>,
    /// The current opening allows a follower to serve it.
    pub(super) may_read_follower: bool,
    /// Set for a partition of a matched topic.
    pub(super) share: Option<Share>,
}

impl Subscription {
    pub(crate) fn new(partition: PartitionId, from: StartAt, on_loss: OnLoss, window: u64) -> Self {
        Self {
            partition,
            assignment_epoch: AssignmentEpoch::default(),
            on_loss,
            window,
            next: from,
            phase: Phase::Idle,
            id: SubscriptionId::default(),
            leader: None,
            granted: 0,
            held: 0,
            high_watermark: None,
            caught_up_at: None,
            stalled_at: None,
            first_end: None,
            is_unstarted: matches!(from, StartAt::Earliest | StartAt::Time(_)),
            skipped: 0,
            backoff: RETRY_BACKOFF,
            errors_in_a_row: 0,
            overloads: 0,
            lagged: false,
            log_start: None,
            erasures: None,
            erasure_count: None,
            may_read_follower: false,
            share: None,
        }
    }

    /// Makes the subscription keep `log_start` and `erasures` current.
    pub(crate) fn following(self, log_start: LogStart, erasures: ReportedErasures) -> Self {
        Self { log_start: Some(log_start), erasures: Some(erasures), ..self }
    }

    /// Handles a node's count of erasures. Returns whether it differs from an earlier report.
    pub(super) fn note_erasures(&mut self, count: u64) -> bool {
        let known = self.erasure_count.replace(count);
        if let Some(erasures) = self.erasures.as_ref().filter(|_| known.unwrap_or(0) != count) {
            erasures.change(count, known.is_none());
        }
        known.is_some_and(|known| known != count)
    }

    /// Makes the subscription count against `credit`, if there is one.
    pub(super) fn sharing(self, credit: Option<&SharedCredit>) -> Self {
        Self { share: credit.cloned().map(Share::new), ..self }
    }

    pub(super) fn log_start(&self) -> Option<&LogStart> {
        self.log_start.as_ref()
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    pub(crate) fn with_assignment(self, assignment_epoch: AssignmentEpoch) -> Self {
        Self { assignment_epoch, ..self }
    }

    pub(crate) fn assignment_epoch(&self) -> AssignmentEpoch {
        self.assignment_epoch
    }

    /// Sets the credit window. Bytes already granted may still arrive.
    pub(crate) fn resize(&mut self, window: u64) {
        self.window = window;
    }

    pub(crate) fn id(&self) -> SubscriptionId {
        self.id
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The node that the subscription reads from, or will.
    pub(crate) fn source(&self) -> Option<NodeId> {
        self.leader
    }

    /// Whether the next opening must go to the leader.
    pub(crate) fn needs_leader(&self) -> bool {
        self.lagged || self.next.needs_leader()
    }

    /// Consecutive failures.
    pub(crate) fn failures(&self) -> u32 {
        self.backoff.failures()
    }

    /// The next offset wanted from the broker, once it is known.
    pub(crate) fn next(&self) -> StartAt {
        self.next
    }

    pub(crate) fn high_watermark(&self) -> Option<Offset> {
        self.high_watermark
    }

    /// The high watermark when the subscription first opened.
    pub(crate) fn first_end(&self) -> Option<Offset> {
        self.first_end
    }

    /// Where the records that can be read now end, if the subscription is open, so that this is recent.
    pub(crate) fn readable_end(&self) -> Option<Offset> {
        self.caught_up_at.or(self.high_watermark).filter(|_| matches!(self.phase, Phase::Open { .. }))
    }

    /// Whether the subscription is at `offset`, and the broker has said that it can't serve that offset now.
    pub(crate) fn is_stalled_at(&self, offset: Offset) -> bool {
        self.stalled_at == Some(self.next) && self.next == StartAt::Offset(offset.get())
    }

    /// Records that retention removed before they could be read.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// An inbox entry of this subscription.
    pub(crate) fn fetched(&self, batch: Option<Bytes>, from: Offset) -> FetchedBatch {
        let Self { partition, assignment_epoch, .. } = *self;
        FetchedBatch { partition, assignment_epoch, batch, from, follows_removed: false }
    }

    /// The notice for the inbox, if [`Self::skipped`] has grown beyond `skipped`.
    pub(crate) fn removed_since(&self, skipped: u64) -> Option<FetchedBatch> {
        let StartAt::Offset(next) = self.next else { return None };
        (self.skipped > skipped)
            .then(|| FetchedBatch { follows_removed: true, ..self.fetched(None, Offset::new(next)) })
    }

    /// The stream on which the subscription is open or opening.
    pub(crate) fn stream_id(&self) -> Option<StreamId> {
        match self.phase {
            Phase::Opening { stream, .. } | Phase::Open { stream } => Some(stream),
            Phase::Idle | Phase::BackingOff { .. } | Phase::Halted | Phase::Closed => None,
        }
    }

    /// Whether the subscription was ever opened, so that its position is known.
    pub(crate) fn has_position(&self) -> bool {
        self.high_watermark.is_some()
    }

    /// Ends the backoff if it has elapsed.
    pub(crate) fn tick(&mut self, now: Instant) {
        if matches!(self.phase, Phase::BackingOff { until } if until <= now) {
            self.phase = Phase::Idle;
        }
    }

    /// Whether the subscription may be opened: it is idle and half of the window is free. One that follows the log start
    /// opens without credit too, or a paused member would miss a trim after an election.
    pub(crate) fn is_due(&self) -> bool {
        self.phase == Phase::Idle && (self.has_room() || self.log_start.is_some())
    }

    fn has_room(&self) -> bool {
        self.held <= self.window / 2
    }

    /// Opens the subscription on a stream. Requires [`Self::is_due`].
    pub(crate) fn subscribe(&mut self, stream: StreamId, id: SubscriptionId, now: Instant) -> Opening {
        assert!(self.is_due(), "a subscription is opened once");
        self.id = id;
        let has_credit = self.has_room() && self.share.as_ref().is_none_or(Share::may_open_with_credit);
        let credit = if has_credit { self.window - self.held } else { 0 };
        self.granted = credit as i64;
        self.phase = Phase::Opening { stream, since: now };
        Opening { id, from: self.next, credit }
    }

    /// Handles the response to an open, which names the first offset that will arrive.
    pub(crate) fn opened(&mut self, start: Offset, high_watermark: Offset) {
        let Phase::Opening { stream, .. } = self.phase else { return };
        self.phase = Phase::Open { stream };
        self.lagged = false;
        if let StartAt::Offset(wanted) = self.next {
            self.skipped += start.distance_from(Offset::new(wanted));
        }

        // Never move back: records below the position are dropped on arrival.
        self.next = match self.next {
            StartAt::Offset(wanted) => StartAt::Offset(wanted.max(start.get())),
            StartAt::Earliest | StartAt::Latest | StartAt::Time(_) => StartAt::Offset(start.get()),
        };

        self.first_end = self.first_end.or(Some(high_watermark));
        self.observe_high_watermark(high_watermark);
    }

    /// Accepts the new batches of a message: all of them or none.
    ///
    /// A batch may begin below the position, and records there must not be delivered twice. So a batch wholly below the
    /// position is dropped, and each other batch gets its first wanted offset. A batch that begins above the position
    /// would lose records, so the message is rejected.
    pub(crate) fn batches(
        &mut self,
        bytes: u64,
        checked: Result<Checked, MessageError>,
        high_watermark: Offset,
    ) -> Result<Accepted, MessageError> {
        let (Phase::Open { .. }, StartAt::Offset(next)) = (self.phase, self.next) else {
            return Err(MessageError::NotOpen);
        };
        // The broker may overdraw its credit, but only by one message.
        let credit_left = self.granted.saturating_sub_unsigned(bytes);

        if credit_left < -(limits::BATCH_MESSAGE_BYTES_MAX as i64) {
            return Err(MessageError::OverCredit { bytes, credit: self.granted });
        }

        let mut next = Offset::new(next);
        let mut accepted = Vec::new();
        let mut stale_bytes = 0;

        for (header, batch) in checked? {
            if header.base_offset > next {
                return Err(MessageError::Gap { expected: next, found: header.base_offset });
            }

            if header.next_offset() <= next {
                stale_bytes += batch.len() as u64;
                continue;
            }

            accepted.push((batch, next));
            next = header.next_offset();
        }

        // The whole message is valid, so the state may change now.
        self.granted = credit_left;
        self.held += bytes - stale_bytes;
        self.next = StartAt::Offset(next.get());
        self.observe_high_watermark(high_watermark);

        if !accepted.is_empty() {
            self.is_unstarted = false;
            self.reset_failures();
        }

        Ok(accepted)
    }

    /// Handles a range below `next` that the broker skipped. Returns the new position if it advanced.
    pub(crate) fn passed(&mut self, next: Offset, high_watermark: Offset) -> Result<Option<Offset>, MessageError> {
        let (Phase::Open { .. }, StartAt::Offset(at)) = (self.phase, self.next) else {
            return Err(MessageError::NotOpen);
        };
        if next > high_watermark {
            return Err(MessageError::BeyondEnd { next, end: high_watermark });
        }

        self.granted = self.granted.saturating_sub_unsigned(limits::PASSED_CREDIT_BYTES as u64);
        self.observe_high_watermark(high_watermark);
        if next.get() <= at {
            // A notice that skips no offsets means that the broker is waiting for remote storage.
            self.stalled_at = Some(StartAt::Offset(next.get()));
            return Ok(None);
        }

        self.held += limits::PASSED_CREDIT_BYTES as u64;
        self.next = StartAt::Offset(next.get());
        self.reset_failures();
        Ok(Some(next))
    }

    fn reset_failures(&mut self) {
        self.backoff.reset();
        self.errors_in_a_row = 0;
        self.overloads = 0;
    }

    /// Counts a refusal with `OVERLOADED`. Returns whether to log it: the 4th in a row, the 8th, the 16th and so on.
    pub(crate) fn count_overload(&mut self) -> bool {
        self.overloads = self.overloads.saturating_add(1);
        self.overloads >= 4 && self.overloads.is_power_of_two()
    }

    /// Handles the broker's notice that it has sent all that can be read.
    pub(crate) fn caught_up(&mut self, high_watermark: Offset) {
        self.observe_high_watermark(high_watermark);
        if let StartAt::Offset(next) = self.next {
            self.caught_up_at = Some(Offset::new(next));
        }
    }

    fn observe_high_watermark(&mut self, high_watermark: Offset) {
        self.caught_up_at = None;
        self.high_watermark = self.high_watermark.max(Some(high_watermark));
    }

    /// Releases `bytes` that the application has read. Returns credit that is worth sending.
    pub(crate) fn consumed(&mut self, bytes: u64) -> Option<u64> {
        self.held = self.held.saturating_sub(bytes);
        // Freed before the refill takes room again, so that the partitions that wait for room come first.
        self.free_spare_room();
        let is_behind = self.is_behind();
        if let Some(share) = &mut self.share {
            share.adapt_window(is_behind);
        }
        self.refill()
    }

    /// Whether fetched bytes wait for the application.
    pub(crate) fn holds_bytes(&self) -> bool {
        self.held > 0
    }

    /// Whether the broker has records to send now.
    fn is_behind(&self) -> bool {
        let StartAt::Offset(next) = self.next else { return false };
        self.readable_end().is_some_and(|end| next < end.get())
    }

    /// Takes shared room for a message. Without room, returns false and becomes due again; the caller closes its stream.
    pub(super) fn admit(&mut self, bytes: u64) -> bool {
        let is_admitted = self.share.as_mut().is_none_or(|share| share.admit(self.held, bytes));
        if !is_admitted {
            self.phase = Phase::Idle;
        }
        is_admitted
    }

    /// The shared room for the bytes that are held, and for those that are about to arrive.
    pub(super) fn room_needed(&self) -> u64 {
        let Some(share) = &self.share else { return 0 };
        // A bucket's outage must not hold up other partitions. But a batch that was dropped keeps its room through a
        // slow download, or it could be dropped for ever.
        let is_stalled = self.stalled_at == Some(self.next) && !share.has_dropped;
        if self.granted <= 0 || is_stalled || !self.is_behind() {
            return self.held;
        }
        // No room is kept for a burst, which a rate limit could make last for long.
        self.held + self.granted.unsigned_abs().min(self.window) + share.message_bytes
    }

    /// The shared room that one grant needs at most.
    pub(super) fn turn_bytes(&self) -> u64 {
        self.window + self.share.as_ref().map_or(0, |share| share.message_bytes)
    }

    pub(super) fn free_spare_room(&mut self) {
        let needed = self.room_needed();
        if let Some(share) = &mut self.share {
            share.shrink_to(needed);
        }
    }

    /// Credit that is worth sending: at least half a window.
    pub(crate) fn refill(&mut self) -> Option<u64> {
        let window = self.share.as_ref().map_or(0, |share| share.burst_bytes).max(self.window);
        let free = (window as i64).saturating_sub_unsigned(self.held).saturating_sub(self.granted);
        let free = u64::try_from(free).ok().filter(|&free| free >= window.div_ceil(2))?;
        if !matches!(self.phase, Phase::Open { .. }) {
            return None;
        }
        self.granted = self.granted.saturating_add_unsigned(free);
        Some(free)
    }

    /// Takes back credit that could not be sent.
    pub(crate) fn revoke_credit(&mut self, credit: u64) {
        self.granted = self.granted.saturating_sub_unsigned(credit);
    }

    /// Handles a closed stream. Returns whether the subscription was on it.
    pub(crate) fn lost(&mut self, stream: StreamId, now: Instant, random: u64) -> bool {
        let mine = self.stream_id() == Some(stream);
        if mine {
            self.back_off(None, now, random);
        }
        mine
    }

    /// Adopts the current route. If the node changed, the subscription is due there at once; returns its old stream.
    pub(crate) fn follow(&mut self, route: Route) -> Option<StreamId> {
        let previous = self.leader.replace(route.leader);
        if previous == Some(route.leader) {
            return None;
        }

        let old = self.stream_id();
        let paused = matches!(self.phase, Phase::BackingOff { .. });
        if old.is_some() || (paused && route.may_skip_backoff(self.backoff.failures())) {
            self.phase = Phase::Idle;
        }
        old
    }

    /// Handles a rejected message. Returns the error once it has occurred too often.
    pub(crate) fn reject_message(&mut self, error: MessageError, now: Instant, random: u64) -> Option<MessageError> {
        self.back_off(None, now, random);
        self.count_error(error)
    }

    /// Handles the broker's closing of the subscription. Returns the refusal if the application must see it.
    pub(crate) fn ended(&mut self, refusal: Refusal, now: Instant, random: u64) -> Option<Refusal> {
        self.back_off(refusal.retry_after, now, random);
        if refusal.reason == Reason::NotLeader {
            self.lagged = true;
        }
        if refusal.reason == Reason::Overloaded {
            self.stalled_at = Some(self.next);
        }

        match refusal.reason {
            // A new leader may not know the end of the log yet, a new node may not know the topic, and another replica
            // may serve what this one cannot read.
            Reason::OffsetOutOfRange | Reason::UnknownTopic | Reason::UnknownPartition | Reason::StorageCorrupt => {
                self.count_error(refusal)
            }
            reason if reason.is_retryable() => None,
            _ => {
                self.set_halted();
                Some(refusal)
            }
        }
    }

    /// Halts the subscription. Returns `false` if it was already halted or closed.
    pub(crate) fn halt(&mut self) -> bool {
        if matches!(self.phase, Phase::Halted | Phase::Closed) {
            return false;
        }
        self.set_halted();
        true
    }

    /// Moves the position, and reopens the subscription there no earlier than `at`. The caller closes its stream.
    pub(crate) fn seek(&mut self, offset: Offset, at: Instant) {
        self.next = StartAt::Offset(offset.get());
        self.is_unstarted = false;
        self.stalled_at = None;
        if !matches!(self.phase, Phase::Halted | Phase::Closed) {
            self.phase = Phase::BackingOff { until: at };
        }
    }

    /// Closes the subscription permanently.
    pub(crate) fn close(&mut self) {
        self.phase = Phase::Closed;
    }

    /// Resumes after the application has received the error.
    pub(crate) fn resume(&mut self) {
        if self.phase == Phase::Halted {
            self.phase = Phase::Idle;
        }
    }

    /// Applies [`OnLoss`] to a position below the log start. Returns whether reading continues.
    pub(crate) fn below_log_start(&mut self, log_start: Offset, end: Offset) -> bool {
        let StartAt::Offset(wanted) = self.next else { return true };
        if self.phase == Phase::Closed {
            return true;
        }

        // Only records from before the opening are gone, so a reader that had opened later would lack them too.
        let has_missed_nothing = self.is_unstarted && self.first_end.is_some_and(|first_end| log_start <= first_end);
        let target = match self.on_loss {
            OnLoss::Fail if has_missed_nothing => log_start,
            OnLoss::Fail => {
                self.set_halted();
                return false;
            }
            OnLoss::Earliest => log_start,
            OnLoss::Latest => end,
        };

        if self.on_loss != OnLoss::Fail {
            self.skipped += target.distance_from(Offset::new(wanted));
        }
        self.next = StartAt::Offset(wanted.max(target.get()));
        self.phase = Phase::Idle;
        self.errors_in_a_row = 0;
        true
    }

    /// Whether the response to the open is overdue.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        matches!(self.phase, Phase::Opening { since, .. } if since + OPEN_TIMEOUT <= now)
    }

    /// When the subscription next needs a check, if no message arrives first.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        match self.phase {
            Phase::BackingOff { until } => Some(until),
            Phase::Opening { since, .. } => Some(since + OPEN_TIMEOUT),
            Phase::Idle | Phase::Open { .. } | Phase::Halted | Phase::Closed => None,
        }
    }

    fn back_off(&mut self, retry_after: Option<Duration>, now: Instant, random: u64) {
        self.phase = Phase::BackingOff { until: now + self.backoff.next_jittered(random, retry_after) };
    }

    /// Counts an error at this position. After too many in a row, halts and returns the error for the application.
    fn count_error<E>(&mut self, error: E) -> Option<E> {
        self.errors_in_a_row += 1;
        if self.errors_in_a_row < ERRORS_IN_A_ROW_MAX {
            return None;
        }
        self.set_halted();
        Some(error)
    }

    fn set_halted(&mut self) {
        self.errors_in_a_row = 0;
        self.phase = Phase::Halted;
    }
}

/// Splits a message into batches and verifies their checksums.
pub(crate) fn check(message: Bytes) -> Result<Checked, MessageError> {
    let check = |cut: Result<(BatchHeader, Bytes), BatchError>| {
        let (_, batch) = cut?;
        Ok((verify_stored(&batch)?, batch))
    };
    split(message).map(check).collect()
}

#[cfg(test)]
mod tests;
