//! The failed records whose deliveries nobody has read. `flush` and `close` report them, and a drop logs them.
//!
//! The first flush of any clone reports a failure. A batch does not know which clones its records came from, so each
//! clone that has sent a record reports it too, once.
//!
//! Invariant: a failed batch is noted under the lock of the queue that it leaves, before its deliveries resolve. So a
//! flush finds it either in that queue or here.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::completion::Completion;
use crate::error::DeliveryError;

/// The failed batches that are remembered one by one. Of older ones, only the count and the first error are.
const BATCHES_MAX: usize = 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Some failed records.
#[derive(Debug)]
struct Unseen {
    records: u64,
    first: DeliveryError,
}

/// The number of the first failed batch that one clone of a producer has yet to be told of.
#[derive(Debug)]
pub(super) struct Cursor(AtomicU64);

impl Cursor {
    /// Past every failure, because the clone has no record that could have failed.
    const NOTHING_SENT: u64 = u64::MAX;

    pub(super) fn new() -> Self {
        Self(AtomicU64::new(Self::NOTHING_SENT))
    }

    pub(super) fn position(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct UnseenFailures {
    state: Mutex<State>,
    /// The number of the next batch that fails. It changes only under the lock.
    next_number: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    batches: VecDeque<FailedBatch>,
    older: Option<Unseen>,
    /// The number and error of the newest batch that left `batches` with an unread failure.
    newest: Option<(u64, DeliveryError)>,
    warned_at: Option<Instant>,
}

#[derive(Debug)]
struct FailedBatch {
    number: u64,
    completion: Arc<Completion>,
    records: u32,
    /// The batch's error, which `completion` may not have yet.
    error: DeliveryError,
}

impl State {
    /// Adds a batch's unread failures to the summary in `older` and `newest`.
    fn fold(&mut self, FailedBatch { number, completion, records, error }: FailedBatch) {
        let unread = u64::from(records.saturating_sub(completion.reads()));
        if unread > 0 {
            self.newest = Some((number, error.clone()));
            self.older.get_or_insert(Unseen { records: 0, first: error }).records += unread;
        }
    }

    fn take(&mut self) -> Option<Unseen> {
        while let Some(batch) = self.batches.pop_front() {
            self.fold(batch);
        }
        self.older.take()
    }
}

impl UnseenFailures {
    /// Notes a batch that has failed. If no delivery is left to tell of that, it also warns, because a service may never
    /// flush.
    pub(super) fn add(&self, completion: &Arc<Completion>, records: u32, error: &DeliveryError, now: Instant) {
        let mut state = self.state.lock();
        let may_warn = state.warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now);
        if may_warn && completion.is_abandoned() {
            state.warned_at = Some(now);
            let topic = error.report().topic();
            tracing::warn!(topic, records, %error, "records have failed, and their deliveries were dropped");
        }

        let number = self.next_number.fetch_add(1, Relaxed);
        state.batches.push_back(FailedBatch { number, completion: completion.clone(), records, error: error.clone() });
        if state.batches.len() > BATCHES_MAX
            && let Some(oldest) = state.batches.pop_front()
        {
            state.fold(oldest);
        }
    }

    /// Starts a clone's cursor at the next failure, unless it has started. Call this before the clone's record is
    /// accepted.
    pub(super) fn follow(&self, cursor: &Cursor) {
        if cursor.position() == Cursor::NOTHING_SENT {
            cursor.0.fetch_min(self.next_number.load(Relaxed), Relaxed);
        }
    }

    /// The error for a clone's flush, or `None` if the flush succeeds. Moves the clone's cursor past all failures.
    /// `began_at` is the cursor's position when the flush began.
    pub(super) fn report(&self, cursor: &Cursor, began_at: u64) -> Option<DeliveryError> {
        let mut state = self.state.lock();
        let unreported = state.take();
        let position = cursor.position();
        if position != Cursor::NOTHING_SENT {
            cursor.0.store(self.next_number.load(Relaxed), Relaxed);
        }

        if let Some(unseen) = unreported {
            return Some(unseen.first);
        }

        // Another flush may have taken a failure of this clone's records, so repeat the newest failure if it is new to
        // this flush. An overlapping flush of the same clone may have moved the cursor, so the earlier position counts.
        let (newest_number, newest_error) = state.newest.as_ref()?;
        let first_new_number = began_at.min(position);
        if *newest_number >= first_new_number { Some(newest_error.clone()) } else { None }
    }

    /// Logs the unread failures that no flush has reported, when their producer is dropped.
    pub(super) fn warn_of_drop(&self) {
        let Some(Unseen { records, first }) = self.state.lock().take() else { return };
        let topic = first.report().topic();
        tracing::warn!(topic, records, %first, "a producer is dropped with records that are not acknowledged");
    }
}
