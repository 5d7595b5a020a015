//! `busbar dlq` as scripts use it, and interrupted replays. Each dead letter returns to its source topic exactly once,
//! and is not replayed again unless that is requested.

mod changes;
mod settled;

use std::{
    collections::BTreeMap,
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use anyhow::{Context, ensure};
use busbar_client::{Client, DeadLetterError, DeadLetterFilter, Record, StartAt, TopicOptions};
use busbar_tests::{
    cli::{CommandOutput, run},
    process::ProcessCluster,
    topic,
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

struct Busbar(String);

impl Busbar {
    async fn ran(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        run(&[&["dlq"], arguments, &["--server", &self.0]].concat()).await
    }

    async fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        self.ran(&[arguments, &["-o", "json"]].concat()).await?.success()?.json()
    }
}

/// Reads a whole topic. Returns, by partition, each value with its replay headers.
async fn stored(client: &Client, topic: &str) -> anyhow::Result<BTreeMap<u32, Vec<(String, Vec<String>)>>> {
    let mut all = BTreeMap::new();
    for state in topic::partitions(client, topic).await? {
        let builder = client.consumer(topic).partitions([state.partition]).from(StartAt::Earliest);
        let mut consumer = builder.build().await?;
        let records: &mut Vec<_> = all.entry(state.partition).or_default();
        while (records.len() as u64) < state.high_watermark {
            let record = tokio::time::timeout(LIMIT, consumer.next()).await.context("no record")??;
            let record = record.context("the consumer was closed")?;
            let count = |wanted: &str| record.headers().filter(|(name, _)| *name == wanted).count();
            assert_eq!(count("busbar-dlq-replayed-id"), count("busbar-dlq-replayed"));
            let replays = record.headers().filter(|(name, _)| *name == "busbar-dlq-replayed");
            let replays = replays.map(|(_, location)| String::from_utf8_lossy(location).into_owned()).collect();
            ensure!(record.header("busbar-dlq-reason").is_none(), "a replay kept the dead-letter headers");
            records.push((String::from_utf8_lossy(record.value()).into_owned(), replays));
        }
    }
    Ok(all)
}

/// Publishes four orders and has group `billing` reject them.
async fn reject_orders(client: &Client) -> anyhow::Result<()> {
    let producer = client.producer("orders").build().await?;
    for number in 0..4 {
        let record = Record::new(format!("order {number}")).key(format!("customer-{number}")).header("region", "eu");
        producer.send(record).await?.await?;
    }
    producer.close().await?;
    let mut consumer = client.group("billing").topics(["orders"]).build().await?;
    for _ in 0..4 {
        let record = tokio::time::timeout(LIMIT, consumer.next())
            .await
            .context("no record")??
            .context("the consumer was closed")?;
        record.reject("not an amount")?;
    }
    consumer.close().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_listed_shown_and_replayed_once() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("orders", TopicOptions { partitions: 4, ..TopicOptions::default() }).await?;
    reject_orders(&client).await?;
    let before = stored(&client, "orders").await?;
    let busbar = Busbar(cluster.servers());

    let listed = busbar.json(&["list"]).await?;
    let topic = &listed["topics"][0];
    assert_eq!((&topic["topic"], &topic["letters"], &topic["replayed"]), (&json!("orders.dlq"), &json!(4), &json!(0)));
    assert_eq!((&topic["groups"][0]["group"], &topic["groups"][0]["topic"]), (&json!("billing"), &json!("orders")));
    ensure!(busbar.ran(&["list"]).await?.success()?.stdout.contains("billing"));

    let shown = busbar.ran(&["show", "orders.dlq", "-o", "json"]).await?.success()?.json_lines()?;
    assert_eq!(shown.len(), 4);
    let metadata = &shown[0]["story"];
    assert_eq!(&shown[0]["metadata"], metadata);
    assert_eq!((&metadata["reason"], &metadata["group"]), (&json!("not an amount"), &json!("billing")));
    assert_eq!(shown[0]["headers"], json!([{ "name": "region", "value": "eu" }]));
    let one = busbar.ran(&["show", "orders.dlq", "-n", "1"]).await?.success()?.stdout;
    ensure!(one.contains("given up by group billing after 1 delivery: not an amount"));
    ensure!(one.contains("header region: eu"));
    ensure!(busbar.ran(&["show", "orders.dlq", "--group", "other"]).await?.success()?.stdout.is_empty());

    let dry = busbar.json(&["replay", "orders.dlq", "--dry-run"]).await?;
    assert_eq!((&dry["replayed"], &dry["dry_run"]), (&json!(4), &json!(true)));
    // Replay one dead letter, then the rest; a third replay finds nothing.
    let partition = shown[0]["partition"].to_string();
    let offset = shown[0]["offset"].to_string();
    let location = ["replay", "orders.dlq", "--republish", "--partition", &partition, "--offset", &offset];
    assert_eq!(busbar.json(&location).await?["replayed"], json!(1));
    let refused = busbar.ran(&location).await?;
    ensure!(refused.code == Some(1), "exit code is not 1: {refused:?}");
    ensure!(refused.stderr.contains("--all"), "no \"--all\" in: {refused:?}");
    let rest = busbar.json(&["replay", "orders.dlq", "--republish", "--from-topic", "orders"]).await?;
    assert_eq!(rest["to"], json!([{ "topic": "orders", "letters": 3 }]));
    assert_eq!(busbar.json(&["replay", "orders.dlq"]).await?["replayed"], json!(0));
    assert_eq!(busbar.json(&["list"]).await?["topics"][0]["replayed"], json!(4));
    ensure!(busbar.ran(&["show", "orders.dlq", "--waiting"]).await?.success()?.stdout.is_empty());

    // Each record is back in its original partition, once.
    let after = stored(&client, "orders").await?;
    for (partition, records) in &before {
        let again: Vec<_> = after[partition][records.len()..].iter().map(|(value, _)| value).collect();
        let first: Vec<_> = records.iter().map(|(value, _)| value).collect();
        assert!(again.len() == first.len(), "{after:?}");
        assert!(first.iter().all(|value| again.contains(value)), "{after:?}");
        ensure!(after[partition][records.len()..].iter().all(|(_, replays)| replays.len() == 1), "{after:?}");
    }
    client.admin().create_topic("archive", TopicOptions::default()).await?;
    let elsewhere = busbar.json(&["replay", "orders.dlq", "--all", "--to", "archive"]).await?;
    assert_eq!(elsewhere["to"], json!([{ "topic": "archive", "letters": 4 }]));
    assert_eq!(stored(&client, "archive").await?[&0].len(), 4);

    // The replay journal of a deleted topic does not apply to a new topic of the same name.
    client.admin().delete_topic("orders.dlq").await?;
    client.admin().create_topic("orders.dlq", TopicOptions::default()).await?;
    cluster.caught_up(&client, "orders.dlq").await?;
    let producer = client.producer("orders.dlq").build().await?;
    producer.send(letter(0, 0)).await?.await?;
    producer.close().await?;
    assert_eq!(busbar.json(&["list"]).await?["topics"][0]["replayed"], json!(0));
    assert_eq!(busbar.json(&["replay", "orders.dlq"]).await?["replayed"], json!(1));
    let unknown = busbar.ran(&["replay", "order.dlq"]).await?;
    ensure!(unknown.code == Some(1), "exit code is not 1: {unknown:?}");
    ensure!(unknown.stderr.contains("orders.dlq"), "no \"orders.dlq\" in: {unknown:?}");
    cluster.finish().await
}

/// Polls the future at most `steps` times and then drops it.
async fn crash_after<T>(steps: u64, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut left = steps;
    poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        future.as_mut().poll(cx).map(Some)
    })
    .await
}

