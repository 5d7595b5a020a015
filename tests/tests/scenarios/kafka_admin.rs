//! Kafka's administration APIs: topics, configs, placement and ACLs, and what the native API then shows.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Permission, TopicChanges};
use busbar_kafka::{
    ErrorCode,
    messages::{
        AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest, CreatePartitionsRequest, CreateTopicsRequest,
        DeleteAclsRequest, DeleteTopicsRequest, DescribeAclsRequest, DescribeConfigsRequest, DescribeLogDirsRequest,
        DescribeQuorumRequest, DescribeTopicPartitionsRequest, ElectLeadersRequest, IncrementalAlterConfigsRequest,
        ListPartitionReassignmentsRequest, alter_configs,
        alter_partition_reassignments::{ReassignablePartition, ReassignableTopic},
        alter_replica_log_dirs::{AlterReplicaLogDir, AlterReplicaLogDirTopic},
        create_partitions::{CreatePartitionsAssignment, CreatePartitionsTopic},
        create_topics::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreatableTopicResult},
        delete_acls::DeleteAclsFilter,
        delete_topics::DeleteTopicState,
        describe_configs::DescribeConfigsResource,
        describe_quorum::{QuorumRequestPartition, QuorumRequestTopic},
        elect_leaders::TopicPartitions,
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig},
    },
};
use busbar_proto::v1;
use busbar_tests::{
    http::{HTTP_PORT, Scrape},
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::eventually,
};
use futures::future::try_join_all;

const LIMIT: Duration = Duration::from_secs(60);
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;

async fn start(nodes: u64) -> anyhow::Result<(ProcessCluster, Client, KafkaClient)> {
    let cluster = ProcessCluster::start_kafka(nodes, &[HTTP_PORT, ("kafka.default_partitions", "2")]).await?;
    let client = cluster.client().await?;
    let mut kafka = connect(&cluster, 1).await?;
    // A stored config needs the newest feature level, which the cluster reaches when all nodes have reported.
    let acls = client.admin().acls();
    eventually(LIMIT, "the cluster takes rules", || async {
        Ok(acls.allow("ready", vec![Permission::Monitor]).await?)
    })
    .await?;
    ensure!(create(&mut kafka, topic("first", &[])).await?.error_code.is_ok());
    Ok((cluster, client, kafka))
}

async fn connect(cluster: &ProcessCluster, node: u64) -> anyhow::Result<KafkaClient> {
    KafkaClient::connect(cluster.node(node)?.kafka_address()?).await
}

fn topic(name: &str, configs: &[(&str, &str)]) -> CreatableTopic {
    let config = |&(name, value): &(&str, &str)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) };
    let configs = configs.iter().map(config).collect();
    CreatableTopic { name: name.into(), num_partitions: -1, replication_factor: -1, configs, assignments: vec![] }
}

fn assigned(name: &str, nodes: &[&[i32]]) -> CreatableTopic {
    let assign = |(nodes, partition_index): (&&[i32], _)| CreatableReplicaAssignment {
        partition_index,
        broker_ids: nodes.to_vec(),
    };
    CreatableTopic { assignments: nodes.iter().zip(0..).map(assign).collect(), ..topic(name, &[]) }
}

async fn create(kafka: &mut KafkaClient, topic: CreatableTopic) -> anyhow::Result<CreatableTopicResult> {
    Ok(kafka.call(7, CreateTopicsRequest { topics: vec![topic], ..Default::default() }).await?.topics.remove(0))
}

/// The configs that are not at their defaults, as `name=value`.
async fn describe(kafka: &mut KafkaClient, name: &str) -> anyhow::Result<String> {
    let resources =
        vec![DescribeConfigsResource { resource_type: TOPIC, resource_name: name.into(), configuration_keys: None }];
    let result = kafka.call(4, DescribeConfigsRequest { resources, ..Default::default() }).await?.results.remove(0);
    ensure!(result.error_code.is_ok(), "an error code: {result:?}");
    ensure!(result.configs.len() > 30, "number of configs is not above 30: {result:?}");
    let set = result.configs.into_iter().filter(|config| config.config_source != 5);
    Ok(set.map(|config| format!("{}={}", config.name, config.value.unwrap_or_default())).collect::<Vec<_>>().join(" "))
}

