//! The codec for `Committed.state`: what a consumer group stores for a partition beside its committed offset.
//!
//! ```text
//!  version 1:  u8 = 1 | delivered_up_to | done | history
//!  version 2:  u8 = 2 | delivered_up_to | done | history | seen
//!  version 3:  u8 = 3 | delivered_up_to | done | history | delayed | seen
//!
//!  done:       count, (gap, length)*
//!  history:    count, (gap, deliveries*2 + in_flight, first_ms, wait_ms)*
//!  delayed:    count, (gap, length, released_before_ms, due_ms - released_before_ms, waiting)*
//!  seen:       count, (u64, little-endian)*, oldest first
//! ```
//! The lowest sufficient version is written. A member that does not know the version resumes from the committed offset
//! alone, so it skips nothing.
//!
//! Numbers are LEB128. `delivered_up_to` and the gaps are relative to the committed offset or to the end of the
//! previous entry. Any unfinished record below `delivered_up_to` may have been delivered when the state was written.
//! `history` has the delivery history of some of those records. `seen` has the identities of the most recently
//! acknowledged records. `delayed` has the ranges in which delayed records wait; `done` includes these records.
//!
//! An offset that is in `history` twice starts a *run* of postponed records. The first entry has the run's length in
//! place of `first_ms`, and the second is the history of all unfinished records in the run. None of them is in flight.
//! A member that does not know runs keeps only the second entry, so it delivers the other records early.
//!
//! Invariants: decoding never panics and never allocates by a declared length. A state round-trips, except that the
//! oldest of `seen` are dropped to fit into [`STATE_BYTES_MAX`].

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{
    Offset, limits,
    varint::{self, VarintError, put_unsigned},
};
use bytes::Bytes;

use super::{delayed_ranges::DelayedRange, ranges::Ranges};

const VERSION: u8 = 1;
const VERSION_WITH_SEEN: u8 = 2;
const VERSION_WITH_DELAYED: u8 = 3;
/// Maximum size of the state that a coordinator stores for a partition.
pub(crate) const STATE_BYTES_MAX: usize = limits::COMMIT_STATE_BYTES_MAX;
/// Maximum length of a varint.
const NUMBER_BYTES_MAX: usize = varint::I64_BYTES_MAX;
/// Size of a record identity.
const ID_BYTES: usize = size_of::<u64>();
/// Maximum size of a `history` entry without its gap: delivery count, first delivery time, delay.
const PAST_BYTES_MAX: usize = 5 + NUMBER_BYTES_MAX + 6;
/// The size of a run without its gap and length, below 8,192 deliveries.
const RUN_BYTES: usize = 3 + 2 + 7 + 5;
/// Maximum redelivery delay. In milliseconds it fits a 6-byte varint.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

const _: () = assert!(WAIT_MAX.as_millis() < 1 << 42);

/// The delivery history of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryHistory {
    /// Number of deliveries.
    pub(crate) deliveries: u32,
    /// Whether the last delivery was still in flight.
    pub(crate) in_flight: bool,
    /// Time of the first delivery, in milliseconds since the Unix epoch.
    pub(crate) first_ms: i64,
    /// Remaining delay until the next delivery.
    pub(crate) wait: Duration,
}

/// A partition's group state, apart from the committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// Finished records beyond the committed offset.
    pub(crate) done: Ranges,
    /// Unfinished records below this offset may have been delivered. Never below the committed offset.
    pub(crate) delivered_up_to: Offset,
    pub(crate) history: BTreeMap<Offset, DeliveryHistory>,
    /// The end of each run of postponed records, by its start, which is in `history`.
    pub(crate) runs: BTreeMap<Offset, Offset>,
    /// Identities of the most recently acknowledged records, oldest first.
    pub(crate) seen: Vec<u64>,
    /// Sorted and disjoint, and none below the committed offset.
    pub(crate) delayed: Vec<DelayedRange>,
}

/// Why bytes are not a valid state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StateError {
    #[error("unknown version {0}")]
    Version(u8),
    #[error("it is truncated or has trailing bytes")]
    Length,
    #[error("a number is out of range")]
    Range,
}

impl State {
    /// The state of a partition without history.
    pub(crate) fn fresh(offset: Offset) -> Self {
        Self { delivered_up_to: offset, ..Self::default() }
    }

