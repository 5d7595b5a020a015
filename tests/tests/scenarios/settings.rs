//! `busbar apply` and `export`, and the defaults for new topics in each protocol.

use std::fs;

use anyhow::{Context, ensure};
use busbar_client::{Cleanup, Permission, Retention, TopicOptions, v1};
use busbar_kafka::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, IncrementalAlterConfigsRequest,
    create_partitions::CreatePartitionsTopic,
    create_topics::CreatableTopic,
    incremental_alter_configs::{AlterConfigsResource, AlterableConfig},
    metadata::{MetadataRequest, MetadataRequestTopic},
};
use busbar_tests::{
    cli::{self, Busbar},
    kafka::KafkaClient,
    process::ProcessCluster,
    secure::create_user,
};

use crate::manual;

#[tokio::test(flavor = "multi_thread")]
async fn the_manual_and_the_schema_are_current() -> anyhow::Result<()> {
    let schema = cli::run(&["export", "--schema"]).await?.success()?.stdout;
    let committed = fs::read_to_string("../docs/settings.schema.json")?;
    ensure!(schema == committed, "run `busbar export --schema > docs/settings.schema.json`");
    let cluster = ProcessCluster::start(3).await?;
    let dir = tempfile::tempdir()?;
    manual::run_examples(&fs::read_to_string("../docs/operating/SETTINGS.md")?, dir.path(), cluster.servers()).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_brokers_configs_reach_the_requests_that_leave_them_unset() -> anyhow::Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let cluster = ProcessCluster::start_kafka(1, &[("kafka.auto_create_topics", "true"), ("remote.url", &url)]).await?;
    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    let configs = [
        ("log.retention.ms", "60000"),
        ("default.replication.factor", "1"),
        ("busbar.remote.storage.enable", "true"),
        ("log.local.retention.ms", "5000"),
    ];
    let configs = configs.map(|(name, value)| AlterableConfig {
        name: name.into(),
        config_operation: 0,
        value: Some(value.into()),
    });
    let resources = vec![AlterConfigsResource { resource_type: 4, resource_name: "1".into(), configs: configs.into() }];
    let altered = kafka.call(1, IncrementalAlterConfigsRequest { resources, validate_only: false }).await?;
    ensure!(altered.responses[0].error_code.is_ok(), "{altered:?}");

    let topics = Some(vec![MetadataRequestTopic { name: Some("automatic".into()), ..Default::default() }]);
    kafka.call(12, MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() }).await?;
    let topic =
        CreatableTopic { name: "kafka".into(), num_partitions: -1, replication_factor: -1, ..Default::default() };
    kafka.call(7, CreateTopicsRequest { topics: vec![topic], ..Default::default() }).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "command"]).await?;
    busbar.text(&["topic", "create", "command.dlq"]).await?;
    busbar.text(&["topic", "create", "forever", "--retention=0", "--local-retention=0"]).await?;
    busbar.text(&["topic", "create", "short", "--retention=1s"]).await?;
    let client = cluster.client().await?;
    let admin = client.admin();
    admin.create_topic("created", TopicOptions::default()).await?;
    client.ensure_topic("ensured", TopicOptions::default()).await?;
    client.ensure_topic("kept", TopicOptions { retention_ms: Retention::Forever, ..TopicOptions::default() }).await?;
    client.ensure_topic("table", TopicOptions { cleanup: Cleanup::Compact, ..TopicOptions::default() }).await?;
    let config = Some(v1::TopicConfig { replicas: 1, ..Default::default() });
    let mut released = v1::admin_client::AdminClient::new(cluster.admin().channel(&cluster.node(1)?.address).await?);
    released.create_topic(v1::CreateTopicRequest { name: "released".into(), partitions: 1, config }).await?;

    for (name, wanted) in [
        ("automatic", (60_000, true, Some(5_000))),
        ("kafka", (60_000, true, Some(5_000))),
        ("command", (60_000, true, Some(5_000))),
        ("command.dlq", (0, true, Some(5_000))),
        ("forever", (0, true, None)),
        ("short", (1_000, true, None)),
        ("created", (60_000, true, Some(5_000))),
        ("ensured", (60_000, true, Some(5_000))),
        ("kept", (0, true, Some(5_000))),
        ("table", (0, true, None)),
        ("released", (0, false, None)),
    ] {
        let topic = admin.describe_topic(name).await?;
        let remote = admin.topic_configs().remote_settings(&topic.id).await?;
        let retention_ms = topic.config.context("no settings")?.retention_ms;
        let has_remote_storage = !remote.is_backup_only;
        assert!(remote.enabled, "{name} is not uploaded");
        assert_eq!((retention_ms, has_remote_storage, remote.local_retention_ms), wanted, "{name}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_does_not_lock_out_its_caller() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let token = create_user(&cluster.client().await?, "deploy", &[Permission::Admin]).await?;
    let busbar = Busbar::new(cluster.servers()).with(cluster.certificates()?.token(&token));
    let before = busbar.text(&["export"]).await?;
    ensure!(before.contains("deploy"), "no \"deploy\" in: {before}");
    ensure!(!before.contains(&token), "the token is shown: {before}");
    for file in ["rules: {}", "rules: {'*': {deny: {admin: true}}, deploy: {allow: {admin: true}}}"] {
        let refused = busbar.run_with_input(&["apply", "-f", "-", "--prune"], file.as_bytes()).await?;
        ensure!(refused.code == Some(1), "exit code is not 1: {refused:?}");
        ensure!(refused.stderr.contains("lock out 'deploy'"), "no \"lock out 'deploy'\" in: {refused:?}");
    }
    let revoking = busbar.run_with_input(&["apply", "-f", "-"], b"rules: {deploy: {allow: {monitor: true}}}").await?;
    ensure!(revoking.stderr.contains("lock out 'deploy'"), "an entry without `admin` is not refused: {revoking:?}");
    assert_eq!(busbar.text(&["export"]).await?, before);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_renews_the_dead_letter_topic_of_a_deleted_user_once() -> anyhow::Result<()> {
    const FILE: &[u8] = b"{topics: {failed: {}}, queues: {q: {dead_letter: failed}}}";
    const APPLY: &[&str] = &["apply", "-f", "-"];
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let client = cluster.client().await?;
    let token = create_user(&client, "deploy", &[Permission::Admin]).await?;
    let deploy = Busbar::new(cluster.servers()).with(cluster.certificates()?.token(&token));
    deploy.run_with_input(APPLY, FILE).await?.success()?;
    client.admin().users().delete("deploy").await?;
    let admin = Busbar::new(cluster.servers()).with(cluster.admin());
    for expected in ["'deploy' has none", "no changes"] {
        let applied = admin.run_with_input(APPLY, FILE).await?.success()?;
        ensure!(applied.stdout.contains(expected), "{applied:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_from_a_move_reach_the_new_partitions_and_topics_of_each_protocol() -> anyhow::Result<()> {
    const FILE: &[u8] = b"{defaults: {replicas: 1}, topics: {t: {retention: 1.000d}}}";
    let cluster = ProcessCluster::start_kafka(3, &[]).await?;
    let busbar = Busbar::new(cluster.servers());
    let applied = busbar.run_with_input(&["apply", "-f", "-"], FILE).await?.success()?;
    ensure!(applied.stderr.contains("warning: line 1: `1.000d` is read as 1d"), "no warning in: {applied:?}");

    busbar.text(&["cluster", "move", "t/0", "--to", "1,2,3", "--wait"]).await?;
    busbar.text(&["topic", "create", "t.dlq"]).await?;

    let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
    let name = "t.dlq.dlq".into();
    let topics = vec![CreatableTopic { name, num_partitions: -1, replication_factor: -1, ..Default::default() }];
    kafka.call(7, CreateTopicsRequest { topics, ..Default::default() }).await?;
    let topics = vec![CreatePartitionsTopic { name: "t".into(), count: 2, assignments: None }];
    kafka.call(3, CreatePartitionsRequest { topics, ..Default::default() }).await?;

    let admin = cluster.client().await?.admin();
    for (name, expected) in [("t", vec![3, 3]), ("t.dlq", vec![3]), ("t.dlq.dlq", vec![3])] {
        let topic = admin.describe_topic(name).await?;
        let sizes: Vec<usize> = topic.partitions.iter().map(|partition| partition.replicas.len()).collect();
        assert_eq!(sizes, expected, "{name}");
        assert_eq!(topic.config.context("no settings")?.replicas, 3, "{name}");
    }
    cluster.finish().await
}
