//! Tests of what a storage quota refuses, and of what passes a full one.

use busbar_machine::{
    catalog::{Cleanup, Growth, Topic},
    transaction::Outcome,
};
use busbar_proto::{ErrorCode, ProducerEpoch, ProducerId, Refusal, Sequence};
use futures::future::join_all;

use super::{
    transactions::{Writer, committed},
    *,
};

const DEAD_LETTERS: TopicId = TopicId::from_bytes([2; 16]);

async fn start_node(configure: fn(&mut Config)) -> Node {
    let disk = TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) };
    let node = start(&disk, ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    node
}

async fn set_quota(broker: &Broker, limits: &str) {
    let policy = format!("name: team\nstorage_quota: {{{limits}}}");
    broker.policies.apply(&CONTEXT, policy.as_bytes(), Default::default()).await.unwrap();
}

async fn create_named(broker: &Broker, name: &str, partitions: u32) -> Result<(), Refusal> {
    broker.topics.create(&CONTEXT, name.parse().unwrap(), partitions, TopicConfig::default()).await.map(drop)
}

async fn create_with_id(broker: &Broker, name: &str, id: TopicId, config: TopicConfig) {
    let create = Command::CreateTopic {
        name: name.to_owned(),
        id,
        partitions: 1,
        config,
        unreachable: Vec::new(),
        node_replicas_max: None,
        properties: Default::default(),
        assignments: vec![],
        raft_groups: None,
    };
    let _ = broker.catalog().submit(create).await.unwrap();
}

async fn wait_for_usage(broker: &Broker, bytes: u64) {
    eventually("the bytes are measured", async || {
        let usage = broker.policies.list(&CONTEXT).await.unwrap().policies[0].storage_usage?;
        (usage.bytes >= bytes).then_some(())
    })
    .await;
}

/// Publishes until the quota refuses a record.
async fn fill(broker: &Broker, topic: TopicId) -> Refusal {
    eventually("the quota refuses a record", async || {
        let refusal = try_publish(broker, topic, Some(b"key"), Some(&[7; 4000])).await.err()?;
        (refusal.error_code() == Some(ErrorCode::Throttled)).then_some(refusal)
    })
    .await
}

async fn publish_sequenced(broker: &Broker, sequence: i32) -> PublishResult {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1_000, Some(&b"key"[..]), Some(&b"value"[..]), NO_HEADERS).unwrap();
    let state =
        ProducerState { id: ProducerId::new(7), epoch: ProducerEpoch::new(0), sequence: Sequence::new(sequence) };
    let request = PublishBatch {
        scan: None,
        batch: builder.build(state).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };

    let (respond, response) = oneshot::channel::<PublishResult>();
    broker.publish.publish(TOPIC, PartitionId::new(0), request, move |result| drop(respond.send(result))).await;
    response.await.unwrap()
}

#[tokio::test]
async fn retries_pass_a_full_quota_and_tombstones_and_dead_letters_use_a_further_tenth() {
    let node = start_node(|_| {}).await;
    let broker: &Broker = node.broker();
    create_with(broker, TOPIC, TopicConfig { cleanup: Cleanup::Compact, ..TopicConfig::default() }).await;
    publish_keyed(&[broker], TOPIC, Some(b"large"), Some(&[1; 150_000])).await;
    let first = publish_sequenced(broker, 0).await.unwrap();
    set_quota(broker, "bytes: 100000").await;
    wait_for_usage(broker, 100_000).await;

    let refusal = publish_sequenced(broker, 1).await.unwrap_err();
    assert!(refusal.reason.is_retryable());
    assert!(refusal.message.contains("policy 'team' allows 100000B"), "{refusal}");
    assert_eq!(publish_sequenced(broker, 0).await.unwrap().base_offset, first.base_offset);
    try_publish(broker, TOPIC, Some(b"key"), None).await.unwrap();

    assert_eq!(create_named(broker, "other", 1).await.unwrap_err().error_code(), Some(ErrorCode::Throttled));
    create_with_id(broker, &format!("{TOPIC}.dlq"), DEAD_LETTERS, TopicConfig::default()).await;
    publish(&[broker], DEAD_LETTERS, b"a dead letter").await;
    assert!(fill(broker, DEAD_LETTERS).await.message.contains("the further tenth"));

    set_quota(broker, "bytes: 1GiB").await;
    eventually("publishing resumes", async || publish_sequenced(broker, 1).await.ok()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_full_quota_refuses_the_first_publish_after_a_restart() {
    let disk = TestDisk::new(Arc::new(MemoryState::default()));
    let ports = ReservedPorts::new();
    let mut node = start(&disk, ports.get(), None).await;
    wait_until_formed(node.broker()).await;
    create(node.broker(), TOPIC).await;
    publish(&[node.broker()], TOPIC, &[1; 30_000]).await;
    set_quota(node.broker(), "bytes: 1000").await;

    node.shutdown().await;
    node = start(&disk, ports.get(), None).await;
    // Without a pause, so that the publish comes before the replica's first measurement.
    let until_throttled = async {
        while try_publish(node.broker(), TOPIC, None, Some(b"x")).await.unwrap_err().error_code()
            != Some(ErrorCode::Throttled)
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, until_throttled).await.expect("the quota refuses a record");
    node.shutdown().await;
}

#[tokio::test]
async fn open_transactions_commit_and_abort_while_the_quota_is_full() {
    let node = start_node(|_| {}).await;
    let broker: &Broker = node.broker();
    let brokers = [broker];
    create_with(broker, TOPIC, TopicConfig { retention_ms: None, ..TopicConfig::default() }).await;
    publish(&brokers, TOPIC, &[1; 30_000]).await;
    let replica = broker.partitions().remove(0);

    let mut committing = Writer::init(&brokers, "committing").await;
    let mut aborting = Writer::init(&brokers, "aborting").await;
    assert_eq!(committing.send(&brokers, TOPIC, 0).await.unwrap(), 1);
    assert_eq!(aborting.send(&brokers, TOPIC, 0).await.unwrap(), 2);

    // A tenth of this limit is 0 bytes, so the markers can't pass as a part of the further tenth.
    set_quota(broker, "bytes: 9").await;
    wait_for_usage(broker, 30_000).await;
    let refusal = try_publish(broker, TOPIC, None, Some(b"x")).await.unwrap_err();
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled), "{refusal}");
    assert_eq!(committing.send(&brokers, TOPIC, 0).await.unwrap(), 1, "a retry gets the stored offset");

    committing.end(&brokers, Outcome::Commit).await;
    aborting.end(&brokers, Outcome::Abort).await;
    assert_eq!(committed(&replica).await, [0, 1]);
    node.shutdown().await;
}

