//! The stored bytes of a state, and its size.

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
        let mut done = Ranges::default();
        let mut at = offset;
        for (gap, length) in ranges {
            done.insert(at.advance(gap), at.advance(gap + length));
            at = at.advance(gap + length);
        }
        let history = histories.into_iter().map(|(at, history)| (offset.advance(at), history)).collect();
        let mut end = offset;
        let range = |(gap, length, one_ms, other_ms): (u64, u64, i64, i64)| {
            let start = end.advance(gap);
            end = start.advance(length);
            let released_before_ms = one_ms.min(other_ms);
            let due_ms = one_ms.max(other_ms);
            DelayedRange { start, end, released_before_ms, due_ms, waiting: length }
        };
        let delayed = delayed.into_iter().map(range).collect();
        let retried_up_to =
            if delivered_up_to % 2 == 1 { offset.advance(delivered_up_to.div_ceil(3)) } else { Offset::ZERO };
        let delivered_up_to = offset.advance(delivered_up_to);
        (offset, State { done, delivered_up_to, retried_up_to, history, seen, delayed, ..State::default() })
    })
}

#[test]
fn the_bounds_marker_is_an_empty_run() {
    let offset = Offset::new(10);
    let state = State { retried_up_to: offset.advance(128), ..State::fresh(offset.advance(8192)) };
    let bytes = [1, 0x80, 64, 0, 2, 0x80, 64, 1, 0, 0x80, 63, 0, 0, 0, 0];
    assert_eq!(state.encode(offset)[..], bytes);
    assert_eq!(State::decode(offset, &bytes), Ok(state));
}

#[test]
fn the_stored_markers_of_earlier_releases_are_read() {
    let offset = Offset::new(10);
    let with_capped_bound = [1, 0x80, 32, 0, 2, 0x80, 64, 1, 0, 0x80, 63, 0, 0, 0, 0];
    let state = State { retried_up_to: offset.advance(128), ..State::fresh(offset.advance(8192)) };
    assert_eq!(State::decode(offset, &with_capped_bound), Ok(state));

    let with_cleared_marker = [1, 0x80, 32, 0, 2, 0x80, 64, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(State::decode(offset, &with_cleared_marker), Ok(State::fresh(offset.advance(4096))));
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
    let start = Offset::new(1001);
    let end = Offset::new(1003);
    state.delayed.push(DelayedRange { start, end, released_before_ms: 20, due_ms: 50, waiting: 2 });
    state.seen.clear();
    assert_eq!(state.encode(offset)[..], [3, 0xac, 2, 1, 1, 2, 1, 0, 7, 1, 5, 1, 1, 2, 20, 30, 2, 0]);
    assert_eq!(State::decode(offset, &[6]), Err(StateError::Version(6)));
    assert_eq!(State::decode(offset, &[1, 0, 0, 0, 0]), Err(StateError::Length));
    assert_eq!(State::decode(offset, &with_seen[..19]), Err(StateError::Length));
}

#[test]
fn the_encoding_of_a_queue_is_stable_and_its_reasons_are_truncated_to_fit() {
    let offset = Offset::new(10);
    let mut state = State::fresh(Offset::new(10));
    let start = Offset::new(11);
    let end = Offset::new(14);
    let wait = Duration::from_millis(5);
    state.leases.push(LeaseRun { start, end, holder: 0x0102, wait });
    state.given_up.push((end, "no".into()));
    let bytes = [4, 0, 0, 0, 0, 1, 1, 3, 2, 1, 0, 0, 0, 0, 0, 0, 5, 1, 4, 2, b'n', b'o', 0];
    assert_eq!(state.encode(offset)[..], bytes);
    assert_eq!(State::decode(offset, &bytes).as_ref(), Ok(&state));

    state.given_up = (0..1000).map(|n| (end.advance(n), "é".repeat(500).into())).collect();
    let bytes = state.encode(offset);
    assert!(bytes.len() <= STATE_BYTES_MAX);
    assert_eq!(&*State::decode(offset, &bytes).unwrap().given_up[999].1, "é".repeat(26));
}

#[test]
fn a_run_is_a_repeated_history_entry_in_the_first_version() {
    let start = Offset::new(2);
    let mut state = State::fresh(Offset::ZERO);
    let wait = Duration::from_millis(5);
    state.history.insert(start, DeliveryHistory { deliveries: 3, in_flight: false, first_ms: 1, wait });
    state.runs.insert(start, Offset::new(100));
    let bytes = [1, 0, 0, 2, 2, 0, 98, 0, 0, 6, 1, 5];
    assert_eq!(state.encode(Offset::ZERO)[..], bytes);
    assert_eq!(State::decode(Offset::ZERO, &bytes), Ok(state));
}

#[test]
fn oldest_identities_are_dropped_to_fit() {
    let offset = Offset::ZERO;
    let mut state = State::fresh(Offset::ZERO);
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
        prop_assert!(bytes.len() <= bytes_max + MARKER_BYTES_MAX + State::delayed_bytes_max(state.delayed.len(), span));
        prop_assert_eq!(State::decode(offset, &bytes), Ok(state));
    }


    #[test]
    fn any_bytes_are_decoded_or_refused(offset: u64, bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = State::decode(Offset::new(offset), &bytes);
        for version in VERSION..=VERSION_WITH_LEASES {
            let versioned = [&[version][..], &bytes].concat();
            let _ = State::decode(Offset::new(offset), &versioned);
        }
    }
}
