//! Paces the records of one partition whose handler has reported that a dependency, such as a database, is
//! *unavailable*. Such a failure uses up no delivery, so only this pacing bounds the calls to a service that is down.
//!
//! Each record waits for its own backoff, which the caller times. [`Unavailable::take_due`] ends backoffs early: one at
//! a time to find the recovery, and all at once after such a record has succeeded.
//!
//! Invariant: while records wait, one becomes due at least every [`PROBE_INTERVAL`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use crate::{
    state::WAIT_MAX,
    window::{BackoffPolicy, Clock},
};

/// Bounds how long a recovery goes unnoticed.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// A backoff is at least this long for each waiting record, so that the rate of retries does not grow with the backlog.
const SPACING: Duration = Duration::from_millis(200);
/// Reports with shorter gaps between them belong to one outage.
const GAP_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct Retry {
    failures: u32,
    until: Instant,
}

/// The unfinished records whose last failure was an unavailable dependency.
#[derive(Debug, Default)]
pub struct Unavailable {
    records: BTreeMap<Offset, Retry>,
    /// The records that are in their backoff, by its end. The others are due or in flight.
    waiting: BTreeSet<(Instant, Offset)>,
    /// When a waiting record last became due. `None` if the next is due at once.
    probed_at: Option<Instant>,
    /// One of the records has succeeded, and the others have not been woken yet.
    has_recovered: bool,
    woken_at: Option<Instant>,
    reason: Option<Arc<str>>,
}

impl Unavailable {
    pub fn contains(&self, offset: Offset) -> bool {
        self.records.contains_key(&offset)
    }

    /// The number of records and the latest reason; `None` without any record.
    pub fn status(&self) -> Option<(u64, Arc<str>)> {
        let reason = self.reason.as_ref().filter(|_| !self.records.is_empty())?;
        Some((self.records.len() as u64, reason.clone()))
    }

    /// Notes that a delivery has found the dependency unavailable, and returns the record's backoff.
    pub fn failed(&mut self, offset: Offset, reason: Arc<str>, backoff: BackoffPolicy, clock: &Clock) -> Duration {
        if self.records.is_empty() {
            self.probed_at = Some(clock.now);
            self.has_recovered = false;
        }
        let failures = self.remove(offset).map_or(1, |retry| retry.failures.saturating_add(1));

        let growing = BackoffPolicy { base: backoff.base.max(SPACING), cap: backoff.cap.max(PROBE_INTERVAL) };
        let spaced = SPACING.saturating_mul(self.waiting.len().try_into().unwrap_or(u32::MAX));
        let delay = growing.delay(failures, clock.random).max(spaced).min(WAIT_MAX);

        let until = clock.now + delay;
        self.records.insert(offset, Retry { failures, until });
        self.waiting.insert((until, offset));
        self.reason = Some(reason);
        delay
    }

    /// Notes an acknowledgement. A record that never met the outage may not need the dependency, and proves nothing.
    pub fn succeeded(&mut self, offset: Offset) {
        if self.remove(offset).is_some() {
            self.has_recovered = !self.waiting.is_empty();
        }
    }

    /// Notes that a record has ended, or has failed for another reason.
    pub fn forget(&mut self, offset: Offset) {
        let Some(retry) = self.records.remove(&offset) else { return };

        let was_due = !self.waiting.remove(&(retry.until, offset));
        if was_due {
            // The record has told nothing about the dependency, as when it had expired, so the next one must.
            self.probed_at = None;
        }
    }

    fn remove(&mut self, offset: Offset) -> Option<Retry> {
        let retry = self.records.remove(&offset)?;
        self.waiting.remove(&(retry.until, offset));
        Some(retry)
    }

    /// Returns the records whose backoff ends now, early or on time.
    pub fn take_due(&mut self, now: Instant) -> Vec<Offset> {
        let wakes_all = self.wake_all_at(now).is_some_and(|at| at <= now);
        if wakes_all {
            self.has_recovered = false;
            self.woken_at = Some(now);
        }

        let mut due = Vec::new();
        while let Some(&(until, offset)) = self.waiting.first()
            && (wakes_all || until <= now || self.probe_at(now) <= now)
        {
            self.waiting.pop_first();
            self.probed_at = Some(now);
            due.push(offset);
        }
        due
    }

    /// When [`Self::take_due`] ends a backoff early.
    pub fn wake_at(&self, now: Instant) -> Option<Instant> {
        self.waiting.first()?;
        self.wake_all_at(now).into_iter().chain([self.probe_at(now)]).min()
    }

