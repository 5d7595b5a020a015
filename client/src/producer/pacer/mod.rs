//! Paces a producer under the rate limits of policies: `send` waits, and `try_send` returns the record. The brokers
//! enforce the limits; this keeps records from timing out while they do. `pace` has the rules.
//!
//! The *window* here is the amount of unfinished records that the producer allows itself under a limit.
//!
//! Invariants: waiting calls proceed in arrival order; the records of a failing partition do not hold back the others;
//! the pacer is locked after a queue, never before.

mod pace;
mod throttle_times;

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use busbar_proto::{ErrorCode, Reason, Refusal, batch::Compression};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use self::pace::{Pace, PaceOptions, Size, Wait};
pub(crate) use self::{
    pace::{Rate, Timing},
    throttle_times::ThrottleTimes,
};
use super::{
    buffer_pool::WaitQueue,
    core::Core,
    partition_queue::{PartitionQueue, QueueOptions},
    policy::BatchEffects,
};
use crate::{policy_effect::PolicyAction, record::Record};

/// How often a full window is recounted, and a waiting call checks that the producer is open.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Records that are accepted this soon after another had to wait count as held back too: they were behind it.
const HELD_BACK_FOR: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Pacer {
    options: PaceOptions,
    is_limited: AtomicBool,
    is_holding_back: AtomicBool,
    state: Mutex<State>,
    waiters: WaitQueue,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    pace: Pace,
    recount_at: Instant,
    holds_back_until: Instant,
}

impl Pacer {
    pub(super) fn new(queue_options: &QueueOptions) -> Self {
        let QueueOptions { batching, settings, now, .. } = queue_options;
        let options = PaceOptions { linger: batching.linger, is_compressed: batching.compression != Compression::None };
        let state = State { pace: Pace::new(&settings.rates, options, *now), recount_at: *now, holds_back_until: *now };
        let (is_holding_back, waiters, changed) = Default::default();
        let is_limited = AtomicBool::new(!settings.rates.is_empty());
        Self { options, is_limited, is_holding_back, state: Mutex::new(state), waiters, changed }
    }

    pub(super) fn set_rates(&self, rates: &[Rate], now: Instant) {
        let mut state = self.state.lock();
        if !state.pace.has_rates(rates) {
            state.pace = Pace::new(rates, self.options, now);
            self.is_limited.store(!rates.is_empty(), Relaxed);
            self.is_holding_back.store(false, Relaxed);
            self.changed.notify_one();
        }
    }

    /// Whether the limits allow the record now. If so, it is counted.
    pub(super) fn try_admit(&self, core: &Core, record: &Record, held_bytes: u32) -> bool {
        !self.is_limited.load(Relaxed) || (!self.waiters.has_waiters() && self.check(core, record, held_bytes).is_ok())
    }

    /// Waits until the limits allow the record, or the producer is closed. Cancel safe.
    pub(super) async fn admit(&self, core: &Core, record: &Record, held_bytes: u32) {
        if !self.is_limited.load(Relaxed) {
            return;
        }

        let waiter = self.waiters.join();
        let _front = waiter.wait_for_front().await;
        while let Err(wait) = self.check(core, record, held_bytes)
            && !core.buffer.space.is_closed()
            && !core.is_closed()
        {
            let check_at = core.cluster.env.now() + CHECK_INTERVAL;
            let until = if let Wait::Until(until) = wait { until.min(check_at) } else { check_at };
            let _timed_out = crate::time::timeout_at(until, self.changed.notified()).await;
        }
    }

    /// Admits and counts a record, or says why the record must wait.
    ///
    /// The records of a failing partition could fill the window and stop the healthy partitions. So a full window is
    /// recounted without those records. The pacer's lock is released meanwhile, because the queues are locked first.
    fn check(&self, core: &Core, record: &Record, held_bytes: u32) -> Result<(), Wait> {
        let payload = record.value.len() + record.key.as_ref().map_or(0, bytes::Bytes::len);
        let size = Size { payload, held: held_bytes as usize };
        let mut state = self.state.lock();
        // The fast path does not read the clock. While records are held back, the clock is needed to end that state.
        if !self.is_holding_back.load(Relaxed) && state.pace.admit_untimed(size) {
            return Ok(());
        }

        let now = core.cluster.env.now();
        let mut admitted = state.pace.admit(size, now);
        if admitted == Err(Wait::WindowFull) && now >= state.recount_at {
            state.recount_at = now + CHECK_INTERVAL;
            drop(state);
            let unfinished_bytes = core.queues.iter().map(|queue| progressing_bytes(&queue.lock())).sum();
            state = self.state.lock();
            state.pace.unfinished_bytes = unfinished_bytes;
            admitted = state.pace.admit(size, now);
        }

        // For a short time after a wait, the reports of accepted records name the limit's policy.
        if admitted.is_err() {
            state.holds_back_until = now + HELD_BACK_FOR;
        }

        self.is_holding_back.store(now < state.holds_back_until, Relaxed);
        admitted
    }

    /// Names the policy in the effects on a record that was just accepted, if it was held back.
    pub(super) fn note(&self, effects: Option<&mut BatchEffects>) {
        if self.is_holding_back.load(Relaxed)
            && let Some((effects, policy)) = effects.zip(self.state.lock().pace.policy())
        {
            effects.on_record(policy, PolicyAction::RateLimit);
        }
    }

    /// Adapts the window to a stored batch. Call it before [`Self::finished`].
    pub(super) fn acknowledged(&self, held_bytes: usize, timing: Timing) {
        if self.is_limited.load(Relaxed) {
            self.state.lock().pace.acknowledged(held_bytes, timing);
        }
    }

    /// Adapts the window to a batch that a limit has refused.
    pub(super) fn refused(&self) {
        self.state.lock().pace.refused();
    }

    /// Frees the part of the window that a batch held.
    pub(super) fn finished(&self, held_bytes: usize) {
        if self.is_limited.load(Relaxed) {
            self.state.lock().pace.finished(held_bytes);
            self.changed.notify_one();
        }
    }
}

/// The buffer space of a partition's records, unless something other than a limit holds them up.
fn progressing_bytes(queue: &PartitionQueue) -> usize {
    // The batches behind a throttled one are refused with a sequence gap.
    let is_throttling =
        |last: &Refusal| last.error_code() == Some(ErrorCode::Throttled) || last.reason == Reason::SequenceGap;
    let is_failing = queue.leader.is_none()
        || queue.parked.is_some()
        || queue.last.as_ref().is_some_and(|last| !is_throttling(last));
    if is_failing { 0 } else { queue.held_bytes() }
}
