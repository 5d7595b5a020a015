//! One run of `pub`: sends the input's records, collects their outcomes, and stops early if it must.
//!
//! ```text
//!  input --> send_all --> records in flight (bounded) --> Collector --> tally
//! ```
//! Invariants: every line that leaves the input gets an outcome in the tally; only the producer retries, so records
//! stay in order and are stored once.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    time::Duration,
};

use anyhow::{Context, anyhow, bail};
use busbar_client::{Delivery, DeliveryError, ErrorCode, Producer, SendError};
use tokio::sync::{Notify, mpsc};

use super::{
    format::RecordParser,
    input::Input,
    outage::{LastRefusal, OutageWatch, refusal_text},
    pace::Pace,
    positions::Positions,
    tally::{Failure, Tally},
    tombstone::Spreader,
};
use crate::{availability, output, progress::Progress, signals::ShutdownSignals, units::duration_text};

/// The most records in flight.
const IN_FLIGHT_MAX: usize = 16 << 10;
/// How often failed lines are printed.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long records in flight are awaited after a signal. Docker kills a process after 10 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// A smaller file is published before a progress bar could be read.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// A line's number, a record of it in flight, and whether that is the line's last. A tombstone may have copies.
type InFlight = (u64, Delivery, bool);

/// How the sending has ended.
struct Stopped {
    /// The reason, if it stopped before the end of the input.
    result: anyhow::Result<()>,
    by_signal: bool,
}

/// The sending side of a run.
pub(super) struct Publisher<'a> {
    pub(super) producer: Producer,
    pub(super) input: &'a mut Input,
    pub(super) parser: RecordParser,
    pub(super) spreader: Spreader,
    pub(super) pace: Pace,
    /// The lines to leave out at the start.
    pub(super) skip: u64,
    pub(super) tally: &'a RefCell<Tally>,
}

impl Publisher<'_> {
    /// Publishes the input. Returns the reason if the run stopped before the end.
    ///
    /// Sending and collecting run concurrently. Once sending stops, closing the producer waits for the records in
    /// flight. In an outage that wait could be endless, so after a signal the records are abandoned at a deadline, and
    /// count as failed.
    pub(super) async fn run(
        mut self,
        outage: OutageWatch<'_>,
        positions: &mut Positions,
        signals: &mut ShutdownSignals,
    ) -> anyhow::Result<()> {
        let tally = self.tally;
        let (in_flight, oldest_first) = mpsc::channel(IN_FLIGHT_MAX);
        let is_abandoned = &Cell::new(false);
        let topic = self.producer.topic().to_owned();
        let denied = &Notify::new();
        // The collector can't ask the producer itself: a clone would keep abandoned records in flight.
        let last_refusal = &LastRefusal::default();
        let collector = Collector { topic: &topic, tally, is_abandoned, denied, last_refusal };

        let sending = async move {
            let stopped = self.send_until_stopped(in_flight, signals, denied, last_refusal).await;
            tokio::select! {
                biased;
                // The result is ignored, because the collector counts each failed record.
                _ = self.producer.close() => {}
                () = shutdown_deadline(signals, stopped.by_signal) => is_abandoned.set(true),
                never = note_refusals(&self.producer, last_refusal) => match never {},
            }
            tally.borrow_mut().summary.complete(&self.producer);
            // Dropping the producer fails the records that are still in flight, which ends the collector.
            drop(self);
            stopped.result
        };

        tokio::select! {
            (sent, ()) = async { tokio::join!(sending, collector.run(oldest_first, outage, positions)) } => sent,
            never = report_periodically(tally) => match never {},
        }
    }

    /// Sends until the input ends, a signal arrives, the topic is deleted or access is denied. A signal is an error
    /// only if input is left.
    async fn send_until_stopped(
        &mut self,
        in_flight: mpsc::Sender<InFlight>,
        signals: &mut ShutdownSignals,
        denied: &Notify,
        last_refusal: &LastRefusal,
    ) -> Stopped {
        let producer = self.producer.clone();
        let tally = self.tally;
        tokio::select! {
            biased;
            () = signals.next() => {}
            () = producer.topic_deleted() => {
                tally.borrow_mut().is_topic_deleted = true;
                return Stopped { result: Err(anyhow!(deleted(producer.topic()))), by_signal: false };
            }
            () = denied.notified() => {
                return Stopped { result: Err(anyhow!("stopped, because access was denied")), by_signal: false };
            }
            result = self.send_all(&in_flight) => return Stopped { result, by_signal: false },
            never = note_refusals(&producer, last_refusal) => match never {},
        }

        let result = if self.input.has_more().await {
            Err(anyhow!("interrupted by a signal before the end of {}", self.input.name))
        } else {
            Ok(())
        };
        Stopped { result, by_signal: true }
    }

    /// Hands each line's record to the producer. Cancel safe: a line is either sent or still in the input.
    async fn send_all(&mut self, in_flight: &mpsc::Sender<InFlight>) -> anyhow::Result<()> {
        let large_file = self.input.file_bytes.filter(|bytes| *bytes >= PROGRESS_BYTES_MIN);
        let progress = large_file.map(|total| (Progress::bytes(self.input.name.clone(), total), total));
        let mut shown_bytes = 0;
        let mut last_number = 0;

        while let Some(line) = self.input.peek().await? {
            if let Some((progress, total)) = &progress
                && shown_bytes != self.input.bytes_read
            {
                shown_bytes = self.input.bytes_read;
                progress.set(shown_bytes, *total);
            }

            last_number = line.number;
            let record = if line.number > self.skip {
                self.parser.parse(&line, || self.producer.partitions())
            } else {
                Ok(None)
            };
            if let Some(record) = record.with_context(|| format!("{}, line {}", self.input.name, line.number))? {
                self.pace.wait().await;
                let copies = self.spreader.copies(&record).await;
                for (record, is_last) in copies.into_iter().map(|copy| (copy, false)).chain([(record, true)]) {
                    // The place is reserved first, so that no cancellation falls between sending and tracking a record.
                    let place = in_flight.reserve().await?;
                    match self.producer.send(record).await {
                        Ok(delivery) => place.send((line.number, delivery, is_last)),
                        Err(error) => self.refused(line.number, &error)?,
                    }
                }
            }
            self.input.advance();
        }

        if last_number < self.skip {
            bail!("--skip is {}, but {} has only {}", self.skip, self.input.name, output::count(last_number, "line"));
        }
        Ok(())
    }

    /// Counts a record that the producer did not accept. Fails if the producer will accept no further record.
    fn refused(&self, line: u64, error: &SendError) -> anyhow::Result<()> {
        let cause = match error {
            SendError::TopicGone { topic } => deleted(topic),
            _ => error.to_string(),
        };
        self.tally.borrow_mut().is_topic_deleted |= matches!(error, SendError::TopicGone { .. });
        self.tally.borrow_mut().failed(line, Failure { cause: cause.clone(), may_be_stored: false });

        match error {
            SendError::TopicGone { .. } | SendError::Fenced { .. } | SendError::Closed => bail!(cause),
            SendError::SplitTarget { .. } => bail!("stopped, because the target of a split can't be used"),
            _ => Ok(()),
        }
    }
}

