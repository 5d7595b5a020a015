//! The brokers' time, which all clients share whatever their own clocks show. Brokers report it when a client connects,
//! and to group members with every heartbeat. Pure: the caller supplies the clocks.
//!
//! ```text
//!  client:  sent ............. received      at `received`, the broker's clock is between the stamp
//!  broker:          stamped                  and the stamp + (received - sent)
//! ```
//! Invariant: between two responses, time advances with the monotonic clock, so a wall clock jump has no effect.

use std::time::Duration;

use tokio::time::Instant;

/// If the clocks differ by less than this, the local one is used, because it is steadier.
const TOLERANCE_MS: i64 = 500;

/// A point in time on the monotonic clock and in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    at: Instant,
    unix_ms: i64,
}

/// The time as the brokers see it.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    anchor: Option<Anchor>,
    ahead_ms: i64,
}

impl ClusterClock {
    /// Milliseconds since the Unix epoch by the brokers' clock, as far as it is known.
    pub(crate) fn unix_ms(&self, now: Instant, own_ms: i64) -> i64 {
        let Some(Anchor { at, unix_ms }) = self.anchor else { return own_ms };
        unix_ms.saturating_add(millis(now.saturating_duration_since(at)))
    }

    /// As [`Self::unix_ms`], for callers that rarely get the brokers' time: uses the local wall clock unless it was
    /// found to be wrong.
    pub(crate) fn unix_ms_unless_wrong(&self, now: Instant, own_ms: i64) -> i64 {
        if self.ahead_ms == 0 { own_ms } else { self.unix_ms(now, own_ms) }
    }

    /// How far the local wall clock is ahead of the brokers', in milliseconds; 0 within the tolerance.
    pub(crate) fn ahead_ms(&self) -> i64 {
        self.ahead_ms
    }

    /// Records a broker's time from a response that took `round_trip`. Returns `true` if the local clock has just been
    /// found to be wrong.
    pub(crate) fn observe(&mut self, broker_ms: i64, now: Instant, own_ms: i64, round_trip: Duration) -> bool {
        let was_wrong = self.ahead_ms != 0;
        let latest_ms = broker_ms.saturating_add(millis(round_trip));
        let ours_is_good =
            own_ms >= broker_ms.saturating_sub(TOLERANCE_MS) && own_ms <= latest_ms.saturating_add(TOLERANCE_MS);
        let unix_ms = if ours_is_good {
            own_ms
        } else {
            // The possible value nearest to the local clock.
            own_ms.clamp(broker_ms, latest_ms)
        };

        self.ahead_ms = own_ms.saturating_sub(unix_ms);
        self.anchor = Some(Anchor { at: now, unix_ms });
        self.ahead_ms != 0 && !was_wrong
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn an_hour_off_is_noticed_once_and_corrected() {
        let mut clock = ClusterClock::default();
        let now = Instant::now();
        assert_eq!(clock.unix_ms(now, 77), 77, "nothing is known yet");
        let trip = Duration::from_millis(20);
        assert!(!clock.observe(1_000_000, now, 1_000_300, trip));
        assert_eq!((clock.unix_ms(now, 0), clock.ahead_ms()), (1_000_300, 0), "the local clock is accurate");
        for off in [HOUR_MS, -HOUR_MS] {
            let own_ms = 1_000_000 + off;
            assert!(clock.observe(1_000_000, now, own_ms, trip));
            assert!(!clock.observe(1_000_000, now, own_ms, trip), "reported once");
            let found = clock.unix_ms(now, own_ms);
            assert!((1_000_000..=1_000_020).contains(&found), "{found}");
            assert!((clock.ahead_ms() - off).abs() <= 20);
            assert!(!clock.observe(1_000_000, now, 1_000_000, trip));
        }
    }

    #[test]
    fn a_wall_clock_jump_between_responses_has_no_effect() {
        let mut clock = ClusterClock::default();
        let now = Instant::now();
        clock.observe(5000, now, 5000, Duration::ZERO);
        let later = now + Duration::from_secs(2);
        assert_eq!(clock.unix_ms(later, 5000 + HOUR_MS), 7000);
        assert_eq!(clock.unix_ms_unless_wrong(later, 6900), 6900);
        clock.observe(5000, now, HOUR_MS, Duration::ZERO);
        assert_eq!(clock.unix_ms_unless_wrong(later, 6900), 7000, "the local clock was corrected meanwhile");
    }

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn the_time_stays_within_what_the_response_allows(
            broker_ms in prop_oneof![any::<i64>(), -2000..2000_i64],
            own_ms in prop_oneof![any::<i64>(), -2000..2000_i64],
            trip_ms in prop_oneof![0..=i64::MAX, 0..2000_i64],
            later_ms: u32,
        ) {
            let mut clock = ClusterClock::default();
            let now = Instant::now();
            let is_wrong = clock.observe(broker_ms, now, own_ms, Duration::from_millis(trip_ms.cast_unsigned()));
            let found_ms = clock.unix_ms(now, own_ms);

            let possible = i128::from(broker_ms)..=i128::from(broker_ms) + i128::from(trip_ms);
            let nearest = i128::from(own_ms).clamp(*possible.start(), *possible.end());
            prop_assert_eq!(is_wrong, nearest.abs_diff(own_ms.into()) > TOLERANCE_MS as u128);
            prop_assert_eq!(i128::from(found_ms), if is_wrong { nearest } else { own_ms.into() });

            let later = now + Duration::from_millis(later_ms.into());
            prop_assert_eq!(clock.unix_ms(later, own_ms), found_ms.saturating_add(later_ms.into()));
        }
    }
}
