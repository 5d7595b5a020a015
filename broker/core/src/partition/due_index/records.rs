//! Reads the records that a due index has named, each as a batch of its own.
//!
//! Most records are read at their places. The others need their whole batches, from the log or the bucket.
//!
//! Invariant: a record counts as removed only if it is below the log start, or if a read has passed its offset.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::partition::records::{OpenBatch, with_producer};
use busbar_proto::{Offset, Reason, Refusal, batch, limits::KEY_RESPONSE_BYTES_TARGET};

use super::{DueRow, PartitionSchedule};
use crate::partition::key_index::SingleRecord;

/// The records that are known, and `None` for those that are removed.
type Found = BTreeMap<Offset, Option<SingleRecord>>;

impl PartitionSchedule<'_> {
    /// The records of the first `rows`, up to the one that reaches `bytes_max`. `None` stands for a record that
    /// retention, compaction or an erasure has removed. The rows have different offsets. Cancel safe.
    ///
    /// # Errors
    /// The log or the bucket can't be read.
    pub(crate) async fn read(self, rows: &[DueRow], bytes_max: usize) -> Result<Vec<Option<SingleRecord>>, Refusal> {
        let mut found = self.read_at_places(rows, bytes_max).await;
        let mut pending: BTreeSet<Offset> = rows.iter().map(|row| row.record.offset).collect();
        pending.retain(|offset| !found.contains_key(offset));

        let mut records = Vec::new();
        let mut bytes: usize = 0;
        for row in rows {
            let offset = row.record.offset;
            if !found.contains_key(&offset) {
                let held: usize = found.values().flatten().map(|record| record.batch.len()).sum();
                self.read_batch(offset, &mut pending, &mut found, bytes_max.saturating_sub(held)).await?;
            }

            let record = found.remove(&offset).flatten();
            bytes += record.as_ref().map_or(0, |record| record.batch.len());
            records.push(record);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(records)
    }

    async fn read_at_places(self, rows: &[DueRow], bytes_max: usize) -> Found {
        // Below the local start, an entry may be gone, and that would fail the read of all places.
        let local_start = self.replica.read_state(|state| state.local_start().max(state.log_start()));
        let mut places = BTreeMap::new();
        let mut bytes = 0;
        for row in rows {
            let Some(place) = row.record.place.filter(|_| row.record.offset >= local_start) else { continue };
            places.insert(row.record.offset, place);
            bytes += place.bytes();
            if bytes >= bytes_max {
                break;
            }
        }

        let mut records: BTreeMap<_, _> = self.replica.read_places(places).await.into_iter().collect();
        let restored = rows.iter().filter_map(|row| {
            let SingleRecord { key, batch } = records.remove(&row.record.offset)?;
            Some((row.record.offset, Some(SingleRecord { key, batch: with_producer(&batch, row.producer)? })))
        });
        restored.collect()
    }

    /// Looks for the record at `offset`. Other `pending` records of its batch are kept while they fit `spare_bytes`, so
    /// that the batch is not opened again.
    async fn read_batch(
        self,
        offset: Offset,
        pending: &mut BTreeSet<Offset>,
        found: &mut Found,
        spare_bytes: usize,
    ) -> Result<(), Refusal> {
        let replica = self.owned_replica();
        let read = async {
            let mut reader = replica.reader(offset)?;
            reader.readable().await?;
            let runs = reader.next(1).await?;
            Ok::<_, Refusal>((runs, reader.next_offset()))
        };
        let runs = match read.await {
            _ if offset < replica.bounds().0 => Vec::new(),
            Ok((runs, next)) if next > offset => runs,
            Ok(_) => return Err(super::unavailable(format!("offset {offset} can't be read now"))),
            Err(refusal) => return Err(refusal),
        };

        let corrupt =
            |why: String| Refusal::new(Reason::StorageCorrupt, format!("the batch at offset {offset}: {why}"));
        let batches: Result<Vec<_>, _> = runs.into_iter().flat_map(|run| batch::split(run.batches)).collect();
        let batches = batches.map_err(|error| corrupt(error.to_string()))?;
        let own = batches.into_iter().find(|(header, _)| (header.base_offset..header.next_offset()).contains(&offset));
        let Some((header, batch)) = own else { return Ok(()) };

        pending.remove(&offset);
        let others: Vec<Offset> = pending.range(header.base_offset..header.next_offset()).copied().collect();
        let take = move |open: &OpenBatch| extract(open, offset, &others, spare_bytes);
        let opened = replica.set().opener().open_with(OpenBatch::up_to_fault, batch, take).await?;
        let opened = opened.map_err(|error| corrupt(error.to_string()))?;
        for (offset, record) in opened.ok_or_else(|| corrupt("a record can't be compressed".to_owned()))? {
            pending.remove(&offset);
            found.insert(offset, record);
        }
        Ok(())
    }
}

/// The record at `needed`, and those at `others` until they have `spare_bytes`. `None` if the compressor fails.
fn extract(open: &OpenBatch, needed: Offset, others: &[Offset], spare_bytes: usize) -> Option<Found> {
    let mut found = Found::new();
    let mut bytes = 0;
    for &offset in [needed].iter().chain(others) {
        let record = match open.records_from(offset).next().filter(|record| record.offset == offset) {
            Some(record) => {
                bytes += record.bytes();
                let key = record.key.map(Box::from);
                Some(SingleRecord { key, batch: open.single(record, KEY_RESPONSE_BYTES_TARGET)? })
            }
            None => None,
        };
        found.insert(offset, record);
        if bytes >= spare_bytes {
            break;
        }
    }
    Some(found)
}
