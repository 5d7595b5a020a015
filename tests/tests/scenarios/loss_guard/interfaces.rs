//! Each way to ask for a change. The console sends the requests of the HTTP API.

use anyhow::{Context as _, ensure};
use busbar_client::{ErrorCode, StartAt, TopicChanges};
use busbar_kafka::messages::{
    AlterPartitionReassignmentsRequest, CreatePartitionsRequest, DeleteRecordsRequest, IncrementalAlterConfigsRequest,
    alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
    create_partitions::CreatePartitionsTopic,
    delete_records::{DeleteRecordsPartition, DeleteRecordsTopic},
    incremental_alter_configs::{AlterConfigsResource, AlterableConfig},
};
use busbar_proto::{
    ops::{self, topics_client::TopicsClient},
    v1::{self, admin_client::AdminClient},
};
use busbar_tests::cli::CommandOutput;
use serde_json::json;

use super::{table::Change, world::World};

const GROWN: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interface {
    Command,
    /// `busbar apply`.
    File,
    Http,
    Rust,
    /// A generated client, which leaves the field out unless it consents.
    Grpc,
    Kafka,
}

/// The error is the refusal's text. `None` if the interface has no such change.
type Outcome = Option<Result<(), String>>;

impl Interface {
    pub(super) const ALL: [Self; 6] = [Self::Command, Self::File, Self::Http, Self::Rust, Self::Grpc, Self::Kafka];

    pub(super) async fn attempt(
        self,
        world: &World,
        topic: &str,
        change: Change,
        consents: bool,
    ) -> anyhow::Result<Outcome> {
        let flags: &[&str] = if consents { &["--allow-data-loss"] } else { &[] };
        let of_output = |ran: CommandOutput| if ran.code == Some(0) { Ok(()) } else { Err(ran.stdout + &ran.stderr) };
        match self {
            Self::Command => {
                let line = command_line(topic, change);
                let arguments = Vec::from_iter(line.split(' ').chain(flags.iter().copied()));
                Ok(Some(of_output(world.busbar.run(&arguments).await?)))
            }
            Self::File => Ok(apply(world, topic, change, flags).await?.map(of_output)),
            Self::Http => http(world, topic, change, consents).await,
            Self::Rust => rust(world, topic, change, consents).await,
            Self::Grpc => grpc(world, topic, change, consents.then_some(true)).await,
            Self::Kafka => kafka(world, topic, change).await,
        }
    }

    /// What the interface tells its user about the consent to this change.
    pub(super) async fn help(self, world: &World, change: Change) -> anyhow::Result<Option<String>> {
        let command = match self {
            Self::Command => Vec::from_iter(command_line("t", change).split(' ').take(2)).join(" "),
            Self::File => "apply".to_owned(),
            Self::Http => {
                let schema = match change {
                    Change::Config(..) => "TopicConfigChanges",
                    Change::Trim => "TopicTrim",
                    _ => "TopicChange",
                };
                let document = world.curl.get("/openapi.json", &[]).await?.json()?;
                let field = &document["components"]["schemas"][schema]["properties"]["allow_data_loss"];
                return Ok(Some(field["description"].as_str().context("no description")?.replace('\n', " ")));
            }
            Self::Rust | Self::Grpc | Self::Kafka => return Ok(None),
        };

        let page = world.run(&format!("{command} --help")).await?.success()?.stdout;
        let page = Vec::from_iter(page.split_whitespace()).join(" ");
        let (before, _) = page.split_once("[default: ask on a terminal, otherwise refuse]").context("no refusal")?;
        let (_, help) = before.rsplit_once("--allow-data-loss").context("no flag")?;
        // A trim deletes unfinished records without consent.
        ensure!(!matches!(change, Change::Trim) || !help.contains("unfinished"), "a false promise: {help}");
        Ok(Some(help.to_owned()))
    }
}

fn command_line(topic: &str, change: Change) -> String {
    match change {
        Change::RetentionMs(ms) => format!("topic set {topic} --retention-ms {ms}"),
        Change::RetentionBytes(bytes) => format!("topic set {topic} --retention-bytes {bytes}"),
        Change::Config(name, value) => format!("topic config {topic} --set {name}={value}"),
        Change::Grow => format!("topic set {topic} --partitions {GROWN}"),
        Change::Replicas(count) => format!("topic set {topic} --replicas {count}"),
        Change::Move(to) => {
            format!("cluster move {topic}/0 --to {}", Vec::from_iter(to.iter().map(u64::to_string)).join(","))
        }
        Change::Trim => format!("topic trim {topic} --before end"),
    }
}

