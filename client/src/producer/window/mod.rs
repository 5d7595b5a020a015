//! The batches of one partition that are sealed and not yet answered, in sequence order. Decides what is sent
//! when, what an answer means, and how order survives every failure. Pure: time and randomness are given.
//!
//! ```text
//!            admit                send                  acknowledged
//!  batcher ---------> [ waiting ] ----> [ under way ] --------------> done
//!                          ^                 | refused, link lost, leader moved
//!                          '-----------------'
//! ```
//! | phase | sends? | left when |
//! |---|---|---|
//! | steady | yes | an answer asks for another attempt |
//! | settling | no | every answer of the stream is in (or its link is lost): then nothing old can overtake |
//! | paused | no | the backoff is over, or the leader moved |
//! | unidentified | no | a producer id is given |
//!
//! Invariants:
//! - flights are in sequence order, those under way before those that wait; sequences are dense;
//! - a retried batch has the same sequence and the same bytes, so the broker stores it once;
//! - **a hole is never sequenced over.** When a batch leaves without an acknowledgement (deadline, refusal), the
//!   sequences after it may be unusable. No batch is admitted until the remaining ones have told: an
//!   acknowledgement proves that the lost batch was stored after all; a sequence gap at the front, once no copy
//!   of the lost batch can arrive any more, proves that nothing from there on is. Then the producer takes another
//!   identity and the remaining batches restart from sequence 0, in order. This relies on a leader answering with a gap
//!   only for what its committed log lacks, and on brokers refusing a batch whose deadline has passed. Should their
//!   clocks let one through, it is refused all the same once anything is stored under the next epoch; and before
//!   anything is sent again that it could double, the partition is asked: see `succession`.

mod epoch_bump;

use std::{collections::VecDeque, time::Duration};

use busbar_proto::{Reason, Refusal, Sequence, backoff::Backoff, batch::ProducerState};
use tokio::time::Instant;

pub(crate) use self::epoch_bump::Identity;
use crate::cluster::topic::Route;

/// Gaps in a row at the front, each after all others were answered, that prove that the broker forgot us.
const FRONT_GAPS_MAX: u32 = 3;

/// A broker may call a deadline passed this much later than we do.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

/// What a window holds.
pub(crate) trait Sealed {
    /// Takes another identity and sequence; its bytes change.
    fn reseal(&mut self, producer: ProducerState);
    /// Whether the attempt under way may have left this machine.
    fn may_have_been_sent(&self) -> bool;
    /// The attempt under way is over: if it has not left, it never will. Whether it has.
    fn cancel_send(&self) -> bool;
}

/// Names the stream that an attempt went out on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct StreamId(pub(crate) u64);

/// Numbers the batches of a window; the wire carries the lower half.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Serial(u64);

/// Names one attempt of one batch of a window.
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
    /// An attempt ended without an answer: it may have been stored.
    maybe_stored: bool,
}

/// Until when a batch is tried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    /// Its fate must be known.
    pub(crate) delivery: Instant,
    /// It may be sent, for the first time or again.
    pub(crate) send_before: Option<Instant>,
}

impl Deadlines {
    /// From then on no broker stores a copy that is still on its way.
    pub(crate) fn copies_until(&self) -> Instant {
        self.send_before.map_or(self.delivery, |send_before| self.delivery.min(send_before + CLOCK_SKEW_MAX))
    }

    /// The earlier one: what a broker is told.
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
    /// Whether it may be stored without our knowing.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.maybe_stored || (self.in_flight.is_some() && self.batch.may_have_been_sent())
    }

    pub(crate) fn attempt_id(&self) -> AttemptId {
        AttemptId { serial: self.serial.0 as u32, attempt: self.attempts as u16 }
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.deadlines.delivery <= now || (self.in_flight.is_none() && self.deadlines.earliest() <= now)
    }

    /// The attempt under way is over, answered or given up.
    fn end_attempt(&mut self, responded: bool) {
        let lost_response = self.in_flight.take().is_some() && self.batch.cancel_send() && !responded;
        self.maybe_stored |= lost_response;
    }
}

/// What a refusal asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalAction {
    /// Another attempt, after at least `advice`; `stored` = perhaps, this one may have been stored.
    Retry { maybe_stored: bool, retry_after: Option<Duration> },
    /// Batches before it are missing at the broker.
    Gap,
    /// No attempt will do better.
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

/// What follows once all answers are in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterDrain {
    Delay(Duration),
    Renew,
}

