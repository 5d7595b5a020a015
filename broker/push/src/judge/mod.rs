//! Decides whether a failed HTTP request of `busbar push` is the fault of the record or of the service. The two look
//! alike until another request has ended. Pure, and without a clock.
//!
//! A record has a limited number of deliveries, and then becomes a dead letter. A *refusal* is a status such as 400,
//! with which the service rejects a record for good.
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
//! Unless a policy configures the breaker, only failures that suggest an outage are reported to the breaker:
//!
//! | failure | suggests an outage | probes a second |
//! |---|---|---|
//! | no connection, a failed health check, a record's first timeout | always | 1 |
//! | 429, 503 | if none was accepted for about a second | 1 |
//! | a record's first other failure | from the 20th record in a row | up to 20 |
//! | a repeated failure | if no record was accepted in between | 1; up to 20 while over 20 that failed in a row wait |

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use crate::outcome::Outcome;

/// This many records must fail in a row before that is a sign of an outage. A round of probes tries as many.
const RUN_RECORDS: u32 = 20;
/// A record is posted alone once the service has gone down this often during the record's requests. One crash says
/// little, because a crash fails every request in flight.
const CRASHES_SHARED: u32 = 2;
/// The limit on `Judge::histories`. The history of a record that moves to another group member is never removed, so all
/// histories are dropped at this size. That only delays the counting of a failure.
const RECORDS_MAX: usize = 100_000;

/// A number for the topic and partition, and the offset.
pub(crate) type Position = (u32, u64);

/// Orders the starts and the ends of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Sequence(u64);

#[derive(Debug)]
pub(crate) struct Judge {
    /// How many refusals in a row may become dead letters; 0 for no limit.
    refusals_max: u32,
    /// The last sequence that was given out.
    last: Sequence,
    /// The latest start of a request that was accepted.
    last_accepted: Sequence,
    /// How many records have failed for the first time since a request was last accepted.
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
    /// How many of the record's requests have used up no delivery.
    uncounted: u32,
    /// The end of the record's last request that reached the service and failed.
    failed_at: Option<Sequence>,
    /// The end of the record's last request that got 429 or 503.
    overloaded_at: Option<Sequence>,
    /// A request for the record has failed while the service was not known to be down.
    is_accused: bool,
    /// How often the service was down after a request for the record. After the first time, the number grows only if
    /// the service had worked before the request.
    crashes: u32,
}

/// How to post a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The record's earlier requests that used up no delivery.
    pub(crate) uncounted: u32,
    /// The record has got 429 or 503 before, perhaps for an overload that only this record causes.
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
    /// The result of the health check before the request, if one ran.
    was_healthy: Option<bool>,
    /// The value of `Judge::is_down` when the request started.
    was_down: bool,
}

