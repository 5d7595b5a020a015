//! The stored bytes of a queue's state, and what the older versions keep of it.

use proptest::prelude::*;

use super::*;

const NOW_MS: i64 = 1_000_000;

fn job(attempts: u32, stage: SavedStage) -> SavedJob {
    SavedJob { attempts, first_ms: NOW_MS - 5, stage, ..SavedJob::default() }
}

fn example() -> SavedQueue {
    let at = Offset::new;
    let leased = SavedStage::Leased { until_ms: NOW_MS + 30, is_alone: true, deliveries_max: 5 };
    let mut saved = SavedQueue { saved_ms: NOW_MS, ..SavedQueue::default() };
    saved.done.insert(at(14), at(20));
    saved.jobs.extend([
        (at(10), job(1, SavedStage::Due)),
        (at(11), job(2, SavedStage::Backoff { until_ms: NOW_MS + 70_000, is_postponed: true })),
        (at(12), SavedJob { losses: 2, is_suspect: true, holder: Some(7), ..job(3, leased) }),
        (at(13), job(5, SavedStage::GivenUp { reason: "bad".into() })),
    ]);
    saved.delayed = vec![DelayedRange { start: at(15), end: at(17), released_before_ms: 1, due_ms: 9, waiting: 2 }];
    saved.removed.insert(at(3), at(5));
    saved
}

#[test]
fn the_stored_bytes_stay_the_same() {
    let mut changes = SavedQueue { saved_ms: NOW_MS + 1, ..SavedQueue::default() };
    changes.done.insert(Offset::new(10), Offset::new(12));
    let jobs = [(Offset::new(15), SavedJob::default())];
    let bytes = [example().encode(), changes.encode_changes(jobs, false)].concat();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let whole = "05c0843d010e06040a000100060111020006f0a204011e03020607000000000000001e050103050006036261640101\
                 0f0201080201030200";
    assert_eq!(hex, format!("{whole}c1843d010a02010f0000000000"));

    let decoded = SavedQueue::decode(Offset::new(12), &bytes, 0).unwrap();
    let mut wanted = SavedQueue { saved_ms: NOW_MS + 1, ..example() };
    wanted.jobs.retain(|offset, _| offset.get() >= 12);
    wanted.done.remove(Offset::new(15));
    assert_eq!(decoded, wanted);
}

#[test]
fn a_delayed_range_that_is_cut_repeats_no_finished_record() {
    let at = Offset::new;
    let mut saved = example();
    saved.retain(at(0), at(16));
    assert_eq!(saved.delayed, [DelayedRange { end: at(16), waiting: 1, ..example().delayed[0] }]);
    assert_eq!(saved.done.iter().collect::<Vec<_>>(), [(at(14), at(16))]);
}

#[test]
fn equal_neighbours_are_each_stored() {
    let mut saved = example();
    let leased = saved.jobs[&Offset::new(12)].clone();
    saved.jobs.extend((20..30).chain(31..34).map(|at| (Offset::new(at), leased.clone())));
    saved.jobs.insert(Offset::new(25), job(1, SavedStage::Due));

    assert_eq!(SavedQueue::decode(Offset::new(10), &saved.encode(), 0), Ok(saved));
}

#[test]
fn version_4_keeps_attempts_waits_leases_and_reasons() {
    let offset = Offset::new(10);
    let bytes = example().to_state(offset).encode(offset);
    assert_eq!(bytes[0], 4);
    let decoded = SavedQueue::decode(offset, &bytes, NOW_MS).unwrap();
    let jobs: Vec<_> = decoded.jobs.into_values().map(|job| (job.attempts, job.holder, job.stage)).collect();
    let wanted = [
        (1, None, SavedStage::Backoff { until_ms: NOW_MS, is_postponed: false }),
        (2, None, SavedStage::Backoff { until_ms: NOW_MS + 70_000, is_postponed: false }),
        (3, Some(7), SavedStage::Leased { until_ms: NOW_MS + 30, is_alone: false, deliveries_max: 0 }),
        (5, None, SavedStage::GivenUp { reason: "bad".into() }),
    ];
    assert_eq!(jobs, wanted);
    assert_eq!(State::decode(offset, &example().encode()), State::decode(offset, &bytes));
}

