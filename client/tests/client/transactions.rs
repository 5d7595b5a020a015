//! Transactions: a commit is requested only for complete work, and acknowledgements follow the outcome.

use std::time::Duration;

use busbar_client::{
    Client, Reason, Received, SettleError, Transaction, TransactionError, TransactionOutcome, TransactionalProducer,
};
use busbar_proto::{ProducerEpoch, ProducerId};
use tokio::time::sleep;

use crate::{
    fake::{Cluster, PublishFault, record},
    groups::{GROUP, committed, joined, member, next},
    soon, until,
};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a cluster whose topic "t" has this many records.
async fn start(records: usize) -> (Cluster, Client, TransactionalProducer) {
    let (cluster, client) = Cluster::with_topic(1).await;
    cluster.fill(0, records, 1);
    let producer = client.transactional_producer().build().await.expect("a producer");
    (cluster, client, producer)
}

async fn acking(producer: &mut TransactionalProducer, record: Received) -> Transaction<'_> {
    let mut transaction = producer.begin().await.expect("a transaction");
    transaction.ack(record).expect("the delivery is current");
    transaction
}

fn outcomes(cluster: &Cluster) -> Vec<bool> {
    cluster.edit_all(|state| state.transactions.outcomes.values().copied().collect())
}

/// Decides a transaction of the first producer, as its timeout or an earlier request would.
fn decide(cluster: &Cluster, epoch: i16, commits: bool) {
    let key = (ProducerId::new((1 << 61) + 1), ProducerEpoch::new(epoch));
    assert_eq!(cluster.edit_all(|state| state.decide(key, commits)), Some(commits));
}

fn stall(cluster: &Cluster, is_stalled: bool) {
    cluster.edit_all(|state| state.transactions.is_stalled = is_stalled);
}

#[tokio::test(start_paused = true)]
async fn a_failed_batch_aborts_although_nobody_awaits_it_and_the_next_transaction_starts_afresh() {
    for fault in [PublishFault::Refuse(Reason::CorruptBatch), PublishFault::Refuse(Reason::SequenceGap)] {
        let (cluster, _client, mut producer) = start(0).await;
        cluster.edit(0, |partition| partition.publish_faults = [fault; 3].into());
        let mut transaction = producer.begin().await.expect("a transaction");
        drop(transaction.send("t", record(0)).await.expect("accepted"));
        sleep(5 * SECOND).await;
        let outcome = soon("commit", transaction.commit()).await;
        assert!(matches!(outcome, TransactionOutcome::Aborted(TransactionError::Delivery(_))), "{outcome:?}");

        cluster.edit(0, |partition| partition.publish_faults = [PublishFault::Drop { stored: true }].into());
        for number in [1, 2] {
            let mut transaction = producer.begin().await.expect("a transaction");
            drop(transaction.send("t", record(number)).await.expect("accepted"));
            assert!(soon("commit", transaction.commit()).await.is_committed());
        }
        assert_eq!(outcomes(&cluster), [false, true, true]);
        assert_eq!(cluster.values(0), ["1", "2"]);
        // The first transaction's marker is at offset 1.
        let (header, _) = cluster.edit(0, |partition| partition.log.batch_at(2)).expect("stored");
        assert!(header.attributes.is_transactional());
        assert_eq!((header.producer_epoch.get(), header.base_sequence.get()), (2, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_aborts_and_uses_up_a_delivery_but_a_refused_commit_uses_up_none() {
    let (cluster, client, mut producer) = start(1).await;
    let mut consumer = joined(member(&client)).await;
    let mut transaction = acking(&mut producer, next(&mut consumer).await).await;
    let unsent = transaction.send("t", record(1)).await.expect("accepted");
    drop(transaction);
    assert!(soon("the delivery", unsent).await.is_err());

    let transaction = acking(&mut producer, next(&mut consumer).await).await;
    decide(&cluster, 1, false);
    assert!(matches!(soon("commit", transaction.commit()).await, TransactionOutcome::Aborted(_)));
    let again = next(&mut consumer).await;
    assert_eq!((again.offset(), again.deliveries(), again.attempt()), (0, 3, 2));
    assert_eq!((outcomes(&cluster), committed(&cluster, 0)), (vec![false, false], Some(0)));
}

#[tokio::test(start_paused = true)]
async fn a_slow_commit_outlasts_its_call_and_the_lease_and_no_other_commit_interferes() {
    let (cluster, client, _) = start(2).await;
    let mut producer = client.transactional_producer().timeout(SECOND).build().await.expect("a producer");
    let mut consumer = joined(member(&client).lease(SECOND)).await;
    let first = next(&mut consumer).await;
    let second = next(&mut consumer).await;
    let transaction = acking(&mut producer, first).await;
    stall(&cluster, true);
    assert!(tokio::time::timeout(SECOND / 2, transaction.commit()).await.is_err());
    let commits = cluster.edit_all(|state| state.coordinator.commits);
    second.ack().expect("the delivery is current");
    assert!(tokio::time::timeout(5 * SECOND, consumer.next()).await.is_err(), "nothing is redelivered");
    assert_eq!((cluster.edit_all(|state| state.coordinator.commits), committed(&cluster, 0)), (commits, Some(0)));
    stall(&cluster, false);
    until("both are committed", || committed(&cluster, 0) == Some(2)).await;
    assert_eq!((outcomes(&cluster), consumer.stats().expired), (vec![true], 0));
}

#[tokio::test(start_paused = true)]
async fn after_an_unknown_outcome_the_record_is_delivered_again_only_if_it_was_aborted() {
    for commits in [false, true] {
        let (cluster, client, mut producer) = start(2).await;
        let mut consumer = joined(member(&client)).await;
        let transaction = acking(&mut producer, next(&mut consumer).await).await;
        stall(&cluster, true);
        let deciding = async {
            sleep(SECOND).await;
            decide(&cluster, 0, commits);
        };
        let (outcome, ()) = tokio::join!(soon("commit", transaction.commit()), deciding);
        let TransactionOutcome::Unknown { token, .. } = outcome else { panic!("{outcome:?}") };
        let record = next(&mut consumer).await;
        assert_eq!(record.offset(), u64::from(commits));

        stall(&cluster, false);
        assert_eq!(producer.resolve(token).await.expect("a response").is_committed(), commits);
        assert!(acking(&mut producer, record).await.commit().await.is_committed());
        assert_eq!(outcomes(&cluster), [commits, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_partition_or_an_expired_lease_aborts() {
    let (cluster, client, mut producer) = start(1).await;
    let mut consumer = joined(member(&client).lease(SECOND)).await;
    let transaction = acking(&mut producer, next(&mut consumer).await).await;
    cluster.edit_all(|state| state.expel(GROUP, &[1]));
    let again = next(&mut consumer).await;
    let outcome = transaction.commit().await;
    assert!(matches!(outcome, TransactionOutcome::Aborted(TransactionError::Settle(SettleError::Revoked { .. }))));

    sleep(2 * SECOND).await;
    let mut transaction = producer.begin().await.expect("a transaction");
    assert!(matches!(transaction.ack(again), Err(TransactionError::Settle(SettleError::Expired { .. }))));
    assert!(!transaction.commit().await.is_committed(), "an error that is ignored still aborts");
    assert_eq!((outcomes(&cluster), committed(&cluster, 0)), (vec![false, false], Some(0)));
}
