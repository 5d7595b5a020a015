//! An iterator over a batch's records. The records share the memory of the batch or of its decompressed section.
//!
//! Invariant: every length is checked against the bytes left in its record before use. A header count only bounds a
//! loop, and sizes nothing before its headers are read.

use std::ops::Range;

use bytes::Bytes;

use super::{
    compress,
    error::{BatchError, RecordFault},
    header::{BatchHeader, HEADER_BYTES, check_count, check_length},
    record_headers::{self, HeaderSlices, RecordHeader},
};
use crate::varint::{self, VarintError};
use crate::{limits, offset::Offset};

/// The smallest record: length, attributes, two deltas, null key, null value and header count, a byte each.
pub(super) const RECORD_BYTES_MIN: usize = 7;
/// The most headers of one record: as many as 8 MiB can hold. A parsed header takes 36 times the space
/// of the smallest encoded one, so the limit on decompressed bytes alone would allow gigabytes.
const HEADERS_MAX: usize = limits::BATCH_BYTES_MAX as usize / 2;
/// [`Records::packed`] lists up to this many headers.
pub(super) const LISTED_HEADERS_MAX: usize = 64;

/// One record, sharing memory with its batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordView {
    /// The record's offset, as the leader stamped it.
    pub offset: Offset,
    /// Milliseconds since 1970.
    pub timestamp_ms: i64,
    /// The key; records of equal key keep their order.
    pub key: Option<Bytes>,
    /// The payload.
    pub value: Option<Bytes>,
    /// Headers in the order in which they were written; names may repeat.
    pub headers: Vec<RecordHeader>,
}

impl RecordView {
    /// A record without headers.
    pub fn new(offset: Offset, timestamp_ms: i64, key: Option<Bytes>, value: Option<Bytes>) -> Self {
        Self { offset, timestamp_ms, key, value, headers: Vec::new() }
    }

    /// The value of the last header with this name; `None` if there is none or its value is null.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        record_headers::last(&self.headers, name)
    }

    /// The names and values of the headers, in order.
    pub fn header_slices(&self) -> HeaderSlices<'_> {
        HeaderSlices::of(&self.headers)
    }

    /// Like [`Self::header_slices`], with values that can outlive the record. A packed value then takes 40 bytes more.
    pub fn shared_headers(&self) -> impl Iterator<Item = (&str, Option<&Bytes>)> {
        let numbered = self.header_slices().enumerate();
        numbered.map(|(index, (name, value))| (name, record_headers::shared(&self.headers, index, value)))
    }

    /// Copies the record, so that it does not keep its batch's memory alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        let copy = |bytes: &Option<Bytes>| bytes.as_ref().map(|bytes| Bytes::copy_from_slice(bytes));
        Self {
            offset: self.offset,
            timestamp_ms: self.timestamp_ms,
            key: copy(&self.key),
            value: copy(&self.value),
            headers: self.headers.iter().map(RecordHeader::detached).collect(),
        }
    }
}

/// Iterates over a batch's records, decompressing at most [`limits::RECORDS_BYTES_MAX`] bytes. Does not check the
/// checksum: call [`verify_stored`](super::verify_stored) first.
///
/// # Errors
/// The header does not match the bytes, the codec is unknown, or decompression fails.
pub fn records(batch: Bytes) -> Result<Records, BatchError> {
    records_within(batch, limits::RECORDS_BYTES_MAX)
}

/// Like [`records`], with a custom limit on the size of the decompressed records section.
///
/// # Errors
/// The same as for [`records`].
pub fn records_within(batch: Bytes, limit: usize) -> Result<Records, BatchError> {
    let (header, section) = records_section(batch, limit)?;
    Ok(Records {
        header,
        section,
        at: 0,
        index: 0,
        next_delta: 0,
        ended: false,
        keeps_headers: true,
        listed_max: HEADERS_MAX,
        headers_max: HEADERS_MAX,
    })
}

