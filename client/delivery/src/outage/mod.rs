//! Keeps a short outage of the handlers from making dead letters. A group's member has one [`Detector`] for each topic,
//! and a node has one for each topic of a queue.
//!
//! **A failed retry uses up a delivery only if the handlers have proved to work since the record's previous failure.**
//! Otherwise the nack is *spared*, for at most a grace period. A success is that proof unless failures outweigh it: each
//! record that begins to fail adds to a *deficit*, which three successes make up for, or the record's own success. The
//! deficit of a single record hides no proof.
//!
//! | records that fail | the deficit | their retries |
//! |---|---|---|
//! | all, or a lone one on a quiet topic | does not matter, because nothing succeeds | are spared |
//! | more than a quarter | grows | are spared |
//! | more than a quarter, for a whole grace period | is taken as normal, until it is made up | count |
//! | fewer | is soon made up | count |
//!
//! A partial outage and a large share of bad records look the same until one of them ends, so both get the grace
//! period. The share gets it only once, because spared records fill a window and keep the good ones out.
//!
//! Callers report only nacks that would otherwise count. Rejections, lost leases and crashes are never spared.
//!
//! Invariant: apart from pauses, a record's failures are spared for at most a grace period after its first delivery, or
//! after the first failure that no success has followed.

#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::time::Instant;

use crate::window::{BackoffPolicy, Clock};

/// Long enough for a database to restart or fail over.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(300);
/// What members and nodes log at the first spared nack of an outage.
pub const NOTICE: &str = "retries fail and too little succeeds, so failures use up no deliveries until enough records \
    succeed or the outage grace period ends; by default a lone bad record takes five minutes to become a dead letter, \
    unless you reject it or set a delivery limit";
/// The successes that make up for one failing record. An outage that fails half of the records must stay far above the
/// resulting share of a quarter, or chance would end the outage.
const FAILURE_WEIGHT: u32 = 3;
/// Covers a worker that settles thousands of successes before the failures of the same batch. Without a limit, a day of
/// bad records would take days to make up.
const DEFICIT_MAX: u32 = 10_000 * FAILURE_WEIGHT;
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

        (!grace.is_zero()).then_some(Rule { grace, has_breaker: self.has_breaker })
    }
}

/// How long failures are spared, and what paces their retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    grace: Duration,
    has_breaker: bool,
}

impl Rule {
    /// A breaker states that outages are expected.
    pub fn has_breaker(self) -> bool {
        self.has_breaker
    }
}

/// A nacked delivery. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Nack {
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

    fn is_first_of_several(&self) -> bool {
        self.attempt == 1 && self.deliveries_max > 1
    }

    /// Whether the detector has not heard of the record yet. A breaker may have kept earlier failures from it.
    fn is_new(&self) -> bool {
        self.previous_failure_ms.is_none() || self.is_first_of_several()
    }

    fn failed_before(&self, time_ms: i64) -> bool {
        self.previous_failure_ms.is_some_and(|failure_ms| failure_ms < time_ms)
    }
}

/// An acknowledged delivery.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    /// In milliseconds since the Unix epoch.
    pub first_delivery_ms: i64,
    /// An earlier delivery of the record has failed.
    pub has_failed: bool,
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

/// The failing records that successes have not made up for.
#[derive(Debug)]
struct Deficit {
    /// Never zero.
    missing_successes: u32,
    since: Instant,
    /// The grace period at the latest failure.
    grace: Duration,
}

impl Deficit {
    fn outweighs_successes(&self, now: Instant) -> bool {
        self.missing_successes >= FAILURE_WEIGHT && now < self.since + self.grace
    }
}

/// Tells an outage from bad records.
#[derive(Debug, Default)]
pub struct Detector {
    /// The first failure since the last success or renewal.
    failing_since: Option<Instant>,
    deficit: Option<Deficit>,
    successes: Option<Successes>,
    /// The handlers are proved to have worked for a record that was first delivered at this time.
    proved_ms: i64,
    /// The end of the grace period, if a nack was spared since the last proof.
    spares_until: Option<Instant>,
    last_failure: Option<Instant>,
    last_failure_ms: i64,
    /// The time of the last failure before the grace period was last renewed.
    before_renewal_ms: i64,
    /// The time of the last success that ended the sparing of nacks.
    recovered_ms: i64,
    paused_at: Option<Instant>,
    resumed_ms: i64,
}

impl Detector {
    /// Whether further successes would change nothing. The caller may then omit them until the next failure.
    pub fn is_idle(&self) -> bool {
        self.deficit.is_none() && self.proved_ms > self.last_failure_ms
    }

    /// Whether an outage spares nacks. A full window then reads on, or bad records that fill the window would keep out
    /// the good records that end the supposed outage.
    pub fn is_sparing(&self, now: Instant) -> bool {
        self.spares_until.is_some_and(|until| now < until)
    }

    /// Notes whether the deliveries are paused, which uses up no grace period.
    pub fn set_paused(&mut self, is_paused: bool, clock: &Clock) {
        if is_paused {
            self.paused_at.get_or_insert(clock.now);
        } else if let Some(paused_at) = self.paused_at.take() {
            let deficit_since = self.deficit.as_mut().map(|deficit| &mut deficit.since);
            for since in self.failing_since.iter_mut().chain(deficit_since) {
                *since += clock.now - paused_at;
            }
            self.resumed_ms = clock.unix_ms;
        }
    }

