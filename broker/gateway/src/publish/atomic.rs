//! Publishes a list in one transaction. Each request has a producer to itself, and aborts if it is dropped before
//! its commit.

use std::{fmt::Display, time::Duration};

use busbar_client::{
    Client, Delivery, ErrorCode, Reason, Record, Transaction, TransactionError, TransactionOutcome,
    TransactionalProducer,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::Stored;
use crate::problem::Problem;

/// The timeout of a request and of its transaction. If the node fails, the topic's readers wait this long for the
/// abort.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Shorter than `TIMEOUT`, so that a stalled partition ends in an abort that names it, and not in an unknown outcome.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
const IDLE_PRODUCERS_MAX: usize = 8;
/// How long an idle producer stays usable. Well below the time after which the coordinator forgets an unused id.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The transactional producers of one caller for one topic.
#[derive(Default)]
pub(super) struct AtomicPublisher {
    /// The producers that no request uses, each with the time of its last commit.
    idle: Mutex<Vec<(TransactionalProducer, Instant)>>,
}

impl AtomicPublisher {
    pub(super) async fn send(&self, client: &Client, topic: &str, records: &[Record]) -> Result<Vec<Stored>, Problem> {
        let deadline = Instant::now() + TIMEOUT;
        let mut producer = before_commit(deadline, self.producer(client)).await?;
        let (transaction, deliveries) = before_commit(deadline, write(&mut producer, topic, records)).await?;

        let late = |_| unknown(format!("the commit was not confirmed within {TIMEOUT:?}"));
        let outcome = timeout_at(deadline, transaction.commit()).await.map_err(late)?;
        require_committed(outcome)?;

        let mut stored: Vec<Stored> = Vec::with_capacity(deliveries.len());
        for delivery in deliveries {
            stored.push(Stored::delivered(delivery).await.map_err(unknown)?);
        }

        let mut idle = self.idle.lock();
        if idle.len() < IDLE_PRODUCERS_MAX {
            idle.push((producer, Instant::now()));
        }
        Ok(stored)
    }

    async fn producer(&self, client: &Client) -> Result<TransactionalProducer, TransactionError> {
        self.idle.lock().retain(|(_, used_at)| used_at.elapsed() < IDLE_MAX);
        let idle = self.idle.lock().pop();
        if let Some((producer, _)) = idle {
            return Ok(producer);
        }

        let builder = client.transactional_producer().timeout(TIMEOUT);
        Ok(builder.producers(|each| each.delivery_timeout(DELIVERY_TIMEOUT)).build().await?)
    }
}

async fn write<'a>(
    producer: &'a mut TransactionalProducer,
    topic: &str,
    records: &[Record],
) -> Result<(Transaction<'a>, Vec<Delivery>), TransactionError> {
    let mut transaction = producer.begin().await?;
    let mut deliveries = Vec::with_capacity(records.len());
    for record in records {
        deliveries.push(transaction.send(topic, record.clone()).await?);
    }
    Ok((transaction, deliveries))
}

async fn before_commit<T>(
    deadline: Instant,
    step: impl Future<Output = Result<T, TransactionError>>,
) -> Result<T, Problem> {
    let detail = || format!("not stored within {TIMEOUT:?}: a rate limit applies, or the cluster is stalled");
    timeout_at(deadline, step).await.map_err(|_| Problem::new(Reason::Overloaded, detail()))?.map_err(aborted)
}

fn require_committed(outcome: TransactionOutcome) -> Result<(), Problem> {
    match outcome {
        TransactionOutcome::Committed => Ok(()),
        TransactionOutcome::Aborted(cause) => Err(aborted(cause)),
        TransactionOutcome::Unknown { cause, .. } => Err(unknown(cause)),
    }
}

fn unknown(cause: impl Display) -> Problem {
    Problem::new(Reason::OutcomeUnknown, format!("either all records are published or none: {cause}"))
}

/// The problem for an aborted transaction. No reader gets an aborted record, so the problem never reports side effects.
/// A cause that would report some, or that only concerns the transactional id, becomes the retryable `NO_LEADER`.
fn aborted(cause: TransactionError) -> Problem {
    let detail = format!("the transaction was aborted: {cause}");
    let problem: Problem = match cause {
        TransactionError::Client(error) => error.into(),
        TransactionError::Send(error) => error.into(),
        TransactionError::Delivery(error) => error.into(),
        _ => Problem::new(Reason::NoLeader, &detail),
    };

    // The transaction's id is not the caller's concern: a retry gets another.
    let is_lost = problem.reason() == Reason::ProducerFenced
        || matches!(problem.code(), Some(ErrorCode::TransactionAborted | ErrorCode::UnknownTransactionalId));
    if is_lost || !problem.has_no_side_effects() { Problem::new(Reason::NoLeader, detail) } else { problem }
}

#[cfg(test)]
mod tests {
    use busbar_client::Refusal;

    use super::*;

    #[test]
    fn an_unknown_outcome_may_have_side_effects_even_if_its_cause_has_none() {
        let cause = Refusal::new(Reason::NoLeader, "").into();
        let problem =
            require_committed(TransactionOutcome::Unknown { token: "1:0".parse().unwrap(), cause }).unwrap_err();
        assert_eq!((problem.reason(), problem.has_no_side_effects()), (Reason::OutcomeUnknown, false));
    }

    #[test]
    fn an_abort_has_no_side_effects_and_is_retryable_unless_the_request_caused_it() {
        for (refusal, is_retryable) in [
            (Refusal::new(Reason::OutcomeUnknown, ""), true),
            (ErrorCode::TransactionAborted.refusal(""), true),
            (ErrorCode::UnknownTransactionalId.refusal(""), true),
            (ErrorCode::PermissionDenied.refusal(""), false),
        ] {
            let problem = aborted(TransactionError::Client(refusal.into()));
            assert_eq!((problem.is_retryable(), problem.has_no_side_effects()), (is_retryable, true), "{problem:?}");
        }
    }
}