/// How to settle a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Done,
    DeadLetter,
    /// The service has asked for less, which is the limiter's matter.
    Overload,
    /// The record has met an overload again, and other records have passed meanwhile: the service limits this kind of
    /// record.
    Throttled,
    Retry {
        /// The failure uses up a delivery.
        counts: bool,
        /// The failure is reported to the breaker. Otherwise the next record is posted without a pause.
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

    /// Notes the start of a request. `was_healthy` is the result of the check that [`Plan::checks_first`] asked for.
    pub(crate) fn start(&mut self, record: Position, is_probe: bool, was_healthy: Option<bool>) -> Request {
        if let Some(is_healthy) = was_healthy {
            self.is_down = !is_healthy;
        }

        let is_alone = self.plan(record).is_alone;
        let started = self.advance();
        Request { record, started, is_probe, is_alone, was_healthy, was_down: self.is_down }
    }

    /// Judges a request that has ended, and keeps the record's history if the record will be retried. `is_healthy` is
    /// the result of a check after the request, if one ran.
    pub(crate) fn finish(&mut self, request: Request, outcome: Outcome, is_healthy: Option<bool>) -> Verdict {
        let mut history = self.histories.remove(&request.record).unwrap_or_default();
        let verdict = match outcome {
            Outcome::Accepted => self.accepted(request),
            Outcome::Overloaded => {
                let ended_at = self.advance();
                let previous_overload = history.overloaded_at.replace(ended_at);
                let have_others_passed = previous_overload.is_some_and(|at| at < self.last_accepted);
                if have_others_passed { Verdict::Throttled } else { Verdict::Overload }
            }
            Outcome::Unreachable => Verdict::Retry { counts: false, suggests_outage: true },
            Outcome::Refused | Outcome::Failed | Outcome::TimedOut | Outcome::Unavailable => {
                self.is_down = is_healthy == Some(false);
                if history.failed_at.is_none() {
                    self.run = self.run.saturating_add(1);
                }

                let verdict = if self.is_down {
                    self.failed_while_down(request, outcome, &mut history)
                } else {
                    let has_passed_check = is_healthy == Some(true);
                    self.failed(request, outcome, has_passed_check, &mut history)
                };
                history.failed_at = Some(self.advance());
                verdict
            }
        };

        if let Verdict::Overload | Verdict::Throttled | Verdict::Retry { .. } = verdict {
            let counts = matches!(verdict, Verdict::Retry { counts: true, .. });
            if !counts {
                history.uncounted = history.uncounted.saturating_add(1);
            }

            if self.histories.len() >= RECORDS_MAX {
                self.histories.clear();
            }
            self.histories.insert(request.record, history);
        }
        verdict
    }

    /// Drops the history of a record that has used up its last delivery.
    pub(crate) fn forget(&mut self, record: Position) {
        self.histories.remove(&record);
    }

    /// Whether so many records were refused in a row that the service is suspect. Further refused records are then
    /// retried instead of becoming dead letters at once.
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

    /// Judges a failure after which the service is down.
    ///
    /// An outage must not use up deliveries, but a record that crashes the service must not be retried for ever. So the
    /// failure counts only if the service had worked before the request, and no other request was in flight.
    fn failed_while_down(&self, request: Request, outcome: Outcome, history: &mut History) -> Verdict {
        let may_have_crashed_service = matches!(outcome, Outcome::Failed | Outcome::TimedOut);
        if !may_have_crashed_service {
            return Verdict::Retry { counts: false, suggests_outage: true };
        }

        let have_others_passed = self.have_others_passed(history);
        let has_worked = match request.was_healthy {
            // A service that every record crashes is healthy after each restart. So after a long run of failures, a
            // passed check alone proves nothing.
            Some(was_healthy) => was_healthy && (have_others_passed || self.run < RUN_RECORDS),
            None => have_others_passed,
        };
        // The first crash is always noted, so that the record's next request starts with a health check.
        if has_worked || history.crashes == 0 {
            history.crashes = history.crashes.saturating_add(1);
        }

        let counts = has_worked && request.is_alone;
        Verdict::Retry { counts, suggests_outage: true }
    }

    /// Judges a failure after which the service is not known to be down. `is_healthy` says that a check has passed.
    ///
    /// The service may still be failing every record, and counting those failures would turn the whole topic into dead
    /// letters. So a failure counts only if the record has failed before, and there is evidence that the service works:
    /// another record was accepted since, or the health check passes.
    fn failed(&mut self, request: Request, outcome: Outcome, is_healthy: bool, history: &mut History) -> Verdict {
        // The record did not crash the service this time, so the next attempt need not be posted alone.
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

        let has_failed_before = history.is_accused;
        history.is_accused = true;
        if self.have_others_passed(history) {
            return Verdict::Retry { counts: has_failed_before, suggests_outage: false };
        }

        // Trying another record costs little, unless it takes a timeout.
        if outcome != Outcome::TimedOut && self.searches_on(request, history) {
            return Verdict::Retry { counts: false, suggests_outage: false };
        }

        // A health check passes even with a wrong route, token or schema, so a check is evidence only after `Failed` or
        // `TimedOut`. The check may be wrong then too, so the breaker is told, and slows the retries.
        let is_vouched_for = is_healthy && matches!(outcome, Outcome::Failed | Outcome::TimedOut);
        Verdict::Retry { counts: has_failed_before && is_vouched_for, suggests_outage: true }
    }

    /// Whether to try another record at once, without telling the breaker.
    ///
    /// Many bad records in a row look like an outage, and only trying further records finds a good one. So about
    /// [`RUN_RECORDS`] records are tried before the breaker is told, and as many in each round of probes.
    fn searches_on(&mut self, request: Request, history: &History) -> bool {
        let is_new = history.failed_at.is_none();
        if !request.is_probe {
            return is_new && self.run < RUN_RECORDS;
        }

        // A probe with a record that has failed before continues the round only if many such records wait.
        let has_many_waiting = self.run >= RUN_RECORDS && self.histories.len() >= RUN_RECORDS as usize;
        if !is_new && !has_many_waiting {
            return false;
        }

        self.round_probes = (self.round_probes + 1) % RUN_RECORDS;
        let is_round_over = self.round_probes == 0;
        !is_round_over
    }
}