/// Checks that a full quota takes a tenth of its limit in records with `value` for the topic `name`, and no more.
async fn check_further_tenth(name: &str, cleanup: Cleanup, value: Option<&[u8]>) {
    let node = start_node(|_| {}).await;
    let broker: &Broker = node.broker();
    let topic = TopicId::from_bytes([4; 16]);
    create_with(broker, TOPIC, TopicConfig { retention_ms: None, ..TopicConfig::default() }).await;
    create_with_id(broker, name, topic, TopicConfig { cleanup, ..TopicConfig::default() }).await;
    publish(&[broker], TOPIC, &[1; 150_000]).await;
    publish_keyed(&[broker], topic, Some(b"key"), Some(b"value")).await;
    set_quota(broker, "bytes: 100000").await;
    wait_for_usage(broker, 150_000).await;

    // An ordinary record gets none of the tenth, also in a topic whose tombstones do.
    let ordinary = if value.is_none() { topic } else { TOPIC };
    let refusal = try_publish(broker, ordinary, Some(b"key"), Some(b"value")).await.unwrap_err();
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled), "{refusal}");

    // Each batch has between 1,000 and 1,100 bytes with its header, so the tenth batch uses up the 10,000.
    let key = [7_u8; 950];
    for _ in 0..10 {
        try_publish(broker, topic, Some(&key), value).await.unwrap();
    }

    let refusal = try_publish(broker, topic, Some(&key), value).await.unwrap_err();
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled), "{refusal}");
    assert!(refusal.message.contains("the further tenth"), "{refusal}");
    node.shutdown().await;
}

#[tokio::test]
async fn tombstones_use_a_further_tenth_and_no_more() {
    check_further_tenth("prices", Cleanup::Compact, None).await;
}

#[tokio::test]
async fn dead_letters_use_a_further_tenth_and_no_more() {
    check_further_tenth(&format!("{TOPIC}.dlq"), Cleanup::Delete, Some(b"x")).await;
}

#[tokio::test]
async fn a_journal_uses_a_further_tenth_and_no_more() {
    check_further_tenth(&format!("{TOPIC}.dlq.replays"), Cleanup::Compact, Some(b"x")).await;
}

