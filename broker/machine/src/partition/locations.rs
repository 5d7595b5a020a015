//! The rows of a shared group's section index: where a partition's sections are in the log.
//!
//! ```text
//! block    = version u8 | count | the first section's base offset, bytes before it | count x location | crc32
//! location = entry index (distance), record count, start, length, crc u32, append time (distance, signed),
//!            latest record time - append time (signed)
//! manifest = version u8 | term, index | count, count x (partition, next offset, bytes) | crc32
//! ```
//! Invariant: the sections of a block are consecutive, so each begins at the offset where the one before it ends.
//!
//! With the index, reading one partition does not cost the bytes of the others. Each replica derives its own index from
//! the log, and builds a damaged block again.

use std::ops::Range;

use busbar_proto::{LogIndex, LogPosition, Offset, PartitionId};
use bytes::{BufMut as _, BytesMut};

use super::{EntryHead, Section, entry::OFFSET_END_MAX};
use crate::codec::{DecodeError, Reader, put_signed, put_unsigned};

const VERSION: u8 = 1;
/// Six fields and a CRC.
const LOCATION_BYTES_MIN: usize = 10;
const END_BYTES_MIN: usize = 3;

/// Where one stored section is, and what searches need to know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The entry that has the section.
    pub index: LogIndex,
    /// The offset of the section's first record.
    pub base_offset: Offset,
    /// The number of the section's records.
    pub record_count: u64,
    /// The section's position in the entry's payload, until a rewrite removes an earlier section.
    pub start: u32,
    /// The section's length; 0 if it is removed.
    pub bytes: u32,
    /// The CRC-32 of those bytes.
    pub crc: u32,
    /// When the leader appended the section, in milliseconds since the Unix epoch. It never decreases along a
    /// partition.
    pub appended_ms: i64,
    /// The latest time that a record of the section may have.
    pub latest_time_ms: i64,
    /// The length of the partition's earlier sections, counted from where this index began.
    pub bytes_before: u64,
}

impl Location {
    /// The location of a section that has `range` of the payload of entry `index`; `None` if it has no records.
    pub fn of(section: &Section, index: LogIndex, range: Range<usize>, bytes_before: u64) -> Option<Self> {
        let EntryHead::Batches { stamped_ms, batches, .. } = &section.head else { return None };
        let base_offset = batches.first()?.base_offset;
        Some(Self {
            index,
            base_offset,
            record_count: batches.iter().map(|batch| u64::from(batch.record_count)).sum(),
            start: range.start.try_into().ok()?,
            bytes: range.len().try_into().ok()?,
            crc: section.crc,
            appended_ms: *stamped_ms,
            latest_time_ms: section.head.max_timestamp_ms()?,
            bytes_before,
        })
    }

    /// The offset after the section's last record.
    pub fn next_offset(&self) -> Offset {
        self.base_offset.advance(self.record_count)
    }

    /// Whether the section has only placeholders. One that could not be read has no position either.
    pub fn is_removed(&self) -> bool {
        self.bytes == 0 && self.start > 0
    }

    /// The length of the partition's sections up to and including this one.
    pub fn bytes_through(&self) -> u64 {
        self.bytes_before.saturating_add(self.bytes.into())
    }

    /// Encodes consecutive locations.
    pub fn encode_block(block: &[Self]) -> Vec<u8> {
        let mut out = BytesMut::with_capacity(32 + 16 * block.len());
        out.put_u8(VERSION);
        put_unsigned(&mut out, block.len() as u64);
        put_unsigned(&mut out, block.first().map_or(0, |first| first.base_offset.get()));
        put_unsigned(&mut out, block.first().map_or(0, |first| first.bytes_before));

        let mut index = 0;
        let mut appended_ms = 0;
        for location in block {
            put_unsigned(&mut out, location.index.get().wrapping_sub(index));
            put_unsigned(&mut out, location.record_count);
            put_unsigned(&mut out, location.start.into());
            put_unsigned(&mut out, location.bytes.into());
            out.put_u32(location.crc);
            put_signed(&mut out, location.appended_ms.wrapping_sub(appended_ms));
            put_signed(&mut out, location.latest_time_ms.wrapping_sub(location.appended_ms));
            index = location.index.get();
            appended_ms = location.appended_ms;
        }
        sealed(out)
    }

