//! Fair admission of publishes between a node's streams.
//!
//! Admitted bytes queue for the journal and the peer links, where only light groups overtake them. Once those are
//! saturated, admitting more only adds latency. So streams with many bytes in flight wait for each other here, and
//! light streams bypass the gate.
//!
//! Invariant: a publish counts against the budget for less than a second. A slower one is waiting for a slow or lost
//! replica and delays no other. If it kept counting, one such partition would slow down every stream on the node.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::env::Clock;

/// The budget is the node's byte budget divided by this.
const BUDGET_DIVISOR: usize = 8;
/// A stream with at most this many bytes in flight bypasses the gate.
const LIGHT_STREAM_BYTES: usize = 128 << 10;
/// The length of a generation. A publish counts until the generation after its own has ended.
const GENERATION: Duration = Duration::from_millis(400);
/// A publish waits at most `WAIT_STEPS` times this long and then continues. The later budgets bound memory.
const WAIT_STEP: Duration = Duration::from_millis(200);
const WAIT_STEPS: u32 = 5;

/// A byte budget that only busy streams wait for. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FairAdmission(Arc<Shared>);

struct Shared {
    budget: Semaphore,
    bytes: usize,
    clock: Arc<dyn Clock>,
    generations: Mutex<Generations>,
}

struct Generations {
    started: Instant,
    current: Arc<Generation>,
    previous: Arc<Generation>,
}

/// The bytes that were admitted in one interval. `None` once they have expired.
struct Generation(Mutex<Option<usize>>);

/// A publish's share of the budget, returned on drop.
pub struct FairPermit {
    shared: Arc<Shared>,
    generation: Arc<Generation>,
    bytes: usize,
}

impl Generation {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(0))))
    }
}

impl FairAdmission {
    pub(crate) fn new(node_in_flight_bytes: usize, clock: Arc<dyn Clock>) -> Self {
        let bytes = (node_in_flight_bytes / BUDGET_DIVISOR).min(Semaphore::MAX_PERMITS);
        let generations = Generations { started: clock.now(), current: Generation::new(), previous: Generation::new() };
        Self(Arc::new(Shared { budget: Semaphore::new(bytes), bytes, clock, generations: Mutex::new(generations) }))
    }

    /// Waits in FIFO order for `bytes` of the budget. Returns `None` at once for a light stream, and after the timeout.
    pub(crate) async fn admit(&self, bytes: usize, in_flight: usize) -> Option<FairPermit> {
        if in_flight <= LIGHT_STREAM_BYTES {
            return None;
        }

        let bytes = bytes.min(self.0.bytes);
        let permits = u32::try_from(bytes).ok()?;
        // This overtakes nobody: while a publish waits, it gets all permits that are returned.
        if let Ok(permit) = self.0.budget.try_acquire_many(permits) {
            permit.forget();
            return Some(self.enter(bytes));
        }

        let admitted = self.0.budget.acquire_many(permits);
        tokio::pin!(admitted);
        for _ in 0..WAIT_STEPS {
            match tokio::time::timeout(WAIT_STEP, &mut admitted).await {
                Ok(permit) => {
                    permit.ok()?.forget();
                    return Some(self.enter(bytes));
                }
                // Expire old generations, which frees budget.
                Err(_) => drop(self.generations()),
            }
        }
        None
    }

    fn enter(&self, bytes: usize) -> FairPermit {
        let generation = self.generations().current.clone();
        let shared = self.0.clone();
        match &mut *generation.0.lock() {
            Some(held) => *held += bytes,
            // The generation has just expired.
            None => shared.budget.add_permits(bytes),
        }
        FairPermit { shared, generation, bytes }
    }

    /// Locks the generations and rotates them if the current one has ended.
    fn generations(&self) -> MutexGuard<'_, Generations> {
        let mut generations = self.0.generations.lock();
        let now = self.0.clock.now();
        if now.saturating_duration_since(generations.started) >= GENERATION {
            generations.started = now;
            let last = mem::replace(&mut generations.current, Generation::new());
            let expired = mem::replace(&mut generations.previous, last);
            self.0.budget.add_permits(expired.0.lock().take().unwrap_or_default());
        }
        generations
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        if let Some(held) = &mut *self.generation.0.lock() {
            *held -= self.bytes;
            self.shared.budget.add_permits(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::env::SystemClock;

    fn admission() -> FairAdmission {
        FairAdmission::new(BUDGET_DIVISOR << 20, Arc::new(SystemClock))
    }

    #[tokio::test]
    async fn only_busy_streams_wait() {
        let admission = admission();
        let busy = |bytes| admission.admit(bytes, 1 << 20);
        let first = busy(600_000).now_or_never().expect("the budget is free");
        assert!(first.is_some());
        assert!(busy(600_000).now_or_never().is_none());
        assert_eq!(admission.admit(1_000, 2_000).now_or_never().map(|permit| permit.is_none()), Some(true));
        // A publish that is larger than the budget takes all of it.
        let waiting = busy(9 << 20);
        drop(first);
        assert!(waiting.await.is_some());
    }

    /// This happens when a partition has lost its quorum.
    #[tokio::test]
    async fn stuck_publishes_do_not_block_others() {
        let admission = admission();
        let stuck = admission.admit(1 << 20, 1 << 20).await;
        let next = admission.admit(1 << 20, 1 << 20).await;
        assert!(stuck.is_some());
        assert!(next.is_some());
        drop(stuck);
        assert_eq!(admission.0.budget.available_permits(), 0, "its bytes were already returned on expiry");
        drop(next);
        assert_eq!(admission.0.budget.available_permits(), 1 << 20);
    }
}
