//! Exponential backoff between failed repairs, kept separately for each range of entries.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The first delay after a failed repair. The delay doubles with each failure, up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_secs(1);

const DELAY_MAX: Duration = Duration::from_secs(60);

/// A range of entries whose repair failed.
#[derive(Debug)]
struct FailedRepair {
    indexes: Range<u64>,
    at: Instant,
    delay: Duration,
}

/// A group's failed repairs. A range that cannot be repaired now must not delay the repair of other ranges.
#[derive(Debug, Default)]
pub(crate) struct RepairBackoff(Vec<FailedRepair>);

impl RepairBackoff {
    pub(crate) fn is_too_soon(&self, index: u64) -> bool {
        self.0.iter().any(|failed| failed.indexes.contains(&index) && failed.at.elapsed() < failed.delay)
    }

    pub(crate) fn record(&mut self, attempted: Range<u64>, succeeded: bool) {
        let overlaps =
            |failed: &FailedRepair| failed.indexes.start < attempted.end && attempted.start < failed.indexes.end;
        let previous_delay =
            self.0.iter().filter(|failed| overlaps(failed)).map(|failed| failed.delay).max().unwrap_or_default();
        self.0.retain(|failed| !overlaps(failed));

        if !succeeded {
            let delay = (previous_delay * 2).clamp(DELAY_MIN, DELAY_MAX);
            self.0.push(FailedRepair { indexes: attempted, at: Instant::now(), delay });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a failure whose delay starts in the future, so that a stall can't end the delay.
    fn fail(backoff: &mut RepairBackoff, attempted: Range<u64>) {
        backoff.record(attempted, false);
        backoff.0.last_mut().unwrap().at += Duration::from_secs(3_600);
    }

    #[test]
    fn a_failed_repair_delays_only_its_own_range() {
        let mut backoff = RepairBackoff::default();
        fail(&mut backoff, 5..6);
        fail(&mut backoff, 20..40);
        assert_eq!(
            [4, 5, 6, 20, 39, 40].map(|index| backoff.is_too_soon(index)),
            [false, true, false, true, true, false]
        );
        fail(&mut backoff, 20..40);
        backoff.record(30..31, true);
        assert!(!backoff.is_too_soon(20));
        assert!(backoff.is_too_soon(5));
        fail(&mut backoff, 5..6);
        assert_eq!(backoff.0.iter().map(|failed| failed.delay).collect::<Vec<_>>(), [2 * DELAY_MIN]);
    }
}
