//! Rates over the last few samples.

use std::collections::VecDeque;

/// What `N` counters have counted in each of the last `SAMPLES` intervals.
#[derive(Debug)]
pub(super) struct RateWindow<const N: usize, const SAMPLES: usize> {
    totals: [u64; N],
    /// The seconds of each interval, and its counts.
    intervals: VecDeque<(f64, [u64; N])>,
}

impl<const N: usize, const SAMPLES: usize> Default for RateWindow<N, SAMPLES> {
    fn default() -> Self {
        Self { totals: [0; N], intervals: VecDeque::new() }
    }
}

impl<const N: usize, const SAMPLES: usize> RateWindow<N, SAMPLES> {
    /// Ends an interval with the counters at `totals`. Returns what they have counted in it.
    pub(super) fn sample(&mut self, seconds: f64, totals: [u64; N]) -> [u64; N] {
        let before = std::mem::replace(&mut self.totals, totals);
        let counts = std::array::from_fn(|at| totals[at].saturating_sub(before[at]));
        self.push(seconds, counts);
        counts
    }

    /// Ends an interval with these counts.
    pub(super) fn push(&mut self, seconds: f64, counts: [u64; N]) {
        if self.intervals.len() == SAMPLES {
            self.intervals.pop_front();
        }
        self.intervals.push_back((seconds, counts));
    }

    /// The counts per second.
    pub(super) fn rates(&self) -> [f64; N] {
        let seconds = self.intervals.iter().map(|(seconds, _)| seconds).sum();
        per_second(self.intervals.iter().fold([0; N], |all, (_, counts)| sum(all, *counts)), seconds)
    }
}

pub(super) fn sum<const N: usize>(a: [u64; N], b: [u64; N]) -> [u64; N] {
    std::array::from_fn(|at| a[at].saturating_add(b[at]))
}

pub(super) fn per_second<const N: usize>(counts: [u64; N], seconds: f64) -> [f64; N] {
    counts.map(|count| if seconds > 0.0 { count as f64 / seconds } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_the_mean_of_the_last_intervals_whatever_their_length() {
        let mut window = RateWindow::<1, 2>::default();
        assert_eq!(window.rates(), [0.0]);
        let rates = [(1.0, 10), (3.0, 80), (1.0, 80), (1.0, 80)].map(|(seconds, total)| {
            window.sample(seconds, [total]);
            window.rates()[0]
        });
        assert_eq!(rates, [10.0, 20.0, 17.5, 0.0]);
    }
}
