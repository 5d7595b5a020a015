//! The head of a partition's Raft entry: the summaries that `apply` needs of the batches in the entry's body.
//!
//! ```text
//! version u8 | kind u8 | 1, 4, 5: epoch, stamped_ms, count, count x batch
//!                      | 2: log_start | 3: producer, epoch, stamped_ms
//!                      | 6: offset, stamped_ms, count, count x blocked offset (each as distance from the one before)
//!                      | 7: a `RemoteChange`
//! batch = base_offset - expected, record_count, producer_id, producer_epoch, base_sequence,
//!         max_timestamp_ms - stamped_ms, bytes, (4, 5 only) digest_bytes, (5 only) key_bytes
//! ```
//! From feature level 5, a kind with batches may have bit 7 set. Each batch then ends with `resumes u8`. From level 6
//! it may have bit 6 set, and a [`BatchKind`] follows: `0 | 1, shard, serial | 2, shard, serial, commits u8`.
//!
//! The body has all batches, then their header digests (kinds 4 and 5), then their key digests (kind 5), each in the
//! same order. Consecutive batches are therefore one contiguous range for a reader.
//!
//! A batch of 0 bytes is a *compacted placeholder*: compaction removed it from the body. Its summary stays, so that
//! every replica computes the same offsets and producers. For the same reason a thinned batch keeps its record count in
//! the summary.
//!
//! All numbers are varints, and signed ones are zig-zag encoded. `expected` is the offset after the previous batch, so
//! in a valid entry each later base offset is one zero byte. A one-record batch takes about 12 bytes.
//!
//! Invariant: every batch of a decoded head has records, and its offsets fit the batch format's signed 64 bits, so
//! arithmetic on them can't overflow. [`super::PartitionMachine::apply`] validates everything else.

use busbar_proto::{Offset, ProducerEpoch, ProducerId, Sequence, Term, batch::BatchHeader};
use bytes::{BufMut, Bytes, BytesMut};

use super::horizon::TombstoneHorizon;
use crate::{
    codec::{DecodeError, Reader, put_signed, put_unsigned},
    field::Field,
    remote::RemoteChange,
    transaction::{Outcome, TransactionRef},
};

const WHAT: &str = "a partition entry's head";
const VERSION: u8 = 1;
const KIND_BATCHES: u8 = 1;
const KIND_TRIM: u8 = 2;
const KIND_FENCE: u8 = 3;
const KIND_BATCHES_WITH_DIGESTS: u8 = 4;
const KIND_BATCHES_WITH_KEYS: u8 = 5;
const KIND_SETTLED: u8 = 6;
const KIND_REMOTE: u8 = 7;
const FLAG_RESUMES: u8 = 0x80;
const FLAG_TRANSACTIONS: u8 = 0x40;
const FLAGS: u8 = FLAG_RESUMES | FLAG_TRANSACTIONS;
/// Seven fields of at least one byte.
const BATCH_BYTES_MIN: usize = 7;

/// The batch format's value for a time that is not set.
const NO_TIMESTAMP: i64 = -1;

/// The largest offset that may follow a record: the batch format's base offset is a signed 64-bit number.
pub(super) const OFFSET_END_MAX: u64 = i64::MAX as u64;

/// The summary of one batch in an entry's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSummary {
    /// Offset of the batch's first record, as stamped.
    pub base_offset: Offset,
    /// The number of records that the batch was published with, and so of its offsets.
    pub record_count: u32,
    /// The producer's id; negative = no idempotence.
    pub producer_id: ProducerId,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// The sequence of the first record.
    pub base_sequence: Sequence,
    /// Time of the batch's newest record, in milliseconds since the Unix epoch.
    pub max_timestamp_ms: i64,
    /// The batch's length in the entry's body; 0 = a compacted placeholder.
    pub bytes: u32,
    /// Length of the batch's header digest, stored after all batches; 0 = none.
    pub digest_bytes: u32,
    /// Length of the batch's key digest, stored after all header digests; 0 = none.
    pub key_bytes: u32,
    /// Whether the batch may have any sequence if the partition does not know its producer.
    pub resumes: bool,
    /// The batch's part in a transaction.
    pub kind: BatchKind,
}

