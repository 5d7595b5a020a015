//! The codec for `Committed.state`: what a consumer group stores for a partition beside its committed offset.
//!
//! ```text
//!  version 1:  u8 = 1 | delivered_up_to | done | history
//!  version 2:  u8 = 2 | delivered_up_to | done | history | seen
//!  version 3:  u8 = 3 | delivered_up_to | done | history | delayed | seen
//!  version 4:  u8 = 4 | delivered_up_to | done | history | delayed | leases | given_up | seen
//!
//!  done:       count, (gap, length)*
//!  history:    count, (gap, deliveries*2 + in_flight, first_ms, wait_ms)*
//!  delayed:    count, (gap, length, released_before_ms, due_ms - released_before_ms, waiting)*
//!  leases:     count, (gap, length, holder as u64 little-endian, wait_ms)*
//!  given_up:   count, (gap, reason length, reason)*
//!  seen:       count, (u64, little-endian)*, oldest first
//! ```
//! The lowest sufficient version is written, which is the shortest. A member that does not know the version resumes
//! from the committed offset alone, so it skips nothing. Only queues write [version 5](crate::queue_state).
//!
//! Numbers are LEB128. `delivered_up_to` and the gaps are relative to the committed offset or to the end of the
//! previous entry. Any unfinished record below `delivered_up_to` may have been delivered when the state was written.
//! `history` has the delivery history of some of those records. `seen` has the identities of the most recently
//! acknowledged records. `delayed` has the ranges in which delayed records wait; `done` includes these records.
//! Only a queue has `leases`, which are running, and `given_up`, which wait for their dead letters.
//!
//! An offset that is in `history` twice starts a run of postponed records. The first entry has the run's length in
//! place of `first_ms`, and the second is the history of all unfinished records in the run. None of them is in flight.
//!
//! An empty run after all other entries is the *bounds marker*, which a state with `retried_up_to` has. The marker's
//! first entry has the distances from the marker back to `delivered_up_to`, in place of `deliveries`, and to
//! `retried_up_to`, in place of `wait_ms`; `in_flight` is set. The marker overrides the leading `delivered_up_to`,
//! which is too low in some stored commits of 0.5.0 and 0.6.0.
//!
//! Invariants: decoding never panics and never allocates by a declared length. A state round-trips, except that the
//! oldest of `seen` are dropped, and reasons truncated, to fit into [`STATE_BYTES_MAX`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{
    Offset, limits,
    varint::{self, VarintError, put_unsigned},
};
use bytes::Bytes;

use super::{
    dead_letter::REASON_BYTES_MAX,
    delayed_ranges::DelayedRange,
    queue_state::{self, SavedQueue},
    ranges::Ranges,
};

const VERSION: u8 = 1;
const VERSION_WITH_SEEN: u8 = 2;
const VERSION_WITH_DELAYED: u8 = 3;
pub(crate) const VERSION_WITH_LEASES: u8 = 4;
/// Maximum size of the state that a coordinator stores for a partition.
pub const STATE_BYTES_MAX: usize = limits::COMMIT_STATE_BYTES_MAX;
/// Maximum length of a varint.
const NUMBER_BYTES_MAX: usize = varint::I64_BYTES_MAX;
/// Size of a record identity.
const ID_BYTES: usize = size_of::<u64>();
/// Maximum size of a `history` entry without its gap: delivery count, first delivery time, delay.
const PAST_BYTES_MAX: usize = 5 + NUMBER_BYTES_MAX + 6;
/// The size of a run without its gap and length, below 8,192 deliveries.
const RUN_BYTES: usize = 3 + 2 + 7 + 5;
/// Maximum size of the bounds marker, which [`State::bytes_max`] does not include.
pub(crate) const MARKER_BYTES_MAX: usize = 2 * NUMBER_BYTES_MAX + 5 + 5;
/// Maximum redelivery delay. In milliseconds it fits a 6-byte varint.
pub const WAIT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// The most delayed records that a decoded state reports. A member may commit any count, and the sum over all
/// partitions must not overflow.
pub const WAITING_MAX: u64 = 1 << 40;

const _: () = assert!(WAIT_MAX.as_millis() < 1 << 42);

