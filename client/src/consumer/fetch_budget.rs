//! Limits the memory of batches above 16 MiB over many consumers. Each partition may exceed its credit by a batch.
//!
//! A batch's size is known only when it arrives. Without room it is dropped, and its subscription halts until room is
//! reserved for it. It then counts until its last slice is dropped.
//!
//! The HTTP gateway sets a budget, because it runs consumers for many callers in one process.
//!
//! Invariant: a subscription waits without the batch, and neither its stream nor other partitions wait with it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use busbar_proto::{
    PartitionId, Reason, Refusal,
    limits::MESSAGE_BYTES_MAX,
    v1::{SubscribeResponse, subscribe_response::Event},
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    core::Core,
    opening::{StreamId, SubscriptionId},
};
use crate::runtime::task::Kind;

/// How long room stays reserved for a batch that does not come again.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

tokio::task_local! {
    static CURRENT: FetchBudget;
}

/// The memory that any number of clients share for large fetched batches. Cheap to clone.
#[derive(Clone, Debug)]
pub struct FetchBudget {
    room: Arc<Semaphore>,
    bytes: u32,
    /// Counts this holder's batches: each has a weak reference to this value.
    holder: Arc<()>,
}

type Reservation = Mutex<Option<OwnedSemaphorePermit>>;

/// The room for a consumer's dropped batches. The consumer's tasks own the room, so that it is freed when they stop.
#[derive(Debug, Default)]
pub(super) struct Reservations(Mutex<BTreeMap<PartitionId, Weak<Reservation>>>);

struct Charged {
    batch: Bytes,
    _permit: OwnedSemaphorePermit,
    _holder: Weak<()>,
}

impl FetchBudget {
    /// Creates a budget of `bytes`. A larger batch takes the whole budget.
    pub fn new(bytes: u32) -> Self {
        Self { room: Arc::new(Semaphore::new(bytes as usize)), bytes, holder: Arc::new(()) }
    }

    /// The same memory, with its own [`Self::keeps_others_waiting`].
    #[must_use]
    pub fn for_new_holder(&self) -> Self {
        Self { room: self.room.clone(), bytes: self.bytes, holder: Arc::new(()) }
    }

    /// Applies the budget to the consumers that `work` builds.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Whether this holder has a batch while another batch waits.
    pub fn keeps_others_waiting(&self) -> bool {
        Arc::weak_count(&self.holder) > 0 && self.require_room().is_err()
    }

    /// Checks that no batch waits. A waiting batch takes all the room that is left.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn require_room(&self) -> Result<(), Refusal> {
        if self.room.available_permits() > 0 {
            return Ok(());
        }
        let message = "other reads hold all the memory for batches above 16 MiB";
        Err(Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1)))
    }
}

impl Reservations {
    fn take(&self, partition: PartitionId) -> Option<OwnedSemaphorePermit> {
        let reservation = self.0.lock().remove(&partition)?.upgrade()?;
        reservation.lock().take()
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.batch
    }
}

/// Whether a budget counts this message.
pub(super) fn counts(core: &Core, response: &SubscribeResponse) -> bool {
    core.selection.budget.is_some()
        && matches!(&response.event, Some(Event::Batches(found)) if found.batches.len() > MESSAGE_BYTES_MAX)
}

/// Passes a message with a large batch on if the budget has room. Otherwise drops the message, and halts its
/// subscription until room is reserved. The caller then closes the stream.
pub(super) fn receive(core: &Arc<Core>, stream: StreamId, partition: PartitionId, mut response: SubscribeResponse) {
    let id = SubscriptionId::new(response.subscription);
    let (Some(budget), Some(Event::Batches(found))) = (&core.selection.budget, &mut response.event) else { return };
    let bytes = found.batches.len().min(budget.bytes as usize);
    let reserved = core.reservations.take(partition).filter(|permit| permit.num_permits() >= bytes);
    let permit = reserved.or_else(|| budget.room.clone().try_acquire_many_owned(bytes as u32).ok());

    if let Some(permit) = permit {
        let batch = std::mem::take(&mut found.batches);
        found.batches = Bytes::from_owner(Charged { batch, _permit: permit, _holder: Arc::downgrade(&budget.holder) });
        core.handle_response(stream, partition, response);
    } else if halt(core, stream, partition, id) {
        core.tasks.spawn(Kind::FetchRoom, reserve(core.clone(), budget.room.clone(), partition, bytes as u32));
    }
}

/// Halts a subscription. Returns false if the subscription was closed before the message arrived.
fn halt(core: &Core, stream: StreamId, partition: PartitionId, id: SubscriptionId) -> bool {
    let Some(shared) = core.one(partition) else { return false };
    let mut subscription = shared.lock();
    subscription.id() == id && subscription.stream_id() == Some(stream) && subscription.halt()
}

/// Waits for room, in order of arrival, and has the partition read again.
async fn reserve(core: Arc<Core>, room: Arc<Semaphore>, partition: PartitionId, bytes: u32) {
    let permit = room.acquire_many_owned(bytes).await.ok();
    let reservation: Arc<Reservation> = Arc::new(Mutex::new(permit));
    core.reservations.0.lock().insert(partition, Arc::downgrade(&reservation));
    core.resume(partition);
    // When the batch comes again, `receive` takes the permit out of the reservation. Otherwise the drop frees the room.
    crate::time::sleep(RESERVATION_TIMEOUT).await;
    drop(reservation);
}
