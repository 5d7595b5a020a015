//! Reads back the batches of one named producer, which needs them to resume and may lack the right to subscribe.

use std::ops::Range;

use busbar_proto::{Offset, ProducerId, Reason, Refusal, batch};
use bytes::{Bytes, BytesMut};

use super::throttle::ReadThrottle;
use crate::partition::reader::Reader;

/// The bytes of the log that one request reads.
const READ_BYTES: usize = 1 << 20;

/// A producer's batches in the first part of a range of offsets.
pub struct ProducerBatches {
    pub batches: Bytes,
    /// The offset after that part.
    pub next_offset: Offset,
    pub log_start: Offset,
}

/// Reads once from `reader`, and keeps the batches of `producer` that overlap `offsets`.
pub(super) async fn read(
    throttle: &ReadThrottle,
    reader: &mut Reader,
    producer: ProducerId,
    offsets: Range<Offset>,
) -> Result<Bytes, Refusal> {
    let read = throttle.read(reader, READ_BYTES, ()).await?;

    let mut kept = BytesMut::new();
    for found in read.runs.into_iter().flat_map(|run| batch::split(run.batches)) {
        let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        if header.producer_id == producer && header.base_offset < offsets.end && header.next_offset() > offsets.start {
            kept.extend_from_slice(&batch);
        }
    }

    if let Some(until) = read.resume_at {
        tokio::time::sleep_until(until).await;
    }
    Ok(kept.freeze())
}
