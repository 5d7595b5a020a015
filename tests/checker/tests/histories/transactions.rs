//! Transactions over two partitions: each reported outcome against what was read.

use busbar_checker::{
    Class::{self, AbortedRead, GroupSkip, LostCommit, PollSkip, ProcessedTwice, TornTransaction},
    Key,
    Kind::{self, Fail, Info, Invoke},
    Op,
};

use crate::history::{History, Records};

fn transaction(history: History, id: u64, kinds: &[Kind]) -> History {
    kinds.iter().fold(history, |history, kind| history.event(1, *kind, Op::Transaction { id }))
}

/// Offset 1 of both partitions is in a transaction, offset 2 is its marker, and plain records surround them.
fn written(outcomes: &[Kind]) -> History {
    let both = |history: History, record| history.on(1).sent(1, &[record]).on(0).sent(1, &[record]);
    let open = both(transaction(both(History::new(), (0, 10)), 7, &[Invoke]), (1, 11));
    both(transaction(open, 7, outcomes), (3, 13))
}

const WITH: Records = &[(0, 10), (1, 11), (3, 13)];
const WITHOUT: Records = &[(0, 10), (3, 13)];

#[track_caller]
fn assert_finds(history: &History, want: Option<Class>) {
    let report = history.check();
    assert!(report.findings.counts.keys().eq(&want), "wanted {want:?}:\n{report}");
    assert!(report.voids.is_empty(), "wanted {want:?}:\n{report}");
    for event in &history.events {
        let line = serde_json::to_string(event).expect("an event encodes");
        assert_eq!(serde_json::from_str::<busbar_checker::Event>(&line).ok().as_ref(), Some(event));
    }
}

#[test]
fn the_reads_must_match_the_outcome() {
    // The anomalies if both records are read, one of them, and none.
    let cases: [(&[Kind], [Option<Class>; 3]); 6] = [
        (&[Kind::Ok], [None, Some(TornTransaction), Some(LostCommit)]),
        (&[Fail], [Some(AbortedRead), Some(AbortedRead), None]),
        (&[Info], [None, Some(TornTransaction), None]),
        (&[Info, Kind::Ok], [None, Some(TornTransaction), Some(LostCommit)]),
        (&[Info, Fail], [Some(AbortedRead), Some(AbortedRead), None]),
        (&[Kind::Ok, Fail], [Some(AbortedRead), Some(AbortedRead), Some(LostCommit)]),
    ];
    for (outcomes, wanted) in cases {
        for ((first, second), want) in [(WITH, WITH), (WITH, WITHOUT), (WITHOUT, WITHOUT)].into_iter().zip(wanted) {
            assert_finds(&written(outcomes).end(first).on(1).end(second), want);
        }
    }
}

#[test]
fn retention_may_remove_a_part_but_a_reader_may_not_skip_one() {
    assert_finds(&written(&[Kind::Ok]).end(WITH).on(1).trimmed(2).end(&[(3, 13)]), None);
    let skipped = written(&[Info]).poll(5, &[(0, 10)]).poll(5, &[(3, 13)]);
    assert_finds(&skipped.end(WITH).on(1).end(WITH), Some(PollSkip));
}

#[test]
fn each_input_is_in_exactly_one_committed_transaction() {
    let process = |history: History, id: u64, inputs: &[u64], outcome: Kind| {
        let consume = |history: History, offset: &u64| {
            history.event(1, Kind::Ok, Op::Consume { group: "g".into(), key: Key::new("t", 0), offset: *offset })
        };
        let open = inputs.iter().fold(transaction(history, id, &[Invoke]), consume);
        transaction(open.on(1).sent(1, &[(id, id)]), id, &[outcome])
    };
    // The first transaction consumes offset 1. Its outcome, whether its output is read, and the inputs of the second.
    let cases: [(Kind, bool, &[u64], Option<Class>); 7] = [
        (Kind::Ok, true, &[0, 3], None),
        (Fail, false, &[0, 1, 3], None),
        (Info, false, &[0, 1, 3], None),
        (Kind::Ok, true, &[0, 1, 3], Some(ProcessedTwice)),
        (Info, true, &[0, 1, 3], Some(ProcessedTwice)),
        (Fail, false, &[0, 3], Some(GroupSkip)),
        (Info, false, &[0, 3], Some(GroupSkip)),
    ];
    for (outcome, is_read, inputs, want) in cases {
        let history = process(process(History::new().sent(2, WITH), 0, &[1], outcome), 1, inputs, Kind::Ok);
        let history = history.end(&[(0, 0), (1, 1)][usize::from(!is_read)..]).on(0).end(WITH);
        assert_finds(&history.assign(5, &[(0, 1)]).commit(5, Kind::Ok, 4, 1), want);
    }
}
