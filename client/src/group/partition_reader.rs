//! The reader of an open partition: decodes fetched batches and feeds their records into the window.
//!
//! Invariant: a batch counts against the partition's credit until each of its records is done or detached from it.

use std::{collections::VecDeque, sync::Arc};

use busbar_proto::{
    Offset, PartitionId,
    batch::{BatchError, BatchHeader, RecordView, Records, records},
};

use super::{
    assigned_partition::{AssignedPartition, IsolationSlot, Next, PartitionEvents},
    dedup::Dedup,
    window::{Clock, DropCounts, NewRecord, Window},
};
use crate::{
    consumer::{ConsumedRecord, Core, FetchedBatch, opening::AssignmentEpoch},
    error::ConsumeError,
    schedule::Times,
};

/// The memory that a record uses in addition to its payload.
const RECORD_OVERHEAD_BYTES: usize = 200;

/// A record in the window, with the credit of the batch that it keeps in memory.
#[derive(Debug)]
pub(super) struct BufferedRecord {
    pub(super) record: Arc<ConsumedRecord>,
    credit: Option<Arc<BatchCredit>>,
}

impl BufferedRecord {
    /// Returns a hash of the record's key.
    pub(super) fn key(&self) -> Option<u64> {
        self.record.key().map(|key| hash(key))
    }

    /// Copies the record out of its batch, so that a record that waits long does not hold the batch's credit.
    pub(super) fn detach(&mut self) {
        if self.credit.take().is_some() {
            self.record = Arc::new(self.record.detached());
        }
    }
}

/// The credit that a batch uses. Dropping it returns the credit to the broker.
#[derive(Debug)]
struct BatchCredit {
    core: Arc<Core>,
    partition: PartitionId,
    assignment_epoch: AssignmentEpoch,
    bytes: usize,
}

impl Drop for BatchCredit {
    fn drop(&mut self) {
        self.core.consumed(self.partition, self.assignment_epoch, self.bytes);
    }
}

/// The position in the batch that is being decoded.
#[derive(Debug)]
struct BatchCursor {
    records: Records,
    from: Offset,
    credit: Arc<BatchCredit>,
}

/// The state that a partition has once it is open.
#[derive(Debug)]
pub(super) struct PartitionReader {
    pub(super) core: Arc<Core>,
    pub(super) window: Window<BufferedRecord>,
    batches: VecDeque<FetchedBatch>,
    cursor: Option<BatchCursor>,
    dedup: Option<Dedup>,
    /// Records that the filter did not match, since the last call of `take_events`.
    filtered: u64,
    /// Time headers that could not be parsed, since the last call of `take_events`.
    malformed: u64,
}

impl PartitionReader {
    pub(super) fn new(core: Arc<Core>, window: Window<BufferedRecord>, dedup: Option<Dedup>) -> Self {
        Self { core, window, batches: VecDeque::new(), cursor: None, dedup, filtered: 0, malformed: 0 }
    }

    /// Queues a fetched batch.
    pub(super) fn put(&mut self, fetched: FetchedBatch) {
        self.batches.push_back(fetched);
    }

    /// Returns the events since the last call. `leases` is the number of leases that expired.
    pub(super) fn take_events(&mut self, leases: u64) -> PartitionEvents {
        let DropCounts { duplicates, expired } = self.window.take_drop_counts();
        let window = &self.window;
        PartitionEvents {
            dirty: window.is_dirty(),
            urgent: window.is_urgent(),
            pending_dlq: window.has_pending_dlq(),
            leases,
            filtered: std::mem::take(&mut self.filtered),
            malformed: std::mem::take(&mut self.malformed),
            duplicates,
            expired,
        }
    }

    /// Fires the window's timers and returns the number of leases that expired.
    pub(super) fn tick(&mut self, clock: &Clock) -> u64 {
        let expired = self.window.tick(clock);
        expired.iter().for_each(|&offset| self.window.replace(offset, BufferedRecord::detach));
        expired.len() as u64
    }

    /// Returns the next record for the application.
    pub(super) fn next(&mut self, owned: &AssignedPartition, clock: &Clock, isolation: &IsolationSlot) -> Next {
        loop {
            let may_isolate = self.window.wants_isolation() && isolation.acquire(owned.assignment_epoch);
            let delivery_id = self.window.deliver(clock, may_isolate);
            if !self.window.has_isolated() {
                isolation.release(owned.assignment_epoch);
            }
            if let Some(delivery_id) = delivery_id
                && let Some(buffered) = self.window.record(delivery_id.offset)
            {
                return Next::Record(delivery_id, buffered.record.clone());
            }
            if self.window.is_blocked() || !self.window.has_capacity() {
                return Next::Nothing(self.window.wake_at(clock));
            }
            match self.read(owned) {
                Some(Ok(new_record)) => self.insert(new_record, clock),
                Some(Err(error)) => return Next::Error(error),
                None => return Next::Nothing(self.window.wake_at(clock)),
            }
        }
    }

