//! Consuming: [`Consumer`] reads partitions in order, by credit, whatever happens to connections and leaders.
//!
//! | file | owns |
//! |---|---|
//! | `subscription` | one partition: place, credit, retries (pure) |
//! | `opening` | names of stays, openings and streams |
//! | `core` | all subscriptions, the feeds; who calls whom |
//! | `feed` | one Subscribe stream |
//! | `inbox` | what is received and not read yet |
//! | `selection` | filter, choice of replica (pure) |
//! | `record` | a record as the application sees it |

mod builder;
mod core;
mod inbox;
pub(crate) mod opening;
mod start;
mod subscribe_stream;

pub(crate) mod selection;
pub(crate) mod subscription;

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    sync::Arc,
};

use busbar_proto::{
    Offset, PartitionId,
    batch::{BatchError, Records, records},
};

pub use self::{
    builder::ConsumerBuilder,
    selection::ReadFrom,
    start::{OnLoss, StartAt},
};
pub(crate) use self::{
    core::Core,
    inbox::{Inbox, Item},
};
use self::{opening::AssignmentEpoch, subscription::Subscription};
pub use crate::record::ConsumedRecord;
pub(crate) use crate::record::FetchedBatch;
use crate::{
    context,
    error::{ClientError, ConsumeError},
};

/// Reads a topic's partitions: order per partition, every record once, starting where it was told.
///
/// Memory is bounded by the credit: what the application has not read yet. Without groups and acknowledgements,
/// the application keeps its place itself ([`Consumer::positions`]) and starts there again ([`StartAt::Offset`]).
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::StartAt;
///
/// let mut consumer = client.consumer("orders").from(StartAt::Earliest).build().await?;
/// while let Some(record) = consumer.next().await? {
///     println!("{}/{}: {:?}", record.partition(), record.offset(), record.value());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Consumer {
    core: Arc<Core>,
    /// Taken from the inbox in one go.
    items: VecDeque<Item>,
    reading: Option<Reading>,
    /// Records received that the filter does not match.
    filtered: u64,
    /// Partitions that begin at a time, until a record of that time has come: batches begin earlier.
    since_ms: BTreeMap<PartitionId, i64>,
}

/// The batch that records are taken from.
#[derive(Debug)]
struct Reading {
    partition: PartitionId,
    records: Records,
    from: Offset,
    bytes: usize,
    /// The offset after the last record returned, or skipped.
    next: Offset,
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.core.tasks.stop();
    }
}