/// Counts the outcome of each record in flight.
struct Collector<'a> {
    topic: &'a str,
    tally: &'a RefCell<Tally>,
    /// Set when the command stops waiting for the records in flight.
    is_abandoned: &'a Cell<bool>,
    /// Notified when the principal is denied, because further lines would fail too.
    denied: &'a Notify,
    last_refusal: &'a LastRefusal,
}

impl Collector<'_> {
    async fn run(
        &self,
        mut in_flight: mpsc::Receiver<InFlight>,
        mut outage: OutageWatch<'_>,
        positions: &mut Positions,
    ) {
        while let Some((line, delivery, is_last)) = in_flight.recv().await {
            let outcome = outage.outcome(line, delivery, self.last_refusal).await;
            let mut tally = self.tally.borrow_mut();
            match outcome {
                Ok(delivered) => {
                    if is_last {
                        tally.acknowledged(line, delivered.duplicate);
                    } else {
                        tally.count_acknowledgement(delivered.duplicate);
                    }
                    positions.print(line, &delivered);
                    if delivered.topic() != self.topic {
                        tally.summary.count_split(delivered.topic());
                    }
                }
                Err(error) => {
                    // A policy's traffic split may have sent the record to another topic, which does not count here.
                    let is_gone = matches!(error, DeliveryError::TopicGone { .. });
                    tally.is_topic_deleted |= is_gone && error.report().topic() == self.topic;
                    tally.failed(line, failure(&error, self.is_abandoned.get(), self.last_refusal));
                    if error.error_code().is_some_and(ErrorCode::denies_access) {
                        self.denied.notify_one();
                    }
                }
            }
        }
    }
}

async fn report_periodically(tally: &RefCell<Tally>) -> Infallible {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        tally.borrow_mut().report();
    }
}

async fn note_refusals(producer: &Producer, last_refusal: &LastRefusal) -> Infallible {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        *last_refusal.borrow_mut() = producer.last_refusal();
    }
}

/// Waits for a signal unless one has arrived, and then for a second one or the [`SHUTDOWN_TIMEOUT`].
async fn shutdown_deadline(signals: &mut ShutdownSignals, was_signalled: bool) {
    if !was_signalled {
        signals.next().await;
    }
    let timeout = duration_text(SHUTDOWN_TIMEOUT);
    output::diagnose(format_args!("stopping: waiting up to {timeout} for acknowledgements, or for another signal"));
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, signals.next()).await;
}

/// Describes an error without the client's advice to programmers.
fn failure(error: &DeliveryError, is_abandoned: bool, last_refusal: &LastRefusal) -> Failure {
    let cause = match error {
        DeliveryError::TopicGone { report, .. } => deleted(report.topic()),
        DeliveryError::Closed { .. } | DeliveryError::Unknown { .. } if is_abandoned => {
            let refusal = last_refusal.borrow().as_ref().map(|refusal| format!("; {}", refusal_text(refusal)));
            format!("interrupted by a signal{}", refusal.unwrap_or_default())
        }
        DeliveryError::Rejected { refusal, .. } | DeliveryError::Unknown { last: refusal, .. } => {
            availability::outage_text(refusal)
        }
        _ => error.to_string(),
    };
    Failure { cause, may_be_stored: !error.has_no_side_effects() }
}

fn deleted(topic: &str) -> String {
    format!("topic {topic:?} was deleted or renamed")
}
