//! A window that serves a queue. Many workers hold leases at once, and each lease is committed before its record is
//! handed out. So the window needs no `delivered_up_to` and has no poison candidates, and its next owner goes on with
//! the leases that are running.
//!
//! Invariants:
//! - an inherited lease ends no earlier than its last owner promised, and its record is the first of its key;
//! - nothing is leased until every inherited lease is in the window;
//! - the state has room for every outcome of the running leases, so no settlement is refused for its size.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{Clock, DeliveryId, LOOKAHEAD_MAX, Phase, Policy, STATE_BYTES_MAX, State, Window};
use crate::state::LeaseRun;

/// A window reads ahead until this many records wait for their first lease.
const READ_AHEAD: usize = 1000;
/// Records that wait for their key leave room in the state for this many leases.
const LEASES_MIN: usize = 500;

/// Who may settle a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    pub id: u64,
    /// The partition's next owner honours the lease. Otherwise it leases the record again at once.
    pub is_committed: bool,
}

/// Which record to lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pick {
    /// A redelivery, or else a new record.
    Next,
    /// A new record, or else a redelivery.
    NewFirst,
    OnlyNew,
    /// One that [`Window::set_suspect`] has set aside.
    Suspect,
}

/// A record's latest delivery.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub id: DeliveryId,
    pub holder: u64,
    /// If not, it has expired or failed, and the record has not been leased since.
    pub is_running: bool,
}

/// The records that are not done, by what they wait for. The others wait for a worker or for their key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub leased: u64,
    /// Those that are not due, or wait for a redelivery.
    pub delayed: u64,
    /// Those that wait for their dead letter.
    pub given_up: u64,
}

#[derive(Debug, Default)]
pub(super) struct QueueState {
    /// Records that are queued, and leased only on request.
    pub(super) suspects: BTreeSet<Offset>,
    /// The unread part of what the last owner committed.
    leases: VecDeque<(Range<Offset>, u64, Instant)>,
    given_up: VecDeque<(Offset, Arc<str>)>,
}

/// The phase in which the last owner left a record.
pub(super) enum Inherited {
    Leased { holder: u64, until: Instant },
    GivenUp(Arc<str>),
}

impl QueueState {
    /// Takes the phase of the next new record, and drops those of earlier offsets.
    pub(super) fn inherit(&mut self, offset: Offset) -> Option<Inherited> {
        while self.leases.pop_front_if(|(run, ..)| run.end <= offset).is_some() {}
        while self.given_up.pop_front_if(|(at, _)| *at < offset).is_some() {}
        let given_up = self.given_up.pop_front_if(|(at, _)| *at == offset);
        let lease = self.leases.front().filter(|(run, ..)| run.contains(&offset));
        let leased = lease.map(|&(_, holder, until)| Inherited::Leased { holder, until });
        given_up.map(|(_, reason)| Inherited::GivenUp(reason)).or(leased)
    }
}

impl<R> Window<R> {
    /// Resumes a queue from a commit.
    pub fn for_queue(policy: Policy, offset: Offset, mut state: State, record_time_ms: i64, now: Instant) -> Self {
        let leases = state.leases.drain(..).map(|run| (run.start..run.end, run.holder, now + run.wait)).collect();
        let queue = QueueState { suspects: BTreeSet::new(), leases, given_up: state.given_up.drain(..).collect() };
        Self { queue: Some(queue), candidates_end: Offset::ZERO, ..Self::new(policy, offset, state, record_time_ms) }
    }

