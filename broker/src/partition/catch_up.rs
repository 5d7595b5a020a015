//! Throttles catch-up reads in favour of live publishes. Otherwise a consumer that reads gigabytes of history would
//! take CPU and disk from producers waiting for acknowledgements. Pure: the caller supplies the time.
//!
//! While records are being published, all catch-up readers together read for `LIVE_PERCENT` of the time; the resulting
//! throughput depends on the machine. If the publish rate is higher than that, they may read `CATCH_UP` times the
//! publish rate, so that a lagging consumer does catch up. Reads are not throttled without live publishes, and reads
//! from memory are never throttled.
//!
//! Invariant: a reader's delay is at most the cost of its own and the other readers' reads, and other readers can delay
//! it only briefly.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Share of the time spent on catch-up reads while records are being published.
const LIVE_PERCENT: u32 = 10;
/// Bytes of catch-up reads allowed per byte published, however long they take.
const CATCH_UP: u64 = 2;
/// The longest delay that other readers can cause. With a thousand partitions, each read takes as long as all
/// concurrent reads together, so the summed cost far exceeds the real one.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// Publishing counts as live for this long after the last record. Also the shortest window for measuring the rate.
const LIVE_FOR: Duration = Duration::from_millis(250);

/// Schedules the catch-up reads of all readers on a node.
#[derive(Debug, Default)]
pub struct CatchUpThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Record bytes published as of the last read. The journal's own writes do not count: they continue for a while
    /// after a burst, and would throttle readers needlessly.
    written: u64,
    /// When `written` last changed.
    written_at: Option<Instant>,
    /// The start of the rate window, and `written` at that time.
    window: Option<(Instant, u64)>,
    /// Bytes published per second.
    rate: u64,
    /// When the cost of all reads so far is paid off.
    free_at: Option<Instant>,
}

impl State {
    fn note(&mut self, now: Instant, written: u64) {
        if written != std::mem::replace(&mut self.written, written) {
            self.written_at = Some(now);
        }
        let (since, before) = *self.window.get_or_insert((now, written));
        let took = now.saturating_duration_since(since);
        if took >= LIVE_FOR {
            self.rate = (written.saturating_sub(before) as f64 / took.as_secs_f64()) as u64;
            self.window = Some((now, written));
        }
    }
}

impl CatchUpThrottle {
    /// Records a catch-up read of `bytes` that lasted `took` and finished at `now`. Returns how long the reader should
    /// wait before its next read. `written` is the total of record bytes published since the node started.
    pub fn delay_after_read(&self, now: Instant, took: Duration, bytes: u64, written: u64) -> Duration {
        let mut state = self.0.lock();
        state.note(now, written);
        let is_live = state.written_at.is_some_and(|at| now.saturating_duration_since(at) < LIVE_FOR);
        if !is_live {
            state.free_at = None;
            return Duration::ZERO;
        }
        let started = now.checked_sub(took).unwrap_or(now);
        let by_time = took * (100 / LIVE_PERCENT);
        let by_bytes = Duration::from_secs_f64(bytes as f64 / (CATCH_UP * state.rate).max(1) as f64);
        let own = by_time.min(by_bytes);
        let free_at = state.free_at.map_or(started, |at| at.max(started)) + own;
        let free_at = free_at.min(now + DELAY_MAX.max(own));
        state.free_at = Some(free_at);
        free_at.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: Duration = Duration::from_millis(1);
    const MIB: u64 = 1 << 20;

    #[test]
    fn reads_are_not_delayed_without_publishes() {
        let (throttle, zero) = (CatchUpThrottle::default(), Instant::now());
        assert_eq!(throttle.delay_after_read(zero, READ, MIB, 0), Duration::ZERO);
        assert!(throttle.delay_after_read(zero, READ, MIB, 7) > Duration::ZERO);
        assert!(
            throttle.delay_after_read(zero + LIVE_FOR / 2, READ, MIB, 7) > Duration::ZERO,
            "a recent publish counts as live"
        );
        assert_eq!(throttle.delay_after_read(zero + LIVE_FOR, READ, MIB, 7), Duration::ZERO);
    }

    /// Models a thousand partitions whose reads are slow because they all run at once.
    #[test]
    fn the_delay_is_capped() {
        let (throttle, zero) = (CatchUpThrottle::default(), Instant::now());
        let delays = (1..=1_000).map(|written| throttle.delay_after_read(zero + READ, READ * 20, MIB, written));
        assert_eq!(delays.max(), Some(DELAY_MAX));
    }

    /// Counts the reads of 1 ms and 1 MiB that fit into one second at the given publish rate.
    fn reads_in_a_second(readers: usize, written_per_ms: u64) -> usize {
        let (throttle, zero) = (CatchUpThrottle::default(), Instant::now());
        let written = |now: Instant| written_per_ms * (now - zero).as_millis() as u64;
        // The rate is known from the second sample on.
        for at in [zero, zero + LIVE_FOR] {
            throttle.delay_after_read(at, Duration::ZERO, 0, written(at));
        }
        let begin = zero + LIVE_FOR;
        let mut next = vec![begin; readers];
        let mut reads = 0;
        loop {
            let reader = (0..readers).min_by_key(|&reader| next[reader]).expect("a reader");
            let now = next[reader] + READ;
            if now > begin + Duration::from_secs(1) {
                return reads;
            }
            reads += 1;
            next[reader] = now + throttle.delay_after_read(now, READ, MIB, written(now));
        }
    }

    #[test]
    fn all_readers_together_read_a_tenth_of_the_time() {
        for readers in [1, 3, 10] {
            let reads = reads_in_a_second(readers, 1 << 10);
            assert!((90..=110).contains(&reads), "{readers} readers: {reads} reads of 1 ms in a second");
        }
    }

    /// A tenth of the time gives 100 MiB/s here, while 200 MiB/s are published.
    #[test]
    fn a_lagging_reader_catches_up() {
        for readers in [1, 3] {
            let reads = reads_in_a_second(readers, 200 * MIB / 1000);
            assert!((380..=420).contains(&reads), "{readers} readers: {reads} reads of 1 MiB in a second");
        }
    }
}
