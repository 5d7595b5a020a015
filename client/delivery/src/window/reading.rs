//! How records enter a window. The window reads new records, or reads old records again that have become due.
//!
//! While the window has space, a delayed record waits in it. Beyond that, delayed records are *spilled*: they leave
//! memory, count as done in the window's own sets, and are covered by a delayed range instead. They are taken
//! back when they are due; see `due` and `rescan`.
//!
//! Postponed records are spilled to runs, and a pass reads the due runs.
//!
//! An *earlier owner* is a member that held the partition before. After its crash, the records that it may have
//! delivered are under *suspicion* of having caused the crash. Due times are compared with `Clock::shared_ms`, the
//! brokers' time.
//!
//! Invariants:
//! - the committed offset never passes a delayed range;
//! - a record that is taken back is delivered only after that is committed, so that a crash casts no
//!   suspicion on the records that still wait;
//! - a delayed record is not delivered before an earlier one that is due no later.

use std::ops::Range;

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{
    CLOCK_SKEW_MAX_MS, Clock, Deliveries, DeliveryHistory, Entry, LOOKAHEAD_MAX, MARKER_BYTES_MAX, NewRecord, Phase,
    STATE_BYTES_MAX, State, Suspicion, Version, Window,
    postponed::{Places, Postponed},
    runs::Run,
};
use crate::delayed_ranges::DelayedRange;

/// The most entries beside which a delayed record waits in memory. So many always fit into the committed state.
const SPILL_ENTRIES_MAX: usize = 500;
/// The part of the state that spilling leaves to the records in the window.
const STATE_RESERVE_BYTES: usize = 4 << 10;
/// The most spilled records that keep a key or an identity in memory.
const PLACES_MAX: usize = 100_000;

/// Unfinished records that a trim or retention removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncated {
    pub offsets: Range<Offset>,
    pub records: u64,
}

/// The read position, and delayed records.
impl<R> Window<R> {
    /// Chooses between new records and a rescan, and returns the offset to read next. `has_backlog` says whether new
    /// records may be stored at an offset or beyond.
    ///
    /// One subscription serves all reads. A pass over postponed records goes first. Rescans and new records take turns,
    /// so that neither starves the other.
    pub fn position(&mut self, clock: &Clock, has_backlog: impl FnOnce(Offset) -> bool) -> Offset {
        if let Some(position) = self.postponed.runs.position() {
            return position;
        }

        if let Some(position) = self.continue_rescan(clock) {
            return position;
        }

        self.next_offset = self.first_unread();
        if self.uses_index || self.is_turn_of_new_records(clock, has_backlog) {
            return self.next_offset;
        }
        self.begin_rescan(clock).unwrap_or(self.next_offset)
    }

    /// The next new record to read. An earlier owner may have finished those at `next_offset`.
    pub(super) fn first_unread(&self) -> Offset {
        self.done.first_missing(self.next_offset.max(self.done_up_to))
    }

    /// Interrupts the rescan, or the pass over postponed records, because the broker can't serve [`Self::position`] now.
    /// New records are read until the next attempt, and no record is skipped.
    pub fn defer_rescan(&mut self, clock: &Clock) {
        if self.postponed.runs.position().is_some() {
            self.postponed.runs.defer_pass(clock.now);
        } else {
            self.turns.defer_rescan(clock.now);
        }
    }

    /// Leaves the record at `offset`, which is read next, and all later ones to the partition's next owner.
    pub fn stop_before(&mut self, offset: Offset) {
        self.skip_to(offset);
        self.stop = self.stop.min(offset);
    }

    /// Whether the record is left to the partition's next owner.
    pub fn stops_before(&self, offset: Offset) -> bool {
        offset >= self.stop
    }

    /// Whether the records from [`Self::position`] on have been read before.
    pub fn is_rescanning(&self) -> bool {
        self.turns.is_rescanning() || self.postponed.runs.position().is_some()
    }

    /// Moves the position to `offset`, because no record to deliver comes before it.
    pub fn skip_to(&mut self, offset: Offset) {
        if let Some(position) = self.postponed.runs.position() {
            self.drop_spilled(position, offset);
            return;
        }
        if !self.is_rescanning() {
            return self.skip_new_to(offset);
        }
        self.ranges.rescan_skip_to(offset, self.cutoff_ms);
        self.change();
    }