/// The header and the encoded records of a batch, decompressed to at most `limit` bytes.
///
/// # Errors
/// The same as for [`records`].
pub fn records_section(batch: Bytes, limit: usize) -> Result<(BatchHeader, Bytes), BatchError> {
    let header = BatchHeader::parse(&batch)?;
    check_length(&header, batch.len())?;
    let section = match batch.slice(HEADER_BYTES..) {
        // A batch whose records were all removed has no section, whatever its codec.
        section if section.is_empty() => section,
        section => compress::decompress(header.compression()?, section, limit)?,
    };

    check_count(header.record_count, section.len())?;
    Ok((header, section))
}

/// Iterator that [`records`] returns; ends after the first error.
#[derive(Clone, Debug)]
pub struct Records {
    header: BatchHeader,
    section: Bytes,
    /// Where the next record begins in `section`.
    at: usize,
    index: u32,
    /// The smallest offset delta that the next record may have.
    next_delta: u32,
    ended: bool,
    keeps_headers: bool,
    /// The most headers that are parsed into a list. A record with more keeps them encoded; see [`Self::packed`].
    listed_max: usize,
    headers_max: usize,
}

impl Records {
    /// The batch's header.
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Leaves a long list of headers encoded, so that a record takes about as much memory as it has bytes. The headers
    /// must then be read with the methods of [`RecordView`], not from its field.
    #[must_use]
    pub fn packed(self) -> Self {
        Self { listed_max: LISTED_HEADERS_MAX, ..self }
    }

    /// Makes a record with more than `limit` headers an error.
    #[must_use]
    pub fn headers_max(self, limit: usize) -> Self {
        Self { headers_max: limit.min(HEADERS_MAX), ..self }
    }