/// Where batches left unacknowledged, so that the sequences after them are in doubt.
#[derive(Clone, Copy, Debug)]
struct Hole {
    /// The last of them.
    last: Serial,
    /// Until then a copy in a dead stream may still be stored, and what follows it in that stream too.
    copies_until: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Window<B> {
    in_flight_max: usize,
    identity: Option<Identity>,
    next_sequence: Sequence,
    next_serial: Serial,
    entries: VecDeque<Entry<B>>,
    phase: Phase,
    hole: Option<Hole>,
    backoff: Backoff,
    front_gaps: u32,
    /// When the stream last answered anything, of whatever partition.
    last_response_at: Option<Instant>,
}

impl<B: Sealed> Window<B> {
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
            last_response_at: None,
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

    /// Seals a batch with the next sequences. Only when [`Self::may_admit`].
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
        });
        self.next_serial = Serial(self.next_serial.0 + 1);
        self.next_sequence = sequence.advance(records);
    }

    /// Whether nothing has failed since the last pause was over.
    pub(crate) fn is_steady(&self) -> bool {
        self.phase == Phase::Steady
    }

    /// What [`Self::send`] would give.
    pub(crate) fn next_waiting(&self, now: Instant) -> Option<&Entry<B>> {
        let next = self.entries.iter().find(|entry| entry.in_flight.is_none())?;
        // What has expired is taken out first.
        (self.phase == Phase::Steady && !next.is_expired(now)).then_some(next)
    }

    /// What is not under way.
    pub(crate) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut Entry<B>> {
        self.entries.iter_mut().filter(|entry| entry.in_flight.is_none())
    }

    /// The next batch to put on `link`; it counts as under way from now on.
    pub(crate) fn send(&mut self, stream_id: StreamId, now: Instant) -> Option<&mut Entry<B>> {
        if self.phase != Phase::Steady {
            return None;
        }
        let entry = self.entries.iter_mut().find(|entry| entry.in_flight.is_none())?;
        entry.in_flight = Some(InFlight { stream_id, since: now });
        entry.attempts = entry.attempts.saturating_add(1);
        Some(entry)
    }

    /// The batch is stored. Also counts for an attempt that was given up: stored is stored.
    pub(crate) fn acknowledged(&mut self, attempt: AttemptId, now: Instant) -> Option<Entry<B>> {
        let at = self.entries.iter().position(|entry| entry.attempt_id().serial == attempt.serial)?;
        let mut entry = self.entries.remove(at)?;
        entry.end_attempt(true);
        self.backoff.reset();
        self.front_gaps = 0;
        // The broker took it, so it has everything before: the hole was none.
        self.hole = self.hole.filter(|hole| hole.last > entry.serial);
        self.finish_draining(now);
        Some(entry)
    }

    /// The attempt was refused. Returns the batch when no attempt will do better.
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
        entry.end_attempt(true);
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

    /// The stream broke: what was under way on it may or may not be stored. Whether anything was.
    pub(crate) fn stream_lost(&mut self, stream_id: StreamId, now: Instant, random: u64) -> bool {
        let lost = |entry: &&mut Entry<B>| entry.in_flight.is_some_and(|in_flight| in_flight.stream_id == stream_id);
        let lost = self.entries.iter_mut().filter(lost).map(|entry| entry.end_attempt(false)).count() > 0;
        if lost {
            self.retry(None, random);
            self.finish_draining(now);
        }
        lost
    }

    /// Another node leads now: nothing is waited for, everything is sent again, there.
    pub(crate) fn leader_moved(&mut self, route: Route, now: Instant) {
        self.entries.iter_mut().filter(|entry| entry.in_flight.is_some()).for_each(|entry| entry.end_attempt(false));
        self.finish_draining(now);
        self.skip_backoff(route);
    }

    /// There was an election: a pause is over, unless it is hearsay and was hurried for often.
    pub(crate) fn skip_backoff(&mut self, route: Route) {
        if matches!(self.phase, Phase::BackingOff { .. }) && route.may_skip_backoff(self.backoff.failures()) {
            self.phase = Phase::Steady;
        }
    }

    /// Removes the batches whose deadline has passed, oldest first.
    pub(crate) fn expired(&mut self, now: Instant) -> Vec<Entry<B>> {
        let gone: Vec<_> = (0..self.entries.len()).filter(|&at| self.entries[at].is_expired(now)).collect();
        // From the back: where all go and none was stored, their sequences are simply used again.
        let mut expired: Vec<_> = gone.into_iter().rev().filter_map(|at| self.remove(at)).collect();
        expired.reverse();
        self.finish_draining(now);
        expired
    }

    /// Ends a pause that is over.
    pub(crate) fn tick(&mut self, now: Instant) {
        if matches!(self.phase, Phase::BackingOff { until } if until <= now) {
            self.phase = Phase::Steady;
        }
    }

    /// The stream that is used now has answered then, of whatever partition.
    pub(crate) fn observe_response(&mut self, at: Instant) {
        self.last_response_at = Some(at);
    }

    /// Whether the oldest attempt under way has been without an answer for so long.
    pub(crate) fn is_overdue(&self, now: Instant, timeout: Duration) -> bool {
        self.sent_at().is_some_and(|sent| sent + timeout <= now)
    }

    /// Whether its stream has not said anything at all for so long, either: one that still answers for other partitions is
    /// not given up for one that gets nothing done.
    pub(crate) fn is_stream_silent(&self, now: Instant, response_timeout: Duration) -> bool {
        self.silent_since().is_some_and(|since| since + response_timeout <= now)
    }

    /// Since when nothing has come, while something should.
    fn silent_since(&self) -> Option<Instant> {
        self.sent_at().map(|sent| self.last_response_at.map_or(sent, |observe_response| observe_response.max(sent)))
    }

    /// When the oldest attempt under way was sent.
    pub(crate) fn sent_at(&self) -> Option<Instant> {
        self.entries.iter().find_map(|entry| entry.in_flight).map(|in_flight| in_flight.since)
    }

    /// When to look again, apart from news.
    pub(crate) fn wake_at(&self, response_timeout: Duration) -> Option<Instant> {
        let deadline = self.entries.front().map(|entry| entry.deadlines.delivery);
        let own = self.entries.iter().filter(|entry| entry.in_flight.is_none());
        let own = own.filter_map(|entry| entry.deadlines.send_before);
        let overdue = self.silent_since().map(|since| since + response_timeout);
        let backoff_end = match self.phase {
            Phase::BackingOff { until } => Some(until),
            _ => None,
        };
        deadline.into_iter().chain(own).chain(overdue).chain(backoff_end).min()
    }

    /// Everything still here, when the producer ends.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Entry<B>> {
        self.entries.drain(..).map(|mut entry| {
            entry.end_attempt(false);
            entry
        })
    }

    fn retry(&mut self, retry_after: Option<Duration>, random: u64) {
        let delay = match self.phase {
            // One failure of many batches is one failure.
            Phase::Draining { then: AfterDrain::Renew } | Phase::Unidentified => return,
            Phase::Draining { then: AfterDrain::Delay(delay) } => delay.max(retry_after.unwrap_or_default()),
            Phase::Steady | Phase::BackingOff { .. } => self.backoff.next_jittered(random, retry_after),
        };
        self.phase = Phase::Draining { then: AfterDrain::Delay(delay) };
    }

    fn gap(&mut self, at: usize, sent: Instant, random: u64) {
        if at > 0 {
            return self.retry(None, random);
        }
        self.front_gaps += 1;
        // What may be stored is never given another number: a gap that its own earlier attempt could explain
        // away is waited out until the deadline.
        let forgotten = self.front_gaps >= FRONT_GAPS_MAX && !self.entries[0].maybe_stored;
        // An answer may be old news: what counts is that no copy could be stored any more when we asked.
        let proven = self.hole.is_some_and(|hole| hole.copies_until <= Some(sent));
        match proven || forgotten {
            true => self.phase = Phase::Draining { then: AfterDrain::Renew },
            false => self.retry(None, random),
        }
    }

    /// Takes a batch out that was not acknowledged.
    fn remove(&mut self, at: usize) -> Option<Entry<B>> {
        let mut entry = self.entries.remove(at)?;
        entry.end_attempt(false);
        let copies_until = entry.is_uncertain().then(|| entry.deadlines.copies_until());
        if at == self.entries.len() && copies_until.is_none() {
            self.next_sequence = entry.sequence;
            return Some(entry);
        }
        let Hole { last, copies_until: earlier } = self.hole.unwrap_or(Hole { last: entry.serial, copies_until });
        self.hole = Some(Hole { last: last.max(entry.serial), copies_until: earlier.max(copies_until) });
        Some(entry)
    }

    /// Leaves [`Phase::Settling`] once nothing is under way, and asks for an identity once nobody is left who
    /// could tell what became of a hole.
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