    /// Upper bound on the encoded size of that many ranges, histories and identities within `span` offsets.
    pub(crate) fn bytes_max(ranges: usize, histories: usize, span: u64, ids: usize) -> usize {
        let number = varint::unsigned_bytes(span);
        // The gaps and lengths add up to at most `span`, so only few of them can be long.
        let longer_than = |bytes: usize| (span >> (7 * bytes)).min(2 * ranges as u64) as usize;
        let done = 2 * ranges + (1..number).map(longer_than).sum::<usize>();
        1 + 4 * NUMBER_BYTES_MAX + done + histories * (number + PAST_BYTES_MAX) + ids * ID_BYTES
    }

    /// What that many runs within `span` offsets add to [`Self::bytes_max`].
    pub(crate) fn runs_bytes(runs: usize, span: u64) -> usize {
        runs * (2 * varint::unsigned_bytes(span) + RUN_BYTES)
    }

    /// Upper bound on what that many delayed ranges within `span` offsets add to [`Self::bytes_max`].
    pub(crate) fn delayed_bytes_max(ranges: usize, span: u64) -> usize {
        NUMBER_BYTES_MAX + ranges * (3 * varint::unsigned_bytes(span) + 2 * NUMBER_BYTES_MAX)
    }

    /// The most records within `start..end` that are not done. `start` is not below the committed offset.
    pub(crate) fn unfinished_within(&self, start: Offset, end: Offset) -> u64 {
        let waiting: u64 = self.delayed.iter().map(|range| range.waiting_within(start, end)).sum();
        self.done.missing_within(start, end).saturating_add(waiting).min(end.distance_from(start))
    }