    /// Gives the decompressed section an owner, which is dropped with the last record. The owner must keep the bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn owned_by<T: AsRef<[u8]> + Send + 'static>(mut self, owner: impl FnOnce(Bytes) -> T) -> Self {
        self.section = Bytes::from_owner(owner(self.section));
        self
    }

    /// Checks that the remaining records can be read, without allocating for them.
    ///
    /// # Errors
    /// The error that the iterator would return.
    pub fn verify(self) -> Result<(), BatchError> {
        self.timestamps().try_for_each(|timestamp| timestamp.map(drop))
    }

    /// The timestamps of the remaining records, which are checked as in [`Self::verify`].
    pub fn timestamps(self) -> impl Iterator<Item = Result<i64, BatchError>> {
        self.times_and_keys().map(|record| record.map(|(timestamp_ms, _)| timestamp_ms))
    }

    /// Like [`Self::timestamps`], and whether each record has a key.
    #[doc(hidden)]
    pub fn times_and_keys(mut self) -> impl Iterator<Item = Result<(i64, bool), BatchError>> {
        self.keeps_headers = false;
        std::iter::from_fn(move || Some(self.next_fields()?.map(|record| (record.timestamp_ms, record.key.is_some()))))
    }

    /// Passes the records below `offset` without parsing their content, and returns their number. It never passes the
    /// last record or a faulty length, so the iterator still reports a batch that ends wrongly.
    #[doc(hidden)]
    pub fn skip_below(&mut self, offset: Offset) -> usize {
        let first = self.index;
        while !self.ended
            && self.index + 1 < self.header.record_count
            && let Ok((_, delta, body)) = self.read_deltas()
            && self.header.base_offset.advance(delta.into()) < offset
        {
            self.at = body.bytes.len();
            self.next_delta = delta + 1;
            self.index += 1;
        }
        (self.index - first) as usize
    }

    fn next_fields(&mut self) -> Option<Result<Fields, BatchError>> {
        if self.ended {
            return None;
        }
        if self.index == self.header.record_count {
            self.ended = true;
            let bytes = self.section.len() - self.at;
            let count = self.header.record_count;
            return (bytes > 0).then_some(Err(BatchError::UnreadRecords { bytes, count }));
        }

        let index = self.index;
        let record = self.read().map_err(|fault| BatchError::Record { index, fault });
        self.index += 1;
        self.ended = record.is_err();
        Some(record)
    }

    /// The timestamp delta and the offset delta of the record at `self.at`, and the rest of that record.
    #[inline(always)]
    fn read_deltas(&self) -> Result<(i64, u32, Cursor<'_>), RecordFault> {
        let mut body = Cursor { bytes: &self.section, at: self.at };
        let length = body.non_null_length("record length")?;
        // No field may reach into the next record.
        body.bytes = &body.bytes[..body.at + length];

        body.byte("record attributes")?;
        let timestamp_delta = body.varlong("timestamp delta")?;
        let offset_delta = self.offset_delta(body.varint("offset delta")?)?;
        Ok((timestamp_delta, offset_delta, body))
    }

    /// Parses the record at `self.at`, and moves past it.
    fn read(&mut self) -> Result<Fields, RecordFault> {
        let (timestamp_delta, offset_delta, mut body) = self.read_deltas()?;
        let key = body.nullable("key length")?;
        let value = body.nullable("value length")?;
        let headers = self.read_headers(&mut body)?;
        match body.left() {
            0 => {}
            bytes => return Err(RecordFault::Unread { bytes }),
        }

        self.at = body.at;
        self.next_delta = offset_delta + 1;
        Ok(Fields {
            offset: self.header.base_offset.advance(offset_delta.into()),
            timestamp_ms: if self.header.attributes.is_log_append_time() {
                self.header.max_timestamp_ms
            } else {
                // Wraps like the writer's subtraction, so any two timestamps round-trip.
                self.header.base_timestamp_ms.wrapping_add(timestamp_delta)
            },
            key,
            value,
            headers,
        })
    }

    /// Checks all of a record's headers. Returns none if the caller only verifies, one packed entry that stands for all
    /// if there are too many to list, and otherwise an entry for each.
    fn read_headers(&self, body: &mut Cursor<'_>) -> Result<Vec<RecordHeader>, RecordFault> {
        let found = body.varint("header count")?;
        // A header takes at least two bytes: the lengths of its key and value.
        let max = (body.left() / 2).min(self.headers_max);
        let count = usize::try_from(found).ok().filter(|&count| count <= max);
        let count = count.ok_or(RecordFault::Length { field: "header count", found: found.into(), min: 0, max })?;

        let start = body.at;
        let is_packed = count > self.listed_max;
        let mut headers = Vec::new();
        for _ in 0..count {
            let length = body.non_null_length("header key length")?;
            let key = body.skip(length);
            if std::str::from_utf8(&body.bytes[key.clone()]).is_err() {
                return Err(RecordFault::HeaderKey);
            }
            let value = body.nullable("header value length")?;
            if self.keeps_headers && !is_packed {
                headers.push(RecordHeader::new(self.section.slice(key), value.map(|value| self.section.slice(value))));
            }
        }

        if self.keeps_headers && is_packed {
            headers.push(RecordHeader::packed(self.section.slice(start..body.at), count));
        }
        Ok(headers)
    }

    /// Deltas must increase, so that offsets are unique and a reader can skip within a batch.
    fn offset_delta(&self, found: i32) -> Result<u32, RecordFault> {
        let min = self.next_delta;
        let max = self.header.last_offset_delta;
        let delta = u32::try_from(found).ok().filter(|delta| (min..=max).contains(delta));
        delta.ok_or(RecordFault::OffsetDelta { found, min, max })
    }
}

impl Iterator for Records {
    type Item = Result<RecordView, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_fields()?.map(|Fields { offset, timestamp_ms, key, value, headers }| {
            let share = |range: Range<usize>| self.section.slice(range);
            RecordView { offset, timestamp_ms, key: key.map(share), value: value.map(share), headers }
        }))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        // The lower bound is 0, so a declared count can't make `collect` allocate. An error adds one item.
        let left = if self.ended { 0 } else { (self.header.record_count - self.index) as usize + 1 };
        (0, Some(left))
    }
}

impl std::iter::FusedIterator for Records {}

/// A record whose key and value are ranges of the section, so that checking it changes no reference count.
struct Fields {
    offset: Offset,
    timestamp_ms: i64,
    key: Option<Range<usize>>,
    value: Option<Range<usize>>,
    headers: Vec<RecordHeader>,
}