    /// Gives up the unfinished records below the log start, without dead letters. A leased record stays, because its
    /// handler may still succeed. If that delivery fails, the next call gives the record up.
    pub fn truncate(&mut self, log_start: Offset, clock: &Clock) -> Option<Truncated> {
        if log_start <= self.first_unfinished(self.done_up_to) {
            return None;
        }

        let mut start = self.next_offset.max(self.done_up_to);
        let mut records = self.done.missing_within(start, log_start.max(start));
        if let Some(first) = self.ranges.as_slice().first().filter(|range| range.start < log_start) {
            start = start.min(first.start);
            records += self.ranges.truncate(log_start);
            self.change();
        }

        while let Some(first) = self.postponed.runs.first_offset().filter(|first| *first < log_start) {
            start = start.min(first);
            records += self.drop_spilled(first, log_start);
        }

        let waiting = self.entries.range(..log_start).filter(|(_, entry)| !matches!(entry.phase, Phase::Leased { .. }));
        for offset in waiting.map(|(&offset, _)| offset).collect::<Vec<_>>() {
            start = start.min(offset);
            records += u64::from(self.withdraw(offset, clock));
        }

        self.skip_new_to(log_start);
        (records > 0).then_some(Truncated { offsets: start..log_start, records })
    }

    /// Finishes an erased record, without a dead letter and not as a loss. Returns false while the record is leased,
    /// because its handler may still succeed.
    pub fn finish_erased(&mut self, offset: Offset, clock: &Clock) -> bool {
        let is_leased = self.entries.get(&offset).is_some_and(|entry| matches!(entry.phase, Phase::Leased { .. }));
        if !is_leased {
            self.withdraw(offset, clock);
        }
        !is_leased
    }

    /// Finishes one record without a dead letter, for an operator. Every other delivery goes on. Returns false if the
    /// record may wait in a delayed range, which can't leave one out, or if the committed state has no room for the skip.
    pub fn skip(&mut self, offset: Offset, clock: &Clock) -> bool {
        if self.withdraw(offset, clock) {
            return true;
        }
        if self.is_done(offset) {
            return !self.ranges.as_slice().iter().any(|range| range.may_hold(offset));
        }

        // The record splits a run or a gap between done records, which adds to the state.
        if self.state_bytes(self.entries.len()) > STATE_BYTES_MAX {
            return false;
        }
        if self.drop_spilled(offset, offset.advance(1)) == 0 {
            self.inherited.remove(&offset);
            self.finish_range(offset, offset.advance(1));
        }
        true
    }

    /// Finishes a record in any phase, also one that waits for its dead letter. Returns false if it has no entry.
    fn withdraw(&mut self, offset: Offset, clock: &Clock) -> bool {
        let Some(entry) = self.entries.get(&offset) else { return false };
        if entry.phase == Phase::PendingDlq {
            self.pending_dlq.retain(|other| *other != offset);
            self.withheld.retain(|other| *other != offset);
        }
        self.discard(offset, clock);
        true
    }

    /// Makes a record unfinished that has stopped waiting in a range.
    pub(super) fn take_back(&mut self, offset: Offset) {
        if offset < self.done_up_to {
            self.done.insert(offset.advance(1), self.done_up_to);
            self.done_up_to = offset;
        } else {
            self.done.remove(offset);
        }

        self.postponed.runs.cut(offset, offset.advance(1), &self.done);
        self.note_taken_back(offset);
    }

    /// Like [`Self::note_taken_back`], for a record that new records must not overtake. Returns the version.
    fn note_reread(&mut self, offset: Offset) -> Version {
        self.note_taken_back(offset);
        self.reread_version = self.taken_back;
        self.taken_back
    }

    /// Notes the version that must be committed before a record that was spilled is delivered.
    fn note_taken_back(&mut self, offset: Offset) {
        self.taken_back = self.change();
        // So that one commit allows all deliveries, however far apart their offsets are.
        self.last_delivered_end = self.last_delivered_end.max(offset.advance(1));
    }

