//! *Postponed* records, which the application has nacked with a long delay. When the window is full they are spilled to
//! runs, and read again when they are due. A new owner reads them once, for their keys, and spills them again.
//!
//! Invariants:
//! - a spilled record is not done, and stays the first of its key and identity, so it waits for no other record;
//! - a record from a run is delivered only after a commit has taken it out, so a run has no suspects.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    Clock, DeliveryHistory, Entry, NewRecord, Phase, STATE_BYTES_MAX, State, Suspicion, Window,
    runs::{Run, Runs},
};

/// The shortest delay that postpones a record. Shorter ones and backoffs fill the window, which keeps a failing consumer
/// from using up the deliveries of the whole backlog.
pub const DELAY_MIN: Duration = Duration::from_secs(10);
/// The part of the state that spilling leaves to the records in the window.
const STATE_RESERVE_BYTES: usize = 4 << 10;
/// The most spilled records that keep a key or an identity in memory.
const PLACES_MAX: usize = 100_000;

/// The queues in which a spilled record is the first.
#[derive(Clone, Copy, Debug, Default)]
struct Places {
    key: Option<u64>,
    id: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Postponed {
    /// Those that have an entry.
    pub(super) in_window: BTreeSet<Offset>,
    pub(super) runs: Runs,
    places: BTreeMap<Offset, Places>,
    /// The unread part of the runs that an earlier owner committed.
    inherited: VecDeque<(Range<Offset>, DeliveryHistory)>,
    /// Their delays count from the first read.
    inherited_at: Option<Instant>,
    /// The last record that was read again although the window was full.
    over_capacity: Option<Offset>,
}

impl Postponed {
    /// Takes the histories of the committed `runs` out of `history`.
    pub(super) fn new(runs: BTreeMap<Offset, Offset>, history: &mut BTreeMap<Offset, DeliveryHistory>) -> Self {
        let inherited = runs.into_iter().filter_map(|(start, end)| Some((start..end, history.remove(&start)?)));
        Self { inherited: inherited.collect(), ..Self::default() }
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.count() + self.inherited.len()
    }

    /// The history of the next new record, if it is in an inherited run.
    pub(super) fn inherit(&mut self, offset: Offset, now: Instant) -> Option<DeliveryHistory> {
        self.inherited_at.get_or_insert(now);
        let run = self.inherited.iter().find(|(run, _)| offset < run.end).filter(|(run, _)| run.start <= offset);
        let history = run.map(|(_, history)| self.aged(history, now));
        self.skip_inherited_to(offset.advance(1));
        history
    }

    pub(super) fn skip_inherited_to(&mut self, offset: Offset) {
        while self.inherited.pop_front_if(|(run, _)| run.end <= offset).is_some() {}
        if let Some((run, _)) = self.inherited.front_mut() {
            run.start = run.start.max(offset);
        }
    }

    fn aged(&self, history: &DeliveryHistory, now: Instant) -> DeliveryHistory {
        let age = now.saturating_duration_since(self.inherited_at.unwrap_or(now));
        DeliveryHistory { wait: history.wait.saturating_sub(age), ..*history }
    }

    /// Adds all runs to a state that is about to be committed.
    pub(super) fn add_to(&self, state: &mut State, unread_from: Offset, now: Instant) {
        let inherited =
            self.inherited.iter().map(|(run, history)| (run.start.max(unread_from)..run.end, self.aged(history, now)));
        let own = self.runs.iter().map(|(start, run)| (start..run.end, run.history(now)));
        for (run, history) in inherited.chain(own).filter(|(run, _)| !run.is_empty()) {
            state.history.insert(run.start, history);
            state.runs.insert(run.start, run.end);
        }
    }
}

impl<R> Window<R> {
    /// Returns whether to read a record now. If the window is full, its postponed records are spilled first.
    pub fn prepare_read(&mut self, clock: &Clock) -> bool {
        if !self.postponed.in_window.is_empty() && !self.has_capacity() {
            while self.may_spill()
                && let Some(offset) = self.postponed.in_window.pop_first()
            {
                self.spill_postponed(offset, clock.now);
            }
        }
        self.postponed.runs.advance(self.stop, clock.now);
        !self.is_blocked() && (self.has_capacity() || self.may_exceed_capacity())
    }

