//! `pub --rate`: spaces records evenly. Time that a slow input or an outage has taken is not made up in a burst.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The delay that is made up. Timers are coarser than the interval of a high rate.
const CATCH_UP: Duration = Duration::from_millis(20);

/// Parses records per second into the time between two records.
pub(super) fn interval(text: &str) -> Result<Duration, &'static str> {
    let rate = text.strip_suffix("/s").unwrap_or(text).parse::<f64>().ok().filter(|rate| (1e-5..=1e9).contains(rate));
    rate.map(|rate| Duration::from_secs_f64(rate.recip())).ok_or("write records per second, such as 100 or 0.5")
}

pub(super) struct Pace {
    interval: Option<Duration>,
    /// When the next record is due; `None` before the first.
    due: Option<Instant>,
}

impl Pace {
    pub(super) fn new(interval: Option<Duration>) -> Self {
        Self { interval, due: None }
    }

    /// Waits for the next record's turn. Cancel safe.
    pub(super) async fn wait(&mut self) {
        let Some(interval) = self.interval else { return };
        let now = Instant::now();
        let due = self.due.filter(|due| *due + CATCH_UP >= now).unwrap_or(now);

        if due > now {
            sleep_until(due).await;
        }
        self.due = Some(due + interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_positive_number() {
        assert_eq!(["4", "0.5", "4/s"].map(interval), [250, 2_000, 250].map(|ms| Ok(Duration::from_millis(ms))));
        assert!(["0", "-1", "NaN", "inf", "1s", ""].iter().all(|text| interval(text).is_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn records_are_spaced_and_a_pause_is_not_made_up() {
        let mut pace = Pace::new(Some(Duration::from_millis(100)));
        for _ in 0..2 {
            let start = Instant::now();
            for _ in 0..4 {
                pace.wait().await;
            }
            assert_eq!(start.elapsed(), Duration::from_millis(300));
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
    }
}
