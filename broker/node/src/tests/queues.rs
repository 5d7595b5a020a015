//! Tests of queues through the handlers of three nodes.

use std::time::Duration;

use busbar_broker::service::{
    Broker,
    groups::handler::JoinGroup,
    queues::{Action, Exchange, Leased, Settled, Settlement, Worker, WorkerKind, settings},
};
use busbar_env::state::all_keys;
use busbar_machine::{
    catalog::{
        AclCommand, Catalog, Command, Effect, FeatureLevel, KafkaAcl, Operation, PatternType, ResourceType, TopicConfig,
    },
    group::{PartitionKey, queue::PartitionStatus},
    partition::erasure::PartitionRule,
    transaction::Outcome,
};
use busbar_proto::{GroupName, Offset, PartitionId, Reason, Refusal, TopicId, TopicName, batch};

use super::{
    CONTEXT, TIMEOUT, TOPIC, TestCluster, create, create_with,
    remote::erasure::{erase, is_closed, wait_for},
    replica_counts::move_first_partition,
    transactions::Writer,
};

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

pub(super) fn request(topic: TopicId, settlement: Option<Settlement>) -> (Worker, Exchange) {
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
    lease_as(cluster, topic, WorkerKind::Native).await
}

async fn lease_as(cluster: &TestCluster, topic: TopicId, kind: WorkerKind) -> Leased {
    let (worker, exchange) = request(topic, None);
    let worker = Worker { kind, ..worker };
    let call = async |broker: &Broker| {
        broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await?.leased.pop().map(|(_, it)| it).transpose()
    };
    retry(cluster, call).await
}

async fn settle(cluster: &TestCluster, leased: &Leased, action: Action) -> Settled {
    settle_as(cluster, leased, action, WorkerKind::Native).await
}

async fn settle_as(cluster: &TestCluster, leased: &Leased, action: Action, kind: WorkerKind) -> Settled {
    let offset = leased.records[0].offset;
    let settlement = Settlement { offsets: offset..offset.advance(1), lease_id: Some(leased.lease_id), action };
    let (worker, exchange) = request(TOPIC, Some(settlement));
    let worker = Worker { kind, ..worker };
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
    let held = lease(&cluster, TOPIC).await;
    let bad = lease(&cluster, TOPIC).await;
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
async fn a_replay_is_refused_while_a_queue_has_only_kafka_workers() {
    let cluster = TestCluster::start_with_three_voters().await;
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V13).await);
    }
    cluster.publish(b"job").await;
    let topic: TopicName = TOPIC.to_string().parse().unwrap();
    // The request is repeated with each attempt, because a leader forgets the workers in an election.
    let prepare_after = async |kind: WorkerKind, broker: &Broker| {
        let (worker, exchange) = request(TOPIC, None);
        let worker = Worker { kind, ..worker };
        for leader in cluster.brokers() {
            leader.queues.exchange(&CONTEXT, &worker, exchange.clone()).await?;
        }
        let is_dry_run = true;
        broker.replays.prepare(&CONTEXT, &group(), &topic, &[], is_dry_run).await
    };
    lease_as(&cluster, TOPIC, WorkerKind::Kafka).await;

    let refused = async |broker: &Broker| match prepare_after(WorkerKind::Kafka, broker).await {
        Err(refusal) if refusal.reason == Reason::InvalidArgument => Ok(Some(refusal.message)),
        other => other.map(|_| None),
    };
    let message = retry(&cluster, refused).await;
    assert!(message.contains("only Kafka share consumers"), "{message}");

    // This worker never joins, as one that pulls over HTTP.
    let accepted = async |broker: &Broker| prepare_after(WorkerKind::Native, broker).await.map(Some);
    assert_eq!(retry(&cluster, accepted).await.partitions, 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_topic_gets_the_replicas_that_a_move_gave_its_origin() {
    let cluster = TestCluster::start_with(TopicConfig::default(), |config| config.groups.shards = 1).await;
    let origin = TopicId::from_bytes([3; 16]);
    create_with(cluster.broker(0), origin, TopicConfig { replicas: 1, ..TopicConfig::default() }).await;
    move_first_partition(cluster.broker(0), &origin.to_string(), 3).await;
    let brokers: Vec<&Broker> = cluster.brokers().map(|broker| &**broker).collect();
    let has_moved =
        |catalog: &Catalog| catalog.set_of(origin, PartitionId::new(0)).is_some_and(|set| set.replicas.len() == 3);
    for broker in &brokers {
        assert!(broker.catalog().wait_until(TIMEOUT, has_moved).await);
    }

    super::publish(&brokers, origin, b"bad").await;
    let leased = lease(&cluster, origin).await;
    let offset = leased.records[0].offset;
    let action = Action::Reject { reason: "unreadable".into() };
    let settlement = Settlement { offsets: offset..offset.advance(1), lease_id: Some(leased.lease_id), action };
    let (worker, exchange) = request(origin, Some(settlement));
    let reject = async |broker: &Broker| {
        broker.queues.exchange(&CONTEXT, &worker, exchange.clone()).await?.settled.pop().transpose()
    };
    retry(&cluster, reject).await;

    let name = format!("{origin}.dlq");
    let replicas =
        async |broker: &Broker| Ok(broker.catalog().read(|it| Some(it.topics().by_name(&name)?.config.replicas)));
    assert_eq!(retry(&cluster, replicas).await, 3);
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

/// Waits until the queue's only partition is as wanted.
async fn status(cluster: &TestCluster, is_wanted: impl Fn(&PartitionStatus) -> bool) -> PartitionStatus {
    let call = async |broker: &Broker| {
        Ok(broker.queue_admin.describe(&CONTEXT, &group()).await?.partitions.pop().filter(&is_wanted))
    };
    retry(cluster, call).await
}

async fn at_latest_level(cluster: TestCluster) -> TestCluster {
    for broker in cluster.brokers() {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.feature_level() == FeatureLevel::LATEST).await);
    }
    cluster
}

