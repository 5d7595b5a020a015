//! Filters and follower reads on real nodes. Matching records arrive despite failures, other batches are not sent, and
//! offsets and lag stay correct. Every replica serves the same records.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, ensure};
use busbar_client::{Client, ClientError, Consumer, ReadFrom, Reason, Record, StartAt, TopicOptions};
use busbar_proto::v1::{
    subscribe_request::{Open, open::From},
    subscribe_response::Event,
};
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster},
    wait::within,
    wire,
};
use tokio::task::JoinHandle;

const TOPIC: &str = "orders";
const LIMIT: Duration = Duration::from_secs(60);
const EU: &str = "region = 'eu'";
/// The filter matches one record in this many.
const ONE_IN: u64 = 10;

fn partitions(partitions: u32) -> TopicOptions {
    TopicOptions { partitions, ..TopicOptions::default() }
}

fn is_eu(number: u64) -> bool {
    number.is_multiple_of(ONE_IN)
}

fn order(number: u64) -> Record {
    let region = if is_eu(number) { "eu" } else { "us" };
    Record::new(number.to_string()).key(format!("k{}", number % 7)).header("region", region).header("n", "1")
}

/// Publishes orders one at a time, so that each batch has one region. Runs until `stop` and returns the count.
fn publish(client: &Client, stop: tokio::sync::watch::Receiver<bool>) -> JoinHandle<anyhow::Result<u64>> {
    let client = client.clone();
    tokio::spawn(async move {
        let producer = client.producer(TOPIC).digest(["region"]).build().await?;
        let mut number = 0;
        while !*stop.borrow() {
            producer.send(order(number)).await?.await?;
            number += 1;
        }
        Ok(number)
    })
}

async fn read_numbers(consumer: &mut Consumer, count: usize) -> anyhow::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    within(LIMIT, "all that the filter selects", async {
        while numbers.len() < count {
            let record = consumer.next().await?.context("the consumer was closed")?;
            let number = std::str::from_utf8(record.value())?.parse()?;
            ensure!(numbers.insert(number), "{number} came twice");
        }
        Ok(())
    })
    .await?;
    Ok(numbers)
}