/// The delivery history of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryHistory {
    /// Number of deliveries.
    pub deliveries: u32,
    /// Whether the last delivery was still in flight.
    pub in_flight: bool,
    /// Time of the first delivery, in milliseconds since the Unix epoch.
    pub first_ms: i64,
    /// Remaining delay until the next delivery.
    pub wait: Duration,
}

/// Consecutive records that one holder has leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRun {
    pub start: Offset,
    pub end: Offset,
    pub holder: u64,
    /// The time until the lease ends.
    pub wait: Duration,
}

/// A partition's group state, apart from the committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// Finished records beyond the committed offset.
    pub done: Ranges,
    /// Unfinished records below this offset may have been delivered. Never below the committed offset.
    pub delivered_up_to: Offset,
    /// Unfinished records below this offset may have been delivered again after a crash. 0 if there are none.
    pub retried_up_to: Offset,
    pub history: BTreeMap<Offset, DeliveryHistory>,
    /// The end of each run of postponed records, by its start, which is in `history`.
    pub runs: BTreeMap<Offset, Offset>,
    /// Identities of the most recently acknowledged records, oldest first.
    pub seen: Vec<u64>,
    /// Sorted and disjoint, and none below the committed offset.
    pub delayed: Vec<DelayedRange>,
    /// Sorted and disjoint.
    pub leases: Vec<LeaseRun>,
    /// Sorted, each with its reason.
    pub given_up: Vec<(Offset, Arc<str>)>,
}

/// Why bytes are not a valid state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error("unknown version {0}")]
    Version(u8),
    #[error("it is truncated or has trailing bytes")]
    Length,
    #[error("a number is out of range")]
    Range,
}

impl State {
    /// The state of a partition without history.
    pub fn fresh(offset: Offset) -> Self {
        Self { delivered_up_to: offset, ..Self::default() }
    }

    /// Upper bound on the encoded size of that many ranges, histories and identities within `span` offsets.
    pub fn bytes_max(ranges: usize, histories: usize, span: u64, ids: usize) -> usize {
        let number = varint::unsigned_bytes(span);
        // The gaps and lengths add up to at most `span`, so only few of them can be long.
        let longer_than = |bytes: usize| (span >> (7 * bytes)).min(2 * ranges as u64) as usize;
        let done = 2 * ranges + (1..number).map(longer_than).sum::<usize>();
        1 + 4 * NUMBER_BYTES_MAX + done + histories * (number + PAST_BYTES_MAX) + ids * ID_BYTES
    }

    /// What that many runs within `span` offsets add to [`Self::bytes_max`].
    pub fn runs_bytes(runs: usize, span: u64) -> usize {
        runs * (2 * varint::unsigned_bytes(span) + RUN_BYTES)
    }

    /// Upper bound on what that many delayed ranges within `span` offsets add to [`Self::bytes_max`].
    pub fn delayed_bytes_max(ranges: usize, span: u64) -> usize {
        NUMBER_BYTES_MAX + ranges * (3 * varint::unsigned_bytes(span) + 2 * NUMBER_BYTES_MAX)
    }

    /// The most records within `start..end` that are not done. `start` is not below the committed offset.
    pub fn unfinished_within(&self, start: Offset, end: Offset) -> u64 {
        let waiting: u64 = self.delayed.iter().map(|range| range.waiting_within(start, end)).sum();
        self.done.missing_within(start, end).saturating_add(waiting).min(end.distance_from(start))
    }

    /// The record that was in flight alone, to test whether it crashes its consumer.
    pub fn solo_offset(&self) -> Option<Offset> {
        self.history.iter().rfind(|(_, history)| history.in_flight).map(|(&offset, _)| offset)
    }

    /// The offset after the last record that has a history or is in a run.
    fn history_end(&self) -> Offset {
        let last = self.history.keys().next_back().map(|last| last.advance(1));
        self.runs.values().copied().chain(last).max().unwrap_or_default()
    }

    /// Appends the bounds marker to the history, whose last entry is at `last`.
    fn put_marker(&self, out: &mut Vec<u8>, offset: Offset, last: Offset) {
        let marker = self.delivered_up_to.max(self.history_end());
        // The field is read as `deliveries`, which has 32 bits. A bound that is too high only adds suspects.
        let to_delivered = marker.distance_from(self.delivered_up_to).min(u32::MAX.into());
        let to_retried = marker.distance_from(self.retried_up_to.min(self.delivered_up_to).max(offset));

        // Each entry has a gap, `deliveries * 2 + in_flight`, a run's length, and `wait_ms`.
        let first_entry = [marker.distance_from(last), to_delivered << 1 | 1, 0, to_retried];
        let second_entry = [0; 4];
        for number in first_entry.into_iter().chain(second_entry) {
            put_unsigned(out, number);
        }
    }

