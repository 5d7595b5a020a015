//! Tells a bad record from a bad service, which look alike until another request has ended. Pure, and without a clock.
//!
//! ```text
//!  a request fails --- no connection ----------------------------------------------> the service's fault
//!         |----------- the service is down afterwards -- posted alone, it worked ---> the record's
//!         |                        '-----------------------------------------------> the service's
//!         |----------- a refusal, and fewer than `refusals_max` in a row -----------> a dead letter
//!         |----------- it had failed before, and the service has worked since ------> the record's
//!         '------------------------------------------------------------------------> undecided: try other records
//! ```
//! Invariant: a failure uses up a delivery only if the service has worked since the record's previous failure. So an
//! outage, however long, uses up at most one, and none of a record that had not failed before.
//!
//! Unless a policy sets the breaker, it hears only of failures that suggest an outage:
//!
//! | failure | suggests an outage | probes a second |
//! |---|---|---|
//! | no connection, a failed health check, a record's first timeout | always | 1 |
//! | 429, 503 | if none was accepted for about a second | 1 |
//! | a record's first other failure | from the 20th record in a row | up to 20 |
//! | a later one | if no record was accepted since its last | 1; up to 20 while over 20 that failed in a row wait |

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::outcome::Outcome;

/// This many records must fail in a row before that is a sign of an outage. A round of probes tries as many.
const RUN_RECORDS: u32 = 20;
/// A record is posted alone once the service has gone down this often during its requests. Once says little, because it
/// happens to all that are in flight.
const CRASHES_SHARED: u32 = 2;
/// Records that go to another member are never removed, so all are forgotten at this number. That only delays a count.
const RECORDS_MAX: usize = 100_000;

/// Partition and offset.
pub(crate) type Position = (u32, u64);

/// Orders the starts and the ends of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Sequence(u64);

#[derive(Debug)]
pub(crate) struct Judge {
    /// 0 for no limit.
    refusals_max: u32,
    last: Sequence,
    /// The latest start of a request that was accepted.
    last_accepted: Sequence,
    /// The records that have failed for the first time since a request was accepted.
    run: u32,
    /// The probes that have failed in this round.
    round_probes: u32,
    /// When refusals have made dead letters, since the start of the last accepted request. Empty without a limit.
    refusals: VecDeque<Sequence>,
    /// The last check has failed, and no request was accepted since.
    is_down: bool,
    histories: BTreeMap<Position, History>,
}

/// The requests for a record that is not done.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Those that have used up no delivery.
    uncounted: u32,
    /// The end of the last one that reached the service and failed.
    failed_at: Option<Sequence>,
    /// The end of the last one that met an overload.
    overloaded_at: Option<Sequence>,
    /// One has failed while the service was not known to be down.
    is_accused: bool,
    /// How often the service has worked before one, and was down after it.
    crashes: u32,
}

/// How to post a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The record's earlier requests that used up no delivery.
    pub(crate) uncounted: u32,
    /// It has met an overload, perhaps one that only it causes.
    pub(crate) was_overloaded: bool,
    /// Run the health check first.
    pub(crate) checks_first: bool,
    /// No other request may be in flight.
    pub(crate) is_alone: bool,
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    record: Position,
    started: Sequence,
    is_probe: bool,
    is_alone: bool,
    was_healthy: Option<bool>,
    was_down: bool,
}

/// How to settle a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Done,
    DeadLetter,
    /// The service has asked for less, which is the limiter's matter.
    Overload,
    /// It has met an overload again, and others have passed meanwhile: the service limits this kind of record.
    Throttled,
    Retry {
        /// The failure uses up a delivery.
        counts: bool,
        /// The breaker hears of it. Otherwise the next record is posted without a pause.
        suggests_outage: bool,
    },
}

impl Verdict {
    /// What an outcome says about the service's load. A record that times out while others pass says nothing.
    pub(crate) fn as_load(self, outcome: Outcome) -> Outcome {
        match self {
            Self::Retry { suggests_outage: false, .. } | Self::Throttled => Outcome::Failed,
            _ => outcome,
        }
    }
}

impl Judge {
    pub(crate) fn new(refusals_max: u32) -> Self {
        Self {
            refusals_max,
            last: Sequence::default(),
            last_accepted: Sequence::default(),
            run: 0,
            round_probes: 0,
            refusals: VecDeque::new(),
            is_down: false,
            histories: BTreeMap::new(),
        }
    }

    pub(crate) fn plan(&self, record: Position) -> Plan {
        let History { uncounted, crashes, overloaded_at, .. } =
            self.histories.get(&record).copied().unwrap_or_default();
        Plan {
            uncounted,
            was_overloaded: overloaded_at.is_some(),
            checks_first: crashes > 0,
            is_alone: crashes >= CRASHES_SHARED,
        }
    }

    /// Call it when a request starts. `was_healthy` is the result of the check that its plan asked for.
    pub(crate) fn start(&mut self, record: Position, is_probe: bool, was_healthy: Option<bool>) -> Request {
        if let Some(is_healthy) = was_healthy {
            self.is_down = !is_healthy;
        }
        let is_alone = self.plan(record).is_alone;
        Request { record, started: self.advance(), is_probe, is_alone, was_healthy, was_down: self.is_down }
    }

