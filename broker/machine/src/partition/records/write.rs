//! Writes batches from some of the records of another batch.
//!
//! A *thinned* batch is what compaction stores. It has the header of the original, except for the length, the checksum
//! and the record count. So it still spans the same offsets and sequences, and its maximum timestamp is an upper bound.
//! *Dense* batches have no gaps, and hold an append time like a producer's. They are made for a subscriber that reads no
//! other, and are never stored. Nor is an *excerpt*, which is a thinned batch that may end earlier.

use std::{io::Write as _, ops::Range};

use busbar_proto::{
    Offset,
    batch::{Attributes, BatchHeader, Compression, HEADER_BYTES, ProducerState},
    varint,
};
use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use super::{OpenBatch, RawRecord, nullable, read_record};

/// The leading bytes of a batch that its length does not count.
const LENGTH_END: usize = 12;
/// The leading bytes of a batch that its checksum does not cover.
const CRC_END: usize = 21;
/// A record's attributes, which are unused, and a timestamp delta of 0.
const AT_BASE_TIME: &[u8] = &[0, 0];
/// The magic and the two versions of Snappy's xerial framing, which every Kafka client reads.
const XERIAL_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const XERIAL_BLOCK_BYTES: usize = 32 << 10;

/// A batch with a record at each of its offsets.
#[derive(Clone, Debug)]
pub struct DenseBatch {
    /// The batch's offsets.
    pub offsets: Range<Offset>,
    /// The whole batch.
    pub batch: Bytes,
}

/// The result of [`OpenBatch::dense`].
#[derive(Clone, Debug, Default)]
pub struct DenseBatches {
    /// The batches, in offset order.
    pub batches: Vec<DenseBatch>,
    /// The first record that did not fit.
    pub rest: Option<Offset>,
}

impl OpenBatch {
    /// The batch with only the records that `keep` selects. It has the same codec, which its consumers are known to
    /// read. `None` if the compressor fails.
    pub fn thinned(&self, mut keep: impl FnMut(&RawRecord<'_>) -> bool) -> Option<Bytes> {
        self.thinned_to(self.records().filter(|record| keep(record)))
    }

    /// Like [`Self::thinned`], with some of its records, in their order.
    pub fn thinned_to<'a>(&self, records: impl IntoIterator<Item = RawRecord<'a>>) -> Option<Bytes> {
        let mut section = Vec::new();
        let mut record_count = 0;
        for record in records {
            section.extend_from_slice(record.encoded);
            record_count += 1;
        }
        assemble(BatchHeader { record_count, ..self.header }, &section)
    }

    /// The records from offset `from` on, in one batch for each run of consecutive offsets. Stops before the batches
    /// exceed `bytes_max`, but not before the first record. `None` if the compressor fails.
    pub fn dense(&self, from: Offset, bytes_max: usize) -> Option<DenseBatches> {
        let mut dense = DenseBatches::default();
        let mut run: Vec<RawRecord<'_>> = Vec::new();
        let mut bytes: usize = 0;
        for record in self.records().filter(|record| record.offset >= from) {
            let continues = run.last().is_some_and(|last| last.offset.advance(1) == record.offset);
            bytes += record.encoded.len() + if continues { 0 } else { HEADER_BYTES };
            if bytes > bytes_max && !run.is_empty() {
                dense.rest = Some(record.offset);
                break;
            }
            if !continues && !run.is_empty() {
                dense.batches.push(self.dense_batch(&std::mem::take(&mut run), bytes_max)?);
            }
            run.push(record);
        }

        if !run.is_empty() {
            dense.batches.push(self.dense_batch(&run, bytes_max)?);
        }
        Some(dense)
    }

    /// A batch with only one of the records, at its offset. It is compressed only if it would exceed `bytes_max`. `None`
    /// if the compressor fails.
    pub fn single(&self, record: RawRecord<'_>, bytes_max: usize) -> Option<Bytes> {
        self.dense_batch(&[record], bytes_max).map(|dense| dense.batch)
    }

