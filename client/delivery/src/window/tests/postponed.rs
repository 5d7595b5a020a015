//! Tests of records that are nacked with a long delay. `spill` mixes them with delayed records and crashes.

use busbar_proto::ops::{Obstacle, RecordStage};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Reads a log with these keys, and returns all deliveries that are possible now. Those with a `delay` are postponed,
/// and the others acknowledged.
fn work(fixture: &mut Fixture, keys: &[Option<u64>], delay: impl Fn(u64) -> Option<Duration>) -> Vec<(u64, u32)> {
    let mut delivered = Vec::new();
    loop {
        if let Some((offset, delivery)) = fixture.deliver() {
            match delay(offset) {
                Some(delay) => fixture.postpone(offset, delivery, delay),
                None => fixture.ack(offset, delivery).expect("leased"),
            }
            delivered.push((offset, delivery));
        } else if fixture.window.prepare_read(&fixture.clock)
            && let offset = fixture.window.position(&fixture.clock, |_| true).get()
            && let Some(&key) = keys.get(offset as usize)
        {
            fixture.take_of_key(offset, key);
        } else if fixture.window.is_dirty() {
            assert!(fixture.commit().state.len() <= STATE_BYTES_MAX);
        } else {
            return delivered;
        }
    }
}

#[test]
fn postponed_records_block_nothing_and_keep_their_delay_and_count_through_a_crash() {
    for (records, every) in [(30_000_usize, 1_usize), (12_000, 3)] {
        let mut first = Fixture::fresh(policy());
        let log = vec![None; records];
        let delay = |offset: u64| offset.is_multiple_of(every as u64).then_some(HOUR);
        assert_eq!(work(&mut first, &log, delay).len(), records);
        let found = first.window.inspect(Offset::new(3), &first.clock);
        assert_eq!((found.stage(), found.attempts, &*found.last_reason), (RecordStage::Backoff, 1, "later"));

        let snapshot = first.commit();
        let mut second = first.next_owner(&snapshot);
        for wait in [HOUR - LEASE, LEASE] {
            assert!(work(&mut second, &log, |_| None).is_empty());
            second.advance(wait);
        }
        let mut again = work(&mut second, &log, |_| None);
        again.sort_unstable();
        assert!(again.into_iter().eq((0..records as u64).step_by(every).map(|offset| (offset, 2))));
        assert_eq!(second.commit().offset.get(), records as u64);
    }
}

#[test]
fn a_full_state_stops_the_partition_and_says_so() {
    let mut fixture = Fixture::fresh(policy());
    let log = vec![None; 4_000];
    // No two neighbours can share a run.
    let delivered = work(&mut fixture, &log, |offset| Some(HOUR * (1 + 9 * (offset % 2) as u32))).len();
    assert!((2_000..4_000).contains(&delivered), "{delivered}");
    assert_eq!(fixture.window.inspect(Offset::new(3_999), &fixture.clock).obstacle(), Obstacle::WindowFull);
    fixture.advance(HOUR * 10);
    assert_eq!(work(&mut fixture, &log, |_| None).len(), 4_000);
}

#[test]
fn a_due_record_passes_the_later_ones_that_fill_the_window_and_the_state() {
    for records_max in [100, 10_000] {
        let mut fixture = Fixture::fresh(Policy { records_max, ..policy() });
        let log = vec![None; 5_000];
        let long = |offset: u64| HOUR * (1 + 9 * (offset % 2) as u32);
        let delivered = work(&mut fixture, &log, |offset| Some(if offset < 500 { LEASE } else { long(offset) }));
        assert!(delivered.len() < log.len());
        let full = fixture.window.entries.len();
        fixture.advance(LEASE);
        let again = work(&mut fixture, &log, |offset| (offset >= 100).then(|| long(offset)));
        assert!(again.into_iter().take(100).eq((0..100).map(|offset| (offset, 2))));
        assert!(fixture.window.entries.len() <= full + 1, "records that are postponed again do not pile up");
    }
}

#[test]
fn a_spilled_record_keeps_its_key_and_returns_to_a_window_that_waits_for_it() {
    let mut fixture = Fixture::fresh(Policy { records_max: 2, by_key: true, ..policy() });
    let log = [7, 7, 8, 7, 7].map(Some);
    assert_eq!(work(&mut fixture, &log, |offset| (offset == 0).then_some(HOUR)), [(0, 1), (2, 1)]);
    let [behind, unread] = [3, 4].map(|offset| fixture.window.inspect(Offset::new(offset), &fixture.clock));
    assert_eq!((behind.stage(), behind.blocking_offset), (RecordStage::BehindKey, Some(0)));
    assert_eq!((unread.obstacle(), unread.blocking_offset), (Obstacle::WindowFull, Some(1)));
    fixture.advance(HOUR);
    assert_eq!(work(&mut fixture, &log, |_| None), [(0, 2), (1, 1), (3, 1), (4, 1)]);
}

#[test]
fn spilled_records_that_the_log_has_lost_free_their_keys() {
    let mut fixture = Fixture::fresh(Policy { records_max: 3, by_key: true, ..policy() });
    let log = [7, 8, 9, 7, 8].map(Some);
    assert_eq!(work(&mut fixture, &log, |_| Some(HOUR)).len(), 3);
    fixture.advance(HOUR);
    // Retention has removed the first record, and compaction the second.
    assert_eq!(fixture.window.truncate(Offset::new(1), &fixture.clock).map(|removed| removed.records), Some(1));
    assert_eq!(fixture.deliver(), Some((3, 1)));
    assert!(fixture.ack(3, 1).is_ok());
    assert!(fixture.take_of_key(2, log[2]));
    assert_eq!(work(&mut fixture, &log, |_| None), [(2, 2), (4, 1)]);
    assert_eq!(fixture.commit().offset, Offset::new(5));
}

#[test]
fn a_deferred_pass_lets_new_records_through_and_loses_no_postponed_one() {
    let mut fixture = Fixture::fresh(policy());
    let mut log = vec![None; 300];
    work(&mut fixture, &log, |_| Some(HOUR));
    fixture.advance(HOUR);
    assert!(fixture.window.prepare_read(&fixture.clock));
    assert_eq!(fixture.window.position(&fixture.clock, |_| true), Offset::ZERO);

    fixture.window.defer_rescan(&fixture.clock);
    log.push(None);
    assert_eq!(work(&mut fixture, &log, |_| None), [(300, 1)]);

    let mut redelivered = Vec::new();
    for _ in 0..2 {
        fixture.advance(Duration::from_secs(1));
        redelivered.extend(work(&mut fixture, &log, |_| None));
    }
    assert_eq!(redelivered, (0..300).map(|offset| (offset, 2)).collect::<Vec<_>>());
}
