//! Keeps a short outage of the handlers from making dead letters. A group's member has one [`Detector`] for each topic,
//! and a node has one for each topic of a queue.
//!
//! ```text
//!               enough different records fail              the grace period ends
//!  [ healthy ] -------------------------------> [ outage ] ---------------------> [ long outage ]
//!       ^------------------ any success -------------'----------------------------------'
//! ```
//! During an outage a nack is *spared*: the delivery does not count towards the record's limit. Callers report only
//! nacks that would otherwise count. Rejections, lost leases and crashes are never spared.
//!
//! The order of delivery does not matter: a record that runs out of deliveries before enough others have had their turn
//! is spared until they have.
//!
//! Invariant: without a success, no failure is spared for longer than the grace period, apart from pauses.

#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    breaker::RecordId,
    window::{BackoffPolicy, Clock},
};

/// Long enough for a database to restart or fail over.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(300);
/// This many different records must fail with no success between them.
pub const RECORDS_MIN: usize = 3;
/// A breaker states that outages are expected, so only a lone record is taken for a bad one.
const RECORDS_MIN_WITH_BREAKER: usize = 2;
/// Keeps a worker without a backoff from retrying in a tight loop for the whole outage.
const BACKOFF_MIN: Duration = Duration::from_millis(200);

/// What users have configured, in code, settings or policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choices {
    /// Zero turns the rule off.
    pub grace: Option<Duration>,
    /// The delivery limit or a queue's window is set, so somebody relies on every failure counting.
    pub has_limit: bool,
    pub has_breaker: bool,
}

impl Choices {
    /// Returns `None` if the rule is off.
    pub fn rule(self) -> Option<Rule> {
        let is_on_by_default = self.has_breaker || !self.has_limit;
        let grace = self.grace.or(is_on_by_default.then_some(DEFAULT_GRACE))?;
        let records_min = if self.has_breaker { RECORDS_MIN_WITH_BREAKER } else { RECORDS_MIN };

        (!grace.is_zero()).then_some(Rule { grace, records_min, has_breaker: self.has_breaker })
    }
}

/// When failures are an outage, and how long they are spared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    grace: Duration,
    records_min: usize,
    has_breaker: bool,
}

impl Rule {
    /// The rule for a node that leads only some partitions of the topic. A record that fails alone on this node may be
    /// one of many, and a breaker's promise must not depend on how the records are spread.
    #[must_use]
    pub fn for_part_of_topic(self) -> Self {
        if self.has_breaker { Self { records_min: 1, ..self } } else { self }
    }
}

/// A nacked delivery. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Nack {
    pub record: RecordId,
    /// The delivery's number among the deliveries that count, from 1.
    pub attempt: u32,
    /// The delivery's number among all deliveries, from 1.
    pub deliveries: u32,
    /// `u32::MAX` means no limit.
    pub deliveries_max: u32,
    pub backoff: BackoffPolicy,
    pub first_delivery_ms: i64,
    /// `None` at the first failure, and after a change of the partition's owner.
    pub previous_failure_ms: Option<i64>,
}

impl Nack {
    /// A backoff that grows although the record's attempts do not.
    pub fn uncounted_backoff(&self, random: u64) -> Duration {
        let base = self.backoff.base.max(BACKOFF_MIN);
        BackoffPolicy { base, cap: self.backoff.cap.max(base) }.delay(self.deliveries, random)
    }

    fn failed_before(&self, time_ms: i64) -> bool {
        self.previous_failure_ms.is_some_and(|failure_ms| failure_ms < time_ms)
    }
}

/// A nack that uses up no delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spared {
    /// The delay before the redelivery, unless the handler has asked for a longer one.
    pub backoff: Duration,
    /// No earlier nack of this outage was spared, so the caller reports the outage.
    pub is_first: bool,
}

/// The delay after a spared nack. No delivery limit ends these retries, so a `requested` delay is only the least.
pub fn spared_delay(requested: Option<Duration>, backoff: Duration) -> Duration {
    requested.map_or(backoff, |delay| delay.max(backoff).max(BACKOFF_MIN))
}

