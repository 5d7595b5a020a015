//! Opens batches whose keys or timestamps the broker needs, without stalling the async threads.
//!
//! Invariant: a node decompresses at most [`OPEN_BATCHES_MAX`] large batches at a time for its clients, each to at most
//! [`limits::RECORDS_BYTES_MAX`].

use std::sync::Arc;

use busbar_machine::partition::records::{OpenBatch, OpenError};
use busbar_proto::{Reason, Refusal, limits};
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::{admission::budget::stopping, env::Tasks};

/// A batch of up to this size, decompressed, is opened in the calling task: a change of threads would cost more.
const INLINE_BYTES: usize = 64 << 10;
/// How many larger batches are open at a time.
const OPEN_BATCHES_MAX: usize = 4;

/// The node's access to the records of batches. Cheap to clone.
#[derive(Clone)]
pub struct BatchOpener {
    slots: Arc<Semaphore>,
    tasks: Tasks,
}

impl BatchOpener {
    /// An opener that runs its blocking work in `tasks`.
    pub fn new(tasks: Tasks) -> Self {
        Self { slots: Arc::new(Semaphore::new(OPEN_BATCHES_MAX)), tasks }
    }

    /// Opens `batch` and passes it to `read`. The outer error is of the node, the inner one of the batch. Cancel safe.
    pub(super) async fn open<T: Send + 'static>(
        &self,
        batch: Bytes,
        read: impl FnOnce(&OpenBatch) -> T + Send + 'static,
    ) -> Result<Result<T, OpenError>, Refusal> {
        if batch.len() <= INLINE_BYTES {
            tokio::task::coop::consume_budget().await;
            match OpenBatch::new(batch.clone(), INLINE_BYTES) {
                Err(error) if error.is_too_large() => {}
                opened => return Ok(opened.map(|open| read(&open))),
            }
        }
        let slot = self.slots.clone().acquire_owned().await.map_err(|_| stopping())?;
        let opened = self.tasks.spawn_blocking(move || {
            let _slot = slot;
            OpenBatch::new(batch, limits::RECORDS_BYTES_MAX).map(|open| read(&open))
        });
        opened.await.map_err(|error| Refusal::new(Reason::Internal, format!("a batch could not be opened: {error}")))
    }
}
