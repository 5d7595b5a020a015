//! Throttles catch-up reads, which are those that miss the tail cache, as far as they delay publishes. Pure: the caller
//! supplies the time and the measurements.
//!
//! ```text
//!   few catch-up reads ─▶ learn the usual latency of publishes
//!   many ─┬─ publishes take much longer than usual, twice in a row ─▶ lower the limit
//!         └─ they don't ─▶ raise the limit, and lift it once readers stay far below it
//! ```
//! Invariants: the limit is at least `CATCH_UP` times the publish rate, so that a lagging consumer does catch up. No
//! reader waits longer than `DELAY_MAX`.

use std::time::{Duration, Instant};

/// How often [`CatchUpThrottle::observe`] should be called.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Bytes of catch-up reads that are always allowed for each byte published.
const CATCH_UP: f64 = 2.0;
/// The lowest limit, in bytes per second.
const LIMIT_MIN: f64 = 16.0 * 1024.0 * 1024.0;
/// The factor by which the limit rises after a sample in which publishes were not slow.
const GROWTH: f64 = 1.25;
/// The range of the factor by which the rate of reads is cut when publishes are slow.
const CUT_MIN: f64 = 1.1;
const CUT_MAX: f64 = 2.0;
/// The longest wait after one read.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// Readers may make up for a pause of this length, such as the time that a client needs for a response.
const BURST: Duration = Duration::from_millis(20);

/// How many operations have ended since the node started, and their total duration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timings {
    pub(crate) count: u64,
    pub(crate) sum_us: u64,
}

/// A node's counters at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    /// Bytes of new entries. The journal's own writes do not count, because nobody waits for them.
    pub(crate) written_bytes: u64,
    /// The entries of the groups that this node leads, from proposal to apply.
    pub(crate) commits: Timings,
    /// The journal's syncs, which are what a follower adds to a publish.
    pub(crate) syncs: Timings,
}

/// Schedules the catch-up reads of all readers on a node.
#[derive(Debug)]
pub(crate) struct CatchUpThrottle {
    /// The added latency that is always tolerated.
    tolerance_us: f64,
    last: Sample,
    /// Bytes of catch-up reads since `last`.
    read_bytes: u64,
    /// The mean latencies of commits and syncs beside few reads; 0 until they are known.
    usual_us: [f64; 2],
    was_slow: bool,
    /// In bytes per second.
    limit: Option<f64>,
    /// When the limit has covered all reads so far.
    free_at: Instant,
}

impl CatchUpThrottle {
    pub(crate) fn new(tolerance: Duration, first: Sample) -> Self {
        let tolerance_us = tolerance.as_micros() as f64;
        let free_at = first.at;
        Self { tolerance_us, last: first, read_bytes: 0, usual_us: [0.0; 2], was_slow: false, limit: None, free_at }
    }

    /// Counts a catch-up read that has just finished. Returns how long its reader must wait before the next one.
    pub(crate) fn delay_after_read(&mut self, now: Instant, bytes: u64) -> Option<Duration> {
        self.read_bytes += bytes;
        let cost = Duration::from_secs_f64(bytes as f64 / self.limit?);
        self.free_at = (self.free_at.max(now) + cost).min(now + BURST + DELAY_MAX);
        self.free_at.checked_duration_since(now + BURST)
    }

    /// Adjusts the limit to what has happened since the last sample.
    pub(crate) fn observe(&mut self, sample: Sample) {
        let last = std::mem::replace(&mut self.last, sample);
        let seconds = sample.at.saturating_duration_since(last.at).max(SAMPLE_INTERVAL).as_secs_f64();
        let read_rate = std::mem::take(&mut self.read_bytes) as f64 / seconds;
        let written_bytes = sample.written_bytes.saturating_sub(last.written_bytes);
        if written_bytes == 0 {
            // There are no publishes to protect.
            self.limit = None;
            return;
        }

        let floor = LIMIT_MIN.max(CATCH_UP * written_bytes as f64 / seconds);
        // With reads near the lowest limit, throttling could not improve the latency, so it counts as usual. The margin
        // is for reads that straddle two samples.
        let is_usual = read_rate <= floor * GROWTH;

        let latencies_us = [mean_us(last.commits, sample.commits), mean_us(last.syncs, sample.syncs)];
        let ratio_to_tolerated = self.excess(latencies_us, is_usual);
        let is_slow = ratio_to_tolerated > 1.0 && !is_usual;

        // One slow sample leaves the limit as it is, because disks also stall without a reader.
        if !is_slow {
            self.limit = self.raised_limit(read_rate);
        } else if self.was_slow {
            self.limit = Some(read_rate / ratio_to_tolerated.clamp(CUT_MIN, CUT_MAX));
        }
        self.limit = self.limit.map(|limit| limit.max(floor));
        self.was_slow = is_slow;
    }

