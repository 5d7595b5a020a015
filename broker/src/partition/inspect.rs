//! What the leader reads from the records of a batch before it stores it: the keys, if the topic is compacted and the
//! batch has no key digest, and the timestamps, if its header has no maximum. The batch is stored unchanged.

use busbar_machine::partition::records::{OpenBatch, OpenError};
use busbar_proto::{
    ErrorCode, Offset, Reason, Refusal,
    batch::{self, BatchHeader, ChunkedBatch},
    compaction::KeyDigest,
};
use bytes::{Bytes, BytesMut};

use super::opener::BatchOpener;

/// The batch format's value for a time that is not set.
const NO_TIMESTAMP: i64 = -1;

/// Checks the key digest of a batch for a compacted topic, if it has one.
pub(super) fn check_key_digest(header: &BatchHeader, keys: &Bytes) -> Result<(), Refusal> {
    if keys.is_empty() {
        return Ok(());
    }
    let (key_count, record_count) = (KeyDigest::decode(keys).map_or(0, |digest| digest.len()), header.record_count);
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

/// Returns the largest timestamp of a verified batch, for its summary. With `needs_keys`, each record must have a key.
pub(super) async fn read_records(opener: &BatchOpener, batch: &ChunkedBatch, needs_keys: bool) -> Result<i64, Refusal> {
    let mut whole = BytesMut::with_capacity(batch.len());
    batch.put_to(&mut whole);
    // A producer may leave anything in the base offset.
    batch::stamp(&mut whole, Offset::ZERO, 0);
    let read = |open: &OpenBatch| {
        let keyless = open.records().position(|record| record.key.is_none());
        (keyless, open.records().map(|record| record.timestamp_ms).max())
    };
    match opener.open(whole.freeze(), read).await? {
        Ok((Some(index), _)) if needs_keys => Err(ErrorCode::InvalidRecord.refusal(format_args!(
            "the topic is compacted, so each record needs a key, and record {index} of the batch has none"
        ))),
        Ok((_, max_timestamp_ms)) => Ok(max_timestamp_ms.unwrap_or(NO_TIMESTAMP)),
        Err(error) if needs_keys => Err(unreadable_keys(&error)),
        Err(_) => Ok(NO_TIMESTAMP),
    }
}

fn unreadable_keys(error: &OpenError) -> Refusal {
    let message = format!("the topic is compacted, and the keys of the batch can't be read: {error}");
    match error.is_too_large() {
        true => Refusal::new(Reason::BatchTooLarge, message),
        false => ErrorCode::InvalidRecord.refusal(message),
    }
}