    /// Whether a full window takes a spilled record that is due, because its own records are postponed or may wait for
    /// that one. It takes one at a time, which bounds the state.
    fn may_exceed_capacity(&self) -> bool {
        let Postponed { in_window, runs, over_capacity, .. } = &self.postponed;
        runs.position().is_some()
            && self.deliverable() == in_window.len()
            && !over_capacity.is_some_and(|offset| in_window.contains(&offset))
            && !self.has_given_up()
    }

    fn has_given_up(&self) -> bool {
        self.entries.values().any(|entry| entry.phase == Phase::PendingDlq)
    }

    fn may_spill(&self) -> bool {
        let staying = self.entries.len() - self.postponed.in_window.len();
        self.postponed.places.len() < PLACES_MAX && self.state_bytes(staying) + STATE_RESERVE_BYTES <= STATE_BYTES_MAX
    }

    fn spill_postponed(&mut self, offset: Offset, now: Instant) {
        let Some(&Entry { phase: Phase::Backoff { until }, key, id, .. }) = self.entries.get(&offset) else { return };
        if key.is_some_and(|key| !self.key_queues.is_first(key, offset)) {
            return;
        }
        let Some(Entry { bytes, deliveries, first_ms, failure, .. }) = self.entries.remove(&offset) else { return };
        self.timers.remove(&(until, offset));
        self.bytes -= bytes;
        if key.or(id).is_some() {
            self.postponed.places.insert(offset, Places { key, id });
        }
        let run = Run { end: offset.advance(1), earliest: until, until, deliveries, first_ms, failure };
        self.postponed.runs.add(offset, run, &self.done, now);
    }

    /// Passes the first record from `position` on to the pass. Returns whether it is back in the window.
    pub(super) fn reread(&mut self, position: Offset, new_record: NewRecord<R>) -> bool {
        let NewRecord { offset, timestamp_ms, bytes, times, record, .. } = new_record;
        let run = self.postponed.runs.get(position).filter(|run| (position..run.end).contains(&offset));
        let run = run.filter(|_| !self.done.contains(offset)).cloned();
        self.drop_spilled(position, offset);
        let Some(Run { deliveries, first_ms, failure, .. }) = run else { return false };
        self.postponed.runs.cut(offset, offset.advance(1), &self.done);
        self.postponed.over_capacity = (!self.has_capacity()).then_some(offset);
        let Places { key, id } = self.postponed.places.remove(&offset).unwrap_or_default();
        let entry = Entry {
            record,
            timestamp_ms,
            bytes,
            key,
            id,
            times,
            deliveries,
            exhausted: false,
            first_ms,
            failure,
            since: self.note_taken_back(offset),
            renewed: false,
            suspicion: Suspicion::None,
            phase: Phase::Queued,
        };
        self.bytes += bytes;
        self.entries.insert(offset, entry);
        self.queue(offset);
        true
    }

    /// Finishes the records below `end` in the run at `start`, which the log no longer has. Returns their number.
    pub(super) fn drop_spilled(&mut self, start: Offset, end: Offset) -> u64 {
        let Some(end) = self.postponed.runs.get(start).map(|run| run.end.min(end)).filter(|end| start < *end) else {
            return 0;
        };
        let records = self.done.missing_within(start, end);
        self.postponed.runs.cut(start, end, &self.done);
        self.finish_range(start, end);
        while let Some((&offset, &Places { key, id })) = self.postponed.places.range(start..end).next() {
            self.postponed.places.remove(&offset);
            self.release_key(key, offset);
            if let Some(copy) = id.and_then(|id| self.id_queues.remove(id, offset))
                && let Some(entry) = self.entries.get_mut(&copy).filter(|entry| entry.phase == Phase::Duplicate)
            {
                // The next tick admits it.
                entry.phase = Phase::Delayed;
                self.delayed.insert((entry.times.due_ms.unwrap_or_default(), copy));
            }
        }
        records
    }

    /// Whether a postponed record is the first with this key.
    pub(super) fn is_key_postponed(&self, key: u64) -> bool {
        let Postponed { in_window, places, .. } = &self.postponed;
        self.key_queues.first(key).is_some_and(|first| in_window.contains(&first) || places.contains_key(&first))
    }

    /// If a record is postponed: the records with its key.
    pub fn postponed_with(&self, offset: Offset) -> Vec<Offset> {
        let key = self.postponed.in_window.get(&offset).and_then(|offset| self.entries.get(offset)?.key);
        key.map(|key| self.key_queues.offsets(key)).unwrap_or_default()
    }
}