impl BatchSummary {
    /// The summary of a verified batch at `base_offset`, without digests or a transaction.
    pub fn of(header: &BatchHeader, base_offset: Offset) -> Self {
        Self {
            base_offset,
            record_count: header.record_count,
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
            max_timestamp_ms: header.max_timestamp_ms,
            bytes: header.total_bytes().try_into().unwrap_or(u32::MAX),
            digest_bytes: 0,
            key_bytes: 0,
            resumes: false,
            kind: BatchKind::Plain,
        }
    }

    /// The latest time that a record of the batch may have. If the maximum is unset, that is any time.
    pub fn latest_time_ms(&self) -> i64 {
        if self.max_timestamp_ms == NO_TIMESTAMP { i64::MAX } else { self.max_timestamp_ms }
    }

    /// Whether the batch ends a transaction.
    pub fn is_marker(&self) -> bool {
        matches!(self.kind, BatchKind::Marker(..))
    }

    /// Whether compaction removed the batch's bytes.
    pub fn is_compacted(&self) -> bool {
        self.bytes == 0
    }

    /// The placeholder for this batch: the same summary without bytes and digests.
    #[must_use]
    pub fn compacted(self) -> Self {
        Self { bytes: 0, digest_bytes: 0, key_bytes: 0, ..self }
    }

    /// The summary for a thinned copy of this batch. The digests go, because they describe the removed records too.
    #[must_use]
    pub fn thinned(self, bytes: u32) -> Self {
        Self { bytes, ..self.compacted() }
    }

    /// The length of the batch and its digests.
    fn body_bytes(&self) -> u64 {
        u64::from(self.bytes) + u64::from(self.digest_bytes) + u64::from(self.key_bytes)
    }

    /// The offset after the batch's last record.
    ///
    /// # Panics
    /// If the offset overflows 64 bits, which decoding and the sequencer both prevent.
    pub fn next_offset(&self) -> Offset {
        self.base_offset.advance(self.record_count.into())
    }
}

/// A batch's part in a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BatchKind {
    /// Records outside any transaction.
    #[default]
    Plain,
    /// Records of a transaction. Its next marker has their outcome.
    Transactional(TransactionRef),
    /// One control record that ends a transaction. It may have no batches before it, or repeat an earlier marker.
    Marker(TransactionRef, Outcome),
}

impl Field for BatchKind {
    fn put(&self, out: &mut BytesMut) {
        match *self {
            Self::Plain => out.put_u8(0),
            Self::Transactional(transaction) => {
                out.put_u8(1);
                transaction.put(out);
            }
            Self::Marker(transaction, outcome) => {
                out.put_u8(2);
                transaction.put(out);
                outcome.put(out);
            }
        }
    }

    fn get(reader: &mut Reader<'_>, name: &'static str) -> Result<Self, DecodeError> {
        match reader.byte(name)? {
            0 => Ok(Self::Plain),
            1 => Ok(Self::Transactional(Field::get(reader, name)?)),
            2 => Ok(Self::Marker(Field::get(reader, name)?, Field::get(reader, "outcome")?)),
            other => Err(reader.invalid(name, other)),
        }
    }
}

/// The decoded head of one Raft entry of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryHead {
    /// Records.
    Batches {
        /// The term whose leader stamped them.
        epoch: Term,
        /// That leader's clock when it sealed the entry, in milliseconds since the Unix epoch. Producer expiry uses
        /// only this time, because record timestamps come from clients and may be arbitrary.
        stamped_ms: i64,
        /// The batches, in the order of the body.
        batches: Vec<BatchSummary>,
    },
    /// Retention: moves the log start.
    Trim {
        /// The first offset that stays.
        log_start: Offset,
    },
    /// A producer has restarted: its older epochs are rejected, although the new one has not written yet.
    Fence {
        /// The producer.
        producer: ProducerId,
        /// The oldest epoch that may still write.
        epoch: ProducerEpoch,
        /// The leader's clock, as in [`EntryHead::Batches`].
        stamped_ms: i64,
    },
    /// Compaction: sets the tombstone horizon.
    TombstoneHorizon(TombstoneHorizon),
    /// Remote storage: changes what the partition has in the bucket.
    Remote(RemoteChange),
}