    /// Decodes the history that was committed with `offset`. Two entries for the same offset are a run or the bounds
    /// marker. The first of the two is then a prefix, whose `first_ms` holds the run's length, or 0 for the marker.
    fn get_history(&mut self, from: &mut &[u8], offset: Offset) -> Result<(), StateError> {
        let mut at = offset;
        // Kept as it was read, because the marker stores a distance there, which `WAIT_MAX` must not cap.
        let mut previous_wait_ms = 0;
        for _ in 0..get(from)? {
            at = checked_advance(at, get(from)?)?;
            let deliveries_and_flag = get(from)?;
            let deliveries = u32::try_from(deliveries_and_flag >> 1).map_err(|_| StateError::Range)?;
            let in_flight = deliveries_and_flag & 1 == 1;
            let first_ms = i64::try_from(get(from)?).map_err(|_| StateError::Range)?;
            let wait_ms = get(from)?;
            let wait = Duration::from_millis(wait_ms).min(WAIT_MAX);

            let replaced = self.history.insert(at, DeliveryHistory { deliveries, in_flight, first_ms, wait });
            if let Some(prefix) = replaced {
                let run_length = prefix.first_ms.cast_unsigned();
                if run_length > 0 {
                    self.runs.insert(at, checked_advance(at, run_length)?);
                } else {
                    self.apply_marker(at, prefix, previous_wait_ms, offset);
                }
            }
            previous_wait_ms = wait_ms;
        }
        Ok(())
    }

    /// Takes the bounds marker out of the history, and sets the two bounds from their distances back from `marker`.
    fn apply_marker(&mut self, marker: Offset, prefix: DeliveryHistory, to_retried: u64, committed: Offset) {
        self.history.remove(&marker);
        self.runs.remove(&marker);

        // A stored commit that a broker of 0.4.0 has encoded again has the empty run, with its first entry cleared.
        let has_bounds = prefix.in_flight;
        if !has_bounds {
            return;
        }

        let to_delivered = u64::from(prefix.deliveries);
        self.delivered_up_to = Offset::new(marker.get().saturating_sub(to_delivered)).max(committed);
        let retried_up_to = Offset::new(marker.get().saturating_sub(to_retried)).min(self.delivered_up_to);
        self.retried_up_to = if retried_up_to > committed { retried_up_to } else { Offset::ZERO };
    }

    /// Appends the history, with its runs and, if `has_marker`, the bounds marker.
    fn put_history(&self, out: &mut Vec<u8>, committed: Offset, has_marker: bool) {
        let marker_entries = if has_marker { 2 } else { 0 };
        put_unsigned(out, (self.history.len() + self.runs.len() + marker_entries) as u64);

        let mut previous = committed;
        for (&offset, history) in &self.history {
            if let Some(run_end) = self.runs.get(&offset) {
                // A run's extra entry has only a gap and the run's length.
                for number in [offset.distance_from(previous), 0, run_end.distance_from(offset), 0] {
                    put_unsigned(out, number);
                }
                previous = offset;
            }
            put_unsigned(out, offset.distance_from(previous));
            put_unsigned(out, u64::from(history.deliveries) << 1 | u64::from(history.in_flight));
            put_unsigned(out, history.first_ms.max(0) as u64);
            put_unsigned(out, history.wait.min(WAIT_MAX).as_millis() as u64);
            previous = offset;
        }

        if has_marker {
            self.put_marker(out, committed, previous);
        }
    }

    /// The version with the fewest sections that can hold this state.
    fn lowest_version(&self) -> u8 {
        if !self.leases.is_empty() || !self.given_up.is_empty() {
            VERSION_WITH_LEASES
        } else if !self.delayed.is_empty() {
            VERSION_WITH_DELAYED
        } else if !self.seen.is_empty() {
            VERSION_WITH_SEEN
        } else {
            VERSION
        }
    }