/// Lets only the caller of these tests use a topic.
async fn protect(cluster: &TestCluster, topic: String) {
    let acl = KafkaAcl {
        effect: Effect::Allow,
        principal: "User:ANONYMOUS".into(),
        host: "*".into(),
        operation: Operation::All,
        resource: ResourceType::Topic,
        pattern: PatternType::Literal,
        name: topic,
    };
    let _ = cluster.broker(0).catalog().submit(Command::Acl(AclCommand::AddKafka { acls: vec![acl] })).await.unwrap();
    for broker in cluster.brokers() {
        assert!(broker.catalog().catch_up().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_workers_dead_letter_is_kept_by_default_and_shown_only_to_readers_of_its_topic() {
    let cluster = TestCluster::start_with(TopicConfig::default(), |config| config.kafka.enforce_acls = true).await;
    let cluster = at_latest_level(cluster).await;
    protect(&cluster, TOPIC.to_string()).await;
    let leased = lease_as(&cluster, TOPIC, WorkerKind::Kafka).await;
    settle_as(&cluster, &leased, Action::Reject { reason: "bad".into() }, WorkerKind::Kafka).await;
    let waiting = status(&cluster, |it| it.leader.as_ref().is_some_and(|it| it.dead_letter_error.is_some())).await;
    assert!(waiting.leader.unwrap().dead_letter_error.unwrap().contains("may not read"));

    protect(&cluster, format!("{TOPIC}.dlq")).await;
    let done = status(&cluster, |it| it.offset.get() == 1).await;
    assert_eq!((done.totals.dead_letters, done.totals.dropped), (1, 0));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_does_not_take_over_a_queue_that_has_a_lease() {
    let cluster = at_latest_level(TestCluster::start_with_three_voters().await).await;
    lease(&cluster, TOPIC).await;
    let join = async |broker: &Broker| {
        let request = JoinGroup {
            group: group(),
            topics: [TOPIC.to_string().parse().unwrap()].into(),
            patterns: None,
            reads_replays: false,
            member: None,
            member_name: String::new(),
            instance: "i".into(),
            session_timeout_ms: None,
            version: String::new(),
            filter: None,
        };
        match broker.groups.join(&CONTEXT, request).await {
            Err(refusal) if refusal.reason.is_retryable() => Err(refusal),
            joined => Ok(Some(joined.err().map(|refusal| refusal.reason))),
        }
    };
    assert_eq!(retry(&cluster, join).await, Some(Reason::GroupActive));
    cluster.shutdown().await;
}

/// Whether a file or a checkpoint of any node has the text.
fn is_stored(cluster: &TestCluster, text: &str) -> bool {
    cluster.disks.iter().any(|disk| {
        let has_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(text);
        let mut files = disk.files.paths().into_iter().filter_map(|path| disk.files.content(&path));
        files.any(|file| has_text(&file)) || disk.state.scan(all_keys()).unwrap().iter().any(|(_, row)| has_text(row))
    })
}

/// A queue that has given up offset 0 with a reason that quotes it, and can't store the dead letter yet. It has also
/// read offsets 1 and 2.
async fn with_waiting_letter() -> TestCluster {
    let cluster = TestCluster::start_with(TopicConfig::default(), |config| config.groups.shards = 1).await;
    let cluster = at_latest_level(cluster).await;
    let changes = [(settings::DEAD_LETTER_TOPIC.to_owned(), Some(DEAD_LETTERS.to_string()))];
    cluster.broker(0).queue_admin.set_settings(&CONTEXT, &group(), changes.into(), false).await.unwrap();
    for value in [b"erased", b"stayed"] {
        cluster.publish(value).await;
    }

    let leased = lease(&cluster, TOPIC).await;
    settle(&cluster, &leased, Action::Reject { reason: "can't parse: the first".into() }).await;
    status(&cluster, |it| it.leader.as_ref().is_some_and(|it| it.dead_letter_error.is_some())).await;
    for shard in cluster.brokers().flat_map(|broker| broker.shards()) {
        shard.group().checkpoint().await;
    }
    assert!(is_stored(&cluster, "can't parse"));
    cluster
}

async fn erase_first_two(cluster: &TestCluster) {
    let rule = PartitionRule { offsets: vec![(Offset::ZERO, Offset::new(2))], ..PartitionRule::default() };
    let salt = erase(cluster.broker(0), TOPIC, &[], rule).await;
    wait_for(cluster.broker(0), salt, is_closed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_neither_delivers_an_erased_record_nor_writes_its_dead_letter_and_keeps_no_reason() {
    let cluster = with_waiting_letter().await;
    erase_first_two(&cluster).await;
    assert!(!is_stored(&cluster, "can't parse"));

    create(cluster.broker(0), DEAD_LETTERS).await;
    let leased = lease(&cluster, TOPIC).await;
    assert_eq!(leased.records[0].offset, Offset::new(2));
    settle(&cluster, &leased, Action::Ack).await;
    let done = status(&cluster, |it| it.offset.get() == 3).await;
    assert_eq!((done.totals.dead_letters, done.totals.dropped), (0, 0));
    assert!(!is_stored(&cluster, "the first"));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reason_of_an_erased_record_leaves_the_shards_while_its_topic_is_in_the_trash() {
    let cluster = with_waiting_letter().await;
    cluster.broker(0).topics.delete(&CONTEXT, TOPIC.to_string()).await.unwrap();
    erase_first_two(&cluster).await;
    assert!(!is_stored(&cluster, "can't parse"));
    cluster.shutdown().await;
}
