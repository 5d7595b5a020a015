//! A circuit breaker: closed while requests succeed, open after too many failures, and half open to try one probe.
//! Pure: the caller supplies time and randomness.
//!
//! ```text
//!              too many failures in a row, or too large a share of them
//!   [ closed ] ------------------------------------------------------> [ open ]
//!       ^                                                               |    ^
//!       | the probe succeeded                             time is over  |    | the probe failed:
//!       '---------------------------- [ half open ] <-------------------'    | twice as long
//!                                            '-------------------------------'
//! ```
//! Invariants: nothing passes while the breaker is open. Half open admits one probe, and another only if the first
//! times out.

use std::time::Duration;

use busbar_delivery::sliding_window::SlidingWindow;
use busbar_proto::backoff::{Backoff, jitter};
use tokio::time::Instant;

/// If a probe has no result after this long, another may follow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Consecutive openings after which the open time stops growing, whatever its limits are.
const DOUBLINGS_MAX: u32 = 16;

/// When a producer stops sending to a broker or a partition that fails, and for how long.
///
/// These errors count as failures:
///
/// - For a broker: a broken stream, `DISK_FULL`, `SHUTTING_DOWN`, `INTERNAL` and `FAULT_INJECTED`. Only towards its
///   failure rate: `OVERLOADED`, `NO_LEADER`, `OUTCOME_UNKNOWN` and `STORAGE_CORRUPT`.
/// - For a partition: `NOT_LEADER`, `NO_LEADER`, `OUTCOME_UNKNOWN`, `STORAGE_CORRUPT`, `INTERNAL` and `FAULT_INJECTED`.
///   Only towards its failure rate: `OVERLOADED`.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use busbar_client::CircuitBreaker;
///
/// let mut breaker = CircuitBreaker::after(10);
/// breaker.open_max = Duration::from_secs(10);
/// let producer = client.producer("orders").circuit_breaker(breaker).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CircuitBreaker {
    /// Consecutive failures that open the breaker. Batches that fail together count as one. Default 5.
    pub consecutive_failures: u32,
    /// The failure rate, in percent, that opens the breaker. Default 50.
    pub failure_percent: u32,
    /// The fewest responses for which the failure rate counts. Default 20.
    pub min_responses: u32,
    /// The time window for the failure rate. Default 10 s.
    pub span: Duration,
    /// How long the breaker stays open at first. Each failed probe doubles it. Default 250 ms.
    pub open_min: Duration,
    /// The longest time that the breaker stays open without a probe. Default 2 s.
    pub open_max: Duration,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self {
            consecutive_failures: 5,
            failure_percent: 50,
            min_responses: 20,
            span: Duration::from_secs(10),
            open_min: Duration::from_millis(250),
            open_max: Duration::from_secs(2),
        }
    }
}

impl CircuitBreaker {
    /// A breaker that opens after this many consecutive failures, with defaults for the rest.
    pub fn after(consecutive_failures: u32) -> Self {
        Self { consecutive_failures, ..Self::default() }
    }
}

/// Whether a circuit breaker lets work through.
///
/// ```no_run
/// # fn example(producer: busbar_client::Producer) {
/// use busbar_client::BreakerState;
///
/// let open = producer.brokers().into_iter().filter(|broker| broker.breaker != BreakerState::Closed);
/// println!("held back from nodes {:?}", open.map(|broker| broker.node).collect::<Vec<_>>());
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BreakerState {
    /// Requests pass.
    Closed,
    /// Requests are blocked.
    Open,
    /// One probe may pass, to test for recovery.
    HalfOpen,
}

/// The severity of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The target is not working.
    Hard,
    /// The target works in part. Counts only towards the failure rate.
    Soft,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Closed,
    Open { until: Instant },
    HalfOpen { probing_since: Option<Instant> },
}

#[derive(Clone, Copy, Debug, Default)]
struct Responses {
    good: u32,
    bad: u32,
}

#[derive(Debug)]
pub(crate) struct Breaker {
    policy: CircuitBreaker,
    state: State,
    responses: SlidingWindow<Responses>,
    failures_in_a_row: u32,
    openings_in_a_row: u32,
}

impl Breaker {
    pub(crate) fn new(policy: CircuitBreaker, now: Instant) -> Self {
        let responses = SlidingWindow::new(policy.span, now);
        Self { policy, state: State::Closed, responses, failures_in_a_row: 0, openings_in_a_row: 0 }
    }

    pub(crate) fn state(&self) -> BreakerState {
        match self.state {
            State::Closed => BreakerState::Closed,
            State::Open { .. } => BreakerState::Open,
            State::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Whether a request may be sent now; if not, when to check again.
    pub(crate) fn check(&mut self, now: Instant) -> Result<(), Instant> {
        if matches!(self.state, State::Open { until } if until <= now) {
            self.state = State::HalfOpen { probing_since: None };
        }
        match self.state {
            State::Open { until } => Err(until),
            State::HalfOpen { probing_since: Some(since) } if since + PROBE_TIMEOUT > now => Err(since + PROBE_TIMEOUT),
            State::Closed | State::HalfOpen { .. } => Ok(()),
        }
    }

    /// Records a sent request. Call it only after [`Self::check`].
    pub(crate) fn sent(&mut self, now: Instant) {
        if let State::HalfOpen { probing_since } = &mut self.state {
            *probing_since = Some(now);
        }
    }

    /// Resets the breaker, because the failing target was replaced.
    pub(crate) fn reset(&mut self, now: Instant) {
        *self = Self::new(self.policy, now);
    }

    /// Records a success. Returns whether it closed the breaker.
    pub(crate) fn succeeded(&mut self, now: Instant) -> bool {
        self.responses.now(now).good += 1;
        self.failures_in_a_row = 0;
        let closes = matches!(self.state, State::HalfOpen { .. });
        if closes {
            self.reset(now);
        }
        closes
    }

    /// Records an error or a missing response. Returns whether it opened the breaker.
    pub(crate) fn failed(&mut self, failure: Failure, now: Instant, random: u64) -> bool {
        self.responses.now(now).bad += 1;
        if failure == Failure::Hard {
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        }

        let opens = match self.state {
            State::Closed => self.failures_in_a_row >= self.policy.consecutive_failures || self.share_is_bad(),
            // Only a probe sent since the breaker opened shows the current state.
            State::HalfOpen { probing_since } => probing_since.is_some(),
            State::Open { .. } => false,
        };

        if opens {
            let until = now + self.time_open(random);
            self.openings_in_a_row = self.openings_in_a_row.saturating_add(1);
            self.state = State::Open { until };
        }
        opens
    }

    fn share_is_bad(&self) -> bool {
        let sum =
            |of: fn(&Responses) -> u32| self.responses.slots().iter().map(|slot| u64::from(of(slot))).sum::<u64>();
        let good = sum(|slot| slot.good);
        let bad = sum(|slot| slot.bad);
        let all = good + bad;
        all >= u64::from(self.policy.min_responses.max(1)) && bad * 100 >= all * u64::from(self.policy.failure_percent)
    }

    /// Between three quarters and all of the backoff, so that many clients do not probe at the same time.
    fn time_open(&self, random: u64) -> Duration {
        let backoff = Backoff::new(self.policy.open_min, self.policy.open_max);
        let whole = backoff.after(self.openings_in_a_row.min(DOUBLINGS_MAX)).delay();
        whole - jitter(whole / 4, random)
    }
}

#[cfg(test)]
mod tests;
