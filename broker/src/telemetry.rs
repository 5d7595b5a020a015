//! What the log is told of things that anybody can make happen as often as they like: one line in a while, with how many
//! there were. Pure: the time is given.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Between two lines about the same thing.
const EVERY: Duration = Duration::from_secs(10);

/// One kind of such things.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    told: Option<Instant>,
    /// Since then.
    untold: u64,
}

impl LogRateLimiter {
    /// Notes that it has happened; how often since the last line, if it is time for another one.
    pub fn note(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        state.untold += 1;
        if state.told.is_some_and(|told| now.saturating_duration_since(told) < EVERY) {
            return None;
        }
        state.told = Some(now);
        Some(std::mem::take(&mut state.untold))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_a_line_in_a_while_that_counts_all_of_it() {
        let (seldom, zero) = (LogRateLimiter::default(), Instant::now());
        let told: Vec<u64> =
            (0..25_000).filter_map(|number| seldom.note(zero + Duration::from_millis(number))).collect();
        assert_eq!(told, [1, 10_000, 10_000]);
    }
}
