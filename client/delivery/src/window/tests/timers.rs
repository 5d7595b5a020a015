//! Tests of the checks of timers.

use super::*;

const DUE: Times = Times { due_ms: Some(0), expires_ms: None };

impl Fixture {
    fn take_timer(&mut self, offset: u64, key: u64) {
        self.window.check_timers(self.clock.now);
        self.take_at(offset, Some(key), DUE);
        self.window.note_key(Offset::new(offset), key, self.clock.now);
    }

    /// Answers all checks, and returns the timers that were asked about.
    fn check(&mut self, replaced: &[u64]) -> Vec<u64> {
        self.window.tick(&self.clock);
        self.window.expire_timer_checks(self.clock.now);
        let timers: Vec<u64> = self.window.unchecked_timers().map(|(offset, _)| offset.get()).collect();
        for &offset in &timers {
            self.window.timer_checked(Offset::new(offset), !replaced.contains(&offset), self.clock.now, &self.clock);
        }
        timers
    }
}

#[test]
fn a_redelivery_is_checked_also_by_the_next_owner() {
    let mut fixture = Fixture::fresh(policy());
    fixture.take_timer(0, 7);
    assert_eq!((fixture.deliver(), fixture.check(&[]), fixture.deliver()), (None, vec![0], Some((0, 1))));
    fixture.nack(0, 1).expect("leased");
    fixture.advance(Duration::from_millis(100));
    fixture.commit();
    assert_eq!(fixture.deliver(), None);

    let released = fixture.window.last_snapshot(fixture.clock.now);
    let mut owner = fixture.next_owner(&released);
    owner.take_timer(0, 7);
    owner.commit();
    assert_eq!((owner.deliver(), owner.check(&[0]), owner.deliver()), (None, vec![0], None));
    assert_eq!(owner.commit().offset, Offset::new(1));
}

#[test]
fn a_solo_delivery_whose_commit_is_slow_is_checked_again() {
    let state = State { delivered_up_to: Offset::new(1), retried_up_to: Offset::new(1), ..State::default() };
    let mut fixture = Fixture::new(policy(), 0, state);
    fixture.take_timer(0, 7);
    assert_eq!((fixture.check(&[]), fixture.deliver()), (vec![0], None));
    assert_eq!(fixture.window.solo_offset, Some(Offset::ZERO));

    fixture.advance(TIMER_CHECK_VALIDITY);
    fixture.commit();
    fixture.window.expire_timer_checks(fixture.clock.now);
    assert_eq!((fixture.deliver(), fixture.check(&[0]), fixture.deliver()), (None, vec![0], None));
    assert_eq!(fixture.commit().offset, Offset::new(1));
}

#[test]
fn a_timer_does_not_wait_behind_the_postponed_one_that_it_replaces() {
    for records_max in [1, 10] {
        let mut fixture = Fixture::fresh(Policy { by_key: true, records_max, ..policy() });
        fixture.take_timer(0, 7);
        fixture.check(&[]);
        assert_eq!(fixture.deliver(), Some((0, 1)));
        fixture.postpone(0, 1, Duration::from_secs(3600));

        // The small window spills the postponed timer, and must read it again for the check.
        assert!(fixture.window.prepare_read(&fixture.clock));
        fixture.take_timer(1, 7);
        fixture.window.tick(&fixture.clock);
        if fixture.window.position(&fixture.clock, |_| false) == Offset::ZERO {
            fixture.take_timer(0, 7);
        }

        assert_eq!([fixture.check(&[0]), fixture.check(&[0])], [[0], [1]], "{records_max}");
        fixture.commit();
        assert_eq!(fixture.deliver(), Some((1, 1)), "{records_max}");
    }
}

#[test]
fn a_later_record_with_the_same_hash_drops_no_timer_and_starts_none_early() {
    let mut fixture = Fixture::fresh(policy());
    fixture.window.check_timers(fixture.clock.now);
    fixture.take_at(0, None, Times { due_ms: Some(5000), expires_ms: None });
    fixture.window.note_key(Offset::ZERO, 7, fixture.clock.now);
    fixture.window.note_key(Offset::new(1), 7, fixture.clock.now);
    assert_eq!((fixture.check(&[]), fixture.deliver()), (vec![0], None));

    fixture.advance(Duration::from_secs(4));
    assert_eq!((fixture.deliver(), fixture.check(&[]), fixture.deliver()), (None, vec![0], Some((0, 1))));
}
