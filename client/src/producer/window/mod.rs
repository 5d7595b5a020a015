//! A *window* holds one partition's sealed, unacknowledged batches in sequence order. It decides what is sent when,
//! what a response means, and how order survives failures. Pure: the caller supplies time and randomness.
//!
//! A *copy* of a batch is an attempt that may still reach a broker.
//!
//! ```text
//!            admit                send                  acknowledged
//!  batcher ---------> [ waiting ] ----> [ in flight ] --------------> done
//!                          ^                 | refused, stream lost, leader moved
//!                          '-----------------'
//! ```
//! | phase | sends? | ends when |
//! |---|---|---|
//! | steady | yes | a response requires a retry |
//! | draining | no | all responses have arrived or the stream is lost, so no old attempt can overtake a retry |
//! | backing off | no | the backoff is over, or the leader moved |
//! | unidentified | no | the window gets a producer id |
//!
//! Invariants:
//! - Entries are in sequence order, those in flight before those that wait. Sequence numbers are dense.
//! - A retry has the same sequence number and the same bytes, so the broker stores the batch once.
//! - **No batch is numbered past a hole.** When a batch is removed without an acknowledgement (deadline, refusal), the
//!   sequence numbers after it may be unusable. No batch is admitted until a response to a remaining one decides this.
//!   An acknowledgement proves that the removed batch was stored. A sequence gap at the front, once no copy of the
//!   removed batch can arrive, proves that nothing from there on is stored. The producer then takes a new identity and
//!   renumbers the remaining batches from 0, in order.
//!
//! The last rule assumes that a leader reports a gap only for what its committed log lacks, and that brokers refuse a
//! batch whose deadline has passed. If a wrong clock lets such a batch through, it is still refused once anything is
//! stored under the next epoch. Before a batch that it could duplicate is resent, the old epoch is fenced: see
//! `epoch_bump`.

mod epoch_bump;

use std::{collections::VecDeque, time::Duration};

use busbar_proto::{Reason, Refusal, Sequence, backoff::Backoff, batch::ProducerState};
use tokio::time::Instant;

pub(crate) use self::epoch_bump::Identity;
use crate::cluster::topic::Route;

/// This many consecutive gaps at the front, each after a drain, prove that the broker has forgotten the producer.
const FRONT_GAPS_MAX: u32 = 3;

/// A broker may consider a deadline passed this much later than the client does.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

/// A batch as the window sees it.
pub(crate) trait Sealed {
    /// Rewrites the batch with another identity and sequence number.
    fn reseal(&mut self, producer: ProducerState);
    /// Whether the attempt in flight may have left this machine.
    fn may_have_been_sent(&self) -> bool;
    /// Cancels the attempt in flight unless it was sent. Returns whether it was sent.
    fn cancel_send(&self) -> bool;
}

/// Identifies the stream that an attempt was sent on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct StreamId(pub(crate) u64);

/// Numbers the batches of a window; the wire carries the lower half.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Serial(u64);

/// Identifies one attempt of one batch in a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttemptId {
    pub(crate) serial: u32,
    pub(crate) attempt: u16,
}

/// A batch in the window.
#[derive(Debug)]
pub(crate) struct Entry<B> {
    pub(crate) batch: B,
    pub(crate) deadlines: Deadlines,
    pub(crate) attempts: u32,
    serial: Serial,
    records: u32,
    sequence: Sequence,
    in_flight: Option<InFlight>,
    /// An attempt ended without a definite response, so the batch may be stored.
    maybe_stored: bool,
    /// [`Deadlines::copies_until`] of the attempts from before the deadline was shortened.
    earlier_copies_until: Option<Instant>,
}

/// The deadlines of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    /// When the batch's outcome must be known.
    pub(crate) delivery: Instant,
    /// When the batch may last be sent or resent.
    pub(crate) send_before: Option<Instant>,
}

impl Deadlines {
    /// The time after which no broker stores a copy that is still in transit.
    pub(crate) fn copies_until(&self) -> Instant {
        self.send_before.map_or(self.delivery, |send_before| self.delivery.min(send_before + CLOCK_SKEW_MAX))
    }

    /// The earlier deadline, which is sent to the broker.
    pub(crate) fn earliest(&self) -> Instant {
        self.send_before.map_or(self.delivery, |send_before| send_before.min(self.delivery))
    }
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    stream_id: StreamId,
    since: Instant,
}

