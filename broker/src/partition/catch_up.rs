//! Reading history gives way to live records: a consumer that catches up on gigabytes would otherwise take the cores and
//! the disk from those who wait for acknowledgements. Pure: the time is given.
//!
//! While records come in, all readers of history together read for `LIVE_PERCENT` of the time; the bytes that this gives
//! follow from how fast the machine reads. Where more comes in than that, they may read `CATCH_UP` times as much as
//! comes in: who lags behind must not lag behind for ever. Without live records they are not held back, and whoever reads
//! what is still in memory never is.
//!
//! Invariant: a reader is held back for no longer than its own reads and those of the others have earned, and not for long by theirs.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Part of the time that history is read while records come in.
const LIVE_PERCENT: u32 = 10;
/// Bytes of history for each byte that comes in, whatever time that takes.
const CATCH_UP: u64 = 2;
/// No reader is held back for longer by what others have read: of a thousand partitions each read takes as long as all those at
/// the same time, and what they would owe together is more than anybody has read.
const REST_MAX: Duration = Duration::from_millis(500);
/// Records count as coming in for so long after the last one; the rate is measured over at least as long.
const LIVE_FOR: Duration = Duration::from_millis(250);

/// When history may be read next, for all readers of a node.
#[derive(Debug, Default)]
pub struct CatchUpThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Bytes of records that had come in at the last look. What the journal writes for itself is none: after a burst it does
    /// so for a while, and readers would be held back for nothing.
    written: u64,
    /// When they had grown last.
    written_at: Option<Instant>,
    /// Since when the rate is measured, and the bytes then.
    window: Option<(Instant, u64)>,
    /// Bytes that came in within a second.
    rate: u64,
    /// When all reads until now are made up for.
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
    /// Notes a read of so many bytes of history that took so long and ended now, with `written` bytes of records that have come in
    /// since the node began; how long its reader should wait before its next one.
    pub fn rest(&self, now: Instant, took: Duration, bytes: u64, written: u64) -> Duration {
        let mut state = self.0.lock();
        state.note(now, written);
        let is_live = state.written_at.is_some_and(|at| now.saturating_duration_since(at) < LIVE_FOR);
        if !is_live {
            state.free_at = None;
            return Duration::ZERO;
        }
        let began = now.checked_sub(took).unwrap_or(now);
        let by_time = took * (100 / LIVE_PERCENT);
        let by_bytes = Duration::from_secs_f64(bytes as f64 / (CATCH_UP * state.rate).max(1) as f64);
        let own = by_time.min(by_bytes);
        let free_at = state.free_at.map_or(began, |at| at.max(began)) + own;
        let free_at = free_at.min(now + REST_MAX.max(own));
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
    fn nobody_rests_while_nothing_comes_in() {
        let (pace, zero) = (CatchUpThrottle::default(), Instant::now());
        assert_eq!(pace.rest(zero, READ, MIB, 0), Duration::ZERO);
        assert!(pace.rest(zero, READ, MIB, 7) > Duration::ZERO);
        assert!(pace.rest(zero + LIVE_FOR / 2, READ, MIB, 7) > Duration::ZERO, "a moment ago is live");
        assert_eq!(pace.rest(zero + LIVE_FOR, READ, MIB, 7), Duration::ZERO);
    }

    /// As where each of a thousand partitions is read for a long time, because all of them are.
    #[test]
    fn nobody_rests_for_long() {
        let (pace, zero) = (CatchUpThrottle::default(), Instant::now());
        let rests = (1..=1_000).map(|written| pace.rest(zero + READ, READ * 20, MIB, written));
        assert_eq!(rests.max(), Some(REST_MAX));
    }

    /// Reads of 1 ms and 1 MiB within a second, while so many bytes are written in each millisecond.
    fn reads_in_a_second(readers: usize, written_per_ms: u64) -> usize {
        let (pace, zero) = (CatchUpThrottle::default(), Instant::now());
        let written = |now: Instant| written_per_ms * (now - zero).as_millis() as u64;
        // The rate is known from the second look on.
        for at in [zero, zero + LIVE_FOR] {
            pace.rest(at, Duration::ZERO, 0, written(at));
        }
        let begin = zero + LIVE_FOR;
        let mut next = vec![begin; readers];
        let mut reads = 0;
        loop {
            let who = (0..readers).min_by_key(|&who| next[who]).expect("a reader");
            let now = next[who] + READ;
            if now > begin + Duration::from_secs(1) {
                return reads;
            }
            reads += 1;
            next[who] = now + pace.rest(now, READ, MIB, written(now));
        }
    }

    #[test]
    fn all_readers_together_read_a_tenth_of_the_time() {
        for readers in [1, 3, 10] {
            let reads = reads_in_a_second(readers, 1 << 10);
            assert!((90..=110).contains(&reads), "{readers} readers: {reads} reads of 1 ms in a second");
        }
    }

    /// A tenth of the time gives 100 MiB a second here, and 200 MiB come in.
    #[test]
    fn who_lags_behind_catches_up() {
        for readers in [1, 3] {
            let reads = reads_in_a_second(readers, 200 * MIB / 1000);
            assert!((380..=420).contains(&reads), "{readers} readers: {reads} reads of 1 MiB in a second");
        }
    }
}
