//! Where a record is in its log entry, so that a read by key takes only that record from the log. Without a place it
//! reads the whole entry, and opens a batch that may have thousands of records.
//!
//! Invariant: a place is only a hint. Compaction and erasure rewrite entries, so what is read there must have the
//! place's checksum.

use std::{collections::BTreeMap, num::NonZeroU16};

use busbar_machine::partition::records::{RawRecord, batch_of_content, key_of_content};
use busbar_proto::{Offset, varint};
use busbar_storage::{Entry, GroupLog, Part, ReaderState, Residency};
use bytes::Bytes;
use twox_hash::XxHash64;

use crate::partition::log::Origin;

/// Where a record's key, value and headers are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    entry: u64,
    /// The position in the entry's payload.
    start: u32,
    len: NonZeroU16,
    checksum: u32,
    /// A record has only the difference to its batch's time.
    timestamp_ms: i64,
}

/// A record that the index has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// The record's offset.
    pub offset: Offset,
    /// `None` if the record is compressed or large.
    pub place: Option<Place>,
}

/// A record that was read.
pub(crate) struct SingleRecord {
    pub(crate) key: Option<Box<[u8]>>,
    /// A batch with only this record, at its offset.
    pub(crate) batch: Bytes,
}

impl Place {
    /// The place of a record from one of the entry's batches. Decompressed records are not in the entry's memory, and
    /// so have none.
    pub(super) fn of(record: &RawRecord<'_>, entry: &Entry) -> Option<Self> {
        Self::in_part(record, &entry.payload, entry.index, 0)
    }

    /// The place of a record from a batch that was read at `origin`.
    pub(in crate::partition) fn within(record: &RawRecord<'_>, batch: &[u8], origin: Origin) -> Option<Self> {
        Self::in_part(record, batch, origin.entry.get(), origin.start)
    }

    /// `part` begins at `part_start` of the entry's payload.
    fn in_part(record: &RawRecord<'_>, part: &[u8], entry: u64, part_start: usize) -> Option<Self> {
        let content = record.content();
        let start = content.as_ptr().addr().checked_sub(part.as_ptr().addr()).filter(|start| *start < part.len())?;
        Some(Self {
            entry,
            start: (part_start + start).try_into().ok()?,
            len: NonZeroU16::new(content.len().try_into().ok()?)?,
            checksum: checksum(content),
            timestamp_ms: record.timestamp_ms,
        })
    }

    /// The length of what is there.
    pub(crate) fn bytes(self) -> usize {
        self.len.get().into()
    }

    pub(in crate::partition) fn encode(self, out: &mut Vec<u8>) {
        let time = varint::zigzag(self.timestamp_ms);
        for number in [self.entry, self.start.into(), self.len.get().into(), self.checksum.into(), time] {
            varint::put_unsigned(out, number);
        }
    }

    pub(in crate::partition) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut next = || {
            let (number, taken) = varint::get_unsigned(bytes).ok()?;
            bytes = &bytes[taken..];
            Some(number)
        };
        Some(Self {
            entry: next()?,
            start: next()?.try_into().ok()?,
            len: NonZeroU16::new(next()?.try_into().ok()?)?,
            checksum: next()?.try_into().ok()?,
            timestamp_ms: varint::unzigzag(next()?),
        })
    }

    fn part(&self) -> Part {
        Part { index: self.entry, range: self.start..self.start.saturating_add(self.len.get().into()) }
    }

    fn open(self, offset: Offset, content: &[u8]) -> Option<SingleRecord> {
        if checksum(content) != self.checksum {
            return None;
        }
        let batch = batch_of_content(offset, self.timestamp_ms, content)?;
        Some(SingleRecord { key: key_of_content(content).map(Box::from), batch })
    }
}

/// The records that are still at their places. The caller reads the others from their entries, which also reports and
/// repairs any failure of the log. Cancel safe.
pub(in crate::partition) async fn read(log: &GroupLog, places: BTreeMap<Offset, Place>) -> Vec<(Offset, SingleRecord)> {
    let parts = places.values().map(Place::part).collect();
    let open = move |contents: Vec<Bytes>| -> Vec<(Offset, SingleRecord)> {
        let read = places.into_iter().zip(contents);
        read.filter_map(|((offset, place), content)| Some((offset, place.open(offset, &content)?))).collect()
    };
    // Trying the page cache first saves a change of threads, which costs more than the read.
    let mut reader = ReaderState::new(Residency::Cached);
    log.open_parts(parts, Vec::new(), &mut reader, open).await.unwrap_or_default()
}

fn checksum(content: &[u8]) -> u32 {
    XxHash64::oneshot(0, content) as u32
}
