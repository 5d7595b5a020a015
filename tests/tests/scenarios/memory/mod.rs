//! The worst input within each limit, 16 at once, against a node whose memory is capped. Ordinary publishes go on.

mod records;
mod requests;

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, TopicOptions};
use busbar_kafka::{ErrorCode, messages::produce::*};
use busbar_tests::{
    http::HTTP_PORT,
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::{eventually, within},
    wire,
};
use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

const AT_ONCE: usize = 16;
/// Of address space, beyond what the idle node has. The allocator maps about twice what it uses.
const CAP_BYTES: u64 = 1 << 30;
const LIMIT: Duration = Duration::from_secs(240);
const RECORDS: &str = "/v1/topics/t/records";

/// A node with all three ports, the topic `t`, and the topic `ordinary`.
struct CappedNode {
    cluster: ProcessCluster,
    client: Client,
    topic_ids: BTreeMap<&'static str, Bytes>,
}

impl CappedNode {
    async fn start() -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start_kafka(1, &[HTTP_PORT]).await?;
        let mut node = Self { client: cluster.client().await?, cluster, topic_ids: BTreeMap::new() };
        for topic in ["t", "ordinary"] {
            let options = TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::default() };
            node.client.admin().create_topic(topic, options).await?;
            node.topic_ids.insert(topic, wire::topic_id(&node.client, topic).await?);
        }
        eventually(LIMIT, "all ports serve", || node.publish_on_each_port()).await?;
        node.cluster.node(1)?.cap_memory(CAP_BYTES)?;
        Ok(node)
    }

    /// Runs `send` many times at once. The node may turn some away, but no ordinary publish.
    async fn withstands(&self, what: &str, send: impl AsyncFn(usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let is_done = Cell::new(false);
        let worst = async {
            let results = join_all((0..AT_ONCE).map(|number| send(number))).await;
            is_done.set(true);
            ensure!(results.iter().any(Result::is_ok), "none had the expected result: {results:?}");
            Ok(())
        };
        let ordinary = async {
            while !is_done.get() {
                tokio::time::sleep(Duration::from_millis(50)).await;
                self.publish_on_each_port().await?;
            }
            Ok(())
        };
        let both = within(LIMIT, what, futures::future::try_join(worst, ordinary)).await;
        both.map(drop).context(format!("{what}: {}", self.cluster.node(1)?.log_tail()))
    }

    async fn publish_on_each_port(&self) -> anyhow::Result<()> {
        self.store("ordinary", wire::batch(&["a"])).await?;
        ensure!(self.produce("ordinary", wire::batch(&["a"])).await? == ErrorCode::NONE);
        let response = self.http("POST /v1/topics/ordinary/records", "text/plain", "a", u64::MAX).await?;
        ensure!(response.contains(r#""offset":"#), "{response}");
        Ok(())
    }

    async fn store(&self, topic: &str, batch: Bytes) -> anyhow::Result<()> {
        wire::store(&self.cluster.servers(), &self.topic_ids[topic], 0, batch).await.map(drop)
    }

    async fn kafka(&self) -> anyhow::Result<KafkaClient> {
        KafkaClient::connect(self.cluster.node(1)?.kafka_address()?).await
    }

    async fn produce(&self, topic: &str, batch: Bytes) -> anyhow::Result<ErrorCode> {
        let request = produce_request(topic, vec![PartitionProduceData { index: 0, records: Some(batch.into()) }]);
        Ok(self.kafka().await?.call(12, request).await?.responses[0].partition_responses[0].error_code)
    }

    /// The first `bytes` of the response, with its head. `media_type` is that of the body and the accepted one.
    async fn http(&self, line: &str, media_type: &str, body: &str, bytes: u64) -> anyhow::Result<String> {
        let mut stream = TcpStream::connect(self.cluster.node(1)?.http_address()?).await?;
        let headers = format!("Content-Type: {media_type}\r\nAccept: {media_type}\r\nContent-Length: {}", body.len());
        // With HTTP/1.0, the response is not chunked.
        stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n").as_bytes()).await?;
        stream.write_all(body.as_bytes()).await?;
        let mut response = String::new();
        stream.take(bytes).read_to_string(&mut response).await?;
        Ok(response)
    }
}

fn produce_request(topic: &str, partition_data: Vec<PartitionProduceData>) -> ProduceRequest {
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 60_000, topic_data }
}
