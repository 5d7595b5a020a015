//! Tells a record's failure from an outage, which look alike until another request has ended. Pure.
//!
//! ```text
//!  a record fails --> [ undecided ] -- a later request succeeds --> [ confirmed ] -- it fails again: one delivery is used
//!                          '---------- a later request fails, for a record that had not --> [ excused ]
//! ```
//! Invariant: a failure counts only if the service has worked since an earlier failure of that record. So the failures
//! of an outage add nothing to those that a record has by itself.

use std::collections::BTreeMap;

/// Records that go to another member are never removed, so all are forgotten at this number. That only delays a count.
const RECORDS_MAX: usize = 100_000;

/// Partition and offset.
pub(crate) type Position = (u32, u64);

/// Orders the starts and the failures of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sequence(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Undecided(Sequence),
    Confirmed,
    Excused,
    /// Excused from the start.
    Unavailable {
        at: Sequence,
        repeats: u32,
    },
}

#[derive(Debug, Default)]
pub(crate) struct OutageDetector {
    last: Sequence,
    last_accepted: Sequence,
    failures: BTreeMap<Position, Failure>,
    undecided: BTreeMap<Sequence, Position>,
    /// The newest request that has told whether the service works, and what it told.
    newest: (Sequence, bool),
}

impl OutageDetector {
    /// Call it when a request starts.
    pub(crate) fn advance(&mut self) -> Sequence {
        self.last.0 += 1;
        self.last
    }

    /// A request has shown whether the service works. That decides the failures before its start.
    fn observe(&mut self, started: Sequence, works: bool) {
        self.newest = self.newest.max((started, works));
        while let Some(entry) = self.undecided.first_entry().filter(|entry| *entry.key() < started) {
            self.failures.insert(entry.remove(), if works { Failure::Confirmed } else { Failure::Excused });
        }
    }

    pub(crate) fn accepted(&mut self, record: Position, started: Sequence) {
        self.forget(record);
        self.last_accepted = self.last_accepted.max(started);
        self.observe(started, true);
    }

    /// Returns how often this has happened to the record again although another was accepted in between.
    pub(crate) fn unavailable(&mut self, record: Position, started: Sequence) -> u32 {
        let repeats = match self.failures.get(&record) {
            Some(&Failure::Unavailable { at, repeats }) => repeats.saturating_add((at < self.last_accepted).into()),
            _ => 0,
        };
        let at = self.advance();
        self.replace(record, started, Failure::Unavailable { at, repeats });
        repeats
    }

    /// Returns whether the failure uses up a delivery. `is_healthy` is the result of a health check after it.
    pub(crate) fn failed(&mut self, record: Position, started: Sequence, is_healthy: Option<bool>) -> bool {
        let failure = match is_healthy {
            Some(true) => Failure::Confirmed,
            Some(false) => Failure::Excused,
            None => Failure::Undecided(self.advance()),
        };
        self.replace(record, started, failure) == Some(Failure::Confirmed) && is_healthy.unwrap_or(self.newest.1)
    }

    fn replace(&mut self, record: Position, started: Sequence, failure: Failure) -> Option<Failure> {
        let earlier = self.failures.get(&record).copied();
        match earlier {
            // A record that fails again says nothing new about the service.
            Some(_) => self.forget(record),
            None => self.observe(started, false),
        }
        if self.failures.len() >= RECORDS_MAX {
            self.failures.clear();
            self.undecided.clear();
        }
        if let Failure::Undecided(at) = failure {
            self.undecided.insert(at, record);
        }
        self.failures.insert(record, failure);
        earlier
    }

    pub(crate) fn forget(&mut self, record: Position) {
        if let Some(Failure::Undecided(at)) = self.failures.remove(&record) {
            self.undecided.remove(&at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter is a failure of that record, and `.` the success of another. For record `a`, `-` is no connection, and
    /// `+` and `!` are failures with a good and a bad health check. Returns the failures that count.
    fn counted(trace: &str) -> String {
        let mut detector = OutageDetector::default();
        let counts = |step: &char| {
            let (started, record) = (detector.advance(), |name: char| (0, u64::from(name)));
            match *step {
                '.' => detector.accepted(record('.'), started),
                '-' => _ = detector.unavailable(record('a'), started),
                '+' | '!' => return detector.failed(record('a'), started, Some(*step == '+')),
                name => return detector.failed(record(name), started, None),
            }
            false
        };
        trace.chars().filter(counts).collect()
    }

    #[test]
    fn a_failure_counts_only_between_successes() {
        for (what, trace, want) in [
            ("a poison record", "a.a.a.a", "aaa"),
            ("two of them", "ab.ab.ab", "bab"),
            ("little other traffic", "aaaa.aaaa.aaaa", "aa"),
            ("an outage with one record", ".aaaaaaaaaa.", ""),
            ("an outage with several", ".abcabcabc.", ""),
            ("an outage after two failures", "a.a.aaaaaaaa.", "aa"),
            ("an outage that another record shows first", "a.baaaa", ""),
            ("no connection", "a.-.-.-.a", ""),
            ("a lone record and a healthy service", "+++", "++"),
            ("a failed health check", "+!.!.!+", ""),
        ] {
            assert_eq!(counted(trace), want, "{what}");
        }
    }

    #[test]
    fn the_backoff_of_an_unavailable_record_grows_only_while_others_pass() {
        let mut detector = OutageDetector::default();
        let repeats = [true, false, false, true, true, false].map(|another_passes| {
            let started = detector.advance();
            if another_passes {
                detector.accepted((0, 1), started);
            }
            detector.unavailable((0, 0), started)
        });
        assert_eq!(repeats, [0, 0, 0, 1, 2, 2]);
    }

    #[test]
    fn a_slow_success_from_before_the_outage_confirms_nothing() {
        let mut detector = OutageDetector::default();
        for slow in [(); 5].map(|()| detector.advance()) {
            let started = detector.advance();
            assert!(!detector.failed((0, 0), started, None));
            detector.accepted((0, 1), slow);
        }
    }
}