/// A dead letter as a group writes it.
fn letter(number: u64, partition: u32) -> Record {
    let metadata = [
        ("group", "billing".to_owned()),
        ("topic", "orders".to_owned()),
        ("partition", (number % 2).to_string()),
        ("offset", number.to_string()),
        ("reason", "not an amount".to_owned()),
    ];
    let letter = Record::new(number.to_string()).partition(partition);
    metadata.into_iter().fold(letter, |letter, (name, value)| letter.header(format!("busbar-dlq-{name}"), value))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_replay_resumes_without_duplicates() -> anyhow::Result<()> {
    const LETTERS: u64 = 4_000;
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    for topic in ["orders", "orders.dlq"] {
        client.admin().create_topic(topic, TopicOptions { partitions: 2, replicas: 1, ..Default::default() }).await?;
    }
    let producer = client.producer("orders.dlq").build().await?;
    drop(producer.send(Record::new("no letter").partition(0)).await?);
    for number in 0..LETTERS {
        drop(producer.send(letter(number, (number / 4 % 2) as u32)).await?);
    }
    producer.close().await?;

    let dead = client.dead_letters("orders.dlq");
    let dead_once = dead.clone();
    let replay = || dead.republish(DeadLetterFilter::pending());
    let mut replayed = 0;
    let mut taken_up = 0;
    let mut crashes = 0;
    let mut steps = 1;
    let report = loop {
        match crash_after(steps, replay()).await {
            None => crashes += 1,
            Some(report) => break report?,
        }
        steps += 1 + steps / 12;
    };
    replayed += report.replayed();
    taken_up += report.taken_up;
    assert_eq!(report.others, 1, "other records are not replayed");
    eprintln!("{crashes} crashes; the last replay: {replayed} letters, {taken_up} resumed");
    assert_eq!(replay().await?.replayed(), 0);

    let all = stored(&client, "orders").await?;
    let mut numbers = Vec::new();
    for (partition, records) in &all {
        for (value, replays) in records {
            let number: u64 = value.parse()?;
            ensure!(number % 2 == u64::from(*partition), "letter {number} is in partition {partition}");
            ensure!(replays.len() == 1, "{replays:?}");
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (0..LETTERS).collect::<Vec<_>>());

    // A replay may run on any thread.
    assert_eq!(
        tokio::spawn(async move { dead_once.republish(DeadLetterFilter::pending()).await }).await??.replayed(),
        0
    );

    // A second replay fences one that is in progress, which then fails.
    let again = || dead.republish(DeadLetterFilter::all());
    let mut older = pin!(again());
    while topic::stored(&client, "orders").await? == LETTERS {
        let ended = crash_after(5, older.as_mut()).await;
        ensure!(ended.is_none(), "too quick: {ended:?}");
    }
    let newer = again().await?;
    let older = older.await;
    ensure!(matches!(older, Err(DeadLetterError::Fenced { .. })), "{older:?}");
    ensure!(newer.replayed() >= LETTERS, "{newer:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_selected_and_discarded_with_an_audit_record() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let client = cluster.client().await?;
    for (name, partitions) in [("orders", 1), ("wide", 2)] {
        client.admin().create_topic(name, TopicOptions { partitions, ..TopicOptions::default() }).await?;
    }
    reject_orders(&client).await?;
    let busbar = Busbar(cluster.servers());

    for (line, code, notice) in [
        ("discard wide --offset 0", 2, "needs --partition"),
        ("discard orders.dlq --reason=", 2, "--reason"),
        ("discard orders.dlq --offset 9", 1, "no dead letter waits"),
        ("discard orders.dlq --reason timeout", 0, "no dead letter matches"),
        ("replay orders.dlq --from-topic wide", 0, "no dead letter matches"),
        ("discard orders", 0, "not dead letters"),
        ("show orders.dlq --partition 1", 0, "selects nothing"),
        ("show orders.dlq -n 3", 0, "-n prints more"),
        ("replay orders.dlq --to orders.dlq --dry-run", 0, "itself"),
    ] {
        let output = busbar.ran(&line.split(' ').collect::<Vec<_>>()).await?;
        assert_eq!(output.code, Some(code), "{line}: {output:?}");
        assert!(output.stderr.contains(notice), "{line}: {output:?}");
    }

    assert_eq!(busbar.json(&["replay", "orders.dlq", "--offset", "1"]).await?["replayed"], 1);
    assert_eq!(busbar.json(&["discard", "orders.dlq", "--dry-run"]).await?["discarded"], 3);
    assert_eq!(busbar.json(&["discard", "orders.dlq", "--reason", "amount"]).await?["discarded"], 3);
    assert_eq!(busbar.json(&["replay", "orders.dlq"]).await?["replayed"], 0);
    assert_eq!(busbar.json(&["replay", "orders.dlq", "--all", "--offset", "0"]).await?["replayed"], 1);
    assert_eq!(busbar.json(&["list"]).await?["topics"][0]["discarded"], 2);

    busbar_tests::wait::eventually(LIMIT, "one audit record", || async {
        let mut records = 0;
        for id in cluster.ids() {
            records += cluster.node(id)?.log().matches("orders.dlq letters=3").count();
        }
        ensure!(records == 1, "{records} audit records");
        Ok(())
    })
    .await?;

    // A copy of the journal's first entry, without the end marker, is what an interrupted replay leaves.
    let (entry, _) = stored(&client, "orders.dlq.replays").await?[&0][0].clone();
    let journal = client.producer("orders.dlq.replays").build().await?;
    journal.send(Record::new(entry)).await?.await?;
    journal.close().await?;
    let refused = client.dead_letters("orders.dlq").discard(DeadLetterFilter::pending()).await;
    assert!(matches!(refused, Err(DeadLetterError::Unfinished { .. })), "{refused:?}");
    cluster.finish().await
}
