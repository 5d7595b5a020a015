//! The queue between the subscriptions of a stream and its connection. It is bounded in bytes: who wants to put something in
//! takes a slot *before* he reads it, and a slot is free again only once the connection asks for more. So nothing is read
//! for a connection that takes nothing.
//!
//! ```text
//!   slot ──▶ read ──▶ put ──▶ taken ──▶ encoded, sent as far as the client lets us ──▶ asked for more: the slot is free
//! ```
//! Invariant: there are never more events than slots, so putting one in never waits.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use busbar_proto::v1::{SubscribeResponse, subscribe_response::Event};
use futures::{Stream, StreamExt as _};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use crate::{listener::connection::tracker::Held, util::coalesce::in_convoy};

/// Room of a queue. An event may pass it, and then has it for itself.
const ROOM_KIB: usize = 64;
/// The least that an event takes.
const SLOT_KIB: usize = 8;

/// The end of the subscriptions; cheap to clone.
#[derive(Clone)]
pub(crate) struct Queue {
    room: Arc<Room>,
    events: mpsc::Sender<Queued>,
}

/// What is left of the queue, in KiB.
struct Room {
    free: Semaphore,
    /// Taken from the queue since the connection has asked for more.
    taken: AtomicUsize,
}

/// With this the connection asks for more; cheap to clone.
#[derive(Clone)]
pub(crate) struct Demand(Arc<Room>);

/// A place in the queue.
pub(crate) struct Slot {
    room: Arc<Room>,
    kib: usize,
    is_used: bool,
}

struct Queued {
    event: SubscribeResponse,
    _slot: Slot,
    _held: Option<Arc<Held>>,
}

impl Queue {
    /// An empty queue, and what its connection takes from it.
    pub(crate) fn new() -> (Self, impl Stream<Item = Result<SubscribeResponse, Status>> + Send) {
        let (events, queued) = mpsc::channel(ROOM_KIB / SLOT_KIB);
        let room = Arc::new(Room { free: Semaphore::new(ROOM_KIB), taken: AtomicUsize::new(0) });
        (Self { room, events }, in_convoy(queued).map(|Queued { event, .. }| Ok(event)))
    }

    /// For the connection.
    pub(crate) fn demand(&self) -> Demand {
        Demand(self.room.clone())
    }

    /// Waits for a place, in turn. Cancel safe.
    pub(crate) async fn slot(&self) -> Slot {
        let room = self.room.clone();
        match room.free.acquire_many(SLOT_KIB as u32).await {
            Ok(taken) => taken.forget(),
            // Nobody closes it.
            Err(_) => return std::future::pending().await,
        }
        Slot { room, kib: SLOT_KIB, is_used: false }
    }

    /// Puts an event of so many bytes into its place; false when the client is gone.
    pub(crate) fn put(&self, mut slot: Slot, (id, event): (u32, Event), bytes: usize, held: Option<Arc<Held>>) -> bool {
        let wanted = (bytes >> 10).min(ROOM_KIB).saturating_sub(slot.kib);
        slot.kib += slot.room.free.forget_permits(wanted);
        slot.is_used = true;
        let event = SubscribeResponse { subscription: id, event: Some(event) };
        self.events.try_send(Queued { event, _slot: slot, _held: held }).is_ok()
    }

    /// The same for an event without records: waits for a place. Of a client that is gone none gets free any more.
    pub(crate) async fn tell(&self, id: u32, event: Event) -> bool {
        tokio::select! {
            slot = self.slot() => self.put(slot, (id, event), 0, None),
            () = self.closed() => false,
        }
    }

    /// Resolves once the client is gone. Cancel safe.
    pub(crate) async fn closed(&self) {
        self.events.closed().await;
    }
}

impl Demand {
    /// The connection can send more: what it has taken makes room.
    pub(crate) fn ask(&self) {
        let Room { free, taken } = &*self.0;
        if taken.load(Ordering::Relaxed) > 0 {
            free.add_permits(taken.swap(0, Ordering::Relaxed));
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Room { free, taken } = &*self.room;
        if self.is_used {
            taken.fetch_add(self.kib, Ordering::Relaxed);
        } else {
            free.add_permits(self.kib);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use busbar_proto::v1::subscribe_response::CaughtUp;
    use futures::FutureExt as _;

    use super::*;

    fn event() -> (u32, Event) {
        (1, Event::CaughtUp(CaughtUp::default()))
    }

    #[tokio::test]
    async fn a_connection_that_takes_nothing_has_a_few_small_events_or_a_large_one_waiting() {
        let (queue, stream) = Queue::new();
        let demand = queue.demand();
        tokio::pin!(stream);
        for bytes in [0, 1_000, 1 << 20] {
            let mut queued = 0;
            while let Some(slot) = queue.slot().now_or_never() {
                assert!(queue.put(slot, event(), bytes, None), "a slot is a place");
                queued += 1;
            }
            assert_eq!(queued, if bytes < 1 << 20 { ROOM_KIB / SLOT_KIB } else { 1 }, "events of {bytes} bytes");
            for _ in 0..queued {
                assert!(stream.next().await.is_some());
            }
            assert!(queue.slot().now_or_never().is_none(), "what was taken may not have been sent");
            demand.ask();
        }
        assert_eq!(queue.room.free.available_permits(), ROOM_KIB);
    }

    #[tokio::test]
    async fn a_client_that_is_gone_is_noticed() {
        let (queue, stream) = Queue::new();
        assert!(queue.tell(1, event().1).await);
        drop(stream);
        queue.closed().await;
        assert!(!queue.tell(1, event().1).await);
    }

    /// It would wait for ever, and keep a subscription's place on the node with it.
    #[tokio::test]
    async fn whoever_waits_to_tell_a_client_something_hears_that_it_is_gone() {
        let (queue, stream) = Queue::new();
        while let Some(slot) = queue.slot().now_or_never() {
            assert!(queue.put(slot, event(), 0, None));
        }
        let told = queue.tell(1, event().1);
        tokio::pin!(told);
        assert!(futures::poll!(&mut told).is_pending(), "there is no place");
        drop(stream);
        let told = tokio::time::timeout(Duration::from_secs(10), told).await;
        assert!(!told.expect("it does not wait on"));
    }

    #[tokio::test]
    async fn a_slot_that_was_not_needed_is_free_at_once() {
        let (queue, _stream) = Queue::new();
        drop(queue.slot().await);
        assert_eq!(queue.room.free.available_permits(), ROOM_KIB);
    }
}