fn file(topic: &str, change: Change) -> Option<String> {
    let entry = match change {
        Change::RetentionMs(ms) => json!({"retention": format!("{ms}ms")}),
        Change::RetentionBytes(bytes) => json!({"retention_bytes": bytes}),
        Change::Config(name, value) => json!({"configs": {name: value}}),
        Change::Grow => json!({"partitions": GROWN}),
        Change::Replicas(count) => json!({"replicas": count}),
        Change::Move(_) | Change::Trim => return None,
    };
    Some(json!({"topics": {topic: entry}}).to_string())
}

pub(super) async fn apply(
    world: &World,
    topic: &str,
    change: Change,
    flags: &[&str],
) -> anyhow::Result<Option<CommandOutput>> {
    let Some(file) = file(topic, change) else { return Ok(None) };
    world.busbar.run_with_input(&[&["apply", "-f", "-"][..], flags].concat(), file.as_bytes()).await.map(Some)
}

async fn http(world: &World, topic: &str, change: Change, consents: bool) -> anyhow::Result<Outcome> {
    let (method, path, mut body) = match change {
        Change::RetentionMs(ms) => ("PATCH", "", json!({"retention_ms": ms})),
        Change::RetentionBytes(bytes) => ("PATCH", "", json!({"retention_bytes": bytes})),
        Change::Config(name, value) => ("PATCH", "/configs", json!({"set": {name: value}})),
        Change::Grow => ("PATCH", "", json!({"partitions": GROWN})),
        Change::Trim => ("POST", "/trim", json!({"before": "end"})),
        Change::Replicas(_) | Change::Move(_) => return Ok(None),
    };
    if consents {
        body["allow_data_loss"] = json!(true);
    }

    let reply = world.curl.send(method, &format!("/v1/topics/{topic}{path}"), Some(&body.to_string())).await?;
    if reply.status == 200 {
        return Ok(Some(Ok(())));
    }
    ensure!(reply.status == 409, "not a conflict: {reply:?}");
    ensure!(reply.body.contains("WOULD_LOSE_DATA"), "another code: {reply:?}");
    Ok(Some(Err(reply.body)))
}

async fn rust(world: &World, topic: &str, change: Change, consents: bool) -> anyhow::Result<Outcome> {
    let admin = world.admin.allow_data_loss(consents);
    let none = TopicChanges::default();
    let result = match change {
        Change::RetentionMs(ms) => admin.alter_topic(topic, TopicChanges { retention_ms: Some(ms), ..none }).await,
        Change::RetentionBytes(bytes) => {
            admin.alter_topic(topic, TopicChanges { retention_bytes: Some(bytes), ..none }).await
        }
        Change::Config(name, value) => {
            let configs = [(name.to_owned(), Some(value.to_owned()))].into();
            admin.alter_topic(topic, TopicChanges { configs, ..none }).await
        }
        Change::Grow => admin.grow_topic(topic, GROWN).await,
        Change::Move(to) => admin.move_partition(topic, 0, to.to_vec()).await,
        Change::Trim => admin.trim_topic(topic, StartAt::Latest).run().await.map(drop),
        Change::Replicas(_) => {
            let mut request = ops::ApplySettingsRequest::default();
            request.file = file(topic, change).context("no file")?.into();
            let response = admin.apply_settings(&request).await?;
            return Ok(Some(if response.failure.is_empty() { Ok(()) } else { Err(format!("{response:?}")) }));
        }
    };

    let Err(error) = result else { return Ok(Some(Ok(()))) };
    ensure!(error.error_code() == Some(ErrorCode::WouldLoseData), "another code: {error}");
    Ok(Some(Err(error.to_string())))
}

