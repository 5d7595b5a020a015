//! Tests of takeovers after crashes.

use super::*;

const RECORDS: u64 = 1000;

/// What one owner did until it crashed or reached the log's end.
struct Life {
    last_commit: Snapshot,
    commits: u32,
    solo: u64,
    dead_letters: Vec<u64>,
    has_crashed: bool,
}

/// Acknowledges the records below `log_end` and commits only when it must. Crashes on the delivery of `crash_at`.
fn run(owner: &mut Fixture, log_end: u64, crash_at: u64) -> Life {
    let last_commit = owner.commit();
    let mut life = Life { last_commit, commits: 0, solo: 0, dead_letters: Vec::new(), has_crashed: false };
    while owner.window.done_up_to().get() < log_end {
        let next = owner.window.next_offset().get();
        if let Some(offset) = owner.window.take_pending_dlq(1).pop() {
            life.dead_letters.push(offset.get());
            owner.window.dead_lettered(offset, &owner.clock);
        } else if let Some((offset, delivery)) = owner.deliver() {
            life.solo += u64::from(owner.window.solo_offset.is_some());
            if offset == crash_at {
                life.has_crashed = true;
                return life;
            }
            assert_eq!(owner.ack(offset, delivery), Ok(()));
        } else if owner.window.prepare_read(&owner.clock) {
            owner.take(next..next + 1);
        } else if !owner.window.has_pending_dlq() {
            // A solo turn that starts with a dead letter delivers nothing, and needs no commit yet.
            assert!(owner.window.is_urgent(), "stuck before {next}");
            life.last_commit = owner.commit();
            life.commits += 1;
        }
    }
    life.last_commit = owner.commit();
    life
}

fn with_suspects(count: u64) -> Fixture {
    Fixture::new(policy(), 0, State { delivered_up_to: Offset::new(count), ..State::default() })
}

#[test]
fn one_crash_costs_sixteen_commits_at_any_rate() {
    for suspects in [LOOKAHEAD_MIN, 4096, LOOKAHEAD_MAX] {
        let life = run(&mut with_suspects(suspects), suspects, u64::MAX);
        assert_eq!((life.commits, life.solo), (16, 0), "{suspects} suspects");
    }
}

#[test]
fn large_batches_of_the_application_leave_a_bounded_number_of_candidates() {
    let mut second = with_suspects(LOOKAHEAD_MAX);
    second.window.widen(10_000);

    let commit = run(&mut second, RECORDS, 0).last_commit;

    let state = State::decode(commit.offset, &commit.state).expect("the state decodes");
    assert_eq!(state.retried_up_to, Offset::new(4096));
}

#[test]
fn a_second_crash_isolates_only_the_unfinished_batch() {
    let mut second = with_suspects(640);
    let crashed = run(&mut second, RECORDS, 100);

    let life = run(&mut second.next_owner(&crashed.last_commit), RECORDS, u64::MAX);
    assert_eq!(life.solo, 40);
}

#[test]
fn a_crash_after_the_recovery_is_a_first_crash_again_even_for_a_record_that_keeps_failing() {
    let mut second = with_suspects(64);
    second.take(0..4);
    assert_eq!(second.deliver(), None, "the batch is not committed");
    second.commit();
    for offset in 0..4 {
        assert_eq!(second.deliver(), Some((offset, 1)));
        assert!(second.nack(offset, 1).is_ok());
    }

    let snapshot = second.commit();
    assert!(!second.next_owner(&snapshot).window.is_in_solo_mode());
}

#[test]
fn an_orderly_release_during_a_batch_makes_no_candidates() {
    let mut second = with_suspects(640);
    assert_eq!(run(&mut second, 10, u64::MAX).commits, 1);

    let snapshot = second.window.last_snapshot(second.clock.now);
    let mut third = second.next_owner(&snapshot);
    assert!(third.window.has_unread_suspects());
    assert_eq!(run(&mut third, RECORDS, u64::MAX).solo, 0);
}

#[test]
fn a_poison_record_is_given_up_after_two_more_crashes_than_deliveries() {
    for deliveries_max in [1, 3] {
        for poison in [0, 3, 4, 63, 64, 700, RECORDS - 1] {
            let policy = Policy { deliveries_max, ..policy() };
            let mut owner = Fixture::fresh(policy);
            for _ in 0..deliveries_max + 2 {
                let life = run(&mut owner, RECORDS, poison);
                assert!(life.has_crashed);
                assert!(life.dead_letters.is_empty());
                owner = owner.next_owner_with(&life.last_commit, policy);
            }
            assert_eq!(run(&mut owner, RECORDS, poison).dead_letters, [poison]);
        }
    }
}

#[test]
fn a_stored_solo_delivery_without_a_marker_is_still_isolated() {
    let history = [(Offset::ZERO, DeliveryHistory { deliveries: 1, in_flight: true, ..DeliveryHistory::NONE })].into();
    let mut owner = Fixture::new(policy(), 0, State { delivered_up_to: Offset::new(64), history, ..State::default() });

    assert_eq!(run(&mut owner, 64, u64::MAX).solo, 1);
}

/// An owner for which records 0 and 1 are poison candidates, and 0 has crashed its owner in this many deliveries.
fn with_candidates(deliveries: u32) -> Fixture {
    let history = [(Offset::ZERO, DeliveryHistory { deliveries, in_flight: true, ..DeliveryHistory::NONE })].into();
    let end = Offset::new(2);
    Fixture::new(policy(), 0, State { delivered_up_to: end, retried_up_to: end, history, ..State::default() })
}

/// Asks for a delivery, commits, and asks again.
fn deliver_with_commit(owner: &mut Fixture) -> Option<(u64, u32)> {
    let first = owner.deliver();
    owner.commit();
    first.or_else(|| owner.deliver())
}

#[test]
fn the_next_candidate_waits_until_a_dead_letter_is_stored_and_committed() {
    for is_rejected in [false, true] {
        let mut owner = with_candidates(if is_rejected { 1 } else { 3 });
        owner.take(0..2);
        if is_rejected {
            assert_eq!(deliver_with_commit(&mut owner), Some((0, 2)));
            owner.window.reject(Offset::ZERO, 2, "no".into(), &owner.clock).expect("leased");
        }

        assert_eq!(deliver_with_commit(&mut owner), None);
        assert_eq!(owner.window.take_pending_dlq(9), [Offset::ZERO]);
        owner.window.dead_lettered(Offset::ZERO, &owner.clock);
        assert_eq!(owner.deliver(), None);

        assert_eq!(owner.commit().offset, Offset::new(1));
        assert_eq!(owner.deliver(), Some((1, 1)));
    }
}

#[test]
fn a_poison_records_dead_letter_waits_for_the_slot_and_holds_up_no_release() {
    let mut owner = with_candidates(3);
    owner.take(0..1);

    assert_eq!(owner.window.deliver(&owner.clock, None), None);

    assert!(!owner.window.has_pending_dlq());
    assert_eq!(owner.window.unsettled(), 0);
}

#[test]
fn a_dead_letter_that_cannot_be_stored_stops_the_others_only_for_a_while() {
    let mut owner = with_candidates(3);
    owner.take(0..2);
    assert_eq!(deliver_with_commit(&mut owner), None);
    assert_eq!(owner.window.wake_at(&owner.clock), Some(owner.clock.now + crate::window::recovery::LETTER_WAIT));

    owner.advance(crate::window::recovery::LETTER_WAIT);

    assert_eq!(deliver_with_commit(&mut owner), Some((1, 1)));
}
