//! Administration reads its own writes through any node and protocol, and marks a read that no quorum has confirmed.

use anyhow::{Context as _, ensure};
use busbar_client::{Admin, Reason, Staleness, TopicChanges, TopicOptions};
use busbar_kafka::messages::{DescribeConfigsRequest, MetadataRequest, describe_configs::DescribeConfigsResource};
use busbar_proto::v1::{ListTopicsRequest, admin_client::AdminClient};
use busbar_tests::{cli::Busbar, curl::Curl, http::HTTP_PORT, kafka::KafkaClient, process::ProcessCluster};

const TOPIC_RESOURCE: i8 = 2;

async fn start() -> anyhow::Result<(ProcessCluster, Admin)> {
    let cluster = ProcessCluster::start_kafka(3, &[HTTP_PORT]).await?;
    let admin = cluster.client().await?.admin();
    admin.create_topic("t", TopicOptions::default()).await?;
    Ok((cluster, admin))
}

async fn kafka_topics(kafka: &mut KafkaClient) -> anyhow::Result<Vec<String>> {
    let listed = kafka.call(12, MetadataRequest { topics: None, ..Default::default() }).await?;
    Ok(listed.topics.into_iter().filter_map(|topic| topic.name).collect())
}

async fn kafka_retention(kafka: &mut KafkaClient) -> anyhow::Result<u64> {
    let configuration_keys = Some(vec!["retention.bytes".to_owned()]);
    let resource =
        DescribeConfigsResource { resource_type: TOPIC_RESOURCE, resource_name: "t".into(), configuration_keys };
    let described = kafka.call(4, DescribeConfigsRequest { resources: vec![resource], ..Default::default() }).await?;
    let config = described.results.first().and_then(|result| result.configs.first());
    Ok(config.and_then(|config| config.value.as_ref()).with_context(|| format!("{described:?}"))?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_node_that_lags_shows_a_finished_change_in_each_protocol() -> anyhow::Result<()> {
    let (cluster, admin) = start().await?;
    let leader = admin.describe_cluster().await?.catalog_leader;
    let follower = cluster.ids().into_iter().find(|id| *id != leader).context("no follower")?;
    let node = cluster.node(follower)?;
    let credentials = cluster.admin();
    let admin = credentials.connect(&cluster.node(leader)?.address).await?.admin();
    let mut grpc = AdminClient::new(credentials.channel(&node.address).await?);
    let curl = Curl::new(node, &credentials)?;
    let busbar = Busbar::new(node.address.clone());
    let mut kafka = KafkaClient::connect(node.kafka_address()?).await?;

    for (bytes, protocol) in (1_000_000..).zip(["gRPC", "CLI", "HTTP", "Kafka"]) {
        cluster.pause(follower)?;
        admin.alter_topic("t", TopicChanges { retention_bytes: Some(bytes), ..TopicChanges::default() }).await?;
        let read = async {
            anyhow::Ok(match protocol {
                "gRPC" => {
                    let topics = grpc.list_topics(ListTopicsRequest {}).await?.into_inner().topics;
                    topics.first().and_then(|topic| topic.config).map(|config| config.retention_bytes)
                }
                "CLI" => {
                    busbar.run(&["topic", "describe", "t", "-o", "json"]).await?.json()?["retention_bytes"].as_u64()
                }
                "HTTP" => curl.get("/v1/topics/t", &[]).await?.json()?["retention_bytes"].as_u64(),
                _ => Some(kafka_retention(&mut kafka).await?),
            })
        };
        // The follower gets the request before or with the change.
        let (read, resumed) = tokio::join!(read, async { cluster.resume(follower) });
        resumed?;
        assert_eq!(read?, Some(bytes), "{protocol}");
    }

    admin.create_topic("u", TopicOptions { partitions: 8, ..TopicOptions::default() }).await?;
    let described = busbar.run(&["topic", "describe", "u", "-o", "json"]).await?.success()?;
    let topic = described.json()?;
    let partitions = topic["partitions"].as_array().context("no partitions")?;
    ensure!(partitions.len() == 8, "number of partitions is not 8: {topic}");
    ensure!(partitions.iter().all(|partition| partition["leader"].is_u64()), "a partition has no leader: {topic}");
    ensure!(topic.get("possibly_stale").is_none(), "unexpected possibly_stale: {described:?}");
    ensure!(!described.stderr.contains("stale"), "unexpected warning: {described:?}");
    admin.delete_topic("t").await?;
    assert_eq!(kafka_topics(&mut kafka).await?, ["u"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn without_a_quorum_a_read_is_served_and_marked() -> anyhow::Result<()> {
    let (mut cluster, _) = start().await?;
    let address = cluster.node(1)?.address.clone();
    let admin = cluster.admin().connect(&address).await?.admin();
    let busbar = Busbar::new(address.clone());
    // Without failover, so that it is this node that has the topic.
    AdminClient::new(cluster.admin().channel(&address).await?).list_topics(ListTopicsRequest {}).await?;
    let before = Staleness::default();
    assert_eq!((before.track(admin.list_topics()).await?.len(), before.is_possibly_stale()), (1, false));
    cluster.kill_together(&[2, 3]).await?;

    let listed = Staleness::default();
    let missing = Staleness::default();
    let allowed = Staleness::default();
    assert_eq!(listed.track(admin.list_topics()).await?.len(), 1);
    let error = missing.track(admin.describe_topic("u")).await.err();
    assert_eq!(error.and_then(|error| error.reason()), Some(Reason::UnknownTopic));
    assert_eq!(allowed.track(Staleness::allow(admin.list_topics())).await?.len(), 1);
    assert_eq!([listed, missing, allowed].map(|reads| reads.is_possibly_stale()), [true, true, false]);

    for command in ["topic list", "topic describe t", "cluster status", "user list", "acl list"] {
        let ran = busbar.run(&command.split(' ').chain(["-o", "json"]).collect::<Vec<_>>()).await?.success()?;
        ensure!(ran.json()?["possibly_stale"] == true, "possibly_stale is not true: {command}: {ran:?}");
        ensure!(ran.stderr.contains("possibly stale"), "no \"possibly stale\": {command}: {ran:?}");
    }
    // Its JSON is an array, which has no place for the key.
    let ran = busbar.run(&["policy", "list", "-o", "json"]).await?.success()?;
    ensure!(ran.stdout.trim() == "[]", "stdout is not \"[]\": {ran:?}");
    ensure!(ran.stderr.contains("possibly stale"), "no \"possibly stale\" in: {ran:?}");
    let node = cluster.node(1)?;
    let listed = Curl::new(node, &cluster.admin())?.get("/v1/topics", &[]).await?.json()?;
    ensure!(listed["possibly_stale"] == true, "possibly_stale is not true: {listed}");
    ensure!(listed["topics"][0]["name"] == "t", "name is not \"t\": {listed}");
    assert_eq!(kafka_topics(&mut KafkaClient::connect(node.kafka_address()?).await?).await?, ["t"]);
    cluster.finish().await
}
