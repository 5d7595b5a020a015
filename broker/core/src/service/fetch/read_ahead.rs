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
    use std::future::{pending, ready};

    use tokio::time::{Instant, sleep};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Otherwise the whole entry would be read again for each part.
    #[tokio::test(start_paused = true)]
    async fn data_for_a_slow_client_stays_buffered() {
        let buffer = ReadAheadBuffer::new(1 << 20, TIMEOUT);
        let mut read = buffer.pending(1 << 20);
        for _ in 0..2 {
            assert!(read.wait_for_slot(sleep(GRACE * 2), pending()).await.is_some(), "it waits");
        }
        let late = sleep(GRACE * 2);
        assert!(buffer.pending(1 << 10).wait_for_slot(late, pending()).await.is_none(), "the buffer is full");
        drop(read);
        assert_eq!(buffer.budget.available_permits(), 1 << 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_releases_the_buffer() {
        let buffer = ReadAheadBuffer::new(1 << 20, TIMEOUT);
        let never = pending::<()>;
        assert!(buffer.pending(1 << 20).wait_for_slot(never(), pending()).await.is_none(), "the wait times out");
        assert_eq!(buffer.budget.available_permits(), 1 << 10);
        let started = Instant::now();
        assert!(buffer.pending(1).wait_for_slot(never(), ready(())).await.is_none(), "the client is gone");
        assert!(started.elapsed() < TIMEOUT, "the read does not wait for the timeout");
    }
}