/// The latest times of the acknowledged records, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
struct Successes {
    first_delivery_ms: i64,
    acknowledged_ms: i64,
}

/// The failures since the last success.
#[derive(Debug, Default)]
struct Streak {
    /// The different records that have failed, up to the number that makes an outage.
    records: Vec<RecordId>,
    outage_since: Option<Instant>,
    /// The end of the grace period, once the outage has spared a nack.
    spares_until: Option<Instant>,
    /// Some of the records that wait for their turn.
    waiting: Vec<RecordId>,
}

/// Tells an outage from bad records.
#[derive(Debug, Default)]
pub struct Detector {
    streak: Streak,
    successes: Option<Successes>,
    last_failure_ms: i64,
    /// The time of the last failure during any outage.
    last_outage_ms: i64,
    /// The time of the success that ended the last outage.
    recovered_ms: i64,
    paused_at: Option<Instant>,
    resumed_ms: i64,
}

impl Detector {
    /// Whether a record that started after the last failure has succeeded. The caller may then omit further successes
    /// until the next failure.
    pub fn is_idle(&self) -> bool {
        self.successes.is_some_and(|successes| successes.first_delivery_ms > self.last_failure_ms)
    }

    /// Whether an outage spares nacks. A full window then reads on, or bad records that fill the window would keep out
    /// the good record that ends the supposed outage.
    pub fn is_sparing(&self, now: Instant) -> bool {
        self.streak.spares_until.is_some_and(|until| now < until)
    }

    /// Notes which of the topic's records wait for their turn. Call it before a record's last delivery fails.
    pub fn note_waiting(&mut self, records: impl IntoIterator<Item = RecordId>) {
        self.streak.waiting = records.into_iter().take(RECORDS_MIN).collect();
    }

    /// Notes whether the deliveries are paused, which uses up no grace period.
    pub fn set_paused(&mut self, is_paused: bool, clock: &Clock) {
        if is_paused {
            self.paused_at.get_or_insert(clock.now);
        } else if let Some(paused_at) = self.paused_at.take() {
            self.streak.outage_since = self.streak.outage_since.map(|since| since + (clock.now - paused_at));
            self.resumed_ms = clock.unix_ms;
        }
    }

    /// Notes the acknowledgement of a record that was first delivered at `first_delivery_ms`.
    pub fn succeeded(&mut self, first_delivery_ms: i64, clock: &Clock) {
        let latest_ms = self.successes.map_or(0, |successes| successes.first_delivery_ms).max(first_delivery_ms);

        // The time may be from an earlier owner whose clock is ahead.
        let first_delivery_ms = latest_ms.min(clock.unix_ms);
        self.successes = Some(Successes { first_delivery_ms, acknowledged_ms: clock.unix_ms });

        if self.streak.outage_since.is_some() {
            self.recovered_ms = clock.unix_ms;
        }
        self.streak = Streak::default();
    }