impl<B: Sealed> Entry<B> {
    /// Whether the batch may be stored without the producer knowing it.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.maybe_stored || (self.in_flight.is_some() && self.batch.may_have_been_sent())
    }

    pub(crate) fn is_on(&self, stream_id: StreamId) -> bool {
        self.in_flight.is_some_and(|in_flight| in_flight.stream_id == stream_id)
    }

    pub(crate) fn attempt_id(&self) -> AttemptId {
        AttemptId { serial: self.serial.0 as u32, attempt: self.attempts as u16 }
    }

    /// Moves the delivery deadline to `delivery` if that is earlier, and returns whether it is.
    pub(crate) fn shorten(&mut self, delivery: Instant) -> bool {
        let is_earlier = delivery < self.deadlines.delivery;
        if is_earlier {
            // The attempts so far carry the old deadline, which brokers still honour.
            if self.attempts > 0 {
                self.earlier_copies_until = Some(self.latest_copies_until());
            }
            self.deadlines.delivery = delivery;
        }
        is_earlier
    }

    /// The time after which no broker stores any attempt so far, whichever deadline the attempt carried.
    fn latest_copies_until(&self) -> Instant {
        let current = self.deadlines.copies_until();
        self.earlier_copies_until.unwrap_or(current).max(current)
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.deadlines.delivery <= now || (self.in_flight.is_none() && self.deadlines.earliest() <= now)
    }

    /// Ends the attempt in flight, with or without a response.
    fn end_attempt(&mut self, end: AttemptEnd) {
        let was_in_flight = self.in_flight.take().is_some();
        let was_sent = was_in_flight && self.batch.cancel_send();
        self.maybe_stored |= was_sent && end == AttemptEnd::NoResponse;
    }
}

/// Whether the broker responded to an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptEnd {
    Response,
    NoResponse,
}

/// What the window does about a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalAction {
    /// Retry, after at least `retry_after`. With `maybe_stored`, the refused attempt may have been stored.
    Retry { maybe_stored: bool, retry_after: Option<Duration> },
    /// The broker lacks earlier batches.
    Gap,
    /// A retry would fail too.
    Final { maybe_stored: bool },
}

impl RefusalAction {
    pub(crate) fn of(refusal: &Refusal) -> Self {
        let maybe_stored = !refusal.reason.has_no_side_effects();
        match refusal.reason {
            Reason::SequenceGap => Self::Gap,
            reason if reason.is_retryable() => Self::Retry { maybe_stored, retry_after: refusal.retry_after },
            _ => Self::Final { maybe_stored },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Steady,
    Draining { then: AfterDrain },
    BackingOff { until: Instant },
    Unidentified,
}

/// What follows once all responses have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterDrain {
    Delay(Duration),
    Renew,
}

/// Batches that were removed unacknowledged, which makes the sequence numbers after them uncertain.
#[derive(Clone, Copy, Debug)]
struct Hole {
    /// The last batch that was removed.
    last: Serial,
    /// Until then, a copy in a dead stream may still be stored, and so may the batches behind it in that stream.
    /// `None` if the removed batches are certainly not stored.
    copies_until: Option<Instant>,
}

impl Hole {
    /// Whether a late copy of a removed batch could still be stored at `time`.
    fn may_be_filled_at(&self, time: Instant) -> bool {
        self.copies_until.is_some_and(|until| time < until)
    }