    pub fn succeeded(&mut self, ack: Ack, clock: &Clock) {
        let latest_ms = self.successes.map_or(0, |successes| successes.first_delivery_ms).max(ack.first_delivery_ms);

        // The time may be from an earlier owner whose clock is ahead.
        let first_delivery_ms = latest_ms.min(clock.unix_ms);
        self.successes = Some(Successes { first_delivery_ms, acknowledged_ms: clock.unix_ms });
        self.failing_since = None;

        self.reduce_deficit(if ack.has_failed { FAILURE_WEIGHT } else { 1 });
        if self.deficit.as_ref().is_some_and(|deficit| deficit.outweighs_successes(clock.now)) {
            return;
        }

        self.proved_ms = first_delivery_ms;
        if self.spares_until.take().is_some() {
            self.recovered_ms = clock.unix_ms;
        }
    }

    /// Notes a nack. Returns `None` if the nack uses up a delivery.
    pub fn failed(&mut self, nack: &Nack, rule: Rule, clock: &Clock) -> Option<Spared> {
        // Without a delivery limit, no failure makes a dead letter.
        if nack.deliveries_max == u32::MAX {
            return None;
        }

        self.note_failure(rule, clock);
        if nack.is_new() {
            self.raise_deficit(rule, clock.now);
        }

        // A delivery that began in an outage can fail after the success that ends it, which says nothing of the record.
        // An outage holds a record at its second attempt, so only a limit of one or two makes that failure its last.
        let is_last = (nack.deliveries_max..=2).contains(&nack.attempt);
        if is_last && nack.failed_before(self.recovered_ms) && self.age(nack, clock) < rule.grace {
            return Some(Spared { backoff: BACKOFF_MIN, is_first: false });
        }

        // The proof must be a record that started after the previous failure. A success that merely ended later proves
        // nothing, because slow handlers still succeed at the start of an outage.
        if nack.failed_before(self.proved_ms) {
            return None;
        }

        let grace_end = *self.failing_since.get_or_insert(clock.now) + rule.grace;

        // A first failure counts, so that handlers can tell a retry by its attempt, and the delay is committed.
        if nack.is_first_of_several() || clock.now >= grace_end || self.has_had_its_grace(nack, rule, clock) {
            return None;
        }

        // A breaker paces the retries itself, and a long backoff would delay the probe that finds the recovery.
        let backoff = if rule.has_breaker {
            nack.backoff.delay(nack.attempt, clock.random)
        } else {
            nack.uncounted_backoff(clock.random)
        };
        let is_first = self.spares_until.replace(grace_end).is_none();

        Some(Spared { backoff, is_first })
    }

    fn raise_deficit(&mut self, rule: Rule, now: Instant) {
        let deficit = self.deficit.get_or_insert(Deficit { missing_successes: 0, since: now, grace: rule.grace });
        deficit.missing_successes = (deficit.missing_successes + FAILURE_WEIGHT).min(DEFICIT_MAX);
        deficit.grace = rule.grace;
    }

    fn reduce_deficit(&mut self, successes: u32) {
        self.deficit.take_if(|deficit| deficit.missing_successes <= successes);
        if let Some(deficit) = &mut self.deficit {
            deficit.missing_successes -= successes;
        }
    }

    /// Renews the grace period after as long without a failure. On a quiet topic too few successes may come between two
    /// outages, or between a bad record and an outage.
    fn note_failure(&mut self, rule: Rule, clock: &Clock) {
        if self.last_failure.is_some_and(|last_failure| clock.now >= last_failure + rule.grace) {
            self.deficit = None;
            self.spares_until = None;
            if self.failing_since.take().is_some() {
                self.before_renewal_ms = self.last_failure_ms;
            }
        }

        self.last_failure = Some(clock.now);
        self.last_failure_ms = clock.unix_ms;
    }

    /// Whether the record has been failing for a whole grace period, across restarts, successes or renewals. Each
    /// starts a new period, and could otherwise keep a bad record alive for ever.
    fn has_had_its_grace(&self, nack: &Nack, rule: Rule, clock: &Clock) -> bool {
        let is_old = nack.attempt > 1 && self.age(nack, clock) >= rule.grace;

        let has_new_period = match self.successes {
            // A detector that has seen no success may be new, after a restart.
            None => true,
            Some(successes) => nack.failed_before(successes.acknowledged_ms),
        };
        is_old && (has_new_period || nack.first_delivery_ms <= self.before_renewal_ms)
    }

    /// For how long the record has been failing since the last pause.
    fn age(&self, nack: &Nack, clock: &Clock) -> Duration {
        elapsed(nack.first_delivery_ms.max(self.resumed_ms), clock)
    }
}

fn elapsed(since_ms: i64, clock: &Clock) -> Duration {
    Duration::from_millis(clock.unix_ms.saturating_sub(since_ms).try_into().unwrap_or(0))
}
