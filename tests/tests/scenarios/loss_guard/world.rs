//! A cluster of three nodes, and the topics and groups of the table's instances.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use busbar_client::{Admin, Client, GroupProgress, Record, Retention, TopicOptions};
use busbar_kafka::messages::{
    FindCoordinatorRequest, OffsetCommitRequest,
    offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
};
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    curl::Curl,
    http::HTTP_PORT,
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::eventually,
};

use super::table::{DAY_MS, Reader, Records, Role, State};

const LIMIT: Duration = Duration::from_secs(60);

pub(super) struct World {
    pub(super) cluster: ProcessCluster,
    client: Client,
    pub(super) admin: Admin,
    pub(super) busbar: Busbar,
    pub(super) curl: Curl,
}

impl World {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let cluster = ProcessCluster::start_kafka(3, &[HTTP_PORT, ("groups.shards", "1")]).await?;
        let client = cluster.client().await?;
        let busbar = Busbar::new(cluster.servers());
        let curl = Curl::new(cluster.node(1)?, &cluster.admin())?;
        let world = Self { admin: client.admin(), cluster, client, busbar, curl };

        // The first group creates the shard, and the guard refuses while that has no leader.
        world.prepare("first", super::table::LAGGING).await?;
        Ok(world)
    }

    pub(super) async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        self.busbar.run(&Vec::from_iter(line.split(' '))).await
    }

    pub(super) async fn kafka(&self, node: u64) -> anyhow::Result<KafkaClient> {
        KafkaClient::connect(self.cluster.node(node)?.kafka_address()?).await
    }

    /// Creates a topic in this state, and a reader called `name`. Returns the topic's name.
    pub(super) async fn prepare(&self, name: &str, state: State) -> anyhow::Result<String> {
        let topic = match state.role {
            Role::Plain => name.to_owned(),
            Role::DeadLetters => format!("{name}.dlq"),
            Role::Journal { has_letters } => {
                let records = if has_letters { Records::Keyless } else { Records::None };
                self.create(&format!("{name}.dlq"), State { records, ..state }).await?;
                format!("{name}.dlq.replays")
            }
        };
        self.create(&topic, state).await?;

        let line = match state.reader {
            Reader::None => return Ok(topic),
            Reader::Kafka(offset) => return self.commit_in_kafka(name, &topic, offset).await.map(|()| topic),
            Reader::Lagging => format!("group reset {name} --topic {topic} --to earliest"),
            Reader::Finished => format!("group reset {name} --topic {topic} --to latest"),
            Reader::WithoutOffset => format!("group reset {name} --topic {topic} --partition 0 --to earliest"),
            Reader::Ahead => format!("sub {topic} --group {name} -n 2"),
            Reader::Queue { has_key_order } => format!("group set {name} --topic {topic} --key-order {has_key_order}"),
        };
        self.run(&line).await?.success()?;

        if state.reader == Reader::Ahead {
            eventually(LIMIT, "only the scheduled record is left", || async {
                let described = self.admin.describe_group(name).await?;
                let partition = described.partitions.first().context("no partition")?;
                ensure!(GroupProgress::of(partition).unfinished == Some(1), "{described:?}");
                ensure!(partition.delayed == 1, "the record is not delayed: {described:?}");
                Ok(())
            })
            .await?;
        }
        Ok(topic)
    }

    async fn create(&self, topic: &str, state: State) -> anyhow::Result<()> {
        let State { cleanup, partitions, replicas, retention_ms, records, .. } = state;
        let retention_ms = Retention::Limit(retention_ms);
        let options = TopicOptions { partitions, replicas, cleanup, retention_ms, ..TopicOptions::default() };
        self.admin.create_topic(topic, options).await?;

        let producer = self.client.producer(topic).build().await?;
        for key in ["a", "b", "c"] {
            let record = Record::new("value").partition(partitions - 1);
            let record = match records {
                Records::None => break,
                Records::Keyless => record,
                Records::OneKey => record.key("a"),
                Records::Imported => record.key(key).timestamp_ms(1_000),
                Records::Scheduled if key == "a" => record.key(key).deliver_after(Duration::from_millis(30 * DAY_MS)),
                Records::ThreeKeys | Records::Scheduled => record.key(key),
            };
            producer.send_and_wait(record).await?;
        }
        Ok(())
    }

    async fn commit_in_kafka(&self, group: &str, topic: &str, offset: i64) -> anyhow::Result<()> {
        let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: group.to_owned(),
            generation_id_or_member_epoch: -1,
            topics: vec![OffsetCommitRequestTopic { name: topic.to_owned(), partitions: vec![partition] }],
            ..Default::default()
        };
        eventually(LIMIT, "the coordinator takes the offset", || async {
            let find = FindCoordinatorRequest { key: group.to_owned(), ..Default::default() };
            let node = self.kafka(1).await?.call(3, find).await?.node_id;
            let committed = self.kafka(node.try_into()?).await?.call(9, request.clone()).await?;
            if committed.topics[0].partitions[0].error_code.is_ok() { Ok(()) } else { bail!("{committed:?}") }
        })
        .await
    }

    /// All that a change of the table can change, to be compared.
    pub(super) async fn settings_of(&self, topic: &str) -> anyhow::Result<String> {
        let mut partitions = Vec::new();
        for state in self.admin.describe_topic(topic).await?.partitions {
            let replicas = if state.moving_to.is_empty() { state.replicas } else { state.moving_to };
            partitions.push((replicas.len(), state.log_start));
        }
        Ok(format!("{partitions:?} {:?}", self.admin.topic_configs().describe(topic).await?))
    }
}
