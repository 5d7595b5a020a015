//! The Rust client's multi-topic producer, publishing once and its blocking API, under ACLs and while a topic grows.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use busbar_client::{ErrorCode, Permission, Record, TopicOptions, blocking, partition_of_key};
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchHeader, BatchOptions, NO_HEADERS, ProducerState},
    v1::{PublishRequest, broker_client::BrokerClient, publish_response::Outcome},
};
use busbar_tests::{
    process::ProcessCluster,
    secure::{Credentials, create_user},
    wire,
};

fn one_partition() -> TopicOptions {
    TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denial_affects_only_its_topic_and_ends_with_a_grant() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = cluster.client().await?;
    for topic in ["allowed", "readable", "hidden"] {
        admin.admin().create_topic(topic, one_partition()).await?;
    }

    let rights = [Permission::Publish("allowed".into()), Permission::Subscribe("readable".into())];
    let credentials = cluster.certificates()?.token(&create_user(&admin, "shop", &rights).await?);
    let shop = credentials.connect(&cluster.servers()).await?;
    let producer = shop.multi_topic_producer().build().await?;
    let denied = Some(ErrorCode::PermissionDenied);

    for topic in ["readable", "hidden"] {
        let error = producer.send_and_wait(topic, "a").await.err().context("stored without a right")?;
        assert_eq!(error.error_code(), denied, "{error}");
        producer.send_and_wait("allowed", "a").await?;

        admin.admin().acls().allow("shop", vec![Permission::Publish(topic.into())]).await?;
        assert_eq!(producer.send_and_wait(topic, "b").await?.offset, 0);
    }
    producer.close().await?;

    // The denial reaches a blocking reader as an item.
    let read = move || blocking::Consumer::new(shop.consumer("allowed")).map(|mut records| records.next());
    let item = tokio::task::spawn_blocking(read).await??.context("the iterator has ended")?;
    assert_eq!(item.err().and_then(|error| error.error_code()), denied);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn publishing_once_needs_only_the_right_to_publish_and_each_principal_has_its_own_ids() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let servers = cluster.servers();
    let admin = cluster.client().await?;
    for topic in ["a", "b", "readable"] {
        admin.admin().create_topic(topic, one_partition()).await?;
    }
    let rights =
        [Permission::Publish("a".into()), Permission::Publish("b".into()), Permission::Subscribe("readable".into())];
    let shop = cluster.certificates()?.token(&create_user(&admin, "shop", &rights[..2]).await?);
    let till = cluster.certificates()?.client("till").await?;
    admin.admin().acls().allow("till", rights.to_vec()).await?;

    // Each call has a new client, as after a restart.
    let publish = async |credentials: &Credentials, topic: &str| {
        let client = credentials.connect(&servers).await?;
        let stored = client.producer(topic).build().await?.publish_once("order-1", "9.99").await?;
        anyhow::Ok((stored.offset, stored.duplicate))
    };
    assert_eq!(publish(&shop, "a").await?, (0, false));

    // `till` sends the id that the node has stored for `shop`, with an epoch that would fence `shop`.
    let mut batches = Vec::new();
    let topic_id = wire::topic_id(&admin, "a").await?;
    wire::read_replica(&cluster.admin(), &servers, &topic_id, 0, 1, |_, batch| batches.push(batch)).await?;
    let id = BatchHeader::parse(&batches[0])?.producer_id;
    let mut builder = BatchBuilder::new(BatchOptions::default());
    ensure!(builder.push(1_000, None, Some(&b"other"[..]), NO_HEADERS).is_ok(), "the batch is full");
    let batch = builder.build(ProducerState { id, epoch: ProducerEpoch::new(1), sequence: Sequence::new(0) });
    let request = PublishRequest { topic_id: wire::topic_id(&admin, "b").await?, batch, ..Default::default() };
    let mut broker = BrokerClient::new(till.channel(&servers).await?);
    let response = broker.publish(tokio_stream::once(request)).await?.into_inner().message().await?;
    let outcome = response.and_then(|it| it.outcome);
    ensure!(matches!(outcome, Some(Outcome::Acknowledged(_))), "{outcome:?}");

    assert_eq!(publish(&till, "b").await?, (1, false));
    assert_eq!(publish(&shop, "b").await?, (2, false));
    assert_eq!(publish(&shop, "b").await?, (2, true));
    assert_eq!(publish(&till, "b").await?, (1, true));

    let denied = publish(&till, "readable").await.err().context("stored without a right")?;
    ensure!(denied.to_string().contains("not allowed to publish"), "{denied}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_partitions_are_used_and_repeat_no_record_that_is_published_once() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", one_partition()).await?;

    let moves = |key: &String| partition_of_key(key.as_bytes(), 2) == 1;
    let key = (0..100).map(|number| format!("key-{number}")).find(moves).context("no key moves")?;
    let keyed = Record::new("keyed").key(key);
    let pinned = Record::new("pinned").partition(0);

    let many = client.multi_topic_producer().build().await?;
    many.send_and_wait("t", "old").await?;
    let before = client.producer("t").build().await?;
    before.publish_once("id", keyed.clone()).await?;
    before.publish_once("id", pinned.clone()).await?;
    let reader = client.consumer("t");
    let records = tokio::task::spawn_blocking(|| blocking::Consumer::new(reader)).await??;

    client.admin().grow_topic("t", 2).await?;
    assert_eq!(many.send_and_wait("t", Record::new("new").partition(1)).await?.partition, 1);
    let after = cluster.client().await?.producer("t").build().await?;
    let repeated = after.publish_once("id", keyed).await?;
    assert_eq!((repeated.partition, repeated.duplicate), (0, true));
    ensure!(after.publish_once("id", pinned).await?.duplicate, "a record that names its partition is stored again");

    let mut values = Vec::new();
    for record in tokio::task::spawn_blocking(|| records.take(4).collect::<Vec<_>>()).await? {
        values.push(record?.value().clone());
    }
    values.sort();
    assert_eq!(values, ["keyed", "new", "old", "pinned"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_blocking_member_keeps_its_session() -> anyhow::Result<()> {
    const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

    let cluster = ProcessCluster::start(1).await?;
    cluster.client().await?.admin().create_topic("t", one_partition()).await?;
    let servers = cluster.servers();

    let program = move || {
        let client = blocking::connect(servers)?;
        blocking::Producer::new(client.producer("t"))?.send_and_wait("slow")?;
        let group = client.group("g").topics(["t"]).session_timeout(SESSION_TIMEOUT).lease(Duration::from_secs(300));
        let mut member = blocking::GroupConsumer::new(group)?;

        let record = member.next().context("no record")??;
        std::thread::sleep(2 * SESSION_TIMEOUT);
        record.ack()?;
        anyhow::Ok(member.close()?)
    };
    tokio::task::spawn_blocking(program).await??;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_thread_closes_the_producer_of_a_runtime() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", one_partition()).await?;

    let producer = client.producer("t").build().await?;
    let publish = async move {
        producer.send_and_wait("x").await?;
        anyhow::Ok(producer.close().await?)
    };
    let thread = std::thread::spawn(|| futures::executor::block_on(publish));
    tokio::task::spawn_blocking(|| thread.join().expect("the call does not panic")).await??;
    cluster.finish().await
}

/// Clusters below feature level 14 have stored publishes under their content ids.
#[tokio::test(flavor = "multi_thread")]
async fn a_stored_content_id_matches_equal_content_after_a_growth() -> anyhow::Result<()> {
    // The idempotency key, the record's key, and the content id that they have with the value "v".
    const PUBLISHES: [(&str, Option<&str>, i64); 4] = [
        ("a", Some("k"), 5_435_493_123_606_013_536),
        ("b", None, 8_613_641_829_328_214_360),
        ("c", None, 6_787_868_022_564_145_116),
        ("d", None, 7_441_429_420_668_538_402),
    ];

    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { partitions: 3, ..one_partition() }).await?;
    let topic_id = wire::topic_id(&client, "t").await?;
    let mut broker = BrokerClient::connect(format!("http://{}", cluster.node(1)?.address)).await?;

    let mut first = Vec::new();
    for (_, key, id) in PUBLISHES {
        let key = key.map(str::as_bytes);
        let partition = partition_of_key(key.unwrap_or(&id.to_be_bytes()), 3);
        let mut builder = BatchBuilder::new(BatchOptions::default());
        ensure!(builder.push(1_000, key, Some(&b"v"[..]), NO_HEADERS).is_ok(), "the batch is full");
        let id = ProducerId::new(id);
        let batch = builder.build(ProducerState { id, epoch: ProducerEpoch::new(0), sequence: Sequence::new(0) });
        let request = PublishRequest { topic_id: topic_id.clone(), partition, batch, ..Default::default() };
        let response = broker.publish(tokio_stream::once(request)).await?.into_inner().message().await?;
        let outcome = response.and_then(|it| it.outcome);
        let Some(Outcome::Acknowledged(stored)) = outcome else { bail!("not stored: {outcome:?}") };
        first.push((partition, stored.base_offset, true));
    }
    client.admin().grow_topic("t", 5).await?;

    let producer = cluster.client().await?.producer("t").build().await?;
    for ((idempotency_key, key, _), first) in PUBLISHES.into_iter().zip(first) {
        let record = key.map_or_else(|| Record::new("v"), |key| Record::new("v").key(key));
        let again = producer.publish_once(idempotency_key, record).await?;
        assert_eq!((again.partition, again.offset, again.duplicate), first, "{idempotency_key}");
    }
    cluster.finish().await
}
