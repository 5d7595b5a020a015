//! A consumer worker: reads its share of the partitions and checks every record of this run.
//!
//! It passes records to the ledger in batches, and always before it waits, so the ledger is current whenever the
//! consumer is idle. It ignores records of other runs and programs.

use std::{pin::pin, sync::Arc, task::Poll};

use anyhow::Context as _;
use tokio_util::sync::CancellationToken;

use super::{
    clock::Clock,
    ledger::{Ledger, Observed},
    meter::Latencies,
    payload::{Header, RunId},
    schedule::{Phase, Timeline},
    target::{Consumer, Received},
};

const FLUSH_RECORDS: usize = 256;

/// The inputs of a consumer worker.
pub(crate) struct ConsumerJob<C> {
    /// The consumer's index.
    pub(crate) index: u32,
    /// The client's consumer.
    pub(crate) consumer: C,
    /// The phases.
    pub(crate) timeline: Timeline,
    /// The run's clock.
    pub(crate) clock: Clock,
    /// The run's id.
    pub(crate) run: RunId,
    /// Bytes of each value of this run.
    pub(crate) size: usize,
    /// Receives the consumed records.
    pub(crate) ledger: Arc<Ledger>,
    /// Cancelled when the drain is over.
    pub(crate) stop: CancellationToken,
}

/// Reads until stopped; returns the time from each measured record's schedule to its consumption.
///
/// # Errors
/// When the subscription fails or ends by itself.
pub(crate) async fn consume<C: Consumer>(job: ConsumerJob<C>) -> anyhow::Result<Latencies> {
    let ConsumerJob { index, mut consumer, timeline, clock, run, size, ledger, stop } = job;
    let mut validator = Validator { timeline, run, size, latencies: Latencies::new(), observed: Vec::new() };
    loop {
        let mut next = pin!(consumer.next());
        let received = match futures::poll!(&mut next) {
            Poll::Ready(received) => received,
            Poll::Pending => {
                validator.flush(&ledger);
                tokio::select! {
                    biased;
                    received = next => received,
                    () = stop.cancelled() => break,
                }
            }
        };
        let record = received
            .with_context(|| format!("consumer {index} failed"))?
            .with_context(|| format!("consumer {index}: its subscription ended; was the topic deleted?"))?;
        if !validator.observe(&record, &clock) {
            ledger.record_corrupt();
        }
        if validator.observed.len() >= FLUSH_RECORDS {
            validator.flush(&ledger);
            if stop.is_cancelled() {
                break;
            }
        }
    }
    validator.flush(&ledger);
    Ok(validator.latencies)
}

/// Validates a consumer's records and buffers them for the ledger.
struct Validator {
    timeline: Timeline,
    run: RunId,
    size: usize,
    latencies: Latencies,
    observed: Vec<Observed>,
}

impl Validator {
    /// Processes a record. Returns `false` if it belongs to this run but differs from what was sent.
    fn observe(&mut self, record: &Received, clock: &Clock) -> bool {
        let Some(header) = Header::read(&record.value).filter(|header| header.run == self.run) else { return true };
        if record.value.len() != self.size {
            return false;
        }
        if self.timeline.phase(header.scheduled) == Phase::Measured {
            self.latencies.record(header.scheduled, clock.now());
        }
        let Header { producer, sequence, .. } = header;
        self.observed.push(Observed { producer, sequence, partition: record.partition });
        true
    }

    fn flush(&mut self, ledger: &Ledger) {
        if !self.observed.is_empty() {
            ledger.observe(&self.observed);
            self.observed.clear();
        }
    }
}
