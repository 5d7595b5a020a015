//! Topics by pattern, for each way to read.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, DeadLetterPolicy, GroupBuilder, PullOptions, Settle, StartAt};

use super::{dead_letters, next, text, topic_with, until};

async fn publish(client: &Client, topic: &str, value: &'static str) -> anyhow::Result<()> {
    client.producer(topic).build().await?.send_and_wait(value).await?;
    Ok(())
}

async fn exists(client: &Client, topic: &str) -> anyhow::Result<bool> {
    Ok(client.admin().list_topics().await?.iter().any(|found| found.name == topic))
}

/// Creates and deletes topics under a reader that has started at the end of `NAME.old`. `read` returns the next value.
async fn topics_come_and_go(
    client: &Client,
    name: &str,
    mut read: impl AsyncFnMut() -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let mut expect = async |wanted: &str| {
        let found = read().await?;
        ensure!(found == wanted, "read {found:?} instead of {wanted:?}");
        Ok(())
    };
    publish(client, &format!("{name}.old"), "after the start").await?;
    expect("after the start").await?;

    topic_with(client, &format!("{name}-other"), ["no match"]).await?;
    let new = format!("{name}.new");
    topic_with(client, &new, ["first"]).await?;
    expect("first").await?;

    client.admin().delete_topic(&new).await?;
    topic_with(client, &new, ["first again"]).await?;
    expect("first again").await?;

    client.admin().delete_topic(&new).await?;
    publish(client, &format!("{name}.old"), "last").await?;
    expect("last").await
}

async fn a_member_follows_its_pattern(client: &Client, name: &str, builder: GroupBuilder) -> anyhow::Result<()> {
    let old = format!("{name}.old");
    topic_with(client, &old, ["before the start"]).await?;
    let mut member = builder.topics([format!("{name}.*")]).from(StartAt::Latest).build().await?;
    topics_come_and_go(client, name, async || {
        let record = next(&mut member).await?;
        let value = text(&record);
        record.ack()?;
        member.commit().await?;
        Ok(value)
    })
    .await?;

    ensure!(!exists(client, &format!("{old}.dlq")).await?, "a dead-letter topic was created in advance");
    publish(client, &old, "bad").await?;
    next(&mut member).await?.reject("malformed")?;
    until(async || exists(client, &format!("{old}.dlq")).await).await?;
    ensure!(text(&dead_letters(client, &old, 1).await?[0]) == "bad");
    Ok(member.close().await?)
}

pub(super) async fn a_group_follows_its_pattern(client: &Client, name: &str) -> anyhow::Result<()> {
    a_member_follows_its_pattern(client, name, client.group(name)).await
}

pub(super) async fn a_queue_follows_its_pattern(client: &Client, name: &str) -> anyhow::Result<()> {
    // The setting must not apply to later topics either.
    client.queue(name).configure(vec![("share.auto.offset.reset".into(), Some("latest".into()))]).await?;
    a_member_follows_its_pattern(client, name, client.group(name).queue()).await
}

pub(super) async fn a_pull_follows_its_pattern(client: &Client, name: &str) -> anyhow::Result<()> {
    let pattern = format!("{name}.*");
    let options = |wait| {
        let mut options = PullOptions::default();
        options.start = StartAt::Latest;
        options.wait = wait;
        options
    };
    let pulled = client.queue(name).pull(&[&pattern], options(Duration::ZERO)).await?;
    ensure!(pulled.is_empty(), "records without a topic: {pulled:?}");

    topic_with(client, &format!("{name}.old"), ["before the start"]).await?;
    let queue = client.queue(name);
    let pulled = queue.pull(&[&pattern], options(Duration::ZERO)).await?;
    ensure!(pulled.is_empty(), "records from before the start: {pulled:?}");

    topics_come_and_go(client, name, async || {
        let leased = queue.pull(&[&pattern], options(Duration::from_secs(100))).await?.pop().context("no record")?;
        queue.settle(vec![(leased.receipt, Settle::Ack)]).await.remove(0)?;
        Ok(text(&leased.record))
    })
    .await
}

pub(super) async fn a_reader_follows_its_pattern(client: &Client, name: &str) -> anyhow::Result<()> {
    let old = format!("{name}.old");
    topic_with(client, &old, ["before the start"]).await?;
    let builder = client.multi_consumer([format!("{name}.*")]).from(StartAt::Latest);
    let mut reader = builder.clone().build().await?;
    topics_come_and_go(client, name, async || Ok(text(&reader.next().await?.context("closed")?))).await?;
    ensure!(reader.positions()[&old][&0] == 3);

    let mut resumed = builder.from_in(&old, 0, StartAt::Offset(2)).build().await?;
    ensure!(text(&resumed.next().await?.context("closed")?) == "last");
    resumed.close().await;
    ensure!(resumed.next().await?.is_none());
    Ok(())
}

pub(super) async fn a_pattern_leaves_out_dead_letters_and_replies(client: &Client, name: &str) -> anyhow::Result<()> {
    let topic = |suffix: &str| format!("{name}.{suffix}");
    for suffix in ["a", "a.dlq", "a.dlq.replays", "a.replies", "failed", "failed-jobs", "test"] {
        topic_with(client, &topic(suffix), ["value"]).await?;
    }
    let setting = ("errors.deadletterqueue.topic.name".into(), Some(topic("failed-jobs")));
    client.queue(topic("queue")).configure(vec![setting]).await?;

    let wanted = [topic("*"), format!("!{}", topic("test"))];
    let chosen = DeadLetterPolicy::Topic(topic("failed"));
    let mut member = client.group(name).topics(&wanted).dead_letter(chosen).build().await?;
    let record = next(&mut member).await?;
    ensure!(member.assignment() == [(topic("a"), 0)], "{:?}", member.assignment());
    record.reject("malformed")?;
    until(async || Ok(member.stats().dead_lettered == 1)).await?;

    // Other readers leave the chosen topic out too, unless they name it.
    let reader = client.multi_consumer(&wanted).build().await?;
    ensure!(reader.topics().into_iter().eq([topic("a")]), "{:?}", reader.topics());
    let reader = client.multi_consumer([topic("a*"), topic("a"), topic("a.dlq")]).build().await?;
    ensure!(reader.topics().into_iter().eq([topic("a"), topic("a.dlq")]), "{:?}", reader.topics());
    Ok(())
}

pub(super) async fn a_topic_that_came_during_a_restart_is_read_whole(
    client: &Client,
    name: &str,
) -> anyhow::Result<()> {
    let queue = client.group(format!("{name}-queue")).queue();
    let builders = [client.group(name), queue].map(|it| it.topics([format!("{name}.*")]).from(StartAt::Latest));
    topic_with(client, &format!("{name}.old"), ["before the start"]).await?;
    for builder in builders.clone() {
        builder.build().await?.close().await?;
    }

    topic_with(client, &format!("{name}.new"), ["first"]).await?;
    for builder in builders.clone() {
        let mut member = builder.build().await?;
        let record = next(&mut member).await?;
        ensure!(text(&record) == "first");
        record.ack()?;
        member.close().await?;
    }

    // The group and the queue have begun, even if no topic with an offset is left.
    for suffix in ["old", "new"] {
        client.admin().delete_topic(&format!("{name}.{suffix}")).await?;
    }
    let queue = client.queue(format!("{name}-queue"));
    until(async || Ok(queue.describe().await?.partitions.is_empty())).await?;
    topic_with(client, &format!("{name}.last"), ["only"]).await?;
    for builder in builders {
        let mut member = builder.build().await?;
        ensure!(text(&*next(&mut member).await?) == "only");
    }
    Ok(())
}