    /// Whether records that the last owner leased or gave up are not read yet. They must be read whatever the capacity.
    pub fn has_unread_leases(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| {
            queue.leases.back().is_some_and(|(run, ..)| run.end > self.next_offset)
                || queue.given_up.back().is_some_and(|(offset, _)| *offset >= self.next_offset)
        })
    }

    pub(super) fn restore(&mut self, offset: Offset, inherited: Inherited, clock: &Clock) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        match inherited {
            Inherited::Leased { holder, until } => {
                entry.count(false, clock);
                (entry.phase, entry.exhausted, entry.failure) = (Phase::Leased { until }, false, None);
                entry.holder = Some(Holder { id: holder, is_committed: true });
                self.timers.insert((until, offset));
                self.last_delivered_end = self.last_delivered_end.max(offset.advance(1));
            }
            Inherited::GivenUp(reason) => {
                (entry.phase, entry.failure) = (Phase::PendingDlq, Some((reason, 0)));
                self.pending_dlq.push(offset);
            }
        }
        // An earlier record with its key may have become due only after this one was leased.
        if let Some(displaced) = entry.key.and_then(|key| self.key_queues.push_front(key, offset))
            && self.entries.get(&displaced).is_some_and(|entry| entry.phase == Phase::Queued)
        {
            self.unschedule(displaced);
        }
    }

    /// Adds the leases and the records that are given up to a state that is about to be committed.
    pub(super) fn add_leases(&self, state: &mut State, now: Instant) {
        let Some(queue) = &self.queue else { return };
        // Rounded up, so that the lease does not end early.
        let left = |until: Instant| until.saturating_duration_since(now) + Duration::from_millis(1);
        for (&offset, entry) in &self.entries {
            match (entry.phase, entry.holder, &entry.failure) {
                (Phase::Leased { until }, Some(Holder { id: holder, is_committed: true }), _) => {
                    let (end, wait) = (offset.advance(1), left(until));
                    match state.leases.last_mut() {
                        Some(run) if (run.end, run.holder, run.wait) == (offset, holder, wait) => run.end = end,
                        _ => state.leases.push(LeaseRun { start: offset, end, holder, wait }),
                    }
                }
                (Phase::PendingDlq, _, Some((reason, _))) => state.given_up.push((offset, reason.clone())),
                _ => {}
            }
        }
        for (run, holder, until) in queue.leases.iter().filter(|(run, ..)| run.end > self.next_offset) {
            let start = run.start.max(self.next_offset);
            state.leases.push(LeaseRun { start, end: run.end, holder: *holder, wait: left(*until) });
        }
        state.given_up.extend(queue.given_up.iter().filter(|(offset, _)| *offset >= self.next_offset).cloned());
    }

    /// At least the number of entries that have been leased or given up.
    fn delivered(&self) -> usize {
        self.deliverable() - self.ready.len() + self.pending_dlq.len()
    }

    /// Upper bound on the size of a queue's state with that many entries, of which `delivered` have a history.
    fn bytes_with(&self, ranges: usize, delivered: usize) -> usize {
        let span = self.span() + LOOKAHEAD_MAX + 1;
        State::bytes_max(self.done.count() + ranges + 1, delivered + self.inherited.len() + 1, span, 0)
            + State::leases_bytes_max(delivered + 1, span)
            + State::delayed_bytes_max(self.ranges.as_slice().len() + 1, span)
            + State::runs_bytes(self.postponed.run_count() + 1, span)
    }

    /// A record that is done adds at most one range, so the sum of entries and ranges grows only by reading.
    pub(super) fn queue_state_bytes(&self, entries: usize) -> usize {
        self.bytes_with(entries, self.delivered().min(entries).max(LEASES_MIN))
    }

    pub(super) fn has_read_ahead(&self) -> bool {
        self.ready.len() >= READ_AHEAD
    }

    /// The number of records that wait for their first lease and nothing else.
    pub fn new_records(&self) -> usize {
        self.ready.len()
    }

    fn peek(&self, pick: Pick) -> Option<Offset> {
        let delivered = self.delivered();
        let fits = || delivered == 0 || self.bytes_with(self.entries.len() / 2, delivered) <= STATE_BYTES_MAX;
        let new = || self.ready.first().copied().filter(|_| fits());
        let redelivery = || self.redeliveries.first().map(|&(_, offset)| offset);
        match pick {
            _ if self.has_unread_leases() => None,
            Pick::Next => redelivery().or_else(new),
            Pick::NewFirst => new().or_else(redelivery),
            Pick::OnlyNew => new(),
            Pick::Suspect => self.queue.as_ref()?.suspects.first().copied(),
        }
    }

    /// Whether [`Self::lease`] may find a record.
    pub fn can_lease(&self, pick: Pick) -> bool {
        self.peek(pick).is_some()
    }

    /// Leases a record of at most `bytes_max`. It may be handed out once [`Self::version`] is committed.
    pub fn lease(&mut self, pick: Pick, bytes_max: usize, holder: Holder, clock: &Clock) -> Option<DeliveryId> {
        loop {
            let offset = self.peek(pick)?;
            if self.is_expired(offset, clock) {
                self.discard_expired(offset, clock);
                continue;
            }
            self.entries.get(&offset).filter(|entry| entry.bytes <= bytes_max)?;
            self.unschedule(offset);
            self.change();
            let entry = self.entries.get_mut(&offset)?;
            entry.count(false, clock);
            entry.holder = Some(holder);
            return self.start_lease(offset, false, clock);
        }
    }

    /// The latest deliveries of the records in a range, with the records.
    pub fn leases(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Lease, &R)> {
        self.entries.range(offsets).filter(|(_, entry)| entry.phase != Phase::PendingDlq).filter_map(
            |(&offset, entry)| {
                let (delivery, attempt) = (entry.deliveries.total, entry.attempts());
                let id = DeliveryId { offset, delivery, attempt, isolated: false, is_duplicate: false };
                let is_running = matches!(entry.phase, Phase::Leased { .. });
                Some((Lease { id, holder: entry.holder?.id, is_running }, &entry.record))
            },
        )
    }

    /// Sets whether a leased record, once it fails, is leased only by [`Pick::Suspect`].
    pub fn set_suspect(&mut self, offset: Offset, is_suspect: bool) {
        self.entries.entry(offset).and_modify(|entry| entry.is_suspect = is_suspect);
    }

    pub fn is_done(&self, offset: Offset) -> bool {
        offset < self.done_up_to || self.done.contains(offset)
    }

    /// How many more records the policy allows.
    pub fn room(&self) -> usize {
        self.policy.records_max.saturating_sub(self.entries.len())
    }

    /// The records that wait for their dead letter, until [`Self::finish_given_up`].
    pub fn given_up(&self) -> &[Offset] {
        &self.pending_dlq
    }

    /// Marks records as done whose dead letters are stored or dropped.
    pub fn finish_given_up(&mut self, offsets: &BTreeSet<Offset>, clock: &Clock) {
        self.pending_dlq.retain(|offset| !offsets.contains(offset));
        offsets.iter().for_each(|offset| self.dead_lettered(*offset, clock));
    }

    /// Marks a record as done that the log no longer has.
    pub fn remove_missing(&mut self, offset: Offset, clock: &Clock) {
        self.pending_dlq.retain(|other| *other != offset);
        self.discard(offset, clock);
    }

    pub fn counts(&self) -> Counts {
        let spilled = self.ranges.as_slice().iter().map(|range| range.waiting);
        let postponed = self.postponed.runs.iter().map(|(start, run)| self.done.missing_within(start, run.end));
        let mut counts = Counts { delayed: spilled.chain(postponed).sum(), ..Counts::default() };
        for entry in self.entries.values() {
            match entry.phase {
                Phase::Leased { .. } => counts.leased += 1,
                Phase::Delayed | Phase::Backoff { .. } => counts.delayed += 1,
                Phase::PendingDlq => counts.given_up += 1,
                Phase::Duplicate | Phase::Queued | Phase::Announced { .. } => {}
            }
        }
        counts
    }
}