    /// Encodes the state for a commit of `offset`.
    pub fn encode(&self, offset: Offset) -> Bytes {
        let Self { done, delivered_up_to, retried_up_to, history: _, runs: _, seen, delayed, leases, given_up } = self;
        let has_marker = *retried_up_to > offset;
        let version = self.lowest_version();

        let mut out = vec![version];
        put_unsigned(&mut out, delivered_up_to.distance_from(offset));
        put_ranges(&mut out, offset, done);
        self.put_history(&mut out, offset, has_marker);

        if version >= VERSION_WITH_DELAYED {
            put_delayed(&mut out, offset, delayed);
        }
        if version >= VERSION_WITH_LEASES {
            put_leases(&mut out, offset, leases);
            put_given_up(&mut out, offset, given_up);
        }

        if version >= VERSION_WITH_SEEN {
            let capacity = STATE_BYTES_MAX.saturating_sub(out.len() + NUMBER_BYTES_MAX) / ID_BYTES;
            let newest = seen.get(seen.len().saturating_sub(capacity)..).unwrap_or_default();
            put_unsigned(&mut out, newest.len() as u64);
            newest.iter().for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
        }
        out.into()
    }

    /// Decodes the state that was committed with `offset`. Empty bytes give a fresh state.
    pub fn decode(offset: Offset, bytes: &[u8]) -> Result<Self, StateError> {
        Self::decode_with(offset, bytes, &mut |_, _, _| {})
    }

    /// `on_reason` gets each record that a state of version 4 has given up.
    pub(crate) fn decode_with(offset: Offset, bytes: &[u8], on_reason: OnReason<'_>) -> Result<Self, StateError> {
        let Some((&version, mut rest)) = bytes.split_first() else { return Ok(Self::fresh(offset)) };
        if version == queue_state::VERSION {
            return Ok(SavedQueue::decode(offset, bytes, 0)?.to_state(offset));
        }
        if !(VERSION..=VERSION_WITH_LEASES).contains(&version) {
            return Err(StateError::Version(version));
        }

        let from = &mut rest;
        let mut state = Self { delivered_up_to: checked_advance(offset, get(from)?)?, ..Self::default() };
        state.done = get_ranges(from, offset)?;
        state.get_history(from, offset)?;

        if version >= VERSION_WITH_DELAYED {
            state.delayed = get_delayed(from, offset)?;
        }
        if version >= VERSION_WITH_LEASES {
            state.leases = get_leases(from, offset)?;
            state.given_up = get_given_up(from, offset, on_reason)?;
        }
        if version >= VERSION_WITH_SEEN {
            for _ in 0..get(from)? {
                state.seen.push(get_id(from)?);
            }
        }

        if rest.is_empty() { Ok(state) } else { Err(StateError::Length) }
    }
}

pub(crate) fn put_ranges(out: &mut Vec<u8>, mut at: Offset, ranges: &Ranges) {
    put_unsigned(out, ranges.count() as u64);
    for (start, end) in ranges.iter() {
        put_unsigned(out, start.distance_from(at));
        put_unsigned(out, end.distance_from(start));
        at = end;
    }
}

pub(crate) fn get_ranges(from: &mut &[u8], mut at: Offset) -> Result<Ranges, StateError> {
    let mut ranges = Ranges::default();
    for _ in 0..get(from)? {
        let start = checked_advance(at, get(from)?)?;
        at = checked_advance(start, get(from)?)?;
        if start == at {
            return Err(StateError::Range);
        }
        ranges.insert(start, at);
    }
    Ok(ranges)
}

pub(crate) fn put_delayed(out: &mut Vec<u8>, offset: Offset, delayed: &[DelayedRange]) {
    put_unsigned(out, delayed.len() as u64);
    let mut at = offset;
    for &DelayedRange { start, end, released_before_ms, due_ms, waiting } in delayed {
        let times = [released_before_ms, due_ms - released_before_ms].map(|ms| ms as u64);
        for number in [start.distance_from(at), end.distance_from(start), times[0], times[1], waiting] {
            put_unsigned(out, number);
        }
        at = end;
    }
}

