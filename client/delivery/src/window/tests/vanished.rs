//! Tests of records that an erasure removes from the middle of the log. A window that has to read such a record again
//! finishes it, with no delivery, no dead letter and no loss.

use super::*;
use crate::delayed_ranges::DueKey;

const HOUR: Duration = Duration::from_secs(3600);

/// Acknowledges all that can be delivered, and returns those offsets. Afterwards, all below `end` must be finished.
fn finish(fixture: &mut Fixture, end: u64) -> Vec<u64> {
    let mut delivered = Vec::new();
    loop {
        if let Some((offset, delivery)) = fixture.deliver() {
            assert_eq!(fixture.ack(offset, delivery), Ok(()));
            delivered.push(offset);
        } else if fixture.window.is_dirty() {
            fixture.commit();
        } else {
            break;
        }
    }

    let snapshot = fixture.commit();
    assert_eq!(snapshot.offset, Offset::new(end));
    let state = State::decode(snapshot.offset, &snapshot.state).unwrap();
    assert_eq!((state.history.len(), state.delayed.len()), (0, 0));
    assert!(!fixture.window.has_pending_dlq());
    assert_eq!(fixture.window.truncate(Offset::new(end), &fixture.clock), None, "a later trim finds no loss");
    delivered
}

#[test]
fn the_next_owner_forgets_the_failed_postponed_and_given_up_records_that_have_vanished() {
    let mut first = Fixture::fresh(policy());
    first.take(0..1);
    for delivery in 1..=3 {
        assert_eq!(first.deliver(), Some((0, delivery)));
        assert!(first.nack(0, delivery).is_ok());
        first.commit();
        first.advance(Duration::from_secs(2));
    }
    assert!(first.window.has_pending_dlq());

    first.take(1..4);
    assert_eq!([(); 3].map(|()| first.deliver()), [Some((1, 1)), Some((2, 1)), Some((3, 1))]);
    assert!(first.nack(1, 1).is_ok());
    first.postpone(2, 1, HOUR);
    let snapshot = first.commit();

    let mut second = first.next_owner(&snapshot);
    second.take(4..5);
    assert_eq!(finish(&mut second, 5), [4]);
}

#[test]
fn spilled_postponed_records_that_have_vanished_at_the_end_of_the_log_are_finished() {
    let mut fixture = Fixture::fresh(Policy { records_max: 3, ..policy() });
    fixture.take(0..3);
    for offset in 0..3 {
        assert_eq!(fixture.deliver(), Some((offset, 1)));
        fixture.postpone(offset, 1, HOUR);
    }
    assert!(fixture.window.prepare_read(&fixture.clock), "the full window spills its records");

    fixture.advance(HOUR);
    while fixture.window.prepare_read(&fixture.clock) && fixture.window.is_rescanning() {
        // The broker has no record to send, and says that it has passed these offsets.
        fixture.window.skip_to(Offset::new(3));
    }
    assert_eq!(finish(&mut fixture, 3), [0; 0]);
}

#[test]
fn a_delayed_record_that_has_vanished_leaves_its_range_whether_or_not_the_index_lists_it() {
    let due_ms = 5_000;
    let times = Times { due_ms: Some(due_ms), expires_ms: None };
    let row = |offset| DueKey { due_ms, offset: Offset::new(offset) };
    for is_listed in [true, false] {
        let mut fixture = Fixture::fresh(Policy { records_max: 2, ..policy() });
        fixture.window.use_index(true);
        fixture.take_at(0, None, times);
        fixture.take_at(1, None, times);
        assert!(!fixture.window.spilled().is_empty());

        fixture.advance(HOUR);
        let Fixture { window, clock } = &mut fixture;
        let query = window.due_query(clock).unwrap();
        let remaining: Vec<_> = query.ranges.iter().map(|range| (range.end, None)).collect();
        let page = query.summary(Offset::new(2), None, &remaining);
        if is_listed {
            assert!(!window.insert_due(&page, row(0), None, clock));
        }
        let offset = Offset::new(1);
        let record = NewRecord { offset, timestamp_ms: 1, bytes: 10, key: None, id: None, times, record: 1 };
        assert!(window.insert_due(&page, row(1), Some(record), clock));
        window.finish_page(&page);
        assert_eq!(finish(&mut fixture, 2), [1]);
    }
}
