//! One history for each anomaly: the checker finds that anomaly and no other.

use busbar_checker::{Class, Kind, Verdict};

use crate::history::History;

fn three() -> History {
    History::new().sent(1, &[(0, 10), (1, 11), (2, 12)])
}

const THREE: &[(u64, u64)] = &[(0, 10), (1, 11), (2, 12)];

/// A name, a history, and the expected count of each class.
type Case = (&'static str, History, &'static [(Class, u64)]);

fn of_sends() -> Vec<Case> {
    let pipelined = History::new().begin(1, 10).begin(1, 11);
    let early = History::new().begin(2, 13);
    vec![
        (
            "one offset, two values, seen by two readers",
            early.sent(1, THREE).unknown(2, 13).poll(5, &[(0, 10), (1, 13), (2, 12)]).end(THREE),
            &[(Class::InconsistentOffsets, 1)],
        ),
        (
            "one offset acknowledged for two values",
            History::new().begin(1, 10).begin(2, 11).ack(1, 10, 0).ack(2, 11, 0).end(&[(0, 10), (1, 11)]),
            &[(Class::InconsistentOffsets, 1), (Class::Duplicate, 1)],
        ),
        ("a value at two offsets", three().end(&[(0, 10), (1, 11), (2, 12), (3, 11)]), &[(Class::Duplicate, 1)]),
        (
            "a retry of an unknown outcome was stored twice",
            History::new().begin(1, 10).unknown(1, 10).sent(1, &[(2, 11)]).end(&[(0, 10), (1, 10), (2, 11)]),
            &[(Class::Duplicate, 1)],
        ),
        (
            "a failed send is read",
            three().begin(1, 13).fail(1, 13).end(&[(0, 10), (1, 11), (2, 12), (3, 13)]),
            &[(Class::AbortedRead, 1)],
        ),
        ("a value that was never sent", three().end(&[(0, 10), (1, 11), (2, 12), (3, 77)]), &[(Class::ForeignRead, 1)]),
        (
            "two records of one process are swapped",
            pipelined.ack(1, 10, 1).ack(1, 11, 0).end(&[(0, 11), (1, 10)]),
            &[(Class::NonMonotonicSend, 1)],
        ),
        (
            "a later record is stored before one that was acknowledged",
            History::new().sent(1, &[(1, 10)]).sent(2, &[(0, 11)]).end(&[(0, 11), (1, 10)]),
            &[(Class::RealTimeOrder, 1)],
        ),
        (
            "the same, of an unknown outcome that was read",
            History::new().sent(1, &[(1, 10)]).begin(2, 11).unknown(2, 11).end(&[(0, 11), (1, 10)]),
            &[(Class::RealTimeOrder, 1)],
        ),
    ]
}

fn of_reads() -> Vec<Case> {
    vec![
        // A gap in the offsets is not a skip by itself. It is one here, also for the final reader, because 11 was
        // acknowledged at that offset.
        ("lost", three().end(&[(0, 10), (2, 12)]), &[(Class::LostWrite, 1), (Class::InternalPollSkip, 1)]),
        ("lost before the first", three().end(&[(1, 11), (2, 12)]), &[(Class::LostWrite, 1)]),
        ("lost where retention has removed nothing", three().trimmed(1).end(&[(2, 12)]), &[(Class::LostWrite, 1)]),
        (
            "lost, and all later records were then removed by retention",
            three().end(&[(0, 10), (2, 12)]).trimmed(0).trimmed(3).end(&[]),
            &[(Class::LostWrite, 1), (Class::InternalPollSkip, 1)],
        ),
        ("the tail is lost", three().end(&[(0, 10)]), &[(Class::Unseen, 2)]),
        ("everything is lost", three().end(&[]), &[(Class::Unseen, 3)]),
        ("skipped", three().poll(5, &[(0, 10)]).poll(5, &[(2, 12)]).end(THREE), &[(Class::PollSkip, 1)]),
        (
            "backwards",
            three().poll(5, &[(0, 10), (1, 11)]).poll(5, &[(1, 11)]).end(THREE),
            &[(Class::NonMonotonicPoll, 1)],
        ),
        ("skipped within", three().poll(5, &[(0, 10), (2, 12)]).end(THREE), &[(Class::InternalPollSkip, 1)]),
        ("backwards within", three().poll(5, &[(1, 11), (0, 10)]).end(THREE), &[(Class::InternalNonMonotonicPoll, 1)]),
        (
            "read before it was committed",
            three().poll_below(5, &[(0, 10), (1, 11)], Some(1)).end(THREE),
            &[(Class::ReadPastCommit, 1)],
        ),
        (
            "a divergent replica",
            three().end(THREE).replica(1, &[(0, 7), (1, 8), (2, 9)]).replica(2, &[(0, 7), (1, 5), (2, 6)]),
            &[(Class::ReplicaDivergence, 1)],
        ),
    ]
}