async fn edit(kafka: &mut KafkaClient, name: &str, edits: &[(i8, &str, &str)]) -> anyhow::Result<ErrorCode> {
    let config = |&(config_operation, name, value): &(i8, &str, &str)| AlterableConfig {
        name: name.into(),
        config_operation,
        value: Some(value.into()),
    };
    let resource = AlterConfigsResource {
        resource_type: TOPIC,
        resource_name: name.into(),
        configs: edits.iter().map(config).collect(),
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    Ok(kafka.call(1, request).await?.responses[0].error_code)
}

/// Calls AlterConfigs, which must succeed.
async fn replace(
    kafka: &mut KafkaClient,
    (resource_type, name): (i8, &str),
    configs: &[(&str, &str)],
) -> anyhow::Result<()> {
    let config =
        |&(name, value): &(&str, &str)| alter_configs::AlterableConfig { name: name.into(), value: Some(value.into()) };
    let configs = configs.iter().map(config).collect();
    let resources = vec![alter_configs::AlterConfigsResource { resource_type, resource_name: name.into(), configs }];

    let replaced = kafka.call(2, alter_configs::AlterConfigsRequest { resources, validate_only: false }).await?;
    ensure!(replaced.responses[0].error_code.is_ok(), "AlterConfigs failed: {replaced:?}");
    Ok(())
}

async fn settings(client: &Client, name: &str) -> anyhow::Result<v1::TopicConfig> {
    client.admin().describe_topic(name).await?.config.context("no settings")
}

async fn replicas(client: &Client, name: &str) -> anyhow::Result<Vec<Vec<u64>>> {
    Ok(client.admin().describe_topic(name).await?.partitions.into_iter().map(|partition| partition.replicas).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_checked_created_and_deleted() -> anyhow::Result<()> {
    let (cluster, _client, mut kafka) = start(1).await?;
    let counted =
        |num_partitions, replication_factor| CreatableTopic { num_partitions, replication_factor, ..topic("t", &[]) };
    for (topic, code) in [
        (topic("first", &[]), ErrorCode::TOPIC_ALREADY_EXISTS),
        (topic("a b", &[]), ErrorCode::INVALID_TOPIC_EXCEPTION),
        (counted(0, 1), ErrorCode::INVALID_PARTITIONS),
        (counted(1, 4), ErrorCode::INVALID_REPLICATION_FACTOR),
        (assigned("t", &[&[1], &[9]]), ErrorCode::INVALID_REPLICA_ASSIGNMENT),
        (topic("t", &[("no.such.config", "1")]), ErrorCode::INVALID_CONFIG),
        (topic("t", &[("message.timestamp.type", "AppendTime")]), ErrorCode::INVALID_CONFIG),
        (
            CreatableTopic { replication_factor: 3, ..topic("t", &[("min.insync.replicas", "3")]) },
            ErrorCode::INVALID_CONFIG,
        ),
        (topic("t", &[]), ErrorCode::NONE),
    ] {
        let request = CreateTopicsRequest { topics: vec![topic], validate_only: code.is_ok(), ..Default::default() };
        assert_eq!(kafka.call(7, request.clone()).await?.topics[0].error_code, code, "{request:?}");
    }
    let created = create(&mut kafka, topic("t", &[])).await?;
    assert_eq!((created.error_code, created.num_partitions), (ErrorCode::NONE, 2), "validating created it");

    let by_id = DeleteTopicsRequest {
        topics: vec![DeleteTopicState { name: None, topic_id: created.topic_id }],
        ..Default::default()
    };
    let deleted = kafka.call(6, by_id.clone()).await?.responses.remove(0);
    assert_eq!((deleted.error_code, deleted.name.as_deref()), (ErrorCode::NONE, Some("t")));
    assert_eq!(kafka.call(6, by_id).await?.responses[0].error_code, ErrorCode::UNKNOWN_TOPIC_ID);
    let by_name = DeleteTopicsRequest { topic_names: vec!["first".into(), "t".into()], ..Default::default() };
    let codes: Vec<_> = kafka.call(1, by_name).await?.responses.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [ErrorCode::NONE, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION]);

    // The dead letters go into the trash with their topic, and can still be deleted once.
    for name in ["t", "t.dlq"] {
        assert_eq!(create(&mut kafka, topic(name, &[])).await?.error_code, ErrorCode::NONE);
    }
    let gone = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    for (name, code) in [("t", ErrorCode::NONE), ("t.dlq", ErrorCode::NONE), ("t.dlq", gone)] {
        let request = DeleteTopicsRequest { topic_names: vec![name.into()], ..Default::default() };
        assert_eq!(kafka.call(1, request).await?.responses[0].error_code, code, "{name}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_are_assigned_added_moved_and_described() -> anyhow::Result<()> {
    let (cluster, client, mut kafka) = start(3).await?;
    let created = create(&mut kafka, assigned("t", &[&[3], &[2]])).await?;
    assert_eq!((created.error_code, created.num_partitions, created.replication_factor), (ErrorCode::NONE, 2, 1));

    // Another node, which may not have applied the creation yet.
    let mut other = connect(&cluster, 2).await?;
    for (count, validate_only, code) in
        [(3, true, ErrorCode::NONE), (3, false, ErrorCode::NONE), (3, false, ErrorCode::INVALID_PARTITIONS)]
    {
        let assignments = Some(vec![CreatePartitionsAssignment { broker_ids: vec![2] }]);
        let topics = vec![CreatePartitionsTopic { name: "t".into(), count, assignments }];
        let request = CreatePartitionsRequest { topics, validate_only, timeout_ms: 0 };
        assert_eq!(other.call(3, request).await?.results[0].error_code, code);
    }
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![1]) }];
    let request = AlterPartitionReassignmentsRequest {
        topics: vec![ReassignableTopic { name: "t".into(), partitions }],
        ..Default::default()
    };
    assert_eq!(other.call(1, request).await?.responses[0].partitions[0].error_code, ErrorCode::NONE);
    eventually(LIMIT, "the move is finished", || async {
        let listed = connect(&cluster, 1).await?.call(0, ListPartitionReassignmentsRequest::default()).await?;
        ensure!(listed.error_code.is_ok(), "an error code: {listed:?}");
        ensure!(listed.topics.is_empty(), "topics is not empty: {listed:?}");
        ensure!(replicas(&client, "t").await? == [[1], [2], [2]]);
        Ok(())
    })
    .await?;
    let topic_partitions = Some(vec![TopicPartitions { topic: "t".into(), partitions: vec![1, 7] }]);
    let elected = other.call(2, ElectLeadersRequest { topic_partitions, ..Default::default() }).await?;
    let codes: Vec<_> = elected.replica_election_results[0].partition_result.iter().map(|it| it.error_code).collect();
    ensure!(
        matches!(codes[..], [ErrorCode::ELECTION_NOT_NEEDED | ErrorCode::NONE, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION]),
        "{codes:?}"
    );
    let directory = other.call(4, DescribeLogDirsRequest { topics: None }).await?.results.remove(0);
    let sizes = directory.topics.into_iter().find(|topic| topic.name == "t").context("no replica")?.partitions;
    ensure!(sizes.iter().map(|size| size.partition_index).eq([1, 2]), "the partitions are not 1 and 2: {sizes:?}");
    ensure!(directory.usable_bytes > 0, "no usable bytes: {sizes:?}");

    let mut pages = Vec::new();
    let mut cursor = None;
    while pages.is_empty() || cursor.is_some() {
        let page = other
            .call(0, DescribeTopicPartitionsRequest { topics: vec![], response_partition_limit: 2, cursor })
            .await?;
        let listed = page
            .topics
            .iter()
            .flat_map(|it| it.partitions.iter().map(move |partition| (it, partition.partition_index)));
        pages.push(
            listed
                .map(|(it, index)| format!("{}/{index}", it.name.as_deref().unwrap_or_default()))
                .collect::<Vec<_>>()
                .join(" "),
        );
        cursor = page.next_cursor;
    }
    assert_eq!(pages, ["first/0 first/1", "t/0 t/1", "t/2"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_describes_the_quorum_and_has_one_directory() -> anyhow::Result<()> {
    let (cluster, _client, mut kafka) = start(3).await?;
    ensure!(create(&mut kafka, assigned("t", &[&[1], &[2]])).await?.error_code.is_ok());
    let log = QuorumRequestTopic {
        topic_name: "__cluster_metadata".into(),
        partitions: vec![QuorumRequestPartition { partition_index: 0 }],
    };
    for node in 1..=3 {
        eventually(LIMIT, "the node describes the quorum", || async {
            let request = DescribeQuorumRequest { topics: vec![log.clone()] };
            let response = connect(&cluster, node).await?.call(1, request).await?;
            let quorum = &response.topics.first().context(response.error_code)?.partitions[0];
            ensure!(quorum.current_voters.iter().map(|voter| voter.replica_id).eq(1..=3), "{quorum:?}");
            let leads = quorum.leader_id == node as i32;
            let known = quorum.current_voters.iter().filter(|voter| voter.log_end_offset >= quorum.high_watermark);
            ensure!(quorum.high_watermark > 0, "high_watermark is not above 0: {quorum:?}");
            ensure!(known.count() == if leads { 3 } else { 2 }, "wrong number of known replicas: {quorum:?}");
            Ok(())
        })
        .await?;
    }
    let other = DescribeQuorumRequest { topics: vec![QuorumRequestTopic { topic_name: "t".into(), ..log }] };
    assert!(!kafka.call(0, other).await?.error_code.is_ok());

    let own = kafka.call(5, DescribeLogDirsRequest { topics: None }).await?.results.remove(0);
    assert!(!own.is_cordoned);
    let topics = vec![AlterReplicaLogDirTopic { name: "t".into(), partitions: vec![0, 1] }];
    let dirs = [own.log_dir, "/other".into()].map(|path| AlterReplicaLogDir { path, topics: topics.clone() });
    eventually(LIMIT, "node 1 has its replica", || async {
        let response = connect(&cluster, 1).await?.call(2, AlterReplicaLogDirsRequest { dirs: dirs.to_vec() }).await?;
        let codes = response.results.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
        let not_found = ErrorCode::LOG_DIR_NOT_FOUND;
        ensure!(codes.eq([ErrorCode::NONE, ErrorCode::REPLICA_NOT_AVAILABLE, not_found, not_found]), "{response:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_batch_limit_is_kept_or_capped() -> anyhow::Result<()> {
    let (cluster, client, mut kafka) = start(1).await?;
    let created = create(&mut kafka, topic("t", &[("max.message.bytes", "10485760")])).await?;
    assert_eq!(created.error_message.as_deref(), None);
    assert_eq!(describe(&mut kafka, "t").await?, "max.message.bytes=10485760");
    assert_eq!(settings(&client, "t").await?.max_batch_bytes, 10 << 20);

    let created = create(&mut kafka, topic("generous", &[("max.message.bytes", "104857600")])).await?;
    let warning = created.error_message.context("no warning")?;
    assert!(warning.contains("capped at 67108864"), "{warning}");
    assert_eq!(edit(&mut kafka, "t", &[(SET, "max.message.bytes", "104857600")]).await?, ErrorCode::NONE);
    for name in ["generous", "t"] {
        assert_eq!(settings(&client, name).await?.max_batch_bytes, 64 << 20, "{name}");
    }

    assert_eq!(edit(&mut kafka, "t", &[(SET, "max.message.bytes", "67108864")]).await?, ErrorCode::NONE);
    eventually(LIMIT, "only the topic above the highest limit counts as capped", || async {
        let capped = Scrape::of(&cluster.http_addresses()).await?.values("busbar_batch_limit_capped_topics");
        ensure!(capped == vec![1.0], "wrong count: {capped:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn configs_are_applied_refused_or_reported_as_ignored() -> anyhow::Result<()> {
    let (mut cluster, client, mut kafka) = start(1).await?;
    assert_eq!(describe(&mut kafka, "first").await?, "");
    let configs = [("cleanup.policy", "compact"), ("retention.ms", "5000"), ("segment.ms", "100")];
    let created = create(&mut kafka, topic("t", &configs)).await?;
    assert_eq!(
        (created.error_code, created.error_message.as_deref()),
        (ErrorCode::NONE, Some("Busbar ignores segment.ms"))
    );
    let ignored = created.configs.iter().flatten().find(|config| config.name == "busbar.ignored.configs");
    assert_eq!(ignored.and_then(|config| config.value.as_deref()), Some("segment.ms"));
    let shown = "cleanup.policy=compact retention.ms=5000 segment.ms=100";
    assert_eq!(describe(&mut kafka, "t").await?, shown);
    assert_eq!(settings(&client, "t").await?.retention_ms, 0, "a topic that only compacts deletes nothing by age");

    let half_valid = [(SET, "retention.ms", "1"), (SET, "remote.storage.enable", "true")];
    assert_eq!(edit(&mut kafka, "t", &half_valid).await?, ErrorCode::INVALID_CONFIG);
    assert_eq!(edit(&mut kafka, "t", &[(SET, "max.message.bytes", "-1")]).await?, ErrorCode::INVALID_CONFIG);
    assert_eq!(describe(&mut kafka, "t").await?, shown);
    assert_eq!(
        edit(&mut kafka, "t", &[(APPEND, "cleanup.policy", "delete"), (DELETE, "segment.ms", "")]).await?,
        ErrorCode::NONE
    );
    let native = settings(&client, "t").await?;
    assert_eq!((native.cleanup(), native.retention_ms), (v1::Cleanup::Both, 5_000));

    client.admin().alter_topic("t", TopicChanges { retention_ms: Some(7_000), ..TopicChanges::default() }).await?;
    cluster.stop(1).await?;
    cluster.restart(1).await?;
    // Edits that run at once don't undo each other.
    let edits = ["delete.retention.ms", "max.message.bytes", "retention.bytes"].map(|name| {
        let cluster = &cluster;
        eventually(LIMIT, "a config is set", move || async move {
            ensure!(edit(&mut connect(cluster, 1).await?, "t", &[(SET, name, "2048")]).await?.is_ok());
            Ok(())
        })
    });
    try_join_all(edits).await?;
    let mut kafka = connect(&cluster, 1).await?;
    assert_eq!(
        describe(&mut kafka, "t").await?,
        "cleanup.policy=compact,delete delete.retention.ms=2048 max.message.bytes=2048 retention.bytes=2048 \
         retention.ms=7000"
    );

    replace(&mut kafka, (TOPIC, "t"), &[("retention.ms", "9000")]).await?;
    assert_eq!(describe(&mut kafka, "t").await?, "retention.ms=9000");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_config_returns_to_the_clusters_default() -> anyhow::Result<()> {
    let (cluster, client, mut kafka) = start(1).await?;
    replace(&mut kafka, (BROKER, ""), &[("log.retention.ms", "5000"), ("message.max.bytes", "5000000")]).await?;

    // In the native settings, 0 is no limit.
    for (name, retention, after_omission, after_deletion) in [
        ("shorter", "1000", 5000, 5000),
        ("longer", "9000", 9000, 5000),
        ("unlimited", "-1", 0, 5000),
        ("first.dlq", "1000", 0, 0),
    ] {
        let created = create(&mut kafka, topic(name, &[("retention.ms", retention)])).await?;
        assert_eq!(created.error_code, ErrorCode::NONE, "{name}");

        replace(&mut kafka, (TOPIC, name), &[]).await?;
        assert_eq!(settings(&client, name).await?.max_batch_bytes, 5_000_000, "{name}");

        // Deleting another config leaves the retention alone.
        assert_eq!(edit(&mut kafka, name, &[(DELETE, "max.message.bytes", "")]).await?, ErrorCode::NONE);
        let found = settings(&client, name).await?;
        assert_eq!(found.max_batch_bytes, 5_000_000, "{name}");
        assert_eq!(found.retention_ms, after_omission, "{name}");

        assert_eq!(edit(&mut kafka, name, &[(DELETE, "retention.ms", "")]).await?, ErrorCode::NONE);
        assert_eq!(settings(&client, name).await?.retention_ms, after_deletion, "{name}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn native_rules_are_listed_as_acls_and_a_denial_is_deleted_only_whole() -> anyhow::Result<()> {
    let any = 1;
    let all = 2;
    let read = 3;
    let create = 5;
    let deny = 2;
    let cluster = ProcessCluster::start_kafka(1, &[]).await?;
    // Below feature level 5, Kafka's ACLs were stored as such rules too.
    let acls = cluster.client().await?.admin().acls();
    acls.allow("shop", [Permission::Publish("orders*".into())]).await?;
    for topic in ["orders.eu", "orders.us"] {
        let rights = [Permission::Publish, Permission::Subscribe, Permission::Manage];
        acls.deny("shop", rights.map(|right| right(topic.into()))).await?;
    }
    let mut kafka = connect(&cluster, 1).await?;

    let listed = async |kafka: &mut KafkaClient| {
        let request = DescribeAclsRequest {
            resource_type_filter: TOPIC,
            resource_name_filter: Some("orders.eu".into()),
            pattern_type_filter: 2,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
        };
        let resources = kafka.call(3, request).await?.resources.into_iter();
        anyhow::Ok(resources.map(|it| (it.resource_name, it.acls.len())).collect::<BTreeMap<_, _>>())
    };
    assert_eq!(listed(&mut kafka).await?, [("orders".into(), 1), ("orders.eu".into(), 6)].into());
    let none = ErrorCode::NONE;
    let invalid = ErrorCode::INVALID_REQUEST;
    for (name, operation, code, removed) in [
        (Some("orders.eu"), create, invalid, 0),
        (Some("orders.eu"), read, none, 1),
        // Those of `orders.us`. What is left of `orders.eu` is no longer a denial of All.
        (None, all, none, 6),
        (None, any, none, 5),
    ] {
        let filter = DeleteAclsFilter {
            resource_type_filter: TOPIC,
            resource_name_filter: name.map(Into::into),
            pattern_type_filter: 1,
            principal_filter: Some("User:shop".into()),
            host_filter: None,
            operation,
            permission_type: deny,
        };
        let result = kafka.call(3, DeleteAclsRequest { filters: vec![filter] }).await?.filter_results.remove(0);
        assert_eq!((result.error_code, result.matching_acls.len()), (code, removed), "{result:?}");
    }
    assert_eq!(listed(&mut kafka).await?, [("orders".into(), 1)].into());
    let rules = busbar_tests::cli::run(&["acl", "list", "--server", &cluster.servers()]).await?.success()?.stdout;
    ensure!(rules.contains("orders*"), "no \"orders*\" in: {rules}");
    ensure!(rules.contains("publish"), "no \"publish\" in: {rules}");
    ensure!(!rules.contains("manage"), "unexpected \"manage\" in: {rules}");
    cluster.finish().await
}