fn wanted(of: u64) -> BTreeSet<u64> {
    (0..of).filter(|&number| is_eu(number)).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_filter_selects_across_a_killed_leader() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, partitions(2)).await?;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let publishing = publish(&client, stopped);
    let mut by_digest = client.consumer(TOPIC).filter(EU).build().await?;
    let mut anywhere = client.consumer(TOPIC).filter(EU).read_from(ReadFrom::Any).build().await?;
    // Header `n` is not in the digest.
    let mut by_client = client.consumer(TOPIC).filter("`n` != '1' or region ^= 'e'").build().await?;
    let mut seen = read_numbers(&mut by_digest, 20).await?;
    cluster.kill(cluster.leader_of(&client, TOPIC, 0).await?).await?;
    seen.append(&mut read_numbers(&mut by_digest, 20).await?);
    stop.send(true)?;
    let published = publishing.await??;
    let want = wanted(published);
    seen.append(&mut read_numbers(&mut by_digest, want.len() - seen.len()).await?);
    assert_eq!(seen, want);
    assert_eq!(read_numbers(&mut anywhere, want.len()).await?, want);
    assert_eq!(read_numbers(&mut by_client, want.len()).await?, want);
    assert_eq!(by_digest.filtered(), 0, "the broker sends no batch in which nothing can match");
    ensure!(by_client.filtered() > 0, "the client must filter on headers outside the digest");
    // The consumers' positions advance past all records, including those that were never sent.
    for consumer in [&mut by_digest, &mut anywhere] {
        within(LIMIT, "the end of the partitions", async {
            while consumer.positions().values().sum::<u64>() < published {
                ensure!(consumer.try_next()?.is_none(), "an unexpected record");
                tokio::task::yield_now().await;
            }
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn batches_without_a_match_are_not_sent() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { replicas: 1, ..partitions(1) }).await?;
    let producer = client.producer(TOPIC).digest(["region"]).build().await?;
    for number in 0..ONE_IN * 3 {
        producer.send(order(number)).await?.await?;
    }
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    let address = cluster.node(1)?.address.clone();
    let open = |filter: &str, credit| Open {
        topic_id: topic_id.clone(),
        partition: 0,
        from: Some(From::Earliest(true)),
        credit,
        filter: filter.to_owned(),
        ..Open::default()
    };
    let mut subscription = wire::subscribe(&address, open(EU, 1 << 20)).await?;
    let mut offsets = Vec::new();
    let mut passed = 0;
    loop {
        match subscription.next().await? {
            Event::Batches(batches) => {
                for batch in busbar_proto::batch::split(batches.batches) {
                    offsets.push(batch.map_err(|error| anyhow::anyhow!("{error}"))?.0.base_offset.get());
                }
            }
            Event::Passed(over) => passed = over.next_offset,
            Event::CaughtUp(_) => break,
            Event::Opened(_) => {}
            Event::Ended(error) => anyhow::bail!("{}: {}", error.reason, error.message),
        }
    }
    assert_eq!(offsets, [0, ONE_IN, 2 * ONE_IN]);
    assert_eq!(passed, 3 * ONE_IN, "the position advances to the end");
    // A progress event also costs credit, so a subscription without credit gets none.
    let mut low_credit = wire::subscribe(&address, open("region = 'none'", 1)).await?;
    ensure!(matches!(low_credit.next().await?, Event::Opened(_)));
    ensure!(matches!(low_credit.next().await?, Event::Passed(_)), "positive credit is enough for one");
    producer.send(order(1)).await?.await?;
    let silent = tokio::time::timeout(Duration::from_millis(500), low_credit.next()).await;
    ensure!(silent.is_err(), "sent without credit: {silent:?}");
    let mut broken = wire::subscribe(&address, open("region = eu", 1 << 20)).await?;
    let Event::Ended(error) = broken.next().await? else { anyhow::bail!("a filter without quotes was accepted") };
    assert_eq!(error.reason, "INVALID_ARGUMENT");
    ensure!(error.message.contains("character 10"), "{}", error.message);
    let refused = client.consumer(TOPIC).filter("region = eu").build().await.map(drop);
    let Err(ClientError::Filter(error)) = refused else { anyhow::bail!("{refused:?}") };
    assert_eq!(error.at(), 9);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_filtered_group_commits_past_skipped_records() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, partitions(2)).await?;
    let producer = client.producer(TOPIC).digest(["region"]).build().await?;
    let published = ONE_IN * 8;
    for number in 0..published {
        producer.send(order(number)).await?.await?;
    }
    let group = || client.group("eu").topics([TOPIC]).filter(EU);
    let mut consumer = group().build().await?;
    let mut seen = BTreeSet::new();
    while seen.len() < wanted(published).len() {
        let record =
            within(LIMIT, "a record", async { consumer.next().await?.context("the consumer was closed") }).await?;
        seen.insert(std::str::from_utf8(record.value())?.parse::<u64>()?);
        record.ack()?;
    }
    assert_eq!(seen, wanted(published));
    // Lag reaches zero, because filtered records count as done. The consumer must be polled to make that progress.
    within(LIMIT, "the group at the end", async {
        let mut done = 0;
        while done < published {
            ensure!(consumer.try_next()?.is_none(), "an unexpected record");
            let group = client.admin().describe_group("eu").await?;
            let committed = group.partitions.iter().filter_map(|partition| partition.committed.as_ref());
            done = committed.map(|committed| committed.offset).sum();
        }
        ensure!(done == published, "committed {done} of {published}");
        Ok(())
    })
    .await?;
    consumer.close().await?;
    let mut successor = group().build().await?;
    producer.send(order(published)).await?.await?;
    let record =
        within(LIMIT, "the next record", async { successor.next().await?.context("the consumer was closed") }).await?;
    assert_eq!(record.value().as_ref(), published.to_string().as_bytes());
    record.ack()?;
    successor.close().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn followers_serve_the_same_records_as_the_leader() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, partitions(1)).await?;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let publishing = publish(&client, stopped);
    let mut consumers = Vec::new();
    for _ in 0..6 {
        consumers.push(client.consumer(TOPIC).read_from(ReadFrom::Any).build().await?);
    }
    for consumer in &mut consumers {
        read_numbers(consumer, 50).await?;
    }
    // Consumers that read from a killed node continue on another replica.
    for victim in [1, 2] {
        cluster.kill(victim).await?;
        for consumer in &mut consumers {
            read_numbers(consumer, 50).await?;
        }
        cluster.restart(victim).await?;
        cluster.in_sync(&client, TOPIC).await?;
    }
    stop.send(true)?;
    let published = publishing.await??;
    for consumer in &mut consumers {
        let rest = published - 150;
        let last = read_numbers(consumer, rest as usize).await?.pop_last();
        assert_eq!(last, Some(published - 1));
        ensure!(consumer.try_next()?.is_none(), "more than was published");
    }
    let mut beyond = client.consumer(TOPIC).read_from(ReadFrom::Any).from(StartAt::Offset(published + 1_000));
    beyond = beyond.on_loss(busbar_client::OnLoss::Fail);
    let mut beyond = beyond.build().await?;
    let refused = within(LIMIT, "a refusal", async { Ok(beyond.next().await) }).await?;
    let error = refused.map(drop).err().context("an offset that does not exist was read")?;
    let busbar_client::ConsumeError::Refused { refusal, .. } = &error else { anyhow::bail!("{error}") };
    assert_eq!(refusal.reason, Reason::OffsetOutOfRange);
    cluster.finish().await
}
