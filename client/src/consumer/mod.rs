//! Consuming: [`Consumer`] reads partitions in order with credit-based flow control, across lost connections and leader
//! changes.

// | module | job |
// |---|---|
// | `builder`, `start` | options; where to start in a partition |
// | `multi`, `multi_backlog` | a reader of several topics, with a consumer for each; whether it has caught up |
// | `shared_credit` | the limit on the fetched bytes of all matched topics |
// | `shared_topic` | what short-lived consumers of one topic share |
// | `subscription` | one partition: position, credit, retries (pure) |
// | `opening` | the ids of openings and streams |
// | `core` | all subscriptions and streams; maintenance |
// | `partition_map` | finding a subscription by its partition (pure) |
// | `routing` | which node a partition is read from |
// | `growth` | adding the partitions of a growing topic |
// | `subscribe_stream` | a reader's Subscribe streams |
// | `inbox` | batches received and not read yet |
// | `selection` | the filter and the choice of replica (pure) |
// | `filter_check` | the warning about a filter's header that no record has |
// | `bounds`, `backlog` | the offsets that partitions hold now; whether a reader has caught up with them |
// | `gaps` | whether compaction may have removed a tombstone before a reader got it (pure) |
// | `span`, `lookup` | the records at fixed offsets; the record at an offset, and the newest records |

pub(crate) mod backlog;
pub(crate) mod bounds;
mod builder;
mod core;
mod erasures;
pub(crate) mod fetch_budget;
mod filter_check;
pub(crate) mod gaps;
mod growth;
mod inbox;
mod log_start;
pub(crate) mod lookup;
mod multi;
mod multi_backlog;
pub(crate) mod opening;
mod partition_map;
mod routing;
pub(crate) mod selection;
mod shared_credit;
pub(crate) mod shared_topic;
pub(crate) mod span;
mod start;
mod subscribe_stream;
pub(crate) mod subscription;

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{Offset, PartitionId, ProducerId, batch::BatchError};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

pub use self::{
    backlog::Backlog,
    builder::ConsumerBuilder,
    lookup::LastRecords,
    multi::{MultiConsumer, MultiConsumerBuilder},
    multi_backlog::MultiBacklog,
    selection::ReadFrom,
    start::{OnLoss, StartAt},
};
use self::{backlog::Ends, opening::AssignmentEpoch, start::StartTime, subscription::Subscription};
pub(crate) use self::{
    core::Core,
    erasures::ReportedErasures,
    inbox::{Inbox, Item},
    log_start::LogStart,
    shared_credit::SharedCredit,
    span::SpanReader,
    subscribe_stream::Streams,
};
pub use crate::record::ConsumedRecord;
pub(crate) use crate::record::FetchedBatch;
use crate::{
    context,
    decompression::BatchOpener,
    error::{ClientError, ConsumeError},
    record::BatchRecords,
    runtime::env::FAR,
};

/// The delay before a batch that cannot be decoded is read, and reported, again.
pub(crate) const UNDECODABLE_RETRY: Duration = Duration::from_secs(2);

/// Reads a topic's partitions from a chosen start: each record once, in order within its partition.
///
/// The credit bounds the memory for records that the application has not read yet. There are no groups or
/// acknowledgements: the application stores its own position ([`Consumer::positions`]) and resumes from it
/// ([`StartAt::Offset`]).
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
    /// Items taken from the inbox in one swap.
    items: VecDeque<Item>,
    reading: Option<Reading>,
    /// The records of a call of `next_batch` that did not return them, or those that [`LastRecords`] has found.
    unread: VecDeque<ConsumedRecord>,
    /// The error that has ended the last call of `next_batch` early.
    deferred: Option<ConsumeError>,
    /// Records received that the filter does not match.
    filtered: u64,
    /// The size of the opened batches, as they are stored.
    opened_bytes: u64,
    /// The codec of the last opened batch that was compressed.
    compression: crate::Compression,
    /// False for a lookup, which asks only for what is stored.
    logs_loss: bool,
    /// Whether the partitions that the topic gets later are read too.
    reads_all_partitions: bool,
    /// Partitions that start at a timestamp, until a record that new arrives. The first batch may hold older records.
    start_times: BTreeMap<PartitionId, StartTime>,
    opener: BatchOpener,
}

