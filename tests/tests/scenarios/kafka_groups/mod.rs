//! The consumer groups of Kafka clients: with librdkafka, with raw requests, and as `busbar group` shows them.

mod access;
mod classic;
mod consumer;
mod librdkafka;
mod offsets;
mod policies;
mod share;

use std::{fmt::Debug, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, TopicOptions};
use busbar_kafka::{
    ApiRequest, ErrorCode,
    messages::{
        FindCoordinatorRequest, OffsetCommitRequest, OffsetFetchRequest,
        offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequestTopic, OffsetFetchResponsePartition},
    },
};
use busbar_tests::{
    kafka::KafkaClient,
    process::{FAST_FAILOVER, ProcessCluster},
    wait::eventually,
    wire,
};

const LIMIT: Duration = Duration::from_secs(90);
const SETTINGS: &[(&str, &str)] = &[
    ("groups.shards", "2"),
    ("kafka.initial_rebalance_delay_ms", "0"),
    ("kafka.session_timeout_min_ms", "100"),
    ("kafka.consumer_heartbeat_interval_ms", "200"),
    ("kafka.consumer_session_timeout_ms", "600000"),
    busbar_tests::http::HTTP_PORT,
];

/// A cluster with the topic `orders`, which has four partitions. The tests with several nodes kill a coordinator.
async fn start(nodes: u64) -> anyhow::Result<(ProcessCluster, Client)> {
    let cluster = ProcessCluster::start_kafka(nodes, &[FAST_FAILOVER, SETTINGS].concat()).await?;
    let client = cluster.client().await?;
    create_topic(&cluster, "orders", 4).await?;
    Ok((cluster, client))
}

async fn create_topic(cluster: &ProcessCluster, name: &str, partitions: u32) -> anyhow::Result<()> {
    let options = TopicOptions { partitions, replicas: cluster.ids().len().try_into()?, ..TopicOptions::default() };
    cluster.client().await?.admin().create_topic(name, options).await?;
    Ok(())
}

/// Stores ten records in each partition of `orders`, and returns their values. `round` counts from 0.
async fn fill(cluster: &ProcessCluster, client: &Client, round: i32) -> anyhow::Result<Vec<String>> {
    let id = wire::topic_id(client, "orders").await?;
    let mut all = Vec::new();
    for partition in 0..4 {
        let values: Vec<String> = (0..10).map(|number| format!("{round}.{partition}.{number}")).collect();
        let batch = wire::batch_from(1, round * 10, &values.iter().map(String::as_str).collect::<Vec<_>>());
        eventually(LIMIT, "the records are stored", || async {
            let leader = cluster.leader_of(client, "orders", partition).await?;
            wire::store(&cluster.node(leader)?.address, &id, partition, batch.clone()).await
        })
        .await?;
        all.extend(values);
    }
    Ok(all)
}

/// Sends a group's requests as a client does: to its coordinator, and again if that has changed.
#[derive(Clone)]
struct Group {
    servers: String,
    name: String,
}

impl Group {
    fn new(cluster: &ProcessCluster, name: &str) -> Self {
        Self { servers: cluster.kafka_servers(), name: name.to_owned() }
    }

    /// The coordinator's id and address.
    async fn coordinator(&self) -> anyhow::Result<(u64, String)> {
        let ask = |server| async move {
            let request = FindCoordinatorRequest { key: self.name.clone(), ..Default::default() };
            let found = KafkaClient::connect(server).await?.call(3, request).await?;
            ensure!(found.error_code.is_ok(), "{found:?}");
            Ok((u64::try_from(found.node_id)?, format!("{}:{}", found.host, found.port)))
        };
        let ask_any = || async {
            Ok(futures::future::select_ok(self.servers.split(',').map(|server| Box::pin(ask(server)))).await?.0)
        };
        eventually(LIMIT, "the group has a coordinator", ask_any).await
    }

    async fn call<R>(&self, version: i16, request: R) -> anyhow::Result<R::Response>
    where
        R: ApiRequest<Response: Debug> + Clone,
    {
        eventually(LIMIT, "the coordinator responds", || async {
            let (_, address) = self.coordinator().await?;
            let response = KafkaClient::connect(&address).await?.call(version, request.clone()).await?;
            // Each API has its codes in other places.
            let text = format!("{response:?}");
            ensure!(!text.contains("COORDINATOR"), "{text}");
            Ok(response)
        })
        .await
    }

    /// Commits in `orders/0`, with metadata and a leader epoch.
    async fn commit(&self, (member, generation): (&str, i32), offset: i64) -> anyhow::Result<ErrorCode> {
        let request = commit_request(&self.name, (member, generation), offset);
        Ok(self.call(9, request).await?.topics[0].partitions[0].error_code)
    }

    /// The offset of `orders/0`.
    async fn committed(&self) -> anyhow::Result<OffsetFetchResponsePartition> {
        let mut fetched = self.call(7, fetch_request(&self.name)).await?;
        fetched.topics.pop().and_then(|mut topic| topic.partitions.pop()).context("no partition")
    }
}

fn commit_request(group: &str, (member, generation): (&str, i32), offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition {
        partition_index: 0,
        committed_offset: offset,
        committed_leader_epoch: 2,
        committed_metadata: Some("note".to_owned()),
    };
    OffsetCommitRequest {
        group_id: group.to_owned(),
        generation_id_or_member_epoch: generation,
        member_id: member.to_owned(),
        topics: vec![OffsetCommitRequestTopic { name: "orders".to_owned(), partitions: vec![partition] }],
        ..Default::default()
    }
}

fn fetch_request(group: &str) -> OffsetFetchRequest {
    let topics = vec![OffsetFetchRequestTopic { name: "orders".to_owned(), partition_indexes: vec![0] }];
    OffsetFetchRequest { group_id: group.to_owned(), topics: Some(topics), ..Default::default() }
}
