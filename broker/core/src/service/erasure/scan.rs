//! Reads the records of a range of offsets, one read at a time. Markers are no records.

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::records::{OpenBatch, RawRecord};
use busbar_proto::{Offset, Reason, Refusal, batch};

use crate::partition::{
    Replica,
    reader::{Isolation, Reader},
};

const READ_BYTES_MAX: u64 = 1 << 20;
/// A short range asks for this much for each offset, so that a single record costs about one batch.
const READ_BYTES_PER_OFFSET: u64 = 4 << 10;

pub(super) struct Scan {
    reader: Reader,
    offsets: Range<Offset>,
    /// The offsets of the batches that could not be decoded.
    pub(super) undecodable: Vec<Range<Offset>>,
}

impl Scan {
    /// Offsets outside the partition's bounds have no records.
    pub(super) fn new(replica: &Arc<Replica>, offsets: Range<Offset>, isolation: Isolation) -> Result<Self, Refusal> {
        let (log_start, high_watermark) = replica.bounds();
        let reader = replica.reader(offsets.start.max(log_start).min(high_watermark)).map_err(overtaken)?;
        let reader = reader.isolated(isolation);
        let offsets = reader.next_offset()..offsets.end.min(reader.end());
        Ok(Self { reader, offsets, undecodable: Vec::new() })
    }

    /// The first offset that is not read yet; `None` at the end.
    pub(super) fn position(&self) -> Option<Offset> {
        Some(self.reader.next_offset()).filter(|position| *position < self.offsets.end)
    }

    /// What `select` takes from the records of the next read; `None` at the end.
    pub(super) async fn next<T: Send + 'static>(
        &mut self,
        select: impl Fn(&RawRecord<'_>) -> Option<T> + Clone + Send + 'static,
    ) -> Result<Option<Vec<T>>, Refusal> {
        let Some(position) = self.position() else { return Ok(None) };
        let end = self.offsets.end;
        let bytes = end.distance_from(position).saturating_mul(READ_BYTES_PER_OFFSET).min(READ_BYTES_MAX);
        let runs = self.reader.next(bytes as usize).await.map_err(overtaken)?;
        if self.reader.next_offset() <= position {
            return Err(Refusal::new(Reason::Overloaded, format!("offset {position} can't be read now: retry")));
        }

        let opener = self.reader.replica().set().opener().clone();
        let mut selected = Vec::new();
        for run in runs {
            for stored in batch::split(run.batches) {
                let (header, stored) = stored?;
                if header.attributes.is_control() || header.base_offset >= end {
                    continue;
                }
                let select = select.clone();
                let read = move |open: &OpenBatch| -> Vec<T> {
                    let records = open.records_from(position).take_while(|record| record.offset < end);
                    records.filter_map(|record| select(&record)).collect()
                };
                match opener.open(stored, read).await? {
                    Ok(records) => selected.extend(records),
                    Err(_) => self.undecodable.push(header.base_offset..header.next_offset()),
                }
            }
        }
        Ok(Some(selected))
    }
}

/// Retention may pass the scan. The next attempt begins at the new log start.
fn overtaken(refusal: Refusal) -> Refusal {
    if refusal.reason == Reason::OffsetOutOfRange {
        Refusal::new(Reason::Overloaded, "retention has deleted records while they were read: retry")
    } else {
        refusal
    }
}
