//! Tests of what an operator does to a running window: trims and skips.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Record 0 is leased, 1 waits for its key, 2 for a retry, 3 for its dead letter, 4 for its turn, and 5 is unread.
fn one_in_each_phase() -> Fixture {
    let mut fixture = Fixture::fresh(Policy { by_key: true, ..policy() });
    for (offset, key) in [7, 7, 8, 9, 10].into_iter().enumerate() {
        fixture.take_of_key(offset as u64, Some(key));
    }
    for offset in [0, 2, 3] {
        assert_eq!(fixture.deliver(), Some((offset, 1)));
    }

    fixture.nack(2, 1).expect("leased");
    fixture.window.reject(Offset::new(3), 1, "no".into(), &fixture.clock).expect("leased");
    fixture
}

fn truncate(fixture: &mut Fixture, log_start: u64) -> Option<u64> {
    fixture.window.truncate(Offset::new(log_start), &fixture.clock).map(|removed| removed.records)
}

#[test]
fn a_trim_drops_every_record_but_those_in_flight() {
    let mut fixture = one_in_each_phase();

    assert_eq!(truncate(&mut fixture, 6), Some(5));

    fixture.commit();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.deliver(), None);
    assert!(!fixture.window.has_pending_dlq());
    assert_eq!(truncate(&mut fixture, 6), None);
    assert!(!fixture.window.is_dirty(), "a repeated call causes no commit");

    assert_eq!(fixture.ack(0, 1), Ok(()));
    assert_eq!(fixture.commit().offset, Offset::new(6));
}

#[test]
fn a_trimmed_record_that_fails_in_flight_gets_no_retry() {
    let mut fixture = one_in_each_phase();
    truncate(&mut fixture, 6);

    fixture.nack(0, 1).expect("leased");

    assert_eq!(truncate(&mut fixture, 6), Some(1));
    assert_eq!(fixture.commit().offset, Offset::new(6));
}

#[test]
fn a_skip_finishes_a_record_in_any_phase_and_no_other() {
    for skipped in 0..6 {
        let mut fixture = one_in_each_phase();

        assert!(fixture.window.skip(Offset::new(skipped), &fixture.clock));

        assert_eq!(fixture.ack(0, 1).is_ok(), skipped != 0);
        assert_eq!(fixture.window.has_pending_dlq(), skipped != 3);
        fixture.take(5..6);
        fixture.commit();
        fixture.advance(Duration::from_secs(1));
        let delivered: BTreeSet<_> = std::iter::from_fn(|| fixture.deliver()).map(|(offset, _)| offset).collect();
        assert_eq!(delivered, [1, 2, 4, 5].into_iter().filter(|offset| *offset != skipped).collect());
    }
}

#[test]
fn a_skip_of_a_spilled_retry_frees_its_key() {
    let mut fixture = Fixture::fresh(Policy { by_key: true, records_max: 2, ..policy() });
    fixture.take_of_key(0, Some(7));
    fixture.take_of_key(1, Some(7));
    assert_eq!(fixture.deliver(), Some((0, 1)));
    fixture.postpone(0, 1, HOUR);
    fixture.window.prepare_read(&fixture.clock);
    assert!(fixture.window.record(Offset::ZERO).is_none(), "the record is spilled");

    assert!(fixture.window.skip(Offset::ZERO, &fixture.clock));

    assert_eq!(fixture.deliver(), Some((1, 1)));
    assert_eq!(fixture.commit().offset, Offset::new(1));
}

#[test]
fn a_record_in_a_delayed_range_is_not_skipped() {
    let mut fixture = Fixture::fresh(Policy { records_max: 1, ..policy() });
    fixture.take_at(0, None, Times { due_ms: Some(1_000_000), ..Times::default() });

    assert!(!fixture.window.skip(Offset::ZERO, &fixture.clock));
}
