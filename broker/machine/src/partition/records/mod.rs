//! Reads the offsets, timestamps and keys of a batch's records, for compaction, time lookups and queues.
//!
//! ```text
//!  record = length | attributes u8 | timestamp delta | offset delta | key length, key | value length, value | headers
//! ```
//! Invariants: of a value only the length is read, which marks a tombstone, and headers are read only by name. Both
//! are copied byte for byte when a batch is rewritten. Decompression stops at a limit.

mod write;

use busbar_proto::{
    Offset,
    batch::{self, BatchError, BatchHeader},
    varint,
};
use bytes::Bytes;
pub use write::{DenseBatch, DenseBatches, batch_of_content, excerpt, with_producer};

/// The number of records between two entries of an open batch's index.
const INDEX_STEP: u32 = 32;

/// Why the records of a batch can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The batch is damaged, or can't be decompressed.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// A record is malformed.
    #[error("record {index} has an invalid {field}")]
    Record {
        /// The record's index in the batch, from 0.
        index: u32,
        /// The field's name.
        field: &'static str,
    },
}

impl OpenError {
    /// Whether the decompressed records exceed the limit.
    pub fn is_too_large(&self) -> bool {
        matches!(self, Self::Batch(BatchError::UnfoldsTooLarge { .. }))
    }
}

/// What the broker reads of a record.
#[derive(Clone, Copy, Debug)]
pub struct RawRecord<'a> {
    /// The record's offset.
    pub offset: Offset,
    /// Milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The record's key; `None` if it is null.
    pub key: Option<&'a [u8]>,
    /// Whether the record's value is null.
    pub is_tombstone: bool,
    /// The whole record, with its length.
    encoded: &'a [u8],
    /// The fields between the length and the offset delta.
    before_delta: &'a [u8],
    /// The fields after the offset delta.
    after_delta: &'a [u8],
    /// The fields after the value.
    headers: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// The record's size.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// The encoded key, value and headers, which do not depend on the record's batch.
    pub fn content(&self) -> &'a [u8] {
        self.after_delta
    }

    /// The record's value; `None` if it is null.
    pub fn value(&self) -> Option<&'a [u8]> {
        let mut fields = self.after_delta;
        let _key = nullable(&mut fields)?;
        nullable(&mut fields)?
    }

    /// The value of the record's last header with this name; `None` if there is none, it is null, or the headers are
    /// malformed.
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        let mut rest = self.headers;
        let mut found = None;
        for _ in 0..number(&mut rest)? {
            let key = nullable(&mut rest)??;
            let value = nullable(&mut rest)?;
            if key == name.as_bytes() {
                found = value;
            }
        }
        found
    }

    /// The names and values of the record's headers, in their order, up to the first malformed one.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut rest = self.headers;
        let count = number(&mut rest).unwrap_or(0);
        (0..count).map_while(move |_| Some((nullable(&mut rest)??, nullable(&mut rest)?)))
    }
}

/// A decompressed batch whose records are well formed and in offset order.
#[derive(Clone, Debug)]
pub struct OpenBatch {
    header: BatchHeader,
    section: Bytes,
    /// The offsets of some records, and their positions in the section.
    index: Vec<(Offset, usize)>,
}

