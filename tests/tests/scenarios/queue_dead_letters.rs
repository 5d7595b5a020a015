//! Who may choose what a queue's dead letters copy, and that each dead letter can be stored and replayed.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{
    Cleanup, Client, ErrorCode, LeasedRecord, Permission, PullOptions, Record, Settle, StartAt, TopicOptions,
};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    secure::create_user,
    wait::{eventually, within},
};

const LIMIT: Duration = Duration::from_secs(60);
const TOPIC: &str = "errors.deadletterqueue.topic.name";
const COPY: &str = "errors.deadletterqueue.copy.record.enable";

async fn user(cluster: &ProcessCluster, name: &str, rights: &[Permission]) -> anyhow::Result<Client> {
    let token = create_user(&cluster.client().await?, name, rights).await?;
    cluster.certificates()?.token(&token).connect(&cluster.servers()).await
}

async fn pull(worker: &Client, topic: &str) -> anyhow::Result<LeasedRecord> {
    let queue = worker.queue("q");
    eventually(LIMIT, "a job", || async { queue.pull(&[topic], PullOptions::default()).await?.pop().context("none") })
        .await
}

async fn reject(worker: &Client, topic: &str) -> anyhow::Result<()> {
    let receipt = pull(worker, topic).await?.receipt;
    worker.queue("q").settle(vec![(receipt, Settle::Reject { reason: "bad".into() })]).await.remove(0)?;
    Ok(())
}

async fn first_value(client: &Client, topic: &str) -> anyhow::Result<Vec<u8>> {
    let open = || async { Ok(client.consumer(topic).from(StartAt::Earliest).build().await?) };
    let mut consumer = eventually(LIMIT, "the topic exists", open).await?;
    within(LIMIT, "a dead letter", async { Ok(consumer.next().await?.context("closed")?.value().to_vec()) }).await
}

