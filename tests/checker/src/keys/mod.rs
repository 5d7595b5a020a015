//! The rules of a partition with a key index, and of a lock.
//!
//! Versions are offsets, so the order of the writes is known and linearizability needs no search. A *position* is a
//! prefix of the log. A stored write has the position of its first record, and a read may have any position at which its
//! response is true. No call may have a lower position than one that had ended before it began. So it is enough to give
//! each read, in the order of their starts, the lowest position that it can have.
//!
//! An expiry is a write of the leader, on the condition that the key still has the value that has expired.

mod history;
mod log;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt};

pub use self::history::{Call, Expiry, History, Hold, KeyState, Lifetime, Op, Outcome, Page, Record, Write};
use self::log::Log;

/// A rule that a history can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A record or a version was seen that no write explains, or an offset has two records.
    Foreign,
    /// A record has two offsets, or the records of a write are apart.
    StoredTwice,
    /// A write is stored although it was reported as a mismatch or as refused.
    RefusedIsStored,
    /// The log lacks a record that was acknowledged or read.
    Lost,
    /// A write is stored although one of its conditions was false.
    ConditionIgnored,
    /// A mismatch reports a state that contradicts no condition.
    FalseMismatch,
    /// A response was not true at any moment of its call.
    NotLinearizable,
    /// A leader has deleted a key that was renewed, was absent, or had no expiry.
    WrongExpiry,
    /// A response names a value that had expired by every clock.
    ExpiredIsServed,
    /// Two clients held a lock at once.
    Overlap,
    /// A lock's token is not greater than that of the holder before.
    TokenFell,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// The calls and records that show it.
    pub story: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.story)
    }
}

impl std::error::Error for Violation {}

fn broken<T>(rule: Rule, story: String) -> Result<T, Violation> {
    Err(Violation { rule, story })
}

/// Checks the history of one partition.
///
/// # Errors
/// The first violation.
pub fn check(history: &History) -> Result<(), Violation> {
    let log = Log::reconstruct(history)?;
    let mut calls: Vec<&Call> = history.calls.iter().collect();
    calls.sort_by_key(|call| call.time.start);

    // The positions after the calls that the floor does not include yet, by the ends of these calls.
    let mut running: BTreeMap<u64, u64> = BTreeMap::new();
    let mut floor = 0;
    for call in calls {
        while let Some(ended) = running.first_entry().filter(|first| *first.key() < call.time.start) {
            floor = floor.max(ended.remove());
        }
        running.extend(position_after(&log, call, floor)?.map(|position| (call.time.end, position)));
    }
    Ok(())
}

/// The lowest position that calls after this one may have. `None` if this call tells nothing about them.
fn position_after(log: &Log, call: &Call, floor: u64) -> Result<Option<u64>, Violation> {
    let lowest = |key: u32, is_true: &dyn Fn(u64) -> bool| match (floor..=log.end()).find(|at| is_true(*at)) {
        Some(position) => Ok(position),
        None => broken(Rule::NotLinearizable, format!("{call:?} began at offset {floor}; {}", log.story(key, floor))),
    };
    let lowest_with = |state: KeyState| lowest(state.key, &|position| log.may_hold(state, position));
    let position = match &call.op {
        Op::Version(state) => lowest_with(*state)?,
        Op::Get(key, found) => lowest_with(KeyState { key: *key, version: found.map(|(offset, _)| offset) })?,
        Op::Page(page) => {
            let of_records = lowest(page.current.key, &|position| log.may_have_page(page, position))?;
            of_records.max(lowest_with(page.current)?)
        }
        Op::Write(write @ Write { outcome: Outcome::Mismatch(state), .. }) => {
            if !write.conditions.iter().any(|wanted| wanted.key == state.key && wanted.version != state.version) {
                return broken(Rule::FalseMismatch, format!("{call:?}"));
            }
            lowest_with(*state)?
        }
        Op::Write(write) => {
            let Some(first) = log.first_offset_of(write) else { return Ok(None) };
            if first < floor {
                return broken(Rule::NotLinearizable, format!("{call:?} began at offset {floor}, but is at {first}"));
            }
            if let Some(wanted) = write.conditions.iter().find(|wanted| !log.may_hold(**wanted, first)) {
                let story = format!("{call:?} is at offset {first}; {}", log.story(wanted.key, first));
                return broken(Rule::ConditionIgnored, story);
            }
            if write.outcome == Outcome::Unknown {
                return Ok(None);
            }
            first + write.records.len() as u64
        }
    };
    Ok(Some(position))
}

/// Checks the holds of one lock.
///
/// # Errors
/// The first violation.
pub fn check_lock(holds: &[Hold]) -> Result<(), Violation> {
    let mut holds: Vec<&Hold> = holds.iter().collect();
    holds.sort_by_key(|hold| hold.time.start);
    for pair in holds.windows(2) {
        if pair[1].time.start < pair[0].time.end {
            return broken(Rule::Overlap, format!("{pair:?}"));
        }
        if pair[1].token <= pair[0].token {
            return broken(Rule::TokenFell, format!("{pair:?}"));
        }
    }
    Ok(())
}
