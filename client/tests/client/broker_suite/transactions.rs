//! Transactions, as their readers see them.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, ConsumedRecord};

use super::{SHORT, next, options, text, topic_with};

async fn first_record(client: &Client, topic: &str) -> anyhow::Result<ConsumedRecord> {
    client.consumer(topic).build().await?.next().await?.context("the consumer has ended")
}

pub(super) async fn readers_get_only_committed_records(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(1)).await?;
    let mut consumer = client.consumer(name).build().await?;
    let mut first = client.transactional_producer().build().await?;
    let mut second = client.transactional_producer().build().await?;
    let mut aborted = first.begin().await?;
    aborted.send(name, "aborted").await?.await?;
    let mut committed = second.begin().await?;
    committed.send(name, "committed").await?.await?;
    committed.try_commit().await?;
    ensure!(tokio::time::timeout(5 * SHORT, consumer.next()).await.is_err(), "the open transaction holds it back");
    aborted.abort().await;
    let record = consumer.next().await?.context("the consumer has ended")?;
    ensure!((record.offset(), text(&record)) == (1, "committed".to_owned()), "{record:?}");
    let mut worker = client.group(name).topics([name]).queue().build().await?;
    ensure!(text(&*next(&mut worker).await?) == "committed");
    Ok(())
}

pub(super) async fn an_acknowledgement_follows_its_transaction(client: &Client, name: &str) -> anyhow::Result<()> {
    let output = format!("{name}.output");
    topic_with(client, name, ["input"]).await?;
    client.admin().create_topic(&output, options(1)).await?;
    let mut member = client.group(name).topics([name]).backoff(SHORT, SHORT).build().await?;
    let mut producer = client.transactional_producer().build().await?;
    for (value, commits) in [("aborted", false), ("committed", true)] {
        let record = next(&mut member).await?;
        let mut transaction = producer.begin().await?;
        transaction.send(&output, value).await?.await?;
        transaction.ack(record)?;
        if commits { transaction.try_commit().await? } else { transaction.abort().await }
    }
    let record = first_record(client, &output).await?;
    ensure!((record.offset(), text(&record)) == (2, "committed".to_owned()), "a marker takes an offset: {record:?}");
    super::until(async || Ok(member.handle().lag().await? == Some(0))).await
}

pub(super) async fn a_new_instance_aborts_the_last(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(1)).await?;
    let mut old = client.transactional_producer().id(name).build().await?;
    let mut late = old.begin().await?;
    late.send(name, "old").await?.await?;
    let mut new = client.transactional_producer().id(name).build().await?;
    ensure!(!late.commit().await.is_committed());
    ensure!(old.begin().await.is_err(), "the old instance stays fenced");
    let mut transaction = new.begin().await?;
    drop(transaction.send(name, "new").await?);
    transaction.try_commit().await?;
    ensure!(text(&first_record(client, name).await?) == "new");
    Ok(())
}

pub(super) async fn an_open_transaction_times_out(client: &Client, name: &str) -> anyhow::Result<()> {
    client.admin().create_topic(name, options(1)).await?;
    let mut producer = client.transactional_producer().timeout(Duration::from_secs(1)).build().await?;
    let mut transaction = producer.begin().await?;
    // On a machine that stalls, the timeout may come first.
    transaction.send(name, "forgotten").await?.await.ok();
    client.producer(name).build().await?.send("plain").await?.await?;
    ensure!(text(&first_record(client, name).await?) == "plain");
    ensure!(!transaction.commit().await.is_committed());
    Ok(())
}