pub(crate) fn get_delayed(from: &mut &[u8], offset: Offset) -> Result<Vec<DelayedRange>, StateError> {
    let later = |time_ms: i64, by_ms: u64| time_ms.checked_add_unsigned(by_ms).ok_or(StateError::Range);
    let mut delayed = Vec::new();
    let mut at = offset;
    let mut waiting_left = WAITING_MAX;
    for _ in 0..get(from)? {
        let start = checked_advance(at, get(from)?)?;
        let end = checked_advance(start, get(from)?)?;
        if start == end {
            return Err(StateError::Range);
        }

        let released_before_ms = later(0, get(from)?)?;
        let due_ms = later(released_before_ms, get(from)?)?;
        let waiting = get(from)?.min(waiting_left);
        waiting_left -= waiting;
        delayed.push(DelayedRange { start, end, released_before_ms, due_ms, waiting });
        at = end;
    }
    Ok(delayed)
}

fn put_leases(out: &mut Vec<u8>, mut at: Offset, leases: &[LeaseRun]) {
    put_unsigned(out, leases.len() as u64);
    for &LeaseRun { start, end, holder, wait } in leases {
        put_unsigned(out, start.distance_from(at));
        put_unsigned(out, end.distance_from(start));
        out.extend_from_slice(&holder.to_le_bytes());
        put_unsigned(out, wait.min(WAIT_MAX).as_millis() as u64);
        at = end;
    }
}

fn get_leases(from: &mut &[u8], mut at: Offset) -> Result<Vec<LeaseRun>, StateError> {
    let count = get(from)?;
    let lease = |_| {
        let start = checked_advance(at, get(from)?)?;
        at = checked_advance(start, get(from)?)?;
        Ok(LeaseRun { start, end: at, holder: get_id(from)?, wait: Duration::from_millis(get(from)?).min(WAIT_MAX) })
    };
    (0..count).map(lease).collect()
}

/// The reasons share the space that is left.
fn put_given_up(out: &mut Vec<u8>, mut at: Offset, given_up: &[(Offset, Arc<str>)]) {
    put_unsigned(out, given_up.len() as u64);
    let share = STATE_BYTES_MAX.saturating_sub(out.len() + NUMBER_BYTES_MAX) / given_up.len().max(1);
    let reason_bytes = share.saturating_sub(NUMBER_BYTES_MAX + 2).min(REASON_BYTES_MAX);

    for (offset, reason) in given_up {
        let reason = &reason[..reason.floor_char_boundary(reason_bytes)];
        put_unsigned(out, offset.distance_from(at));
        put_unsigned(out, reason.len() as u64);
        out.extend_from_slice(reason.as_bytes());
        at = *offset;
    }
}

/// Takes a record's offset, the reason for giving it up, and the number of the state's bytes after that reason.
type OnReason<'a> = &'a mut dyn FnMut(Offset, &str, usize);

fn get_given_up(
    from: &mut &[u8],
    mut at: Offset,
    on_reason: OnReason<'_>,
) -> Result<Vec<(Offset, Arc<str>)>, StateError> {
    let count = get(from)?;
    let record = |_| {
        at = checked_advance(at, get(from)?)?;
        let bytes = usize::try_from(get(from)?).map_err(|_| StateError::Length)?;
        let reason = String::from_utf8_lossy(from.split_off(..bytes).ok_or(StateError::Length)?);
        on_reason(at, &reason, from.len());
        Ok((at, reason.into()))
    };
    (0..count).map(record).collect()
}

pub(crate) fn get_id(from: &mut &[u8]) -> Result<u64, StateError> {
    let (id, left) = from.split_first_chunk::<ID_BYTES>().ok_or(StateError::Length)?;
    *from = left;
    Ok(u64::from_le_bytes(*id))
}

pub(crate) fn checked_advance(offset: Offset, distance: u64) -> Result<Offset, StateError> {
    // Excludes `u64::MAX`, so that every offset has a successor.
    let raw = offset.get().checked_add(distance).filter(|&raw| raw < u64::MAX);
    raw.map(Offset::new).ok_or(StateError::Range)
}

pub(crate) fn get(from: &mut &[u8]) -> Result<u64, StateError> {
    let (number, taken) = varint::get_unsigned_lenient::<NUMBER_BYTES_MAX>(from).map_err(|error| match error {
        VarintError::Truncated => StateError::Length,
        VarintError::Overflow | VarintError::Overlong => StateError::Range,
    })?;
    *from = from.get(taken..).unwrap_or_default();
    Ok(number)
}

#[cfg(test)]
mod tests;