/// The batch that is being read.
#[derive(Debug)]
struct Reading {
    partition: PartitionId,
    records: BatchRecords,
    from: Offset,
    bytes: usize,
    /// The offset after the last record returned, or skipped.
    next: Offset,
}

/// The records of a batch so far. They go back to the consumer unless they are taken.
struct Collected<'a> {
    records: Vec<ConsumedRecord>,
    consumer: &'a mut Consumer,
}

impl Drop for Collected<'_> {
    fn drop(&mut self) {
        self.records.drain(..).rev().for_each(|record| self.consumer.unread.push_front(record));
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.core.tasks.stop();
    }
}

impl Consumer {
    /// Waits for the next record. Returns `None` after [`Self::close`].
    ///
    /// Cancel safe: dropping the call while it waits loses no record.
    ///
    /// # Errors
    /// [`ConsumeError`] if a partition cannot be read without intervention. The other partitions continue, and the next
    /// call retries.
    pub async fn next(&mut self) -> Result<Option<ConsumedRecord>, ConsumeError> {
        // With a backlog a record is always ready. Yield, so that the task's other work, such as shutdown, is not
        // starved.
        tokio::task::coop::consume_budget().await;

        loop {
            if let Some(next) = self.next_of_batch() {
                return next.map(Some);
            }

            match self.items.pop_front() {
                Some(Item::Batch(fetched)) => {
                    if !self.open(fetched)? {
                        crate::time::sleep(self.opener.retry_after()).await;
                    }
                }
                Some(Item::Error(partition, _, fault)) => return Err(self.resume_after(partition, fault)),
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
                Some(Item::Batch(fetched)) => {
                    let is_open = self.open(fetched)?;
                    if !is_open {
                        return Ok(None);
                    }
                }
                Some(Item::Error(partition, _, fault)) => return Err(self.resume_after(partition, fault)),
                None => {}
            }
        }
    }

    /// Waits for a record, and then at most `wait` for more, up to `records_max` in all. The batch is empty after
    /// [`Self::close`].
    ///
    /// Cancel safe: the records so far are returned by the next call.
    ///
    /// # Errors
    /// As [`Self::next`]. An error after the first record ends the batch, and the next call returns it.
    pub async fn next_batch(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ConsumedRecord>, ConsumeError> {
        let mut batch = Collected { records: Vec::new(), consumer: self };
        batch.records.extend(batch.consumer.next().await?);
        let deadline = batch.consumer.core.cluster.env.now() + wait.min(FAR);

        while (1..records_max).contains(&batch.records.len()) {
            let next = match batch.consumer.try_next() {
                Ok(None) => crate::time::timeout_at(deadline, batch.consumer.next()).await.unwrap_or(Ok(None)),
                ready => ready,
            };

            match next {
                Ok(Some(record)) => batch.records.push(record),
                Ok(None) => break,
                // If the records went back instead, a partition that keeps failing would hold up the others.
                Err(error) => {
                    batch.consumer.deferred = Some(error);
                    break;
                }
            }
        }

        Ok(std::mem::take(&mut batch.records))
    }

    /// The records as a stream. An error does not end the stream.
    pub fn into_stream(self) -> BoxStream<'static, Result<ConsumedRecord, ConsumeError>> {
        let step = async |mut consumer: Self| Some((consumer.next().await.transpose()?, consumer));
        stream::unfold(self, step).fuse().boxed()
    }