#[tokio::test]
async fn publishing_resumes_when_retention_has_deleted_records_of_the_open_segment() {
    let node = start_node(|config| {
        config.retention.check_interval_ms = Millis::new(100);
        config.compaction.check_interval_ms = Millis::new(100);
    })
    .await;
    let broker: &Broker = node.broker();
    create(broker, TOPIC).await;
    set_quota(broker, "bytes: 20000").await;
    publish(&[broker], TOPIC, &[1; 30_000]).await;
    wait_for_usage(broker, 20_000).await;
    fill(broker, TOPIC).await;

    let expire =
        |topic: &Topic| Ok((TopicConfig { retention_ms: Some(1000), ..topic.config }, topic.properties.clone()));
    broker.topics.reconfigure(&CONTEXT, &TOPIC.to_string(), false, Consent::Given, expire).await.unwrap();
    eventually("publishing resumes", async || try_publish(broker, TOPIC, None, Some(b"x")).await.ok()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn publishing_goes_on_if_the_retained_size_fits_in_a_quota_below_one_segment() {
    let node = start_node(|_| {}).await;
    let broker: &Broker = node.broker();
    let config = TopicConfig { retention_bytes: Some(20_000), ..TopicConfig::default() };
    create_with_id(broker, "clicks", TOPIC, config).await;
    set_quota(broker, "bytes: 100000").await;
    for _ in 0..14 {
        publish(&[broker], TOPIC, &[1; 4000]).await;
    }
    eventually("space is freed before the quota is full", async || {
        let usage = broker.policies.list(&CONTEXT).await.unwrap().policies[0].storage_usage?;
        (broker.partitions()[0].bounds().0.get() > 0 && usage.bytes < 50_000).then_some(())
    })
    .await;

    for _ in 0..26 {
        eventually("a record passes", async || try_publish(broker, TOPIC, None, Some(&[1; 4000])).await.ok()).await;
    }
    let (log_start, high_watermark) = broker.partitions()[0].bounds();
    assert!(log_start.get() > 0);
    assert!(high_watermark.distance_from(log_start) >= 5, "the limit keeps five records");
    node.shutdown().await;
}

#[tokio::test]
async fn concurrent_creations_and_growth_stay_within_the_counts() {
    let node = start_node(|_| {}).await;
    let broker: &Broker = node.broker();
    set_quota(broker, "topics: 2, partitions: 3").await;

    let names = ["a", "b", "c", "d", "e"];
    let results = join_all(names.map(|name| create_named(broker, name, 1))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 2, "{results:?}");
    let name = names[results.iter().position(Result::is_ok).unwrap()];

    let context = CONTEXT;
    let grow = |partitions| {
        broker.topics.grow(&context, name.to_owned(), Growth { partitions, ..Growth::default() }, Consent::Given)
    };
    let refusal = grow(3).await.unwrap_err();
    assert!(refusal.message.contains("allows 3 partitions, 2 are in use"), "{refusal}");
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled));
    grow(2).await.unwrap();

    // Consumers get the topics that they need, but those are no way around the quota.
    assert!(create_named(broker, &format!("{name}.dlq"), 3).await.is_err());
    create_named(broker, &format!("{name}.dlq"), 2).await.unwrap();
    create_named(broker, &format!("{name}.dlq.replays"), 1).await.unwrap();
    assert!(create_named(broker, &format!("{name}.dlq.dlq"), 1).await.is_err());
    assert!(create_named(broker, "unknown.dlq", 1).await.is_err());
    node.shutdown().await;
}

#[tokio::test]
async fn a_further_replica_needs_room_for_its_copy() {
    let cluster = TestCluster::start().await;
    let broker = cluster.broker(0);
    let single = TopicId::from_bytes([3; 16]);
    create_with(broker, single, TopicConfig { replicas: 1, ..TopicConfig::default() }).await;
    let brokers: Vec<&Broker> = cluster.brokers().map(|broker| &**broker).collect();
    for broker in &brokers {
        assert!(broker.catalog().wait_until(TIMEOUT, |catalog| catalog.topics().by_id(single).is_some()).await);
    }
    publish(&brokers, single, &[1; 50_000]).await;
    set_quota(broker, "bytes: 130000").await;
    wait_for_usage(broker, 50_000).await;

    let nodes: Vec<_> = brokers.iter().map(|broker| broker.node().id()).collect();
    let context = CONTEXT;
    let move_to = |nodes| {
        broker.cluster_admin.move_partition(&context, single.to_string(), PartitionId::new(0), nodes, Consent::Given)
    };
    let refusal = move_to(nodes.clone()).await.unwrap_err();
    assert!(refusal.message.contains("to which this would add"), "{refusal}");
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled));

    let mut request = busbar_proto::ops::ApplySettingsRequest::default();
    request.file = format!("topics: {{'{single}': {{replicas: 3}}}}").into();
    request.dry_run = true;
    let refusal = busbar_broker::service::settings::apply(broker, &context, request).await.unwrap_err();
    assert_eq!(refusal.error_code(), Some(ErrorCode::Throttled), "{refusal}");

    set_quota(broker, "bytes: 1MiB").await;
    move_to(nodes).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_settings_can_raise_a_quota_for_its_new_topic_and_its_export_has_the_quota() {
    let node = start_node(|_| {}).await;
    let file = |topics: &str, limit: u32| {
        format!("{{topics: {{{topics}}}, policies: [{{name: team, storage_quota: {{bytes: 1GiB, topics: {limit}}}}}]}}")
    };
    settings::apply(&node, &file("a: {}", 1), "").await.unwrap();

    let refusal = settings::apply(&node, &file("a: {}, b: {}", 1), "dry").await.unwrap_err();
    assert!(refusal.contains("allows 1 topics"), "{refusal}");
    assert!(refusal.starts_with("THROTTLED: "), "{refusal}");
    settings::apply(&node, &file("a: {}, b: {}", 2), "").await.unwrap();

    let exported = settings::export(&node).await;
    assert!(exported.contains("storage_quota"), "{exported}");
    assert!(settings::apply(&node, &exported, "prune").await.unwrap().changes.is_empty());
    node.shutdown().await;
}
