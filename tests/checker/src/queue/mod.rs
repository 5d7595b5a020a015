//! The rules of a queue, whose jobs are leased many times and in any order.
//!
//! A lease begins after its request. So it is *surely running* from its receipt until its worker sends a settlement, and
//! at most for the lease time from the start of that request or of a confirmed extension.

mod history;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt};

pub use self::history::{Action, DeadLetter, Delivery, History, Job, Wait};

/// A rule that a history can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A delivery or a dead letter names a job that was never sent.
    Foreign,
    /// A request that began after a job was confirmed as done has returned it.
    Repeated,
    /// Two settlements have finished a job.
    FinishedTwice,
    /// A job has two leases that are surely running or, under key order, a key has.
    Overlap,
    /// A job was leased before an earlier one with its key was done.
    KeyNotFree,
    /// A job was leased after a later one with its key.
    Overtaken,
    /// A delayed job was leased before its time.
    Early,
    /// A job is neither acknowledged, nor a dead letter, nor reported as removed.
    Lost,
    /// A dead letter differs from its job, or had no cause.
    WrongDeadLetter,
    /// A worker has waited in vain although a job was due, and its key was free.
    Stalled,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// The jobs that show it.
    pub jobs: Vec<usize>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: jobs {:?}", self.rule, self.jobs)
    }
}

/// A job with all that has happened to it.
struct Life<'a> {
    id: usize,
    job: &'a Job,
    deliveries: Vec<&'a Delivery>,
    letters: Vec<&'a DeadLetter>,
}

/// Returns the violations, by rule.
pub fn check(history: &History) -> Vec<Violation> {
    let life = |(id, job)| Life { id, job, deliveries: Vec::new(), letters: Vec::new() };
    let mut lives: Vec<Life<'_>> = history.jobs.iter().enumerate().map(life).collect();
    let mut found = Vec::new();
    let mut report = |rule, jobs: &[usize]| found.push(Violation { rule, jobs: jobs.to_vec() });
    for delivery in &history.deliveries {
        match lives.get_mut(delivery.job) {
            Some(life) => life.deliveries.push(delivery),
            None => report(Rule::Foreign, &[delivery.job]),
        }
    }
    for letter in &history.dead_letters {
        match lives.get_mut(letter.job) {
            Some(life) => life.letters.push(letter),
            None => report(Rule::Foreign, &[letter.job]),
        }
    }
    lives.retain(|life| life.job.offset.is_some());
    let mut keys: BTreeMap<&str, Vec<&Life<'_>>> = BTreeMap::new();
    for life in &lives {
        life.broken_rules(history).for_each(|rule| report(rule, &[life.id]));
        if let Some(key) = life.job.key.as_deref().filter(|_| history.key_order) {
            keys.entry(key).or_default().push(life);
        }
    }
    let missing: Vec<&Life<'_>> = lives.iter().filter(|life| !life.has_ended()).collect();
    for life in missing.iter().filter(|life| !life.job.is_removed || missing.len() > history.dropped) {
        report(Rule::Lost, &[life.id]);
    }
    for of_key in keys.values_mut() {
        of_key.sort_by_key(|life| life.job.offset);
        check_key(of_key, history, &mut report);
    }
    for life in &lives {
        let of_key = life.job.key.as_deref().and_then(|key| keys.get(key)).map_or(&[][..], Vec::as_slice);
        if history.waits.iter().any(|wait| life.is_stalled(*wait, of_key, history.wait_max)) {
            report(Rule::Stalled, &[life.id]);
        }
    }
    found.sort_by_key(|violation| violation.rule);
    found
}

fn earliest(times: impl Iterator<Item = f64>) -> f64 {
    times.fold(f64::INFINITY, f64::min)
}

impl Delivery {
    fn may_finish(&self) -> bool {
        matches!(self.action, Some(Action::Ack | Action::Reject)) && !self.refused
    }

    fn is_applied(&self, action: Action) -> bool {
        self.action == Some(action) && self.applied
    }

    fn surely_until(&self, lease: f64) -> f64 {
        let granted = self.asked.map_or(f64::NEG_INFINITY, |asked| asked + lease);
        self.extended_until.map_or(granted, |until| until.max(granted)).min(self.finished.unwrap_or(f64::INFINITY))
    }
}

/// The jobs of two deliveries that overlap. One that arrives after its own lease may have ended overlaps nothing.
fn overlap(mut deliveries: Vec<&Delivery>, lease: f64) -> Option<[usize; 2]> {
    deliveries.retain(|delivery| delivery.asked.is_none_or(|asked| delivery.received < asked + lease));
    deliveries.sort_by(|one, other| one.received.total_cmp(&other.received));
    let pair = deliveries.windows(2).find(|pair| pair[1].received < pair[0].surely_until(lease))?;
    Some([pair[0].job, pair[1].job])
}

