//! A history far beyond the local limit is written while brokers and MinIO are killed, read in every way, and restored
//! into a new cluster from the bucket alone.
//!
//! One producer writes the partitions in turn and loses no record, so a record's content follows from its position.

use std::{collections::BTreeMap, ops::Range, process::Stdio};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Compression, Delivery, OnLoss, Producer, Record, StartAt};
use busbar_env::Buckets as _;
use busbar_tests::{
    cli::{Busbar, wait_for_output},
    http::Scrape,
    minio::{BUCKET_URL, Minio},
    process::{FAST_FAILOVER, KAFKA, ProcessCluster, SMALL_LOG},
    wait::{eventually, within},
};
use bytes::Bytes;
use tokio::process::Command;

use super::LIMIT;

const TOPIC: &str = "events";
const PARTITIONS: u32 = 2;
const VALUE_BYTES: usize = 32 << 10;
/// The offsets of each partition that are written during the kills: 96 MiB, or 24 times its local limit.
const HISTORY: u64 = 3072;
/// The end of each partition, after the outage.
const END: u64 = HISTORY + 10;
/// Where the Kafka group stops.
const COMMITTED: u64 = 1234;
/// Less than was written: the local limits, the journal with the two files that it may borrow, the lag of checkpoints,
/// and the state store.
const DISK_BYTES_MAX: u64 = (2 * 4 + 6 * 16 + 16 + 39) << 20;
const RARE_EVERY: usize = 500;
const SETTINGS: &[(&str, &str)] = &[
    ("listen.http_address", "127.0.0.1:0"),
    ("log.segment_bytes", "1MiB"),
    ("retention.check_interval_ms", "200"),
    ("kafka.initial_rebalance_delay_ms", "0"),
    ("remote.upload_within_ms", "1000"),
    ("remote.object_bytes", "4MiB"),
    ("remote.cache_bytes", "16MiB"),
];

async fn start(minio: &Minio, url: &str) -> anyhow::Result<ProcessCluster> {
    let settings = [SMALL_LOG, FAST_FAILOVER, KAFKA, SETTINGS, &[("remote.url", url)]].concat();
    ProcessCluster::start_custom(3, &settings, |node| {
        node.variables = minio.variables();
        Ok(())
    })
    .await
}

fn value(partition: u32, offset: u64) -> Vec<u8> {
    let mut value = format!("{partition}@{offset} ").repeat(VALUE_BYTES / 4).into_bytes();
    value.truncate(VALUE_BYTES);
    value
}

fn timestamp(offset: u64) -> i64 {
    1_700_000_000_000 + offset as i64
}

async fn send(producer: &Producer, offsets: Range<u64>) -> anyhow::Result<Vec<Delivery>> {
    let mut deliveries = Vec::new();
    for (offset, partition) in offsets.flat_map(|offset| (0..PARTITIONS).map(move |partition| (offset, partition))) {
        let kind = if offset.is_multiple_of(RARE_EVERY as u64) { "rare" } else { "common" };
        let record = Record::new(value(partition, offset)).header("kind", kind).timestamp_ms(timestamp(offset));
        deliveries.push(producer.send(record.partition(partition)).await?);
    }
    Ok(deliveries)
}

async fn acknowledged(deliveries: Vec<Delivery>) -> anyhow::Result<()> {
    for delivery in deliveries {
        delivery.await?;
    }
    Ok(())
}

/// Checks that a consumer gets exactly these offsets of each partition first.
async fn read(client: &Client, from: StartAt, filter: Option<&str>, offsets: Vec<u64>) -> anyhow::Result<()> {
    let builder = client.consumer(TOPIC).from(from).on_loss(OnLoss::Fail);
    let builder = filter.into_iter().fold(builder, |builder, filter| builder.filter(filter));
    within(LIMIT, &format!("reading from {from:?}"), async {
        let mut consumer = builder.build().await?;
        let mut expected = vec![offsets.iter(); PARTITIONS as usize];
        for _ in 0..offsets.len() * PARTITIONS as usize {
            let record = consumer.next().await?.context("the consumer was closed")?;
            let partition = record.partition();
            let offset = record.offset();
            ensure!(expected[partition as usize].next() == Some(&offset), "{partition}@{offset} is out of turn");
            let is_intact = *record.value() == value(partition, offset) && record.timestamp_ms() == timestamp(offset);
            ensure!(is_intact, "{partition}@{offset} has changed");
        }
        Ok(())
    })
    .await
}

