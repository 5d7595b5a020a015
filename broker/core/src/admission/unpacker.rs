//! The memory in which a node decompresses large batches, for all purposes.
//!
//! A batch's stored size says little: 2 KB can decompress to 64 MiB. So work states a limit, and that much is reserved
//! before the work starts. The only exception is the rewrite of a segment. The log engine runs one at a time, and it
//! takes so long that a reservation would hold publishes up.
//!
//! Invariant: work that has a reservation waits for nothing else, so every reservation is soon granted.

use std::sync::Arc;

use busbar_proto::{
    batch::{BatchHeader, Compression},
    limits::RECORDS_BYTES_MAX,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinError,
};

use crate::env::Tasks;

/// The limit for work that opens `batch`. A batch that is not compressed needs no memory but its own.
pub(crate) fn limit_for(batch: &[u8]) -> usize {
    let is_plain = BatchHeader::parse(batch).and_then(|header| header.compression()) == Ok(Compression::None);
    if is_plain { 0 } else { RECORDS_BYTES_MAX }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Unpacker {
    budget: Arc<Semaphore>,
    budget_bytes: usize,
    tasks: Tasks,
}

impl Unpacker {
    /// An unpacker that runs its blocking work in `tasks`. `budget_bytes` must be at least the largest limit.
    pub fn new(tasks: Tasks, budget_bytes: usize) -> Self {
        Self { budget: Arc::new(Semaphore::new(budget_bytes)), budget_bytes, tasks }
    }

    /// The limit with which every core can work at once.
    pub(crate) fn bytes_per_core(&self) -> usize {
        self.budget_bytes / self.tasks.cores()
    }

    /// Waits for `limit` bytes, in the order of arrival. They are reserved until the result is dropped. Cancel safe.
    async fn reserve(&self, limit: usize) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(limit).unwrap_or(u32::MAX);
        self.budget.clone().acquire_many_owned(bytes).await.expect("the semaphore is never closed")
    }

    /// Runs `work`, which decompresses at most `limit` bytes at a time, on a blocking thread. Cancel safe: work that has
    /// started keeps its reservation.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        limit: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let reservation = self.reserve(limit).await;
        let running = self.tasks.spawn_blocking(move || {
            let _reservation = reservation;
            work()
        });
        running.await
    }

    #[cfg(test)]
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.budget_bytes - self.budget.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState};
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn work_starts_only_with_its_reservation() {
        let unpacker = Unpacker::new(Tasks::new(), 10);
        let other = unpacker.reserve(4).await;
        let observer = unpacker.clone();
        let mut work = Box::pin(unpacker.run(7, move || observer.reserved_bytes()));
        assert!((&mut work).now_or_never().is_none());

        drop(other);
        assert_eq!(work.await.unwrap(), 7);
        assert_eq!(unpacker.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn work_on_a_plain_batch_waits_for_no_memory() {
        let limit = |compression| {
            let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 1 << 20 });
            builder.push(1, None, Some(&vec![0; 100_000]), NO_HEADERS).unwrap();
            limit_for(&builder.build(ProducerState::NONE))
        };
        assert_eq!(limit(Compression::Zstd), RECORDS_BYTES_MAX);

        let unpacker = Unpacker::new(Tasks::new(), RECORDS_BYTES_MAX);
        let _all = unpacker.reserve(RECORDS_BYTES_MAX).await;
        assert!(unpacker.reserve(limit(Compression::None)).now_or_never().is_some());
    }
}
