//! Random histories of a correct log are clean, and any single violation in them is found.

use busbar_checker::{Event, Kind, Op, Verdict};
use proptest::{prelude::*, test_runner::RngSeed};

use crate::history::History;

/// The next step of a generated history.
#[derive(Clone, Copy, Debug)]
enum Step {
    Acknowledged,
    Failed,
    /// A send with an unknown outcome, and whether it is stored.
    Unknown(bool),
    /// An offset without a record.
    Gap,
    /// A reader and the number of records that it reads next.
    Read(u32, usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => Just(Step::Acknowledged),
        1 => Just(Step::Failed),
        1 => any::<bool>().prop_map(Step::Unknown),
        1 => Just(Step::Gap),
        3 => (10..13_u32, 1..6_usize).prop_map(|(reader, count)| Step::Read(reader, count)),
    ];
    prop::collection::vec(step, 1..80)
}

/// Runs the steps against a correct log.
fn play(steps: &[Step]) -> (History, Vec<(u64, u64)>) {
    let mut history = History::new().sent(1, &[(0, 0)]);
    let mut log = vec![(0, 0)];
    let mut next = 1;
    let mut positions = [0; 13];
    for (value, step) in (1..).zip(steps) {
        let producer = value as u32 % 3;
        match *step {
            Step::Acknowledged => history = history.sent(producer, &[(next, value)]),
            Step::Failed => history = history.begin(producer, value).fail(producer, value),
            Step::Unknown(_) => history = history.begin(producer, value).unknown(producer, value),
            Step::Gap => {}
            Step::Read(reader, count) => {
                let position = &mut positions[reader as usize];
                let end = log.len().min(*position + count);
                history = history.poll(reader, &log[*position..end]);
                *position = end;
            }
        }
        if matches!(step, Step::Acknowledged | Step::Unknown(true)) {
            log.push((next, value));
        }
        next += u64::from(matches!(step, Step::Acknowledged | Step::Unknown(true) | Step::Gap));
    }
    (history.end(&log), log)
}

/// Injects one violation, chosen by `way`, at a random position.
fn inject_violation(events: &mut [Event], way: usize, position: prop::sample::Index) -> bool {
    let is_acknowledged = |event: &&mut Event| matches!(event.op, Op::Send { .. }) && event.kind == Kind::Ok;
    let last_read = events.len() - 2;
    if way == 0 {
        // An acknowledged record is not at its acknowledged offset.
        let mut acknowledged: Vec<_> = events.iter_mut().filter(is_acknowledged).collect();
        let at = position.index(acknowledged.len());
        let Op::Send { offset: Some(offset), .. } = &mut acknowledged[at].op else { return false };
        *offset += 1;
        return true;
    }
    let Op::Poll { records, .. } = &mut events[last_read].op else { return false };
    let at = position.index(records.len());
    match way {
        1 => records[at].1 += 1_000,
        2 => records.push(records[at]),
        3 if at > 0 => records.swap(at, at - 1),
        _ => return false,
    }
    true
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_correct_log_is_clean(steps in steps()) {
        let report = play(&steps).0.check();
        prop_assert_eq!(report.verdict, Verdict::Clean, "{}", report);
    }

    #[test]
    fn one_violation_is_found(steps in steps(), way in 0..4_usize, position: prop::sample::Index) {
        let (mut history, _) = play(&steps);
        prop_assume!(inject_violation(&mut history.events, way, position));
        let report = history.check();
        prop_assert_eq!(report.verdict, Verdict::Anomalies, "way {}: {}", way, report);
    }

    #[test]
    fn a_lost_acknowledgement_is_found(steps in steps(), position: prop::sample::Index) {
        let (mut history, _) = play(&steps);
        let acknowledged = |event: &Event| match event.op {
            Op::Send { value, .. } if event.kind == Kind::Ok => Some(value),
            _ => None,
        };
        let acknowledged: Vec<_> = history.events.iter().filter_map(acknowledged).collect();
        let lost = acknowledged[position.index(acknowledged.len())];
        for event in &mut history.events {
            if let Op::Poll { records, .. } = &mut event.op {
                records.retain(|(_, value)| *value != lost);
            }
        }
        prop_assert_eq!(history.check().verdict, Verdict::Anomalies);
    }
}
