//! Requests of Kafka's transactions that reach a node which has just stopped being their coordinator.

use busbar_broker::service::{
    Broker,
    groups::kafka::offsets::{self, KafkaOffset},
    safe_stop,
    transactions::InTransaction,
};
use busbar_machine::{
    group::kafka::{Committer, Identity},
    transaction::{Outcome, State},
};
use busbar_proto::{GroupName, NodeId};

use super::{
    CONTEXT, TOPIC, TestCluster,
    transactions::{Writer, retry, running},
    until,
};

/// The transactional id and the group, so that they have one coordinator.
const NAME: &str = "billing";

async fn coordinator(brokers: &[&Broker]) -> NodeId {
    loop {
        let confirm = async |broker: &Broker| broker.transactions.confirm_coordinator(NAME).await;
        if let Some(node) = retry(brokers, confirm).await.unwrap() {
            return node;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_coordinator_finishes_its_transaction_but_never_the_next() {
    let cluster = TestCluster::start_with_three_voters().await;
    let brokers = running(&cluster);
    let writer = Writer::init(&brokers, NAME).await;
    let Writer { id, producer, .. } = writer.clone();
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    let found = coordinator(&brokers).await;
    let former = *brokers.iter().find(|it| it.node().id() == found).unwrap();
    let next = *brokers.iter().find(|it| it.node().id() != found).unwrap();
    let shard = former.shards().into_iter().find(|it| it.read().transactions().id_count() > 0).unwrap();
    // Otherwise the leadership would return.
    safe_stop::wait(former.node()).await;
    shard.group().transfer_leader(next.node().id()).await.unwrap();
    until("it has stepped down", || shard.require_leading().is_err()).await;

    let group: GroupName = NAME.parse().unwrap();
    former.transactions.add_group(&CONTEXT, &id, producer, group.clone()).await.unwrap();
    let committer = Committer { identity: Identity::default(), generation: -1, has_epoch: true };
    let topics = vec![(TOPIC.to_string(), vec![(0, KafkaOffset { offset: 1, metadata: Default::default() })])];
    let within = InTransaction { id: id.clone(), producer, adds: false };
    let staged = offsets::commit_in_transaction(&former.kafka_groups, &CONTEXT, NAME, committer, topics, within).await;
    staged.unwrap().remove(0).1.remove(0).1.unwrap();
    let connection = former.transactions.open_connection().into();
    let ended = former.transactions.end_in_epoch(&CONTEXT, &id, producer, Outcome::Commit, &connection).await;
    assert_eq!(ended, Ok(true));
    until("the offset is committed", || {
        shard.read().group(&group).is_some_and(|it| it.partitions().values().any(|at| at.committed.is_some()))
    })
    .await;

    writer.send(&brokers, TOPIC, 1).await.unwrap();
    let delayed = former.transactions.end_in_epoch(&CONTEXT, &id, producer, Outcome::Commit, &connection).await;
    assert!(delayed.unwrap_err().reason.is_retryable());
    let describe = async |broker: &Broker| broker.transactions.describe(&CONTEXT, &id).await;
    assert_eq!(retry(&brokers, describe).await.unwrap().state, State::Open);
    cluster.shutdown().await;
}