/// A position in the section, which is cut off where reading must stop.
struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Cursor<'_> {
    fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    fn byte(&mut self, field: &'static str) -> Result<u8, RecordFault> {
        let byte = self.bytes.get(self.at).copied();
        self.at += usize::from(byte.is_some());
        byte.ok_or(RecordFault::Varint { field, fault: VarintError::Truncated })
    }

    #[inline(always)]
    fn varint(&mut self, field: &'static str) -> Result<i32, RecordFault> {
        let read = varint::get_i32(&self.bytes[self.at..]);
        let (value, taken) = read.map_err(|fault| RecordFault::Varint { field, fault })?;
        self.at += taken;
        Ok(value)
    }

    #[inline(always)]
    fn varlong(&mut self, field: &'static str) -> Result<i64, RecordFault> {
        let read = varint::get_i64(&self.bytes[self.at..]);
        let (value, taken) = read.map_err(|fault| RecordFault::Varint { field, fault })?;
        self.at += taken;
        Ok(value)
    }

    /// Reads a length that fits the remaining bytes; `None` for -1 if `min` allows it.
    #[inline(always)]
    fn length(&mut self, field: &'static str, min: i64) -> Result<Option<usize>, RecordFault> {
        let found = i64::from(self.varint(field)?);
        let max = self.left();
        match usize::try_from(found) {
            Ok(length) if length <= max => Ok(Some(length)),
            Err(_) if found >= min => Ok(None),
            _ => Err(RecordFault::Length { field, found, min, max }),
        }
    }

    #[inline(always)]
    fn non_null_length(&mut self, field: &'static str) -> Result<usize, RecordFault> {
        // With a minimum of 0, a null is an error, so there always is a length.
        Ok(self.length(field, 0)?.unwrap_or(0))
    }

    #[inline(always)]
    fn nullable(&mut self, field: &'static str) -> Result<Option<Range<usize>>, RecordFault> {
        let length = self.length(field, -1)?;
        Ok(length.map(|length| self.skip(length)))
    }

    /// Passes the next `length` bytes. The caller has checked `length` against [`Self::left`].
    fn skip(&mut self, length: usize) -> Range<usize> {
        self.at += length;
        self.at - length..self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Attributes, Compression},
        ids::{ProducerEpoch, ProducerId, Sequence},
    };

    /// Length, attributes 0, timestamp delta 0, offset delta 0, null key, null value, header count 0.
    const SMALLEST: [u8; RECORD_BYTES_MIN] = [12, 0, 0, 0, 1, 1, 0];
    /// The same with offset delta 1.
    const SECOND: [u8; RECORD_BYTES_MIN] = [12, 0, 0, 2, 1, 1, 0];

    fn batch(record_count: u32, codec: Compression, section: &[u8]) -> Bytes {
        let header = BatchHeader {
            base_offset: Offset::new(100),
            batch_length: BatchHeader::length_of(HEADER_BYTES + section.len()),
            leader_epoch: 0,
            crc: 0,
            attributes: Attributes::published(codec),
            last_offset_delta: record_count.saturating_sub(1),
            base_timestamp_ms: 5,
            max_timestamp_ms: 9,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::new(-1),
            base_sequence: Sequence::new(-1),
            record_count,
        };
        [&header.encode()[..], section].concat().into()
    }

    fn read(record_count: u32, section: &[&[u8]]) -> Result<Vec<RecordView>, BatchError> {
        records(batch(record_count, Compression::None, &section.concat()))?.collect()
    }

    fn length(field: &'static str, found: i64, min: i64, max: usize) -> RecordFault {
        RecordFault::Length { field, found, min, max }
    }

    #[test]
    fn the_smallest_records_are_read() {
        let read = read(2, &[&SMALLEST, &SECOND]).expect("valid");
        let found: Vec<_> = read.iter().map(|record| (record.offset.get(), record.timestamp_ms)).collect();
        assert_eq!(found, [(100, 5), (101, 5)]);
        assert!(read.iter().all(|record| record.key.is_none() && record.value.is_none() && record.headers.is_empty()));
    }

    #[test]
    fn each_invalid_field_has_its_own_error() {
        let truncated = |field| RecordFault::Varint { field, fault: VarintError::Truncated };
        for (record, fault) in [
            (&[14, 0, 0, 0, 1, 1, 0][..], length("record length", 7, 0, 6)),
            (&[1, 0, 0, 0, 1, 1, 0], length("record length", -1, 0, 6)),
            (&[0, 0, 0, 0, 1, 1, 0], truncated("record attributes")),
            (&[2, 0, 0, 0, 1, 1, 0], truncated("timestamp delta")),
            (&[4, 0, 0, 0, 1, 1, 0], truncated("offset delta")),
            (&[12, 0, 0, 0, 3, 1, 0], length("key length", -2, -1, 2)),
            (&[12, 0, 0, 0, 6, 1, 0], length("key length", 3, -1, 2)),
            (&[12, 0, 0, 0, 1, 4, 0], length("value length", 2, -1, 1)),
            (&[12, 0, 0, 0, 1, 1, 2], length("header count", 1, 0, 0)),
            (&[12, 0, 0, 0, 1, 1, 1], length("header count", -1, 0, 0)),
            (&[16, 0, 0, 0, 1, 1, 2, 1, 1], length("header key length", -1, 0, 1)),
            (&[18, 0, 0, 0, 1, 1, 2, 2, 0xff, 1], RecordFault::HeaderKey),
            (&[12, 0, 0, 2, 1, 1, 0], RecordFault::OffsetDelta { found: 1, min: 0, max: 0 }),
            (&[12, 0, 0, 1, 1, 1, 0], RecordFault::OffsetDelta { found: -1, min: 0, max: 0 }),
            (&[14, 0, 0, 0, 1, 1, 0, 0], RecordFault::Unread { bytes: 1 }),
        ] {
            assert_eq!(read(1, &[record]), Err(BatchError::Record { index: 0, fault }), "{record:?}");
        }
        let repeated = RecordFault::OffsetDelta { found: 0, min: 1, max: 1 };
        assert_eq!(read(2, &[&SMALLEST, &SMALLEST]), Err(BatchError::Record { index: 1, fault: repeated }));
    }

    #[test]
    fn count_and_bytes_must_agree() {
        assert_eq!(read(1, &[&SMALLEST, &SECOND]), Err(BatchError::UnreadRecords { bytes: 7, count: 1 }));
        assert_eq!(read(3, &[&SMALLEST, &SECOND]), Err(BatchError::ImpossibleCount { count: 3, bytes: 14 }));
        let plain = batch(1, Compression::None, &SMALLEST);
        let over = BatchError::UnfoldsTooLarge { compression: Compression::None, limit: 6 };
        assert_eq!(records_within(plain, 6).map(Iterator::count), Err(over));
    }

    #[test]
    fn iteration_ends_after_an_error() {
        let mut found = records(batch(2, Compression::None, &[SMALLEST, SMALLEST].concat())).expect("valid header");
        assert_eq!(found.size_hint(), (0, Some(3)));
        assert!(found.next().is_some_and(|record| record.is_ok()));
        assert!(found.next().is_some_and(|record| record.is_err()));
        assert_eq!((found.next(), found.size_hint()), (None, (0, Some(0))));
    }

    #[test]
    fn a_zstd_frame_is_read_whatever_window_it_declares() {
        for window_log in [23, 24, 27, 30] {
            // Magic; descriptor without content size; window descriptor; one last, raw block of 7 bytes.
            let head = [0x28, 0xb5, 0x2f, 0xfd, 0x00, (window_log - 10) << 3, 7 << 3 | 1, 0x00, 0x00];
            let whole = batch(1, Compression::Zstd, &[&head[..], &SMALLEST].concat());
            assert_eq!(records(whole.clone()).map(|records| records.flatten().count()), Ok(1), "2^{window_log}");
            let over = BatchError::UnfoldsTooLarge { compression: Compression::Zstd, limit: 6 };
            assert_eq!(records_within(whole, 6).map(Iterator::count), Err(over), "2^{window_log}");
            let cut = records(batch(1, Compression::Zstd, &head)).map(Iterator::count);
            assert!(matches!(cut, Err(BatchError::Decompress { .. })), "2^{window_log}: {cut:?}");
        }
    }

    #[test]
    fn a_batch_without_records_is_read_whatever_its_codec() {
        assert_eq!(records(batch(0, Compression::Gzip, &[])).map(Iterator::count), Ok(0));
        let impossible = BatchError::ImpossibleCount { count: 1, bytes: 0 };
        assert_eq!(records(batch(1, Compression::Gzip, &[])).map(Iterator::count), Err(impossible));
    }
}
