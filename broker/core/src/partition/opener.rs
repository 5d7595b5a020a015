//! Opens batches whose keys or timestamps the broker needs, without stalling the async threads.
//!
//! Each core has a share of the [`Unpacker`]'s budget. A batch that exceeds a share is opened again, with
//! [`limits::RECORDS_BYTES_MAX`].

use busbar_machine::partition::records::{OpenBatch, OpenError};
use busbar_proto::{Reason, Refusal, limits};
use bytes::Bytes;

use crate::admission::unpacker::Unpacker;

/// A batch of up to this size, decompressed, is opened in the calling task: a change of threads would cost more.
const INLINE_BYTES: usize = 64 << 10;
/// The smallest share of a core.
const SHARE_BYTES_MIN: usize = 4 << 20;

/// The node's access to the records of batches. Cheap to clone.
#[derive(Clone)]
pub struct BatchOpener {
    unpacker: Unpacker,
    share_bytes: usize,
}

impl BatchOpener {
    /// An opener within the budget of `unpacker`.
    pub fn new(unpacker: Unpacker) -> Self {
        let share_bytes = unpacker.bytes_per_core().clamp(SHARE_BYTES_MIN, limits::RECORDS_BYTES_MAX);
        Self { unpacker, share_bytes }
    }

    /// For work that opens batches by itself.
    pub(crate) fn unpacker(&self) -> &Unpacker {
        &self.unpacker
    }

    /// Opens `batch` and passes it to `read`. The outer error is of the node, the inner one of the batch. Cancel safe.
    pub(crate) async fn open<T: Send + 'static>(
        &self,
        batch: Bytes,
        read: impl FnOnce(&OpenBatch) -> T + Send + 'static,
    ) -> Result<Result<T, OpenError>, Refusal> {
        self.open_with(OpenBatch::new, batch, read).await
    }

    /// Like [`Self::open`], with another way to open the batch.
    pub(crate) async fn open_with<T: Send + 'static>(
        &self,
        open_batch: fn(Bytes, usize) -> Result<OpenBatch, OpenError>,
        batch: Bytes,
        mut read: impl FnOnce(&OpenBatch) -> T + Send + 'static,
    ) -> Result<Result<T, OpenError>, Refusal> {
        if batch.len() <= INLINE_BYTES {
            tokio::task::coop::consume_budget().await;
            match open_batch(batch.clone(), INLINE_BYTES) {
                Err(error) if error.is_too_large() => {}
                opened => return Ok(opened.map(|open| read(&open))),
            }
        }

        // At most two attempts on a blocking thread: with one core's share, and then with the highest limit. `read` can
        // be called only once, so an attempt that needs more memory hands it back as `Err`.
        let mut limit = self.share_bytes;
        loop {
            let batch = batch.clone();
            let attempt = self.unpacker.run(limit, move || match open_batch(batch, limit) {
                Err(error) if error.is_too_large() && limit < limits::RECORDS_BYTES_MAX => Err(read),
                opened => Ok(opened.map(|open| read(&open))),
            });

            let failed = |error| Refusal::new(Reason::Internal, format!("a batch could not be opened: {error}"));
            match attempt.await.map_err(failed)? {
                Ok(opened) => return Ok(opened),
                Err(unused) => {
                    read = unused;
                    limit = limits::RECORDS_BYTES_MAX;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState};

    use super::*;
    use crate::env::Tasks;

    #[tokio::test]
    async fn a_batch_that_exceeds_a_cores_share_takes_more_of_the_budget() {
        let unpacker = Unpacker::new(Tasks::new(), limits::RECORDS_BYTES_MAX);
        let opener = BatchOpener { unpacker, share_bytes: 2 * INLINE_BYTES };
        for (bytes, want) in [(1, 0), (INLINE_BYTES, opener.share_bytes), (3 * INLINE_BYTES, limits::RECORDS_BYTES_MAX)]
        {
            let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, max_bytes: 1 << 20 });
            builder.push(1, None, Some(&vec![0; bytes]), NO_HEADERS).unwrap();
            let unpacker = opener.unpacker.clone();
            let taken = move |_: &OpenBatch| unpacker.reserved_bytes();
            assert_eq!(opener.open(builder.build(ProducerState::NONE), taken).await.unwrap().unwrap(), want);
        }
    }
}