    /// `is_healthy` is the result of a check after the request.
    pub(crate) fn finish(&mut self, request: Request, outcome: Outcome, is_healthy: Option<bool>) -> Verdict {
        let mut history = self.histories.remove(&request.record).unwrap_or_default();
        let verdict = match outcome {
            Outcome::Accepted => self.accepted(request),
            Outcome::Overloaded => match history.overloaded_at.replace(self.advance()) {
                Some(before) if before < self.last_accepted => Verdict::Throttled,
                _ => Verdict::Overload,
            },
            Outcome::Unreachable => Verdict::Retry { counts: false, suggests_outage: true },
            Outcome::Refused | Outcome::Failed | Outcome::TimedOut | Outcome::Unavailable => {
                self.is_down = is_healthy == Some(false);
                self.run = self.run.saturating_add(history.failed_at.is_none().into());
                let verdict = match is_healthy {
                    Some(false) => self.failed_while_down(request, outcome, &mut history),
                    _ => self.failed(request, outcome, is_healthy.is_some(), &mut history),
                };
                history.failed_at = Some(self.advance());
                verdict
            }
        };
        if let Verdict::Overload | Verdict::Throttled | Verdict::Retry { .. } = verdict {
            let counts = matches!(verdict, Verdict::Retry { counts: true, .. });
            history.uncounted = history.uncounted.saturating_add((!counts).into());
            if self.histories.len() >= RECORDS_MAX {
                self.histories.clear();
            }
            self.histories.insert(request.record, history);
        }
        verdict
    }

    /// Call it when a record has used up its last delivery.
    pub(crate) fn forget(&mut self, record: Position) {
        self.histories.remove(&record);
    }

    /// Whether so many records were refused in a row that further ones wait.
    pub(crate) fn doubts_refusals(&self) -> bool {
        self.refusals_max > 0 && self.refusals.len() >= self.refusals_max as usize
    }

    fn advance(&mut self) -> Sequence {
        self.last.0 += 1;
        self.last
    }

    fn accepted(&mut self, request: Request) -> Verdict {
        self.last_accepted = self.last_accepted.max(request.started);
        self.run = 0;
        self.round_probes = 0;
        self.is_down = false;
        // A slow response from before an outage must not allow another run of dead letters.
        while self.refusals.pop_front_if(|refused_at| *refused_at < request.started).is_some() {}
        Verdict::Done
    }

    /// Whether a request that started after the record's last failure was accepted.
    fn have_others_passed(&self, history: &History) -> bool {
        history.failed_at.is_some_and(|failed_at| failed_at < self.last_accepted)
    }

    /// The service is down after the request. That excuses the record, unless it is the cause.
    fn failed_while_down(&self, request: Request, outcome: Outcome, history: &mut History) -> Verdict {
        let mut counts = false;
        if matches!(outcome, Outcome::Failed | Outcome::TimedOut) {
            let have_others_passed = self.have_others_passed(history);
            let has_worked = match request.was_healthy {
                // A service that every record crashes is healthy after each restart.
                Some(was_healthy) => was_healthy && (have_others_passed || self.run < RUN_RECORDS),
                None => have_others_passed,
            };
            counts = has_worked && request.is_alone;
            history.crashes = history.crashes.saturating_add(has_worked.into()).max(1);
        }
        Verdict::Retry { counts, suggests_outage: true }
    }

    fn failed(&mut self, request: Request, outcome: Outcome, is_healthy: bool, history: &mut History) -> Verdict {
        // It has left the service up, so it need not keep others waiting again.
        history.crashes = history.crashes.min(CRASHES_SHARED - 1);
        // The outage may have ended between the response and the check.
        if request.was_down {
            return Verdict::Retry { counts: false, suggests_outage: false };
        }
        if outcome == Outcome::Refused && !self.doubts_refusals() {
            if self.refusals_max > 0 {
                let refused_at = self.advance();
                self.refusals.push_back(refused_at);
            }
            return Verdict::DeadLetter;
        }
        let was_accused = std::mem::replace(&mut history.is_accused, true);
        if self.have_others_passed(history) {
            return Verdict::Retry { counts: was_accused, suggests_outage: false };
        }
        // Trying another record costs little, unless it takes a timeout.
        if outcome != Outcome::TimedOut && self.searches_on(request, history) {
            return Verdict::Retry { counts: false, suggests_outage: false };
        }
        // A health check passes with a wrong route, token or schema. It may also be wrong, so the breaker slows this.
        let is_vouched_for = is_healthy && matches!(outcome, Outcome::Failed | Outcome::TimedOut);
        Verdict::Retry { counts: was_accused && is_vouched_for, suggests_outage: true }
    }

    /// Whether to try another record at once, because only that finds the end of a bad batch.
    fn searches_on(&mut self, request: Request, history: &History) -> bool {
        let is_new = history.failed_at.is_none();
        if !request.is_probe {
            return is_new && self.run < RUN_RECORDS;
        }
        let has_many_waiting = self.run >= RUN_RECORDS && self.histories.len() >= RUN_RECORDS as usize;
        if !is_new && !has_many_waiting {
            return false;
        }
        self.round_probes = (self.round_probes + 1) % RUN_RECORDS;
        self.round_probes > 0
    }
}
