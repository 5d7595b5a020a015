//! The read-ahead buffer: data that was read for a client that receives slowly.
//!
//! A read returns up to one log entry, about 1 MiB, and the client's queue holds less. The rest waits here. Otherwise
//! the whole entry would be read from disk again for each part.
//!
//! ```text
//!   read ──▶ a slot within the grace period ───────────────────▶ queued
//!     └─ no slot ──▶ reserve buffer space ──▶ wait for a slot ──▶ queued
//!                      └─ no space, or timeout ──▶ dropped, and read again when there is a slot
//! ```
//! Invariant: all data that waits longer than the grace period fits in the buffer, however many clients are slow.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Data that waits no longer than this needs no buffer space.
const GRACE: Duration = Duration::from_millis(100);

/// A node-wide memory budget for data that was read and waits for a slow client.
pub(super) struct ReadAheadBuffer {
    /// In KiB.
    budget: Semaphore,
    /// How long one part may wait. A stalled client must not keep the space from clients that do receive.
    timeout: Duration,
}

/// The data of one read that is not queued yet.
pub(super) struct PendingRead<'a> {
    buffer: &'a ReadAheadBuffer,
    kib: u32,
    permit: Option<SemaphorePermit<'a>>,
}

impl ReadAheadBuffer {
    /// A buffer of `bytes`.
    pub(super) fn new(bytes: usize, timeout: Duration) -> Self {
        Self { budget: Semaphore::new((bytes >> 10).min(Semaphore::MAX_PERMITS)), timeout }
    }

    /// Tracks a read of `bytes`. It takes buffer space only if it has to wait.
    pub(super) fn pending(&self, bytes: usize) -> PendingRead<'_> {
        PendingRead { buffer: self, kib: u32::try_from(bytes >> 10).unwrap_or(u32::MAX), permit: None }
    }
}

impl PendingRead<'_> {
    /// Waits for a queue slot for the next part. On `None` the caller drops the rest of the read. `closed` resolves
    /// when the client is gone. Cancel safe.
    pub(super) async fn wait_for_slot<S>(
        &mut self,
        next_slot: impl Future<Output = S>,
        closed: impl Future<Output = ()>,
    ) -> Option<S> {
        tokio::pin!(next_slot);
        if let Ok(slot) = tokio::time::timeout(GRACE, &mut next_slot).await {
            return Some(slot);
        }
        if self.permit.is_none() {
            self.permit = Some(self.buffer.budget.try_acquire_many(self.kib).ok()?);
        }
        tokio::select! {
            slot = tokio::time::timeout(self.buffer.timeout, next_slot) => slot.ok(),
            () = closed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1::subscribe_response::{CaughtUp, Event};
    use futures::StreamExt as _;

    use super::*;
    use crate::listener::grpc::transport::queue::Queue;

    const TIMEOUT: Duration = Duration::from_millis(300);

    /// Fills the queue, as if the client did not receive.
    async fn fill(queue: &Queue) {
        let slot = queue.slot().await;
        assert!(queue.put(slot, (1, Event::CaughtUp(CaughtUp::default())), 1 << 20, None));
    }

    /// Otherwise the whole entry would be read again for each part.
    #[tokio::test]
    async fn data_for_a_slow_client_stays_buffered() {
        let buffer = ReadAheadBuffer::new(1 << 20, Duration::from_secs(60));
        let (queue, stream) = Queue::new();
        let demand = queue.demand();
        tokio::pin!(stream);
        fill(&queue).await;
        let mut pending = buffer.pending(1 << 20);
        for _ in 0..2 {
            let receive_late = async {
                tokio::time::sleep(GRACE * 2).await;
                assert!(stream.next().await.is_some());
                demand.ask();
            };
            let (slot, ()) = tokio::join!(pending.wait_for_slot(queue.slot(), queue.closed()), receive_late);
            assert!(queue.put(slot.expect("it waits"), (1, Event::CaughtUp(CaughtUp::default())), 1 << 20, None));
        }
        assert!(
            buffer.pending(1 << 10).wait_for_slot(queue.slot(), queue.closed()).await.is_none(),
            "the buffer is full"
        );
        drop(pending);
        assert_eq!(buffer.budget.available_permits(), 1 << 10);
    }

    #[tokio::test]
    async fn a_stalled_client_releases_the_buffer() {
        let buffer = ReadAheadBuffer::new(1 << 20, TIMEOUT);
        let (queue, stream) = Queue::new();
        fill(&queue).await;
        assert!(
            buffer.pending(1 << 20).wait_for_slot(queue.slot(), queue.closed()).await.is_none(),
            "the wait times out"
        );
        assert_eq!(buffer.budget.available_permits(), 1 << 10);
        drop(stream);
        let patient = ReadAheadBuffer::new(1 << 20, Duration::from_secs(60));
        let gone = tokio::time::timeout(Duration::from_secs(10), async {
            patient.pending(1).wait_for_slot(queue.slot(), queue.closed()).await.is_none()
        });
        assert_eq!(gone.await, Ok(true), "the client is gone");
    }
}
