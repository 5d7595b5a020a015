//! The limiter and the judge on a standing backlog, against services that refuse requests. The time is simulated.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    judge::{Judge, Verdict},
    limiter::{Limiter, overload_delay},
    outcome::Outcome,
    pause::HEAD_START,
};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);

/// A request, as the service saw it.
struct Logged {
    second: u64,
    offset: u64,
    outcome: Outcome,
}

/// Posts for `seconds`, retries first. `service` gets the second and the offset, and each of its overloads has
/// `retry_after`.
fn run(
    seconds: u32,
    latency: Duration,
    retry_after: Option<Duration>,
    mut service: impl FnMut(u64, u64) -> Outcome,
) -> Vec<Logged> {
    let mut limiter = Limiter::new(128);
    let mut judge = Judge::new(0);
    let mut backlog = 0_u64..;
    let mut retries = BTreeSet::<(Instant, u64)>::new();
    let mut running = BTreeMap::new();
    let mut log = Vec::new();

    let start = Instant::now();
    for now in (0..seconds * 200).map(|step| start + SECOND * step / 200) {
        while limiter.wait(running.len(), now) == Some(Duration::ZERO) {
            let is_retry_due = retries.first().is_some_and(|(due, _)| *due <= now);
            let offset = if is_retry_due { retries.pop_first().unwrap().1 } else { backlog.next().unwrap() };
            let plan = judge.plan((0, offset));
            if !limiter.admit(plan, now) {
                retries.insert((now + HEAD_START, offset));
                continue;
            }

            let second = (now - start).as_secs();
            let outcome = service(second, offset);
            let ends_at = now + if outcome == Outcome::TimedOut { TIMEOUT } else { latency };
            let is_probe = false;
            let request = judge.start((0, offset), is_probe, None);
            running.insert((ends_at, offset), (plan, request, limiter.start(TIMEOUT, now), outcome));
            log.push(Logged { second, offset, outcome });
        }

        while let Some(ended) = running.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, offset), (plan, request, permit, outcome)) = ended.remove_entry();
            let verdict = judge.finish(request, outcome, None);
            limiter.finish(permit, verdict.as_load(outcome), now);
            if let Some(length) = retry_after.filter(|_| verdict == Verdict::Overload) {
                limiter.retry_after(length, plan, now);
            }
            if verdict != Verdict::Done {
                retries.insert((now + overload_delay(plan.uncounted + 1, retry_after), offset));
            }
        }
    }
    log
}

fn count(log: &[Logged], outcome: Outcome, seconds: Range<u64>) -> usize {
    log.iter().filter(|request| request.outcome == outcome && seconds.contains(&request.second)).count()
}

#[test]
fn the_rate_returns_within_seconds_after_an_overload() {
    for (fault, retry_after) in
        [(Outcome::Overloaded, None), (Outcome::TimedOut, None), (Outcome::Overloaded, Some(SECOND))]
    {
        let service = |second, _| if (3..8).contains(&second) { fault } else { Outcome::Accepted };
        let log = run(13, SECOND / 10, retry_after, service);

        let before = count(&log, Outcome::Accepted, 2..3);
        let after = count(&log, Outcome::Accepted, 12..13);
        assert!(before > 1000, "{before} records a second");
        assert!(after * 10 >= before * 8, "{after} of {before} records a second after {fault:?}, {retry_after:?}");
    }
}

#[test]
fn nothing_is_posted_during_a_pause_and_the_rate_returns_after_it() {
    let service = |second, _| if second == 3 { Outcome::Overloaded } else { Outcome::Accepted };
    let log = run(29, SECOND / 10, Some(20 * SECOND), service);

    assert_eq!(count(&log, Outcome::Accepted, 4..23), 0);
    assert!(count(&log, Outcome::Accepted, 28..29) > 1000);
}

#[test]
fn a_record_that_got_retry_after_does_not_wait_behind_the_backlog() {
    for allowance in [5, 20, 100] {
        let mut used = [0; 60];
        let service = |second: u64, _| {
            used[second as usize] += 1;
            if used[second as usize] <= allowance { Outcome::Accepted } else { Outcome::Overloaded }
        };
        let log = run(60, SECOND / 200, Some(SECOND), service);

        for refused in log.iter().filter(|request| request.outcome == Outcome::Overloaded && request.second < 50) {
            let accepted =
                log.iter().find(|later| later.offset == refused.offset && later.outcome == Outcome::Accepted);
            let wait = accepted.map_or(u64::MAX, |accepted| accepted.second - refused.second);
            assert!(wait <= 5, "record {} waited for {wait} s at {allowance} a second", refused.offset);
        }
        let accepted = count(&log, Outcome::Accepted, 0..60);
        assert!(accepted >= allowance * 48, "{accepted} records in a minute at {allowance} a second");
    }
}

#[test]
fn records_that_always_get_retry_after_do_not_stop_the_backlog() {
    let service = |_, offset| if offset < 3 { Outcome::Overloaded } else { Outcome::Accepted };
    let log = run(15, SECOND / 20, Some(SECOND), service);

    assert!(count(&log, Outcome::Accepted, 14..15) > 1000);
    assert!(count(&log, Outcome::Overloaded, 12..15) >= 6, "the refused records are still retried");
}