    /// The next higher limit. `None` lifts the limit, once readers use at most half of it.
    fn raised_limit(&self, read_rate: f64) -> Option<f64> {
        let limit = self.limit?;
        (read_rate > limit / 2.0).then_some(limit * GROWTH)
    }

    /// Updates the usual latencies, and returns the highest ratio of a latency to what is tolerated.
    fn excess(&mut self, means_us: [Option<f64>; 2], is_usual: bool) -> f64 {
        let mut excess: f64 = 0.0;
        for (usual, mean) in self.usual_us.iter_mut().zip(means_us) {
            let Some(mean) = mean else { continue };
            // A far lower latency shows that the load has fallen since it was learned.
            if is_usual || mean < *usual / 2.0 {
                *usual = f64::midpoint(*usual, mean);
            }
            let tolerated_us = *usual + self.tolerance_us.max(*usual / 2.0);
            excess = excess.max(mean / tolerated_us.max(1.0));
        }
        excess
    }
}

fn mean_us(before: Timings, after: Timings) -> Option<f64> {
    let count = after.count.saturating_sub(before.count);
    (count > 0).then(|| after.sum_us.saturating_sub(before.sum_us) as f64 / count as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const MS: Duration = Duration::from_millis(1);

    /// A node that reads at most 1 MiB in each millisecond, for any reader that is not waiting.
    struct Node {
        throttle: CatchUpThrottle,
        sample: Sample,
        readers: Vec<Instant>,
        written_per_second: u64,
        is_leader: bool,
    }

    impl Node {
        /// A node whose publishes have taken 2 ms so far.
        fn new(readers: usize, written_per_second: u64, is_leader: bool) -> Self {
            let (commits, syncs) = Default::default();
            let sample = Sample { at: Instant::now(), written_bytes: 0, commits, syncs };
            let throttle = CatchUpThrottle::new(5 * MS, sample);
            let mut node = Self { throttle, sample, readers: Vec::new(), written_per_second, is_leader };
            node.run(8, |_| 2);
            node.readers = vec![sample.at; readers];
            node
        }

        /// Returns the mean read rate in MiB/s. `latency_ms` gives the publishes' latency at a read rate.
        fn run(&mut self, samples: u64, latency_ms: impl Fn(u64) -> u64) -> u64 {
            let mut total = 0;
            for _ in 0..samples {
                let mut rate = 0;
                for _ in 0..250 {
                    self.sample.at += MS;
                    let now = self.sample.at;
                    if let Some(next) = self.readers.iter_mut().find(|next| **next <= now) {
                        *next = now + self.throttle.delay_after_read(now, MIB).unwrap_or_default();
                        rate += 4;
                    }
                }
                let timings = if self.is_leader { &mut self.sample.commits } else { &mut self.sample.syncs };
                *timings = Timings { count: timings.count + 1, sum_us: timings.sum_us + 1000 * latency_ms(rate) };
                self.sample.written_bytes += self.written_per_second / 4;
                self.throttle.observe(self.sample);
                total += rate;
            }
            total / samples
        }
    }

    #[test]
    fn reads_are_not_delayed_by_publishes_that_stay_fast_or_by_one_stall() {
        let mut node = Node::new(1, MIB, true);
        assert_eq!([node.run(8, |_| 6), node.run(1, |_| 200), node.run(8, |_| 6)], [1000; 3]);
    }

    #[test]
    fn all_readers_together_get_the_rate_that_publishes_tolerate() {
        for (readers, is_leader) in [(1, true), (10, true), (3, false)] {
            let mut node = Node::new(readers, MIB, is_leader);
            let latency_ms = |rate: u64| 2 + rate / 40;
            node.run(8, latency_ms);
            let rate = node.run(40, latency_ms);
            assert!((160..=260).contains(&rate), "{readers} readers: {rate} MiB/s");
            node.written_per_second = 0;
            node.run(2, latency_ms);
            assert_eq!(node.run(4, latency_ms), 1000, "there are no publishes");
        }
    }

    #[test]
    fn the_limit_is_lifted_if_reads_are_not_the_cause() {
        let mut node = Node::new(1, MIB, true);
        assert!(node.run(60, |_| 30) < 1000);
        assert_eq!(node.run(4, |_| 30), 1000);
    }

    #[test]
    fn a_lagging_reader_catches_up() {
        let mut node = Node::new(3, 200 * MIB, true);
        let slowest = (0..20).map(|sample| node.run(1, |_| 100 << sample)).min().unwrap();
        assert!((380..=420).contains(&slowest), "{slowest} MiB/s");
    }

    #[test]
    fn the_delay_is_capped() {
        let mut node = Node::new(1, MIB, true);
        node.run(2, |_| 100);
        let delays = (0..1_000).filter_map(|_| node.throttle.delay_after_read(node.sample.at, MIB));
        assert_eq!(delays.max(), Some(DELAY_MAX));
    }
}