    /// Adds another removed batch.
    fn widen(&mut self, serial: Serial, copies_until: Option<Instant>) {
        self.last = self.last.max(serial);
        if let Some(until) = copies_until {
            self.copies_until = Some(self.copies_until.unwrap_or(until).max(until));
        }
    }
}

/// The batches of one partition that have sequence numbers and no outcome yet.
#[derive(Debug)]
pub(crate) struct SendWindow<B> {
    in_flight_max: usize,
    identity: Option<Identity>,
    next_sequence: Sequence,
    next_serial: Serial,
    entries: VecDeque<Entry<B>>,
    phase: Phase,
    hole: Option<Hole>,
    backoff: Backoff,
    /// How often the oldest batch was refused with a sequence gap since the last acknowledgement or new identity.
    front_gaps: u32,
    /// See [`Self::count_silence_from`].
    silence_counts_from: Option<Instant>,
}

impl<B: Sealed> SendWindow<B> {
    pub(crate) fn new(in_flight_max: usize, backoff: Backoff) -> Self {
        Self {
            in_flight_max,
            identity: None,
            next_sequence: Sequence::new(0),
            next_serial: Serial(0),
            entries: VecDeque::new(),
            phase: Phase::Unidentified,
            hole: None,
            backoff,
            front_gaps: 0,
            silence_counts_from: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry<B>> {
        self.entries.iter()
    }

    pub(crate) fn entries_mut(&mut self) -> impl Iterator<Item = &mut Entry<B>> {
        self.entries.iter_mut()
    }

    /// Whether another batch may be sealed.
    pub(crate) fn may_admit(&self) -> bool {
        self.phase == Phase::Steady && self.hole.is_none() && self.entries.len() < self.in_flight_max
    }

    /// Seals a batch with the next sequence numbers. Requires [`Self::may_admit`].
    pub(crate) fn admit(&mut self, records: u32, deadlines: Deadlines, seal: impl FnOnce(ProducerState) -> B) {
        assert!(self.may_admit(), "the window is closed");
        let Some(Identity { id, epoch }) = self.identity else { unreachable!("steady without an identity") };
        let sequence = self.next_sequence;
        self.entries.push_back(Entry {
            batch: seal(ProducerState { id, epoch, sequence }),
            deadlines,
            attempts: 0,
            serial: self.next_serial,
            records,
            sequence,
            in_flight: None,
            maybe_stored: false,
            earlier_copies_until: None,
        });

        self.next_serial = Serial(self.next_serial.0 + 1);
        self.next_sequence = sequence.advance(records);
    }

    /// Whether nothing has failed since the last backoff ended.
    pub(crate) fn is_steady(&self) -> bool {
        self.phase == Phase::Steady
    }

    /// The batch that [`Self::send`] would return.
    pub(crate) fn next_waiting(&self, now: Instant) -> Option<&Entry<B>> {
        let next = self.entries.iter().find(|entry| entry.in_flight.is_none())?;
        // Expired batches must be removed first.
        (self.phase == Phase::Steady && !next.is_expired(now)).then_some(next)
    }

    /// The batches that are not in flight.
    pub(crate) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut Entry<B>> {
        self.entries.iter_mut().filter(|entry| entry.in_flight.is_none())
    }

    /// The next batch to send on the stream. It counts as in flight from now on.
    pub(crate) fn send(&mut self, stream_id: StreamId, now: Instant) -> Option<&mut Entry<B>> {
        if self.phase != Phase::Steady {
            return None;
        }
        let entry = self.entries.iter_mut().find(|entry| entry.in_flight.is_none())?;
        entry.in_flight = Some(InFlight { stream_id, since: now });
        entry.attempts = entry.attempts.saturating_add(1);
        Some(entry)
    }

    /// Removes a stored batch. The acknowledgement of an abandoned attempt counts too.
    pub(crate) fn acknowledged(&mut self, attempt: AttemptId, now: Instant) -> Option<Entry<B>> {
        let at = self.entries.iter().position(|entry| entry.attempt_id().serial == attempt.serial)?;
        let mut entry = self.entries.remove(at)?;
        if self.entries.is_empty() {
            // Few partitions of a wide topic have a batch in flight. The next one reuses this memory while it is cached.
            self.entries = VecDeque::new();
        }

        entry.end_attempt(AttemptEnd::Response);
        self.backoff.reset();
        self.front_gaps = 0;

        // The broker accepted this batch, so it has all earlier ones and there is no hole before it.
        self.hole = self.hole.filter(|hole| hole.last > entry.serial);
        self.finish_draining(now);
        Some(entry)
    }

    /// Handles a refusal. Returns the batch if the refusal is final.
    pub(crate) fn refused(
        &mut self,
        attempt: AttemptId,
        action: RefusalAction,
        now: Instant,
        random: u64,
    ) -> Option<Entry<B>> {
        let at = self.entries.iter().position(|entry| entry.attempt_id() == attempt)?;
        let entry = &mut self.entries[at];
        let sent = entry.in_flight?.since;
        entry.end_attempt(AttemptEnd::Response);

        let gone = match action {
            RefusalAction::Retry { maybe_stored, retry_after } => {
                entry.maybe_stored |= maybe_stored;
                self.retry(retry_after, random);
                None
            }
            RefusalAction::Gap => {
                self.gap(at, sent, random);
                None
            }
            RefusalAction::Final { maybe_stored } => {
                entry.maybe_stored |= maybe_stored;
                self.remove(at)
            }
        };

        self.finish_draining(now);
        gone
    }

    /// Handles a broken stream, whose batches may or may not be stored. Returns whether any were in flight on it.
    pub(crate) fn stream_lost(&mut self, stream_id: StreamId, now: Instant, random: u64) -> bool {
        let mut lost = false;
        for entry in self.entries.iter_mut().filter(|entry| entry.is_on(stream_id)) {
            entry.end_attempt(AttemptEnd::NoResponse);
            lost = true;
        }

        if lost {
            self.retry(None, random);
            self.finish_draining(now);
        }
        lost
    }

    /// Abandons all attempts in flight, so that they are resent to the new leader without waiting.
    pub(crate) fn leader_moved(&mut self, route: Route, now: Instant) {
        self.entries
            .iter_mut()
            .filter(|entry| entry.in_flight.is_some())
            .for_each(|entry| entry.end_attempt(AttemptEnd::NoResponse));
        self.finish_draining(now);
        self.skip_backoff(route);
    }

    /// Ends the backoff after an election, unless the leader is only a hint and there have been many failures.
    pub(crate) fn skip_backoff(&mut self, route: Route) {
        if matches!(self.phase, Phase::BackingOff { .. }) && route.may_skip_backoff(self.backoff.failures()) {
            self.phase = Phase::Steady;
        }
    }

    /// Removes the batches whose deadline has passed, oldest first.
    pub(crate) fn expired(&mut self, now: Instant) -> Vec<Entry<B>> {
        self.give_up(now, |entry| entry.is_expired(now))
    }

    /// Removes the selected batches without an acknowledgement, oldest first.
    pub(crate) fn give_up(&mut self, now: Instant, selects: impl Fn(&Entry<B>) -> bool) -> Vec<Entry<B>> {
        let gone: Vec<_> = (0..self.entries.len()).filter(|&at| selects(&self.entries[at])).collect();
        // Remove from the back: if all go and none was stored, their sequence numbers are simply reused.
        let mut removed: Vec<_> = gone.into_iter().rev().filter_map(|at| self.remove(at)).collect();
        removed.reverse();
        self.finish_draining(now);
        removed
    }

    /// Adopts other bounds for the backoff. A wait in progress ends no later than they allow.
    pub(crate) fn set_backoff(&mut self, backoff: Backoff, now: Instant) {
        self.backoff = backoff.after(self.backoff.failures());
        if let Phase::BackingOff { until } = &mut self.phase {
            *until = (now + self.backoff.delay()).min(*until);
        }
    }

    /// Ends the backoff if it has elapsed.
    pub(crate) fn tick(&mut self, now: Instant) {
        if matches!(self.phase, Phase::BackingOff { until } if until <= now) {
            self.phase = Phase::Steady;
        }
    }

    /// Sets the time from which the current stream's silence counts: its last response for any partition, or later
    /// while a large batch crosses a slow link.
    pub(crate) fn count_silence_from(&mut self, at: Instant) {
        self.silence_counts_from = Some(at);
    }

    /// Whether the oldest attempt in flight has had no response for `timeout`.
    pub(crate) fn is_overdue(&self, now: Instant, timeout: Duration) -> bool {
        self.sent_at().is_some_and(|sent| sent + timeout <= now)
    }

    /// Whether the whole stream has been silent for that long too. A stream that still responds for other partitions is
    /// not closed because one partition is stuck.
    pub(crate) fn is_stream_silent(&self, now: Instant, response_timeout: Duration) -> bool {
        self.silent_since().is_some_and(|since| since + response_timeout <= now)
    }

    /// Since when a response has been expected and none has arrived on the stream.
    fn silent_since(&self) -> Option<Instant> {
        self.sent_at().map(|sent| self.silence_counts_from.map_or(sent, |last| last.max(sent)))
    }

    /// When the oldest attempt in flight was sent.
    pub(crate) fn sent_at(&self) -> Option<Instant> {
        self.entries.iter().find_map(|entry| entry.in_flight).map(|in_flight| in_flight.since)
    }

    /// When the newest batch was sent, if that batch is in flight.
    pub(crate) fn newest_sent_at(&self) -> Option<Instant> {
        self.entries.back()?.in_flight.map(|in_flight| in_flight.since)
    }

    /// When the window next needs a check, if no response arrives first.
    pub(crate) fn wake_at(&self, response_timeout: Duration) -> Option<Instant> {
        let deadline = self.entries.front().map(|entry| entry.deadlines.delivery);
        let waiting = self.entries.iter().filter(|entry| entry.in_flight.is_none());
        let send_deadlines = waiting.filter_map(|entry| entry.deadlines.send_before);
        let overdue = self.silent_since().map(|since| since + response_timeout);

        let backoff_end = match self.phase {
            Phase::BackingOff { until } => Some(until),
            _ => None,
        };
        deadline.into_iter().chain(send_deadlines).chain(overdue).chain(backoff_end).min()
    }

    fn retry(&mut self, retry_after: Option<Duration>, random: u64) {
        let delay = match self.phase {
            // A failure of several batches counts once.
            Phase::Draining { then: AfterDrain::Renew } | Phase::Unidentified => return,
            Phase::Draining { then: AfterDrain::Delay(delay) } => delay.max(retry_after.unwrap_or_default()),
            Phase::Steady | Phase::BackingOff { .. } => self.backoff.next_jittered(random, retry_after),
        };
        self.phase = Phase::Draining { then: AfterDrain::Delay(delay) };
    }

    /// Handles a sequence gap for the batch at index `at`, whose attempt began at `sent`.
    ///
    /// Behind the front, a gap only means that an earlier batch needs a retry. At the front, no retry can fill the gap,
    /// so the batches need a new identity. Renumbering a batch that is stored would duplicate it, so the window first
    /// needs proof of a hole, or that the broker has forgotten the producer.
    fn gap(&mut self, at: usize, sent: Instant, random: u64) {
        if at > 0 {
            return self.retry(None, random);
        }

        self.front_gaps += 1;

        // First proof: a removed batch left a hole that no late copy can fill. The response may be stale, so that must
        // have been true when the attempt was sent. If a remaining batch has a copy in transit, `epoch_bump` finds out
        // whether that batch is stored before renumbering it.
        let is_hole_permanent = self.hole.is_some_and(|hole| !hole.may_be_filled_at(sent));

        // Second proof: repeated gaps show that the broker has forgotten the producer. Such a broker can't tell whether
        // it has stored the batch, so this proof counts only for a batch that is certainly not stored.
        let is_producer_forgotten = self.front_gaps >= FRONT_GAPS_MAX && !self.entries[0].maybe_stored;

        if is_hole_permanent || is_producer_forgotten {
            self.phase = Phase::Draining { then: AfterDrain::Renew };
        } else {
            self.retry(None, random)
        }
    }

    /// Removes a batch that was not acknowledged.
    fn remove(&mut self, at: usize) -> Option<Entry<B>> {
        let mut entry = self.entries.remove(at)?;
        entry.end_attempt(AttemptEnd::NoResponse);
        let may_be_stored = entry.is_uncertain();

        // The newest batch leaves no hole if it is certainly not stored: the next batch reuses its sequence numbers.
        let was_newest = at == self.entries.len();
        if was_newest && !may_be_stored {
            self.next_sequence = entry.sequence;
            return Some(entry);
        }

        let copies_until = may_be_stored.then_some(entry.latest_copies_until());
        match &mut self.hole {
            Some(hole) => hole.widen(entry.serial, copies_until),
            None => self.hole = Some(Hole { last: entry.serial, copies_until }),
        }
        Some(entry)
    }

    /// Leaves [`Phase::Draining`] once nothing is in flight. Requires a new identity if there is a hole and no batch is
    /// left whose response could resolve it.
    fn finish_draining(&mut self, now: Instant) {
        if self.entries.iter().any(|entry| entry.in_flight.is_some()) {
            return;
        }

        if self.hole.is_some() && self.entries.is_empty() {
            self.phase = Phase::Unidentified;
        }

        self.phase = match self.phase {
            Phase::Draining { then: AfterDrain::Delay(delay) } if delay.is_zero() => Phase::Steady,
            Phase::Draining { then: AfterDrain::Delay(delay) } => Phase::BackingOff { until: now + delay },
            Phase::Draining { then: AfterDrain::Renew } => Phase::Unidentified,
            phase => phase,
        };
    }
}

#[cfg(test)]
mod tests;
