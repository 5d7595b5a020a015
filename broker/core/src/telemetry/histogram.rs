//! A histogram of durations with buckets at powers of two. An observation is two atomic additions; the histogram of
//! `prometheus-client` would take a lock and search its buckets.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

const BUCKETS: usize = 32;
/// The exported bounds, as powers of two microseconds: 64 µs to 16.8 s.
const EXPORTED: std::ops::RangeInclusive<usize> = 6..=24;

/// Counts durations.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

/// The state of a histogram at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistogramSnapshot {
    /// Element `n` counts the durations of at most 2^n microseconds that no earlier element counts.
    pub(crate) counts: [u64; BUCKETS],
    pub(crate) sum_us: u64,
}

impl Histogram {
    pub(crate) fn observe(&self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        // The base-2 logarithm, rounded up.
        let bucket = (u64::BITS - us.saturating_sub(1).leading_zeros()) as usize;
        self.counts[bucket.min(BUCKETS - 1)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        HistogramSnapshot { counts, sum_us: self.sum_us.load(Relaxed) }
    }
}

impl HistogramSnapshot {
    /// Each exported bound in seconds, with the number of durations between it and the previous bound.
    pub(super) fn buckets(&self) -> Vec<(f64, u64)> {
        let first = *EXPORTED.start();
        let last = *EXPORTED.end();
        let count = |power| if power == first { self.counts[..=first].iter().sum() } else { self.counts[power] };
        let finite = EXPORTED.map(|power| (f64::from(1_u32 << power) / 1e6, count(power)));
        finite.chain([(f64::INFINITY, self.counts[last + 1..].iter().sum())]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_under_the_first_bound_that_is_not_below_it() {
        for (us, bound) in [
            (0, 0.000_064),
            (64, 0.000_064),
            (65, 0.000_128),
            (1_000, 0.001_024),
            (1 << 24, 16.777_216),
            ((1 << 24) + 1, f64::INFINITY),
            (u64::MAX, f64::INFINITY),
        ] {
            let histogram = Histogram::default();
            histogram.observe(Duration::from_micros(us));
            let filled: Vec<_> = histogram.snapshot().buckets().into_iter().filter(|(_, count)| *count > 0).collect();
            assert_eq!((filled, histogram.snapshot().sum_us), (vec![(bound, 1)], us), "{us} µs");
        }
    }
}
