//! Lists and pages in plain JSON, and compression.

use std::io::Read as _;

use anyhow::Context as _;
use busbar_client::{Record, StartAt, TopicOptions};
use busbar_tests::{
    http::{HTTP_PORT, Scrape},
    process::ProcessCluster,
    wait::{eventually, within},
};
use flate2::read::{GzDecoder, GzEncoder};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{JSON_LINES, LIMIT, RECORDS, numbered, numbers, prepare};

const BATCH: &str = "/v1/topics/t/batch";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn pages_have_each_record_once_and_a_limited_size() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (_client, nodes) = prepare(&cluster, 10).await?;
    let node = &nodes[0];
    let after = async |page: &Value| {
        let cursor = page["cursor"].as_str().unwrap_or_default();
        node.get(&format!("{BATCH}?cursor={cursor}"), &[]).await?.json()
    };
    let mut spread: Vec<Value> = numbered(0..250).lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for (number, record) in spread.iter_mut().enumerate() {
        record["partition"] = json!(number % 10);
    }
    node.post(BATCH, &[], json!(spread).to_string()).await?.json()?;

    let mut page = Value::Null;
    let mut records = Vec::new();
    for has_more in [true, true, false, false] {
        page = after(&page).await?;
        assert_eq!(page["more"], has_more);
        records.extend_from_slice(page["records"].as_array().context("no records")?);
    }
    assert_eq!(numbers(&records), Vec::from_iter(0..250));

    // Single records from a backlog do not all come from the first eight partitions, which are read together.
    let mut single = Value::Null;
    let mut highest = 0;
    for _ in 0..24 {
        let cursor = single["cursor"].as_str().unwrap_or_default();
        single = node.get(&format!("{BATCH}?limit=1&cursor={cursor}"), &[]).await?.json()?;
        highest = single["records"][0]["partition"].as_u64().context("no record")?;
        if highest >= 8 {
            break;
        }
    }
    assert!(highest >= 8);

    let large = json!({"records": vec![json!({"value": "a".repeat(900_000)}); 6]});
    node.post(BATCH, &[], large.to_string()).await?.json()?;
    for count in [5, 1] {
        page = after(&page).await?;
        assert_eq!(page["records"].as_array().map(Vec::len), Some(count));
    }

    for query in ["until=never", "limit=0", "cursor=x"] {
        node.get(&format!("{BATCH}?{query}"), &[]).await?.problem(400, "INVALID_ARGUMENT")?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_read_of_one_record_fetches_no_other() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (client, nodes) = prepare(&cluster, 4).await?;
    let producer = client.producer("t").build().await?;
    for partition in 0..4 {
        // The records of an idempotent list are one batch.
        let records = vec![json!({"value": "v".repeat(1000), "partition": partition}); 20];
        nodes[0].post(BATCH, &[&format!("Idempotency-Key: {partition}")], json!(records).to_string()).await?.json()?;
        producer.send_and_wait(Record::new("v").partition(partition)).await?;
    }

    assert_eq!(nodes[0].get(&format!("{RECORDS}?limit=1&from=7"), &[]).await?.lines()?[0]["offset"], 7);
    let page = nodes[0].get(&format!("{BATCH}?limit=1"), &[]).await?.json()?;
    assert_eq!(page["records"].as_array().map(Vec::len), Some(1));
    let scrape = Scrape::of(&cluster.http_addresses()).await?;
    // On a busy machine a read gives up its first pass, and fetches the record again.
    let fetched = scrape.sum("busbar_read_records_total");
    assert!((2.0..=6.0).contains(&fetched), "{fetched}");
    cluster.finish().await
}

/// Each read here follows another at once, so the node has a recent description of the topic, which is out of date.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_page_sees_what_has_changed_since_the_previous_one() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];
    let page = async |query: &str| node.get(&format!("{BATCH}?{query}"), &[]).await;
    let values = |page: &Value| numbers(page["records"].as_array().into_iter().flatten());

    // The marker of each transaction takes an offset, so the old end seems to leave enough for the second page.
    for number in 0..3 {
        node.post(&format!("{RECORDS}?atomic=true"), &[JSON_LINES], numbered(number..number + 1)).await?.json()?;
    }
    let all_readable = || async {
        anyhow::ensure!(values(&page("").await?.json()?) == [0, 1, 2], "a transaction is still open");
        Ok(())
    };
    eventually(LIMIT, "the transactions have ended", all_readable).await?;
    let first = page("limit=1").await?.json()?;
    let cursor = first["cursor"].as_str().context("no cursor")?;
    node.post(RECORDS, &[JSON_LINES], numbered(3..9)).await?.json()?;
    let second = page(&format!("limit=3&cursor={cursor}")).await?.json()?;
    assert_eq!(values(&second), [1, 2, 3]);
    assert_eq!(second["more"], true);

    client.admin().trim_topic("t", StartAt::Offset(4)).run().await?;
    page(&format!("limit=1&cursor={cursor}")).await?.problem(409, "OFFSET_OUT_OF_RANGE")?;

    let cursor = second["cursor"].as_str().context("no cursor")?;
    assert_eq!(values(&page(&format!("limit=1&cursor={cursor}")).await?.json()?), [4]);
    client.admin().delete_topic("t").await?;
    client.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    node.post(RECORDS, &[JSON_LINES], numbered(20..40)).await?.json()?;
    page(&format!("limit=1&cursor={cursor}")).await?.problem(409, "OFFSET_OUT_OF_RANGE")?;
    let last = page("limit=1&from=7").await?.json()?;
    assert_eq!(values(&last), [27]);

    // This is the cursor that another node gives after it has read a record of a new partition.
    client.admin().grow_topic("t", 2).await?;
    node.post(RECORDS, &["Busbar-Partition: 1"], "50").await?.json()?;
    let cursor = format!("{},1", last["cursor"].as_str().context("no cursor")?);
    let next = page(&format!("limit=1&cursor={cursor}")).await?.json()?;
    assert_eq!(values(&next), [28]);
    assert!(next["cursor"].as_str().is_some_and(|cursor| cursor.ends_with(",9,1")), "{next}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_body_and_a_read_that_ends_may_be_compressed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (_client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];

    let mut body = Vec::new();
    GzEncoder::new(numbered(0..1000).as_bytes(), Default::default()).read_to_end(&mut body)?;
    node.post(RECORDS, &[JSON_LINES, "Content-Encoding: gzip"], body).await?.json()?;
    let plain = node.get(RECORDS, &[]).await?;
    assert_eq!(numbers(&plain.lines()?), Vec::from_iter(0..1000));

    let mut stream = TcpStream::connect(cluster.node(1)?.http_address()?).await?;
    stream.write_all(format!("GET {RECORDS} HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n").as_bytes()).await?;
    let mut response = Vec::new();
    within(LIMIT, "the response", async { Ok(stream.read_to_end(&mut response).await?) }).await?;
    let head_end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").context("no head")?;
    assert_eq!(std::io::read_to_string(GzDecoder::new(&response[head_end + 4..]))?, plain.body);

    assert_eq!(node.events(RECORDS, &["Accept-Encoding: gzip"])?.next().await?.name, "start");
    cluster.finish().await
}
