//! The failed records whose deliveries nobody has read. `flush` and `close` report them, and a drop logs them.
//!
//! Invariant: a failed batch is noted under the lock of the queue that it leaves, before its deliveries resolve. So a
//! flush finds it either in that queue or here.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::completion::Completion;
use crate::error::DeliveryError;

/// The failed batches that are remembered one by one. Of older ones, only the count and the first error are.
const BATCHES_MAX: usize = 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Some failed records.
#[derive(Debug)]
pub(super) struct Unseen {
    pub(super) records: u64,
    pub(super) first: DeliveryError,
}

#[derive(Debug, Default)]
pub(crate) struct UnseenFailures(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    batches: VecDeque<FailedBatch>,
    older: Option<Unseen>,
    warned_at: Option<Instant>,
}

#[derive(Debug)]
struct FailedBatch {
    completion: Arc<Completion>,
    records: u32,
    /// The completion may not have it yet.
    error: DeliveryError,
}

impl State {
    fn fold(&mut self, FailedBatch { completion, records, error }: FailedBatch) {
        let unread = u64::from(records.saturating_sub(completion.reads()));
        if unread > 0 {
            self.older.get_or_insert(Unseen { records: 0, first: error }).records += unread;
        }
    }
}

impl UnseenFailures {
    /// Notes a batch that has failed. If no delivery is left to tell of that, it also warns, because a service may never
    /// flush.
    pub(super) fn add(&self, completion: &Arc<Completion>, records: u32, error: &DeliveryError, now: Instant) {
        let mut state = self.0.lock();
        let may_warn = state.warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now);
        if may_warn && completion.is_abandoned() {
            state.warned_at = Some(now);
            let topic = error.report().topic();
            tracing::warn!(topic, records, %error, "records have failed, and their deliveries were dropped");
        }
        state.batches.push_back(FailedBatch { completion: completion.clone(), records, error: error.clone() });
        if state.batches.len() > BATCHES_MAX
            && let Some(oldest) = state.batches.pop_front()
        {
            state.fold(oldest);
        }
    }

    /// The failures since the last call that are still unread.
    pub(super) fn take(&self) -> Option<Unseen> {
        let mut state = self.0.lock();
        while let Some(batch) = state.batches.pop_front() {
            state.fold(batch);
        }
        state.older.take()
    }
}
