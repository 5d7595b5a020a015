//! The application's handle to a transactional id. It keeps a producer for each topic between transactions.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use busbar_proto::{ProducerEpoch, ProducerId};
use futures::future::BoxFuture;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{
    builder::TransactionalProducerBuilder,
    outcome::{TransactionOutcome, TransactionToken},
    session::Session,
    transaction::Transaction,
};
use crate::{
    error::ClientError,
    producer::{Identity, Producer, ProducerBuilder},
};

/// Topics whose producers are kept between transactions.
const PRODUCERS_KEPT: usize = 64;
/// A commit sends its batches at once, so this linger costs no latency, and a small transaction has one batch per
/// partition.
const LINGER: Duration = Duration::from_millis(5);

/// Runs one [`Transaction`] at a time. Consumers see only the records of committed transactions.
///
/// A transaction that acknowledges its input and sends its output processes each record exactly once, whatever crashes.
/// The code may still run more than once for a record, so its effects outside Busbar must be idempotent.
///
/// Several producers may acknowledge one consumer's records. Their commits then take turns, and the consumer commits
/// nothing else meanwhile. Dead letters are not part of a transaction.
///
/// After a consumer's first acknowledgement in a transaction, policies inject no more duplicates into that topic's
/// deliveries. Acknowledging a duplicate that was injected earlier aborts the transaction.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::{Record, TransactionOutcome};
///
/// let mut producer = client.transactional_producer().id("billing-1").build().await?;
/// let mut consumer = client.group("billing").topics(["orders"]).build().await?;
/// while let Some(order) = consumer.next().await? {
///     let mut transaction = producer.begin().await?;
///     drop(transaction.send("payments", Record::new(order.value().clone())).await?);
///     transaction.ack(order)?;
///     if let TransactionOutcome::Aborted(error) = transaction.commit().await {
///         eprintln!("the order will be delivered again: {error}");
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct TransactionalProducer {
    pub(super) options: TransactionalProducerBuilder,
    id: String,
    /// Locked from the beginning of a transaction until it has ended.
    session: Arc<Mutex<Session>>,
    /// The topics' producers. The most recently used comes first.
    producers: VecDeque<Producer>,
}

impl TransactionalProducer {
    pub(super) fn new(options: TransactionalProducerBuilder, session: Session) -> Self {
        Self { options, id: session.id.clone(), session: Arc::new(Mutex::new(session)), producers: VecDeque::new() }
    }

    /// The transactional id: the given one, or a temporary one that the broker has chosen.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// What policies have done to the records of its recently used topics, as [`Producer::policy_effects`]. That
    /// includes the records that a split [could not move](crate::PolicyAction::Unsplit).
    pub fn policy_effects(&self) -> Vec<crate::PolicyEffect> {
        self.producers.iter().flat_map(Producer::policy_effects).collect()
    }

    /// Why records wait, as in [`Producer::last_refusal`].
    pub fn last_refusal(&self) -> Option<busbar_proto::Refusal> {
        self.producers.iter().find_map(Producer::last_refusal)
    }

    /// Begins a transaction. That takes no request, unless the previous one has not ended or was minutes ago. Cancel
    /// safe.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if another instance has the id. After an error that is retryable, call it again.
    pub async fn begin(&mut self) -> Result<Transaction<'_>, ClientError> {
        let session = self.take_token().await?;
        Ok(Transaction::new(self, session))
    }

    /// The outcome of a transaction of this id, also of an earlier instance. One that is still open is aborted. The
    /// coordinator remembers the id's last 8 commits; the outcome of a transaction before them is unknown. Cancel safe.
    ///
    /// # Errors
    /// The coordinator does not respond.
    pub async fn resolve(&mut self, token: TransactionToken) -> Result<TransactionOutcome, ClientError> {
        self.ask_coordinator(token).await
    }

    /// Waits, within the request timeout, for a transaction that is ending in the background.
    pub async fn close(self) {
        drop(self.idle_session().await);
    }

    /// A topic's producer, which from now on writes in this transaction. Call it once for each topic and token.
    ///
    /// The token is the transaction's own producer id and epoch. `restart` gives them to a kept producer, whose
    /// sequence numbers then start at 0 again.
    pub(super) fn enlist<'a>(
        &'a mut self,
        topic: &'a str,
        token: TransactionToken,
    ) -> BoxFuture<'a, Result<Producer, ClientError>> {
        Box::pin(async move {
            let at = self.producers.iter().position(|producer| producer.topic() == topic);
            let kept = at.and_then(|at| self.producers.remove(at)).filter(|producer| !producer.is_topic_deleted());
            let producer = match kept {
                Some(producer) => producer,
                None => {
                    let builder = ProducerBuilder::new(self.options.cluster.clone(), topic.to_owned()).linger(LINGER);
                    let builder = (self.options.configure)(builder);
                    builder.transactional(&self.id, topic).build().await?
                }
            };

            producer
                .restart(Identity { id: ProducerId::new(token.producer_id), epoch: ProducerEpoch::new(token.epoch) });
            self.producers.push_front(producer.clone());
            self.producers.truncate(PRODUCERS_KEPT);
            Ok(producer)
        })
    }

    fn take_token(&self) -> BoxFuture<'_, Result<OwnedMutexGuard<Session>, ClientError>> {
        Box::pin(async move {
            let mut session = self.idle_session().await?;
            session.begin().await?;
            Ok(session)
        })
    }

    fn ask_coordinator(&self, token: TransactionToken) -> BoxFuture<'_, Result<TransactionOutcome, ClientError>> {
        Box::pin(async move { self.idle_session().await?.resolve(token).await })
    }

    async fn idle_session(&self) -> Result<OwnedMutexGuard<Session>, ClientError> {
        let waited = self.options.cluster.request_timeout;
        crate::time::timeout(waited, self.session.clone().lock_owned()).await.map_err(|_| {
            let what = format!("end the previous transaction of {:?}", self.id);
            ClientError::Timeout { what, waited, last: "its coordinator did not respond".to_owned() }
        })
    }
}
