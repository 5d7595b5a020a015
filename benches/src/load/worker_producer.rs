//! A producer worker: the hot loop that follows the schedule.
//!
//! ```text
//!   pace ─▶ issue ─▶ payload ─▶ client.send ─▶ lanes
//! ```
//! It never skips a scheduled record because an earlier one was late. A late record is sent immediately, and its
//! latency counts from when it was due.

use std::{num::NonZeroU32, sync::Arc};

use tokio_util::sync::CancellationToken;

use super::{
    clock::{Clock, Nanos, Pacer},
    lanes::{Lanes, Sinks},
    ledger::Ledger,
    meter::AckMeter,
    payload::{Header, Keys, PayloadBuilder, RunId},
    schedule::{Schedule, Timeline},
    target::{Message, Producer},
};

/// How a producer paces itself.
pub(crate) enum Pace {
    /// A constant rate, whatever the broker does.
    Scheduled(Schedule),
    /// As fast as backpressure allows.
    FullLoad,
}

/// The inputs of a producer worker.
pub(crate) struct ProducerJob<P> {
    /// The producer's index.
    pub(crate) index: u32,
    /// The client's producer.
    pub(crate) producer: Arc<P>,
    /// When to send.
    pub(crate) pace: Pace,
    /// The phases.
    pub(crate) timeline: Timeline,
    /// The run's clock.
    pub(crate) clock: Clock,
    /// The run's id.
    pub(crate) run: RunId,
    /// Builds the values.
    pub(crate) payload: PayloadBuilder,
    /// The keys, with `--keyed`.
    pub(crate) keys: Option<Arc<Keys>>,
    /// The number of partitions to cycle through, with `--even`.
    pub(crate) partitions: Option<NonZeroU32>,
    /// Issues sequences and receives acknowledgements.
    pub(crate) ledger: Arc<Ledger>,
    /// Receives latencies and failures.
    pub(crate) meter: Arc<AckMeter>,
    /// Cancelled when the measured period is over. This cancels a send that is still waiting for buffer space.
    pub(crate) stop: CancellationToken,
}

/// Sends until the measured period is over, then waits for every acknowledgement.
///
/// # Errors
/// The client accepts no more records, or the timer fails.
pub(crate) async fn produce<P: Producer>(mut job: ProducerJob<P>) -> anyhow::Result<()> {
    let pacer = Pacer::new(job.clock)?;
    let mut lanes = Lanes::new(job.sinks());
    pacer.wait_until(job.timeline.start()).await?;
    while let Some(scheduled) = job.next_due(&pacer).await? {
        let sequence = job.ledger.issue(job.index);
        let header = Header { run: job.run, producer: job.index, sequence, scheduled };
        let message = Message {
            partition: job.partitions.map(|count| round_robin(sequence, job.index, count)),
            key: job.keys.as_deref().map(|keys| keys.of(job.index, sequence)),
            value: job.payload.build(&header),
        };
        let sent = tokio::select! {
            biased;
            sent = job.producer.send(message) => sent?,
            () = job.stop.cancelled() => {
                job.meter.record_cancelled();
                break;
            }
        };
        lanes.push(sent, sequence, scheduled).await;
    }
    if let Pace::Scheduled(schedule) = &job.pace {
        job.meter.record_unsent(schedule.remaining());
    }
    job.producer.flush().await?;
    lanes.finish().await
}

/// The next partition in round-robin order. Producers start at different partitions, to avoid moving in lockstep.
fn round_robin(sequence: u64, producer: u32, partitions: NonZeroU32) -> u32 {
    let turn = sequence.wrapping_add(u64::from(producer)) % u64::from(partitions.get());
    // The remainder fits in a u32.
    turn as u32
}

impl<P> ProducerJob<P> {
    fn sinks(&self) -> Sinks {
        let ledger = Arc::clone(&self.ledger);
        let meter = Arc::clone(&self.meter);
        Sinks { producer: self.index, clock: self.clock, ledger, meter }
    }

    /// Waits for the next record's time and returns it; `None` once the measured period is over.
    async fn next_due(&mut self, pacer: &Pacer) -> anyhow::Result<Option<Nanos>> {
        let now = self.clock.now();
        if now >= self.timeline.measure_until() {
            return Ok(None);
        }
        match &mut self.pace {
            Pace::FullLoad => Ok(Some(now)),
            Pace::Scheduled(schedule) => {
                let Some(due) = schedule.next() else { return Ok(None) };
                if due > now {
                    pacer.wait_until(due).await?;
                }
                Ok(Some(due))
            }
        }
    }
}