    pub(crate) fn encode(&self, offset: Offset) -> Bytes {
        let Self { done, delivered_up_to, history, runs, seen, delayed } = self;
        let version = match (delayed.is_empty(), seen.is_empty()) {
            (false, _) => VERSION_WITH_DELAYED,
            (true, false) => VERSION_WITH_SEEN,
            (true, true) => VERSION,
        };
        let mut out = vec![version];
        put_unsigned(&mut out, delivered_up_to.distance_from(offset));
        put_unsigned(&mut out, done.count() as u64);
        let mut at = offset;
        for (start, end) in done.iter() {
            put_unsigned(&mut out, start.distance_from(at));
            put_unsigned(&mut out, end.distance_from(start));
            at = end;
        }
        put_unsigned(&mut out, (history.len() + runs.len()) as u64);
        let mut at = offset;
        for (&offset, history) in history {
            if let Some(end) = runs.get(&offset) {
                for number in [offset.distance_from(at), 0, end.distance_from(offset), 0] {
                    put_unsigned(&mut out, number);
                }
                at = offset;
            }
            put_unsigned(&mut out, offset.distance_from(at));
            put_unsigned(&mut out, u64::from(history.deliveries) << 1 | u64::from(history.in_flight));
            put_unsigned(&mut out, history.first_ms.max(0) as u64);
            put_unsigned(&mut out, history.wait.min(WAIT_MAX).as_millis() as u64);
            at = offset;
        }
        if version >= VERSION_WITH_DELAYED {
            put_delayed(&mut out, offset, delayed);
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
    pub(crate) fn decode(offset: Offset, bytes: &[u8]) -> Result<Self, StateError> {
        let Some((&version, mut rest)) = bytes.split_first() else { return Ok(Self::fresh(offset)) };
        if !(VERSION..=VERSION_WITH_DELAYED).contains(&version) {
            return Err(StateError::Version(version));
        }
        let from = &mut rest;
        let mut state = Self { delivered_up_to: checked_advance(offset, get(from)?)?, ..Self::default() };
        let mut at = offset;
        for _ in 0..get(from)? {
            let start = checked_advance(at, get(from)?)?;
            let end = checked_advance(start, get(from)?)?;
            if start == end {
                return Err(StateError::Range);
            }
            state.done.insert(start, end);
            at = end;
        }
        let mut at = offset;
        for _ in 0..get(from)? {
            let offset = checked_advance(at, get(from)?)?;
            let raw = get(from)?;
            let history = DeliveryHistory {
                deliveries: u32::try_from(raw >> 1).map_err(|_| StateError::Range)?,
                in_flight: raw & 1 == 1,
                first_ms: i64::try_from(get(from)?).map_err(|_| StateError::Range)?,
                wait: Duration::from_millis(get(from)?).min(WAIT_MAX),
            };
            if let Some(first) = state.history.insert(offset, history) {
                state.runs.insert(offset, checked_advance(offset, first.first_ms.cast_unsigned())?);
            }
            at = offset;
        }
        if version >= VERSION_WITH_DELAYED {
            state.delayed = get_delayed(from, offset)?;
        }
        if version >= VERSION_WITH_SEEN {
            for _ in 0..get(from)? {
                let (id, left) = from.split_first_chunk::<ID_BYTES>().ok_or(StateError::Length)?;
                state.seen.push(u64::from_le_bytes(*id));
                *from = left;
            }
        }
        if rest.is_empty() { Ok(state) } else { Err(StateError::Length) }
    }
}

fn put_delayed(out: &mut Vec<u8>, offset: Offset, delayed: &[DelayedRange]) {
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

fn get_delayed(from: &mut &[u8], offset: Offset) -> Result<Vec<DelayedRange>, StateError> {
    let later = |time_ms: i64, by_ms: u64| time_ms.checked_add_unsigned(by_ms).ok_or(StateError::Range);
    let (mut delayed, mut at) = (Vec::new(), offset);
    for _ in 0..get(from)? {
        let start = checked_advance(at, get(from)?)?;
        let end = checked_advance(start, get(from)?)?;
        if start == end {
            return Err(StateError::Range);
        }
        let released_before_ms = later(0, get(from)?)?;
        let due_ms = later(released_before_ms, get(from)?)?;
        delayed.push(DelayedRange { start, end, released_before_ms, due_ms, waiting: get(from)? });
        at = end;
    }
    Ok(delayed)
}

fn checked_advance(offset: Offset, distance: u64) -> Result<Offset, StateError> {
    // Excludes `u64::MAX`, so that every offset has a successor.
    let raw = offset.get().checked_add(distance).filter(|&raw| raw < u64::MAX);
    raw.map(Offset::new).ok_or(StateError::Range)
}

fn get(from: &mut &[u8]) -> Result<u64, StateError> {
    let (number, taken) = varint::get_unsigned_lenient::<NUMBER_BYTES_MAX>(from).map_err(|error| match error {
        VarintError::Truncated => StateError::Length,
        VarintError::Overflow | VarintError::Overlong => StateError::Range,
    })?;
    *from = from.get(taken..).unwrap_or_default();
    Ok(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn history() -> impl Strategy<Value = DeliveryHistory> {
        (any::<u32>(), any::<bool>(), 0..i64::MAX, 0..WAIT_MAX.as_millis() as u64).prop_map(
            |(deliveries, in_flight, first_ms, wait)| DeliveryHistory {
                deliveries,
                in_flight,
                first_ms,
                wait: Duration::from_millis(wait),
            },
        )
    }

    fn states() -> impl Strategy<Value = (Offset, State)> {
        let base = prop_oneof![0_u64..1000, (1_u64 << 62)..(1 << 63)];
        let done = prop::collection::vec((1_u64..5000, 1_u64..5000), 0..50);
        let histories = prop::collection::btree_map(0_u64..100_000, history(), 0..50);
        let seen = prop::collection::vec(any::<u64>(), 0..50);
        let delayed = prop::collection::vec((0_u64..5000, 1_u64..5000, 0..i64::MAX, 0..=i64::MAX), 0..3);
        let parts = (base, done, histories, 0_u64..100_000, seen, delayed);
        parts.prop_map(|(base, ranges, histories, delivered_up_to, seen, delayed)| {
            let offset = Offset::new(base);
            let (mut done, mut at) = (Ranges::default(), offset);
            for (gap, length) in ranges {
                done.insert(at.advance(gap), at.advance(gap + length));
                at = at.advance(gap + length);
            }
            let history = histories.into_iter().map(|(at, history)| (offset.advance(at), history)).collect();
            let mut end = offset;
            let range = |(gap, length, one_ms, other_ms): (u64, u64, i64, i64)| {
                let start = end.advance(gap);
                end = start.advance(length);
                let (released_before_ms, due_ms) = (one_ms.min(other_ms), one_ms.max(other_ms));
                DelayedRange { start, end, released_before_ms, due_ms, waiting: length }
            };
            let delayed = delayed.into_iter().map(range).collect();
            let runs = BTreeMap::new();
            (offset, State { done, delivered_up_to: offset.advance(delivered_up_to), history, runs, seen, delayed })
        })
    }

    #[test]
    fn encoding_is_stable() {
        let offset = Offset::new(1000);
        let mut state = State { delivered_up_to: Offset::new(1300), ..State::default() };
        state.done.insert(Offset::new(1001), Offset::new(1003));
        let wait = Duration::from_millis(5);
        state.history.insert(offset, DeliveryHistory { deliveries: 3, in_flight: true, first_ms: 1, wait });
        assert_eq!(state.encode(offset)[..], [1, 0xac, 2, 1, 1, 2, 1, 0, 7, 1, 5]);
        state.seen = vec![0x0102_0304_0506_0708];
        let with_seen = [2, 0xac, 2, 1, 1, 2, 1, 0, 7, 1, 5, 1, 8, 7, 6, 5, 4, 3, 2, 1];
        assert_eq!(state.encode(offset)[..], with_seen);
        assert_eq!(State::decode(offset, &[]), Ok(State::fresh(offset)));
        assert_eq!(State::decode(offset, &with_seen).as_ref(), Ok(&state));
        let (start, end) = (Offset::new(1001), Offset::new(1003));
        state.delayed.push(DelayedRange { start, end, released_before_ms: 20, due_ms: 50, waiting: 2 });
        state.seen.clear();
        assert_eq!(state.encode(offset)[..], [3, 0xac, 2, 1, 1, 2, 1, 0, 7, 1, 5, 1, 1, 2, 20, 30, 2, 0]);
        assert_eq!(State::decode(offset, &[4]), Err(StateError::Version(4)));
        assert_eq!(State::decode(offset, &[1, 0, 0, 0, 0]), Err(StateError::Length));
        assert_eq!(State::decode(offset, &with_seen[..19]), Err(StateError::Length));
    }

    #[test]
    fn a_run_is_a_repeated_history_entry_in_the_first_version() {
        let (start, mut state) = (Offset::new(2), State::fresh(Offset::ZERO));
        let wait = Duration::from_millis(5);
        state.history.insert(start, DeliveryHistory { deliveries: 3, in_flight: false, first_ms: 1, wait });
        state.runs.insert(start, Offset::new(100));
        let bytes = [1, 0, 0, 2, 2, 0, 98, 0, 0, 6, 1, 5];
        assert_eq!(state.encode(Offset::ZERO)[..], bytes);
        assert_eq!(State::decode(Offset::ZERO, &bytes), Ok(state));
    }

    #[test]
    fn oldest_identities_are_dropped_to_fit() {
        let (offset, mut state) = (Offset::ZERO, State::fresh(Offset::ZERO));
        let ids = STATE_BYTES_MAX as u64 / 8;
        state.seen = (0..ids).collect();
        (0..20_000).for_each(|n| state.done.insert(Offset::new(2 * n + 1), Offset::new(2 * n + 2)));
        let bytes = state.encode(offset);
        assert!(bytes.len() <= STATE_BYTES_MAX);
        let decoded = State::decode(offset, &bytes).expect("an encoded state decodes");
        assert_eq!(decoded.done, state.done);
        assert!(decoded.seen.len() > 3000, "{} are left", decoded.seen.len());
        assert_eq!(decoded.seen[..], state.seen[ids as usize - decoded.seen.len()..]);
    }

    proptest! {
        #[test]
        fn round_trips_within_its_size_bound((offset, state) in states()) {
            let bytes = state.encode(offset);
            let ends = state.done.iter().map(|(_, end)| end).chain(state.history.keys().copied());
            let ends = ends.chain(state.delayed.iter().map(|range| range.end));
            let span = ends.chain([state.delivered_up_to]).max().expect("an offset").distance_from(offset);
            let bytes_max = State::bytes_max(state.done.count(), state.history.len(), span, state.seen.len());
            prop_assert!(bytes.len() <= bytes_max + State::delayed_bytes_max(state.delayed.len(), span));
            prop_assert_eq!(State::decode(offset, &bytes), Ok(state));
        }

        #[test]
        fn any_bytes_are_decoded_or_refused(offset: u64, bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = State::decode(Offset::new(offset), &bytes);
            for version in VERSION..=VERSION_WITH_DELAYED {
                let versioned = [&[version][..], &bytes].concat();
                let _ = State::decode(Offset::new(offset), &versioned);
            }
        }
    }
}
