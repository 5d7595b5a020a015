//! Counts numbered events that should each happen once and on time, and measures how late they are.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};

/// The events that are expected, and those that have happened.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Events that were due before this time are left from an earlier measurement.
    from: Duration,
    seen: Vec<bool>,
    lateness: Vec<Duration>,
    early: u64,
    repeated: u64,
}

impl Tally {
    /// Expects the events `0..count`, which are due at `from` or later.
    pub(super) fn expect_events(&mut self, count: u64, from: Duration) {
        self.from = from;
        self.seen = vec![false; count as usize];
    }

    /// Counts an event. Both times count from the Unix epoch.
    pub(super) fn note(&mut self, number: usize, due: Duration, at: Duration) {
        self.early += u64::from(at < due);
        if due < self.from {
            return;
        }
        let Some(seen) = self.seen.get_mut(number) else { return };
        if *seen {
            self.repeated += 1;
        } else {
            *seen = true;
            self.lateness.push(at.saturating_sub(due));
        }
    }

    pub(super) fn missing(&self) -> usize {
        self.seen.len() - self.lateness.len()
    }

    pub(super) fn text(&mut self) -> String {
        self.lateness.sort_unstable();
        let count = self.lateness.len();
        let ms = |percent: usize| {
            let rank = (count * percent).div_ceil(100).saturating_sub(1);
            self.lateness.get(rank).map_or(f64::NAN, |late| late.as_secs_f64() * 1e3)
        };
        format!("{count} late by p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms", ms(50), ms(99), ms(100))
    }

    /// Fails if an event was early, missing or repeated.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let missing = self.missing() as u64;
        let wrong = self.early + missing + self.repeated;
        ensure!(wrong == 0, "{} early, {missing} missing, {} repeated", self.early, self.repeated);
        Ok(())
    }
}

/// The time since the Unix epoch.
pub(super) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The time `ahead` from now, in whole milliseconds as a record's header has it.
pub(super) fn time_in(ahead: Duration) -> Duration {
    Duration::from_millis((now() + ahead).as_millis() as u64)
}

/// Parses the number in a key or a value.
pub(super) fn number_in(text: &[u8]) -> anyhow::Result<usize> {
    std::str::from_utf8(text)?.parse::<usize>().context("a record is not from this tool")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each event is its number, and the seconds at which it was due and has happened.
    fn tally_of(events: &[(usize, u64, u64)]) -> Tally {
        let mut tally = Tally::default();
        tally.expect_events(2, Duration::from_secs(10));
        for &(number, due, at) in events {
            tally.note(number, Duration::from_secs(due), Duration::from_secs(at));
        }
        tally
    }

    #[test]
    fn events_of_an_earlier_measurement_do_not_count() {
        let mut tally = tally_of(&[(0, 5, 9), (1, 10, 12), (0, 11, 12)]);
        assert!(tally.check().is_ok());
        assert_eq!(tally.text(), "2 late by p50 1000.0 ms, p99 2000.0 ms, max 2000.0 ms");
    }

    #[test]
    fn early_missing_and_repeated_events_fail() {
        let error = tally_of(&[(0, 11, 10), (0, 11, 12)]).check().expect_err("three faults");
        assert_eq!(error.to_string(), "1 early, 1 missing, 1 repeated");
    }
}
