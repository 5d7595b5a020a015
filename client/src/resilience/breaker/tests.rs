//! The breaker's rules one by one, and under random use.

use proptest::prelude::*;

use super::*;

const POLICY: CircuitBreaker = CircuitBreaker {
    consecutive_failures: 3,
    failure_percent: 50,
    min_responses: 10,
    span: Duration::from_secs(10),
    open_min: Duration::from_millis(100),
    open_max: Duration::from_millis(500),
};

/// The random number for which jitter does not shorten the open time.
const WHOLE: u64 = 0;

fn open(now: Instant) -> Breaker {
    let mut breaker = Breaker::new(POLICY, now);
    assert!(!breaker.failed(Failure::Hard, now, WHOLE));
    assert!(!breaker.failed(Failure::Hard, now, WHOLE));
    assert!(breaker.failed(Failure::Hard, now, WHOLE));
    breaker
}

#[test]
fn failures_in_a_row_open_it_and_a_success_between_them_does_not() {
    let now = Instant::now();
    let mut breaker = Breaker::new(POLICY, now);
    for _ in 0..4 {
        breaker.failed(Failure::Hard, now, WHOLE);
        breaker.failed(Failure::Hard, now, WHOLE);
        assert!((0..4).all(|_| !breaker.succeeded(now)));
    }
    assert_eq!(breaker.state(), BreakerState::Closed);
    assert_eq!(open(now).check(now), Err(now + POLICY.open_min));
}

#[test]
fn a_high_failure_rate_opens_it_once_there_are_enough_responses() {
    let now = Instant::now();
    let mut breaker = Breaker::new(POLICY, now);
    for round in 0..5 {
        assert_eq!(breaker.state(), BreakerState::Closed, "round {round}");
        breaker.succeeded(now);
        breaker.failed(Failure::Soft, now, WHOLE);
    }
    assert_eq!(breaker.state(), BreakerState::Open);
    // Old failures do not count.
    let mut breaker = Breaker::new(POLICY, now);
    assert!((0..9).all(|_| !breaker.failed(Failure::Soft, now, WHOLE)));
    assert!(!breaker.failed(Failure::Soft, now + POLICY.span * 2, WHOLE));
}

#[test]
fn one_probe_decides() {
    let now = Instant::now();
    let mut breaker = open(now);
    let mut later = now;
    for want_ms in [200, 400, 500, 500] {
        later = breaker.check(later).expect_err("open");
        assert_eq!(breaker.check(later), Ok(()));
        breaker.sent(later);
        assert_eq!(breaker.check(later), Err(later + PROBE_TIMEOUT), "one probe at a time");
        assert!(breaker.failed(Failure::Hard, later, WHOLE));
        assert_eq!(breaker.check(later), Err(later + Duration::from_millis(want_ms)));
    }
    later = breaker.check(later).expect_err("open");
    assert_eq!(breaker.check(later), Ok(()));
    breaker.sent(later);
    assert!(breaker.succeeded(later));
    assert!(breaker.check(later).is_ok());
    assert!(!breaker.failed(Failure::Hard, later, WHOLE), "the count starts again");
}

#[test]
fn a_probe_without_a_response_does_not_block_forever() {
    let now = Instant::now();
    let mut breaker = open(now);
    let later = now + POLICY.open_min;
    assert_eq!(breaker.check(later), Ok(()));
    breaker.sent(later);
    assert_eq!(breaker.check(later + PROBE_TIMEOUT), Ok(()));
}

proptest! {
    #![proptest_config(crate::test_support::cases(256))]

    #[test]
    fn a_blocked_caller_gets_through_at_the_returned_time(
        steps in prop::collection::vec((0_u8..4, 0_u64..400, any::<u64>()), 1..300),
    ) {
        let mut now = Instant::now();
        let mut breaker = Breaker::new(POLICY, now);
        let mut sent_while_half_open: Option<Instant> = None;
        for (what, ms, random) in steps {
            now += Duration::from_millis(ms);
            let before = breaker.state();
            match what {
                0 => prop_assert_eq!(breaker.succeeded(now), before == BreakerState::HalfOpen),
                1 | 2 => {
                    let failure = if what == 1 { Failure::Hard } else { Failure::Soft };
                    prop_assert_eq!(breaker.failed(failure, now, random), breaker.state() != before);
                }
                _ => match breaker.check(now) {
                    Ok(()) => {
                        if breaker.state() == BreakerState::HalfOpen {
                            // Never two probes within the timeout, unless a result came in between.
                            let too_early = sent_while_half_open.is_some_and(|last| last + PROBE_TIMEOUT > now);
                            prop_assert!(!too_early);
                            sent_while_half_open = Some(now);
                        }
                        breaker.sent(now);
                    }
                    Err(again) => {
                        prop_assert!(again > now);
                        prop_assert!(again <= now + PROBE_TIMEOUT.max(POLICY.open_max));
                        prop_assert_ne!(breaker.state(), BreakerState::Closed);
                    }
                },
            }
            if breaker.state() != before && breaker.state() != BreakerState::HalfOpen {
                sent_while_half_open = None;
            }
        }
        // After any history, a caller that waits until the returned time gets through, and a success closes the
        // breaker.
        if let Err(again) = breaker.check(now) {
            prop_assert_eq!(breaker.check(again), Ok(()));
            breaker.sent(again);
            prop_assert!(breaker.succeeded(again));
        }
    }
}
