//! Decides when a producer under a rate limit may accept a record. Pure: the caller supplies the time.
//!
//! The window is measured in *seconds of the limit*: at 1,000 records a second, 20 records are 0.02 seconds. An
//! *untimed* record is so small a part of the limit that it is admitted without reading the clock.
//!
//! A producer does not know how many others share its limit, so it applies two rules:
//! - it stays within the whole limit, except one on bytes with compression, where only the brokers know the size;
//! - its unfinished records fit a window, which follows the delay that the brokers report. Records then wait in `send`
//!   and not in the buffer, where their delivery timeout would run, and batches stay small.

use std::time::Duration;

use busbar_proto::policy::{PolicyRef, PolicySet, Scope};
use tokio::time::Instant;

/// How far a producer may be ahead of a limit. The brokers even that out.
const BURST: Duration = Duration::from_millis(250);
/// The window grows while limits delay records by less than this and a round trip, and shrinks otherwise. It is below
/// the time after which a partition counts as stuck.
const DELAY_TARGET: Duration = Duration::from_millis(750);
/// What a broker lets pass at once, in seconds of the limit. A larger batch waits there even if the limit is unused.
const BATCH_SECONDS: f64 = 0.2;
/// The first window and the smallest, in seconds of the limit. Hundreds of producers can start at once.
const WINDOW_FIRST: f64 = 0.02;
const WINDOW_MIN: f64 = 0.005;
/// The weight of earlier records in the average cost.
const AVERAGE_DECAY: f64 = 0.99;
/// After a record is admitted, this much of a limit needs no look at the clock: so many seconds, and so many records.
const UNTIMED_SECONDS: f64 = 0.000_1;
const UNTIMED_RECORDS_MAX: usize = 64;

/// A limit on publishing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rate {
    policy: PolicyRef,
    per_second: f64,
    counts_bytes: bool,
}

impl Rate {
    /// The limits that apply to a producer.
    pub(crate) fn find(set: &PolicySet, scope: Scope<'_>) -> Vec<Self> {
        let mut rates = Vec::new();
        for active in set.matching(scope) {
            let Some(section) = &active.policy.rate_limit else { continue };
            let byte_rate = section.publish_bytes_per_second.map(|bytes| bytes as f64);
            let limits = [(section.publish_record_rate(), false), (byte_rate, true)];

            for (limit, counts_bytes) in limits {
                let rate = |per_second| Self { policy: active.id.clone(), per_second, counts_bytes };
                rates.extend(limit.filter(|limit| *limit > 0.0).map(rate));
            }
        }
        rates
    }

    /// Whether a batch of this size should be sent instead of growing further.
    pub(crate) fn is_batch_large(&self, records: usize, bytes: usize) -> bool {
        self.seconds_for(Load { records, payload: bytes, held: 0 }) >= BATCH_SECONDS
    }

    fn seconds_for(&self, load: Load) -> f64 {
        (if self.counts_bytes { load.payload } else { load.records }) as f64 / self.per_second
    }
}

/// The size of a record, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    /// The size of the record's key and value, which is less than the brokers count.
    pub(super) payload: usize,
    /// The record's buffer space.
    pub(super) held: usize,
}

/// Where a stored batch has spent its time. Each field is a part of the field before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// From the batch's first record to the acknowledgement.
    pub(crate) total: Duration,
    /// The duration of the batch's last attempt.
    pub(crate) latency: Duration,
    /// Waiting for a limit in the broker.
    pub(crate) throttled: Duration,
}

/// A sum of records.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    records: usize,
    payload: usize,
    held: usize,
}

impl Load {
    fn plus(self, size: Size) -> Self {
        Self { records: self.records + 1, payload: self.payload + size.payload, held: self.held + size.held }
    }

    /// What [`UNTIMED_SECONDS`] of all `rates` allow.
    fn untimed_max(rates: &[Rate]) -> Self {
        let least = |counts_bytes: bool| {
            let rates = rates.iter().filter(|rate| rate.counts_bytes == counts_bytes);
            rates.map(|rate| (rate.per_second * UNTIMED_SECONDS) as usize).min().unwrap_or(usize::MAX)
        };
        Self { records: least(false).min(UNTIMED_RECORDS_MAX), payload: least(true), held: usize::MAX }
    }
}

/// Why a record has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    Until(Instant),
    /// Until a batch finishes.
    WindowFull,
}