    /// Notes a nack. Returns `None` if the nack uses up a delivery.
    pub fn failed(&mut self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Spared> {
        // Without a delivery limit, no failure makes a dead letter.
        if nack.deliveries_max == u32::MAX {
            return None;
        }

        self.last_failure_ms = clock.unix_ms;

        // A delivery that began in an outage can fail after the success that ends it, which says nothing of the record.
        let is_last = nack.attempt >= nack.deliveries_max;
        if is_last && nack.failed_before(self.recovered_ms) && self.age(nack, clock) < rule.grace {
            return Some(Spared { backoff: BACKOFF_MIN, is_first: false });
        }

        if self.have_others_passed(nack) {
            // The handlers work, so the record itself is at fault.
            return None;
        }

        if self.streak.outage_since.is_none() {
            self.extend_streak(nack, rule, clock.now);
        }
        let Some(outage_since) = self.streak.outage_since else { return self.spare_for_others(nack, rule, clock) };
        let grace_end = outage_since + rule.grace;
        self.last_outage_ms = clock.unix_ms;

        // A first failure counts, so that handlers can tell a retry by its attempt, and the delay is committed.
        let is_first_of_several = nack.attempt == 1 && nack.deliveries_max > 1;
        if is_first_of_several || clock.now >= grace_end || self.has_had_its_grace(nack, rule, clock) {
            return None;
        }

        Some(self.spare(nack, rule, grace_end, clock))
    }

    /// Spares a record's last delivery if the records that wait for their turn may still show an outage.
    fn spare_for_others(&self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Spared> {
        let Streak { records, waiting, .. } = &self.streak;
        let untried = waiting.iter().filter(|record| !records.contains(record)).count();
        let may_be_outage = records.contains(&nack.record) && records.len() + untried >= rule.records_min;
        if nack.attempt < nack.deliveries_max || !may_be_outage || self.age(nack, clock) >= rule.grace {
            return None;
        }

        // Retries go first, so the others get their turn only if the record sits out a whole round of retries.
        let round = nack.previous_failure_ms.map_or(Duration::ZERO, |failure_ms| elapsed(failure_ms, clock));
        Some(Spared { backoff: round + BACKOFF_MIN, is_first: false })
    }

    fn spare(&mut self, nack: &Nack, rule: Rule, grace_end: Instant, clock: &Clock) -> Spared {
        // A breaker paces the retries itself, and a long backoff would delay the probe that finds the recovery.
        let backoff = if rule.has_breaker {
            nack.backoff.delay(nack.attempt, clock.random)
        } else {
            nack.uncounted_backoff(clock.random)
        };
        let is_first = self.streak.spares_until.replace(grace_end).is_none();

        Spared { backoff, is_first }
    }

    /// Whether a record that started after this record's previous failure has succeeded. A success that merely ended
    /// later proves nothing, because slow handlers still succeed at the start of an outage.
    fn have_others_passed(&self, nack: &Nack) -> bool {
        self.successes.is_some_and(|successes| nack.failed_before(successes.first_delivery_ms))
    }

    /// Whether the record has been failing for a whole grace period, across restarts or successes. Both reset the
    /// streak, and could otherwise keep a bad record alive for ever.
    fn has_had_its_grace(&self, nack: &Nack, rule: Rule, clock: &Clock) -> bool {
        let is_old = nack.attempt > 1 && self.age(nack, clock) >= rule.grace;

        let was_streak_reset = match self.successes {
            // A detector that has seen no success may be new, after a restart.
            None => true,
            Some(successes) => nack.failed_before(successes.acknowledged_ms),
        };
        is_old && was_streak_reset
    }

    /// For how long the record has been failing since the last pause.
    fn age(&self, nack: &Nack, clock: &Clock) -> Duration {
        elapsed(nack.first_delivery_ms.max(self.resumed_ms), clock)
    }

    /// Adds the record to the streak, and declares an outage once enough different records have failed.
    fn extend_streak(&mut self, nack: &Nack, rule: Rule, now: Instant) {
        // A record that has failed twice between successes is bad. Such records are all that is left at the end of a
        // backlog, or at the head of each key, and must not look like an outage there.
        let has_met_outage = nack.first_delivery_ms <= self.last_outage_ms;
        // A slow success that started before this record may also have started before an outage.
        let was_overtaken =
            self.successes.is_some_and(|successes| successes.first_delivery_ms >= nack.first_delivery_ms);
        let is_known_bad = nack.attempt > 2 && was_overtaken && !has_met_outage;

        let streak = &mut self.streak;
        if !streak.records.contains(&nack.record) {
            if is_known_bad {
                return;
            }
            streak.records.push(nack.record);
        }

        if streak.records.len() >= rule.records_min {
            streak.outage_since = Some(now);
        }
    }
}

fn elapsed(since_ms: i64, clock: &Clock) -> Duration {
    Duration::from_millis(clock.unix_ms.saturating_sub(since_ms).try_into().unwrap_or(0))
}