fn of_groups() -> Vec<Case> {
    let held = three().assign(5, &[(0, 1)]).poll(5, &[(0, 10), (1, 11)]).commit(5, Kind::Invoke, 2, 1);
    let committed = held.clone().commit(5, Kind::Ok, 2, 1);
    vec![
        (
            "a previous owner commits",
            three()
                .assign(5, &[(0, 1)])
                .poll(5, &[(0, 10)])
                .assign(6, &[(0, 2)])
                .commit(5, Kind::Invoke, 1, 1)
                .commit(5, Kind::Ok, 1, 1)
                .end(THREE),
            &[(Class::GroupFencing, 1)],
        ),
        (
            "the next owner skips a record and commits past it",
            held.clone()
                .sent(1, &[(3, 13)])
                .assign(6, &[(0, 2)])
                .poll(6, &[(3, 13)])
                .commit(6, Kind::Invoke, 4, 2)
                .commit(6, Kind::Ok, 4, 2)
                .end(&[(0, 10), (1, 11), (2, 12), (3, 13)]),
            &[(Class::GroupSkip, 1)],
        ),
        (
            "the same, and retention has removed it since",
            held.clone()
                .sent(1, &[(3, 13)])
                .assign(6, &[(0, 2)])
                .poll(6, &[(3, 13)])
                .commit(6, Kind::Invoke, 4, 2)
                .commit(6, Kind::Ok, 4, 2)
                .end(&[(0, 10), (1, 11), (2, 12), (3, 13)])
                .trimmed(0)
                .trimmed(4)
                .end(&[]),
            &[(Class::GroupSkip, 1)],
        ),
        (
            "the next owner starts below the committed offset",
            committed.clone().assign(6, &[(0, 2)]).poll(6, &[(1, 11), (2, 12)]).end(THREE),
            &[(Class::GroupFencing, 1)],
        ),
        (
            "a member that kept its partition receives a committed record again",
            committed.assign(5, &[(0, 1), (1, 2)]).poll(5, &[(1, 11)]).end(THREE),
            &[(Class::GroupFencing, 1), (Class::NonMonotonicPoll, 1)],
        ),
    ]
}

#[test]
fn each_anomaly_is_found_and_nothing_else() {
    for (name, history, want) in [of_sends(), of_reads(), of_groups()].concat() {
        let report = history.check();
        let found: Vec<_> = report.findings.counts.iter().map(|(class, count)| (*class, *count)).collect();
        let mut want = want.to_vec();
        want.sort_unstable();
        assert_eq!(found, want, "{name}:\n{report}");
        assert_eq!(report.verdict, Verdict::Anomalies, "{name}");
        assert_eq!(report.findings.stories.len() as u64, want.iter().map(|(_, count)| count).sum::<u64>(), "{name}");
    }
}

#[test]
fn incomplete_histories_are_void() {
    let planned = |history: History| history.fault(Kind::Invoke, "kill");
    for (name, history, reason) in [
        ("no final read", three().poll(5, THREE), "t-0 was not read from its first record to its end"),
        ("one of two partitions", three().end(THREE).on(1).sent(1, &[(0, 10)]), "t-1 was not read"),
        ("the fault has no outcome", planned(three()).end(THREE), "only 0 of 1 planned \"kill\" faults took effect"),
        ("the fault failed", planned(three()).fault(Kind::Fail, "kill").end(THREE), "only 0 of 1 planned"),
        ("nothing was acknowledged", History::new().begin(1, 10).fail(1, 10).end(&[]), "nothing was acknowledged"),
        ("a value sent twice", three().sent(2, &[(3, 11)]).end(THREE), "11 was sent to t-0 more than once"),
        (
            "an outcome without an invocation",
            three().fail(1, 13).end(THREE),
            "the send of 13 to t-0 has an outcome but",
        ),
        ("a replica read in part", three().end(THREE).replica(1, &[(0, 7)]), "replica 1 of t-0 was read up to 1 of 3"),
    ] {
        let report = history.check();
        let found = report.voids.iter().any(|void| void.contains(reason));
        assert!(found, "{name}:\n{report}");
        // The checker can't distinguish a value that was sent twice from one that was stored twice.
        assert!(report.verdict == Verdict::Void || name == "a value sent twice", "{name}:\n{report}");
    }
    let mut backwards = three().end(THREE);
    backwards.events[3].time = 0;
    assert_eq!(backwards.check().verdict, Verdict::Void);
}

#[test]
fn all_anomalies_are_counted_and_a_few_are_described() {
    let records: Vec<_> = (0..1_000).map(|offset| (offset, offset)).collect();
    let report = History::new().sent(1, &records).end(&[]).check();
    assert_eq!(report.findings.counts[&Class::Unseen], 1_000);
    assert!(report.findings.stories.len() < 10, "{report}");
}
