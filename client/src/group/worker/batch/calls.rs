//! Calls the handler for a batch, and finds a bad record by halving the batch.
//!
//! Invariants: only a record that has failed alone uses up a delivery. The parts run one after another, in the batch's
//! order.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::collected::Batch;
use crate::group::{
    received::Received,
    worker::{
        Options,
        call::{self, Ending},
        handler::{HandlerError, Job},
        renewal::LeaseEnd,
    },
};

/// In an outage that the handler does not name, every record fails. So each warning comes at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) type BatchHandler = dyn Fn(Vec<Job>) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync;

/// What all batches of a worker share.
pub(super) struct Calls {
    handler: Arc<BatchHandler>,
    pub(super) options: Options,
    give_up: CancellationToken,
    failed_batches: Mutex<Warning>,
    failed_records: Mutex<Warning>,
}

#[derive(Default)]
struct Warning {
    next_at: Option<Instant>,
    total: u64,
}

impl Warning {
    /// Counts a failure. Returns the total if the warning is due.
    fn note(&mut self, now: Instant) -> Option<u64> {
        self.total += 1;
        if self.next_at.is_some_and(|at| now < at) {
            return None;
        }
        self.next_at = Some(now + WARNING_INTERVAL);
        Some(self.total)
    }
}

impl Calls {
    pub(super) fn new(handler: Arc<BatchHandler>, options: Options) -> Self {
        let give_up = CancellationToken::new();
        Self { handler, options, give_up, failed_batches: Mutex::default(), failed_records: Mutex::default() }
    }

    /// See [`Runner::cancel`](crate::internal::Runner::cancel).
    pub(super) fn cancel(&self) -> bool {
        self.give_up.cancel();
        true
    }

    /// Handles a batch, and settles all its records.
    pub(super) async fn handle(&self, mut batch: Batch) {
        let whole = 0..batch.len();
        let mut parts = Vec::from([whole.clone()]);

        while let Some(part) = parts.pop()
            && !self.give_up.is_cancelled()
        {
            batch.give_back_replaced(part.clone()).await;
            let indexes = batch.runnable(part.clone());
            match self.call(&mut batch, &indexes, part == whole).await {
                None => indexes.iter().for_each(|&index| batch.give_back(index)),
                // The parts that wait would meet the same outage.
                Some(Err(error)) if error.is_unavailable() => {
                    return whole.for_each(|index| batch.settle(index, Err(error.clone())));
                }
                Some(Err(_)) if indexes.len() > 1 => {
                    let middle = indexes[indexes.len() / 2];
                    parts.extend([middle..part.end, part.start..middle]);
                }
                Some(result) => indexes.iter().for_each(|&index| batch.settle(index, result.clone())),
            }
        }
    }

    /// Calls the handler once. Returns `None` if the call was cancelled, or there is no record.
    async fn call(&self, batch: &mut Batch, indexes: &[usize], is_whole: bool) -> Option<Result<(), HandlerError>> {
        let (records, leases) = batch.lend(indexes);
        let limit = records.iter().map(|record| record.renewal().limit_or(self.options.handler_timeout)).min()?;
        let lease_end =
            async { crate::time::timeout(limit, leases.lost_among(indexes)).await.unwrap_or(LeaseEnd::Limit(limit)) };

        let jobs = records.iter().map(|record| record.job()).collect();
        let handler = self.handler.clone();
        let call = move || handler(jobs).map(Ending::Returned);
        let result = call::run(&records, call, self.give_up.run_until_cancelled(lease_end)).await.into_result()?;

        // An unavailable dependency is logged when the records are settled.
        if let Err(error) = &result
            && !error.is_unavailable()
        {
            self.log_failure(&records, error, is_whole);
        }
        Some(result)
    }

    fn log_failure(&self, records: &[&Received], error: &HandlerError, is_whole: bool) {
        let Some(first) = records.first() else { return };
        let group = &first.member.options.group;
        let now = first.member.cluster.env.now();
        let record = first.position();
        let records = records.len();
        tracing::debug!(group, first = record, records, %error, "a call of the handler has failed");

        if records == 1 {
            if let Some(total) = self.failed_records.lock().note(now) {
                tracing::warn!(group, record, attempt = first.attempt(), total, %error, "a delivery has failed");
            }
        } else if is_whole && let Some(total) = self.failed_batches.lock().note(now) {
            tracing::warn!(group, records, total, %error, "a batch has failed, and is split to find a bad record");
        }
    }
}
