//! How long rate limits have delayed the batches of one stream. Pure.
//!
//! The producer slows down when a limit delays its batches, but must not do so for a slow network. So a broker reports
//! the delay in a *notice*: an extra message before the batch's response, with the same correlation id.

use std::{collections::BTreeMap, time::Duration};

/// A broker has at most this many requests of a stream without a response.
const NOTICES_MAX: usize = 4096;

/// The broker's notices that wait for their response, by correlation.
#[derive(Debug, Default)]
pub(crate) struct ThrottleTimes(BTreeMap<u64, Duration>);

impl ThrottleTimes {
    pub(crate) fn add_notice(&mut self, correlation: u64, throttle_time: Duration) {
        if self.0.len() < NOTICES_MAX {
            self.0.insert(correlation, throttle_time);
        }
    }

    /// Takes the throttle time of a response. It is at most `latency`, which only a stored batch has.
    pub(crate) fn take(&mut self, correlation: u64, latency: Option<Duration>) -> Option<Duration> {
        // The notice is removed even without a latency, or the notices of refused batches would pile up.
        let reported = self.0.remove(&correlation).unwrap_or_default();
        latency.map(|latency| reported.min(latency))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reported_part_of_a_latency_counts() {
        let ms = Duration::from_millis;
        let mut times = ThrottleTimes::default();
        times.add_notice(2, ms(300));
        times.add_notice(3, ms(2_000));

        let found = [(1, 900), (2, 5_000), (3, 1_400)].map(|(id, latency)| times.take(id, Some(ms(latency))));
        assert_eq!(found, [0, 300, 1_400].map(|want| Some(ms(want))));
    }
}
