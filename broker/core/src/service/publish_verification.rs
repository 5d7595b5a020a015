//! Asks the transaction's coordinator before a transaction's first batch reaches a partition. The coordinator confirms
//! that the producer id belongs to the transactional id and that the partition will get a marker, and names the
//! transaction. A batch that never got a marker would block the partition's readers for ever.
//!
//! Meanwhile the producer's batches for that partition wait here, with a budget of their own, and their stream is read
//! on. So a coordinator that is down takes no room from publishes without a transaction.
//!
//! Invariant: a producer's batches reach a partition in the order in which they arrived.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::{
    group::PartitionKey,
    partition::Verified,
    transaction::{Enlist, Participant, Producer, TransactionRef, TransactionalId},
};
use busbar_proto::{ProducerEpoch, ProducerId, Reason, Refusal, batch::BatchHeader};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::{
    admission::budget::stopping,
    cluster::LocalNode,
    controller::transactions::enlist,
    partition::{PublishBatch, Replica, Respond, TransactionalWrite, sequencer::not_leader},
};

/// The least that a waiting batch counts as.
const BATCH_BYTES_MIN: usize = 4 << 10;
/// How long a batch may block its stream while that budget is exhausted.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(1);
/// With this many confirmations, all are dropped. Those still in use are requested again.
const CONFIRMED_MAX: usize = 32_768;

/// One producer in one partition. Producer ids are no secret, so a confirmation holds only for its transactional id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    producer: ProducerId,
    partition: PartitionKey,
    transaction: TransactionalWrite,
}

struct Waiting {
    replica: Arc<Replica>,
    epoch: ProducerEpoch,
    batch: PublishBatch,
    respond: Respond,
    permit: OwnedSemaphorePermit,
}

type Answer = Result<TransactionRef, Refusal>;

/// A request that further partitions can still join.
struct SharedAdd {
    request: Enlist,
    joined: Vec<oneshot::Sender<Answer>>,
}

/// The transactional publishes of one node.
pub(super) struct Verifier {
    node: Arc<LocalNode>,
    budget: Arc<Semaphore>,
    /// A writer has a queue, possibly empty, for as long as a task passes on its batches.
    queues: Mutex<BTreeMap<Writer, Vec<Waiting>>>,
    confirmed: Mutex<BTreeMap<Writer, (ProducerEpoch, Verified)>>,
    adds: Mutex<BTreeMap<(Producer, TransactionalId), SharedAdd>>,
}

impl Verifier {
    pub(super) fn new(node: Arc<LocalNode>) -> Arc<Self> {
        let (queues, confirmed, adds) = Default::default();
        let budget = Arc::new(Semaphore::new(node.config.budgets().unverified));
        Arc::new(Self { node, budget, queues, confirmed, adds })
    }