/// The producer's options that matter here.
#[derive(Clone, Copy, Debug)]
pub(super) struct PaceOptions {
    pub(super) linger: Duration,
    pub(super) is_compressed: bool,
}

#[derive(Debug)]
pub(super) struct Pace {
    options: PaceOptions,
    /// Each limit, with the time by which that limit will have allowed all records so far.
    rates: Vec<(Rate, Instant)>,
    /// The index of the rate that the last record cost most of.
    tightest: usize,
    /// The size of the window, in seconds of the tightest rate.
    window: f64,
    /// How much of the window was in use at the last timed record. Acknowledgements that arrive together are all judged
    /// by this value.
    window_used: f64,
    /// Decaying sums over recent records. Their ratio converts buffer space to seconds of the limit.
    recent_seconds: f64,
    recent_bytes: f64,
    /// The records that [`Self::admit_untimed`] has admitted. The next timed record pays for them.
    untimed: Load,
    untimed_max: Load,
    /// Whether the last timed record was admitted.
    is_open: bool,
    /// An estimate of the buffer space of unfinished records, which the caller corrects when the window is full.
    pub(super) unfinished_bytes: usize,
}

impl Pace {
    pub(super) fn new(rates: &[Rate], options: PaceOptions, now: Instant) -> Self {
        Self {
            options,
            rates: rates.iter().map(|rate| (rate.clone(), now)).collect(),
            tightest: 0,
            window: WINDOW_FIRST + options.linger.as_secs_f64(),
            window_used: 0.0,
            recent_seconds: 0.0,
            recent_bytes: 1.0,
            untimed: Load::default(),
            untimed_max: Load::untimed_max(rates),
            is_open: false,
            unfinished_bytes: 0,
        }
    }

    pub(super) fn has_rates(&self, rates: &[Rate]) -> bool {
        self.rates.iter().map(|(rate, _)| rate).eq(rates)
    }

    /// The policy of the tightest limit.
    pub(super) fn policy(&self) -> Option<&PolicyRef> {
        self.rates.get(self.tightest).map(|(rate, _)| &rate.policy)
    }

    fn seconds_of(&self, bytes: usize) -> f64 {
        bytes as f64 * self.recent_seconds / self.recent_bytes
    }

    /// Counts a record if it is too small a part of the limits to need the time. Otherwise call [`Self::admit`].
    pub(super) fn admit_untimed(&mut self, size: Size) -> bool {
        let load = self.untimed.plus(size);
        let max = self.untimed_max;
        let is_admitted = self.is_open && load.records <= max.records && load.payload <= max.payload;
        if is_admitted {
            self.untimed = load;
            self.unfinished_bytes += size.held;
        }
        is_admitted
    }

    /// Counts a record, unless it has to wait.
    pub(super) fn admit(&mut self, size: Size, now: Instant) -> Result<(), Wait> {
        self.is_open = false;
        self.window_used = self.seconds_of(self.unfinished_bytes);
        if self.window_used >= self.window {
            return Err(Wait::WindowFull);
        }

        // The producer may be at most `BURST` ahead of the limit that takes longest to allow the earlier records.
        let all_allowed_at = self.rates.iter().map(|(_, allowed_at)| *allowed_at).max();
        if let Some(allowed_at) = all_allowed_at
            && allowed_at > now + BURST
        {
            return Err(Wait::Until(allowed_at - BURST));
        }

        // This record also pays for the untimed records before it.
        let load = std::mem::take(&mut self.untimed).plus(size);
        let seconds = self.charge_rates(load, now);

        // Update the ratio that converts buffer space to seconds of the limit.
        self.recent_seconds = self.recent_seconds * AVERAGE_DECAY + seconds;
        self.recent_bytes = self.recent_bytes * AVERAGE_DECAY + load.held as f64;
        self.unfinished_bytes += size.held;
        self.is_open = true;
        Ok(())
    }

    /// Charges `load` to each limit, and notes which is the tightest. Returns the cost in seconds of that limit.
    fn charge_rates(&mut self, load: Load, now: Instant) -> f64 {
        let mut tightest_seconds = 0.0;
        for (index, (rate, allowed_at)) in self.rates.iter_mut().enumerate() {
            let seconds = rate.seconds_for(load);
            // Only the brokers know the size after compression.
            let is_cost_unknown = rate.counts_bytes && self.options.is_compressed;
            if !is_cost_unknown {
                *allowed_at = now.max(*allowed_at) + Duration::from_nanos((seconds * 1e9) as u64);
            }

            if seconds > tightest_seconds {
                tightest_seconds = seconds;
                self.tightest = index;
            }
        }
        tightest_seconds
    }

