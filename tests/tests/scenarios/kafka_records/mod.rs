//! Records over Kafka's protocol, with raw requests, so that each response is seen exactly. Most tests use one node,
//! whose leadership can't move.

mod failover;
mod faults;
mod fetch;
mod large;
mod limits;
mod produce;
mod racks;
mod sequences;
mod splits;
mod timestamps;
mod transactions;

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::TopicOptions;
use busbar_kafka::{
    ErrorCode, Uuid,
    messages::{fetch::*, metadata::*, produce::*},
};
use busbar_proto::batch;
use busbar_tests::{kafka::KafkaClient, process::ProcessCluster, wait::eventually};
use bytes::Bytes;

const LIMIT: Duration = Duration::from_secs(60);
const TOPIC: &str = "orders";
/// The newest versions that name topics by name.
const PRODUCE: i16 = 12;
const FETCH: i16 = 12;
/// A wait that outlasts the test client's patience.
const FOREVER_MS: i32 = 600_000;

/// Starts one node with [`TOPIC`], and connects to it once it serves all partitions.
async fn single_node(
    settings: &[(&str, &str)],
    options: TopicOptions,
) -> anyhow::Result<(ProcessCluster, KafkaClient)> {
    let cluster = ProcessCluster::start_kafka(1, settings).await?;
    let partitions = options.partitions.cast_signed();
    cluster.client().await?.admin().create_topic(TOPIC, options).await?;
    until_served(&cluster, partitions).await?;

    // A node closes a connection without a first request, and a slow test may take long to make one.
    let mut client = connect(&cluster).await?;
    describe(&mut client).await?;
    Ok((cluster, client))
}

async fn until_served(cluster: &ProcessCluster, partitions: i32) -> anyhow::Result<()> {
    eventually(LIMIT, "all partitions are served", || async {
        let mut client = connect(cluster).await?;
        let request = fetch_request((0..partitions).map(|partition| (partition, 0)));
        let served = parts(client.call(FETCH, request).await?);
        ensure!(served.iter().all(|part| part.error_code.is_ok()), "{served:?}");
        ensure!(describe(&mut client).await?.partitions.iter().all(|part| part.error_code.is_ok()), "no leader");
        Ok(())
    })
    .await
}

fn partitions(partitions: u32) -> TopicOptions {
    TopicOptions { partitions, replicas: 1, ..TopicOptions::default() }
}

async fn connect(cluster: &ProcessCluster) -> anyhow::Result<KafkaClient> {
    KafkaClient::connect(cluster.node(1)?.kafka_address()?).await
}

fn metadata_request(name: &str, allow_auto_topic_creation: bool) -> MetadataRequest {
    let topics = Some(vec![MetadataRequestTopic { name: Some(name.to_owned()), topic_id: Uuid::ZERO }]);
    MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() }
}

async fn describe(client: &mut KafkaClient) -> anyhow::Result<MetadataResponseTopic> {
    client.call(12, metadata_request(TOPIC, false)).await?.topics.pop().context("no topic")
}

fn produce_request(index: i32, batch: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch.into()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: FOREVER_MS, topic_data }
}

/// The code and the base offset of a response for one partition.
fn outcome(response: &ProduceResponse) -> (ErrorCode, i64) {
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code, partition.base_offset)
}

async fn produce(client: &mut KafkaClient, partition: i32, batch: Bytes) -> anyhow::Result<(ErrorCode, i64)> {
    Ok(outcome(&client.call(PRODUCE, produce_request(partition, batch)).await?))
}

/// A request that does not wait, for these partitions and offsets.
fn fetch_request(positions: impl IntoIterator<Item = (i32, i64)>) -> FetchRequest {
    let wanted = |(partition, fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    let partitions = positions.into_iter().map(wanted).collect();
    let topics = vec![FetchTopic { topic: TOPIC.to_owned(), partitions, ..Default::default() }];
    FetchRequest { min_bytes: 1, topics, ..Default::default() }
}

fn parts(response: FetchResponse) -> Vec<PartitionData> {
    response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// The response for one partition.
async fn fetch(client: &mut KafkaClient, request: FetchRequest) -> anyhow::Result<PartitionData> {
    parts(client.call(FETCH, request).await?).pop().context("no partition")
}

fn batches(part: &PartitionData) -> anyhow::Result<Vec<(batch::BatchHeader, Bytes)>> {
    let records = part.records.clone().context("records must never be null")?;
    Ok(batch::split(records.into_bytes()).collect::<Result<_, _>>()?)
}

fn values(part: &PartitionData) -> anyhow::Result<Vec<String>> {
    let mut values = Vec::new();
    for (_, batch) in batches(part)? {
        batch::verify_stored(&batch)?;
        for record in batch::records(batch)? {
            values.push(String::from_utf8(record?.value.unwrap_or_default().to_vec())?);
        }
    }
    Ok(values)
}
