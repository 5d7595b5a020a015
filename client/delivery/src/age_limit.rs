//! Shortens the delay before a redelivery, so that the record returns before retention removes it. Pure.
//!
//! A record that keeps failing returns at ever shorter intervals. So it uses up its deliveries and becomes a dead letter,
//! which keeps it.
//!
//! Retention goes by the time at which the leader stored a record, and a reader does not get that time. The record's
//! timestamp stands in for it, or else its first delivery.

use std::time::Duration;

/// A shortened delay ends early by this fraction of the limit. The handler needs time, and a postponed record may be
/// late by a thirty-second of its delay.
const MARGIN_DIVISOR: u32 = 10;
/// A release uses up no delivery, so its redeliveries need a pause.
const DELAY_MIN: Duration = Duration::from_millis(100);

/// The age at which a topic's retention removes records. The default is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AgeLimit(pub Option<Duration>);

impl AgeLimit {
    /// The part of `delay` that a record may wait. `first_ms` is the time of its first delivery, or 0 if that is unknown.
    pub fn shorten(self, delay: Duration, timestamp_ms: i64, first_ms: i64, now_ms: i64) -> Duration {
        let Some(limit) = self.0 else { return delay };
        let margin = limit / MARGIN_DIVISOR;
        let time_left = |stored_ms: i64| {
            let age = Duration::from_millis(now_ms.saturating_sub(stored_ms).max(0).unsigned_abs());
            limit.checked_sub(age).filter(|left| !left.is_zero())
        };

        // A record that has outlived its timestamp's limit was stored later, as in a backfill.
        let first_ms = if first_ms > 0 { first_ms } else { now_ms };
        let left = time_left(timestamp_ms.min(first_ms)).or_else(|| time_left(first_ms));
        let longest = left.map_or(margin, |left| left.saturating_sub(margin).max(left / 2));
        delay.min(longest.max(DELAY_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_ends_before_the_limit() {
        let limit = AgeLimit(Some(Duration::from_secs(100)));
        let now_ms = 1_000_000;
        for (what, delay_ms, timestamp_age_ms, first_age_ms, want_ms) in [
            ("a short delay", 5_000, 20_000, 0, 5_000),
            ("a new record", 500_000, 0, 0, 90_000),
            ("a delay below the limit, for an old record", 50_000, 60_000, 0, 30_000),
            ("within the margin", 50_000, 92_000, 50_000, 4_000),
            ("the last moment", 50_000, 99_990, 50_000, 100),
            ("no delay", 0, 99_990, 50_000, 0),
            ("a timestamp in the future", 500_000, -900_000, 30_000, 60_000),
            ("a backfill", 50_000, 900_000, 0, 50_000),
            ("a backfill with a long delay", 500_000, 900_000, 30_000, 60_000),
            ("retention is late", 500_000, 900_000, 200_000, 10_000),
        ] {
            let delay = Duration::from_millis(delay_ms);
            let shortened = limit.shorten(delay, now_ms - timestamp_age_ms, now_ms - first_age_ms, now_ms);
            assert_eq!(shortened, Duration::from_millis(want_ms), "{what}");
        }
        assert_eq!(AgeLimit::default().shorten(Duration::MAX, 0, 0, now_ms), Duration::MAX);
    }
}
