//! The publishes of a node's busy streams. What is accepted stands in line for the journal and for the links to the other
//! nodes, and everybody waits behind it: beyond what keeps those busy, more of it would only make the waiting longer. So
//! streams that have much under way wait for one another here; whoever has little goes past.
//!
//! Invariant: a publish counts for less than a second. One that takes longer waits for a replica that is slow or lost, and
//! stands in nobody's way. If it counted, one such partition would make all streams of the node as slow as itself.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::env::Clock;

/// Part of the node's budget that is for them.
const PART: usize = 8;
/// A stream has little under way up to so many bytes.
const LITTLE_BYTES: usize = 128 << 10;
/// Publishes count until the wave after theirs is over.
const WAVE: Duration = Duration::from_millis(400);
/// How long a publish waits at most, in steps: what bounds memory are the budgets behind.
const STEP: Duration = Duration::from_millis(200);
const STEPS: u32 = 5;

/// See the module. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FairAdmission(Arc<Shared>);

struct Shared {
    room: Semaphore,
    bytes: usize,
    clock: Arc<dyn Clock>,
    waves: Mutex<Waves>,
}

struct Waves {
    began: Instant,
    newest: Arc<Wave>,
    before: Arc<Wave>,
}

/// Bytes of publishes that have come within one moment; `None` once they don't count any more.
struct Wave(Mutex<Option<usize>>);

/// The place of a publish, until dropped.
pub(crate) struct Place {
    crowd: Arc<Shared>,
    wave: Arc<Wave>,
    bytes: usize,
}

impl Wave {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(0))))
    }
}

impl FairAdmission {
    pub(crate) fn new(node_in_flight_bytes: usize, clock: Arc<dyn Clock>) -> Self {
        let bytes = (node_in_flight_bytes / PART).min(Semaphore::MAX_PERMITS);
        let waves = Waves { began: clock.now(), newest: Wave::new(), before: Wave::new() };
        Self(Arc::new(Shared { room: Semaphore::new(bytes), bytes, clock, waves: Mutex::new(waves) }))
    }

    /// Lets a publish of so many bytes go on, in turn; at once if its stream has little under way.
    pub(crate) async fn pass(&self, bytes: usize, under_way: usize) -> Option<Place> {
        if under_way <= LITTLE_BYTES {
            return None;
        }
        let bytes = bytes.min(self.0.bytes);
        let admitted = self.0.room.acquire_many(u32::try_from(bytes).ok()?);
        tokio::pin!(admitted);
        for _ in 0..STEPS {
            match tokio::time::timeout(STEP, &mut admitted).await {
                Ok(permit) => {
                    permit.ok()?.forget();
                    return Some(self.enter(bytes));
                }
                // Those that don't count any more make room.
                Err(_) => drop(self.waves()),
            }
        }
        None
    }

    fn enter(&self, bytes: usize) -> Place {
        let wave = self.waves().newest.clone();
        let crowd = self.0.clone();
        match &mut *wave.0.lock() {
            Some(held) => *held += bytes,
            // It was over in this moment.
            None => crowd.room.add_permits(bytes),
        }
        Place { crowd, wave, bytes }
    }

    /// The waves as of now.
    fn waves(&self) -> MutexGuard<'_, Waves> {
        let mut waves = self.0.waves.lock();
        let now = self.0.clock.now();
        if now.saturating_duration_since(waves.began) >= WAVE {
            waves.began = now;
            let last = mem::replace(&mut waves.newest, Wave::new());
            let over = mem::replace(&mut waves.before, last);
            self.0.room.add_permits(over.0.lock().take().unwrap_or_default());
        }
        waves
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(held) = &mut *self.wave.0.lock() {
            *held -= self.bytes;
            self.crowd.room.add_permits(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::env::SystemClock;

    fn crowd() -> FairAdmission {
        FairAdmission::new(PART << 20, Arc::new(SystemClock))
    }

    #[tokio::test]
    async fn streams_with_much_under_way_wait_for_one_another_and_nobody_else_does() {
        let crowd = crowd();
        let busy = |bytes| crowd.pass(bytes, 1 << 20);
        let first = busy(600_000).now_or_never().expect("there is room");
        assert!(first.is_some() && busy(600_000).now_or_never().is_none());
        assert_eq!(crowd.pass(1_000, 2_000).now_or_never().map(|place| place.is_none()), Some(true));
        // More than there is room for at all takes all of it.
        let waiting = busy(9 << 20);
        drop(first);
        assert!(waiting.await.is_some());
    }

    /// As when a partition has lost its majority.
    #[tokio::test]
    async fn publishes_that_are_not_answered_do_not_keep_the_others_out() {
        let crowd = crowd();
        let stuck = crowd.pass(1 << 20, 1 << 20).await;
        let next = crowd.pass(1 << 20, 1 << 20).await;
        assert!(stuck.is_some() && next.is_some());
        drop(stuck);
        assert_eq!(crowd.0.room.available_permits(), 0, "its room was given back before");
        drop(next);
        assert_eq!(crowd.0.room.available_permits(), 1 << 20);
    }
}