fn one_replica() -> TopicOptions {
    TopicOptions { replicas: 1, ..TopicOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_choice_needs_the_rights_to_copy_and_outlasts_its_user() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = cluster.client().await?;
    for topic in ["pay", "hr", "alerts"] {
        admin.admin().create_topic(topic, one_replica()).await?;
    }
    for topic in ["pay", "hr"] {
        admin.producer(topic).build().await?.send(Record::new(topic)).await?.await?;
    }
    let read = |topic: &str| Permission::Subscribe(topic.into());
    let group = Permission::Group("q".into());
    let publish = Permission::Publish("alerts".into());
    let worker = user(&cluster, "worker", &[read("pay"), read("hr"), group.clone()]).await?;
    let owner = user(&cluster, "owner", &[read("pay"), publish.clone(), group.clone()]).await?;
    let oncall = user(&cluster, "oncall", &[read("alerts"), publish, group]).await?;
    let set = |name: &str, value: Option<&str>| (name.to_owned(), value.map(str::to_owned));
    eventually(LIMIT, "the queue starts", || async { Ok(owner.queue("q").start(&["pay"], StartAt::Earliest).await?) })
        .await?;
    owner.queue("q").configure(vec![set(TOPIC, Some("alerts")), set(COPY, Some("false"))]).await?;

    for widening in [set(COPY, Some("true")), set(COPY, None), set("busbar.dead.letter.expired", Some("true"))] {
        let refused = oncall.queue("q").configure(vec![widening]).await.err();
        assert_eq!(refused.and_then(|error| error.error_code()), Some(ErrorCode::PermissionDenied));
    }
    owner.queue("q").configure(vec![set(COPY, None)]).await?;
    let busbar = Busbar::new(cluster.servers()).with(cluster.certificates()?.admin());
    busbar.text(&["user", "delete", "owner"]).await?;
    reject(&worker, "pay").await?;
    assert_eq!(first_value(&admin, "alerts").await?, b"pay");

    // The owner never had the right to this topic.
    reject(&worker, "hr").await?;
    assert_eq!(first_value(&admin, "hr.dlq").await?, b"hr");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyless_job_that_fits_only_compressed_reaches_a_compacted_topic_and_is_replayed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let client = cluster.client().await?;
    let small = TopicOptions { max_batch_bytes: Some(100_000), ..one_replica() };
    client.admin().create_topic("t", one_replica()).await?;
    client.admin().create_topic("t.dlq", TopicOptions { cleanup: Cleanup::Compact, ..small.clone() }).await?;
    let value = vec![b'x'; 500_000];
    client.producer("t").build().await?.send(Record::new(value.clone())).await?.await?;
    reject(&client, "t").await?;
    ensure!(first_value(&client, "t.dlq").await? == value);

    let busbar = Busbar::new(cluster.servers());
    client.admin().create_topic("small", small).await?;
    busbar.text(&["dlq", "replay", "t.dlq", "--to", "small"]).await?;
    let replayed = pull(&client, "small").await?.record;
    ensure!(replayed.key().is_none());
    ensure!(*replayed.value() == value);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyless_job_reaches_its_new_keys_partition_of_an_indexed_topic() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let client = cluster.client().await?;
    let not_the_sources = |count: &u32| busbar_proto::partition_of_key(b"t/0/0", *count).get() != 0;
    let partitions = (2..10).find(not_the_sources).context("the key is always in partition 0")?;
    client.admin().create_topic("t", one_replica()).await?;
    client.admin().create_topic("t.dlq", TopicOptions { key_index: true, partitions, ..one_replica() }).await?;
    client.producer("t").build().await?.send(Record::new("job")).await?.await?;
    reject(&client, "t").await?;
    assert_eq!(first_value(&client, "t.dlq").await?, b"job");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chosen_topic_loses_the_default_retention_and_follows_the_batch_limit() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("settings.yaml");
    let topics = "{t: {}, of-queue: {}, of-group: {}, stated: {retention: 2d}}";
    std::fs::write(&file, format!("defaults: {{replicas: 1, retention: 7d}}\ntopics: {topics}\n"))?;
    busbar.text(&["apply", "-f", &file.to_string_lossy()]).await?;

    busbar.text(&["pub", "t", "job"]).await?;
    client.queue("q").configure(vec![(TOPIC.to_owned(), Some("of-queue".to_owned()))]).await?;
    reject(&client, "t").await?;
    first_value(&client, "of-queue").await?;
    for topic in ["of-group", "stated"] {
        busbar
            .text(&["sub", "t", "--group", topic, "--until", "end", "--dead-letter", topic, "--exec", "true"])
            .await?;
    }
    busbar.text(&["topic", "config", "t", "--set", "max.message.bytes=3000000"]).await?;

    let topics = client.admin().list_topics().await?;
    for (name, retention_ms) in [("of-queue", 0), ("of-group", 0), ("stated", 2 * 24 * 3_600_000)] {
        let config = topics.iter().find(|topic| topic.name == name).and_then(|topic| topic.config.as_ref());
        let config = config.context("no config")?;
        assert_eq!(config.retention_ms, retention_ms, "{name}");
        assert!(config.max_batch_bytes > 3_000_000, "{name}: {config:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_topic_does_not_inherit_the_dead_letters_of_a_deleted_one() -> anyhow::Result<()> {
    // From level 15 they go into the trash with their topic.
    let cluster = ProcessCluster::start_secure(1, &[("cluster.feature_level_max", "14")]).await?;
    let admin = cluster.client().await?;
    let owner = user(&cluster, "owner", &[Permission::Subscribe("*".into())]).await?;
    // The second generation leaves an empty dead-letter topic behind, which the third keeps.
    for value in [Some("old"), None, Some("new")] {
        admin.admin().create_topic("t", one_replica()).await?;
        let mut member = admin.group("g").topics(["t"]).build().await?;
        if let Some(value) = value {
            admin.producer("t").build().await?.send_and_wait(value).await?;
            within(LIMIT, "a record", async { Ok(member.next().await?.context("closed")?.reject("bad")?) }).await?;
            assert_eq!(first_value(&owner, "t.dlq").await?, value.as_bytes());
        }
        member.close().await?;
        admin.admin().delete_topic("t").await?;
    }

    // The name is not reused yet.
    for (name, rule, is_allowed) in [("next", "t", false), ("auditor", "t.dlq", true)] {
        let reader = user(&cluster, name, &[Permission::Subscribe(rule.into())]).await?;
        let checked = reader.admin().acls().check(None, &[], Permission::Subscribe("t.dlq".into())).await?;
        assert_eq!(checked.allowed, is_allowed, "{checked:?}");
    }
    assert_eq!(first_value(&admin, "t.dlq").await?, b"new");

    let names = admin.admin().list_topics().await?.into_iter().map(|topic| topic.name);
    let set_aside: Vec<String> = names.filter(|name| name.starts_with("__set-aside.")).collect();
    ensure!(set_aside.len() == 1, "{set_aside:?}");
    assert_eq!(first_value(&admin, &set_aside[0]).await?, b"old");
    let checked = owner.admin().acls().check(None, &[], Permission::Subscribe(set_aside[0].clone())).await?;
    ensure!(!checked.allowed, "{checked:?}");
    cluster.finish().await
}