/// Checks that a Kafka group that starts at `start` gets exactly these offsets. It commits their end.
async fn read_kafka(servers: &str, group: &str, start: &str, offsets: Range<u64>) -> anyhow::Result<()> {
    let mut command = Command::new("busbar-python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/kafka_range.py"));
    command.args([servers, group, TOPIC, start, &offsets.end.to_string()]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().context("can't run busbar-python: run .ci/deps")?;
    let printed = wait_for_output(child, "a Kafka consumer").await?.success()?.stdout;
    for partition in 0..PARTITIONS {
        let read = printed.lines().filter_map(|line| line.strip_prefix(&format!("{partition} ")));
        let expected = offsets.clone().map(|offset| format!("{offset} {partition}@{offset} {VALUE_BYTES}"));
        ensure!(read.eq(expected), "from {start}, partition {partition} is not {offsets:?}: {printed:.200}");
    }
    Ok(())
}

async fn search(cluster: &ProcessCluster, client: &Client) -> anyhow::Result<()> {
    read(client, StartAt::Earliest, Some("kind = 'rare'"), (0..END).step_by(RARE_EVERY).collect()).await?;
    read(client, StartAt::Time(timestamp(777)), Some("kind = 'rare'"), (1000..END).step_by(RARE_EVERY).collect())
        .await?;
    read_kafka(&cluster.kafka_servers(), "by-time", &format!("@{}", timestamp(777)), 777..800).await
}

/// Waits until a field of each partition's state in the bucket has reached `offset`.
async fn wait_for(cluster: &ProcessCluster, field: &str, offset: u64) -> anyhow::Result<()> {
    let busbar = Busbar::new(cluster.servers());
    eventually(LIMIT, &format!("{field} reaches {offset}"), || async {
        let topic = busbar.run(&["topic", "describe", TOPIC, "-o", "json"]).await?.success()?.json()?;
        let has_reached = |partition| topic["partitions"][partition]["remote"][field].as_u64() >= Some(offset);
        ensure!((0..PARTITIONS as usize).all(has_reached), "{topic}");
        Ok(())
    })
    .await
}