    /// Continues a partition at this offset, before or after its position. Records that were received from the
    /// partition and not returned yet are dropped.
    ///
    /// # Errors
    /// The consumer does not read this partition.
    pub fn seek(&mut self, partition: u32, offset: u64) -> Result<(), ClientError> {
        let id = PartitionId::new(partition);
        if self.core.one(id).is_none() {
            let rule = "a partition that the consumer reads";
            return Err(ClientError::InvalidOption { option: "partition", found: partition.to_string(), rule });
        }

        if self.reading.as_ref().is_some_and(|reading| reading.partition == id) {
            self.close_batch();
        }

        self.unread.retain(|record| record.partition() != partition);
        self.deferred.take_if(|error| error.partition() == Some(partition));
        self.start_times.remove(&id);
        self.restart_at(id, Offset::new(offset), Duration::ZERO);
        Ok(())
    }

    /// For each partition, the next offset that [`Self::next`] will return. Partitions whose start is not known yet are
    /// omitted.
    pub fn positions(&self) -> BTreeMap<u32, u64> {
        // A record passes through the subscription, the inbox, `items`, `reading` and `unread`. The position is the
        // oldest record on that path. So the steps below go from newest to oldest, and overwrite earlier results.
        // A batch that arrives between the first two steps is harmless: it starts at its subscription's position.
        let mut positions = self.fetch_positions();

        // `first_offsets` lists the newest batch first.
        let in_inbox = self.core.inbox.first_offsets();
        for (partition, first_offset) in in_inbox.into_iter().chain(inbox::first_offsets(&self.items)) {
            positions.insert(partition.get(), first_offset.get());
        }

        // A fully read batch stays open until the next call. It is ignored, because retention may have moved the
        // position beyond its end.
        if let Some(reading) = &self.reading
            && reading.records.clone().next().is_some()
        {
            positions.insert(reading.partition.get(), reading.next.get());
        }

        for record in self.unread.iter().rev() {
            positions.insert(record.partition(), record.offset());
        }
        positions
    }

    /// The next offset to fetch, for each partition whose subscription has opened at least once.
    fn fetch_positions(&self) -> BTreeMap<u32, u64> {
        let subscriptions = self.core.read(|subscription| (subscription.has_position(), subscription.next()));
        let mut positions = BTreeMap::new();
        for (partition, (has_position, start)) in subscriptions {
            if has_position && let StartAt::Offset(offset) = start {
                positions.insert(partition.get(), offset);
            }
        }
        positions
    }

    /// The stored records that are not returned yet, by the last known high watermarks. `None` until every partition's
    /// broker has responded, and while a partition can't be read, as in an outage.
    pub fn lag(&self) -> Option<u64> {
        let ends = self.core.read(|subscription| subscription.readable_end().and(subscription.high_watermark()));
        let lacks_partitions = self.reads_all_partitions && ends.len() < self.core.topic.view().partitions() as usize;
        if lacks_partitions || self.core.tasks.is_stopped() {
            return None;
        }

        let positions = self.positions();
        let lag_of = |(partition, end): (PartitionId, Option<Offset>)| {
            Some(end?.get().saturating_sub(*positions.get(&partition.get())?))
        };
        ends.into_iter().map(lag_of).sum()
    }

    /// Reads until the consumer has caught up, which is when it has returned every record that was acknowledged before
    /// this call. That includes waiting for the transactions that are open now. The consumer then continues as usual.
    ///
    /// ```no_run
    /// # async fn example(mut consumer: busbar_client::Consumer) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut backlog = consumer.backlog().await?;
    /// while let Some(record) = backlog.next().await? {
    ///     println!("{:?}", record.value());
    /// }
    /// println!("caught up");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The consumer is closed, its topic is deleted, or the end of a partition is not known within the request timeout.
    pub async fn backlog(&mut self) -> Result<Backlog<'_>, ClientError> {
        if self.core.tasks.is_stopped() {
            return Err(ClientError::Closed);
        }

