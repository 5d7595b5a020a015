//! The interface between the read loop and a listener's transport.

use busbar_proto::Offset;
use bytes::Bytes;

/// What a subscription reports to its client.
pub enum FetchEvent {
    /// The first event: reading starts at `start_offset`. A client can ask to get it again with each new log start,
    /// and after each erasure.
    Opened { start_offset: Offset, log_start: Offset, high_watermark: Offset, erasure_count: u64 },
    /// Consecutive record batches, as stored.
    Batches { batches: Bytes, high_watermark: Offset },
    /// The offsets before `next_offset` hold nothing for this client: they are filtered, compacted, aborted or markers.
    /// A skip of no offsets says that the next records are slow to arrive from the bucket.
    Skipped { next_offset: Offset, high_watermark: Offset },
    /// The subscription has reached the last stable offset, which is the high watermark unless a transaction is open.
    CaughtUp { high_watermark: Offset },
}

/// The bounded send queue of one subscription. The read loop takes a slot before it reads. All waits are cancel safe.
pub trait FetchSink: Sync {
    /// Capacity for one event. Dropping it unused frees the capacity.
    type EventSlot: Send;
    /// Accounts for bytes that were read for the connection, until it and the events queued with it are dropped.
    type Reservation: Send + Sync;
    /// The right to hold a large batch, until it is dropped.
    type Turn: Send + 'static;

    /// Waits until the node has memory for a large batch of `bytes`.
    fn take_turn(&self, bytes: usize) -> impl Future<Output = Self::Turn> + Send;

    /// Waits until the node has memory for more responses.
    fn wait_for_memory(&self) -> impl Future<Output = ()> + Send;

    /// Waits for a slot.
    fn slot(&self) -> impl Future<Output = Self::EventSlot> + Send;

    /// Charges the bytes of one read to the connection.
    fn reserve(&self, bytes: usize) -> Self::Reservation;

    /// Queues an event of `bytes` without waiting. If `caught_up` has the high watermark, [`FetchEvent::CaughtUp`]
    /// follows in the same slot. Returns false if the client is gone.
    fn put(
        &self,
        slot: Self::EventSlot,
        event: FetchEvent,
        caught_up: Option<Offset>,
        bytes: usize,
        reservation: &Self::Reservation,
    ) -> bool;

    /// Waits for a slot and queues an event without records. Returns false if the client is gone.
    fn send(&self, event: FetchEvent) -> impl Future<Output = bool> + Send;

    /// Resolves when the client is gone.
    fn closed(&self) -> impl Future<Output = ()> + Send;
}
