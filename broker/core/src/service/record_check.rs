//! Checks that the records of a batch can be read, for batches that Busbar's own client did not build. A stored batch
//! that can't be read would stop every consumer at its offset.
//!
//! The check uses the consumers' parser, and looks at lengths, offsets and times only. Decompression is tried with
//! growing limits, so that the usual small batch needs neither another thread nor a large part of the memory budget.

use std::sync::Arc;

use busbar_machine::partition::records::{OpenBatch, OpenError};
use busbar_proto::{
    Refusal,
    batch::{self, BatchError, BatchHeader, Compression},
    limits,
    policy::SplitTable,
};
use bytes::Bytes;

use crate::{
    admission::{budget::stopping, unpacker::Unpacker},
    partition::RecordScan,
};

/// Records that decompress to at most this are checked in the caller's task.
const INLINE_BYTES: usize = 256 << 10;
/// The inline limit for a codec that is several times as fast as gzip. The limit covers a full batch of Kafka's
/// clients.
const FAST_INLINE_BYTES: usize = 1 << 20;
/// The compression ratio that is assumed for such a codec.
const FAST_INLINE_RATIO: usize = 16;
/// The limits of the attempts on a blocking thread.
const LIMITS: [usize; 2] = [4 << 20, limits::RECORDS_BYTES_MAX];
/// The most records without a key that are listed.
const KEYLESS_MAX: usize = 1_000;

/// Checks records within a node-wide memory budget.
pub(super) struct RecordCheck {
    unpacker: Unpacker,
}

impl RecordCheck {
    pub(super) fn new(unpacker: Unpacker) -> Self {
        Self { unpacker }
    }

    /// The inner error says what is wrong with the batch. Cancel safe.
    pub(super) async fn verify(&self, batch: &Bytes) -> Result<Result<RecordScan, BatchError>, Refusal> {
        let verify = |batch, limit| -> Result<RecordScan, BatchError> {
            batch::records_within(batch, limit)?.headers_max(limits::RECORD_HEADERS_MAX).times_and_keys().collect()
        };
        self.run(batch, verify, |error| matches!(error, BatchError::UnfoldsTooLarge { .. })).await
    }

    /// The positions of the first records without a key; none if they can't be read. Cancel safe.
    pub(super) async fn keyless(&self, batch: &Bytes) -> Vec<usize> {
        let find = |batch, limit| {
            let open = OpenBatch::new(batch, limit)?;
            let keyless = open.records().enumerate().filter(|(_, record)| record.key.is_none());
            Ok(keyless.map(|(at, _)| at).take(KEYLESS_MAX).collect())
        };
        self.run(batch, find, OpenError::is_too_large).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// How many records a split selects, by their keys and headers; 0 if they can't be read. Cancel safe.
    pub(super) async fn selected(&self, batch: &Bytes, split: Arc<SplitTable<()>>) -> u32 {
        let count = move |batch, limit| -> Result<u32, BatchError> {
            let mut selected = 0;
            for record in batch::records_within(batch, limit)?.packed() {
                let record = record?;
                let header = |name: &str| record.header(name).map(|value| &value[..]);
                selected += u32::from(split.select(record.key.as_deref(), header, rand::random).is_some());
            }
            Ok(selected)
        };
        let is_too_large = |error: &BatchError| matches!(error, BatchError::UnfoldsTooLarge { .. });
        self.run(batch, count, is_too_large).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Runs `read` in this task with a small limit on decompressed bytes. While the batch is too large for the limit,
    /// runs `read` again on a blocking thread with the next of [`LIMITS`], which is first taken from the budget.
    async fn run<T: Send + 'static, E: Send + 'static>(
        &self,
        batch: &Bytes,
        read: impl Fn(Bytes, usize) -> Result<T, E> + Clone + Send + 'static,
        is_too_large: fn(&E) -> bool,
    ) -> Result<Result<T, E>, Refusal> {
        let inline_bytes = inline_bytes(batch);
        // A request can hold thousands of batches that are refused without any other wait.
        for _ in 0..inline_bytes.div_ceil(INLINE_BYTES) {
            tokio::task::coop::consume_budget().await;
        }

        let mut result = read(batch.clone(), inline_bytes);
        for limit in LIMITS {
            if !result.as_ref().is_err_and(is_too_large) {
                break;
            }

            let batch = batch.clone();
            let read = read.clone();
            result = self.unpacker.run(limit, move || read(batch, limit)).await.map_err(|_| stopping())?;
        }
        Ok(result)
    }
}

/// The limit of the attempt in the caller's task.
fn inline_bytes(batch: &[u8]) -> usize {
    if batch.len() <= INLINE_BYTES / FAST_INLINE_RATIO {
        return INLINE_BYTES;
    }

    let ratio = match BatchHeader::parse(batch).and_then(|header| header.compression()) {
        Ok(Compression::None) => 1,
        Ok(Compression::Lz4 | Compression::Snappy) => FAST_INLINE_RATIO,
        _ => return INLINE_BYTES,
    };
    batch.len().saturating_mul(ratio).clamp(INLINE_BYTES, FAST_INLINE_BYTES)
}
