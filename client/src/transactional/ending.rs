//! The task that ends a transaction. It outlives a cancelled call, and holds the session, so the next transaction waits.
//!
//! Invariant: a commit is requested only after each batch and each acknowledgement has succeeded. Until then, an abort
//! is certain without the coordinator's response.

use std::collections::VecDeque;

use busbar_proto::ErrorCode;
use futures::{
    TryStreamExt as _,
    future::{ready, try_join},
    stream::FuturesUnordered,
};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{
    outcome::{TransactionError, TransactionOutcome},
    session::Session,
};
use crate::{
    error::ClientError,
    group::{PendingAcks, Received},
    producer::{Delivery, Producer},
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

/// What a transaction has done.
#[derive(Debug, Default)]
pub(super) struct Work {
    pub(super) producers: Vec<Producer>,
    /// A record of each batch that is not known to be stored.
    pub(super) batches: VecDeque<Delivery>,
    pub(super) received: Vec<Received>,
    /// The first error, after which the transaction can only abort.
    pub(super) failure: Option<TransactionError>,
}

pub(super) struct Ending {
    pub(super) session: OwnedMutexGuard<Session>,
    pub(super) work: Work,
}

impl Ending {
    /// Commits unless the work has a failure.
    pub(super) fn start(self) -> oneshot::Receiver<TransactionOutcome> {
        let (report, outcome) = oneshot::channel();
        self.session.cluster.tasks.clone().spawn(Kind::TransactionEnding, self.run(report));
        outcome
    }

    /// Decides the transaction and reports the outcome. If the transaction may still be open after that, retries an
    /// abort until the transaction's timeout.
    async fn run(mut self, report: oneshot::Sender<TransactionOutcome>) {
        let token = self.session.token;
        let outcome = self.decide().await;
        tracing::debug!(id = self.session.id, %token, ?outcome, "transaction ended");
        if let TransactionOutcome::Aborted(_) = outcome {
            let refusal = ErrorCode::TransactionAborted.refusal("the record's transaction was aborted");
            self.work.producers.iter().for_each(|producer| producer.fail_unfinished(refusal.clone()));

            // Try to abort once before the report, because the application may exit as soon as it has the outcome.
            let aborted = self.session.abort().await;
            let needs_retry = aborted.is_err_and(|error| error.is_retryable());
            if !needs_retry {
                drop(report.send(outcome));
                return;
            }
        }

        drop(report.send(outcome));
        self.abort_while_open().await;
    }

    /// Aborts a transaction that may still be open, after a failed abort or a commit with an unknown outcome. Otherwise
    /// the transaction would hold back readers, and the partitions of its acknowledgements, until its timeout.
    async fn abort_while_open(&mut self) {
        let env = self.session.cluster.env.clone();
        let deadline = env.now() + self.session.timeout;
        let mut backoff = RETRY_BACKOFF;

        while self.session.is_in_transaction() && env.now() < deadline {
            let aborted = self.session.abort().await;
            let needs_retry = aborted.is_err_and(|error| error.is_retryable());
            if !needs_retry {
                return;
            }
            crate::time::sleep(backoff.next_jittered(env.random(), None)).await;
        }
    }

    async fn decide(&mut self) -> TransactionOutcome {
        let mut acks = PendingAcks::of(std::mem::take(&mut self.work.received));
        let outcome = match self.prepare(&mut acks).await {
            Ok(()) => self.session.commit().await,
            Err(error) => TransactionOutcome::Aborted(error),
        };

        for acks in acks {
            match &outcome {
                TransactionOutcome::Committed => acks.committed(),
                TransactionOutcome::Aborted(error) => acks.aborted(&error.to_string(), error.uses_up_delivery()),
                // The member can't tell whether its records are done, so the drop gives up their partitions. The
                // group's coordinator assigns the partitions again once it has the outcome.
                TransactionOutcome::Unknown { .. } => drop(acks),
            }
        }
        outcome
    }

    /// Stores the batches and the acknowledgements, concurrently.
    async fn prepare(&mut self, acks: &mut [PendingAcks]) -> Result<(), TransactionError> {
        if let Some(failure) = self.work.failure.take() {
            return Err(failure);
        }

        self.work.producers.iter().for_each(Producer::expedite);
        let batches: FuturesUnordered<Delivery> = self.work.batches.drain(..).collect();
        let stored = batches.map_err(TransactionError::Delivery).try_for_each(|_| ready(Ok(())));
        let name = self.session.name(self.session.token);
        let waited = self.session.timeout;

        let sent = async {
            for acks in acks {
                // A group member's commit replaces a partition's whole state. `freeze` stops the member's own commits,
                // which could undo these acknowledgements, and keeps the records' leases from expiring.
                acks.freeze().await?;
                acks.send(&name).await?;
            }

            Ok::<(), TransactionError>(())
        };
        let Ok(prepared) = crate::time::timeout(waited, try_join(stored, sent)).await else {
            let last = "a partition's leader or a group's coordinator did not respond".to_owned();
            return Err(ClientError::Timeout { what: "commit a transaction".to_owned(), waited, last }.into());
        };
        prepared.map(drop)
    }
}