    /// A batch of records with consecutive offsets. It is compressed only if it would exceed `bytes_max`.
    fn dense_batch(&self, run: &[RawRecord<'_>], bytes_max: usize) -> Option<DenseBatch> {
        let mut section = Vec::new();
        let append_time_ms = self.header.append_time_ms();
        for (offset_delta, record) in (0..).zip(run) {
            // A broker's append time overrides the records' own times. It becomes the base timestamp below.
            let before_delta = if append_time_ms.is_some() { AT_BASE_TIME } else { record.before_delta };
            put_record(&mut section, before_delta, offset_delta, record.after_delta);
        }

        let base_offset = run.first()?.offset;
        let record_count = run.len() as u32;
        let mut header = BatchHeader { base_offset, record_count, last_offset_delta: record_count - 1, ..self.header };
        header.max_timestamp_ms = run.iter().map(|record| record.timestamp_ms).max()?;

        if header.is_idempotent() {
            let skipped = base_offset.distance_from(self.header.base_offset);
            header.base_sequence = header.base_sequence.advance(skipped as u32);
        }

        header.base_timestamp_ms = append_time_ms.unwrap_or(header.base_timestamp_ms);
        let compression = if section.len() <= bytes_max { Compression::None } else { header.compression().ok()? };
        header.attributes = Attributes::published(compression);
        Some(DenseBatch { offsets: base_offset..header.next_offset(), batch: assemble(header, &section)? })
    }
}

/// An excerpt with the first `count` records from offset `from` on, and its header without length and checksum. `None` if
/// the batch is compressed or malformed, or has no such record. The batch must be verified already.
pub fn excerpt(header: &BatchHeader, batch: &[u8], from: Offset, count: u32) -> Option<(BatchHeader, Bytes)> {
    if header.compression() != Ok(Compression::None) {
        return None;
    }

    // These records are below `from` wherever the batch's gaps are, so only their lengths are read.
    let gaps = (u64::from(header.last_offset_delta) + 1).checked_sub(header.record_count.into())?;
    let mut rest = batch.get(HEADER_BYTES..)?;
    for _ in 0..from.distance_from(header.base_offset).saturating_sub(gaps) {
        nullable(&mut rest)??;
    }

    let mut wanted = rest;
    let mut thinned = BatchHeader { record_count: 0, ..*header };
    while thinned.record_count < count && !rest.is_empty() {
        let offset = read_record(header, &mut rest).ok()?.offset;
        if offset < from {
            wanted = rest;
            continue;
        }
        thinned.record_count += 1;
        thinned.last_offset_delta = offset.distance_from(header.base_offset) as u32;
    }

    // With its last record, the excerpt also takes the batch's remaining offsets.
    if rest.is_empty() {
        thinned.last_offset_delta = header.last_offset_delta;
    }
    let section = wanted.get(..wanted.len() - rest.len()).filter(|_| thinned.record_count > 0)?;
    Some((thinned, assemble(thinned, section)?))
}

/// An uncompressed batch with one record, from its [`RawRecord::content`]. It names no producer and no leader. `None` if
/// the content is too long for a batch.
pub fn batch_of_content(offset: Offset, timestamp_ms: i64, content: &[u8]) -> Option<Bytes> {
    let ProducerState { id, epoch, sequence } = ProducerState::NONE;
    let header = BatchHeader {
        base_offset: offset,
        batch_length: 0,
        leader_epoch: -1,
        crc: 0,
        attributes: Attributes::published(Compression::None),
        last_offset_delta: 0,
        base_timestamp_ms: timestamp_ms,
        max_timestamp_ms: timestamp_ms,
        producer_id: id,
        producer_epoch: epoch,
        base_sequence: sequence,
        record_count: 1,
    };
    let mut section = Vec::new();
    put_record(&mut section, AT_BASE_TIME, 0, content);
    assemble(header, &section)
}

/// The result of [`batch_of_content`], with the producer of its record. `None` if `batch` is malformed.
pub fn with_producer(batch: &[u8], producer: ProducerState) -> Option<Bytes> {
    let ProducerState { id: producer_id, epoch: producer_epoch, sequence: base_sequence } = producer;
    let header = BatchHeader { producer_id, producer_epoch, base_sequence, ..BatchHeader::parse(batch).ok()? };
    assemble(header, batch.get(HEADER_BYTES..)?)
}

/// Appends a record, given its new offset delta and its encoded fields on both sides of that delta.
fn put_record(section: &mut Vec<u8>, before_delta: &[u8], offset_delta: i64, after_delta: &[u8]) {
    let encoded_delta = varint::zigzag(offset_delta);
    let length = before_delta.len() + varint::unsigned_bytes(encoded_delta) + after_delta.len();
    varint::put_unsigned(section, varint::zigzag(length as i64));
    section.extend_from_slice(before_delta);
    varint::put_unsigned(section, encoded_delta);
    section.extend_from_slice(after_delta);
}

/// Compresses `section` with the header's codec, and sets the length and the checksum.
fn assemble(mut header: BatchHeader, section: &[u8]) -> Option<Bytes> {
    let mut batch = vec![0; HEADER_BYTES];
    compress(header.compression().ok()?, section, &mut batch).ok()?;
    header.batch_length = u32::try_from(batch.len() - LENGTH_END).ok()?;
    header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.encode()[CRC_END..]), &batch[HEADER_BYTES..]);
    batch[..HEADER_BYTES].copy_from_slice(&header.encode());
    Some(batch.into())
}

fn compress(compression: Compression, section: &[u8], out: &mut Vec<u8>) -> std::io::Result<()> {
    match compression {
        Compression::None => out.extend_from_slice(section),
        Compression::Gzip => {
            let mut encoder = flate2::write::GzEncoder::new(out, flate2::Compression::default());
            encoder.write_all(section)?;
            encoder.finish()?;
        }
        Compression::Snappy => {
            out.extend_from_slice(XERIAL_HEADER);
            let mut encoder = snap::raw::Encoder::new();
            for block in section.chunks(XERIAL_BLOCK_BYTES) {
                let block = encoder.compress_vec(block)?;
                out.extend_from_slice(&(block.len() as u32).to_be_bytes());
                out.extend_from_slice(&block);
            }
        }
        Compression::Lz4 => {
            // Kafka's Java client rejects linked blocks.
            let frame = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, out);
            encoder.write_all(section)?;
            encoder.finish()?;
        }
        // In one step, so that the frame declares its size.
        Compression::Zstd => out.extend_from_slice(&zstd::bulk::compress(section, zstd::DEFAULT_COMPRESSION_LEVEL)?),
    }
    Ok(())
}
