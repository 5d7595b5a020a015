//! The rule for outages, one clause at a time.

use std::{collections::BTreeMap, ops::Range};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DELIVERIES_MAX: u32 = 5;

/// A detector, and the next delivery of each record that has failed.
struct Fixture {
    detector: Detector,
    rule: Rule,
    clock: Clock,
    records: BTreeMap<u64, Nack>,
}

impl Fixture {
    fn new(choices: Choices) -> Self {
        Self {
            detector: Detector::default(),
            rule: choices.rule().unwrap(),
            clock: Clock { now: Instant::now(), unix_ms: 1000, shared_ms: 1000, random: 0 },
            records: BTreeMap::new(),
        }
    }

    fn advance(&mut self, time: Duration) {
        self.clock.now += time;
        self.clock.unix_ms += time.as_millis() as i64;
    }

    fn fail(&mut self, offset: u64) -> Option<Spared> {
        let nack = self.records.entry(offset).or_insert(Nack {
            attempt: 1,
            deliveries: 1,
            deliveries_max: DELIVERIES_MAX,
            backoff: BackoffPolicy { base: Duration::ZERO, cap: 60 * SECOND },
            first_delivery_ms: self.clock.unix_ms,
            previous_failure_ms: None,
        });

        let spared = self.detector.failed(nack, self.rule, &self.clock);
        nack.attempt += u32::from(spared.is_none());
        nack.deliveries += 1;
        nack.previous_failure_ms = Some(self.clock.unix_ms);
        spared
    }

    /// Fails each record once a second.
    fn fail_rounds(&mut self, offsets: Range<u64>, rounds: u32) {
        for _ in 0..rounds {
            for offset in offsets.clone() {
                self.fail(offset);
            }
            self.advance(SECOND);
        }
    }

    fn succeed(&mut self) {
        self.succeed_from(self.clock.unix_ms);
    }

    fn succeed_from(&mut self, first_delivery_ms: i64) {
        self.detector.succeeded(Ack { first_delivery_ms, has_failed: false }, &self.clock);
    }

    fn succeed_times(&mut self, times: u64) {
        (0..times).for_each(|_| self.succeed());
    }

    fn recover(&mut self, offset: u64) {
        let first_delivery_ms = self.records.remove(&offset).unwrap().first_delivery_ms;
        self.detector.succeeded(Ack { first_delivery_ms, has_failed: true }, &self.clock);
    }

    /// In each second, `bad` new records begin to fail, the earlier ones fail again, and `good` records succeed.
    fn flow(&mut self, seconds: u32, bad: u64, good: u64) {
        for _ in 0..seconds {
            let end = self.records.last_key_value().map_or(0, |(offset, _)| offset + 1);
            let alive = self.records.iter().filter(|(_, next)| next.attempt <= DELIVERIES_MAX);
            let failing: Vec<u64> = alive.map(|(offset, _)| *offset).chain(end..end + bad).collect();
            for offset in failing {
                self.fail(offset);
            }

            self.advance(SECOND / 2);
            self.succeed_times(good);
            self.advance(SECOND / 2);
        }
    }

    fn dead_letters(&self) -> usize {
        self.records.values().filter(|next| next.attempt > DELIVERIES_MAX).count()
    }
}

#[test]
fn a_limit_turns_the_rule_off_unless_a_breaker_or_the_setting_turns_it_on() {
    let limited = Choices { has_limit: true, ..Choices::default() };
    for (choices, grace) in [
        (Choices::default(), Some(DEFAULT_GRACE)),
        (limited, None),
        (Choices { has_breaker: true, ..limited }, Some(DEFAULT_GRACE)),
        (Choices { grace: Some(SECOND), ..limited }, Some(SECOND)),
        (Choices { grace: Some(Duration::ZERO), has_breaker: true, has_limit: false }, None),
    ] {
        assert_eq!(choices.rule().map(|rule| rule.grace), grace, "{choices:?}");
    }
}

