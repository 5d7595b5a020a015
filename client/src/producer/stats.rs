//! A producer's statistics. All only increase, except the buffered bytes.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use crate::{
    producer::{completion::Outcome, schedule::TimeWarnings},
    resilience::broker_health::BlockReason,
};

/// A producer's counters.
///
/// ```no_run
/// # fn example(producer: busbar_client::Producer) {
/// let stats = producer.stats();
/// println!("{} of {} acknowledged, {} retries", stats.acknowledged, stats.records, stats.retries);
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProducerStats {
    /// Records accepted.
    pub records: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Acknowledged records that an earlier attempt had stored already.
    pub duplicates: u64,
    /// Accepted records that have failed. Except for the [`unknown`](Self::unknown) ones, they are not stored.
    pub failed: u64,
    /// The part of `failed` whose outcome is unknown: these records may be stored.
    pub unknown: u64,
    /// Records that `try_send` did not accept, as when the buffer is full. The other counters do not include them.
    pub refused: u64,
    /// Batches sent, each counted once.
    pub batches: u64,
    /// How often a batch was resent.
    pub retries: u64,
    /// How often an open circuit breaker blocked a partition's batches.
    pub parked: u64,
    /// How often a spent retry budget blocked a partition's retries.
    pub retries_throttled: u64,
    /// How often a failure of this producer opened a broker's circuit breaker.
    pub breakers_opened: u64,
    /// Bytes of buffer that unfinished records hold now.
    pub buffered_bytes: u64,
    /// The part of `buffered_bytes` that stuck partitions hold. See
    /// [`ProducerBuilder::parked_bytes`](crate::ProducerBuilder::parked_bytes).
    pub parked_bytes: u64,
    /// Total time that calls of `send()` have waited for buffer space or a rate limit.
    pub waited: Duration,
    /// Finished records that a policy's split sent to another topic. The other counters include them.
    pub split: u64,
    /// Finished records that a policy's split selects but [can't move](crate::PolicyAction::Unsplit).
    pub unsplit: u64,
    /// Copies that a policy's shadow has stored. The other counters do not include copies.
    pub shadowed: u64,
    /// Copies that were dropped, because the shadow topic was too slow or could not be used.
    pub shadows_dropped: u64,
}

/// How an accepted record has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Stored,
    Duplicate,
    Rejected,
    Unknown,
}

impl Ending {
    pub(super) fn of(outcome: &Outcome) -> Self {
        match outcome {
            Ok(stored) if stored.duplicate => Self::Duplicate,
            Ok(_) => Self::Stored,
            Err(error) if error.has_no_side_effects() => Self::Rejected,
            Err(_) => Self::Unknown,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    records: AtomicU64,
    acknowledged: AtomicU64,
    duplicates: AtomicU64,
    failed: AtomicU64,
    unknown: AtomicU64,
    refused: AtomicU64,
    batches: AtomicU64,
    retries: AtomicU64,
    parked: AtomicU64,
    retries_throttled: AtomicU64,
    breakers_opened: AtomicU64,
    waited_us: AtomicU64,
    pub(super) time_warnings: TimeWarnings,
}

impl Counters {
    pub(crate) fn taken(&self, records: u32) {
        self.records.fetch_add(records.into(), Ordering::Relaxed);
    }

    pub(crate) fn sent(&self, attempts: u32) {
        let counter = if attempts > 1 { &self.retries } else { &self.batches };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn held(&self, by: BlockReason) {
        let counter = match by {
            BlockReason::PartitionBreaker | BlockReason::BrokerBreaker(_) => &self.parked,
            BlockReason::RetryBudget(_) => &self.retries_throttled,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn breaker_opened(&self) {
        self.breakers_opened.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn finished(&self, records: u32, ending: Ending) {
        let counters: &[&AtomicU64] = match ending {
            Ending::Stored => &[&self.acknowledged],
            Ending::Duplicate => &[&self.acknowledged, &self.duplicates],
            Ending::Rejected => &[&self.failed],
            Ending::Unknown => &[&self.failed, &self.unknown],
        };
        for counter in counters {
            counter.fetch_add(records.into(), Ordering::Relaxed);
        }
    }

    pub(crate) fn waited(&self, time: Duration) {
        self.waited_us.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn read(&self, buffered_bytes: u64, parked_bytes: u64) -> ProducerStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ProducerStats {
            records: read(&self.records),
            acknowledged: read(&self.acknowledged),
            duplicates: read(&self.duplicates),
            failed: read(&self.failed),
            unknown: read(&self.unknown),
            refused: read(&self.refused),
            batches: read(&self.batches),
            retries: read(&self.retries),
            parked: read(&self.parked),
            retries_throttled: read(&self.retries_throttled),
            breakers_opened: read(&self.breakers_opened),
            buffered_bytes,
            parked_bytes,
            waited: Duration::from_micros(read(&self.waited_us)),
            ..ProducerStats::default()
        }
    }
}
