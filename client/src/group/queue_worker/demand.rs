//! How many records a queue's worker leases. An application that waits gets at least one. Beyond that, the worker
//! leases *ahead* only as many as the application is expected to take within a short time, the *horizon*, because no
//! other worker can have a leased record. So a slow worker leases one at a time, and a fast one in batches. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// Long enough to hide a call with its commit, and short enough that other workers do not miss the records.
pub(super) const HORIZON: Duration = Duration::from_millis(100);
/// While calls are slow, the horizon grows to three round trips, up to this limit.
const HORIZON_MAX: Duration = Duration::from_millis(400);
/// The most that one call leases. The call and its commit cost as much as a thousand jobs.
const AHEAD_MAX: usize = 5_000;

#[derive(Debug, Default)]
pub(super) struct Demand {
    /// The application has asked for a record, and none has arrived since.
    pub(super) is_waiting: bool,
    /// When the application took a record; `None` once it has asked for the next.
    busy_since: Option<Instant>,
    /// How many records the application took recently. `busy` is the time that it spent on them. Both decay by halving.
    taken: f64,
    busy: Duration,
    /// The limit on records leased ahead. The limit grows only by what arrives, because a burst says little about the
    /// pace.
    limit: usize,
    /// The smoothed time of a call that leases without waiting.
    round_trip: Duration,
}

impl Demand {
    pub(super) fn asked(&mut self, now: Instant) {
        if let Some(since) = self.busy_since.take() {
            self.taken += 1.0;
            self.busy += now.saturating_duration_since(since);
        }
    }

    pub(super) fn took(&mut self, now: Instant) {
        self.is_waiting = false;
        self.busy_since = Some(now);
    }

    pub(super) fn arrived(&mut self, records: usize) {
        self.is_waiting = false;
        self.limit = (self.limit + records + 1).min(AHEAD_MAX);
        if self.taken >= 2.0 {
            self.taken /= 2.0;
            self.busy /= 2;
        }
    }

    pub(super) fn measured(&mut self, round_trip: Duration) {
        self.round_trip = (self.round_trip * 3 + round_trip.min(HORIZON_MAX)) / 4;
    }

    /// Notes that leased records were released because the application did not take them.
    ///
    /// Concurrent handlers take records in bursts, so this also happens at a steady pace. Starting again from one record
    /// would then leave them idle for several round trips.
    pub(super) fn overestimated(&mut self) {
        self.is_waiting = false;
        self.limit /= 2;
    }

    /// How many records to ask for, with `buffered` at hand. The buffer is refilled once three quarters are used, or
    /// once half is used if the last quarter might not outlast the call.
    pub(super) fn wanted(&self, buffered: usize, now: Instant) -> usize {
        let ahead = self.ahead(now);
        let reserve = if self.round_trip * 8 <= HORIZON { ahead / 4 } else { ahead / 2 };

        if self.is_waiting && buffered == 0 {
            ahead.max(1)
        } else if buffered <= reserve {
            ahead - buffered
        } else {
            0
        }
    }

    /// How many records to lease ahead: what the application would take within the horizon at its recent pace.
    fn ahead(&self, now: Instant) -> usize {
        let horizon = (self.round_trip * 3).clamp(HORIZON, HORIZON_MAX);
        let on_current_record = self.busy_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        if on_current_record >= horizon {
            // The application may be stuck, whatever its earlier pace.
            return 0;
        }

        // The lower bound avoids a division by zero.
        let busy_seconds = (self.busy + on_current_record).as_secs_f64().max(1e-6);
        let expected_records = self.taken * horizon.as_secs_f64() / busy_seconds;
        (expected_records as usize).min(self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The most records at hand, for an application that takes `each` for one.
    fn most_buffered(each: Duration, round_trip: Duration) -> usize {
        let mut demand = Demand::default();
        let mut now = Instant::now();
        let mut buffered = 0;
        let mut most = 0;
        (0..100).for_each(|_| demand.measured(round_trip));
        let refill = |demand: &mut Demand, buffered: &mut usize, now| {
            let wanted = demand.wanted(*buffered, now);
            if wanted > 0 {
                demand.arrived(wanted);
                *buffered += wanted;
            }
        };
        for _ in 0..5 * AHEAD_MAX {
            demand.asked(now);
            demand.is_waiting = buffered == 0;
            refill(&mut demand, &mut buffered, now);
            buffered -= 1;
            demand.took(now);
            refill(&mut demand, &mut buffered, now);
            most = most.max(buffered);
            now += each;
        }
        most
    }

    #[test]
    fn a_worker_holds_what_it_takes_within_the_horizon() {
        for (each_us, want) in [(1_000_000, 0), (101_000, 0), (51_000, 1), (9_900, 10), (1, AHEAD_MAX)] {
            assert_eq!(
                most_buffered(Duration::from_micros(each_us), Duration::ZERO),
                want,
                "{each_us} µs for a record"
            );
        }
        for (each_ms, want) in [(1_000, 0), (51, 7)] {
            assert_eq!(most_buffered(Duration::from_millis(each_ms), Duration::from_secs(1)), want, "with slow calls");
        }
    }

    #[test]
    fn a_release_halves_what_is_leased_ahead() {
        let mut demand = Demand::default();
        let now = Instant::now();
        demand.arrived(99);
        demand.took(now);
        demand.asked(now);
        assert_eq!(demand.wanted(0, now), 100);

        demand.overestimated();
        assert_eq!(demand.wanted(0, now), 50);
    }

    #[test]
    fn an_application_that_stops_asking_gets_nothing() {
        let mut demand = Demand::default();
        let now = Instant::now();
        assert_eq!(demand.wanted(0, now), 0);
        demand.arrived(100);
        for _ in 0..100 {
            demand.asked(now);
            demand.took(now);
        }
        assert_eq!([now, now + HORIZON].map(|now| demand.wanted(0, now)), [101, 0]);
    }
}