    /// Adapts the window to a stored batch that holds `bytes`.
    ///
    /// The window grows by up to the batch's size if the limit delayed the batch by less than the target. Otherwise
    /// other producers are using the limit too, and the window shrinks by up to half the batch's size.
    pub(super) fn acknowledged(&mut self, bytes: usize, Timing { total, latency, throttled }: Timing) {
        // The window's change, as a multiple of the batch's size.
        let change = if throttled.is_zero() {
            1.0
        } else {
            // In the buffer the batch waited for earlier batches, which were throttled for a like part of their time.
            let throttled_share = throttled.div_duration_f64(latency);
            let delay = total.as_secs_f64() * throttled_share;
            let round_trip = latency.saturating_sub(throttled);
            let target = DELAY_TARGET + self.options.linger + round_trip;
            // 0 at the target, 1 at half the target, and -0.5 at twice the target.
            (target.as_secs_f64() / delay - 1.0).clamp(-0.5, 1.0)
        };

        // A mostly unused window says nothing about this producer's share, so such a window does not grow.
        let is_half_used = self.window_used >= self.window / 2.0;
        if change < 0.0 || is_half_used {
            self.window = (self.window + change * self.seconds_of(bytes)).max(WINDOW_MIN);
        }
    }

    pub(super) fn refused(&mut self) {
        self.window = (self.window / 2.0).max(WINDOW_MIN);
    }

    pub(super) fn finished(&mut self, bytes: usize) {
        self.unfinished_bytes = self.unfinished_bytes.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const RECORD: Size = Size { payload: 100, held: 130 };

    /// Runs producers that send all they may for 20 s, against a broker that stores `stored_per_ms` records in order of
    /// arrival after `latency_ms`. Returns the records accepted, and the longest time that one took.
    fn run(producers: usize, limit: u64, stored_per_ms: usize, latency_ms: u64) -> (usize, Duration) {
        let rates = [Rate { policy: PolicyRef::new("p", 1), per_second: limit as f64, counts_bytes: false }];
        let start = Instant::now();
        let options = PaceOptions { linger: Duration::ZERO, is_compressed: false };
        let mut paces: Vec<_> = (0..producers).map(|_| Pace::new(&rates, options, start)).collect();
        let mut queue = VecDeque::new();
        let mut accepted = 0;
        let mut longest = Duration::ZERO;
        for now in (0..20_000).map(|ms| start + Duration::from_millis(ms)) {
            for (producer, pace) in paces.iter_mut().enumerate() {
                while pace.admit_untimed(RECORD) || pace.admit(RECORD, now).is_ok() {
                    queue.push_back((producer, now));
                    accepted += 1;
                }
            }
            for _ in 0..stored_per_ms {
                let due = queue.pop_front_if(|(_, sent)| *sent + Duration::from_millis(latency_ms) <= now);
                let Some((producer, sent)) = due else { break };
                let latency = now - sent;
                let throttled = latency - Duration::from_millis(latency_ms);
                paces[producer].acknowledged(RECORD.held, Timing { total: latency, latency, throttled });
                paces[producer].finished(RECORD.held);
                longest = longest.max(now - sent);
            }
        }
        (accepted, longest)
    }

    #[test]
    fn a_producer_keeps_the_limit_without_a_broker_that_enforces_it() {
        let (accepted, _) = run(1, 1_000, 100, 50);
        assert!((19_800..=20_300).contains(&accepted), "{accepted}");
    }

    #[test]
    fn slow_acknowledgements_are_not_taken_for_throttling() {
        for latency_ms in [400, 900, 1_500] {
            let (accepted, _) = run(1, 1_000, 100, latency_ms);
            assert!(accepted >= 10_000, "{accepted} at {latency_ms} ms");
        }
    }

    #[test]
    fn records_that_are_admitted_without_the_time_count_too() {
        let (accepted, _) = run(1, 30_000, 3_000, 50);
        assert!((594_000..=609_000).contains(&accepted), "{accepted}");
    }

    #[test]
    fn producers_that_share_a_limit_keep_their_records_waiting_briefly() {
        let (accepted, longest) = run(50, 1_000, 1, 5);
        assert!(accepted >= 20_000, "{accepted} {longest:?}");
        assert!(longest < Duration::from_secs(2), "{accepted} {longest:?}");
    }
}