    /// Enters a new delayed record into the ranges. Returns true if the record is spilled, and false if it stays in
    /// memory. The first record to be spilled takes the delayed records in the window with it.
    ///
    /// A range lists no records. It stores one time: a rescan takes back the records that are due from that time on,
    /// and skips the *released* records, which were due earlier and have entered the window already.
    fn spill(&mut self, record: &NewRecord<R>, was_delivered: bool, clock: &Clock) -> bool {
        let Some(due_ms) = record.times.waits_until() else { return false };

        // An unfinished record before the end of the ranges is one that an earlier owner's rescan took back. The ranges
        // account for that record already.
        let has_ranges = !self.ranges.as_slice().is_empty();
        if has_ranges && record.offset < self.ranges.end() {
            return false;
        }

        // A range stores no delivery history, so a record with a history stays. Raising `released_before_ms` keeps
        // `spill_entries` from spilling the record later.
        if was_delivered {
            self.released_before_ms = self.released_before_ms.max(due_ms + 1);
        }
        let is_spilled = !was_delivered && self.belongs_in_range(due_ms, record.bytes, clock);
        if is_spilled && !has_ranges {
            self.spill_entries(clock);
        }

        // A record that stays is entered as released. Otherwise the ranges around it could merge, and a rescan would
        // deliver it a second time. While there are no ranges, `push` ignores a released record.
        let no_released_neighbours_ms = 0;
        self.ranges.push(DelayedRange::of_record(record.offset, due_ms, is_spilled, no_released_neighbours_ms));
        is_spilled
    }

    /// Whether a delayed record that was never delivered must wait outside memory.
    fn belongs_in_range(&self, due_ms: i64, bytes: usize, clock: &Clock) -> bool {
        let is_due = due_ms <= clock.shared_ms;
        let would_overtake_range = due_ms >= self.ranges.earliest_ms();
        if is_due && !would_overtake_range {
            return false;
        }

        // Once there are ranges, all delayed records wait there, which keeps their order.
        !self.ranges.as_slice().is_empty() || !self.has_space_to_wait(bytes)
    }

    /// Whether half of the window stays free for other records.
    fn has_space_to_wait(&self, bytes: usize) -> bool {
        self.entries.len() < (self.policy.records_max / 2).min(SPILL_ENTRIES_MAX)
            && self.bytes + bytes <= self.policy.bytes_max / 2
    }

    /// Spills the delayed records that wait in the window.
    fn spill_entries(&mut self, clock: &Clock) {
        let released_before_ms = self.released_before_ms.max(clock.shared_ms.saturating_add(1));
        let mut spilled = Vec::new();
        for (&offset, entry) in &self.entries {
            if matches!(entry.phase, Phase::Delayed | Phase::Duplicate)
                && let Some(due_ms) = entry.times.waits_until()
                && due_ms >= released_before_ms
            {
                spilled.push((offset, due_ms));
            }
        }

        for &(offset, due_ms) in &spilled {
            let waits = true;
            self.ranges.push(DelayedRange::of_record(offset, due_ms, waits, released_before_ms));
        }

        // Backwards, so that no duplicate is admitted in place of a spilled record only to be spilled next.
        for &(offset, _) in spilled.iter().rev() {
            self.discard(offset, clock);
        }
    }
}

/// Capacity, and the insertion of records.
impl<R> Window<R> {
    /// Whether another record may be inserted. Always true for an empty window, which could not free any space.
    pub fn has_capacity(&self) -> bool {
        self.is_within(1)
    }

    /// Whether to read on for a probe. Records behind a failing one with their key may fill the window, so it may grow
    /// to twice its limits to find another.
    pub fn may_read_for_probe(&self) -> bool {
        !self.is_blocked() && self.is_within(2)
    }

    /// Like [`Self::may_read_for_probe`]. A window of one record never grows, because applications use it for strict order.
    pub fn may_read_in_outage(&self) -> bool {
        self.policy.records_max > 1 && self.may_read_for_probe()
    }

    /// Whether the window is below this multiple of its limits.
    fn is_within(&self, factor: usize) -> bool {
        if self.entries.is_empty() {
            return true;
        }
        self.entries.len() < self.policy.records_max.saturating_mul(factor)
            && self.bytes < self.policy.bytes_max.saturating_mul(factor)
            && self.state_bytes(self.entries.len()) <= STATE_BYTES_MAX
    }

