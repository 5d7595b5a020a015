//! Tests of a worker's leases, without a broker.

use busbar_proto::{
    PartitionId, TopicId,
    batch::{self, BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};

use super::*;
use crate::consumer::ConsumedRecord;

const LEASE: Duration = Duration::from_secs(30);

fn leased(offset: u64, is_isolated: bool) -> LeasedRecord {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(0, None, None, NO_HEADERS).unwrap();
    let view = batch::records(builder.build(ProducerState::NONE)).unwrap().next().unwrap().unwrap();
    let topic = TopicId::from_bytes([1; 16]);
    let partition = PartitionId::new(0);
    LeasedRecord {
        record: ConsumedRecord::new("t".into(), partition, view),
        receipt: Receipt { topic, partition, offset, lease_id: 1 },
        attempt: 1,
        deliveries: 1,
        max_deliveries: 5,
        lease: LEASE,
        last_failure: None,
        is_isolated,
        erasure_count: 0,
    }
}

fn released(state: &State) -> Vec<u64> {
    let releases = state.unsent.iter().filter(|pending| matches!(pending.settle, Settle::Release { .. }));
    releases.map(|pending| pending.receipt.offset).collect()
}

#[test]
fn a_solo_record_is_held_with_no_other() {
    let mut state = State::default();
    let now = Instant::now();
    state.arrive(vec![leased(0, false), leased(1, false)], |_| None, 0, now);
    let (first, _) = state.take(now).unwrap();
    state.arrive(vec![leased(2, true)], |_| None, 0, now);
    assert!(state.take(now).is_none());
    state.settle(first, Settle::Ack, now);
    let (solo, record) = state.take(now).unwrap();
    state.arrive(vec![leased(3, false)], |_| None, 0, now);
    assert!(record.is_isolated);
    assert!(state.take(now).is_none());
    assert_eq!((released(&state), state.wanted(0, now)), (vec![1, 3], 0));
    state.settle(solo, Settle::Ack, now);
    assert!(state.wanted(0, now) > 0);
}

#[test]
fn a_suspect_from_another_leader_stops_a_busy_worker_only_in_turns_and_keeps_its_lease() {
    let mut state = State::default();
    let mut now = Instant::now();
    state.arrive(vec![leased(0, false)], |_| None, 0, now);
    let (long_job, _) = state.take(now).unwrap();

    let mut stopped_seconds = 0;
    for _ in 0..350 {
        now += Duration::from_secs(1);
        state.release_buffered(|at| at <= now, now);
        if !state.is_in_solo_mode {
            state.arrive(vec![leased(1, true)], |_| None, 0, now);
        }
        assert!(state.take(now).is_none());
        stopped_seconds += u32::from(state.wanted(0, now) == 0);
    }
    assert!(stopped_seconds <= 70, "{stopped_seconds} of 350 s");
    assert!(matches!(state.unsent.last().unwrap().settle, Settle::Extend { by } if by > Some(2 * LEASE)));

    state.settle(long_job, Settle::Ack, now);
    assert!(state.take(now).unwrap().1.is_isolated);
}

#[test]
fn records_that_are_not_taken_are_released_before_their_lease_ends() {
    let mut state = State::default();
    let now = Instant::now();
    assert!(state.take(now).is_none());
    state.arrive(vec![leased(0, false), leased(1, false)], |_| None, 0, now);
    let later = now + AHEAD_TIMEOUT;
    assert_eq!(state.release_buffered(|at| at <= later, later), Some(now + LEASE / 2));
    assert!(state.take(now + LEASE).is_none());
    assert_eq!(released(&state), [1, 0]);
}

#[test]
fn only_records_that_stay_unstarted_cause_a_request_for_the_log_start() {
    let mut state = State::default();
    let now = Instant::now();
    state.arrive(vec![leased(0, false)], |_| None, 0, now);
    assert_eq!(state.unstarted_partitions(AHEAD_TIMEOUT, now).len(), 0);

    let (id, _) = state.take(now).unwrap();
    let later = now + AHEAD_TIMEOUT;
    assert_eq!(state.unstarted_partitions(AHEAD_TIMEOUT, later).len(), 0);
    state.set_unstarted(id, true);
    assert_eq!(state.unstarted_partitions(AHEAD_TIMEOUT, later).len(), 1);
    state.settle(id, Settle::Ack, later);
    assert!(!state.has_unstarted());
}

#[test]
fn a_probe_takes_a_record_that_has_not_failed_and_leases_further_ahead_to_find_one() {
    let failed = |offset| LeasedRecord { last_failure: Some("HTTP 500".to_owned()), ..leased(offset, false) };
    let now = Instant::now();
    let mut state = State::default();
    let mut probe = |records| {
        state.release_buffered(|_| true, now);
        state.arrive(records, |_| None, 0, now);
        state.choose_probe();
        state.note_delivery(true);
        (state.take(now).unwrap().1.receipt.offset, state.probe_choice())
    };
    assert_eq!(probe(vec![failed(0), failed(1), leased(2, false)]), (2, 36));
    assert_eq!(probe((0..36).map(failed).collect()), (1, 104));
    assert_eq!(probe((0..36).map(failed).collect()), (2, 104));
}

#[test]
fn only_an_acknowledgement_long_before_the_end_of_its_lease_is_not_urgent() {
    for (settle, after, is_urgent) in [
        (Settle::Ack, LEASE / 2, false),
        (Settle::Ack, LEASE, true),
        (Settle::Release { after: Duration::ZERO }, LEASE / 2, true),
    ] {
        let mut state = State::default();
        let now = Instant::now();
        state.arrive(vec![leased(0, false)], |_| None, 0, now);
        let (id, _) = state.take(now).unwrap();
        state.settle(id, settle, now + after);
        assert_eq!(state.unsent[0].is_urgent, is_urgent, "{:?} after {after:?}", state.unsent[0].settle);
    }
}

#[test]
fn settlements_are_confirmed_only_with_all_before_them() {
    let mut state = State::default();
    let now = Instant::now();
    state.arrive((0..3).map(|offset| leased(offset, false)).collect(), |_| None, 0, now);
    state.release_buffered(|_| true, now);
    let sent = std::mem::take(&mut state.unsent);
    assert_eq!(state.settlement_count(), 3);

    for (index, confirmed) in [(1, 0), (0, 2), (0, 2), (2, 3)] {
        state.confirm(&sent[index], None);
        assert!(state.is_confirmed(confirmed));
        assert!(!state.is_confirmed(confirmed + 1));
    }
}

#[test]
fn only_an_extension_that_is_due_first_needs_a_new_plan() {
    let mut state = State::default();
    let now = Instant::now();
    let short = LeasedRecord { lease: LEASE / 2, ..leased(2, false) };
    state.arrive(vec![leased(0, false), leased(1, false), short], |_| None, 0, now);

    for is_unplanned in [true, false, true] {
        let (id, _) = state.take(now).unwrap();
        state.extend(id, now + 2 * LEASE, now);
        assert_eq!(state.is_renewal_unplanned(id), is_unplanned, "record {id}");
        state.renewals(now);
    }
}

#[test]
fn a_lease_postpones_a_close_without_an_extension() {
    let mut state = State::default();
    let now = Instant::now();
    state.arrive(vec![leased(0, false)], |_| None, 0, now);
    assert_eq!(state.extended_until(), None);

    state.take(now).unwrap();
    assert_eq!(state.extended_until(), Some(now + LEASE));
}

#[test]
fn a_record_that_is_done_while_its_lease_runs_was_skipped() {
    for (result, after, is_skipped) in [
        (Settled::AlreadyDone, LEASE / 2, true),
        (Settled::AlreadyDone, LEASE, false),
        (Settled::NotHeld, LEASE / 2, false),
    ] {
        let mut state = State::default();
        let now = Instant::now();
        state.arrive(vec![leased(0, false)], |_| None, 0, now);
        let (id, _) = state.take(now).unwrap();
        state.extend(id, now + 2 * LEASE, now);
        let renewal = state.renewals(now + LEASE / 2).0.remove(0);

        state.renewed(&renewal, Some(result), now + after);

        assert!(!state.extend(id, now + 2 * LEASE, now + after));
        assert_eq!(state.is_skipped(id), is_skipped, "{result:?} after {after:?}");
    }
}

#[test]
fn an_extension_is_sent_only_for_a_record_that_is_held_for_long() {
    let mut state = State::default();
    let now = Instant::now();
    state.arrive(vec![leased(0, false)], |_| None, 0, now);
    let (id, _) = state.take(now).unwrap();
    let due = now + LEASE / 3;
    assert!(state.extend(id, now + 2 * LEASE, now));
    assert!(matches!(state.renewals(now), (none, next) if none.is_empty() && next == Some(due)));
    let renewal = state.renewals(due).0.remove(0);
    state.renewed(&renewal, Some(Settled::Applied), due);
    assert!(state.extend(id, now, now + LEASE));
    assert!(!state.extend(id, now, now + 2 * LEASE));
    assert!(!state.settle(id, Settle::Release { after: LEASE }, now + 2 * LEASE));
}
