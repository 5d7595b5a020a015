//! Reads the records that the key index has named, each as a batch of its own.
//!
//! Most records are read at their places. The others need their whole log entries.
//!
//! A response has the first records of its request, because some sizes are known only after reading. A read of an entry
//! often brings later records of the request too. Those are kept, so that their batch is not opened again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_machine::partition::records::{OpenBatch, is_thinned};
use busbar_proto::{Offset, Reason, Refusal, batch, limits::KEY_RESPONSE_BYTES_TARGET};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};

use crate::{
    partition::{
        Replica,
        key_index::{Located, SingleRecord},
        reader::Run,
    },
    service::fetch::ReadThrottle,
};

/// A response ends once it has taken so many bytes from the disk and from opened batches.
const WORK_BYTES_MAX: usize = 32 << 20;
/// A response that holds more than this ends when the node is short of memory.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// A listener's account of the memory for one response.
pub trait ResponseMemory: Send + Sync {
    /// Waits until the node has memory for more responses. Cancel safe.
    fn available(&self) -> BoxFuture<'_, ()>;

    /// Sets the bytes that the response holds.
    fn hold(&mut self, bytes: usize);
}

/// A record that the key index has named.
pub(super) struct Wanted<'a> {
    pub(super) key: &'a [u8],
    pub(super) record: Located,
}

/// Reads the records of one response.
pub(super) struct RecordReader<'a> {
    replica: &'a Arc<Replica>,
    throttle: &'a ReadThrottle,
    /// The wanted offsets that are not in `found`.
    pending: BTreeSet<Offset>,
    found: BTreeMap<Offset, SingleRecord>,
    found_bytes: usize,
    work_bytes: usize,
}

impl<'a> RecordReader<'a> {
    pub(super) fn new(replica: &'a Arc<Replica>, throttle: &'a ReadThrottle) -> Self {
        Self { replica, throttle, pending: BTreeSet::new(), found: BTreeMap::new(), found_bytes: 0, work_bytes: 0 }
    }

