//! `busbar topic rename` under running clients, and a topic that is created again. The scenario `moves` checks that the
//! stored state survives a rename.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, GroupConsumer, MemoryOutbox, Permission, PullOptions, Received, Record, StartAt, TopicOptions,
};
use busbar_kafka::{
    ErrorCode, Uuid,
    messages::{
        fetch::{FetchPartition, FetchRequest, FetchTopic},
        metadata::{MetadataRequest, MetadataRequestTopic},
    },
};
use busbar_tests::{
    cli::Busbar,
    kafka::KafkaClient,
    process::ProcessCluster,
    secure::create_user,
    topic,
    wait::{eventually, within},
};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(30);
const SETTINGS: &[(&str, &str)] = &[("groups.shards", "1")];

async fn create(client: &Client, topic: &str) -> anyhow::Result<()> {
    client.admin().create_topic(topic, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    Ok(())
}

async fn publish(client: &Client, topic: &str, value: &'static str) -> anyhow::Result<()> {
    client.producer(topic).build().await?.send_and_wait(Record::new(value)).await?;
    Ok(())
}

async fn receive(member: &mut GroupConsumer, value: &str) -> anyhow::Result<Received> {
    let received = within(LIMIT, value, async { member.next().await?.context("the member has ended") }).await?;
    ensure!(received.record().value() == value.as_bytes(), "not {value}: {received:?}");
    Ok(received)
}

#[tokio::test(flavor = "multi_thread")]
async fn patterns_read_on_and_the_guard_names_the_other_groups() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    create(&client, "shop.a").await?;
    publish(&client, "shop.a", "before").await?;

    // The group has not committed its acknowledgement when the topic is renamed.
    let hour = Duration::from_secs(3600);
    let mut group = client.group("group").topics(["shop.*"]).commit_interval(hour).build().await?;
    let mut queue = client.group("queue").topics(["shop.*"]).queue().build().await?;
    let mut named = client.group("named").topics(["shop.a"]).build().await?;
    for member in [&mut group, &mut queue, &mut named] {
        receive(member, "before").await?.ack()?;
    }

    let planned = busbar.text(&["topic", "rename", "shop.a", "other", "--dry-run"]).await?;
    for name in ["group", "queue", "named"] {
        ensure!(planned.contains(&format!("group {name} stops reading shop.a")), "{name} is missing: {planned}");
    }
    let refused = busbar.run(&["topic", "rename", "shop.a", "shop.b"]).await?;
    ensure!(refused.code == Some(1), "the rename needs no consent: {refused:?}");
    assert_eq!(refused.stderr.matches("stops reading").count(), 1, "{refused:?}");

    named.close().await?;
    busbar.text(&["topic", "rename", "shop.a", "shop.b"]).await?;
    let error = client.producer("shop.a").build().await.err().context("the old name works")?;
    ensure!(error.to_string().contains("renamed to 'shop.b'"), "the new name is missing: {error}");
    let published = busbar.run(&["pub", "shop.a", "late"]).await?;
    ensure!(published.stderr.contains("renamed to 'shop.b'"), "the new name is missing: {published:?}");

    // Until it has noticed the rename, the group would deliver records under the old name.
    let has_new_name = || async { (group.assignment() == [("shop.b".to_owned(), 0)]).then_some(()).context("not yet") };
    eventually(LIMIT, "the group has the new name", has_new_name).await?;
    create(&client, "shop.a").await?;
    publish(&client, "shop.b", "after").await?;
    for member in [&mut group, &mut queue] {
        receive(member, "after").await?.reject("bad")?;
    }
    let has_letters = || async { (topic::stored(&client, "shop.b.dlq").await? == 2).then_some(()).context("too few") };
    eventually(LIMIT, "both dead letters are with the renamed topic", has_letters).await?;

    busbar.text(&["topic", "create", "busbar-locks", "--replicas", "1", "--store"]).await?;
    busbar.text(&["key", "put", "busbar-locks", "k", "v"]).await?;
    let mut watch = busbar.start(&["key", "watch", "busbar-locks", "--format", "{key}"])?;
    watch.wait_for_stderr("ready").await?;
    let refused = busbar.run(&["topic", "rename", "busbar-locks", "moved"]).await?;
    ensure!(refused.stderr.contains("holders lose their locks"), "the rename needs no consent: {refused:?}");
    busbar.text(&["topic", "rename", "busbar-locks", "moved", "--allow-data-loss"]).await?;
    let ended = watch.wait().await?;
    ensure!(ended.stderr.contains("renamed to 'moved'"), "the new name is missing: {ended:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_renames_and_an_open_stream_loses_its_right() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, SETTINGS).await?;
    let admin = cluster.client().await?;
    create(&admin, "team.a").await?;
    let rights = [Permission::Manage("team.*".into()), Permission::Publish("team.*".into())];
    let token = create_user(&admin, "team", &rights).await?;
    let user = cluster.certificates()?.token(&token).connect(&cluster.servers()).await?;
    let producer = user.producer("team.a").build().await?;
    producer.send_and_wait(Record::new("before")).await?;

    let denial = user.admin().rename_topic("team.a", "team.b").await.err().context("a user has renamed the topic")?;
    ensure!(denial.to_string().contains("not allowed"), "another error: {denial}");
    assert_eq!(admin.admin().plan_topic_rename("team.a", "team.b").await?.effects.len(), 0);
    let renamed = admin.admin().rename_topic("team.a", "secret").await?;
    assert_eq!(Vec::from_iter(renamed.effects.iter().map(|effect| effect.kind.as_str())), ["rule", "rule"]);

    let is_refused = || async { producer.send_and_wait(Record::new("after")).await.err().context("it is stored") };
    let refusal = eventually(LIMIT, "the producer is refused", is_refused).await?;
    let unknown = user.admin().describe_topic("team.a").await.err().context("the old name works")?;
    for error in [refusal.to_string(), unknown.to_string()] {
        ensure!(!error.contains("secret"), "the hidden name is shown: {error}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_client_is_sent_to_the_metadata_and_does_not_create_the_old_name() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[("kafka.auto_create_topics", "true")]).await?;
    let client = cluster.client().await?;
    create(&client, "a").await?;
    let topic_id = Uuid(client.admin().describe_topic("a").await?.id[..].try_into()?);
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    let mut fetch = async || {
        let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic_id, partitions, ..Default::default() }];
        let response = kafka.call(13, FetchRequest { topics, ..Default::default() }).await?;
        anyhow::Ok(response.responses[0].partitions[0].error_code)
    };

    assert_eq!(fetch().await?, ErrorCode::NONE);
    client.admin().rename_topic("a", "b").await?;
    assert_eq!([fetch().await?, fetch().await?], [ErrorCode::UNKNOWN_TOPIC_ID, ErrorCode::NONE]);

    let topics = Some(vec![MetadataRequestTopic { name: Some("a".into()), ..Default::default() }]);
    let request = MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() };
    assert_eq!(kafka.call(12, request).await?.topics[0].error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_repeats_no_row_after_a_rename() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let relay_rows = async |topic: &str, rows: u32| {
        let outbox = MemoryOutbox::new();
        for row in 0..rows {
            outbox.push(topic, Record::new(row.to_string()))?;
        }
        let mut relay = client.outbox_relay("shop", outbox.clone()).build()?;
        let is_done = || async { outbox.is_empty().then_some(()).context("rows are left") };
        tokio::select! {
            ended = relay.run() => anyhow::bail!("the relay has ended: {ended:?}"),
            done = eventually(LIMIT, "all rows are done", is_done) => done,
        }
    };

    create(&client, "a").await?;
    relay_rows("a", 2).await?;
    client.admin().rename_topic("a", "b").await?;
    // The first two rows are pending again, as after a crash before they were marked.
    relay_rows("b", 3).await?;
    assert_eq!(topic::stored(&client, "b").await?, 3);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shadow_follower_copies_each_record_once_across_renames() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let copy_one_more = async |source: &str, target: &str| {
        publish(&client, source, "record").await?;
        client.shadow(source, target).stop_at_end(true).build().await?.run(std::future::pending()).await?;
        topic::stored(&client, target).await
    };

    create(&client, "a").await?;
    create(&client, "x").await?;
    assert_eq!(copy_one_more("a", "x").await?, 1);
    for (from, to, source, target, copies) in
        [("a", "b", "b", "x", 2), ("x", "y", "b", "y", 3), ("y", "x", "b", "x", 4)]
    {
        client.admin().rename_topic(from, to).await?;
        assert_eq!(copy_one_more(source, target).await?, copies, "after the rename of {from} to {to}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_a_pattern_knows_its_later_topics() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    create(&client, "jobs.a").await?;
    let mut options = PullOptions::default();
    options.start = StartAt::Latest;
    options.wait = Duration::ZERO;
    assert_eq!(client.queue("pulled").pull(&["jobs.*"], options).await?.len(), 0);

    // A killed worker stays listed until its session timeout.
    let worker = busbar.start(&["sub", "jobs.*", "--group", "crashed", "--queue", "--from", "latest"])?;
    let has_begun = || async { client.queue("crashed").describe().await?.partitions.pop().context("no partition") };
    eventually(LIMIT, "the worker has begun", has_begun).await?;
    worker.signal(Signal::KILL)?;
    worker.wait().await?;

    client.admin().delete_topic("jobs.a").await?;
    create(&client, "jobs.a").await?;
    publish(&client, "jobs.a", "first").await?;
    let mut restarted = client.group("crashed").topics(["jobs.*"]).from(StartAt::Latest).queue().build().await?;
    receive(&mut restarted, "first").await?.ack()?;

    let waited = busbar.run(&["group", "wait", "pulled", "--timeout", "0"]).await?;
    ensure!(waited.stderr.contains("1 unfinished record in jobs.a/0"), "the new topic is missing: {waited:?}");
    cluster.finish().await
}
