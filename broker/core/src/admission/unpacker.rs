//! The memory in which a node decompresses large batches, for all purposes.
//!
//! A batch's stored size says little: 2 KB can decompress to 64 MiB. So work states a limit, and that much is reserved
//! before the work starts. The only exception is the rewrite of a segment. The log engine runs one at a time, and it
//! takes so long that a reservation would hold publishes up.
//!
//! Invariant: work that has a reservation waits for nothing else, so every reservation is soon granted.

use std::sync::Arc;

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinError,
};

use crate::env::Tasks;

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
    pub(crate) async fn reserve(&self, limit: usize) -> OwnedSemaphorePermit {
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
}