    fn insert(&mut self, new_record: NewRecord<BufferedRecord>, clock: &Clock) {
        let offset = new_record.offset;
        if self.window.insert(new_record, clock) && self.window.is_deferred(offset) {
            self.window.replace(offset, BufferedRecord::detach);
        }
    }

    /// Decodes the next fetched record.
    fn read(&mut self, owned: &AssignedPartition) -> Option<Result<NewRecord<BufferedRecord>, ConsumeError>> {
        loop {
            let Some(cursor) = &mut self.cursor else {
                let fetched = self.batches.pop_front()?;
                match self.open_batch(owned, fetched) {
                    Ok(cursor) => self.cursor = cursor,
                    Err(error) => return Some(Err(error)),
                }
                continue;
            };
            match cursor.records.next() {
                Some(Ok(view)) if view.offset < cursor.from => {}
                Some(Ok(view)) if !self.core.selection.wants(&view) => {
                    self.filtered += 1;
                    self.window.skip_to(view.offset.advance(1));
                }
                Some(Ok(view)) => {
                    let id = self.dedup.as_ref().and_then(|dedup| dedup.identity(cursor.records.header(), &view));
                    let (times, malformed) = Times::read(|name| view.header(name));
                    self.malformed += u64::from(malformed);
                    return Some(Ok(new_record(owned, view, id, times, cursor.credit.clone())));
                }
                Some(Err(error)) => {
                    let (at, next) = (self.window.next_offset(), cursor.records.header().next_offset());
                    self.cursor = None;
                    self.window.skip_to(next);
                    return Some(Err(undecodable(owned, at, &error)));
                }
                None => {
                    let next = cursor.records.header().next_offset();
                    self.cursor = None;
                    self.window.skip_to(next);
                }
            }
        }
    }

    /// Opens a fetched batch. Returns `None` if it only reports skipped offsets.
    fn open_batch(
        &mut self,
        owned: &AssignedPartition,
        fetched: FetchedBatch,
    ) -> Result<Option<BatchCursor>, ConsumeError> {
        let (core, partition, assignment_epoch) = (self.core.clone(), owned.claim.partition, owned.assignment_epoch);
        let credit = Arc::new(BatchCredit { core, partition, assignment_epoch, bytes: fetched.bytes() });
        let FetchedBatch { batch, from, .. } = fetched;
        self.window.skip_to(from);
        let Some(batch) = batch else { return Ok(None) };
        let next = BatchHeader::parse(&batch).map(|header| header.next_offset());
        match (records(batch), next) {
            (Ok(records), _) => Ok(Some(BatchCursor { records, from, credit })),
            (Err(error), next) => {
                self.window.skip_to(next.unwrap_or(from));
                Err(undecodable(owned, from, &error))
            }
        }
    }
}

fn new_record(
    owned: &AssignedPartition,
    view: RecordView,
    id: Option<u64>,
    times: Times,
    credit: Arc<BatchCredit>,
) -> NewRecord<BufferedRecord> {
    let (offset, timestamp_ms) = (view.offset, view.timestamp_ms);
    let key = view.key.as_deref().map(hash);
    let record = ConsumedRecord::new(owned.topic.clone(), owned.claim.partition, view);
    let bytes = record.payload_bytes() + RECORD_OVERHEAD_BYTES;
    let record = BufferedRecord { record: Arc::new(record), credit: Some(credit) };
    NewRecord { offset, timestamp_ms, bytes, key, id, times, record }
}

/// The error for a batch that has a valid checksum but cannot be decoded. The batch is skipped, because it will never
/// become readable.
fn undecodable(owned: &AssignedPartition, offset: Offset, error: &BatchError) -> ConsumeError {
    ConsumeError::Corrupt {
        topic: owned.topic.to_string(),
        partition: owned.claim.partition.get(),
        offset: offset.get(),
        fault: format!("{error}; the rest of its batch is skipped"),
    }
}

/// Hashes a key. A collision only means that two keys are ordered as if they were one.
fn hash(key: &[u8]) -> u64 {
    (key.len() as u64) << 32 | u64::from(crc32c::crc32c(key))
}
