//! What a partition's reader holds in memory: the batch that it decodes, and the records in its window.
//!
//! Invariant: a batch's credit returns to the broker when nothing refers to the batch any more.

use std::sync::Arc;

use busbar_delivery::{times::Times, window::NewRecord};
use busbar_proto::{
    Offset, PartitionId,
    batch::{BatchError, RecordView},
};
use bytes::Bytes;
use twox_hash::XxHash64;

use super::AssignedPartition;
use crate::{
    consumer::{ConsumedRecord, Core, opening::AssignmentEpoch},
    record::BatchRecords,
};

/// The memory that a record uses in addition to its payload.
const RECORD_OVERHEAD_BYTES: usize = 200;

/// A record in the window, with the credit of the batch that it keeps in memory.
#[derive(Debug)]
pub(in crate::group) struct BufferedRecord {
    pub(in crate::group) record: Arc<ConsumedRecord>,
    /// If the value is a whole batch that cannot be decoded: the number of records that its header declares.
    pub(in crate::group) batch_records: Option<u32>,
    credit: Option<Arc<BatchCredit>>,
}

impl BufferedRecord {
    /// Returns a hash of the record's key.
    pub(in crate::group) fn key(&self) -> Option<u64> {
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
pub(super) struct BatchCredit {
    pub(super) core: Arc<Core>,
    pub(super) partition: PartitionId,
    pub(super) assignment_epoch: AssignmentEpoch,
    pub(super) bytes: usize,
}

impl Drop for BatchCredit {
    fn drop(&mut self) {
        self.core.consumed(self.partition, self.assignment_epoch, self.bytes);
    }
}

/// The batch that is being decoded.
#[derive(Debug)]
pub(super) struct BatchCursor {
    pub(super) batch: Bytes,
    pub(super) records: BatchRecords,
    pub(super) credit: Arc<BatchCredit>,
}

impl BatchCursor {
    /// Decodes up to the first record at or after `position`, or up to an error. `None` at the end of the batch.
    pub(super) fn next_from(&mut self, position: Offset) -> Option<Result<RecordView, BatchError>> {
        if position >= self.records.end() {
            return None;
        }
        self.records.find(|decoded| match decoded {
            Ok(view) => view.offset >= position,
            Err(_) => true,
        })
    }
}

/// A record without identity or times.
pub(super) fn new_record(
    owned: &AssignedPartition,
    view: RecordView,
    credit: Option<Arc<BatchCredit>>,
    batch_records: Option<u32>,
) -> NewRecord<BufferedRecord> {
    let offset = view.offset;
    let timestamp_ms = view.timestamp_ms;
    let key = view.key.as_deref().map(hash);
    let record = ConsumedRecord::new(owned.topic.clone(), owned.claim.partition, view).shown_in(owned.origin.as_ref());
    let bytes = record.payload_bytes() + RECORD_OVERHEAD_BYTES;
    let record = BufferedRecord { record: Arc::new(record), batch_records, credit };
    NewRecord { offset, timestamp_ms, bytes, key, id: None, times: Times::default(), record }
}

/// Hashes a key. A collision only means that two keys are ordered as if they were one.
fn hash(key: &[u8]) -> u64 {
    (key.len() as u64) << 32 | u64::from(crc32c::crc32c(key))
}

/// Hashes a key for `Window::note_key`. A collision may retry a postponed timer early, so this hash has 64 bits.
pub(super) fn timer_hash(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}