        let partitions = self.core.read(|_| ()).into_iter().map(|(partition, ())| partition.get());
        let chosen = (!self.reads_all_partitions).then(|| partitions.collect());
        let ends = Ends::find(self.core.clone(), chosen).await?;
        Ok(Backlog::new(self, ends))
    }

    /// Records that a trim or retention removed before they could be read, over all partitions; see [`OnLoss`].
    pub fn skipped(&self) -> u64 {
        self.core.read(Subscription::skipped).into_iter().map(|(_, skipped)| skipped).sum()
    }

    /// Records that were received and dropped because they do not match the filter. Batches that the broker skipped are
    /// not counted.
    pub fn filtered(&self) -> u64 {
        self.filtered
    }

    /// Checks now whether the filter names a header that no record has had, and returns the warning instead of logging
    /// it. The check samples the records before the consumer's positions.
    pub(crate) async fn filter_warning(&self) -> Option<String> {
        filter_check::warning(&self.core).await
    }

    /// The topic that the consumer reads.
    pub fn topic(&self) -> &str {
        &self.core.topic.name
    }

    /// Whether an erasure has begun since the consumer opened, and so may hide records that it has fetched.
    pub(crate) fn has_met_erasure(&self) -> bool {
        self.core.has_met_erasure()
    }

    /// Whether another thread is decompressing the next batch.
    pub(crate) fn is_decompressing(&self) -> bool {
        self.opener.is_running()
    }

    /// Like [`Self::next`], but returns `None` when no record has arrived and `is_done` holds. `is_done` is asked again
    /// whenever a position may have changed. The consumer must not be closed. Cancel safe.
    pub(crate) async fn next_unless(
        &mut self,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<Option<ConsumedRecord>, ConsumeError> {
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(record) = self.try_next()? {
                return Ok(Some(record));
            }

            // A subscription that opens gets a position, but puts nothing into the inbox.
            let opened = self.core.changed.notified();
            if is_done(self) {
                return Ok(None);
            }
            if self.core.tasks.is_stopped() {
                return Err(ConsumeError::RuntimeEnded);
            }

            if self.items.is_empty() {
                tokio::select! {
                    biased;
                    () = poll_fn(|cx| self.core.inbox.poll_take(&mut self.items, cx)) => {}
                    () = opened => {}
                }
            } else {
                crate::time::sleep(self.opener.retry_after()).await
            }
        }
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The producer of the record that was just returned.
    pub(crate) fn last_producer(&self) -> Option<ProducerId> {
        self.reading.as_ref().map(|reading| reading.records.header().producer_id)
    }

    /// Closes all streams. [`Self::next`] still returns the records already received, then `None`.
    pub async fn close(&mut self) {
        self.core.tasks.stop();
        self.core.tasks.ended().await;
        let mut rest = VecDeque::new();
        if self.core.inbox.take(&mut rest) {
            self.items.append(&mut rest);
        }
    }

    /// Waits until each partition that starts at its end or at a time knows its start offset.
    async fn wait_for_ends(&self) -> Result<(), ClientError> {
        let timeout = self.core.cluster.request_timeout;
        let deadline = self.core.cluster.env.now() + timeout;
        loop {
            let changed = self.core.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let open = self.core.read(|subscription| matches!(subscription.next(), StartAt::Latest | StartAt::Time(_)));
            let Some((partition, _)) = open.into_iter().find(|&(_, open)| open) else { return Ok(()) };

            if self.core.topic.view().has_left_set() {
                return Ok(());
            }
            if let Some(denial) = self.core.inbox.denial() {
                return Err(denial.into());
            }
            if let Some(damage) = self.core.inbox.damage(partition) {
                return Err(damage.into());
            }

            if crate::time::timeout_at(deadline, changed).await.is_err() {
                let topic = self.topic();
                let what = format!("find the end of partition {partition} of {topic:?}");
                let last = "its leader did not open the subscription; `busbar cluster status` shows leaders".to_owned();
                return Err(ClientError::Timeout { what, waited: timeout, last });
            }
        }
    }

    /// Returns what `next_batch` has left over, or else the next wanted record of the open batch. `None` means that the
    /// caller must open another batch.
    fn next_of_batch(&mut self) -> Option<Result<ConsumedRecord, ConsumeError>> {
        if let Some(error) = self.deferred.take() {
            return Some(Err(error));
        }

        if let Some(record) = self.unread.pop_front() {
            return Some(Ok(record));
        }

        let reading = self.reading.as_mut()?;
        loop {
            let view = match reading.records.next() {
                Some(Ok(view)) => view,
                Some(Err(fault)) => {
                    let partition = reading.partition;
                    let offsets = reading.next..reading.records.end();
                    self.close_batch();
                    return Some(Err(self.stop_at(partition, offsets, &fault)));
                }
                None => {
                    self.close_batch();
                    return None;
                }
            };

            // Brokers send whole batches, so a batch may begin before the wanted offset or the wanted time.
            if view.offset < reading.from {
                continue;
            }
            reading.next = view.offset.advance(1);
            if let Some(start) = self.start_times.get(&reading.partition) {
                // Records stored after the partition first opened are returned whatever their timestamp.
                let first_end = start.first_end.or_else(|| self.core.one(reading.partition)?.lock().first_end());
                if first_end.is_some_and(|end| view.offset < end) && view.timestamp_ms < start.time_ms {
                    continue;
                }
                self.start_times.remove(&reading.partition);
            }
            if !self.core.selection.wants(&view) {
                self.filtered += 1;
                continue;
            }
            context::metrics::consumed(&self.core.cluster.server, &self.core.topic.name, None);
            return Some(Ok(ConsumedRecord::new(self.core.topic.name.clone(), reading.partition, view)));
        }
    }

    /// Starts to read a fetched batch. Returns false if the batch is not decompressed yet; it then stays the next item.
    fn open(&mut self, fetched: FetchedBatch) -> Result<bool, ConsumeError> {
        let partition = fetched.partition;
        let from = fetched.from;
        let bytes = fetched.bytes();
        if fetched.follows_removed && self.logs_loss {
            let topic = self.topic();
            let skipped = self.skipped();
            tracing::warn!(topic, %partition, next = %from, skipped, "a trim or retention has removed unread records");
        }

        let Some((header, batch)) = fetched.clone().into_batch() else {
            self.core.consumed(partition, AssignmentEpoch::default(), bytes);
            return Ok(true);
        };

        let now = self.core.cluster.env.now();
        let compression = header.compression().ok().filter(|codec| *codec != crate::Compression::None);
        if let Some(mut records) = self.opener.open(header, batch, now) {
            records.skip_below(from);
            self.opened_bytes += bytes as u64;
            self.compression = compression.unwrap_or(self.compression);
            context::received(&self.core.cluster.server, &self.core.topic.name, None, &fetched);
            self.reading = Some(Reading { partition, records, from, bytes, next: from });
            return Ok(true);
        }

        self.items.push_front(Item::Batch(fetched));
        let Err(refusal) = self.opener.check_wait(now) else { return Ok(false) };
        let topic = self.topic().to_owned();
        let position = from.to_string();
        Err(ConsumeError::Refused { topic, partition: partition.get(), position, refusal })
    }

    fn close_batch(&mut self) {
        if let Some(Reading { partition, bytes, .. }) = self.reading.take() {
            self.core.consumed(partition, AssignmentEpoch::default(), bytes);
        }
    }

    /// Keeps a partition at the `offsets` of a batch that cannot be decoded, and returns the error.
    fn stop_at(&mut self, partition: PartitionId, offsets: Range<Offset>, fault: &BatchError) -> ConsumeError {
        self.restart_at(partition, offsets.start, UNDECODABLE_RETRY);
        ConsumeError::undecodable(self.topic(), partition, offsets, fault)
    }

    fn restart_at(&mut self, partition: PartitionId, offset: Offset, delay: Duration) {
        self.core.seek(partition, offset, delay);
        let unread = inbox::discard(&mut self.items, partition, AssignmentEpoch::default());
        self.core.consumed(partition, AssignmentEpoch::default(), unread);
    }

    /// Reads a partition again, because the application gets its `error` now. Without a runtime, the consumer ends.
    fn resume_after(&self, partition: PartitionId, error: ConsumeError) -> ConsumeError {
        match error {
            ConsumeError::RuntimeEnded => self.core.tasks.stop(),
            _ => self.core.resume(partition),
        }
        error
    }
}
