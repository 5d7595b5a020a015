//! Tracks sent records until they are acknowledged. A lane is a bounded queue with a task that awaits its records.
//!
//! ```text
//!   sent ─┬─ partition known ──▶ one FIFO lane per partition ─▶ awaited in order ─┬─▶ ledger + meter
//!         └─ unknown ──────────▶ one shared lane ─────────────▶ in any order ─────┘
//! ```
//! Acknowledgements are ordered only within a partition. If the client reports the partition, each lane awaits its
//! records in order, which is much cheaper than a task or waker per record. Otherwise one lane awaits all records
//! concurrently, so that a slow partition does not add to the latency of a fast one. A lane costs a task and its
//! buffers, so the partitions above the first few use the shared lane too.
//!
//! Invariants: a lane records all known outcomes before it waits. A full lane blocks the producer, and at a constant
//! rate that wait counts as latency.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::{sync::mpsc, task::JoinSet};

use super::{
    clock::{Clock, Nanos},
    ledger::Ledger,
    meter::{AckMeter, AckTimes},
    target::Sent,
};

/// The most records in flight in one lane. Except with tiny records, the client's buffer fills first.
const LANE_RECORDS_MAX: usize = 64 << 10;
/// The number of partitions that get a lane of their own, in each producer.
const ORDERED_LANES_MAX: u32 = 16;
/// The most acknowledgements recorded under one lock.
const FLUSH_RECORDS: usize = 256;

/// The result of a send: stored, or an error message.
type SendResult = Result<(), String>;

/// Where a producer's lanes record their results.
#[derive(Clone)]
pub(crate) struct Sinks {
    /// The producer's index.
    pub(crate) producer: u32,
    /// The run's clock.
    pub(crate) clock: Clock,
    /// Receives the acknowledgements.
    pub(crate) ledger: Arc<Ledger>,
    /// Receives latencies and failures.
    pub(crate) meter: Arc<AckMeter>,
}

/// The lanes of one producer, created on demand.
pub(crate) struct Lanes<A> {
    sinks: Sinks,
    open: HashMap<Option<u32>, mpsc::Sender<Pending<A>>>,
    /// Caches the previous record's lane, because clients use one partition for a whole batch.
    last: Option<(Option<u32>, mpsc::Sender<Pending<A>>)>,
    tasks: JoinSet<()>,
}

impl<A: Future<Output = SendResult> + Send + Unpin + 'static> Lanes<A> {
    /// Creates an empty set of lanes.
    pub(crate) fn new(sinks: Sinks) -> Self {
        Self { sinks, open: HashMap::new(), last: None, tasks: JoinSet::new() }
    }

    /// Adds a sent record to its lane. Waits while the lane is full.
    pub(crate) async fn push(&mut self, sent: Sent<A>, sequence: u64, scheduled: Nanos) {
        let pending = Pending { sequence, scheduled, ack: sent.ack };
        let partition = sent.partition.filter(|partition| *partition < ORDERED_LANES_MAX);
        if self.last.as_ref().is_none_or(|(lane, _)| *lane != partition) {
            self.last = Some((partition, self.lane(partition)));
        }
        if let Some((_, lane)) = &self.last {
            // An error means that the lane panicked, which `finish` reports.
            let _ = lane.send(pending).await;
        }
    }

    fn lane(&mut self, partition: Option<u32>) -> mpsc::Sender<Pending<A>> {
        let open = self.open.entry(partition).or_insert_with(|| {
            let (sender, records) = mpsc::channel(LANE_RECORDS_MAX);
            let buffer = AckBuffer::new(self.sinks.clone());
            match partition {
                Some(_) => self.tasks.spawn(await_in_order(records, buffer)),
                None => self.tasks.spawn(await_unordered(records, buffer)),
            };
            sender
        });
        open.clone()
    }

    /// Waits until the outcome of every record is recorded.
    ///
    /// # Errors
    /// A lane panicked.
    pub(crate) async fn finish(mut self) -> anyhow::Result<()> {
        self.open.clear();
        self.last = None;
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

/// A record in flight. Resolves to its sequence, its scheduled time and its outcome.
struct Pending<A> {
    sequence: u64,
    scheduled: Nanos,
    ack: A,
}

impl<A: Future<Output = SendResult> + Unpin> Future for Pending<A> {
    type Output = (u64, Nanos, SendResult);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let sequence = self.sequence;
        let scheduled = self.scheduled;
        Pin::new(&mut self.ack).poll(context).map(|result| (sequence, scheduled, result))
    }
}

async fn await_in_order<A>(mut records: mpsc::Receiver<Pending<A>>, mut buffer: AckBuffer)
where
    A: Future<Output = SendResult> + Unpin,
{
    let mut gathered = Vec::with_capacity(FLUSH_RECORDS);
    while records.recv_many(&mut gathered, FLUSH_RECORDS).await > 0 {
        for mut record in gathered.drain(..) {
            let completed = match futures::poll!(&mut record) {
                Poll::Ready(completed) => completed,
                Poll::Pending => {
                    buffer.flush();
                    record.await
                }
            };
            buffer.add(completed);
        }
        buffer.flush();
    }
}

async fn await_unordered<A>(mut records: mpsc::Receiver<Pending<A>>, mut buffer: AckBuffer)
where
    A: Future<Output = SendResult> + Unpin,
{
    let mut gathered = Vec::with_capacity(FLUSH_RECORDS);
    let mut waiting = FuturesUnordered::new();
    let mut open = true;
    while open || !waiting.is_empty() {
        while let Poll::Ready(Some(completed)) = futures::poll!(waiting.next()) {
            buffer.add(completed);
        }
        buffer.flush();
        tokio::select! {
            Some(completed) = waiting.next(), if !waiting.is_empty() => buffer.add(completed),
            received = records.recv_many(&mut gathered, FLUSH_RECORDS), if open && waiting.len() < LANE_RECORDS_MAX => {
                open = received > 0;
                waiting.extend(gathered.drain(..));
            }
            // The last outcome was recorded just above.
            else => {}
        }
    }
    buffer.flush();
}

/// Buffers outcomes so that they are recorded together.
struct AckBuffer {
    sinks: Sinks,
    sequences: Vec<u64>,
    completed: Vec<AckTimes>,
}

impl AckBuffer {
    fn new(sinks: Sinks) -> Self {
        let sequences = Vec::with_capacity(FLUSH_RECORDS);
        Self { sinks, sequences, completed: Vec::with_capacity(FLUSH_RECORDS) }
    }

    fn add(&mut self, (sequence, scheduled, result): (u64, Nanos, SendResult)) {
        match result {
            Ok(()) => {
                self.sequences.push(sequence);
                self.completed.push(AckTimes { scheduled, acknowledged: self.sinks.clock.now() });
            }
            Err(message) => self.sinks.meter.record_failure(message),
        }
        if self.sequences.len() >= FLUSH_RECORDS {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.sequences.is_empty() {
            self.sinks.ledger.acknowledge(self.sinks.producer, &self.sequences);
            self.sinks.meter.record(&self.completed);
            self.sequences.clear();
            self.completed.clear();
        }
    }
}
