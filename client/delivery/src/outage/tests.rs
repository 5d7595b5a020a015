//! The rule for outages, one clause at a time.

use std::{collections::BTreeMap, ops::Range};

use busbar_proto::{Offset, PartitionId};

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
            record: (PartitionId::new(0), Offset::new(offset)),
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
        self.detector.succeeded(self.clock.unix_ms, &self.clock);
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
fn an_outage_takes_three_records_or_two_under_a_breaker() {
    for (has_breaker, records, dead_letters) in [(false, 2, 2), (false, 3, 0), (true, 1, 1), (true, 2, 0)] {
        let mut fixture = Fixture::new(Choices { has_breaker, ..Choices::default() });
        fixture.fail_rounds(0..records, DELIVERIES_MAX);
        assert_eq!(fixture.dead_letters(), dead_letters, "{records} records, breaker: {has_breaker}");
    }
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
    fixture.fail_rounds(0..3, 1);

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
        fixture.detector.succeeded(started_ms, &fixture.clock);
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
    fixture.detector.succeeded(started_ms, &fixture.clock);

    fixture.fail_rounds(0..3, 100);
    assert_eq!(fixture.dead_letters(), 0);
}

#[test]
fn bad_records_get_no_extra_delivery_while_others_succeed() {
    let mut fixture = Fixture::new(Choices::default());
    for _ in 0..DELIVERIES_MAX {
        fixture.fail_rounds(0..100, 1);
        fixture.succeed();
    }

    assert_eq!(fixture.dead_letters(), 100);
}

#[test]
fn scattered_bad_records_that_remain_of_a_backlog_are_no_outage() {
    let mut fixture = Fixture::new(Choices::default());
    for offset in 0..10 {
        fixture.fail_rounds(offset..offset + 1, 1);
        fixture.succeed();
    }

    fixture.fail_rounds(0..10, DELIVERIES_MAX - 1);
    assert_eq!(fixture.dead_letters(), 10);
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

#[test]
fn a_last_delivery_is_spared_while_enough_others_wait_but_not_beyond_the_grace_period() {
    for (others, time, dead_letters) in [(1, SECOND, 1), (2, SECOND, 0), (2, DEFAULT_GRACE, 1)] {
        let mut fixture = Fixture::new(Choices::default());
        fixture.fail_rounds(0..1, DELIVERIES_MAX - 1);
        fixture.advance(time);

        fixture.detector.note_waiting((1..=others).map(|offset| (PartitionId::new(0), Offset::new(offset))));
        fixture.fail(0);

        assert_eq!(fixture.dead_letters(), dead_letters, "{others} others, after {time:?}");
    }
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
    fixture.fail_rounds(0..2, DELIVERIES_MAX - 1);
    fixture.fail_rounds(2..3, 1);
    fixture.fail_rounds(0..3, 1);
    fixture.succeed();

    assert!(fixture.fail(0).is_some());
    assert_eq!(fixture.dead_letters(), 0);

    fixture.advance(SECOND);
    assert!(fixture.fail(0).is_none());
    assert_eq!(fixture.dead_letters(), 1);
}