/// `lives` are in the order of their offsets.
fn check_key(lives: &[&Life<'_>], history: &History, report: &mut impl FnMut(Rule, &[usize])) {
    // A leader that has not read a removed record does not know its key.
    let kept = lives.iter().filter(|life| !life.job.is_removed);
    let deliveries = kept.flat_map(|life| life.deliveries.iter().copied()).collect();
    if let Some(jobs) = overlap(deliveries, history.lease).filter(|[one, other]| one != other) {
        report(Rule::Overlap, &jobs);
    }
    // The later job that a worker had first, and when.
    let mut first_later = (f64::INFINITY, 0);
    for life in lives.iter().rev() {
        let (later_at, later) = first_later;
        let done_at = earliest(life.deliveries.iter().filter(|it| it.may_finish()).filter_map(|it| it.finished));
        let may_end_unsettled = life.job.is_removed || (history.deliveries_max.is_some() && !life.letters.is_empty());
        if !life.job.is_delayed && !may_end_unsettled && later_at < done_at {
            report(Rule::KeyNotFree, &[life.id, later]);
        }
        if !life.job.is_delayed && life.deliveries.iter().any(|delivery| delivery.asked > Some(later_at)) {
            report(Rule::Overtaken, &[life.id, later]);
        }
        let received = earliest(life.deliveries.iter().map(|delivery| delivery.received));
        if received < later_at {
            first_later = (received, life.id);
        }
    }
}

impl Life<'_> {
    fn confirmed(&self) -> f64 {
        earliest(self.deliveries.iter().filter_map(|delivery| delivery.confirmed))
    }

    fn has(&self, matches: impl Fn(&Delivery) -> bool) -> bool {
        self.deliveries.iter().any(|delivery| matches(delivery))
    }

    fn has_ended(&self) -> bool {
        let is_acked = self.has(|it| it.action == Some(Action::Ack) && !it.refused);
        !self.letters.is_empty() || (is_acked && !self.has(|it| it.is_applied(Action::Reject)))
    }

    /// The rules that need no other job.
    fn broken_rules(&self, history: &History) -> impl Iterator<Item = Rule> {
        let confirmed = self.confirmed();
        let finishes = self.deliveries.iter().filter(|it| it.applied && it.may_finish()).count();
        let rules = [
            (Rule::Repeated, self.has(|it| it.asked > Some(confirmed))),
            (Rule::FinishedTwice, finishes > 1),
            (Rule::Overlap, overlap(self.deliveries.clone(), history.lease).is_some()),
            (Rule::Early, self.has(|it| Some(it.received) < self.job.not_before)),
            (Rule::WrongDeadLetter, self.letters.iter().any(|letter| !self.justifies(letter, history))),
        ];
        rules.into_iter().filter_map(|(rule, is_broken)| is_broken.then_some(rule))
    }

    fn justifies(&self, letter: &DeadLetter, history: &History) -> bool {
        let is_last = |attempt| history.deliveries_max.is_some_and(|max| attempt >= max);
        let has_failed = self
            .has(|it| it.action == Some(Action::Reject) || (it.action == Some(Action::Nack) && is_last(it.attempt)));
        // The response with its last lease may be lost too, so that only needs the time to run out after all others.
        let may_be_lost_alone = self.deliveries.iter().all(|it| {
            let is_final = it.action.is_some() || (it.is_alone && is_last(it.attempt));
            let leases = if is_final { 1.0 } else { 2.0 };
            it.asked.is_none_or(|asked| letter.stored >= asked + leases * history.lease)
        });
        let has_cause = has_failed || (is_last(letter.attempts) && may_be_lost_alone);
        letter.is_intact && has_cause && !self.has(|it| it.is_applied(Action::Ack))
    }

    /// When it no longer held its key, at the latest.
    fn left_key(&self) -> f64 {
        let stored = self.letters.iter().map(|letter| letter.stored).reduce(f64::max);
        stored.unwrap_or(self.confirmed())
    }

    /// Whether it should have ended this wait. Only a job that is delivered later is known to have been unfinished.
    fn is_stalled(&self, wait: Wait, of_key: &[&Life<'_>], wait_max: f64) -> bool {
        let since = wait.asked - wait_max;
        let before = || self.deliveries.iter().filter(|it| it.received <= wait.ended + wait_max);
        let is_due = self.job.available.is_some_and(|at| at < since)
            && before().all(|it| it.due_again.is_some_and(|at| at < since));
        let may_hold_key = |other: &Life<'_>| other.job.offset < self.job.offset || self.job.is_delayed;
        let mut others = of_key.iter().filter(|other| other.id != self.id && may_hold_key(other));
        is_due && before().count() < self.deliveries.len() && others.all(|other| other.left_key() < since)
    }
}