impl Consumer {
    /// The next record; waits for one. `None` after [`Self::close`].
    ///
    /// Cancel safe: a call that was dropped while it waited loses no record.
    ///
    /// # Errors
    /// [`ConsumeError`], when a partition can't be read without somebody doing something; the other partitions are
    /// read on. Calling again tries again.
    pub async fn next(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        // Who reads a backlog always finds a record: whatever else the task looks at, such as a signal to end, would wait for it.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(next) = self.next_of_batch() {
                return next.map(Some);
            }
            match self.items.pop_front() {
                Some(Item::Batch(fetched)) => self.open(fetched)?,
                Some(Item::Fault(partition, _, fault)) => {
                    self.core.resume(partition);
                    return Err(fault);
                }
                None if self.core.tasks.is_stopped() => return Ok(None),
                None => poll_fn(|cx| self.core.inbox.poll_take(&mut self.items, cx)).await,
            }
        }
    }

    /// The next record if one has been received already.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn try_next(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        loop {
            if let Some(next) = self.next_of_batch() {
                return next.map(Some);
            }
            if self.items.is_empty() && !self.core.inbox.take(&mut self.items) {
                return Ok(None);
            }
            match self.items.pop_front() {
                Some(Item::Batch(fetched)) => self.open(fetched)?,
                Some(Item::Fault(partition, _, fault)) => {
                    self.core.resume(partition);
                    return Err(fault);
                }
                None => {}
            }
        }
    }

    /// Per partition: the next offset that [`Self::next`] will return. Partitions whose start is not known yet
    /// are left out.
    pub fn positions(&self) -> BTreeMap<u32, u64> {
        let placed = |subscription: &Subscription| match (subscription.has_position(), subscription.next()) {
            (true, StartAt::Offset(next)) => Some(next),
            _ => None,
        };
        let fetched = self.core.read(placed).into_iter().filter_map(|(partition, next)| Some((partition, next?)));
        let mut positions: BTreeMap<_, _> = fetched.map(|(partition, next)| (partition.get(), next)).collect();
        // What is fetched but not returned yet counts as not read; where nothing is, the place may have moved with retention.
        // The inbox is looked at after the places: what comes in between begins where they are.
        let received = self.core.inbox.first_offsets().into_iter();
        let waiting = received.chain(inbox::first_offsets(&self.items));
        // A batch of which everything was returned stays until the next call: it says nothing any more.
        let unread = self.reading.iter().filter(|reading| reading.records.clone().next().is_some());
        let reading = unread.map(|reading| (reading.partition, reading.next));
        for (partition, next) in waiting.chain(reading) {
            positions.insert(partition.get(), next.get());
        }
        positions
    }

    /// Per partition: records that are stored and not returned yet, as far as the broker has told.
    pub fn lag(&self) -> BTreeMap<u32, u64> {
        let positions = self.positions();
        let ends = self.core.read(Subscription::high_watermark).into_iter();
        let ends = ends.filter_map(|(partition, end)| Some((partition.get(), end?.get())));
        ends.filter_map(|(partition, end)| Some((partition, end.saturating_sub(*positions.get(&partition)?)))).collect()
    }

    /// Records that retention removed before they could be read, over all partitions.
    pub fn skipped(&self) -> u64 {
        self.core.read(Subscription::skipped).into_iter().map(|(_, skipped)| skipped).sum()
    }

    /// Records received and left out because the filter does not match them. Those of batches in which none could match
    /// are not counted: the broker did not send them.
    pub fn filtered(&self) -> u64 {
        self.filtered
    }

    /// The topic it reads.
    pub fn topic(&self) -> &str {
        &self.core.topic.name
    }

    /// Ends all streams. What was received already is still returned by [`Self::next`], then `None`.
    pub async fn close(&mut self) {
        self.core.tasks.stop();
        self.core.tasks.ended().await;
        let mut rest = VecDeque::new();
        if self.core.inbox.take(&mut rest) {
            self.items.append(&mut rest);
        }
    }

    async fn wait_for_ends(&self) -> Result<(), ClientError> {
        let timeout = self.core.cluster.request_timeout;
        let deadline = self.core.cluster.env.now() + timeout;
        loop {
            let changed = self.core.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let open = self.core.read(|subscription| matches!(subscription.next(), StartAt::Latest | StartAt::Time(_)));
            let Some((partition, _)) = open.into_iter().find(|&(_, open)| open) else { return Ok(()) };
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                let topic = self.topic();
                let what = format!("find the end of partition {partition} of {topic:?}");
                let last = "its leader did not open the subscription; `busbar cluster status` shows leaders".to_owned();
                return Err(ClientError::Timeout { what, waited: timeout, last });
            }
        }
    }

    /// The next record of the batch that is open; closes the batch at its end.
    fn next_of_batch(&mut self) -> Option<Result<ConsumedRecord, ConsumeError>> {
        let reading = self.reading.as_mut()?;
        loop {
            match reading.records.next() {
                Some(Ok(view)) => {
                    if view.offset < reading.from {
                        continue;
                    }
                    reading.next = view.offset.advance(1);
                    if let Some(&since_ms) = self.since_ms.get(&reading.partition) {
                        // What comes after the end that there was counts, whatever its time.
                        let subscription = self.core.one(reading.partition);
                        let existed_at_start =
                            subscription.is_some_and(|known| known.lock().existed_at_start(view.offset));
                        if existed_at_start && view.timestamp_ms < since_ms {
                            continue;
                        }
                        self.since_ms.remove(&reading.partition);
                    }
                    if !self.core.selection.wants(&view) {
                        self.filtered += 1;
                        continue;
                    }
                    return Some(Ok(ConsumedRecord::new(self.core.topic.name.clone(), reading.partition, view)));
                }
                Some(Err(fault)) => {
                    let (partition, offset) = (reading.partition, reading.next);
                    self.close_batch();
                    return Some(Err(self.undecodable(partition, offset, &fault)));
                }
                None => {
                    self.close_batch();
                    return None;
                }
            }
        }
    }

    fn open(&mut self, fetched: FetchedBatch) -> Result<(), ConsumeError> {
        let bytes = fetched.bytes();
        context::received(&self.core.topic.name, None, &fetched);
        let FetchedBatch { partition, assignment_epoch: _, batch, from } = fetched;
        let Some(batch) = batch else {
            self.core.consumed(partition, AssignmentEpoch::default(), bytes);
            return Ok(());
        };
        match records(batch) {
            Ok(records) => {
                self.reading = Some(Reading { partition, records, from, bytes, next: from });
                Ok(())
            }
            Err(fault) => {
                self.core.consumed(partition, AssignmentEpoch::default(), bytes);
                Err(self.undecodable(partition, from, &fault))
            }
        }
    }

    fn close_batch(&mut self) {
        if let Some(Reading { partition, bytes, .. }) = self.reading.take() {
            self.core.consumed(partition, AssignmentEpoch::default(), bytes);
        }
    }

    /// A batch whose checksum is right but whose content can't be read: its producer wrote it so. It is passed
    /// over, as it will never become readable.
    fn undecodable(&self, partition: PartitionId, offset: Offset, fault: &BatchError) -> ConsumeError {
        let fault = format!("{fault}; the rest of its batch is passed over");
        ConsumeError::Corrupt {
            topic: self.topic().to_owned(),
            partition: partition.get(),
            offset: offset.get(),
            fault,
        }
    }
}