    /// Upper bound on the size of the state with that many entries, after one more record is read.
    fn state_bytes(&self, entries: usize) -> usize {
        let histories = entries + self.inherited.len() + 1;
        let span = self.span() + LOOKAHEAD_MAX + 1;
        State::bytes_max(self.done.count() + 1, histories, span, self.policy.ids_max)
            + State::delayed_bytes_max(self.ranges.as_slice().len() + 1, span)
            + State::runs_bytes(self.postponed.run_count() + 1, span)
            + MARKER_BYTES_MAX
    }

    /// The number of offsets that the committed state spans.
    fn span(&self) -> u64 {
        self.next_offset
            .max(self.recovery.suspects_end)
            .max(self.delivered_up_to)
            .distance_from(self.first_unfinished(self.done_up_to))
    }

    /// Inserts the next record. Returns false if it is already done, is a duplicate, was inserted before, or is
    /// spilled. Offsets that were skipped count as done, because they hold no record.
    pub fn insert(&mut self, new_record: NewRecord<R>, clock: &Clock) -> bool {
        let offset = new_record.offset;
        if let Some(position) = self.postponed.runs.position() {
            return self.reread(position, new_record);
        }
        if self.is_rescanning() {
            let was_spilled = true;
            return self.rescan(&new_record) && self.add_entry(new_record, None, was_spilled, clock);
        }
        if offset < self.next_offset {
            return false;
        }

        self.skip_new_to(offset);
        self.next_offset = offset.advance(1);
        let of_run = self.postponed.inherit(offset, clock.now);
        let history = self.inherited.remove(&offset).or(of_run);
        if self.is_done(offset) {
            return false;
        }

        if self.spill(&new_record, history.is_some(), clock) {
            self.finish_range(offset, offset.advance(1));
            return false;
        }

        if of_run.is_some() {
            self.note_reread(offset);
        }
        self.add_entry(new_record, history, of_run.is_some(), clock)
    }

    /// Adds the entry of a record that is not done. Returns false if it is a duplicate of an acknowledged record.
    pub(super) fn add_entry(
        &mut self,
        new_record: NewRecord<R>,
        history: Option<DeliveryHistory>,
        was_spilled: bool,
        clock: &Clock,
    ) -> bool {
        let NewRecord { offset, timestamp_ms, bytes, key, id, times, record } = new_record;
        let id = id.filter(|_| self.policy.ids_max > 0);
        if id.is_some_and(|id| self.seen.contains(id)) {
            self.drop_counts.duplicates += 1;
            self.newest_ms = self.newest_ms.max(timestamp_ms);
            self.finish_range(offset, offset.advance(1));
            return false;
        }

        let DeliveryHistory { deliveries, in_flight, first_ms, wait } = history.unwrap_or(DeliveryHistory::NONE);
        let may_be_due = !times.is_early(clock.shared_ms.saturating_add(CLOCK_SKEW_MAX_MS));
        let key = key.filter(|_| self.policy.by_key);
        let exhausted = deliveries >= self.policy.deliveries_max;
        let suspicion = if may_be_due && !was_spilled { self.recovery.suspicion_of(offset) } else { Suspicion::None };
        let is_timer = self.checks_timers && times.waits_until().is_some();
        let follows_taken_back = was_spilled || (times.due_ms.is_some() && self.follows_due());
        let entry = Entry {
            record,
            timestamp_ms,
            bytes,
            key,
            id,
            times,
            needs_check: is_timer,
            checked_at: None,
            timer_key: None,
            is_doubted: false,
            deliveries: Deliveries { total: deliveries, ..Deliveries::default() },
            exhausted,
            first_ms,
            failure: exhausted.then(|| (DeliveryHistory::exhausted_reason(in_flight).into(), 0)),
            since: if follows_taken_back { self.taken_back } else { Version::default() },
            renewed: false,
            suspicion,
            // A record counts as a duplicate until it is admitted as the first with its identity.
            phase: if exhausted { Phase::PendingDlq } else { Phase::Duplicate },
        };

        self.bytes += bytes;
        self.entries.insert(offset, entry);

        let is_first_copy = match id {
            Some(id) => self.id_queues.push(id, offset),
            None => true,
        };
        if exhausted {
            if suspicion == Suspicion::None {
                self.pending_dlq.push(offset);
            } else {
                // The dead letter takes a solo turn, so that no other suspect crashes the member while it is stored.
                self.poison_candidates.insert(offset);
            }
            // Later records with its key wait until its dead letter is stored.
            if let Some(key) = key {
                self.key_queues.push(key, offset);
            }
        } else if is_first_copy {
            self.admit(offset, wait, clock);
        }

        // An earlier owner has finished later records, and one of those may have replaced this timer.
        if is_timer && !was_spilled && offset < self.done.end() {
            self.doubt(offset, clock.now);
        }
        true
    }