    /// How long a record is expected to wait: until its backoff ends, or it is woken, or it is the probe.
    pub fn expected_wait(&self, offset: Offset, now: Instant) -> Option<Duration> {
        let until = self.records.get(&offset)?.until;
        let ahead = self.waiting.range(..(until, offset)).count();
        let probes = PROBE_INTERVAL.saturating_mul(ahead.try_into().unwrap_or(u32::MAX));
        let as_probe = self.probe_at(now).saturating_duration_since(now).saturating_add(probes);

        let end = self.wake_all_at(now).map_or(until, |at| at.min(until));
        Some(end.saturating_duration_since(now).min(as_probe))
    }

    fn probe_at(&self, now: Instant) -> Instant {
        self.probed_at.map_or(now, |at| at + PROBE_INTERVAL)
    }

    /// Wakeups keep a distance. Otherwise, with one dependency down and another one flapping, each success would retry
    /// all records.
    fn wake_all_at(&self, now: Instant) -> Option<Instant> {
        self.has_recovered.then(|| self.woken_at.map_or(now, |at| at + PROBE_INTERVAL))
    }
}

/// Picks the first report of each outage, so that the outage gets one line in the log.
#[derive(Debug, Default)]
pub struct OutageLog {
    last_report: Option<Instant>,
}

impl OutageLog {
    /// Notes a report, and returns whether to log it.
    pub fn note(&mut self, now: Instant) -> bool {
        self.last_report.replace(now).is_none_or(|last| last + GAP_MAX <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BACKOFF: BackoffPolicy = BackoffPolicy { base: Duration::from_secs(60), cap: Duration::from_secs(60) };

    fn clock(now: Instant) -> Clock {
        Clock { now, unix_ms: 0, shared_ms: 0, random: 0 }
    }

    fn with_records(count: u64, now: Instant) -> Unavailable {
        let mut unavailable = Unavailable::default();
        for offset in (0..count).map(Offset::new) {
            unavailable.failed(offset, "down".into(), BACKOFF, &clock(now));
        }
        unavailable
    }

    #[test]
    fn the_rate_of_retries_does_not_grow_with_the_backlog() {
        let mut now = Instant::now();
        let mut unavailable = with_records(10_000, now);

        let mut retries = 0;
        for _ in 0..600 {
            now += SECOND;
            for offset in unavailable.take_due(now) {
                retries += 1;
                unavailable.failed(offset, "down".into(), BACKOFF, &clock(now));
            }
        }

        assert!((200..=3_100).contains(&retries), "{retries} retries in ten minutes");
    }

    #[test]
    fn records_take_turns_as_the_probe_and_one_without_a_result_is_replaced_at_once() {
        let start = Instant::now();
        let mut unavailable = with_records(3, start);
        assert_eq!(unavailable.take_due(start + SECOND), []);

        let now = unavailable.wake_at(start).unwrap();
        assert_eq!(unavailable.take_due(now), [Offset::new(0)]);
        unavailable.failed(Offset::new(0), "down".into(), BACKOFF, &clock(now));

        let now = now + PROBE_INTERVAL;
        assert_eq!(unavailable.take_due(now), [Offset::new(1)]);
        unavailable.forget(Offset::new(1));
        assert_eq!(unavailable.take_due(now), [Offset::new(2)]);
    }

    #[test]
    fn the_expected_wait_ends_with_a_probe_or_a_recovery() {
        let now = Instant::now();
        let mut unavailable = with_records(3, now);
        let waits = [0, 2].map(|offset| unavailable.expected_wait(Offset::new(offset), now));
        assert_eq!(waits, [Some(PROBE_INTERVAL), Some(3 * PROBE_INTERVAL)]);

        unavailable.succeeded(Offset::new(0));
        assert_eq!(unavailable.expected_wait(Offset::new(2), now), Some(Duration::ZERO));
    }

    #[test]
    fn only_the_success_of_an_unavailable_record_wakes_the_others() {
        let now = Instant::now();
        let mut unavailable = with_records(5, now);

        unavailable.succeeded(Offset::new(9));
        assert_eq!(unavailable.take_due(now), []);

        unavailable.succeeded(Offset::new(0));
        assert_eq!(unavailable.take_due(now).len(), 4);

        unavailable.failed(Offset::new(1), "still down".into(), BACKOFF, &clock(now));
        unavailable.succeeded(Offset::new(2));
        assert_eq!(unavailable.take_due(now), [], "a second wakeup keeps its distance");
        assert_eq!(unavailable.status(), Some((3, "still down".into())));
    }
}
