//! The `throttle_time_ms` of a response that has waited for a rate limit.
//!
//! Kafka responds at once, and its clients then pause for that time (KIP-219). Here the request has done the waiting. A
//! client that paused as long again would get half of its limit.

use std::time::Duration;

/// A reported wait shows in the client's metrics. This one is within what a limit saves up while no request waits.
const REPORTED_MAX: Duration = Duration::from_millis(50);

/// The time to report after a further wait. A longer pause that a refusal has asked for stays.
pub(super) fn add(reported: Duration, waited: Duration) -> Duration {
    (reported + waited).min(REPORTED_MAX).max(reported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_not_told_to_repeat_a_long_wait() {
        for (reported, waited, want) in [(0, 0, 0), (10, 20, 30), (0, 8_000, 50), (500, 100, 500)] {
            let [reported, waited, want] = [reported, waited, want].map(Duration::from_millis);
            assert_eq!(add(reported, waited), want);
        }
    }
}