    /// Like [`Replica::publish`], for a transactional batch. Boxed, so that other publishes' futures stay small.
    pub(super) fn publish<'a>(
        self: &'a Arc<Self>,
        replica: Arc<Replica>,
        write: (TransactionalWrite, BatchHeader),
        batch: PublishBatch,
        respond: Respond,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.pass_or_enqueue(replica, write, batch, respond))
    }

    /// Publishes at once if the transaction is confirmed and no earlier batch of the writer waits. Otherwise queues the
    /// batch, or refuses it if the budget has no room in time.
    async fn pass_or_enqueue(
        self: &Arc<Self>,
        replica: Arc<Replica>,
        (transaction, header): (TransactionalWrite, BatchHeader),
        batch: PublishBatch,
        respond: Respond,
    ) {
        let partition = PartitionKey { topic: replica.topic(), partition: replica.partition() };
        let writer = Writer { producer: header.producer_id, partition, transaction };
        let epoch = header.producer_epoch;
        let has_queue = self.queues.lock().contains_key(&writer);
        if !has_queue && let Some(verified) = self.confirmation(&replica, &writer, epoch) {
            return replica.publish_in(verified, batch, respond).await;
        }

        let bytes = batch.batch.len() + batch.digest.len() + batch.keys.len();
        let bytes = bytes.clamp(BATCH_BYTES_MIN, self.node.config.budgets().unverified);
        let permit = self.budget.clone().acquire_many_owned(bytes as u32);
        let Ok(Ok(permit)) = tokio::time::timeout(BUDGET_TIMEOUT, permit).await else {
            let message = "too many batches on this node wait for their transaction's coordinator: retry";
            return respond(Err(Refusal::new(Reason::Overloaded, message)));
        };

        // From here on the batch no longer holds up its stream, so it may wait longer for the partition's budget.
        let batch = PublishBatch { blocks_other_partitions: false, ..batch };
        self.enqueue(writer, Waiting { replica, epoch, batch, respond, permit });
    }

    fn enqueue(self: &Arc<Self>, writer: Writer, waiting: Waiting) {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get_mut(&writer) {
            return queue.push(waiting);
        }
        queues.insert(writer.clone(), vec![waiting]);
        drop(queues);
        self.node.tasks.spawn("verify a transaction", self.clone().drain(writer));
    }

    /// Takes the writer's batches, or removes its queue if there are none.
    fn dequeue(&self, writer: &Writer) -> Option<Vec<Waiting>> {
        let mut queues = self.queues.lock();
        let batches = queues.get_mut(writer).map(std::mem::take).filter(|batches| !batches.is_empty());
        if batches.is_none() {
            queues.remove(writer);
        }
        batches
    }

    /// Passes on a writer's queued batches in order, each after its verification, until the queue is empty.
    async fn drain(self: Arc<Self>, writer: Writer) {
        while let Some(batches) = self.dequeue(&writer) {
            // One answer serves all batches of an epoch that had arrived before the question.
            let mut last: Option<(ProducerEpoch, Result<Verified, Refusal>)> = None;
            for Waiting { replica, epoch, batch, respond, permit } in batches {
                let answer = match last.take() {
                    Some((asked_epoch, answer)) if asked_epoch == epoch => answer,
                    _ => self.verify(&replica, &writer, epoch).await,
                };
                match &answer {
                    Ok(verified) => replica.publish_in(*verified, batch, respond).await,
                    Err(refusal) => respond(Err(refusal.clone())),
                }
                drop(permit);
                last = Some((epoch, answer));
            }
        }
    }

    /// The writer's confirmation, unless its transaction has ended. The sequencer checks that again.
    fn confirmation(&self, replica: &Replica, writer: &Writer, epoch: ProducerEpoch) -> Option<Verified> {
        let (confirmed_epoch, verified) = self.confirmed.lock().get(writer).copied()?;
        let holds = confirmed_epoch == epoch && replica.read_state(|state| state.accepts(writer.producer, verified));
        holds.then_some(verified)
    }

    /// Returns the writer's confirmation, for which it asks the coordinator unless a remembered one still holds.
    ///
    /// A coordinator numbers its transactions with ascending serials, and `ended` is an upper bound on the serials of
    /// the producer's markers in this partition. The coordinator may confirm a later transaction without writing to its
    /// log. The confirmed transaction has no marker below `asked_at`, which lets the partition detect a marker that
    /// overtakes the batch.
    async fn verify(&self, replica: &Replica, writer: &Writer, epoch: ProducerEpoch) -> Result<Verified, Refusal> {
        if let Some(verified) = self.confirmation(replica, writer, epoch) {
            return Ok(verified);
        }

        check_partition(replica)?;
        // Note the partition's state before asking, because the transaction may end while the answer is on its way.
        let (asked_at, ended) = replica.read_state(|it| (it.high_watermark(), it.ended_serial(writer.producer)));
        let request = Enlist {
            id: writer.transaction.id.parse()?,
            producer: Producer { id: writer.producer, epoch },
            participants: [Participant::Partition(writer.partition)].into(),
            adds: writer.transaction.adds_partition,
            ended,
        };

        // A request either adds the partition to the transaction, or checks that the producer has added it. Only adds
        // are combined: in a combined check, one partition that was not added would fail the others.
        let answer = if request.adds { self.add(request).await } else { enlist(&self.node, request).await };
        let id = &writer.transaction.id;
        let partition = writer.partition;
        tracing::debug!(%id, %epoch, ?partition, ?answer, "asked the coordinator about a batch");
        let verified = Verified { transaction: answer.map_err(from_coordinator)?, asked_at };

        let mut confirmed = self.confirmed.lock();
        if confirmed.len() >= CONFIRMED_MAX {
            confirmed.clear();
        }
        confirmed.insert(writer.clone(), (epoch, verified));
        Ok(verified)
    }

    /// Adds the partitions whose batches have arrived together, with one call and one log entry. The first task yields
    /// once so that others can join its request, then sends the request and shares the answer.
    async fn add(&self, request: Enlist) -> Answer {
        let key = (request.producer, request.id.clone());
        if let Some(answer) = self.join_add(request) {
            return answer.await.unwrap_or_else(|_| Err(stopping()));
        }

        tokio::task::yield_now().await;
        let SharedAdd { request, joined } = self.adds.lock().remove(&key).expect("only its first task removes it");
        let answer = enlist(&self.node, request).await;
        joined.into_iter().for_each(|waiter| drop(waiter.send(answer.clone())));
        answer
    }

    /// Joins the producer's unsent request. `None` if this is the first, which the caller must then send.
    fn join_add(&self, request: Enlist) -> Option<oneshot::Receiver<Answer>> {
        let key = (request.producer, request.id.clone());
        let mut adds = self.adds.lock();
        let Some(shared) = adds.get_mut(&key) else {
            adds.insert(key, SharedAdd { request, joined: Vec::new() });
            return None;
        };

        shared.request.ended = shared.request.ended.max(request.ended);
        shared.request.participants.extend(request.participants);
        let (waiter, answer) = oneshot::channel();
        shared.joined.push(waiter);
        Some(answer)
    }
}

fn check_partition(replica: &Replica) -> Result<(), Refusal> {
    if !replica.set().is_fsynced() {
        let message = "a topic with durability = replicated could lose part of a transaction: use durability = fsync";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }
    let leadership = replica.group().leadership();
    if leadership.is_self { Ok(()) } else { Err(not_leader(leadership)) }
}

/// Turns the coordinator's retryable errors into `Overloaded`. Otherwise a client would conclude that the partition,
/// not the coordinator, lacks a leader.
fn from_coordinator(refusal: Refusal) -> Refusal {
    if !refusal.reason.is_retryable() || refusal.reason == Reason::Overloaded {
        return refusal;
    }
    Refusal::new(Reason::Overloaded, format!("the transaction's coordinator is not available: {refusal}"))
}