impl EntryHead {
    /// The offset after the entry's last record; `None` when it has no record.
    pub fn end_offset(&self) -> Option<Offset> {
        match self {
            Self::Batches { batches, .. } => batches.last().map(BatchSummary::next_offset),
            Self::Trim { .. } | Self::Fence { .. } | Self::TombstoneHorizon(_) | Self::Remote(_) => None,
        }
    }

    /// The latest time that a record of the entry may have; `None` when it has no record.
    pub fn max_timestamp_ms(&self) -> Option<i64> {
        match self {
            Self::Batches { batches, .. } => batches.iter().map(BatchSummary::latest_time_ms).max(),
            Self::Trim { .. } | Self::Fence { .. } | Self::TombstoneHorizon(_) | Self::Remote(_) => None,
        }
    }

    /// The length of the entry's body.
    pub fn body_bytes(&self) -> u64 {
        match self {
            Self::Batches { batches, .. } => batches.iter().map(BatchSummary::body_bytes).sum(),
            Self::Trim { .. } | Self::Fence { .. } | Self::TombstoneHorizon(_) | Self::Remote(_) => 0,
        }
    }

    /// Encodes the head.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(32);
        self.encode_to(&mut out);
        out.freeze()
    }

    /// Appends the encoded head.
    pub(super) fn encode_to(&self, out: &mut BytesMut) {
        out.put_u8(VERSION);
        match self {
            Self::Batches { epoch, stamped_ms, batches } => {
                let kind = kind_of(batches);
                let flags = flags_of(batches);
                out.put_u8(kind | flags);
                put_unsigned(out, epoch.get());
                put_signed(out, *stamped_ms);
                put_unsigned(out, batches.len() as u64);
                let mut expected = 0;
                for batch in batches {
                    put_batch(out, batch, expected, *stamped_ms);
                    if kind != KIND_BATCHES {
                        put_unsigned(out, batch.digest_bytes.into());
                    }
                    if kind == KIND_BATCHES_WITH_KEYS {
                        put_unsigned(out, batch.key_bytes.into());
                    }
                    if flags & FLAG_RESUMES != 0 {
                        out.put_u8(batch.resumes.into());
                    }
                    if flags & FLAG_TRANSACTIONS != 0 {
                        batch.kind.put(out);
                    }
                    expected = batch.next_offset().get();
                }
            }
            Self::Trim { log_start } => {
                out.put_u8(KIND_TRIM);
                put_unsigned(out, log_start.get());
            }
            Self::Fence { producer, epoch, stamped_ms } => {
                out.put_u8(KIND_FENCE);
                put_signed(out, producer.get());
                put_signed(out, epoch.get().into());
                put_signed(out, *stamped_ms);
            }
            Self::TombstoneHorizon(horizon) => {
                out.put_u8(KIND_SETTLED);
                horizon.put(out);
            }
            Self::Remote(change) => {
                out.put_u8(KIND_REMOTE);
                change.put(out);
            }
        }
    }

    /// Decodes a head that fills all of `bytes`.
    ///
    /// # Errors
    /// The bytes are invalid or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(WHAT, bytes);
        reader.version(VERSION)?;
        let head = match reader.byte("kind")? {
            kind if matches!(kind & !FLAGS, KIND_BATCHES | KIND_BATCHES_WITH_DIGESTS | KIND_BATCHES_WITH_KEYS) => {
                read_batches(&mut reader, kind)?
            }
            KIND_TRIM => Self::Trim { log_start: Offset::new(reader.unsigned("log start")?) },
            KIND_FENCE => Self::Fence {
                producer: ProducerId::new(reader.signed("producer id")?),
                epoch: ProducerEpoch::new(reader.narrow_signed("producer epoch")?),
                stamped_ms: reader.signed("stamped time")?,
            },
            KIND_SETTLED => Self::TombstoneHorizon(TombstoneHorizon::read(&mut reader)?),
            KIND_REMOTE => Self::Remote(Field::get(&mut reader, "remote change")?),
            other => return Err(reader.invalid("kind", other)),
        };

        reader.finish()?;
        Ok(head)
    }
}

