//! Rate limiting for log messages that clients can trigger at will: one line per interval, with the number of
//! occurrences. Pure: the caller supplies the time.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The minimum time between two lines about the same event.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits the log lines for one kind of event.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    logged: Option<Instant>,
    /// Occurrences since the last line.
    pending: u64,
}

impl LogRateLimiter {
    /// Counts an occurrence. If a line is due, returns the number of occurrences since the last line.
    pub fn note(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        state.pending += 1;
        if state.logged.is_some_and(|logged| now.saturating_duration_since(logged) < INTERVAL) {
            return None;
        }

        state.logged = Some(now);
        Some(std::mem::take(&mut state.pending))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_logs_one_line_per_interval_with_the_count() {
        let limiter = LogRateLimiter::default();
        let zero = Instant::now();
        let logged: Vec<u64> =
            (0..25_000).filter_map(|number| limiter.note(zero + Duration::from_millis(number))).collect();
        assert_eq!(logged, [1, 10_000, 10_000]);
    }
}