/// Each broker is killed with records in flight, and MinIO with the second.
async fn write_under_kills(cluster: &mut ProcessCluster, minio: &mut Minio, producer: &Producer) -> anyhow::Result<()> {
    let half = HISTORY / 6;
    for (id, start) in cluster.ids().into_iter().zip((0..).step_by(2 * half as usize)) {
        let mut deliveries = send(producer, start..start + half).await?;
        cluster.kill(id).await?;
        if id == 2 {
            minio.kill().await?;
        }
        deliveries.extend(send(producer, start + half..start + 2 * half).await?);
        acknowledged(deliveries).await?;
        cluster.restart(id).await?;
        if id == 2 {
            minio.restart().await?;
        }
    }
    // What is still in the journal stays, and after a failover most of that can belong to one partition.
    wait_for(cluster, "local_start", HISTORY / 2).await?;
    for id in cluster.ids() {
        eventually(LIMIT, &format!("node {id} frees disk space"), || async {
            let bytes = cluster.node(id)?.disk_bytes();
            ensure!(bytes < DISK_BYTES_MAX, "{} MiB are in use", bytes >> 20);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Readers of all records start during an outage, and end after it. A reset would fail them.
async fn read_through_an_outage(
    cluster: &ProcessCluster,
    minio: &mut Minio,
    producer: &Producer,
) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let servers = cluster.kafka_servers();
    minio.kill().await?;
    acknowledged(send(producer, HISTORY..END).await?).await?;
    read(&client, StartAt::Offset(HISTORY - 10), None, (HISTORY - 10..END).collect()).await?;
    let failed_gets = async || {
        let metrics = Scrape::of(&cluster.http_addresses()).await?;
        anyhow::Ok(metrics.sum("busbar_remote_request_errors_total{operation=\"get\"}"))
    };
    let before = failed_gets().await?;
    let outage = async {
        // Both readers have joined by then, and each partition's first download has failed several times.
        eventually(LIMIT, "the readers retry", || async {
            ensure!(!client.admin().describe_group("whole").await?.members.is_empty(), "the group is empty");
            ensure!(failed_gets().await? >= before + f64::from(4 * PARTITIONS), "too few downloads have failed");
            Ok(())
        })
        .await?;
        let mut sub = Busbar::new(cluster.servers()).start(&["sub", TOPIC, "--from", "earliest", "--count", "1"])?;
        sub.wait_for_stderr("these records are in the bucket, which is unavailable").await?;
        minio.restart().await?;
        sub.wait().await?.success().map(drop)
    };
    let native = read(&client, StartAt::Offset(0), None, (0..END).collect());
    tokio::try_join!(outage, native, read_kafka(&servers, "whole", "0", 0..END)).map(drop)
}

/// The length and checksum of each object under `url`.
async fn fingerprint(minio: &Minio, url: &str) -> anyhow::Result<BTreeMap<String, (usize, u32)>> {
    let bucket = minio.buckets().open(url)?;
    let mut objects = BTreeMap::<String, _>::new();
    for listed in bucket.list("", None).await?.collect_sorted().await? {
        let bytes: Bytes = bucket.get(&listed.name, u64::MAX).await?;
        objects.insert(listed.name, (bytes.len(), crc32c::crc32c(&bytes)));
    }
    Ok(objects)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO and Python"]
async fn it_outlives_kills_an_outage_and_the_loss_of_all_disks() -> anyhow::Result<()> {
    let mut minio = Minio::start().await?;
    let source = format!("{BUCKET_URL}/source");
    let mut cluster = start(&minio, &source).await?;
    let create = ["topic", "create", TOPIC, "--partitions", "2", "--remote", "--local-retention-bytes", "4MiB"];
    Busbar::new(cluster.servers()).text(&create).await?;
    let client = cluster.client().await?;
    let producer = client.producer(TOPIC).compression(Compression::None).delivery_timeout(LIMIT).build().await?;
    write_under_kills(&mut cluster, &mut minio, &producer).await?;
    read_through_an_outage(&cluster, &mut minio, &producer).await?;
    search(&cluster, &client).await?;

    read_kafka(&cluster.kafka_servers(), "billing", "0", 0..COMMITTED).await?;
    wait_for(&cluster, "uploaded_end", END).await?;
    eventually(LIMIT, "the group's offsets are in the bucket", || async {
        let lags = Scrape::of(&cluster.http_addresses()).await?.values("busbar_remote_backup_lag_seconds");
        ensure!(!lags.is_empty(), "no lag is reported");
        ensure!(lags.iter().all(|lag| *lag == 0.0), "a lag is not 0: {lags:?}");
        Ok(())
    })
    .await?;
    cluster.kill_all().await?;
    // This deletes the data directories.
    cluster.finish().await?;
    let before = fingerprint(&minio, &source).await?;

    let cluster = start(&minio, &format!("{BUCKET_URL}/restored")).await?;
    Busbar::new(cluster.servers()).text(&["restore", &source]).await?;
    let client = cluster.client().await?;
    read(&client, StartAt::Earliest, None, (0..END).collect()).await?;
    search(&cluster, &client).await?;
    read_kafka(&cluster.kafka_servers(), "billing", "committed", COMMITTED..END).await?;
    acknowledged(send(&client.producer(TOPIC).build().await?, END..END + 1).await?).await?;
    read(&client, StartAt::Offset(END - 1), None, vec![END - 1, END]).await?;
    wait_for(&cluster, "uploaded_end", END + 1).await?;
    cluster.finish().await?;
    ensure!(fingerprint(&minio, &source).await? == before, "the restore has changed the source's objects");
    Ok(())
}
