//! Tests of queues through the handlers of three nodes.

use std::time::Duration;

use busbar_broker::service::{
    Broker,
    queues::{Action, Exchange, Leased, Settled, Settlement, Worker, WorkerKind, settings},
};
use busbar_machine::{catalog::FeatureLevel, group::PartitionKey, transaction::Outcome};
use busbar_proto::{GroupName, Offset, PartitionId, Refusal, TopicId, batch};

use super::{CONTEXT, TIMEOUT, TOPIC, TestCluster, create, transactions::Writer};

const DEAD_LETTERS: TopicId = TopicId::from_bytes([2; 16]);

fn group() -> GroupName {
    "q".parse().unwrap()
}

/// Tries the running brokers in turn until the call has a result.
async fn retry<T>(cluster: &TestCluster, call: impl AsyncFn(&Broker) -> Result<Option<T>, Refusal>) -> T {
    let attempts = async {
        loop {
            for broker in cluster.brokers() {
                match call(broker).await {
                    Ok(Some(result)) => return result,
                    Err(refusal) => assert!(refusal.reason.is_retryable(), "{refusal}"),
                    Ok(None) => {}
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.expect("a result")
}

fn request(topic: TopicId, settlement: Option<Settlement>) -> (Worker, Exchange) {
    let key = PartitionKey { topic, partition: PartitionId::new(0) };
    let exchange = Exchange {
        records_max: usize::from(settlement.is_none()),
        settlements: settlement.map(|settlement| (key, vec![settlement])).into_iter().collect(),
        partitions: vec![key],
        bytes_max: 1 << 20,
        wait: Duration::ZERO,
        start: settings::Start::Earliest,
    };
    (Worker { group: group(), id: "".into(), version: "".into(), kind: WorkerKind::Native }, exchange)
}

async fn lease(cluster: &TestCluster, topic: TopicId) -> Leased {
    let (worker, exchange) = request(topic, None);
    let call = async |broker: &Broker| {
        broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await?.leased.pop().map(|(_, it)| it).transpose()
    };
    retry(cluster, call).await
}

async fn settle(cluster: &TestCluster, leased: &Leased, action: Action) -> Settled {
    let offset = leased.records[0].offset;
    let settlement = Settlement { offsets: offset..offset.advance(1), lease_id: Some(leased.lease_id), action };
    let (worker, exchange) = request(TOPIC, Some(settlement));
    let call = async |broker: &Broker| {
        broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await?.settled.pop().transpose()
    };
    retry(cluster, call).await[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_a_dead_letter_that_waits_for_its_topic_outlast_the_leader() {
    let mut cluster = TestCluster::start_with_three_voters().await;
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V7).await);
    }
    let changes = [(settings::DEAD_LETTER_TOPIC, DEAD_LETTERS.to_string()), (settings::LEASE, "600000".to_owned())];
    let changes = changes.map(|(name, value)| (name.to_owned(), Some(value)));
    cluster.broker(0).queue_admin.set_settings(&CONTEXT, &group(), changes.into(), false).await.unwrap();
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| !catalog.entity_configs().queues().is_empty()).await);
    }
    for value in [b"bad", b"new"] {
        cluster.publish(value).await;
    }
    let (held, bad) = (lease(&cluster, TOPIC).await, lease(&cluster, TOPIC).await);
    settle(&cluster, &bad, Action::Reject { reason: "unreadable".into() }).await;
    let failing = async |broker: &Broker| {
        let partition = broker.queue_admin.describe(&CONTEXT, &group()).await?.partitions.remove(0);
        Ok(partition.leader.and_then(|leader| leader.dead_letter_error))
    };
    assert!(retry(&cluster, failing).await.contains("does not exist"));

    let leader = (0..3).find(|node| cluster.replica(*node).is_some_and(|it| it.require_leading().is_ok())).unwrap_or(0);
    cluster.stop(leader).await;
    assert_eq!(lease(&cluster, TOPIC).await.records[0].offset, Offset::new(2));
    assert_ne!(settle(&cluster, &held, Action::Ack).await, Settled::NotHeld);
    cluster.restart(leader).await;
    create(cluster.broker(leader), DEAD_LETTERS).await;
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().by_id(DEAD_LETTERS).is_some()).await);
    }
    let finished = async |broker: &Broker| {
        // Only a request opens the partition after a further change of leader.
        let gap = Settlement { offsets: Offset::ZERO..Offset::ZERO, lease_id: None, action: Action::Gap };
        let (worker, exchange) = request(TOPIC, Some(gap));
        broker.queues.exchange(&CONTEXT, &worker, exchange).await?;
        let partition = broker.queue_admin.describe(&CONTEXT, &group()).await?.partitions.remove(0);
        Ok((partition.offset.get() == 2).then_some(partition.totals.dead_letters))
    };
    assert_eq!(retry(&cluster, finished).await, 1);
    let letter =
        batch::records(lease(&cluster, DEAD_LETTERS).await.batches.remove(0)).unwrap().next().unwrap().unwrap();
    assert_eq!(letter.value.as_deref(), Some(&b"bad"[..]));
    assert_eq!(letter.header("busbar-dlq-reason").unwrap(), "unreadable");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_changes_to_read_committed_leases_no_later_aborted_record() {
    let cluster = TestCluster::start_with_three_voters().await;
    let brokers: Vec<&Broker> = cluster.brokers().map(|broker| &**broker).collect();
    let mut writer = Writer::init(&brokers, "writer").await;
    let isolate = async |level: &str| {
        let changes = [(settings::ISOLATION.to_owned(), Some(level.to_owned()))];
        brokers[0].queue_admin.set_settings(&CONTEXT, &group(), changes.into(), false).await.unwrap();
        for broker in &brokers {
            assert!(broker.catalog().catch_up().await);
        }
    };
    isolate("read_uncommitted").await;
    assert_eq!(lease(&cluster, TOPIC).await.records[0].offset, Offset::ZERO);
    isolate("read_committed").await;
    writer.send(&brokers, TOPIC, 0).await.unwrap();
    writer.end(&brokers, Outcome::Abort).await;
    let committed = cluster.publish(b"committed").await;
    assert_eq!(lease(&cluster, TOPIC).await.records[0].offset, committed);
    cluster.shutdown().await;
}
