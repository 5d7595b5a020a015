//! What was read for a client that is slow to take it. A read brings up to an entry of the log, about 1 MiB, and the client's
//! queue takes less: what is left of it waits on the shelf, or each part would be read from the disk anew, with all of its entry.
//!
//! ```text
//!   read ──▶ a place at once ────────────────────────────▶ put
//!     └─ none for a moment ──▶ room on the shelf ──▶ waits ──▶ put
//!                                └─ none, or it has waited for too long ──▶ given up, and read again when there is a place
//! ```
//! Invariant: whatever waits for longer than a moment fits on the shelf, however many clients are slow.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::transport::queue::{Queue, Slot};

/// What waits no longer than this needs no room.
const MOMENT: Duration = Duration::from_millis(100);

/// See the module.
pub(super) struct Shelf {
    /// In KiB.
    room: Semaphore,
    /// How long one part may wait: a client that takes nothing must not keep the room from those that do.
    patience: Duration,
}

/// What one read has brought.
pub(super) struct Load<'a> {
    shelf: &'a Shelf,
    kib: u32,
    shelved: Option<SemaphorePermit<'a>>,
}

impl Shelf {
    /// With room for so many bytes.
    pub(super) fn new(bytes: usize, patience: Duration) -> Self {
        Self { room: Semaphore::new((bytes >> 10).min(Semaphore::MAX_PERMITS)), patience }
    }

    /// For so many bytes that are to go into a queue. They take room only if they must wait.
    pub(super) fn load(&self, bytes: usize) -> Load<'_> {
        Load { shelf: self, kib: u32::try_from(bytes >> 10).unwrap_or(u32::MAX), shelved: None }
    }
}

impl Load<'_> {
    /// Waits for a place in the queue for the next part; `None` = give up what is left. Cancel safe.
    pub(super) async fn place(&mut self, queue: &Queue) -> Option<Slot> {
        let place = queue.slot();
        tokio::pin!(place);
        if let Ok(slot) = tokio::time::timeout(MOMENT, &mut place).await {
            return Some(slot);
        }
        if self.shelved.is_none() {
            self.shelved = Some(self.shelf.room.try_acquire_many(self.kib).ok()?);
        }
        tokio::select! {
            slot = tokio::time::timeout(self.shelf.patience, place) => slot.ok(),
            () = queue.closed() => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1::subscribe_response::{CaughtUp, Event};
    use futures::StreamExt as _;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(300);

    /// Of a client that takes nothing.
    async fn fill(queue: &Queue) {
        let slot = queue.slot().await;
        assert!(queue.put(slot, (1, Event::CaughtUp(CaughtUp::default())), 1 << 20, None));
    }

    /// Each part would be read again, and all that came with it.
    #[tokio::test]
    async fn what_was_read_for_a_slow_client_waits_until_it_takes_more() {
        let shelf = Shelf::new(1 << 20, Duration::from_secs(60));
        let (queue, stream) = Queue::new();
        let demand = queue.demand();
        tokio::pin!(stream);
        fill(&queue).await;
        let mut load = shelf.load(1 << 20);
        for _ in 0..2 {
            let takes_late = async {
                tokio::time::sleep(MOMENT * 2).await;
                assert!(stream.next().await.is_some());
                demand.ask();
            };
            let (slot, ()) = tokio::join!(load.place(&queue), takes_late);
            assert!(queue.put(slot.expect("it waits"), (1, Event::CaughtUp(CaughtUp::default())), 1 << 20, None));
        }
        assert!(shelf.load(1 << 10).place(&queue).await.is_none(), "the shelf is full");
        drop(load);
        assert_eq!(shelf.room.available_permits(), 1 << 10);
    }

    #[tokio::test]
    async fn a_client_that_takes_nothing_leaves_the_shelf_to_others() {
        let shelf = Shelf::new(1 << 20, PATIENCE);
        let (queue, stream) = Queue::new();
        fill(&queue).await;
        assert!(shelf.load(1 << 20).place(&queue).await.is_none(), "it has waited for long enough");
        assert_eq!(shelf.room.available_permits(), 1 << 10);
        drop(stream);
        let patient = Shelf::new(1 << 20, Duration::from_secs(60));
        let gone =
            tokio::time::timeout(Duration::from_secs(10), async { patient.load(1).place(&queue).await.is_none() });
        assert_eq!(gone.await, Ok(true), "nobody is there to wait for");
    }
}