    /// Marks the unread offsets below `offset` as done.
    fn skip_new_to(&mut self, offset: Offset) {
        if offset <= self.next_offset {
            return;
        }
        self.inherited = self.inherited.split_off(&offset);
        self.postponed.skip_inherited_to(offset);
        self.finish_range(self.next_offset, offset);
        self.next_offset = offset;
    }
}

/// Spilling postponed records, and reading them again; see the `postponed` module.
impl<R> Window<R> {
    /// Returns whether to read a record now. If the window is full, its postponed records are spilled first.
    pub fn prepare_read(&mut self, clock: &Clock) -> bool {
        // A doubted timer needs its record for the check, and is then usually gone.
        if !self.postponed.in_window.is_empty() && !self.has_capacity() && self.doubted.is_empty() {
            while self.may_spill()
                && let Some(offset) = self.postponed.in_window.pop_first()
            {
                self.spill_postponed(offset, clock.now);
            }
        }

        self.postponed.runs.advance(self.stop, clock.now);
        !self.is_blocked() && (self.has_capacity() || self.may_exceed_capacity())
    }

    /// Whether a full window takes back a spilled record that is due.
    ///
    /// If all records in the window are postponed, or wait behind a spilled record with their key, no delivery frees
    /// any space. So the window exceeds its limit, by one record at a time to bound the committed state.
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

        let Some(Entry { bytes, deliveries, first_ms, failure, timer_key, .. }) = self.entries.remove(&offset) else {
            return;
        };
        self.timers.remove(&(until, offset));
        self.bytes -= bytes;
        if key.or(id).is_some() {
            self.postponed.places.insert(offset, Places { key, id, timer_key });
        } else {
            self.forget_timer_key(timer_key, offset);
        }

        let run = Run { end: offset.advance(1), earliest: until, until, deliveries, first_ms, failure };
        self.postponed.runs.add(offset, run, &self.done, now);
    }

    /// Handles the record that the log returned for `position`, during a pass over the postponed runs. Returns whether
    /// the record is back in the window.
    fn reread(&mut self, position: Offset, new_record: NewRecord<R>) -> bool {
        let NewRecord { offset, timestamp_ms, bytes, times, record, .. } = new_record;
        let run = match self.postponed.runs.get(position) {
            Some(run) if (position..run.end).contains(&offset) && !self.done.contains(offset) => Some(run.clone()),
            _ => None,
        };
        // If the log has returned a later record, it no longer has the records in between.
        self.drop_spilled(position, offset);

        let Some(Run { deliveries, first_ms, failure, .. }) = run else { return false };
        self.postponed.runs.cut(offset, offset.advance(1), &self.done);
        self.postponed.over_capacity = (!self.has_capacity()).then_some(offset);

        let Places { key, id, timer_key } = self.postponed.places.remove(&offset).unwrap_or_default();
        let entry = Entry {
            record,
            timestamp_ms,
            bytes,
            key,
            id,
            times,
            needs_check: self.checks_timers && times.waits_until().is_some(),
            checked_at: None,
            timer_key,
            is_doubted: false,
            deliveries,
            exhausted: false,
            first_ms,
            failure,
            since: self.note_reread(offset),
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
    fn drop_spilled(&mut self, start: Offset, end: Offset) -> u64 {
        let Some(run) = self.postponed.runs.get(start) else { return 0 };
        let end = end.min(run.end);
        if end <= start {
            return 0;
        }

        let records = self.done.missing_within(start, end);
        self.postponed.runs.cut(start, end, &self.done);
        self.finish_range(start, end);

        while let Some((&offset, &Places { key, id, timer_key })) = self.postponed.places.range(start..end).next() {
            self.postponed.places.remove(&offset);
            self.forget_timer_key(timer_key, offset);
            self.release_key(key, offset);
            if let Some(copy) = id.and_then(|id| self.id_queues.remove(id, offset))
                && let Some(entry) = self.entries.get_mut(&copy).filter(|entry| entry.phase == Phase::Duplicate)
            {
                // The next tick admits the duplicate.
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
