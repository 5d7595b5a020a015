//! Unusual but valid histories.

use busbar_checker::{Kind, Verdict};

use crate::history::History;

const FOUR: &[(u64, u64)] = &[(0, 10), (1, 11), (2, 12), (3, 13)];

type Case = (&'static str, History);

fn of_sends() -> Vec<Case> {
    vec![
        (
            "offsets with gaps",
            History::new().sent(1, &[(3, 10), (7, 11)]).poll(5, &[(3, 10), (7, 11)]).end(&[(3, 10), (7, 11)]),
        ),
        (
            "unknown outcomes: one stored, one not, one without an outcome",
            History::new()
                .begin(1, 10)
                .unknown(1, 10)
                .begin(1, 11)
                .unknown(1, 11)
                .begin(1, 12)
                .sent(2, &[(1, 13)])
                .end(&[(0, 10), (1, 13)]),
        ),
        (
            "an unknown outcome that is stored late",
            History::new().begin(1, 10).unknown(1, 10).sent(2, &[(0, 11)]).end(&[(0, 11), (1, 10)]),
        ),
        (
            "a failed send that is never read",
            History::new().begin(1, 10).fail(1, 10).sent(1, &[(0, 11)]).end(&[(0, 11)]),
        ),
        (
            "two producers at once",
            History::new().begin(1, 10).begin(2, 11).ack(1, 10, 1).ack(2, 11, 0).end(&[(0, 11), (1, 10)]),
        ),
        ("an acknowledgement without an offset", {
            let offset = None;
            let key = busbar_checker::Key::new("t", 0);
            History::new()
                .begin(1, 10)
                .event(1, Kind::Ok, busbar_checker::Op::Send { key, value: 10, offset })
                .end(&[(0, 10)])
        }),
        (
            "the same value in two partitions",
            History::new().sent(1, &[(0, 10)]).end(&[(0, 10)]).on(1).sent(1, &[(5, 10)]).end(&[(5, 10)]),
        ),
    ]
}

fn of_reads() -> Vec<Case> {
    let four = History::new().sent(1, FOUR);
    vec![
        ("a reader that begins in the middle", four.clone().poll(5, &[(2, 12), (3, 13)]).end(FOUR)),
        (
            "two readers at their own pace",
            four.clone().poll(5, &FOUR[..3]).poll(6, &FOUR[..1]).poll(5, &FOUR[3..]).poll(6, &FOUR[1..]).end(FOUR),
        ),
        ("reads below the watermark", four.clone().poll_below(5, FOUR, Some(4)).end(FOUR)),
        (
            "replicas that agree, one of which begins later",
            four.clone().end(FOUR).replica(1, &[(0, 5), (1, 6), (2, 7), (3, 8)]).replica(2, &[(2, 7), (3, 8)]),
        ),
        (
            "retention was faster than a reader",
            four.clone().poll(5, &FOUR[..1]).poll(5, &FOUR[3..]).trimmed(3).end(&FOUR[3..]),
        ),
        (
            "retention was faster than a reader and than a group, between two final reads",
            four.clone()
                .poll(5, &FOUR[..1])
                .assign(6, &[(0, 1)])
                .poll(6, &FOUR[..1])
                .end(FOUR)
                .trimmed(0)
                .sent(1, &[(4, 14), (5, 15)])
                .poll(5, &[(5, 15)])
                .poll(6, &[(5, 15)])
                .commit(6, Kind::Invoke, 6, 1)
                .commit(6, Kind::Ok, 6, 1)
                .end(&[(5, 15)])
                .trimmed(5)
                .trimmed(6)
                .end(&[]),
        ),
        ("a fault that took effect", four.clone().fault(Kind::Invoke, "kill").fault(Kind::Ok, "kill").end(FOUR)),
    ]
}

fn of_groups() -> Vec<Case> {
    let four = History::new().sent(1, FOUR);
    vec![
        (
            "a rebalance: the new owner starts at the committed offset, and the old one is fenced",
            four.clone()
                .assign(5, &[(0, 1)])
                .poll(5, &FOUR[..3])
                .commit(5, Kind::Invoke, 2, 1)
                .commit(5, Kind::Ok, 2, 1)
                .assign(6, &[(0, 2)])
                .poll(6, &FOUR[2..])
                .commit(5, Kind::Invoke, 3, 1)
                .commit(5, Kind::Fail, 3, 1)
                .assign(5, &[])
                .poll(5, &FOUR[..1])
                .end(FOUR),
        ),
        (
            "a commit that was in flight when the partition moved",
            four.clone()
                .assign(5, &[(0, 1)])
                .commit(5, Kind::Invoke, 2, 1)
                .assign(6, &[(0, 2)])
                .commit(5, Kind::Ok, 2, 1)
                .end(FOUR),
        ),
        (
            "delivered again after a rebalance, from the committed offset",
            four.clone()
                .assign(5, &[(0, 1)])
                .poll(5, &FOUR[..3])
                .commit(5, Kind::Invoke, 1, 1)
                .commit(5, Kind::Ok, 1, 1)
                .assign(5, &[(0, 3), (1, 2)])
                .poll(5, &FOUR[1..])
                .end(FOUR),
        ),
    ]
}

#[test]
fn valid_histories_are_clean() {
    for (name, history) in [of_sends(), of_reads(), of_groups()].concat() {
        let report = history.check();
        assert_eq!(report.verdict, Verdict::Clean, "{name}:\n{report}");
    }
}

#[test]
fn an_outage_lasts_until_something_new_is_accepted() {
    let history = History::new().sent(1, &[(0, 10)]).begin(1, 11).fault(Kind::Invoke, "kill").fault(Kind::Ok, "kill");
    let history = history.ack(1, 11, 1).begin(1, 12).ack(1, 12, 2).end(&[(0, 10), (1, 11), (2, 12)]);
    let report = history.check();
    assert_eq!(report.verdict, Verdict::Clean, "{report}");
    // From the fault, event 4, to the acknowledgement, event 7.
    assert_eq!((report.unavailable.ended_ms, report.unavailable.open), (vec![0.003], 0));
}
