//! Exponential backoff between failed repairs, kept separately for each range of entries.

use std::ops::Range;
use std::time::{Duration, Instant};

/// Between two attempts for the same entries, when the last one was in vain: at first, and at most.
const DELAY_MIN: Duration = Duration::from_secs(1);

const DELAY_MAX: Duration = Duration::from_secs(60);

/// Entries that were looked after in vain.
#[derive(Debug)]
struct FailedRepair {
    indexes: Range<u64>,
    at: Instant,
    delay: Duration,
}

/// How a group's mending went. What can't be mended now must not keep anything else from it.
#[derive(Debug, Default)]
pub(crate) struct RepairBackoff(Vec<FailedRepair>);

impl RepairBackoff {
    pub(crate) fn is_too_soon(&self, index: u64) -> bool {
        self.0.iter().any(|failed| failed.indexes.contains(&index) && failed.at.elapsed() < failed.delay)
    }

    pub(crate) fn record(&mut self, attempted: Range<u64>, succeeded: bool) {
        let overlaps =
            |failed: &FailedRepair| failed.indexes.start < attempted.end && attempted.start < failed.indexes.end;
        let before =
            self.0.iter().filter(|failed| overlaps(failed)).map(|failed| failed.delay).max().unwrap_or_default();
        self.0.retain(|failed| !overlaps(failed));
        if !succeeded {
            let delay = (before * 2).clamp(DELAY_MIN, DELAY_MAX);
            self.0.push(FailedRepair { indexes: attempted, at: Instant::now(), delay });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_has_keeps_nothing_else_from_being_mended() {
        let mut backoff = RepairBackoff::default();
        backoff.record(5..6, false);
        backoff.record(20..40, false);
        assert_eq!(
            [4, 5, 6, 20, 39, 40].map(|index| backoff.is_too_soon(index)),
            [false, true, false, true, true, false]
        );
        backoff.record(20..40, false);
        backoff.record(30..31, true);
        assert!(!backoff.is_too_soon(20) && backoff.is_too_soon(5));
        backoff.record(5..6, false);
        assert_eq!(backoff.0.iter().map(|failed| failed.delay).collect::<Vec<_>>(), [2 * DELAY_MIN]);
    }
}
