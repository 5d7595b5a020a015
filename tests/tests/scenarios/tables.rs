//! Tables, backlogs and lookups on real nodes: the right that they need, and a topic that grows.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Cleanup, Client, ErrorCode, Permission, Record, Table, TableError, TopicOptions};
use busbar_tests::{process::ProcessCluster, secure::create_user, wait::eventually};

const KEYS: usize = 100;

/// Gives every key a value, and deletes the first `deleted` keys instead.
async fn set_all(client: &Client, value: &'static str, deleted: usize, timestamp_ms: i64) -> anyhow::Result<()> {
    let producer = client.producer("t").build().await?;
    for number in 0..KEYS {
        let key = number.to_string();
        let record = if number < deleted { Record::tombstone(key) } else { Record::new(value).key(key) };
        drop(producer.send(record.timestamp_ms(timestamp_ms)).await?);
    }
    Ok(producer.close().await?)
}

async fn values(table: &Table) -> anyhow::Result<Vec<String>> {
    table.ready().await?;
    Ok(table.snapshot()?.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_needs_only_its_right_to_subscribe_and_follows_a_growing_topic() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = cluster.client().await?;
    let user = async |name, right| {
        let token = create_user(&admin, name, &[right]).await?;
        cluster.certificates()?.token(&token).connect(&cluster.servers()).await
    };
    let reader = user("reader", Permission::Subscribe("t".into())).await?;
    let writer = user("writer", Permission::Publish("t".into())).await?;
    let options = TopicOptions { partitions: 2, replicas: 1, cleanup: Cleanup::Compact, ..TopicOptions::default() };
    admin.admin().create_topic("t", options).await?;

    // Even an empty topic must not look loaded to a user who may not read it.
    match writer.table("t").build().await?.ready().await {
        Err(TableError::Consume(error)) => assert_eq!(error.error_code(), Some(ErrorCode::PermissionDenied)),
        other => anyhow::bail!("the table is not denied: {other:?}"),
    }

    let now_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis() as i64;
    set_all(&writer, "old", 0, now_ms).await?;
    let running = reader.table("t").build().await?;
    let mut consumer = reader.consumer("t").build().await?;
    assert_eq!(values(&running).await?, ["old"; KEYS]);

    admin.admin().allow_data_loss(true).grow_topic("t", 5).await?;
    set_all(&writer, "new", 40, now_ms + 1).await?;
    assert_eq!(values(&running).await?, ["new"; KEYS - 40]);
    assert_eq!(values(&reader.table("t").build().await?).await?, ["new"; KEYS - 40]);

    let mut backlog = consumer.backlog().await?;
    let mut new = Vec::new();
    while let Some(record) = backlog.next().await? {
        new.extend((record.timestamp_ms() > now_ms).then_some(record.partition()));
    }
    assert_eq!(new.len(), KEYS);
    assert!(new.contains(&4));

    let last = reader.consumer("t").last(1).key("99").read().await?.pop().context("no record")?;
    let same = reader.record("t", last.partition(), last.offset()).await?.context("no record")?;
    assert_eq!(same.value(), "new");
    let denied = writer.record("t", last.partition(), last.offset()).await.unwrap_err().to_string();
    ensure!(denied.contains("PERMISSION_DENIED"), "{denied}");

    admin.admin().acls().remove("reader", [Permission::Subscribe("t".into())], None).await?;
    let has_stopped = || async { running.get("99").err().context("the table still answers") };
    eventually(Duration::from_secs(60), "the table stops without its right", has_stopped).await?;
    cluster.finish().await
}
