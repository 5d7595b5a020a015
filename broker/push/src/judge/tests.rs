//! The rule, case by case.

use super::*;

/// Makes one request after another, and returns a letter for each verdict: `.` done, `D` a dead letter, `o` an overload,
/// `t` throttled, `c` a failure that counts and `u` one that does not, in upper case if it suggests an outage.
///
/// A step is `.` for another record that is accepted, or a record's name and its status; 0 stands for no connection. A
/// last `+` or `!` is a check after it that passes or fails, and a first one is that for a check before it.
fn verdicts(refusals_max: u32, trace: &str) -> String {
    let mut judge = Judge::new(refusals_max);
    let health = |mark: Option<char>| mark.filter(|mark| "+!".contains(*mark)).map(|mark| mark == '+');
    let verdict = |step: &str| {
        let bare = step.trim_matches(['+', '!']);
        let record = (0, u64::from(bare.as_bytes()[0]));
        let outcome = match bare[1..].parse() {
            Ok(0) => Outcome::Unreachable,
            status => Outcome::of_status(status.unwrap_or(204)),
        };
        let was_healthy = health(step.chars().next()).filter(|_| judge.plan(record).checks_first);
        let request = judge.start(record, false, was_healthy);
        match judge.finish(request, outcome, health(step.chars().last())) {
            Verdict::Done => '.',
            Verdict::DeadLetter => 'D',
            Verdict::Overload => 'o',
            Verdict::Throttled => 't',
            Verdict::Retry { counts: true, suggests_outage: true } => 'C',
            Verdict::Retry { counts: true, suggests_outage: false } => 'c',
            Verdict::Retry { counts: false, suggests_outage: true } => 'U',
            Verdict::Retry { counts: false, suggests_outage: false } => 'u',
        }
    };
    trace.split(' ').map(verdict).collect()
}

#[test]
fn a_record_is_at_fault_while_others_succeed_and_the_service_while_none_does() {
    for (what, trace, want) in [
        ("a poison record", "a500 . a500 . a500", "u.c.c"),
        ("a deleted customer", "a404 . a404 . a404", "u.c.c"),
        ("little other traffic", "a500 a500 . a500 a500", "uU.cU"),
        ("an outage", ". a500 b500 a500 b500 a500 .", ".uuUUU."),
        ("overloads", "a429 . b503 b429 . c429", "o.oo.o"),
        ("a tenant's own limit", "a429 . a503 . a429 a429", "o.t.to"),
        ("no connection", "a0 . a0 . a500", "U.U.u"),
        ("a lone record and a healthy service", "a500+ a500+ a500+", "uCC"),
        ("a missing route and a healthy service", "a404+ a404+ a404+", "uUU"),
        ("a dependency that is down", "a500! . !a500! . !a500! . !a500!", "U.U.U.U"),
        ("a lone refusal", "a400 . b413+ c0 c422", "D.DUD"),
        ("a run of refusals", "a400 b400 c400 d400 c400+ . c400", "DDuuU.D"),
        ("a long one, and others succeed", "a400 b400 c400 d400 e400 . c400 d400 e400", "DDuuu.DDc"),
        ("refusals with a failing check", "a400! b410! a400!", "UUU"),
        ("the last refusal of an outage", "a400! b400+ b400+", "UuD"),
        ("a record that crashes the service", "a500! . a500! a0 . a500! . a500! a500!", "U.UU.C.CU"),
        ("the same alone, with a health check", "a500! +a500! !a0 +a500! +a500!", "UUUCC"),
    ] {
        assert_eq!(verdicts(2, trace), want, "{what}");
    }
    assert_eq!(verdicts(0, "a400 b400 c400"), "DDD", "without a limit");
}

fn request(judge: &mut Judge, offset: u64, is_probe: bool, outcome: Outcome) -> Verdict {
    let request = judge.start((0, offset), is_probe, None);
    judge.finish(request, outcome, None)
}

#[test]
fn a_slow_success_from_before_the_outage_is_no_evidence() {
    let mut judge = Judge::new(1);
    let slow = [10, 11, 12].map(|offset| judge.start((0, offset), false, None));
    assert_eq!(request(&mut judge, 0, false, Outcome::Refused), Verdict::DeadLetter);
    for slow in slow {
        judge.finish(slow, Outcome::Accepted, None);
        let verdict = request(&mut judge, 1, false, Outcome::Refused);
        assert!(matches!(verdict, Verdict::Retry { counts: false, .. }), "{verdict:?}");
    }
}

#[test]
fn probes_try_a_round_of_records_between_pauses() {
    let mut judge = Judge::new(1);
    let pauses = |offset: &u64| {
        let verdict = request(&mut judge, *offset, *offset > 24, Outcome::Failed);
        verdict == Verdict::Retry { counts: false, suggests_outage: true }
    };
    assert_eq!(Vec::from_iter((1..=80).filter(pauses)), [20, 21, 22, 23, 24, 44, 64]);
}

#[test]
fn the_requests_that_use_up_no_delivery_are_numbered() {
    let mut judge = Judge::new(1);
    for outcome in [Outcome::Unreachable, Outcome::Overloaded, Outcome::Failed] {
        request(&mut judge, 0, false, outcome);
    }
    request(&mut judge, 1, false, Outcome::Accepted);
    request(&mut judge, 0, false, Outcome::Failed);
    assert_eq!(judge.plan((0, 0)).uncounted, 3);
    request(&mut judge, 0, false, Outcome::Accepted);
    assert!(judge.histories.is_empty());
}
