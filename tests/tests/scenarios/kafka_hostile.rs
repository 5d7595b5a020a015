//! Kafka requests that are made to cost memory, against a node whose memory is capped.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::TopicOptions;
use busbar_kafka::{
    ErrorCode, Request,
    messages::{
        DeleteGroupsRequest, DescribeClusterRequest, DescribeConfigsRequest, DescribeGroupsRequest, FetchRequest,
        MetadataRequest,
        describe_configs::DescribeConfigsResource,
        fetch::{FetchPartition, FetchTopic},
        metadata::MetadataRequestTopic,
    },
};
use busbar_tests::{
    kafka::KafkaClient,
    process::{KAFKA, ProcessCluster},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::kafka_access::{rows, version_of};

const MIB: u64 = 1 << 20;
/// The frame's length, and a header without a client id.
const HEADER_BYTES: usize = 14;
/// Just within the limit of elements in a request.
const MANY: usize = 99_990;

/// A node with the topic `t`. It is ended by the first allocation of a declared length.
async fn capped_node() -> anyhow::Result<ProcessCluster> {
    let cluster = ProcessCluster::start_kafka(1, &[]).await?;
    let options = TopicOptions { replicas: 1, ..TopicOptions::default() };
    cluster.client().await?.admin().create_topic("t", options).await?;
    cluster.node(1)?.cap_memory(1_024 * MIB)?;
    Ok(cluster)
}

async fn finish(cluster: ProcessCluster) -> anyhow::Result<()> {
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    assert_eq!(kafka.call(0, DescribeClusterRequest::default()).await?.brokers.len(), 1);
    ensure!(!cluster.node(1)?.log().contains("panicked"), "{}", cluster.node(1)?.log_tail());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_largest_length_at_any_position_of_any_request_does_no_harm() -> anyhow::Result<()> {
    let cluster = capped_node().await?;
    let mut frames = vec![i32::MAX.to_be_bytes().to_vec(), i32::MIN.to_be_bytes().to_vec()];
    for (_, request) in rows() {
        let api = request.api_key();
        for version in [*api.versions().start(), version_of(api)] {
            let largest: &[u8] = if api.is_flexible(version) { b"\xff\xff\xff\xff\x07" } else { b"\x7f\xff\xff\xff" };
            let frame = request.encode(version, 0, None).into_bytes();
            for position in HEADER_BYTES..frame.len() {
                let body =
                    [&frame[4..position], largest, frame.get(position + largest.len()..).unwrap_or_default()].concat();
                frames.push([&(body.len() as u32).to_be_bytes()[..], &body].concat());
            }
        }
    }
    let address = cluster.node(1)?.kafka_address()?;
    let send = |frame: Vec<u8>| async move {
        let mut kafka = KafkaClient::connect(address).await?;
        kafka.send_bytes(&frame).await?;
        // A response or the end of the connection. A request that has become a long poll gets neither.
        drop(tokio::time::timeout(Duration::from_secs(1), kafka.receive_frame()).await);
        anyhow::Ok(())
    };
    stream::iter(frames).map(send).buffer_unordered(32).try_collect::<()>().await?;
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn many_small_elements_are_refused_or_get_a_bounded_response() -> anyhow::Result<()> {
    let cluster = capped_node().await?;
    let address = cluster.node(1)?.kafka_address()?;
    let too_many = DeleteGroupsRequest { groups_names: vec![String::new(); 2 * MANY] };
    ensure!(
        KafkaClient::connect(address).await?.call(2, too_many).await.is_err(),
        "the limit of elements is not applied"
    );

    let resource = DescribeConfigsResource { resource_type: 2, resource_name: "t".into(), configuration_keys: None };
    let named = MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
    let fetched = FetchTopic { topic: "t".into(), partitions: vec![Default::default(); MANY], ..Default::default() };
    let requests: [Request; 4] = [
        DescribeConfigsRequest { resources: vec![resource; MANY], include_synonyms: true, include_documentation: true }
            .into(),
        MetadataRequest { topics: Some(vec![named; MANY]), ..Default::default() }.into(),
        FetchRequest { topics: vec![fetched], ..Default::default() }.into(),
        DescribeGroupsRequest { groups: vec!["g".into(); MANY], ..Default::default() }.into(),
    ];
    for request in requests {
        let api = request.api_key();
        let mut kafka = KafkaClient::connect(address).await?;
        kafka.send_bytes(&request.encode(version_of(api), 0, None).into_bytes()).await?;
        let bytes = kafka.receive_frame().await?.map_or(0, |response| response.len() as u64);
        ensure!(bytes < 16 * MIB, "{api:?} was answered with {bytes} bytes");
    }
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_long_name_is_not_copied_for_each_of_many_partitions() -> anyhow::Result<()> {
    let cluster = capped_node().await?;
    let partitions = (0..MANY as i32).map(|partition| FetchPartition { partition, ..Default::default() }).collect();
    let topics = vec![FetchTopic { topic: "t".repeat(30_000), partitions, ..Default::default() }];
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    let response = kafka.call(12, FetchRequest { topics, ..Default::default() }).await?;
    assert_eq!((response.error_code, response.responses.len()), (ErrorCode::INVALID_REQUEST, 0));
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn only_a_small_request_is_read_before_the_login() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, KAFKA).await?;
    let address = cluster.node(1)?.kafka_address()?;
    let tls = cluster.certificates()?.anonymous();
    let mut kafka = KafkaClient::connect_with(address, &tls).await?;
    kafka.send_bytes(&(MIB as u32).to_be_bytes()).await?;
    ensure!(kafka.receive_frame().await?.is_none());
    ensure!(cluster.node(1)?.log().contains("a request announces 1048576 bytes"), "{}", cluster.node(1)?.log_tail());
    cluster.finish().await
}
