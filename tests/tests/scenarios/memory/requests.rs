//! Requests of many small items.

use anyhow::{Context as _, ensure};
use busbar_kafka::{
    Request,
    messages::{
        CreateTopicsRequest, DescribeConfigsRequest, create_topics::CreatableTopic,
        describe_configs::DescribeConfigsResource,
    },
};
use busbar_proto::limits::MESSAGE_BYTES_MAX;
use bytes::Bytes;
use tokio::net::TcpStream;
use tonic::Status;

use super::{CappedNode, RECORDS, produce_request};

const BODY_BYTES: usize = 8_380_000;
/// Just within the limit of elements in a Kafka request.
const ELEMENTS: usize = 99_990;

/// A body of about the largest size.
fn filled(start: &str, item: &str, end: &str) -> String {
    [start, &item.repeat(BODY_BYTES / item.len()), end].concat()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn http_bodies() -> anyhow::Result<()> {
    let node = CappedNode::start().await?;
    let event = "application/cloudevents+json";
    let batch = "application/cloudevents-batch+json";
    let lines = "application/x-ndjson";
    let ack = "/v1/groups/g/ack";
    let record = r#"{"value":"","headers":["#;
    let header = r#"{"name":""},"#;
    let end = "{\"name\":\"\"}]}\n";
    let line = [record, &header.repeat(999), end].concat();
    let attributes: Vec<_> = (0..800_000).map(|number| format!(r#""{number:x}":0"#)).collect();
    for (path, media_type, body, want) in [
        (RECORDS, event, filled(r#"{"x":["#, r#"{"":0},"#, "0]}"), "has a value of the wrong type"),
        (RECORDS, event, format!("{{{}}}", attributes.join(",")), "more than 10000 members"),
        (RECORDS, batch, filled("[", "0,", "0]"), "event 1: an event must be a JSON object"),
        (RECORDS, lines, filled(record, header, end), "at most 300000 headers"),
        (RECORDS, lines, line.repeat(200), r#"{"records":[{"topic":"t""#),
        (ack, "application/json", format!(r#"{{"receipts":[{}""]}}"#, r#""","#.repeat(340_000)), "32768 items"),
    ] {
        let send = async |_| {
            let response = node.http(&format!("POST {path}"), media_type, &body, u64::MAX).await?;
            ensure!(response.contains(want), "{response:.999}");
            Ok(())
        };
        node.withstands(want, send).await?;
    }
    node.cluster.finish().await
}

/// Calls an RPC that fails, with a message and its prefix.
async fn failure(address: &str, rpc: &str, message: Bytes) -> anyhow::Result<Status> {
    let (mut sender, connection) = h2::client::handshake(TcpStream::connect(address).await?).await?;
    tokio::spawn(connection);
    let head = http::Request::post(format!("http://{address}/busbar.v1.{rpc}"));
    let (response, mut body) = sender.send_request(head.header("content-type", "application/grpc").body(())?, false)?;
    body.send_data(message, true)?;
    Status::from_header_map(response.await?.headers()).context("the call did not fail")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn grpc_messages() -> anyhow::Result<()> {
    let node = CappedNode::start().await?;
    for (rpc, list_field) in [("Broker/Metadata", 1_u8), ("Groups/Commit", 3), ("Groups/ResetGroup", 2)] {
        let elements = [list_field << 3 | 2, 0].repeat(MESSAGE_BYTES_MAX / 2);
        let message = Bytes::from([&[0][..], &(elements.len() as u32).to_be_bytes(), &elements].concat());
        let send = async |_| {
            let status = failure(&node.cluster.servers(), rpc, message.clone()).await?;
            ensure!(status.message().contains("at most 16384 elements"), "{status}");
            Ok(())
        };
        node.withstands(rpc, send).await?;
    }
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn kafka_requests() -> anyhow::Result<()> {
    let node = CappedNode::start().await?;
    let names = || (0..ELEMENTS).map(|number| number.to_string());
    let topic = |name| CreatableTopic { name, num_partitions: 1, replication_factor: 1, ..Default::default() };
    let group = |resource_name| DescribeConfigsResource { resource_type: 32, resource_name, configuration_keys: None };
    let topics = names().map(topic).collect();
    let resources = names().map(group).collect();
    let requests: [(i16, Request); 3] = [
        (7, CreateTopicsRequest { topics, validate_only: true, ..Default::default() }.into()),
        (4, DescribeConfigsRequest { resources, include_synonyms: true, include_documentation: true }.into()),
        (12, produce_request(&"n".repeat(249), vec![Default::default(); ELEMENTS]).into()),
    ];
    for (version, request) in requests {
        let frame = request.encode(version, 0, None).into_bytes();
        let send = async |_| {
            let mut kafka = node.kafka().await?;
            kafka.send_bytes(&frame).await?;
            let bytes = kafka.receive_frame().await?.context("closed")?.len();
            ensure!(bytes < 8 << 20, "a response of {bytes} bytes");
            Ok(())
        };
        node.withstands(request.api_key().name(), send).await?;
    }
    node.cluster.finish().await
}