impl OpenBatch {
    /// Verifies a batch and decompresses its records to at most `limit` bytes.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn new(batch: Bytes, limit: usize) -> Result<Self, OpenError> {
        match Self::with_fault(batch, limit)? {
            (open, None) => Ok(open),
            (_, Some(fault)) => Err(fault),
        }
    }

    /// Like [`Self::new`], but a malformed record only ends the batch. A consumer reads the records before it too.
    ///
    /// # Errors
    /// The batch is damaged, or can't be decompressed.
    pub fn up_to_fault(batch: Bytes, limit: usize) -> Result<Self, OpenError> {
        Ok(Self::with_fault(batch, limit)?.0)
    }

    /// The well-formed records at the batch's start, and what is wrong with the rest.
    fn with_fault(batch: Bytes, limit: usize) -> Result<(Self, Option<OpenError>), OpenError> {
        batch::verify_stored(&batch)?;
        let (header, mut section) = batch::records_section(batch, limit)?;
        let mut position = 0;
        let mut next = header.base_offset;
        let mut positions = Vec::new();
        let mut fault = None;

        for index in 0..header.record_count {
            let mut rest = &section[position..];
            let offset = read_record(&header, &mut rest).map(|record| record.offset);
            match offset.and_then(|offset| if offset < next { Err("offset delta") } else { Ok(offset) }) {
                Ok(offset) => {
                    next = offset.advance(1);
                    if index > 0 && index % INDEX_STEP == 0 {
                        positions.push((offset, position));
                    }
                    position = section.len() - rest.len();
                }
                Err(field) => {
                    fault = Some(OpenError::Record { index, field });
                    break;
                }
            }
        }

        let bytes = section.len() - position;
        let unread = (bytes > 0).then(|| BatchError::UnreadRecords { bytes, count: header.record_count }.into());
        section.truncate(position);
        Ok((Self { header, section, index: positions }, fault.or(unread)))
    }

    /// The batch's header.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The records, in offset order.
    pub fn records(&self) -> impl Iterator<Item = RawRecord<'_>> {
        let mut rest = &self.section[..];
        std::iter::from_fn(move || read_record(&self.header, &mut rest).ok())
    }

    /// The records from an offset on, without reading all before it.
    pub fn records_from(&self, from: Offset) -> impl Iterator<Item = RawRecord<'_>> {
        let indexed_before = &self.index[..self.index.partition_point(|(offset, _)| *offset <= from)];
        let start_position = indexed_before.last().map_or(0, |(_, position)| *position);
        let mut rest = &self.section[start_position..];
        std::iter::from_fn(move || read_record(&self.header, &mut rest).ok()).skip_while(move |it| it.offset < from)
    }

    /// The size of the decompressed records.
    pub fn bytes(&self) -> usize {
        self.section.len()
    }
}

/// Whether compaction has removed records from the batch.
pub fn is_thinned(header: &BatchHeader) -> bool {
    header.record_count <= header.last_offset_delta
}

/// The key in a [`RawRecord::content`]; `None` if it is null.
pub fn key_of_content(mut content: &[u8]) -> Option<&[u8]> {
    nullable(&mut content).flatten()
}

/// Reads the record at the start of `rest`. The error is the name of the invalid field.
fn read_record<'a>(header: &BatchHeader, rest: &mut &'a [u8]) -> Result<RawRecord<'a>, &'static str> {
    let start = *rest;
    let body = nullable(rest).flatten().ok_or("length")?;
    // The first byte has the record's attributes, which are unused.
    let mut fields = body.get(1..).ok_or("length")?;
    let timestamp_delta = number(&mut fields).ok_or("timestamp delta")?;

    // A rewrite of the batch changes the offset delta, and copies the bytes on both sides of it.
    let before_delta = &body[..body.len() - fields.len()];
    let offset_delta = number(&mut fields).and_then(|delta| u32::try_from(delta).ok()).ok_or("offset delta")?;
    if offset_delta > header.last_offset_delta {
        return Err("offset delta");
    }
    let after_delta = fields;

    let key = nullable(&mut fields).ok_or("key length")?;
    let is_tombstone = nullable(&mut fields).ok_or("value length")?.is_none();
    Ok(RawRecord {
        offset: header.base_offset.advance(offset_delta.into()),
        timestamp_ms: header.append_time_ms().unwrap_or(header.base_timestamp_ms.wrapping_add(timestamp_delta)),
        key,
        is_tombstone,
        encoded: &start[..start.len() - rest.len()],
        before_delta,
        after_delta,
        headers: fields,
    })
}

fn number(rest: &mut &[u8]) -> Option<i64> {
    let (raw, taken) = varint::get_unsigned(rest).ok()?;
    *rest = &rest[taken..];
    Some(varint::unzigzag(raw))
}

/// Reads a length and that many bytes. The inner `None` is a null, whose length is -1.
fn nullable<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match number(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}
