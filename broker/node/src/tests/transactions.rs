//! Tests of transactions through a node's handlers, with a real coordinator.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    config::Millis,
    partition::{PublishBatch, PublishResult, Replica, Respond, TransactionalWrite, reader::Isolation},
    service::{Broker, delete_records, transactions::InitProducer},
};
use busbar_env::state::MemoryState;
use busbar_machine::{
    catalog::{Command, Durability, FeatureLevel, TopicConfig},
    partition::Verified,
    transaction::{Outcome, Producer, TransactionRef, TransactionSerial, TransactionalId},
};
use busbar_proto::{
    ErrorCode, Offset, PartitionId, Reason, Refusal, Sequence, TopicId,
    batch::{self, BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{
    ANY_PORTS, CONTEXT, Node, TIMEOUT, TOPIC, TestCluster, TestDisk, create, create_with, publish, repair, start, until,
};

const OTHER_TOPIC: TopicId = TopicId::from_bytes([2; 16]);
const PARTITION: PartitionId = PartitionId::new(0);

/// Tries the brokers in turn while the error is retryable.
pub(super) async fn retry<T>(
    brokers: &[&Broker],
    call: impl AsyncFn(&Broker) -> Result<T, Refusal>,
) -> Result<T, Refusal> {
    let attempts = async {
        for &broker in brokers.iter().cycle() {
            match call(broker).await {
                Err(refusal) if refusal.reason.is_retryable() => tokio::time::sleep(Duration::from_millis(20)).await,
                result => return result,
            }
        }
        unreachable!("there is a broker");
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("a final response")
}

fn response() -> (Respond, oneshot::Receiver<PublishResult>) {
    let (sender, response) = oneshot::channel();
    (Box::new(move |result| drop(sender.send(result))), response)
}

/// A transactional producer.
#[derive(Clone)]
pub(super) struct Writer {
    pub(super) id: TransactionalId,
    pub(super) producer: Producer,
    /// The key of each record.
    pub(super) key: Option<&'static str>,
    adds_partition: bool,
}

impl Writer {
    pub(super) async fn init(brokers: &[&Broker], name: &str) -> Self {
        for broker in brokers {
            assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V6).await);
        }
        let id: TransactionalId = name.parse().unwrap();
        let init = async |broker: &Broker| {
            broker.transactions.find_coordinator(&CONTEXT, name).await?;
            broker
                .transactions
                .init(&CONTEXT, &id, InitProducer { timeout_ms: 600_000, current: None, instance: 0 })
                .await
        };
        let producer = retry(brokers, init).await.unwrap();
        Self { id, producer, key: None, adds_partition: true }
    }

    fn batch(&self, sequence: i32) -> PublishBatch {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        builder.push(1_000, self.key.map(str::as_bytes), Some(b"in a transaction"), NO_HEADERS).unwrap();
        let Producer { id, epoch } = self.producer;
        PublishBatch {
            batch: builder.build_transactional(ProducerState { id, epoch, sequence: Sequence::new(sequence) }).into(),
            digest: Bytes::new(),
            keys: Bytes::new(),
            scan: None,
            deadline_unix_ms: None,
            blocks_other_partitions: false,
            precondition: None,
            transaction: Some(TransactionalWrite { id: self.id.as_str().into(), adds_partition: self.adds_partition }),
        }
    }

    pub(super) async fn send(&self, brokers: &[&Broker], topic: TopicId, sequence: i32) -> Result<u64, Refusal> {
        let send = async |broker: &Broker| {
            let (respond, response) = response();
            broker.publish.publish(topic, PARTITION, self.batch(sequence), respond).await;
            response.await.expect("a response")
        };
        retry(brokers, send).await.map(|stored| stored.base_offset.get())
    }

    pub(super) async fn end(&mut self, brokers: &[&Broker], outcome: Outcome) {
        let end = async |broker: &Broker| broker.transactions.end(&CONTEXT, &self.id, self.producer, outcome).await;
        let ended = retry(brokers, end).await.unwrap();
        self.producer = ended.next;
    }
}

/// The offsets of the committed batches, once no transaction is open.
pub(super) async fn committed(replica: &Arc<Replica>) -> Vec<u64> {
    try_committed(replica).await.unwrap()
}

async fn try_committed(replica: &Arc<Replica>) -> Result<Vec<u64>, Refusal> {
    until("no transaction is open", || replica.read_state(|state| state.open_transactions().len() == 0)).await;
    let (start, end) = replica.bounds();
    let mut reader = replica.reader(start).unwrap().isolated(Isolation::Committed);
    let mut offsets = Vec::new();
    while reader.next_offset() < end {
        reader.readable().await?;
        let batches = reader.next(1 << 20).await?.into_iter().flat_map(|run| batch::split(run.batches));
        offsets.extend(batches.map(|batch| batch.unwrap().0.base_offset.get()));
    }
    Ok(offsets)
}

/// One node, and its replica of [`TOPIC`] with a plain record at offset 0.
async fn single_node() -> (Node, Arc<Replica>) {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    create(node.broker(), TOPIC).await;
    publish(&[&**node.broker()], TOPIC, b"plain").await;
    let replica = node.broker().partitions().remove(0);
    (node, replica)
}

pub(super) fn running(cluster: &TestCluster) -> Vec<&Broker> {
    cluster.brokers().map(|broker| &**broker).collect()
}

#[tokio::test]
async fn batches_keep_their_order_while_the_coordinator_is_asked() {
    let (node, replica) = single_node().await;
    let brokers = [&**node.broker()];
    let mut writer = Writer::init(&brokers, "a").await;
    let mut responses = Vec::new();
    for sequence in 0..200 {
        let (respond, response) = response();
        brokers[0].publish.publish(TOPIC, PARTITION, writer.batch(sequence), respond).await;
        responses.push(response);
        tokio::task::yield_now().await;
    }
    for (offset, response) in (1_u64..).zip(responses) {
        assert_eq!(response.await.unwrap().unwrap().base_offset.get(), offset);
    }
    assert_eq!(replica.log().stable_bounds().1.get(), 1);
    writer.end(&brokers, Outcome::Commit).await;
    assert_eq!(committed(&replica).await, Vec::from_iter(0..=200_u64));
    node.shutdown().await;
}

#[tokio::test]
async fn partitions_whose_batches_arrive_together_all_get_the_marker() {
    let (node, _) = single_node().await;
    let brokers = [&**node.broker()];
    create(brokers[0], OTHER_TOPIC).await;
    publish(&brokers, OTHER_TOPIC, b"plain").await;
    let mut writer = Writer::init(&brokers, "a").await;
    let mut responses = Vec::new();
    for topic in [TOPIC, OTHER_TOPIC] {
        let (respond, response) = response();
        brokers[0].publish.publish(topic, PARTITION, writer.batch(0), respond).await;
        responses.push(response);
    }
    for response in responses {
        response.await.unwrap().unwrap();
    }
    writer.end(&brokers, Outcome::Commit).await;
    for replica in brokers[0].partitions() {
        assert_eq!(committed(&replica).await, [0, 1]);
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_batch_needs_an_open_transaction_of_its_own_id_and_a_synced_topic() {
    let (node, replica) = single_node().await;
    let brokers = [&**node.broker()];
    let writer = Writer::init(&brokers, "a").await;
    let other = Writer::init(&brokers, "b").await;
    let not_added = Writer { adds_partition: false, ..writer.clone() }.send(&brokers, TOPIC, 0).await;
    assert_eq!(not_added.unwrap_err().error_code(), Some(ErrorCode::InvalidTransactionState));
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    let other_id = Writer { id: other.id, ..writer.clone() }.send(&brokers, TOPIC, 1).await;
    assert_eq!(other_id.unwrap_err().error_code(), Some(ErrorCode::UnknownTransactionalId));

    let (respond, response) = response();
    let no_id = PublishBatch { transaction: None, ..writer.batch(1) };
    brokers[0].publish.publish(TOPIC, PARTITION, no_id, respond).await;
    assert_eq!(response.await.unwrap().unwrap_err().reason, Reason::InvalidArgument);
    create_with(brokers[0], OTHER_TOPIC, TopicConfig { durability: Durability::Replicated, ..TopicConfig::default() })
        .await;
    assert!(writer.send(&brokers, OTHER_TOPIC, 0).await.unwrap_err().message.contains("durability"));

    Writer::init(&brokers, "a").await;
    assert_eq!(committed(&replica).await, [0]);
    assert_eq!(writer.send(&brokers, TOPIC, 1).await.unwrap_err().reason, Reason::ProducerFenced);
    node.shutdown().await;
}

#[tokio::test]
async fn a_deleted_topic_does_not_keep_a_transaction_from_ending() {
    let (node, replica) = single_node().await;
    let brokers = [&**node.broker()];
    create(brokers[0], OTHER_TOPIC).await;
    let mut writer = Writer::init(&brokers, "a").await;
    writer.send(&brokers, OTHER_TOPIC, 0).await.unwrap();
    let _ =
        brokers[0].catalog().submit(Command::DeleteTopic { name: OTHER_TOPIC.to_string(), id: None }).await.unwrap();
    for _ in 0..2 {
        writer.send(&brokers, TOPIC, 0).await.unwrap();
        writer.end(&brokers, Outcome::Commit).await;
    }
    assert_eq!(committed(&replica).await, [0, 1, 3]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_partition_aborts_only_the_transaction_that_its_coordinator_has_lost() {
    let (node, replica) = single_node().await;
    let brokers = [&**node.broker()];
    let mut slow = Writer::init(&brokers, "slow").await;
    let lost = Writer::init(&brokers, "lost").await;
    slow.send(&brokers, TOPIC, 0).await.unwrap();
    let transaction =
        TransactionRef { shard: Producer::shard_of(lost.producer.id).unwrap(), serial: TransactionSerial::new(1) };
    let (respond, response) = response();
    replica.publish_in(Verified { transaction, asked_at: replica.bounds().1 }, lost.batch(0), respond).await;
    response.await.unwrap().unwrap();
    until("it is aborted", || replica.read_state(|state| state.open_transaction(lost.producer.id).is_none())).await;
    slow.end(&brokers, Outcome::Commit).await;
    assert_eq!(committed(&replica).await, [0, 1]);
    node.shutdown().await;
}

#[tokio::test]
async fn retention_stops_at_an_open_transaction_and_aborts_it_for_a_full_disk() {
    let mut disk = TestDisk::new(Arc::new(MemoryState::default()));
    disk.configure = |config| config.retention.check_interval_ms = Millis::new(100);
    let node = start(&disk, ANY_PORTS, None).await;
    let brokers = [&**node.broker()];
    for topic in [TOPIC, OTHER_TOPIC] {
        create_with(brokers[0], topic, TopicConfig { retention_ms: Some(1), ..TopicConfig::default() }).await;
        publish(&brokers, topic, b"plain").await;
    }
    let replica_of = |topic| brokers[0].partitions().into_iter().find(|replica| replica.topic() == topic).unwrap();
    let writer = Writer::init(&brokers, "a").await;
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    for _ in 0..2 {
        let newer = publish(&brokers, OTHER_TOPIC, b"plain").await;
        until("retention has made a pass", || replica_of(OTHER_TOPIC).bounds().0 > newer).await;
    }
    let replica = replica_of(TOPIC);
    assert_eq!(replica.bounds().0.get(), 1);

    let are_removed = || {
        // The node's scan of its disks may clear the flag before retention has seen it.
        replica.set().set_quorum_disk_low(true);
        replica.bounds().0.get() == 3
    };
    until("the record and its marker are removed", are_removed).await;
    let commit = brokers[0].transactions.end(&CONTEXT, &writer.id, writer.producer, Outcome::Commit).await;
    assert_eq!(commit.unwrap_err().error_code(), Some(ErrorCode::TransactionAborted));
    node.shutdown().await;
}

#[tokio::test]
async fn a_deletion_of_records_stops_at_an_open_transaction() {
    let (node, replica) = single_node().await;
    let brokers = [&**node.broker()];
    let name = TOPIC.to_string();
    let delete = async |below: Option<u64>| {
        let deleted = delete_records(brokers[0], &CONTEXT, (name.as_str(), 0), below.map(Offset::new)).await;
        deleted.map(|start| start.get()).map_err(|refusal| refusal.reason)
    };
    let mut writer = Writer::init(&brokers, "a").await;
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    assert_eq!(delete(Some(2)).await, Err(Reason::FailedPrecondition));
    assert_eq!(delete(None).await, Ok(1));
    writer.send(&brokers, TOPIC, 1).await.unwrap();
    writer.end(&brokers, Outcome::Commit).await;
    assert_eq!(committed(&replica).await, [1, 2]);
    assert_eq!(delete(None).await, Ok(4));
    node.shutdown().await;
}

/// Leaves an aborted batch at offset 1, and an open transaction at 3.
async fn abort_one_and_open_one(cluster: &TestCluster) -> Writer {
    let brokers = running(cluster);
    let mut writer = Writer::init(&brokers, "a").await;
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    writer.end(&brokers, Outcome::Abort).await;
    assert_eq!(writer.send(&brokers, TOPIC, 0).await, Ok(3));
    writer
}

/// One of the nodes leads the partition, and one is the coordinator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_survive_the_restart_of_each_node_and_a_lost_checkpoint() {
    let mut cluster = TestCluster::start_with_three_voters().await;
    let mut writer = abort_one_and_open_one(&cluster).await;
    for node in 0..3 {
        cluster.stop(node).await;
        let retried = writer.send(&running(&cluster), TOPIC, node as i32).await;
        assert_eq!(retried, Ok(3 + node as u64));
        writer.send(&running(&cluster), TOPIC, node as i32 + 1).await.unwrap();
        if node == 1 {
            cluster.disks[node].state = Arc::new(MemoryState::default());
        }
        cluster.restart(node).await;
        cluster.catch_up().await;
        assert_eq!(cluster.replica(node).unwrap().log().stable_bounds().1.get(), 3);
    }
    writer.end(&running(&cluster), Outcome::Commit).await;
    for node in 0..3 {
        assert_eq!(committed(&cluster.replica(node).unwrap()).await, [0, 3, 4, 5, 6]);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_ends_on_a_new_replica_that_lacks_its_first_batch() {
    let cluster = TestCluster::start().await;
    let mut writer = abort_one_and_open_one(&cluster).await;
    cluster.catch_up().await;
    for node in 0..3 {
        cluster.trim(node).await;
    }
    writer.send(&running(&cluster), TOPIC, 1).await.unwrap();
    let plain = cluster.publish(b"plain").await;

    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let new = super::start_on(cluster.network.of(3), &disk, ANY_PORTS, cluster.nodes[0].as_ref()).await;
    let catalog = cluster.broker(0).catalog();
    assert!(catalog.wait_until(TIMEOUT, |catalog| catalog.nodes().iter().count() == 4).await);
    let _ = catalog
        .submit(Command::MovePartition { topic: TOPIC.to_string(), partition: PARTITION, to: vec![new.id()] })
        .await
        .unwrap();
    until("it leads", || new.broker().partitions().iter().any(|replica| replica.require_leading().is_ok())).await;
    let replica = new.broker().partitions().remove(0);
    assert_eq!((replica.bounds().0.get(), replica.log().stable_bounds().1.get()), (4, 4));
    writer.end(&running(&cluster), Outcome::Abort).await;
    assert_eq!(committed(&replica).await, [plain.get()]);
    new.shutdown().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repaired_replica_shows_only_committed_batches() {
    let cluster = TestCluster::start().await;
    let mut writer = abort_one_and_open_one(&cluster).await;
    repair::fill(&cluster).await;
    let damaged = (cluster.preferred() + 1) % 3;
    repair::damage(&cluster, damaged);
    writer.end(&running(&cluster), Outcome::Commit).await;
    let read = async |_: &Broker| match cluster.replica(damaged) {
        Some(replica) => try_committed(&replica).await,
        None => Err(Refusal::new(Reason::NoLeader, "the replica is being reopened")),
    };
    let offsets = retry(&running(&cluster), read).await.unwrap();
    assert_eq!(offsets[..3], [0, 3, 4]);
    assert_eq!(offsets, committed(&cluster.replica(cluster.preferred()).unwrap()).await);
    cluster.shutdown().await;
}
