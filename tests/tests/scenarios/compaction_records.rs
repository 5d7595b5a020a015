//! Compaction of single records on real nodes: one record remains of each key, whichever client wrote it, and every
//! kind of consumer reads the thinned batches.

use std::{collections::BTreeMap, process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use busbar_client::{Cleanup, Client, Record, StartAt, TopicOptions};
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    v1::{subscribe_request, subscribe_response::Event},
};
use busbar_tests::{
    cli::wait_for_output,
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
    wire,
};
use bytes::Bytes;
use serde_json::{Value, json};

const TOPIC: &str = "states";
const LIMIT: Duration = Duration::from_secs(120);
/// Erasure seals the open segments, so that even a few records are compacted.
const SETTINGS: &[(&str, &str)] = &[
    ("retention.erase_within_ms", "2000"),
    ("compaction.check_interval_ms", "200"),
    ("compaction.delete_retention_ms", "500"),
];

/// An offset, a key, and a value unless the record is a tombstone.
type Row = (u64, String, Option<String>);

fn row(offset: u64, key: Option<&Bytes>, value: Option<&Bytes>) -> Row {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    (offset, key.map(text).unwrap_or_default(), value.map(text))
}

/// The newest record of each key that is not deleted.
fn compacted(written: &[Row]) -> Vec<Row> {
    let newest: BTreeMap<_, _> = written.iter().map(|row| (&row.1, row)).collect();
    let mut left: Vec<Row> = newest.into_values().filter(|row| row.2.is_some()).cloned().collect();
    left.sort();
    left
}

async fn create_topic(client: &Client, replicas: u32) -> anyhow::Result<()> {
    let options = TopicOptions { cleanup: Cleanup::Compact, replicas, ..TopicOptions::default() };
    client.admin().create_topic(TOPIC, options).await?;
    Ok(())
}

/// Reads a node's replica up to `end` with the checks of release 0.1.0: no gap in a batch, and none unannounced.
async fn read_as_old_consumer(address: &str, topic_id: &Bytes, end: u64) -> anyhow::Result<Vec<Row>> {
    let open = subscribe_request::Open {
        topic_id: topic_id.clone(),
        credit: 1 << 40,
        any_replica: true,
        ..Default::default()
    };
    let mut subscription = wire::subscribe(address, open).await?;
    let mut next = 0;
    let mut rows = Vec::new();
    while next < end {
        match subscription.next().await? {
            Event::Batches(batches) => {
                for found in batch::split(batches.batches) {
                    let (header, batch) = found?;
                    assert_eq!(batch::verify(&batch, usize::MAX), Ok(header));
                    assert_eq!(header.base_offset.get(), next);
                    next = header.next_offset().get();
                    for record in batch::records(batch)? {
                        let record = record?;
                        rows.push(row(record.offset.get(), record.key.as_ref(), record.value.as_ref()));
                    }
                }
            }
            Event::Passed(passed) => next = passed.next_offset,
            Event::Ended(error) => bail!("{error:?}"),
            Event::Opened(_) | Event::CaughtUp(_) => {}
        }
    }
    Ok(rows)
}

