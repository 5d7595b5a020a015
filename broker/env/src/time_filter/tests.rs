//! Tests of the time filter. The true time is `START` plus the uptime.

use super::*;

const START: i64 = 1_800_000_000_000;
const MINUTE: i64 = 60_000;
const DELAY: i64 = 10 * MINUTE;
const DAY: i64 = 1_440 * MINUTE;
const YEAR: i64 = 365 * DAY;

struct Node {
    filter: TimeFilter,
    uptime: i64,
}

impl Node {
    /// Starts with a system clock that is `error` ahead, `downtime` after the last run.
    fn start(error: i64, downtime: i64) -> Self {
        Self { filter: TimeFilter::new(START + error, Some(START - downtime), DELAY as u64), uptime: 0 }
    }

    /// Runs with a system clock that is `error` ahead, and with trusted peers that are ahead by `peers`.
    fn run(&mut self, time: i64, error: i64, peers: &[i64]) {
        for _ in 0..time / 1_000 {
            self.uptime += 1_000;
            for (id, ahead) in (2..).zip(peers) {
                let report = TimeReport { unix_ms: START + self.uptime + ahead, is_trusted: true };
                self.filter.record_report(self.uptime, NodeId::new(id), report);
            }
            self.filter.observe(self.uptime, START + self.uptime + error);
        }
    }

    fn error(&self) -> i64 {
        self.filter.offset() - START
    }

    /// How much too early something with a retention of `age` expires.
    fn early_by(&self, age: i64, downtime: Downtime) -> i64 {
        self.error() - self.filter.unseen_ms(self.uptime, age as u64, downtime)
    }
}

#[test]
fn a_short_jump_in_either_direction_changes_nothing() {
    for jump in [YEAR, -YEAR, 2_000, i64::MAX / 2] {
        let mut node = Node::start(0, 0);
        node.run(DELAY - MINUTE, jump, &[]);
        assert!(matches!(node.filter.status(), Status::Stepped(_)));
        assert_eq!((node.error(), node.filter.report(0).unix_ms), (0, START), "{jump}");
        node.run(MINUTE, 0, &[]);
        node.run(DELAY - MINUTE, jump, &[]);
        node.run(MINUTE, 0, &[]);
        assert_eq!((node.error(), node.filter.status()), (0, Status::Trusted), "{jump}");
    }
}

#[test]
fn a_lasting_step_is_followed_but_ages_nothing() {
    let mut node = Node::start(0, 0);
    node.run(DELAY + MINUTE, YEAR, &[]);
    assert_eq!((node.error(), node.filter.status()), (YEAR, Status::Trusted));
    assert_eq!(node.early_by(DAY, Downtime::Counts), 0, "earlier records keep their true age");
    assert_eq!(node.early_by(1_000, Downtime::Counts), YEAR, "later records expire by the new time");
    node.run(DELAY + MINUTE, 0, &[]);
    assert_eq!((node.error(), node.early_by(DAY, Downtime::Counts)), (0, 0));
}

#[test]
fn a_followed_step_ages_nothing_after_a_restart() {
    let mut before = Node::start(0, 0);
    before.run(DELAY + MINUTE, YEAR, &[]);
    // The clock is corrected for the restart, or stays wrong. The true time at this start is `START + uptime`.
    let uptime = before.uptime;
    let saved = before.filter.time_to_save(before.uptime);
    for error in [0, YEAR] {
        let mut filter = TimeFilter::new(START + uptime + error, Some(saved), DELAY as u64);
        filter.restore_steps(&before.filter.steps_to_save(uptime));
        let mut node = Node { filter, uptime: 0 };
        assert_eq!(node.early_by(1_000, Downtime::Counts), uptime + YEAR, "later records expire by the new time");
        for _ in 0..3 {
            assert_eq!(node.early_by(DAY, Downtime::Counts), uptime, "{error} at {}", node.uptime);
            node.run(DELAY, uptime + error, &[]);
        }
    }
}

#[test]
fn the_peers_outvote_a_wrong_clock_however_long_it_lasts() {
    for error in [YEAR, -YEAR] {
        for peers in [&[0][..], &[0, 0], &[0, 0, 0, error]] {
            for error_at_start in [0, error] {
                let mut node = Node::start(error_at_start, 0);
                node.run(3 * DELAY, error, peers);
                assert_eq!((node.error(), node.filter.status()), (0, Status::Outvoted(error)), "{error} {peers:?}");
                assert!(!node.filter.report(0).is_trusted);
                node.run(1_000, 0, peers);
                assert_eq!(node.filter.status(), Status::Trusted, "a corrected clock is followed at once");
            }
        }
    }
}

#[test]
fn a_wrong_or_old_peer_moves_nothing() {
    for peers in [&[YEAR][..], &[-YEAR], &[YEAR, 0], &[YEAR, -YEAR], &[i64::MAX / 2, 0]] {
        let mut node = Node::start(0, 0);
        node.filter.record_report(0, NodeId::new(8), TimeReport::default());
        node.filter.record_report(0, NodeId::new(9), TimeReport::default());
        node.run(2 * DELAY, 0, peers);
        assert_eq!((node.error(), node.filter.status()), (0, Status::Trusted), "{peers:?}");
    }
}

#[test]
fn heartbeats_that_waited_during_a_pause_do_not_set_the_time_back() {
    let mut node = Node::start(0, 0);
    node.run(MINUTE, 0, &[0, 0]);
    node.uptime += MINUTE;
    node.run(1_000, 0, &[-MINUTE, -MINUTE]);
    assert_eq!(node.error(), 0);
}

#[test]
fn a_long_downtime_counts_only_once_it_is_confirmed() {
    for (peers, wait) in [(&[][..], DELAY), (&[0, 0], 1_000)] {
        let mut node = Node::start(0, 3 * DAY);
        assert_eq!((node.error(), node.early_by(DAY, Downtime::Counts)), (0, -3 * DAY));
        node.run(wait, 0, peers);
        assert_eq!((node.filter.status(), node.early_by(DAY, Downtime::Counts)), (Status::Trusted, 0));
        assert_eq!(node.early_by(DAY, Downtime::Ignored), -3 * DAY);
    }
    assert_eq!(Node::start(0, MINUTE).early_by(DAY, Downtime::Counts), 0, "a restart needs no confirmation");
}

#[test]
fn a_start_with_a_wrong_clock_expires_nothing_and_is_not_saved() {
    for error in [YEAR, -YEAR] {
        let mut node = Node::start(error, 0);
        node.run(DELAY - MINUTE, error, &[]);
        assert_eq!(node.early_by(DAY, Downtime::Counts), 0, "{error}");
        assert_eq!(node.filter.time_to_save(node.uptime), START + node.uptime);
        node.run(1_000, 0, &[]);
        assert_eq!((node.error(), node.filter.status()), (0, Status::Trusted), "{error}");
    }
}

#[test]
fn any_number_of_steps_is_remembered_in_bounded_memory() {
    let mut node = Node::start(0, 0);
    for step in 1..=2 * STEPS_MAX as i64 {
        node.run(DELAY + MINUTE, step * DAY, &[]);
    }
    assert_eq!((node.filter.earlier.len(), node.early_by(DAY, Downtime::Counts)), (STEPS_MAX, 0));
}