#[test]
fn a_lone_record_becomes_a_dead_letter_only_after_the_grace_period() {
    for has_breaker in [false, true] {
        let mut fixture = Fixture::new(Choices { has_breaker, ..Choices::default() });
        fixture.fail_rounds(0..1, 300 + DELIVERIES_MAX - 2);
        assert_eq!(fixture.dead_letters(), 0, "breaker: {has_breaker}");

        fixture.fail(0);
        assert_eq!(fixture.dead_letters(), 1, "breaker: {has_breaker}");
    }
}

#[test]
fn the_grace_period_is_renewed_after_as_long_without_a_failure() {
    for (quiet, dead_letters) in [(DEFAULT_GRACE - 2 * SECOND, 2), (DEFAULT_GRACE, 1)] {
        let mut fixture = Fixture::new(Choices::default());
        fixture.fail_rounds(0..1, 300 + DELIVERIES_MAX);
        fixture.advance(quiet);

        fixture.fail_rounds(1..2, 100);
        assert_eq!(fixture.dead_letters(), dead_letters, "after {quiet:?}");
    }
}

#[test]
fn renewals_do_not_keep_a_bad_record_with_long_delays_alive() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.succeed();
    for _ in 0..DELIVERIES_MAX {
        fixture.fail(0);
        fixture.advance(2 * DEFAULT_GRACE);
    }

    assert_eq!(fixture.dead_letters(), 1);
}

#[test]
fn failures_count_again_after_the_grace_period_until_a_success() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.succeed();
    fixture.fail_rounds(0..10, 300);
    assert_eq!(fixture.dead_letters(), 0);

    fixture.fail_rounds(0..20, DELIVERIES_MAX);
    assert_eq!(fixture.dead_letters(), 20);

    fixture.succeed();
    fixture.fail_rounds(20..30, 100);
    assert_eq!(fixture.dead_letters(), 20);
}

#[test]
fn an_outage_is_reported_once_and_its_backoff_grows() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.fail_rounds(0..1, 1);

    assert_eq!(fixture.fail(0), Some(Spared { backoff: BACKOFF_MIN, is_first: true }));
    assert_eq!(fixture.fail(0), Some(Spared { backoff: 2 * BACKOFF_MIN, is_first: false }));
}

#[test]
fn a_stray_success_does_not_end_the_protection() {
    for rounds_before in [1, 10] {
        let mut fixture = Fixture::new(Choices::default());
        fixture.fail_rounds(0..10, rounds_before);
        fixture.succeed();
        fixture.fail_rounds(0..10, 100);
        assert_eq!(fixture.dead_letters(), 0);
    }
}

#[test]
fn slow_successes_from_before_an_outage_blame_no_record() {
    let mut fixture = Fixture::new(Choices::default());
    let started_ms = fixture.clock.unix_ms;
    for offset in 0..10 {
        fixture.fail_rounds(offset..offset + 1, 1);
        fixture.succeed_from(started_ms);
    }

    fixture.fail_rounds(0..10, 100);
    assert_eq!(fixture.dead_letters(), 0);
}

#[test]
fn a_slow_success_does_not_blame_the_first_records_of_an_outage() {
    let mut fixture = Fixture::new(Choices::default());
    let started_ms = fixture.clock.unix_ms;
    fixture.advance(SECOND);
    fixture.fail_rounds(0..2, 2);
    fixture.succeed_from(started_ms);

    fixture.fail_rounds(0..3, 100);
    assert_eq!(fixture.dead_letters(), 0);
}

#[test]
fn bad_records_get_no_extra_delivery_while_enough_others_succeed() {
    let mut fixture = Fixture::new(Choices::default());
    for _ in 0..DELIVERIES_MAX {
        fixture.fail_rounds(0..100, 1);
        fixture.succeed_times(300);
    }

    assert_eq!(fixture.dead_letters(), 100);
}

#[test]
fn failures_are_an_outage_only_above_a_quarter_of_the_records() {
    for (bad, good, dead_letters) in [(1, 99, 16), (10, 30, 160), (10, 27, 0), (10, 10, 0), (9, 1, 0), (10, 0, 0)] {
        let mut fixture = Fixture::new(Choices::default());
        fixture.flow(20, bad, good);
        assert_eq!(fixture.dead_letters(), dead_letters, "{bad} bad and {good} good records a second");
    }
}

