//! A partition's budget of publish bytes, and how long a publish waits for room in it. While one waits its stream is not read,
//! and so what stands behind it there: that is the backpressure.
//!
//! Invariants: nobody waits for a partition that gets nothing done. Where those behind are for other partitions, which may be as
//! fast as ever, they wait for a third of the time at most: for a moment at first, and longer each time that this did not do, as
//! whoever always left the line after a moment would never get in.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{LogIndex, Reason, Refusal};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, watch};

use crate::{env::Clock, raft::AppliedState};

/// How long a publish waits while nothing is stored in its partition.
const STANDSTILL_WAIT: Duration = Duration::from_millis(500);
/// How long one waits that holds up others, at first and at most. After one has waited in vain none does for twice as long.
const TURN: Duration = Duration::from_millis(250);
const TURN_MAX: Duration = Duration::from_secs(4);

/// See the module.
pub(crate) struct ByteBudget {
    budget: Arc<Semaphore>,
    clock: Arc<dyn Clock>,
    /// The last entry that was applied when a publish had waited for nothing: until there is another, none waits.
    standstill: Mutex<Option<LogIndex>>,
    turn: Mutex<Turn>,
}

/// The next wait of one that holds up others.
#[derive(Clone, Copy)]
struct Turn {
    from: Instant,
    wait: Duration,
}

impl Turn {
    /// After one has waited in vain until now.
    fn after(self, now: Instant) -> Self {
        Self { from: now + self.wait * 2, wait: (self.wait * 2).min(TURN_MAX) }
    }

    /// At this time; `None` while there is none.
    fn at(self, now: Instant) -> Option<Self> {
        let late = now.checked_duration_since(self.from)?;
        // That it was crowded is long ago.
        Some(if late > TURN_MAX { Self { from: now, wait: TURN } } else { self })
    }
}

impl ByteBudget {
    /// For so many bytes.
    pub(crate) fn new(bytes: usize, clock: Arc<dyn Clock>) -> Self {
        let turn = Mutex::new(Turn { from: clock.now(), wait: TURN });
        Self { budget: Arc::new(Semaphore::new(bytes)), clock, standstill: Mutex::default(), turn }
    }

    /// Nobody gets in any more.
    pub(crate) fn close(&self) {
        self.budget.close();
    }

    /// Takes so many bytes, once they are there; `applied` tells what gets done. Cancel safe.
    pub(crate) async fn take(
        &self,
        bytes: u32,
        blocks_other_partitions: bool,
        applied: impl FnOnce() -> watch::Receiver<AppliedState>,
    ) -> Result<OwnedSemaphorePermit, Refusal> {
        match self.budget.clone().try_acquire_many_owned(bytes) {
            Ok(permit) => return Ok(permit),
            Err(TryAcquireError::Closed) => return Err(stopping()),
            Err(TryAcquireError::NoPermits) => {}
        }
        if !blocks_other_partitions {
            return self.wait(bytes, applied()).await;
        }
        let turn = *self.turn.lock();
        let Some(turn) = turn.at(self.clock.now()) else { return Err(overloaded()) };
        match tokio::time::timeout(turn.wait, self.wait(bytes, applied())).await {
            Ok(waited) => waited,
            Err(_) => {
                *self.turn.lock() = turn.after(self.clock.now());
                Err(overloaded())
            }
        }
    }

    /// Waits as long as something is stored now and then.
    async fn wait(
        &self,
        bytes: u32,
        mut applied: watch::Receiver<AppliedState>,
    ) -> Result<OwnedSemaphorePermit, Refusal> {
        let last = applied.borrow().at.index;
        if *self.standstill.lock() == Some(last) {
            return Err(overloaded());
        }
        let permit = self.budget.clone().acquire_many_owned(bytes);
        tokio::pin!(permit);
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => return permit.map_err(|_| stopping()),
                change = tokio::time::timeout(STANDSTILL_WAIT, applied.changed()) => match change {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Err(stopping()),
                    Err(_) => {
                        let last = applied.borrow().at.index;
                        *self.standstill.lock() = Some(last);
                        return Err(overloaded());
                    }
                },
            }
        }
    }
}

/// What a publisher is told that has found no room in time.
pub(crate) fn overloaded() -> Refusal {
    let message = "the publish budget is spent: the disk or a majority is too slow";
    Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_millis(500))
}

/// What one is told whose partition leaves this node.
pub(crate) fn stopping() -> Refusal {
    Refusal::new(Reason::ShuttingDown, "this node is stopping or gave the partition away: retry elsewhere")
}

#[cfg(test)]
mod tests {
    use busbar_proto::LogPosition;

    use super::*;
    use crate::env::SystemClock;

    #[test]
    fn whoever_holds_up_others_waits_for_a_third_of_the_time_and_ever_longer() {
        let began = SystemClock.now();
        let (mut turn, mut waits) = (Turn { from: began, wait: TURN }, Vec::new());
        let (mut now, end) = (began, began + Duration::from_secs(60));
        while now < end {
            match turn.at(now) {
                Some(this) => {
                    now += this.wait;
                    turn = this.after(now);
                    waits.push(this.wait);
                }
                None => now += Duration::from_millis(1),
            }
        }
        assert!(waits.iter().sum::<Duration>() <= (end - began) / 3 + TURN_MAX);
        assert!(waits.is_sorted() && waits[0] == TURN && waits.last() == Some(&TURN_MAX), "{waits:?}");
        assert_eq!(turn.at(now + TURN_MAX * 4).map(|turn| turn.wait), Some(TURN), "it is long ago");
    }

    /// All that a producer has for other partitions comes by the same stream.
    #[tokio::test]
    async fn whoever_holds_up_others_does_not_wait_long_for_a_slow_partition() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let (room, applied) = (ByteBudget::new(100, clock.clone()), watch::Sender::new(AppliedState::default()));
        let held = room.take(100, true, || applied.subscribe()).await.expect("there is room");
        // Something is done all the time, but not enough.
        let works = async {
            for index in 1.. {
                applied.send_replace(AppliedState { at: LogPosition::new(1, index), mark: 0 });
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let scenario = async {
            let began = clock.now();
            let refusal = room.take(10, true, || applied.subscribe()).await.unwrap_err();
            assert_eq!(refusal.reason, Reason::Overloaded);
            assert!(clock.now() - began >= TURN);
            let again = futures::FutureExt::now_or_never(room.take(10, true, || applied.subscribe()));
            assert!(again.is_some_and(|refused| refused.is_err()), "the next one does not wait at all");
            let patient = room.take(10, false, || applied.subscribe());
            tokio::pin!(patient);
            assert!(tokio::time::timeout(TURN * 2, &mut patient).await.is_err(), "nobody stands behind it");
            drop(held);
            assert!(patient.await.is_ok() && room.take(10, true, || applied.subscribe()).await.is_ok());
        };
        tokio::select! {
            () = works => {}
            () = scenario => {}
        }
    }
}
