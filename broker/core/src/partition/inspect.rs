//! What the leader reads from the records of a batch before it stores it: the keys, if the topic has a key index, or
//! is compacted and the batch has no key digest; and the timestamps, if the topic bounds them or the header has no
//! maximum.

use busbar_machine::partition::records::{OpenBatch, OpenError, RawRecord};
use busbar_proto::{
    ErrorCode, Offset, PartitionId, Reason, Refusal,
    batch::{self, BatchHeader, ChunkedBatch},
    compaction::{KeyDigest, KeyHash, Keyed},
    partition_of_key,
};
use bytes::{Bytes, BytesMut};

use super::{
    key_expiry::Support,
    opener::BatchOpener,
    record_times::{NO_TIMESTAMP, RecordTimes},
};

/// What one pass over the records of a batch has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordScan {
    pub(super) times: RecordTimes,
    /// The position of the first record without a key.
    first_keyless: Option<usize>,
}

impl RecordScan {
    /// Checks that a compacted topic can store the records.
    pub(super) fn require_keys(self) -> Result<(), Refusal> {
        self.first_keyless.map_or(Ok(()), |index| Err(keyless("is compacted", index)))
    }
}

/// Builds the scan from each record's timestamp, and whether it has a key.
impl FromIterator<(i64, bool)> for RecordScan {
    fn from_iter<I: IntoIterator<Item = (i64, bool)>>(records: I) -> Self {
        let mut first_keyless: Option<usize> = None;
        let timestamps = records.into_iter().enumerate().map(|(at, (timestamp_ms, has_key))| {
            if !has_key && first_keyless.is_none() {
                first_keyless = Some(at);
            }
            timestamp_ms
        });
        let times = timestamps.collect();
        Self { times, first_keyless }
    }
}

/// Checks the key digest of a batch for a compacted topic, if it has one.
pub(super) fn check_key_digest(header: &BatchHeader, keys: &Bytes) -> Result<(), Refusal> {
    if keys.is_empty() {
        return Ok(());
    }
    let key_count = KeyDigest::decode(keys).map_or(0, |digest| digest.len());
    let record_count = header.record_count;
    if key_count == record_count as usize {
        return Ok(());
    }
    let message = format!("the key digest has {key_count} keys for a batch of {record_count} records");
    Err(Refusal::new(Reason::InvalidArgument, message))
}

/// Whether the producer left the maximum timestamp unset.
pub(super) fn lacks_max_timestamp(header: &BatchHeader) -> bool {
    header.max_timestamp_ms == NO_TIMESTAMP
}

/// Reads the records of a verified batch. With `needs_keys` or `needs_times`, the records must be readable.
pub(super) async fn read_records(
    opener: &BatchOpener,
    batch: &ChunkedBatch,
    needs_keys: bool,
    needs_times: bool,
) -> Result<RecordScan, Refusal> {
    let read = |open: &OpenBatch| open.records().map(|it| (it.timestamp_ms, it.key.is_some())).collect::<RecordScan>();
    match opener.open(contiguous(batch), read).await? {
        Ok(scan) => Ok(scan),
        Err(error) if needs_keys => Err(unreadable("the topic is compacted, and the keys", &error)),
        Err(error) if needs_times => Err(unreadable("the topic bounds timestamps, and those", &error)),
        Err(_) => Ok(RecordScan::default()),
    }
}

/// Reads the timestamps and the keys of a verified batch for a topic with a key index. Each record needs a key that
/// belongs in `partition`, one of the topic's `partitions`. Otherwise a key could have a version in two partitions.
/// With `expiry`, the expiries of the keys are checked too.
pub(super) async fn hash_keys(
    opener: &BatchOpener,
    batch: &ChunkedBatch,
    partition: PartitionId,
    partitions: u32,
    expiry: Option<Support>,
) -> Result<(RecordTimes, Vec<Keyed>), Refusal> {
    let read = move |open: &OpenBatch| -> Result<(RecordTimes, Vec<Keyed>), Refusal> {
        let mut hashes = Vec::with_capacity(open.header().record_count as usize);
        let hash = |(index, record): (usize, RawRecord<'_>)| {
            let key = record.key.ok_or_else(|| keyless("has a key index", index))?;
            if partitions > 1 {
                let own = partition_of_key(key, partitions);
                if own != partition {
                    return Err(misplaced(index, own, partition));
                }
            }
            expiry.map_or(Ok(()), |support| support.check(index, &record))?;
            hashes.push(Keyed { hash: KeyHash::of(key), tombstone: record.is_tombstone });
            Ok(record.timestamp_ms)
        };
        let times = open.records().enumerate().map(hash).collect::<Result<RecordTimes, Refusal>>()?;
        Ok((times, hashes))
    };

    let opened = opener.open(contiguous(batch), read).await?;
    opened.map_err(|error| unreadable("the topic has a key index, and the keys", &error))?
}

fn keyless(cause: &str, index: usize) -> Refusal {
    ErrorCode::InvalidRecord.refusal(format_args!(
        "the topic {cause}, so each record needs a key, and record {index} of the batch has none"
    ))
}

fn misplaced(index: usize, own: PartitionId, partition: PartitionId) -> Refusal {
    ErrorCode::InvalidRecord.refusal(format_args!(
        "the topic has a key index, and the key of record {index} belongs in partition {own}, not {partition}. Name no \
         partition, and hash keys with murmur2, as Busbar's and Java's clients do by default. librdkafka: \
         partitioner=murmur2_random; Sarama: NewCustomPartitioner with WithAbsFirst and a murmur2 \
         WithCustomHashFunction; kafka-go: Murmur2Balancer"
    ))
}

/// Whether a verified batch is readable, and none of its records has a value.
pub(super) async fn has_only_tombstones(opener: &BatchOpener, batch: &ChunkedBatch) -> bool {
    let read = |open: &OpenBatch| open.records().all(|record| record.is_tombstone);
    matches!(opener.open(contiguous(batch), read).await, Ok(Ok(true)))
}

fn contiguous(batch: &ChunkedBatch) -> Bytes {
    let mut whole = BytesMut::with_capacity(batch.len());
    batch.put_to(&mut whole);
    // A producer may leave anything in the base offset.
    batch::stamp(&mut whole, Offset::ZERO, 0);
    whole.freeze()
}

fn unreadable(what: &str, error: &OpenError) -> Refusal {
    let message = format!("{what} of the batch can't be read: {error}");
    if error.is_too_large() {
        Refusal::new(Reason::BatchTooLarge, message)
    } else {
        ErrorCode::InvalidRecord.refusal(message)
    }
}