async fn wait_until_compacted(cluster: &ProcessCluster, client: &Client, written: &[Row]) -> anyhow::Result<()> {
    let topic_id = wire::topic_id(client, TOPIC).await?;
    let want = compacted(written);
    let end = written.last().context("nothing was written")?.0 + 1;
    for id in cluster.ids() {
        eventually(LIMIT, &format!("node {id} has one record of each key"), || async {
            let left = read_as_old_consumer(&cluster.node(id)?.address, &topic_id, end).await?;
            ensure!(left == want, "it has {} records, not {}", left.len(), want.len());
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Reads `count` records with the native consumer. Also returns how many have a header with a null value.
async fn consume(client: &Client, count: usize) -> anyhow::Result<(Vec<Row>, usize)> {
    let mut consumer = client.consumer(TOPIC).from(StartAt::Earliest).build().await?;
    let mut rows = Vec::new();
    let mut null_headers = 0;
    while rows.len() < count {
        let record = within(LIMIT, "a record", async { consumer.next().await?.context("closed") }).await?;
        rows.push(row(record.offset(), record.key(), (!record.is_null()).then(|| record.value())));
        null_headers += usize::from(record.nullable_headers().any(|(_, value)| value.is_none()));
    }
    Ok((rows, null_headers))
}

/// A group must commit past the records that were removed from the end of the last batch.
async fn a_group_reaches_the_end(client: &Client, want: &[Row]) -> anyhow::Result<()> {
    let end = topic::end(client, TOPIC, 0).await?;
    let mut member = client.group("readers").topics([TOPIC]).build().await?;
    let mut offsets = std::collections::BTreeSet::new();
    let read = async {
        loop {
            let record = member.next().await?.context("closed")?;
            offsets.insert(record.offset());
            record.ack()?;
        }
    };
    let committed = eventually(LIMIT, "the group has no lag", || async {
        let group = client.admin().describe_group("readers").await?;
        let committed = group.partitions.iter().find_map(|partition| partition.committed.as_ref());
        ensure!(committed.is_some_and(|committed| committed.offset == end), "{committed:?} of {end}");
        Ok(())
    });
    tokio::select! {
        failed = read => return failed,
        committed = committed => committed?,
    }
    ensure!(offsets.into_iter().eq(want.iter().map(|row| row.0)));
    Ok(member.close().await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn one_record_of_each_key_remains_on_every_replica() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, SETTINGS).await?;
    let client = cluster.client().await?;
    create_topic(&client, 3).await?;
    let producer = client.producer(TOPIC).build().await?;
    let mut sent = Vec::new();
    for number in 0..100 {
        let key = format!("native-{}", number * number % 41);
        let value = number.to_string();
        sent.push((producer.send(Record::new(value.clone()).key(key.clone())).await?, key, value));
    }
    let mut written = Vec::new();
    for (delivery, key, value) in sent {
        written.push((delivery.await?.offset, key, Some(value)));
    }
    // One large batch without a key digest. It ends with a tombstone.
    let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Zstd, ..BatchOptions::default() });
    let updates = (0..5_000_u64).map(|n| (format!("wire-{}", n * n % 997), (n % 5 > 0).then(|| n.to_string())));
    for (offset, (key, value)) in (100..).zip(updates.chain([("native-1".to_owned(), None)])) {
        builder.push(1_000, Some(key.as_bytes()), value.as_deref().map(str::as_bytes), NO_HEADERS)?;
        written.push((offset, key, value));
    }
    let id = ProducerId::new(1 << 40);
    let epoch = ProducerEpoch::new(0);
    let batch = builder.build(ProducerState { id, epoch, sequence: Sequence::new(0) });
    let topic_id = wire::topic_id(&client, TOPIC).await?;
    let store = async |cluster: &ProcessCluster| {
        let stored = eventually(LIMIT, "the batch is stored", || async {
            let leader = cluster.node(cluster.leader_of(&client, TOPIC, 0).await?)?;
            wire::store(&leader.address, &topic_id, 0, batch.clone()).await
        });
        stored.await
    };
    assert_eq!(store(&cluster).await?.0, 100);

    wait_until_compacted(&cluster, &client, &written).await?;
    cluster.kill_all().await?;
    cluster.restart_all().await?;
    assert_eq!(store(&cluster).await?, (100, true), "the thinned batch is still a duplicate");
    let want = compacted(&written);
    assert_eq!(consume(&client, want.len()).await?.0, want);
    a_group_reaches_the_end(&client, &want).await?;
    cluster.finish().await
}

async fn confluent_kafka(cluster: &ProcessCluster, action: &str) -> anyhow::Result<Value> {
    let mut command = tokio::process::Command::new("busbar-python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/compacted_topic.py"));
    command.args([&cluster.kafka_servers(), TOPIC, action]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().context("can't run busbar-python: run .ci/deps")?;
    wait_for_output(child, "compacted_topic.py").await?.success()?.json()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn a_kafka_client_writes_and_reads_a_compacted_topic_in_every_codec() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, SETTINGS).await?;
    let client = cluster.client().await?;
    create_topic(&client, 1).await?;
    cluster.leader_of(&client, TOPIC, 0).await?;
    let produced = confluent_kafka(&cluster, "write").await?;
    assert_eq!(produced["keyless"], "INVALID_RECORD");
    let written: Vec<Row> = serde_json::from_value(produced["records"].clone())?;
    wait_until_compacted(&cluster, &client, &written).await?;

    let want = compacted(&written);
    assert_eq!(consume(&client, want.len()).await?, (want.clone(), want.len()));
    let read = confluent_kafka(&cluster, "read").await?;
    assert_eq!(read["records"], json!(want));
    // Each record has the timestamp 1,000 plus its offset. The first and the last record are removed.
    let first = want.first().context("no record")?.0;
    let last = want.last().context("no record")?.0;
    assert!(first > 0);
    assert!(last + 1 < written.len() as u64);
    assert_eq!(read["at_time_zero"], json!([first, 1_000 + first]));
    assert_eq!(read["max_timestamp"], json!([last, 1_000 + last]));
    cluster.finish().await
}