    /// The first of `wanted`: at most `bytes_max`, or one record. The result ends before a record that is no longer in
    /// the log, and only then may be empty. Cancel safe.
    pub(super) async fn read(
        mut self,
        wanted: &[Wanted<'_>],
        bytes_max: usize,
        memory: &mut dyn ResponseMemory,
    ) -> Result<Vec<Bytes>, Refusal> {
        memory.hold(0);
        if !wanted.is_empty() {
            memory.available().await;
        }
        // Count the records before they are read. Otherwise any number of requests would find the same free memory.
        memory.hold(expected_bytes(wanted, bytes_max));

        self.pending = wanted.iter().map(|it| it.record.offset).collect();
        self.read_at_places(wanted, bytes_max).await?;
        memory.hold(self.found_bytes);

        let mut batches = Vec::new();
        let mut bytes = 0;
        for &Wanted { key, record: Located { offset, .. } } in wanted {
            if self.pending.contains(&offset) {
                let lacks_memory =
                    self.found_bytes > SMALL_RESPONSE_BYTES && memory.available().now_or_never().is_none();
                let is_complete = bytes >= bytes_max || self.work_bytes >= WORK_BYTES_MAX || lacks_memory;
                if is_complete && !batches.is_empty() {
                    break;
                }
                memory.hold(self.found_bytes + KEY_RESPONSE_BYTES_TARGET);
                self.read_at(offset).await?;
                memory.hold(self.found_bytes);
            }

            let Some(found) = self.found.get(&offset) else { break };
            if found.key.as_deref() != Some(key) {
                let message = format!("the key index names offset {offset}, but that record has another key");
                return Err(Refusal::new(Reason::Internal, message));
            }
            bytes += found.batch.len();
            if bytes > bytes_max && !batches.is_empty() {
                break;
            }
            batches.push(found.batch.clone());
        }
        Ok(batches)
    }

    /// Reads the first of `wanted` that have places, up to about `bytes_max`.
    async fn read_at_places(&mut self, wanted: &[Wanted<'_>], bytes_max: usize) -> Result<(), Refusal> {
        let mut places = BTreeMap::new();
        let mut bytes = 0;
        for (offset, place) in wanted.iter().filter_map(|it| Some((it.record.offset, it.record.place?))) {
            places.insert(offset, place);
            bytes += place.bytes();
            if bytes >= bytes_max {
                break;
            }
        }

        let records = self.replica.key_index()?.read(places).await;
        self.keep(records);
        Ok(())
    }

    /// Reads the log entry with `offset`, and keeps the pending records in it.
    async fn read_at(&mut self, offset: Offset) -> Result<(), Refusal> {
        let (runs, disk_bytes) = match self.throttle.read_at(self.replica, offset).await {
            Err(refusal) if refusal.reason == Reason::OffsetOutOfRange => return Ok(()),
            read => read?,
        };
        self.work_bytes += disk_bytes;

        for Run { next_offset, batches, .. } in runs {
            for stored in batch::split(batches) {
                let (header, batch) =
                    stored.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
                let mut pending = self.pending.range(header.base_offset..).copied().peekable();
                if pending.peek().is_none_or(|next| *next >= next_offset) {
                    break;
                }
                let offsets: Vec<Offset> = pending.take_while(|at| *at < header.next_offset()).collect();
                if offsets.contains(&offset) || (!offsets.is_empty() && self.spare_bytes() > 0) {
                    self.open(batch, offsets, offset).await?;
                }
            }
        }
        Ok(())
    }

    /// The room for records that are not needed yet.
    fn spare_bytes(&self) -> usize {
        if self.work_bytes < WORK_BYTES_MAX {
            (2 * KEY_RESPONSE_BYTES_TARGET).saturating_sub(self.found_bytes)
        } else {
            0
        }
    }

    /// Keeps the record at `needed`, and as many others of `offsets` as there is room for.
    async fn open(&mut self, batch: Bytes, offsets: Vec<Offset>, needed: Offset) -> Result<(), Refusal> {
        let stored = batch.clone();
        let spare_bytes = self.spare_bytes();
        let take = move |open: &OpenBatch| Some((extract(open, &stored, &offsets, needed, spare_bytes)?, open.bytes()));
        let opened = self.replica.set().opener().open(batch, take).await?;
        let (records, opened_bytes) = opened.ok().flatten().ok_or_else(|| {
            Refusal::new(Reason::StorageCorrupt, format!("a batch at or after offset {needed} can't be decoded"))
        })?;

        self.work_bytes += opened_bytes;
        self.keep(records);
        Ok(())
    }

    fn keep(&mut self, records: Vec<(Offset, SingleRecord)>) {
        for (offset, found) in records {
            self.pending.remove(&offset);
            self.found_bytes += found.batch.len();
            self.found.insert(offset, found);
        }
    }
}

/// The size of the first of `wanted`, up to the record that reaches `bytes_max`. A record without a place needs a whole
/// log entry, and counts as a full response.
fn expected_bytes(wanted: &[Wanted<'_>], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for it in wanted {
        bytes += it.record.place.map_or(KEY_RESPONSE_BYTES_TARGET, |place| place.bytes());
        if bytes >= bytes_max {
            break;
        }
    }
    bytes
}

/// The records at `offsets` that compaction has left in the batch. All but the one at `needed` must fit `spare_bytes`.
/// `None` if the compressor fails.
fn extract(
    open: &OpenBatch,
    stored: &Bytes,
    offsets: &[Offset],
    needed: Offset,
    mut spare_bytes: usize,
) -> Option<Vec<(Offset, SingleRecord)>> {
    let is_single = open.header().record_count == 1 && !is_thinned(open.header());
    let mut records = Vec::with_capacity(offsets.len());
    for &offset in offsets {
        let Some(record) = open.records_from(offset).next().filter(|record| record.offset == offset) else { continue };
        if offset != needed && record.bytes() > spare_bytes {
            continue;
        }
        spare_bytes = spare_bytes.saturating_sub(record.bytes());

        let batch = if !is_single {
            open.single(record, KEY_RESPONSE_BYTES_TARGET)?
        } else if stored.len() < KEY_RESPONSE_BYTES_TARGET {
            // A slice would keep its whole log entry in memory.
            Bytes::copy_from_slice(stored)
        } else {
            stored.clone()
        };
        records.push((offset, SingleRecord { key: record.key.map(Box::from), batch }));
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, ProducerState, RecordView};

    use super::*;

    /// A batch at offset 100.
    fn stored(records: u8) -> Bytes {
        let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
        for number in 0..records {
            builder.push(i64::from(number), Some(&[number]), Some(&[number; 100]), &[("name", [number])]).unwrap();
        }
        let mut batch = builder.build(ProducerState::NONE).to_vec();
        batch::stamp(&mut batch, Offset::new(100), 1);
        batch.into()
    }

    fn open(batch: &Bytes) -> OpenBatch {
        OpenBatch::new(batch.clone(), 1 << 20).unwrap()
    }

    fn views(batch: &Bytes) -> Vec<RecordView> {
        batch::verify_stored(batch).unwrap();
        batch::records(batch.clone()).unwrap().map(Result::unwrap).collect()
    }

    fn extracted(batch: &Bytes, offsets: &[u64], needed: u64, spare_bytes: usize) -> Vec<Bytes> {
        let offsets: Vec<Offset> = offsets.iter().copied().map(Offset::new).collect();
        let found = extract(&open(batch), batch, &offsets, Offset::new(needed), spare_bytes).unwrap();
        found.into_iter().map(|(_, found)| found.batch).collect()
    }

    #[test]
    fn each_record_becomes_a_batch_at_its_offset() {
        let batch = stored(80);
        let all = views(&batch);
        let found: Vec<_> = extracted(&batch, &[100, 133, 179], 133, 1 << 20).iter().map(views).collect();
        assert_eq!(found, [0, 33, 79].map(|index| vec![all[index].clone()]));

        let single = stored(1);
        assert_eq!(extracted(&single, &[100], 100, 0), [single]);
    }

    #[test]
    fn without_room_only_the_needed_record_is_kept() {
        let batch = stored(3);
        let found: Vec<_> = extracted(&batch, &[100, 101, 102], 101, 0).iter().flat_map(views).collect();
        assert_eq!(found, views(&batch)[1..2]);
    }

    #[test]
    fn a_removed_record_is_not_replaced_by_its_successor() {
        let thinned = open(&stored(3)).thinned(|record| record.offset == Offset::new(102)).unwrap();
        assert!(extracted(&thinned, &[101], 101, 1 << 20).is_empty());

        let found = extracted(&thinned, &[102], 102, 0);
        assert_eq!(batch::verify_stored(&found[0]).unwrap().base_offset, Offset::new(102));
        assert_eq!(views(&found[0]), views(&thinned));
    }
}