#[test]
fn version_4_joins_like_records_and_drops_histories_before_it_overflows() {
    let waiting = |attempts: fn(u64) -> u32| {
        let stage = |at: u64| SavedStage::Backoff { until_ms: NOW_MS + 600_000 + at as i64, is_postponed: true };
        let jobs = (0..100_000).map(|at| (Offset::new(at), job(attempts(at), stage(at)))).collect();
        SavedQueue { saved_ms: NOW_MS, jobs, ..SavedQueue::default() }.to_state(Offset::ZERO)
    };
    let alike = waiting(|_| 1);
    assert!(alike.runs.len() < 10);
    assert_eq!(SavedQueue::decode(Offset::ZERO, &alike.encode(Offset::ZERO), NOW_MS).unwrap().jobs.len(), 100_000);
    assert!(waiting(|at| at as u32 % 2).history.is_empty());
}

#[test]
fn runs_that_overlap_share_one_limit() {
    let mut state = State::fresh(Offset::ZERO);
    for deliveries in 0..1000_u32 {
        let start = Offset::new(deliveries.into());
        state.history.insert(start, DeliveryHistory { deliveries, ..DeliveryHistory::NONE });
        state.runs.insert(start, start.advance(1000));
    }
    let saved = SavedQueue::decode(Offset::ZERO, &state.encode(Offset::ZERO), NOW_MS).unwrap();
    assert_eq!(saved.jobs.values().map(|job| job.attempts as usize + 1).max(), Some(JOBS_MAX / 1000));
}

#[test]
fn the_counts_of_delayed_records_can_be_added() {
    let mut saved = example();
    saved.delayed.push(DelayedRange {
        start: Offset::new(18),
        end: Offset::new(1 << 50),
        waiting: u64::MAX,
        ..saved.delayed[0]
    });
    let delayed = SavedQueue::decode(Offset::ZERO, &saved.encode(), 0).unwrap().delayed;
    assert_eq!(delayed.iter().map(|range| range.waiting).sum::<u64>(), crate::state::WAITING_MAX);
}

proptest! {
    #![proptest_config(crate::test_support::cases(512))]

    #[test]
    fn damaged_bytes_never_panic(at in 1_usize..56, byte: u8, length in 1_usize..80) {
        let mut bytes = example().encode().to_vec();
        bytes[at] = byte;
        bytes.truncate(length);
        if let Ok(saved) = SavedQueue::decode(Offset::new(10), &bytes, 0) {
            prop_assert!(saved.jobs.keys().all(|offset| !saved.done.contains(*offset)));
            prop_assert!(State::decode(Offset::new(10), &bytes).is_ok());
        }
    }
}

#[test]
fn the_selected_reasons_are_masked_in_every_frame_and_nothing_else_changes() {
    let at = Offset::new;
    let given_up = |reason: &str| job(1, SavedStage::GivenUp { reason: reason.into() });
    let mut changes = SavedQueue { saved_ms: NOW_MS, ..SavedQueue::default() };
    changes.done.insert(at(13), at(14));
    let jobs = [(at(21), given_up("geheim")), (at(22), given_up("stays"))];
    let state = [example().encode(), changes.encode_changes(jobs, false)].concat();
    let selected = |offset: Offset| offset < at(22);

    let masked = mask_reasons(at(10), &state, selected).unwrap();
    assert_eq!(masked.len(), state.len());
    assert!(!String::from_utf8_lossy(&masked).contains("bad"), "the reason of a finished job is still in its frame");
    let mut wanted = SavedQueue::decode(at(10), &state, 0).unwrap();
    wanted.jobs.insert(at(21), given_up("******"));
    assert_eq!(SavedQueue::decode(at(10), &masked, 0), Ok(wanted));
    assert_eq!(mask_reasons(at(10), &masked, selected), None);
}

#[test]
fn the_selected_reasons_are_masked_in_version_4() {
    let at = Offset::new;
    let with_reason = |reason: &str| {
        let given_up = vec![(at(11), reason.into()), (at(12), "stays".into())];
        State { given_up, ..State::fresh(at(10)) }.encode(at(10))
    };
    let state = with_reason("secret");
    assert_eq!(state[0], VERSION_WITH_LEASES);
    assert_eq!(mask_reasons(at(10), &state, |offset| offset == at(11)), Some(with_reason("******")));
}