/// The simplest kind that can represent these batches.
fn kind_of(batches: &[BatchSummary]) -> u8 {
    if batches.iter().any(|batch| batch.key_bytes > 0) {
        KIND_BATCHES_WITH_KEYS
    } else if batches.iter().any(|batch| batch.digest_bytes > 0) {
        KIND_BATCHES_WITH_DIGESTS
    } else {
        KIND_BATCHES
    }
}

/// The flags for the optional fields that these batches need.
fn flags_of(batches: &[BatchSummary]) -> u8 {
    let mut flags = 0;
    for batch in batches {
        if batch.resumes {
            flags |= FLAG_RESUMES;
        }
        if batch.kind != BatchKind::Plain {
            flags |= FLAG_TRANSACTIONS;
        }
    }
    flags
}

fn put_batch(out: &mut BytesMut, batch: &BatchSummary, expected: u64, stamped_ms: i64) {
    put_signed(out, batch.base_offset.get().wrapping_sub(expected) as i64);
    put_unsigned(out, batch.record_count.into());
    put_signed(out, batch.producer_id.get());
    put_signed(out, batch.producer_epoch.get().into());
    put_signed(out, batch.base_sequence.get().into());
    put_signed(out, batch.max_timestamp_ms.wrapping_sub(stamped_ms));
    put_unsigned(out, batch.bytes.into());
}

fn read_batches(reader: &mut Reader<'_>, kind: u8) -> Result<EntryHead, DecodeError> {
    let flags = kind & FLAGS;
    let kind = kind & !FLAGS;
    let epoch = Term::new(reader.unsigned("epoch")?);
    let stamped_ms = reader.signed("stamped time")?;
    let count = reader.count("batch count", BATCH_BYTES_MIN)?;
    let mut batches = Vec::with_capacity(count);
    let mut expected = 0;

    for _ in 0..count {
        let mut batch = read_batch(reader, expected, stamped_ms)?;
        if kind != KIND_BATCHES {
            batch.digest_bytes = reader.narrow("digest bytes")?;
        }
        if kind == KIND_BATCHES_WITH_KEYS {
            batch.key_bytes = reader.narrow("key digest bytes")?;
        }
        if flags & FLAG_RESUMES != 0 {
            batch.resumes = reader.flag("resumes")?;
        }
        if flags & FLAG_TRANSACTIONS != 0 {
            batch.kind = Field::get(reader, "batch kind")?;
        }
        expected = batch.next_offset().get();
        batches.push(batch);
    }

    // Each head has exactly one encoding.
    if kind_of(&batches) != kind || flags_of(&batches) != flags {
        return Err(reader.invalid("kind", kind));
    }
    Ok(EntryHead::Batches { epoch, stamped_ms, batches })
}

fn read_batch(reader: &mut Reader<'_>, expected: u64, stamped_ms: i64) -> Result<BatchSummary, DecodeError> {
    let base_offset = expected.wrapping_add(reader.signed("base offset")? as u64);
    let record_count: u32 = reader.narrow("record count")?;
    if record_count == 0 {
        return Err(reader.invalid("record count", 0));
    }
    if base_offset.checked_add(record_count.into()).is_none_or(|end| end > OFFSET_END_MAX) {
        return Err(reader.invalid("base offset", base_offset));
    }

    Ok(BatchSummary {
        base_offset: Offset::new(base_offset),
        record_count,
        producer_id: ProducerId::new(reader.signed("producer id")?),
        producer_epoch: ProducerEpoch::new(reader.narrow_signed("producer epoch")?),
        base_sequence: Sequence::new(reader.narrow_signed("base sequence")?),
        max_timestamp_ms: reader.signed("max timestamp")?.wrapping_add(stamped_ms),
        bytes: reader.narrow("batch bytes")?,
        digest_bytes: 0,
        key_bytes: 0,
        resumes: false,
        kind: BatchKind::Plain,
    })
}