#[test]
fn a_large_share_of_bad_records_gets_the_grace_period_only_once() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.flow(300, 1, 1);
    assert_eq!(fixture.dead_letters(), 0);

    fixture.flow(DELIVERIES_MAX, 1, 1);
    for _ in 0..100 {
        fixture.flow(10, 1, 1);
        assert_eq!(fixture.records.len() - fixture.dead_letters(), 4, "each gets five deliveries");
    }
}

#[test]
fn a_total_outage_is_spared_beside_a_share_that_has_had_its_grace_period() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.flow(400, 1, 1);
    fixture.flow(1, 1, 0);
    let before = fixture.dead_letters();

    fixture.flow(200, 1, 0);
    assert_eq!(fixture.dead_letters(), before);
}

#[test]
fn a_partial_outage_is_spared_again_after_enough_successes_or_a_period_without_failures() {
    for (seconds, bad, good) in [(10, 1, 100), (310, 0, 0)] {
        let mut fixture = Fixture::new(Choices::default());
        fixture.flow(400, 1, 1);
        fixture.records.clear();
        fixture.flow(seconds, bad, good);
        fixture.records.clear();

        fixture.flow(200, 1, 1);
        assert_eq!(fixture.dead_letters(), 0, "after {seconds} s");
    }
}

#[test]
fn records_that_recover_shield_no_bad_record() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.fail_rounds(0..100, 10);
    (1..100).for_each(|offset| fixture.recover(offset));

    fixture.flow(DELIVERIES_MAX, 0, 1);
    assert_eq!(fixture.dead_letters(), 1);
}

#[test]
fn a_pause_uses_up_no_grace_period_of_a_partial_outage() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.flow(100, 1, 1);
    fixture.detector.set_paused(true, &fixture.clock);
    fixture.advance(250 * SECOND);
    fixture.detector.set_paused(false, &fixture.clock);

    fixture.flow(190, 1, 1);
    assert_eq!(fixture.dead_letters(), 0);
}

#[test]
fn a_partial_outage_is_reported_once_and_keeps_a_full_window_reading() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.flow(5, 5, 5);

    assert!(fixture.detector.is_sparing(fixture.clock.now));
    assert!(!fixture.detector.is_idle());
    assert_eq!(fixture.fail(0).map(|spared| spared.is_first), Some(false));
}

#[test]
fn restarts_do_not_keep_bad_records_alive() {
    let mut fixture = Fixture::new(Choices::default());
    for _ in 0..DELIVERIES_MAX {
        fixture.detector = Detector::default();
        fixture.fail_rounds(0..10, 1);
        fixture.advance(DEFAULT_GRACE);
    }

    assert_eq!(fixture.dead_letters(), 10);
}

/// This is why failures are spared from the detection on, and not only at a record's last delivery.
#[test]
fn deliveries_that_were_running_at_the_recovery_make_no_dead_letters() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.fail_rounds(0..10, 20);

    fixture.succeed();
    fixture.fail_rounds(0..10, 1);

    assert_eq!(fixture.dead_letters(), 0);
}

#[test]
fn a_last_delivery_that_fails_just_after_the_recovery_is_spared_once() {
    let mut fixture = Fixture::new(Choices::default());
    fixture.fail_rounds(0..1, 3);
    fixture.records.get_mut(&0).unwrap().deliveries_max = 2;
    fixture.succeed();
    assert!(fixture.fail(0).is_some());

    fixture.advance(SECOND);
    fixture.succeed();
    assert!(fixture.fail(0).is_none());
}

#[test]
fn each_success_on_a_quiet_topic_costs_a_bad_record_one_delivery() {
    let mut fixture = Fixture::new(Choices::default());
    for _ in 0..DELIVERIES_MAX {
        assert_eq!(fixture.dead_letters(), 0);
        fixture.fail_rounds(0..1, 3);
        fixture.succeed();
    }

    assert_eq!(fixture.dead_letters(), 1);
}