async fn grpc(world: &World, topic: &str, change: Change, allow_data_loss: Option<bool>) -> anyhow::Result<Outcome> {
    // Only a trim must reach the leader. The other requests go to the next node, which has to ask the leader.
    let described = world.admin.describe_topic(topic).await?;
    let leader = described.partitions[0].leader;
    let node = if matches!(change, Change::Trim) { leader } else { leader % 3 + 1 };
    let channel = world.cluster.admin().channel(&world.cluster.node(node)?.address).await?;
    let mut admin = AdminClient::new(channel.clone());
    let mut topics = TopicsClient::new(channel);

    let name = topic.to_owned();
    let alter = v1::AlterTopicRequest { name: name.clone(), allow_data_loss, ..Default::default() };
    let result = match change {
        Change::RetentionMs(ms) => {
            admin.alter_topic(v1::AlterTopicRequest { retention_ms: Some(ms), ..alter }).await.map(drop)
        }
        Change::RetentionBytes(bytes) => {
            admin.alter_topic(v1::AlterTopicRequest { retention_bytes: Some(bytes), ..alter }).await.map(drop)
        }
        Change::Move(to) => {
            let request = v1::MovePartitionRequest { topic: name, partition: 0, to: to.to_vec(), allow_data_loss };
            admin.move_partition(request).await.map(drop)
        }
        Change::Config(config, value) => {
            let mut entry = ops::TopicConfigChange::default();
            entry.name = config.to_owned();
            entry.value = Some(value.to_owned());
            let mut request = ops::AlterTopicConfigsRequest::default();
            request.name = name;
            request.changes = vec![entry];
            request.allow_data_loss = allow_data_loss;
            topics.alter_topic_configs(request).await.map(drop)
        }
        Change::Grow => {
            let mut request = ops::GrowTopicRequest::default();
            request.name = name;
            request.partitions = GROWN;
            request.allow_data_loss = allow_data_loss;
            topics.grow_topic(request).await.map(drop)
        }
        Change::Trim => {
            let mut request = ops::TrimTopicRequest::default();
            request.topic_id = described.id;
            request.partitions = vec![0];
            request.before_end = true;
            request.allow_data_loss = allow_data_loss;
            topics.trim_topic(request).await.map(drop)
        }
        // The client of Rust sends the same request: a file's consent was never optional.
        Change::Replicas(_) => return Ok(None),
    };
    Ok(Some(result.map_err(|status| status.message().to_owned())))
}

async fn kafka(world: &World, topic: &str, change: Change) -> anyhow::Result<Outcome> {
    let mut kafka = world.kafka(world.admin.describe_topic(topic).await?.partitions[0].leader).await?;
    let name = topic.to_owned();
    let set = |config: &str, value: String| {
        let configs = vec![AlterableConfig { name: config.to_owned(), config_operation: 0, value: Some(value) }];
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: topic.to_owned(), configs }];
        IncrementalAlterConfigsRequest { resources, validate_only: false }
    };

    let code = match change {
        Change::RetentionMs(ms) => kafka.call(1, set("retention.ms", ms.to_string())).await?.responses[0].error_code,
        Change::RetentionBytes(bytes) => {
            kafka.call(1, set("retention.bytes", bytes.to_string())).await?.responses[0].error_code
        }
        Change::Config(config, value) => kafka.call(1, set(config, value.to_owned())).await?.responses[0].error_code,
        Change::Grow => {
            let topics = vec![CreatePartitionsTopic { name, count: GROWN.cast_signed(), assignments: None }];
            kafka.call(3, CreatePartitionsRequest { topics, ..Default::default() }).await?.results[0].error_code
        }
        Change::Move(to) => {
            let replicas = Some(to.iter().map(|node| i32::try_from(*node)).collect::<Result<_, _>>()?);
            let partitions = vec![ReassignablePartition { partition_index: 0, replicas }];
            let topics = vec![ReassignableTopic { name, partitions }];
            let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
            kafka.call(0, request).await?.responses[0].partitions[0].error_code
        }
        Change::Trim => {
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: -1 }];
            let topics = vec![DeleteRecordsTopic { name, partitions }];
            kafka.call(2, DeleteRecordsRequest { topics, timeout_ms: 60_000 }).await?.topics[0].partitions[0].error_code
        }
        Change::Replicas(_) => return Ok(None),
    };
    Ok(Some(if code.is_ok() { Ok(()) } else { Err(format!("{code:?}")) }))
}