    /// Decodes what [`Self::encode_block`] has encoded.
    ///
    /// # Errors
    /// The bytes are corrupt or have an unknown version.
    pub fn decode_block(bytes: &[u8]) -> Result<Vec<Self>, DecodeError> {
        let mut reader = verified("a block of the section index", bytes)?;
        let count = reader.count("location count", LOCATION_BYTES_MIN)?;
        let mut offset = reader.unsigned("base offset")?;
        let mut bytes_before = reader.unsigned("bytes")?;
        let mut block = Vec::with_capacity(count);
        let mut index = 0_u64;
        let mut appended_ms = 0_i64;

        for _ in 0..count {
            index = index.wrapping_add(reader.unsigned("entry index")?);
            let record_count = reader.unsigned("record count")?;
            let start = reader.narrow("start")?;
            let bytes = reader.narrow("length")?;
            let crc = reader.array("checksum")?;
            appended_ms = appended_ms.wrapping_add(reader.signed("append time")?);
            let location = Self {
                index: LogIndex::new(index),
                base_offset: Offset::new(offset),
                record_count,
                start,
                bytes,
                crc: u32::from_be_bytes(crc),
                appended_ms,
                latest_time_ms: appended_ms.wrapping_add(reader.signed("record time")?),
                bytes_before,
            };
            let end = offset.checked_add(record_count).filter(|end| *end > offset && *end <= OFFSET_END_MAX);
            offset = end.ok_or_else(|| reader.invalid("record count", record_count))?;
            bytes_before = location.bytes_through();
            block.push(location);
        }

        reader.finish()?;
        Ok(block)
    }
}

/// Where a partition's indexed sections end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexEnd {
    /// The offset after the last record.
    pub next_offset: Offset,
    /// The length of all sections.
    pub bytes: u64,
}

/// What the stored blocks cover at one position of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The last indexed entry.
    pub at: LogPosition,
    /// The end of each partition.
    pub ends: Vec<(PartitionId, IndexEnd)>,
}

impl Manifest {
    /// Encodes the manifest.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        for number in [self.at.term.get(), self.at.index.get(), self.ends.len() as u64] {
            put_unsigned(&mut out, number);
        }

        for (partition, end) in &self.ends {
            for number in [partition.get().into(), end.next_offset.get(), end.bytes] {
                put_unsigned(&mut out, number);
            }
        }
        sealed(out)
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// The bytes are corrupt or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = verified("a manifest of the section index", bytes)?;
        let at = LogPosition::new(reader.unsigned("term")?, reader.unsigned("index")?);
        let count = reader.count("partition count", END_BYTES_MIN)?;
        let mut ends = Vec::with_capacity(count);
        for _ in 0..count {
            let partition = PartitionId::new(reader.narrow("partition")?);
            let next_offset = Offset::new(reader.unsigned("next offset")?);
            ends.push((partition, IndexEnd { next_offset, bytes: reader.unsigned("bytes")? }));
        }

        reader.finish()?;
        Ok(Self { at, ends })
    }
}

fn sealed(mut out: BytesMut) -> Vec<u8> {
    let crc = crc32fast::hash(&out);
    out.put_u32(crc);
    out.into()
}

/// A reader that has passed the checksum and the version.
fn verified<'a>(what: &'static str, bytes: &'a [u8]) -> Result<Reader<'a>, DecodeError> {
    let (body, crc) = bytes.split_last_chunk().ok_or(DecodeError::Truncated { what, field: "checksum" })?;
    let found = u32::from_be_bytes(*crc);
    let computed = crc32fast::hash(body);
    if found != computed {
        return Err(DecodeError::Checksum { what, found, computed });
    }
    let mut reader = Reader::new(what, body);
    reader.version(VERSION)?;
    Ok(reader)
}
