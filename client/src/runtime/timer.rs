//! One timer for many state machines. A task that changes a state machine sets the time of that machine's next check,
//! and the maintenance task (the *sleeper*) sleeps until the earliest such time. Setting a time that is not the
//! earliest costs one atomic load.
//!
//! Invariant: `due_us` is never later than the earliest time set since the last [`Timer::begin_sweep`].

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Timer {
    /// Microseconds are counted from here.
    zero: Instant,
    due_us: AtomicU64,
    woken: AtomicBool,
    /// Notifies the sleeper that the fields above have changed.
    changed: Notify,
}

impl Timer {
    pub(crate) fn new(now: Instant) -> Self {
        Self { zero: now, due_us: AtomicU64::new(NEVER), woken: AtomicBool::new(false), changed: Notify::new() }
    }

    /// Makes sure that the sleeper wakes at `at`.
    pub(crate) fn set(&self, at: Option<Instant>) {
        let Some(at) = at else { return };
        // Rounded up: a sleeper that wakes too early would find nothing to do and come back at once.
        let requested = at.saturating_duration_since(self.zero).as_nanos().div_ceil(1000);
        let requested = u64::try_from(requested).unwrap_or(NEVER - 1);
        if requested >= self.due_us.load(Ordering::Acquire) {
            return;
        }

        // Another task may have set an earlier time since the load.
        let previous = self.due_us.fetch_min(requested, Ordering::AcqRel);
        if requested < previous {
            self.changed.notify_one();
        }
    }

    /// Wakes the sleeper now.
    pub(crate) fn wake_now(&self) {
        self.woken.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    /// Clears the timer. The sweep that follows sets it again.
    pub(crate) fn begin_sweep(&self) {
        self.due_us.store(NEVER, Ordering::Release);
    }

    /// Returns when the timer is due or [`Self::wake_now`] was called. Cancel safe.
    pub(crate) async fn wait(&self) {
        while !self.woken.swap(false, Ordering::AcqRel) {
            let due = self.due_us.load(Ordering::Acquire);
            if due == NEVER {
                self.changed.notified().await;
                continue;
            }
            tokio::select! {
                () = self.changed.notified() => {}
                () = crate::time::sleep_until(self.zero + Duration::from_micros(due)) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wakes_at_the_earliest_requested_time() {
        let start = Instant::now();
        let timer = Timer::new(start);
        timer.set(Some(start + Duration::from_millis(50)));
        timer.set(Some(start + Duration::from_millis(20)));
        timer.set(Some(start + Duration::from_millis(90)));
        timer.set(None);
        timer.wait().await;
        assert_eq!(start.elapsed(), Duration::from_millis(20));
    }

    #[tokio::test(start_paused = true)]
    async fn an_earlier_time_or_wake_now_interrupts_the_sleep() {
        let start = Instant::now();
        let timer = Timer::new(start);
        let set_later = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            timer.set(Some(start + Duration::from_millis(7)));
        };
        tokio::join!(timer.wait(), set_later);
        assert_eq!(start.elapsed(), Duration::from_millis(7));

        timer.begin_sweep();
        let wake_later = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            timer.wake_now();
        };
        tokio::join!(timer.wait(), wake_later);
        assert_eq!(start.elapsed(), Duration::from_millis(12));
    }
}
